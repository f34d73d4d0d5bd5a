//! Merges two cells backward: copies the newer cell's blocks into the older physical extent, which the newer cell then
//! takes over. After a few scattered writes this copies far fewer blocks than a forward merge (ADR 0039).
//!
//! The copy replaces only blocks that the newer cell durably hides from every generation, so a power cut at any point
//! changes nothing that a read returns. Extents are merged in batches, in these stages:
//!
//! 1. The hidden blocks become zero in the older cell. Otherwise a power cut could leave a present block that does not
//!    match its checksum. The batch waits for that journal record, and for the overwrites in flight.
//! 2. The blocks are copied and verified. Without the checksum journal, their checksum blocks are written.
//! 3. The device is flushed, and the checksums are journaled.
//! 4. One journal record moves the newer cell to the older extent and frees the newer extent.
//!
//! Writes and zeroes of the batch's extents wait until the last record is durable. Reads never wait.

use super::cell::{Cell, present_lanes, present_mask, with_state};
use super::checkpoint::Operation;
use super::checksum_cache::{AfterWrite, Span};
use super::format::NO_EXTENT;
use super::format::entry::{Entry, ExtentChange, Merge as MergeEntry};
use super::format::page::{PRESENT, ZERO};
use super::io::{Effect, IoKind, Outbox};
use super::merge::blocks_to_copy;
use super::{Core, Phase};
use crate::limits::MERGE_BACKWARD_RUNS_MAX;
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::{EXTENT_BLOCKS, Lba};

/// One extent that is merged backward.
#[derive(Clone, Copy, Debug)]
pub(super) struct BackwardCopy {
    leaf: u32,
    index: u16,
    /// The extent's number in the volume.
    extent: u64,
    /// The generations of the older and the newer cell.
    from: u32,
    to: u32,
    /// The physical extents of the older and the newer cell.
    older: u32,
    newer: u32,
    /// The blocks that are present in the newer cell.
    mask: u16,
    failed: bool,
}

impl BackwardCopy {
    /// Returns the number of runs of consecutive blocks, each of which is one device operation.
    const fn runs(&self) -> u32 {
        (self.mask & !(self.mask << 1)).count_ones()
    }

    const fn entry(
        &self,
        nsid: u32,
        generation: u32,
        physical: u32,
        present: u16,
        zero: u16,
    ) -> Entry {
        Entry::Extent(ExtentChange {
            nsid,
            generation,
            extent: self.extent,
            physical,
            present,
            zero,
        })
    }
}

/// Returns whether no further extent may be added to a batch.
pub(super) fn is_full_batch(copies: &[BackwardCopy]) -> bool {
    copies.iter().map(BackwardCopy::runs).sum::<u32>() >= MERGE_BACKWARD_RUNS_MAX
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    /// The batch waits for its first journal record and for the device operations of a drain interval.
    Unmapping {
        drain: u64,
    },
    /// Copies are in flight or, once none is left, their checksums are being written.
    Copying {
        ios: u32,
    },
    Flushing,
    Flushed,
    /// The checksums have been appended, and the batch waits for the journal to write its backlog.
    Journaling,
    /// The batch waits for its last journal record.
    Committing,
}

/// A batch of extents of one slice that are being merged backward.
#[derive(Debug)]
pub(super) struct BackwardBatch {
    pub(super) nsid: u32,
    /// The end of the checksum log when the flush began.
    checksums: u64,
    /// The batch's interval in the slice's drain.
    interval: u64,
    copies: Vec<BackwardCopy>,
    stage: Stage,
}

impl BackwardBatch {
    /// Returns the address in the volume of a physical block that the batch copies.
    pub(super) fn lba_of(&self, block: u64) -> Option<Lba> {
        let per_extent = u64::from(EXTENT_BLOCKS);
        let (extent, nth) = (block / per_extent, block % per_extent);
        let is_source =
            |it: &&BackwardCopy| u64::from(it.newer) == extent && it.mask >> nth & 1 == 1;
        let copy = self.copies.iter().find(is_source)?;
        Some(Lba(copy.extent * per_extent + nth))
    }

    /// Iterates over the batch's extents in a slice, by their number in the volume.
    pub(super) fn extents(&self, nsid: u32) -> impl Iterator<Item = u64> + '_ {
        let copies = if self.nsid == nsid {
            &self.copies[..]
        } else {
            &[]
        };
        copies.iter().map(|copy| copy.extent)
    }
}

/// Returns whether two cells should be merged backward. If both directions copy equally many blocks, the extent with
/// more data is kept, because it is more likely to be contiguous with its neighbours.
const fn is_backward_cheaper(older: Cell, newer: Cell) -> bool {
    let backward = present_lanes(newer.states).count_ones();
    let forward = blocks_to_copy(older, newer).count_ones();
    let older_is_fuller = present_lanes(older.states).count_ones() > backward;
    backward > 0 && (backward < forward || backward == forward && older_is_fuller)
}

impl Core {
    /// Plans the backward merge of two cells that both have data. Returns `None` if they should be merged forward.
    pub(super) fn plan_backward(
        &self,
        nsid: u32,
        number: u32,
        index: u16,
        from: u32,
        to: u32,
    ) -> Option<BackwardCopy> {
        let slice = &self.slices[&nsid];
        let leaf = &slice.leaves[&number];
        let (older, newer) = (leaf.get((index, from)), leaf.get((index, to)));
        let copy = BackwardCopy {
            leaf: number,
            index,
            extent: slice.extent_number(number, index),
            from,
            to,
            older: older.physical?,
            newer: newer.physical?,
            mask: present_mask(newer.states),
            failed: false,
        };
        // A listed block would stay listed after the copy until the next flush run, and a crash before that run would
        // make intact data count as lost. The same holds for a block that only the superblock still lists.
        let listed = self.failed.has(copy.older, copy.mask) || self.failed.is_unlisting();
        let has_failed = slice.merging.failed_backward.contains(&(number, index));
        // A merge never copies into a shared extent.
        let is_better =
            is_backward_cheaper(older, newer) || self.is_shared(newer) && copy.mask != 0;
        (is_better && !self.is_shared(older) && !listed && !has_failed).then_some(copy)
    }

    /// Starts a batch, and returns whether that appended journal entries. The caller must then wait for them as for
    /// other merge steps.
    pub(super) fn start_backward(&mut self, nsid: u32, copies: Vec<BackwardCopy>) -> bool {
        let slice = self.slices.get_mut(&nsid).expect("being merged");
        let mut appended = false;
        for copy in &copies {
            let leaf = slice.leaves.get_mut(&copy.leaf).expect("being merged");
            let key = (copy.index, copy.from);
            let Cell { physical, states } = leaf.get(key);
            let hidden = present_mask(states) & copy.mask;
            if hidden != 0 {
                let states = with_state(states, hidden, ZERO);
                leaf.set(key, Cell { physical, states });
                self.pages.touch(leaf.page_of(key));
                let entry = copy.entry(nsid, copy.from, copy.older, 0, hidden);
                self.journal.append(&entry);
                appended = true;
            }
        }
        let drain = self.data.next_interval();
        self.merge.backward = Some(BackwardBatch {
            nsid,
            checksums: 0,
            interval: slice.drain.enter(),
            copies,
            stage: Stage::Unmapping { drain },
        });
        appended
    }

    const fn backward_mut(&mut self) -> &mut BackwardBatch {
        self.merge.backward.as_mut().expect("a batch is running")
    }

    /// Moves the batch to its next stage if it no longer has to wait.
    pub(super) fn continue_backward(&mut self, out: &mut Outbox) {
        let Some(batch) = &self.merge.backward else {
            return;
        };
        let settled = !self.merge.is_unsettled();
        match batch.stage {
            Stage::Unmapping { drain } if settled && self.data.is_drained(drain) => {
                let copies = batch.copies.clone().into_iter();
                let ios = copies.map(|c| self.copy_blocks(c.newer, c.older, c.mask, out));
                let ios = ios.sum();
                self.backward_mut().stage = Stage::Copying { ios };
            }
            Stage::Flushed => {
                self.checksum_log.cover(batch.checksums);
                self.append_checksums();
                self.backward_mut().stage = Stage::Journaling;
                self.commit_backward(out);
            }
            Stage::Journaling => self.commit_backward(out),
            Stage::Committing if settled => self.end_backward(out),
            Stage::Unmapping { .. }
            | Stage::Copying { .. }
            | Stage::Flushing
            | Stage::Committing => {}
        }
    }

    /// Handles a finished and verified copy. After the last one, it writes the checksums.
    pub(super) fn on_copied_backward(&mut self, from: Span, good: bool, out: &mut Outbox) {
        let batch = self.merge.backward.as_mut().expect("the copy is in flight");
        let mut copies = batch.copies.iter_mut();
        let copy = copies.find(|copy| from.begins_in(copy.newer, copy.mask));
        copy.expect("one of them").failed |= !good;
        let Stage::Copying { ios } = &mut batch.stage else {
            unreachable!("a copy was in flight")
        };
        *ios -= 1;
        if *ios > 0 || matches!(self.phase, Phase::Poisoned(_)) {
            return;
        }
        match self
            .checksums
            .as_mut()
            .filter(|_| !self.checksum_log.is_active())
        {
            Some(checksums) => {
                let good = batch.copies.iter().filter(|copy| !copy.failed);
                checksums.start_batch(good.map(|copy| copy.older), false, AfterWrite::Copied);
            }
            None => self.flush_backward(out),
        }
    }

    /// Makes the copied blocks and their checksums durable.
    pub(super) fn flush_backward(&mut self, out: &mut Outbox) {
        self.backward_mut().checksums = self.checksum_log.end();
        if self.config.volatile_cache && enabled(Mechanism::MergeFlush) {
            self.backward_mut().stage = Stage::Flushing;
            let io = self.ios.start(IoKind::MergeFlush);
            out.push(Effect::Flush { io });
        } else {
            self.backward_mut().stage = Stage::Flushed;
        }
    }

    pub(super) fn on_merge_flush(&mut self, result: Result<(), i32>, out: &mut Outbox) {
        match result {
            Ok(()) => self.backward_mut().stage = Stage::Flushed,
            Err(errno) => self.poison("device flush", errno, out),
        }
    }

    /// Journals the successful copies. If a checkpoint is needed or running, it discards the copies instead, so that
    /// writes do not wait for a checkpoint. A later batch repeats them.
    fn commit_backward(&mut self, out: &mut Outbox) {
        if self.journal.has_backlog()
            && !self.journal.is_filling()
            && !self.checkpoint_excludes(Operation::MergeStep)
        {
            return;
        }
        let batch = self.backward_mut();
        batch.stage = Stage::Committing;
        let (nsid, copies) = (batch.nsid, batch.copies.clone());
        let may_commit = self.may_append_merge_steps();
        let mut freed = Vec::new();
        for copy in copies {
            if copy.failed {
                // A forward merge neither reads the newer blocks nor writes to the older extent, so it may succeed.
                let slice = self.slices.get_mut(&nsid).expect("waits for the batch");
                let extent = (copy.leaf, copy.index);
                slice.merging.failed_backward.insert(extent);
            } else if may_commit {
                self.take_over_older_extent(nsid, &copy);
                freed.push(copy.newer);
                self.unmap_extent(nsid, copy.newer);
            }
        }
        if freed.is_empty() {
            self.end_backward(out);
        } else {
            self.wait_for_merge_steps(freed);
        }
    }

    /// Replaces the two cells by one that uses the older extent. The newer cell releases its extent, inherits the older
    /// one by an ordinary merge, and maps the copied blocks there. Those blocks read as zeroes between the first entry
    /// and the last, so the three must be in one record.
    fn take_over_older_extent(&mut self, nsid: u32, copy: &BackwardCopy) {
        let (index, from, to) = (copy.index, copy.from, copy.to);
        let slice = self.slices.get_mut(&nsid).expect("waits for the batch");
        let leaf = slice.leaves.get_mut(&copy.leaf).expect("being merged");
        for generation in [from, to] {
            self.pages.touch(leaf.page_of((index, generation)));
        }
        let key = (index, to);
        let Cell { physical, states } = leaf.get(key);
        assert!(
            physical == Some(copy.newer) && present_mask(states) == copy.mask,
            "the cell changed during its copy"
        );
        let (physical, states) = (None, with_state(states, copy.mask, ZERO));
        leaf.set(key, Cell { physical, states });
        let freed = leaf.merge(index, from, to);
        assert_eq!(freed, Ok(None), "the older extent is inherited");
        let Cell { physical, states } = leaf.get(key);
        let states = with_state(states, copy.mask, PRESENT);
        leaf.set(key, Cell { physical, states });
        self.journal.append_in_one_record(&[
            copy.entry(nsid, to, NO_EXTENT, 0, copy.mask),
            Entry::Merged(MergeEntry {
                nsid,
                from,
                to,
                extent: copy.extent,
                count: 1,
            }),
            copy.entry(nsid, to, copy.older, copy.mask, 0),
        ]);
        self.counts.cells_copied += 1;
        self.counts.cells_copied_backward += 1;
    }

    fn end_backward(&mut self, out: &mut Outbox) {
        let batch = self.merge.backward.take().expect("a batch is running");
        self.end_copy_batch(batch.nsid, batch.interval, out);
    }
}
