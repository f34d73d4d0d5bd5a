//! Attaches and detaches volumes on a client host, from metad's desired state to a usable device.
//!
//! [`Host`] decides when to ask metad for a volume, retry an attach, take over from an earlier process, and detach.
//! It also chooses the reactor (IO thread) of each volume.
//! [`AttachedVolumes`] holds the volumes of one reactor, and a [`FrontEnd`] makes them usable, for example as block
//! devices. The front end's IO requests reach a volume through the [`Gate`]. clientd and the simulator run all of
//! these; only the front end differs.
//!
//! [`Host::step`] takes an [`Event`] and produces [`Effect`]s. It reads no clock and performs no IO. The caller must:
//!
//! * carry out every effect, and deliver exactly one event for each effect that expects an answer. [`Effect::Request`]
//!   goes to [`AttachedVolumes::request`], and its result is a [`Notice`].
//! * deliver [`Event::Due`] at the time that [`Host::next_due`] returns.

mod attached;
mod core;
mod front_end;
mod gate;
mod held_volumes;
mod rate_sampler;

pub use self::core::{
    Associations, DeviceDescription, Effect, Event, Host, LastGrant, OutOfSync, PairCall,
    Readiness, Request, STOP_TIMEOUT_MS, TakeoverState, VolumeEvent, trusted,
};
pub use attached::{AttachedVolumes, Notice};
pub use control_api::ExportClient;
pub use core::front_end_choice::{FrontEndKind, FrontEndPolicy, KernelDevices};
pub use core::metad_queue::MetadQueue;
pub use core::rate_limit::{Cost, RateLimits};
pub use core::switchover::{GiveWay, SwitchoverTotals};
pub use core::{capacity, pacing, reactor_count};
pub use front_end::{DeviceEvent, FrontEnd};
pub use gate::{DeviceOp, Gate};
pub use held_volumes::held_volumes;
