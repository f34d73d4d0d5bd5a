//! The state and the document of a move, which copies part of a volume to another store.

use crate::{unless_empty, word};
use control_api::{MoveStage, MoveView};
use serde::Serialize;
use utoipa::ToSchema;

/// Returns `running`, `next`, `waits` or `stuck`.
pub fn state(m: &MoveView) -> String {
    word(m.stage)
}

/// Estimates the remaining seconds from the rate so far. Returns `None` if the move is not running or has no rate yet.
pub fn eta_s(m: &MoveView) -> Option<u64> {
    let left = m.total_bytes.saturating_sub(m.copied_bytes);
    let running = m.stage == MoveStage::Running && m.total_bytes > 0;
    left.checked_div(m.bytes_per_s).filter(|_| running)
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Move {
    volume: String,
    volume_id: String,
    /// The store that the replica leaves; null for a new replica.
    from: Option<u32>,
    from_name: Option<String>,
    /// Null while no destination is chosen.
    to: Option<u32>,
    to_name: Option<String>,
    /// `running`, `next`, `waits` or `stuck`.
    state: String,
    size_bytes: u64,
    copied_bytes: u64,
    total_bytes: u64,
    bytes_per_second: u64,
    eta_seconds: Option<u64>,
    /// Why the move waits or is stuck.
    note: String,
}

impl From<&MoveView> for Move {
    fn from(m: &MoveView) -> Self {
        Self {
            volume: m.volume_name.clone(),
            volume_id: m.volume.to_string(),
            from: Some(m.from.0).filter(|store| *store > 0),
            from_name: unless_empty(&m.from_name),
            to: m.to.map(|store| store.0),
            to_name: m.to.map(|_| m.to_name.clone()),
            state: state(m),
            size_bytes: m.bytes,
            copied_bytes: m.copied_bytes,
            total_bytes: m.total_bytes,
            bytes_per_second: m.bytes_per_s,
            eta_seconds: eta_s(m),
            note: m.note.clone(),
        }
    }
}
