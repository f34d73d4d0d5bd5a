//! Routes each attached volume to the front end that presents it to applications: ublk for a block device, or NBD for
//! an export.

use crate::app::OWNER_UBLK;
use crate::nbd_front_end::NbdFrontEnd;
use crate::ublk_front_end::UblkFrontEnd;
use host::{DeviceEvent, FrontEnd, Gate};
use reactor::{Completion, Driver};
use shardmap::device::Via;
use shardmap::grant::AttachGrant;
use shardmap::units::{Incarnation, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use volume::VolumeEvent;

#[derive(Debug)]
pub(crate) struct FrontEnds {
    ublk: UblkFrontEnd,
    pub(crate) nbd: NbdFrontEnd,
    /// Why this host has no block devices, if it has none.
    ublk_refusal: Option<&'static str>,
    /// The volumes that are reserved at the NBD front end.
    exported: BTreeSet<VolumeId>,
}

impl FrontEnds {
    pub(crate) const fn new(
        disks: UblkFrontEnd,
        exports: NbdFrontEnd,
        ublk_refusal: Option<&'static str>,
    ) -> Self {
        Self {
            ublk: disks,
            nbd: exports,
            ublk_refusal,
            exported: BTreeSet::new(),
        }
    }

    fn of(&mut self, volume: VolumeId) -> &mut dyn FrontEnd<Observed = Infallible> {
        if self.exported.contains(&volume) {
            &mut self.nbd
        } else {
            &mut self.ublk
        }
    }
}

/// Returns whether an attachment is served by NBD.
fn is_nbd(via: Via, ublk_refusal: Option<&str>) -> Result<bool, String> {
    match (via, ublk_refusal) {
        (Via::Nbd | Via::NbdTcp, _) | (Via::Auto, Some(_)) => Ok(true),
        (Via::Auto | Via::Ublk, None) => Ok(false),
        (Via::Ublk, Some(reason)) => Err(format!(
            "{reason}, or detach the volume and attach it with --via nbd"
        )),
    }
}

impl FrontEnd for FrontEnds {
    type Observed = Infallible;

    fn reserve(
        &mut self,
        granted: &AttachGrant,
    ) -> Result<Option<BTreeMap<StoreId, Incarnation>>, String> {
        // A change of `ublk.enabled` or `io` moves an attachment to the other front end. Clients of the previous one
        // then have stale state, and must never be served again as if nothing had happened.
        let volume = granted.volume;
        if is_nbd(granted.via, self.ublk_refusal)? {
            self.ublk.forbid_takeover_of_leftover(volume);
            self.exported.insert(volume);
        } else {
            self.nbd.forbid_takeover(volume);
        }
        self.of(volume).reserve(granted)
    }

    fn open(
        &mut self,
        io: &mut dyn Driver,
        volume: VolumeId,
        size_blocks: u64,
    ) -> Result<(), String> {
        self.of(volume).open(io, volume, size_blocks)
    }

    fn grow(&mut self, volume: VolumeId, size_blocks: u64) -> Result<(), String> {
        self.of(volume).grow(volume, size_blocks)
    }

    fn stop(&mut self, io: &mut dyn Driver, gate: &mut Gate, volume: VolumeId) -> bool {
        self.of(volume).stop(io, gate, volume)
    }

    fn forbid_takeover(&mut self, volume: VolumeId) {
        self.of(volume).forbid_takeover(volume);
    }

    fn release(&mut self, volume: VolumeId, keep_device: bool) {
        self.of(volume).release(volume, keep_device);
        self.exported.remove(&volume);
    }

    fn on_event(&mut self, io: &mut dyn Driver, event: VolumeEvent) -> Option<Infallible> {
        // Neither front end has a use for other events.
        let (VolumeEvent::HostDone { volume, .. } | VolumeEvent::SaveTakeoverState { volume, .. }) =
            event
        else {
            return None;
        };
        self.of(volume).on_event(io, event)
    }

    fn on_completion(&mut self, io: &mut dyn Driver, gate: &mut Gate, completion: Completion) {
        match completion.token.owner {
            OWNER_UBLK => self.ublk.on_completion(io, gate, completion),
            _ => self.nbd.on_completion(io, gate, completion),
        }
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver, gate: &mut Gate) {
        self.ublk.on_iteration_end(io, gate);
        self.nbd.on_iteration_end(io, gate);
    }

    fn take_events(&mut self) -> Vec<DeviceEvent> {
        let mut device_events = self.ublk.take_events();
        device_events.append(&mut self.nbd.take_events());
        device_events
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn ublk_is_the_default_wherever_it_is_enabled() {
        assert_eq!(is_nbd(Via::Auto, None), Ok(false));
        assert_eq!(is_nbd(Via::Auto, Some("off")), Ok(true));
        assert_eq!(is_nbd(Via::Nbd, None), Ok(true));
        assert!(
            is_nbd(Via::Ublk, Some("off"))
                .unwrap_err()
                .contains("--via nbd")
        );
    }
}
