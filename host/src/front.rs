//! What makes attached volumes usable on their host. clientd's front ends make ublk devices and NBD exports of them; that of
//! the simulator is a device that only it can see.

use crate::gate::Gate;
use reactor::{Completion, Driver};
use shardmap::grant::AttachGrant;
use shardmap::units::{Incarnation, StoreId, VolumeId};
use std::collections::BTreeMap;
use std::fmt;
use volume::VolumeEvent;

/// A front end. [`AttachedVolumes`](crate::AttachedVolumes) asks for everything, in this order: `reserve` before a volume
/// is attached, `open` when it is, `stop` before it is detached, `release` when it is gone. Requests of its users go to
/// [`Gate::submit`]; their answers come by [`Self::on_event`].
///
/// Whatever is wrong is said in a sentence for people.
pub trait FrontEnd {
    /// What it gives back of events; [`Infallible`](std::convert::Infallible): nothing.
    type Seen: fmt::Debug;

    /// Makes room for the device of a volume that is about to be attached. If one has outlived the process that served
    /// it, whoever uses it has not noticed anything: then only these stores count, in these incarnations.
    fn reserve(
        &mut self,
        granted: &AttachGrant,
    ) -> Result<Option<BTreeMap<StoreId, Incarnation>>, String>;

    /// Makes the device, or takes over the one that was left behind. Ends in [`DeviceNews::Live`] or
    /// [`DeviceNews::Failed`].
    fn open(
        &mut self,
        io: &mut dyn Driver,
        volume: VolumeId,
        size_blocks: u64,
    ) -> Result<(), String>;

    /// Asks a live device to grow, if it is smaller; [`DeviceNews::Grown`] or [`DeviceNews::NotGrown`] may follow.
    fn grow(&mut self, volume: VolumeId, size_blocks: u64) -> Result<(), String>;

    /// Asks the device to go, unless it is in use. Ends in [`DeviceNews::Gone`] or [`DeviceNews::StopRefused`]; false if
    /// there is no device.
    fn stop(&mut self, io: &mut dyn Driver, gate: &mut Gate, volume: VolumeId) -> bool;

    /// Nobody may take the device over any more, and it is still there.
    fn distrust(&mut self, volume: VolumeId);

    /// The volume is not here any more. If `is_left`, a device of an earlier process may still be.
    fn release(&mut self, volume: VolumeId, is_left: bool);

    /// Something happened to a volume: requests end, or there is something to keep for the next process. Who wants to
    /// follow events gives them back.
    fn on_event(&mut self, io: &mut dyn Driver, event: VolumeEvent) -> Option<Self::Seen>;

    fn on_completion(&mut self, io: &mut dyn Driver, gate: &mut Gate, completion: Completion);

    /// All completions of this turn are handled.
    fn on_turn_end(&mut self, io: &mut dyn Driver, gate: &mut Gate);

    /// What has happened to devices since it was asked last.
    fn take_news(&mut self) -> Vec<DeviceNews>;
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeviceNews {
    /// It can be used; under which path, if it has one.
    Live(VolumeId, String),
    /// It is in use, and serves on.
    StopRefused(VolumeId, String),
    Gone(VolumeId),
    Grown(VolumeId),
    /// It keeps its size.
    NotGrown(VolumeId, String),
    /// It failed and is gone.
    Failed(VolumeId, String),
}
