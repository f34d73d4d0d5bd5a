//! The controller's calls for volumes: translates between CSI messages and metad's commands and views.

use super::metad::{self, existing, named, reconcile, signed, status};
use crate::TOPOLOGY;
use crate::call::{Deadline, is_read_only_many, requested_fs, requested_usage, required, sizes};
use crate::core::attach::{self, DetachFrom};
use crate::core::create::{Claim, Observed, Source, clean_up, create as create_next};
use crate::core::flatten::{self, Chain};
use crate::core::list::{condition, page};
use crate::core::modify;
use crate::core::names;
use crate::core::params::{self, Attributes, Class};
use crate::core::stage::{Fs, is_encrypted};
use crate::core::topology::{TopologyKey, is_accessible_from};
use crate::proto::volume_content_source::{SnapshotSource, Type as SourceType, VolumeSource};
use crate::proto::{
    ControllerGetVolumeResponse, CreateVolumeRequest, ListVolumesRequest, ListVolumesResponse,
    Topology, Volume, VolumeCondition, VolumeContentSource, controller_get_volume_response,
    list_volumes_response,
};
use control_api::client::{MetadClient, MetadError};
use control_api::{ClusterView, SnapshotView, VolumeView};
use control_state::limits;
use shardmap::level::Level;
use shardmap::units::VolumeId;
use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use tonic::{Code, Status};
use uuid::Uuid;

/// The default size for a claim that specifies none.
const DEFAULT_BYTES: u64 = 1 << 30;
/// The smallest file system that `mkfs.xfs` creates.
const XFS_BYTES_MIN: u64 = 300 << 20;
/// The size of the LUKS header at the start of an encrypted volume.
const LUKS_BYTES: u64 = 16 << 20;

/// A validated `CreateVolume` request.
#[derive(Debug)]
pub(super) struct CreateRequest {
    claim: Claim,
    source: Option<VolumeContentSource>,
    /// The topologies from which the volume must be accessible. Empty means no restriction.
    topologies: Vec<Topology>,
}

impl CreateRequest {
    pub(super) fn read(request: CreateVolumeRequest) -> Result<Self, Status> {
        let name = names::name(required("name", &request.name)?);
        if request.volume_capabilities.is_empty() {
            return Err(Status::invalid_argument("volume_capabilities are missing"));
        }
        let usages = request.volume_capabilities.iter().map(requested_fs);
        let usages: Vec<Option<Fs>> = usages.collect::<Result<_, _>>()?;
        let mut class = Class::read(&request.parameters).map_err(Status::invalid_argument)?;
        for capability in &request.volume_capabilities {
            requested_usage(capability, class.migratable)?;
        }
        let attributes = Attributes::read(&request.mutable_parameters);
        let attributes = attributes.map_err(Status::invalid_argument)?;
        attributes.apply_to(&mut class);
        let (least, max_bytes) = sizes(request.capacity_range.unwrap_or_default())?;
        let is_copy = request.volume_content_source.is_some();
        if !is_copy && request.volume_capabilities.iter().any(is_read_only_many) {
            return Err(Status::invalid_argument(
                "a ReadOnlyMany claim needs a snapshot or another claim as its dataSource; name one, or use ReadWriteOnce",
            ));
        }
        let min_bytes = match least {
            0 if is_copy => 0, // as large as its source
            0 => DEFAULT_BYTES.min(max_bytes),
            some => some.max(limits::VOLUME_BYTES_MIN),
        };
        if min_bytes > 0 {
            check_minimum_size(min_bytes, &class, &usages)?;
        }
        let topologies = request.accessibility_requirements.unwrap_or_default();
        // A clone shares the stores of its source. The provisioner lists the selected node first.
        if !is_copy {
            let selected = topologies.preferred.first().map(|first| &first.segments);
            class
                .select_node(selected)
                .map_err(Status::resource_exhausted)?;
        }
        let claim = Claim {
            name,
            min_bytes,
            max_bytes,
            class,
            attributes,
            labels: params::labels(&request.parameters),
            source: request
                .volume_content_source
                .as_ref()
                .map(source)
                .transpose()?,
            id: VolumeId(Uuid::new_v4().into_bytes()),
        };
        Ok(Self {
            claim,
            source: request.volume_content_source,
            topologies: topologies.requisite,
        })
    }
}

/// Checks that the volume is large enough for its file system and its LUKS header.
fn check_minimum_size(bytes: u64, class: &Class, usages: &[Option<Fs>]) -> Result<(), Status> {
    let header = if class.encrypted { LUKS_BYTES } else { 0 };
    let xfs_bytes = XFS_BYTES_MIN + header;
    if usages.contains(&Some(Fs::Xfs)) && bytes < xfs_bytes {
        return Err(Status::out_of_range(format!(
            "xfs needs at least {xfs_bytes} bytes, but the claim requests {bytes}; request more, or use ext4"
        )));
    }
    if bytes < 2 * header {
        return Err(Status::out_of_range(format!(
            "an encrypted volume needs at least {} bytes, but the claim requests {bytes}; request more",
            2 * header
        )));
    }
    Ok(())
}

/// Parses the snapshot or volume that a new volume is cloned from.
fn source(content_source: &VolumeContentSource) -> Result<Source, Status> {
    let not_found = |kind: &str, id: &str| Status::not_found(format!("there is no {kind} {id}"));
    match &content_source.r#type {
        Some(SourceType::Snapshot(SnapshotSource { snapshot_id })) => {
            let snapshot = names::snapshot_of(required("snapshot_id", snapshot_id)?);
            snapshot
                .map(Source::Snapshot)
                .ok_or_else(|| not_found("snapshot", snapshot_id))
        }
        Some(SourceType::Volume(VolumeSource { volume_id })) => {
            let volume = names::volume_id(required("volume_id", volume_id)?);
            volume
                .map(Source::Volume)
                .ok_or_else(|| not_found("volume", volume_id))
        }
        None => Err(Status::invalid_argument(
            "volume_content_source names neither a snapshot nor a volume",
        )),
    }
}

pub(super) async fn create(
    client: MetadClient,
    deadline: Deadline,
    wanted: CreateRequest,
) -> Result<Volume, Status> {
    let ClusterView {
        uuid: cluster,
        level,
        ..
    } = client.cluster().await.map_err(status)?;
    let CreateRequest {
        claim,
        source,
        topologies,
    } = &wanted;
    if !topologies.is_empty()
        && !topologies
            .iter()
            .any(|location| is_accessible_from(cluster, &location.segments))
    {
        return Err(Status::resource_exhausted(format!(
            "volumes of cluster {cluster} are not accessible from the requested topology; use nodes with the label \
             {TOPOLOGY}={cluster} or {TOPOLOGY}-{cluster}"
        )));
    }
    let observe = async || observe(&client, claim, level).await;
    let made = reconcile(&client, deadline, &observe, |seen| create_next(claim, seen)).await;
    let volume = match made {
        Ok(volume) => volume,
        // The caller may not retry after a final refusal, so delete what the call has created.
        Err(refused)
            if (claim.source.is_some() || claim.class.local) && is_final(refused.code()) =>
        {
            reconcile(&client, deadline, &observe, |seen| clean_up(claim, seen)).await?;
            return Err(refused);
        }
        Err(other) => return Err(other),
    };
    if flatten::has_deep_source(&volume)
        && let Err(error) = flatten_source(&client, claim, level).await
    {
        // The new volume is usable, and the next clone in this chain repeats the request.
        tracing::warn!(volume = volume.name, %error, "cannot flatten the source of the volume");
    }
    Ok(Volume {
        content_source: source.clone(),
        volume_context: params::context(
            claim.class.encrypted,
            claim.class.trim,
            claim.class.migratable,
        ),
        ..to_csi_volume(&volume, cluster)
    })
}

/// Asks metad to flatten the source of a new clone, if its chain needs that.
async fn flatten_source(
    client: &MetadClient,
    claim: &Claim,
    level: Level,
) -> Result<(), MetadError> {
    let seen = observe(client, claim, level).await?;
    if let Some(command) = seen.chain().and_then(Chain::in_background) {
        client.command(command).await?;
    }
    Ok(())
}

fn is_final(code: Code) -> bool {
    !matches!(
        code,
        Code::Aborted | Code::Unavailable | Code::AlreadyExists
    )
}

async fn observe(
    client: &MetadClient,
    claim: &Claim,
    level: Level,
) -> Result<Observed, MetadError> {
    let same_name = client.volumes(named(&claim.name)).await?.list;
    let is_it = |v: &VolumeView| v.name == claim.name && !v.is_deleted();
    let mut seen = Observed {
        level,
        existing: same_name.into_iter().find(is_it),
        ..Observed::default()
    };
    match claim.source {
        None => {}
        Some(Source::Snapshot(origin)) => {
            seen.origin = metad::volume(client, origin.volume).await?;
            seen.snapshot = metad::snapshot(client, origin).await?;
        }
        Some(Source::Volume(volume)) => {
            seen.origin = metad::volume(client, volume).await?;
            let ours = named(format!("{volume}@{}", claim.name));
            let ours = client.snapshots(ours).await?.list;
            seen.snapshot = ours.into_iter().find(|s| s.volume == volume);
        }
    }
    if let Some(origin) = seen.origin.as_ref().filter(|v| flatten::is_deep(v)) {
        seen.parents = metad::parents(client, origin).await?;
    }
    Ok(seen)
}

pub(super) async fn detach(
    client: MetadClient,
    deadline: Deadline,
    volume: VolumeId,
    node: String,
) -> Result<(), Status> {
    let observe = async || metad::volume(&client, volume).await;
    let mut host = metad::host(&client, &node).await.map_err(status)?;
    if host.is_none() && !node.is_empty() {
        let found = observe().await.map_err(status)?;
        let name = found
            .as_ref()
            .map_or(Ok(None), |v| attach::host_of_unknown_node(v, &node));
        let Some(name) = name.map_err(Status::failed_precondition)? else {
            return Ok(());
        };
        let renamed = metad::host(&client, name).await.map_err(status)?;
        let changed = || Status::aborted(format!("host {name} has just been renamed or removed"));
        host = Some(renamed.ok_or_else(changed)?);
    }
    let from = host.as_ref().map_or(DetachFrom::AnyHost, DetachFrom::Host);
    reconcile(&client, deadline, observe, |v| {
        attach::detach(v.as_ref(), from)
    })
    .await
}

fn to_csi_volume(volume: &VolumeView, cluster: Uuid) -> Volume {
    let topology = |key: TopologyKey| Topology {
        segments: key.segments(cluster),
    };
    Volume {
        capacity_bytes: signed(volume.map.size_bytes()),
        volume_id: volume.id.to_string(),
        volume_context: params::context(is_encrypted(volume.content) == Some(true), None, false),
        content_source: volume.begins_with.map(|origin| VolumeContentSource {
            r#type: Some(SourceType::Snapshot(SnapshotSource {
                snapshot_id: names::snapshot_id(origin),
            })),
        }),
        accessible_topology: TopologyKey::ALL.map(topology).into(),
    }
}

fn condition_of(volume: &VolumeView) -> VolumeCondition {
    let (abnormal, message) = condition(volume);
    VolumeCondition { abnormal, message }
}

pub(super) async fn list(
    client: MetadClient,
    request: ListVolumesRequest,
) -> Result<ListVolumesResponse, Status> {
    let token = &request.starting_token;
    let after =
        (!token.is_empty()).then(|| names::volume_id(token).ok_or_else(|| wrong_token(token)));
    let after = after.transpose()?;
    let cluster = client.cluster().await.map_err(status)?.uuid;
    let all = client.volumes(named("")).await.map_err(status)?.list;
    let ours = |v: &VolumeView| !v.is_deleted() && !v.open_access && v.shows.is_empty();
    let all = all.into_iter().filter(ours);
    let page = page(
        all,
        |v| v.id,
        after.as_ref(),
        page_limit(request.max_entries)?,
    );
    let last = page.items.last().filter(|_| page.has_more);
    let next_token = last.map_or(String::new(), |v| v.id.to_string());
    let entry = |volume: &VolumeView| list_volumes_response::Entry {
        volume: Some(to_csi_volume(volume, cluster)),
        status: Some(list_volumes_response::VolumeStatus {
            published_node_ids: attach::published(volume),
            volume_condition: Some(condition_of(volume)),
        }),
    };
    Ok(ListVolumesResponse {
        entries: page.items.iter().map(entry).collect(),
        next_token,
    })
}

/// Returns the error for an invalid `starting_token`. CSI requires `Aborted`, after which the caller restarts the
/// listing.
pub(super) fn wrong_token(token: &str) -> Status {
    Status::aborted(format!(
        "starting_token {token:?} is not valid; restart the listing without a token"
    ))
}

pub(super) fn page_limit(entries: i32) -> Result<Option<NonZeroUsize>, Status> {
    let wrong = |_| Status::invalid_argument(format!("max_entries is {entries}"));
    Ok(NonZeroUsize::new(usize::try_from(entries).map_err(wrong)?))
}

pub(super) async fn show(
    client: MetadClient,
    id: String,
) -> Result<ControllerGetVolumeResponse, Status> {
    let cluster = client.cluster().await.map_err(status)?.uuid;
    let volume = existing(&client, &id).await?;
    let state = controller_get_volume_response::VolumeStatus {
        published_node_ids: attach::published(&volume),
        volume_condition: Some(condition_of(&volume)),
    };
    Ok(ControllerGetVolumeResponse {
        volume: Some(to_csi_volume(&volume, cluster)),
        status: Some(state),
    })
}

/// Returns the size of the largest volume of this class that could be created.
pub(super) async fn capacity(
    client: MetadClient,
    mut class: Class,
    location: Option<Topology>,
) -> Result<i64, Status> {
    let cluster = client.cluster().await.map_err(status)?;
    let location = location.as_ref().map(|location| &location.segments);
    if location.is_some_and(|location| !is_accessible_from(cluster.uuid, location))
        || class.select_node(location).is_err()
    {
        return Ok(0);
    }
    let id = VolumeId(Uuid::new_v4().into_bytes());
    let asked = class.volume(id, "room".into(), limits::VOLUME_BYTES_MIN, cluster.level);
    let bytes = client.largest_volume_bytes(asked).await.map_err(status)?;
    Ok(signed(bytes))
}

/// Applies a VolumeAttributesClass. An infeasible request is refused before anything is changed. Work that outlasts the
/// call continues in the cluster, and the caller retries the call.
pub(super) async fn modify(
    client: MetadClient,
    deadline: Deadline,
    id: String,
    wanted: Result<Attributes, String>,
) -> Result<(), Status> {
    let volume = existing(&client, &id).await?;
    let wanted = &wanted.map_err(Status::invalid_argument)?;
    let changes_pool = modify::new_pool(&volume, wanted).is_some();
    let planned = match modify::change_to_plan(&volume, wanted) {
        Some((copies, pool)) => client.moves_for(copies, pool).await.map_err(infeasible)?,
        None => Vec::new(),
    };
    modify::check(&volume, wanted, &planned).map_err(Status::invalid_argument)?;
    if changes_pool || wanted.io_limits.change(&volume).is_some() {
        let tried = metad::dry_run(&client, volume.id, modify::requests(&volume, wanted));
        tried.await.map_err(infeasible)?;
    }
    let observe = async || {
        let moves = match wanted.changes_replication() || wanted.pool.is_some() {
            true => client.moves(BTreeSet::new(), false).await?,
            false => Vec::new(),
        };
        Ok((moves, metad::volume(&client, volume.id).await?))
    };
    let decide =
        |(moves, volume): &(Vec<_>, Option<_>)| modify::modify(volume.as_ref(), &id, wanted, moves);
    reconcile(&client, deadline, observe, decide).await
}

/// Maps refusals of the requested attributes to `InvalidArgument`, the only CSI code for them. Kubernetes then marks
/// the class as infeasible.
fn infeasible(error: MetadError) -> Status {
    let status = status(error);
    let is_final = matches!(
        status.code(),
        Code::ResourceExhausted | Code::FailedPrecondition | Code::NotFound
    );
    match is_final {
        true => Status::invalid_argument(status.message()),
        false => status,
    }
}

/// Returns the restore size of a snapshot.
pub(super) async fn size_of(
    client: &MetadClient,
    snapshot: &SnapshotView,
) -> Result<u64, MetadError> {
    let volume = metad::volume(client, snapshot.volume).await?;
    Ok(volume.map_or(0, |v| snapshot.bytes(&v)))
}
