//! The CSI `GroupController` service: crash-consistent snapshots of several volumes.

use super::metad::{named, reconcile, status};
use super::snapshots::{self, origin, present, time, to_csi_snapshot};
use super::volumes::size_of;
use super::{Answer, Controller};
use crate::call::{Deadline, required};
use crate::core::{group, names};
use crate::proto::group_controller_server::GroupController;
use crate::proto::group_controller_service_capability::{self, Rpc, rpc};
use crate::proto::{
    CreateVolumeGroupSnapshotRequest, CreateVolumeGroupSnapshotResponse,
    DeleteVolumeGroupSnapshotRequest, DeleteVolumeGroupSnapshotResponse,
    GetVolumeGroupSnapshotRequest, GetVolumeGroupSnapshotResponse,
    GroupControllerGetCapabilitiesRequest, GroupControllerGetCapabilitiesResponse,
    GroupControllerServiceCapability, VolumeGroupSnapshot,
};
use control_api::SnapshotView;
use control_api::client::{MetadClient, MetadError};
use control_state::Origin;
use shardmap::units::VolumeId;
use std::collections::BTreeSet;
use tonic::{Request, Response, Status};

#[tonic::async_trait]
impl GroupController for Controller {
    async fn group_controller_get_capabilities(
        &self,
        _: Request<GroupControllerGetCapabilitiesRequest>,
    ) -> Answer<GroupControllerGetCapabilitiesResponse> {
        let groups = group_controller_service_capability::Type::Rpc(Rpc {
            r#type: rpc::Type::CreateDeleteGetVolumeGroupSnapshot.into(),
        });
        let capabilities = vec![GroupControllerServiceCapability {
            r#type: Some(groups),
        }];
        Ok(Response::new(GroupControllerGetCapabilitiesResponse {
            capabilities,
        }))
    }

    async fn create_volume_group_snapshot(
        &self,
        request: Request<CreateVolumeGroupSnapshotRequest>,
    ) -> Answer<CreateVolumeGroupSnapshotResponse> {
        let deadline = Deadline::of(&request);
        let request = request.into_inner();
        let name = names::group_name(required("name", &request.name)?);
        if request.source_volume_ids.is_empty() {
            return Err(Status::invalid_argument("source_volume_ids are missing"));
        }
        let volume = |id: &String| {
            let volume = names::volume_id(id);
            volume.ok_or_else(|| Status::not_found(format!("there is no volume {id}")))
        };
        let volumes = request.source_volume_ids.iter().map(volume);
        let volumes: BTreeSet<VolumeId> = volumes.collect::<Result<_, _>>()?;
        let made = self
            .metad
            .run(move |client| create(client, deadline, name, volumes));
        let group_snapshot = Some(made.await?);
        Ok(Response::new(CreateVolumeGroupSnapshotResponse {
            group_snapshot,
        }))
    }

    async fn delete_volume_group_snapshot(
        &self,
        request: Request<DeleteVolumeGroupSnapshotRequest>,
    ) -> Answer<DeleteVolumeGroupSnapshotResponse> {
        let deadline = Deadline::of(&request);
        let request = request.into_inner();
        let group = required("group_snapshot_id", &request.group_snapshot_id)?.to_owned();
        let work = async move |client: MetadClient| {
            let members = members(&client, &group, &request.snapshot_ids).await;
            let members = members.map_err(status)?.iter().map(origin).collect();
            snapshots::delete(client, deadline, members).await
        };
        self.metad.run(work).await?;
        Ok(Response::new(DeleteVolumeGroupSnapshotResponse {}))
    }

    async fn get_volume_group_snapshot(
        &self,
        request: Request<GetVolumeGroupSnapshotRequest>,
    ) -> Answer<GetVolumeGroupSnapshotResponse> {
        let request = request.into_inner();
        let group = required("group_snapshot_id", &request.group_snapshot_id)?.to_owned();
        let work = async move |client: MetadClient| {
            let members = members(&client, &group, &request.snapshot_ids).await;
            let members = members.map_err(status)?;
            if members.is_empty() || members.len() < request.snapshot_ids.len() {
                let reason =
                    format!("there is no group {group}, or some of its snapshots are missing");
                return Err(Status::not_found(reason));
            }
            show(&client, group, &members).await.map_err(status)
        };
        let group_snapshot = Some(self.metad.run(work).await?);
        Ok(Response::new(GetVolumeGroupSnapshotResponse {
            group_snapshot,
        }))
    }
}

async fn create(
    client: MetadClient,
    deadline: Deadline,
    name: String,
    volumes: BTreeSet<VolumeId>,
) -> Result<VolumeGroupSnapshot, Status> {
    let observe = async || {
        let mut present = Vec::new();
        for volume in &volumes {
            present.extend(client.volumes(named(volume)).await?.list);
        }
        let same_name = client.snapshots(named(format!("@{name}"))).await?.list;
        Ok((present, same_name))
    };
    let decide = |seen: &(Vec<_>, Vec<_>)| group::create(&name, &volumes, &seen.0, &seen.1);
    let made = reconcile(&client, deadline, observe, decide).await?;
    show(&client, name, &made).await.map_err(status)
}

/// Returns the snapshots of a group. The IDs that the caller lists take precedence over the group's name, because a
/// metad that was restored from a backup may have lost the name.
async fn members(
    client: &MetadClient,
    group: &str,
    ids: &[String],
) -> Result<Vec<SnapshotView>, MetadError> {
    if ids.is_empty() {
        let is_group = names::is_group(group);
        let same_name = client.snapshots(named(format!("@{group}"))).await?.list;
        return Ok(if is_group { same_name } else { Vec::new() });
    }
    let ids: Vec<Origin> = ids.iter().filter_map(|id| names::snapshot_of(id)).collect();
    present(client, &ids).await
}

async fn show(
    client: &MetadClient,
    group: String,
    members: &[SnapshotView],
) -> Result<VolumeGroupSnapshot, MetadError> {
    let mut snapshots = Vec::new();
    for member in members {
        let size_bytes = size_of(client, member).await?;
        let mut snapshot = to_csi_snapshot(member, size_bytes);
        snapshot.group_snapshot_id.clone_from(&group);
        snapshots.push(snapshot);
    }
    let begun = members.iter().map(|s| s.created_unix_ms).min();
    Ok(VolumeGroupSnapshot {
        group_snapshot_id: group,
        snapshots,
        creation_time: begun.map(time),
        ready_to_use: members.iter().all(|s| !s.pending),
    })
}
