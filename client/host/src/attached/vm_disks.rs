//! Keeps the device of a virtual machine's disk while its attachments come and go, and maintains its "released" record.
//! See `docs/internals/switchover.md`.

use super::{Attached, AttachedVolumes, Stage};
use crate::core::switchover::Phase;
use crate::core::{
    Associations, DeviceDescription, VolumeEvent as HostEvent, is_released, trusted,
};
use crate::front_end::FrontEnd;
use reactor::Driver;
use shardmap::canary::{Mechanism, enabled};
use shardmap::grant::{AttachGrant as Granted, Equal};
use shardmap::units::{Epoch, Moment, ReplicaId, VolumeId};
use std::collections::BTreeSet;
use volume::{AttachGrant, TrustedReplicas, VolumeEvent};

#[derive(Debug)]
pub(super) struct Disk {
    /// `None` for an ordinary device that is being reclaimed.
    assignment: Option<u64>,
    /// The final event of an attachment is still to come.
    pub(super) has_attachment: bool,
    /// [`FrontEnd::open`] was called.
    pub(super) is_opened: bool,
    /// The stores that a standby must reach before its device appears.
    required: Option<BTreeSet<ReplicaId>>,
    /// Every write of the device is flushed, and its next attachment may trust every store.
    is_flushed: bool,
}

impl Disk {
    pub(super) const fn of_ordinary_device() -> Self {
        Self {
            assignment: None,
            has_attachment: true,
            is_opened: true,
            required: None,
            is_flushed: false,
        }
    }
}

impl Attached {
    /// Returns the stores that have the unflushed writes of an interrupted attachment (rules K1 and K4).
    fn trusted_stores(&self, granted: &Granted) -> TrustedReplicas {
        let saved = self.takeover_state.as_ref();
        let stores = saved.and_then(|saved| trusted(saved, granted.held_since));
        stores.cloned().unwrap_or_default()
    }
}

impl<F: FrontEnd> AttachedVolumes<F> {
    pub(super) fn disk(&mut self, volume: VolumeId) -> Option<&mut Disk> {
        self.attached.get_mut(&volume)?.disk.as_mut()
    }

    /// Adds a disk whose device is reserved. Unless it is flushed, its attach has begun.
    pub(super) fn add_disk(&mut self, device: &DeviceDescription, is_flushed: bool) {
        let disk = Disk {
            assignment: device.assignment,
            has_attachment: !is_flushed,
            is_opened: false,
            required: None,
            is_flushed,
        };
        let request_unit = self.front_end.request_unit(device);
        let attached = Attached::new(device.size_blocks, request_unit, Some(disk));
        self.attached.insert(device.volume, attached);
        self.gate.add_disk(device.volume);
    }

    pub(super) fn stand_by(&mut self, io: &mut dyn Driver, device: &DeviceDescription) {
        let volume = device.volume;
        if !self.reserve(device) {
            return;
        }
        let is_orphaned = self.front_end.is_orphaned(volume);
        if is_orphaned && !is_released(self.front_end.released(volume), device.assignment) {
            let reason = format!(
                "the device of volume {} belongs to an earlier attachment; stop the program that uses it, detach \
                 the volume from this host, and attach it again",
                device.name
            );
            self.front_end.forbid_takeover(volume);
            return self.cancel_reservation(volume, HostEvent::DeviceLost(reason));
        }
        if let Err(reason) = self.front_end.set_released(volume, device.assignment) {
            return self.cancel_reservation(volume, HostEvent::AttachFailed(reason));
        }
        self.add_disk(device, true);
        if is_orphaned {
            self.create_device(io, volume);
        }
    }

    pub(super) fn keep_associations(
        &mut self,
        io: &mut dyn Driver,
        volume: VolumeId,
        wanted: Option<Associations>,
    ) {
        let Some(disk) = self.disk(volume) else {
            return;
        };
        let Some(Associations { slices, required }) = wanted else {
            disk.required = None;
            return self.volumes_mut().drop_associations(io, volume);
        };
        disk.required = required;
        let is_new = !disk.is_opened && !disk.has_attachment;
        match self.volumes_mut().keep_associations(io, volume, &slices) {
            Ok(()) => {}
            Err(fault) if is_new => {
                self.remove_disk(io, volume, HostEvent::AttachFailed(fault.to_string()))
            }
            Err(fault) => {
                tracing::warn!(%volume, why = %fault, "each switchover must connect to the servers again")
            }
        }
    }

    pub(super) fn on_reachability(
        &mut self,
        io: &mut dyn Driver,
        volume: VolumeId,
        unreachable: &BTreeSet<ReplicaId>,
    ) {
        let new = self
            .disk(volume)
            .filter(|disk| !disk.is_opened && !disk.has_attachment);
        let Some(required) = new.and_then(|disk| disk.required.as_ref()) else {
            return;
        };
        let missing: Vec<String> = required
            .intersection(unreachable)
            .map(ToString::to_string)
            .collect();
        if missing.is_empty() {
            return self.create_device(io, volume);
        }
        let reason = format!(
            "this host is still connecting to {}; if that continues, check its network path to the storage servers",
            missing.join(", ")
        );
        self.notify(volume, HostEvent::Unreachable(reason));
    }

    /// Attaches the volume of a flushed disk, which may trust every store, or takes over an interrupted one.
    pub(super) fn resume(
        &mut self,
        io: &mut dyn Driver,
        granted: Granted,
        assignment: Option<u64>,
    ) {
        let volume = granted.volume;
        let Some(disk) = self.disk(volume) else {
            return; // its final event is already on its way to the control thread
        };
        assert!(!disk.has_attachment, "{volume} is still attached");
        (disk.assignment, disk.has_attachment) = (assignment, true);
        let is_flushed = disk.is_flushed;
        let attached = self.attached.get_mut(&volume).expect("it is a disk");
        let unit = attached.request_unit;
        let takeover = (!is_flushed).then(|| attached.trusted_stores(&granted));
        let mut grant = AttachGrant::new(granted, self.options);
        (grant.resumes_device, grant.takeover) = (true, takeover);
        if grant.map.size_blocks > self.attached[&volume].size_blocks {
            self.grow(io, volume, grant.map.size_blocks);
        }
        self.sampler.reset(volume);
        self.renew_takeover_state(io, &grant);
        if let Err(reason) = self.gate.attach(io, &grant, unit) {
            self.on_attachment_ended(io, volume, HostEvent::AttachFailed(reason));
        }
    }

    /// Saves the state that a disk's attach has inherited, under the new epoch. If that attach does not finish and metad
    /// is restored, the host reclaims the disk with this epoch, and an older state would not be valid (rule K4).
    pub(super) fn renew_takeover_state(&mut self, io: &mut dyn Driver, grant: &AttachGrant) {
        if let Some(stores) = grant.takeover.clone().filter(|it| !it.is_empty()) {
            let (volume, epoch) = (grant.volume, grant.epoch);
            self.on_event(
                io,
                VolumeEvent::SaveTakeoverState {
                    volume,
                    epoch,
                    stores,
                },
            );
        }
    }

    /// Lets the requests of a disk through. The takeover state of this attachment is already saved.
    pub(super) fn on_disk_attached(&mut self, io: &mut dyn Driver, volume: VolumeId) {
        let disk = self.disk(volume).expect("the caller has checked it");
        disk.is_flushed = false;
        let is_opened = disk.is_opened;
        if disk.assignment.is_some()
            && enabled(Mechanism::ReleasedRecord)
            && let Err(reason) = self.front_end.set_released(volume, None)
        {
            self.fail(io, volume, reason.clone());
            if !is_opened {
                self.on_no_device(io, volume, reason);
            }
            return;
        }
        self.gate.resume(io, volume);
        self.end_reclaim(volume);
        self.notify(volume, HostEvent::Resumed);
        self.notify_status(volume);
        self.create_device(io, volume);
    }

    pub(super) fn on_released(
        &mut self,
        io: &mut dyn Driver,
        volume: VolumeId,
        equal: Option<Equal>,
    ) {
        let disk = self.disk(volume).expect("only disks are released");
        // Without an assignment number, only a takeover can check that the volume has stayed with this device.
        disk.is_flushed = disk.assignment.is_some();
        let event = if disk.is_flushed {
            HostEvent::GaveWay(equal)
        } else {
            HostEvent::AttachFailed(
                "it is being attached again after a restore of metad".to_owned(),
            )
        };
        self.gate.on_released(io, volume);
        self.on_attachment_ended(io, volume, event);
    }

    /// Handles the final event of a disk's attachment, which the device usually survives.
    pub(super) fn on_attachment_ended(
        &mut self,
        io: &mut dyn Driver,
        volume: VolumeId,
        event: HostEvent,
    ) {
        let disk = self.disk(volume).expect("the caller has checked it");
        disk.has_attachment = false;
        let (assignment, is_flushed, is_opened) =
            (disk.assignment, disk.is_flushed, disk.is_opened);
        self.gate.on_attachment_ended(volume);
        if self.attached[&volume].stage == Stage::Detaching {
            return self.finish_detach(io, volume);
        }
        if !is_flushed && !is_opened {
            return self.remove_disk(io, volume, event);
        }
        if self.gate.phase(volume) == Some(Phase::Failed) {
            return; // the device returns errors until it is detached
        }
        if let HostEvent::AttachFailed(reason) = &event
            && self.gate.phase(volume) == Some(Phase::Interrupted)
        {
            return self.notify(volume, HostEvent::Interrupted(reason.clone()));
        }
        if !is_flushed {
            return self.fail(
                io,
                volume,
                "the attachment ended before its writes were flushed".to_owned(),
            );
        }
        let event = match (self.front_end.set_released(volume, assignment), event) {
            (Err(reason), _) => HostEvent::NotRecorded(reason),
            (Ok(()), HostEvent::AttachFailed(reason) | HostEvent::DeviceLost(reason)) => {
                HostEvent::NotResumed(reason)
            }
            (Ok(()), event) => event,
        };
        self.notify(volume, event);
    }

    /// Limits the last flush of a reclaimed disk whose device is gone, or interrupts an attachment that cannot flush.
    pub(super) fn check_reclaim(
        &mut self,
        io: &mut dyn Driver,
        volume: VolumeId,
        timeout_ms: u64,
        interrupt: Option<Epoch>,
    ) {
        let is_gone = self
            .attached
            .get(&volume)
            .is_some_and(|a| a.stage == Stage::Detaching);
        if is_gone || self.gate.phase(volume) == Some(Phase::Failed) {
            self.fence_if_stalled(io, volume, timeout_ms);
        } else if let Some(epoch) = interrupt {
            self.gate.interrupt(io, volume, epoch);
        }
    }

    /// Fails a volume whose release, request or detach cannot finish, because metad refuses the membership changes of an
    /// ended attachment.
    pub(super) fn fence_if_stalled(
        &mut self,
        io: &mut dyn Driver,
        volume: VolumeId,
        timeout_ms: u64,
    ) {
        let since = self.gate.releasing_since(volume);
        if since.is_some_and(|since| since.plus_ms(timeout_ms) <= Moment(io.now_ns())) {
            self.fail(
                io,
                volume,
                "a flush has timed out, and metad has ended the attachment".to_owned(),
            );
            self.volumes_mut().abandon(io, volume);
        }
        self.volumes_mut().fence_if_stalled(io, volume, timeout_ms);
    }

    /// Removes a disk that has neither a device of this process nor an attachment.
    pub(super) fn finish_detach(&mut self, io: &mut dyn Driver, volume: VolumeId) {
        let event = if self.disk(volume).is_some_and(|disk| disk.is_opened) {
            HostEvent::Detached
        } else {
            // The host must still remove the device of an earlier process.
            HostEvent::AttachFailed("it was detached before its device was ready".to_owned())
        };
        self.remove_disk(io, volume, event);
    }

    fn remove_disk(&mut self, io: &mut dyn Driver, volume: VolumeId, event: HostEvent) {
        for completion in self.gate.remove_disk(io, volume) {
            self.on_event(io, completion);
        }
        let is_gone = event == HostEvent::Detached;
        if is_gone {
            self.delete_released_record(volume);
        }
        self.attached.remove(&volume);
        self.front_end.release(volume, !is_gone);
        self.notify(volume, event);
    }

    /// Deletes the record of a device that accepts no more writes. If it remains, it is therefore still true.
    pub(super) fn delete_released_record(&mut self, volume: VolumeId) {
        if self
            .disk(volume)
            .is_some_and(|disk| disk.assignment.is_some())
            && let Err(reason) = self.front_end.set_released(volume, None)
        {
            tracing::error!(%volume, why = reason, "cannot delete the record of a released device");
        }
    }
}
