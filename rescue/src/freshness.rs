//! Decides from the stamps whether a set of disks has the newest data of a volume's head.
//!
//! A *stamp* is a store's copy of the volume's in-sync set. When a store fails, only the remaining stores are stamped
//! with the smaller set (rule D4). A stale store therefore still lists itself as in sync, and nothing on its own disk
//! shows that it is stale. The newest stamp is proven to be the last one only if all stores that it lists are present
//! and none has a newer one (rule T2).

use crate::catalog::{Replica, Volume};
use serde::{Deserialize, Serialize};
use slice::members::{Members, Position};

/// Orders the replicas of a head by the age of their data. All replicas of a snapshot have the default version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Version {
    /// The sequence number of the replica's stamp.
    pub(crate) seq: u64,
    /// Whether that stamp lists the replica as in sync. A joining replica has a stamp that does not (rule T4).
    pub(crate) in_sync: bool,
}

/// What the stamps prove about the replicas with the newest stamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Proof {
    /// They have all flushed writes.
    Current,
    /// Some stores of the in-sync set are absent, and may have taken writes without the others.
    Unconfirmed { present: u32, in_sync: u32 },
    /// Two stamps have the same sequence number and different in-sync sets.
    Conflict,
}

/// The newest membership of a volume that a set of disks knows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Membership<'a> {
    /// A replica that has the stamp. An incomplete replica has no usable data, but its stamp is still evidence.
    pub(crate) witness: &'a Replica,
    in_sync: Members,
}

fn slot(replica: &Replica) -> Members {
    Members::one(Position::new(replica.slice.spec.position.into()))
}

/// Returns whether the volume has never been attached while this replica was online.
fn is_unstamped(replica: &Replica) -> bool {
    replica.slice.stamp.isr.is_empty()
}

/// Returns the stores that a volume had when it was created, for a volume without a stamp.
fn initial_members(volume: &Volume) -> Members {
    let inherited = volume.origin.map(|origin| origin.slots);
    let all = volume.replicas.iter().filter(|r| !r.slice.incomplete);
    let present = all.clone().map(slot).fold(Members::EMPTY, Members::or);
    let stride = all.map(|r| usize::from(r.slice.spec.shape.stride)).max();
    let first_set = (0..stride.unwrap_or(0)).map(Position::new);
    let inherited = inherited.filter(|slots| !slots.is_empty());
    present.or(inherited.unwrap_or_else(|| first_set.collect()))
}

impl<'a> Membership<'a> {
    pub(crate) fn newest(volume: &'a Volume) -> Self {
        let age = |r: &&Replica| (r.slice.stamp.seq, !is_unstamped(r), r.slice.epoch);
        let witness = volume.replicas.iter().max_by_key(age);
        let witness = witness.expect("a volume has a replica");
        let in_sync = if is_unstamped(witness) {
            initial_members(volume)
        } else {
            witness.slice.stamp.isr
        };
        Self { witness, in_sync }
    }

    /// Returns whether a replica has this stamp, and is a complete member of its in-sync set. A member with an older
    /// stamp does not count: it may be a former occupant of the same slot (rule V5).
    pub(crate) fn includes(&self, replica: &Replica) -> bool {
        let (own, newest) = (replica.slice.stamp, self.witness.slice.stamp);
        let is_member = !self.in_sync.and(slot(replica)).is_empty();
        !replica.slice.incomplete && is_member && (own.seq, own.isr) == (newest.seq, newest.isr)
    }

    pub(crate) fn version_of(&self, replica: &Replica) -> Version {
        let stamp = replica.slice.stamp;
        let in_sync = if stamp.seq == self.witness.slice.stamp.seq {
            self.includes(replica)
        } else {
            is_unstamped(replica) || !stamp.isr.and(slot(replica)).is_empty()
        };
        let seq = stamp.seq.0;
        Version { seq, in_sync }
    }

    pub(crate) fn proof(&self, volume: &Volume) -> Proof {
        let newest = self.witness.slice.stamp;
        let mut stamps = volume.replicas.iter().map(|r| r.slice.stamp);
        if stamps.any(|s| s.seq == newest.seq && !s.isr.is_empty() && s.isr != newest.isr) {
            return Proof::Conflict;
        }
        let members = volume.replicas.iter().filter(|r| self.includes(r));
        let present = members.map(slot).fold(Members::EMPTY, Members::or);
        if present == self.in_sync {
            return Proof::Current;
        }
        let (present, in_sync) = (present.count(), self.in_sync.count());
        Proof::Unconfirmed { present, in_sync }
    }
}
