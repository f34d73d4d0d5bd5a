//! Writes a volume or a snapshot as a raw disk image.

use crate::cluster::{Cluster, check_complete};
use crate::destination::{self, Destination, Opened, Piece, receive, send};
use crate::file_io::{QUEUE_LENGTH, REQUEST_BLOCKS_MAX, in_thread};
use crate::observer::Progress;
use crate::read_access;
use crate::signals::Signals;
use crate::temporary_snapshot::{self, TemporarySnapshot};
use backup::format::UnreadablePolicy;
use backup::jobs::JobError;
use backup::snapshot_reader::{READS_MAX, SnapshotReader, runs};
use control_api::{SnapshotView, VolumeView};
use futures::stream::{StreamExt as _, TryStreamExt as _, iter};
use shardmap::device::SectorSize;
use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, Generation, Lba};
use std::path::Path;
use std::pin::pin;
use tokio::sync::mpsc;

/// What an export has copied.
#[derive(Debug)]
pub struct Copied {
    pub sector_size: SectorSize,
    pub size_bytes: u64,
    pub data_bytes: u64,
}

#[derive(Debug)]
pub struct Exported {
    pub copied: Copied,
    /// Whether the image went to standard output, which must then receive nothing else.
    pub is_stdout: bool,
}

/// Exports a snapshot of the volume, or else its current content. `to` is a new or empty file, a block device, a pipe,
/// or `-` for standard output.
pub async fn run(
    cluster: Cluster<'_>,
    volume: &VolumeView,
    snapshot: Option<&SnapshotView>,
    to: &Path,
    overwrite_device: bool,
    unreadable: &UnreadablePolicy,
) -> Result<Exported, JobError> {
    match snapshot {
        Some(snapshot) => check_complete(snapshot)?,
        None => check_exportable(volume)?,
    }
    remove_leftovers(cluster, volume).await;
    let Opened {
        destination,
        partial,
        is_stdout,
    } = destination::open(
        to,
        snapshot.map_or(volume.map.size_bytes(), |s| s.bytes(volume)),
        overwrite_device,
        cluster.observer,
    )?;
    let mut signals = Signals::catch()?;
    let copied = match snapshot {
        Some(snapshot) => copy(cluster, &mut signals, snapshot, destination, unreadable).await?,
        None => copy_current(cluster, &mut signals, volume, destination, unreadable).await?,
    };
    if let Some(partial) = partial {
        partial.commit()?;
    }
    if !volume.pending_snapshot.is_empty() {
        // A leftover that was pending at the start may be complete now.
        let cleanup = async {
            remove_leftovers(cluster, volume).await;
            Ok(())
        };
        if let Err(reason) = signals.clean_up(cleanup).await {
            cluster.observer.notice(&format!(
                "the export is complete, but its cleanup was {reason}"
            ));
        }
    }
    Ok(Exported { copied, is_stdout })
}

async fn remove_leftovers(cluster: Cluster<'_>, volume: &VolumeView) {
    if let Err(reason) = temporary_snapshot::remove_leftovers(cluster, volume).await {
        cluster.observer.notice(&format!(
            "cannot clean up after an earlier export: {reason}"
        ));
    }
}

fn check_exportable(volume: &VolumeView) -> Result<(), JobError> {
    let name = &volume.name;
    if volume.is_deleted() {
        return Err(JobError::NotFound(format!(
            "volume {name} is deleted; if it is in the trash, run `ubsctl volume restore {name}` first"
        )));
    }
    if volume.open_access {
        return Err(JobError::Usage(format!(
            "volume {name} is an open-access volume and cannot have a snapshot; connect to it with \
             `nvme connect`, and copy the device"
        )));
    }
    Ok(())
}

/// Copies the current content of a volume through a temporary snapshot.
async fn copy_current(
    cluster: Cluster<'_>,
    signals: &mut Signals,
    volume: &VolumeView,
    destination: Destination,
    unreadable: &UnreadablePolicy,
) -> Result<Copied, JobError> {
    let mut temporary = TemporarySnapshot::prepare(cluster, volume.id).await?;
    let copied = match temporary.create(cluster, signals).await {
        Ok(snapshot) => copy(cluster, signals, &snapshot, destination, unreadable).await,
        Err(failure) => Err(failure),
    };
    if let Err(reason) = signals.clean_up(temporary.delete(cluster)).await {
        cluster.observer.notice(&format!(
            "cannot delete the temporary snapshot: {reason}; the next export of {} deletes it",
            volume.name
        ));
    }
    copied
}

async fn copy(
    cluster: Cluster<'_>,
    signals: &mut Signals,
    snapshot: &SnapshotView,
    destination: Destination,
    unreadable: &UnreadablePolicy,
) -> Result<Copied, JobError> {
    // Fetched after the snapshot was taken, because the volume may have grown or moved.
    let volume = cluster.volume(snapshot.volume).await?;
    let size_bytes = snapshot.bytes(&volume);
    let bar = cluster.observer.begin(volume.name.clone(), size_bytes);
    let work = async {
        read_access::check(cluster, &volume, snapshot.generation).await?;
        let reader =
            SnapshotReader::open(cluster.client, cluster.timeout, &volume, snapshot).await?;
        let (queue, pieces) = mpsc::channel(QUEUE_LENGTH);
        let read = async {
            let data_bytes = read(cluster, &reader, unreadable, size_bytes, &queue, &*bar).await?;
            cluster.check_still_exists(snapshot).await?;
            send(&queue, size_bytes, Vec::new()).await;
            Ok(data_bytes)
        };
        let write = in_thread(move || destination.write(size_bytes, receive(pieces, size_bytes)));
        let (data_bytes, ()) = tokio::try_join!(read, write)?;
        Ok(Copied {
            sector_size: snapshot.sector_size,
            size_bytes,
            data_bytes,
        })
    };
    let copied = signals.interruptible(work).await;
    bar.finish();
    copied
}

/// Sends every allocated block of the snapshot to the queue, and returns their size in bytes.
async fn read(
    cluster: Cluster<'_>,
    reader: &SnapshotReader,
    unreadable: &UnreadablePolicy,
    size_bytes: u64,
    queue: &mpsc::Sender<Piece>,
    bar: &dyn Progress,
) -> Result<u64, JobError> {
    const WHAT: &str = "a read from the storage servers";
    let mut windows = pin!(reader.changed_blocks(Generation(0), Lba(0)));
    let mut data_bytes = 0;
    while let Some(allocated) = cluster.with_timeout(WHAT, windows.try_next()).await? {
        let ranges = runs(&allocated.blocks)
            .into_iter()
            .filter_map(|(start, blocks)| BlockRange::new(start, Blocks(blocks)))
            .flat_map(|range| range.split_at_multiples(REQUEST_BLOCKS_MAX));
        let fetch = |range| async move {
            let read = async |part| cluster.with_timeout(WHAT, reader.read(part)).await;
            let bytes = unreadable.read(range, |_| true, read).await?;
            Ok::<_, JobError>((range, bytes))
        };
        let mut reads = pin!(iter(ranges).map(fetch).buffered(READS_MAX));
        while let Some((range, bytes)) = reads.try_next().await? {
            send(queue, range.offset_bytes(), bytes).await;
            data_bytes += range.len_bytes();
            bar.set_position(range.offset_bytes());
            bar.set_data_bytes(data_bytes);
        }
        // An empty piece makes the destination write the zeroes up to here, in step with the bar.
        let window_end = allocated.end.0 * u64::from(BLOCK_BYTES);
        if window_end < size_bytes {
            send(queue, window_end, Vec::new()).await;
            bar.set_position(window_end);
        }
    }
    Ok(data_bytes)
}
