//! Detects and handles a store that was reverted to an older image, alone or together with its machine.
//!
//! The device alone cannot reveal a revert, because an older image is fully consistent. The store therefore keeps a
//! history with an ID for each time it was opened (`OpenHistory`), and metad and clients remember the last open ID that
//! they received. A store whose history lacks that ID was reverted.
//!
//! From level 15, a reverted store holds its slices (`held_slices.rs`).
//! Below it, the store opens only after the server has asked metad which of its slices cannot be resilvered from other
//! replicas. Those slices keep their data. The store treats everything else as lost: it starts a new incarnation, and
//! the other slices are incomplete until they are resilvered. A client that had one of the retained slices open learns
//! of the revert through [`Core::match_open_id`].

use super::Core;
use super::errors::StoreFault;
use super::format::entry::Entry;
use super::format::open_history::{OPEN_HISTORY_OFFSETS, OpenIdMatch};
use super::io::{Effect, IoKind, Outbox};
use super::journal::Ticket;
use super::phase::{Phase, StopStage};
use roaring::RoaringBitmap;
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::{Lba, Nsid, OpenId, REGION_BLOCKS, VolumeId};
use std::collections::BTreeSet;

/// The inputs for revert detection: the open IDs that are known outside the store, and random bits for the next IDs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RevertCheck {
    /// The random bits for the open IDs of this opening and of its clean stop. With zero, no open ID is recorded.
    pub random: [u32; 2],
    /// Open IDs that are known outside the store, each with the UUID of its store.
    pub known: Vec<([u8; 16], OpenId)>,
    /// The slices that keep their data if the store was reverted, because they cannot be resilvered from other
    /// replicas. `None` means that metad has not been asked yet, and a reverted store then does not open.
    pub retained: Option<BTreeSet<Nsid>>,
    /// metad decides on each slice later, so a reverted store holds them all and needs no `retained`.
    pub holds: bool,
}

/// No metadata page is free for the write-intent bits of the retained slices.
#[derive(Debug)]
pub(super) struct NoPages;

impl Core {
    /// Returns the newest durable open ID of the current opening or, after a clean stop, the ID of that stop.
    pub fn open_id(&self) -> OpenId {
        self.advance
            .previous
            .unwrap_or_else(|| self.open_history.last())
    }

    /// Returns how an open ID relates to the store's history, which reveals whether the store was reverted.
    pub fn match_open_id(&self, open_id: OpenId) -> OpenIdMatch {
        self.open_history.match_open_id(open_id)
    }

    /// Returns the open IDs that are known outside the store but missing from its history.
    pub(super) fn unknown_open_ids(&self) -> Vec<OpenId> {
        let known = self.config.revert_check.known.iter();
        let own = known.filter(|(store, _)| *store == self.sb.store);
        let foreign = own.filter(|(_, open_id)| {
            self.open_history.match_open_id(*open_id) == OpenIdMatch::Unknown
        });
        let foreign = foreign.map(|(_, open_id)| *open_id);
        foreign
            .filter(|_| enabled(Mechanism::RevertDetection))
            .collect()
    }

    /// Writes the copies of the open history, one after the other. [`Core::on_open_history_written`] continues.
    pub(super) fn write_open_history(&mut self, out: &mut Outbox) {
        let bytes = self.open_history.encode(self.sb.store);
        self.serial_writes
            .extend(OPEN_HISTORY_OFFSETS.map(|offset| (offset, bytes.clone())));
        self.start_serial_write(out);
    }

    fn start_serial_write(&mut self, out: &mut Outbox) {
        let (offset_bytes, bytes) = self.serial_writes[0].clone();
        let io = self.ios.start(IoKind::OpenHistory);
        out.push(Effect::WriteMeta {
            io,
            offset_bytes,
            bytes,
            durable: true,
        });
    }

    pub(super) fn on_open_history_written(&mut self, result: Result<(), i32>, out: &mut Outbox) {
        if let Err(errno) = result {
            if matches!(self.phase, Phase::Opening(_)) {
                return self.open_io_failed(errno, out);
            }
            return self.poison("open history write", errno, out);
        }
        self.serial_writes.pop_front();
        if !self.serial_writes.is_empty() {
            return self.start_serial_write(out);
        }
        match self.phase {
            Phase::Opening(_) => self.write_superblock(out),
            Phase::Stopping(StopStage::OpenHistory) => self.write_clean_superblock(out),
            Phase::Serving | Phase::Stopping(_) => {
                let reverted = self.reverted.take();
                let (_, status) =
                    reverted.expect("only a reverted store writes its open history while serving");
                out.push(Effect::Opened(status));
            }
            Phase::Poisoned(_) | Phase::Over => {}
        }
    }

    /// Records the foreign open IDs in the history, now that the affected slices are durably incomplete. The order
    /// matters: if power is lost before this, the next open detects the revert again.
    pub(super) fn on_invalidated(&mut self, out: &mut Outbox) {
        let (foreign, _) = self.reverted.as_ref().expect("it is being opened");
        foreign
            .iter()
            .for_each(|open_id| self.open_history.record_foreign(*open_id));
        self.write_open_history(out);
    }

    /// Returns the volume of a retained slice whose parent would become incomplete or be deleted. metad rules that out
    /// for the clones that it knows, but the image may be from before a flatten.
    pub(super) fn clone_without_retained_parent(&self) -> Option<VolumeId> {
        let retained = self.config.revert_check.retained.as_ref()?;
        let slices = retained.iter().filter_map(|nsid| self.slices.get(&nsid.0));
        let mut specs = slices.map(|slice| slice.spec);
        let clone = specs.find(|s| s.parent.is_some_and(|p| !retained.contains(&p.nsid)));
        clone.map(|spec| spec.volume)
    }

    /// Marks every slice that can be resilvered from other replicas as incomplete, and returns the ticket to wait for.
    /// An S3 slice or the slice of a clone is deleted instead, and storaged recreates it.
    pub(super) fn invalidate_slices(&mut self) -> Result<Option<Ticket>, NoPages> {
        if self.config.revert_check.holds {
            return Ok(self.hold_slices());
        }
        let retained = self.config.revert_check.retained.take().unwrap_or_default();
        let slices = self
            .slices
            .iter()
            .filter(|(n, _)| !retained.contains(&Nsid(**n)));
        let slices = slices.map(|(nsid, slice)| (*nsid, slice.spec));
        // Clones have higher IDs than their parents, so they are handled first.
        let slices: Vec<_> = slices.rev().collect();
        let mut ticket = self.mark_retained_slices(&retained)?;
        for (nsid, spec) in slices {
            let nsid = Nsid(nsid);
            if spec.is_deleted_on_discard() {
                ticket = Some(self.drop_slice(nsid));
                continue;
            }
            let slice = self.slices.get_mut(&nsid.0).expect("just seen");
            slice.incomplete = true;
            self.pages.touch(slice.page);
            ticket = Some(self.journal.append(&Entry::Incomplete(nsid, true)));
        }
        Ok(ticket)
    }

    fn mark_retained_slices(
        &mut self,
        retained: &BTreeSet<Nsid>,
    ) -> Result<Option<Ticket>, NoPages> {
        let mut ticket = None;
        for nsid in retained {
            ticket = ticket.max(self.mark_all_regions(*nsid).map_err(|_| NoPages)?);
        }
        Ok(ticket)
    }

    /// Sets all write-intent bits of a slice that is kept. Any region may have been written since the image was taken,
    /// with its bit cleared on the other stores, so every region must be compared or copied to them.
    pub(super) fn mark_all_regions(&mut self, nsid: Nsid) -> Result<Option<Ticket>, StoreFault> {
        let Some(spec) = self.slices.get(&nsid.0).map(|slice| slice.spec) else {
            return Ok(None); // created after the image was taken
        };
        let regions = spec.size_blocks.div_ceil(u64::from(REGION_BLOCKS));
        let regions = 0..u32::try_from(regions).expect("below the largest volume");
        let here = RoaringBitmap::from_iter(regions.filter(|region| {
            let first = Lba(u64::from(*region) * u64::from(REGION_BLOCKS));
            spec.shape.holds(spec.position, spec.shape.shard_of(first))
        }));
        let ticket = self.mark(nsid.0, here.iter())?;
        if !spec.open_access {
            self.slices
                .get_mut(&nsid.0)
                .expect("just seen")
                .written
                .record_regions(&here);
        }
        Ok(ticket)
    }
}
