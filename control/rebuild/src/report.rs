//! The report of a rebuild: which volumes are recovered, which are left out and why, and whether that is acceptable.

use control_state::{Adoption, Domain, Origin};
use shardmap::units::{Generation, ShardIndex, VolumeId, format_bytes};
use std::collections::BTreeSet;
use std::fmt;
use uuid::Uuid;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    pub cluster: Uuid,
    /// The number of inventories.
    pub servers: usize,
    pub stores: usize,
    /// Servers that belonged to the cluster and have no inventory.
    pub missing_servers: BTreeSet<Uuid>,
    /// False if no inventory lists the servers of the cluster, so that `missing_servers` proves nothing.
    pub has_server_list: bool,
    /// The stores that were excluded from the inventories, each with its server.
    pub excluded_stores: Vec<String>,
    pub recovered: Vec<Recovered>,
    pub left_out: Vec<LeftOut>,
}

/// A volume that is in the new state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    pub volume: VolumeId,
    pub size_bytes: u64,
    pub replicas: u8,
    pub domain: Domain,
    pub in_sync_slices: usize,
    /// Slices that will be resilvered, or removed if the volume has enough other replicas.
    pub stale_slices: usize,
    /// Slices that the new state does not record. They stay on their stores.
    pub unused_slices: usize,
    pub snapshots: usize,
    pub clone_of: Option<Origin>,
    pub had_s3_replica: bool,
    /// The bucket of its S3 replica, if that is recovered.
    pub s3_bucket: Option<String>,
    /// The slots that are recorded as in sync although they missed the last stamp or attach, because a shard has no
    /// other replica.
    pub lagging_slots: BTreeSet<u16>,
    /// Why the data may be stale. The operator has accepted that.
    pub doubt: Option<Doubt>,
    /// The operation that did not finish, and the remedy.
    pub unfinished: Option<(&'static str, String)>,
}

/// A volume that is not in the new state. Its slices stay on their stores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeftOut {
    pub volume: VolumeId,
    pub slices: usize,
    pub obstacle: Obstacle,
}

/// The reason why a slice that is not in the inventories may have newer data than those that are.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Doubt {
    #[error(
        "the in-sync replicas in slots {0:?} are missing or outdated, and may have had newer data"
    )]
    MissingMembers(BTreeSet<u16>),
    #[error("an out-of-sync replica has later snapshots than the in-sync replicas")]
    NewerSnapshots,
    #[error(
        "the replicas that were found were never attached, and a missing one may have the data"
    )]
    NeverStamped,
    #[error("an in-sync replica was reverted to an old image, and may have had newer data")]
    Reverted,
}

/// The reason why a volume is left out, with the remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error(
        "{0}; add the missing inventories, or use --accept-stale if those disks are permanently lost"
    )]
    MayBeStale(Doubt),
    #[error(
        "no in-sync replica of {0} was found; add the missing inventories, restore the volume from a backup, or \
         ignore it if it was being created or deleted"
    )]
    MissingShard(ShardIndex),
    #[error(
        "only the S3 replica of {0} is in sync, and its server has no record of its backup; add the inventory of a full \
         replica, or restore the volume from its newest backup"
    )]
    OnlyS3Replica(ShardIndex),
    #[error(
        "an instant restore has not fetched all of {0}, and its server has no record of its backup; restore the backup again"
    )]
    UnfinishedRestore(ShardIndex),
    #[error("it is a clone, and the replicas of its parent that it reads from are not recovered")]
    ParentLeftOut,
    #[error(
        "it is a clone of {0} of its parent, which is deleted or incomplete on an in-sync replica"
    )]
    ParentSnapshotMissing(Generation),
    #[error(
        "one of its slices has the NSID of another slice; copy its data with `ubs-rescue export`"
    )]
    DuplicateNsid,
    #[error(
        "its slices have contradicting {0}; create the inventories again while all servers are stopped"
    )]
    Contradiction(&'static str),
    /// metad cannot record the volume, for this reason.
    #[error("{0}; copy its data with `ubs-rescue export`")]
    Refused(String),
}

/// The reason why the result of a rebuild must not be installed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    #[error(
        "some servers or stores are not in the inventories, and volumes that exist only there would be missed; add \
         their inventories, or use --partial if they are permanently lost"
    )]
    MissingInventories,
    #[error(
        "no inventory lists the servers of the cluster, so a missing server cannot be detected; check that every \
         server has an inventory, and then use --partial"
    )]
    NoServerList,
    #[error(
        "some volumes would be left out; follow the remedies in the report, or use --partial to continue without them"
    )]
    VolumesLeftOut,
    #[error("all volumes would be left out; follow the remedies in the report")]
    NothingRecovered,
}

impl Report {
    /// Refuses a result that lacks something, unless the operator has asked for a `partial` one.
    pub(crate) fn check(&self, partial: bool) -> Result<(), Refused> {
        let has_gaps = !self.missing_servers.is_empty() || !self.excluded_stores.is_empty();
        if has_gaps && !partial {
            Err(Refused::MissingInventories)
        } else if !self.has_server_list && !partial {
            Err(Refused::NoServerList)
        } else if self.left_out.is_empty() {
            Ok(())
        } else if self.recovered.is_empty() {
            Err(Refused::NothingRecovered)
        } else if partial {
            Ok(())
        } else {
            Err(Refused::VolumesLeftOut)
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "cluster {} (servers: {}, stores: {})",
            self.cluster, self.servers, self.stores
        )?;
        if !self.has_server_list {
            writeln!(
                f,
                "WARNING: no inventory lists the servers of the cluster, so servers may be missing"
            )?;
        }
        for server in &self.missing_servers {
            writeln!(
                f,
                "missing: server {server} belonged to the cluster and has no inventory"
            )?;
        }
        for store in &self.excluded_stores {
            writeln!(f, "missing: store {store} was excluded from its inventory")?;
        }
        writeln!(f, "\nvolumes recovered: {}", self.recovered.len())?;
        self.recovered.iter().try_for_each(|volume| volume.fmt(f))?;
        writeln!(f, "\nvolumes left out: {}", self.left_out.len())?;
        for LeftOut {
            volume,
            slices,
            obstacle,
        } in &self.left_out
        {
            writeln!(
                f,
                "  {volume} (slices that stay on the stores: {slices})\n    {obstacle}"
            )?;
        }
        Ok(())
    }
}

impl fmt::Display for Recovered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "  {}: {}, replicas: {} (domain {}), snapshots: {}, slices in sync: {}, stale: {}",
            Adoption::name_of(self.volume),
            format_bytes(self.size_bytes),
            self.replicas,
            self.domain,
            self.snapshots,
            self.in_sync_slices,
            self.stale_slices
        )?;
        if let Some(Origin { volume, generation }) = self.clone_of {
            writeln!(
                f,
                "    clone of {}@restored-{}",
                Adoption::name_of(volume),
                generation.0
            )?;
        }
        if let Some((operation, remedy)) = &self.unfinished {
            writeln!(
                f,
                "    WARNING: its {operation} did not finish, so it cannot be attached; {remedy}"
            )?;
        }
        if let Some(doubt) = &self.doubt {
            writeln!(f, "    WARNING: its data may be stale: {doubt}")?;
        }
        if !self.lagging_slots.is_empty() {
            writeln!(
                f,
                "    WARNING: the replicas in slots {:?} missed the last attachment or change of the in-sync set, and \
                 are used because some shards have no other; their data is stale if those disks are old images",
                self.lagging_slots
            )?;
        }
        if let Some(bucket) = &self.s3_bucket {
            writeln!(
                f,
                "    S3 replica in bucket {bucket}; it keeps all backups until you run `ubsctl backup schedule`"
            )?;
        } else if self.had_s3_replica {
            writeln!(
                f,
                "    WARNING: its S3 replica is not recovered; add one with `ubsctl volume set --s3-replica`"
            )?;
        }
        if self.unused_slices > 0 {
            writeln!(
                f,
                "    slices that are not used and stay on the stores: {}",
                self.unused_slices
            )?;
        }
        Ok(())
    }
}
