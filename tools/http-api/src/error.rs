//! Gives each failure its HTTP status.

use crate::responses::ErrorDocument;
use axum::http::StatusCode;
use axum::http::header::WWW_AUTHENTICATE;
use axum::response::{IntoResponse, Response};
use operations::Failure;

/// The statuses of errors, and their meanings.
pub(crate) const STATUSES: [(StatusCode, &str); 9] = [
    (
        StatusCode::BAD_REQUEST,
        "The request, or a value in it, is invalid.",
    ),
    (StatusCode::UNAUTHORIZED, "The token is missing or wrong."),
    (
        StatusCode::FORBIDDEN,
        "The role of the server's identity, the host name or the origin is not accepted.",
    ),
    (
        StatusCode::NOT_FOUND,
        "An object that the request names does not exist.",
    ),
    (
        StatusCode::REQUEST_TIMEOUT,
        "The body did not arrive in time.",
    ),
    (
        StatusCode::CONFLICT,
        "The cluster has refused the request, or the request lacks a confirmation.",
    ),
    (
        StatusCode::PRECONDITION_FAILED,
        "The volume is no longer at the revision that the request names.",
    ),
    (StatusCode::PAYLOAD_TOO_LARGE, "The body is too large."),
    (
        StatusCode::SERVICE_UNAVAILABLE,
        "metad or the bucket does not answer. A change may have been applied; repeat it.",
    ),
];

#[derive(Debug)]
pub(crate) struct Refusal {
    status: StatusCode,
    failure: Failure,
}

impl Refusal {
    pub(crate) const fn new(status: StatusCode, failure: Failure) -> Self {
        Self { status, failure }
    }
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Self {
        let status = match failure {
            Failure::Usage(_) => StatusCode::BAD_REQUEST,
            Failure::Forbidden(_) => StatusCode::FORBIDDEN,
            Failure::NotFound(_) => StatusCode::NOT_FOUND,
            Failure::Error(_) | Failure::Unsafe(_) => StatusCode::CONFLICT,
            Failure::Outdated(_) => StatusCode::PRECONDITION_FAILED,
            Failure::Unreachable(_) | Failure::StillRunning(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self { status, failure }
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let document = ErrorDocument::of(self.failure.document(&self.failure.to_string()));
        let challenge =
            (self.status == StatusCode::UNAUTHORIZED).then_some([(WWW_AUTHENTICATE, "Bearer")]);
        (self.status, challenge, document).into_response()
    }
}
