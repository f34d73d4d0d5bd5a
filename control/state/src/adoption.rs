//! The commands with which metad adopts or deletes the slices that it has no record of (ADR 0065).

use crate::model::{Approval, Domain, Origin};
use crate::s3_replica::S3Backup;
use serde::{Deserialize, Serialize};
use shardmap::generations::VolumeGenerations;
use shardmap::level::Since;
use shardmap::map::VolumeMap;
use shardmap::unfinished::Unfinished;
use shardmap::units::{Epoch, MembershipSeq, Nsid, StoreId, VolumeId};
use std::collections::BTreeSet;
use ubs_capnp::Wire;

/// The change that `Command::Recovery` makes. The operator sends the first two, and only the leader proposes the
/// others. Append new variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub enum RecoveryChange {
    /// Adopt a volume's leftover slices. The leader replaces this with [`Self::Adopt`].
    AdoptLeftovers {
        volume: VolumeId,
        accept_stale: bool,
    },
    /// Delete a volume's leftover slices, on one store or on all. The leader replaces this with [`Self::Discard`].
    DeleteLeftovers {
        volume: VolumeId,
        store: Option<StoreId>,
    },
    /// The inventories require no change to the records of these volumes, so their verification may begin.
    KeepRecords(Vec<Approval>),
    Adopt(Box<Adoption>),
    /// Never assign the NSIDs up to this one.
    SkipNsids(Nsid),
    /// Have the stores remove these leftover slices.
    Discard {
        volume: VolumeId,
        slices: Vec<LeftoverSlice>,
    },
    /// Replace a new slice that has the NSID of a leftover, as can happen after a second restore from one backup.
    ReplaceSlice(Nsid),
}

/// A volume as the stores have it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct Adoption {
    pub volume: VolumeId,
    /// The version that the record must still have, or 0 if there must be no record.
    pub recorded_seq: MembershipSeq,
    /// The epoch that the record must still have, or the epoch of a new record.
    pub epoch: Epoch,
    pub seq: MembershipSeq,
    pub map: VolumeMap,
    /// One for each occupied replica slot, in slot order.
    pub slices: Vec<AdoptedSlice>,
    #[wire(flat(generation = parent_generation, volume = parent))]
    pub clone_of: Option<Origin>,
    /// A missing replica may have had newer data, so the out-of-sync replicas are divergent (rule T17).
    pub may_be_stale: bool,
    #[serde(with = "Since::<15>")]
    pub backups: AdoptedBackups,
    /// An existing record keeps its own values of this field and the following ones.
    pub generations: VolumeGenerations,
    pub open_access: bool,
    pub unfinished: Unfinished,
    pub domain: Domain,
}

/// The backups that the newly recorded slices of an adoption read from (rule T27).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct AdoptedBackups {
    /// The newest backup of the S3 slices.
    #[wire(flag = has_s3)]
    pub s3: Option<S3Backup>,
    /// The address of the backup that the slices in `restoring` are still fetching.
    pub instant_restore: String,
    pub restoring: BTreeSet<Nsid>,
}

impl Adoption {
    /// Returns the name that a volume without a record gets, because the stores do not know its old one.
    pub fn name_of(volume: VolumeId) -> String {
        format!("recovered-{volume}")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct AdoptedSlice {
    pub nsid: Nsid,
    /// The volume size that the slice covers, or 0 if its store must create it.
    pub size_blocks: u64,
    pub in_sync: bool,
}

/// A slice that a store holds and no volume uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct LeftoverSlice {
    pub store: StoreId,
    pub nsid: Nsid,
}
