//! `ubsctl store add`: prepares a device, and puts it into service on this server without a restart.

use crate::context::{Context, Globals};
use crate::join::{stable_path, wait};
use crate::local_server::{LocalServer, ServerOption};
use crate::output::{Format, document, eprint_line, note_changed, print_line, size};
use crate::store_device::{Device, format_device};
use ::store::{PrepareOptions, Store};
use control_api::StoreView;
use control_health::guards::discard::is_served;
use control_state::Pool;
use daemon::store_socket::{Disk, Request};
use operations::Failure;
use operations::lookup::optional;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use uuid::Uuid;

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    device: Device,
    /// Put the store into this pool.
    #[arg(long, default_value = "default")]
    pool: Pool,
    #[command(flatten)]
    server: ServerOption,
}

pub(crate) async fn run(context: &Context, globals: &Globals, args: &Args) -> Result<(), Failure> {
    let (server, _, disks) = LocalServer::require(context, globals, &args.server).await?;
    let store = add(
        context,
        (&server, &disks),
        &args.device.path,
        args.device.options(None),
        &args.pool,
        None,
    )
    .await?;
    match context.format {
        Format::Table => print_line(&format!(
            "{} on {} is online with {}; new data uses it, and `ubsctl rebalance` moves existing data to it",
            store.id,
            store.server_name,
            size(store.size_bytes)
        )),
        Format::Json => document(
            "Store",
            serde_json::json!(documents::store::Store::from(&store)),
        ),
        Format::Name => print_line(&store.id.to_string()),
    }
    Ok(())
}

/// Returns the path under which the server knows the device, or else one that survives a reboot.
pub(crate) fn lasting_path(server: &LocalServer, device: &Path) -> Result<PathBuf, Failure> {
    let device = std::path::absolute(device)
        .map_err(|error| Failure::usage(format!("{}: {error}", device.display())))?;
    let lasting = server
        .path_of(&device)?
        .or_else(|| stable_path::find(&device, Path::new(stable_path::LINKS_DIR)));
    if lasting.is_none()
        && device
            .metadata()
            .is_ok_and(|it| it.file_type().is_block_device())
    {
        let shown = device.display();
        eprint_line(&format!(
            "ubsctl: {shown} has no stable link in /dev/disk; if a reboot changes its name, add it again"
        ));
    }
    Ok(lasting.unwrap_or(device))
}

/// Returns metad's record of a store.
pub(crate) async fn registered(
    context: &Context,
    store: Option<Uuid>,
) -> Result<Option<StoreView>, Failure> {
    let Some(store) = store else { return Ok(None) };
    optional(context.store(&store.to_string()).await)
}

/// Refuses a store that the device only duplicates, or that has another pool.
fn check_existing(store: &StoreView, known: Option<&Disk>, pool: &Pool) -> Result<(), Failure> {
    let StoreView {
        id, server_name, ..
    } = store;
    if is_served(store) && known.is_none_or(|disk| disk.store != Some(store.uuid)) {
        return Err(Failure::Unsafe(format!(
            "the device holds {id}, which {server_name} serves from another path; if it is an old disk or a copy, erase \
             it with `ubsctl store wipe` first"
        )));
    }
    if store.pool != *pool {
        return Err(Failure::Unsafe(format!(
            "the device is {id} of pool {0}; add --pool {0}, or wipe it first",
            store.pool
        )));
    }
    Ok(())
}

/// Adds a device, and waits until its store is online. A store of this cluster is kept, even with `--wipe`, because an
/// earlier attempt may have added it.
pub(crate) async fn add(
    context: &Context,
    (server, disks): (&LocalServer, &[Disk]),
    device: &Path,
    options: PrepareOptions,
    pool: &Pool,
    replaces: Option<&StoreView>,
) -> Result<StoreView, Failure> {
    let (path, cluster) = (
        lasting_path(server, device)?,
        context.client.cluster().await?.uuid,
    );
    let known = disks.iter().find(|disk| disk.path == path);
    let uuid = if let Some(own) = Store::inspect(&path)
        .ok()
        .filter(|info| info.cluster == cluster)
    {
        registered(context, Some(own.store))
            .await?
            .iter()
            .try_for_each(|store| check_existing(store, known, pool))?;
        own.store
    } else if let Some(lost) = registered(context, known.and_then(|disk| disk.store)).await? {
        let (id, shown) = (lost.id, path.display());
        return Err(Failure::Unsafe(format!(
            "{shown} has held {id}; to let the new disk take its place, run `ubsctl store replace {id} {shown}`"
        )));
    } else {
        format_device(&path, &PrepareOptions { cluster, ..options })?.store
    };
    note_changed(known.is_none_or(|disk| disk.open_id.is_none()));
    server.add(&path, pool.to_string(), replaces).await?;
    if let Some(reason) = until_open(context, server, &path, known.is_none()).await? {
        server.remove(context, &path).await?;
        return Err(Failure::error(format!(
            "storaged cannot open the store, so it was not added: {reason}; storaged.service can write only to block \
             devices and below /var/lib/ublkstor/storaged, unless you extend its ReadWritePaths="
        )));
    }
    wait::for_stores(context, &[uuid]).await?;
    context.store(&uuid.to_string()).await
}

/// Waits until the store has opened. With `is_new`, returns the reason if its first attempt fails.
pub(crate) async fn until_open(
    context: &Context,
    server: &LocalServer,
    path: &Path,
    is_new: bool,
) -> Result<Option<String>, Failure> {
    let check = async || {
        let disk = server
            .request(&Request::List)
            .await?
            .into_iter()
            .find(|disk| disk.path == path)
            .unwrap_or_default();
        match disk.failure {
            None if disk.open_id.is_some() => Ok(None),
            Some(reason) if is_new => Ok(Some(reason)),
            reason => {
                Err(Failure::error(reason.unwrap_or_else(|| {
                    format!("it is opening {}", path.display())
                })))
            }
        }
    };
    wait::until(context, "storaged", check).await
}
