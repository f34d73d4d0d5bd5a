//! Postpones the deletion of a snapshot that a resilver is copying, until the target store has it (rule N10).
//!
//! Otherwise the resilver would have to compare everything that it has copied with the next snapshot. With hourly
//! backups, the resilver of a large volume would never finish. No decision here affects the safety of data.
//!
//! The numbered rules are in `docs/internals/replication-snapshots.md`.

use crate::LeaderView;
use control_state::{Command, Volume, VolumeChange};
use shardmap::level::Level;
use shardmap::units::{Generation, StoreId, VolumeId};
use std::collections::BTreeSet;

/// The maximum number of snapshots that one round drops.
const DROPPED_PER_ROUND: usize = 64;

impl LeaderView<'_> {
    /// Drops the deleted snapshots that no resilver needs any more.
    pub(crate) fn drop_retained_snapshots(&self) -> Vec<Command> {
        let drops = self
            .unneeded()
            .into_iter()
            .map(|(volume, generation)| Command::ChangeVolume {
                volume,
                change: VolumeChange::DropRetained(generation),
            });
        drops.collect()
    }

    /// Returns the command that the leader proposes in place of a snapshot's deletion, if any.
    ///
    /// A daemon deletes a retained snapshot again when it finds that a store has dropped it, which can happen after a
    /// restore of metad. No resilver to that store can start until the retention ends, so it ends at once.
    pub(crate) fn instead_of_deletion(
        &self,
        id: VolumeId,
        snapshot: Generation,
    ) -> Option<Command> {
        if !self
            .state
            .volumes
            .get(&id)?
            .retained
            .contains_key(&snapshot)
        {
            return self.deferred_deletion(id, snapshot);
        }
        let has_clones = self.state.clones_of(id, Some(snapshot)).next().is_some();
        (!has_clones && self.state.level() >= Level(12)).then_some(Command::ChangeVolume {
            volume: id,
            change: VolumeChange::DropRetained(snapshot),
        })
    }

    /// Returns the command that replaces a snapshot's deletion if a resilver needs the snapshot.
    fn deferred_deletion(&self, id: VolumeId, snapshot: Generation) -> Option<Command> {
        let volume = self.state.volumes.get(&id)?;
        let copying = self.health.resilver_generation(self.now, id)?;
        let is_retained = self.state.level() >= Level(12)
            && needs(volume, copying, snapshot)
            && may_retain(volume, &self.full_stores());
        is_retained.then_some(Command::ChangeVolume {
            volume: id,
            change: VolumeChange::DeleteAndRetain(snapshot),
        })
    }

    fn unneeded(&self) -> Vec<(VolumeId, Generation)> {
        let full = self.full_stores();
        let volumes = self.state.volumes.iter().filter(|(_, v)| v.verified);
        let retained =
            volumes.flat_map(|(id, v)| v.retained.keys().map(move |retained| (*id, v, *retained)));
        let unneeded = retained.filter(|(id, volume, retained)| {
            let is_needed = match self.health.resilver_generation(self.now, *id) {
                Some(copying) => needs(volume, copying, *retained),
                None => self.health.may_have_unreported_resilvers(self.now),
            };
            let mut clones = self.state.clones_of(*id, Some(*retained));
            !(is_needed && may_retain(volume, &full)) && clones.next().is_none()
        });
        let unneeded = unneeded.map(|(id, _, retained)| (id, retained));
        unneeded.take(DROPPED_PER_ROUND).collect()
    }
}

/// Returns whether a resilver needs a snapshot. It reads one generation, and compares it with the preceding snapshot.
fn needs(volume: &Volume, copying: Generation, snapshot: Generation) -> bool {
    let before = volume.generations().complete().rfind(|s| *s < copying);
    snapshot == copying || Some(snapshot) == before
}

/// Returns whether a volume may retain snapshots for a resilver. Nothing is retained on a full store, because the
/// operator deletes snapshots there to free space.
fn may_retain(volume: &Volume, full: &BTreeSet<StoreId>) -> bool {
    let is_full = |(_, store): (u16, StoreId)| full.contains(&store.real_id());
    volume.out_of_sync().next().is_some() && !volume.map.slots().any(is_full)
}

#[cfg(test)]
mod test;
