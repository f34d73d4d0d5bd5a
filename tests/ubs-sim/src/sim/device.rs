//! Simulates block devices that outlive their clientd, as with ublk user recovery.
//!
//! The kernel keeps the unanswered requests and reissues them to the next clientd. The application notices nothing, so
//! every write that was acknowledged to it must still be present, whether it was flushed or not.

use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::guest::{GUEST_DISK, GuestDevice};
use crate::sim::in_flight::Target;
use crate::sim::metad::VOLUME;
use crate::sim::task::{Party, Task};
use host::{DeviceDescription, DeviceEvent, FrontEnd, Gate, TakeoverState};
use reactor::{Completion, Driver};
use shardmap::grant::AttachGrant;
use shardmap::units::{Epoch, VolumeId};
use std::cell::{Cell, RefCell, RefMut};
use std::rc::Rc;
use volume::TrustedReplicas;
use volume::VolumeEvent;

/// The delay before a request that clientd did not accept is submitted again.
const RETRY_NS: u64 = 10_000_000;

/// A block device in a host's kernel.
#[derive(Debug)]
pub(crate) struct Device {
    /// The oracle's era in which the device was created.
    era: u32,
    /// The current clientd may trust the stores' recorded incarnations for this device.
    trusted: bool,
    /// The requests that have not been reissued to the new clientd yet.
    to_reissue: Vec<u64>,
}

/// The front end of a simulated host. It manages only the guest's device; the simulator owns the others.
#[derive(Debug, Default)]
pub(crate) struct SimFrontEnd {
    /// If the next volume to attach has a surviving device, the store incarnations that may be trusted.
    pub(crate) takeover: Option<TrustedReplicas>,
    pub(crate) guest_device: Rc<RefCell<GuestDevice>>,
    /// An application has the device of the main volume open.
    pub(crate) is_open: Rc<Cell<bool>>,
    /// This front end serves that device.
    is_serving: bool,
    events: Vec<DeviceEvent>,
}

impl SimFrontEnd {
    /// Returns the device if the volume is the guest's disk.
    fn guest(&self, volume: VolumeId) -> Option<RefMut<'_, GuestDevice>> {
        (volume == GUEST_DISK).then(|| self.guest_device.borrow_mut())
    }
}

impl FrontEnd for SimFrontEnd {
    type Observed = VolumeEvent;

    fn reserve(&mut self, description: &DeviceDescription) -> Result<(), String> {
        if let Some(mut device) = self.guest(description.volume) {
            device.reserve();
        }
        Ok(())
    }

    fn is_orphaned(&self, volume: VolumeId) -> bool {
        self.guest(volume)
            .map_or(self.takeover.is_some(), |device| device.exists)
    }

    fn trusted_stores(&mut self, granted: &AttachGrant) -> Result<Option<TrustedReplicas>, String> {
        if let Some(device) = self.guest(granted.volume) {
            return Ok(device.trusted_stores(granted.held_since));
        }
        Ok(self.takeover.take())
    }

    fn released(&self, volume: VolumeId) -> Option<u64> {
        self.guest(volume)?.released
    }

    fn set_released(&mut self, volume: VolumeId, assignment: Option<u64>) -> Result<(), String> {
        self.guest(volume)
            .expect("only the guest's disk is released")
            .set_released(assignment)
    }

    fn open(
        &mut self,
        _: &mut dyn Driver,
        volume: VolumeId,
        size_blocks: u64,
    ) -> Result<(), String> {
        if let Some(mut device) = self.guest(volume) {
            device.serve(size_blocks);
        }
        self.is_serving |= volume == VOLUME;
        self.events.push(DeviceEvent::Live(
            volume,
            if volume == GUEST_DISK {
                "/dev/guest"
            } else {
                ""
            }
            .into(),
        ));
        Ok(())
    }

    fn grow(&mut self, volume: VolumeId, size_blocks: u64) -> Result<(), String> {
        if let Some(mut device) = self.guest(volume) {
            device.grow(size_blocks);
        }
        Ok(())
    }

    /// Any device but the guest's stays until its volume is detached, because the application may still wait for answers.
    fn stop(&mut self, _: &mut dyn Driver, _: &mut Gate, volume: VolumeId) -> bool {
        let is_in_use = volume == VOLUME && self.is_serving && self.is_open.get();
        let refusal = is_in_use.then(|| DeviceEvent::StopRefused(volume, "it is open".into()));
        let event = refusal.or_else(|| self.guest(volume)?.stop());
        let has_device = event.is_some();
        self.events.extend(event);
        has_device
    }

    fn forbid_takeover(&mut self, volume: VolumeId) {
        if let Some(mut device) = self.guest(volume) {
            device.has_failed = true;
        }
    }

    fn release(&mut self, volume: VolumeId, _: bool) {
        self.is_serving &= volume != VOLUME;
    }

    fn on_event(&mut self, _: &mut dyn Driver, event: VolumeEvent) -> Option<VolumeEvent> {
        if let VolumeEvent::SaveTakeoverState {
            volume,
            epoch,
            stores,
            ..
        } = &event
            && let Some(mut device) = self.guest(*volume)
        {
            device.takeover_state = Some(TakeoverState {
                epoch: *epoch,
                stores: stores.clone(),
            });
        }
        Some(event)
    }

    fn on_completion(&mut self, _: &mut dyn Driver, _: &mut Gate, completion: Completion) {
        unreachable!("{completion:?}: the front end submits no operations")
    }

    fn on_iteration_end(&mut self, _: &mut dyn Driver, _: &mut Gate) {}

    fn take_events(&mut self) -> Vec<DeviceEvent> {
        std::mem::take(&mut self.events)
    }
}

impl Sim {
    /// Handles a volume that starts serving. Creates its device or takes over the existing one, and returns the
    /// device's era.
    pub(crate) fn on_device_serving(&mut self, index: usize) -> u32 {
        let host = &mut self.hosts[index];
        if let Some(device) = &mut host.device {
            let era = device.era;
            device.to_reissue = host.ops.keys().copied().collect();
            self.rare.note(Rare::DeviceTakenOver);
            self.check_device_is_current(index);
            let boot_id = self.hosts[index].boot_id;
            self.schedule(0, Task::Reissue(Party::Host(index), boot_id));
            return era;
        }
        // Any other host that still serves the volume is superseded from now on.
        let era = self.oracle.begin_era();
        let began = self.oracle.tick();
        self.eras.insert(era, began);
        let host = &mut self.hosts[index];
        host.device = Some(Device {
            era,
            trusted: true,
            to_reissue: Vec::new(),
        });
        era
    }

    /// Checks that no other holder has served the volume since a host created the device that it takes over.
    pub(crate) fn check_device_is_current(&mut self, index: usize) {
        let era = self.hosts[index].device.as_ref().expect("it exists").era;
        if era != self.oracle.era() || self.offline_resilvers.superseded.contains_key(&era) {
            self.fail(format!(
                "host {index}: took over a device although the volume was attached elsewhere \
                 meanwhile"
            ));
        }
    }

    /// Removes a host's device. Its outstanding requests fail.
    pub(crate) fn remove_device(&mut self, index: usize) {
        self.close_device(index);
        let host = &mut self.hosts[index];
        host.ops.clear();
        host.takeover_state = None;
        if host.device.take().is_some() {
            self.log(format_args!("host {index}: its device is removed"));
        }
    }

    /// Returns the incarnations that a new clientd may trust, for a volume that its host has held since `held_since`.
    /// Returns `None` if there is no device.
    pub(crate) fn trusted_incarnations(
        &mut self,
        index: usize,
        held_since: Epoch,
    ) -> Option<TrustedReplicas> {
        let host = &mut self.hosts[index];
        let device = host.device.as_mut()?;
        let takeover_state = host.takeover_state.as_ref();
        let trusted = takeover_state.and_then(|r| host::trusted(r, held_since));
        device.trusted = trusted.is_some();
        Some(trusted.cloned().unwrap_or_default())
    }

    /// Handles a takeover that failed because acknowledged writes may be lost. If the volume stayed on this host
    /// throughout, checks that such a loss was really possible.
    pub(crate) fn on_takeover_failed(&mut self, index: usize) {
        self.rare.note(Rare::DeviceLost);
        let host = &self.hosts[index];
        let trusted = host.device.as_ref().is_some_and(|d| d.trusted);
        if trusted && !self.has_lost_a_shard(VOLUME, &host.isr, host.origins[&VOLUME]) {
            self.fail(format!(
                "host {index}: the takeover failed with a data loss, but no data was lost"
            ));
        }
    }

    /// Reissues the unanswered requests in random order, as the kernel does, concurrently with new ones.
    pub(crate) fn reissue(&mut self, index: usize) {
        loop {
            let host = &mut self.hosts[index];
            let Some(device) = &mut host.device else {
                return;
            };
            let count = device.to_reissue.len() as u64;
            if count == 0 {
                return;
            }
            let nth = usize::try_from(self.load_prng.below(count)).expect("small");
            let id = device.to_reissue[nth];
            let op = host.ops[&id];
            if self.submit(Target::on_host(VOLUME, index), id, &op) != Some(Ok(())) {
                let boot_id = self.hosts[index].boot_id;
                return self.schedule(RETRY_NS, Task::Reissue(Party::Host(index), boot_id));
            }
            self.log(format_args!("host {index}: #{id} reissued"));
            self.write_log.issued_again(id);
            self.rare.note(Rare::Reissued);
            let device = self.hosts[index].device.as_mut().expect("checked above");
            device.to_reissue.swap_remove(nth);
        }
    }
}
