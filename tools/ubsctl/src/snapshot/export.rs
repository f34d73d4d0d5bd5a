//! `ubsctl snapshot diff` and `export`: list the blocks that changed between two snapshots, or write them as a full or
//! incremental stream.

use super::stream::{Header, StreamWriter, Totals, pieces};
use super::{SnapshotName, full_name, progress, snapshot};
use crate::context::Context;
use crate::failure::Failure;
use crate::output::{Format, document, eprint_line, print_detail, print_line, size};
use crate::read_access;
use crate::volume::export::check_still_exists;
use crate::volume::export::partial_file::PartialFile;
use backup::snapshot_reader::{ChangedBlocks, READS_MAX, SnapshotReader, runs};
use control_api::{SnapshotView, VolumeView};
use futures::stream::{TryStreamExt as _, iter};
use indicatif::ProgressDrawTarget;
use serde_json::json;
use shardmap::units::{BLOCK_BYTES, Generation, Lba};
use std::fs::File;
use std::io::{BufWriter, IsTerminal as _, Write};
use std::path::Path;
use uuid::Uuid;

/// The width of the OFFSET column, which is enough for 16 PiB.
const OFFSET_DIGITS: usize = 17;

/// A snapshot (`of`), its optional base snapshot (`since`), and a reader for their volume.
struct Pair {
    volume: VolumeView,
    of: SnapshotView,
    since: Option<SnapshotView>,
    reader: SnapshotReader,
}

impl Pair {
    async fn open(
        context: &Context,
        of: &SnapshotName,
        since: Option<&str>,
    ) -> Result<Self, Failure> {
        let of = complete(snapshot(context, of).await?)?;
        let volume = context.volume(&of.volume.to_string()).await?;
        let since = match since {
            None => None,
            Some(name) => {
                let which = SnapshotName {
                    volume: of.volume.to_string(),
                    name: name.to_owned(),
                };
                let since = complete(snapshot(context, &which).await?)?;
                if since.generation >= of.generation {
                    return Err(Failure::usage(format!(
                        "{} is not earlier than {}; swap the two snapshots",
                        full_name(&since),
                        full_name(&of)
                    )));
                }
                Some(since)
            }
        };
        read_access::check(context, &volume, of.generation).await?;
        let reader = SnapshotReader::open(&context.client, context.timeout, &volume, &of).await?;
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
    fn changes(&self) -> impl futures::Stream<Item = Result<ChangedBlocks, Failure>> {
        let changes = self.reader.changed_blocks(self.after(), Lba(0));
        changes.map_err(Failure::from)
    }
}

pub(super) fn complete(snapshot: SnapshotView) -> Result<SnapshotView, Failure> {
    if snapshot.pending {
        return Err(Failure::error(format!(
            "{} is pending and may still change; wait until `ubsctl snapshot show` reports it as complete",
            full_name(&snapshot)
        )));
    }
    Ok(snapshot)
}

pub(super) async fn diff(
    context: &Context,
    of: &SnapshotName,
    since: Option<&str>,
) -> Result<(), Failure> {
    let pair = Pair::open(context, of, since).await?;
    let mut ranges = Ranges::begin(context.format);
    let bar = progress(full_name(&pair.of), pair.volume.map.size_blocks);
    if std::io::stdout().is_terminal() {
        bar.set_draw_target(ProgressDrawTarget::hidden()); // the ranges are printed there
    }
    let mut changes = std::pin::pin!(pair.changes());
    while let Some(ChangedBlocks { blocks, end }) = changes.try_next().await? {
        bar.set_position(end.0);
        for (start, count) in runs(&blocks) {
            let unit = u64::from(BLOCK_BYTES);
            ranges.add(start.0 * unit, u64::from(count) * unit);
        }
    }
    ranges.end_range();
    bar.finish_and_clear();
    match context.format {
        Format::Json => document(
            "SnapshotDiff",
            json!({
                "snapshot": full_name(&pair.of),
                "since": pair.since.as_ref().map(full_name),
                "changedBytes": ranges.bytes,
                "ranges": ranges.kept.iter().map(|(offset, len)| json!({
                    "offsetBytes": offset, "lengthBytes": len
                })).collect::<Vec<_>>(),
            }),
        ),
        Format::Table => eprint_line(&format!(
            "{} changed in {} ranges",
            size(ranges.bytes),
            ranges.count
        )),
        Format::Name => {}
    }
    Ok(())
}

/// Merges and prints changed ranges, in bytes. They are printed as they arrive, except for JSON, where they are
/// collected for a single document.
struct Ranges {
    format: Format,
    /// The most recent range, which the next one may extend.
    last: Option<(u64, u64)>,
    kept: Vec<(u64, u64)>,
    count: u64,
    bytes: u64,
}

impl Ranges {
    fn begin(format: Format) -> Self {
        if format == Format::Table {
            print_line(&format!("{:<OFFSET_DIGITS$}  LENGTH", "OFFSET"));
        }
        Self {
            format,
            last: None,
            kept: Vec::new(),
            count: 0,
            bytes: 0,
        }
    }

    fn add(&mut self, offset: u64, len: u64) {
        match &mut self.last {
            Some((last, so_far)) if *last + *so_far == offset => *so_far += len,
            _ => {
                self.end_range();
                self.last = Some((offset, len));
            }
        }
    }

    fn end_range(&mut self) {
        let Some((offset, len)) = self.last.take() else {
            return;
        };
        self.count += 1;
        self.bytes += len;
        match self.format {
            Format::Table => print_line(&format!("{offset:<OFFSET_DIGITS$}  {len}")),
            Format::Json => self.kept.push((offset, len)),
            Format::Name => print_line(&format!("{offset} {len}")),
        }
    }
}

/// The destination of a stream: standard output, or a file that gets its final name only when it is complete.
enum Out {
    Stdout(std::io::Stdout),
    File(File, PartialFile),
}

impl Out {
    fn open(to: &Path) -> Result<Self, Failure> {
        if to == Path::new("-") {
            let stdout = std::io::stdout();
            if stdout.is_terminal() {
                return Err(Failure::usage(
                    "the stream would go to the terminal; name a file with --to, or use a pipe",
                ));
            }
            return Ok(Self::Stdout(stdout));
        }
        if to.exists() {
            return Err(Failure::usage(format!(
                "{} exists; name a new file, or remove it",
                to.display()
            )));
        }
        let (part, file) = PartialFile::create(to)?;
        Ok(Self::File(file, part))
    }

    fn finish(self, to: &Path) -> Result<(), Failure> {
        match self {
            Self::Stdout(_) => Ok(()),
            Self::File(file, part) => {
                file.sync_all().map_err(|e| cannot("write", to, &e))?;
                part.commit()
            }
        }
    }
}

fn cannot(what: &str, path: &Path, error: &std::io::Error) -> Failure {
    Failure::error(format!("cannot {what} {}: {error}", path.display()))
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

pub(super) async fn export(
    context: &Context,
    of: &SnapshotName,
    since: Option<&str>,
    to: &Path,
) -> Result<(), Failure> {
    let out = Out::open(to)?;
    let pair = Pair::open(context, of, since).await?;
    let begin = Header {
        volume: Uuid::from_bytes(pair.volume.id.0),
        size_blocks: pair.volume.map.size_blocks,
        since: pair.after().0,
        generation: pair.of.generation.0,
        created_unix_ms: pair.of.created_unix_ms,
        volume_name: pair.volume.name.clone(),
        name: pair.of.name.clone(),
        since_name: pair
            .since
            .as_ref()
            .map_or(String::new(), |s| s.name.clone()),
    };
    let broken = |e: std::io::Error| cannot("write", to, &e);
    let mut sink = StreamWriter::new(BufWriter::new(out), &begin).map_err(broken)?;
    let bar = progress(full_name(&pair.of), pair.volume.map.size_blocks);
    let pieces_of = |changes: ChangedBlocks| {
        let all = runs(&changes.blocks).into_iter();
        iter(
            all.flat_map(|(start, count)| pieces(start, count))
                .map(Ok::<_, Failure>),
        )
    };
    let reader = &pair.reader;
    let read = |range| async move { Ok((range, reader.read(range).await?)) };
    let blocks = pair.changes().map_ok(pieces_of).try_flatten();
    let mut blocks = std::pin::pin!(blocks.map_ok(read).try_buffered(READS_MAX));
    let mut moved = 0;
    while let Some((range, bytes)) = blocks.try_next().await? {
        sink.blocks(range, &bytes).map_err(broken)?;
        moved += bytes.len() as u64;
        bar.set_position(range.end().0);
        bar.set_message(size(moved));
    }
    bar.finish_and_clear();
    // Check before the final frame is written, so that an import rejects the stream too.
    check_still_exists(context, &pair.of).await?;
    let (out, totals) = sink.end().map_err(broken)?;
    let out = out.into_inner().map_err(|e| broken(e.into_error()))?;
    let streamed = matches!(out, Out::Stdout(_));
    out.finish(to)?;
    print_result(context, &begin, totals, streamed, to);
    Ok(())
}

fn print_result(context: &Context, begin: &Header, totals: Totals, streamed: bool, to: &Path) {
    let unit = u64::from(BLOCK_BYTES);
    let (data, zeroes) = (totals.data_blocks * unit, totals.zero_blocks * unit);
    let name = format!("{}@{}", begin.volume_name, begin.name);
    if streamed {
        return eprint_line(&format!(
            "{name}: {} of data, {} of zeroes",
            size(data),
            size(zeroes)
        ));
    }
    let pairs = [
        ("snapshot", name.clone()),
        ("since", crate::output::or_dash(&begin.since_name)),
        ("data", size(data)),
        ("zeroes", size(zeroes)),
        ("file", to.display().to_string()),
    ];
    let json = json!({
        "snapshot": name,
        "since": Some(&begin.since_name).filter(|s| !s.is_empty()),
        "dataBytes": data,
        "zeroBytes": zeroes,
        "file": to.display().to_string(),
    });
    print_detail(
        context.format,
        "SnapshotExport",
        &to.display().to_string(),
        &pairs,
        json,
    );
}
