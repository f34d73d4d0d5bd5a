//! Replicas that count and do not answer, and those that cannot be made anew.

use super::finding::{Finding, Level};
use crate::explain::{least_in_reach, least_in_sync, some_names};
use control_api::{MoveStage, MoveView, VolumeView};

/// Volumes whose replicas count as in sync, as nobody has written since, and mostly do not answer.
pub(super) fn out_of_reach(volumes: &[VolumeView]) -> Option<Finding> {
    let there = volumes.iter().filter(|v| !v.is_deleted());
    let concerned = there.filter(|v| least_in_reach(v) < least_in_sync(v, &[]).min(2));
    let (none, one): (Vec<_>, Vec<_>) = concerned.partition(|v| least_in_reach(v) == 0);
    let (level, what, volumes) = match none.is_empty() {
        true => (
            Level::Warning,
            "of which one replica answers, and that have more",
            one,
        ),
        false => (
            Level::Problem,
            "with data of which no replica answers",
            none,
        ),
    };
    let remedy =
        "bring back the servers and stores that are away; `ubsctl volume explain V` names them";
    let text = format!(
        "volumes {what}: {} ({})",
        volumes.len(),
        some_names(&volumes)
    );
    (!volumes.is_empty()).then(|| Finding::new(level, "volume", text, remedy))
}

/// What is to leave a store, or lacks a replica, and has no place.
pub(super) fn without_place(moves: &[MoveView]) -> Option<Finding> {
    let mut stuck = moves.iter().filter(|m| m.stage == MoveStage::Stuck);
    let first = stuck.next()?;
    let text = format!(
        "parts of volumes that are to move and cannot: {}",
        1 + stuck.count()
    );
    let remedy = format!("`ubsctl moves` lists them; the first: {}", first.note);
    Some(Finding::new(Level::Warning, "move", text, remedy))
}
