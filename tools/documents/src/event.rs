//! The document of an entry in the cluster's event log.

use control_state::{EventRecord, Subject};
use serde::Serialize;
use utoipa::ToSchema;

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Event {
    /// Increases from one event to the next.
    index: u64,
    at_unix_ms: u64,
    subject: EventSubject,
    /// The kind of event, such as `VolumeCreated`.
    event: String,
    text: String,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct EventSubject {
    /// `cluster`, `server`, `store`, `host` or `volume`.
    kind: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(inline, nullable = false)]
    id: Option<SubjectId>,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(untagged)]
enum SubjectId {
    Number(u32),
    Uuid(String),
}

impl From<&EventRecord> for Event {
    fn from(e: &EventRecord) -> Self {
        let (kind, id) = match e.subject {
            Subject::Cluster => ("cluster", None),
            Subject::Server(id) => ("server", Some(SubjectId::Number(id.0))),
            Subject::Store(id) => ("store", Some(SubjectId::Number(id.0))),
            Subject::Host(id) => ("host", Some(SubjectId::Number(id.0))),
            Subject::Volume(id) => ("volume", Some(SubjectId::Uuid(id.to_string()))),
        };
        Self {
            index: e.index,
            at_unix_ms: e.at_unix_ms,
            subject: EventSubject { kind, id },
            event: e.kind.clone(),
            text: e.text.clone(),
        }
    }
}
