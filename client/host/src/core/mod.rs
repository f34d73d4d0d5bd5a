//! Decides when a client host attaches, retries and detaches its volumes, how it splits and orders requests in
//! 512-byte sectors, and when a request waits for a limit. This module performs no IO.

mod backoff;
pub(crate) mod block_locks;
pub mod capacity;
mod device;
mod event;
pub(crate) mod front_end_choice;
mod host;
pub(crate) mod metad_queue;
pub(crate) mod overwritten_guesses;
pub mod pacing;
mod placement;
mod planned_stop;
pub(crate) mod rate_limit;
pub(crate) mod rates;
pub mod reactor_count;
mod readiness;
pub(crate) mod sectors;
mod security;
pub(crate) mod switchover;
mod takeover;
#[cfg(test)]
mod test;
mod timers;
mod vm_disk;
mod volume_state;

pub use device::DeviceDescription;
pub use event::{Associations, Effect, Event, OutOfSync, PairCall, Request, VolumeEvent};
pub use host::Host;
pub use planned_stop::STOP_TIMEOUT_MS;
pub use readiness::Readiness;
pub(crate) use takeover::is_released;
pub use takeover::{LastGrant, TakeoverState, trusted};
