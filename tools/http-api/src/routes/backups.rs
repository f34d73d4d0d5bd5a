//! The route that lists the backups in a bucket.

use super::handler::{Answer, Routes};
use crate::cluster::{Cluster, Handle};
use crate::extract::Query;
use crate::responses::BackupList;
use axum::extract::State;
use backup::jobs::Repository;
use backup::jobs::find::volumes_with_uuid;
use operations::Failure;
use operations::backups::{self, Listed, bucket_names, only_bucket};
use operations::lookup::optional;
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::routes;
use uuid::Uuid;

pub(super) fn routes() -> Routes {
    Routes::new().routes(routes!(list_backups))
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct BackupFilter {
    /// The default is the only bucket.
    bucket: Option<String>,
    /// List only the backups of the volumes with this UUID or name. A name is slower to find.
    volume: Option<String>,
}

async fn open(cluster: &Cluster, wanted: Option<String>) -> Result<Repository, Failure> {
    let sources = cluster.buckets();
    let known = bucket_names(cluster, &sources).await?;
    let name = wanted.map_or_else(|| only_bucket(&known, "`bucket`"), Ok)?;
    // The name becomes part of a path.
    if !known.contains(&name) {
        return Err(Failure::not_found("bucket", &name));
    }
    if !sources.has_file(&name) && cluster.has_identity {
        sources.share(
            &cluster
                .client
                .bucket_secrets(vec![name.clone()], 0)
                .await?
                .texts(),
        );
    }
    let warn = |text: &str| cluster.observer.notice(text);
    Ok(Repository::open(
        cluster.connect,
        &sources,
        &name,
        cluster.timeout,
        warn,
    )?)
}

async fn list(repository: &Repository, volume: Option<&str>) -> Result<Vec<Listed>, Failure> {
    match volume.and_then(|text| Uuid::try_parse(text).ok()) {
        Some(uuid) => {
            backups::list_of(repository, &volumes_with_uuid(repository, uuid).await?).await
        }
        None => backups::list(repository, volume).await,
    }
}

/// List the backups in a bucket.
#[utoipa::path(
    get, path = "/v1/backups", tag = "backups", params(BackupFilter),
    responses((status = OK, body = BackupList))
)]
async fn list_backups(
    State(cluster): State<Handle>,
    Query(filter): Query<BackupFilter>,
) -> Answer<BackupList> {
    let list = cluster.run(async move |it| {
        let repository = open(it, filter.bucket).await?;
        let listed = list(&repository, filter.volume.as_deref()).await;
        let listed = listed.map_err(|failure| {
            // A listing conflicts with nothing, so this is a fault of the bucket.
            if let Failure::Error(text) = failure {
                Failure::Unreachable(text)
            } else {
                failure
            }
        });
        Ok(optional(listed)?
            .iter()
            .flatten()
            .map(Listed::document)
            .collect())
    });
    list.await
}
