//! The routes that describe the cluster: its status, findings, pools, hosts, copies and events.

use super::handler::{Answer, Routes};
use crate::cluster::Handle;
use crate::extract::Query;
use crate::responses::{
    DiagnosisDocument, EventList, HostList, MoveList, PoolList, ResilverList, StatusDocument,
};
use axum::extract::State;
use documents::finding::Diagnosis;
use documents::pool::Pool;
use documents::status::Summary;
use operations::listings::{check_access, fetch_listings};
use operations::lookup::named;
use operations::{Failure, Session};
use serde::Deserialize;
use std::collections::BTreeSet;
use utoipa::IntoParams;
use utoipa_axum::routes;

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(get_status))
        .routes(routes!(list_findings))
        .routes(routes!(list_pools))
        .routes(routes!(list_hosts))
        .routes(routes!(list_moves))
        .routes(routes!(list_resilvers))
        .routes(routes!(list_events))
}

async fn summary(session: &Session) -> Result<Summary, Failure> {
    let (members, listings) =
        tokio::join!(session.client.member_statuses(), fetch_listings(session));
    check_access(&members)?;
    Ok(Summary::new(
        members,
        listings?,
        session.client.data_path_policy().await?,
    ))
}

/// Summarize the cluster and its health.
#[utoipa::path(get, path = "/v1/status", tag = "cluster", responses((status = OK, body = StatusDocument)))]
async fn get_status(State(cluster): State<Handle>) -> Answer<StatusDocument> {
    cluster
        .run(async |it| Ok(StatusDocument::of((&summary(it).await?).into())))
        .await
}

/// List the warnings and problems of the status, with their remedies.
#[utoipa::path(get, path = "/v1/findings", tag = "cluster", responses((status = OK, body = DiagnosisDocument)))]
async fn list_findings(State(cluster): State<Handle>) -> Answer<DiagnosisDocument> {
    let findings = cluster
        .run(async |it| Ok(summary(it).await?.findings))
        .await?;
    Ok(DiagnosisDocument::of(Diagnosis::of(&Vec::from_iter(
        findings.into_iter().map(|it| ("cluster", it)),
    ))))
}

/// List the pools, with their capacity.
#[utoipa::path(get, path = "/v1/pools", tag = "cluster", responses((status = OK, body = PoolList)))]
async fn list_pools(State(cluster): State<Handle>) -> Answer<PoolList> {
    let list = cluster.run(async |it| {
        let volumes = it.client.volumes(named("")).await?.list;
        Ok(it
            .client
            .pools()
            .await?
            .iter()
            .map(|pool| Pool::of(pool, &volumes))
            .collect())
    });
    list.await
}

/// List the hosts, the machines that use volumes.
#[utoipa::path(get, path = "/v1/hosts", tag = "cluster", responses((status = OK, body = HostList)))]
async fn list_hosts(State(cluster): State<Handle>) -> Answer<HostList> {
    cluster
        .run(async |it| Ok(it.client.hosts(named("")).await?.list.iter().collect()))
        .await
}

/// List the replicas that move to other stores, with their progress.
#[utoipa::path(get, path = "/v1/moves", tag = "cluster", responses((status = OK, body = MoveList)))]
async fn list_moves(State(cluster): State<Handle>) -> Answer<MoveList> {
    cluster
        .run(async |it| {
            Ok(it
                .client
                .moves(BTreeSet::new(), false)
                .await?
                .iter()
                .collect())
        })
        .await
}

/// List the running resilvers, with their progress.
#[utoipa::path(get, path = "/v1/resilvers", tag = "cluster", responses((status = OK, body = ResilverList)))]
async fn list_resilvers(State(cluster): State<Handle>) -> Answer<ResilverList> {
    cluster
        .run(async |it| {
            Ok(it
                .client
                .resilvers(named(""))
                .await?
                .running
                .iter()
                .collect())
        })
        .await
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct EventFilter {
    /// List only the events after the one with this index.
    after: Option<u64>,
    /// List only the events of the volume with this name or UUID.
    volume: Option<String>,
}

/// List the recent events, the oldest first.
#[utoipa::path(
    get, path = "/v1/events", tag = "cluster", params(EventFilter),
    responses((status = OK, body = EventList))
)]
async fn list_events(
    State(cluster): State<Handle>,
    Query(filter): Query<EventFilter>,
) -> Answer<EventList> {
    let list = cluster.run(async move |it| {
        let mut events = it.client.events(filter.after.unwrap_or(0), false).await?;
        if let Some(volume) = &filter.volume {
            let subject = it.volume_of_events(volume).await?;
            events.retain(|event| event.subject == subject);
        }
        Ok(events.iter().collect())
    });
    list.await
}
