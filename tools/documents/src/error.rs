//! The document of an error.

use serde::Serialize;
use utoipa::ToSchema;

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
#[schema(as = ErrorBody)]
pub struct Error {
    /// `usage`, `not-found`, `unsafe`, `outdated`, `unreachable`, `still-going` or `error`.
    pub code: &'static str,
    /// The exit code of the equivalent command.
    pub exit_code: u8,
    /// What went wrong, and the remedy.
    pub message: String,
    /// Whether the request lacked the permission.
    pub forbidden: bool,
}
