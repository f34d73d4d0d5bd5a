//! The limits on clients. docs/operating/http-api.md states them.

use std::time::Duration;

/// Further clients wait in the kernel's queue.
pub(crate) const CONNECTIONS_MAX: u32 = 128;
/// The operations that run at once. As many as there are connections may wait, and further ones are refused.
pub(crate) const OPERATIONS_MAX: usize = 32;
pub(crate) const HEAD_BYTES_MAX: usize = 16 << 10;
pub(crate) const BODY_BYTES_MAX: usize = 64 << 10;
/// The time for each of the TLS handshake, the head of a request and its body. An idle connection ends after it too.
pub(crate) const RECEIVE_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const OPERATION_TIMEOUT: Duration = Duration::from_secs(60);
/// A connection takes no further request after this time.
pub(crate) const CONNECTION_AGE_MAX: Duration = Duration::from_secs(60);
/// The time that its last request then has, which also ends a client that does not read.
pub(crate) const LAST_REQUEST_TIMEOUT: Duration = Duration::from_secs(90);
/// The time that requests have when the server stops.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(15);
