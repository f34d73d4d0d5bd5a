//! Verifies the invariants of the state in memory, in builds with debug assertions.
//!
//! A verification takes time in proportion to the size of the store. Each step therefore earns some credit, and the
//! store is verified whenever that covers the cost. The simulator does so periodically, and the tests of the core add
//! enough credit to verify a small store after every step.

use super::checkpoint::Operation;
use super::io::IoKind;
use super::pages::PageOf;
use super::slice::{Claim, Slice};
use super::{Core, Phase, Waiter};

/// The credit that each step earns, in the units of [`Core::verify`].
pub(super) const STEP_CREDIT: usize = 4;

/// What keeps a physical extent from being free.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Holder {
    Cell {
        /// The slice and the number of the leaf.
        leaf: (u32, u32),
        index: u16,
        present: u16,
    },
    /// A former cell, whose removal is not durable yet or whose IO has not finished.
    Released,
    Trim,
    OverflowPages,
    /// A relocation is copying cells of this slice into the extent.
    Relocation(u32),
}

impl Core {
    pub(super) fn verify_if_due(&mut self, credit: usize) {
        self.verify_debt = self.verify_debt.saturating_sub(credit);
        if self.verify_debt == 0 {
            self.verify_debt = self.verify();
        }
    }

    /// Panics if an invariant does not hold. Returns the cost, as a multiple of the time that one cell takes.
    pub(super) fn verify(&self) -> usize {
        // An open builds the state in stages, and a poisoned store abandons its work.
        if !matches!(self.phase, Phase::Serving | Phase::Stopping(_)) {
            return 0;
        }
        self.verify_progress();
        let cost = self.verify_slices() + self.verify_pages() + self.verify_extents();
        cost + self.sb.geometry.extents() as usize / 1024
    }

    /// Everything that waits must be woken by a device operation or by the timer.
    fn verify_progress(&self) {
        let is_active = |id: &super::CommandId| self.active[id.0 as usize].is_some();
        assert!(
            self.parked.iter().all(is_active),
            "a parked command has ended"
        );
        assert!(
            !(self.merge.is_unsettled() && self.checkpoint_excludes(Operation::MergeStep)),
            "a merge step overlaps a checkpoint"
        );
        if self.ios.is_idle() && self.deadline().is_none() {
            assert!(
                self.parked.is_empty(),
                "nothing will resume {:?}",
                self.parked
            );
            assert!(
                self.waiters.is_empty(),
                "nothing will resume {:?}",
                self.waiters
            );
            assert!(
                self.checkpoint.is_none(),
                "nothing will resume the checkpoint"
            );
        }
    }

    fn verify_slices(&self) -> usize {
        let (mut claimed, mut cost) = (Claim::default(), 0);
        let may_pin = self.active_count > 0 || self.is_copying();
        for (nsid, slice) in &self.slices {
            let claim = slice.claim_for(slice.reserved_bytes);
            assert_eq!(slice.claim, claim, "the claim of slice {nsid}");
            claimed.extents += claim.extents;
            claimed.pages += claim.pages;
            for leaf in slice.leaves.values() {
                cost += leaf.verify(slice.generations.head(), may_pin);
            }
        }
        assert_eq!(self.claimed, claimed, "the sum of the claims");
        cost
    }

    fn verify_pages(&self) -> usize {
        let mut owners = Vec::with_capacity(self.pages.used() as usize);
        self.slices
            .values()
            .for_each(|slice| slice.list_pages(&mut owners));
        self.pages.verify(owners);
        self.pages.used() as usize
    }

    /// Lists every reference to a physical extent, sorted by extent.
    fn holders(&self) -> Vec<(u32, Holder)> {
        let mut all = Vec::new();
        for (nsid, slice) in &self.slices {
            for (number, leaf) in &slice.leaves {
                for (extent, index, present) in leaf.cells_in(|_| true) {
                    let leaf = (*nsid, *number);
                    all.push((
                        extent,
                        Holder::Cell {
                            leaf,
                            index,
                            present,
                        },
                    ));
                }
            }
        }
        let mut add = |holder, extents: &mut dyn Iterator<Item = u32>| {
            all.extend(extents.map(|extent| (extent, holder)));
        };
        add(Holder::Released, &mut self.flusher.freed_extents());
        add(Holder::Released, &mut self.reclaim.quarantined());
        for waiter in self.waiters.values() {
            if let Waiter::Freed(freed) = waiter {
                add(Holder::Released, &mut freed.remaining());
            }
        }
        add(Holder::Trim, &mut self.reclaim.trim_queue());
        for kind in self.ios.in_flight() {
            if let IoKind::Trim { first, count } = *kind {
                add(Holder::Trim, &mut (first..first + count));
            }
        }
        add(Holder::OverflowPages, &mut self.pages.extents());
        if let Some(batch) = &self.merge.relocation {
            add(
                Holder::Relocation(batch.nsid),
                &mut batch.new_extents.iter().copied(),
            );
        }
        all.sort_unstable();
        all
    }

    /// Each extent is free, has one holder, or is shared by packed cells, and the counters agree with that.
    fn verify_extents(&self) -> usize {
        let holders = self.holders();
        let mut uncounted =
            Vec::from_iter(self.slices.iter().map(|(nsid, it)| (*nsid, it.allocated)));
        let (mut held, mut shared, mut unmapped) = (0, 0, 0);
        for of_extent in holders.chunk_by(|a, b| a.0 == b.0) {
            let (extent, first) = of_extent[0];
            assert!(
                !self.space.is_free(extent),
                "a free extent is in use: {of_extent:?}"
            );
            held += 1;
            if of_extent.len() > 1 {
                shared += 1;
                self.verify_shared(of_extent);
            }
            match first {
                Holder::Cell {
                    leaf: (nsid, _), ..
                }
                | Holder::Relocation(nsid) => {
                    let at = uncounted.partition_point(|(other, _)| *other < nsid);
                    uncounted[at].1 = uncounted[at].1.wrapping_sub(1);
                }
                Holder::Released | Holder::Trim | Holder::OverflowPages => unmapped += 1,
            }
        }
        self.space.verify(held);
        assert_eq!(self.shared.count(), shared, "the number of shared extents");
        let waiting = unmapped - u64::from(self.pages.extent_count());
        assert_eq!(
            self.reclaim.waiting, waiting,
            "the extents that are being freed"
        );
        for (nsid, excess) in uncounted {
            assert_eq!(excess, 0, "slice {nsid} has miscounted its extents");
        }
        holders.len()
    }

    /// Cells share an extent only within one leaf, with different indexes, and without a common block.
    fn verify_shared(&self, holders: &[(u32, Holder)]) {
        let (mut cells, mut used, mut previous) = (0, 0, None);
        for (_, holder) in holders.iter().filter(|(_, it)| *it != Holder::Released) {
            let Holder::Cell {
                leaf,
                index,
                present,
            } = *holder
            else {
                panic!("an extent has two owners: {holders:?}")
            };
            let may_share = used & present == 0
                && previous.is_none_or(|(other, before)| other == leaf && before < index)
                && self.slices[&leaf.0].leaves[&leaf.1].is_packed;
            assert!(may_share, "these cells must not share: {holders:?}");
            (cells, used, previous) = (cells + 1, used | present, Some((leaf, index)));
        }
        let extent = holders[0].0;
        // The removal of a slice does not count its cells down.
        let has_cells = cells == 0 || cells == self.shared.cells(extent);
        let has_references = self.shared.references(extent) == holders.len();
        assert!(
            has_cells && has_references,
            "the references are miscounted: {holders:?}"
        );
    }
}

impl Slice {
    fn list_pages(&self, into: &mut Vec<(u32, PageOf)>) {
        let nsid = self.spec.nsid.0;
        into.push((self.page, PageOf::Slice(nsid)));
        for (window, page) in &self.mark_pages {
            into.push((*page, PageOf::Marks(nsid, *window)));
        }
        for (number, leaf) in &self.leaves {
            into.push((leaf.page, PageOf::Leaf(nsid, *number)));
            into.extend(
                leaf.cells_pages()
                    .map(|page| (page, PageOf::Cells(nsid, *number))),
            );
        }
    }
}
