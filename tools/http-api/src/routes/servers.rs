//! The routes of servers and their stores, maintenance mode and drains.

use super::handler::{Answer, Routes};
use crate::cluster::Handle;
use crate::extract::{Body, Path};
use crate::responses::{ServerDocument, ServerList, StoreList};
use axum::extract::State;
use control_api::ServerView;
use control_state::AdminState;
use operations::lookup::named;
use operations::{Failure, Session, drain, maintenance};
use serde::Deserialize;
use std::num::NonZeroU32;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::routes;

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(list_servers))
        .routes(routes!(get_server))
        .routes(routes!(list_stores))
        .routes(routes!(start_maintenance, end_maintenance))
        .routes(routes!(start_drain, end_drain))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct ServerPath {
    /// The name, ID or UUID of the server.
    server: String,
}

/// List the storage servers.
#[utoipa::path(get, path = "/v1/servers", tag = "servers", responses((status = OK, body = ServerList)))]
async fn list_servers(State(cluster): State<Handle>) -> Answer<ServerList> {
    cluster
        .run(async |it| Ok(it.client.servers(named("")).await?.list.iter().collect()))
        .await
}

/// Show a storage server.
#[utoipa::path(
    get, path = "/v1/servers/{server}", tag = "servers", params(ServerPath),
    responses((status = OK, body = ServerDocument))
)]
async fn get_server(
    State(cluster): State<Handle>,
    Path(path): Path<ServerPath>,
) -> Answer<ServerDocument> {
    cluster
        .run(async move |it| Ok(ServerDocument::of((&it.server(&path.server).await?).into())))
        .await
}

/// List the stores, the disks and files of the servers.
#[utoipa::path(get, path = "/v1/stores", tag = "servers", responses((status = OK, body = StoreList)))]
async fn list_stores(State(cluster): State<Handle>) -> Answer<StoreList> {
    cluster
        .run(async |it| Ok(it.client.stores(named("")).await?.list.iter().collect()))
        .await
}

async fn after_change(session: &Session, before: &ServerView) -> Result<ServerDocument, Failure> {
    let now = session.server(&before.uuid.to_string()).await?;
    let requested = |it: &ServerView| (it.admin_state, it.maintenance_until_unix_ms);
    Ok(ServerDocument::of((&now).into()).changed(requested(&now) != requested(before)))
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct NewMaintenance {
    /// The mode ends this long after the request.
    #[schema(value_type = u32, minimum = 1)]
    for_seconds: NonZeroU32,
    /// Assume that the members of metad whose machine is unknown do not run on this server.
    #[serde(default)]
    assume_separate_metad: bool,
}

/// Put a server in maintenance mode, if the cluster can run without it.
#[utoipa::path(
    put, path = "/v1/servers/{server}/maintenance", tag = "servers", params(ServerPath), request_body = NewMaintenance,
    responses((status = OK, body = ServerDocument))
)]
async fn start_maintenance(
    State(cluster): State<Handle>,
    Path(path): Path<ServerPath>,
    Body(body): Body<NewMaintenance>,
) -> Answer<ServerDocument> {
    let started = cluster.run(async move |it| {
        let (server, for_s) = (
            it.server(&path.server).await?,
            Some(body.for_seconds.get().into()),
        );
        let until = maintenance::end_time(
            it,
            std::slice::from_ref(&server),
            for_s,
            body.assume_separate_metad,
        )
        .await?;
        it.client
            .run::<()>(maintenance::set_mode(&server, until))
            .await?;
        after_change(it, &server).await
    });
    started.await
}

/// End the maintenance mode of a server.
#[utoipa::path(
    delete, path = "/v1/servers/{server}/maintenance", tag = "servers", params(ServerPath),
    responses((status = OK, body = ServerDocument))
)]
async fn end_maintenance(
    State(cluster): State<Handle>,
    Path(path): Path<ServerPath>,
) -> Answer<ServerDocument> {
    let ended = cluster.run(async move |it| {
        let server = it.server(&path.server).await?;
        it.client
            .run::<()>(maintenance::set_mode(&server, 0))
            .await?;
        after_change(it, &server).await
    });
    ended.await
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct NewDrain {
    /// Start even if no other store can take some replicas.
    #[serde(default)]
    partly: bool,
}

/// Move all replicas off a server.
///
/// `/v1/moves` shows the progress. The drain is complete when the server's stores have no `slices`.
#[utoipa::path(
    put, path = "/v1/servers/{server}/drain", tag = "servers", params(ServerPath), request_body = NewDrain,
    responses((status = OK, body = ServerDocument))
)]
async fn start_drain(
    State(cluster): State<Handle>,
    Path(path): Path<ServerPath>,
    Body(body): Body<NewDrain>,
) -> Answer<ServerDocument> {
    let started = cluster.run(async move |it| {
        let server = it.server(&path.server).await?;
        if !body.partly {
            let stores = it.client.stores(named("")).await?.list;
            let own = stores
                .iter()
                .filter(|store| store.server == server.id)
                .map(|store| store.id);
            drain::check_none_stuck(&drain::plan(it, &own.collect()).await?, "`partly`")?;
        }
        it.client
            .set_server_admin_state(server.id, AdminState::Draining)
            .await?;
        after_change(it, &server).await
    });
    started.await
}

/// Cancel the drain or the cordon of a server. Moves that have started continue.
#[utoipa::path(
    delete, path = "/v1/servers/{server}/drain", tag = "servers", params(ServerPath),
    responses((status = OK, body = ServerDocument))
)]
async fn end_drain(
    State(cluster): State<Handle>,
    Path(path): Path<ServerPath>,
) -> Answer<ServerDocument> {
    let ended = cluster.run(async move |it| {
        let server = it.server(&path.server).await?;
        it.client
            .set_server_admin_state(server.id, AdminState::Active)
            .await?;
        after_change(it, &server).await
    });
    ended.await
}
