//! Copies one batch of a flatten (see `flatten.rs`) from the parents' extents to the clone's.
//!
//! The copies are first writes of the clone's oldest generation, and work like the forward copies of a merge: each
//! block is verified against its source's checksum, and the new checksums are written before the map refers to the
//! blocks. Writes and zeroes of the batch's extents wait. A store copies either for a merge or for a flatten, never
//! both at once, so no merge moves a source block meanwhile.
//!
//! A block that no replica can supply is mapped too, but only after the failed-block list durably has it, or the filler
//! has been written to it. Its reads therefore fail at every moment, and after any crash.

use super::Core;
use super::active::FirstWrite;
use super::checksum_cache::{AfterWrite, Span};
use super::flatten_cursor::Inherited;
use super::format::checksums::UNKNOWN;
use super::io::{Effect, IoKind, Outbox};
use super::status::BadBlock;
use shardmap::units::{BLOCK_BYTES, EXTENT_BLOCKS, Generation, Lba};

#[derive(Debug)]
struct Copy {
    source: Inherited,
    write: FirstWrite,
    /// The first block of the source that was not copied.
    failed: Option<BadBlock>,
    /// That block is the only one, and the clone records it as lost.
    is_lost: bool,
}

impl Copy {
    /// Returns the failed block of a copy that has no other. A device error does not show which of several is bad.
    fn bad_block(&self) -> Option<BadBlock> {
        self.failed.filter(|_| self.source.blocks() == 1)
    }
}

#[derive(Debug)]
pub(super) struct FlattenBatch {
    pub(super) nsid: u32,
    /// The batch's interval in the slice's drain.
    interval: u64,
    copies: Vec<Copy>,
    ios: u32,
}

impl FlattenBatch {
    /// Iterates over the extents of the slice that the batch writes.
    pub(super) fn extents(&self, nsid: u32) -> impl Iterator<Item = u64> + '_ {
        let copies = self.copies.iter().filter(move |_| self.nsid == nsid);
        copies.map(|copy| copy.source.extent())
    }

    /// Records that block `nth` of a span of a source could not be read, verified or written.
    pub(super) fn fail(&mut self, from: Span, nth: u32) {
        let within = (from.first + u64::from(nth)) % u64::from(EXTENT_BLOCKS);
        let copy = self.copies.iter_mut().find(|copy| {
            from.extents().contains(&copy.source.physical) && copy.source.mask >> within & 1 == 1
        });
        let copy = copy.expect("one of them");
        let first = copy.source.first;
        let lba = Lba(first.lba.0 + within);
        copy.failed.get_or_insert(BadBlock { lba, ..first });
    }
}

impl Core {
    /// Starts the copies. The caller has checked the space, and that no first write is in flight in their extents.
    pub(super) fn start_flatten_batch(
        &mut self,
        nsid: u32,
        sources: impl Iterator<Item = Inherited>,
        out: &mut Outbox,
    ) {
        let slice = self.slices.get_mut(&nsid).expect("being flattened");
        let (generation, interval) = (slice.oldest_generation(), slice.drain.enter());
        let (mut copies, mut ios) = (Vec::new(), 0);
        for source in sources {
            let (first, _) = self.allocate_range(nsid, source.first_block(), generation);
            let write = FirstWrite {
                mask: source.mask,
                ..first[0]
            };
            let target = self.target_of(nsid, write);
            ios += self.copy_blocks(source.physical, target, source.mask, out);
            copies.push(Copy {
                source,
                write,
                failed: None,
                is_lost: false,
            });
        }
        self.flatten_batch = Some(FlattenBatch {
            nsid,
            interval,
            copies,
            ios,
        });
    }

    fn target_of(&self, nsid: u32, write: FirstWrite) -> u32 {
        let cell = self.slices[&nsid].leaves[&write.leaf].get(write.key);
        cell.physical.expect("pinned")
    }

    /// Handles a finished and verified part of a copy. After the last one, writes the batch's lost blocks and checksums.
    pub(super) fn on_flatten_copied(&mut self, from: Span, good: bool, out: &mut Outbox) {
        let batch = self.flatten_batch.as_mut().expect("being copied");
        batch.ios -= 1;
        if !good {
            batch.fail(from, 0);
        }
        if batch.ios > 0 {
            return;
        }
        self.record_lost_copies(out);
        let batch = self.flatten_batch.as_ref().expect("being copied");
        if batch.copies.iter().any(|copy| copy.is_lost) {
            self.list_lost_copies();
        } else {
            self.write_flatten_checksums(out);
        }
    }

    /// Adds the failed copies of irreparable blocks to the failed-block list, or starts writing the filler to them.
    fn record_lost_copies(&mut self, out: &mut Outbox) {
        let Some(mut step) = self.flatten_step.take() else {
            return;
        };
        let mut batch = self.flatten_batch.take().expect("being copied");
        for (nth, copy) in batch.copies.iter_mut().enumerate() {
            let Some(block) = copy
                .bad_block()
                .filter(|block| step.irreparable.contains(block))
            else {
                continue;
            };
            if let Err(fault) =
                self.check_space_for_lost(batch.nsid, block.lba, Generation(copy.write.key.1))
            {
                step.fault = Some(fault);
                continue;
            }
            let extent = self.target_of(batch.nsid, copy.write);
            let within = block.lba.0 % u64::from(EXTENT_BLOCKS);
            let target = Span::of_extent(extent).first + within;
            if self.has_checksums() {
                self.set_checksum(target, UNKNOWN); // the content must never pass verification
            }
            if self.needs_only_filler(target) {
                batch.ios += 1;
                out.push(Effect::WriteMeta {
                    io: self.ios.start(IoKind::Filler(nth)),
                    offset_bytes: self.extent_offset(extent) + within * u64::from(BLOCK_BYTES),
                    bytes: self.filler(),
                    durable: false, // like the copies, it is flushed before the map refers to it
                });
            } else {
                self.failed.fail(target);
            }
            copy.is_lost = true;
        }
        (self.flatten_step, self.flatten_batch) = (Some(step), Some(batch));
    }

    /// Handles the write of a filler. If it has failed, the block stays absent until the next pass.
    pub(super) fn on_filler_written(&mut self, copy: usize, result: Result<(), i32>) {
        let batch = self.flatten_batch.as_mut().expect("being copied");
        batch.ios -= 1;
        batch.copies[copy].is_lost = result.is_ok();
        let nsid = batch.nsid;
        if result.is_ok() {
            // The record precedes the map entry in the journal, so a crash can only make the count too high.
            *self.integrity.blocks_filled.entry(nsid).or_default() += 1;
            self.touch_integrity_record(nsid);
        }
        self.list_lost_copies();
    }

    /// Makes the failed-block list durable once all fillers are written. A poisoned store has no step to continue.
    fn list_lost_copies(&mut self) {
        let batch = self.flatten_batch.as_ref().expect("being copied");
        if let Some(step) = self.flatten_step.as_ref().filter(|_| batch.ios == 0) {
            self.finish_when_listed(step.command);
        }
    }

    pub(super) fn write_flatten_checksums(&mut self, out: &mut Outbox) {
        let batch = self.flatten_batch.as_ref().expect("being copied");
        let good = batch.copies.iter().filter(|copy| copy.failed.is_none());
        let targets: Vec<u32> = good.map(|c| self.target_of(batch.nsid, c.write)).collect();
        match self
            .checksums
            .as_mut()
            .filter(|_| !self.checksum_log.is_active())
        {
            Some(checksums) if !targets.is_empty() => {
                checksums.start_batch(targets.into_iter(), false, AfterWrite::Flattened);
            }
            Some(_) | None => self.finish_flatten_batch(out),
        }
    }

    /// Records the copied and the lost blocks in the map. The others stay absent until the next pass. The healer gets
    /// each bad block: in the clone if it is lost, and otherwise in the parent.
    pub(super) fn finish_flatten_batch(&mut self, out: &mut Outbox) {
        let batch = self.flatten_batch.take().expect("being copied");
        if self.config.volatile_cache {
            self.flusher.note_write();
        }
        let slice = &self.slices[&batch.nsid];
        let (spec, generation) = (slice.spec, Generation(slice.oldest_generation()));
        let mut to_heal = Vec::new();
        for copy in batch.copies {
            self.finish_first_write(
                batch.nsid,
                copy.write,
                copy.failed.is_none() || copy.is_lost,
            );
            let cursor = self.flatten_cursor(batch.nsid);
            match copy.failed {
                None => cursor.blocks_copied += copy.source.blocks(),
                Some(BadBlock { lba, .. }) if copy.is_lost => {
                    let block = BadBlock {
                        nsid: spec.nsid,
                        volume: spec.volume,
                        generation,
                        lba,
                    };
                    out.push(Effect::LostInFlatten(block));
                    to_heal.push(block);
                }
                Some(block) => {
                    cursor.failed.entry(copy.source.extent()).or_insert(block);
                    to_heal.extend(copy.bad_block());
                }
            }
        }
        if !to_heal.is_empty() {
            out.push(Effect::Corrupt(to_heal));
        }
        self.end_copy_batch(batch.nsid, batch.interval, out);
    }
}
