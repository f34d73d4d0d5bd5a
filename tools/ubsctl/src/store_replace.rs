//! `ubsctl store replace` and `store give-up`: replace a disk, or declare a store lost.
//!
//! A working store is copied to a new one. The replacement of a lost store takes over its identity, and is resilvered
//! from the other replicas like any store that has lost its slices.

use crate::admin_state::Target;
use crate::complete;
use crate::context::{Context, Globals};
use crate::join::wait;
use crate::local_server::{LocalServer, ServerOption};
use crate::moves::{self, MoveOptions};
use crate::output::{Format, document, eprint_line, note_changed, print_success, size};
use crate::store_device::prepare;
use crate::store_replace_domain;
use crate::{store_add, store_wipe};
use ::store::{PrepareOptions, Store};
use clap::Args;
use control_api::{ServerView, StoreView, VolumeView};
use control_health::explain::resilver_waits_for;
use control_health::guards::discard;
use control_health::text::some_names;
use control_state::{Command, VolumeChange};
use daemon::store_changes::is_same_file;
use daemon::store_socket::{Disk, Request};
use operations::Failure;
use operations::disks::{NewDevice, Replacement, choose_replacement};
use operations::lookup::named;
use shardmap::level::Level;
use shardmap::units::{ReplicaId, StoreId};
use std::collections::BTreeMap;
use std::path::Path;

/// The options of `store replace` that concern its safety checks.
#[derive(Args)]
pub(crate) struct Checks {
    /// Name the server that will use the new device, for the check that replicas stay in different failure domains
    /// [default: the server on this machine, or else the server of the lost store]
    #[arg(long, value_name = "SERVER", add = complete::servers())]
    server: Option<String>,
    /// Continue even if two replicas of the same data will be in one failure domain.
    #[arg(long)]
    allow_shared_domain: bool,
    /// Continue even if some data of a lost store has no other reachable replica. That store's data is discarded even if it
    /// returns.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    storaged: ServerOption,
}

/// The storaged that runs on this machine and gets the new device.
struct Local {
    server: LocalServer,
    view: ServerView,
    disks: Vec<Disk>,
}

async fn find_local(
    context: &Context,
    globals: &Globals,
    checks: &Checks,
) -> Result<Option<Local>, Failure> {
    let Some(server) = LocalServer::find(globals, &checks.storaged)? else {
        return Ok(None);
    };
    let Some((view, disks)) = server.view(context).await?.zip(server.disks().await?) else {
        return Ok(None);
    };
    match &checks.server {
        Some(name) if context.server(name).await?.id != view.id => Ok(None),
        Some(_) | None => Ok(Some(Local {
            server,
            view,
            disks,
        })),
    }
}

pub(crate) async fn run(
    context: &Context,
    globals: &Globals,
    name: &str,
    (path, options): (&Path, PrepareOptions),
    checks: &Checks,
) -> Result<(), Failure> {
    let local = find_local(context, globals, checks).await?;
    let replaced = local.as_ref().map(|local| local.server.replaced_by(path));
    let replaced = replaced.transpose()?.flatten();
    let old = match (context.store(name).await, replaced) {
        (Err(Failure::NotFound(_)), Some((id, uuid)))
            if [id.to_string(), id.0.to_string(), uuid.to_string()]
                .contains(&name.to_lowercase()) =>
        {
            note_changed(false);
            let sentence = format!(
                "{} has already replaced {id}, which is removed",
                path.display()
            );
            print_success(context.format, &sentence);
            return Ok(());
        }
        (found, _) => found?,
    };
    let info = Store::inspect(path).ok();
    let registered = store_add::registered(context, info.as_ref().map(|info| info.store)).await?;
    let is_open = |disk: &Disk| disk.open_id.is_some() && is_same_file(&disk.path, path);
    let device = match &registered {
        Some(store) if store.id == old.id => NewDevice::SameStore {
            is_open_here: local.iter().flat_map(|local| &local.disks).any(is_open),
            is_empty: Store::check(path).is_ok_and(|status| status.slices.is_empty()),
        },
        Some(_) if replaced == Some((old.id, old.uuid)) => NewDevice::Successor,
        Some(store) => NewDevice::OtherStore(store),
        None => NewDevice::Unknown,
    };
    let own = local.as_ref().filter(|local| local.view.id == old.server);
    match (choose_replacement(&old, device, own.is_some())?, own) {
        (Replacement::Done, _) => {
            note_changed(false);
            let (shown, id) = (path.display(), old.id);
            let sentence =
                format!("{shown} already is {id}, and is in service; nothing was replaced");
            print_success(context.format, &sentence);
            Ok(())
        }
        (Replacement::Copy, own) => {
            let own = own.expect("only a local store is copied");
            copy(context, &old, own, (path, options)).await
        }
        (Replacement::Rebuild { is_prepared }, _) => {
            let device = (path, options, is_prepared);
            rebuild(context, &old, local.as_ref(), device, checks).await
        }
    }
}

fn check_device_size(
    old: &StoreView,
    path: &Path,
    options: &PrepareOptions,
) -> Result<(), Failure> {
    let bytes = options
        .size_bytes
        .or_else(|| Store::device_bytes(path).ok());
    bytes.map_or(Ok(()), |bytes| check_size(old, path, bytes))
}

/// Adds the device as a further store, empties the old one, and removes that.
async fn copy(
    context: &Context,
    old: &StoreView,
    local: &Local,
    (path, options): (&Path, PrepareOptions),
) -> Result<(), Failure> {
    check_device_size(old, path, &options)?;
    context
        .dry_run(vec![Command::SetStoreAdminState {
            store: old.id,
            admin_state: control_state::AdminState::Draining,
        }])
        .await?;
    let new = store_add::add(
        context,
        (&local.server, &local.disks),
        path,
        options,
        &old.pool,
        Some(old),
    )
    .await?;
    note_changed(true);
    print_success(
        context.format,
        &format!(
            "{} is {}; if this command is interrupted, repeat it",
            path.display(),
            new.id
        ),
    );
    let options = MoveOptions {
        dry_run: false,
        partly: false,
        wait: true,
    };
    moves::drain(context, &[Target::Store(old.id, old.admin_state)], &options).await?;
    let (old, disk) = (
        context.store(&old.uuid.to_string()).await?,
        local.server.disk_of(old).await?,
    );
    store_wipe::remove_store(
        context,
        &old,
        disk.as_ref()
            .map(|disk| (&local.server, disk.path.as_path())),
    )
    .await?;
    let device = disk.map_or_else(
        || "its disk".to_owned(),
        |disk| disk.path.display().to_string(),
    );
    print_success(
        context.format,
        &format!(
            "{} is removed; you can take out {device}, or erase it with `ubsctl store wipe`",
            old.id
        ),
    );
    if context.format == Format::Json {
        let store = context.store(&new.uuid.to_string()).await?;
        let mut json = serde_json::json!(documents::store::Store::from(&store));
        json["replaces"] = old.id.0.into();
        document("Store", json);
    }
    Ok(())
}

/// Lets the local storaged use the new device instead of the lost one. Returns what remains to be done.
async fn switch_disks(
    context: &Context,
    old: &StoreView,
    local: &Local,
    device: &Path,
) -> Result<String, Failure> {
    let path = store_add::lasting_path(&local.server, device)?;
    // A device that hangs may never close, so this does not wait for it.
    for disk in local
        .disks
        .iter()
        .filter(|disk| disk.store == Some(old.uuid) && disk.path != path)
    {
        local
            .server
            .request(&Request::Remove(disk.path.clone()))
            .await?;
    }
    local.server.add(&path, old.pool.to_string(), None).await?;
    store_add::until_open(context, &local.server, &path, false).await?;
    if local.view.id != old.server {
        let (id, to) = (old.id, &local.view.name);
        return Ok(format!(
            "In a secure cluster, confirm its move with `ubsctl security allow-move {id} --to {to}`. It is then"
        ));
    }
    wait::for_stores(context, &[old.uuid]).await?;
    Ok("It is being".into())
}

async fn rebuild(
    context: &Context,
    old: &StoreView,
    local: Option<&Local>,
    (path, options, is_prepared): (&Path, PrepareOptions, bool),
    checks: &Checks,
) -> Result<(), Failure> {
    discard::check_is_lost(old).map_err(Failure::Unsafe)?;
    let volumes = context.client.volumes(named("")).await?.list;
    discard::check_not_last_replica(old, &volumes).map_err(Failure::Unsafe)?;
    if !checks.yes {
        discard::check_others_usable(old.id, &volumes).map_err(Failure::Unsafe)?;
        discard::check_no_leftovers(old).map_err(Failure::Unsafe)?;
        check_may_wipe(context, path, &options).await?;
    }
    let servers = context.client.servers(named("")).await?.list;
    let stores = context.client.stores(named("")).await?.list;
    let named_server = match &checks.server {
        Some(name) => Some(context.server(name).await?),
        None => local.map(|local| local.view.clone()),
    };
    let targets = match &named_server {
        Some(server) => vec![server],
        None => store_replace_domain::likely_servers(old, &servers, store_replace_domain::is_local),
    };
    if !checks.allow_shared_domain {
        for target in &targets {
            store_replace_domain::check(old, target, &servers, &volumes)?;
        }
    }
    check_device_size(old, path, &options)?;
    let options = PrepareOptions {
        store: old.uuid,
        ..options
    };
    context
        .dry_run(vec![Command::DeclareStoreLost { store: old.id }])
        .await?;
    if !is_prepared || options.wipe {
        prepare(context, path, options).await?;
    }
    if context.client.cluster().await?.level >= Level(12) {
        context.client.declare_store_lost(old.id).await?;
    }
    let next = match local {
        Some(local) => switch_disks(context, old, local, path).await?,
        None => format!(
            "Run `ubsctl store add {}` as root on {} when its storaged runs, unless that already uses this path. It is then",
            path.display(),
            targets
                .first()
                .map_or(&old.server_name, |server| &server.name)
        ),
    };
    print_success(
        context.format,
        &format!(
            "The device replaces {}. {next} resilvered from the other replicas; see `ubsctl resilver ls --watch`",
            old.id
        ),
    );
    if context.format == Format::Table {
        let warnings = blocked_resilvers(old.id, volumes, &stores);
        warnings.iter().for_each(|warning| eprint_line(warning));
    }
    Ok(())
}

/// Returns warnings about the volumes that cannot be resilvered to the new disk of `replaced` yet.
fn blocked_resilvers(
    replaced: StoreId,
    mut volumes: Vec<VolumeView>,
    stores: &[StoreView],
) -> Vec<String> {
    volumes
        .retain(|v| v.shows.is_empty() && v.slices.iter().any(|s| s.store.real_id() == replaced));
    for slice in volumes.iter_mut().flat_map(|v| &mut v.slices) {
        slice.in_sync &= slice.store.real_id() != replaced;
    }
    let mut by_reason: BTreeMap<String, Vec<&VolumeView>> = BTreeMap::new();
    for volume in &volumes {
        if let Some(reason) = resilver_waits_for(volume, stores) {
            by_reason.entry(reason).or_default().push(volume);
        }
    }
    let warnings = by_reason.iter().map(|(reason, volumes)| {
        format!(
            "ubsctl: {} cannot be resilvered yet: {reason}",
            some_names(volumes)
        )
    });
    warnings.collect()
}

/// Declares stores permanently lost. With `confirmed` (`--yes`), does so even if some data has no other reachable
/// replica.
pub(crate) async fn declare_lost(
    context: &Context,
    names: &[String],
    confirmed: bool,
) -> Result<(), Failure> {
    let volumes = context.client.volumes(named("")).await?.list;
    let mut steps = Vec::new();
    for name in names {
        let store = context.store(name).await?;
        discard::check_is_lost(&store).map_err(Failure::Unsafe)?;
        if !confirmed {
            discard::check_others_usable(store.id, &volumes).map_err(Failure::Unsafe)?;
            discard::check_no_leftovers(&store).map_err(Failure::Unsafe)?;
        }
        steps.push((
            Command::DeclareStoreLost { store: store.id },
            format!(
                "{} is declared lost; volumes no longer wait for it",
                store.id
            ),
        ));
    }
    context.run_all(steps).await
}

/// Makes a volume stop waiting for the stores that have held these stores' replica slots since the metadata backup from
/// which metad was restored.
pub(crate) async fn declare_slots_lost(
    context: &Context,
    volume: &str,
    stores: &[String],
) -> Result<(), Failure> {
    let volume = context.volume(volume).await?;
    let mut steps = Vec::new();
    for store in stores {
        let store = context.store(store).await?;
        let slots = volume
            .slices
            .iter()
            .filter(|s| s.store.real_id() == store.id);
        let slots: Vec<ReplicaId> = slots.map(|s| s.store).collect();
        if slots.is_empty() {
            let (store, name) = (store.id, &volume.name);
            let reason = format!(
                "{store} has no replica of volume {name}; name the stores that `ubsctl volume explain {name}` lists"
            );
            return Err(Failure::usage(reason));
        }
        for slot in slots {
            let change = VolumeChange::DeclareLost(slot);
            let sentence = format!(
                "volume {} no longer waits for earlier replicas in the slot of {slot}",
                volume.name
            );
            steps.push((
                Command::ChangeVolume {
                    volume: volume.id,
                    change,
                },
                sentence,
            ));
        }
    }
    context.run_all(steps).await
}

pub(crate) fn check_size(old: &StoreView, path: &Path, bytes: u64) -> Result<(), Failure> {
    let needed = old.size_bytes.min(old.provisioned_bytes);
    if bytes >= needed {
        return Ok(());
    }
    Err(Failure::error(format!(
        "{}: {} is too small: the volumes of {} may need {}",
        path.display(),
        size(bytes),
        old.id,
        size(needed)
    )))
}

/// Refuses `--wipe` for the disk of a store on which a volume depends.
pub(crate) async fn check_may_wipe(
    context: &Context,
    path: &Path,
    options: &PrepareOptions,
) -> Result<(), Failure> {
    // Preparing the device reports why it cannot be read.
    let Some(Ok(old)) = options.wipe.then(|| Store::inspect(path)) else {
        return Ok(());
    };
    let stores = context.client.stores(named("")).await?.list;
    let Some(store) = stores.iter().find(|s| s.uuid == old.store) else {
        return Ok(());
    };
    let volumes = context.client.volumes(named("")).await?.list;
    discard::check_may_wipe(store, &volumes).map_err(Failure::Unsafe)
}

#[cfg(test)]
mod test {
    use super::*;
    use control_api::Liveness;
    use control_health::fixtures::volume;

    #[test]
    fn a_replacement_warns_if_another_lost_store_blocks_its_resilver() {
        let warnings = |lost: usize, held_by: &str| {
            let mut v = volume([true; 3]);
            v.held_by = held_by.into();
            for slice in &mut v.slices[..lost] {
                slice.liveness = Liveness::Offline;
            }
            blocked_resilvers(StoreId(1), vec![v], &[]).concat()
        };
        assert_eq!(warnings(1, ""), "");
        assert_eq!(warnings(2, "h"), "");
        let text = warnings(2, "");
        assert!(text.ends_with("`ubsctl store give-up store-2`"), "{text}");
    }
}
