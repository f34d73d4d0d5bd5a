//! Connects device IO with the checksum cache: verifies block checksums before a read completes, updates them on
//! writes, and reads and writes checksum blocks.

use super::active::Purpose;
use super::block_states::VerifiedBlocks;
use super::checksum_cache::{AfterWrite, Check, Checksums, Requester, Span};
use super::errors::StoreFault;
use super::format::checksums::{UNKNOWN, decode, next_change};
use super::format::{Corrupt, geometry::Geometry};
use super::io::{CommandId, Effect, IoKind, Outbox, Response};
use super::status::MetadataDamage;
use super::{Core, Kind, Phase};
use crate::limits::{
    CHECKSUM_BLOCK_MEMORY_BYTES, CHECKSUM_CACHE_BASE_BYTES, CHECKSUM_CACHE_BYTES_MIN,
    CHECKSUM_CACHE_DIVISOR,
};
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::{BLOCK_BYTES, EXTENT_BLOCKS, Lba, Nsid, REGION_BLOCKS};
use slice::recovery::BlockState;

/// Returns the number of checksum blocks that fit into the configured memory budget, or into the default one.
pub(super) fn checksums_limit(geometry: &Geometry, budget_bytes: Option<u64>) -> usize {
    let default_bytes =
        CHECKSUM_CACHE_BASE_BYTES + geometry.capacity_bytes() / CHECKSUM_CACHE_DIVISOR;
    let bytes = budget_bytes
        .unwrap_or(default_bytes)
        .max(CHECKSUM_CACHE_BYTES_MIN);
    usize::try_from(bytes / CHECKSUM_BLOCK_MEMORY_BYTES).unwrap_or(usize::MAX)
}

/// Creates the checksum cache for a layout, or returns `None` if the store keeps no checksums.
pub(super) fn checksums_of(geometry: &Geometry, budget_bytes: Option<u64>) -> Option<Checksums> {
    let limit = checksums_limit(geometry, budget_bytes);
    geometry.has_checksums().then(|| Checksums::new(limit))
}

impl Core {
    /// Sets the memory budget of the checksum cache. Call this before the first device operation completes.
    pub const fn set_checksum_cache_bytes(&mut self, budget_bytes: u64) {
        self.config.checksum_cache_bytes = Some(budget_bytes);
    }

    /// Returns the memory that the checksum cache uses and the most that it may use, in bytes.
    pub fn checksum_cache_bytes(&self) -> (u64, u64) {
        let cache = self.checksums.as_ref();
        let (blocks, limit) = cache.map_or((0, 0), Checksums::blocks_and_limit);
        let bytes = |blocks: usize| blocks as u64 * CHECKSUM_BLOCK_MEMORY_BYTES;
        (bytes(blocks), bytes(limit))
    }

    /// Returns whether the shell must supply the checksums of the data that it reads and writes.
    pub const fn has_checksums(&self) -> bool {
        self.checksums.is_some()
    }

    pub(super) fn span(&self, offset_bytes: u64, blocks: u32) -> Span {
        let first = self.sb.geometry.data_block(offset_bytes);
        Span { first, blocks }
    }

    /// Returns the device offset of a block of the data area.
    pub(super) fn block_offset(&self, block: u64) -> u64 {
        let extent = *Span::of_block(block).extents().start();
        self.sb.geometry.extent_offset(extent)
            + block % u64::from(EXTENT_BLOCKS) * u64::from(BLOCK_BYTES)
    }

    pub(super) fn begin_io(&mut self, span: Span, writes: bool) -> u64 {
        let Some(checksums) = &mut self.checksums else {
            return 0;
        };
        if checksums.is_resident(span) {
            self.counts.checksum_cache_hits += 1;
        } else {
            self.counts.checksum_cache_misses += 1;
        }
        checksums.begin(span, writes)
    }

    /// Handles a finished device read or write of a command.
    pub(super) fn on_data_io(
        &mut self,
        id: CommandId,
        lba: Lba,
        span: Span,
        since: u64,
        result: Result<&[u32], i32>,
        out: &mut Outbox,
    ) {
        let active = self.active_mut(id);
        let nsid = Nsid(active.nsid);
        let medium = |what| {
            result.err().map(|errno| StoreFault::Medium {
                what,
                nsid,
                lba,
                errno,
            })
        };
        let learn = if let Kind::Read { purpose, .. } = &active.kind {
            matches!(purpose, Purpose::Compare) || matches!(purpose, Purpose::Inspect(i) if i.learn)
        } else if let Kind::Scrub(scrubbing) = active.kind {
            scrubbing.learn
        } else {
            self.on_write_io(id, span, result.ok());
            self.on_data_done(id, medium("write").map_or(Ok(()), Err), out);
            return self.retry_overlapping_writes(out);
        };
        match (result, &mut self.checksums) {
            (Ok(sums), Some(_)) if !matches!(self.phase, Phase::Poisoned(_)) => {
                assert_eq!(sums.len(), span.blocks as usize);
                let check = Check::new(Requester::Read { id, lba, learn }, span, since);
                return self.check(check, sums, out);
            }
            (_, Some(checksums)) => checksums.end(span),
            (_, None) => {}
        }
        let blocks: VerifiedBlocks = span
            .numbers()
            .map(|block| self.unverifiable(block, result.is_ok()))
            .collect();
        if result.is_err() {
            self.add_reminder(nsid.0, lba, span.first);
        }
        self.on_blocks_read(id, lba, &blocks, medium("read"), out);
    }

    fn on_write_io(&mut self, id: CommandId, span: Span, sums: Option<&[u32]>) {
        if !self.has_checksums() {
            return;
        }
        let nsid = self.active_mut(id).nsid;
        if let Kind::Heal(_) = self.active_mut(id).kind {
            // A heal does not change the expected content, whether or not it succeeded.
            self.checksums_mut().end(span);
            if let Some(sums) = sums {
                self.retire_findings(span, sums);
            }
            return;
        }
        self.protect_from_redo(id, span);
        let mut written = sums.into_iter().flatten();
        let wrote_filler = written.any(|sum| self.sb.filler.has_checksum(*sum));
        self.active_mut(id).wrote_filler |= wrote_filler;
        if sums.is_some() && self.marks_lost(id) {
            // The filler of a lost block must never pass verification.
            self.end_write(nsid, span, Some(&[UNKNOWN]));
        } else {
            self.end_write(nsid, span, sums);
        }
    }

    /// Records the checksums of a device write or copy for a slice. `None` means that it has failed.
    pub(super) fn end_write(&mut self, nsid: u32, span: Span, sums: Option<&[u32]>) {
        let checksums = self.checksums.as_mut().expect("the store has checksums");
        checksums.end_write(span, sums, &mut self.checksum_log);
        if let Some(sums) = sums {
            self.mark_checked(nsid, span.numbers());
            self.retire_findings(span, sums);
        }
    }

    /// Changes the checksum of a block without writing it.
    pub(super) fn set_checksum(&mut self, block: u64, checksum: u32) {
        let checksums = self.checksums.as_mut().expect("the store has checksums");
        checksums.set(block, checksum, &mut self.checksum_log);
        self.pump_again = true;
    }

    pub(super) const fn checksums_mut(&mut self) -> &mut Checksums {
        self.checksums.as_mut().expect("the store has checksums")
    }

    /// Verifies a read or an offered checksum, either now or when its checksum block has been loaded.
    pub(super) fn check(&mut self, mut check: Check, sums: &[u32], out: &mut Outbox) {
        let checksums = self.checksums_mut();
        if !checksums.is_resident(check.span) {
            return checksums.wait(check, sums);
        }
        let nsid = match check.requester.command() {
            Some(id) => self.active_mut(id).nsid,
            None => self.copying_slice(),
        };
        let mut blocks = VerifiedBlocks::new();
        self.verify_blocks(nsid, check, sums, &mut blocks);
        if blocks.iter().any(|b| b.state == BlockState::ChecksumLost) {
            self.on_checksum_lost(check.span.checksum_block());
        }
        let is_decided = match check.requester {
            Requester::Read { id, lba, .. } => self.adopt_blocks(id, lba, &mut check, &mut blocks),
            Requester::Confirm(id, offered) => {
                self.confirm_block(id, offered, &mut check, &blocks[0])
            }
            Requester::Heal(id) => self.record_stale_heal(id, &mut check, &blocks[0]),
            Requester::Copy { .. } => true,
        };
        if !is_decided {
            return self.wait_for_guesses(check, sums);
        }
        self.checksums_mut().end(check.span);
        match check.requester {
            Requester::Read { id, lba, learn } => {
                self.on_read_verified(id, lba, learn, &blocks, out)
            }
            Requester::Confirm(id, _) => self.continue_confirm(id, out),
            Requester::Heal(id) => self.on_heal_checked(id, blocks[0].stored, out),
            Requester::Copy { to } => self.on_copy_verified(check.span, to, &blocks, out),
        }
    }

    /// Starts the pending reads and writes of checksum blocks, and runs the actions of completed batches.
    pub(super) fn pump_checksums(&mut self, out: &mut Outbox) {
        let Some(checksums) = &mut self.checksums else {
            return;
        };
        checksums.continue_backlog(|| self.intents.delays_checkpoint());
        checksums.continue_batches();
        while let Some(checksum_block) = checksums.next_read() {
            self.counts.checksum_blocks_read += 1;
            let io = self.ios.start(IoKind::ChecksumsRead(checksum_block));
            let offset_bytes = self.sb.geometry.checksums_block_offset(checksum_block);
            out.push(Effect::ReadChecksums { io, offset_bytes });
        }
        while let Some((checksum_block, bytes)) =
            checksums.next_write(self.sb.store, self.checksum_log.end())
        {
            self.counts.checksum_blocks_written += 1;
            let io = self.ios.start(IoKind::ChecksumsWrite(checksum_block));
            let offset_bytes = self.sb.geometry.checksums_block_offset(checksum_block);
            out.push(Effect::WriteChecksums {
                io,
                offset_bytes,
                bytes,
            });
        }
        while let Some(then) = self.next_done(out) {
            match then {
                AfterWrite::Unmark(id) => self.unmark_step(id, out),
                AfterWrite::Copied => self.finish_copies(out),
                AfterWrite::Flattened => self.finish_flatten_batch(out),
                AfterWrite::Restored(id) => self.map_restored_blocks(id, out),
                AfterWrite::Stop => self.checksums_stopped = true,
                AfterWrite::List(id) => self.list_for(id),
                AfterWrite::Checkpoint => self.on_checkpoint_io(out),
                AfterWrite::Confirmed(id) => self.finish(id, Ok(Response::Done), out),
                AfterWrite::Repaired => {}
            }
        }
    }

    fn next_done(&mut self, out: &mut Outbox) -> Option<AfterWrite> {
        let checksums = self.checksums.as_mut().expect("pumped");
        let done = checksums.next_done();
        if done.is_some() || !checksums.start_flush() {
            return done;
        }
        if self.config.volatile_cache {
            let io = self.ios.start(IoKind::ChecksumsFlush);
            out.push(Effect::Flush { io });
            return None;
        }
        checksums.on_flushed();
        checksums.next_done()
    }

    /// Handles the read of a checksum block. If the block is corrupt, was never written, or stays unreadable after
    /// several attempts, all of its checksums are unknown.
    pub(super) fn on_checksums_read(
        &mut self,
        checksum_block: u32,
        read: Result<&[u8], i32>,
        out: &mut Outbox,
    ) {
        let poisoned = matches!(self.phase, Phase::Poisoned(_));
        if let (Err(_), false, Some(checksums)) = (read, poisoned, &mut self.checksums)
            && checksums.retry_read(checksum_block)
        {
            return;
        }
        let decoded = read.map(|bytes| decode(bytes, self.sb.store, checksum_block));
        let damaged = match &decoded {
            Err(_) | Ok(Err(Corrupt::Checksum | Corrupt::Misplaced | Corrupt::Unknown)) => true,
            Ok(Ok(_)) => false,
            Ok(Err(Corrupt::Magic | Corrupt::OtherStore | Corrupt::Value | Corrupt::Length)) => {
                false
            }
        };
        if damaged {
            self.report_checksum_block(checksum_block, read.is_err());
        }
        let checksums = self.checksums.as_mut().expect("the block is in flight");
        let values = decoded
            .ok()
            .and_then(Result::ok)
            .zip(read.ok().map(next_change));
        // If this block is destroyed, the next replay would put the older checksums on newer data (rule J3).
        if let (Some((values, next)), Phase::Serving) = (&values, &self.phase) {
            for change in checksums.unjournaled(checksum_block, values, *next) {
                self.checksum_log.push(change.block, change.checksum);
            }
        }
        for (check, sums) in checksums.on_read(checksum_block, values) {
            self.check(check, &sums, out);
        }
        self.on_old_checksums_loaded(checksum_block);
    }

    fn on_checksum_lost(&mut self, checksum_block: u32) {
        if self.checksums_mut().damaged.is_suspect(checksum_block) {
            self.report_checksum_block(checksum_block, false);
        }
    }

    /// Reports a damaged checksum block once, however often it is loaded before it is rewritten.
    fn report_checksum_block(&mut self, checksum_block: u32, unreadable: bool) {
        if self.checksums_mut().damaged.insert(checksum_block) {
            self.counts.checksum_blocks_damaged += 1;
            self.metadata_damage.push(MetadataDamage {
                structure: "checksum block",
                offset_bytes: self.sb.geometry.checksums_block_offset(checksum_block),
                unreadable,
                may_be_torn: false,
            });
        }
    }

    pub(super) fn on_checksums_io(
        &mut self,
        checksum_block: Option<u32>,
        result: Result<(), i32>,
        out: &mut Outbox,
    ) {
        let checksums = self.checksums.as_mut().expect("the store has checksums");
        match (result, checksum_block) {
            (Ok(()), Some(checksum_block)) => checksums.on_written(checksum_block),
            (Ok(()), None) => checksums.on_flushed(),
            (Err(errno), _) => self.poison("checksum write", errno, out),
        }
    }

    /// Aborts the reads that are waiting for checksums, because the store is poisoned.
    pub(super) fn abort_checks(&mut self) {
        let checks = self.checksums.as_mut().map(Checksums::abort_waiting);
        let guessing = std::mem::take(&mut self.guessing)
            .checks
            .into_iter()
            .map(|(check, _)| check);
        for check in checks.into_iter().flatten().chain(guessing) {
            if let Some(id) = check.requester.command() {
                self.active_mut(id).ios -= 1;
            }
        }
    }

    /// Deals with the checksums of marked regions, which may be older than their data after an unclean stop. With the
    /// checksum journal their blocks become unchecked. Without it the checksums are discarded, because a client of
    /// release 0.3 cannot decide on doubtful blocks.
    pub(super) fn distrust_marked(&mut self) {
        self.open_checksum_log();
        if self.sb.checksum_journal && self.has_checksums() && enabled(Mechanism::KeepChecksums) {
            return self.begin_unchecked();
        }
        if self.was_clean && !self.sb.untrusted_checksums {
            return;
        }
        let Some(checksums) = &mut self.checksums else {
            return;
        };
        self.sb.all_checksummed = false;
        checksums.keep_trusting(self.failed.list());
        for slice in self.slices.values() {
            for region in &slice.marks {
                slice
                    .physical_of(region)
                    .for_each(|extent| checksums.distrust(extent));
            }
        }
    }
}

impl super::slice::Slice {
    /// Iterates over the physical extents that any generation uses in a region.
    pub(super) fn physical_of(&self, region: u32) -> impl Iterator<Item = u32> + '_ {
        self.cells_of(region).map(|(_, extent, _)| extent)
    }

    /// Like `physical_of`, but also yields the generation that wrote each cell, and its block states.
    pub(super) fn cells_of(&self, region: u32) -> impl Iterator<Item = (u32, u32, u32)> + '_ {
        let first = u64::from(region) * u64::from(REGION_BLOCKS);
        let end = (first + u64::from(REGION_BLOCKS)).min(self.spec.size_blocks);
        // A region lies in one leaf. An open after a crash may visit every region, so the leaf is looked up only once.
        let (number, start) = self.locate(Lba(first));
        let count = end.saturating_sub(first).div_ceil(EXTENT_BLOCKS.into());
        let mut indexes = start..start + u16::try_from(count).expect("at most one region");
        let leaf = self.leaves.get(&number);
        std::iter::from_fn(move || Some(leaf?.cells(indexes.next()?, u32::MAX)))
            .flatten()
            .filter_map(|(generation, cell)| Some((generation, cell.physical?, cell.states)))
    }
}
