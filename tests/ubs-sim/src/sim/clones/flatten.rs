//! Simulates an operator who flattens clones while they are in use (ADR 0048). The checks of clones and of their
//! snapshots apply unchanged, because a flatten must not change what they show.

use super::Clones;
use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::metad::Refused;
use control_state::{Command, HoldState, RefusalCode, Reply, Volume, VolumeChange};
use reactor::sim::Prng;
use shardmap::units::VolumeId;
use std::collections::BTreeSet;
use store::SliceSpec;

/// A salt that gives flattens a random stream of their own.
const FLATTEN_SALT: u64 = 0x666c_6174_7465_6e00;
/// A flatten is requested in one of this many steps of the user.
const FLATTEN_ONE_IN: u64 = 3;
/// The time limit of a flatten, which waits 6 minutes for a block that no replica can read (rule O4).
const FLATTEN_S: u64 = 420;

pub(super) struct Flattens {
    prng: Prng,
    /// The flattens that have not been seen to end.
    running: BTreeSet<VolumeId>,
}

impl Flattens {
    /// Enables flattens in half of the runs with chains of clones.
    pub(super) fn draw(seed: u64) -> Option<Self> {
        let mut prng = Prng::new(seed ^ FLATTEN_SALT);
        prng.chance(1, 2).then(|| Self {
            prng,
            running: BTreeSet::new(),
        })
    }
}

impl Clones {
    /// Returns whether a volume is or was a clone, and so may have blocks that another volume wrote.
    pub(crate) fn has_inherited(&self, volume: &Volume) -> bool {
        volume.clone_of.is_some() || self.flattened.contains(&volume.name)
    }
}

impl Sim {
    /// Checks that the stores finish the flattens that metad has ended while they were out of sync. Until then they
    /// must keep the parent's snapshot, even if metad has deleted it (rule O1).
    pub(crate) fn check_late_flattens_end(&mut self) {
        if let Some(slice) = self.late_flatten() {
            self.log(format_args!("a flatten has not finished: {slice:?}"));
            let what = "the stores finish the flattens that metad has ended";
            self.wait_for(FLATTEN_S, what, |sim| sim.late_flatten().is_none());
        }
    }

    /// Returns a slice that still has a parent although its volume is no longer a clone.
    fn late_flatten(&self) -> Option<SliceSpec> {
        let volumes = &self.metad.state.volumes;
        let clones = self.clones.all.keys().filter_map(|id| volumes.get(id));
        let flattened = clones.filter(|volume| volume.clone_of.is_none());
        let mut slices = flattened.flat_map(Volume::slices_by_slot);
        slices.find_map(|(_, store, nsid)| {
            let slice = self.with_store(store.real_id(), |it| it.slice(nsid))??;
            slice.spec.parent.map(|_| slice.spec)
        })
    }

    /// Counts the flattens that have ended, and may request another.
    pub(super) fn use_flattens(&mut self) {
        let Some(flattens) = &mut self.clones.flattens else {
            return;
        };
        let volumes = &self.metad.state.volumes;
        let is_independent = |id: &VolumeId| volumes.get(id).is_some_and(|v| v.clone_of.is_none());
        let ended = flattens.running.extract_if(.., is_independent).count();
        self.rare.add(Rare::CloneFlattened, ended as u64);
        let ids = self.clones.all.keys().copied();
        let clones: Vec<VolumeId> = ids.filter(|id| !is_independent(id)).collect();
        if clones.is_empty() || !flattens.prng.chance(1, FLATTEN_ONE_IN) {
            return;
        }
        let volume = clones[index(&mut flattens.prng, clones.len())];
        flattens.running.insert(volume);
        self.request_flatten(volume);
    }

    fn request_flatten(&mut self, volume: VolumeId) {
        let name = self.metad.state.volumes[&volume].name.clone();
        self.clones.flattened.insert(name);
        let change = VolumeChange::Flatten;
        let reply = self.execute(Command::ChangeVolume { volume, change });
        // `NotReady` is expected while the clone waits for its slices.
        if reply != Reply::Done && !reply.is_refused(&[RefusalCode::NotReady]) {
            self.fail(format!("cannot flatten a clone: {reply:?}"));
        }
    }

    /// Returns whether metad has kept a clone's reverted slice as its last copy, while the slice from which it reads
    /// waits to be discarded (rule B22).
    fn is_kept_on_held_parent(&self, id: VolumeId) -> bool {
        let volumes = &self.metad.state.volumes;
        let family = volumes
            .get(&id)
            .and_then(|clone| Some((clone, volumes.get(&clone.clone_of?.volume)?)));
        let Some((clone, parent)) = family else {
            return false;
        };
        clone.holds.iter().any(|(kept, hold)| {
            let mut theirs = parent.holds.iter();
            hold.state == HoldState::Kept
                && clone.isr.contains(kept)
                && theirs.any(|(it, hold)| it.real_id() == kept.real_id() && hold.awaits_discard())
        })
    }

    /// Flattens the kept clones that block the recreation of a held slice, as `ubsctl volume explain` advises (rule
    /// T17). No disk with a last copy is reverted, but a clone can be created on a disk before its revert is detected.
    pub(crate) fn flatten_clones_kept_on_held_parents(&mut self) {
        let is_blocked = |sim: &Self| {
            let mut clones = sim.clones.all.keys();
            clones.any(|id| sim.is_kept_on_held_parent(*id))
        };
        let named = |sim: &Self| {
            sim.clones_named_as_obstacles()
                .find(|id| sim.is_kept_on_held_parent(*id))
        };
        for _ in 0..self.clones.count() {
            if self.finding.is_some() || !is_blocked(self) {
                return;
            }
            let what = "metad names the clone that blocks a held slice";
            self.wait_for(FLATTEN_S, what, |sim| {
                !is_blocked(sim) || named(sim).is_some()
            });
            if let Some(id) = named(self) {
                self.log(format_args!("operator: flattens the kept clone {id}"));
                self.request_flatten(id);
                let what = "the kept clone no longer blocks a held slice";
                self.wait_for(FLATTEN_S, what, |sim| !sim.is_kept_on_held_parent(id));
            }
        }
    }
}
