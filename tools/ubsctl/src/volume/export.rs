//! `ubsctl volume export`: writes a volume or a snapshot as a raw disk image.

pub(crate) mod destination;
pub(crate) mod partial_file;
mod snapshot;

use super::transfer::{QUEUE_LENGTH, REQUEST_BLOCKS_MAX, Signals, in_thread, with_timeout};
use crate::complete;
use crate::context::Context;
use crate::failure::Failure;
use crate::output::{Format, eprint_line, print_detail, size};
use crate::read_access;
use crate::snapshot::progress;
use backup::snapshot_reader::{READS_MAX, SnapshotReader, runs};
use control_api::{SnapshotView, VolumeView};
use destination::{Destination, Opened, Piece};
use futures::stream::{StreamExt as _, TryStreamExt as _, iter};
use indicatif::ProgressBar;
use serde_json::json;
use shardmap::device::SectorSize;
use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, Generation, Lba};
use snapshot::TemporarySnapshot;
use std::path::PathBuf;
use std::pin::pin;
use tokio::sync::mpsc;

/// The arguments of `volume export`.
#[derive(clap::Args)]
pub(crate) struct Export {
    /// The volume, by name or UUID, and optionally one of its snapshots.
    #[arg(value_name = "VOLUME[@SNAPSHOT]", add = complete::volumes())]
    volume: String,
    /// Write to this new or empty file, block device or pipe. Use `-` for standard output.
    #[arg(long, value_name = "PATH")]
    to: PathBuf,
    /// Confirm overwriting the data on a block device.
    #[arg(long)]
    yes: bool,
}

/// What an export has copied.
struct Copied {
    sector_size: SectorSize,
    size_bytes: u64,
    data_bytes: u64,
}

pub(super) async fn run(context: &Context, export: &Export) -> Result<(), Failure> {
    let (volume, named_snapshot) = resolve(context, &export.volume).await?;
    remove_leftovers(context, &volume).await;
    let Opened {
        destination,
        partial,
        is_stdout,
    } = destination::open(&export.to, volume.map.size_bytes(), export.yes)?;
    let mut signals = Signals::catch()?;
    let copied = match &named_snapshot {
        Some(snapshot) => copy(context, &mut signals, snapshot, destination).await?,
        None => copy_current(context, &mut signals, &volume, destination).await?,
    };
    if let Some(partial) = partial {
        partial.commit()?;
    }
    if !volume.pending_snapshot.is_empty() {
        // A leftover that was pending at the start may be complete now.
        let cleanup = async {
            remove_leftovers(context, &volume).await;
            Ok(())
        };
        if let Err(reason) = signals.clean_up(cleanup).await {
            eprint_line(&format!(
                "ubsctl: the export is complete, but its cleanup was {reason}"
            ));
        }
    }
    let snapshot = named_snapshot.map(|snapshot| snapshot.name);
    let source = match &snapshot {
        Some(snapshot) => format!("{}@{snapshot}", volume.name),
        None => volume.name.clone(),
    };
    let (total, data) = (size(copied.size_bytes), size(copied.data_bytes));
    if is_stdout {
        if context.format == Format::Table {
            eprint_line(&format!(
                "exported {source}: {total} in {}-byte sectors, with {data} of data",
                copied.sector_size
            ));
        }
        return Ok(());
    }
    let target = export.to.display().to_string();
    let pairs = [
        ("exported", source),
        ("size", total),
        ("sector size", copied.sector_size.to_string()),
        ("data read", data),
        ("target", target.clone()),
    ];
    let json = json!({
        "name": volume.name,
        "id": volume.id.to_string(),
        "snapshot": snapshot,
        "sizeBytes": copied.size_bytes,
        "sectorSize": copied.sector_size.bytes(),
        "dataBytes": copied.data_bytes,
        "target": target,
    });
    print_detail(context.format, "VolumeExport", &target, &pairs, json);
    Ok(())
}

async fn remove_leftovers(context: &Context, volume: &VolumeView) {
    if let Err(reason) = snapshot::remove_leftovers(context, volume).await {
        eprint_line(&format!(
            "ubsctl: cannot clean up after an earlier export: {reason}"
        ));
    }
}

/// Finds the volume, and the snapshot if the operator named one or named a view of one.
async fn resolve(
    context: &Context,
    wanted: &str,
) -> Result<(VolumeView, Option<SnapshotView>), Failure> {
    let wanted = if wanted.contains('@') {
        wanted.to_owned()
    } else {
        let volume = context.volume(wanted).await?;
        if volume.shows.is_empty() {
            check_exportable(&volume)?;
            return Ok((volume, None));
        }
        volume.shows
    };
    let parts = wanted.split_once('@').filter(|(_, name)| !name.is_empty());
    let Some((volume, name)) = parts else {
        return Err(Failure::usage(format!(
            "{wanted:?} does not name a snapshot; use VOLUME or VOLUME@SNAPSHOT"
        )));
    };
    let volume = context.volume(volume).await?;
    match snapshot::find(context, volume.id, name).await? {
        None => Err(Failure::not_found("snapshot", &wanted)),
        Some(snapshot) if snapshot.pending => Err(Failure::error(format!(
            "snapshot {wanted} is pending; wait until `ubsctl snapshot show` reports it as complete"
        ))),
        Some(snapshot) => Ok((volume, Some(snapshot))),
    }
}

fn check_exportable(volume: &VolumeView) -> Result<(), Failure> {
    let name = &volume.name;
    if volume.is_deleted() {
        return Err(Failure::NotFound(format!(
            "volume {name} is deleted; if it is in the trash, run `ubsctl volume restore {name}` first"
        )));
    }
    if volume.open_access {
        return Err(Failure::usage(format!(
            "volume {name} is an open-access volume and cannot have a snapshot; connect to it with \
             `nvme connect`, and copy the device"
        )));
    }
    Ok(())
}

/// Copies the current content of a volume through a temporary snapshot.
async fn copy_current(
    context: &Context,
    signals: &mut Signals,
    volume: &VolumeView,
    destination: Destination,
) -> Result<Copied, Failure> {
    let mut temporary = TemporarySnapshot::prepare(context, volume.id).await?;
    let copied = match temporary.create(context, signals).await {
        Ok(snapshot) => copy(context, signals, &snapshot, destination).await,
        Err(failure) => Err(failure),
    };
    if let Err(reason) = signals.clean_up(temporary.delete(context)).await {
        eprint_line(&format!(
            "ubsctl: cannot delete the temporary snapshot: {reason}; the next export of {} deletes it",
            volume.name
        ));
    }
    copied
}

async fn copy(
    context: &Context,
    signals: &mut Signals,
    snapshot: &SnapshotView,
    destination: Destination,
) -> Result<Copied, Failure> {
    // Fetched after the snapshot was taken, because the volume may have grown or moved.
    let volume = context.volume(&snapshot.volume.to_string()).await?;
    let size_bytes = volume.map.size_bytes();
    let bar = progress(volume.name.clone(), size_bytes);
    let work = async {
        read_access::check(context, &volume, snapshot.generation).await?;
        let reader =
            SnapshotReader::open(&context.client, context.timeout, &volume, snapshot).await?;
        let (queue, pieces) = mpsc::channel(QUEUE_LENGTH);
        let read = async {
            let data_bytes = read(context, &reader, size_bytes, &queue, &bar).await?;
            check_still_exists(context, snapshot).await?;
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
    bar.finish_and_clear();
    copied
}

/// Sends every allocated block of the snapshot to the queue, and returns their size in bytes.
async fn read(
    context: &Context,
    reader: &SnapshotReader,
    size_bytes: u64,
    queue: &mpsc::Sender<Piece>,
    bar: &ProgressBar,
) -> Result<u64, Failure> {
    const WHAT: &str = "a read from the storage servers";
    let mut windows = pin!(reader.changed_blocks(Generation(0), Lba(0)));
    let mut data_bytes = 0;
    while let Some(allocated) = with_timeout(context, WHAT, windows.try_next()).await? {
        let ranges = runs(&allocated.blocks)
            .into_iter()
            .filter_map(|(start, blocks)| BlockRange::new(start, Blocks(blocks)))
            .flat_map(|range| range.split_at_multiples(REQUEST_BLOCKS_MAX));
        let fetch = |range| async move {
            let bytes = with_timeout(context, WHAT, reader.read(range)).await?;
            Ok::<_, Failure>((range, bytes))
        };
        let mut reads = pin!(iter(ranges).map(fetch).buffered(READS_MAX));
        while let Some((range, bytes)) = reads.try_next().await? {
            send(queue, range.offset_bytes(), bytes).await;
            data_bytes += range.len_bytes();
            bar.set_position(range.offset_bytes());
            bar.set_message(size(data_bytes));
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

pub(crate) async fn send(queue: &mpsc::Sender<Piece>, offset: u64, bytes: Vec<u8>) {
    if queue.send(Piece { offset, bytes }).await.is_err() {
        // The writer has failed. Its error ends the export, and must not be masked by one from here.
        std::future::pending::<()>().await;
    }
}

/// Yields pieces up to the empty one at `size_bytes`, or an error if the reader stops before it.
pub(crate) fn receive(
    mut queue: mpsc::Receiver<Piece>,
    size_bytes: u64,
) -> impl Iterator<Item = Result<Piece, Failure>> {
    let mut finished = false;
    std::iter::from_fn(move || {
        if finished {
            return None;
        }
        let piece = queue.blocking_recv();
        finished = piece
            .as_ref()
            .is_none_or(|piece| piece.offset == size_bytes);
        Some(piece.ok_or_else(|| Failure::error("the export was cancelled")))
    })
}

/// Fails if the snapshot was deleted during the export. The stores reclaim the blocks of a deleted snapshot, so data
/// read from one cannot be trusted.
pub(crate) async fn check_still_exists(
    context: &Context,
    read: &SnapshotView,
) -> Result<(), Failure> {
    match snapshot::find(context, read.volume, &read.name).await? {
        Some(found) if found.generation == read.generation => Ok(()),
        _ => Err(Failure::error(format!(
            "snapshot {}@{} was deleted during the export; run the export again",
            read.volume_name, read.name
        ))),
    }
}
