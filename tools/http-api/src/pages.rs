//! Serves the paths outside the described API: the dashboard, and the description itself.

use crate::cluster::Handle;
use crate::description::description;
use crate::error::Refusal;
use crate::responses::json;
use crate::unread_input;
use axum::Router;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::{Method, StatusCode, Uri};
use axum::middleware::map_request_with_state;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use dashboard::Mode;
use operations::Failure;
use operations::backups::bucket_names;
use std::sync::Arc;

const DESCRIPTION: &str = "/v1/openapi.json";

/// Returns whether a path is the same for every cluster, and therefore needs no token.
pub(crate) fn is_public(path: &str) -> bool {
    path == DESCRIPTION || dashboard::file(path, Mode::WithActions).is_some()
}

pub(crate) fn add_to(api: Router<Handle>, cluster: Handle) -> Router {
    let described = Arc::new(description());
    let description = axum::body::Bytes::from(described.to_string());
    api.route_layer(map_request_with_state(described, unread_input::refuse))
        .route(
            DESCRIPTION,
            get(async || ([(CONTENT_TYPE, "application/json")], description)),
        )
        .route("/buckets.json", get(buckets))
        .method_not_allowed_fallback(wrong_method)
        .fallback(page)
        .with_state(cluster)
}

async fn wrong_method(method: Method, uri: Uri) -> Refusal {
    let message = format!("{} has no method {method}; see {DESCRIPTION}", uri.path());
    Refusal::new(StatusCode::METHOD_NOT_ALLOWED, Failure::Usage(message))
}

/// Lists the buckets that the dashboard offers.
async fn buckets(State(cluster): State<Handle>) -> Result<Response, Refusal> {
    Ok(json(
        &cluster
            .run(async |it| bucket_names(it, &it.buckets()).await)
            .await?,
    ))
}

async fn page(
    State(cluster): State<Handle>,
    method: Method,
    uri: Uri,
) -> Result<Response, Refusal> {
    let path = uri.path().to_owned();
    let unknown = Failure::NotFound(format!(
        "there is no route {method} {path}; see {DESCRIPTION}"
    ));
    if method != Method::GET && method != Method::HEAD {
        return Err(unknown.into());
    }
    if let Some(file) = dashboard::file(&path, Mode::WithActions) {
        return Ok(([(CONTENT_TYPE, file.media_type)], file.text).into_response());
    }
    let found = cluster.run(async move |it| {
        dashboard::document(&path, &it.client, &it.surveys)
            .await
            .ok_or(unknown)
    });
    Ok(match found.await? {
        Ok(document) => json(&document),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, json(&error)).into_response(),
    })
}
