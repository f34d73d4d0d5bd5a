//! Verifies block checksums before a read completes, and updates them on writes. Checksums are written to the device
//! before a write-intent bit is cleared, and before the merge of a deleted snapshot maps the blocks that it copied.

use super::checksum_cache::{AfterWrite, Check, Checksums, Requester, Span, VerifyResult};
use super::errors::StoreFault;
use super::format::checksums::{UNKNOWN, decode};
use super::format::{Corrupt, geometry::Geometry};
use super::io::{CommandId, Effect, IoKind, Outbox};
use super::{Core, Kind, Phase};
use crate::limits::{
    CHECKSUM_BLOCK_MEMORY_BYTES, CHECKSUM_CACHE_BASE_BYTES, CHECKSUM_CACHE_BYTES_MIN,
    CHECKSUM_CACHE_DIVISOR,
};
use shardmap::units::{Lba, Nsid, REGION_BLOCKS};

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
        let poisoned = matches!(self.phase, Phase::Poisoned(_));
        let active = self.active_mut(id);
        let nsid = Nsid(active.nsid);
        let heals = matches!(active.kind, Kind::Heal(_));
        let (what, learn) = match active.kind {
            Kind::Read { compare, .. } => ("read", compare),
            Kind::Scrub(scrubbing) => ("read", scrubbing.learn),
            Kind::Write { .. }
            | Kind::Heal(_)
            | Kind::Zero { .. }
            | Kind::Flush
            | Kind::Entry(_) => ("write", false),
            Kind::ClearMarks { .. } => unreachable!("moves no data"),
        };
        let scrubs = matches!(active.kind, Kind::Scrub(_));
        let lost = if what == "read" {
            self.unverifiable_failed_blocks(span)
        } else {
            0
        };
        if scrubs && (result.is_err() || self.checksums.is_none()) {
            let read = (result.is_ok() && lost == 0).then_some(VerifyResult {
                unknown: span.blocks,
                ..VerifyResult::default()
            });
            self.on_scrubbed(id, lba, span.blocks, read.as_ref());
        }
        let outcome = result.map_err(|errno| StoreFault::Medium {
            what,
            nsid,
            lba,
            errno,
        });
        let outcome = outcome.and_then(|_| match lost {
            0 => Ok(()),
            _ => {
                let lba = Lba(lba.0 + u64::from(lost.trailing_zeros()));
                Err(StoreFault::Lost { nsid, lba })
            }
        });
        let marks_lost = self.marks_lost(id);
        let Some(checksums) = &mut self.checksums else {
            return self.on_data_done(id, outcome, out);
        };
        match result {
            // A heal does not change the expected content, whether or not it succeeded.
            _ if heals => checksums.end(span),
            // The filler of a lost block must never pass verification.
            Ok(_) if marks_lost => checksums.end_write(span, Some(&[UNKNOWN])),
            _ if what == "write" => checksums.end_write(span, result.ok()),
            Ok(sums) if !poisoned => {
                assert_eq!(sums.len(), span.blocks as usize);
                let requester = Requester::Command { id, lba, learn };
                return self.check(
                    Check {
                        requester,
                        span,
                        since,
                    },
                    sums,
                    out,
                );
            }
            Ok(_) | Err(_) => checksums.end(span),
        }
        self.on_data_done(id, outcome, out);
    }

    /// Returns the blocks of a span that count as lost whatever was read. Without checksums, a block in the
    /// failed-block list cannot be shown to be intact.
    fn unverifiable_failed_blocks(&self, span: Span) -> u32 {
        match self.checksums {
            None => self.failed.mask(span),
            Some(_) => 0,
        }
    }

    /// Verifies a read, either now or when its checksum block has been loaded.
    pub(super) fn check(&mut self, check: Check, sums: &[u32], out: &mut Outbox) {
        let checksums = self.checksums.as_mut().expect("the store has checksums");
        if !checksums.is_resident(check.span) {
            return checksums.wait(check, sums);
        }
        let learn = matches!(check.requester, Requester::Command { learn: true, .. });
        let failed = match check.requester {
            // The data of a heal comes from another replica, so this device's failed-block list does not apply.
            Requester::Command { id, .. } if self.is_heal(id) => 0,
            Requester::Command { .. } | Requester::Copy => self.failed.mask(check.span),
        };
        let checksums = self.checksums.as_mut().expect("the store has checksums");
        let verified = checksums.verify(check, sums, learn, failed);
        checksums.end(check.span);
        if let Requester::Command { id, .. } = check.requester
            && let Kind::Heal(healing) = self.active_mut(id).kind
        {
            return self.on_heal_checked(id, healing, &verified, out);
        }
        self.count_verified(&verified);
        match check.requester {
            Requester::Command { id, lba, .. }
                if matches!(self.active_mut(id).kind, Kind::Scrub(_)) =>
            {
                self.on_scrubbed(id, lba, check.span.blocks, Some(&verified));
                self.on_data_done(id, Ok(()), out);
            }
            Requester::Command { id, lba, .. } => {
                let nsid = Nsid(self.active_mut(id).nsid);
                let outcome = match verified.first_bad {
                    None => Ok(()),
                    Some((nth, [written, _])) if written == UNKNOWN => Err(StoreFault::Lost {
                        nsid,
                        lba: Lba(lba.0 + u64::from(nth)),
                    }),
                    Some((nth, [written, read])) => Err(StoreFault::Corrupt {
                        nsid,
                        lba: Lba(lba.0 + u64::from(nth)),
                        written,
                        read,
                    }),
                };
                self.on_data_done(id, outcome, out);
            }
            Requester::Copy => {
                if let (Some(batch), Some((nth, _))) = (&mut self.flatten_batch, verified.first_bad)
                {
                    batch.fail(check.span, nth);
                }
                self.on_copied(check.span, verified.bad == 0, out);
            }
        }
    }

    fn is_heal(&self, id: CommandId) -> bool {
        let active = self.active[id.0 as usize].as_ref();
        active.is_some_and(|a| matches!(a.kind, Kind::Heal(_)))
    }

    fn count_verified(&mut self, verified: &VerifyResult) {
        self.counts.blocks_verified += u64::from(verified.good);
        self.counts.blocks_unverified += u64::from(verified.unknown);
        self.counts.blocks_corrupt += u64::from(verified.bad - verified.failed);
    }

    /// Starts the pending reads and writes of checksum blocks, and runs the actions of completed batches.
    pub(super) fn pump_checksums(&mut self, out: &mut Outbox) {
        let Some(checksums) = &mut self.checksums else {
            return;
        };
        while let Some(checksum_block) = checksums.next_read() {
            self.counts.checksum_blocks_read += 1;
            let io = self.ios.start(IoKind::ChecksumsRead(checksum_block));
            let offset_bytes = self.sb.geometry.checksums_block_offset(checksum_block);
            out.push(Effect::ReadChecksums { io, offset_bytes });
        }
        while let Some((checksum_block, bytes)) = checksums.next_write(self.sb.store) {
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
        self.counts.checksum_blocks_damaged += u64::from(damaged);
        let checksums = self.checksums.as_mut().expect("the block is in flight");
        let values = decoded.ok().and_then(Result::ok);
        for (check, sums) in checksums.on_read(checksum_block, values) {
            self.check(check, &sums, out);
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
        for check in checks.into_iter().flatten() {
            if let Requester::Command { id, .. } = check.requester {
                self.active_mut(id).ios -= 1;
            }
        }
    }

    /// Marks the on-disk checksums of marked regions as untrusted after an unclean stop. A write-intent bit is durable
    /// before the write, but the checksums are guaranteed durable only when the bit is cleared.
    pub(super) fn distrust_marked(&mut self) {
        if self.was_clean && !self.sb.untrusted_checksums {
            return;
        }
        let Some(checksums) = &mut self.checksums else {
            return;
        };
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
        let first = u64::from(region) * u64::from(REGION_BLOCKS);
        let end = (first + u64::from(REGION_BLOCKS)).min(self.spec.size_blocks);
        let extents = (first..end).step_by(shardmap::units::EXTENT_BLOCKS as usize);
        extents.flat_map(|lba| {
            let (leaf, index) = self.locate(Lba(lba));
            let cells = self.leaves.get(&leaf).map(|l| l.cells(index, u32::MAX));
            cells
                .into_iter()
                .flatten()
                .filter_map(|(_, cell)| cell.physical)
        })
    }
}
