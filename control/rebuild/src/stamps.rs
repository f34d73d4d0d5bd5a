//! Compares the stamps of a volume's slices. A rebuild, an adoption and `ubs-rescue` all read stamps with this module,
//! and differ only in what they do with a member that is [`Freshness::OneBehind`].

use crate::inventory::{Slice, Stamp};
use shardmap::units::MembershipSeq;

/// The part of a stamp that says which replicas are in sync. A slice that was never stamped has the default value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InSyncSet {
    pub seq: MembershipSeq,
    /// One bit for each replica slot.
    pub slots: u64,
}

/// What the newest stamp of a volume says about one of its slices, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Freshness {
    /// The slice has that stamp, and its slot is in sync.
    Current,
    /// Its slot is in sync, and it has the previous stamp. The holder may have stopped while it was stamping, but a
    /// reverted disk looks the same.
    OneBehind,
    /// Its slot is in sync, but may have been reused: it takes two versions for one slice to leave and another to join.
    Outdated,
    /// Its slot is out of sync, or the slice is incomplete.
    NotInSync,
}

impl InSyncSet {
    pub fn is_stamped(self) -> bool {
        self != Self::default()
    }

    /// Returns the key by which the newest stamp is the greatest.
    pub fn recency(self) -> (MembershipSeq, bool) {
        (self.seq, self.is_stamped())
    }

    /// Returns whether a slot is in sync. Before the first stamp, all are.
    pub fn lists(self, slot: u16) -> bool {
        !self.is_stamped() || self.slots & (1 << slot) != 0
    }

    /// Returns whether two stamps have the same version and different slots.
    pub fn contradicts(self, other: Self) -> bool {
        self.is_stamped() && other.is_stamped() && self.seq == other.seq && self != other
    }

    /// Evaluates a slice that has the stamp `own`. `self` is the newest stamp of its volume.
    pub fn freshness_of(self, slot: u16, own: Self, is_incomplete: bool) -> Freshness {
        if is_incomplete || !self.lists(slot) {
            Freshness::NotInSync
        } else if own == self {
            Freshness::Current
        } else if own.seq.0.checked_add(1) == Some(self.seq.0) {
            Freshness::OneBehind
        } else {
            Freshness::Outdated
        }
    }
}

impl From<&Stamp> for InSyncSet {
    fn from(stamp: &Stamp) -> Self {
        Self {
            seq: stamp.seq,
            slots: stamp.in_sync.iter().map(|slot| 1_u64 << slot).sum(),
        }
    }
}

/// Evaluates a slice of a valid inventory.
pub(crate) fn freshness(slice: &Slice, newest: &Stamp) -> Freshness {
    InSyncSet::from(newest).freshness_of(slice.slot, (&slice.stamp).into(), slice.incomplete)
}

/// Returns whether a slice was about to join just before version `seq`. That version may name another slice in its slot,
/// because a replica that fails to join loses the slot without a new version (rule V7).
pub(crate) fn was_joining(slice: &Slice, seq: MembershipSeq) -> bool {
    let own = InSyncSet::from(&slice.stamp);
    own.seq.0.checked_add(1) == Some(seq.0) && !own.lists(slice.slot)
}

/// Returns whether its own stamp proves that a slice is the member that version `seq` lists in its slot.
pub fn stamp_proves_member(slice: &Slice, seq: MembershipSeq) -> bool {
    let missed = seq.0.checked_sub(slice.stamp.seq.0);
    !slice.incomplete && matches!(missed, Some(0 | 1)) && !was_joining(slice, seq)
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_member_that_is_one_stamp_behind_is_neither_current_nor_outdated() {
        let set = |seq, slots| InSyncSet {
            seq: MembershipSeq(seq),
            slots,
        };
        let (newest, blank) = (set(5, 0b011), InSyncSet::default());
        for (slot, own, is_incomplete, expected) in [
            (0, newest, false, Freshness::Current),
            (0, set(4, 0b111), false, Freshness::OneBehind),
            (0, set(3, 0b011), false, Freshness::Outdated),
            (0, blank, false, Freshness::Outdated),
            (0, newest, true, Freshness::NotInSync),
            (2, newest, false, Freshness::NotInSync),
        ] {
            assert_eq!(newest.freshness_of(slot, own, is_incomplete), expected);
        }
        assert_eq!(blank.freshness_of(2, blank, false), Freshness::Current);
        assert!(newest.contradicts(set(5, 0b001)) && !newest.contradicts(set(4, 0b001)));
    }
}
