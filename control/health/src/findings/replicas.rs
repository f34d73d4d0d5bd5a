//! Reports unavailable and degraded volumes for `ubsctl doctor`, and replica moves that are stuck because no store can
//! take the replica.

use super::finding::{Finding, Level};
use crate::assessment::{Health, assess};
use crate::text::some_names;
use control_api::{MoveStage, MoveView, VolumeView};

/// Returns one finding for all unavailable volumes and one for all degraded ones, because an offline server may affect
/// thousands.
pub(super) fn unhealthy<'a>(volumes: impl Iterator<Item = &'a VolumeView>) -> Vec<Finding> {
    let live = volumes.filter(|v| !v.is_deleted());
    let assessed: Vec<_> = live
        .filter_map(|v| Some((v, assess(v)?.health())))
        .collect();
    let finding = |(health, level): (Health, Level)| {
        let such = assessed.iter().filter(|(_, found)| *found == health);
        let such: Vec<&VolumeView> = such.map(|(v, _)| *v).collect();
        let text = format!(
            "{} volumes: {} ({})",
            health.name(),
            such.len(),
            some_names(&such)
        );
        let remedy = "`ubsctl volume explain VOLUME` shows the cause and the remedy";
        (!such.is_empty()).then(|| Finding::new(level, "volume", text, remedy))
    };
    let levels = [
        (Health::Unavailable, Level::Problem),
        (Health::Degraded, Level::Warning),
    ];
    levels.into_iter().filter_map(finding).collect()
}

/// Reports the moves that are stuck because no store can take the replica.
pub(super) fn stuck_moves(moves: &[MoveView]) -> Option<Finding> {
    let mut stuck = moves.iter().filter(|m| m.stage == MoveStage::Stuck);
    let first = stuck.next()?;
    let text = format!(
        "replicas that need to move but cannot: {}",
        1 + stuck.count()
    );
    let remedy = format!(
        "`ubsctl moves` lists them; the reason for the first one: {}",
        first.note
    );
    Some(Finding::new(Level::Warning, "move", text, remedy))
}
