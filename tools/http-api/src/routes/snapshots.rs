//! The routes of snapshots, their clones, and rollbacks to them.

use super::handler::{Answer, Routes, confirmation};
use super::trash::parse_uuid;
use super::volumes::{VolumePath, after_change};
use crate::cluster::Handle;
use crate::extract::{Body, Path, Query};
use crate::responses::{
    DeletionDocument, RollbackDocument, SnapshotDocument, SnapshotList, VolumeDocument,
};
use axum::extract::State;
use control_api::SnapshotView;
use control_state::GuardedChange;
use documents::snapshot::Rollback;
use operations::lookup::{named, optional};
use operations::snapshot_name::{SnapshotName, snapshot};
use operations::{Failure, Session, creation, revision, rollback};
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::routes;

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(list_snapshots, create_snapshot))
        .routes(routes!(get_snapshot, delete_snapshot))
        .routes(routes!(clone_snapshot))
        .routes(routes!(roll_back))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct SnapshotPath {
    /// The name or UUID of the volume. A deletion and a rollback need the UUID.
    volume: String,
    /// The name of the snapshot.
    snapshot: String,
}

impl SnapshotPath {
    async fn find(self, session: &Session) -> Result<SnapshotView, Failure> {
        snapshot(
            session,
            &SnapshotName {
                volume: self.volume,
                name: self.snapshot,
            },
        )
        .await
    }

    /// Finds the snapshot only in the volume that has this UUID.
    async fn find_by_uuid(&self, session: &Session) -> Result<SnapshotView, Failure> {
        let id = parse_uuid(&self.volume)?;
        let found = session.cluster().snapshot(id, &self.snapshot).await?;
        let found = found.filter(|it| it.volume == id && it.name == self.snapshot);
        found.ok_or_else(|| Failure::not_found("snapshot", &format!("{id}@{}", self.snapshot)))
    }
}

/// List the snapshots of a volume, the oldest first.
#[utoipa::path(
    get, path = "/v1/volumes/{volume}/snapshots", tag = "snapshots", params(VolumePath),
    responses((status = OK, body = SnapshotList))
)]
async fn list_snapshots(
    State(cluster): State<Handle>,
    Path(path): Path<VolumePath>,
) -> Answer<SnapshotList> {
    let list = cluster.run(async move |it| {
        let id = it.volume(&path.volume).await?.id;
        let mut all = it.client.snapshots(named(&id.to_string())).await?.list;
        all.sort_by_key(|snapshot| snapshot.generation);
        Ok(all.iter().collect())
    });
    list.await
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct NewSnapshot {
    name: String,
}

/// Create a snapshot, unless the volume has one with this name.
///
/// It can be used when its `state` is `complete`.
#[utoipa::path(
    post, path = "/v1/volumes/{volume}/snapshots", tag = "snapshots", params(VolumePath), request_body = NewSnapshot,
    responses((status = OK, body = SnapshotDocument))
)]
async fn create_snapshot(
    State(cluster): State<Handle>,
    Path(path): Path<VolumePath>,
    Body(body): Body<NewSnapshot>,
) -> Answer<SnapshotDocument> {
    let created = cluster.run(async move |it| {
        let volume = it.volume(&path.volume).await?;
        let made = SnapshotPath {
            volume: volume.id.to_string(),
            snapshot: body.name,
        };
        let is_new = creation::snapshots(it, &[volume], &made.snapshot, true).await?;
        Ok(SnapshotDocument::of((&made.find_by_uuid(it).await?).into()).changed(is_new))
    });
    created.await
}

/// Show a snapshot.
#[utoipa::path(
    get, path = "/v1/volumes/{volume}/snapshots/{snapshot}", tag = "snapshots", params(SnapshotPath),
    responses((status = OK, body = SnapshotDocument))
)]
async fn get_snapshot(
    State(cluster): State<Handle>,
    Path(path): Path<SnapshotPath>,
) -> Answer<SnapshotDocument> {
    cluster
        .run(async move |it| Ok(SnapshotDocument::of((&path.find(it).await?).into())))
        .await
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct SnapshotDeletion {
    /// The `generation` of the snapshot that you have seen. A later snapshot of the same name is not deleted.
    generation: u32,
}

/// Delete a snapshot.
#[utoipa::path(
    delete, path = "/v1/volumes/{volume}/snapshots/{snapshot}", tag = "snapshots",
    params(SnapshotPath, SnapshotDeletion), responses((status = OK, body = DeletionDocument))
)]
async fn delete_snapshot(
    State(cluster): State<Handle>,
    Path(path): Path<SnapshotPath>,
    Query(seen): Query<SnapshotDeletion>,
) -> Answer<DeletionDocument> {
    let deleted = cluster.run(async move |it| {
        let Some(found) = optional(path.find_by_uuid(it).await)? else {
            return Ok(DeletionDocument::of_one(format!("{}@{}", path.volume, path.snapshot), false));
        };
        let name = format!("{}@{}", found.volume_name, found.name);
        if found.generation.0 != seen.generation {
            return Err(Failure::Outdated(format!(
                "snapshot {name} has the generation {}, not {}; read it again, because it may be a newer snapshot",
                found.generation.0, seen.generation
            )));
        }
        let deleted = it.client.delete_snapshot(found.volume, found.generation).await;
        Ok(DeletionDocument::of_one(name, optional(deleted.map_err(Failure::from))?.is_some()))
    });
    deleted.await
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct NewClone {
    /// The name of the new volume.
    name: String,
}

/// Create a writable clone of a snapshot, unless one with this name exists.
#[utoipa::path(
    post, path = "/v1/volumes/{volume}/snapshots/{snapshot}/clones", tag = "snapshots",
    params(SnapshotPath), request_body = NewClone, responses((status = OK, body = VolumeDocument))
)]
async fn clone_snapshot(
    State(cluster): State<Handle>,
    Path(path): Path<SnapshotPath>,
    Body(body): Body<NewClone>,
) -> Answer<VolumeDocument> {
    let cloned = cluster.run(async move |it| {
        let (id, is_new) = creation::clone(it, &path.find(it).await?, &body.name, true).await?;
        after_change(it, id, &body.name, is_new).await
    });
    cloned.await
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct NewRollback {
    /// The `revision` of the volume that you have seen.
    revision: String,
    /// Confirms that the writes since the snapshot are to be undone.
    #[serde(default)]
    confirm: bool,
    /// The name of the snapshot that saves the current contents. The default contains the time.
    keep_as: Option<String>,
}

/// Roll a detached volume back to a snapshot.
///
/// The volume's `rollsBackTo` is set until the rollback has ended, and its events then give the outcome.
#[utoipa::path(
    post, path = "/v1/volumes/{volume}/snapshots/{snapshot}/rollback", tag = "snapshots",
    params(SnapshotPath), request_body = NewRollback, responses((status = OK, body = RollbackDocument))
)]
async fn roll_back(
    State(cluster): State<Handle>,
    Path(path): Path<SnapshotPath>,
    Body(body): Body<NewRollback>,
) -> Answer<RollbackDocument> {
    let seen = body.revision.parse().map_err(Failure::Usage)?;
    let started = cluster.run(async move |it| {
        let to = path.find_by_uuid(it).await?;
        let rollback::Prepared { keep_as, warnings } =
            rollback::prepare(it, &to, body.keep_as, confirmation(body.confirm)).await?;
        let document = RollbackDocument::of(Rollback::of(&to, &keep_as, warnings)).changed(true);
        revision::apply(
            it,
            to.volume,
            seen,
            GuardedChange::RollBack {
                to: to.generation,
                keep_as,
            },
        )
        .await?;
        Ok(document)
    });
    started.await
}
