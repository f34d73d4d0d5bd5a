//! Parses the path, the query and the body of a request. Unlike the extractors of axum, these fail with a document.

use crate::error::Refusal;
use axum::body::Bytes;
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::request::Parts;
use operations::Failure;
use serde::de::DeserializeOwned;

fn invalid(part: &str, reason: impl std::fmt::Display) -> Refusal {
    Failure::usage(format!(
        "the {part} is invalid: {reason}; see /v1/openapi.json"
    ))
    .into()
}

pub(crate) struct Path<T>(pub(crate) T);

impl<T: DeserializeOwned + Send, S: Send + Sync> FromRequestParts<S> for Path<T> {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Refusal> {
        let parsed = axum::extract::Path::from_request_parts(parts, state).await;
        parsed
            .map(|path| Self(path.0))
            .map_err(|error| invalid("path", error))
    }
}

pub(crate) struct Query<T>(pub(crate) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for Query<T> {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Refusal> {
        let parsed = axum::extract::Query::try_from_uri(&parts.uri);
        parsed
            .map(|query| Self(query.0))
            .map_err(|error| invalid("query", error))
    }
}

/// A JSON object, whatever the content type says. An empty body counts as `{}`.
pub(crate) struct Body<T>(pub(crate) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Body<T> {
    type Rejection = Refusal;

    async fn from_request(request: Request, state: &S) -> Result<Self, Refusal> {
        let bytes = Bytes::from_request(request, state)
            .await
            .map_err(|error| invalid("body", error))?;
        let text = match bytes
            .strip_prefix("\u{feff}".as_bytes())
            .unwrap_or(&bytes)
            .trim_ascii()
        {
            [] => b"{}",
            // serde would fill the fields from an array.
            text @ [b'{', ..] => text,
            _ => return Err(invalid("body", "it is not a JSON object")),
        };
        let mut parser = serde_json::Deserializer::from_slice(text);
        let value = serde_path_to_error::deserialize(&mut parser)
            .map_err(|error| invalid("body", error))?;
        parser.end().map_err(|error| invalid("body", error))?;
        Ok(Self(value))
    }
}
