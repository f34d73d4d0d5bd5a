//! Block devices, `/dev/nbdN`, that the kernel's NBD client provides for exports of this server.
//!
//! The kernel has one end of a socket pair, and [`Server::serve_kernel`](crate::Server::serve_kernel) has the other. A
//! device outlives its server: its requests wait until the next server supplies a new socket. [`Device`] has the
//! blocking operations, and [`Lifecycle`] decides which of them runs when. ADR 0053 gives the reasons.

mod device;
mod error;
mod lifecycle;
mod netlink;

pub use device::{Device, check_driver};
pub use error::Error;
pub use lifecycle::{Action, Event, Lifecycle, Report};
