//! Creates and deletes the temporary snapshot that `ubsctl volume export` reads, and deletes the snapshots that killed
//! exports left behind.
//!
//! Each export registers a temporary host in metad and names its snapshot after it. The heartbeats of that host show
//! whether the export is still running.

use crate::cluster::{Cluster, named};
use crate::signals::Signals;
use crate::temporary_host::{RunNames, RunState, TemporaryHost, run_state};
use backup::jobs::JobError;
use control_api::{Liveness, SnapshotView, VolumeView};
use control_state::RefusalCode;
use shardmap::units::VolumeId;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use uuid::Uuid;

/// How often to try if other processes keep starting snapshots of the volume first.
const CREATE_ATTEMPTS_MAX: u32 = 16;
/// How long the cleanup waits for a pending snapshot before it leaves it to the next export.
const PENDING_WAIT: Duration = Duration::from_secs(10);

pub(crate) struct TemporarySnapshot {
    volume: VolumeId,
    host: TemporaryHost,
    /// When the wait for the snapshot times out. The cleanup does not wait beyond it.
    deadline: Option<Instant>,
}

impl TemporarySnapshot {
    /// Registers the host. Call [`Self::delete`] afterwards, whether or not [`Self::create`] succeeds.
    pub(crate) async fn prepare(cluster: Cluster<'_>, volume: VolumeId) -> Result<Self, JobError> {
        let run = Uuid::new_v4();
        let host = TemporaryHost::register(cluster, run, run_names(volume).name(run)).await?;
        Ok(Self {
            volume,
            host,
            deadline: None,
        })
    }

    pub(crate) async fn create(
        &mut self,
        cluster: Cluster<'_>,
        signals: &mut Signals,
    ) -> Result<SnapshotView, JobError> {
        let (volume, name) = (self.volume, &self.host.name);
        signals
            .interruptible(self.host.until_online(cluster))
            .await?;
        for attempt in 1.. {
            signals
                .interruptible(until_none_pending(cluster, volume))
                .await?;
            match cluster
                .client
                .create_snapshot([volume].into(), name.clone())
                .await
            {
                Ok(()) => break,
                Err(e)
                    if e.refusal() == Some(RefusalCode::NotReady)
                        && attempt < CREATE_ATTEMPTS_MAX => {}
                Err(error) => return Err(error.into()),
            }
        }
        let complete = async || match cluster.snapshot(volume, name).await? {
            Some(snapshot) => Ok(Some(snapshot).filter(|snapshot| !snapshot.pending)),
            None => Err(JobError::Failed(format!(
                "the temporary snapshot {name} was deleted; run the export again"
            ))),
        };
        self.deadline = Some(Instant::now() + cluster.timeout);
        let wait = poll_snapshot(
            cluster,
            volume,
            "the temporary snapshot to complete",
            complete,
        );
        signals.interruptible(wait).await
    }

    /// Deletes the snapshot, if it exists, and removes the host.
    pub(crate) async fn delete(self, cluster: Cluster<'_>) -> Result<(), JobError> {
        let limit = Instant::now() + PENDING_WAIT;
        let deadline = self.deadline.map_or(limit, |deadline| deadline.min(limit));
        let deleted = delete(cluster, self.volume, &self.host.name, deadline).await;
        // A snapshot that remains is recognized by its name, so it does not need the host.
        let removed = self.host.remove().await;
        deleted.and(removed)
    }
}

fn run_names(volume: VolumeId) -> RunNames {
    RunNames::new("export", &volume.to_string())
}

/// Waits until the volume has no pending snapshot, because it can have only one.
async fn until_none_pending(cluster: Cluster<'_>, volume: VolumeId) -> Result<(), JobError> {
    let idle = async || {
        let volume = cluster.volume(volume).await?;
        Ok(volume.pending_snapshot.is_empty().then_some(()))
    };
    poll_snapshot(
        cluster,
        volume,
        "a pending snapshot of the volume to complete",
        idle,
    )
    .await
}

/// Calls `poll`, and adds to a timeout error why the snapshot cannot complete, if that is known.
async fn poll_snapshot<T>(
    cluster: Cluster<'_>,
    volume: VolumeId,
    what: &str,
    mut check: impl AsyncFnMut() -> Result<Option<T>, JobError>,
) -> Result<T, JobError> {
    let mut cause = None;
    let check = async || {
        let ended = check().await.transpose();
        if ended.is_none() {
            cause = why_pending(&cluster.volume(volume).await?);
        }
        Ok(ended)
    };
    let ended = cluster.poll(what, check).await;
    ended.map_err(|failure| match cause {
        Some(cause) => JobError::Failed(format!("{failure}. {cause}")),
        None => failure,
    })?
}

fn why_pending(volume: &VolumeView) -> Option<String> {
    let slices = volume.slices.iter();
    let offline: BTreeSet<String> = slices
        .filter(|slice| slice.in_sync && slice.liveness != Liveness::Online)
        .map(|slice| format!("{} on {}", slice.store.real_id(), slice.server_name))
        .collect();
    (volume.held_by.is_empty() && !offline.is_empty()).then(|| {
        format!(
            "A snapshot needs {} in-sync replicas online (min-in-sync), and these stores are offline: {}. \
             Start their servers, or see `ubsctl volume explain {}`",
            volume.min_in_sync,
            Vec::from_iter(offline).join(", "),
            volume.name
        )
    })
}

/// Deletes the snapshot. metad refuses to delete a pending snapshot, so this waits for its completion until `deadline`.
async fn delete(
    cluster: Cluster<'_>,
    volume: VolumeId,
    name: &str,
    deadline: Instant,
) -> Result<(), JobError> {
    let settled = async || match cluster.snapshot(volume, name).await? {
        Some(found) if found.pending && Instant::now() < deadline => Ok(None),
        found => Ok(Some(found)),
    };
    let Some(snapshot) = cluster.poll("the snapshot to complete", settled).await? else {
        return Ok(());
    };
    if snapshot.pending {
        return Err(JobError::Failed(format!("{name} is still pending")));
    }
    match cluster
        .client
        .delete_snapshot(volume, snapshot.generation)
        .await
    {
        Err(error) if error.refusal() != Some(RefusalCode::NotFound) => Err(error.into()),
        _ => Ok(()),
    }
}

/// Deletes the completed snapshots and the hosts of dead exports of this volume.
pub(crate) async fn remove_leftovers(
    cluster: Cluster<'_>,
    volume: &VolumeView,
) -> Result<(), JobError> {
    let names = run_names(volume.id);
    let snapshots = cluster
        .client
        .snapshots(named(&volume.id.to_string()))
        .await?;
    for snapshot in snapshots
        .list
        .iter()
        .filter(|s| !s.pending && names.contains(&s.name))
    {
        if run_state(cluster, &snapshot.name).await? != RunState::Running {
            cluster.observer.notice(&format!(
                "deleting snapshot {}@{}, left by an export that did not finish",
                volume.name, snapshot.name
            ));
            delete(cluster, volume.id, &snapshot.name, Instant::now()).await?;
        }
    }
    names.remove_dead_hosts(cluster).await
}
