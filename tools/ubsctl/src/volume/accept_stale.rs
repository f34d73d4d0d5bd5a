//! `ubsctl volume accept-stale` continues a volume on its newest remaining replicas, after the last in-sync replica of
//! some data was lost.
//!
//! metad records the new in-sync set in one step. The command can be repeated after an interruption at any point, and
//! metad reports the volume as unavailable until the end.

use crate::context::Context;
use crate::output::{Format, document, note_changed, print_success};
use control_api::VolumeView;
use control_health::guards::stale::{self, Choice};
use control_state::{Command, Phase, VolumeChange};
use operations::Failure;
use operations::lookup::named;
use operations::recovery_host::{self, earlier_run, list_or_none};
use operations::slice_commands::{Replica, Stores};
use serde_json::json;
use shardmap::dirty::RegionSet;
use shardmap::unfinished::Unfinished;
use shardmap::units::{Generation, ReplicaId};
use slice::Stamp;
use std::collections::BTreeSet;
use transfer::storaged_pool::SliceCommand;
use transfer::temporary_host::TemporaryHost;

/// This many write-intent bits fit into one command.
const MARKS_PER_COMMAND: usize = slice::wire::DATA_BYTES_MAX as usize / 16;

#[derive(Debug, clap::Args)]
pub(crate) struct AcceptStale {
    /// Name or UUID of the volume.
    #[arg(add = crate::complete::volumes())]
    volume: String,
    /// Also accept a replica whose resilver had not finished. Its blocks are a mixture of old and new data, or are
    /// missing, so its file system is probably damaged.
    #[arg(long)]
    partial: bool,
    /// Confirm that the newer data is permanently lost.
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(context: &Context, options: &AcceptStale) -> Result<(), Failure> {
    let volume = context.volume(&options.volume).await?;
    let all = context.client.volumes(named("")).await?.list;
    check(&volume, &all)?;
    let name = &volume.name;
    // metad is read before the stores, so a snapshot that completes in between does not look lost.
    let snapshots = context
        .client
        .snapshots(named(&volume.id.to_string()))
        .await?
        .list;
    let complete = snapshots.iter().filter(|it| !it.pending);
    // The listing omits deleted snapshots that clones still need.
    let origins = all.iter().filter_map(|it| it.begins_with);
    let retained = origins
        .filter(|it| it.volume == volume.id)
        .map(|it| it.generation);
    let generations = complete.map(|it| it.generation).chain(retained);
    let stores = Stores::for_reader(context).await?;
    let (_, choice) = choose(&stores, &volume, generations).await?;
    let Some(choice) = choice else {
        let has_hold = volume.slices.iter().any(|it| it.hold.is_some());
        if earlier_run(&volume).is_some() || volume.reverted && !has_hold {
            recovery_host::run(context, &volume, async |_| Ok(())).await?;
            let sentence =
                format!("an interrupted command was finished; volume {name} can be attached");
            print_result(context, &volume, &sentence, (&BTreeSet::new(), &[]));
            return Ok(());
        }
        note_changed(false);
        let sentence =
            format!("all data of volume {name} has an in-sync replica; nothing was changed");
        print_result(context, &volume, &sentence, (&BTreeSet::new(), &[]));
        return Ok(());
    };
    let lost = &choice.acceptance.lost_snapshots;
    let deleted = snapshots
        .iter()
        .filter(|it| it.pending || lost.contains(&it.generation));
    let deleted_names = Vec::from_iter(deleted.map(|it| it.name.as_str()));
    let deleted = list_or_none(&deleted_names);
    if volume.phase != Phase::RollingBack {
        // Finds the clones and views of those snapshots before the attachment is ended.
        let change = VolumeChange::AcceptReverted(lost.clone());
        context
            .dry_run(vec![Command::ChangeVolume {
                volume: volume.id,
                change,
            }])
            .await?;
    }
    check_consent(&volume, &choice, &deleted, options)?;
    let work = async |host: &TemporaryHost| accept(context, &volume, host, &choice).await;
    recovery_host::run(context, &volume, work).await?;
    let sentence = format!(
        "volume {name} continues with the data on {}; attach it, and check its file system. Snapshots deleted: {deleted}",
        store_names(&volume, &choice.accepted)
    );
    print_result(
        context,
        &volume,
        &sentence,
        (&choice.accepted, &deleted_names),
    );
    Ok(())
}

fn print_result(
    context: &Context,
    volume: &VolumeView,
    sentence: &str,
    (accepted, deleted): (&BTreeSet<ReplicaId>, &[&str]),
) {
    print_success(context.format, sentence);
    if context.format == Format::Json {
        let stores = BTreeSet::from_iter(accepted.iter().map(|it| it.real_id().0));
        let body =
            json!({ "volume": volume.name, "acceptedStores": stores, "deletedSnapshots": deleted });
        document("StaleAcceptance", body);
    }
}

fn check(volume: &VolumeView, all: &[VolumeView]) -> Result<(), Failure> {
    if volume.is_deleted() {
        return Err(Failure::error(format!(
            "volume {0} was deleted; restore it first with `ubsctl volume restore {0}`",
            volume.name
        )));
    }
    if !volume.shows.is_empty() {
        return Err(Failure::usage(format!(
            "{} is a view of {}; name the volume itself",
            volume.name, volume.shows
        )));
    }
    stale::check(volume, all).map_err(Failure::Unsafe)
}

async fn choose(
    stores: &Stores<'_>,
    volume: &VolumeView,
    snapshots: impl Iterator<Item = Generation>,
) -> Result<(Vec<Replica>, Option<Choice>), Failure> {
    let replicas = stores.read(stale::readable(volume)).await?;
    let found = replicas.iter().map(|it| (it.nsid, it.found.clone()));
    let choice = stale::choose(volume, &found.collect(), &snapshots.collect());
    Ok((replicas, choice.map_err(Failure::error)?))
}

/// Says what is lost, unless the operator has confirmed it.
fn check_consent(
    volume: &VolumeView,
    choice: &Choice,
    deleted: &str,
    options: &AcceptStale,
) -> Result<(), Failure> {
    let name = &volume.name;
    if !choice.partial.is_empty() && !options.partial {
        return Err(Failure::Unsafe(format!(
            "the only remaining replica of some data of volume {name}, on {}, has an unfinished resilver. It mixes data \
             of different moments, or is partly or wholly empty. Restore the volume from a backup, or add --partial to use that replica",
            store_names(volume, &choice.partial)
        )));
    }
    if options.yes {
        return Ok(());
    }
    let acceptance = &choice.acceptance;
    let others = volume.slices.iter().map(|it| it.store);
    let discarded =
        others.filter(|it| !acceptance.members.contains(it) && !acceptance.older.contains(it));
    let mut losses = vec![
        format!(
            "volume {name} would continue with the data on {}, and lose all writes since that fell out of sync",
            store_names(volume, &choice.accepted)
        ),
        format!("Snapshots that would be deleted: {deleted}"),
        format!(
            "Replicas that would be discarded, even if they return: {}",
            store_names(volume, &discarded.collect())
        ),
    ];
    if !choice.partial.is_empty() {
        losses.push(
            "Its resilver is unfinished, so any or all of the volume may read as zeroes".into(),
        );
    }
    if choice.is_mixed || choice.accepted.len() > 1 {
        losses.push("The parts of the volume would be from different moments".into());
    }
    if !choice.overlapping.is_empty() {
        losses.push("The older data can also replace newer data on the other stores".into());
    }
    if !volume.hosts().is_empty() {
        losses.push(format!(
            "The attachment on {} would end",
            volume.hosts().join(" and ")
        ));
    }
    Err(Failure::Unsafe(format!(
        "{}. Add --yes to continue",
        losses.join(". ")
    )))
}

fn store_names(volume: &VolumeView, replicas: &BTreeSet<ReplicaId>) -> String {
    let slices = volume
        .slices
        .iter()
        .filter(|it| replicas.contains(&it.store));
    let names =
        Vec::from_iter(slices.map(|it| format!("{} ({})", it.store.real_id(), it.server_name)));
    list_or_none(&Vec::from_iter(names.iter().map(String::as_str)))
}

async fn accept(
    context: &Context,
    volume: &VolumeView,
    host: &TemporaryHost,
    confirmed: &Choice,
) -> Result<(), Failure> {
    let change = VolumeChange::AttachForRecovery(host.id);
    context.client.change_volume(volume.id, change).await?;
    let grant = recovery_host::attach(context, volume, host).await?;
    let stores = Stores::for_host(context, host).await?;
    stores.open(&grant, stale::readable(volume)).await?;
    // The slices cannot change any more, so this choice is final.
    let (replicas, choice) = choose(&stores, volume, grant.generations.complete()).await?;
    let is_confirmed =
        |it: &Choice| (&it.accepted, &it.partial) == (&confirmed.accepted, &confirmed.partial);
    let Some(mut choice) = choice.filter(is_confirmed) else {
        let name = &volume.name;
        return Err(Failure::error(format!(
            "the replicas of volume {name} have just changed; try again"
        )));
    };
    let among = |stores: &BTreeSet<ReplicaId>| {
        let slices = volume.slices.iter().filter(|it| stores.contains(&it.store));
        Vec::from_iter(slices.filter_map(|slice| {
            Some((
                slice.store,
                replicas.iter().find(|it| it.nsid == slice.nsid)?,
            ))
        }))
    };
    // No holder may find these replicas in sync without the bits.
    for (store, replica) in among(&choice.overlapping) {
        let mut regions = stale::regions_of(volume, store).peekable();
        while regions.peek().is_some() {
            let marks: RegionSet = regions.by_ref().take(MARKS_PER_COMMAND).collect();
            stores.send(replica, SliceCommand::AddMarks(marks)).await?;
        }
    }
    choice.acceptance.epoch = grant.epoch;
    let members = among(&choice.acceptance.members);
    let change = VolumeChange::AcceptStale(choice.acceptance);
    context.client.change_volume(volume.id, change).await?;
    for (_, replica) in members {
        let status = &replica.found.status;
        if status.incomplete {
            let stamp = Stamp {
                unfinished: Unfinished::Resilver,
                ..status.stamp()
            };
            stores
                .send(replica, SliceCommand::CompleteSlice(stamp))
                .await?;
        }
        stores
            .advance_and_close(replica, grant.generations.head)
            .await?;
    }
    Ok(())
}
