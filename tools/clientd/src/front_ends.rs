//! Sends each attachment to the front end that serves it: ublk or NBD.

use crate::app::ROOM_DISKS;
use crate::disks::Disks;
use crate::exports::Exports;
use host::{DeviceNews, FrontEnd, Gate};
use reactor::{Completion, Driver};
use shardmap::device::Via;
use shardmap::grant::AttachGrant;
use shardmap::units::{Incarnation, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use volume::VolumeEvent;

#[derive(Debug)]
pub(crate) struct FrontEnds {
    disks: Disks,
    pub(crate) exports: Exports,
    has_ublk: bool,
    /// The volumes that are reserved at the NBD front end.
    exported: BTreeSet<VolumeId>,
}

impl FrontEnds {
    pub(crate) const fn new(disks: Disks, exports: Exports, has_ublk: bool) -> Self {
        Self {
            disks,
            exports,
            has_ublk,
            exported: BTreeSet::new(),
        }
    }

    fn of(&mut self, volume: VolumeId) -> &mut dyn FrontEnd<Seen = Infallible> {
        if self.exported.contains(&volume) {
            &mut self.exports
        } else {
            &mut self.disks
        }
    }
}

/// Returns whether an attachment is served by NBD.
fn is_nbd(via: Via, has_ublk: bool) -> Result<bool, String> {
    match via {
        Via::Auto => Ok(!has_ublk),
        Via::Nbd | Via::NbdTcp => Ok(true),
        Via::Ublk if has_ublk => Ok(false),
        Via::Ublk => Err(
            "ublk is disabled on this host (ublk.enabled in clientd.toml); enable it, or detach \
             the volume and attach it with --via nbd"
                .to_owned(),
        ),
    }
}

impl FrontEnd for FrontEnds {
    type Seen = Infallible;

    fn reserve(
        &mut self,
        granted: &AttachGrant,
    ) -> Result<Option<BTreeMap<StoreId, Incarnation>>, String> {
        // A change of `ublk.enabled` moves an attachment to the other front end. Clients of the previous front end then
        // have stale state, and must never be served again as if nothing had happened.
        let volume = granted.volume;
        if is_nbd(granted.via, self.has_ublk)? {
            self.disks.distrust_if_left_behind(volume);
            self.exported.insert(volume);
        } else {
            self.exports.distrust(volume);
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

    fn distrust(&mut self, volume: VolumeId) {
        self.of(volume).distrust(volume);
    }

    fn release(&mut self, volume: VolumeId, is_left: bool) {
        self.of(volume).release(volume, is_left);
        self.exported.remove(&volume);
    }

    fn on_event(&mut self, io: &mut dyn Driver, event: VolumeEvent) -> Option<Infallible> {
        // Neither front end has a use for other events.
        let (VolumeEvent::HostDone { volume, .. } | VolumeEvent::Remember { volume, .. }) = event
        else {
            return None;
        };
        self.of(volume).on_event(io, event)
    }

    fn on_completion(&mut self, io: &mut dyn Driver, gate: &mut Gate, completion: Completion) {
        match completion.token.room {
            ROOM_DISKS => self.disks.on_completion(io, gate, completion),
            _ => self.exports.on_completion(io, gate, completion),
        }
    }

    fn on_turn_end(&mut self, io: &mut dyn Driver, gate: &mut Gate) {
        self.disks.on_turn_end(io, gate);
        self.exports.on_turn_end(io, gate);
    }

    fn take_news(&mut self) -> Vec<DeviceNews> {
        let mut news = self.disks.take_news();
        news.append(&mut self.exports.take_news());
        news
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn ublk_is_the_default_wherever_it_is_enabled() {
        assert_eq!(is_nbd(Via::Auto, true), Ok(false));
        assert_eq!(is_nbd(Via::Auto, false), Ok(true));
        assert_eq!(is_nbd(Via::Nbd, true), Ok(true));
        assert!(is_nbd(Via::Ublk, false).unwrap_err().contains("--via nbd"));
    }
}
