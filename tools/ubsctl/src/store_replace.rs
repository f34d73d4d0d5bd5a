//! `ubsctl store replace` and `store give-up`: replace a lost disk, or declare a store lost.
//!
//! The empty replacement disk takes over the identity of the lost store. It is then resilvered from the other replicas,
//! like any store that has lost its slices.

use crate::complete;
use crate::context::Context;
use crate::failure::Failure;
use crate::lookup::named;
use crate::output::{Format, eprint_line, print_line, size};
use crate::store::prepare;
use crate::store_replace_domain;
use ::store::{PrepareOptions, Store};
use clap::Args;
use control_api::{StoreView, VolumeView};
use control_health::explain::resilver_waits_for;
use control_health::guards::discard;
use control_health::text::some_names;
use control_state::{Command, VolumeChange};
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
    /// Continue even if some data has no other reachable replica. The old disk's data is discarded even if it returns.
    #[arg(long)]
    yes: bool,
}

pub(crate) async fn run(
    context: &Context,
    old: &StoreView,
    path: &Path,
    options: PrepareOptions,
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
        None => None,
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
    if let Some(bytes) = options
        .size_bytes
        .or_else(|| Store::device_bytes(path).ok())
    {
        check_size(old, path, bytes)?;
    }
    let options = PrepareOptions {
        store: old.uuid,
        ..options
    };
    context
        .dry_run(vec![Command::DeclareStoreLost { store: old.id }])
        .await?;
    prepare(context, path, options).await?;
    if context.client.cluster().await?.level >= Level(12) {
        context.client.declare_store_lost(old.id).await?;
    }
    if context.format == Format::Table {
        print_line(&format!(
            "The device replaces {}. On {}, put its path into storaged.toml instead of the old one, and \
             restart storaged; neither step is needed if the path is the same. It is then resilvered from the \
             other replicas; see `ubsctl resilver ls --watch`",
            old.id,
            targets
                .first()
                .map_or(&old.server_name, |server| &server.name)
        ));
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
