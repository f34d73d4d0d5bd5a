//! Detects and handles a store that was reverted to an older image, alone or together with its machine.
//!
//! The device alone cannot reveal a revert, because an older image is fully consistent. The store therefore keeps a
//! history of open IDs (`Lives`), and metad and clients remember the last ID that they received. A store whose
//! history lacks that ID was reverted.
//!
//! A reverted store opens only after the server has asked metad which of its slices cannot be resilvered from other
//! replicas. Those slices keep their data. The store treats everything else as lost: it starts a new incarnation, and
//! the other slices are incomplete until they are resilvered. A client that had one of the retained slices open learns
//! of the revert through [`Core::kinship`].

use super::format::entry::Entry;
use super::format::lives::{Kinship, LIVES_OFFSETS};
use super::io::{Effect, IoKind, Outbox};
use super::journal::Ticket;
use super::{Core, Phase, stop};
use shardmap::canary::{Mechanism, stands};
use shardmap::units::{Lba, Life, Nsid, REGION_BLOCKS};
use std::collections::BTreeSet;

/// The inputs for revert detection: the open IDs that are known outside the store, and random bits for the next IDs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Witness {
    /// The random bits for the open IDs of this opening and of its clean stop. With zero, no open ID is recorded.
    pub random: [u32; 2],
    /// Open IDs that are known outside the store, each with the UUID of its store.
    pub known: Vec<([u8; 16], Life)>,
    /// The slices that keep their data if the store was reverted, because they cannot be resilvered from other
    /// replicas. `None` means that metad has not been asked yet, and a reverted store then does not open.
    pub kept: Option<BTreeSet<Nsid>>,
}

/// No metadata page is free for the write-intent bits of the retained slices.
#[derive(Debug)]
pub(super) struct NoPages;

impl Core {
    /// Returns the open ID of the current opening or, after a clean stop, of that stop.
    pub fn life(&self) -> Life {
        self.lives.last()
    }

    /// Returns how an open ID relates to the store's history, which reveals whether the store was reverted.
    pub fn kinship(&self, life: Life) -> Kinship {
        self.lives.kinship(life)
    }

    /// Returns the open IDs that are known outside the store but missing from its history.
    pub(super) fn foreign_lives(&self) -> Vec<Life> {
        let known = self.config.witness.known.iter();
        let ours = known.filter(|(store, _)| *store == self.sb.store);
        let foreign = ours.filter(|(_, life)| self.lives.kinship(*life) == Kinship::Unknown);
        let foreign = foreign.map(|(_, life)| *life);
        foreign.filter(|_| stands(Mechanism::Lives)).collect()
    }

    /// Writes both copies of the open history, one after the other. [`Core::on_lives_written`] continues.
    pub(super) fn write_lives(&mut self, out: &mut Outbox) {
        let bytes = self.lives.encode(self.sb.store);
        self.lives_again = Some(bytes.clone());
        self.write_lives_at(LIVES_OFFSETS[0], bytes, out);
    }

    fn write_lives_at(&mut self, offset_bytes: u64, bytes: Vec<u8>, out: &mut Outbox) {
        let io = self.ios.start(IoKind::Lives);
        out.push(Effect::WriteMeta {
            io,
            offset_bytes,
            bytes,
            durable: true,
        });
    }

    pub(super) fn on_lives_written(&mut self, result: Result<(), i32>, out: &mut Outbox) {
        if let Err(errno) = result {
            if matches!(self.phase, Phase::Opening(_)) {
                return self.open_io_failed(errno, out);
            }
            return self.poison("open history write", errno, out);
        }
        if let Some(bytes) = self.lives_again.take() {
            return self.write_lives_at(LIVES_OFFSETS[1], bytes, out);
        }
        match self.phase {
            Phase::Opening(_) => self.write_superblock(out),
            Phase::Stopping(stop::Stage::Lives) => self.write_clean_superblock(out),
            Phase::Serving | Phase::Stopping(_) => {
                let set_back = self.set_back.take();
                let (_, facts) =
                    set_back.expect("only a reverted store writes its open history while serving");
                out.push(Effect::Opened(facts));
            }
            Phase::Poisoned(_) | Phase::Over => {}
        }
    }

    /// Records the foreign open IDs in the history, now that the affected slices are durably incomplete. The order
    /// matters: if power is lost before this, the next open detects the revert again.
    pub(super) fn on_disowned(&mut self, out: &mut Outbox) {
        let (foreign, _) = self.set_back.as_ref().expect("it is being opened");
        foreign.iter().for_each(|life| self.lives.disown(*life));
        self.write_lives(out);
    }

    /// Marks every slice that can be resilvered from other replicas as incomplete, and returns the ticket to wait for.
    /// A clone must not read through an incomplete parent, so its slice is deleted instead, and is recreated once the
    /// parent is complete.
    pub(super) fn disown_slices(&mut self) -> Result<Option<Ticket>, NoPages> {
        let kept = self.config.witness.kept.take().unwrap_or_default();
        let slices = self
            .slices
            .iter()
            .filter(|(n, _)| !kept.contains(&Nsid(**n)));
        let slices = slices.map(|(nsid, slice)| (*nsid, slice.spec.parent.is_some()));
        // Clones have higher IDs than their parents, so they are handled first.
        let slices: Vec<_> = slices.rev().collect();
        let mut ticket = self.doubt_kept_slices(&kept)?;
        for (nsid, is_clone) in slices {
            let nsid = Nsid(nsid);
            if is_clone {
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

    /// Sets all write-intent bits of the retained slices. Any region may have been written since the image was taken,
    /// with its bit cleared on the other stores, so every region must be compared or copied to them.
    fn doubt_kept_slices(&mut self, kept: &BTreeSet<Nsid>) -> Result<Option<Ticket>, NoPages> {
        let mut ticket = None;
        for nsid in kept {
            let Some(slice) = self.slices.get(&nsid.0) else {
                continue; // created after the image was taken
            };
            let (shape, position) = (slice.spec.shape, slice.spec.position);
            let regions = slice.spec.size_blocks.div_ceil(u64::from(REGION_BLOCKS));
            let regions = 0..u32::try_from(regions).expect("below the largest volume");
            let here = regions.filter(|region| {
                let first = Lba(u64::from(*region) * u64::from(REGION_BLOCKS));
                shape.holds(position, shape.shard_of(first))
            });
            let marked = self.mark(nsid.0, here).map_err(|_| NoPages)?;
            ticket = ticket.max(marked);
        }
        Ok(ticket)
    }
}
