//! Summarizes the state of a volume's replicas as one health value, which lists, metrics, alerts and the dashboard all
//! show.

use crate::copies::{
    Defect, defect, fewest_copies, has_problem, in_sync_replicas, is_absent, lost_blocks, may_serve,
};
use control_api::{
    BackupView, HealthSummary, Liveness, S3ReplicaState, SliceView, VolumeHealth, VolumeReport,
    VolumeView,
};
use control_state::{Phase, RunRecord, Schedule};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

/// The maximum number of volumes that a [`HealthSummary`] lists.
pub const SUMMARY_VOLUMES_MAX: usize = 10;

/// The health of a volume, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// All data has all its replicas, in sync and on stores that answer.
    Healthy,
    /// The volume can serve IO, but needs attention.
    Degraded,
    /// The volume cannot serve some or all IO.
    Unavailable,
}

impl Health {
    pub const ALL: [Self; 3] = [Self::Healthy, Self::Degraded, Self::Unavailable];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Unavailable => "unavailable",
        }
    }
}

/// The most severe problem of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    NoReplica,
    BelowMinInSync,
    CreationBlocked,
    Reverted,
    Unfinished,
    VerificationFailed,
    FailedOnHost,
    OutOfSpace,
    StalledOnHost,
    SwitchoverStalled,
    GrowthBlocked,
    ReplicasMissing,
    S3ReplicaProblem,
    S3ReplicaMissing,
    S3ReplicaUnproved,
    BlocksLost,
    BlocksCorrupt,
    StoreFull,
    FailedOnTarget,
    Restoring,
    Unverified,
    NotReported,
    HostSilent,
    AttachFails,
    SlowReplica,
}

impl Cause {
    const fn health(self) -> Health {
        match self {
            Self::NoReplica
            | Self::BelowMinInSync
            | Self::CreationBlocked
            | Self::Reverted
            | Self::Unfinished
            | Self::VerificationFailed
            | Self::FailedOnHost
            | Self::OutOfSpace
            | Self::SwitchoverStalled
            | Self::StalledOnHost => Health::Unavailable,
            Self::HostSilent
            | Self::AttachFails
            | Self::GrowthBlocked
            | Self::ReplicasMissing
            | Self::S3ReplicaProblem
            | Self::S3ReplicaMissing
            | Self::S3ReplicaUnproved
            | Self::BlocksLost
            | Self::BlocksCorrupt
            | Self::StoreFull
            | Self::FailedOnTarget
            | Self::Restoring
            | Self::Unverified
            | Self::NotReported
            | Self::SlowReplica => Health::Degraded,
        }
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoReplica => "some data has no in-sync replica that answers",
            Self::BelowMinInSync => "fewer in-sync replicas answer than min-in-sync requires",
            Self::CreationBlocked => "its creation waits for a store that does not answer",
            Self::Reverted => "its last in-sync replica was reverted to an old image",
            Self::Unfinished => "it may have partial contents, because a rollback, import or restore did not finish",
            Self::VerificationFailed => {
                "it cannot be opened with the stores that the restored metad knows"
            }
            Self::FailedOnHost => "it has failed on its host",
            Self::OutOfSpace => "a store is full, so writes that need space wait or fail",
            Self::StalledOnHost => "IO is stalled on its host",
            Self::SwitchoverStalled => "IO on one host of its live migration waits for the other host",
            Self::HostSilent => "its host is not reporting to metad, so the state of its IO is unknown",
            Self::AttachFails => "its host cannot attach it, and keeps trying",
            Self::GrowthBlocked => {
                "a replica is offline, and the volume has not finished growing"
            }
            Self::ReplicasMissing => "a replica is offline or out of sync",
            Self::S3ReplicaProblem => "its S3 replica has a problem with its bucket or its gateway",
            Self::S3ReplicaUnproved => "the gateway of its S3 replica has not read the bucket recently",
            Self::BlocksLost => "some blocks are corrupt on every replica",
            Self::BlocksCorrupt => "a replica has corrupt blocks that are not repaired yet",
            Self::S3ReplicaMissing => "its S3 replica is not placed yet, offline or out of sync",
            Self::StoreFull => "a replica is on a full store, where writes that need space will wait",
            Self::FailedOnTarget => "it has failed on the target of its live migration",
            Self::Restoring => "it is being restored, and some data is still only in the bucket",
            Self::Unverified => "its replicas have not been verified since metad was restored, so an attach may wait or fail",
            Self::NotReported => "a server has not reported its store to the leader of metad yet",
            Self::SlowReplica => "a replica is on a slow store, which delays every write",
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Assessment {
    /// In-sync full replicas that answer, of the shard that has the fewest. Never more than `wanted`.
    pub available: u8,
    pub wanted: u8,
    /// `None` if the volume is healthy.
    pub cause: Option<Cause>,
}

impl Assessment {
    pub fn health(&self) -> Health {
        self.cause.map_or(Health::Healthy, Cause::health)
    }
}

/// Assesses a volume, whether it is attached or not. Returns `None` while its slices are being removed.
pub fn assess(volume: &VolumeView) -> Option<Assessment> {
    if volume.phase == Phase::Deleting {
        return None;
    }
    let wanted = volume.map.replicas();
    let fewest = |counts: &dyn Fn(&SliceView) -> bool| {
        let fewest = in_sync_replicas(volume, |s| !s.layer.is_s3() && counts(s))
            .min()
            .unwrap_or(0);
        u8::try_from(fewest).unwrap_or(u8::MAX).min(wanted)
    };
    let available =
        fewest(&|s: &SliceView| s.liveness == Liveness::Online && !is_absent(volume, s));
    // After an election or a restart, a store that has not been reported yet is known neither to answer nor to be
    // offline.
    let possible = match available < wanted {
        true => fewest(&|s: &SliceView| s.liveness < Liveness::Suspect),
        false => available,
    };
    let usable = match possible {
        0 => u8::from(fewest_copies(volume, |s| may_serve(volume, s)) > 0),
        _ => possible,
    };
    let cause =
        unavailable_cause(volume, usable).or_else(|| degraded_cause(volume, available, possible));
    Some(Assessment {
        available,
        wanted,
        cause,
    })
}

fn unavailable_cause(volume: &VolumeView, replicas: u8) -> Option<Cause> {
    let is_view = !volume.shows.is_empty();
    let blocks_creation =
        |s: &SliceView| s.in_sync && !s.confirmed && s.liveness >= Liveness::Suspect;
    // metad keeps the last report of a host that has stopped. A host whose attach keeps failing may have no epoch.
    let is_attaching = !volume.desired_on.is_empty() && volume.phase == Phase::Ready;
    let is_current =
        (is_attaching || !volume.held_by.is_empty()) && volume.holder_liveness == Liveness::Online;
    let on_host = volume
        .report
        .as_ref()
        .filter(|_| is_current)
        .map(|r| r.health);
    // Until the first switchover, only the source has served the guest.
    let has_switched = volume
        .pair
        .as_ref()
        .is_some_and(|pair| pair.switchovers > 0);
    let on_standby = standby_health(volume).filter(|_| has_switched);
    if replicas == 0 {
        Some(Cause::NoReplica)
    } else if replicas < volume.min_in_sync && !is_view {
        Some(Cause::BelowMinInSync)
    } else if volume.phase == Phase::Creating && volume.slices.iter().any(blocks_creation) {
        Some(Cause::CreationBlocked)
    } else if awaits_acceptance(volume) {
        Some(Cause::Reverted)
    } else if verification_failure(volume)
        .or(adoption_problem(volume))
        .is_some()
    {
        Some(Cause::VerificationFailed)
    } else if !volume.unfinished.is_nothing() {
        Some(Cause::Unfinished)
    } else if [on_host, on_standby].contains(&Some(VolumeHealth::Failed)) {
        Some(Cause::FailedOnHost)
    } else if volume.slices.iter().any(|s| refuses_writes(volume, s)) {
        Some(Cause::OutOfSpace)
    } else if on_host == Some(VolumeHealth::Stalled) {
        Some(Cause::StalledOnHost)
    } else {
        (standby_health(volume) == Some(VolumeHealth::Stalled)).then_some(Cause::SwitchoverStalled)
    }
}

/// Returns what the standby of a live migration reports, if it is online.
pub(crate) fn standby_health(volume: &VolumeView) -> Option<VolumeHealth> {
    let pair = volume
        .pair
        .as_ref()
        .filter(|pair| pair.standby_liveness == Liveness::Online)?;
    Some(pair.standby_report.as_ref()?.health)
}

/// Returns whether the volume's online host reports that this slice has refused a write, and has had no space since.
pub fn refuses_writes(volume: &VolumeView, slice: &SliceView) -> bool {
    let is_current = !volume.held_by.is_empty() && volume.holder_liveness == Liveness::Online;
    let report = volume.report.as_ref().filter(|_| is_current);
    report.is_some_and(|report| report.full_stores.contains(&slice.store))
}

/// Returns whether the volume's last in-sync replica was reverted, and no host shows that it can be used nevertheless.
pub fn awaits_acceptance(volume: &VolumeView) -> bool {
    let serves =
        |r: &VolumeReport| matches!(r.health, VolumeHealth::Online | VolumeHealth::Degraded);
    volume.reverted && (volume.held_by.is_empty() || !volume.report.as_ref().is_some_and(serves))
}

/// Why a restored metad cannot tell which stores have the volume, followed by a semicolon and the remedy.
pub(crate) fn adoption_problem(volume: &VolumeView) -> Option<&str> {
    Some(volume.unverified.as_ref()?.adoption.as_str()).filter(|problem| !problem.is_empty())
}

/// Why the last attempt to open the volume failed, if it is still unverified after a restore of metad.
pub fn verification_failure(volume: &VolumeView) -> Option<&str> {
    let report = volume.report.as_ref()?;
    let is_current = volume.unverified.is_some() && volume.holder_liveness == Liveness::Online;
    let has_failed = retries_attach(report) || report.health == VolumeHealth::Failed;
    (is_current && has_failed).then_some(report.note.as_str())
}

/// Returns whether a host repeats an attach that has failed. It reports the reason meanwhile.
fn retries_attach(report: &VolumeReport) -> bool {
    report.health == VolumeHealth::Attaching && !report.note.is_empty()
}

/// The slices that a growth waits for. Out-of-sync slices count only if it has not finished with the in-sync ones: a new
/// shard may need them, or the cluster is below level 14.
pub fn awaited_by_growth(volume: &VolumeView) -> impl Iterator<Item = &SliceView> {
    let smaller = volume
        .slices
        .iter()
        .filter(|s| s.size_blocks < volume.growing_to);
    let awaits_in_sync = smaller.clone().any(|s| s.in_sync);
    smaller.filter(move |s| s.in_sync || !awaits_in_sync)
}

/// The slices that a growth waits for, and whose stores do not answer.
pub fn blocking_growth(volume: &VolumeView) -> impl Iterator<Item = &SliceView> {
    awaited_by_growth(volume).filter(|s| s.liveness >= Liveness::Suspect)
}

fn degraded_cause(volume: &VolumeView, available: u8, possible: u8) -> Option<Cause> {
    let wanted = volume.map.replicas();
    let is_writable = volume.shows.is_empty();
    let s3 = volume
        .s3_replica
        .as_ref()
        .filter(|s3| s3.state != S3ReplicaState::Removing);
    let has = |wanted| {
        volume
            .slices
            .iter()
            .any(|s| defect(volume, s) == Some(wanted))
    };
    let is_unreported =
        |s: &SliceView| s.layer.is_s3() && defect(volume, s) == Some(Defect::NotReported);
    let is_wanted = !volume.desired_on.is_empty() && volume.holder_liveness == Liveness::Online;
    if blocking_growth(volume).next().is_some() {
        Some(Cause::GrowthBlocked)
    } else if possible < wanted {
        Some(Cause::ReplicasMissing)
    } else if s3.is_some_and(has_problem) {
        Some(Cause::S3ReplicaProblem)
    } else if s3.is_some_and(|s3| s3.state != S3ReplicaState::InSync) {
        Some(Cause::S3ReplicaMissing)
    } else if s3.is_some_and(|s3| s3.unproved) {
        Some(Cause::S3ReplicaUnproved)
    } else if lost_blocks(volume) > 0 {
        Some(Cause::BlocksLost)
    } else if has(Defect::Corrupt) {
        Some(Cause::BlocksCorrupt)
    } else if is_writable && volume.slices.iter().any(|s| s.in_sync && s.full) {
        Some(Cause::StoreFull)
    } else if standby_health(volume) == Some(VolumeHealth::Failed) {
        Some(Cause::FailedOnTarget)
    } else if !volume.restores_from.is_empty() || has(Defect::RestoreBlocked) {
        Some(Cause::Restoring)
    } else if volume.unverified.is_some() {
        Some(Cause::Unverified)
    } else if available < wanted || volume.slices.iter().any(is_unreported) {
        Some(Cause::NotReported)
    } else if !volume.held_by.is_empty() && volume.holder_liveness != Liveness::Online {
        Some(Cause::HostSilent)
    } else if is_wanted && volume.report.as_ref().is_some_and(retries_attach) {
        Some(Cause::AttachFails)
    } else {
        let is_slow = |s: &SliceView| s.in_sync && volume.slow_stores.contains(&s.store.real_id());
        volume
            .slices
            .iter()
            .any(is_slow)
            .then_some(Cause::SlowReplica)
    }
}

/// Returns whether a named schedule has not succeeded for two periods, as in the alert `UblkstorScheduleLate`.
pub fn run_is_late(run: &RunRecord, schedules: &[Schedule], now_unix_ms: u64) -> bool {
    let mut active = schedules
        .iter()
        .filter(|s| s.name == run.schedule && !s.paused);
    active.any(|s| run.age_ms(now_unix_ms, s.timing) > 2 * 1000 * s.timing.period_s())
}

/// Like `run_is_late`, for a schedule of `ubsctl backup schedule`, as in the alert `UblkstorBackupLate`.
pub fn backup_is_late(backups: &BackupView, now_unix_ms: u64) -> bool {
    backups.every_s > 0 && backups.age_ms(now_unix_ms) > 2 * 1000 * backups.every_s
}

/// Counts the volumes that are not deleted by their health, and lists the worst.
pub fn summarize(
    volumes: impl IntoIterator<Item = VolumeView>,
    schedules: &[Schedule],
    now_unix_ms: u64,
) -> HealthSummary {
    let mut summary = HealthSummary::default();
    let mut worst = BTreeMap::new();
    for volume in volumes {
        let Some(found) = assess(&volume).filter(|_| !volume.is_deleted()) else {
            continue;
        };
        match found.health() {
            Health::Healthy => summary.healthy += 1,
            Health::Degraded => summary.degraded += 1,
            Health::Unavailable => summary.unavailable += 1,
        }
        let run_is_late = |run| run_is_late(run, schedules, now_unix_ms);
        if volume.runs.iter().any(run_is_late)
            || volume
                .backups
                .iter()
                .any(|b| backup_is_late(b, now_unix_ms))
        {
            summary.late += 1;
            summary.late_names.push(volume.name.clone());
            summary.late_names.truncate(SUMMARY_VOLUMES_MAX);
        }
        worst.insert((Reverse(found.health()), volume.name.clone()), volume);
        if worst.len() > SUMMARY_VOLUMES_MAX {
            worst.pop_last();
        }
    }
    summary.worst = worst.into_values().collect();
    summary
}

/// Returns the volume's state: `creating`, `deleting`, `rolling-back`, `detached`, `attaching`, `detaching`, `online`,
/// `degraded`, `stalled`, `failed`, `open`, `unknown` (attached to a host that is not reporting) or `deleted` (in the
/// trash).
pub fn state(v: &VolumeView) -> String {
    let degraded = v.slices.iter().any(|s| !s.in_sync && !s.joining);
    let awaits_device = |it: &VolumeReport| it.device.is_empty() && v.desired_on == v.held_by;
    let word = match v.phase {
        Phase::Creating => "creating",
        Phase::Deleting => "deleting",
        Phase::RollingBack => "rolling-back",
        Phase::Ready if v.trash.is_some() => "deleted",
        Phase::Ready if v.open_access => "open",
        Phase::Ready if v.held_by.is_empty() && v.desired_on.is_empty() => {
            if degraded {
                "detached,degraded"
            } else {
                "detached"
            }
        }
        Phase::Ready if v.held_by.is_empty() => "attaching",
        Phase::Ready => match v
            .report
            .as_ref()
            .filter(|_| v.holder_liveness == Liveness::Online)
        {
            None => "unknown",
            Some(report) => match report.health {
                VolumeHealth::Attaching => "attaching",
                VolumeHealth::Online | VolumeHealth::Degraded if awaits_device(report) => {
                    "attaching"
                }
                VolumeHealth::Online if degraded => "degraded",
                VolumeHealth::Online => "online",
                VolumeHealth::Degraded => "degraded",
                VolumeHealth::Stalled => "stalled",
                VolumeHealth::Failed => "failed",
                VolumeHealth::Detaching => "detaching",
            },
        },
    };
    word.into()
}

#[cfg(test)]
mod test;
