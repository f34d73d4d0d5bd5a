//! Starts an instant restore: creates a volume whose storage servers fetch the backup.

use super::Plan;
use crate::format::BackupAddress;
use crate::jobs::{JobError, Observer};
use control_api::client::MetadClient;
use control_api::{Filter, StoreView};
use control_state::VolumeChange;
use shardmap::units::VolumeId;
use std::time::Duration;

/// The storage servers have 10 s to report that they can read the backup.
const POLLS_MAX: u32 = 50;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Creates the volume with its labels.
pub async fn start_instant(
    client: &MetadClient,
    plan: &Plan,
    backup: &BackupAddress,
) -> Result<(), JobError> {
    let volume = plan.volume.clone();
    let id = client.restore_volume(volume, backup.to_string()).await?;
    if plan.labels.is_empty() {
        return Ok(());
    }
    let labels = VolumeChange::Label(plan.labels.clone());
    client.change_volume(id, labels).await.map_err(|reason| {
        JobError::Failed(format!(
            "volume {} is being restored, but its labels were not set: {reason}; set them with `ubsctl volume label`",
            plan.volume.name
        ))
    })
}

/// Waits until every storage server of the volume has opened the backup.
///
/// # Errors
/// Fails if a server reports that it cannot open the backup. The volume is kept, because the server retries.
pub async fn wait_for_servers(
    client: &MetadClient,
    plan: &Plan,
    observer: &impl Observer,
) -> Result<(), JobError> {
    let (id, name) = (plan.volume.id, &plan.volume.name);
    for _ in 0..POLLS_MAX {
        let filter = Filter {
            name: id.to_string(),
            ..Filter::default()
        };
        let volume = client.volumes(filter).await?.list.pop();
        let deleted = || JobError::NotFound(format!("volume {name} was deleted meanwhile"));
        let volume = volume.ok_or_else(deleted)?;
        if volume.restores_from.is_empty() {
            return Ok(());
        }
        let resilvers = client.resilvers(Filter::default()).await?;
        let stores = client.stores(Filter::default()).await?.list;
        if let Some((store, reason)) = stores.iter().find_map(|store| problem(store, id)) {
            return Err(JobError::Failed(format!(
                "volume {name} was created, but {} on {} reports: {reason}; the restore continues when that is fixed",
                store.id, store.server_name
            )));
        }
        let all = resilvers.running.iter().chain(&resilvers.history);
        if all.filter(|view| view.report.volume == id).count() >= volume.slices.len() {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    observer.warning(&format!(
        "not all storage servers have started to fetch the backup; see `ubsctl volume explain {name}`"
    ));
    Ok(())
}

fn problem(store: &StoreView, volume: VolumeId) -> Option<(&StoreView, &str)> {
    let mut problems = store.report.iter().flat_map(|report| &report.not_restored);
    let problem = problems.find(|problem| problem.volume == volume)?;
    Some((store, &problem.reason))
}
