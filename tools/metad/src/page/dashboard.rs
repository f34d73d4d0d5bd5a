//! Builds the JSON documents that the web dashboard fetches, such as `/overview.json` and `/volumes.json`. Unlike
//! `status.json`, they are not a stable interface.

use super::problems::{self, Cluster};
use control_api::client::{MetadClient, MetadError};
use control_api::health::{HealthSummary, backup_is_late, run_is_late};
use control_api::wall_clock::unix_ms;
use control_api::{
    BackupView, ClusterView, Filter, MemberStatus, MoveStage, MoveView, Question, SchedulesView,
    SnapshotView, VolumeView,
};
use control_state::{RunRecord, Schedule, ScheduleAction, Subject};
use documents::{event, host, member, moves, resilver, server, store, volume};
use serde_json::{Value, json};
use shardmap::level::Level;
use std::collections::BTreeSet;
use uuid::Uuid;

const EVENTS_MAX: usize = 10;
/// The maximum number of moves, and of resilvers, in the overview.
const COPIES_MAX: usize = 25;

/// The address of each member, and its status or the error from querying it.
pub(super) type Members = [(String, Result<MemberStatus, MetadError>)];

pub(super) fn members_json(members: &Members) -> Value {
    members
        .iter()
        .map(|(address, status)| member::to_json(address, status))
        .collect()
}

fn list<'a, T: 'a>(items: impl IntoIterator<Item = &'a T>, to_json: fn(&T) -> Value) -> Value {
    items.into_iter().map(to_json).collect()
}

/// Builds `/overview.json`. Its size does not depend on the number of volumes.
pub(super) async fn overview(client: &MetadClient) -> Result<Value, (MetadError, Value)> {
    let (listings, members) = tokio::join!(listings(client), client.member_statuses());
    let (mut cluster, mut document) = listings.map_err(|error| (error, members_json(&members)))?;
    let silent = members.iter().filter(|(_, status)| status.is_err());
    cluster.silent_members = silent.map(|(address, _)| address.clone()).collect();
    let problems = problems::of(&cluster);
    document["level"] = json!(problems.iter().map(|p| p.level).max().unwrap_or_default());
    document["problems"] = json!(problems);
    document["members"] = members_json(&members);
    Ok(document)
}

async fn listings(client: &MetadClient) -> Result<(Cluster, Value), MetadError> {
    let all = Filter::default;
    let view = client.cluster().await?;
    let (servers, stores, hosts, volumes, moves, resilvers, events) = tokio::try_join!(
        client.servers(all()),
        client.stores(all()),
        client.hosts(all()),
        health_summary(client, &view),
        all_moves(client, &view),
        client.resilvers(all()),
        client.events(0, false),
    )?;
    let high_water_percent = view.space.high_water_percent;
    let document = json!({
        "cluster": { "name": view.name, "leader": view.leader.id, "highWaterPercent": high_water_percent },
        "servers": list(&servers.list, |s| {
            let mut item = server::to_json(s);
            item["state"] = server::state(s).into();
            item
        }),
        "stores": list(&stores.list, store::to_json),
        "hosts": list(&hosts.list, host::to_json),
        "volumes": {
            "healthy": volumes.healthy,
            "degraded": volumes.degraded,
            "unavailable": volumes.unavailable,
            "worst": list(&volumes.worst, volume_row),
        },
        "moves": list(moves.iter().take(COPIES_MAX), moves::to_json),
        "movesTotal": moves.len(),
        "resilvers": list(resilvers.running.iter().take(COPIES_MAX), resilver::to_json),
        "events": list(events.iter().rev().take(EVENTS_MAX), event::to_json),
    });
    let cluster = Cluster {
        silent_members: Vec::new(),
        servers: servers.list,
        stores: stores.list,
        high_water_percent,
        volumes,
        moves,
    };
    Ok((cluster, document))
}

/// Summarizes volume health. Below level 13 the summary is computed here, because the leader may run an older release.
async fn health_summary(
    client: &MetadClient,
    cluster: &ClusterView,
) -> Result<HealthSummary, MetadError> {
    if cluster.level < Level(13) {
        let volumes = client.volumes(Filter::default()).await?.list;
        return Ok(HealthSummary::of(volumes, &[], unix_ms()));
    }
    client.query(Question::Health).await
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

/// Builds `/volumes.json`, which has one short row for each volume that is not deleted.
pub(super) async fn volumes(client: &MetadClient) -> Result<Value, MetadError> {
    let volumes = client.volumes(Filter::default()).await?.list;
    Ok(json!({ "volumes": list(volumes.iter().filter(|v| !v.is_deleted()), volume_row) }))
}

fn volume_row(v: &VolumeView) -> Value {
    let mut row = json!({
        "id": v.id.to_string(),
        "name": v.name,
        "sizeBytes": v.map.size_bytes(),
        "replicas": v.map.replicas(),
        "state": volume::state(v),
        "attachedOn": v.held_by,
        "desiredOn": v.desired_on,
        "labels": v.labels,
    });
    volume::add_health(&mut row, v);
    row
}

/// Builds `/volume/ID.json`. Its `volume` is null if there is no such volume.
pub(super) async fn one_volume(client: &MetadClient, id: Uuid) -> Result<Value, MetadError> {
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
        "volume": volume::to_json(found),
        "snapshots": list(&snapshots.list, snapshot_row),
        "schedules": runs.collect::<Vec<_>>(),
        "backups": list(&found.backups, backup_row),
        "moves": list(moves.iter().filter(|m| m.volume == found.id), moves::to_json),
        "resilvers": list(resilvers.running.iter().filter(|r| r.report.volume == found.id), resilver::to_json),
        "events": list(events.take(EVENTS_MAX), event::to_json),
    }))
}

fn snapshot_row(s: &SnapshotView) -> Value {
    json!({ "name": s.name, "pending": s.pending, "createdUnixMs": s.created_unix_ms })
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
