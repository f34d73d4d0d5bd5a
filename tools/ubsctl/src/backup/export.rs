//! `ubsctl backup verify` and `backup export`: read a whole backup, to find corrupt objects or to write a raw disk
//! image. Neither needs a cluster.

use super::ls::to_json;
use super::terminal::with_backup_hold;
use crate::failure::Failure;
use crate::output::{Format, eprint_line, print_detail, size, time};
use crate::snapshot::import::Target;
use crate::snapshot::progress;
use crate::snapshot::stream::Header;
use crate::volume::export::destination::{self, Opened, Piece};
use crate::volume::export::{receive, send};
use crate::volume::transfer::{QUEUE_LENGTH, Signals, in_thread};
use backup::format::{BackupError, BackupReader, BackupRecord};
use backup::jobs::find::{self, BackupName, full_name};
use backup::jobs::{Repository, RetryingS3};
use backup::restore::{self, Progress};
use bytes::Bytes;
use indicatif::ProgressBar;
use serde_json::json;
use shardmap::units::BLOCK_BYTES;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use tokio::sync::mpsc;

/// The maximum number of corrupt or missing parts that `verify` prints.
const PRINTED_MAX: u32 = 20;

pub(super) fn show_progress(bar: &ProgressBar) -> impl FnMut(Progress) {
    move |progress| {
        bar.set_position(progress.block);
        bar.set_message(size(progress.data_bytes));
    }
}

pub(super) async fn verify(
    repository: &Repository,
    wanted: &BackupName,
    format: Format,
) -> Result<(), Failure> {
    let (volume, stored) = find::backup(repository, wanted, &[]).await?;
    let (place, job, point) = (volume.prefix, stored.job, stored.record?);
    let name = full_name(&point, job.number);
    let work = async {
        let reader = BackupReader::open(&repository.bucket, place, job, &repository.cipher).await?;
        let bar = progress(name.clone(), point.volume.size_blocks);
        let mut printed = 0;
        let print_damage = |error: &BackupError| {
            if printed < PRINTED_MAX {
                printed += 1;
                bar.suspend(|| eprint_line(&format!("ubsctl: {error}")));
            }
        };
        let verified = restore::verify_all(&reader, show_progress(&bar), print_damage).await;
        bar.finish_and_clear();
        Ok(verified?)
    };
    let verified = with_backup_hold(repository, (place, job), "backup verify", work).await?;
    if verified.unreadable_parts > 0 {
        return Err(Failure::error(format!(
            "{name} cannot be restored completely (damaged parts: {}, listed above); make a new \
             backup with `ubsctl backup create --full`",
            verified.unreadable_parts
        )));
    }
    let mut json = to_json(&volume, job.number, &point);
    json["readBytes"] = verified.read_bytes.into();
    let pairs = [
        ("backup", name.clone()),
        ("created", time(point.snapshot.created_unix_ms)),
        ("volume id", place.volume.to_string()),
        ("read", size(verified.read_bytes)),
        ("state", "good".into()),
    ];
    print_detail(format, "BackupVerification", &name, &pairs, json);
    Ok(())
}

pub(super) async fn run(
    repository: &Repository,
    wanted: &BackupName,
    to: &Path,
    overwrite: bool,
    format: Format,
) -> Result<(), Failure> {
    let (volume, stored) = find::backup(repository, wanted, &[]).await?;
    let (place, job) = (volume.prefix, stored.job);
    let name = full_name(&stored.record?, job.number);
    let work = async {
        let reader = BackupReader::open(&repository.bucket, place, job, &repository.cipher).await?;
        if is_written_in_place(to) {
            let (to, header) = (to.to_owned(), header(reader.record()));
            let write = move |pieces: Pieces| write_in_place(&to, &header, overwrite, pieces);
            return Ok((copy(&reader, &name, write).await?, false));
        }
        let size_bytes = size_bytes(reader.record());
        let Opened {
            destination,
            partial,
            is_stdout,
        } = destination::open(to, size_bytes, overwrite)?;
        let write = move |pieces: Pieces| destination.write(size_bytes, pieces);
        let data_bytes = copy(&reader, &name, write).await?;
        if let Some(partial) = partial {
            partial.commit()?;
        }
        Ok::<_, Failure>((data_bytes, is_stdout))
    };
    let exported = with_backup_hold(repository, (place, job), "backup export", work);
    let (data_bytes, is_stdout) = exported.await?;
    if is_stdout {
        if format == Format::Table {
            let data = size(data_bytes);
            eprint_line(&format!("exported {name}, with {data} of data"));
        }
        return Ok(());
    }
    let to = to.display().to_string();
    let pairs = [
        ("backup", name.clone()),
        ("data", size(data_bytes)),
        ("target", to.clone()),
    ];
    let json = json!({ "backup": name, "dataBytes": data_bytes, "target": to });
    print_detail(format, "BackupExport", &name, &pairs, json);
    Ok(())
}

/// Returns whether the target is an existing file or block device, which is overwritten in place. A new file gets its
/// name only when it is complete.
fn is_written_in_place(to: &Path) -> bool {
    let is_stdout = to == Path::new("-") || to == Path::new("/dev/stdout");
    let kind = std::fs::metadata(to).map(|found| found.file_type());
    !is_stdout && kind.is_ok_and(|kind| kind.is_file() || kind.is_block_device())
}

type Pieces = Box<dyn Iterator<Item = Result<Piece, Failure>>>;

/// Runs `write` on a thread of its own, and feeds it the backup. Returns the number of bytes of data.
async fn copy(
    reader: &BackupReader<'_, RetryingS3>,
    name: &str,
    write: impl FnOnce(Pieces) -> Result<(), Failure> + Send + 'static,
) -> Result<u64, Failure> {
    let mut signals = Signals::catch()?;
    let size_bytes = size_bytes(reader.record());
    let bar = progress(name.to_owned(), reader.record().volume.size_blocks);
    let (queue, pieces) = mpsc::channel(QUEUE_LENGTH);
    let enqueue = async |offset: u64, data: Bytes| {
        send(&queue, offset, data.into()).await;
        Ok::<_, Failure>(())
    };
    let read = async {
        let data_bytes = restore::export(reader, enqueue, show_progress(&bar)).await?;
        send(&queue, size_bytes, Vec::new()).await;
        Ok(data_bytes)
    };
    let write = in_thread(move || write(Box::new(receive(pieces, size_bytes))));
    let both = async { Ok(tokio::try_join!(read, write)?.0) };
    let copied = signals.interruptible(both).await;
    bar.finish_and_clear();
    copied
}

fn write_in_place(
    to: &Path,
    header: &Header,
    overwrite: bool,
    pieces: Pieces,
) -> Result<(), Failure> {
    let target = Target::open(to, header, overwrite)?;
    for piece in pieces {
        let Piece { offset, bytes } = piece?;
        target.write(&bytes, offset)?;
    }
    target.sync()
}

fn size_bytes(point: &BackupRecord) -> u64 {
    point.volume.size_blocks * u64::from(BLOCK_BYTES)
}

/// Describes the backup like the header of a full snapshot stream.
fn header(point: &BackupRecord) -> Header {
    Header {
        volume: point.volume.id,
        size_blocks: point.volume.size_blocks,
        since: 0,
        generation: point.snapshot.generation,
        created_unix_ms: point.snapshot.created_unix_ms,
        volume_name: point.volume.name.clone(),
        name: point.snapshot.name.clone(),
        since_name: String::new(),
    }
}
