//! Snapshots in the simulation. The fake metad creates and deletes them, and their contents are checked against the
//! write history.

use super::super::oracle::{FAILED, Oracle, Written};
use super::super::store::Backups;
use super::groups::Group;
use super::{MS, SimEvent, World};
use crate::core::{Event, Position};
use shardmap::generations::{SnapshotState, SnapshotStep};
use shardmap::units::{Epoch, Generation};
use std::collections::BTreeMap;
use ubs_verify::SnapshotCandidates;

/// A snapshot that was created.
#[derive(Debug)]
struct Snapshot {
    /// The legal values of each block, in two variants: without a client crash, and with one.
    may: BTreeMap<u64, SnapshotCandidates>,
    made: u64,
    /// The time of the last client crash before the snapshot. Writes that were lost then may be missing.
    since: u64,
    client_died: bool,
    /// The contents of the snapshot, once it is complete. Blocks that are not listed are zero.
    image: Option<BTreeMap<u64, u64>>,
}

#[derive(Debug, Default)]
pub(super) struct Snapshots {
    all: BTreeMap<Generation, Snapshot>,
    client_died: u64,
    /// Set if the pending snapshot is part of a group.
    pub(super) group: Option<Group>,
    /// A pending snapshot whose group was aborted. It is deleted when it is complete.
    pub(super) abandoned: Option<Generation>,
}

impl World {
    /// Lets the user create or delete a snapshot, at random.
    pub(super) fn snapshot_step(&mut self) {
        if self.metad.down_until > self.now || !self.rng.one_in(12) {
            return;
        }
        if self.rng.one_in(3) {
            return self.delete_snapshot();
        }
        self.create_snapshot();
    }

    /// Returns the contents of the complete snapshots up to this one.
    pub(super) fn backups_up_to(&self, newest: Generation) -> Backups {
        let all = self.snapshots.all.range(..=newest);
        let image = |snapshot: &Snapshot| snapshot.image.clone().expect("it is complete");
        all.map(|(number, snapshot)| (*number, image(snapshot)))
            .collect()
    }

    pub(super) fn create_snapshot(&mut self) {
        let metad = &mut self.metad;
        if metad.generations.pending().is_some() || metad.generations.snapshots.len() > 4 {
            return;
        }
        let snapshot = metad.generations.head;
        metad.generations.begin(Generation(snapshot.0 + 1));
        self.track_pending_snapshot(false);
        self.coverage.snapshots += 1;
        self.maybe_join_group(snapshot);
        note!(
            self,
            "metad: snapshot {snapshot} {:?}",
            self.snapshots.group
        );
        self.send_generations();
    }

    /// Starts to check the pending snapshot, if it is new. The first attach after a restore of metad can begin one too.
    pub(super) fn track_pending_snapshot(&mut self, client_died: bool) {
        if let Some(snapshot) = self.metad.generations.pending() {
            self.snapshots.all.entry(snapshot).or_insert(Snapshot {
                may: self.oracle.may_show(),
                made: self.oracle.stamp(),
                since: self.snapshots.client_died,
                client_died,
                image: None,
            });
        }
    }

    fn delete_snapshot(&mut self) {
        let complete: Vec<_> = self.metad.generations.complete().collect();
        let Some(count) = (complete.len() as u64).checked_sub(1) else {
            return;
        };
        let nth = usize::try_from(self.rng.below(count + 1)).unwrap();
        let snapshot = complete[nth];
        self.delete(snapshot);
    }

    fn delete(&mut self, snapshot: Generation) {
        self.metad.generations.snapshots.remove(&snapshot);
        self.snapshots.all.remove(&snapshot);
        note!(self, "metad: {snapshot} is deleted");
        self.send_generations();
        for at in 0..self.stores.len() {
            let delay = self.rng.below(100) * MS;
            self.after(delay, SimEvent::DropDeleted(Position::new(at)));
        }
    }

    /// Sends the generations to the client after a random delay, possibly twice.
    pub(super) fn send_generations(&mut self) {
        let Some(client) = self.client.as_ref().map(|c| c.client_no) else {
            return;
        };
        for _ in 0..=self.rng.below(2) {
            let delay = self.delay();
            let generations = self.metad.generations.clone();
            self.after(
                delay,
                SimEvent::Generations {
                    client,
                    generations,
                },
            );
        }
    }

    pub(super) fn drop_deleted(&mut self, at: Position) {
        let store = &mut self.stores[at.index()];
        if store.up {
            store.drop_deleted(&self.metad.generations);
        }
    }

    /// Handles the client's report of a snapshot's progress. The client retries while metad is down.
    pub(super) fn on_snapshot_report(
        &mut self,
        client: u64,
        epoch: Epoch,
        snapshot: Generation,
        step: SnapshotStep,
    ) -> Result<(), String> {
        if self.metad.down_until > self.now {
            if self.client.as_ref().is_some_and(|c| c.client_no == client) {
                let what = SimEvent::Snapshot {
                    client,
                    epoch,
                    snapshot,
                    step,
                };
                self.after(20 * MS, what);
            }
            return Ok(());
        }
        let known = self.metad.generations.snapshots.get(&snapshot).copied();
        note!(self, "metad: {snapshot} of {epoch} {step:?}, was {known:?}");
        if step == SnapshotStep::Held {
            self.snapshot_held(epoch.0, snapshot);
            return Ok(());
        }
        if epoch.0 != self.metad.epoch || known != Some(SnapshotState::Pending) {
            return Ok(());
        }
        let (stays, cut) = self.end_group(epoch.0, snapshot, step);
        if !stays {
            self.delete(snapshot);
            return Ok(());
        }
        self.metad.generations.set_complete(snapshot);
        self.coverage.complete_snapshots += 1;
        self.send_generations();
        self.keep_image(snapshot, cut)
    }

    pub(super) fn client_died_with_snapshots(&mut self) {
        self.snapshots.client_died = self.oracle.stamp();
        for snapshot in self.snapshots.all.values_mut() {
            snapshot.client_died = true;
        }
    }

    /// Checks that a completed snapshot is legal and shows one point in time, and saves its contents for later checks.
    fn keep_image(&mut self, number: Generation, cut: Option<u64>) -> Result<(), String> {
        let image: BTreeMap<u64, u64> = self
            .oracle
            .touched()
            .into_iter()
            .filter_map(|block| {
                let replicas = self.holders(block).and(self.metad.isr);
                let whole = |at: &Position| !self.stores[at.index()].incomplete;
                let at = replicas.iter().find(whole)?;
                Some((block, self.stores[at.index()].value_in(block, number)))
            })
            .collect();
        let snapshot = self.snapshots.all.get_mut(&number).expect("was made");
        snapshot
            .check(&image, &self.oracle, cut)
            .map_err(|e| format!("{number}: {e}"))?;
        snapshot.image = Some(image);
        self.check_snapshots("when it was completed")
    }

    /// Checks that every complete snapshot is unchanged on every member, and would survive any power cut.
    pub(super) fn check_snapshots(&self, when: &str) -> Result<(), String> {
        if !self.metad.verified {
            return Ok(());
        }
        for (number, snapshot) in &self.snapshots.all {
            let Some(image) = &snapshot.image else {
                continue;
            };
            for block in self.oracle.touched() {
                let expected = image.get(&block).copied().unwrap_or(0);
                for at in self.holders(block).and(self.metad.isr).iter() {
                    let store = &self.stores[at.index()];
                    if store.incomplete {
                        continue;
                    }
                    let shown = store.survivors(block, *number);
                    if shown.iter().any(|value| *value != expected) {
                        return Err(format!(
                            "{when}: {number} shows {shown:?} in block {block} of store {at}, was \
                             {expected}"
                        ));
                    }
                }
            }
        }
        Ok(())
    }

    /// Checks at the end of a run that every store has metad's head and all of its snapshots.
    pub(super) fn check_generations_at_end(&self) -> Result<(), String> {
        for at in self.occupied().iter() {
            let store = &self.stores[at.index()];
            let mut found = store.generations.clone();
            let wanted = &self.metad.generations;
            found
                .snapshots
                .retain(|s, _| wanted.snapshots.contains_key(s));
            if found != *wanted {
                return Err(format!("store {at} has {found:?}, metad {wanted:?}"));
            }
        }
        Ok(())
    }

    pub(super) fn on_generations(
        &mut self,
        client_no: u64,
        generations: shardmap::generations::VolumeGenerations,
    ) -> Result<(), String> {
        if self
            .client
            .as_ref()
            .is_some_and(|c| c.client_no == client_no)
        {
            return self.step(Event::Generations(generations));
        }
        Ok(())
    }
}

impl Snapshot {
    fn check(
        &self,
        image: &BTreeMap<u64, u64>,
        oracle: &Oracle,
        cut: Option<u64>,
    ) -> Result<(), String> {
        for (block, value) in image {
            let before = self
                .may
                .get(block)
                .map(|may| &may[usize::from(self.client_died)]);
            let before = before.map_or(*value == 0, |may| may.contains(value));
            let later = oracle.history.range(self.made..).flat_map(|(_, all)| all);
            let mut later = later.filter(|w| w.block == *block);
            if !before && !later.any(|w| w.value == *value) {
                return Err(format!(
                    "block {block} shows {value}, may {:?}",
                    self.may.get(block)
                ));
            }
        }
        if self.client_died {
            return Ok(());
        }
        self.check_cut(image, oracle, cut)
    }

    /// Checks that the snapshot is crash-consistent. If it contains a write, it also contains every write that
    /// completed before that one began, and it contains no request only in part. `cut` is the time of the cut for a
    /// group snapshot.
    fn check_cut(
        &self,
        image: &BTreeMap<u64, u64>,
        oracle: &Oracle,
        cut: Option<u64>,
    ) -> Result<(), String> {
        // Zeroes all look alike, so they cannot be attributed to a write.
        let shown = |block: u64| {
            let value = image.get(&block).copied().filter(|v| *v != 0)?;
            let all = oracle.history.iter();
            let mut all = all.flat_map(|(issued, all)| all.iter().map(move |w| (*issued, *w)));
            all.find(|(_, w)| w.block == block && w.value == value)
        };
        let moment = image
            .keys()
            .filter_map(|b| shown(*b))
            .map(|(issued, _)| issued)
            .max();
        if let (Some(moment), Some(cut)) = (moment, cut)
            && moment > cut
        {
            return Err(format!(
                "the write at {moment} is included, but began after the cut at {cut}"
            ));
        }
        let Some(moment) = moment.max(cut) else {
            return Ok(());
        };
        for block in image.keys() {
            let Some((_, written)) = shown(*block) else {
                continue;
            };
            let missed = oracle.history.range(self.since..).find(|(issued, all)| {
                let over = |w: &&Written| {
                    w.block == *block && w.completed < moment && written.completed < **issued
                };
                all.iter().find(over).is_some()
            });
            if let Some(missed) = missed {
                return Err(format!(
                    "block {block} lacks {missed:?}, which completed before {moment}"
                ));
            }
        }
        for all in oracle.history.range(self.since..) {
            let (issued, all) = all;
            let is_in = |w: &&Written| image.get(&w.block) == Some(&w.value);
            let failed = all.iter().any(|w| w.completed == FAILED);
            let torn = failed || oracle.taken_over.contains(issued);
            if torn || !all.iter().any(|w| w.value != 0 && is_in(&w)) {
                continue;
            }
            for part in all {
                let older = shown(part.block).filter(|(_, w)| w.completed < *issued);
                if let Some(older) = older {
                    return Err(format!(
                        "half of {all:?}: block {} is {older:?}",
                        part.block
                    ));
                }
            }
        }
        Ok(())
    }
}
