//! The cluster that a transfer works on: lookups in metad, and waits with a timeout.

use crate::observer::Observer;
use backup::jobs::JobError;
use control_api::client::MetadClient;
use control_api::{Filter, SnapshotView, VolumeView};
use shardmap::units::VolumeId;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug)]
pub struct Cluster<'a> {
    pub client: &'a MetadClient,
    /// The limit for each single wait.
    pub timeout: Duration,
    pub observer: &'static dyn Observer,
}

impl Cluster<'_> {
    pub(crate) async fn volume(self, id: VolumeId) -> Result<VolumeView, JobError> {
        let id = id.to_string();
        let found = self.client.volumes(named(&id)).await?.list;
        found
            .into_iter()
            .next()
            .ok_or_else(|| not_found("volume", &id))
    }

    pub async fn snapshot(
        self,
        volume: VolumeId,
        name: &str,
    ) -> Result<Option<SnapshotView>, JobError> {
        let filter = named(&format!("{volume}@{name}"));
        Ok(self.client.snapshots(filter).await?.list.into_iter().next())
    }

    /// Fails if the snapshot was deleted during the export. The stores reclaim the blocks of a deleted snapshot, so data
    /// read from one cannot be trusted.
    pub(crate) async fn check_still_exists(self, read: &SnapshotView) -> Result<(), JobError> {
        match self.snapshot(read.volume, &read.name).await? {
            Some(found) if found.generation == read.generation => Ok(()),
            _ => Err(JobError::Failed(format!(
                "snapshot {}@{} was deleted during the export; run the export again",
                read.volume_name, read.name
            ))),
        }
    }

    /// Fails if `work` takes longer than the timeout. `what` completes "waiting for".
    pub async fn with_timeout<T, E: Into<JobError>>(
        self,
        what: &str,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, JobError> {
        match tokio::time::timeout(self.timeout, work).await {
            Ok(result) => result.map_err(Into::into),
            Err(_) => Err(JobError::Failed(format!(
                "timed out after {} s waiting for {what}; see `ubsctl status`, or raise --timeout",
                self.timeout.as_secs()
            ))),
        }
    }

    /// Calls `check` until it returns a value, for at most the timeout.
    pub async fn poll<T>(
        self,
        what: &str,
        mut check: impl AsyncFnMut() -> Result<Option<T>, JobError>,
    ) -> Result<T, JobError> {
        let repeat = async {
            loop {
                if let Some(value) = check().await? {
                    return Ok::<_, JobError>(value);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        self.with_timeout(what, repeat).await
    }
}

/// Returns a filter that selects the objects with this name, or all if it is empty, without waiting for a change.
pub fn named(name: &str) -> Filter {
    Filter {
        name: name.to_owned(),
        version: 0,
    }
}

/// Builds the error for an unknown object. `kind` is a noun of `ubsctl`, such as `volume`.
pub fn not_found(kind: &str, name: &str) -> JobError {
    JobError::NotFound(format!("there is no {kind} {name}; see `ubsctl {kind} ls`"))
}

/// Returns `VOLUME@NAME`.
pub fn full_name(s: &SnapshotView) -> String {
    format!("{}@{}", s.volume_name, s.name)
}

/// Fails if the snapshot is pending.
pub fn check_complete(snapshot: &SnapshotView) -> Result<(), JobError> {
    if snapshot.pending {
        return Err(JobError::Failed(format!(
            "{} is pending and may still change; wait until `ubsctl snapshot show` reports it as complete",
            full_name(snapshot)
        )));
    }
    Ok(())
}
