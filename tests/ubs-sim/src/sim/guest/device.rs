//! The guest's block device on one host, and its records in `runtime_dir`. They survive clientd, but not a power cut.

use host::{DeviceEvent, LastGrant, TakeoverState};
use shardmap::units::{Epoch, VolumeId};
use volume::TrustedReplicas;

pub(crate) const GUEST_DISK: VolumeId = VolumeId(*b"simulated vmdisk");
pub(super) const RECORD_ERROR: &str = "runtime_dir returns an IO error";

#[derive(Debug, Default)]
pub(crate) struct GuestDevice {
    pub(crate) exists: bool,
    /// The running clientd has created the device or taken it over.
    pub(crate) is_served: bool,
    pub(crate) is_open: bool,
    pub(crate) has_failed: bool,
    pub(crate) size_blocks: u64,
    /// The assignment number in the "released" record.
    pub(crate) released: Option<u64>,
    pub(crate) takeover_state: Option<TakeoverState>,
    pub(crate) last_grant: Option<LastGrant>,
    /// This many of the next changes of the "released" record fail.
    pub(super) record_faults: u64,
    /// The last change of that record has failed.
    pub(super) is_record_stale: bool,
}

impl GuestDevice {
    pub(crate) const fn is_leftover(&self) -> bool {
        self.exists || self.released.is_some()
    }

    pub(crate) fn set_released(&mut self, assignment: Option<u64>) -> Result<(), String> {
        if self.record_faults > 0 {
            self.record_faults -= 1;
            self.is_record_stale = self.released != assignment;
            return Err(RECORD_ERROR.into());
        }
        (self.released, self.is_record_stale) = (assignment, false);
        Ok(())
    }

    /// Returns whether the device was released, but a new clientd cannot know that.
    pub(super) const fn lacks_record(&self) -> bool {
        self.is_record_stale && self.released.is_none()
    }

    pub(crate) fn reserve(&mut self) {
        if !self.exists {
            (self.has_failed, self.size_blocks, self.takeover_state) = (false, 0, None);
        }
    }

    /// Returns `None` if there is no device to take over.
    pub(crate) fn trusted_stores(&self, held_since: Epoch) -> Option<TrustedReplicas> {
        let saved = self.takeover_state.as_ref().filter(|_| !self.has_failed);
        let trusted = saved.and_then(|saved| host::trusted(saved, held_since));
        self.exists.then(|| trusted.cloned().unwrap_or_default())
    }

    pub(crate) fn serve(&mut self, size_blocks: u64) {
        (self.exists, self.is_served) = (true, true);
        self.grow(size_blocks);
    }

    pub(crate) fn grow(&mut self, size_blocks: u64) {
        self.size_blocks = self.size_blocks.max(size_blocks);
    }

    /// Removes the device unless it is open. Returns `None` if this clientd has no device.
    pub(crate) fn stop(&mut self) -> Option<DeviceEvent> {
        if !self.is_served {
            return None;
        }
        if self.is_open {
            return Some(DeviceEvent::StopRefused(
                GUEST_DISK,
                "the guest has it open".into(),
            ));
        }
        (self.exists, self.is_served) = (false, false);
        Some(DeviceEvent::Gone(GUEST_DISK))
    }
}
