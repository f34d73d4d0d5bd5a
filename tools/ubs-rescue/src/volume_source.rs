//! Opens a volume or snapshot on a set of disks, and applies the options that accept stale or incomplete data.

use crate::failure::Failure;
use crate::output::warn;
use rescue::{Coverage, Disks, Guesses, ReadOptions, Selection, Target, VolumeReader, catalog};
use shardmap::units::BLOCK_BYTES;
use std::ops::Range;
use std::path::PathBuf;

/// The options of every verb that reads a volume from disks.
#[derive(clap::Args)]
pub(crate) struct Policy {
    /// Read a volume even if these disks cannot prove that they have its newest data. This is usually needed with the
    /// disks of one server. Snapshots never need it.
    #[arg(long)]
    accept_stale: bool,
    /// Continue if some shards are not on these disks.
    #[arg(long)]
    partial: bool,
    /// Use blocks whose checksums are corrupt or unreadable, if no other replica has them.
    #[arg(long)]
    accept_unverified: bool,
    /// Read a volume whose rollback, import or restore did not finish, and whose contents may be partial.
    #[arg(long)]
    accept_unfinished: bool,
    /// Read from a disk that has lost a write of its metadata, if no other disk has the same shards. Any of its data
    /// may be wrong.
    #[arg(long)]
    accept_lost_write: bool,
}

/// Describes data that --accept-lost-write has made readable.
pub(crate) const LOST_WRITE_DATA: &str = "data from a disk that has lost a write of its metadata; such data may be \
    outdated, read as zeroes, or belong to another volume";

/// The options of a verb that shows a volume as a device.
#[derive(clap::Args)]
#[group(skip)]
pub(crate) struct Options {
    #[command(flatten)]
    policy: Policy,
    /// Use this logical sector size, in bytes: 512 or 4096. The disks do not record the volume's sector size.
    #[arg(long, value_name = "BYTES", default_value_t = BLOCK_BYTES, value_parser = sector_size)]
    sector_size: u32,
}

fn sector_size(text: &str) -> Result<u32, &'static str> {
    let size = text
        .parse()
        .ok()
        .filter(|size| [512, BLOCK_BYTES].contains(size));
    size.ok_or("the sector size must be 512 or 4096")
}

/// Opens `UUID[@GENERATION]` for random reads. Refuses stale data and missing shards unless the options accept them.
pub(crate) fn open(
    volume: &str,
    from: &[PathBuf],
    options: &Options,
) -> Result<VolumeReader, Failure> {
    let target = volume.parse().map_err(Failure::Usage)?;
    let reader = select(target, from, &options.policy, options.sector_size)?;
    let selection = reader.selection();
    check(
        selection,
        selection.coverage(),
        &options.policy,
        "reads of the missing data then fail",
    )?;
    Ok(reader)
}

/// Opens the disks and chooses the replicas. The caller must [`check`] the selection.
pub(crate) fn select(
    target: Target,
    from: &[PathBuf],
    policy: &Policy,
    sector_size: u32,
) -> Result<VolumeReader, Failure> {
    let disks = Disks::open_with(from, policy.accept_lost_write)?;
    let selection = Selection::of(&catalog::volumes(&disks), target)?;
    for disk in disks.all() {
        for damage in disk
            .store
            .damage_at_open()
            .iter()
            .filter(|damage| !damage.may_be_torn)
        {
            warn(&format!(
                "{}: {damage}; the store can be read without it",
                disk.path.display()
            ));
        }
    }
    if selection.has_lost_write() {
        warn(&format!("{target} contains {LOST_WRITE_DATA}"));
    }
    for disk in &selection.ignored {
        let disk = disk.display();
        warn(&format!(
            "ignoring the replica on {disk}, which is stale or incomplete"
        ));
    }
    let options = ReadOptions {
        sector_size,
        accept_unverified: policy.accept_unverified,
    };
    let reader = VolumeReader::new(disks, selection, options);
    let approximate = reader.approximate_guesses();
    if !approximate.is_empty() {
        warn(&format!(
            "{target}: a store guessed some blocks in these ranges, but too many to record which; they count as \
             verified and may be corrupt, so check the data{}",
            list_ranges(&approximate, "")
        ));
    }
    Ok(reader)
}

/// Fails if the selection is unfinished, is stale or lacks shards, unless the policy accepts that, in which case it
/// warns. All refusals are reported at once. `consequence` says what --partial leads to.
pub(crate) fn check(
    selection: &Selection,
    coverage: Coverage,
    policy: &Policy,
    consequence: &str,
) -> Result<(), Failure> {
    let (target, staleness) = (selection.target, selection.staleness.as_ref());
    let lacking = Some(coverage).filter(|coverage| !coverage.is_complete());
    let mut refusals = Vec::new();
    if let Some(unfinished) = selection.describe_unfinished() {
        let is_stale_replica = selection.unfinished == shardmap::unfinished::Unfinished::Resilver;
        match policy.accept_unfinished || is_stale_replica && policy.accept_stale {
            true => warn(&format!("{target}: {unfinished}")),
            false => refusals.push(format!(
                "{target}: {unfinished}, or pass --accept-unfinished"
            )),
        }
    }
    if let Some(staleness) = staleness.filter(|_| !policy.accept_stale) {
        refusals.push(format!(
            "{target}: {staleness}; add the disks of the other servers, use a snapshot, or pass --accept-stale"
            ));
    }
    if let Some(lacking) = lacking.filter(|_| !policy.partial) {
        refusals.push(format!(
            "{target}: {lacking}; add the disks of the other servers, or pass --partial: {consequence}"
            ));
    }
    if !refusals.is_empty() {
        return Err(Failure::Unsafe(refusals.join("\nubs-rescue: ")));
    }
    if let Some(staleness) = staleness {
        warn(&format!(
            "{target}: {staleness}; a stale replica lacks later writes, and mixes old and new blocks if it was \
             being resilvered"
        ));
    }
    if let Some(lacking) = lacking {
        warn(&format!("{target}: {lacking}"));
    }
    Ok(())
}

/// Warns about guessed blocks, and lists the first of their ranges.
pub(crate) fn warn_of_guesses(guesses: &Guesses) {
    if guesses.is_empty() {
        return;
    }
    warn(&format!(
        "guessed blocks: {}; they were written just before a crash or are corrupt; a new export to another file, with \
         the disks of several servers, may verify those that no store has guessed already{}",
        guesses.blocks(),
        list_ranges(&guesses.ranges(), "; `export -o json` lists all")
    ));
}

/// Formats the first byte ranges, each on a new line. `hint` follows the number of omitted ranges.
fn list_ranges(ranges: &[Range<u64>], hint: &str) -> String {
    const LISTED_MAX: usize = 100;
    let mut text = String::new();
    for range in ranges.iter().take(LISTED_MAX) {
        text += &format!(
            "\n  {} bytes at byte {}",
            range.end - range.start,
            range.start
        );
    }
    if ranges.len() > LISTED_MAX {
        text += &format!("\n  more ranges: {}{hint}", ranges.len() - LISTED_MAX);
    }
    text
}
