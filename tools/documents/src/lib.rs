//! The JSON documents that describe the objects of a cluster. `ubsctl -o json` prints them, the HTTP API returns them,
//! and the dashboard reads them. The comments on their fields become the OpenAPI description.
//!
//! There is one module per kind of object, and most have `state`, which summarizes the object in a word. Fields may be
//! added, but are never removed or renamed.

pub mod backup;
pub mod error;
pub mod event;
pub mod finding;
pub mod host;
pub mod member;
pub mod moves;
pub mod pool;
pub mod resilver;
pub mod s3_replica;
pub mod schedule;
pub mod server;
pub mod snapshot;
pub mod status;
pub mod store;
pub mod volume;

/// The version of all documents. Within a version, fields are only added.
pub const API_VERSION: &str = "ublkstor/v1";

/// Returns a JSON object with the keys of a document added.
pub fn merged(mut object: serde_json::Value, document: impl serde::Serialize) -> serde_json::Value {
    if let (Some(into), serde_json::Value::Object(keys)) =
        (object.as_object_mut(), serde_json::json!(document))
    {
        into.extend(keys);
    }
    object
}

/// Returns the name of an enum's variant in lower case.
fn word(variant: impl std::fmt::Debug) -> String {
    format!("{variant:?}").to_lowercase()
}

fn unless_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

fn unless_zero(number: u64) -> Option<u64> {
    (number > 0).then_some(number)
}
