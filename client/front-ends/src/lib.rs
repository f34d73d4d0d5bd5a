//! The front ends of clientd, which present attached volumes as `/dev/ublkbN`, as `/dev/nbdN` or as NBD exports, and
//! take them over from the previous process after a restart.
//!
//! A process opens one [`SharedState`], and builds one [`FrontEnds`] from it for each reactor. [`Leftovers`] removes the
//! devices that are not taken over.

mod cluster_level;
mod device_numbers;
mod device_table;
mod device_users;
mod error;
mod front_ends;
mod last_grants;
mod leftovers;
mod nbd_devices;
mod nbd_front_end;
mod nbd_pieces;
mod owners;
mod read_ahead;
mod settings;
#[cfg(test)]
mod stored;
mod takeover_state;
mod ublk_front_end;
mod ublk_leftovers;
mod udev;

pub use device_numbers::{DeviceNumbers, NumberWriter, number_of};
pub use error::Error;
pub use front_ends::{FrontEnds, SharedState, ops_max};
pub use last_grants::LastGrants;
pub use leftovers::Leftovers;
pub use nbd_front_end::Listeners;
pub use owners::OWNERS;
pub use settings::{NbdSettings, Settings, UblkSettings, machine_name};
pub use ublk_front_end::devices_max;
