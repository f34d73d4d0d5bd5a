//! Views: read-only volumes that show a complete snapshot of another volume. A view has no slices of its own, and its
//! host reads those of the other volume. It is therefore ready at once, uses no space, and never needs a resilver.

use super::super::command::{Change, Reply};
use super::super::indexes::VolumeKey;
use super::super::limits;
use super::super::model::{Origin, Phase, State, Volume};
use super::super::refusal::{Refusal, RefusalCode};
use super::checks::check_new_name;
use super::unfinished::check_finished;
use super::{Step, check_limit};
use shardmap::generations::SnapshotState;
use shardmap::units::{Generation, VolumeId};

impl Step<'_> {
    pub(super) fn create_view(
        &mut self,
        id: VolumeId,
        name: String,
        origin: Origin,
    ) -> Result<Reply, Refusal> {
        check_new_name(self.state, id, &name)?;
        check_limit("volume", self.state.volumes.len(), limits::VOLUMES_MAX)?;
        let of = complete_snapshot(self.state, origin)?;
        let mut map = of.map.clone();
        map.size_blocks = of.snapshot_blocks(origin.generation);
        let view = Volume {
            min_in_sync: of.min_in_sync,
            pool: of.pool.clone(),
            changing_pool: of.changing_pool,
            phase: Phase::Ready,
            origin: Some(origin),
            sector_size: of.snapshots[&origin.generation].sector_size,
            ..Volume::new(name, map, of.set)
        };
        self.state.volumes.insert(id, view);
        self.emit(Change::ViewCreated(id));
        Ok(Reply::Volume(id))
    }
}

/// Returns the volume of a snapshot, or a refusal unless the snapshot exists and is complete.
pub(super) fn complete_snapshot(state: &State, origin: Origin) -> Result<&Volume, Refusal> {
    let of = state.volumes.get(&origin.volume);
    let of = of.ok_or_else(|| Refusal::not_found("volume", origin.volume))?;
    let snapshot = of.snapshots.get(&origin.generation).ok_or_else(|| {
        Refusal::new(
            RefusalCode::NotFound,
            format!(
                "{} of volume {} is not a snapshot",
                origin.generation, of.name
            ),
            format!("see `ubsctl snapshot ls {}`", of.name),
        )
    })?;
    let is_there = matches!(of.phase, Phase::Ready | Phase::RollingBack);
    if !is_there || snapshot.state != SnapshotState::Complete {
        return Err(Refusal::new(
            RefusalCode::NotReady,
            format!("snapshot {}@{} is not complete", of.name, snapshot.name),
            format!("wait until it is (`ubsctl snapshot ls {}`)", of.name),
        ));
    }
    check_finished(of, origin.generation)?;
    Ok(of)
}

/// Refuses to delete a snapshot that has a view. If `generation` is `None`, checks all snapshots of the volume.
pub(super) fn check_no_views(
    state: &State,
    volume: VolumeId,
    generation: Option<Generation>,
) -> Result<(), Refusal> {
    let shows = |o: Origin| o.volume == volume && generation.is_none_or(|g| g == o.generation);
    let mut views = state.volumes.by_key(VolumeKey::Origin(volume));
    let Some((_, view)) = views.find(|(_, v)| v.origin.is_some_and(shows)) else {
        return Ok(());
    };
    let (of, name) = (state.volume_name(volume), &view.name);
    let what = match generation.and_then(|g| state.volumes[&volume].snapshots.get(&g)) {
        Some(snapshot) => format!("snapshot {of}@{}", snapshot.name),
        None => format!("a snapshot of volume {of}"),
    };
    Err(Refusal::new(
        RefusalCode::StillUsed,
        format!("view {name} shows {what}"),
        format!("delete the view first: `ubsctl volume delete {name}`"),
    ))
}

#[cfg(test)]
mod test;
