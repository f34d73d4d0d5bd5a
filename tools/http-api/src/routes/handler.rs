//! The types that all handlers share.

use crate::cluster::Handle;
use operations::Confirmation;
use utoipa_axum::router::OpenApiRouter;

pub(super) type Routes = OpenApiRouter<Handle>;
pub(super) type Answer<T> = Result<T, crate::error::Refusal>;

pub(super) const fn confirmation(is_given: bool) -> Confirmation {
    Confirmation {
        is_given,
        remedy: "set `confirm` to true",
    }
}
