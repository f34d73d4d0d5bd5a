//! `ubsctl volume accept-reverted` makes a volume usable again after the disk with its last in-sync replica was
//! reverted to an old image, for example by a VM snapshot.
//!
//! Each snapshot starts a new *generation* of a volume. The reverted replica is at an older generation than metad's
//! record, so no client trusts it. This command attaches the volume to a temporary host, deletes the snapshots that the
//! replica lacks, and advances the replica to the volume's generation. It changes no data, and can be repeated after an
//! interruption. metad reports the volume as unavailable until the last step.
//!
//! If the replica is the last copy of only some of its shards, its store holds it until this command consents.

use super::recovery_host::{self, earlier_run, end_revert, list_or_none};
use super::slice_commands::{Replica, Stores};
use crate::context::Context;
use crate::failure::Failure;
use crate::lookup::named;
use crate::output::print_success;
use control_api::VolumeView;
use control_health::copies::fewest_copies;
use control_health::guards::reverted::{
    Progress, check_all_answer, check_no_newer_replica, lacks_snapshot, stale_head,
};
use control_health::held_slices::{in_state, is_held};
use control_state::{Command, HoldState, VolumeChange};
use shardmap::units::Generation;
use std::collections::BTreeSet;
use transfer::temporary_host::TemporaryHost;

pub(super) async fn run(context: &Context, name: &str, yes: bool) -> Result<(), Failure> {
    let volume = keep_held(context, context.volume(name).await?, yes).await?;
    check(&volume)?;
    let name = &volume.name;
    // metad is read before the stores, so a snapshot that completes in between does not look lost.
    let snapshots = context
        .client
        .snapshots(named(&volume.id.to_string()))
        .await?
        .list;
    let replicas = read_replicas(&Stores::for_reader(context).await?, &volume).await?;
    let lost = snapshots
        .iter()
        .filter(|s| !s.pending && is_lost(s.generation, &replicas));
    let (lost, lost_names): (BTreeSet<Generation>, Vec<&str>) =
        lost.map(|s| (s.generation, s.name.as_str())).unzip();
    let head = Generation(volume.head.0 - u32::from(!volume.pending_snapshot.is_empty()));
    let complete = snapshots.iter().filter(|s| !s.pending);
    let complete: Vec<Generation> = complete.map(|s| s.generation).collect();
    let progress = |replica: &Replica| {
        (
            replica.nsid,
            Progress::of(&replica.found.has, head, &complete),
        )
    };
    check_no_newer_replica(&volume, &replicas.iter().map(progress).collect())
        .map_err(Failure::Unsafe)?;
    let has_advanced = |replica: &Replica| stale_head(&replica.found.has, head).is_none();
    if lost.is_empty() && replicas.iter().all(has_advanced) && earlier_run(&volume).is_none() {
        if volume.reverted || in_state(&volume, HoldState::Kept).next().is_some() {
            end_revert(context, &volume).await?;
        }
        print_success(
            context.format,
            &format!("the stores of volume {name} have all its snapshots; it can be used as it is"),
        );
        return Ok(());
    }
    context.dry_run(vec![accept(&volume, lost)]).await?;
    let deleted = list_or_none(&lost_names);
    if !yes {
        return Err(Failure::Unsafe(format!(
            "a replica of volume {name} has older data than metad has recorded. Snapshots that would be deleted: {deleted}. \
             Add --yes to continue with the older data"
        )));
    }
    recovery_host::run(context, &volume, async |host| {
        advance(context, &volume, host).await
    })
    .await?;
    print_success(
        context.format,
        &format!(
            "volume {name} continues with the data that its stores have; check its file system. Snapshots deleted: {deleted}"
        ),
    );
    Ok(())
}

/// Lets metad keep the held replicas that wait for the operator (rule B24), and returns the volume once it has.
async fn keep_held(
    context: &Context,
    volume: VolumeView,
    yes: bool,
) -> Result<VolumeView, Failure> {
    let images = in_state(&volume, HoldState::Operator).filter_map(|slice| slice.hold);
    let Some(head) = images.map(|hold| hold.image.head).min() else {
        return Ok(volume);
    };
    check_all_answer(&volume).map_err(Failure::Unsafe)?;
    let (id, name) = (volume.id.to_string(), &volume.name);
    if !yes {
        let snapshots = context.client.snapshots(named(&id)).await?.list;
        let lost = snapshots
            .iter()
            .filter(|s| !s.pending && s.generation >= head);
        let deleted = list_or_none(&Vec::from_iter(lost.map(|s| s.name.as_str())));
        return Err(Failure::Unsafe(format!(
            "a reverted replica has the last copy of a part of volume {name}, and its old data can also replace newer \
             data in its other parts. Snapshots that would be deleted: {deleted}. Add --yes to continue with the older data"
        )));
    }
    let command = Command::ChangeVolume {
        volume: volume.id,
        change: VolumeChange::KeepHeld,
    };
    context.client.run::<()>(command).await?;
    let is_kept = |v: &VolumeView| v.unverified.is_none() && !awaits_decision(v);
    let kept = async || {
        Ok(context
            .client
            .volumes(named(&id))
            .await?
            .list
            .into_iter()
            .find(is_kept))
    };
    let what = format!("metad to keep the reverted replica of volume {name}");
    Ok(context.cluster().poll(&what, kept).await?)
}

/// Returns whether some data has no in-sync replica, and may get a held one.
fn awaits_decision(volume: &VolumeView) -> bool {
    volume.slices.iter().any(is_held) && fewest_copies(volume, |_| true) == 0
}

fn check(volume: &VolumeView) -> Result<(), Failure> {
    let name = &volume.name;
    if !volume.shows.is_empty() {
        return Err(Failure::usage(format!(
            "{name} is a view of {}; name the volume itself",
            volume.shows
        )));
    }
    if volume.unverified.is_some() {
        return Err(Failure::error(format!(
            "volume {name} has not been verified since metad was restored; see `ubsctl volume explain {name}`"
        )));
    }
    if awaits_decision(volume) {
        return Err(Failure::error(format!(
            "metad has not decided on the reverted replicas of volume {name}; see `ubsctl volume explain {name}`"
        )));
    }
    if fewest_copies(volume, |_| true) == 0 {
        return Err(Failure::error(format!(
            "no store has a complete replica of some data of volume {name}; the volume may be newer than the image. \
             Restore it from a backup"
        )));
    }
    check_all_answer(volume).map_err(Failure::Unsafe)
}

const fn accept(volume: &VolumeView, lost: BTreeSet<Generation>) -> Command {
    Command::ChangeVolume {
        volume: volume.id,
        change: VolumeChange::AcceptReverted(lost),
    }
}

/// Returns whether a replica lacks a snapshot that is complete in metad.
fn is_lost(snapshot: Generation, replicas: &[Replica]) -> bool {
    replicas
        .iter()
        .any(|replica| lacks_snapshot(&replica.found.has, snapshot))
}

async fn advance(
    context: &Context,
    volume: &VolumeView,
    host: &TemporaryHost,
) -> Result<(), Failure> {
    context.client.request_attach(volume.id, host.id).await?;
    let grant = recovery_host::attach(context, volume, host).await?;
    let stores = Stores::for_host(context, host).await?;
    stores
        .open(&grant, volume.slices.iter().filter(|s| s.in_sync))
        .await?;
    let replicas = read_replicas(&stores, volume).await?;
    let known = &grant.generations;
    let lost = known
        .complete()
        .filter(|g| is_lost(*g, &replicas))
        .collect();
    // Delete the snapshots first: once a replica has advanced, clients would expect it to have them.
    context.client.run::<()>(accept(volume, lost)).await?;
    for replica in &replicas {
        stores
            .advance_and_close(replica, known.pending().unwrap_or(known.head))
            .await?;
    }
    Ok(())
}

async fn read_replicas(stores: &Stores<'_>, volume: &VolumeView) -> Result<Vec<Replica>, Failure> {
    let replicas = stores
        .read(volume.slices.iter().filter(|s| s.in_sync))
        .await?;
    match replicas.iter().find(|it| it.found.status.incomplete) {
        None => Ok(replicas),
        Some(Replica { storaged, .. }) => Err(Failure::error(format!(
            "the store at {} has no complete replica of volume {}; the volume may be newer than the image. \
             Restore it from a backup, or delete it",
            storaged.address, volume.name
        ))),
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use shardmap::generations::SnapshotState::{Complete, Pending};
    use shardmap::generations::VolumeGenerations;

    #[test]
    fn a_replica_has_advanced_only_when_its_old_head_is_complete() {
        let stale = |has| stale_head(&has, Generation(5)).map(|generation| generation.0);
        assert_eq!(stale(VolumeGenerations::of(2, [(1, Complete)])), Some(2));
        assert_eq!(stale(VolumeGenerations::of(5, [(2, Pending)])), Some(2));
        assert_eq!(stale(VolumeGenerations::of(5, [(2, Complete)])), None);
        assert_eq!(stale(VolumeGenerations::of(6, [(5, Pending)])), None);
    }
}
