//! What metad grants with an attachment: words of the control plane that the data path takes as
//! they are.

use crate::device::{SectorSize, Via};
use crate::generations::{Rollback, VolumeGenerations};
use crate::layer::Layer;
use crate::level::Since;
use crate::map::VolumeMap;
use crate::units::{Epoch, Generation, Life, MembershipSeq, Nsid, ServerId, StoreId, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// Where the slice at a position is reached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SliceAddress {
    pub store: StoreId,
    /// Its seat.
    pub position: u16,
    pub nsid: Nsid,
    pub server: ServerId,
    pub address: SocketAddr,
    pub subsystem_nqn: String,
    /// The volume moves away from there: the store goes when others have all that it has.
    #[serde(with = "Since::<12>")]
    pub leaving: bool,
    /// The store has not all of it yet, and no copy is missing: it is to take the place of another one, or to be one more.
    #[serde(with = "Since::<12>")]
    pub joining: bool,
    /// Of its seat.
    #[serde(with = "Since::<12>")]
    pub layer: Layer,
    /// Replicas that shards of the volume should have; 0: as its shape has.
    #[serde(with = "Since::<12>")]
    pub replicas: u8,
    /// In-sync replicas below which IO of the volume is held; 0: as it was granted.
    #[serde(with = "Since::<12>")]
    pub min_in_sync: u8,
}

/// Everything that runs a volume without metad: what it grants with an attachment, to a clientd or
/// to a storaged that brings the volume up to date.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachGrant {
    pub volume: VolumeId,
    /// Its name, for logs.
    pub name: String,
    pub map: VolumeMap,
    /// Minted for this attachment.
    pub epoch: Epoch,
    /// Version of the membership.
    pub seq: MembershipSeq,
    pub isr: BTreeSet<StoreId>,
    /// The membership is sure; otherwise the stores must be asked first.
    pub verified: bool,
    /// The epoch since which nobody else has held the volume.
    pub held_since: Epoch,
    pub generations: VolumeGenerations,
    /// In-sync replicas of a shard below which IO is held.
    pub min_in_sync: u8,
    /// Where the slices are, by position.
    pub slices: Vec<SliceAddress>,
    /// It is a view: to be read is this snapshot of the volume whose slices these are, and nothing is
    /// written.
    pub view: Option<Generation>,
    /// To a storaged: the volume is to be rolled back under this epoch. What it was told that it is wanted for
    /// may be older, and the rollback over.
    pub rollback: Option<Rollback>,
    /// The last life that metad was told of each store, to be told to it.
    #[serde(with = "Since::<12>")]
    pub lives: BTreeMap<StoreId, Life>,
    /// Stores that will never answer, as people say: an unverified membership is sure without them.
    #[serde(with = "Since::<12>")]
    pub given_up: BTreeSet<StoreId>,
    #[serde(with = "Since::<13>")]
    pub via: Via,
    #[serde(with = "Since::<13>")]
    pub sector_size: SectorSize,
}

/// metad's answer to a change of the in-sync set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IsrAnswer {
    /// It is as asked now; its version.
    Set(MembershipSeq),
    /// Somebody newer has the volume: stop.
    Fenced { epoch: Epoch },
    /// It had changed already.
    Stale {
        /// Its version.
        seq: MembershipSeq,
        isr: BTreeSet<StoreId>,
    },
}

/// A change of membership that whoever has a volume wants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MembershipRequest {
    pub volume: VolumeId,
    /// The asker's name for the request.
    pub request: u64,
    /// The epoch it has the volume under.
    pub epoch: Epoch,
    pub seq: MembershipSeq,
    pub new_isr: BTreeSet<StoreId>,
    /// The set is not wanted but found, with this.
    pub found: Option<Found>,
}

/// What the stores of a volume know that a metad restored from a backup may not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    /// The newest version of the membership.
    pub seq: MembershipSeq,
    pub generations: VolumeGenerations,
    /// The size of the smallest in-sync slice, in blocks, if it exceeds the recorded size of the volume; otherwise 0.
    #[serde(with = "Since::<13>")]
    pub size_blocks: u64,
}
