//! Converts the error of a file operation to a gRPC status.

use std::io;
use std::path::Path;
use tonic::Status;

pub(super) fn failed(what: &str, path: &Path, error: &io::Error) -> Status {
    Status::internal(format!("cannot {what} {}: {error}", path.display()))
}
