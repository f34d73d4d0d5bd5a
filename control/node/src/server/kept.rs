//! A snapshot that is deleted while a store is being given it stays until the store has it (rule N10).
//!
//! Otherwise the copy would have to compare all that it has done with the next snapshot, and with hourly backups that of a
//! large volume would never end. Nothing that is decided here concerns the safety of data.

use super::node::Node;
use super::views::Scene;
use control_state::{Command, Volume, VolumeChange};
use shardmap::level::Level;
use shardmap::units::{Generation, StoreId, VolumeId};
use std::collections::BTreeSet;
use std::rc::Rc;

/// Most snapshots that are dropped in one look.
const DROPPED_PER_LOOK: usize = 64;

/// Drops the deleted snapshots that no copy needs any more.
pub(super) async fn drop_unneeded(node: &Rc<Node>) {
    node.health.borrow_mut().forget_copies(node.now());
    for (volume, generation) in node.scene(|scene| scene.unneeded()) {
        let change = VolumeChange::DropKept(generation);
        if !node.propose(Command::ChangeVolume { volume, change }).await {
            return; // no majority: looked for again
        }
    }
}

impl Scene<'_> {
    /// What takes the place of a snapshot's deletion, if a copy needs that snapshot.
    pub(super) fn deletion_later(&self, id: VolumeId, snapshot: Generation) -> Option<Command> {
        let volume = self.state.volumes.get(&id)?;
        let given = self.health.given(self.now, id)?;
        let is_kept = self.state.level() >= Level(12)
            && needs(volume, given, snapshot)
            && may_keep(volume, &self.full());
        is_kept.then_some(Command::ChangeVolume {
            volume: id,
            change: VolumeChange::DeleteLater(snapshot),
        })
    }

    fn unneeded(&self) -> Vec<(VolumeId, Generation)> {
        let full = self.full();
        let volumes = self.state.volumes.iter().filter(|(_, v)| v.verified);
        let kept = volumes.flat_map(|(id, v)| v.kept.keys().map(move |kept| (*id, v, *kept)));
        let unneeded = kept.filter(|(id, volume, kept)| {
            let is_needed = match self.health.given(self.now, *id) {
                Some(given) => needs(volume, given, *kept),
                None => self.health.may_not_know_of_copies(self.now),
            };
            let mut clones = self.state.clones_of(*id, Some(*kept));
            !(is_needed && may_keep(volume, &full)) && clones.next().is_none()
        });
        let unneeded = unneeded.map(|(id, _, kept)| (id, kept));
        unneeded.take(DROPPED_PER_LOOK).collect()
    }
}

/// A copy reads a generation, and asks what that has beyond the snapshot before.
fn needs(volume: &Volume, given: Generation, snapshot: Generation) -> bool {
    let before = volume.generations().complete().rfind(|s| *s < given);
    snapshot == given || Some(snapshot) == before
}

/// Who deletes a snapshot on a full store wants its space.
fn may_keep(volume: &Volume, full: &BTreeSet<StoreId>) -> bool {
    let is_full = |(_, store): (u16, StoreId)| full.contains(&store.disk());
    volume.out_of_sync().next().is_some() && !volume.map.seats().any(is_full)
}

#[cfg(test)]
mod test;
