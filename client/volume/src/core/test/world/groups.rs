//! Simulates group snapshots, which are crash-consistent across several volumes. The fake metad stands in for the other
//! volumes of the group, which pause their writes early, late or never.

use super::{MS, SimEvent, World};
use shardmap::generations::SnapshotStep;
use shardmap::units::Generation;

/// This volume's part of a group snapshot.
#[derive(Clone, Copy, Debug)]
pub(super) struct Group {
    pub(super) snapshot: Generation,
    /// The only epoch that may complete the snapshot for the group.
    holder: Option<u64>,
    pub(super) cut: Option<u64>,
}

impl World {
    /// Makes the snapshot part of a group, at random.
    pub(super) fn maybe_join_group(&mut self, snapshot: Generation) {
        if !self.rng.one_in(2) {
            return;
        }
        self.metad.generations.hold = true;
        self.snapshots.group = Some(Group {
            snapshot,
            holder: self.client.as_ref().map(|c| c.epoch.0),
            cut: None,
        });
    }

    /// Handles a new epoch, which aborts the group if an earlier epoch held the volume.
    pub(super) fn on_new_holder(&mut self) {
        let epoch = self.metad.epoch;
        match &mut self.snapshots.group {
            Some(group) if group.holder.is_none() => group.holder = Some(epoch),
            Some(_) => self.abandon_group(),
            None => {}
        }
    }

    /// Handles the client's report that it holds its writes.
    pub(super) fn snapshot_held(&mut self, epoch: u64, snapshot: Generation) {
        let group = self.snapshots.group.filter(|g| g.snapshot == snapshot);
        if epoch != self.metad.epoch || group.is_none_or(|g| g.cut.is_some()) {
            return;
        }
        let most = if self.rng.one_in(4) { 400 } else { 40 };
        let others = self.rng.below(most);
        self.after(others * MS, SimEvent::OthersHold(snapshot));
    }

    /// Ends the wait for the other volumes: either all of them hold their writes, or one fails and the group is
    /// aborted.
    pub(super) fn others_hold(&mut self, snapshot: Generation) {
        let now = self.oracle.stamp();
        let group = self.snapshots.group.as_mut();
        let Some(group) = group.filter(|g| g.snapshot == snapshot && g.cut.is_none()) else {
            return;
        };
        group.cut = Some(now);
        if self.rng.one_in(6) {
            return self.abandon_group();
        }
        note!(self, "metad: {snapshot} is cut");
        self.metad.generations.hold = false;
        self.send_generations();
    }

    fn abandon_group(&mut self) {
        if let Some(group) = self.snapshots.group.take() {
            note!(self, "metad: {} is abandoned", group.snapshot);
            self.coverage.abandoned_snapshots += 1;
            self.metad.generations.hold = false;
            self.snapshots.abandoned = Some(group.snapshot);
            self.send_generations();
        }
    }

    /// Handles a completed snapshot. Returns whether it is kept, and the time of the cut if it is part of a group.
    pub(super) fn end_group(
        &mut self,
        epoch: u64,
        snapshot: Generation,
        step: SnapshotStep,
    ) -> (bool, Option<u64>) {
        let held = step == SnapshotStep::Complete { held: true };
        let group = self.snapshots.group.filter(|g| g.snapshot == snapshot);
        if let Some(group) = group {
            if held && group.holder == Some(epoch) && group.cut.is_some() {
                self.snapshots.group = None;
                self.coverage.cut_snapshots += 1;
                return (true, group.cut);
            }
            self.abandon_group();
        }
        let abandoned = self.snapshots.abandoned == Some(snapshot);
        if abandoned {
            self.snapshots.abandoned = None;
        }
        (!abandoned, None)
    }
}
