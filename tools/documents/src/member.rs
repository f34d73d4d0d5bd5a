//! Converts the status that a member of metad's Raft group reports about itself to the JSON that `ubsctl -o json`
//! prints.

use control_api::MemberStatus;
use control_api::client::MetadError;
use serde_json::{Value, json};

/// Formats a member as an item of `ubsctl cluster status`.
pub fn to_json(address: &str, status: &Result<MemberStatus, MetadError>) -> Value {
    let s = match status {
        Ok(s) => s,
        Err(e) => {
            return json!({ "address": address, "role": "unreachable", "note": e.last() });
        }
    };
    json!({
        "id": s.info.id,
        "address": address,
        "stage": format!("{:?}", s.info.stage),
        "cluster": s.info.cluster,
        "role": s.role,
        "term": s.term,
        "leader": s.leader,
        "appliedIndex": s.applied_index,
        "committedIndex": s.committed_index,
        "voters": s.voters,
        "members": s.members.iter().map(|m| json!({ "id": m.id, "address": m.address }))
            .collect::<Vec<_>>(),
        "version": s.version,
        "note": s.note,
    })
}
