//! Completes the OpenAPI description that the routes generate with what they have in common.

use crate::error::STATUSES;
use crate::responses::ErrorDocument;
use crate::routes;
use utoipa::OpenApi;
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityScheme};
use utoipa::openapi::{Content, Ref, RefOr, ResponseBuilder};

#[derive(OpenApi)]
#[openapi(
    info(
        title = "ublkstor",
        description = "Manages the volumes and servers of a ublkstor cluster. A change returns at once, and the object \
            shows its progress. Every request can be repeated. Later releases add routes, keys and values."
    ),
    components(schemas(ErrorDocument)),
    security(("token" = []))
)]
struct Common;

/// Returns the OpenAPI description.
pub fn description() -> serde_json::Value {
    let mut api = Common::openapi();
    api.merge(routes::all().into_openapi());
    let scheme = SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer));
    api.components
        .get_or_insert_default()
        .add_security_scheme("token", scheme);
    let paths = api.paths.paths.values_mut();
    let operations = paths.flat_map(|it| {
        [
            &mut it.get,
            &mut it.put,
            &mut it.post,
            &mut it.patch,
            &mut it.delete,
        ]
    });
    for operation in operations.flatten() {
        if let Some(RefOr::T(success)) = operation.responses.responses.get_mut("200") {
            success.description = "The request has succeeded.".into();
        }
        for (status, meaning) in STATUSES {
            let body = Content::new(Some(Ref::from_schema_name("ErrorDocument")));
            let response = ResponseBuilder::new()
                .description(meaning)
                .content("application/json", body);
            operation
                .responses
                .responses
                .insert(status.as_str().into(), response.into());
        }
    }
    serde_json::json!(api)
}

#[cfg(test)]
mod test;
