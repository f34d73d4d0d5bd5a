//! Describes the state and the problems of a volume's S3 replica.

use crate::problem::Problem;
use crate::text::size;
use control_api::{S3ReplicaState, S3ReplicaView, VolumeView};
use control_state::{RunRecord, unnamed_schedule};
use std::collections::BTreeSet;

/// Returns `waiting-for-backup`, `unplaced`, `syncing`, `in-sync`, `offline` or `removing`.
pub const fn state(replica: &S3ReplicaView) -> &'static str {
    match replica.state {
        S3ReplicaState::WaitingForBackup => "waiting-for-backup",
        S3ReplicaState::Unplaced => "unplaced",
        S3ReplicaState::Syncing => "syncing",
        S3ReplicaState::InSync => "in-sync",
        S3ReplicaState::Offline => "offline",
        S3ReplicaState::Removing => "removing",
    }
}

/// Lists the stores that hold the S3 replica, as `store-2 on s2`.
pub fn gateways(v: &VolumeView) -> String {
    let slices = v.slices.iter().filter(|s| s.layer.is_s3());
    let names = slices.map(|s| format!("{} on {}", s.store.real_id(), s.server_name));
    Vec::from_iter(names.collect::<BTreeSet<_>>()).join(", ")
}

/// A gateway that has just started counts as changed, with no local data, until it has inspected its slices.
pub fn local_data(replica: &S3ReplicaView) -> String {
    if replica.local_bytes == 0 && replica.changed {
        return "no data reported yet".into();
    }
    size(replica.local_bytes)
}

/// Returns the line of `volume explain` that describes an S3 replica which has been placed.
pub fn summary(v: &VolumeView) -> Option<String> {
    let (replica, gateways) = (v.s3_replica.as_ref()?, gateways(v));
    (!gateways.is_empty()).then(|| {
        format!(
            "its S3 replica ({}) has {} on {gateways}, and older data in bucket {}",
            state(replica),
            local_data(replica),
            replica.bucket
        )
    })
}

/// Lists the reasons why the S3 replica does not protect the volume, except those that any slice can have, such as an
/// offline store.
pub fn problems(v: &VolumeView, now_unix_ms: u64) -> Vec<Problem> {
    let Some(replica) = v.s3_replica.as_ref().filter(|_| !v.is_deleted()) else {
        return Vec::new();
    };
    let (name, bucket) = (&v.name, &replica.bucket);
    let mut found = Vec::from_iter(reported_problem(replica));
    match replica.state {
        S3ReplicaState::WaitingForBackup => found.push(first_backup(v, bucket, now_unix_ms)),
        S3ReplicaState::Unplaced if found.is_empty() => found.push(Problem::new(
            "its S3 replica has no gateway yet",
            "it needs an online store with room for a tenth of the volume, in a failure domain that has no full \
             replica; `ubsctl moves` shows what is missing",
        )),
        S3ReplicaState::InSync if replica.unproved && found.is_empty() => found.push(Problem::new(
            format!("its S3 replica does not count until its gateway has read bucket {bucket}"),
            "if this lasts, check that the gateway can reach the bucket",
        )),
        S3ReplicaState::Unplaced
        | S3ReplicaState::Syncing
        | S3ReplicaState::InSync
        | S3ReplicaState::Offline
        | S3ReplicaState::Removing => {}
    }
    if replica.damaged {
        found.push(Problem::new(
            format!("a backup in bucket {bucket} that its S3 replica needs is damaged"),
            format!(
                "the next scheduled backup uploads all data again, and `ubsctl backup create {name} --bucket {bucket} \
                 --full` does so now"
            ),
        ));
    }
    found
}

/// Returns the problem that a gateway, a scheduler or a verification has reported, in the form `cause; remedy`.
pub fn problem_text(replica: &S3ReplicaView) -> Option<String> {
    let (bucket, failure) = (&replica.bucket, &replica.bucket_failure);
    if !replica.problem.is_empty() {
        return Some(replica.problem.clone());
    }
    let remedy = "`ubsctl backup run --once` checks it again";
    (!failure.is_empty())
        .then(|| format!("the scheduler cannot use bucket {bucket}: {failure}; {remedy}"))
}

fn reported_problem(replica: &S3ReplicaView) -> Option<Problem> {
    let text = &problem_text(replica)?;
    let (cause, remedy) = text
        .split_once("; ")
        .unwrap_or((text, "see the log of the gateway's storaged"));
    Some(Problem::new(
        format!("its S3 replica has a problem: {cause}"),
        remedy,
    ))
}

/// Explains why the volume has no backup yet from which its S3 replica could start.
fn first_backup(v: &VolumeView, bucket: &str, now_unix_ms: u64) -> Problem {
    let waits = format!("its S3 replica is waiting for the first backup to bucket {bucket}");
    let schedule = unnamed_schedule(bucket);
    let own = v.runs.iter().find(|run| run.schedule == schedule);
    let is_running = |run: &&RunRecord| run.is_running(now_unix_ms);
    if let Some(run) = own.filter(is_running) {
        Problem::new(
            format!("{waits}, which is running on {}", run.machine),
            "the replica is placed when that backup is complete",
        )
    } else if let Some(run) = own.filter(|run| !run.failure.is_empty()) {
        Problem::new(
            format!("{waits}, which failed on {}", run.machine),
            &run.failure,
        )
    } else if let Some(run) = v.runs.iter().find(is_running) {
        Problem::new(
            format!(
                "{waits}, while schedule {} runs on {}",
                run.schedule, run.machine
            ),
            format!(
                "wait for that run; if it uses another bucket, check that a machine with the file of bucket {bucket} \
                 runs ubs-backups"
            ),
        )
    } else {
        Problem::new(
            format!("{waits}, which no machine has started"),
            format!(
                "if no machine runs backups, run `systemctl enable --now ubs-backups` on one that has the file of \
                 bucket {bucket}"
            ),
        )
    }
}
