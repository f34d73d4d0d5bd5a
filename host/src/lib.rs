//! What a client host does with its volumes, from the word of metad to a device.
//!
//! [`Host`] decides: when metad is asked for a volume, when it is tried again, taken over from an earlier process, and let
//! go. [`AttachedVolumes`] has those that are attached, and a [`FrontEnd`] makes them usable, such as by block devices.
//! Requests of a front end reach a volume through the [`Gate`]. clientd and the simulator run all of these; only the front end differs.
//!
//! [`Host::step`] takes an [`Event`] and says by [`Effect`]s what is to be done; it knows no clock and does no
//! IO. Who runs it
//! * carries out every effect, and answers those that promise an event by exactly one: [`Effect::Request`] goes to
//!   [`AttachedVolumes::request`], and what comes of it is a [`Notice`],
//! * calls it with [`Event::Due`] when [`Host::next_due`] has come.

mod attached;
mod core;
mod front;
mod gate;

pub use self::core::{Effect, Event, Host, Remembered, Request, VolumeEvent, trusted};
pub use attached::{AttachedVolumes, Notice};
pub use front::{DeviceNews, FrontEnd};
pub use gate::{DeviceOp, Gate};
