//! `ubsctl store replace`: an empty disk takes the place of one that is lost, under its identity. What was on the old
//! one comes from the other replicas, as to any store that has lost its slices.

use crate::complete;
use crate::context::Context;
use crate::explain::{has_last_copy, least_in_reach, some_names};
use crate::failure::Failure;
use crate::find::named;
use crate::output::{Format, say, size};
use crate::replace_domain;
use crate::store::prepare;
use ::store::{PrepareOptions, Store};
use clap::Args;
use control_api::{Liveness, StoreHealth, StoreView, VolumeView};
use control_state::{Command, Phase, VolumeChange};
use shardmap::level::Level;
use shardmap::units::StoreId;
use std::path::Path;

/// The options of `store replace` that concern its safety checks.
#[derive(Args)]
pub(crate) struct Checks {
    /// The server that will serve the new device [default: the one on this machine, or else that of the lost store]
    #[arg(long, value_name = "SERVER", add = complete::servers())]
    server: Option<String>,
    /// Continue even if two replicas of the same data will be in one failure domain.
    #[arg(long)]
    allow_shared_domain: bool,
    /// Also if the other copies of some data do not answer either.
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
    is_lost(old)?;
    let volumes = context.client.volumes(named("")).await?.list;
    is_spared(old, &volumes)?;
    if !checks.yes {
        others_answer(old.id, &volumes)?;
    }
    let servers = context.client.servers(named("")).await?.list;
    let named_server = match &checks.server {
        Some(name) => Some(context.server(name).await?),
        None => None,
    };
    let targets = match &named_server {
        Some(server) => vec![server],
        None => replace_domain::likely_servers(old, &servers, replace_domain::is_local),
    };
    if !checks.allow_shared_domain {
        for target in &targets {
            replace_domain::check(old, target, &servers, &volumes)?;
        }
    }
    if let Some(bytes) = options
        .size_bytes
        .or_else(|| Store::device_bytes(path).ok())
    {
        has_room(old, path, bytes)?;
    }
    let options = PrepareOptions {
        store: old.uuid,
        ..options
    };
    context
        .dry_run(vec![Command::GiveUpStore { store: old.id }])
        .await?;
    prepare(context, path, options).await?;
    if context.client.cluster().await?.level >= Level(12) {
        context.client.give_up_store(old.id).await?;
    }
    if context.format == Format::Table {
        say(&format!(
            "It takes the place of {}. Name it in storaged.toml instead of the old device, on {}, and \
             restart storaged there (at the path of the old one it is found without that); then it is filled from the \
             other replicas: `ubsctl resilver ls --watch`",
            old.id,
            targets
                .first()
                .map_or(&old.server_name, |server| &server.name)
        ));
    }
    Ok(())
}

/// An operator says that it will never answer again. `is_sure`: also if no other copy answers.
pub(crate) async fn give_up(
    context: &Context,
    names: &[String],
    is_sure: bool,
) -> Result<(), Failure> {
    let volumes = context.client.volumes(named("")).await?.list;
    let mut steps = Vec::new();
    for name in names {
        let store = context.store(name).await?;
        is_lost(&store)?;
        if !is_sure {
            others_answer(store.id, &volumes)?;
        }
        steps.push((
            Command::GiveUpStore { store: store.id },
            format!("{} is not waited for any more", store.id),
        ));
    }
    context.run_all(steps).await
}

/// An operator says that nobody who was at the places of these stores will answer again.
pub(crate) async fn give_up_places(
    context: &Context,
    volume: &str,
    stores: &[String],
) -> Result<(), Failure> {
    let volume = context.volume(volume).await?;
    let mut steps = Vec::new();
    for store in stores {
        let store = context.store(store).await?;
        let places = volume.slices.iter().filter(|s| s.store.disk() == store.id);
        let places: Vec<StoreId> = places.map(|s| s.store).collect();
        if places.is_empty() {
            let (store, name) = (store.id, &volume.name);
            let why = format!(
                "{store} has nothing of volume {name}; name those that `ubsctl volume explain {name}` does"
            );
            return Err(Failure::usage(why));
        }
        for place in places {
            let change = VolumeChange::GiveUp(place);
            let sentence = format!(
                "volume {} no longer waits for earlier replicas in the slot of {place}",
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

/// Two disks with one identity are for nobody.
fn is_lost(old: &StoreView) -> Result<(), Failure> {
    let (id, server) = (old.id, &old.server_name);
    let faulted = old
        .report
        .as_ref()
        .map(|r| r.health == StoreHealth::Faulted);
    let why = match (old.liveness, faulted) {
        (Liveness::Offline, _) | (Liveness::Online, Some(true)) => return Ok(()),
        (Liveness::Online, _) => {
            format!("{server} serves it; take it out of storaged.toml there first")
        }
        (Liveness::Suspect | Liveness::Unknown, _) => {
            format!(
                "{server} may come back at any moment; try again when `ubsctl server ls` says offline"
            )
        }
    };
    Err(Failure::Unsafe(format!("{id} is not lost: {why}")))
}

/// What no other store has would be lost with the old disk, and its volume could not be attached.
fn is_spared(old: &StoreView, volumes: &[VolumeView]) -> Result<(), Failure> {
    // One that is being deleted waits for this very store.
    let wanted = volumes.iter().filter(|v| v.phase != Phase::Deleting);
    let lost = wanted.filter(|v| has_last_copy(v, old.id));
    let lost: Vec<&str> = lost.map(|v| v.name.as_str()).collect();
    if lost.is_empty() {
        return Ok(());
    }
    Err(Failure::Unsafe(format!(
        "{} has the only in-sync copy of data of {}; bring the old disk back, or delete what is lost (`ubsctl volume \
         delete --now`) and try again",
        old.id,
        lost.join(", ")
    )))
}

/// What is given up counts for nothing if it comes back after all, and the other copies may be the ones that do not.
fn others_answer(store: StoreId, volumes: &[VolumeView]) -> Result<(), Failure> {
    let is_at_stake = |v: &&VolumeView| {
        let goes_on_without =
            v.phase != Phase::Deleting && v.held_by.is_empty() && v.doubt.is_none();
        let counts = v
            .slices
            .iter()
            .any(|s| s.in_sync && s.store.disk() == store);
        // The last copy metad refuses itself.
        goes_on_without && counts && least_in_reach(v) == 0 && !has_last_copy(v, store)
    };
    let at_stake: Vec<&VolumeView> = volumes.iter().filter(is_at_stake).collect();
    if at_stake.is_empty() {
        return Ok(());
    }
    Err(Failure::Unsafe(format!(
        "no other copy answers of some data of {}, and that of {store} would count for nothing if it came back; bring the \
         other stores back first, or say --yes if it is {store} that is lost for good",
        some_names(&at_stake)
    )))
}

fn has_room(old: &StoreView, path: &Path, bytes: u64) -> Result<(), Failure> {
    let needed = old.size_bytes.min(old.promised_bytes);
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
    fn no_store_is_given_up_lightly_while_the_other_copies_are_away_too() {
        let away = |stores: usize| {
            let mut v = volume([true; 3]);
            v.held_by.clear();
            for slice in &mut v.slices[..stores] {
                slice.liveness = Liveness::Offline;
            }
            others_answer(StoreId(1), &[v])
        };
        assert!(away(2).is_ok());
        let refused = away(3);
        assert!(
            matches!(&refused, Err(Failure::Unsafe(why)) if why.contains("--yes")),
            "{refused:?}"
        );
    }
}
