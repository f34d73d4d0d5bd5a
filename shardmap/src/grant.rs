//! Defines the *grant*, metad's reply to an attach, which has everything that a client needs to serve the volume. Also
//! defines the messages that change the volume's membership (its set of in-sync stores). These are control-plane types
//! that the data path uses unchanged.

use crate::device::{SectorSize, Via};
use crate::generations::{Rollback, VolumeGenerations};
use crate::level::Since;
use crate::map::VolumeMap;
use crate::replica_set::ReplicaSet;
use crate::unfinished::Unfinished;
use crate::units::{
    Epoch, Generation, Lba, MembershipSeq, Nsid, OpenId, ReplicaId, ServerId, VolumeId,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// The network address and role of one slice of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SliceAddress {
    pub store: ReplicaId,
    /// The slice's replica slot.
    pub position: u16,
    pub nsid: Nsid,
    pub server: ServerId,
    pub address: SocketAddr,
    pub subsystem_nqn: String,
    /// The volume is moving off this store. The store is removed once other stores have all of its data.
    #[serde(with = "Since::<12>")]
    pub leaving: bool,
    /// The store is still being filled, but no replica is missing: it will replace another store or add a replica.
    #[serde(with = "Since::<12>")]
    pub joining: bool,
    /// The replica set that the slot belongs to.
    #[serde(with = "Since::<12>")]
    #[serde(rename = "layer")]
    pub replica_set: ReplicaSet,
    /// The desired number of replicas of each shard. Zero means the number in the volume's shape.
    #[serde(with = "Since::<12>")]
    pub replicas: u8,
    /// IO of the volume is held while it has fewer in-sync replicas than this. Zero means the value in the grant.
    #[serde(with = "Since::<12>")]
    pub min_in_sync: u8,
    /// See [`VolumeMap::strides_apart`].
    #[serde(with = "Since::<15>")]
    pub strides_apart: bool,
}

/// Everything that is needed to serve a volume without contacting metad. metad sends it with an attachment, either to a
/// clientd or to a storaged that performs an offline resilver or a rollback.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachGrant {
    pub volume: VolumeId,
    /// The volume's name, for logs.
    pub name: String,
    pub map: VolumeMap,
    /// The epoch that metad assigned to this attachment.
    pub epoch: Epoch,
    /// Version of the membership.
    pub seq: MembershipSeq,
    pub isr: BTreeSet<ReplicaId>,
    /// The membership is known to be current. If false, the owner must first verify it with the stores.
    pub verified: bool,
    /// The first epoch of the period in which no other owner has had the volume attached.
    pub held_since: Epoch,
    pub generations: VolumeGenerations,
    /// IO is held while a shard has fewer in-sync replicas than this.
    pub min_in_sync: u8,
    /// The addresses of the slices, by position.
    pub slices: Vec<SliceAddress>,
    /// Set for a read-only view: the snapshot to read from the volume that owns these slices.
    pub view: Option<Generation>,
    /// For a storaged: the rollback to perform under this epoch. The storaged must rely on this field, because its
    /// desired state may be older and may name a rollback that has already finished.
    pub rollback: Option<Rollback>,
    /// The last open ID that each store reported to metad. The owner passes it to the store, so that a store that was
    /// reverted to an older image can detect it.
    #[serde(with = "Since::<12>")]
    #[serde(rename = "lives")]
    pub open_ids: BTreeMap<ReplicaId, OpenId>,
    /// Stores that the operator has declared lost. An unverified membership can be verified without their response.
    #[serde(with = "Since::<12>")]
    #[serde(rename = "given_up")]
    pub declared_lost: BTreeSet<ReplicaId>,
    #[serde(with = "Since::<13>")]
    pub via: Via,
    #[serde(with = "Since::<13>")]
    pub sector_size: SectorSize,
    /// What the previous holder reported in a switchover. Only the first grant after that switchover carries it.
    #[serde(with = "Since::<14>")]
    pub equal: Option<Equal>,
    /// The volume is a clone or a view, so its file system has the UUID of another one.
    #[serde(with = "Since::<15>")]
    pub is_copy: bool,
    /// The ticket that the owner shows to the storageds, or empty. metad adds it after the commit and never stores it.
    #[serde(skip)]
    pub ticket: Vec<u8>,
}

/// A holder's report that it has left the in-sync stores identical and durable (rule E5). It is outdated as soon as
/// metad has granted another epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Equal {
    /// The version of the membership. Zero if the stores may differ, so that the report only passes on their open IDs.
    pub seq: MembershipSeq,
    /// The last open ID that the holder saw on each in-sync store. The next holder presents it to that store.
    pub open_ids: BTreeMap<ReplicaId, OpenId>,
    pub resume_point: Option<ResumePoint>,
}

impl Equal {
    /// Returns the part of the report that stays true after another grant.
    #[must_use]
    pub fn only_open_ids(&self) -> Self {
        Self {
            open_ids: self.open_ids.clone(),
            ..Self::default()
        }
    }
}

/// How far the target of an interrupted resilver equals the in-sync stores (rule S11).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResumePoint {
    pub store: ReplicaId,
    /// The target was not flushed, so the point is valid only while it has this open ID.
    pub open_id: OpenId,
    /// Whether its slice was incomplete.
    pub incomplete: bool,
    /// The snapshots up to this one are correct on the target. Zero if there is none.
    pub after: Generation,
    /// The snapshot that was being copied, or `None` for the head.
    pub snapshot: Option<Generation>,
    /// All blocks before this one are correct in that generation.
    pub next: Lba,
}

/// metad's response to a request to change the in-sync set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IsrResponse {
    /// The in-sync set is now as requested. Carries its version.
    Set(MembershipSeq),
    /// The volume is attached under a newer epoch, so the requester must stop.
    Fenced { epoch: Epoch },
    /// The in-sync set had already changed.
    Stale {
        /// The current version.
        seq: MembershipSeq,
        isr: BTreeSet<ReplicaId>,
    },
}

/// A request from a volume's owner to change the membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MembershipRequest {
    pub volume: VolumeId,
    /// An ID that the requester chose for this request.
    pub request: u64,
    /// The epoch under which the requester has the volume attached.
    pub epoch: Epoch,
    pub seq: MembershipSeq,
    pub new_isr: BTreeSet<ReplicaId>,
    /// Set if `new_isr` was read from the stores instead of being a requested change. Holds the rest of what they
    /// reported.
    pub found: Option<StoreFindings>,
}

/// State read from the stores of a volume, which a metad restored from a backup may lack.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreFindings {
    /// The newest version of the membership.
    pub seq: MembershipSeq,
    pub generations: VolumeGenerations,
    /// The size of the smallest in-sync slice, in blocks, if it exceeds the recorded size of the volume; otherwise 0.
    #[serde(with = "Since::<13>")]
    pub size_blocks: u64,
    /// The operation that the stamps of the in-sync slices record as unfinished.
    #[serde(with = "Since::<14>")]
    pub unfinished: Unfinished,
}
