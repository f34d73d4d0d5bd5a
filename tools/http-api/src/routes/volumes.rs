//! The routes that list, create, change and attach volumes.

use super::handler::{Answer, Routes};
use crate::cluster::Handle;
use crate::extract::{Body, Path, Query};
use crate::responses::{VolumeDocument, VolumeList};
use axum::extract::State;
use backup::restore::Overrides;
use control_api::VolumeView;
use control_state::{Command, VolumeChange};
use operations::lookup::{deleted_meanwhile, named};
use operations::{Failure, Session, attachment, creation, requested};
use serde::Deserialize;
use shardmap::device::{SectorSize, Via};
use shardmap::units::VolumeId;
use std::collections::BTreeMap;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::routes;
use uuid::Uuid;

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(list_volumes, create_volume))
        .routes(routes!(get_volume))
        .routes(routes!(grow_volume))
        .routes(routes!(limit_volume))
        .routes(routes!(label_volume))
        .routes(routes!(attach_volume, detach_volume))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(super) struct VolumePath {
    /// The name or UUID of the volume.
    pub(super) volume: String,
}

async fn read_again(session: &Session, id: VolumeId, name: &str) -> Result<VolumeView, Failure> {
    session
        .volume_by_id(id)
        .await?
        .ok_or_else(|| deleted_meanwhile(name))
}

/// Returns the current document of a volume, as the answer to a change.
pub(super) async fn after_change(
    session: &Session,
    id: VolumeId,
    name: &str,
    has_changed: bool,
) -> Result<VolumeDocument, Failure> {
    Ok(VolumeDocument::of((&read_again(session, id, name).await?).into()).changed(has_changed))
}

/// Sends a command, and returns the volume as it is afterwards.
async fn change(
    session: &Session,
    before: &VolumeView,
    command: Command,
) -> Result<VolumeDocument, Failure> {
    session.client.run::<()>(command).await?;
    let now = read_again(session, before.id, &before.name).await?;
    let size_blocks = |v: &VolumeView| v.map.size_blocks.max(v.growing_to);
    let has_changed = requested::differs(before, &now)
        || now.labels != before.labels
        || size_blocks(&now) != size_blocks(before);
    Ok(VolumeDocument::of((&now).into()).changed(has_changed))
}

async fn change_record(
    session: &Session,
    volume: &str,
    new: VolumeChange,
) -> Result<VolumeDocument, Failure> {
    let before = session.volume(volume).await?;
    change(
        session,
        &before,
        Command::ChangeVolume {
            volume: before.id,
            change: new,
        },
    )
    .await
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct VolumeFilter {
    /// List only the volumes with this label, such as `app=web`.
    label: Option<String>,
}

/// List the volumes that are not in the trash.
#[utoipa::path(
    get, path = "/v1/volumes", tag = "volumes", params(VolumeFilter),
    responses((status = OK, body = VolumeList))
)]
async fn list_volumes(
    State(cluster): State<Handle>,
    Query(filter): Query<VolumeFilter>,
) -> Answer<VolumeList> {
    let list = cluster.run(async move |it| {
        let label = filter.label.as_deref().map(|label| {
            label
                .split_once('=')
                .ok_or_else(|| Failure::usage(format!("{label:?} is not a label; use KEY=VALUE")))
        });
        let label = label.transpose()?;
        let has_label = |v: &VolumeView| {
            label.is_none_or(|(key, value)| v.labels.get(key).is_some_and(|has| has == value))
        };
        let mut volumes = it.client.volumes(named("")).await?.list;
        volumes.retain(|v| !v.is_restorable() && has_label(v));
        volumes.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(volumes.iter().collect())
    });
    list.await
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct NewVolume {
    name: String,
    /// A multiple of 4096, and at least 4 MiB.
    size_bytes: u64,
    /// The default is 3.
    replicas: Option<u8>,
    /// IO pauses below this many in-sync replicas. The default is 1.
    min_in_sync: Option<u8>,
    pool: Option<String>,
    /// The failure domain: `store`, `server`, which is the default, or the key of a server label.
    domain: Option<String>,
    /// 512, or 4096, which is the default.
    sector_size: Option<u32>,
    iops_max: Option<u64>,
    bytes_per_second_max: Option<u64>,
    #[serde(default)]
    labels: BTreeMap<String, String>,
}

impl NewVolume {
    fn options(&self) -> Result<Overrides, Failure> {
        let sector_size = self.sector_size.map(|bytes| {
            SectorSize::from_bytes(bytes).ok_or_else(|| {
                Failure::usage(format!("{bytes} is not a sector size; use 512 or 4096"))
            })
        });
        let pool = self.pool.as_deref().map(str::parse).transpose();
        Ok(Overrides {
            size_bytes: Some(self.size_bytes),
            replicas: self.replicas,
            min_in_sync: self.min_in_sync,
            pool: pool.map_err(Failure::Usage)?,
            domain: self.domain.as_deref().map(creation::domain),
            sector_size: sector_size.transpose()?,
            iops_max: self.iops_max,
            bytes_per_s_max: self.bytes_per_second_max,
            labels: Vec::from_iter(self.labels.clone()),
            ..Overrides::default()
        })
    }
}

/// Create a volume, unless one with this name has the given settings.
///
/// The volume can be attached when its `phase` is `ready`.
#[utoipa::path(
    post, path = "/v1/volumes", tag = "volumes", request_body = NewVolume,
    responses((status = OK, body = VolumeDocument))
)]
async fn create_volume(
    State(cluster): State<Handle>,
    Body(body): Body<NewVolume>,
) -> Answer<VolumeDocument> {
    let created = cluster.run(async move |it| {
        let (id, given) = (VolumeId(Uuid::new_v4().into_bytes()), body.options()?);
        let new = creation::new_volume(id, body.name, body.size_bytes, given.clone());
        let Some(found) = creation::volume(it, &new, &given.labels, true).await? else {
            return after_change(it, id, &new.name, true).await;
        };
        let has_changed = creation::complete(it, &found, given).await?;
        after_change(it, found.id, &found.name, has_changed).await
    });
    created.await
}

/// Show a volume. A deleted one is found only by its UUID.
#[utoipa::path(
    get, path = "/v1/volumes/{volume}", tag = "volumes", params(VolumePath),
    responses((status = OK, body = VolumeDocument))
)]
async fn get_volume(
    State(cluster): State<Handle>,
    Path(path): Path<VolumePath>,
) -> Answer<VolumeDocument> {
    let found = cluster.run(async move |it| {
        let volume = it.volume(&path.volume).await?;
        if volume.is_deleted() && volume.name == path.volume {
            return Err(Failure::NotFound(format!(
                "volume {} was deleted; see /v1/trash, or give its UUID",
                volume.name
            )));
        }
        Ok(VolumeDocument::of((&volume).into()))
    });
    found.await
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct NewSize {
    /// The total size, a multiple of 4096.
    size_bytes: u64,
}

/// Grow a volume to a total size.
///
/// `growingToBytes` is set until the volume has that size.
#[utoipa::path(
    put, path = "/v1/volumes/{volume}/size", tag = "volumes", params(VolumePath), request_body = NewSize,
    responses((status = OK, body = VolumeDocument))
)]
async fn grow_volume(
    State(cluster): State<Handle>,
    Path(path): Path<VolumePath>,
    Body(body): Body<NewSize>,
) -> Answer<VolumeDocument> {
    let grown = cluster.run(async move |it| {
        let before = it.volume(&path.volume).await?;
        change(
            it,
            &before,
            Command::GrowVolume {
                volume: before.id,
                size_bytes: body.size_bytes,
            },
        )
        .await
    });
    grown.await
}

/// A limit that is absent, null or 0 is removed.
#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct NewLimits {
    /// At least 100.
    iops_max: Option<u64>,
    /// At least 8 MiB.
    bytes_per_second_max: Option<u64>,
}

/// Replace both limits on the IO of a volume.
#[utoipa::path(
    put, path = "/v1/volumes/{volume}/limits", tag = "volumes", params(VolumePath), request_body = NewLimits,
    responses((status = OK, body = VolumeDocument))
)]
async fn limit_volume(
    State(cluster): State<Handle>,
    Path(path): Path<VolumePath>,
    Body(body): Body<NewLimits>,
) -> Answer<VolumeDocument> {
    let limits = VolumeChange::Limits {
        iops_max: body.iops_max.or(Some(0)),
        bytes_per_s_max: body.bytes_per_second_max.or(Some(0)),
    };
    cluster
        .run(async move |it| change_record(it, &path.volume, limits).await)
        .await
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct NewLabels {
    /// An empty value removes a label. Labels that are not named stay.
    labels: BTreeMap<String, String>,
}

/// Set or remove labels of a volume.
#[utoipa::path(
    patch, path = "/v1/volumes/{volume}/labels", tag = "volumes", params(VolumePath), request_body = NewLabels,
    responses((status = OK, body = VolumeDocument))
)]
async fn label_volume(
    State(cluster): State<Handle>,
    Path(path): Path<VolumePath>,
    Body(body): Body<NewLabels>,
) -> Answer<VolumeDocument> {
    cluster
        .run(async move |it| {
            change_record(it, &path.volume, VolumeChange::Label(body.labels)).await
        })
        .await
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct AttachmentPath {
    /// The name or UUID of the volume.
    volume: String,
    /// The name, ID or UUID of the host.
    host: String,
}

#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
enum FrontEnd {
    Ublk,
    Nbd,
    NbdTcp,
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct NewAttachment {
    /// The default is a block device, or `nbd` if the host has disabled them.
    via: Option<FrontEnd>,
    /// Attach the volume as the disk of a virtual machine.
    #[serde(default)]
    vm: bool,
    /// Add the host as the target of a live migration.
    #[serde(default)]
    migrate: bool,
}

/// Ask a host to attach a volume.
///
/// The host serves it when `attachedOn` names the host and `state` is `online` or `degraded`.
#[utoipa::path(
    put, path = "/v1/volumes/{volume}/attachments/{host}", tag = "volumes",
    params(AttachmentPath), request_body = NewAttachment, responses((status = OK, body = VolumeDocument))
)]
async fn attach_volume(
    State(cluster): State<Handle>,
    Path(path): Path<AttachmentPath>,
    Body(body): Body<NewAttachment>,
) -> Answer<VolumeDocument> {
    let via = body.via.map(|via| match via {
        FrontEnd::Ublk => Via::Ublk,
        FrontEnd::Nbd => Via::Nbd,
        FrontEnd::NbdTcp => Via::NbdTcp,
    });
    let request = attachment::Request {
        via,
        vm: body.vm,
        migrate: body.migrate,
    };
    let attached = cluster.run(async move |it| {
        let (before, host) = (it.volume(&path.volume).await?, it.host(&path.host).await?);
        change(it, &before, request.command(before.id, host.id)).await
    });
    attached.await
}

/// Ask a host to detach a volume.
///
/// The host does so when nothing uses the device any more, and then leaves `hosts`.
#[utoipa::path(
    delete, path = "/v1/volumes/{volume}/attachments/{host}", tag = "volumes", params(AttachmentPath),
    responses((status = OK, body = VolumeDocument))
)]
async fn detach_volume(
    State(cluster): State<Handle>,
    Path(path): Path<AttachmentPath>,
) -> Answer<VolumeDocument> {
    let detached = cluster.run(async move |it| {
        let host = Some(it.host(&path.host).await?.id);
        change_record(
            it,
            &path.volume,
            VolumeChange::Release { host, force: false },
        )
        .await
    });
    detached.await
}
