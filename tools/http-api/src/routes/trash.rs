//! The routes that delete volumes, and list and restore those in the trash.

use super::handler::{Answer, Routes, confirmation};
use super::volumes::after_change;
use crate::cluster::Handle;
use crate::extract::{Body, Path, Query};
use crate::responses::{DeletionDocument, VolumeDocument, VolumeList};
use axum::extract::State;
use control_state::VolumeChange;
use operations::lookup::named;
use operations::{Failure, deletion};
use serde::Deserialize;
use shardmap::units::VolumeId;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::routes;
use uuid::Uuid;

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(delete_volume))
        .routes(routes!(list_trash))
        .routes(routes!(restore_volume))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct UuidPath {
    /// The UUID of the volume.
    #[param(format = "uuid")]
    volume: String,
}

/// Refuses a name, which may belong to another volume by the time that a request arrives.
pub(super) fn parse_uuid(text: &str) -> Result<VolumeId, Failure> {
    let id = Uuid::try_parse(text).map(|uuid| VolumeId(uuid.into_bytes()));
    id.map_err(|_| {
        Failure::usage(format!(
            "this request needs a UUID instead of {text:?}; use the key `id` of the volume"
        ))
    })
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct DeletionOptions {
    /// The `revision` of the volume that you have seen.
    revision: String,
    /// Confirms that the data is to be destroyed.
    confirm: Option<bool>,
    /// Delete its snapshots too. By default, a volume that has snapshots is refused, also in the trash.
    with_snapshots: Option<bool>,
    /// Keep the volume in the trash for this long. With 0, it is deleted permanently, also from the trash. The default
    /// is the retention of the cluster, which is 0 unless it was set.
    keep_seconds: Option<u64>,
}

/// Delete a volume, permanently or into the trash.
#[utoipa::path(
    delete, path = "/v1/volumes/{volume}", tag = "volumes", params(UuidPath, DeletionOptions),
    responses((status = OK, body = DeletionDocument))
)]
async fn delete_volume(
    State(cluster): State<Handle>,
    Path(path): Path<UuidPath>,
    Query(options): Query<DeletionOptions>,
) -> Answer<DeletionDocument> {
    let (id, revision) = (
        parse_uuid(&path.volume)?,
        options.revision.parse().map_err(Failure::Usage)?,
    );
    let request = deletion::Request {
        volumes: vec![id.to_string()],
        with_snapshots: options.with_snapshots == Some(true),
        keep_snapshots: false,
        keep_for: options.keep_seconds,
        now: options.keep_seconds == Some(0),
    };
    let confirmation = confirmation(options.confirm == Some(true));
    let deleted = cluster.run(async move |it| {
        let Some(volume) = it.volume_by_id(id).await? else {
            return Ok(DeletionDocument::of_one(id.to_string(), false));
        };
        let is_deleted = deletion::delete_at(it, &request, &volume, revision, confirmation).await?;
        Ok(DeletionDocument::of_one(volume.name, is_deleted))
    });
    deleted.await
}

/// List the deleted volumes that can still be restored.
#[utoipa::path(get, path = "/v1/trash", tag = "volumes", responses((status = OK, body = VolumeList)))]
async fn list_trash(State(cluster): State<Handle>) -> Answer<VolumeList> {
    let list = cluster.run(async |it| {
        let volumes = it.client.volumes(named("")).await?.list;
        Ok(volumes.iter().filter(|v| v.is_restorable()).collect())
    });
    list.await
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Restoration {
    /// Another name for the volume, if its old one was reused.
    name: Option<String>,
}

/// Restore a volume from the trash.
#[utoipa::path(
    post, path = "/v1/trash/{volume}/restore", tag = "volumes", params(UuidPath), request_body = Restoration,
    responses((status = OK, body = VolumeDocument))
)]
async fn restore_volume(
    State(cluster): State<Handle>,
    Path(path): Path<UuidPath>,
    Body(body): Body<Restoration>,
) -> Answer<VolumeDocument> {
    let id = parse_uuid(&path.volume)?;
    let restored = cluster.run(async move |it| {
        let before = it
            .volume_by_id(id)
            .await?
            .ok_or_else(|| Failure::not_found("volume", &path.volume))?;
        let name = body
            .name
            .filter(|name| !name.is_empty())
            .unwrap_or_else(|| before.name.clone());
        if !before.is_deleted() && name != before.name {
            return Err(Failure::error(format!(
                "volume {id} is not deleted, and has the name {}",
                before.name
            )));
        }
        it.client
            .change_volume(id, VolumeChange::Restore(name))
            .await?;
        after_change(it, id, &before.name, before.is_restorable()).await
    });
    restored.await
}
