//! Lines of clones: each is made of a snapshot of the one before, as far as the product lets them. Whoever uses one
//! goes on meanwhile, and snapshots with clones are deleted.

use super::{Clones, OVERCOMMIT_PERCENT};
use crate::metad::Refused;
use crate::plan::index;
use crate::rare::Rare;
use crate::sim::Sim;
use crate::snapshots::{Snapshot, generation_of, name_of};
use control_state::{Command, Origin, RefusalCode, Reply, SnapshotFate};
use reactor::sim::Prng;
use shardmap::units::{Generation, VolumeId};
use std::collections::BTreeMap;

/// Makes the chance of them another one than that of clones.
const LINE_SEED: u64 = 0x6c69_6e65_7300_0000;
/// Clones at a time, and snapshots of one, at most.
const CLONES_MAX: usize = 9;
const SNAPSHOTS_MAX: usize = 3;
/// What the user does each time.
const DEEDS: u64 = 3;
/// It takes long to look at all of them: one time in so many.
const LOOKS_IN: u64 = 4;
/// Volumes under a clone, at most, as docs/operating/snapshots.md has it.
const DEEPEST: usize = 8;

const _: () = assert!(OVERCOMMIT_PERCENT >= 1_000, "there is room for a line");

/// The user of them.
pub(super) struct Lines(Prng);

impl Lines {
    /// In two of three clusters with clones.
    pub(super) fn draw(seed: u64) -> Option<Self> {
        let mut prng = Prng::new(seed ^ LINE_SEED);
        prng.chance(2, 3).then_some(Self(prng))
    }
}

impl Clones {
    fn luck(&mut self) -> &mut Prng {
        &mut self.lines.as_mut().expect("there are lines").0
    }

    fn any(&mut self) -> Option<VolumeId> {
        let count = self.all.len();
        let nth = (count > 0).then(|| index(self.luck(), count))?;
        self.all.keys().nth(nth).copied()
    }
}

impl Sim {
    /// The user has come by.
    pub(super) fn use_lines(&mut self) {
        if self.clones.attached().is_some() {
            self.visitor_looks(); // metad may have been away when it had something to say
        }
        if self.clones.luck().chance(1, LOOKS_IN) {
            self.check_clones("while it is used");
        }
        for _ in 0..DEEDS {
            if self.found.is_some() {
                return;
            }
            let full = self.clones.all.len() >= CLONES_MAX;
            let deed = self.clones.luck().below(12);
            match (deed, self.any_deep_clone()) {
                (0..3, Some(id)) if self.clones.attached().is_none() => self.visit_a_clone(id),
                (3..6, Some(id)) => self.snapshot_clone(id),
                (10, Some(id)) => self.delete_clone_snapshot(id),
                (11, Some(_)) => self.delete_last_of_a_line(),
                (_, Some(_)) if full => self.delete_last_of_a_line(),
                _ => self.clone_anything(),
            }
        }
    }

    /// Volumes that a clone of it has under it.
    fn depth_of(&self, id: VolumeId) -> usize {
        let volumes = &self.metad.state.volumes;
        let above = |id: &VolumeId| volumes.get(id)?.clone_of.map(|of| of.volume);
        std::iter::successors(Some(id), above).count()
    }

    /// Mostly the end of the longest line.
    fn any_deep_clone(&mut self) -> Option<VolumeId> {
        if self.clones.luck().chance(1, 3) {
            return self.clones.any();
        }
        let ids = self.clones.all.keys().copied();
        ids.max_by_key(|id| self.depth_of(*id))
    }

    /// One that nothing was made of, or nothing is left of that; of the shortest line.
    fn delete_last_of_a_line(&mut self) {
        let is_last = |id: &VolumeId| self.metad.state.clones_of(*id, None).next().is_none();
        let ids = self.clones.all.keys().copied().filter(is_last);
        if let Some(id) = ids.min_by_key(|id| self.depth_of(*id)) {
            self.delete_clone(id);
        }
    }

    /// Deletes a clone, and first what was made of it.
    pub(super) fn delete_line(&mut self, id: VolumeId) {
        let all = self.clones.all.iter();
        let made_of_it = all.filter(|(_, clone)| clone.of.volume == id);
        let made_of_it: Vec<VolumeId> = made_of_it.map(|(id, _)| *id).collect();
        made_of_it.into_iter().for_each(|id| self.delete_line(id));
        self.must_soon("clones of a clone are gone", |sim| {
            sim.metad.state.clones_of(id, None).next().is_none()
        });
        if self.found.is_none() {
            self.delete_clone(id);
        }
    }

    /// Of a snapshot of the volume, or rather of one of a clone.
    fn clone_anything(&mut self) {
        if let Some(volume) = self.any_deep_clone() {
            let snapshots = self.clones.all[&volume].snapshots.iter();
            let mut complete = snapshots.filter(|(_, it)| it.completed.is_some());
            if let Some((generation, _)) = complete.next_back() {
                let generation = *generation;
                return self.make_clone(Origin { volume, generation });
            }
        }
        let complete = self.deletable_snapshots();
        if !complete.is_empty() {
            let nth = index(self.clones.luck(), complete.len());
            let (volume, generation) = (crate::metad::VOLUME, complete[nth]);
            self.make_clone(Origin { volume, generation });
        }
    }

    fn snapshot_clone(&mut self, id: VolumeId) {
        let generation = self.metad.state.volumes[&id].head;
        let clone = self.clones.all.get_mut(&id).expect("one of them");
        if clone.snapshots.len() >= SNAPSHOTS_MAX {
            return;
        }
        let may = clone.oracle.may_show();
        let made = (clone.oracle.stamp(), clone.oracle.era());
        let made = Snapshot::new(0, may, made);
        let reply = self.tell_metad(Command::CreateSnapshot {
            volumes: [id].into(),
            name: name_of(generation),
        });
        if reply == Reply::Done {
            let clone = self.clones.all.get_mut(&id).expect("one of them");
            clone.snapshots.insert(generation, made);
        } else if !reply.is_refused(&[RefusalCode::NotReady]) {
            // Otherwise it waits for its slices, or has one that is pending.
            self.find(format!("no snapshot of a clone: {reply:?}"));
        }
    }

    /// Whoever has the clone hears of it; what it shows is looked at when it is complete.
    pub(crate) fn on_clone_snapshot(&mut self, id: VolumeId, name: &str, fate: SnapshotFate) {
        if self.clones.attached() == Some(id) {
            self.visitor_looks();
        }
        let Some(clone) = self.clones.all.get_mut(&id) else {
            return;
        };
        let generation = generation_of(name);
        // The verification of a restored clone may begin a snapshot of its own.
        if fate != SnapshotFate::Completed || name.starts_with("restored-") {
            return;
        }
        let now = clone.oracle.stamp();
        let Some(snapshot) = clone.snapshots.get_mut(&generation) else {
            return self.find(format!("{name} of {id} is complete, and nobody made it"));
        };
        snapshot.completed = Some((now, false));
        self.rare.note(Rare::CloneSnapshot);
        self.check_clone_snapshot(id, generation, "when it is complete");
    }

    /// What a complete one shows; `None`: there is none, or something is wrong with it.
    pub(super) fn check_clone_snapshot(
        &mut self,
        id: VolumeId,
        generation: Generation,
        when: &str,
    ) -> Option<BTreeMap<u64, u64>> {
        let clone = self.clones.all.get_mut(&id)?;
        let mut snapshot = clone.snapshots.remove(&generation)?;
        let looked = if snapshot.completed.is_some() {
            let (volume, log) = (&self.metad.state.volumes[&id], &self.clones.all[&id].log);
            self.look_at_snapshot(volume, generation, &mut snapshot, log)
        } else {
            Ok(())
        };
        let image = snapshot.completed.map(|_| snapshot.image.clone());
        let clone = self.clones.all.get_mut(&id).expect("just seen");
        clone.snapshots.insert(generation, snapshot);
        if let Err(why) = looked {
            self.find(format!("{generation} of {id} {when}: {why}"));
            return None;
        }
        image
    }

    /// Those of all clones show what they did.
    pub(super) fn check_clone_snapshots(&mut self, when: &str) {
        let all = self.clones.all.iter();
        let all = all.flat_map(|(id, clone)| clone.snapshots.keys().map(|g| (*id, *g)));
        for (id, generation) in all.collect::<Vec<_>>() {
            self.check_clone_snapshot(id, generation, when);
        }
    }

    /// Also one that clones show: it is kept for them.
    fn delete_clone_snapshot(&mut self, volume: VolumeId) {
        let snapshots = &self.clones.all[&volume].snapshots;
        let mut complete = snapshots.iter().filter(|(_, it)| it.completed.is_some());
        let Some(generation) = complete.next().map(|(generation, _)| *generation) else {
            return;
        };
        self.check_clone_snapshot(volume, generation, "when it is deleted");
        let reply = self.tell_metad(Command::DeleteSnapshot { volume, generation });
        if reply != Reply::Done {
            self.find(format!("{generation} of a clone is not deleted: {reply:?}"));
        }
        let clone = self.clones.all.get_mut(&volume).expect("just seen");
        clone.snapshots.remove(&generation);
    }

    /// Counts a clone by what is under it.
    pub(super) fn note_line(&mut self, of: Origin) {
        let under = self.depth_of(of.volume);
        self.rare.add(Rare::CloneOfClone, u64::from(under > 1));
        self.rare
            .add(Rare::CloneDeepest, u64::from(under == DEEPEST));
    }

    /// Whether a clone of it would have more volumes under it than there may be.
    pub(super) fn is_deepest(&self, id: VolumeId) -> bool {
        self.depth_of(id) > DEEPEST
    }
}
