//! Garbage collection of snapshots: decides which *generations* (the stored versions of a volume, one per snapshot) a
//! store drops, namely those that metad has deleted. This module performs no IO.
//!
//! Only metad deletes generations, and a deleted generation never returns. An outdated list from metad can therefore
//! only cause fewer drops.

use shardmap::generations::VolumeGenerations;
use shardmap::units::{Generation, Nsid};
use std::collections::{BTreeMap, BTreeSet};

/// A request to the store that holds a slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GcRequest {
    /// List the slice's generations, then call [`SnapshotGc::on_listed`].
    List(Nsid),
    /// Drop a generation, then call [`SnapshotGc::dropped`] or [`SnapshotGc::refused`].
    Drop(Nsid, Generation),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DropCounters {
    pub dropped: u64,
    /// Drops that a store refused. They are retried when the slice changes.
    pub refused: u64,
}

#[derive(Debug, Default)]
pub struct SnapshotGc {
    desired: BTreeMap<Nsid, VolumeGenerations>,
    due: BTreeSet<Nsid>,
    drops: BTreeSet<(Nsid, Generation)>,
    pub counters: DropCounters,
}

impl SnapshotGc {
    /// Sets the generations that metad lists for a slice.
    pub fn set_desired(&mut self, nsid: Nsid, generations: VolumeGenerations) {
        self.desired.insert(nsid, generations);
        self.due.insert(nsid);
    }

    /// Checks a slice again after it or one of its generations was completed, because a refused drop may now succeed.
    pub fn completed(&mut self, nsid: Nsid) {
        if self.desired.contains_key(&nsid) {
            self.due.insert(nsid);
        }
    }

    /// Forgets a slice that was removed.
    pub fn forget(&mut self, nsid: Nsid) {
        self.desired.remove(&nsid);
        self.due.remove(&nsid);
    }

    /// Queues drops for the deleted generations that the store has.
    ///
    /// This includes incomplete slices, because during a slow resilver the store would otherwise fill with short-lived
    /// snapshots. A drop does not change the contents of other generations. A client that is copying a dropped snapshot
    /// is refused, and continues with the remaining ones.
    ///
    /// The `offloaded` snapshot of an S3 slice stays until the next offload, because later generations build on it.
    pub fn on_listed(
        &mut self,
        nsid: Nsid,
        has: &VolumeGenerations,
        offloaded: Option<Generation>,
    ) {
        let Some(desired) = self.desired.get(&nsid) else {
            return;
        };
        // A snapshot that is still pending here was completed and deleted while the store was offline. It will never be
        // completed here, so it is dropped too.
        let deleted = |g: &&Generation| **g < desired.head && !desired.snapshots.contains_key(g);
        let deleted = has.snapshots.keys().filter(deleted);
        let deleted = deleted.filter(|g| Some(**g) != offloaded);
        self.drops.extend(deleted.map(|g| (nsid, *g)));
    }

    /// Counts a generation that a store has dropped.
    pub const fn dropped(&mut self) {
        self.counters.dropped += 1;
    }

    /// Counts a drop that a store has refused.
    pub const fn refused(&mut self) {
        self.counters.refused += 1;
    }

    /// Returns the next request to send. Drops come first.
    pub fn next_request(&mut self) -> Option<GcRequest> {
        if let Some((nsid, generation)) = self.drops.pop_first() {
            return Some(GcRequest::Drop(nsid, generation));
        }
        self.due.pop_first().map(GcRequest::List)
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use shardmap::generations::SnapshotState;

    const N: Nsid = Nsid(7);

    fn desired(head: u32, snapshots: &[u32]) -> VolumeGenerations {
        VolumeGenerations::of(
            head,
            snapshots.iter().map(|g| (*g, SnapshotState::Complete)),
        )
    }

    /// Builds a slice's generations from a list: the snapshots, negative if pending, followed by the head.
    fn has(generations: &[i32]) -> VolumeGenerations {
        let (head, snapshots) = generations.split_last().unwrap();
        let state = |g: &i32| match g {
            ..0 => (g.unsigned_abs(), SnapshotState::Pending),
            _ => (g.unsigned_abs(), SnapshotState::Complete),
        };
        VolumeGenerations::of(head.unsigned_abs(), snapshots.iter().map(state))
    }

    fn requests(gc: &mut SnapshotGc) -> Vec<GcRequest> {
        std::iter::from_fn(|| gc.next_request()).collect()
    }

    fn drop_of(generation: u32) -> GcRequest {
        GcRequest::Drop(N, Generation(generation))
    }

    #[test]
    fn only_generations_that_metad_has_deleted_are_dropped() {
        let mut gc = SnapshotGc::default();
        gc.set_desired(N, desired(6, &[2, 5]));
        assert_eq!(requests(&mut gc), [GcRequest::List(N)]);
        gc.on_listed(N, &has(&[1, 2, 3, 5, 6]), None);
        assert_eq!(requests(&mut gc), [drop_of(1), drop_of(3)]);
        gc.dropped();
        gc.refused();
        let counted = DropCounters {
            dropped: 1,
            refused: 1,
        };
        assert_eq!(gc.counters, counted);
    }

    #[test]
    fn the_stores_head_and_generations_from_metads_head_onwards_are_kept() {
        let mut gc = SnapshotGc::default();
        gc.set_desired(N, desired(4, &[]));
        assert_eq!(requests(&mut gc), [GcRequest::List(N)]);
        gc.on_listed(N, &has(&[3]), None);
        assert_eq!(requests(&mut gc), [], "it is behind: 3 is its head");
        gc.completed(N);
        assert_eq!(requests(&mut gc), [GcRequest::List(N)]);
        gc.on_listed(N, &has(&[3, -4, 5]), None);
        assert_eq!(
            requests(&mut gc),
            [drop_of(3)],
            "metad's list is older than generation 4"
        );
    }

    #[test]
    fn a_deleted_snapshot_that_is_still_pending_on_the_store_is_dropped() {
        let mut gc = SnapshotGc::default();
        gc.set_desired(N, desired(6, &[5]));
        assert_eq!(requests(&mut gc), [GcRequest::List(N)]);
        gc.on_listed(N, &has(&[-3, -5, 6]), None);
        assert_eq!(requests(&mut gc), [drop_of(3)]);
    }

    #[test]
    fn the_offloaded_snapshot_is_kept_until_the_next_offload() {
        let mut gc = SnapshotGc::default();
        gc.set_desired(N, desired(6, &[5]));
        assert_eq!(requests(&mut gc), [GcRequest::List(N)]);
        gc.on_listed(N, &has(&[2, 3, 5, 6]), Some(Generation(3)));
        assert_eq!(requests(&mut gc), [drop_of(2)]);
        gc.on_listed(N, &has(&[3, 5, 6]), Some(Generation(5)));
        assert_eq!(requests(&mut gc), [drop_of(3)]);
    }

    #[test]
    fn a_removed_slice_is_forgotten() {
        let mut gc = SnapshotGc::default();
        gc.set_desired(N, desired(4, &[]));
        assert_eq!(requests(&mut gc), [GcRequest::List(N)]);
        gc.forget(N);
        gc.completed(N);
        gc.on_listed(N, &has(&[3, 4]), None);
        assert_eq!(requests(&mut gc), []);
    }
}
