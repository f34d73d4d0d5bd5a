//! `ubsctl volume accept-reverted` makes a volume usable again after the disk with its last in-sync replica was
//! reverted to an old image, for example by a VM snapshot.
//!
//! Each snapshot starts a new *generation* of a volume. The reverted replica is at an older generation than metad's
//! record, so no client trusts it. This command attaches the volume to a temporary host, deletes the snapshots that the
//! replica lacks, and advances the replica to the volume's generation. It changes no data, and can be repeated after an
//! interruption. metad reports the volume as unavailable until the last step.
//!
//! If the replica is the last copy of only some of its shards, its store holds it until this command consents.

use crate::context::Context;
use crate::failure::Failure;
use crate::lookup::named;
use crate::output::print_success;
use backup::jobs::JobError;
use backup::snapshot_reader::Connector;
use control_api::VolumeView;
use control_health::copies::fewest_copies;
use control_health::guards::reverted::{
    Progress, check_all_answer, check_no_newer_replica, lacks_snapshot, stale_head,
};
use control_health::held_slices::{in_state, is_held};
use control_state::{Command, HoldState, VolumeChange};
use nvmf::initiator::{OneShotError, Reply};
use nvmf::proto::status::Status;
use shardmap::generations::VolumeGenerations;
use shardmap::units::{Generation, Nsid};
use slice::Response;
use slice::wire::Opener;
use std::collections::BTreeSet;
use transfer::Signals;
use transfer::storaged_pool::{Query, SliceCommand, Storaged, StoragedPool, locate};
use transfer::temporary_host::{RunNames, RunState, TemporaryHost, run_state};
use uuid::Uuid;

/// An in-sync slice, and the generations that its store has.
struct Replica {
    storaged: Storaged,
    nsid: Nsid,
    has: VolumeGenerations,
}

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
    let reader = Connector::for_reader(&context.client).await?;
    let replicas = read_replicas(context, &start_pool(reader).await?, &volume).await?;
    let lost = snapshots
        .iter()
        .filter(|s| !s.pending && is_lost(s.generation, &replicas));
    let (lost, lost_names): (BTreeSet<Generation>, Vec<&str>) =
        lost.map(|s| (s.generation, s.name.as_str())).unzip();
    let head = Generation(volume.head.0 - u32::from(!volume.pending_snapshot.is_empty()));
    let complete = snapshots.iter().filter(|s| !s.pending);
    let complete: Vec<Generation> = complete.map(|s| s.generation).collect();
    let progress = |replica: &Replica| (replica.nsid, Progress::of(&replica.has, head, &complete));
    check_no_newer_replica(&volume, &replicas.iter().map(progress).collect())
        .map_err(Failure::Unsafe)?;
    let has_advanced = |replica: &Replica| stale_head(&replica.has, head).is_none();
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
    release_earlier_run(context, &volume).await?;
    as_temporary_host(context, &volume).await?;
    end_revert(context, &volume).await?;
    print_success(
        context.format,
        &format!(
            "volume {name} continues with the data that its stores have; check its file system. Snapshots deleted: {deleted}"
        ),
    );
    Ok(())
}

fn list_or_none(names: &[&str]) -> String {
    match names.is_empty() {
        true => "none".to_owned(),
        false => names.join(", "),
    }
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

async fn end_revert(context: &Context, volume: &VolumeView) -> Result<(), Failure> {
    let (volume, change) = (volume.id, VolumeChange::EndRevert);
    let command = Command::ChangeVolume { volume, change };
    Ok(context.client.run::<()>(command).await?)
}

fn run_names(volume: &VolumeView) -> RunNames {
    RunNames::new("accept", &volume.name)
}

/// Returns the temporary host of another run of this command, if it has the volume or is about to attach it.
fn earlier_run(volume: &VolumeView) -> Option<&str> {
    let hosts = [volume.held_by.as_str(), volume.desired_on.as_str()];
    hosts
        .into_iter()
        .find(|host| run_names(volume).contains(host))
}

/// Detaches the volume from a run that was killed.
async fn release_earlier_run(context: &Context, volume: &VolumeView) -> Result<(), Failure> {
    let Some(host) = earlier_run(volume) else {
        return Ok(());
    };
    match run_state(context.cluster(), host).await? {
        RunState::Running => Err(Failure::error(format!(
            "another `ubsctl volume accept-reverted {}` is running ({host}); wait until it has finished",
            volume.name
        ))),
        RunState::Dead => {
            context.client.force_detach(volume.id).await?;
            Ok(())
        }
        // metad removes a host only after it has released its volumes.
        RunState::Unregistered => Ok(()),
    }
}

/// Returns whether a replica lacks a snapshot that is complete in metad.
fn is_lost(snapshot: Generation, replicas: &[Replica]) -> bool {
    replicas
        .iter()
        .any(|replica| lacks_snapshot(&replica.has, snapshot))
}

/// Attaches the volume for the duration of the change, which keeps hosts and storageds away from it.
async fn as_temporary_host(context: &Context, volume: &VolumeView) -> Result<(), Failure> {
    let mut signals = Signals::catch()?;
    let (names, uuid) = (run_names(volume), Uuid::new_v4());
    let host = TemporaryHost::register(context.cluster(), uuid, names.name(uuid)).await?;
    let mut result = context
        .client
        .request_attach(volume.id, host.id)
        .await
        .map_err(Failure::from);
    if result.is_ok() {
        result = signals.interruptible(advance(context, volume, &host)).await;
        // This host has written nothing, so a forced detach loses nothing.
        let now = context.volume(&volume.id.to_string()).await?;
        if [&now.held_by, &now.desired_on].contains(&&host.name) {
            context.client.force_detach(volume.id).await?;
        }
    }
    host.remove().await?;
    result?;
    Ok(names.remove_dead_hosts(context.cluster()).await?)
}

async fn start_pool(connector: Connector) -> Result<StoragedPool, Failure> {
    StoragedPool::start(connector).await.map_err(Failure::error)
}

async fn advance(
    context: &Context,
    volume: &VolumeView,
    host: &TemporaryHost,
) -> Result<(), Failure> {
    let grant = context.client.attach(volume.id, host.id).await?;
    if grant.seq != volume.seq {
        return Err(Failure::error(format!(
            "the in-sync set of volume {} has just changed; try again",
            volume.name
        )));
    }
    let pool = &start_pool(Connector::for_host(&context.client, host.nqn.clone()).await?).await?;
    let opener = Opener {
        volume: volume.id,
        ticket: [0; 32],
        known: None,
    };
    for (storaged, nsid) in locate_in_sync(context, volume).await? {
        // A storaged refuses the new host until metad has announced it.
        let open = async || match pool
            .request(&storaged, Query::Open(nsid, grant.epoch, opener))
            .await
        {
            Ok(_) => Ok(Some(())),
            Err(OneShotError::Lost(_)) => {
                pool.disconnect(&storaged);
                Ok(None)
            }
            Err(fault @ OneShotError::Refused(_)) => Err(JobError::Failed(format!(
                "{nsid} at {} {}",
                storaged.address,
                pool.explain(fault)
            ))),
        };
        context
            .cluster()
            .poll(&format!("{} to admit this command", storaged.address), open)
            .await?;
    }
    let replicas = read_replicas(context, pool, volume).await?;
    let known = &grant.generations;
    let lost = known
        .complete()
        .filter(|g| is_lost(*g, &replicas))
        .collect();
    // Delete the snapshots first: once a replica has advanced, clients would expect it to have them.
    context.client.run::<()>(accept(volume, lost)).await?;
    let head = known.pending().unwrap_or(known.head);
    for replica in &replicas {
        let slice = (&replica.storaged, replica.nsid);
        if let Some(old_head) = stale_head(&replica.has, head) {
            // The old head becomes a snapshot that metad does not have, so the store merges it into the new head.
            if replica.has.head < head {
                ask(context, pool, slice, SliceCommand::BeginGeneration(head)).await?;
            }
            let completed = ask(
                context,
                pool,
                slice,
                SliceCommand::CompleteGeneration(old_head),
            )
            .await;
            if let Err(failure) = completed {
                // The store may drop its old head at any time, because metad has no such snapshot.
                let now = generations(context, pool, slice).await?;
                if now.snapshots.contains_key(&old_head) {
                    return Err(failure);
                }
            }
        }
        ask(context, pool, slice, SliceCommand::CloseSlice).await?;
    }
    Ok(())
}

async fn locate_in_sync(
    context: &Context,
    volume: &VolumeView,
) -> Result<Vec<(Storaged, Nsid)>, Failure> {
    Ok(locate(
        context.cluster(),
        volume.slices.iter().filter(|s| s.in_sync),
    )
    .await?)
}

async fn read_replicas(
    context: &Context,
    pool: &StoragedPool,
    volume: &VolumeView,
) -> Result<Vec<Replica>, Failure> {
    let mut replicas = Vec::new();
    for (storaged, nsid) in locate_in_sync(context, volume).await? {
        let state = ask(context, pool, (&storaged, nsid), SliceCommand::SliceState).await?;
        if !matches!(state, Response::Status(facts) if !facts.incomplete) {
            return Err(Failure::error(format!(
                "the store at {} has no complete replica of volume {}; the volume may be newer than the image. \
                 Restore it from a backup, or delete it",
                storaged.address, volume.name
            )));
        }
        let has = generations(context, pool, (&storaged, nsid)).await?;
        replicas.push(Replica {
            storaged,
            nsid,
            has,
        });
    }
    Ok(replicas)
}

async fn generations(
    context: &Context,
    pool: &StoragedPool,
    slice: (&Storaged, Nsid),
) -> Result<VolumeGenerations, Failure> {
    let Response::Generations(has) =
        ask(context, pool, slice, SliceCommand::ReadGenerations).await?
    else {
        return Err(invalid_answer(slice.0));
    };
    Ok(has)
}

async fn ask(
    context: &Context,
    pool: &StoragedPool,
    (storaged, nsid): (&Storaged, Nsid),
    command: SliceCommand,
) -> Result<Response, Failure> {
    let address = storaged.address;
    let reply = async || match pool
        .request(storaged, Query::Slice(nsid, command.clone()))
        .await
    {
        Ok(reply) => Ok(Some(reply)),
        // A store releases a held slice shortly after metad has decided on it.
        Err(OneShotError::Refused(Status::PATH_INACCESSIBLE)) => Ok(None),
        Err(fault) => Err(JobError::Failed(format!(
            "{nsid} at {address} {}",
            pool.explain(fault)
        ))),
    };
    let Reply { result, data } = context
        .cluster()
        .poll(&format!("the storaged at {address}"), reply)
        .await?;
    command
        .decode_response(result, &data)
        .map_err(|_| invalid_answer(storaged))
}

fn invalid_answer(storaged: &Storaged) -> Failure {
    Failure::error(format!(
        "the storaged at {} sent an invalid answer; check its version",
        storaged.address
    ))
}

#[cfg(test)]
mod test {
    use super::*;
    use control_health::fixtures::volume;
    use shardmap::generations::SnapshotState::{Complete, Pending};

    #[test]
    fn a_replica_has_advanced_only_when_its_old_head_is_complete() {
        let stale = |has| stale_head(&has, Generation(5)).map(|generation| generation.0);
        assert_eq!(stale(VolumeGenerations::of(2, [(1, Complete)])), Some(2));
        assert_eq!(stale(VolumeGenerations::of(5, [(2, Pending)])), Some(2));
        assert_eq!(stale(VolumeGenerations::of(5, [(2, Complete)])), None);
        assert_eq!(stale(VolumeGenerations::of(6, [(5, Pending)])), None);
    }

    #[test]
    fn the_host_of_an_interrupted_run_is_recognised() {
        let mut v = volume([true; 3]);
        assert_eq!(earlier_run(&v), None);
        let host = run_names(&v).name(Uuid::from_u128(1));
        (v.held_by, v.desired_on) = (String::new(), host.clone());
        assert_eq!(earlier_run(&v), Some(host.as_str()));
    }
}
