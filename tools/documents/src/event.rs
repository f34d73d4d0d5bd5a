//! Converts an entry of the cluster's event log to the JSON that `ubsctl -o json` prints.

use control_state::{EventRecord, Subject};
use serde_json::{Value, json};

/// Formats an event as an item of `ubsctl events`.
pub fn to_json(e: &EventRecord) -> Value {
    let subject = match e.subject {
        Subject::Cluster => json!({ "kind": "cluster" }),
        Subject::Server(id) => json!({ "kind": "server", "id": id.0 }),
        Subject::Store(id) => json!({ "kind": "store", "id": id.0 }),
        Subject::Host(id) => json!({ "kind": "host", "id": id.0 }),
        Subject::Volume(id) => json!({ "kind": "volume", "id": id.to_string() }),
    };
    json!({
        "index": e.index,
        "atUnixMs": e.at_unix_ms,
        "subject": subject,
        "event": e.kind,
        "text": e.text,
    })
}
