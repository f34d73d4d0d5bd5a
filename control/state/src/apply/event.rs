//! Turns changes into entries of the bounded event log. Each entry uses the names that objects have at that moment.

use super::super::command::{
    Change, EventRecord, PairEvent, RollbackEvent, ScheduleEvent, SnapshotEvent, Subject,
    VolumeEvent,
};
use super::super::limits;
use super::super::model::{AdminState, HostId, Origin, SpaceLimits, State};
use super::super::reservation::Reservation;
use super::super::schedule::SnapshotOwner;
use crate::durable_checksums::DurableChecksums;
use crate::wording::{self, text};
use shardmap::level::Level;
use shardmap::units::{Epoch, MembershipSeq, ReplicaId, ServerId, StoreId, VolumeId, format_bytes};

/// Appends one event per change.
pub(super) fn record(state: &mut State, at_unix_ms: u64, changes: &[Change]) {
    for change in changes {
        let (subject, kind, text) = wording::at(state.level(), || describe(state, change));
        state.last_ids.event += 1;
        let index = state.last_ids.event;
        state.events.push_back(EventRecord {
            index,
            at_unix_ms,
            subject,
            kind: kind.to_owned(),
            text,
        });
    }
    while state.events.len() > limits::EVENTS_MAX {
        state.events.pop_front();
    }
}

impl State {
    /// Returns the host's name, or its ID if it is unknown.
    pub fn host_name(&self, id: HostId) -> String {
        self.hosts
            .get(&id)
            .map_or_else(|| id.to_string(), |h| h.name.clone())
    }

    /// Returns the server's name, or its ID if it is unknown.
    pub fn server_name(&self, id: ServerId) -> String {
        self.servers
            .get(&id)
            .map_or_else(|| id.to_string(), |s| s.name.clone())
    }

    /// Returns the volume's name, or its ID if it is unknown.
    pub fn volume_name(&self, id: VolumeId) -> String {
        self.volumes
            .get(&id)
            .map_or_else(|| id.to_string(), |v| v.name.clone())
    }

    /// Returns a snapshot's full name, such as `data@monday`, or `data@monday (deleted)` if it is retained. Unknown
    /// names are replaced by IDs.
    pub fn snapshot_name(&self, origin: Origin) -> String {
        let volume = self.volumes.get(&origin.volume);
        let snapshot = volume.and_then(|v| v.snapshots.get(&origin.generation));
        let kept = volume.and_then(|v| v.retained.get(&origin.generation));
        let name = match (snapshot, kept) {
            (Some(snapshot), _) => snapshot.name.clone(),
            (None, Some(kept)) => format!("{} (deleted)", kept.name),
            (None, None) => origin.generation.to_string(),
        };
        format!("{}@{name}", self.volume_name(origin.volume))
    }

    /// Returns a store's display name, such as `store-3 on alpha`.
    pub fn store_name(&self, id: StoreId) -> String {
        match self.store(id) {
            Some(store) => format!("{id} on {}", self.server_name(store.server)),
            None => id.to_string(),
        }
    }
}

type Description = (Subject, &'static str, String);

fn describe(state: &State, change: &Change) -> Description {
    match change {
        Change::ClusterInitialised => cluster_initialised(state),
        Change::ServerRegistered(id) => server(state, *id, "ServerRegistered", "joined"),
        Change::ServerChanged(id) => server(state, *id, "ServerChanged", "changed"),
        Change::ServerAdminState(id, admin_state) => {
            let ([kind, _], what) = admin_state_event(*admin_state);
            server(state, *id, kind, what)
        }
        Change::StoreAdminState(id, admin_state) => {
            let ([_, kind], what) = admin_state_event(*admin_state);
            store(state, *id, kind, what)
        }
        Change::SlowStoreDraining(id) => slow_store_draining(state, *id),
        Change::StoreRegistered(id) => store(state, *id, "StoreRegistered", "joined"),
        Change::StoreChanged(id) => store(state, *id, "StoreChanged", "changed"),
        Change::HostRegistered(id) => host(state, *id, "HostRegistered", "joined"),
        Change::HostChanged(id) => host(state, *id, "HostChanged", "changed"),
        Change::VolumeCreated(id) => volume(state, *id, "VolumeCreated", "waits for its slices"),
        Change::VolumeReady(id) => volume(state, *id, "VolumeReady", "is ready"),
        Change::VolumeDeleting(id) => volume(state, *id, "VolumeDeleting", "is being deleted"),
        Change::VolumeGone(id, was) => gone(*id, was),
        Change::DesiredAttachment(id, on) => desired_attachment(state, *id, *on),
        Change::Attached(id, on, epoch) => {
            let what = format!("attached on {}, {epoch}", state.host_name(*on));
            volume(state, *id, "Attached", &what)
        }
        Change::Detached(id, from) => {
            let what = format!("detached from {}", state.host_name(*from));
            volume(state, *id, "Detached", &what)
        }
        Change::ForceDetached(id, from) => forced(state, *id, *from),
        Change::Pair(id, on, event) => pair(state, *id, *on, *event),
        Change::SliceBlank(id, on) => replica_lost(state, *id, *on),
        Change::OfflineResilverBegan(id, by, epoch) => {
            offline_resilver_event(state, *id, *by, Some(*epoch))
        }
        Change::OfflineResilverEnded(id, by) => offline_resilver_event(state, *id, *by, None),
        Change::IsrChanged {
            volume: id,
            seq,
            left,
            joined,
        } => isr(state, *id, *seq, left, joined),
        Change::LineageBegan(lineage) => lineage_began(*lineage),
        Change::MembershipVerified { volume, seq, isr } => verified(state, *volume, *seq, isr),
        Change::Snapshot(id, name, stage) => snapshot(state, *id, name, *stage),
        Change::Rollback(id, to, stage) => rollback(state, *id, to, *stage),
        Change::ViewCreated(id) | Change::CloneCreated(id) => of_snapshot(state, *id),
        Change::VolumeGrowing(id, to) => {
            grown(state, *id, "VolumeGrowing", text!("is growing to"), *to)
        }
        Change::VolumeGrown(id, to) => grown(state, *id, "VolumeGrown", text!("has grown to"), *to),
        Change::SpaceLimits(space) => space_limits(*space),
        Change::LevelRaised(level) => level_raised(*level),
        Change::VolumeChanged(id, volume_event) => changed(state, *id, volume_event),
        Change::Schedule(name, event) => schedule(name, *event),
        Change::Security(kind, text) => (Subject::Cluster, kind, text.clone()),
        Change::Noted(subject, text) => (*subject, "Noted", text.clone()),
        Change::HostRemoved(id, was) => removed(Subject::Host(*id), "HostRemoved", was),
        Change::StoreRemoved(id, was) => removed(Subject::Store(*id), "StoreRemoved", was),
        Change::ServerRemoved(id, was) => removed(Subject::Server(*id), "ServerRemoved", was),
    }
}

fn cluster_initialised(state: &State) -> Description {
    let name = state.cluster.as_ref().map_or("", |c| c.name.as_str());
    let text = text!("cluster {name} was initialised", name);
    (Subject::Cluster, "ClusterInitialised", text)
}

fn desired_attachment(state: &State, id: VolumeId, on: Option<HostId>) -> Description {
    match on {
        Some(on) => {
            let what = text!("is to be attached on {host}", host = state.host_name(on));
            volume(state, id, "AttachWanted", &what)
        }
        None => volume(state, id, "DetachWanted", text!("is to be detached")),
    }
}

fn pair(state: &State, id: VolumeId, on: HostId, event: PairEvent) -> Description {
    let (kind, what) = match event {
        PairEvent::Joined => (
            "MigrationBegan",
            "is to be attached for a live migration on",
        ),
        PairEvent::Leaving => ("DetachWanted", "is to be detached from"),
        PairEvent::Remains => (
            "MigrationEnded",
            "has ended its live migration, and remains on",
        ),
    };
    volume(state, id, kind, &format!("{what} {}", state.host_name(on)))
}

fn schedule(name: &str, event: ScheduleEvent) -> Description {
    let (kind, what) = match event {
        ScheduleEvent::Created => ("ScheduleCreated", "created"),
        ScheduleEvent::Changed => ("ScheduleChanged", "changed"),
        ScheduleEvent::Deleted => ("ScheduleDeleted", "deleted"),
    };
    (
        Subject::Cluster,
        kind,
        format!("schedule {name} was {what}"),
    )
}

fn new_owner(snapshot: &str, owner: &SnapshotOwner) -> (&'static str, String) {
    let owner = match owner {
        SnapshotOwner::User => "the user".to_owned(),
        SnapshotOwner::Backup(bucket) => format!("the backups to bucket {bucket}"),
        SnapshotOwner::Schedule(name) => format!("schedule {name}"),
    };
    let what = format!("has handed its snapshot {snapshot} to {owner}");
    ("SnapshotOwnerChanged", what)
}

fn run_failed(schedule: &str, machine: &str, reason: &str) -> (&'static str, String) {
    let what = format!("had a failed run of schedule {schedule} on {machine}: {reason}");
    ("ScheduleFailed", what)
}

fn gone(id: VolumeId, was: &str) -> Description {
    let text = format!("volume {was} is gone");
    (Subject::Volume(id), "VolumeGone", text)
}

/// Returns the event kinds (for a server and for a store) and the text for a change of admin state.
fn admin_state_event(admin_state: AdminState) -> ([&'static str; 2], &'static str) {
    match admin_state {
        AdminState::Active => (
            ["ServerUncordoned", "StoreUncordoned"],
            text!("accepts new slices again"),
        ),
        AdminState::Cordoned => (
            ["ServerCordoned", "StoreCordoned"],
            text!("is cordoned and accepts no new slices"),
        ),
        AdminState::Draining => (
            ["ServerDraining", "StoreDraining"],
            text!("is draining: its replicas are moving to other stores"),
        ),
    }
}

fn placed_again(state: &State, from: ReplicaId, to: ReplicaId) -> (&'static str, String) {
    let is_same_store = from.real_id() == to.real_id();
    let [from, to] = [from, to].map(|store| state.store_name(store.real_id()));
    let text = match is_same_store {
        true => format!("is created again on {to}"),
        false => format!("is created on {to} instead of {from}"),
    };
    ("VolumePlacedAgain", text)
}

fn adding_replica(state: &State, to: ReplicaId) -> (&'static str, String) {
    let to = state.store_name(to.real_id());
    ("VolumeFilling", format!("gets a replica on {to}"))
}

fn removing_replica(state: &State, from: ReplicaId) -> (&'static str, String) {
    let from = state.store_name(from.real_id());
    let what = text!("no longer needs its replica on {from}", from);
    ("VolumeSpared", what)
}

fn backup_schedule(bucket: &str, is_enabled: bool) -> (&'static str, String) {
    if is_enabled {
        let what = text!("is now backed up to bucket {bucket} on a schedule", bucket);
        ("BackupScheduled", what)
    } else {
        let what = text!(
            "is no longer backed up to bucket {bucket} on a schedule",
            bucket
        );
        ("BackupUnscheduled", what)
    }
}

fn backed_up(bucket: &str, number: u32) -> (&'static str, String) {
    let what = text!("has backup {number} in bucket {bucket}", number, bucket);
    ("BackupMade", what)
}

fn s3_replica(bucket: &str, is_wanted: bool) -> (&'static str, String) {
    let (kind, what) = match is_wanted {
        true => ("S3ReplicaAdded", "is to have an"),
        false => ("S3ReplicaRemoved", "is to lose its"),
    };
    (kind, format!("{what} S3 replica in bucket {bucket}"))
}

fn s3_problem(problem: &str) -> (&'static str, String) {
    match problem {
        "" => (
            "S3ReplicaRecovered",
            "no longer has a problem with its S3 replica".into(),
        ),
        _ => (
            "S3ReplicaProblem",
            format!("has a problem with its S3 replica: {problem}"),
        ),
    }
}

fn min_in_sync(count: u8) -> (&'static str, String) {
    let what = text!(
        "now blocks IO when it has fewer than {count} in-sync replicas",
        count
    );
    ("VolumeMinInSync", what)
}

fn changed(state: &State, id: VolumeId, volume_event: &VolumeEvent) -> Description {
    let (kind, what) = match volume_event {
        VolumeEvent::Renamed(was) => (
            "VolumeRenamed",
            text!("was renamed from {previous}", previous = was),
        ),
        VolumeEvent::SectorSize(size) => {
            ("VolumeSectorSize", format!("now has {size}-byte sectors"))
        }
        VolumeEvent::SnapshotOwner(snapshot, owner) => new_owner(snapshot, owner),
        VolumeEvent::RunFailed(schedule, machine, reason) => run_failed(schedule, machine, reason),
        VolumeEvent::Labelled => ("VolumeLabelled", text!("has new labels").into()),
        VolumeEvent::Trashed(s) => (
            "VolumeTrashed",
            text!("was moved to the trash for {seconds} s", seconds = s),
        ),
        VolumeEvent::Restored => (
            "VolumeRestored",
            text!("was restored from the trash").into(),
        ),
        VolumeEvent::Retired => (
            "VolumeRetired",
            "is deleted, and its snapshots are kept".into(),
        ),
        VolumeEvent::Moving(from, to) => moving(state, *from, *to),
        VolumeEvent::Pool(pool) => ("VolumePoolChanging", format!("is moving to pool {pool}")),
        VolumeEvent::PoolReached(pool) => ("VolumePoolChanged", format!("is now in pool {pool}")),
        VolumeEvent::Limits(iops, bytes_per_s) => io_limits(*iops, *bytes_per_s),
        VolumeEvent::PlacedAgain(from, to) => placed_again(state, *from, *to),
        VolumeEvent::RevertAccepted => (
            "VolumeRevertAccepted",
            "continues with the data of a reverted store".into(),
        ),
        VolumeEvent::Moved(from) => {
            let from = state.store_name(from.real_id());
            ("VolumeMoved", format!("has left {from}"))
        }
        VolumeEvent::Replication(1, _) => ("VolumeCopies", "is to have 1 replica".to_owned()),
        VolumeEvent::Replication(replicas, domain) => (
            "VolumeCopies",
            format!("is to have {replicas} replicas, in different failure domains ({domain})"),
        ),
        VolumeEvent::AddingReplica(to) => adding_replica(state, *to),
        VolumeEvent::RemovingReplica(from) => removing_replica(state, *from),
        VolumeEvent::InstantRestoreCompleted => (
            "VolumeArrived",
            text!("has been fully restored from its backup").into(),
        ),
        VolumeEvent::Scheduled(bucket, is_enabled) => backup_schedule(bucket, *is_enabled),
        VolumeEvent::BackedUp(bucket, number) => backed_up(bucket, *number),
        VolumeEvent::MinInSync(count) => min_in_sync(*count),
        VolumeEvent::S3ReplicaAdded(bucket) => s3_replica(bucket, true),
        VolumeEvent::S3ReplicaRemoved(bucket) => s3_replica(bucket, false),
        VolumeEvent::S3Problem(problem) => s3_problem(problem),
        VolumeEvent::Flattening => ("VolumeFlattening", "is being flattened".into()),
        VolumeEvent::Flattened(snapshot) => flattened(snapshot),
        VolumeEvent::LostInFlatten(bytes) => lost_in_flatten(*bytes),
        VolumeEvent::ParentMissing(snapshot) => parent_missing(snapshot),
        VolumeEvent::KeepSlowReplicas(keep) => keep_slow_replicas(*keep),
        VolumeEvent::Reservation(reservation) => reserved(*reservation),
        VolumeEvent::DurableChecksums(setting) => durable_checksums(*setting),
        VolumeEvent::Unfinished(operation) => unfinished(operation),
        VolumeEvent::UnfinishedAccepted(operation) => unfinished_accepted(operation),
        VolumeEvent::AutoStride => ("VolumeStride", "now gets its stride automatically".into()),
        VolumeEvent::Widened(effect) => ("VolumeWidened", effect.to_string()),
        VolumeEvent::BlocksGuessed => blocks_guessed(&state.volume_name(id)),
        VolumeEvent::GuessesCleared => ("GuessesCleared", "had its list of guesses cleared".into()),
    };
    volume(state, id, kind, &what)
}

fn moving(state: &State, from: ReplicaId, to: ReplicaId) -> (&'static str, String) {
    let [from, to] = [from, to].map(|store| state.store_name(store.real_id()));
    ("VolumeMoving", format!("moves from {from} to {to}"))
}

fn io_limits(iops: u64, bytes_per_s: u64) -> (&'static str, String) {
    let bytes = format_bytes(bytes_per_s);
    let what = match (iops, bytes_per_s) {
        (0, 0) => "no longer has IO limits".to_owned(),
        (_, 0) => format!("is limited to {iops} IOPS"),
        (0, _) => format!("is limited to {bytes}/s"),
        _ => format!("is limited to {iops} IOPS and {bytes}/s"),
    };
    ("VolumeLimits", what)
}

fn flattened(snapshot: &str) -> (&'static str, String) {
    let what = format!("no longer depends on {snapshot}");
    ("VolumeFlattened", what)
}

fn lost_in_flatten(bytes: u64) -> (&'static str, String) {
    let what = format!(
        "has lost at least {bytes} {}, because no replica could read them; reads of these blocks fail until you \
         overwrite them, and the log of storaged has their offsets",
        EventRecord::IN_FLATTEN
    );
    ("BlocksLost", what)
}

fn blocks_guessed(name: &str) -> (&'static str, String) {
    let what = format!(
        "has guessed blocks, which no checksum or other replica could verify; after a crash these are usually just \
         the last writes; `ubsctl volume guesses {name}` lists them"
    );
    ("BlocksGuessed", what)
}

fn unfinished(operation: &str) -> (&'static str, String) {
    let what = format!("may have partial contents, because its {operation} did not finish");
    ("VolumeUnfinished", what)
}

fn unfinished_accepted(operation: &str) -> (&'static str, String) {
    let what = format!("was accepted with the contents that its unfinished {operation} left");
    ("UnfinishedAccepted", what)
}

fn reserved(reservation: Reservation) -> (&'static str, String) {
    let what = match reservation {
        Reservation::None => "no longer reserves space".to_owned(),
        Reservation::Bytes(bytes) => format!("now reserves {bytes} bytes for each replica"),
        Reservation::Full => "now reserves its whole size for each replica".to_owned(),
        Reservation::Guaranteed => {
            "now reserves its whole size for each replica, besides its snapshots".to_owned()
        }
    };
    ("VolumeReservation", what)
}

fn durable_checksums(setting: DurableChecksums) -> (&'static str, String) {
    let what = format!("now has durable checksums set to {setting}");
    ("VolumeDurableChecksums", what)
}

fn keep_slow_replicas(keep: bool) -> (&'static str, String) {
    let verb = if keep { "keeps" } else { "removes" };
    ("VolumeSlowReplicas", format!("now {verb} slow replicas"))
}

fn slow_store_draining(state: &State, id: StoreId) -> Description {
    let what = format!(
        "has been slow for too long: its replicas are moving to other stores; `ubsctl store uncordon {id}` returns \
         it to service"
    );
    store(state, id, "SlowStoreDraining", &what)
}

fn parent_missing(snapshot: &str) -> (&'static str, String) {
    let what = format!(
        "was flattened or deleted after the metadata backup, because {snapshot} no longer exists; if it was deleted, \
         delete it again"
    );
    ("VolumeParentMissing", what)
}

fn isr(
    state: &State,
    id: VolumeId,
    seq: MembershipSeq,
    left: &[ReplicaId],
    joined: &[ReplicaId],
) -> Description {
    let kind = if left.is_empty() {
        "ReplicaInSync"
    } else {
        "ReplicaOutOfSync"
    };
    let out = stores(state, left, "out of sync: ");
    let back = stores(state, joined, "in sync again: ");
    volume(state, id, kind, &format!("{out}{back}({seq})"))
}

fn forced(state: &State, id: VolumeId, from: HostId) -> Description {
    let what = text!(
        "was force-detached from {host}",
        host = state.host_name(from)
    );
    volume(state, id, "ForceDetached", &what)
}

fn replica_lost(state: &State, id: VolumeId, on: StoreId) -> Description {
    let what = text!("lost its replica on {store}", store = state.store_name(on));
    volume(state, id, "ReplicaLost", &what)
}

/// Returns the event for the start of an offline resilver under `epoch`, or for its end if `epoch` is `None`.
fn offline_resilver_event(
    state: &State,
    id: VolumeId,
    by: ServerId,
    epoch: Option<Epoch>,
) -> Description {
    let by = state.server_name(by);
    match epoch {
        Some(epoch) => {
            let what = text!(
                "began an offline resilver on {server} ({epoch})",
                server = by,
                epoch
            );
            volume(state, id, "MaintenanceBegan", &what)
        }
        None => volume(
            state,
            id,
            "MaintenanceEnded",
            &text!("ended its offline resilver on {server}", server = by),
        ),
    }
}

fn snapshot(state: &State, id: VolumeId, name: &str, stage: SnapshotEvent) -> Description {
    let (kind, what) = match stage {
        SnapshotEvent::Begun => ("SnapshotBegun", "is pending"),
        SnapshotEvent::Found => (
            "SnapshotFound",
            text!("was found on its stores; the metadata backup does not have its name"),
        ),
        SnapshotEvent::Completed => ("SnapshotCompleted", "is complete"),
        SnapshotEvent::Deleted => ("SnapshotDeleted", "is deleted"),
        SnapshotEvent::RetainedForClones => ("SnapshotKept", "is deleted, and kept for its clones"),
        SnapshotEvent::Aborted => (
            "SnapshotAbandoned",
            text!("was aborted: its volumes could not all be cut at the same moment"),
        ),
        SnapshotEvent::Released => (
            "SnapshotReleased",
            text!("is no longer retained, because its clones are gone"),
        ),
        SnapshotEvent::RetainedForResilver => (
            "SnapshotKept",
            text!("is deleted; its space is freed when a running resilver has copied it"),
        ),
        SnapshotEvent::RetainedForS3Replica => (
            "SnapshotKept",
            "is deleted; its space is freed when the S3 replica has a newer backup",
        ),
        SnapshotEvent::ReleasedByResilver => (
            "SnapshotReleased",
            text!("is no longer retained, because no resilver needs it"),
        ),
    };
    let volume_name = state.volume_name(id);
    let text = format!("snapshot {volume_name}@{name} {what}");
    (Subject::Volume(id), kind, text)
}

fn rollback(state: &State, id: VolumeId, to: &str, stage: RollbackEvent) -> Description {
    let (kind, what) = match stage {
        RollbackEvent::Begun => (
            "RollbackBegun",
            text!("is being rolled back to snapshot {to}", to),
        ),
        RollbackEvent::Completed => (
            "RollbackCompleted",
            text!("was rolled back to snapshot {to}", to),
        ),
        // ubsctl takes any kind that begins with `Rollback` for the outcome.
        RollbackEvent::BlocksLost(bytes) => (
            "BlocksLost",
            format!(
                "has lost {bytes} bytes in its rollback, because no replica could read them in snapshot {to}; reads \
                 of these blocks fail until you overwrite them, and the log of storaged has their offsets"
            ),
        ),
        RollbackEvent::Aborted => (
            "RollbackAbandoned",
            text!(
                "was being rolled back to {to} when the restored metadata backup was taken; if that rollback never \
                 completed, roll the volume back again before using it",
                to
            ),
        ),
    };
    volume(state, id, kind, &what)
}

fn grown(state: &State, id: VolumeId, kind: &'static str, what: &str, bytes: u64) -> Description {
    volume(state, id, kind, &format!("{what} {bytes} bytes"))
}

/// Returns the event for the creation of a view or a clone.
fn of_snapshot(state: &State, id: VolumeId) -> Description {
    let made = state.volumes.get(&id);
    let origin = made.and_then(|v| v.origin.or(v.clone_of));
    let origin_name = origin.map_or(String::new(), |origin| state.snapshot_name(origin));
    if made.is_some_and(|v| v.clone_of.is_some()) {
        let what = text!(
            "is a clone of {snapshot}, and waits for its slices",
            snapshot = origin_name
        );
        volume(state, id, "CloneCreated", &what)
    } else {
        volume(state, id, "ViewCreated", &format!("shows {origin_name}"))
    }
}

fn level_raised(level: Level) -> Description {
    let text = text!(
        "the cluster is at {level}: releases that do not support it can no longer join",
        level
    );
    (Subject::Cluster, "LevelRaised", text)
}

fn space_limits(space: SpaceLimits) -> Description {
    let mut text = text!(
        "stores may be provisioned to {overcommit} % of their size, and accept no new slices once {high_water} % \
         full",
        overcommit = space.overcommit_percent,
        high_water = space.high_water_percent
    );
    if space.keep_deleted_s > 0 {
        text += &format!("; deleted volumes are kept for {} s", space.keep_deleted_s);
    }
    match space.replace_after_s {
        0 => {}
        s => {
            text += &text!(
                "; a store is replaced after it has been offline for {seconds} s",
                seconds = s
            )
        }
    }
    if space.even_out {
        text += text!("; automatic rebalancing is enabled");
    }
    (Subject::Cluster, "SpaceLimits", text)
}

fn lineage_began(lineage: u16) -> Description {
    (
        Subject::Cluster,
        "LineageBegan",
        format!("restored from a backup; lineage {lineage} begins"),
    )
}

fn verified(state: &State, id: VolumeId, seq: MembershipSeq, isr: &[ReplicaId]) -> Description {
    let isr = stores(state, isr, "the stores agree on ");
    volume(state, id, "MembershipVerified", &format!("{isr}({seq})"))
}

/// Returns the event for the removal of an object. `was` is its kind and former name.
fn removed(subject: Subject, kind: &'static str, was: &str) -> Description {
    (subject, kind, text!("{object} was removed", object = was))
}

fn server(state: &State, id: ServerId, kind: &'static str, what: &str) -> Description {
    (
        Subject::Server(id),
        kind,
        format!("server {} {what}", state.server_name(id)),
    )
}

fn store(state: &State, id: StoreId, kind: &'static str, what: &str) -> Description {
    (
        Subject::Store(id),
        kind,
        format!("{} {what}", state.store_name(id)),
    )
}

fn host(state: &State, id: HostId, kind: &'static str, what: &str) -> Description {
    (
        Subject::Host(id),
        kind,
        format!("host {} {what}", state.host_name(id)),
    )
}

fn volume(state: &State, id: VolumeId, kind: &'static str, what: &str) -> Description {
    (
        Subject::Volume(id),
        kind,
        format!("volume {} {what}", state.volume_name(id)),
    )
}

fn stores(state: &State, ids: &[ReplicaId], what: &str) -> String {
    if ids.is_empty() {
        return String::new();
    }
    let names: Vec<String> = ids.iter().map(|s| state.store_name(s.real_id())).collect();
    format!("{what}{} ", names.join(", "))
}
