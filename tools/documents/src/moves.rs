//! Converts metad's record of a move, which copies part of a volume to another store, to a one-word state and to the
//! JSON that `ubsctl -o json` prints.

use control_api::{MoveStage, MoveView};
use serde_json::{Value, json};

/// Returns `running`, `next`, `waits` or `stuck`.
pub fn state(m: &MoveView) -> String {
    format!("{:?}", m.stage).to_lowercase()
}

/// Estimates the remaining seconds from the rate so far. Returns `None` if the move is not running or has no rate yet.
pub fn eta_s(m: &MoveView) -> Option<u64> {
    let left = m.total_bytes.saturating_sub(m.copied_bytes);
    let running = m.stage == MoveStage::Running && m.total_bytes > 0;
    left.checked_div(m.bytes_per_s).filter(|_| running)
}

/// Formats a move as an item of `ubsctl moves`.
pub fn to_json(m: &MoveView) -> Value {
    json!({
        "volume": m.volume_name,
        "volumeId": m.volume.to_string(),
        "from": Some(m.from.0).filter(|store| *store > 0),
        "fromName": Some(&m.from_name).filter(|name| !name.is_empty()),
        "to": m.to.map(|store| store.0),
        "toName": m.to.map(|_| &m.to_name),
        "state": state(m),
        "sizeBytes": m.bytes,
        "copiedBytes": m.copied_bytes,
        "totalBytes": m.total_bytes,
        "bytesPerSecond": m.bytes_per_s,
        "etaSeconds": eta_s(m),
        "note": m.note,
    })
}
