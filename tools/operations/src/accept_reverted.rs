//! `ubsctl volume accept-reverted` makes a volume usable again after the disk with its last in-sync replica was
//! reverted to an old image, for example by a VM snapshot.
//!
//! Each snapshot starts a new *generation* of a volume. The reverted replica is at an older generation than metad's
//! record, so no client trusts it. This command attaches the volume to a temporary host, deletes the snapshots that the
//! replica lacks, and advances the replica to the volume's generation. It changes no data, and can be repeated after an
//! interruption. metad reports the volume as unavailable until the last step.
//!
//! If the replica is the last copy of only some of its shards, its store holds it until this command consents.

use crate::lookup::named;
use crate::recovery_host::{self, earlier_run, end_revert, list_or_none};
use crate::slice_commands::{Replica, Stores};
use crate::{Failure, Session};
use control_api::VolumeView;
use control_health::copies::fewest_copies;
use control_health::guards::reverted::{Acceptance, check_all_answer};
use control_health::held_slices::{dangers_of_consent, in_state, is_held, rivals_of_images};
use control_state::{Command, HoldState, VolumeChange};
use shardmap::units::Generation;
use std::collections::BTreeSet;
use transfer::temporary_host::TemporaryHost;

/// Returns the names of the deleted snapshots, or `None` if the volume could be used as it was.
pub async fn run(
    session: &Session,
    volume: VolumeView,
    yes: bool,
) -> Result<Option<Vec<String>>, Failure> {
    let volume = keep_held(session, volume, yes).await?;
    check(&volume)?;
    // metad is read before the stores, so a snapshot that completes in between does not look lost.
    let mut snapshots = session
        .client
        .snapshots(named(&volume.id.to_string()))
        .await?
        .list;
    snapshots.retain(|s| !s.pending);
    let replicas = read_replicas(&Stores::for_reader(session).await?, &volume).await?;
    let head = Generation(volume.head.0 - u32::from(!volume.pending_snapshot.is_empty()));
    let complete: Vec<Generation> = snapshots.iter().map(|s| s.generation).collect();
    let acceptance = plan(&volume, head, &complete, &replicas)?;
    if acceptance.is_complete() && earlier_run(&volume).is_none() {
        if volume.reverted || in_state(&volume, HoldState::Kept).next().is_some() {
            end_revert(session, &volume).await?;
            return Ok(Some(Vec::new()));
        }
        return Ok(None);
    }
    snapshots.retain(|s| acceptance.lost.contains(&s.generation));
    let deleted: Vec<String> = snapshots.into_iter().map(|s| s.name).collect();
    session
        .dry_run(vec![accept(&volume, acceptance.lost)])
        .await?;
    if !yes {
        return Err(Failure::Unsafe(format!(
            "a replica of volume {} has older data than metad has recorded. Snapshots that would be deleted: {}. \
             Add --yes to continue with the older data",
            volume.name,
            list_or_none(&Vec::from_iter(deleted.iter().map(String::as_str)))
        )));
    }
    recovery_host::run(session, &volume, async |host| {
        advance(session, &volume, host).await
    })
    .await?;
    Ok(Some(deleted))
}

fn plan(
    volume: &VolumeView,
    head: Generation,
    complete: &[Generation],
    replicas: &[Replica],
) -> Result<Acceptance, Failure> {
    let replicas = replicas
        .iter()
        .map(|replica| (replica.nsid, &replica.found.has));
    Acceptance::plan(volume, head, complete, &replicas.collect()).map_err(Failure::Unsafe)
}

/// Lets metad keep the held replicas that wait for the operator (rule B24), and returns the volume once it has.
async fn keep_held(
    session: &Session,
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
        let snapshots = session.client.snapshots(named(&id)).await?.list;
        let lost = snapshots
            .iter()
            .filter(|s| !s.pending && s.generation >= head);
        let deleted = list_or_none(&Vec::from_iter(lost.map(|s| s.name.as_str())));
        let danger = dangers_of_consent(&volume);
        let advice = match rivals_of_images(&volume).is_empty() {
            true => String::new(),
            false => {
                format!(" Start all servers, and try `ubsctl volume accept-stale {name}` first.")
            }
        };
        return Err(Failure::Unsafe(format!(
            "a reverted replica has the last in-sync copy of data of volume {name}, and {danger}.{advice} Snapshots that \
             would be deleted: {deleted}. Add --yes to continue with the older data"
        )));
    }
    let command = Command::ChangeVolume {
        volume: volume.id,
        change: VolumeChange::KeepHeld,
    };
    session.client.run::<()>(command).await?;
    let is_kept = |v: &VolumeView| v.unverified.is_none() && !awaits_decision(v);
    let kept = async || {
        Ok(session
            .client
            .volumes(named(&id))
            .await?
            .list
            .into_iter()
            .find(is_kept))
    };
    let what = format!("metad to keep the reverted replica of volume {name}");
    Ok(session.cluster().poll(&what, kept).await?)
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

async fn advance(
    session: &Session,
    volume: &VolumeView,
    host: &TemporaryHost,
) -> Result<(), Failure> {
    session.client.request_attach(volume.id, host.id).await?;
    let grant = recovery_host::attach(session, volume, host).await?;
    let stores = Stores::for_host(session, host).await?;
    stores
        .open(&grant, volume.slices.iter().filter(|s| s.in_sync))
        .await?;
    let replicas = read_replicas(&stores, volume).await?;
    let known = &grant.generations;
    let head = known.pending().unwrap_or(known.head);
    let lost = plan(volume, head, &Vec::from_iter(known.complete()), &replicas)?.lost;
    // Delete the snapshots first: once a replica has advanced, clients would expect it to have them.
    session.client.run::<()>(accept(volume, lost)).await?;
    for replica in &replicas {
        stores.advance_and_close(replica, head).await?;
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
    use control_health::guards::reverted::stale_head;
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
