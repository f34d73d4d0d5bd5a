//! The CSI `Node` service, which kubelet calls to stage, publish and expand volumes on its node.

mod failed_calls;
mod file_error;
mod luks;
mod mounts;
mod operations;
mod programs;
mod staging;
mod trim;
mod trim_list;
mod write_protection;

use crate::call::{Deadline, is_block, is_read_only_many, is_single_pod, requested_fs, required};
use crate::core::params::{self, is_encrypted};
use crate::core::topology::{TopologyKey, node_segment};
use crate::identity::Driver;
use crate::local_executor::LocalExecutor;
use crate::proto::identity_server::IdentityServer;
use crate::proto::node_server::NodeServer;
use crate::proto::node_service_capability::{self, Rpc, rpc};
use crate::proto::volume_capability::AccessType;
use crate::proto::*;
use luks::Key;
use operations::{Expansion, Operations, Publishing};
use staging::Staging;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;
use tonic::transport::Server;
use tonic::transport::server::Router;
use tonic::{Request, Response, Status};

type Answer<T> = Result<Response<T>, Status>;

/// Implements the node's gRPC service.
#[derive(Debug)]
struct Node {
    work: LocalExecutor<Rc<Operations>>,
    topology_key: TopologyKey,
    /// The name of the node in Kubernetes, if the node offers local volumes.
    name: Option<String>,
}

/// Builds the gRPC services of a node whose clientd listens at `host`, and starts the periodic trim unless its interval
/// is zero. The directory `trim_list` must outlive the plugin. Must be called inside a `LocalSet`.
pub fn services(
    host: PathBuf,
    topology_key: TopologyKey,
    node_name: Option<String>,
    trim_interval: Duration,
    trim_list: PathBuf,
) -> Router {
    let operations = Rc::new(Operations::new(host, trim_list));
    if !trim_interval.is_zero() {
        tokio::task::spawn_local(trim::run(Rc::clone(&operations), trim_interval));
    }
    let work = LocalExecutor::open(operations);
    Server::builder()
        .add_service(IdentityServer::new(Driver))
        .add_service(NodeServer::new(Node {
            work,
            topology_key,
            name: node_name,
        }))
}

/// The node's capabilities. `VOLUME_MOUNT_GROUP` is absent because kubelet changes the group of the files by itself.
const CAPABILITIES: [rpc::Type; 5] = [
    rpc::Type::StageUnstageVolume,
    rpc::Type::GetVolumeStats,
    rpc::Type::ExpandVolume,
    rpc::Type::VolumeCondition,
    rpc::Type::SingleNodeMultiWriter,
];

/// The request fields that kubelet sends both when it stages a volume and when it publishes the volume for a pod.
struct StagingFields {
    path: String,
    capability: Option<VolumeCapability>,
    context: BTreeMap<String, String>,
    publish_context: BTreeMap<String, String>,
    secrets: BTreeMap<String, String>,
}

fn staging(fields: StagingFields) -> Result<Staging, Status> {
    let missing = || Status::invalid_argument("volume_capability is missing");
    let capability = fields.capability.ok_or_else(missing)?;
    let fs = requested_fs(&capability)?;
    let options = match capability.access_type {
        Some(AccessType::Mount(mount)) => mount.mount_flags,
        Some(AccessType::Block(_)) | None => Vec::new(),
    };
    let trim = params::trim(&fields.publish_context).map_err(Status::invalid_argument)?;
    Ok(Staging {
        fs,
        path: fields.path.into(),
        options,
        encrypted: is_encrypted(&fields.context).map_err(Status::invalid_argument)?,
        key: Key::of(fields.secrets)?,
        // A volume that release 0.3 or earlier attached has no flag, and may have an S3 replica.
        trim: trim.unwrap_or(false),
    })
}

#[tonic::async_trait]
impl node_server::Node for Node {
    async fn node_get_capabilities(
        &self,
        _: Request<NodeGetCapabilitiesRequest>,
    ) -> Answer<NodeGetCapabilitiesResponse> {
        let capability = |one: rpc::Type| NodeServiceCapability {
            r#type: Some(node_service_capability::Type::Rpc(Rpc {
                r#type: one.into(),
            })),
        };
        let capabilities = CAPABILITIES.map(capability).into();
        Ok(Response::new(NodeGetCapabilitiesResponse { capabilities }))
    }

    async fn node_get_info(&self, _: Request<NodeGetInfoRequest>) -> Answer<NodeGetInfoResponse> {
        let host = self.work.run(|work| async move { work.host().await });
        let host = host.await?;
        let mut segments = self.topology_key.segments(host.cluster);
        segments.extend(self.name.as_deref().and_then(node_segment));
        Ok(Response::new(NodeGetInfoResponse {
            node_id: host.name,
            max_volumes_per_node: host.devices_max.into(),
            accessible_topology: Some(Topology { segments }),
        }))
    }

    async fn node_stage_volume(
        &self,
        request: Request<NodeStageVolumeRequest>,
    ) -> Answer<NodeStageVolumeResponse> {
        let deadline = Deadline::of(&request);
        let request = request.into_inner();
        let volume = required("volume_id", &request.volume_id)?.to_owned();
        let path = PathBuf::from(required(
            "staging_target_path",
            &request.staging_target_path,
        )?);
        let staging = staging(StagingFields {
            path: request.staging_target_path,
            capability: request.volume_capability,
            context: request.volume_context,
            publish_context: request.publish_context,
            secrets: request.secrets,
        });
        let staged = self
            .work
            .run(move |work| async move { work.stage(deadline, volume, path, staging).await });
        staged.await?;
        Ok(Response::new(NodeStageVolumeResponse {}))
    }

    async fn node_unstage_volume(
        &self,
        request: Request<NodeUnstageVolumeRequest>,
    ) -> Answer<NodeUnstageVolumeResponse> {
        let request = request.into_inner();
        let volume = required("volume_id", &request.volume_id)?.to_owned();
        let path = PathBuf::from(required(
            "staging_target_path",
            &request.staging_target_path,
        )?);
        let unstaged = self
            .work
            .run(move |work| async move { work.unstage(volume, path).await });
        unstaged.await?;
        Ok(Response::new(NodeUnstageVolumeResponse {}))
    }

    async fn node_publish_volume(
        &self,
        request: Request<NodePublishVolumeRequest>,
    ) -> Answer<NodePublishVolumeResponse> {
        let deadline = Deadline::of(&request);
        let request = request.into_inner();
        let volume = required("volume_id", &request.volume_id)?.to_owned();
        let target = PathBuf::from(required("target_path", &request.target_path)?);
        let capability = request.volume_capability.as_ref();
        let single_pod = capability.is_some_and(is_single_pod);
        let read_only = request.readonly || capability.is_some_and(is_read_only_many);
        let staging = staging(StagingFields {
            path: request.staging_target_path,
            capability: request.volume_capability,
            context: request.volume_context,
            publish_context: request.publish_context,
            secrets: request.secrets,
        });
        let publishing = staging.and_then(|staging| {
            required(
                "staging_target_path",
                staging.path.to_str().unwrap_or_default(),
            )?;
            Ok(Publishing {
                staging,
                single_pod,
                read_only,
            })
        });
        let published = self.work.run(move |work| async move {
            work.publish(deadline, volume, target, publishing).await
        });
        published.await?;
        Ok(Response::new(NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<NodeUnpublishVolumeRequest>,
    ) -> Answer<NodeUnpublishVolumeResponse> {
        let request = request.into_inner();
        let volume = required("volume_id", &request.volume_id)?.to_owned();
        let target = PathBuf::from(required("target_path", &request.target_path)?);
        let unpublished = self
            .work
            .run(move |work| async move { work.unpublish(volume, target).await });
        unpublished.await?;
        Ok(Response::new(NodeUnpublishVolumeResponse {}))
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<NodeGetVolumeStatsRequest>,
    ) -> Answer<NodeGetVolumeStatsResponse> {
        let request = request.into_inner();
        let volume = required("volume_id", &request.volume_id)?.to_owned();
        let path = PathBuf::from(required("volume_path", &request.volume_path)?);
        let usage = self
            .work
            .run(move |work| async move { work.usage(volume, path).await });
        Ok(Response::new(usage.await?))
    }

    async fn node_expand_volume(
        &self,
        request: Request<NodeExpandVolumeRequest>,
    ) -> Answer<NodeExpandVolumeResponse> {
        let deadline = Deadline::of(&request);
        let request = request.into_inner();
        let volume = required("volume_id", &request.volume_id)?.to_owned();
        let path = PathBuf::from(required("volume_path", &request.volume_path)?);
        let (min_bytes, _) = crate::call::sizes(request.capacity_range.unwrap_or_default())?;
        let wanted = Expansion {
            path,
            is_block: request.volume_capability.as_ref().is_some_and(is_block),
            min_bytes,
        };
        let expanded = self
            .work
            .run(move |work| async move { work.expand(deadline, volume, wanted).await });
        let capacity_bytes = i64::try_from(expanded.await?).unwrap_or(i64::MAX);
        Ok(Response::new(NodeExpandVolumeResponse { capacity_bytes }))
    }
}
