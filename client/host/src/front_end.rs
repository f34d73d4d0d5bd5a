//! The interface of a front end, which makes attached volumes usable on their host. clientd's front ends create ublk
//! devices and NBD exports. The simulator's front end is a simulated device.

use crate::core::DeviceDescription;
use crate::gate::Gate;
use control_api::ExportClient;
use reactor::{Completion, Driver};
use shardmap::device::SectorSize;
use shardmap::grant::AttachGrant;
use shardmap::units::VolumeId;
use std::fmt;
use volume::TrustedReplicas;
use volume::VolumeEvent;

/// A front end. [`AttachedVolumes`](crate::AttachedVolumes) calls it in this order: `reserve` before a volume is
/// attached, `open` after the attach, `stop` before the detach, and `release` after it. The front end sends IO requests
/// through [`Gate::admit`] to [`Gate::submit`], and receives their completions in [`Self::on_event`].
///
/// The disk of a virtual machine is reserved, opened, stopped and released once, but has any number of attachments.
///
/// Errors are messages for the operator.
pub trait FrontEnd {
    /// The type that `on_event` returns to observers of events. Use [`Infallible`](std::convert::Infallible) for none.
    type Observed: fmt::Debug;

    /// Reserves the resources for a device, and looks for one that an earlier process left.
    fn reserve(&mut self, device: &DeviceDescription) -> Result<(), String>;

    /// Returns whether the reserved device has outlived the process that served it. Called only before `open`.
    fn is_orphaned(&self, volume: VolumeId) -> bool;

    /// The users of an orphaned device still rely on their unflushed writes. For such a device, returns the only stores
    /// that may be trusted, with their incarnations. Called only before `open`, and not for a released device.
    fn trusted_stores(&mut self, granted: &AttachGrant) -> Result<Option<TrustedReplicas>, String>;

    /// Returns the assignment number in the device's "released" record, or `None` if it has no readable one.
    fn released(&self, volume: VolumeId) -> Option<u64>;

    /// Writes the "released" record, which says that every write of the device is flushed, or deletes it for `None`.
    /// The record must survive a restart of the process. The takeover state does not change.
    fn set_released(&mut self, volume: VolumeId, assignment: Option<u64>) -> Result<(), String>;

    /// Returns the unit of the requests that the front end submits for a device that it has reserved.
    fn request_unit(&self, device: &DeviceDescription) -> SectorSize {
        device.sector_size
    }

    /// Creates the device, or takes over the one that an earlier process left. Ends in [`DeviceEvent::Live`] or
    /// [`DeviceEvent::Failed`].
    fn open(
        &mut self,
        io: &mut dyn Driver,
        volume: VolumeId,
        size_blocks: u64,
    ) -> Result<(), String>;

    /// Grows a live device if it is smaller. [`DeviceEvent::Grown`] or [`DeviceEvent::NotGrown`] may follow.
    fn grow(&mut self, volume: VolumeId, size_blocks: u64) -> Result<(), String>;

    /// Removes the device, unless it is in use. Ends in [`DeviceEvent::Gone`] or [`DeviceEvent::StopRefused`]. Returns
    /// false if there is no device.
    fn stop(&mut self, io: &mut dyn Driver, gate: &mut Gate, volume: VolumeId) -> bool;

    /// Records that no later process may take over the device, which still exists.
    fn forbid_takeover(&mut self, volume: VolumeId);

    /// Releases the resources of a volume that is no longer attached. If `keep_device`, a device of an earlier process
    /// may still exist.
    fn release(&mut self, volume: VolumeId, keep_device: bool);

    /// Handles an event of a volume, such as a completed request or new takeover state to save. A returned value is
    /// passed on to the caller as a notice.
    fn on_event(&mut self, io: &mut dyn Driver, event: VolumeEvent) -> Option<Self::Observed>;

    fn on_completion(&mut self, io: &mut dyn Driver, gate: &mut Gate, completion: Completion);

    /// Ends a reactor iteration, after all of its completions were handled.
    fn on_iteration_end(&mut self, io: &mut dyn Driver, gate: &mut Gate);

    /// Removes and returns the pending device events.
    fn take_events(&mut self) -> Vec<DeviceEvent>;
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeviceEvent {
    /// The device is ready for use. Holds its path, if it has one.
    Live(VolumeId, String),
    /// The device is in use and continues to serve IO.
    StopRefused(VolumeId, String),
    Gone(VolumeId),
    /// The clients of an export have changed. Holds all of them.
    Clients(VolumeId, Vec<ExportClient>),
    Grown(VolumeId),
    /// The device could not be resized.
    NotGrown(VolumeId, String),
    /// The device has failed and is gone.
    Failed(VolumeId, String),
}
