//! What metad remembers in order to adopt or delete the slices that it has no record of (ADR 0065).

use serde::{Deserialize, Serialize};
use shardmap::units::{MembershipSeq, Nsid, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use ubs_capnp::Wire;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// The last NSID in the backup that this lineage began with. `None` unless metad was restored at level 14 or later.
    pub backup_last_nsid: Option<Nsid>,
    /// The stores that the operator has declared lost since the restore. No adoption waits for them.
    pub lost_stores: BTreeSet<StoreId>,
    /// The volumes from before the restore that were deleted after it. They are not adopted automatically again.
    pub deleted_volumes: BTreeSet<VolumeId>,
    /// The leftover slices that the operator has deleted, until their stores confirm the removal.
    pub discarded: BTreeMap<StoreId, BTreeMap<Nsid, VolumeId>>,
}

impl Recovery {
    pub(super) const NONE: &Self = &Self {
        backup_last_nsid: None,
        lost_stores: BTreeSet::new(),
        deleted_volumes: BTreeSet::new(),
        discarded: BTreeMap::new(),
    };

    pub fn is_discarded(&self, store: StoreId, nsid: Nsid) -> bool {
        self.discarded
            .get(&store)
            .is_some_and(|slices| slices.contains_key(&nsid))
    }
}

/// What the verification of a volume may find, according to the inventories (rule T23).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct Approval {
    pub volume: VolumeId,
    /// The newest version of the membership that the leader has seen.
    pub seq: MembershipSeq,
    /// The recorded slices that are proved to be members of that version.
    pub members: BTreeSet<Nsid>,
}

impl Approval {
    /// Returns the approval with which no verification succeeds.
    pub const fn empty(volume: VolumeId) -> Self {
        Self {
            volume,
            seq: MembershipSeq(0),
            members: BTreeSet::new(),
        }
    }
}

/// Whether a volume's record has been compared with the inventories of the stores.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum InventoryCheck {
    /// The volume was created in this lineage, or is a view.
    #[default]
    NotNeeded,
    /// metad creates no slice and grants no epoch for the volume (rule T18).
    Awaited,
    /// A holder may verify the volume.
    Approved(Approval),
    /// Like `Approved`, and the operator has chosen the recorded stores with `ubsctl store give-up --volume`.
    RecordChosen(Approval),
    /// The volume is verified, or needs no verification.
    Done,
}

impl InventoryCheck {
    pub const fn approval(&self) -> Option<&Approval> {
        match self {
            Self::Approved(approval) | Self::RecordChosen(approval) => Some(approval),
            Self::NotNeeded | Self::Awaited | Self::Done => None,
        }
    }

    /// Returns whether the verification depends on an approval of the leader.
    pub const fn needs_approval(&self) -> bool {
        !matches!(self, Self::NotNeeded | Self::Done)
    }
}
