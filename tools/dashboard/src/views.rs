//! Builds the JSON documents that the web dashboard fetches, such as `/overview.json` and `/volumes.json`. Unlike
//! `status.json`, they are not a stable interface.

use control_api::client::{MetadClient, MetadError};
use control_api::wall_clock::unix_ms;
use control_api::{
    BackupView, ClusterView, Filter, MemberStatus, MoveStage, MoveView, PoolView, Question,
    SchedulesView, StoreView, VolumeRates, VolumeView,
};
use control_health::assessment::{SUMMARY_VOLUMES_MAX, backup_is_late, run_is_late, summarize};
use control_health::capacity::PoolCapacity;
use control_health::copies::has_problem;
use control_health::findings::{Finding, health};
use control_health::listings::Listings;
use control_health::pools::OnlineSpace;
use control_health::protection::{
    BackupRecord, MetadataBackups, least_protected_first, newest_backup,
};
use control_state::{EventRecord, RunRecord, Schedule, ScheduleAction, Subject};
use documents::event::Event;
use documents::host::Host;
use documents::moves::Move;
use documents::resilver::Resilver;
use documents::server::{self, Server};
use documents::snapshot::Snapshot;
use documents::store::Store;
use documents::volume::{self, HealthSummary, Rates, Volume};
use documents::{API_VERSION, member, merged};
use serde_json::{Value, json};
use shardmap::level::Level;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use uuid::Uuid;

const EVENTS_MAX: usize = 10;
/// The maximum number of findings in the banner.
const FINDINGS_MAX: usize = 8;
/// The maximum number of moves, and of resilvers, in the overview.
const COPIES_MAX: usize = 25;

/// The address of each member, and its status or the error from querying it.
type Members = [(String, Result<MemberStatus, MetadError>)];

pub fn error_json(error: impl ToString) -> Value {
    json!({ "apiVersion": API_VERSION, "kind": "Error", "message": error.to_string() })
}

pub fn members_json(members: &Members) -> Value {
    members
        .iter()
        .map(|(address, status)| member::to_json(address, status))
        .collect()
}

fn list<'a, T: 'a, D: serde::Serialize>(
    items: impl IntoIterator<Item = &'a T>,
    document: impl Fn(&'a T) -> D,
) -> Value {
    items
        .into_iter()
        .map(|item| json!(document(item)))
        .collect()
}

/// Builds `/overview.json`. Its size does not depend on the number of volumes.
pub(crate) fn overview(
    mut all: Listings,
    members: &Members,
    findings: &[Finding],
    events: &[EventRecord],
) -> Value {
    all.moves.sort_by_key(|m| m.stage != MoveStage::Stuck);
    let protection = protection(&all.volumes, &all.named_schedules, members);
    let io = io(&all.volumes);
    let (view, volumes) = (all.cluster, summarize(all.volumes, &[], unix_ms()));
    json!({
        "cluster": { "name": view.name, "leader": view.leader.id, "highWaterPercent": view.space.high_water_percent },
        "level": health(findings),
        "problems": list(findings.iter().take(FINDINGS_MAX), |f| json!({ "text": f.found, "remedy": f.remedy })),
        "problemsTotal": findings.len(),
        "members": members_json(members),
        "servers": list(&all.servers, |s| {
            let mut item = json!(Server::from(s));
            item["state"] = server::state(s).into();
            item
        }),
        "stores": list(&all.stores, Store::from),
        "hosts": list(&all.hosts, Host::from),
        "volumes": {
            "healthy": volumes.healthy,
            "degraded": volumes.degraded,
            "unavailable": volumes.unavailable,
            "worst": list(&volumes.worst, |v| volume_row(v, &all.named_schedules)),
        },
        "protection": protection,
        "pools": pools(&all.stores, view.space.high_water_percent),
        "io": io,
        "moves": list(all.moves.iter().take(COPIES_MAX), Move::from),
        "movesTotal": all.moves.len(),
        "resilvers": list(all.resilvers.running.iter().take(COPIES_MAX), Resilver::from),
        "events": list(events.iter().rev().take(EVENTS_MAX), Event::from),
    })
}

fn pools(stores: &[StoreView], high_water_percent: u32) -> Value {
    let row = |view: &PoolView| {
        let online = OnlineSpace::of(&view.pool, stores);
        let capacity = PoolCapacity::of(&view.pool, stores, high_water_percent);
        json!({
            "name": view.pool.name(),
            "stores": view.stores,
            "servers": view.servers,
            "onlineBytes": online.size_bytes,
            "takenBytes": online.taken_bytes,
            "freeDataBytes": capacity.free_data_bytes(),
            "freeDataReplicas": capacity.replicas(),
            "provisionedBytes": view.provisioned_bytes,
        })
    };
    PoolView::list(stores).iter().map(row).collect()
}

/// Adds up the rates of all volumes, and lists those with the most IOPS.
fn io(volumes: &[VolumeView]) -> Value {
    let mut busy = Vec::from_iter(volumes.iter().filter_map(|v| Some((v, v.rates()?))));
    busy.retain(|(_, rates)| *rates != VolumeRates::default());
    busy.sort_by_key(|(_, rates)| Reverse(rates.iops()));
    let sum = |of: fn(&VolumeRates) -> u64| {
        busy.iter()
            .map(|(_, rates)| of(rates))
            .fold(0, u64::saturating_add)
    };
    let silent = volumes
        .iter()
        .filter(|v| !v.held_by.is_empty() && v.rates().is_none());
    let busiest = busy.iter().map(|(v, _)| *v).take(SUMMARY_VOLUMES_MAX);
    json!({
        "total": {
            "readIops": sum(|r| r.read_iops),
            "writeIops": sum(|r| r.write_iops),
            "readBytesPerSecond": sum(|r| r.read_bytes_per_s),
            "writeBytesPerSecond": sum(|r| r.write_bytes_per_s),
        },
        "unreported": silent.count(),
        "busiest": list(busiest, |v| {
            json!({ "id": v.id.to_string(), "name": v.name, "attachedOn": v.held_by, "rates": Rates::of(v) })
        }),
    })
}

/// Counts the volumes with a backup and without one, and lists the first few of each kind.
fn protection(volumes: &[VolumeView], schedules: &[Schedule], members: &Members) -> Value {
    let volumes = least_protected_first(volumes, schedules);
    let (without, with) =
        volumes.split_at(volumes.partition_point(|v| newest_backup(v, schedules).is_none()));
    let first = |some: &[&VolumeView]| {
        list(some.iter().copied().take(SUMMARY_VOLUMES_MAX), |v| {
            volume_row(v, schedules)
        })
    };
    let metadata = MetadataBackups::of(members);
    json!({
        "backedUp": with.len(),
        "oldest": first(with),
        "withoutBackup": without.len(),
        "firstWithoutBackup": first(without),
        "metadata": metadata.name(),
        "metadataNote": metadata.finding().map(|f| format!("{}; {}", f.found, f.remedy)),
    })
}

/// Lists all moves, with stuck moves first.
async fn all_moves(
    client: &MetadClient,
    cluster: &ClusterView,
) -> Result<Vec<MoveView>, MetadError> {
    if cluster.level < Level(12) {
        return Ok(Vec::new());
    }
    let mut moves = client.moves(BTreeSet::new(), false).await?;
    moves.sort_by_key(|m| m.stage != MoveStage::Stuck);
    Ok(moves)
}

/// Builds `/volumes.json`, which has one short row for each volume that is not deleted, and for each in the trash.
pub(crate) async fn volumes(client: &MetadClient) -> Result<Value, MetadError> {
    let volumes = client.volumes(Filter::default()).await?.list;
    let schedules = client.schedules().await?.list;
    let listed = volumes.iter().filter(|v| !v.is_deleted());
    let trash = list(volumes.iter().filter(|v| v.is_restorable()), |v| {
        let until = v.trash.map(|trash| trash.until_unix_ms);
        json!({ "id": v.id.to_string(), "name": v.name, "sizeBytes": v.map.size_bytes(), "keptUntilUnixMs": until })
    });
    Ok(json!({ "volumes": list(listed, |v| volume_row(v, &schedules)), "trash": trash }))
}

fn volume_row(v: &VolumeView, schedules: &[Schedule]) -> Value {
    let row = json!({
        "id": v.id.to_string(),
        "name": v.name,
        "sizeBytes": v.map.size_bytes(),
        "replicas": v.map.replicas(),
        "state": volume::state(v),
        "attachedOn": v.held_by,
        "desiredOn": v.desired_on,
        "labels": v.labels,
        "pool": v.pool.name(),
        "changingPool": v.changing_pool,
        "isView": !v.shows.is_empty(),
        "backup": newest_backup(v, schedules).map(|b| json!({
            "bucket": b.bucket(),
            "ageSeconds": unix_ms().saturating_sub(b.unix_ms()) / 1000,
            "idle": b.is_idle(),
            "late": match b {
                BackupRecord::Bucket(record) => backup_is_late(record, unix_ms()),
                BackupRecord::Run(run, _) => run_is_late(run, schedules, unix_ms()),
            },
            "problem": v.s3_replica.as_ref().is_some_and(|s3| s3.bucket == b.bucket() && has_problem(s3)),
        })),
    });
    merged(row, HealthSummary::from(v))
}

/// Builds `/volume/ID.json`. Its `volume` is null if there is no such volume.
pub(crate) async fn one_volume(client: &MetadClient, id: Uuid) -> Result<Value, MetadError> {
    let only = || Filter {
        name: id.to_string(),
        version: 0,
    };
    let cluster = client.cluster().await?;
    let (volumes, snapshots, moves, resilvers, events) = tokio::try_join!(
        client.volumes(only()),
        client.snapshots(only()),
        all_moves(client, &cluster),
        client.resilvers(Filter::default()),
        client.events(0, false),
    )?;
    let Some(found) = volumes.list.first() else {
        return Ok(json!({ "volume": null }));
    };
    let schedules = match found.runs.is_empty() {
        true => Vec::new(),
        false => {
            client
                .query::<SchedulesView>(Question::Schedules)
                .await?
                .list
        }
    };
    let runs = found
        .runs
        .iter()
        .filter_map(|run| schedule_row(run, &schedules));
    let events = events
        .iter()
        .rev()
        .filter(|e| e.subject == Subject::Volume(found.id));
    Ok(json!({
        "volume": Volume::from(found),
        "isRestorable": found.is_restorable(),
        "rates": Rates::of(found),
        "snapshots": list(&snapshots.list, Snapshot::from),
        "schedules": runs.collect::<Vec<_>>(),
        "backups": list(&found.backups, backup_row),
        "moves": list(moves.iter().filter(|m| m.volume == found.id), Move::from),
        "resilvers": list(resilvers.running.iter().filter(|r| r.report.volume == found.id), Resilver::from),
        "events": list(events.take(EVENTS_MAX), Event::from),
    }))
}

fn schedule_row(run: &RunRecord, schedules: &[Schedule]) -> Option<Value> {
    let schedule = schedules.iter().find(|s| s.name == run.schedule)?;
    let action = match &schedule.action {
        ScheduleAction::Snapshot => "snapshot".to_owned(),
        ScheduleAction::Backup(bucket) => format!("backup to {bucket}"),
    };
    Some(json!({
        "name": schedule.name,
        "action": action,
        "paused": schedule.paused,
        "succeededUnixMs": run.succeeded_unix_ms,
        "failure": run.failure,
        "late": run_is_late(run, schedules, unix_ms()),
    }))
}

fn backup_row(b: &BackupView) -> Value {
    json!({
        "bucket": b.bucket,
        "everySeconds": b.every_s,
        "lastUnixMs": b.last_unix_ms,
        "late": backup_is_late(b, unix_ms()),
    })
}

#[cfg(test)]
mod test {
    use super::*;
    use control_api::Liveness;

    #[test]
    fn the_overview_adds_up_all_current_rates_and_lists_only_the_busiest_volumes() {
        let mut volumes = Vec::from_iter((0..=100).map(|read_iops| {
            let mut v = control_health::fixtures::volume([true; 3]);
            v.report.as_mut().unwrap().rates = Some(VolumeRates {
                read_iops,
                ..VolumeRates::default()
            });
            v
        }));
        volumes[100].holder_liveness = Liveness::Offline;
        let found = io(&volumes);
        assert_eq!(found["total"]["readIops"], 4950);
        assert_eq!(found["unreported"], 1);
        assert_eq!(found["busiest"][0]["rates"]["readIops"], 99);
        assert_eq!(
            found["busiest"].as_array().unwrap().len(),
            SUMMARY_VOLUMES_MAX
        );
        assert_eq!(io(&volumes[..1])["busiest"], json!([]), "it is idle");
    }
}
