//! The decisions of a client host about its volumes. This module performs no IO.

pub(crate) mod block_locks;
mod event;
mod held;
mod host;
pub(crate) mod sectors;
mod takeover;
#[cfg(test)]
mod test;

pub use event::{Effect, Event, Request, VolumeEvent};
pub use host::Host;
pub use takeover::{Remembered, trusted};
