//! `ubs-rescue ls`: lists the volumes and snapshots on a set of disks, and how much of each the disks have.

use crate::failure::Failure;
use crate::output::{self, print_document, print_line, print_table, size, warn};
use crate::volume_source::LOST_WRITE_DATA;
use rescue::catalog::{self, Replica, Volume};
use rescue::{Coverage, Disk, Disks, SelectError, Selection, Staleness, Target};
use serde_json::{Value, json};
use shardmap::units::BLOCK_BYTES;
use std::path::PathBuf;

pub(crate) const NOTES: &str = "Example: ubs-rescue ls /dev/sdb /dev/sdc\n\
    The disks do not store names. A volume is listed by its UUID, and a snapshot by its generation, which increases \
    with each snapshot.";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The disks or files of the stores. No storaged may be using them.
    #[arg(value_name = "DISK", required = true)]
    disks: Vec<PathBuf>,
    /// Include a disk that has lost a write of its metadata. Its list of volumes and snapshots may be outdated.
    #[arg(long)]
    accept_lost_write: bool,
    #[command(flatten)]
    output: output::Options,
}

/// The head of a volume or one of its snapshots.
struct Entry<'a> {
    volume: &'a Volume,
    target: Target,
    selection: Result<Selection, SelectError>,
}

/// Returns the stable word for how current the selected data is.
pub(crate) fn freshness(selection: &Selection) -> &'static str {
    match selection.staleness {
        None if selection.has_lost_write() => "unconfirmed",
        None => "current",
        Some(Staleness::Unconfirmed { .. } | Staleness::Conflict { .. }) => "unconfirmed",
        Some(Staleness::Stale { .. }) => "stale",
    }
}

const fn bytes(blocks: u64) -> u64 {
    blocks * BLOCK_BYTES as u64
}

impl<'a> Entry<'a> {
    fn all_of(volume: &'a Volume) -> impl Iterator<Item = Self> {
        let snapshots = volume.snapshots().into_iter().map(Some);
        [None].into_iter().chain(snapshots).map(move |snapshot| {
            let target = Target {
                volume: volume.id,
                snapshot,
            };
            let selection = Selection::of(std::slice::from_ref(volume), target);
            Self {
                volume,
                target,
                selection,
            }
        })
    }

    fn state(&self) -> &'static str {
        match &self.selection {
            Ok(selection) if selection.has_lost_write() => "damaged",
            Ok(selection) if !selection.unfinished.is_nothing() => "unfinished",
            Ok(selection) => freshness(selection),
            Err(SelectError::Pending { .. }) => "pending",
            Err(SelectError::Incomplete { .. } | SelectError::NotFound(_)) => "incomplete",
        }
    }

    fn size_bytes(&self) -> u64 {
        let selected = self
            .selection
            .as_ref()
            .map(|selection| selection.size_blocks);
        bytes(selected.unwrap_or(self.volume.replicas[0].slice.spec.size_blocks))
    }

    fn coverage(&self) -> Coverage {
        let spec = self.volume.replicas[0].slice.spec;
        let shards = spec.size_blocks.div_ceil(spec.shape.shard_blocks.into());
        let nothing = Coverage {
            shards,
            missing: shards,
            in_bucket: 0,
        };
        self.selection.as_ref().map_or(nothing, Selection::coverage)
    }

    /// Returns the paths of the disks from which the data would be read.
    fn sources(&self, disks: &Disks) -> Vec<String> {
        let used = self.selection.iter().flat_map(Selection::disks);
        used.map(|disk| disks.all()[disk].path.display().to_string())
            .collect()
    }

    fn clone_of(&self) -> Option<String> {
        let origin = self
            .volume
            .origin
            .filter(|_| self.target.snapshot.is_none())?;
        let (volume, snapshot) = (origin.volume, Some(origin.generation));
        Some(Target { volume, snapshot }.to_string())
    }

    fn to_row(&self, disks: &Disks) -> [String; 6] {
        let coverage = self.coverage();
        let mut shards = format!("{}/{}", coverage.complete(), coverage.shards);
        if coverage.in_bucket > 0 {
            shards += &format!(" ({} partly in a bucket)", coverage.in_bucket);
        }
        let or_dash = |text: String| if text.is_empty() { "-".into() } else { text };
        [
            self.target.to_string(),
            size(self.size_bytes()),
            shards,
            self.state().into(),
            or_dash(self.sources(disks).join(",")),
            or_dash(self.clone_of().unwrap_or_default()),
        ]
    }

    fn to_json(&self, disks: &Disks) -> Value {
        let coverage = self.coverage();
        let reason = match &self.selection {
            Ok(selection) if selection.has_lost_write() => {
                Some(format!("it contains {LOST_WRITE_DATA}"))
            }
            Ok(selection) => selection
                .describe_unfinished()
                .or_else(|| selection.staleness.as_ref().map(ToString::to_string)),
            Err(error) => Some(error.to_string()),
        };
        let mut entry = json!({
            "name": self.target.to_string(),
            "volume": self.target.volume.to_string(),
            "generation": self.target.snapshot.map(|generation| generation.0),
            "sizeBytes": self.size_bytes(),
            "shards": coverage.shards,
            "missingShards": coverage.missing,
            "shardsInBucket": coverage.in_bucket,
            "state": self.state(),
            "reason": reason,
            "disks": self.sources(disks),
        });
        if self.target.snapshot.is_none() {
            entry["cloneOf"] = json!(self.clone_of());
            entry["replicas"] = self.volume.replicas.iter().map(replica_json).collect();
        }
        entry
    }
}

fn replica_json(replica: &Replica) -> Value {
    let slice = &replica.slice;
    json!({
        "disk": replica.path.to_string_lossy(),
        "slot": slice.spec.position,
        "usedBytes": bytes(slice.used_blocks),
        "epoch": slice.epoch.0,
        "stamp": slice.stamp.seq.0,
        "inSyncSlots": slice.stamp.isr.iter().map(|slot| slot.index()).collect::<Vec<_>>(),
        "incomplete": slice.incomplete,
        "restoring": slice.spec.restoring,
        "s3": slice.spec.s3,
    })
}

fn disk_json(disk: &Disk) -> Value {
    let status = disk.store.status();
    json!({
        "path": disk.path.to_string_lossy(),
        "uuid": disk.uuid(),
        "clean": status.clean,
        "checksums": disk.store.has_checksums(),
        "lostWrite": disk.store.has_lost_write(),
        "usedBytes": status.capacity_bytes - status.free_bytes,
    })
}

fn disk_row(disk: &Disk) -> [String; 4] {
    let status = disk.store.status();
    [
        disk.path.display().to_string(),
        disk.uuid().to_string(),
        size(status.capacity_bytes - status.free_bytes),
        if status.clean { "clean" } else { "crash" }.into(),
    ]
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let disks = Disks::open_with(&args.disks, args.accept_lost_write)?;
    for disk in disks.all().iter().filter(|d| d.store.has_lost_write()) {
        let path = disk.path.display();
        warn(&format!(
            "{path} has lost a write of its metadata, so this list may be outdated"
        ));
    }
    let volumes = catalog::volumes(&disks);
    let entries: Vec<Entry<'_>> = volumes.iter().flat_map(Entry::all_of).collect();
    if args.output.is_json() {
        let document = json!({
            "cluster": disks.cluster(),
            "disks": disks.all().iter().map(disk_json).collect::<Value>(),
            "items": entries.iter().map(|entry| entry.to_json(&disks)).collect::<Value>(),
        });
        return print_document("RescueList", document);
    }
    print_line(&format!("cluster {}\n", disks.cluster()))?;
    print_table(
        ["DISK", "STORE", "USED", "LAST STOP"],
        disks.all().iter().map(disk_row),
    )?;
    if entries.is_empty() {
        return print_line("\nThese disks have no volumes.");
    }
    print_line("")?;
    let header = ["NAME", "SIZE", "SHARDS", "STATE", "DISKS", "CLONE OF"];
    print_table(header, entries.iter().map(|entry| entry.to_row(&disks)))?;
    for selection in entries.iter().flat_map(|entry| &entry.selection) {
        if let Some(unfinished) = selection.describe_unfinished() {
            print_line(&format!("\n{}: {unfinished}.", selection.target))?;
        }
    }
    if entries.iter().any(|entry| entry.state() == "damaged") {
        print_line(&format!("\ndamaged: it contains {LOST_WRITE_DATA}."))?;
    }
    if entries.iter().any(|entry| entry.state() == "unconfirmed") {
        print_line(
            "\nunconfirmed: only the disks of the other replicas can show whether newer data exists. Add them, or \
             read the volume with --accept-stale.",
        )?;
    }
    Ok(())
}
