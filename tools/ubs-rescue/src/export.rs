//! `ubs-rescue export`: copies a volume or snapshot from a set of disks into an image file.

use crate::failure::Failure;
use crate::output::{self, eprint, print_document, print_line, size, warn};
use crate::volume_source::{LOST_WRITE_DATA, Policy, check, select, warn_of_guesses};
use rescue::export::{Export, Progress, Report};
use rescue::{BlockSource as _, Target, VolumeReader};
use serde_json::{Value, json};
use shardmap::units::BLOCK_BYTES;
use std::io::IsTerminal as _;
use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, Instant};

pub(crate) const NOTES: &str = "Examples:\n  \
    ubs-rescue export UUID@3 --from /dev/sdb /dev/sdc --to data.img\n  \
    ubs-rescue export UUID --from /dev/sdb --to data.img --accept-stale --partial\n\
    The image is named FILE.partial until it is complete. To continue it, run the command again with the same disks \
    or with those of another server. The exit code is 4 while it is incomplete. A complete image has exit code \
    0 even if it contains unverified or guessed blocks; the output reports them.";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The volume or snapshot, as `ubs-rescue ls` prints it.
    #[arg(value_name = "UUID[@GENERATION]")]
    volume: Target,
    /// Read from these disks or files of stores. No storaged may be using them.
    #[arg(long, value_name = "DISK", required = true, num_args = 1..)]
    from: Vec<PathBuf>,
    /// Write the raw image to this sparse file, which must not exist.
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    #[command(flatten)]
    policy: Policy,
    #[command(flatten)]
    output: output::Options,
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let mut reader = select(args.volume, &args.from, &args.policy, BLOCK_BYTES)?;
    let mut meter = ProgressMeter::new(reader.size());
    let export = Export::prepare(&mut reader, &args.to)?;
    let consequence = "the image can then be completed on another server";
    check(
        export.selection(),
        export.coverage(),
        &args.policy,
        consequence,
    )?;
    let result = export.run(&mut |progress| meter.update(progress));
    meter.end();
    let report = result?;
    print_warnings(&reader, &report);
    if args.output.is_json() {
        print_document("RescueExport", to_json(&reader, &report))?;
    } else if report.is_complete() {
        print_line(&describe_complete(&report, reader.size()))?;
    }
    if report.is_complete() {
        Ok(())
    } else {
        Err(Failure::Incomplete(describe_incomplete(&report)))
    }
}

fn print_warnings(reader: &VolumeReader, report: &Report) {
    for (disk, blocks) in reader.bad_blocks() {
        warn(&format!(
            "corrupt or unreadable blocks on {}: {blocks}",
            disk.display()
        ));
    }
    if report.unverified_blocks > 0 {
        let blocks = report.unverified_blocks;
        let bytes = size(blocks * u64::from(BLOCK_BYTES));
        let reason = if report.has_lost_write {
            format!("it includes {LOST_WRITE_DATA}")
        } else {
            "it was guessed or no replica has a checksum for it; a store lacks checksums if they are damaged, if it \
             was prepared without them, or if it crashed before it had the checksum journal".to_owned()
        };
        warn(&format!(
            "{bytes} of the image ({blocks} blocks) could not be verified, because {reason}"
        ));
    }
    warn_of_guesses(&report.guesses);
}

fn describe_complete(report: &Report, size_bytes: u64) -> String {
    let (path, written) = (report.path.display(), size(report.written_bytes));
    let total = size(size_bytes);
    let mut text = format!("{path} is complete: {total}, of which this run wrote {written}");
    if report.has_lost_write {
        text += &format!("\nIt contains {LOST_WRITE_DATA}. Check it before you use it.");
    }
    let guessed = match (report.guesses.blocks(), report.approximate_guesses.len()) {
        (0, 0) => return text,
        (blocks, 0) => format!("blocks: {blocks}"),
        (blocks, ranges) => format!("blocks: {blocks}, approximate ranges: {ranges}"),
    };
    format!(
        "{text}\nIt contains guessed data, which may be corrupt ({guessed}). Check it before you use it."
    )
}

fn describe_incomplete(report: &Report) -> String {
    let mut text = format!("{} is incomplete:", report.path.display());
    for (reason, bytes) in &report.reasons {
        text += &format!("\n  {} missing: {reason}", size(*bytes));
    }
    if report.stale_bytes > 0 {
        let stale = size(report.stale_bytes);
        text += &format!("\n  {stale} stale: it comes from an older replica than the rest");
    }
    text + "\nMissing data reads as zeroes, and `-o json` lists it. Repeat the command with the disks of another \
            server to complete the image."
}

fn to_json(reader: &VolumeReader, report: &Report) -> Value {
    let selection = reader.selection();
    let ranges = |ranges: &[Range<u64>]| -> Vec<Value> {
        ranges
            .iter()
            .map(|range| json!({ "offset": range.start, "bytes": range.end - range.start }))
            .collect()
    };
    let bad = reader.bad_blocks().into_iter();
    let bad = bad.map(|(disk, blocks)| json!({ "disk": disk.to_string_lossy(), "blocks": blocks }));
    json!({
        "name": selection.target.to_string(),
        "path": report.path.to_string_lossy(),
        "complete": report.is_complete(),
        "freshness": crate::ls::freshness(selection),
        "unfinished": selection.unfinished.operation(),
        "sizeBytes": reader.size(),
        "writtenBytes": report.written_bytes,
        "unverifiedBlocks": report.unverified_blocks,
        "lostWrite": report.has_lost_write,
        "staleBytes": report.stale_bytes,
        "missingBytes": report.missing_bytes(),
        "missing": ranges(&report.missing),
        "guessedBlocks": report.guesses.blocks(),
        "guessed": ranges(&report.guesses.ranges()),
        "guessedApproximate": ranges(&report.approximate_guesses),
        "badBlocks": bad.collect::<Vec<_>>(),
    })
}

/// Prints the progress on standard error: every second on a terminal, and otherwise one line every 30 seconds.
struct ProgressMeter {
    size_bytes: u64,
    is_terminal: bool,
    started: Instant,
    printed: Option<Instant>,
}

impl ProgressMeter {
    fn new(size_bytes: u64) -> Self {
        Self {
            size_bytes,
            is_terminal: std::io::stderr().is_terminal(),
            started: Instant::now(),
            printed: None,
        }
    }

    fn update(&mut self, progress: Progress) {
        let (seconds, before, after) = if self.is_terminal {
            (1, "\r", "   ")
        } else {
            (30, "", "\n")
        };
        if self.printed.unwrap_or(self.started).elapsed() < Duration::from_secs(seconds) {
            return;
        }
        self.printed = Some(Instant::now());
        let rate = size(progress.written_bytes / self.started.elapsed().as_secs().max(1));
        let (offset, total) = (size(progress.offset), size(self.size_bytes));
        let written = size(progress.written_bytes);
        eprint(&format!(
            "{before}at {offset} of {total}, {written} written, {rate}/s{after}"
        ));
    }

    fn end(&self) {
        if self.is_terminal && self.printed.is_some() {
            eprint("\n");
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_result_of_a_complete_export_names_its_guesses() {
        let mut report = Report {
            path: "image".into(),
            written_bytes: 0,
            unverified_blocks: 0,
            guesses: rescue::Guesses::default(),
            approximate_guesses: Vec::new(),
            has_lost_write: false,
            missing: Vec::new(),
            reasons: std::collections::BTreeMap::new(),
            stale_bytes: 0,
        };
        assert!(!describe_complete(&report, 8192).contains("guessed"));
        report.guesses = serde_json::from_str("[0, 1]").unwrap();
        assert!(describe_complete(&report, 8192).contains("may be corrupt (blocks: 2)"));
        report.guesses = rescue::Guesses::default();
        report.approximate_guesses.push(0..8192);
        assert!(describe_complete(&report, 8192).contains("approximate ranges: 1"));
        report.has_lost_write = true;
        assert!(describe_complete(&report, 8192).contains("has lost a write"));
    }
}
