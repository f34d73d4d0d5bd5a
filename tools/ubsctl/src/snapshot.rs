//! `ubsctl snapshot …`: creates, lists and deletes copy-on-write snapshots, and creates views and clones of them.

mod compare;
mod export;
mod import;
pub(crate) mod owner;
mod rollback;

use crate::complete;
use crate::context::{Context, Globals};
use crate::idempotent::{Deletions, IfExists};
use crate::mount::{self, CopyOptions};
use crate::output::{Detail, Format, Row, document, print_detail, print_details, print_list, time};
use clap::Subcommand;
use control_api::{SnapshotView, VolumeView};
use control_state::{Command, Origin};
use documents::snapshot::{Snapshot, state};
use operations::Failure;
use operations::creation::{self, create_or_find, not_derived};
use operations::lookup::named;
use operations::snapshot_name::{SnapshotName, snapshot, snapshot_to_delete};
use serde_json::{Value, json};
use shardmap::units::VolumeId;
use std::path::PathBuf;
use transfer::full_name;
use uuid::Uuid;

#[derive(Subcommand)]
pub(crate) enum Verb {
    /// Create a crash-consistent snapshot of one volume, or of several at the same moment. No data is copied.
    #[command(after_help = "Examples:\n  \
        ubsctl snapshot create data before-upgrade\n  \
        ubsctl snapshot create data@nightly log@nightly    # both at the same moment\n  \
        ubsctl snapshot create data,log nightly            # the same\n\
        Snapshots of several volumes are crash-consistent as a group. Writes to the volumes pause \
        for at most 3 s. Either all snapshots of the group complete, or none does.")]
    Create {
        /// VOLUME@NAME for each volume, or a comma-separated list of volumes followed by the snapshot's name. Without a
        /// name, the snapshot is named after the time in UTC.
        #[arg(required = true, value_name = "VOLUME@NAME")]
        snapshots: Vec<String>,
        /// Return at once, without waiting until the snapshot is complete.
        #[arg(long)]
        no_wait: bool,
        /// Do nothing, instead of failing, if the snapshot or the whole group already exists.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// List the snapshots of one volume or of all volumes.
    #[command(visible_alias = "list")]
    Ls {
        /// List only the snapshots of this volume, given by name or UUID.
        #[arg(add = complete::volumes())]
        volume: Option<String>,
    },
    /// Show the details of one or more snapshots.
    #[command(visible_alias = "info")]
    Show {
        /// The snapshots to show.
        #[arg(required = true, value_name = "VOLUME@NAME", add = complete::snapshots())]
        snapshots: Vec<SnapshotName>,
    },
    /// Mount a temporary, writable copy of a snapshot on this machine, to restore single files.
    #[command(
        after_help = "Example:\n  ubsctl snapshot mount data@mon /mnt/old\n  cp -a /mnt/old/report.odt /srv/data/\n  \
        ubsctl snapshot unmount /mnt/old\nThe copy is a clone, on which the file system replays its journal. The snapshot \
        does not change."
    )]
    Mount {
        /// The snapshot to mount.
        #[arg(value_name = "VOLUME@NAME", add = complete::snapshots())]
        snapshot: SnapshotName,
        #[command(flatten)]
        options: CopyOptions,
    },
    /// Unmount the copy of a snapshot, and delete that copy.
    #[command(visible_alias = "umount")]
    Unmount(mount::Unmount),
    /// Create a view: a read-only volume that shows a snapshot. Attach and delete it like any other volume.
    #[command(after_help = "Examples:\n  \
        ubsctl snapshot view data@mon data-mon\n  \
        ubsctl volume attach data-mon --on HOST --wait\n  \
        ubsctl volume delete data-mon\n\
        No data is copied. The snapshot cannot be deleted while the view exists. A file system that \
        was mounted during the snapshot cannot replay its journal on a view, so recent files look truncated: restore \
        files with `snapshot mount`.")]
    View {
        /// The snapshot that the view shows. It must not be pending (still being created).
        #[arg(value_name = "VOLUME@NAME", add = complete::snapshots())]
        snapshot: SnapshotName,
        /// Name of the new volume.
        #[arg(value_name = "VIEW")]
        name: String,
        /// Do nothing, instead of failing, if a view of this snapshot already has the name.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Create a clone: a writable, copy-on-write volume that starts with the contents of a snapshot.
    #[command(after_help = "Examples:\n  \
        ubsctl snapshot clone data@mon data2 --wait\n  \
        ubsctl volume attach data2 --on HOST --wait\n\
        No data is copied: a clone is on the stores of its origin, and uses space only for what is \
        written to it. The origin cannot be deleted while it has clones. The snapshot can, and its \
        space is freed with the last clone. `volume flatten` makes a clone independent. \
        A clone has the same file system UUID as its origin, so \
        mount xfs with -o nouuid.")]
    Clone(CloneArgs),
    /// Roll a detached volume back to one of its snapshots. The current contents are saved as a new snapshot.
    #[command(after_help = "Examples:\n  \
        ubsctl volume detach data --wait\n  \
        ubsctl snapshot rollback data@mon --yes --wait --timeout 3600\n  \
        ubsctl snapshot rollback data@mon --keep-as bad --yes\n  \
        ubsctl snapshot rollback data@bad --yes            # undo it, even while it runs\n  \
        ubsctl snapshot rollback data@mon log@mon --dry-run   # is there space for both?\n\
        A storaged writes only the blocks that differ, which needs space on the stores. Newer \
        snapshots are kept. The volume cannot be attached until the rollback is complete. To \
        inspect the snapshot first, use `snapshot view`; to use both states, use `snapshot clone`.")]
    Rollback(rollback::Args),
    /// List the ranges that changed between two snapshots, without reading their data.
    #[command(after_help = "Examples:\n  \
        ubsctl snapshot diff data@tue --since mon\n  \
        ubsctl snapshot diff data@mon -o json     # all written ranges\n\
        Blocks that were rewritten with the same bytes count as changed. OFFSET and LENGTH are in \
        bytes.")]
    Diff {
        /// The snapshot whose changes are listed.
        #[arg(value_name = "VOLUME@NAME", add = complete::snapshots())]
        snapshot: SnapshotName,
        /// Compare with this earlier snapshot of the same volume. By default, compare with an empty volume.
        #[arg(long, value_name = "NAME")]
        since: Option<String>,
    },
    /// Check that all in-sync replicas of a snapshot are identical. The volume stays in use.
    #[command(after_help = "Examples:\n  \
        ubsctl snapshot create data now && ubsctl snapshot compare data@now\n  \
        ubsctl snapshot compare data@now --bytes-per-s-max 32MiB\n\
        Each store reads its whole part of the snapshot and returns digests. This machine must be \
        able to reach the storage servers. The exit code is 1 if stores have different data, cannot \
        read it, or do not answer. OFFSET and LENGTH are in bytes.")]
    Compare {
        /// The snapshot to check. It must not be pending (still being created).
        #[arg(value_name = "VOLUME@NAME", add = complete::snapshots())]
        snapshot: SnapshotName,
        /// Limit each store to reading this many bytes per second, such as 32MiB [default: no limit]
        #[arg(long, value_name = "SIZE", value_parser = compare::parse_rate)]
        bytes_per_s_max: Option<u64>,
    },
    /// Export a snapshot, or only the changes since an earlier one, as a stream to a file or a pipe.
    #[command(after_help = "Examples:\n  \
        ubsctl snapshot export data@mon --to mon.ubs\n  \
        ubsctl snapshot export data@tue --since mon --to tue.ubs\n  \
        ubsctl snapshot export data@tue | ssh vault ubsctl snapshot import --to data.img\n\
        The stream has checksums, and the import detects a truncated or corrupt one. The volume \
        stays in use. This machine must be able to reach the storage servers.")]
    Export {
        /// The snapshot to export.
        #[arg(value_name = "VOLUME@NAME", add = complete::snapshots())]
        snapshot: SnapshotName,
        /// Make an incremental export, with only the changes since this earlier snapshot of the same volume.
        #[arg(long, value_name = "NAME")]
        since: Option<String>,
        /// Write the stream to this new file. Use `-` for standard output.
        #[arg(long, value_name = "FILE", default_value = "-")]
        to: PathBuf,
        /// Continue if no replica can read a block: write zeroes in its place, list such blocks, and exit with 1.
        #[arg(long)]
        skip_unreadable: bool,
    },
    /// Import a stream from `snapshot export` into a block device or an image file.
    #[command(after_help = "Examples:\n  \
        ubsctl snapshot import --from mon.ubs --to data.img\n  \
        ubsctl snapshot import --from tue.ubs --to data.img     # incremental\n  \
        ubsctl snapshot import --from mon.ubs --to /dev/ublkb3  # into an attached volume\n\
        Import incremental streams in the order of their snapshots, and do not modify the target in \
        between. The file TARGET.ubs-import records which snapshot an image file holds. A block \
        device has no such record, so the import compares only a sample of its blocks with the \
        base.")]
    Import {
        /// Read the stream from this file. Use `-` for standard input.
        #[arg(long, value_name = "FILE", default_value = "-")]
        from: PathBuf,
        /// Write to this file, or to this unused block device, which must be at least as large as the volume.
        #[arg(long, value_name = "PATH")]
        to: PathBuf,
        /// Overwrite a target that contains data, or apply an incremental stream even if ubsctl cannot verify that the
        /// target holds the snapshot that the stream is based on.
        #[arg(long)]
        overwrite: bool,
    },
    /// Keep a snapshot that a schedule created, so that the schedule's retention no longer deletes it.
    Keep {
        /// The snapshot to keep.
        #[arg(value_name = "VOLUME@NAME", add = complete::snapshots())]
        snapshot: SnapshotName,
    },
    /// Delete snapshots. Their space is freed in the background, and other snapshots are not affected.
    #[command(visible_alias = "delete")]
    Rm {
        /// The snapshots to delete.
        #[arg(required = true, value_name = "VOLUME@NAME", add = complete::snapshots())]
        snapshots: Vec<SnapshotName>,
        /// Do nothing; accepted for consistency with other commands. Snapshots are deleted without confirmation.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        if_exists: IfExists,
    },
}

#[derive(clap::Args)]
pub(crate) struct CloneArgs {
    /// The snapshot to clone. It must not be pending (still being created).
    #[arg(value_name = "VOLUME@NAME", add = complete::snapshots())]
    snapshot: SnapshotName,
    /// Name of the new volume.
    #[arg(value_name = "CLONE")]
    name: String,
    /// Wait until the clone is ready.
    #[arg(long)]
    wait: bool,
    /// Do nothing, instead of failing, if a clone of this snapshot already has the name.
    #[arg(long)]
    if_not_exists: bool,
}

pub(crate) async fn run(verb: Verb, globals: &Globals) -> Result<(), Failure> {
    let context = &Context::new(globals)?;
    match verb {
        Verb::Mount { snapshot, options } => mount(context, globals, &snapshot, &options).await,
        Verb::Unmount(args) => mount::unmount(&args, globals).await,
        Verb::Create {
            snapshots,
            no_wait,
            if_not_exists,
        } => {
            let snapshots = with_default_name(snapshots, if_not_exists)?;
            let (volumes, name) = volumes_and_name(&snapshots)?;
            create(context, &volumes, name, !no_wait, if_not_exists).await
        }
        Verb::Ls { volume } => ls(context, volume.as_deref()).await,
        Verb::Show { snapshots } => show(context, &snapshots).await,
        Verb::Keep { snapshot } => owner::keep(context, &snapshot).await,
        Verb::View {
            snapshot,
            name,
            if_not_exists,
        } => view(context, &snapshot, name, if_not_exists).await,
        Verb::Clone(args) => clone(context, args).await,
        Verb::Rollback(args) => rollback::run(context, args).await,
        Verb::Diff { snapshot, since } => export::diff(context, &snapshot, since.as_deref()).await,
        Verb::Compare {
            snapshot,
            bytes_per_s_max,
        } => compare::run(context, &snapshot, bytes_per_s_max).await,
        Verb::Export {
            snapshot,
            since,
            to,
            skip_unreadable,
        } => export::export(context, &snapshot, since.as_deref(), &to, skip_unreadable).await,
        Verb::Import {
            from,
            to,
            overwrite,
        } => import::run(context, &from, &to, overwrite).await,
        Verb::Rm {
            snapshots,
            yes: _,
            if_exists,
        } => rm(context, &snapshots, if_exists).await,
    }
}

fn with_default_name(mut words: Vec<String>, if_not_exists: bool) -> Result<Vec<String>, Failure> {
    if matches!(&words[..], [volumes] if !volumes.contains('@')) {
        if if_not_exists {
            return Err(Failure::usage(
                "--if-not-exists needs the name of the snapshot; use VOLUME@NAME",
            ));
        }
        words.push(jiff::Timestamp::now().strftime("%Y%m%d-%H%M%S").to_string());
    }
    Ok(words)
}

async fn mount(
    context: &Context,
    globals: &Globals,
    wanted: &SnapshotName,
    options: &CopyOptions,
) -> Result<(), Failure> {
    let s = snapshot(context, wanted).await?;
    let (id, origin) = (
        VolumeId(*Uuid::new_v4().as_bytes()),
        Origin {
            volume: s.volume,
            generation: s.generation,
        },
    );
    let create = async |name: &str| {
        context
            .client
            .create_clone(id, name.to_owned(), origin)
            .await?;
        crate::volume::until_ready(context, id, name)
            .await
            .map(drop)
    };
    mount::mount_copy(
        context,
        globals,
        &format!("snapshot {}", full_name(&s)),
        options,
        create,
    )
    .await
}

/// Parses the arguments of `snapshot create`, either `a@s b@s` or `a,b s`, into the volumes and the snapshot's name.
fn volumes_and_name(words: &[String]) -> Result<(Vec<&str>, &str), Failure> {
    if let [volumes, name] = words
        && !volumes.contains('@')
        && !name.contains('@')
    {
        return Ok((volumes.split(',').collect(), name));
    }
    let named = words.iter().map(|word| match word.split_once('@') {
        Some((volume, name)) if !volume.is_empty() && !name.is_empty() => Ok((volume, name)),
        _ => Err(Failure::usage(format!(
            "{word:?} does not name a snapshot; use VOLUME@NAME, for each volume"
        ))),
    });
    let named: Vec<_> = named.collect::<Result<_, _>>()?;
    let name = named.first().map_or("", |(_, name)| name);
    match named.iter().find(|(_, other)| *other != name) {
        None => Ok((named.iter().map(|(volume, _)| *volume).collect(), name)),
        Some((_, other)) => Err(Failure::usage(format!(
            "the snapshots of a group must have the same name, but {name} and {other} differ; use one name, \
             or create them separately"
        ))),
    }
}

async fn create(
    context: &Context,
    volumes: &[&str],
    name: &str,
    wait: bool,
    if_not_exists: bool,
) -> Result<(), Failure> {
    let mut found: Vec<VolumeView> = Vec::new();
    for volume in volumes {
        found.push(context.volume(volume).await?);
    }
    let changed = creation::snapshots(context, &found, name, if_not_exists).await?;
    let is_single = found.len() == 1;
    let mut made = Vec::new();
    for volume in &found {
        let wanted = SnapshotName {
            volume: volume.id.to_string(),
            name: name.to_owned(),
        };
        let shown = format!("{}@{name}", volume.name);
        made.push(if wait {
            until_complete(context, &wanted, &shown, is_single).await?
        } else {
            snapshot(context, &wanted).await?
        });
    }
    if context.format == Format::Json {
        let items: Vec<Value> = made.iter().map(|s| json!(Snapshot::from(s))).collect();
        document(
            "SnapshotList",
            json!({ "items": items, "changed": changed }),
        );
    } else {
        print(context, &made);
    }
    Ok(())
}

/// Waits until the snapshot is no longer pending. `shown` is its name for messages. `is_single` is true if it is not
/// part of a group.
async fn until_complete(
    context: &Context,
    wanted: &SnapshotName,
    shown: &str,
    is_single: bool,
) -> Result<SnapshotView, Failure> {
    let complete = |s: Option<&SnapshotView>| match s {
        None if is_single => Err(Failure::NotFound(format!(
            "snapshot {shown} or its volume was deleted while this command waited; see `ubsctl events`"
        ))),
        None => Err(Failure::error(format!(
            "snapshot {shown} and the rest of its group were aborted, because the volumes could not all be \
             paused at the same moment; try again; `ubsctl events` shows which volume changed its host or \
             timed out"
        ))),
        Some(s) => Ok(Some(s.clone()).filter(|s| !s.pending)),
    };
    let ended = context
        .follow_snapshot(&wanted.to_string(), complete)
        .await?;
    ended.ok_or_else(|| {
        let (volume, _) = shown.split_once('@').unwrap_or((shown, ""));
        Failure::StillRunning(format!(
            "snapshot {shown} is still pending and will complete in the background; see `ubsctl volume \
             explain {volume}`"
        ))
    })
}

async fn ls(context: &Context, volume: Option<&str>) -> Result<(), Failure> {
    let of = match volume {
        // Look up the volume, so that a mistyped name gives an error instead of an empty list.
        Some(volume) => context.volume(volume).await?.id.to_string(),
        None => String::new(),
    };
    let mut all = context.client.snapshots(named(&of)).await?.list;
    all.sort_by(|a, b| (&a.volume_name, a.generation).cmp(&(&b.volume_name, b.generation)));
    print(context, &all);
    Ok(())
}

fn print(context: &Context, all: &[SnapshotView]) {
    let rows = all.iter().map(|s| Row {
        name: full_name(s),
        cells: vec![
            s.volume_name.clone(),
            s.name.clone(),
            state(s).into(),
            s.generation.0.to_string(),
            time(s.created_unix_ms),
            documents::snapshot::owner(&s.owner),
        ],
        json: json!(Snapshot::from(s)),
    });
    let columns = &["VOLUME", "NAME", "STATE", "GENERATION", "CREATED", "OWNER"];
    print_list(context.format, "SnapshotList", columns, rows);
}

async fn show(context: &Context, all: &[SnapshotName]) -> Result<(), Failure> {
    let mut shown = Vec::new();
    for wanted in all {
        shown.push(detail(&snapshot(context, wanted).await?));
    }
    print_details(context.format, "Snapshot", shown);
    Ok(())
}

fn detail(s: &SnapshotView) -> Detail {
    let pairs = vec![
        ("volume", s.volume_name.clone()),
        ("name", s.name.clone()),
        ("state", state(s).into()),
        ("generation", s.generation.0.to_string()),
        ("created", time(s.created_unix_ms)),
        ("owner", documents::snapshot::owner(&s.owner)),
    ];
    Detail {
        name: full_name(s),
        pairs,
        json: json!(Snapshot::from(s)),
    }
}

async fn view(
    context: &Context,
    wanted: &SnapshotName,
    name: String,
    if_not_exists: bool,
) -> Result<(), Failure> {
    let s = snapshot(context, wanted).await?;
    let id = VolumeId(*Uuid::new_v4().as_bytes());
    let origin = Origin {
        volume: s.volume,
        generation: s.generation,
    };
    let create = async || context.client.create_view(id, name.clone(), origin).await;
    let find = async || context.live_volume(&name).await;
    let (id, changed) = match create_or_find(if_not_exists, create, find).await? {
        None => (id, true),
        Some(existing)
            if existing.shows == full_name(&s)
                && context.shown_by(&existing).await?.0.id == s.volume =>
        {
            (existing.id, false)
        }
        Some(_) => return Err(not_derived(&name, "view", &s)),
    };
    let pairs = [("view", name.clone()), ("shows", full_name(&s))];
    let json =
        json!({ "name": name, "id": id.to_string(), "shows": full_name(&s), "changed": changed });
    print_detail(context.format, "View", &name, &pairs, json);
    Ok(())
}

pub(crate) async fn clone(context: &Context, args: CloneArgs) -> Result<(), Failure> {
    let CloneArgs {
        snapshot: ref wanted,
        name,
        wait,
        if_not_exists,
    } = args;
    let s = snapshot(context, wanted).await?;
    let (id, changed) = creation::clone(context, &s, &name, if_not_exists).await?;
    if wait {
        crate::volume::until_ready(context, id, &name).await?;
    }
    let pairs = [("clone", name.clone()), ("clone of", full_name(&s))];
    let json =
        json!({ "name": name, "id": id.to_string(), "cloneOf": full_name(&s), "changed": changed });
    print_detail(context.format, "Clone", &name, &pairs, json);
    Ok(())
}

async fn rm(context: &Context, all: &[SnapshotName], if_exists: IfExists) -> Result<(), Failure> {
    let mut deletions = Deletions::new(context, "snapshot", if_exists);
    let mut steps = Vec::new();
    for wanted in all {
        let found = snapshot_to_delete(context, wanted, if_exists.is_set).await;
        let Some(s) = deletions.found(&wanted.to_string(), found)? else {
            continue;
        };
        let delete = Command::DeleteSnapshot {
            volume: s.volume,
            generation: s.generation,
        };
        let sentence = format!("snapshot {} is deleted", full_name(&s));
        steps.push((full_name(&s), (delete, sentence)));
    }
    deletions.run_all(steps).await
}
