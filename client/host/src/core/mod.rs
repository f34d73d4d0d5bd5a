//! Decides when a client host attaches, retries and detaches its volumes, how it splits and orders requests in
//! 512-byte sectors, and when a request waits for a limit. This module performs no IO.

pub(crate) mod block_locks;
mod event;
pub(crate) mod front_end_choice;
mod host;
mod placement;
mod planned_stop;
pub(crate) mod rate_limit;
pub(crate) mod rates;
mod readiness;
pub(crate) mod sectors;
mod security;
mod takeover;
#[cfg(test)]
mod test;
mod volume_state;

pub use event::{Effect, Event, OutOfSync, Request, VolumeEvent};
pub use host::Host;
pub use planned_stop::STOP_TIMEOUT_MS;
pub use readiness::Readiness;
pub use takeover::{TakeoverState, trusted};
