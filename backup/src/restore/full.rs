//! Performs a full restore: writes all data of a backup to a new volume. It monitors the free space of the stores, and
//! stops if the remaining data no longer fits.

use super::space::{self, ByStore, Footprint};
use super::{Plan, Progress, VolumeWriter};
use crate::format::{BackupError, BackupReader, Blocks};
use crate::jobs::{JobError, Observer};
use bucket::Bucket;
use control_api::Filter;
use control_api::client::{MetadClient, MetadError};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use shardmap::units::{ReplicaId, VolumeId};
use std::cell::RefCell;
use std::time::Duration;

/// The maximum number of concurrent writes to the volume.
const WRITES_MAX: usize = 16;
const SPACE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Writes all data of the backup durably, and returns its size in bytes. `plan` must be for [`super::Mode::Full`].
///
/// # Errors
/// After any error the volume is incomplete, and the caller must delete it.
pub async fn fill(
    client: &MetadClient,
    reader: &BackupReader<'_, impl Bucket>,
    plan: &Plan,
    writer: &VolumeWriter,
    observer: &impl Observer,
    mut on_progress: impl FnMut(Progress),
) -> Result<u64, JobError> {
    let footprint = plan.footprint.clone();
    let remaining = RefCell::new(footprint.expect("the plan is for a full restore"));
    let mut progress = Progress::default();
    let write_batch = async |batch: Result<Vec<Blocks>, BackupError>| {
        let batch = batch?;
        for blocks in &batch {
            remaining.borrow_mut().remove(blocks.extent);
        }
        let runs = stream::iter(batch.iter().flat_map(Blocks::runs)).map(Ok);
        runs.try_for_each_concurrent(WRITES_MAX, |(range, data)| writer.write(range, data))
            .await?;
        progress.advance(&batch);
        on_progress(progress);
        Ok::<_, JobError>(())
    };
    tokio::select! {
        biased;
        written = reader.read_all(write_batch) => written?,
        shortage = watch_space(client, plan.volume.id, &remaining, observer) => {
            return Err(JobError::Unsafe(format!(
                "the restore of {} was stopped, because the rest of the data no longer fits: {shortage}; {}",
                plan.volume.name,
                space::REMEDY
            )));
        }
    }
    writer.flush().await?;
    Ok(progress.data_bytes)
}

/// Returns as soon as the remaining data would take a store's reserve, because other writers have used the space.
async fn watch_space(
    client: &MetadClient,
    volume: VolumeId,
    remaining: &RefCell<Footprint>,
    observer: &impl Observer,
) -> String {
    let mut has_warned = false;
    loop {
        tokio::time::sleep(SPACE_POLL_INTERVAL).await;
        match find_shortage(client, volume, remaining).await {
            Ok(Some(shortage)) => return shortage,
            Err(reason) if !has_warned => {
                has_warned = true;
                observer.warning(&format!(
                    "cannot check the free space of the stores: {reason}"
                ));
            }
            Ok(None) | Err(_) => {}
        }
    }
}

async fn find_shortage(
    client: &MetadClient,
    volume: VolumeId,
    remaining: &RefCell<Footprint>,
) -> Result<Option<String>, MetadError> {
    let filter = Filter {
        name: volume.to_string(),
        ..Filter::default()
    };
    // If the volume was deleted, the next write fails.
    let Some(volume) = client.volumes(filter).await?.list.pop() else {
        return Ok(None);
    };
    let stores = client.stores(Filter::default()).await?.list;
    let needs = remaining
        .borrow()
        .by_store(|shard| volume.map.stores_of(shard).map(ReplicaId::real_id));
    Ok(space::shortage(&needs, &ByStore::new(), &stores))
}
