//! Implements the CSI controller calls for the snapshots of single volumes. Group snapshots are in `groups.rs`.

use super::metad::{self, named, reconcile, signed, status, volume_by_id_text};
use super::volumes::{page_limit, size_of, wrong_token};
use crate::call::Deadline;
use crate::core::list::page;
use crate::core::{names, snapshot};
use crate::proto::{
    ListSnapshotsRequest, ListSnapshotsResponse, Snapshot, list_snapshots_response,
};
use control_api::SnapshotView;
use control_api::client::{MetadClient, MetadError};
use control_state::Origin;
use prost_types::Timestamp;
use shardmap::units::VolumeId;
use std::collections::BTreeMap;
use tonic::Status;

pub(super) const fn origin(snapshot: &SnapshotView) -> Origin {
    Origin {
        volume: snapshot.volume,
        generation: snapshot.generation,
    }
}

/// Converts a snapshot to its CSI form. `size_bytes` is the minimum size of a volume that is created from it.
pub(super) fn to_csi_snapshot(snapshot: &SnapshotView, size_bytes: u64) -> Snapshot {
    Snapshot {
        size_bytes: signed(size_bytes),
        snapshot_id: names::snapshot_id(origin(snapshot)),
        source_volume_id: snapshot.volume.to_string(),
        creation_time: Some(time(snapshot.created_unix_ms)),
        ready_to_use: !snapshot.pending,
        // A group's member can be deleted alone. The snapshotter never deletes an imported snapshot that names a group.
        group_snapshot_id: String::new(),
    }
}

pub(super) fn time(unix_ms: u64) -> Timestamp {
    Timestamp {
        seconds: signed(unix_ms / 1000),
        nanos: i32::try_from(unix_ms % 1000 * 1_000_000).expect("below a second"),
    }
}

pub(super) async fn create(
    client: MetadClient,
    deadline: Deadline,
    volume: String,
    name: String,
) -> Result<Snapshot, Status> {
    let Some(id) = names::volume_id(&volume) else {
        return Err(Status::not_found(format!("there is no volume {volume}")));
    };
    let observe = async || {
        let of = volume_by_id_text(&client, &volume).await?;
        let same_name = client.snapshots(named(format!("@{name}"))).await?.list;
        Ok((of, same_name))
    };
    let decide = |seen: &(Option<_>, Vec<_>)| snapshot::create(&name, id, seen.0.as_ref(), &seen.1);
    let made = reconcile(&client, deadline, observe, decide).await?;
    let size_bytes = size_of(&client, &made).await.map_err(status)?;
    Ok(to_csi_snapshot(&made, size_bytes))
}

/// Returns those of the `wanted` snapshots that exist.
pub(super) async fn present(
    client: &MetadClient,
    wanted: &[Origin],
) -> Result<Vec<SnapshotView>, MetadError> {
    let mut found = Vec::new();
    for one in wanted {
        found.extend(metad::snapshot(client, *one).await?);
    }
    Ok(found)
}

pub(super) async fn delete(
    client: MetadClient,
    deadline: Deadline,
    snapshots: Vec<Origin>,
) -> Result<(), Status> {
    let observe = async || present(&client, &snapshots).await;
    reconcile(&client, deadline, observe, |left| snapshot::delete(left)).await
}

pub(super) async fn show(client: MetadClient, id: String) -> Result<Snapshot, Status> {
    let not_found = || Status::not_found(format!("there is no snapshot {id}"));
    let wanted = names::snapshot_of(&id).ok_or_else(not_found)?;
    let found = metad::snapshot(&client, wanted).await.map_err(status)?;
    let found = found.ok_or_else(not_found)?;
    let size_bytes = size_of(&client, &found).await.map_err(status)?;
    Ok(to_csi_snapshot(&found, size_bytes))
}

pub(super) async fn list(
    client: MetadClient,
    request: ListSnapshotsRequest,
) -> Result<ListSnapshotsResponse, Status> {
    let token = &request.starting_token;
    let key = |id: &str| names::snapshot_of(id).map(|o| (o.volume, o.generation));
    let after = (!token.is_empty()).then(|| key(token).ok_or_else(|| wrong_token(token)));
    let after = after.transpose()?;
    let all = wanted(&client, &request).await.map_err(status)?;
    let key = |s: &SnapshotView| (s.volume, s.generation);
    let page = page(
        all.into_iter(),
        key,
        after.as_ref(),
        page_limit(request.max_entries)?,
    );
    let last = page.items.last().filter(|_| page.has_more);
    let next_token = last.map_or(String::new(), |s| names::snapshot_id(origin(s)));
    let volumes = client.volumes(named("")).await.map_err(status)?.list;
    let volumes: BTreeMap<VolumeId, _> = volumes.iter().map(|v| (v.id, v)).collect();
    let entry = |s: &SnapshotView| list_snapshots_response::Entry {
        snapshot: Some(to_csi_snapshot(
            s,
            volumes.get(&s.volume).map_or(0, |volume| s.bytes(volume)),
        )),
    };
    Ok(ListSnapshotsResponse {
        entries: page.items.iter().map(entry).collect(),
        next_token,
    })
}

/// Returns all snapshots that match the request's filter, before pagination. An unknown ID gives an empty list, not an
/// error.
async fn wanted(
    client: &MetadClient,
    request: &ListSnapshotsRequest,
) -> Result<Vec<SnapshotView>, MetadError> {
    if !request.snapshot_id.is_empty() {
        let wanted = names::snapshot_of(&request.snapshot_id);
        return present(client, wanted.as_slice()).await;
    }
    if request.source_volume_id.is_empty() {
        return Ok(client.snapshots(named("")).await?.list);
    }
    match names::volume_id(&request.source_volume_id) {
        None => Ok(Vec::new()),
        Some(volume) => {
            let all = client.snapshots(named(volume)).await?.list;
            Ok(all.into_iter().filter(|s| s.volume == volume).collect())
        }
    }
}
