//! The state and the documents of a snapshot, and of a rollback to it.

use control_api::SnapshotView;
use control_state::SnapshotOwner;
use serde::Serialize;
use utoipa::ToSchema;

pub const fn state(s: &SnapshotView) -> &'static str {
    if s.pending { "pending" } else { "complete" }
}

/// Formats an owner as `user`, `backup:BUCKET` or `schedule:NAME`.
pub fn owner(owner: &SnapshotOwner) -> String {
    match owner {
        SnapshotOwner::User => "user".into(),
        SnapshotOwner::Backup(bucket) => format!("backup:{bucket}"),
        SnapshotOwner::Schedule(name) => format!("schedule:{name}"),
    }
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Snapshot {
    volume: String,
    volume_id: String,
    name: String,
    /// `pending` or `complete`.
    state: &'static str,
    /// Distinguishes it from a later snapshot of the same name.
    generation: u32,
    created_unix_ms: u64,
    /// `user`, `backup:BUCKET` or `schedule:NAME`.
    owner: String,
}

impl From<&SnapshotView> for Snapshot {
    fn from(s: &SnapshotView) -> Self {
        Self {
            volume: s.volume_name.clone(),
            volume_id: s.volume.to_string(),
            name: s.name.clone(),
            state: state(s),
            generation: s.generation.0,
            created_unix_ms: s.created_unix_ms,
            owner: owner(&s.owner),
        }
    }
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
#[schema(as = StartedRollback)]
pub struct Rollback {
    volume: String,
    volume_id: String,
    rolls_back_to: String,
    /// The snapshot that saves the previous contents, as `VOLUME@NAME`.
    kept_as: String,
    /// Why the rollback may stall.
    warnings: Vec<String>,
}

impl Rollback {
    pub fn of(to: &SnapshotView, keep_as: &str, warnings: Vec<String>) -> Self {
        let volume = &to.volume_name;
        Self {
            volume: volume.clone(),
            volume_id: to.volume.to_string(),
            rolls_back_to: format!("{volume}@{}", to.name),
            kept_as: format!("{volume}@{keep_as}"),
            warnings,
        }
    }
}
