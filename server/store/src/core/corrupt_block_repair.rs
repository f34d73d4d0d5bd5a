//! Healing: repairs a corrupt block in place with data from another replica (ADR 0011).
//!
//! The server's healer chooses the source, and the store compares the data with the block's checksum. The volume's
//! owner is not involved.
//!
//! These guarantees hold despite concurrent writes, discards, snapshots, merges and failures:
//!
//! - A heal writes only data that matches the block's known checksum, and only to a location that the slice still maps
//!   for that block. A block without a checksum first gets that of the data, if the data is certainly current.
//! - No other write to the block is in flight during a heal. If one is already in flight, the heal is refused. A later
//!   write waits ([`Core::is_healing`]), and so does a merge of the extent.
//! - A heal does not count as a write for the checksums, because the expected content stays the same even if the heal
//!   fails. A concurrent read is therefore verified, and either returns the correct data or reports corruption.

use super::active::{Healing, Purpose};
use super::block_states::VerifiedBlock;
use super::checksum_cache::{Check, Requester, Span};
use super::errors::StoreFault;
use super::format::checksums::UNKNOWN;
use super::io::{CommandId, Effect, LocalResponse, Outbox, Response};
use super::read::sources;
use super::slice::Slice;
use super::status::{HealOutcome, HealSource};
use super::unchecked::Suspicion;
use super::{Core, Kind, Phase};
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::REGION_BLOCKS;
use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, EXTENT_BLOCKS, Generation, Lba, Nsid};

impl Slice {
    /// Returns the generation that owns the blocks written in `generation`, which may have been deleted. Zero means the
    /// head.
    pub(super) fn owner_of(&self, generation: Generation) -> u32 {
        match generation.0 {
            0 => self.generations.head(),
            requested => self.generations.owner_of(requested),
        }
    }

    pub(super) fn check_block(&self, lba: Lba) -> Result<BlockRange, StoreFault> {
        let nsid = self.spec.nsid;
        let range = BlockRange::new(lba, Blocks(1)).ok_or(StoreFault::UnknownSlice { nsid })?;
        self.check_range(range, 1)?;
        if self.removing.is_some() {
            return Err(StoreFault::UnknownSlice { nsid });
        }
        Ok(range)
    }
}

impl Core {
    pub(super) fn slice_of(&self, nsid: Nsid) -> Result<&Slice, StoreFault> {
        let slice = self.slices.get(&nsid.0);
        slice.ok_or(StoreFault::UnknownSlice { nsid })
    }

    /// Reads a block without a session, to heal another replica. The data may be stale or in the middle of a write,
    /// which is safe because the requester verifies it against its own checksum.
    pub(super) fn read_replica(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        lba: Lba,
        generation: Generation,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        let slice = self.slice_of(nsid)?;
        let range = slice.check_block(lba)?;
        let generation = slice.owner_of(generation);
        slice.check_restored(range, generation)?;
        slice.check_has_content()?;
        self.start_read(id, nsid.0, range, generation, Purpose::Replica, out);
        Ok(())
    }

    /// Returns the device offset of a block that is present in the slice itself, as of the given generation.
    fn device_offset(&self, nsid: Nsid, lba: Lba, generation: Generation) -> Option<u64> {
        let slice = &self.slices[&nsid.0];
        let block = lba.0 % u64::from(EXTENT_BLOCKS);
        let within = usize::try_from(block).expect("below the extent");
        // A block that a clone inherits must be healed in the parent's slice.
        let own = [(slice, slice.owner_of(generation))];
        let extent = sources(&own, BlockRange::new(lba, Blocks(1))?)[within]?;
        let offset = self.sb.geometry.extent_offset(extent);
        Some(offset + block * u64::from(BLOCK_BYTES))
    }

    /// Returns the number of such a block in the data area.
    pub(super) fn own_block(&self, nsid: Nsid, lba: Lba, generation: Generation) -> Option<u64> {
        self.slice_of(nsid).ok()?.check_block(lba).ok()?;
        Some(
            self.span(self.device_offset(nsid, lba, generation)?, 1)
                .first,
        )
    }

    /// Returns the checksum of a block if it is known and cached. For test checkers.
    pub(crate) fn known_checksum(
        &self,
        nsid: Nsid,
        lba: Lba,
        generation: Generation,
    ) -> Option<u32> {
        self.slice_of(nsid).ok()?.check_block(lba).ok()?;
        let offset_bytes = self.device_offset(nsid, lba, generation)?;
        self.checksums.as_ref()?.known(self.span(offset_bytes, 1))
    }

    /// Returns whether the last write to a block failed, also if the slice inherits the block. For test checkers.
    pub(crate) fn has_failed(&self, nsid: Nsid, lba: Lba, generation: Generation) -> bool {
        let inherited = || {
            let runs = self.locate_range(nsid, BlockRange::new(lba, Blocks(1))?, generation);
            runs.ok()?[0].1
        };
        let block = self.slice_of(nsid).and_then(|slice| slice.check_block(lba));
        let offset = block
            .ok()
            .and_then(|_| self.device_offset(nsid, lba, generation).or_else(inherited));
        offset.is_some_and(|offset_bytes| self.failed.mask(self.span(offset_bytes, 1)) != 0)
    }

    /// Returns whether the write-intent bit of a block's region is set. For test checkers.
    pub(crate) fn is_marked(&self, nsid: Nsid, lba: Lba) -> bool {
        let region = u32::try_from(lba.0 / u64::from(REGION_BLOCKS)).expect("in a volume");
        let slice = self.slices.get(&nsid.0);
        slice.is_some_and(|s| s.marks.contains(region) || s.marking.contains_key(&region))
    }

    /// Returns whether a heal is writing a block of the range. Nothing else may write there in the meantime.
    pub(super) fn is_healing(&self, nsid: u32, range: BlockRange) -> bool {
        self.healing.is_some_and(|(slice, lba)| {
            slice == nsid && range.start().0 <= lba.0 && lba.0 < range.end().0
        })
    }

    /// Returns whether a heal is writing a block of the extent.
    pub(super) fn is_healing_extent(&self, nsid: u32, extent: u64) -> bool {
        self.healing
            .is_some_and(|(slice, lba)| slice == nsid && lba.0 / u64::from(EXTENT_BLOCKS) == extent)
    }

    /// Starts a heal with data from another replica. `sum` is the checksum of that data.
    pub(super) fn heal(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        lba: Lba,
        generation: Generation,
        sum: u32,
        source: HealSource,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        self.slice_of(nsid)?.check_block(lba)?;
        let offset = self.device_offset(nsid, lba, generation);
        let respond =
            |healed| Effect::respond(id, Ok(Response::Local(LocalResponse::Healed(healed))));
        let Some(offset_bytes) = offset else {
            out.push(respond(HealOutcome::Unmapped));
            return Ok(());
        };
        if self.checksums.is_none() {
            out.push(respond(HealOutcome::ChecksumUnknown));
            return Ok(());
        }
        let healing = Healing {
            lba,
            generation,
            sum,
            source,
            offset_bytes,
        };
        self.activate(id, nsid.0, Kind::Heal(healing));
        // Verify the data like the result of a read: now, or once the checksum block is loaded.
        let span = self.span(offset_bytes, 1);
        let since = self.begin_io(span, false);
        self.active_mut(id).ios += 1;
        self.check(Check::new(Requester::Heal(id), span, since), &[sum], out);
        Ok(())
    }

    /// Records a guess if a heal is about to write data that may be stale. Returns false if it must first wait for that
    /// guess to become durable.
    pub(super) fn record_stale_heal(
        &mut self,
        id: CommandId,
        check: &mut Check,
        block: &VerifiedBlock,
    ) -> bool {
        let active = self.active_mut(id);
        let (nsid, &Kind::Heal(healing)) = (active.nsid, &active.kind) else {
            unreachable!("the command is a heal")
        };
        let is_accepted =
            block.stored == Some(healing.sum) && !self.is_block_unchecked(nsid, block.number);
        let is_new_guess = is_accepted
            && healing.source == HealSource::MaybeStale
            && check.guessed == 0
            && self.checksum_log.is_active();
        if is_new_guess {
            self.record_guess(nsid, healing.lba, block);
            check.guessed = 1;
        }
        !is_new_guess
    }

    /// Continues a heal after its data was compared with the stored checksum. If the block is written at all, the write
    /// is issued in this same step, so that nothing can intervene.
    pub(super) fn on_heal_checked(&mut self, id: CommandId, stored: Option<u32>, out: &mut Outbox) {
        let active = self.active_mut(id);
        active.ios -= 1;
        let Kind::Heal(healing) = active.kind else {
            unreachable!("the command is a heal")
        };
        let nsid = Nsid(active.nsid);
        if let Phase::Poisoned(fault) = &self.phase {
            let fault = fault.clone();
            return self.finish(id, Err(fault), out);
        }
        let Healing {
            lba,
            generation,
            offset_bytes,
            ..
        } = healing;
        let range = BlockRange::new(lba, Blocks(1)).expect("checked");
        let offset = self.device_offset(nsid, lba, generation);
        let block = self.span(offset_bytes, 1).first;
        let adopts = stored == Some(UNKNOWN) && healing.source == HealSource::Current;
        let expected = if adopts { Some(healing.sum) } else { stored };
        let refused = if self.is_block_unchecked(nsid.0, block) && enabled(Mechanism::DoubtfulHeal)
        {
            self.suspect(nsid.0, lba, block, Suspicion::Unrepaired, out);
            Some(HealOutcome::Unchecked)
        } else if expected.is_none_or(|sum| sum == UNKNOWN) {
            Some(HealOutcome::ChecksumUnknown)
        } else if expected != Some(healing.sum) && enabled(Mechanism::HealCompare) {
            Some(HealOutcome::Mismatch)
        } else if offset != Some(offset_bytes) {
            Some(HealOutcome::Unmapped)
        } else {
            None
        };
        if let Some(refused) = refused {
            let response = Response::Local(LocalResponse::Healed(refused));
            return self.finish(id, Ok(response), out);
        }
        let is_moving = self.is_relocating_extent(*Span::of_block(block).extents().start());
        if self.healing.is_some() || self.is_merging(nsid.0, range) || is_moving {
            // A merge that is reading the block could not tell which content it got.
            let max = crate::limits::HEALS_MAX;
            return self.finish(id, Err(StoreFault::Busy { max }), out);
        }
        self.healing = Some((nsid.0, lba));
        if stored != Some(healing.sum) {
            self.set_checksum(block, healing.sum);
        }
        let io = self.start_data(id, lba, offset_bytes, 1);
        out.push(Effect::WriteData {
            io,
            command: id,
            at_blocks: 0,
            blocks: 1,
            offset_bytes,
            durable: true,
        });
    }

    /// Finishes a heal after its write has succeeded or failed.
    pub(super) fn on_healed(&mut self, id: CommandId, fault: Option<StoreFault>, out: &mut Outbox) {
        let (nsid, lba) = self.healing.take().expect("it was being written");
        if fault.is_none() {
            self.counts.blocks_healed += 1;
            let slice = self.slices.get_mut(&nsid).expect("outlives its commands");
            let (leaf, index) = slice.locate(lba);
            if slice.merging.retry_extent(leaf, index) {
                self.merge.add(nsid);
            }
        }
        self.merge.ready = true;
        match fault {
            None => {
                let response = Response::Local(LocalResponse::Healed(HealOutcome::Written));
                self.finish(id, Ok(response), out);
            }
            Some(fault) => self.finish_failed(id, fault, out),
        }
        self.retry_parked(out);
    }
}
