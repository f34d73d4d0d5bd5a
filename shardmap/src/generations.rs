//! Describes the snapshot history of a volume as a sequence of numbered *generations*.
//!
//! The head generation receives writes, and each snapshot is a generation that has ended. metad creates a pending
//! snapshot. The volume's owner (the host or storaged that has it attached) completes it.
//!
//! ```text
//! metad creates it:        head g ──► snapshot g (pending) + head g+1
//! the owner completes it:  pending ──► complete: immutable, and identical on every in-sync replica
//! metad deletes it:        complete ──► deleted; the number is never reused
//! ```

use crate::units::{Epoch, Generation, ReplicaId, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The generation of a volume that has never had a snapshot.
pub const FIRST_GENERATION: Generation = Generation(1);

/// The maximum number of snapshots of one volume. A store can hold 1024 per slice; the difference is reserved for
/// snapshots that were deleted while the store was offline.
pub const SNAPSHOTS_MAX: usize = 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotState {
    /// Writes to its generation may still be in flight.
    Pending,
    /// The snapshot is immutable.
    Complete,
}

/// What a volume's owner reports to metad about the pending snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotStep {
    /// The owner starts no new write until metad reports that all volumes of the group are holding their writes, which
    /// is called the cut (ADR 0012).
    Held,
    /// The snapshot is identical on every in-sync store and will never change.
    Complete {
        /// Whether writes were held from [`Self::Held`] until the owner learned of the cut.
        held: bool,
    },
    /// A store has already dropped the snapshot: it was deleted, and metad was then restored from an older backup.
    Deleted,
    /// metad still lists the snapshot after [`Self::Deleted`], so this out-of-sync store cannot be resilvered.
    Missing(ReplicaId),
}

/// A report on the progress of a snapshot, sent under the epoch of the volume's owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotReport {
    pub volume: VolumeId,
    pub epoch: Epoch,
    pub generation: Generation,
    pub step: SnapshotStep,
}

/// The parameters of a volume rollback (ADR 0015).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollback {
    /// The snapshot to roll back to.
    pub to: Generation,
    /// A snapshot of the volume just before the rollback. The rollback writes the blocks that differ between the two.
    pub before: Generation,
}

/// The generations of a volume. A generation below the head that is not in `snapshots` has been deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeGenerations {
    /// The generation that receives writes.
    pub head: Generation,
    /// The snapshots. At most one is pending: the generation before the head.
    pub snapshots: BTreeMap<Generation, SnapshotState>,
    /// The pending snapshot belongs to a group snapshot, and not all volumes of the group are known to be holding their
    /// writes yet. No write may carry the head generation until they are (ADR 0012). Only metad sets this; stores do
    /// not know about groups.
    pub hold: bool,
}

impl Default for VolumeGenerations {
    fn default() -> Self {
        Self {
            head: FIRST_GENERATION,
            snapshots: BTreeMap::new(),
            hold: false,
        }
    }
}

impl VolumeGenerations {
    /// Builds the generations from plain numbers, with `hold` unset.
    pub fn of(head: u32, snapshots: impl IntoIterator<Item = (u32, SnapshotState)>) -> Self {
        let snapshots = snapshots.into_iter();
        Self {
            head: Generation(head),
            snapshots: snapshots.map(|(g, state)| (Generation(g), state)).collect(),
            hold: false,
        }
    }

    pub fn pending(&self) -> Option<Generation> {
        let newest = self.snapshots.last_key_value();
        let pending = newest.filter(|(_, state)| **state == SnapshotState::Pending);
        pending.map(|(generation, _)| *generation)
    }

    /// Iterates over the complete snapshots in ascending order.
    pub fn complete(&self) -> impl DoubleEndedIterator<Item = Generation> + '_ {
        let all = self.snapshots.iter();
        all.filter(|(_, state)| **state == SnapshotState::Complete)
            .map(|(generation, _)| *generation)
    }

    /// Turns the current head into a pending snapshot and makes `head` the new head. Does nothing unless `head` is
    /// newer than the current head.
    pub fn begin(&mut self, head: Generation) {
        if head > self.head {
            self.snapshots.insert(self.head, SnapshotState::Pending);
            self.head = head;
        }
    }

    /// Marks a snapshot as complete, if it exists.
    pub fn set_complete(&mut self, snapshot: Generation) {
        if let Some(state) = self.snapshots.get_mut(&snapshot) {
            *state = SnapshotState::Complete;
        }
    }

    /// Reconstructs the generations of a volume from the reports of its stores: the in-sync `members`, and `others`
    /// that have responded. If a member has a later generation but lacks a snapshot, that snapshot was deleted.
    ///
    /// A snapshot that only out-of-sync stores lack is kept. An earlier restore of metad may have undone its deletion,
    /// and it may have clones that are in use (rule T8).
    ///
    /// A store that has not responded may have begun the next generation, which has not received any write. So unless
    /// `all` stores have responded, the current head is ended, which keeps that generation number from being used for
    /// anything else.
    pub fn from_stores(members: &[&Self], others: &[&Self], all: bool) -> Self {
        let stores = || members.iter().chain(others);
        let head = stores().map(|s| s.head).max().unwrap_or(FIRST_GENERATION);
        let retained = |g: &Generation| {
            let mut members = members.iter();
            members.all(|s| s.head <= *g || s.snapshots.contains_key(g))
        };
        let state = |g: Generation| {
            let complete = |m: &&Self| m.snapshots.get(&g) == Some(&SnapshotState::Complete);
            if g.0 + 1 == head.0 && !members.iter().all(complete) {
                (g, SnapshotState::Pending)
            } else {
                (g, SnapshotState::Complete)
            }
        };
        let snapshots = stores().flat_map(|s| s.snapshots.keys().copied());
        let mut found = Self {
            head,
            snapshots: snapshots.filter(retained).map(state).collect(),
            hold: false,
        };
        if !all && found.pending().is_none() && found.snapshots.len() < SNAPSHOTS_MAX {
            found.begin(Generation(head.0 + 1));
        }
        found
    }

    /// Merges the generations that a restored metad has with those that were found on the stores. The result is
    /// what was found, plus any snapshot that no store had begun to create.
    #[must_use]
    pub fn merge_found(&self, found: &Self) -> Self {
        let ours = self.snapshots.iter().filter(|(g, _)| **g >= found.head);
        let snapshots = ours.chain(&found.snapshots);
        Self {
            head: self.head.max(found.head),
            snapshots: snapshots.map(|(g, state)| (*g, *state)).collect(),
            hold: false,
        }
    }

    /// Checks the invariants that metad maintains: the head is at least the first generation, all snapshots are below
    /// the head and within the limit, only the generation before the head can be pending, and `hold` requires a pending
    /// snapshot.
    pub fn is_valid(&self) -> bool {
        let pending =
            |(_, state): &(&Generation, &SnapshotState)| **state == SnapshotState::Pending;
        let before_head = |(generation, _): (&Generation, _)| generation.0 + 1 == self.head.0;
        self.head >= FIRST_GENERATION
            && self.snapshots.len() <= SNAPSHOTS_MAX
            && self
                .snapshots
                .keys()
                .all(|g| *g >= FIRST_GENERATION && *g < self.head)
            && self.snapshots.iter().filter(pending).all(before_head)
            && (!self.hold || self.pending().is_some())
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn generations(head: u32, snapshots: &[(u32, SnapshotState)]) -> VolumeGenerations {
        VolumeGenerations::of(head, snapshots.iter().copied())
    }

    #[test]
    fn a_snapshot_that_any_member_has_deleted_stays_deleted() {
        use SnapshotState::{Complete, Pending};
        let backup = generations(4, &[(1, Complete), (2, Complete), (3, Complete)]);
        // Snapshot 2 was deleted and 5 is being created: one member has not begun 6, another has already completed 5.
        let early = generations(5, &[(1, Complete), (3, Complete), (4, Complete)]);
        let late = [
            (1, Complete),
            (2, Complete),
            (3, Complete),
            (4, Complete),
            (5, Complete),
        ];
        let late = generations(6, &late);
        let now = [(1, Complete), (3, Complete), (4, Complete), (5, Pending)];
        let now = generations(6, &now);
        for all in [false, true] {
            let found = VolumeGenerations::from_stores(&[&early, &late], &[], all);
            assert_eq!(backup.merge_found(&found), now);
        }
        // An out-of-sync store is the only one that has begun generation 6, or it has not responded and may have.
        let mut expected = early.clone();
        let mut alone = early.clone();
        alone.begin(Generation(6));
        assert_eq!(
            VolumeGenerations::from_stores(&[&early], &[], true),
            expected
        );
        expected.begin(Generation(6));
        assert_eq!(
            VolumeGenerations::from_stores(&[&early], &[&alone], true),
            expected
        );
        assert_eq!(
            VolumeGenerations::from_stores(&[&early], &[], false),
            expected
        );
    }

    #[test]
    fn a_snapshot_known_only_to_the_backup_stays_pending() {
        use SnapshotState::{Complete, Pending};
        let backup = generations(3, &[(1, Complete), (2, Pending)]);
        let stores = generations(2, &[(1, Complete)]);
        let found = VolumeGenerations::from_stores(&[&stores], &[], true);
        assert_eq!(backup.merge_found(&found), backup);
        let done = generations(3, &[(1, Complete), (2, Complete)]);
        let found = VolumeGenerations::from_stores(&[&done], &[], true);
        assert_eq!(backup.merge_found(&found), done);
    }

    #[test]
    fn only_the_generation_before_the_head_may_be_pending() {
        use SnapshotState::{Complete, Pending};
        assert!(VolumeGenerations::default().is_valid());
        let one = generations(5, &[(2, Complete), (4, Pending)]);
        assert!(one.is_valid());
        assert_eq!(one.pending(), Some(Generation(4)));
        assert_eq!(one.complete().collect::<Vec<_>>(), [Generation(2)]);
        assert!(!generations(5, &[(3, Pending)]).is_valid());
        assert!(!generations(5, &[(5, Complete)]).is_valid());
        assert!(!generations(5, &[(0, Complete)]).is_valid());
        assert!(!generations(0, &[]).is_valid());
        let held = |generations| VolumeGenerations {
            hold: true,
            ..generations
        };
        assert!(held(one).is_valid());
        assert!(!held(generations(5, &[(4, Complete)])).is_valid());
    }
}
