//! Executes discard and write-zeroes commands. The extent map records the blocks as zero instead of absent, so that
//! they hide the data of older snapshots. A discard also frees extents that no longer hold data. A zero that must not
//! deallocate *preallocates*: it gives every extent of its range a physical extent, so that later writes need no space.

use super::cell::{Cell, lanes, present_lanes, present_mask, with_state};
use super::clones::{ParentChain, visible_states};
use super::errors::StoreFault;
use super::format::NO_EXTENT;
use super::format::page::ZERO;
use super::free_space::{Amount, Use};
use super::io::{CommandId, Outbox, Response};
use super::reclaim::Destination;
use super::slice::Slice;
use super::unpacking::SliceCell;
use super::write::mask_of;
use super::{Active, Core, Kind};
use crate::limits::ZERO_BLOCKS_MAX;
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::{BlockRange, EXTENT_BLOCKS, Generation, Nsid, REGION_BLOCKS};
use smallvec::SmallVec;

/// Iterates over the per-extent pieces of a range in which the generation reads data, or will once it is restored.
/// Yields `(leaf, extent, blocks)`. The rest of the range is absent in all generations or already zero, so it needs no
/// change.
///
/// An S3 slice records every zero. An absent block may have data in the backup, and an older generation's zero may be
/// replaced by a backup with data, if that generation differs from the volume's.
fn present_pieces<'a>(
    parent_chain: &'a ParentChain<'_>,
    range: BlockRange,
) -> impl Iterator<Item = (u32, u16, BlockRange)> + 'a {
    let slice = parent_chain[0].0;
    let hides_backup = slice.spec.s3 && enabled(Mechanism::OffloadZero);
    let has_leaf = move |part: &BlockRange| {
        let (leaf, _) = slice.locate(part.start());
        let mut slices = parent_chain.iter();
        slice.spec.restoring
            || hides_backup
            || slices.any(|(slice, _)| slice.leaves.contains_key(&leaf))
    };
    range
        .split_at_multiples(slice.leaf_blocks())
        .filter(has_leaf)
        .flat_map(|part| part.split_at_multiples(EXTENT_BLOCKS))
        .filter(move |piece| {
            let states = visible_states(parent_chain, piece.start());
            present_lanes(states) & lanes(mask_of(*piece)) != 0
                || slice.missing(*piece, states) != 0
                || hides_backup
        })
        .map(move |piece| {
            let (leaf, index) = slice.locate(piece.start());
            (leaf, index, piece)
        })
}

fn region_of(piece: BlockRange) -> u32 {
    let region = piece.start().0 / u64::from(REGION_BLOCKS);
    u32::try_from(region).expect("volume of at most 16 PiB")
}

/// Returns the regions of the range that contain data. Only these change, so only these need a write-intent bit.
fn changed_regions(parent_chain: &ParentChain<'_>, range: BlockRange) -> SmallVec<u32, 2> {
    let mut changed = SmallVec::<u32, 2>::new();
    for (_, _, piece) in present_pieces(parent_chain, range) {
        let region = region_of(piece);
        if changed.last() != Some(&region) {
            changed.push(region);
        }
    }
    changed
}

/// Iterates over the pieces whose extent is still allocated but holds no data, because it was zeroed without
/// deallocation. Freeing such an extent does not change what reads return.
fn empty_allocated_pieces<'a>(
    parent_chain: &'a ParentChain<'_>,
    range: BlockRange,
) -> impl Iterator<Item = (u32, u16, BlockRange)> + 'a {
    let (slice, generation) = parent_chain[0];
    range
        .split_at_multiples(EXTENT_BLOCKS)
        .filter_map(move |piece| {
            let (number, index) = slice.locate(piece.start());
            let leaf = slice.leaves.get(&number)?;
            let visible_states = present_lanes(visible_states(parent_chain, piece.start()));
            let (_, cell) = slice.target(leaf, index, generation);
            let kept = cell.physical.is_some() && present_lanes(cell.states) == 0;
            (kept && visible_states & lanes(mask_of(piece)) == 0).then_some((number, index, piece))
        })
}

/// What a zero does with the physical extents of its range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Extents {
    Free,
    Keep,
    Allocate,
}

impl Extents {
    /// A standard NVMe host expects no allocation, and an S3 slice loses its extents at the next offload.
    const fn of(slice: &Slice, deallocate: bool) -> Self {
        if deallocate {
            Self::Free
        } else if slice.spec.open_access || slice.spec.s3 {
            Self::Keep
        } else {
            Self::Allocate
        }
    }
}

/// A leaf, the index of an extent in it, and the blocks to zero there.
type Piece = (u32, u16, BlockRange);

/// Returns the pieces of a range that a zero changes. It may change data only in the `marked` regions.
fn pieces_of(
    parent_chain: &ParentChain<'_>,
    range: BlockRange,
    extents: Extents,
    marked: &[u32],
) -> Vec<Piece> {
    if extents == Extents::Allocate {
        let locate = |piece: BlockRange| {
            let (leaf, index) = parent_chain[0].0.locate(piece.start());
            (leaf, index, piece)
        };
        return range
            .split_at_multiples(EXTENT_BLOCKS)
            .map(locate)
            .collect();
    }
    // A block that became present while the write-intent bits were being written belongs to a concurrent command.
    // Either order of the two commands is valid, so it need not be zeroed.
    let mut pieces: Vec<_> = present_pieces(parent_chain, range)
        .filter(|(_, _, piece)| marked.contains(&region_of(*piece)))
        .collect();
    if extents == Extents::Free {
        pieces.extend(empty_allocated_pieces(parent_chain, range));
    }
    pieces
}

impl Core {
    /// Returns the extents, and an upper bound on the metadata pages, that are needed to zero these pieces. Also returns
    /// the cells that a preallocation must unpack.
    fn space_for(
        &self,
        nsid: u32,
        generation: u32,
        pieces: &[Piece],
        extents: Extents,
    ) -> (Amount, Vec<SliceCell>) {
        let (slice, allocates) = (&self.slices[&nsid], extents == Extents::Allocate);
        let (mut needed, mut shared) = (Amount::default(), Vec::new());
        for pieces in pieces.chunk_by(|a, b| a.0 == b.0) {
            let number = pieces[0].0;
            let Some(leaf) = slice.leaves.get(&number) else {
                // The new leaf has this generation as its base, which needs no cells page.
                needed.pages += 1;
                needed.extents += pieces.len() as u64 * u64::from(allocates);
                continue;
            };
            let targets = pieces
                .iter()
                .map(|(_, index, _)| slice.target(leaf, *index, generation));
            let new = targets.clone().filter(|(_, cell)| cell.is_empty());
            needed.pages += leaf.pages_for(new.map(|(key, _)| key)) as u64;
            for (key, cell) in targets.take_while(|_| allocates) {
                needed.extents += u64::from(self.needs_extent(cell));
                shared.extend(self.is_shared(cell).then_some((number, key)));
            }
        }
        (needed, shared)
    }

    pub(super) fn admit_zero(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        range: BlockRange,
        generation: Generation,
        deallocate: bool,
        fua: bool,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        let slice = &self.slices[&nsid.0];
        slice.check_range(range, ZERO_BLOCKS_MAX)?;
        let generation = slice.check_writable(generation)?;
        // An incomplete slice may lack data that other replicas hold here. Even if nothing changes locally, it may now
        // differ from replicas that have not zeroed the range yet. Model: `ResilverRecovery`, `FZeroMark`.
        let may_differ = slice.incomplete && enabled(Mechanism::ZeroMark);
        let preallocates = Extents::of(slice, deallocate) == Extents::Allocate;
        let marked: SmallVec<u32, 2> = if may_differ || preallocates {
            range.regions().map(|r| r.0).collect()
        } else {
            changed_regions(&self.parent_chain(nsid.0, generation), range)
        };
        let wait = self.require_marks(nsid.0, &marked)?;
        let wait = wait.max(self.forget_undecided(nsid.0, range));
        let kind = Kind::Zero {
            range,
            generation,
            deallocate,
            fua,
            marked,
        };
        self.activate(id, nsid.0, kind);
        self.begin_after(id, wait, out);
        Ok(())
    }

    pub(super) fn begin_zero(&mut self, id: CommandId, out: &mut Outbox) {
        let Some(Active {
            kind:
                Kind::Zero {
                    range,
                    generation,
                    deallocate,
                    fua,
                    marked,
                },
            nsid,
            ..
        }) = &self.active[id.0 as usize]
        else {
            unreachable!("a zero")
        };
        let (nsid, range, generation, deallocate, fua) =
            (*nsid, *range, *generation, *deallocate, *fua);
        if let Some(fault) = self.offloaded_meanwhile(nsid, generation) {
            return self.finish(id, Err(fault), out);
        }
        if self.is_merging(nsid, range) || self.is_relocating(nsid, range, generation) {
            self.parked.push_back(id);
            return;
        }
        let extents = Extents::of(&self.slices[&nsid], deallocate);
        let pieces = pieces_of(&self.parent_chain(nsid, generation), range, extents, marked);
        let (needed, shared) = self.space_for(nsid, generation, &pieces, extents);
        let purpose = match extents {
            Extents::Free | Extents::Keep => Use::Discard,
            Extents::Allocate => self.use_of(id),
        };
        if !self.obtain_space(id, needed, purpose, out) || !self.obtain_unpacked(id, &shared, out) {
            return;
        }
        for &(leaf, index, piece) in &pieces {
            self.zero_extent(nsid, leaf, index, generation, mask_of(piece), extents);
        }
        // Freeing a preallocated extent needs no write-intent bit, whose clearing would do this.
        self.schedule_drops(nsid, pieces.iter().map(|(leaf, ..)| *leaf).collect());
        if fua {
            self.join_flush(id, out);
        } else {
            self.finish(id, Ok(Response::Done), out);
        }
    }

    fn zero_extent(
        &mut self,
        nsid: u32,
        number: u32,
        index: u16,
        generation: u32,
        mask: u16,
        extents: Extents,
    ) {
        self.require_leaf(nsid, number, generation);
        let slice = &self.slices[&nsid];
        let (key, mut cell) = slice.target(&slice.leaves[&number], index, generation);
        if cell.is_empty() {
            self.make_space(nsid, number, key);
        }
        if extents == Extents::Allocate && cell.physical.is_none() {
            cell.physical = Some(self.map_new_extent(nsid, number, key, None));
        }
        let slice = self.slices.get_mut(&nsid).expect("admitted");
        let extent = (nsid, slice.extent_number(number, index), key.1);
        let leaf = slice.leaves.get_mut(&number).expect("just seen");
        let states = with_state(cell.states, mask, ZERO);
        let journaled = enabled(Mechanism::ZeroEntry);
        let is_unused = present_lanes(states) == 0 && !leaf.is_pinned(key);
        let release = extents == Extents::Free && is_unused && journaled;
        let physical = cell.physical.filter(|_| !release);
        leaf.set(key, Cell { physical, states });
        self.pages.touch(leaf.page_of(key));
        // If the extent has no data yet, let the write in flight journal it. Otherwise it would stay allocated but
        // unused after a crash.
        let waits = present_lanes(states) == 0 && !is_unused && extents != Extents::Allocate;
        leaf.set_provisional(key, waits);
        let named = physical.filter(|_| !waits).unwrap_or(NO_EXTENT);
        if journaled {
            self.flusher.record(extent, named, 0, mask);
        }
        let repaired = cell.physical.filter(|_| journaled);
        self.merge.cell_changed(slice, number, key);
        if let Some(extent) = cell.physical.filter(|_| release) {
            self.flusher.freed.push((extent, Destination::Device));
            self.unmap_extent(nsid, extent);
        }
        if let Some(extent) = repaired {
            // In a shared extent, the blocks that were not present may be those of other cells.
            let own = if self.is_shared(cell) {
                present_mask(cell.states)
            } else {
                u16::MAX
            };
            self.unlist_extent(extent, mask & own);
        }
    }
}
