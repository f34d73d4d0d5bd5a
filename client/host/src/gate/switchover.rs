//! Holds the requests of virtual machines' disks while their volumes are on another host. [`Switchover`] decides when.

use super::{DeviceOp, Emulator, Gate};
use crate::core::switchover::{Action, GiveWay, Phase, Switchover, SwitchoverTotals};
use reactor::Driver;
use shardmap::units::{Epoch, Moment, VolumeId};
use volume::{HostBuffer, HostFault, VolumeEvent};

impl Gate {
    /// Returns whether the requests of a volume wait for a switchover.
    pub fn is_paused(&self, volume: VolumeId) -> bool {
        self.paused.contains_key(&volume)
    }

    pub fn switchover_totals(&self) -> impl Iterator<Item = (VolumeId, SwitchoverTotals)> {
        let disks = self
            .switchovers
            .iter()
            .filter(|(_, disk)| !disk.is_ordinary);
        disks.map(|(id, disk)| (*id, disk.totals))
    }

    /// Adds a disk. Its requests wait until [`Self::resume`].
    pub(crate) fn add_disk(&mut self, volume: VolumeId) {
        self.switchovers.insert(volume, Switchover::default());
        self.paused.insert(volume, Vec::new());
    }

    /// Treats an ordinary device that serves IO as a disk, until [`Self::end_reclaim`].
    pub(crate) fn begin_reclaim(&mut self, io: &dyn Driver, volume: VolumeId) {
        let emulated = self.emulators.get(&volume).map(Emulator::outstanding);
        let disk = Switchover::of_ordinary_device(Moment(io.now_ns()), emulated);
        self.switchovers.insert(volume, disk);
    }

    /// Makes a reclaimed device an ordinary one again. Returns false unless it serves IO and keeps its attachment.
    pub(crate) fn end_reclaim(&mut self, volume: VolumeId) -> bool {
        let is_over = self.switchovers.get(&volume).is_some_and(|disk| {
            disk.is_ordinary && disk.phase() == Phase::Serving && disk.give_way == GiveWay::Never
        });
        is_over
            && !self.interrupted.contains_key(&volume)
            && self.switchovers.remove(&volume).is_some()
    }

    /// Removes a disk that has no attachment. Returns the completions that the front end must get first.
    pub(crate) fn remove_disk(
        &mut self,
        io: &mut dyn Driver,
        volume: VolumeId,
    ) -> Vec<VolumeEvent> {
        self.fail_disk(io, volume);
        self.switchovers.remove(&volume);
        self.limiters.remove(&volume);
        if let Some(emulator) = self.emulators.remove(&volume) {
            emulator.fail_all(&mut self.completed);
        }
        self.volumes.drop_associations(io, volume);
        std::mem::take(&mut self.completed)
    }

    pub(crate) fn phase(&self, volume: VolumeId) -> Option<Phase> {
        self.switchovers.get(&volume).map(Switchover::phase)
    }

    /// Returns when a disk was paused for a release that has not finished.
    pub(crate) fn releasing_since(&self, volume: VolumeId) -> Option<Moment> {
        let disk = self.switchovers.get(&volume)?;
        (disk.phase() == Phase::Releasing).then_some(disk.since())
    }

    pub(crate) fn set_give_way(&mut self, volume: VolumeId, give_way: GiveWay) {
        if let Some(disk) = self.switchovers.get_mut(&volume) {
            disk.give_way = give_way;
        }
    }

    pub(crate) fn set_repairing(&mut self, volume: VolumeId, is_repairing: bool) {
        if let Some(disk) = self.switchovers.get_mut(&volume) {
            disk.is_repairing = is_repairing;
        }
    }

    /// Ends a disk's attachment under this epoch, and keeps its requests. Returns false if no such attachment serves it.
    pub(crate) fn interrupt(
        &mut self,
        io: &mut dyn Driver,
        volume: VolumeId,
        epoch: Epoch,
    ) -> bool {
        let serves = matches!(
            self.phase(volume),
            Some(Phase::Serving | Phase::Draining | Phase::Releasing)
        );
        if !serves || !self.volumes.interrupt(io, volume, epoch) {
            return false;
        }
        self.change_phase(io, volume, Switchover::interrupt);
        true
    }

    /// Takes the requests of an attachment that has ended, if it was interrupted.
    pub(crate) fn on_attachment_ended(&mut self, volume: VolumeId) {
        if let Some(requests) = self.volumes.take_interrupted(volume) {
            self.interrupted.insert(volume, requests);
        }
        if self.phase(volume) == Some(Phase::Failed) {
            self.fail_interrupted(volume);
        }
    }

    fn fail_interrupted(&mut self, volume: VolumeId) {
        let Some(requests) = self.interrupted.remove(&volume) else {
            return;
        };
        if let Some(emulator) = self.emulators.remove(&volume) {
            return emulator.fail_all(&mut self.completed); // the requests are its parts
        }
        for request in requests {
            self.complete(volume, request.id, Err(HostFault::Failed));
        }
    }

    pub(crate) fn resume(&mut self, io: &mut dyn Driver, volume: VolumeId) {
        for request in self.interrupted.remove(&volume).into_iter().flatten() {
            // If the volume is gone again, the event that says so is on its way and fails the disk.
            if let Err(refused) = self.volumes.submit(io, request) {
                self.interrupted
                    .entry(volume)
                    .or_default()
                    .push(refused.request);
            }
        }
        let now = Moment(io.now_ns());
        self.change_phase(io, volume, |disk| disk.serve(now));
    }

    pub(crate) fn on_released(&mut self, io: &mut dyn Driver, volume: VolumeId) {
        self.change_phase(io, volume, Switchover::on_released);
    }

    /// Fails the waiting and all later requests of a disk. Does nothing for another volume.
    pub(crate) fn fail_disk(&mut self, io: &mut dyn Driver, volume: VolumeId) {
        self.change_phase(io, volume, Switchover::fail);
        self.fail_interrupted(volume);
    }

    /// Applies a change, and submits the held requests again under the resulting phase.
    fn change_phase(
        &mut self,
        io: &mut dyn Driver,
        volume: VolumeId,
        change: impl FnOnce(&mut Switchover),
    ) {
        let Some(disk) = self.switchovers.get_mut(&volume) else {
            return;
        };
        change(disk);
        let held = match disk.phase() {
            Phase::Serving | Phase::Failed => self.paused.remove(&volume),
            Phase::Draining | Phase::Releasing | Phase::Standby | Phase::Interrupted => {
                self.paused.insert(volume, Vec::new())
            }
        };
        for (id, op) in held.into_iter().flatten() {
            if let Err(fault) = self.submit_to_disk(io, volume, id, op) {
                self.complete(volume, id, Err(fault));
            }
        }
    }

    pub(super) fn submit_to_disk(
        &mut self,
        io: &mut dyn Driver,
        volume: VolumeId,
        id: u64,
        op: DeviceOp,
    ) -> Result<(), HostFault> {
        match self.switchovers[&volume].phase() {
            Phase::Failed => return Err(HostFault::Failed),
            Phase::Standby if matches!(op, DeviceOp::Flush) => self.complete(volume, id, Ok(())),
            Phase::Draining | Phase::Releasing | Phase::Standby | Phase::Interrupted => {
                self.paused.entry(volume).or_default().push((id, op));
                self.switchovers.activate(volume);
            }
            Phase::Serving => {
                let is_write = matches!(op, DeviceOp::Write { .. } | DeviceOp::Zero { .. });
                self.start(io, volume, id, op)?;
                let disk = self.switchovers.get_mut(&volume).expect("it has a phase");
                disk.on_started(is_write);
            }
        }
        Ok(())
    }

    fn complete(&mut self, volume: VolumeId, id: u64, result: Result<(), HostFault>) {
        self.completed.push(VolumeEvent::HostDone {
            volume,
            id,
            result,
            buffer: HostBuffer::None,
        });
    }

    pub(super) fn count_completions(&mut self, events: &[VolumeEvent]) {
        for event in events {
            if let VolumeEvent::HostDone { volume, .. } = event
                && let Some(disk) = self.switchovers.get_mut(volume)
            {
                disk.on_done();
            }
        }
    }

    /// Carries out and returns the next action of any disk. If there is none, arms the timer for the next one.
    pub(crate) fn advance_switchovers(
        &mut self,
        io: &mut dyn Driver,
    ) -> Option<(VolumeId, Action)> {
        let now = Moment(io.now_ns());
        let has_held = |volume| {
            self.paused
                .get(&volume)
                .is_some_and(|held| !held.is_empty())
        };
        debug_assert!(self.switchovers.are_others_idle(|volume, disk| {
            disk.poll(now, has_held(volume)).is_none() && disk.next_due().is_none()
        }));
        if !self.switchovers.has_active() {
            return None;
        }
        let (mut next, mut first_due) = (None, None);
        self.switchovers.retain_active(|volume, disk| {
            next = next.or_else(|| Some((volume, disk.poll(now, has_held(volume))?)));
            let due = disk.next_due();
            first_due = first_due.into_iter().chain(due).min();
            // The disks after one with an action have not been polled.
            next.is_some() || due.is_some()
        });
        match next {
            Some((volume, Action::Pause | Action::Continue)) => {
                self.change_phase(io, volume, |_| {})
            }
            Some((volume, Action::Release)) => {
                self.volumes.release(io, volume);
            }
            Some((_, Action::Report(_) | Action::ReportUnfinishedRepair)) => {}
            None => self.wake_by(io, first_due?),
        }
        next
    }
}
