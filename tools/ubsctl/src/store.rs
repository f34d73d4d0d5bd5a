//! `ubsctl store …`: defines the store commands, and prepares, lists, inspects and removes stores, which are the disks and files of the servers.

use crate::admin_state;
use crate::complete;
use crate::context::{Context, Globals};
use crate::idempotent::{Deletions, IfExists};
use crate::local_server::{LocalServer, ServerOption};
use crate::moves;
use crate::output::{Detail, Row, or_dash, print_detail, print_details, print_list, size, time};
use crate::space;
use crate::store_device::{Device, info_json, keep_prepared, prepare, refusal};
use crate::store_fsck;
use crate::store_grow;
use crate::store_leftovers;
use crate::store_replace;
use crate::{store_add, store_scrub, store_wipe};
use ::store::{Store, StoreInfo};
use clap::Subcommand;
use control_api::{Liveness, StoreHealth, StoreReport, StoreView};
use control_state::{AdminState, Command};
use documents::store::{has_checksum_journal, needs_initial_scrub, state};
use operations::Failure;
use operations::lookup::named;
use serde_json::json;
use std::path::{Path, PathBuf};
use uuid::Uuid;

#[derive(Subcommand)]
pub(crate) enum Verb {
    /// List the stores, the disks and files of the storage servers.
    #[command(visible_alias = "list")]
    Ls,
    /// Show the details of stores from metad, or read the superblock of a device or file on this machine.
    #[command(visible_alias = "info")]
    Show {
        /// IDs or UUIDs of the stores, or a single path on this machine, which must contain a slash.
        #[arg(required = true, value_name = "STORE", add = complete::stores())]
        stores: Vec<String>,
    },
    /// Show how much space live data and snapshots use on each store. See also `ubsctl volume space`.
    Space {
        /// ID or UUID of the store [default: all stores]
        #[arg(add = complete::stores())]
        store: Option<String>,
    },
    /// Grow stores after their devices were enlarged. The stores stay online.
    #[command(
        after_help = "First enlarge the device on its server, for example with `lvextend`, or with `fallocate -l` \
        for a file. A store cannot shrink."
    )]
    Grow {
        /// IDs or UUIDs of the stores.
        #[arg(required = true, value_name = "STORE", add = complete::stores())]
        stores: Vec<String>,
    },
    /// Add a device or file on this machine to its server, as a new store. storaged keeps running.
    #[command(
        after_help = "Examples:\n  ubsctl store add /dev/sdc\n  ubsctl store add /dev/sdd --pool hdd\n\
        Run the command as root on the server. It can be repeated, because it never erases a store of this cluster."
    )]
    Add(store_add::Args),
    /// Remove a store that has no replicas from its server and from the cluster, and make its disk blank.
    #[command(
        after_help = "Example: ubsctl store evacuate store-3 --wait && ubsctl store wipe /dev/sdc --yes\n\
        Run the command as root on the machine that has the disk. It does not overwrite the old data."
    )]
    Wipe(store_wipe::Args),
    /// Verify the checksums of all data on this server now, and repair corrupt blocks from other replicas.
    #[command(after_help = "Example: ubsctl store scrub --wait\n\
        Run the command as root on the server. Each store reads at most 64 MiB/s, and leaves its disk to the volumes for \
        at least half of the time.")]
    Scrub(store_scrub::Args),
    /// Replace the disk of a store, whether it works or is lost, with an empty device on this machine.
    #[command(after_help = "Example: ubsctl store replace store-3 /dev/sdc\n\
                      Run the command as root on the server. A working store is copied, and removed when it is empty; the \
                      command waits for that. For a lost store, the device takes over its identity and is resilvered in the \
                      background.")]
    Replace {
        /// ID or UUID of the store.
        #[arg(add = complete::stores())]
        store: String,
        #[command(flatten)]
        device: Device,
        #[command(flatten)]
        checks: store_replace::Checks,
    },
    /// Move all replicas off stores, so that their disks can be removed.
    #[command(
        visible_alias = "drain",
        after_help = "Volumes stay in use and keep all their replicas throughout. `uncordon` cancels the \
        evacuation; moves that have started continue."
    )]
    Evacuate {
        /// IDs or UUIDs of the stores.
        #[arg(required = true, value_name = "STORE", add = complete::stores())]
        stores: Vec<String>,
        #[command(flatten)]
        how: moves::MoveOptions,
    },
    /// Stop placing new replicas on stores. Existing replicas stay.
    Cordon {
        /// IDs or UUIDs of the stores.
        #[arg(required = true, value_name = "STORE", add = complete::stores())]
        stores: Vec<String>,
    },
    /// Allow new replicas on stores again. This also cancels an evacuation.
    Uncordon {
        /// IDs or UUIDs of the stores.
        #[arg(required = true, value_name = "STORE", add = complete::stores())]
        stores: Vec<String>,
    },
    /// Declare stores permanently lost, so that volumes stop waiting for them.
    #[command(
        after_help = "Detached volumes are then repaired without these stores, and after a restore of metad, \
        volumes no longer wait for them. The stores' data is discarded even if they return. The \
        command is refused if metad knows that a store has the last in-sync replica of some data. \
        `store replace` includes this step."
    )]
    GiveUp {
        /// IDs or UUIDs of the stores.
        #[arg(required = true, value_name = "STORE", add = complete::stores())]
        stores: Vec<String>,
        /// Only let this volume continue, if it is blocked after a restore of metad. Its replicas may have moved since
        /// the metadata backup, to stores that metad does not know, and the volume stops waiting for those. The stores
        /// that you name are still used if they answer. `ubsctl volume explain` prints the command when it is needed.
        #[arg(long, value_name = "VOLUME", add = complete::volumes())]
        volume: Option<String>,
        /// Continue even if some data has no other reachable replica. The store's data is discarded even if it returns.
        #[arg(long)]
        yes: bool,
    },
    /// List the slices that no volume uses, for example after a restore of metad, and say what to do about them.
    Leftovers,
    /// Adopt the leftover slices of a volume, if metad does not do so automatically.
    #[command(
        after_help = "First stop using the volume on all hosts. A volume that metad has no record of gets the \
        name recovered-UUID."
    )]
    Adopt {
        /// UUID of the volume.
        #[arg(value_parser = store_leftovers::parse_volume_id)]
        volume: Uuid,
        /// Continue although a missing replica may have newer data. Use it only if that replica is permanently lost.
        #[arg(long)]
        accept_stale: bool,
    },
    /// Delete the leftover slices of a volume permanently. The replicas that the volume uses are kept.
    DeleteLeftovers {
        /// UUID of the volume.
        #[arg(value_parser = store_leftovers::parse_volume_id)]
        volume: Uuid,
        /// Delete only the slices on this store.
        #[arg(long, add = complete::stores())]
        store: Option<String>,
        /// Confirm the deletion. Without it, the command only describes the slices (exit code 3).
        #[arg(long)]
        yes: bool,
    },
    /// Remove stores from the cluster. They must hold no replicas. A store that is in service can be removed only on its
    /// own server.
    #[command(visible_alias = "delete")]
    Rm {
        /// IDs or UUIDs of the stores.
        #[arg(required = true, value_name = "STORE", add = complete::stores())]
        stores: Vec<String>,
        #[command(flatten)]
        if_exists: IfExists,
    },
    /// Check a store on this machine for corruption, without changing it. The store must not be in use by storaged.
    #[command(
        after_help = "The exit code is 0 if no damage is found. Corrupt blocks are listed; once the store is in \
        service, storaged repairs them from another replica when a read or the scrub finds them."
    )]
    Fsck {
        /// Path of the block device or file.
        path: PathBuf,
        /// Read all data too, and verify its checksums.
        #[arg(long)]
        data: bool,
    },
    /// Prepare a device or file on this machine as a new store, without putting it into service as `store add` does.
    /// This erases its contents.
    #[command(
        after_help = "Examples:\n  ubsctl store prepare /dev/disk/by-id/nvme-X\n  \
        ubsctl store prepare /srv/store.img --size 100GiB"
    )]
    Prepare {
        #[command(flatten)]
        device: Device,
        /// Prepare the store for the cluster with this UUID, without contacting metad [default: the UUID that metad
        /// reports]
        #[arg(long, value_name = "UUID")]
        cluster: Option<Uuid>,
        /// Wipe a store of this cluster even if some of its data has no other usable copy.
        #[arg(long, requires = "wipe")]
        yes: bool,
        /// Do nothing, instead of failing, if the device or file is already a store of this cluster.
        #[arg(long, conflicts_with_all = ["wipe", "pages"])]
        if_not_exists: bool,
    },
}

pub(crate) async fn run(verb: Verb, globals: &Globals) -> Result<(), Failure> {
    let context = &match matches!(
        verb,
        Verb::Wipe(_) | Verb::Replace { .. } | Verb::Rm { .. } | Verb::Evacuate { .. }
    ) {
        true => Context::of_machine(globals).await?,
        false => Context::new(globals)?,
    };
    match verb {
        Verb::Add(args) => store_add::run(context, globals, &args).await,
        Verb::Wipe(args) => store_wipe::run(context, globals, &args).await,
        Verb::Scrub(args) => store_scrub::run(context, globals, &args).await,
        Verb::Ls => ls(context).await,
        Verb::Show { stores } => match &stores[..] {
            [path] if path.contains('/') => inspect(context, Path::new(path)),
            stores => show(context, stores).await,
        },
        Verb::Space { store } => space::stores(context, store.as_deref()).await,
        Verb::Grow { stores } => store_grow::run(context, &stores).await,
        Verb::Leftovers => store_leftovers::list(context).await,
        Verb::Adopt {
            volume,
            accept_stale,
        } => store_leftovers::adopt(context, volume, accept_stale).await,
        Verb::DeleteLeftovers { volume, store, yes } => {
            store_leftovers::delete(context, volume, store, yes).await
        }
        Verb::Rm { stores, if_exists } => rm(context, globals, &stores, if_exists).await,
        Verb::Fsck { path, data } => store_fsck::run(context, &path, data),
        Verb::Evacuate { stores, how } => {
            moves::drain(context, &admin_state::stores(context, &stores).await?, &how).await
        }
        Verb::Cordon { stores } => set_admin_state(context, &stores, AdminState::Cordoned).await,
        Verb::Uncordon { stores } => set_admin_state(context, &stores, AdminState::Active).await,
        Verb::GiveUp {
            stores,
            volume: Some(volume),
            ..
        } => store_replace::declare_slots_lost(context, &volume, &stores).await,
        Verb::GiveUp {
            stores,
            volume: None,
            yes,
        } => store_replace::declare_lost(context, &stores, yes).await,
        Verb::Replace {
            store,
            device,
            checks,
        } => {
            store_replace::run(
                context,
                globals,
                &store,
                (&device.path, device.options(None)),
                &checks,
            )
            .await
        }
        Verb::Prepare {
            device,
            cluster,
            yes,
            if_not_exists,
        } => run_prepare(context, &device, cluster, yes, if_not_exists).await,
    }
}

async fn run_prepare(
    context: &Context,
    device: &Device,
    cluster: Option<Uuid>,
    yes: bool,
    if_not_exists: bool,
) -> Result<(), Failure> {
    let options = device.options(cluster);
    if if_not_exists && let Ok(info) = Store::inspect(&device.path) {
        return keep_prepared(context, &device.path, &options, &info).await;
    }
    if cluster.is_none() && !yes {
        store_replace::check_may_wipe(context, &device.path, &options).await?;
    }
    prepare(context, &device.path, options).await
}

async fn set_admin_state(
    context: &Context,
    names: &[String],
    standing: AdminState,
) -> Result<(), Failure> {
    admin_state::set(
        context,
        &admin_state::stores(context, names).await?,
        standing,
    )
    .await
}

async fn ls(context: &Context) -> Result<(), Failure> {
    let stores = context.client.stores(named("")).await?.list;
    let note = |s: &StoreView| s.report.as_ref().map_or("", |r| &r.note).to_owned();
    let has_notes = stores.iter().any(|s| !note(s).is_empty());
    let has_pools = stores.iter().any(|s| !s.pool.is_default());
    let has_serials = stores
        .iter()
        .flat_map(|s| &s.report)
        .any(|r| !r.serial.is_empty());
    let row = |s: &StoreView| {
        let used = s.report.as_ref().map(|r| size(r.used_bytes));
        let mut cells = vec![
            s.id.to_string(),
            s.server_name.clone(),
            state(s),
            size(s.size_bytes),
            used.unwrap_or_else(|| "-".into()),
            size(s.provisioned_bytes),
            s.slices.to_string(),
            path(s),
        ];
        cells.extend(has_pools.then(|| s.pool.to_string()));
        if has_serials {
            cells.push(serial(s));
        }
        if has_notes {
            cells.push(or_dash(&note(s)));
        }
        Row {
            name: s.id.to_string(),
            cells,
            json: json!(documents::store::Store::from(s)),
        }
    };
    let mut columns = vec![
        "STORE",
        "SERVER",
        "STATE",
        "SIZE",
        "USED",
        "PROVISIONED",
        "SLICES",
        "DEVICE",
    ];
    columns.extend(has_pools.then_some("POOL"));
    columns.extend(has_serials.then_some("SERIAL"));
    columns.extend(has_notes.then_some("NOTE"));
    print_list(
        context.format,
        "StoreList",
        &columns,
        stores.iter().map(row),
    );
    Ok(())
}

fn path(s: &StoreView) -> String {
    or_dash(s.report.as_ref().map_or("", |r| &r.path))
}

fn serial(s: &StoreView) -> String {
    or_dash(s.report.as_ref().map_or("", |r| &r.serial))
}

async fn rm(
    context: &Context,
    globals: &Globals,
    names: &[String],
    if_exists: IfExists,
) -> Result<(), Failure> {
    let mut deletions = Deletions::new(context, "store", if_exists);
    let (mut steps, mut local) = (Vec::new(), Vec::new());
    let server = LocalServer::find(globals, &ServerOption::default())?;
    for name in names {
        let Some(s) = deletions.found(name, context.store(name).await)? else {
            continue;
        };
        let serves = s
            .report
            .as_ref()
            .is_some_and(|r| r.health != StoreHealth::Faulted);
        let disk = match &server {
            Some(server) => server.disk_of(&s).await?,
            None => None,
        };
        if s.liveness == Liveness::Online && serves && (disk.is_none() || s.slices > 0) {
            let evacuate = match s.slices {
                0 => String::new(),
                _ => format!(
                    "it holds replicas, so run `ubsctl store evacuate {}`, then ",
                    s.id
                ),
            };
            return Err(Failure::Unsafe(format!(
                "{} is served by {} and would register again; {evacuate}run this command as root on that server",
                s.id, s.server_name
            )));
        }
        local.extend(disk.map(|disk| (s.clone(), disk.path)));
        let sentence = format!("{} on {} was removed", s.id, s.server_name);
        steps.push((
            s.id.to_string(),
            (Command::RemoveStore { store: s.id }, sentence),
        ));
    }
    if let Some(server) = server.filter(|_| !local.is_empty()) {
        deletions.check(
            context
                .dry_run(
                    steps
                        .iter()
                        .map(|(_, (command, _))| command.clone())
                        .collect(),
                )
                .await,
        )?;
        for (store, path) in local {
            store_wipe::release(context, &store, (&server, &path)).await?;
        }
    }
    deletions.run_all(steps).await
}

async fn show(context: &Context, names: &[String]) -> Result<(), Failure> {
    let mut shown = Vec::new();
    for name in names {
        shown.push(detail(&context.store(name).await?));
    }
    print_details(context.format, "Store", shown);
    Ok(())
}

fn detail(s: &StoreView) -> Detail {
    let used = s
        .report
        .as_ref()
        .map_or_else(|| "-".into(), |r| size(r.used_bytes));
    let address = s.address.map_or_else(String::new, |a| a.to_string());
    let pairs = vec![
        ("store", s.id.to_string()),
        ("uuid", s.uuid.to_string()),
        ("server", s.server_name.clone()),
        ("pool", s.pool.to_string()),
        ("address", or_dash(&address)),
        ("device", path(s)),
        ("serial", serial(s)),
        ("state", state(s)),
        ("size", size(s.size_bytes)),
        ("used", used),
        (
            "reserved, unused",
            s.report
                .as_ref()
                .map_or_else(|| "-".into(), |r| size(r.reserved_free_bytes)),
        ),
        (
            "free space",
            s.report
                .as_ref()
                .map_or("-", |r| r.free_space().name())
                .into(),
        ),
        (
            "largest volumes",
            or_dash(&control_api::VolumeOnStore::list(&s.largest)),
        ),
        (
            "metadata pages",
            s.report.as_ref().map_or_else(
                || "-".into(),
                |r| format!("{} % in use", r.metadata_percent),
            ),
        ),
        ("provisioned", size(s.provisioned_bytes)),
        ("slices", s.slices.to_string()),
        (
            "slow",
            control_health::slow_stores::summary(s).unwrap_or_else(|| "-".into()),
        ),
        ("checksum journal", checksum_journal(s).into()),
        ("scrub", s.report.as_ref().map_or_else(|| "-".into(), scrub)),
        ("note", or_dash(s.report.as_ref().map_or("", |r| &r.note))),
    ];
    Detail {
        name: s.id.to_string(),
        pairs,
        json: json!(documents::store::Store::from(s)),
    }
}

fn checksum_journal(s: &StoreView) -> &'static str {
    match has_checksum_journal(s) {
        None => "-",
        Some(false) => "no",
        Some(true) if needs_initial_scrub(s) => {
            "yes, but older blocks may lack checksums until the initial scrub finishes"
        }
        Some(true) => "yes",
    }
}

/// Describes the progress and the findings of the scrub since storaged opened the store.
fn scrub(report: &StoreReport) -> String {
    let scrub = report.scrub;
    let last = match scrub.passed_unix_ms {
        0 => "no pass has finished since storaged started".into(),
        at => format!("the last pass finished at {}", time(at)),
    };
    let bad = match scrub.bad_blocks {
        0 => "no corrupt blocks found".into(),
        1 => "1 corrupt block found".into(),
        n => format!("{n} corrupt blocks found"),
    };
    let read = size(scrub.pass_bytes);
    format!("{read} read in this pass; {last}; {bad}")
}

fn inspect(context: &Context, path: &Path) -> Result<(), Failure> {
    let info = Store::inspect(path).map_err(|e| refusal(&e))?;
    let pairs = [
        ("path", path.display().to_string()),
        ("uuid", info.store.to_string()),
        ("cluster", info.cluster.to_string()),
        ("format", info.version.to_string()),
        ("device", device(&info)),
        ("capacity", size(info.capacity_bytes)),
        ("checksums", info.checksums.to_string()),
        ("checksum journal", info.checksum_journal.to_string()),
    ];
    let name = info.store.to_string();
    print_detail(
        context.format,
        "PreparedStore",
        &name,
        &pairs,
        info_json(path, &info),
    );
    Ok(())
}

/// Formats the size of the device, and the part of it that the store does not use yet.
fn device(info: &StoreInfo) -> String {
    match info.unused_bytes() {
        0 => size(info.device_bytes_now),
        unused => format!(
            "{}, {} of it unused: see `ubsctl store grow`",
            size(info.device_bytes_now),
            size(unused)
        ),
    }
}
