//! Postpones the deletion of a snapshot that a resilver is copying, until the target store has it (rule N10).
//!
//! Otherwise the resilver would have to compare everything that it has copied with the next snapshot. With hourly
//! backups, the resilver of a large volume would never finish. The same applies to the snapshots that an S3 replica
//! starts from (rule V13). No decision here affects the safety of data.
//!
//! The numbered rules are in `docs/internals/replication-snapshots.md`.

use crate::LeaderView;
use control_state::{Command, Volume, VolumeChange};
use shardmap::level::Level;
use shardmap::units::{Generation, ReplicaId, StoreId, VolumeId};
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
        let copying = self.health.resilver_position(self.now, id);
        let is_copied = copying.is_some_and(|copying| needs(volume, copying, snapshot));
        let is_retained = self.state.level() >= Level(12)
            && (is_copied && is_stale(volume) || self.is_used_by_s3_replica(volume, snapshot))
            && has_space(volume, &self.full_stores());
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
            let is_needed = match self.health.resilver_position(self.now, *id) {
                Some(copying) => needs(volume, copying, *retained),
                None => self.health.may_have_unreported_resilvers(self.now),
            };
            let mut clones = self.state.clones_of(*id, Some(*retained));
            let is_needed =
                is_needed && is_stale(volume) || self.is_used_by_s3_replica(volume, *retained);
            !(is_needed && has_space(volume, &full)) && clones.next().is_none()
        });
        let unneeded = unneeded.map(|(id, _, retained)| (id, retained));
        unneeded.take(DROPPED_PER_ROUND).collect()
    }
}

/// Returns whether a resilver needs a snapshot. It reads one generation, and compares it with the preceding snapshot.
///
/// Nothing is retained for a resilver to an S3 slice, because the next backup replaces its work. That resilver may be
/// waiting for the backup to free space, and an unreadable snapshot makes every backup fail until it is dropped.
fn needs(
    volume: &Volume,
    (target, copying): (ReplicaId, Generation),
    snapshot: Generation,
) -> bool {
    let before = volume.generations().complete().rfind(|s| *s < copying);
    !volume.map.is_s3_store(target) && (snapshot == copying || Some(snapshot) == before)
}

/// Returns whether the volume has a full replica to resilver.
fn is_stale(volume: &Volume) -> bool {
    volume
        .out_of_sync()
        .any(|store| !volume.map.is_s3_store(store))
}

/// Returns whether a volume may retain snapshots. Nothing is retained on a full store, because the operator deletes
/// snapshots there to free space. That does not apply to a gateway, which needs the next backup instead.
fn has_space(volume: &Volume, full: &BTreeSet<StoreId>) -> bool {
    !volume
        .map
        .full_slots()
        .any(|(_, store)| full.contains(&store.real_id()))
}

#[cfg(test)]
mod test;
