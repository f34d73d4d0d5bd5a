//! The event loop of the data path: completion-based IO with one thread, one driver and one
//! buffer arena.
//!
//! The reactor deals in bytes, descriptors and tokens; it knows nothing about blocks, shards or
//! volumes. A shell [`submit`](Driver::submit)s an [`Op`] that owns every buffer the kernel may
//! touch, and gets the same `Op` back in exactly one [`Completion`].
//!
//! There are three drivers: `uring` uses the kernel's io_uring, `poll` uses epoll and worker threads
//! where io_uring is forbidden, and `sim` is a deterministic simulation in virtual time. All give the same guarantees:
//!
//! * every submitted op completes exactly once, even after [`cancel`](Driver::cancel) and during
//!   shutdown;
//! * no completion is delivered from inside a call to the driver;
//! * [`Op::Close`] completes after every other op on its handle has completed;
//! * an idle reactor does no work: there is no periodic tick and no polling.
#![allow(
    unsafe_code,
    reason = "this crate owns the memory that the kernel accesses"
)]

mod any_driver;
pub mod app;
pub mod arena;
#[cfg(test)]
mod chaos;
pub mod counters;
pub mod crc;
mod doorbell;
pub mod driver;
pub mod error;
mod file;
pub mod mailbox;
pub mod offload;
#[cfg(test)]
mod parity;
pub mod poll;
pub mod probe;
pub mod sim;
mod slab;
mod socket;
#[cfg(test)]
mod test;
pub mod thread;
mod timer;
mod timer_fd;
pub mod uring;

pub use any_driver::{AnyDriver, DriverKind};
pub use app::App;
pub use arena::{Arena, ArenaConfig, Buf, BufMut};
pub use counters::Counters;
pub use driver::{
    Completion, Done, Doorbell, Driver, Event, FileInfo, FileKind, Handle, Hangup, Op, OpId,
    OpenFile, PeerIdentity, SEND_PARTS_MAX, Side, TimerId, Token,
};
pub use error::{Errno, SetupError};
pub use file::is_write_through;
pub use mailbox::Mailbox;
pub use probe::{Feature, Features};
pub use thread::{MailboxConfig, ReactorThread};
pub use uring::{UringConfig, UringDriver};

use workspace_features as _;
