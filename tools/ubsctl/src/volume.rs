//! `ubsctl volume …`: defines the volume commands, and implements `rename` and `label`.

mod accept_stale;
mod accept_unfinished;
mod arguments;
mod attach;
mod create;
mod delete;
mod detach;
mod durable_checksums;
mod earlier_users;
mod export;
mod flatten;
mod grow;
mod guesses;
mod host_status;
mod import;
mod io_limits;
mod list;
mod pool;
mod requested;
mod reservation;
mod set;
mod show;
mod timeout;
pub(crate) mod top;
pub(crate) mod udev;

pub(crate) use control_health::text::seconds;
pub(crate) use create::{Options, check_server, print_plan, until_ready};

use crate::complete;
use crate::context::{Context, Globals};
use crate::explain;
use crate::output::note_changed;
use crate::output::{Format, document, print_success};
use crate::space;
use arguments::{parse_label, parse_sector_size, parse_stride};
use clap::Subcommand;
use control_state::VolumeChange;
use operations::Failure;
use serde_json::json;
use std::collections::BTreeMap;
use timeout::or_still_running;

#[derive(Subcommand)]
pub(crate) enum Verb {
    /// Create a volume.
    #[command(
        after_help = "Examples:\n  ubsctl volume create data --size 100GiB --wait\n  \
        ubsctl volume create data --size 100GiB --dry-run   # where it would go\n  \
        ubsctl volume create data --size 1TiB --replicas 1 --s3-replica site\n  \
        ubsctl volume create logs --size 1TiB --pool hdd\n  \
        ubsctl volume create plain --size 10GiB --replicas 1 --stride 1 --open-access"
    )]
    Create(create::Create),
    /// Create a volume from a raw disk image: a file, a block device or a pipe.
    #[command(
        after_help = "Examples:\n  ubsctl volume import vm1 --from disk.raw\n  \
        ubsctl volume import vm1 --from /dev/vg0/vm1 --replicas 2\n  \
        xz -dc disk.raw.xz | ubsctl volume import vm1 --from - --size 3GiB\n\
        Holes and zero blocks take no space. The volume is named importing-NAME until all data is \
        flushed. If the import is interrupted, run it again. This machine must be able to reach the \
        storage servers; it does not need clientd."
    )]
    Import(import::Import),
    /// Write a volume or a snapshot as a raw disk image: to a sparse file, a block device or a pipe.
    #[command(after_help = "Examples:\n  ubsctl volume export vm1 --to disk.raw\n  \
        ubsctl volume export vm1@monday --to /dev/vg0/vm1 --yes\n  \
        ubsctl volume export vm1 --to - | zstd > disk.raw.zst\n\
        The volume may be attached: the export reads a temporary, crash-consistent snapshot. This \
        machine must be able to reach the storage servers; it does not need clientd.")]
    Export(export::Export),
    /// List volumes.
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  ubsctl volume ls --health degraded,unavailable\n  \
        ubsctl volume ls 'db-*' --sort used --reverse\n  \
        ubsctl volume ls --label app=web --no-headers"
    )]
    Ls(list::Args),
    /// Show the details of one or more volumes.
    #[command(visible_alias = "info")]
    Show {
        /// Names or UUIDs of the volumes.
        #[arg(required = true, value_name = "VOLUME", add = complete::volumes())]
        volumes: Vec<String>,
    },
    /// Show how much space a volume uses for live data and snapshots, and how much is being freed.
    #[command(
        after_help = "LIVE is the space that would remain if all snapshots were deleted, SNAPSHOTS is the space \
        that this would free, and RECLAIMABLE is being freed in the background. ALLOCATED is their \
        sum, over all full replicas, and WRITTEN is the part of it that holds data. For a single volume, \
        the command also shows how much the deletion of each snapshot would free."
    )]
    Space {
        /// Name or UUID of the volume [default: all volumes]
        #[arg(add = complete::volumes())]
        volume: Option<String>,
    },
    /// Explain the health of a volume, suggest remedies, and show which servers are safe to stop.
    Explain {
        /// Names or UUIDs of the volumes.
        #[arg(required = true, value_name = "VOLUME", add = complete::volumes())]
        volumes: Vec<String>,
    },
    /// List the byte ranges of a volume that no checksum or other replica could verify, or clear that list.
    #[command(after_help = "Examples:\n  ubsctl volume guesses data\n  \
        ubsctl volume guesses data --clear 3   # after you have checked the data\n\
        After a crash, guessed blocks are usually just the last writes, whose checksums were not saved yet. They \
        can be read as usual. `ubsctl doctor` warns until you clear the list.")]
    Guesses {
        /// Name or UUID of the volume.
        #[arg(add = complete::volumes())]
        volume: String,
        /// Clear the list, unless it has changed since this revision, which is printed with the list. The data is not
        /// changed.
        #[arg(long, value_name = "REVISION")]
        clear: Option<u64>,
    },
    /// Delete volumes and their data, either permanently or by moving them to the trash.
    #[command(
        visible_alias = "rm",
        after_help = "Examples:\n  \
        ubsctl volume delete old --yes\n  \
        ubsctl volume delete old --yes --keep-for 7d     # until then: ubsctl volume restore old\n\
        By default, volumes are deleted immediately and permanently. `ubsctl cluster limits \
        --keep-deleted` sets a trash retention for all deletions."
    )]
    Delete(delete::Delete),
    /// Restore deleted volumes from the trash. `volume ls --deleted` lists them.
    #[command(visible_alias = "undelete")]
    Restore {
        /// Names or UUIDs of the volumes.
        #[arg(required = true, value_name = "VOLUME")]
        volumes: Vec<String>,
        /// Restore the volume under this name, for example if its old name was reused. Needs a single volume.
        #[arg(long = "as", value_name = "NAME")]
        name: Option<String>,
    },
    /// Rename a volume.
    #[command(
        after_help = "The volume may be in use. /dev/ublkstor/NAME changes at the next attach, so update \
        /etc/fstab."
    )]
    Rename {
        /// Name or UUID of the volume.
        #[arg(add = complete::volumes())]
        volume: String,
        /// New name of the volume.
        name: String,
    },
    /// Set or remove the labels of a volume. `volume ls` and schedules can select volumes by label.
    #[command(after_help = "Examples:\n  \
        ubsctl volume label data app=web tier=gold\n  \
        ubsctl volume label data tier=      # removes the label\n  \
        ubsctl volume ls --label app=web")]
    Label {
        /// Name or UUID of the volume.
        #[arg(add = complete::volumes())]
        volume: String,
        /// The labels to set. KEY= without a value removes a label.
        #[arg(required = true, value_name = "KEY=VALUE", value_parser = parse_label)]
        labels: Vec<(String, String)>,
    },
    /// Grow a volume, even while it is in use. Resize its file system yourself afterwards.
    #[command(
        visible_alias = "resize",
        after_help = "Examples:\n  \
        ubsctl volume grow data --size 200GiB --wait\n  \
        resize2fs /dev/ublkb0      # ext4, mounted or not\n  \
        xfs_growfs /mnt/data       # xfs, mounted\n\
        The volume has its new size when each in-sync store has grown its part of it. With Linux 6.16 or \
        later, a ublk device grows at once; on earlier kernels, detach and attach the volume."
    )]
    Grow(grow::Grow),
    /// Create a clone of a snapshot, like `snapshot clone`.
    #[command(hide = true)]
    Clone(crate::snapshot::CloneArgs),
    /// Make a clone independent of its origin by copying the data that they share, even while it is in use.
    #[command(after_help = "Examples:\n  \
        ubsctl volume flatten data2 --wait\n  \
        ubsctl volume delete data --with-snapshots --yes   # the origin is no longer needed\n\
        Each store copies the data locally, and needs free space for it. The snapshots and clones of \
        the volume keep their contents. A flatten cannot be cancelled or undone. The command succeeds \
        if the volume is not a clone, except that --wait fails if a flatten has lost blocks.")]
    Flatten {
        /// Name or UUID of the volume.
        #[arg(add = complete::volumes())]
        volume: String,
        /// Wait until the volume is independent.
        #[arg(long)]
        wait: bool,
    },
    /// Change a volume's number of replicas, its S3 replica, its failure domain, its pool, its IO limits, its
    /// reservation or the number of stores that it is spread over, while it is in use. The sector size can be changed
    /// while the volume is detached.
    #[command(after_help = "Examples:\n  \
        ubsctl volume set data --replicas 3 --dry-run   # what would be copied where\n  \
        ubsctl volume set data --replicas 3 --wait\n  \
        ubsctl volume set data --replicas 1 --s3-replica site\n  \
        ubsctl volume set data --replicas 2 --no-s3-replica\n  \
        ubsctl volume set data --domain rack\n  \
        ubsctl volume set data --pool hdd --wait\n  \
        ubsctl volume set data --iops-max 5000 --bytes-per-s-max 200MiB\n  \
        ubsctl volume set data --sector-size 512 --yes\n\
        No replica is removed before the new ones are in sync. A new `volume set` replaces one that \
        is in progress.")]
    Set(set::Set),
    /// Attach a volume to this machine and mount it. It can also create the file system, encrypt it, and mount it at every
    /// boot.
    #[command(
        after_help = "Examples:\n  ubsctl volume mount data /srv/data --mkfs ext4\n  \
        ubsctl volume mount pg /var/lib/postgresql --mkfs xfs --luks /etc/keys/pg.key --before postgresql\n\
        Only a volume that has never been written to is formatted, so the command can be repeated."
    )]
    Mount(crate::mount::Mount),
    /// Unmount a volume of `volume mount`, stop mounting it at boot, and detach it.
    #[command(visible_alias = "umount")]
    Unmount(crate::mount::Unmount),
    /// Attach volumes to a host as block devices or NBD exports.
    #[command(
        after_help = "Examples:\n  mkfs.ext4 \"$(ubsctl volume attach data --on web1 --wait)\"\n  \
        qemu-img info \"$(ubsctl volume attach data --on web1 --via nbd --wait)\"\n  \
        ubsctl volume attach vm1 --on node1 --vm --wait\n  \
        ubsctl volume attach vm1 --on node2 --migrate --wait   # then migrate the guest\n  \
        ubsctl volume detach vm1 --from node1 --wait"
    )]
    Attach(attach::Attach),
    /// Detach volumes from their hosts. Unmount them first.
    Detach {
        /// Names or UUIDs of the volumes.
        #[arg(required = true, value_name = "VOLUME", add = complete::volumes())]
        volumes: Vec<String>,
        /// Detach the volumes only from this host. Required during a live migration: name the source to complete it, or
        /// the target to abort it.
        #[arg(long, value_name = "HOST", add = complete::hosts())]
        from: Option<String>,
        /// Wait until the volumes are detached.
        #[arg(long)]
        wait: bool,
    },
    /// Detach volumes from a dead host. The host's unflushed writes are lost.
    ForceDetach {
        /// Names or UUIDs of the volumes.
        #[arg(required = true, value_name = "VOLUME", add = complete::volumes())]
        volumes: Vec<String>,
        /// Detach the volumes only from this host. Required during a live migration.
        #[arg(long, value_name = "HOST", add = complete::hosts())]
        from: Option<String>,
        /// Refuse the detach while that host still reports to metad.
        #[arg(long, requires = "from")]
        if_offline: bool,
        /// Confirm the forced detach.
        #[arg(long)]
        yes: bool,
    },
    /// Make a volume usable again, with old data, after the disk with its last in-sync replica was reverted to an
    /// earlier state, for example by a VM snapshot.
    #[command(
        after_help = "Examples:\n  ubsctl volume accept-reverted data          # lists the snapshots that are lost\n  \
        ubsctl volume accept-reverted data --yes\n\
        Snapshots that the reverted replica lacks are deleted, and the volume can be attached again. Check its file \
        system afterwards. This machine must be able to reach the storage servers; it does not need clientd."
    )]
    AcceptReverted {
        /// Name or UUID of the volume.
        #[arg(add = complete::volumes())]
        volume: String,
        /// Confirm that you accept the old data, and that the snapshots which the reverted replica lacks are deleted.
        #[arg(long)]
        yes: bool,
    },
    /// Continue with the newest remaining replica, after the last in-sync replica of a volume was permanently lost.
    #[command(
        after_help = "Examples:\n  ubsctl volume accept-stale data          # says what would be lost\n  \
        ubsctl volume accept-stale data --yes\n\
        The volume loses the writes and snapshots that this replica has missed, and its attachment ends. The lost \
        replica is discarded even if its disk returns. This machine must be able to reach the storage servers; it \
        does not need clientd."
    )]
    AcceptStale(accept_stale::AcceptStale),
    /// Make a volume usable with partial contents, after a restored or rebuilt metad has found that its rollback,
    /// import or restore did not finish.
    #[command(
        after_help = "Examples:\n  ubsctl volume accept-unfinished data          # lists the alternatives\n  \
        ubsctl volume accept-unfinished data --yes\n\
        This changes no data. The file system on the volume is probably corrupt, so prefer to repeat the operation."
    )]
    AcceptUnfinished {
        /// Name or UUID of the volume.
        #[arg(add = complete::volumes())]
        volume: String,
        /// Confirm that you accept the partial contents.
        #[arg(long)]
        yes: bool,
    },
}

impl Verb {
    /// Names this machine's host in an attach that names none.
    pub(crate) fn default_to_this_host(&mut self, globals: &Globals) -> Result<(), Failure> {
        let Self::Attach(attach) = self else {
            return Ok(());
        };
        attach.default_to_this_host(globals)
    }

    /// Returns the bucket in which the command asks for an S3 replica.
    pub(crate) fn s3_bucket(&self) -> Option<&str> {
        if let Self::Create(create) = self {
            return create.s3_replica.as_deref();
        }
        let Self::Set(set) = self else { return None };
        set.new_s3_bucket()
    }
}

pub(crate) async fn run(verb: Verb, context: &Context, globals: &Globals) -> Result<(), Failure> {
    match verb {
        Verb::Mount(args) => crate::mount::mount(&args, globals).await,
        Verb::Unmount(args) => crate::mount::unmount(&args, globals).await,
        Verb::Create(args) => create::run(context, args).await,
        Verb::Import(args) => import::run(context, args).await,
        Verb::Export(args) => export::run(context, &args).await,
        Verb::Ls(args) => list::run(context, &args).await,
        Verb::Show { volumes } => show::run(context, &volumes).await,
        Verb::Space { volume } => space::volumes(context, volume.as_deref()).await,
        Verb::Explain { volumes } => explain::volumes(context, &volumes).await,
        Verb::Guesses { volume, clear } => guesses::run(context, &volume, clear).await,
        Verb::Delete(args) => delete::run(context, &args).await,
        Verb::Restore { volumes, name } => delete::restore(context, &volumes, name).await,
        Verb::Rename { volume, name } => rename(context, &volume, name).await,
        Verb::Label { volume, labels } => label(context, &volume, labels).await,
        Verb::Grow(args) => grow::run(context, &args).await,
        Verb::Clone(args) => crate::snapshot::clone(context, args).await,
        Verb::Flatten { volume, wait } => flatten::run(context, &volume, wait).await,
        Verb::Set(args) => set::run(context, &args).await,
        Verb::Attach(args) => attach::run(context, &args).await,
        Verb::Detach {
            volumes,
            from,
            wait,
        } => match from {
            Some(from) => detach::detach_from(context, &volumes, &from, wait).await,
            None => detach::detach(context, &volumes, wait).await,
        },
        Verb::ForceDetach {
            volumes,
            from,
            if_offline,
            yes,
        } => match from {
            Some(from) => {
                detach::force_detach_from(context, &volumes, &from, if_offline, yes).await
            }
            None => detach::force_detach(context, &volumes, yes).await,
        },
        Verb::AcceptReverted { volume, yes } => accept_reverted(context, &volume, yes).await,
        Verb::AcceptStale(options) => accept_stale::run(context, &options).await,
        Verb::AcceptUnfinished { volume, yes } => {
            accept_unfinished::run(context, &volume, yes).await
        }
    }
}

async fn accept_reverted(context: &Context, volume: &str, yes: bool) -> Result<(), Failure> {
    let volume = context.volume(volume).await?;
    let name = volume.name.clone();
    let deleted = operations::accept_reverted::run(context, volume, yes).await?;
    note_changed(deleted.is_some());
    let sentence = match deleted {
        None => {
            format!("the stores of volume {name} have all its snapshots; it can be used as it is")
        }
        Some(deleted) => format!(
            "volume {name} continues with the data that its stores have; check its file system. Snapshots deleted: {}",
            operations::recovery_host::list_or_none(&Vec::from_iter(
                deleted.iter().map(String::as_str)
            ))
        ),
    };
    print_success(context.format, &sentence);
    Ok(())
}

async fn rename(context: &Context, volume: &str, name: String) -> Result<(), Failure> {
    let volume = context.volume(volume).await?;
    let change = VolumeChange::Rename(name.clone());
    context.client.change_volume(volume.id, change).await?;
    let was = volume.name;
    note_changed(was != name);
    print_success(
        context.format,
        &format!("volume {was} was renamed to {name}"),
    );
    Ok(())
}

async fn label(
    context: &Context,
    volume: &str,
    labels: Vec<(String, String)>,
) -> Result<(), Failure> {
    let volume = context.volume(volume).await?;
    let labels: BTreeMap<String, String> = labels.into_iter().collect();
    let change = VolumeChange::Label(labels);
    context.client.change_volume(volume.id, change).await?;
    let (before, volume) = (volume.labels, context.volume(&volume.id.to_string()).await?);
    note_changed(volume.labels != before);
    let labels = show::labels(&volume.labels);
    match context.format {
        Format::Table => {
            print_success(context.format, &format!("volume {}: {labels}", volume.name))
        }
        Format::Json => {
            let body = json!({ "name": volume.name, "labels": volume.labels });
            document("VolumeLabels", body);
        }
        Format::Name => {}
    }
    Ok(())
}
