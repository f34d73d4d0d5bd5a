//! Refuses the requests that an S3 replica does not allow.

use crate::apply::check_name;
use crate::apply::checks::not_verified;
use crate::apply::instant_restore::still_restoring;
use crate::command::NewVolume;
use crate::model::{Phase, State, Volume};
use crate::placement::replication::s3_replica::check_domains;
use crate::query::not_ready;
use crate::refusal::{Refusal, RefusalCode};
use shardmap::level::Level;
use shardmap::units::ReplicaId;

pub(crate) fn check_new_volume(state: &State, new: &NewVolume) -> Result<(), Refusal> {
    if new.s3_replica.is_empty() {
        return Ok(());
    }
    if state.level() < Level(13) {
        return Err(Refusal::needs_level(Level(13), state.level())); // only a dry run gets this far
    }
    check_name("bucket", &new.s3_replica)?;
    if new.open_access {
        return Err(open_access(&new.name));
    }
    check_domains(state, &new.name, &new.pool, new.replicas, &new.domain)
}

/// Checks that a volume can get an S3 replica in `bucket`, or lose its S3 replica if that is empty.
pub(super) fn check_volume(state: &State, volume: &Volume, bucket: &str) -> Result<(), Refusal> {
    let name = &volume.name;
    if volume.phase == Phase::Deleting {
        return Err(not_ready(volume));
    }
    if volume.origin.is_some() {
        return Err(Refusal::new(
            RefusalCode::StillUsed,
            format!("{name} is a view of a snapshot, and cannot have an S3 replica"),
            "name the volume that the snapshot belongs to",
        ));
    }
    if volume.open_access {
        return Err(open_access(name));
    }
    if volume.instant_restore.is_some() {
        return Err(still_restoring(name));
    }
    if !volume.verified {
        return Err(not_verified(state, volume));
    }
    match &volume.s3_replica {
        Some(s3) if !bucket.is_empty() && s3.bucket != bucket => Err(Refusal::new(
            RefusalCode::StillUsed,
            format!(
                "volume {name} has an S3 replica in bucket {}, which cannot be changed",
                s3.bucket
            ),
            format!(
                "remove the S3 replica first (`ubsctl volume set {name} --no-s3-replica`), and wait until it is gone"
            ),
        )),
        Some(_) | None => Ok(()),
    }
}

fn open_access(name: &str) -> Refusal {
    Refusal::new(
        RefusalCode::StillUsed,
        format!("volume {name} is open to standard NVMe hosts, and cannot have an S3 replica"),
        "use a volume that is attached by clientd",
    )
}

/// Refuses to remove a slice of an S3 replica that should stay, or a full replica that waits for the S3 replica.
pub(crate) fn check_not_needed_for_s3(
    state: &State,
    volume: &Volume,
    store: ReplicaId,
) -> Result<(), Refusal> {
    let (name, on) = (&volume.name, state.store_name(store.real_id()));
    let (sentence, remedy) = if volume.awaits_s3_replica(store) {
        (
            format!(
                "the replica on {on} is needed, because the S3 replica of volume {name} is not in sync or has a problem"
            ),
            format!("wait until it is in sync (`ubsctl volume explain {name}`)"),
        )
    } else if volume.wanted_s3_replica().is_some() && volume.map.is_s3_store(store) {
        (
            format!("{on} is the gateway of the S3 replica of volume {name}"),
            format!("remove the S3 replica with `ubsctl volume set {name} --no-s3-replica`"),
        )
    } else {
        return Ok(());
    };
    Err(Refusal::new(RefusalCode::LastReplica, sentence, remedy))
}

pub(super) fn check_length(
    what: &str,
    text: &str,
    least: usize,
    most: usize,
) -> Result<(), Refusal> {
    if (least..=most).contains(&text.len()) {
        return Ok(());
    }
    Err(Refusal::invalid(
        format!("the {what} has {} bytes", text.len()),
        format!("use {least} to {most} bytes"),
    ))
}
