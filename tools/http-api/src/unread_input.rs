//! Refuses a query or a body that its route does not read. A misplaced `keepSeconds` would make a deletion permanent.

use crate::error::Refusal;
use axum::body::HttpBody as _;
use axum::extract::{MatchedPath, Request, State};
use operations::Failure;
use serde_json::Value;
use std::sync::Arc;

/// The state is the OpenAPI description.
pub(crate) async fn refuse(
    State(api): State<Arc<Value>>,
    path: MatchedPath,
    request: Request,
) -> Result<Request, Refusal> {
    let (method, path) = (request.method(), path.as_str());
    let Some(operation) = api["paths"][path].get(method.as_str().to_lowercase()) else {
        return Ok(request); // the router answers HEAD and wrong methods
    };
    let mut parameters = operation["parameters"].as_array().into_iter().flatten();
    let has_query = request.uri().query().is_some_and(|query| !query.is_empty());
    let unread = if has_query && !parameters.any(|parameter| parameter["in"] == "query") {
        "query"
    } else if !request.body().is_end_stream() && operation.get("requestBody").is_none() {
        "body"
    } else {
        return Ok(request);
    };
    Err(Failure::usage(format!(
        "{method} {path} takes no {unread}; GET and DELETE take their options in the query, and the others in the body"
    ))
    .into())
}
