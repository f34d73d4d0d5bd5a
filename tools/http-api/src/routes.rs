//! The routes. Each handler carries its part of the OpenAPI description: its name is the operation's ID, and its
//! comment the summary.

mod backups;
mod overview;
mod schedules;
mod servers;
mod snapshots;
mod trash;
mod volumes;

use crate::cluster::Handle;
use operations::Confirmation;
use utoipa_axum::router::OpenApiRouter;

type Routes = OpenApiRouter<Handle>;
type Answer<T> = Result<T, crate::error::Refusal>;

pub(crate) fn all() -> Routes {
    let parts = [
        overview::routes(),
        volumes::routes(),
        trash::routes(),
        snapshots::routes(),
        schedules::routes(),
        backups::routes(),
        servers::routes(),
    ];
    parts.into_iter().fold(Routes::new(), Routes::merge)
}

const fn confirmation(is_given: bool) -> Confirmation {
    Confirmation {
        is_given,
        remedy: "set `confirm` to true",
    }
}
