//! What storaged reports and metad records about the slices of a reverted store. Such a slice is *held*: its store
//! neither serves nor changes it until metad has decided (rules B20 to B26).

use serde::{Deserialize, Serialize};
use shardmap::level::Level;
use shardmap::units::{Epoch, Generation, MembershipSeq, Nsid, ReplicaId, StoreId, VolumeId};
use std::collections::BTreeSet;
use ubs_capnp::Wire;

/// The first level at which a reverted store holds its slices.
pub const HOLDS_SINCE: Level = Level(15);

/// How far a complete slice had advanced when the image of its disk was taken. A greater value is newer.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Wire,
)]
pub struct HeldImage {
    pub head: Generation,
    pub stamp_seq: MembershipSeq,
    pub epoch: Epoch,
}

/// What a held slice waits for. Append new variants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub enum HoldState {
    /// The report of its own storaged.
    #[default]
    Report,
    /// The reports of the volume's other held slices, or the decision on them.
    OtherSlices,
    /// The answer of a replica with newer data.
    NewerCopy,
    /// The verification of the volume after a restore of metad.
    Verification,
    /// `ubsctl volume accept-reverted`, because another replica may have newer data in some of its shards.
    Operator,
    /// The end of the clones' slices that read from it.
    Clones,
    /// Nothing: the volume continues with its old data. The record stays until the operator has accepted that.
    Kept,
}

/// metad's record of a held slice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct SliceHold {
    pub state: HoldState,
    /// Not known in the state [`HoldState::Report`].
    pub image: HeldImage,
    /// The operator allows the slice to be kept beside replicas with other data.
    pub accepted: bool,
}

impl SliceHold {
    /// Returns whether the image only waits to be discarded. It serves no block while a newer copy exists, so no
    /// read or repair waits for it (rule B22).
    pub const fn awaits_discard(self) -> bool {
        matches!(self.state, HoldState::NewerCopy | HoldState::Clones)
    }

    pub fn is_undecided(self) -> bool {
        self.state != HoldState::Kept
    }
}

/// A storaged's request for the decision on one slice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct HeldReport {
    pub store: StoreId,
    pub nsid: Nsid,
    pub volume: VolumeId,
    /// `None` if the slice is missing or incomplete.
    #[wire(flag = has_image)]
    pub image: Option<HeldImage>,
    /// The store holds the slice. Otherwise only metad's list says so, and that list may be outdated.
    pub is_flagged: bool,
    /// Other slices on the store read from it.
    pub has_clones: bool,
    /// The replicas that have answered since the revert, and can be copied. The leader fills this in.
    pub sources: BTreeSet<ReplicaId>,
    /// For an unverified volume, what the inventories show. The leader fills this in.
    #[wire(flag = has_found)]
    pub found: Option<FoundMembers>,
}

/// The newest membership of an unverified volume, according to the inventories of all stores.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct FoundMembers {
    pub seq: MembershipSeq,
    pub members: BTreeSet<Nsid>,
    /// The members that their stores hold.
    pub held: BTreeSet<Nsid>,
    /// The size of the volume. An image may predate a growth, so it counts only if all members are held.
    pub size_blocks: u64,
}
