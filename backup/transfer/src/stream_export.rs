//! Finds the blocks that changed between two snapshots, and writes them as a full or incremental stream.

use crate::base_samples;
use crate::cluster::{Cluster, check_complete, full_name};
use crate::file_io::cannot;
use crate::observer::Observer;
use crate::partial_file::PartialFile;
use crate::read_access;
use crate::stream::{BaseSample, Header, StreamWriter, Summary, pieces};
use backup::format::UnreadablePolicy;
use backup::jobs::JobError;
use backup::snapshot_reader::{ChangedBlocks, READS_MAX, SnapshotReader, runs};
use control_api::{Filter, SnapshotView, VolumeView};
use futures::stream::{TryStreamExt as _, iter};
use shardmap::units::{Generation, Lba};
use std::fs::File;
use std::io::{BufWriter, IsTerminal as _, Write};
use std::path::{Path, PathBuf};
use uuid::Uuid;

/// An incremental stream distinguishes its base from this many of the preceding snapshots.
const EARLIER_SNAPSHOTS: usize = 2;

/// A snapshot (`of`), its optional base snapshot (`since`), and a reader for their volume.
#[derive(Debug)]
pub struct Pair {
    pub volume: VolumeView,
    pub of: SnapshotView,
    pub since: Option<SnapshotView>,
    reader: SnapshotReader,
}

impl Pair {
    /// Opens two snapshots of the same volume. Fails unless both are complete and `since` is the earlier one.
    pub async fn open(
        cluster: Cluster<'_>,
        of: SnapshotView,
        since: Option<SnapshotView>,
    ) -> Result<Self, JobError> {
        check_complete(&of)?;
        let volume = cluster.volume(of.volume).await?;
        if let Some(since) = &since {
            check_complete(since)?;
            if since.generation >= of.generation {
                return Err(JobError::Usage(format!(
                    "{} is not earlier than {}; swap the two snapshots",
                    full_name(since),
                    full_name(&of)
                )));
            }
        }
        read_access::check(cluster, &volume, of.generation).await?;
        let reader = SnapshotReader::open(cluster.client, cluster.timeout, &volume, &of).await?;
        Ok(Self {
            volume,
            of,
            since,
            reader,
        })
    }

    fn after(&self) -> Generation {
        self.since.as_ref().map_or(Generation(0), |s| s.generation)
    }

    /// Returns the changed blocks, in ascending order.
    pub fn changes(&self) -> impl futures::Stream<Item = Result<ChangedBlocks, JobError>> {
        let changes = self.reader.changed_blocks(self.after(), Lba(0));
        changes.map_err(JobError::from)
    }
}

/// The destination of a stream: standard output, or a file that gets its final name only when it is complete.
#[derive(Debug)]
pub struct Output {
    out: Out,
    path: PathBuf,
}

impl Output {
    /// Opens a new file, or standard output for `-`.
    pub fn open(to: &Path, observer: &'static dyn Observer) -> Result<Self, JobError> {
        Ok(Self {
            out: Out::open(to, observer)?,
            path: to.to_owned(),
        })
    }

    pub const fn is_stdout(&self) -> bool {
        matches!(self.out, Out::Stdout(_))
    }
}

#[derive(Debug)]
enum Out {
    Stdout(std::io::Stdout),
    File(File, PartialFile),
}

impl Out {
    fn open(to: &Path, observer: &'static dyn Observer) -> Result<Self, JobError> {
        if to == Path::new("-") {
            let stdout = std::io::stdout();
            if stdout.is_terminal() {
                return Err(JobError::Usage(
                    "the stream would go to the terminal; name a file with --to, or use a pipe"
                        .into(),
                ));
            }
            return Ok(Self::Stdout(stdout));
        }
        if to.exists() {
            return Err(JobError::Usage(format!(
                "{} exists; name a new file, or remove it",
                to.display()
            )));
        }
        let (part, file) = PartialFile::create(to, observer)?;
        Ok(Self::File(file, part))
    }

    fn finish(self, to: &Path) -> Result<(), JobError> {
        match self {
            Self::Stdout(_) => Ok(()),
            Self::File(file, part) => {
                file.sync_all().map_err(|e| cannot("write", to, e))?;
                part.commit()
            }
        }
    }
}

impl Write for Out {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        match self {
            Self::Stdout(out) => out.write(bytes),
            Self::File(out, _) => out.write(bytes),
        }
    }

    fn flush(&mut self) -> std::io::Result<()> {
        match self {
            Self::Stdout(out) => out.flush(),
            Self::File(out, _) => out.flush(),
        }
    }
}

/// Returns a number of blocks that every export of the base has covered, and beyond which the base has only zeroes. A
/// snapshot without a recorded size was exported with the size that its volume had at that time.
async fn base_blocks(
    cluster: Cluster<'_>,
    volume: &VolumeView,
    base: &SnapshotView,
) -> Result<u64, JobError> {
    if base.size_blocks != 0 {
        return Ok(base.size_blocks);
    }
    let reader = SnapshotReader::open(cluster.client, cluster.timeout, volume, base).await?;
    let end = reader.data_end().await?;
    cluster.check_still_exists(base).await?;
    Ok(end.0)
}

/// Samples all data of the base, and its changes since the preceding snapshots, which reveal a skipped stream.
async fn sample_base(
    cluster: Cluster<'_>,
    pair: &Pair,
    end: Lba,
) -> Result<Vec<BaseSample>, JobError> {
    let since = |earlier| base_samples::between(&pair.reader, earlier, pair.after(), end);
    let mut samples = since(Generation(0)).await?;
    let filter = Filter {
        name: pair.volume.id.to_string(),
        version: 0,
    };
    let mut snapshots = cluster.client.snapshots(filter).await?.list;
    snapshots.retain(|snapshot| snapshot.generation < pair.after());
    for earlier in snapshots.iter().rev().take(EARLIER_SNAPSHOTS) {
        match since(earlier.generation).await {
            Ok(more) => samples.extend(more),
            // The stream does not need that snapshot, and a schedule may have just deleted it.
            Err(reason) => cluster.observer.notice(&format!(
                "an import onto a device may mistake {} for the base of this stream: {reason}",
                full_name(earlier)
            )),
        }
    }
    Ok(samples)
}

/// Writes the changes as a stream.
pub async fn run(
    cluster: Cluster<'_>,
    pair: &Pair,
    output: Output,
    policy: &UnreadablePolicy,
) -> Result<Summary, JobError> {
    let (out, to) = (output.out, &output.path);
    let mut begin = Header {
        volume: Uuid::from_bytes(pair.volume.id.0),
        size_blocks: pair.of.blocks(&pair.volume),
        since: pair.after().0,
        generation: pair.of.generation.0,
        created_unix_ms: pair.of.created_unix_ms,
        volume_name: pair.volume.name.clone(),
        name: pair.of.name.clone(),
        since_name: pair
            .since
            .as_ref()
            .map_or(String::new(), |s| s.name.clone()),
        base_samples: Vec::new(),
    };
    let mut base_size = begin.size_blocks;
    if let Some(since) = &pair.since {
        base_size = base_blocks(cluster, &pair.volume, since).await?;
        begin.base_samples = sample_base(cluster, pair, Lba(base_size)).await?;
    }
    let broken = |e: std::io::Error| cannot("write", to, e);
    let mut sink = StreamWriter::new(BufWriter::new(out), &begin).map_err(broken)?;
    sink.set_base_size(base_size);
    let bar = cluster
        .observer
        .begin(full_name(&pair.of), pair.of.blocks(&pair.volume));
    let pieces_of = |changes: ChangedBlocks| {
        let all = runs(&changes.blocks).into_iter();
        iter(
            all.flat_map(|(start, count)| pieces(start, count))
                .map(Ok::<_, JobError>),
        )
    };
    let reader = &pair.reader;
    let read = |range| async move {
        let read = async |part| reader.read(part).await.map_err(JobError::from);
        Ok((range, policy.read(range, |_| true, read).await?))
    };
    let blocks = pair.changes().map_ok(pieces_of).try_flatten();
    let mut blocks = std::pin::pin!(blocks.map_ok(read).try_buffered(READS_MAX));
    let mut moved = 0;
    while let Some((range, bytes)) = blocks.try_next().await? {
        sink.blocks(range, &bytes).map_err(broken)?;
        moved += bytes.len() as u64;
        bar.set_position(range.end().0);
        bar.set_data_bytes(moved);
    }
    bar.finish();
    // Check before the final frame is written, so that an import rejects the stream too.
    cluster.check_still_exists(&pair.of).await?;
    let unreadable = policy.skipped();
    sink.unreadable(&unreadable).map_err(broken)?;
    let (out, totals) = sink.end().map_err(broken)?;
    let out = out.into_inner().map_err(|e| broken(e.into_error()))?;
    out.finish(to)?;
    Ok(Summary {
        header: begin,
        totals,
        unreadable,
    })
}
