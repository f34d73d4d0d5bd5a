//! Copy-on-write clones. A slice can start from a complete snapshot of another slice, its *parent*. A block that is
//! absent in all generations of the clone is looked up in the parent, then in the parent's parent, and so on. Creating
//! a clone copies nothing. A clone never modifies its parent, because its writes and zeroes go into its own cells.
//!
//! A clone must never read through a parent that lacks data. Its slice is therefore created only if the parent is on
//! this store, is neither incomplete nor being restored, and has completed the snapshot. While the clone exists, the
//! parent cannot be removed or marked incomplete, and the snapshot cannot be deleted. Opening the store verifies this
//! invariant.
//!
//! `flatten.rs` makes a clone's slice independent of its parent.

use super::Core;
use super::cell::{known_lanes, overlay, uniform};
use super::errors::StoreFault;
use super::format::page::PRESENT;
use super::generations::Change;
use super::slice::Slice;
use super::status::{Parent, SliceSpec};
use crate::limits::PARENTS_MAX;
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::{Generation, Lba, Nsid};
use smallvec::SmallVec;
use std::collections::BTreeSet;

/// How many blocks [`Core::clones_that_inherit`] looks up for each clone. The reactor serves no IO meanwhile.
const INHERITED_LOOKUPS_MAX: usize = 64;

/// A slice and its chain of parents in lookup order, each with the generation to read.
pub(super) type ParentChain<'a> = SmallVec<(&'a Slice, u32), 2>;

/// Returns the block states of the extent that contains `lba`, overlaid across a slice and its parents.
pub(super) fn visible_states(parent_chain: &[(&Slice, u32)], lba: Lba) -> u32 {
    let mut states = 0;
    for (slice, generation) in parent_chain {
        if known_lanes(states) == uniform(PRESENT) {
            break;
        }
        // A clone has the same shards as its parents, so the leaf numbers match.
        let (leaf, index) = slice.locate(lba);
        if let Some(leaf) = slice.leaves.get(&leaf) {
            states = overlay(
                states,
                leaf.states(index, &(slice.first_visible()..=*generation)),
            );
        }
    }
    states
}

/// Returns whether a snapshot of a slice has all its data, so that it can be the parent of a clone.
fn can_be_parent(parent: &Slice, generation: u32) -> bool {
    let complete = parent.generations.snapshots().get(&generation) == Some(&false);
    complete && !parent.incomplete && !parent.spec.restoring && !parent.spec.s3
}

fn have_same_shards(clone: &SliceSpec, parent: &SliceSpec) -> bool {
    let of = |s: &SliceSpec| (s.shape, s.position % s.shape.stride);
    of(clone) == of(parent) && clone.volume != parent.volume
}

impl Core {
    /// Returns the lookup chain for reading a generation of a slice: the slice itself, then its parents.
    pub(super) fn parent_chain(&self, nsid: u32, generation: u32) -> ParentChain<'_> {
        let mut parent_chain = ParentChain::new();
        let mut next = Some((nsid, generation));
        while let Some((nsid, generation)) = next {
            let slice = &self.slices[&nsid];
            parent_chain.push((slice, generation));
            let parent = slice.spec.parent;
            next = parent.map(|p| (p.nsid.0, p.generation.0));
        }
        parent_chain
    }

    /// Returns a clone that depends on the slice or, if `generation` is given, on that snapshot of it.
    pub(super) fn clone_of(&self, nsid: u32, generation: Option<u32>) -> Option<Nsid> {
        let depends =
            |p: Parent| p.nsid.0 == nsid && generation.is_none_or(|g| p.generation.0 == g);
        let mut slices = self.slices.values();
        let clone = slices.find(|s| s.spec.parent.is_some_and(depends));
        clone.map(|s| s.spec.nsid)
    }

    /// Returns the clones that read one of these blocks from a parent, in any of their generations.
    pub(crate) fn clones_that_inherit(
        &self,
        blocks: &BTreeSet<(Nsid, Generation, Lba)>,
    ) -> impl Iterator<Item = Nsid> {
        let clones = self.slices.values().filter(|s| s.spec.parent.is_some());
        let inheriting = clones.filter(move |clone| self.inherits_any(clone, blocks));
        inheriting.map(|clone| clone.spec.nsid)
    }

    fn inherits_any(&self, clone: &Slice, blocks: &BTreeSet<(Nsid, Generation, Lba)>) -> bool {
        // A later generation inherits no more than the oldest one.
        let chain = self.parent_chain(clone.spec.nsid.0, clone.generations.owner_of(0));
        let source_of = |lba| {
            chain.iter().find_map(|(slice, upto)| {
                let wrote = self.generation_that_wrote(slice.spec.nsid, lba, Generation(*upto))?;
                Some((slice.spec.nsid, slice.owner_of(wrote)))
            })
        };
        let candidates = chain[1..].iter().flat_map(|&(parent, upto)| {
            let nsid = parent.spec.nsid;
            let visible = (nsid, Generation(1), Lba(0))..=(nsid, Generation(upto), Lba(u64::MAX));
            blocks.range(visible).map(move |block| (parent, block))
        });
        let mut candidates = candidates.take(INHERITED_LOOKUPS_MAX);
        candidates.any(|(parent, &(nsid, generation, lba))| {
            source_of(lba) == Some((nsid, parent.owner_of(generation)))
        })
    }

    /// Fails if a clone depends on the slice or, if `generation` is given, on that snapshot of it.
    pub(super) fn check_no_clones(
        &self,
        nsid: Nsid,
        generation: Option<u32>,
    ) -> Result<(), StoreFault> {
        match self.clone_of(nsid.0, generation) {
            None => Ok(()),
            Some(clone) => Err(StoreFault::HasClones { nsid, clone }),
        }
    }

    /// Checks that a new clone can be created: its parent snapshot has all its data and is not being deleted.
    pub(super) fn check_parent(&self, spec: &SliceSpec) -> Result<(), StoreFault> {
        let Some(parent) = spec.parent else {
            return Ok(());
        };
        let nsid = spec.nsid;
        let generation = parent.generation.0;
        let found = self.slices.get(&parent.nsid.0);
        let is_usable =
            |s: &&Slice| can_be_parent(s, generation) || !enabled(Mechanism::CloneParent);
        let found = found
            .filter(|s| s.removing.is_none() && !s.held)
            .filter(is_usable);
        let found = found.filter(|s| !s.changes.is_completing());
        let stays = |s: &&Slice| !s.changes.is_running(&Change::Drop(generation));
        let Some(found) = found.filter(stays) else {
            return Err(StoreFault::ParentNotComplete { nsid, parent });
        };
        let bad = |reason| Err(StoreFault::BadSpec { nsid, reason });
        if !have_same_shards(spec, &found.spec) {
            return bad(
                "a clone must have the same shards as its parent, and a different volume ID",
            );
        }
        if self.parent_chain(parent.nsid.0, generation).len() > PARENTS_MAX {
            return bad("the clone's chain of parents is too long");
        }
        Ok(())
    }

    /// Returns the first clone whose parent is missing or invalid, if any. Parents have lower IDs than their clones, so
    /// a chain cannot contain a cycle.
    pub(super) fn clone_with_invalid_parent(&self) -> Option<&Slice> {
        self.slices.values().find(|slice| {
            let Some(parent) = slice.spec.parent else {
                return false;
            };
            let found = self.slices.get(&parent.nsid.0);
            let found = found.filter(|s| have_same_shards(&slice.spec, &s.spec));
            !found.is_some_and(|s| can_be_parent(s, parent.generation.0))
        })
    }
}
