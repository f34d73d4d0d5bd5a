//! What a store records about each of its slices. A running storaged reports this to a restored metad, and
//! `ubs-rescue inventory` writes it to a file for a rebuild.

use crate::limits::{BACKUP_BYTES_MAX, NSIDS_SKIPPED, VOLUME_BYTES_MAX, VOLUME_BYTES_MIN};
use crate::s3_replica::S3Backup;
use serde::{Deserialize, Serialize};
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::map::{Layout, SLOTS_MAX, Shape};
use shardmap::placement::{REPLICAS_MAX, STRIDE_MAX};
use shardmap::unfinished::Unfinished;
use shardmap::units::{BLOCK_BYTES, Epoch, Generation, MembershipSeq, Nsid, SHARD_BYTES_RANGE};
use std::collections::BTreeSet;
use ubs_capnp::Wire;
use uuid::Uuid;

/// One page of the slices on a running store that metad does not know, or whose volumes are unverified.
#[derive(Clone, Debug, Default, PartialEq, Eq, Wire)]
pub struct InventoryPage {
    pub store: Uuid,
    /// The lineage of the desired state that the slices were compared with.
    pub lineage: u64,
    /// Counts from 0. A slice stays on its page while the number of pages is the same.
    pub page: u16,
    pub pages: u16,
    pub slices: Vec<Slice>,
}

impl InventoryPage {
    /// The interval after which a storaged reads the next page. A holder from before the restore may still change a
    /// stamp.
    pub const REFRESH_MS: u64 = 2_000;

    /// The average number of slices on a page is at most this.
    const SLICES: usize = 1024;
    /// The same limit for all pages of one report together, which must fit into a message.
    const SLICES_PER_REPORT: usize = 8192;
    /// The maximum number of snapshots on all pages of one report. They take 2 MiB.
    const SNAPSHOTS_PER_REPORT: usize = 1 << 19;
    /// This suffices for the fullest store of a server with 128 stores.
    const PAGES_MAX: u16 = 256;
    /// Limits the leader's memory for one store. It allows for very uneven pages.
    const SLICES_PER_STORE_MAX: usize = 1 << 18;

    /// Returns the number of pages for this many slices, on one of the `stores` that share a report.
    pub fn count(slices: usize, stores: usize) -> u16 {
        let per_page = (Self::SLICES_PER_REPORT / stores.max(1)).clamp(1, Self::SLICES);
        let pages = slices.div_ceil(per_page).next_power_of_two();
        u16::try_from(pages)
            .unwrap_or(u16::MAX)
            .min(Self::PAGES_MAX)
    }

    /// Returns whether the inventory needs more pages, because this one has too many snapshots for one of the `stores`
    /// that share a report.
    pub fn must_be_split(&self, stores: usize) -> bool {
        let slices = self.slices.iter();
        let snapshots: usize = slices
            .map(|s| s.snapshots.len() + s.pending_snapshots.len())
            .sum();
        snapshots * stores > Self::SNAPSHOTS_PER_REPORT && self.pages < Self::PAGES_MAX
    }

    /// Returns whether a store can have produced this page.
    pub fn is_valid(&self) -> bool {
        self.page < self.pages
            && self.pages <= Self::PAGES_MAX
            && self.slices.len() * usize::from(self.pages) <= Self::SLICES_PER_STORE_MAX
            && self.slices.iter().all(|s| s.invalid_value().is_none())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
#[wire(name = inventory_slice)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Slice {
    pub nsid: Nsid,
    pub volume: Uuid,
    /// The size of the whole volume.
    pub size_blocks: u64,
    /// The shape of the slice's replica set.
    #[serde(with = "ShapeKeys")]
    pub shape: Shape,
    pub slot: u16,
    pub open_access: bool,
    /// For a clone, the slice on the same store and the snapshot that it reads from.
    #[wire(flat(nsid = parent_nsid, generation = parent_generation))]
    pub parent: Option<Parent>,
    /// An instant restore has not fetched all of the slice's data yet.
    pub restoring: bool,
    /// The slice belongs to an S3 replica.
    pub s3: bool,
    /// The backup of an S3 slice or an instant restore, if the server remembers it. Omitted otherwise, so that release
    /// 0.4 can read the inventory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[wire(flag = has_backup)]
    pub backup: Option<S3Backup>,
    /// The slice must be resilvered before it may be trusted.
    pub incomplete: bool,
    /// Its store was reverted, and metad has not decided on it. Omitted if false, so that release 0.4 can read the
    /// inventory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub held: bool,
    pub epoch: Epoch,
    pub stamp: Stamp,
    pub head: Generation,
    /// The complete snapshots.
    pub snapshots: BTreeSet<Generation>,
    pub pending_snapshots: BTreeSet<Generation>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Shape", rename_all = "camelCase", deny_unknown_fields)]
struct ShapeKeys {
    shard_blocks: u32,
    stride: u16,
    replicas: u8,
    #[serde(with = "LayoutNames")]
    layout: Layout,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Layout", rename_all = "lowercase")]
enum LayoutNames {
    Ring,
    Block,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Parent {
    pub nsid: Nsid,
    pub generation: Generation,
}

/// A slice's copy of its volume's membership. `seq` is 0 if the slice was never stamped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Wire)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Stamp {
    pub seq: MembershipSeq,
    /// The replica slots that were in sync.
    pub in_sync: BTreeSet<u16>,
    /// All occupied replica slots.
    pub members: BTreeSet<u16>,
    /// Omitted if there is none, so that release 0.3 can read the inventory.
    #[serde(default, skip_serializing_if = "Unfinished::is_nothing")]
    pub unfinished: Unfinished,
}

impl Slice {
    pub fn generations(&self) -> VolumeGenerations {
        let complete = self
            .snapshots
            .iter()
            .map(|g| (g.0, SnapshotState::Complete));
        let pending = self.pending_snapshots.iter();
        let pending = pending.map(|g| (g.0, SnapshotState::Pending));
        VolumeGenerations::of(self.head.0, complete.chain(pending))
    }

    /// Returns the name of a value that is out of range, if there is one.
    pub fn invalid_value(&self) -> Option<&'static str> {
        let Shape {
            shard_blocks,
            stride,
            replicas,
            layout,
        } = self.shape;
        let shard_bytes = u64::from(shard_blocks) * u64::from(BLOCK_BYTES);
        let has_shape = shard_bytes.is_power_of_two()
            && SHARD_BYTES_RANGE.contains(&shard_bytes)
            && (1..=REPLICAS_MAX).contains(&replicas)
            && (u16::from(replicas)..=STRIDE_MAX).contains(&stride)
            && (layout == Layout::Ring || stride.is_multiple_of(u16::from(replicas)));
        let size_bytes = self.size_blocks.saturating_mul(u64::from(BLOCK_BYTES));
        let mut slots = self.stamp.in_sync.union(&self.stamp.members);
        let mut snapshots = self.snapshots.union(&self.pending_snapshots);
        let checks = [
            (
                "NSID",
                (1..u32::MAX - 2 * NSIDS_SKIPPED).contains(&self.nsid.0),
            ),
            ("shape", has_shape),
            (
                "backup",
                self.backup
                    .iter()
                    .all(|it| (1..=BACKUP_BYTES_MAX).contains(&it.address.len())),
            ),
            (
                "size",
                (VOLUME_BYTES_MIN..=VOLUME_BYTES_MAX).contains(&size_bytes),
            ),
            ("slot", self.slot < SLOTS_MAX),
            ("stamp", slots.all(|slot| *slot < SLOTS_MAX)),
            ("parent", self.parent.is_none_or(|p| p.nsid < self.nsid)),
            ("head", (1..u32::MAX - 2).contains(&self.head.0)),
            (
                "snapshot",
                snapshots.all(|g| (1..self.head.0).contains(&g.0)),
            ),
        ];
        let invalid = checks.into_iter().find(|(_, is_valid)| !is_valid);
        invalid.map(|(what, _)| what)
    }
}
