//! `ubsctl store replace` and `store give-up`: replace a lost disk, or declare a store lost.
//!
//! The empty replacement disk takes over the identity of the lost store. It is then resilvered from the other replicas,
//! like any store that has lost its slices.

use crate::complete;
use crate::context::Context;
use crate::explain::{has_last_copy, least_reachable, resilver_waits_for, some_names};
use crate::failure::Failure;
use crate::lookup::named;
use crate::output::{Format, eprint_line, print_line, size};
use crate::store::prepare;
use crate::store_replace_domain;
use ::store::{PrepareOptions, Store};
use clap::Args;
use control_api::{Liveness, StoreHealth, StoreView, VolumeView};
use control_state::{Command, Phase, VolumeChange};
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
    check_is_lost(old)?;
    let volumes = context.client.volumes(named("")).await?.list;
    check_not_last_replica(old, &volumes)?;
    if !checks.yes {
        check_others_reachable(old.id, &volumes)?;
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
        check_is_lost(&store)?;
        if !confirmed {
            check_others_reachable(store.id, &volumes)?;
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

/// Refuses unless the store is offline or faulted, because two disks must never serve under one identity.
fn check_is_lost(old: &StoreView) -> Result<(), Failure> {
    let (id, server) = (old.id, &old.server_name);
    let faulted = old
        .report
        .as_ref()
        .map(|r| r.health == StoreHealth::Faulted);
    let reason = match (old.liveness, faulted) {
        (Liveness::Offline, _) | (Liveness::Online, Some(true)) => return Ok(()),
        (Liveness::Online, _) => {
            format!("{server} serves it; remove it from storaged.toml on that server first")
        }
        (Liveness::Suspect | Liveness::Unknown, _) => {
            format!(
                "{server} may come back at any moment; try again when `ubsctl server ls` shows it as offline"
            )
        }
    };
    Err(Failure::Unsafe(format!("{id} is not lost: {reason}")))
}

/// Refuses if the store has the only in-sync replica of some data. That data would be lost with the old disk, and its
/// volume could not be attached.
fn check_not_last_replica(old: &StoreView, volumes: &[VolumeView]) -> Result<(), Failure> {
    // Skip volumes that are being deleted, because their deletion is waiting for this very store.
    let wanted = volumes.iter().filter(|v| v.phase != Phase::Deleting);
    let lost = wanted.filter(|v| has_last_copy(v, old.id));
    let lost: Vec<&str> = lost.map(|v| v.name.as_str()).collect();
    if lost.is_empty() {
        return Ok(());
    }
    Err(Failure::Unsafe(format!(
        "{} has the only in-sync replica of some data of {}; reconnect the old disk, or delete the affected \
         volumes (`ubsctl volume delete --now`) and try again",
        old.id,
        lost.join(", ")
    )))
}

/// Refuses if some data of the store has no other reachable replica. The data of a store that is declared lost is
/// discarded even if it returns, and the other stores might be the ones that never return.
fn check_others_reachable(store: StoreId, volumes: &[VolumeView]) -> Result<(), Failure> {
    let is_at_stake = |v: &&VolumeView| {
        let is_detached =
            v.phase != Phase::Deleting && v.held_by.is_empty() && v.unverified.is_none();
        let counts = v
            .slices
            .iter()
            .any(|s| s.in_sync && s.store.real_id() == store);
        // metad itself refuses to declare the last in-sync replica lost.
        is_detached && counts && least_reachable(v) == 0 && !has_last_copy(v, store)
    };
    let at_stake: Vec<&VolumeView> = volumes.iter().filter(is_at_stake).collect();
    if at_stake.is_empty() {
        return Ok(());
    }
    Err(Failure::Unsafe(format!(
        "some data of {} has no other reachable replica; if you continue, the replica on {store} is discarded \
         even if it returns; bring the other stores back online first, or add --yes if {store} is permanently \
         lost",
        some_names(&at_stake)
    )))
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

#[cfg(test)]
mod test {
    use super::*;
    use crate::explain::test::volume;

    #[test]
    fn declaring_a_store_lost_needs_yes_if_the_other_replicas_are_offline() {
        let offline = |stores: usize| {
            let mut v = volume([true; 3]);
            v.held_by.clear();
            for slice in &mut v.slices[..stores] {
                slice.liveness = Liveness::Offline;
            }
            check_others_reachable(StoreId(1), &[v])
        };
        assert!(offline(2).is_ok());
        let refused = offline(3);
        assert!(
            matches!(&refused, Err(Failure::Unsafe(reason)) if reason.contains("--yes")),
            "{refused:?}"
        );
    }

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
