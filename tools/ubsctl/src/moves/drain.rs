//! `ubsctl server drain` and `store evacuate`: move all replicas off servers or stores.

use super::MoveOptions;
use super::wait;
use crate::admin_state;
use crate::admin_state::Target;
use crate::context::Context;
use crate::output::print_success;
use control_api::{MoveView, StoreView, VolumeView};
use control_health::text::some_names;
use control_state::{AdminState, Phase};
use operations::Failure;
use operations::lookup::named;
use shardmap::units::StoreId;
use std::collections::BTreeSet;

/// Drains these servers or stores. Refuses if a replica cannot be placed elsewhere, unless `--partly` was given.
pub(crate) async fn drain(
    context: &Context,
    drained: &[Target],
    options: &MoveOptions,
) -> Result<(), Failure> {
    let all = context.client.stores(named("")).await?.list;
    let stores: BTreeSet<StoreId> = stores_of(drained, &all).map(|s| s.id).collect();
    let planned = operations::drain::plan(context, &stores).await?;
    let ours = |m: &MoveView| stores.contains(&m.from);
    if !options.may_start(context, &planned)? {
        return Ok(());
    }
    admin_state::set(context, drained, AdminState::Draining).await?;
    if options.wait {
        let is_complete = async |is_idle| are_empty(context, drained, is_idle).await;
        let moved = wait(context, ours, options.partly, is_complete).await?;
        let moved = moved.including(planned.iter().map(|m| m.volume));
        moved.check_readable(context).await?;
        for one in drained {
            print_success(context.format, &format!("{} is empty", one.name()));
        }
    }
    Ok(())
}

fn stores_of<'a>(
    subjects: &'a [Target],
    all: &'a [StoreView],
) -> impl Iterator<Item = &'a StoreView> {
    all.iter().filter(move |store| {
        subjects.iter().any(|one| match one {
            Target::Server(server, ..) => *server == store.server,
            Target::Store(id, _) => *id == store.id,
        })
    })
}

/// Returns whether the stores hold no replicas. Fails if one holds some and is no longer draining. `is_idle` is true if
/// no move leaves the stores.
async fn are_empty(context: &Context, drained: &[Target], is_idle: bool) -> Result<bool, Failure> {
    let stores = context.client.stores(named("")).await?.list;
    let servers = context.client.servers(named("")).await?.list;
    let is_draining = |store: &StoreView| {
        let server = servers.iter().find(|server| server.id == store.server);
        store.admin_state == AdminState::Draining
            || server.is_some_and(|server| server.admin_state == AdminState::Draining)
    };
    let used: Vec<&StoreView> = stores_of(drained, &stores)
        .filter(|s| s.slices > 0)
        .collect();
    if used.is_empty() {
        return Ok(true);
    }
    if !is_idle && used.iter().all(|store| is_draining(store)) {
        return Ok(false);
    }
    let volumes = context.client.volumes(named("")).await?.list;
    let mut is_empty = true;
    for store in used {
        let remaining = volumes_on(store.id, &volumes);
        if !remaining.is_empty() && !is_draining(store) {
            return Err(Failure::error(format!(
                "another command cancelled the drain, and {} on {} still holds replicas of {}; run this command \
                 again before you remove it",
                store.id,
                store.server_name,
                some_names(&remaining)
            )));
        }
        is_empty &= remaining.is_empty();
    }
    Ok(is_empty)
}

/// Returns the volumes that need the store. A volume that is being deleted does not, although its slice stays until the
/// store answers or is removed.
fn volumes_on(store: StoreId, volumes: &[VolumeView]) -> Vec<&VolumeView> {
    let needed = volumes
        .iter()
        .filter(|v| v.phase != Phase::Deleting && v.shows.is_empty());
    needed
        .filter(|v| v.slices.iter().any(|s| s.store.real_id() == store))
        .collect()
}
