//! Implements instant restore in the store: a slice (the store's part of a volume) serves IO while its data is still
//! being fetched from a backup.
//!
//! Such a slice starts with an empty complete snapshot and a head that receives writes. The snapshot's
//! content never changes, so the order and the source of its blocks do not matter. Clients never write to the snapshot,
//! so restoring a block needs no session and no write-intent bit. A block that is absent in all generations cannot be
//! read until it has been restored, or until the store knows that the backup does not contain it.
//!
//! ```text
//! Create ──► DeclareBackupBlocks and RestoreBlocks, for all ranges in any order ──► FinishRestore
//! ```

use super::cell::{known_lanes, lanes};
use super::checksum_cache::AfterWrite;
use super::clones::visible_states;
use super::errors::StoreFault;
use super::format::entry::Entry;
use super::io::{CommandId, Effect, LocalResponse, Outbox, Response};
use super::restore_progress::{RestoreProgress, SNAPSHOT};
use super::slice::Slice;
use super::write::mask_of;
use super::{Core, Kind, Waiter};
use crate::limits::{COMMANDS_MAX, HASH_BLOCKS_MAX, IO_BLOCKS_MAX};
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Blocks, EXTENT_BLOCKS, Lba, Nsid, REGION_BLOCKS, RegionIndex};
use slice::Presence;
use smallvec::SmallVec;
use std::ops::Range;

fn one(lba: u64) -> BlockRange {
    BlockRange::new(Lba(lba), Blocks(1)).expect("in a volume")
}

impl Slice {
    /// Returns, as lanes, the blocks of `piece` that have not been restored yet. `piece` lies within one extent, and
    /// `states` holds that extent's block states across all generations.
    pub(super) fn missing(&self, piece: BlockRange, states: u32) -> u32 {
        let absent = lanes(mask_of(piece)) & !known_lanes(states);
        if !self.spec.restoring || absent == 0 || !self.restore.is_missing(piece) {
            return 0;
        }
        let first = piece.start().0 - piece.start().0 % u64::from(EXTENT_BLOCKS);
        let blocks = (0..EXTENT_BLOCKS).filter(|block| absent >> (2 * block) & 1 == 1);
        let missing =
            blocks.filter(|block| self.restore.is_missing(one(first + u64::from(*block))));
        missing.fold(0, |all, block| all | 1 << (2 * block))
    }

    fn first_missing(&self, range: BlockRange, generation: u32) -> Option<Lba> {
        if !self.spec.restoring {
            return None;
        }
        range.split_at_multiples(EXTENT_BLOCKS).find_map(|piece| {
            let states = visible_states(&[(self, generation)], piece.start());
            let missing = self.missing(piece, states);
            let first = piece.start().0 - piece.start().0 % u64::from(EXTENT_BLOCKS);
            (missing != 0).then(|| Lba(first + u64::from(missing.trailing_zeros() / 2)))
        })
    }

    /// Fails if the range contains a block that has not been restored yet.
    pub(super) fn check_restored(
        &self,
        range: BlockRange,
        generation: u32,
    ) -> Result<(), StoreFault> {
        let nsid = self.spec.nsid;
        match self.first_missing(range, generation) {
            None => Ok(()),
            Some(lba) => Err(StoreFault::NotRestoredYet { nsid, lba }),
        }
    }

    /// Returns the first block for which it is unknown whether the backup contains it.
    fn first_undeclared(&self) -> Option<BlockRange> {
        let upto = self.restore.known.next_gap(0);
        (self.spec.restoring && upto < self.spec.size_blocks).then(|| one(upto))
    }

    /// Adds the blocks that have not been restored yet to a presence response. A client that copies the slice then
    /// reads them, and its reads wait for the restore.
    pub(super) fn add_missing(
        &self,
        (from, regions): (RegionIndex, u32),
        presence: &mut Presence,
    ) -> Result<(), StoreFault> {
        let nsid = self.spec.nsid;
        if let Some(unknown) = self.first_undeclared() {
            let lba = unknown.start();
            return Err(StoreFault::NotRestoredYet { nsid, lba });
        }
        let start = u64::from(from.0) * u64::from(REGION_BLOCKS);
        let end = start + u64::from(regions) * u64::from(REGION_BLOCKS);
        for set in [&self.restore.missing, &self.restore.writing] {
            let mut at = Lba(start);
            while let Some(run) = set.first_run(at, REGION_BLOCKS) {
                if run.start().0 >= end {
                    let region = u32::try_from(run.start().0 / u64::from(REGION_BLOCKS));
                    let later = RegionIndex(region.expect("volume of at most 16 PiB"));
                    presence.next = Some(presence.next.map_or(later, |next| next.min(later)));
                    break;
                }
                let relative = |lba: u64| u32::try_from(lba - start).expect("at most 16 regions");
                let last = run.end().0.min(end);
                presence
                    .blocks
                    .insert_range(relative(run.start().0)..relative(last));
                // The rest of the run may lie after the window. The next iteration then reports it in `next`.
                at = Lba(last);
            }
        }
        Ok(())
    }
}

impl Core {
    fn restoring_slice(&self, nsid: Nsid) -> Option<&Slice> {
        let slice = self.slices.get(&nsid.0);
        slice.filter(|slice| slice.spec.restoring && slice.removing.is_none())
    }

    /// Returns the range that a command needs if the command would currently fail because data has not been restored.
    pub(crate) fn missing_range_for<R, W, L>(
        &self,
        nsid: Nsid,
        command: &slice::Command<R, W, L>,
    ) -> Option<BlockRange> {
        let slice = self.restoring_slice(nsid)?;
        let (range, generation) = if let slice::Command::Hash(range, generation) = command {
            (*range, *generation)
        } else if let slice::Command::ReadPresence { after, .. } = command {
            return slice.first_undeclared().filter(|_| after.0 == 0);
        } else if slice.incomplete {
            return None; // the command fails for another reason
        } else if let slice::Command::Read {
            range, generation, ..
        } = command
        {
            (*range, *generation)
        } else if let slice::Command::ReadReplica(lba, generation) = command {
            (BlockRange::new(*lba, Blocks(1))?, *generation)
        } else {
            return None;
        };
        slice.check_range(range, HASH_BLOCKS_MAX).ok()?;
        let first = slice.first_missing(range, slice.resolve(generation));
        first.map(|_| range)
    }

    /// Records that the backup contains exactly these blocks within a range.
    pub(super) fn declare_backup_blocks(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        range: Range<Lba>,
        blocks: &BlockSet,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        let slice = self.slices.get_mut(&nsid.0);
        let slice = slice.ok_or(StoreFault::UnknownSlice { nsid })?;
        let mut at = range.start;
        while slice.spec.restoring
            && let Some(run) = blocks.first_run(at, EXTENT_BLOCKS)
        {
            let piece = run
                .split_at_multiples(EXTENT_BLOCKS)
                .next()
                .expect("not empty");
            at = piece.end();
            if piece.end().0 > range.end.0.min(slice.spec.size_blocks) {
                break;
            }
            let shape = slice.spec.shape;
            let is_ours = shape.holds(slice.spec.position, shape.shard_of(piece.start()));
            if !is_ours || slice.restore.known.covers(piece) {
                continue;
            }
            let (leaf, index) = slice.locate(piece.start());
            let leaf = slice.leaves.get(&leaf);
            let here = leaf.map_or(0, |l| known_lanes(l.states(index, &(SNAPSHOT..=SNAPSHOT))));
            if here == 0 {
                slice.restore.missing.insert(piece);
                continue;
            }
            for lba in piece.start().0..piece.end().0 {
                if here >> (2 * (lba % u64::from(EXTENT_BLOCKS))) & 1 == 0 {
                    slice.restore.missing.insert(one(lba));
                }
            }
        }
        slice.restore.known.insert(range.start.0, range.end.0);
        let mut missing = blocks.clone();
        missing.intersect(&slice.restore.missing);
        out.push(Effect::Respond {
            command: id,
            result: Ok(Response::Local(LocalResponse::Missing(missing))),
        });
        Ok(())
    }

    /// Starts writing blocks that were fetched from the backup.
    pub(super) fn restore_blocks(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        range: BlockRange,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        let slice = self
            .slices
            .get_mut(&nsid.0)
            .filter(|s| s.removing.is_none());
        let slice = slice.ok_or(StoreFault::UnknownSlice { nsid })?;
        slice.check_range(range, IO_BLOCKS_MAX)?;
        if !slice.spec.restoring || !slice.restore.missing.intersects(range) {
            // The blocks have already been restored, or another request is writing them.
            out.push(Effect::Respond {
                command: id,
                result: Ok(Response::Done),
            });
            return Ok(());
        }
        slice.restore.missing.remove(range);
        slice.restore.writing.insert(range);
        for region in range.regions() {
            slice.enter_region(region.0);
        }
        let kind = Kind::Write {
            range,
            generation: SNAPSHOT,
            fua: false,
            durable: false,
            writes_through: false,
            first: SmallVec::new(),
            marks_lost: false,
            new_checksums: None, // a restore never changes the content of a present block
            restores: true,
        };
        self.activate(id, nsid.0, kind);
        self.begin(id, out);
        Ok(())
    }

    /// Continues after restored blocks have been written. Their region may have no write-intent bit, so their checksums
    /// must be written before the map refers to them.
    pub(super) fn on_restored_write(&mut self, id: CommandId, out: &mut Outbox) {
        let active = self.active[id.0 as usize].as_ref().expect("it was written");
        let Kind::Write { first, .. } = &active.kind else {
            unreachable!("the command is a write")
        };
        let slice = &self.slices[&active.nsid];
        let physical = first.iter().map(|write| {
            let cell = slice.leaves[&write.leaf].get(write.key);
            cell.physical.expect("pinned")
        });
        let extents: SmallVec<u32, 3> = physical.collect();
        match self
            .checksums
            .as_mut()
            .filter(|_| !self.checksum_log.is_active())
        {
            Some(checksums) if !extents.is_empty() => {
                checksums.start_batch(extents.into_iter(), false, AfterWrite::Restored(id));
            }
            Some(_) | None => self.map_restored_blocks(id, out),
        }
    }

    /// Records the restored blocks as present in the extent map, and completes the command.
    pub(super) fn map_restored_blocks(&mut self, id: CommandId, out: &mut Outbox) {
        let active = self.active_mut(id);
        let nsid = active.nsid;
        let Kind::Write { first, .. } = &mut active.kind else {
            unreachable!("the command is a write")
        };
        let first = std::mem::take(first);
        if self.config.volatile_cache {
            self.flusher.note_write();
        }
        for write in first {
            self.finish_first_write(nsid, write, true);
        }
        self.finish(id, Ok(Response::Done), out);
    }

    /// Ends the restore of a slice. Fails if blocks are still missing or not yet durable.
    pub(super) fn finish_restore(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        let slice = self.slices.get_mut(&nsid.0);
        let slice = slice.ok_or(StoreFault::UnknownSlice { nsid })?;
        if !slice.spec.restoring {
            out.push(Effect::Respond {
                command: id,
                result: Ok(Response::Done),
            });
            return Ok(());
        }
        let RestoreProgress {
            missing, writing, ..
        } = &slice.restore;
        let first_missing = missing
            .first_run(Lba(0), 1)
            .or(writing.first_run(Lba(0), 1));
        if let Some(first_missing) = slice.first_undeclared().or(first_missing) {
            let lba = first_missing.start();
            return Err(StoreFault::NotRestoredYet { nsid, lba });
        }
        if self.flusher.is_pending_in(nsid.0, SNAPSHOT) {
            self.flusher.want();
            return Err(StoreFault::Busy { max: COMMANDS_MAX });
        }
        slice.spec.restoring = false;
        slice.restore = RestoreProgress::default();
        let (spec, incomplete) = (slice.spec, false);
        self.pages.touch(slice.page);
        let ticket = self.journal.append(&Entry::Slice { spec, incomplete });
        self.wait_for(ticket, Waiter::Respond(id, Response::Done));
        self.schedule_reclaim(nsid.0);
        Ok(())
    }

    /// Fails if the snapshot cannot be deleted, because a clone depends on it or it is being restored.
    pub(super) fn may_drop(&self, nsid: Nsid, generation: u32) -> Result<(), StoreFault> {
        if generation == SNAPSHOT && self.restoring_slice(nsid).is_some() {
            let lba = Lba(0);
            return Err(StoreFault::NotRestoredYet { nsid, lba });
        }
        self.check_no_clones(nsid, Some(generation))
    }
}
