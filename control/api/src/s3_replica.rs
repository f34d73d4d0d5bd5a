//! Defines what gateways report about the slices of S3 replicas, and how the leader shows a volume's S3 replica.

use crate::SnapshotView;
use serde::Serialize;
use shardmap::units::{Generation, Nsid, StoreId, VolumeId};
use ubs_capnp::Wire;

/// A slice of an S3 replica as its storaged sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Wire)]
pub struct S3SliceReport {
    pub volume: VolumeId,
    pub nsid: Nsid,
    /// The newest snapshot that the slice reads from the bucket, or 0 before its first offload.
    pub offloaded: Generation,
    /// The space that it uses on its store.
    pub local_bytes: u64,
    /// Whether anything was written or zeroed after the offloaded snapshot.
    pub changed: bool,
    /// A message for the operator: the problem, a semicolon, and the remedy. Empty if there is no problem.
    pub problem: String,
    pub problem_since_unix_ms: u64,
    /// An object of a backup that the slice reads from is lost or corrupt.
    pub damaged: bool,
    /// The gateway has not read its backup recently. Releases up to 0.3 report false.
    pub unproved: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub enum S3ReplicaState {
    /// The volume has no backup that the slices could start from.
    #[default]
    WaitingForBackup,
    /// Some shards have no gateway.
    Unplaced,
    /// Some slice is out of sync, and its gateway answers.
    Syncing,
    InSync,
    /// The gateway of some shards does not answer.
    Offline,
    /// The operator has removed it. Its slices stay until the full replicas are in sync.
    Removing,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub struct S3ReplicaView {
    /// The name of the bucket's configuration file.
    pub bucket: String,
    pub state: S3ReplicaState,
    /// The stores that hold its slices.
    pub gateways: Vec<StoreId>,
    /// The space that its slices use on those stores.
    pub local_bytes: u64,
    /// The space that is provisioned for them.
    pub reserved_bytes: u64,
    /// When the snapshot of the newest backup was taken, or 0 if there is none.
    pub backup_unix_ms: u64,
    /// The generation of that snapshot, or 0.
    pub generation: Generation,
    /// The oldest offloaded snapshot among its slices, or 0 if some slice has reported none.
    pub offloaded: Generation,
    /// True unless every slice is in sync and reports no change since its offloaded snapshot.
    pub changed: bool,
    /// The next backup should not wait for the schedule: there is none yet, or a gateway is short of space.
    pub wants_backup: bool,
    /// An object in the bucket is lost or corrupt, so the next backup must be a full one.
    pub damaged: bool,
    /// A message for the operator: the problem, a semicolon, and the remedy. Empty if there is no problem.
    pub problem: String,
    /// The volume's deleted snapshots that the stores still have, oldest first. They need backups too.
    pub retained: Vec<SnapshotView>,
    /// The online gateway of an in-sync slice has not read its backup recently.
    pub unproved: bool,
    /// Why a scheduler cannot use the bucket, or empty. The gateways may still be able to.
    pub bucket_failure: String,
    /// A check has found damage that no backup has repaired yet.
    pub awaits_full_backup: bool,
}

impl S3ReplicaView {
    /// Returns whether the next backup must upload all data again.
    pub fn needs_full_backup(&self) -> bool {
        // A gateway reports damage until it has offloaded to the backup that repairs it. That report must not cause
        // another full upload.
        let is_outdated = self.offloaded.0 > 0 && self.offloaded < self.generation;
        self.awaits_full_backup || self.damaged && !is_outdated
    }
}
