//! Writes a backup as a raw disk image, without a cluster.

use crate::destination::{self, Opened, Piece, receive, send};
use crate::file_io::{QUEUE_LENGTH, in_thread};
use crate::observer::Observer;
use crate::signals::Signals;
use crate::stream::Header;
use crate::target::Target;
use backup::format::{BackupReader, BackupRecord};
use backup::jobs::{JobError, RetryingS3};
use backup::restore;
use bytes::Bytes;
use shardmap::units::BLOCK_BYTES;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use tokio::sync::mpsc;

#[derive(Debug)]
pub struct Exported {
    pub data_bytes: u64,
    /// Whether the image went to standard output, which must then receive nothing else.
    pub is_stdout: bool,
}

/// Exports a backup, which the caller must protect against deletion. `name` labels the progress.
pub async fn run(
    reader: &BackupReader<'_, RetryingS3>,
    name: &str,
    to: &Path,
    overwrite: bool,
    observer: &'static dyn Observer,
) -> Result<Exported, JobError> {
    if is_written_in_place(to) {
        let (to, header) = (to.to_owned(), header(reader.record()));
        let write = move |pieces: Pieces| write_in_place(&to, &header, overwrite, pieces);
        return Ok(Exported {
            data_bytes: copy(reader, name, observer, write).await?,
            is_stdout: false,
        });
    }
    let size_bytes = size_bytes(reader.record());
    let Opened {
        destination,
        partial,
        is_stdout,
    } = destination::open(to, size_bytes, overwrite, observer)?;
    let write = move |pieces: Pieces| destination.write(size_bytes, pieces);
    let data_bytes = copy(reader, name, observer, write).await?;
    if let Some(partial) = partial {
        partial.commit()?;
    }
    Ok(Exported {
        data_bytes,
        is_stdout,
    })
}

/// Returns whether the target is an existing file or block device, which is overwritten in place. A new file gets its
/// name only when it is complete.
fn is_written_in_place(to: &Path) -> bool {
    let is_stdout = to == Path::new("-") || to == Path::new("/dev/stdout");
    let kind = std::fs::metadata(to).map(|found| found.file_type());
    !is_stdout && kind.is_ok_and(|kind| kind.is_file() || kind.is_block_device())
}

type Pieces = Box<dyn Iterator<Item = Result<Piece, JobError>>>;

/// Runs `write` on a thread of its own, and feeds it the backup. Returns the number of bytes of data.
async fn copy(
    reader: &BackupReader<'_, RetryingS3>,
    name: &str,
    observer: &dyn Observer,
    write: impl FnOnce(Pieces) -> Result<(), JobError> + Send + 'static,
) -> Result<u64, JobError> {
    let mut signals = Signals::catch()?;
    let size_bytes = size_bytes(reader.record());
    let bar = observer.begin(name.to_owned(), reader.record().volume.size_blocks);
    let (queue, pieces) = mpsc::channel(QUEUE_LENGTH);
    let enqueue = async |offset: u64, data: Bytes| {
        send(&queue, offset, data.into()).await;
        Ok::<_, JobError>(())
    };
    let report = |now: restore::Progress| {
        bar.set_position(now.block);
        bar.set_data_bytes(now.data_bytes);
    };
    let read = async {
        let data_bytes = restore::export(reader, enqueue, report).await?;
        send(&queue, size_bytes, Vec::new()).await;
        Ok(data_bytes)
    };
    let write = in_thread(move || write(Box::new(receive(pieces, size_bytes))));
    let both = async { Ok(tokio::try_join!(read, write)?.0) };
    let copied = signals.interruptible(both).await;
    bar.finish();
    copied
}

fn write_in_place(
    to: &Path,
    header: &Header,
    overwrite: bool,
    pieces: Pieces,
) -> Result<(), JobError> {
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
        base_samples: Vec::new(),
    }
}
