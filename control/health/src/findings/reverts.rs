//! Reports the volumes that continue with the old data of a reverted store.

use super::finding::{Finding, Level};
use crate::held_slices::{in_state, problem};
use crate::text::some_names;
use control_api::VolumeView;
use control_state::HoldState;

/// Returns one finding for all volumes, because one revert may affect many.
pub(super) fn finding(volumes: &[VolumeView]) -> Option<Finding> {
    let live = volumes.iter().filter(|v| !v.is_deleted());
    let mut affected =
        live.filter_map(|v| Some((v, problem(v, in_state(v, HoldState::Kept).next()?)?)));
    let (first, problem) = affected.next()?;
    let others: Vec<&VolumeView> = affected.map(|(v, _)| v).collect();
    let mut found = format!("volume {}: {}", first.name, problem.description);
    if !others.is_empty() {
        found += &format!("; also affected: {}", some_names(&others));
    }
    Some(Finding::new(
        Level::Warning,
        "reverts",
        found,
        problem.remedy,
    ))
}
