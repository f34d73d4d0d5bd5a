//! Moves an ordinary device to its new attachment after a restore of metad. From the release of the old attachment to
//! the end of the takeover, the device is treated as the disk of a virtual machine that has no "released" record. See
//! `docs/internals/reclaim.md`.

use super::vm_disks::Disk;
use super::{AttachedVolumes, Stage};
use crate::core::switchover::GiveWay;
use crate::front_end::FrontEnd;
use reactor::Driver;
use shardmap::grant::AttachGrant as Granted;
use shardmap::units::VolumeId;
use volume::MetadAnswer;

impl<F: FrontEnd> AttachedVolumes<F> {
    fn has_ordinary_device(&self, volume: VolumeId) -> bool {
        self.attached.get(&volume).is_some_and(|attached| {
            attached.disk.is_none() && matches!(attached.stage, Stage::Device | Stage::Leaving)
        })
    }

    /// Handles metad's answer that an attachment has ended. It fails the volume, unless the device may be reclaimed.
    ///
    /// Only the control thread learns whether metad was restored, so an ordinary device keeps the answer back. To the
    /// volume, that is a slow reply. After a forced detach, the control thread removes or fences the device.
    pub(super) fn on_fenced(&mut self, io: &mut dyn Driver, answer: MetadAnswer) {
        let volume = answer.volume;
        if self.has_ordinary_device(volume) {
            let kept = &mut self
                .attached
                .get_mut(&volume)
                .expect("it has a device")
                .fenced;
            if kept.as_ref().is_none_or(|kept| kept.epoch <= answer.epoch) {
                *kept = Some(answer);
            }
        } else if !self.gate.interrupt(io, volume, answer.epoch) {
            self.volumes_mut().on_metad(io, answer);
        }
    }

    /// Handles the answer that was kept back, once the device is gone or has become a disk.
    pub(super) fn deliver_fenced(&mut self, io: &mut dyn Driver, volume: VolumeId) {
        let attached = self.attached.get_mut(&volume);
        if let Some(answer) = attached.and_then(|attached| attached.fenced.take()) {
            self.on_fenced(io, answer);
        }
    }

    /// An ordinary device gives way only to the epoch that its host has reclaimed.
    pub(super) fn set_give_way(&mut self, io: &mut dyn Driver, volume: VolumeId, when: GiveWay) {
        if when != GiveWay::Never && self.has_ordinary_device(volume) {
            let attached = self.attached.get_mut(&volume).expect("it has a device");
            attached.disk = Some(Disk::of_ordinary_device());
            self.gate.begin_reclaim(io, volume);
            self.deliver_fenced(io, volume);
        }
        self.gate.set_give_way(volume, when);
    }

    pub(super) fn take_over(&mut self, io: &mut dyn Driver, granted: Granted) {
        self.gate.set_give_way(granted.volume, GiveWay::Never);
        self.resume(io, granted, None);
    }

    /// Makes a reclaimed device an ordinary one again, so that its requests take the shorter path.
    pub(super) fn end_reclaim(&mut self, volume: VolumeId) {
        if self.gate.end_reclaim(volume) {
            self.attached.get_mut(&volume).expect("it is a disk").disk = None;
        }
    }
}
