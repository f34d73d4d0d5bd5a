//! Tells a healer, which has neither a session nor a lock, whether blocks may be outdated or have been overwritten.
//!
//! Checksums cannot show that, because the versions of a block can share a CRC32C (ADR 0058).

use super::Core;
use super::cell::{known_lanes, lanes};
use super::written_set::narrow;
use ::slice::inspect_replica::{ReplicaBlock, ReplicaReport};
use ::slice::recovery::{BlockReport, WrittenSet};
use roaring::RoaringBitmap;
use shardmap::units::{BlockRange, EXTENT_BLOCKS, Generation, Lba, Nsid};
use std::ops::Range;

/// The blocks that the server is healing.
#[derive(Debug)]
pub(super) struct Watch {
    nsid: u32,
    range: BlockRange,
    /// The snapshot or head that owned the blocks when the watch began.
    generation: u32,
    /// The blocks whose writes have finished since the watch began, relative to the range.
    written: RoaringBitmap,
}

/// Returns the blocks of `range` that `other` covers, relative to its start.
fn overlap(range: BlockRange, other: BlockRange) -> Range<u32> {
    let relative = |lba: Lba| narrow(lba.0.clamp(range.start().0, range.end().0) - range.start().0);
    relative(other.start())..relative(other.end())
}

impl Core {
    /// Returns the generation that wrote the block that `generation` shows, if the slice itself has the block.
    pub(crate) fn generation_that_wrote(
        &self,
        nsid: Nsid,
        lba: Lba,
        generation: Generation,
    ) -> Option<Generation> {
        let slice = self.slices.get(&nsid.0)?;
        let (leaf, index) = slice.locate(lba);
        let lane = lanes(1 << (lba.0 % u64::from(EXTENT_BLOCKS)));
        let mut cells = slice
            .leaves
            .get(&leaf)?
            .cells(index, slice.owner_of(generation));
        let (written_in, _) = cells.find(|(_, cell)| known_lanes(cell.states) & lane != 0)?;
        Some(Generation(written_in))
    }

    /// Returns the newest later generation that still shows a snapshot's version of a block.
    pub(crate) fn newest_to_inherit(
        &self,
        nsid: Nsid,
        lba: Lba,
        snapshot: Generation,
    ) -> Option<Generation> {
        let generations = &self.slices.get(&nsid.0)?.generations;
        if !generations.has(snapshot.0) {
            return None;
        }
        let written_in = self.generation_that_wrote(nsid, lba, snapshot)?;
        let all = generations
            .snapshots()
            .keys()
            .copied()
            .chain([generations.head()]);
        all.rev()
            .map(Generation)
            .take_while(|later| *later > snapshot)
            .find(|later| self.generation_that_wrote(nsid, lba, *later) == Some(written_in))
    }

    /// Returns the blocks of a range that commands in flight may change in a generation, relative to the range.
    pub(super) fn being_written(
        &self,
        nsid: u32,
        range: BlockRange,
        generation: u32,
    ) -> RoaringBitmap {
        let active = self
            .active
            .iter()
            .flatten()
            .filter(|active| active.nsid == nsid);
        let writes = active.filter_map(|active| active.kind.written());
        let visible = writes.filter(|(_, written_in)| *written_in <= generation);
        visible
            .flat_map(|(written, _)| overlap(range, written))
            .collect()
    }

    /// Completes the result of an inspection that has just ended. Returns `None` if the slice has been deleted.
    pub(crate) fn replica_report(
        &self,
        nsid: Nsid,
        range: BlockRange,
        generation: Generation,
        contents: Vec<BlockReport>,
    ) -> Option<ReplicaReport> {
        let slice = self.slices.get(&nsid.0)?;
        let generation = Generation(slice.owner_of(generation));
        let in_flight = self.being_written(nsid.0, range, generation.0);
        let window = range.start().0..range.end().0;
        let [recent, changed] = [WrittenSet::Recent, WrittenSet::Changed]
            .map(|set| slice.written.within(set, &window, window.start) | &in_flight);
        let blocks = (0..).zip(contents).map(|(nth, content)| ReplicaBlock {
            content,
            is_recent: recent.contains(nth),
            is_changed: changed.contains(nth),
        });
        Some(ReplicaReport {
            generation,
            is_snapshot: slice.has_complete(generation) && in_flight.is_empty(),
            incomplete: slice.incomplete,
            unchecked: self.is_unchecked(nsid.0),
            stamp_seq: slice.stamp.seq,
            stamp_isr: slice.stamp.isr,
            blocks: blocks.collect(),
        })
    }

    /// Starts recording the writes to a range, instead of those to the previous one.
    pub(crate) fn watch_writes(&mut self, nsid: Nsid, range: BlockRange, generation: Generation) {
        self.watch = self.slices.get(&nsid.0).map(|slice| Watch {
            nsid: nsid.0,
            range,
            generation: slice.owner_of(generation),
            written: RoaringBitmap::new(),
        });
    }

    pub(super) fn note_watched_write(&mut self, nsid: u32, range: BlockRange, generation: u32) {
        if let Some(watch) = &mut self.watch
            && watch.nsid == nsid
            && watch.range.overlaps(range)
            && generation <= watch.generation
        {
            watch.written.insert_range(overlap(watch.range, range));
        }
    }

    /// Returns the watched blocks that no write has touched since the watch began, in ascending order.
    pub(crate) fn untouched_blocks(&self) -> Vec<Lba> {
        let watch = self.watch.as_ref();
        let Some((watch, slice)) = watch.and_then(|w| Some((w, self.slices.get(&w.nsid)?))) else {
            return Vec::new();
        };
        let generation = watch.generation;
        if !slice.generations.has(generation) {
            return Vec::new(); // the snapshot was deleted, so its number now stands for other blocks
        }
        let touched = self.being_written(watch.nsid, watch.range, generation) | &watch.written;
        let untouched = (0..watch.range.blocks().0).filter(|nth| !touched.contains(*nth));
        untouched
            .map(|nth| Lba(watch.range.start().0 + u64::from(nth)))
            .collect()
    }
}
