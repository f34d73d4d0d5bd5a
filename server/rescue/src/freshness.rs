//! Decides from the stamps whether a set of disks has the newest data of a volume's head.
//!
//! A *stamp* is a store's copy of the volume's in-sync set. When a store fails, only the remaining stores are stamped
//! with the smaller set (rule D4). A stale store therefore still lists itself as in sync, and nothing on its own disk
//! shows that it is stale. The newest stamp is proven to be the last one only if all stores that it lists are present
//! and none has a newer one (rule T2).

use crate::catalog::{Replica, Volume};
use control_rebuild::stamps::{Freshness, InSyncSet};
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

/// The reason why a set of disks cannot prove that it has the newest data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Doubt {
    #[error(
        "these disks have {present} of the {in_sync} replicas that were last in sync, and only the others can show \
         whether the volume was written after these went offline"
    )]
    AbsentMembers { present: u32, in_sync: u32 },
    /// If a store goes offline while a volume is being created, metad replaces its slice, and the empty one remains.
    #[error(
        "these replicas were never used, so either the volume was never written, or it was written on other disks"
    )]
    NeverUsed,
    #[error(
        "an in-sync replica missed the last attachment, so its disk may be an old image of the store"
    )]
    MissedAttachment,
    #[error(
        "the disk of an in-sync replica has lost a write, so its record of the in-sync replicas may be outdated"
    )]
    LostWrite,
}

/// What the stamps prove about the replicas with the newest stamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Proof {
    /// They have all flushed writes.
    Current,
    Unconfirmed(Doubt),
    /// Two stamps have the same sequence number and different in-sync sets.
    Conflict,
}

/// The newest membership of a volume that a set of disks knows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Membership<'a> {
    /// A replica that has the stamp. An incomplete replica has no usable data, but its stamp is still evidence.
    pub(crate) witness: &'a Replica,
}

fn slot(replica: &Replica) -> Members {
    Members::one(Position::new(replica.slice.spec.position.into()))
}

const fn stamp_of(replica: &Replica) -> InSyncSet {
    InSyncSet {
        seq: replica.slice.stamp.seq,
        slots: replica.slice.stamp.isr.0,
    }
}

impl<'a> Membership<'a> {
    pub(crate) fn newest(volume: &'a Volume) -> Self {
        let age = |r: &&Replica| {
            let slice = &r.slice;
            // An open-access volume has one replica and no stamps. Any earlier slice was abandoned at its creation.
            let attempt = slice.spec.open_access.then_some(slice.spec.nsid);
            (attempt, stamp_of(r).recency(), slice.epoch)
        };
        let witness = volume.replicas.iter().max_by_key(age);
        let witness = witness.expect("a volume has a replica");
        Self { witness }
    }

    /// Returns whether a replica has this stamp, and is a complete member of its in-sync set. A member that is one
    /// stamp behind does not count, because no verification follows an export.
    pub(crate) fn includes(&self, replica: &Replica) -> bool {
        let spec = self.witness.slice.spec;
        if spec.open_access && replica.slice.spec.nsid != spec.nsid {
            return false;
        }
        let (slice, newest) = (&replica.slice, stamp_of(self.witness));
        newest.freshness_of(slice.spec.position, stamp_of(replica), slice.incomplete)
            == Freshness::Current
    }

    pub(crate) fn version_of(&self, replica: &Replica) -> Version {
        let stamp = replica.slice.stamp;
        let in_sync = if stamp.seq == self.witness.slice.stamp.seq {
            self.includes(replica)
        } else {
            stamp_of(replica).lists(replica.slice.spec.position)
        };
        let seq = stamp.seq.0;
        Version { seq, in_sync }
    }

    pub(crate) fn proof(&self, volume: &Volume) -> Proof {
        let newest = stamp_of(self.witness);
        if volume
            .replicas
            .iter()
            .any(|r| newest.contradicts(stamp_of(r)))
        {
            return Proof::Conflict;
        }
        let members = || volume.replicas.iter().filter(|r| self.includes(r));
        if members().any(|r| r.has_lost_write) {
            return Proof::Unconfirmed(Doubt::LostWrite);
        }
        let witness = &self.witness.slice;
        if !newest.is_stamped() {
            // An open-access volume never moves, so a slice with data is its only replica.
            return match witness.spec.open_access && witness.used_blocks > 0 {
                true => Proof::Current,
                false => Proof::Unconfirmed(Doubt::NeverUsed),
            };
        }
        let present = members().map(slot).fold(Members::EMPTY, Members::or);
        let epochs = || members().map(|r| r.slice.epoch);
        if present != witness.stamp.isr {
            let (present, in_sync) = (present.count(), witness.stamp.isr.count());
            Proof::Unconfirmed(Doubt::AbsentMembers { present, in_sync })
        } else if epochs().min() != epochs().max() {
            Proof::Unconfirmed(Doubt::MissedAttachment)
        } else {
            Proof::Current
        }
    }
}
