//! Simulates clones of snapshots (ADR 0010).
//!
//! A clone must show the contents of its snapshot plus its own writes (`visitor.rs`). This must hold while stores
//! crash, are lost, return and merge neighbouring generations, and after the snapshot itself is deleted. A store that
//! was offline gets the clone's slice from its storaged, and an offline resilver fills it.

mod abandon;
mod chains;
mod flatten;

use crate::cost_plan::Scenario;
use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::metad::{VOLUME, replicas_of};
use crate::sim::snapshots::Snapshot;
use crate::sim::visitor::Visits;
use crate::write_log::WriteLog;
use chains::Chains;
use control_state::{Command, NewSpaceLimits, Origin, Phase, Refusal, RefusalCode, Reply, Volume};
use flatten::Flattens;
use reactor::sim::{Prng, SimWorld};
use shardmap::units::{Generation, Nsid, ReplicaId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use ubs_verify::Oracle;

/// A salt that gives clone operations a random stream of their own.
const CLONE_SALT: u64 = 0x636c_6f6e_6573_0000;
/// The seeds, modulo 16, in which clones are created, provided that there are snapshots.
const CLONE_SEEDS: [u64; 4] = [7, 10, 13, 15];
/// The maximum number of clones at a time.
const CLONES_MAX: usize = 3;
/// The overcommit limit, in percent of a store's size. It is high because each clone is as large as its parent.
const OVERCOMMIT_PERCENT: u32 = 1_000;
/// The virtual seconds within which a clone must be fully replicated after its parent is. storaged's backoff after a
/// failure is up to 300 s.
const REPLICATED_S: u64 = 700;

struct Clone {
    origin: Origin,
    oracle: Oracle,
    /// The writes to the clone, timed by its oracle's clock.
    log: WriteLog,
    /// The clone's own snapshots, in runs with clones of clones.
    snapshots: BTreeMap<Generation, Snapshot>,
}

/// The simulated user who manages clones, and the existing clones.
pub(crate) struct Clones {
    user: Prng,
    created: u32,
    all: BTreeMap<VolumeId, Clone>,
    /// The clones that a restored metad has not adopted yet.
    forgotten: BTreeMap<VolumeId, Clone>,
    /// The clones that the operator has decided to delete.
    abandoned: BTreeSet<VolumeId>,
    /// The host that attaches clones, in runs that create them.
    pub(crate) visits: Option<Visits>,
    /// Present in runs with clones of clones.
    chains: Option<Chains>,
    /// Present in runs that flatten clones, if they also have chains.
    flattens: Option<Flattens>,
    /// The name of each clone whose flatten was requested.
    flattened: BTreeSet<String>,
}

impl Clones {
    pub(crate) fn draw(seed: u64, world: &mut SimWorld) -> Self {
        let are_made = CLONE_SEEDS.contains(&(seed % 16))
            || Scenario::of(seed) == Some(Scenario::FlattenWithLoss);
        Self {
            user: Prng::new(seed ^ CLONE_SALT),
            created: 0,
            all: BTreeMap::new(),
            forgotten: BTreeMap::new(),
            abandoned: BTreeSet::new(),
            visits: are_made.then(|| Visits::new(seed, world)),
            chains: Chains::draw(seed),
            flattens: Flattens::draw(seed),
            flattened: BTreeSet::new(),
        }
    }

    /// Returns the oracle of an existing clone.
    pub(crate) fn oracle_of(&mut self, id: VolumeId) -> &mut Oracle {
        &mut self.all.get_mut(&id).expect("the clone exists").oracle
    }

    /// Returns the write log of an existing clone.
    pub(crate) fn write_log_of(&mut self, id: VolumeId) -> &mut WriteLog {
        &mut self.all.get_mut(&id).expect("the clone exists").log
    }

    /// Returns the blocks that were ever used, if the volume is a clone.
    pub(crate) fn touched_blocks(&self, id: VolumeId) -> Option<Vec<u64>> {
        Some(self.all.get(&id)?.oracle.touched())
    }

    fn attached(&self) -> Option<VolumeId> {
        self.visits.as_ref().and_then(Visits::attached)
    }

    /// Stops using a volume that a restored metad does not know. Its model is kept if it `returns`.
    pub(crate) fn forget(&mut self, id: VolumeId, returns: bool) {
        let model = self.all.remove(&id);
        if let Some(model) = model.filter(|_| returns) {
            self.forgotten.insert(id, model);
        }
    }

    pub(crate) fn forgotten(&self) -> impl Iterator<Item = VolumeId> {
        self.forgotten.keys().copied()
    }

    pub(crate) fn on_adopted(&mut self, id: VolumeId) {
        self.all.extend(self.forgotten.remove_entry(&id));
    }

    pub(crate) fn has(&self, id: VolumeId) -> bool {
        self.all.contains_key(&id)
    }

    pub(crate) fn count(&self) -> u64 {
        self.all.len() as u64
    }
}

impl Sim {
    fn has_clones(&self) -> bool {
        self.clones.visits.is_some() && self.recorder.is_none()
    }

    /// Prepares the cluster for clones. Must be called before any volume is created.
    pub(crate) fn allow_clones(&mut self) {
        if self.backups.is_some() {
            // The oracle for clones of clones does not follow the snapshots that a restore of metad renames or brings
            // back.
            self.clones.chains = None;
        }
        if self.has_clones()
            || self.has_neighbours()
            || self.has_small_gateway()
            || self.guest.is_some()
        {
            let limits = Command::SetSpaceLimits(NewSpaceLimits {
                overcommit_percent: Some(OVERCOMMIT_PERCENT),
                high_water_percent: None,
                keep_deleted_s: None,
                replace_after_s: None,
                even_out: None,
            });
            assert_eq!(self.metad.init(limits), Reply::Done);
        }
        if self.has_clones() {
            self.register_visitor();
        }
    }

    /// Runs the clone part of the snapshot user's step: checks all clones, and may create, attach or delete one.
    pub(crate) fn use_clones(&mut self) {
        if !self.has_clones() || !self.metad.up || self.faults_ended {
            return;
        }
        if self.clones.chains.is_some() {
            self.use_flattens();
            return self.use_chains();
        }
        self.check_clones("while in use");
        let complete = self.deletable_snapshots();
        let attached = self.clones.attached().is_some();
        let user = &mut self.clones.user;
        let full = self.clones.all.len() + self.clones.forgotten.len() >= CLONES_MAX;
        let any = if self.clones.all.is_empty() {
            None
        } else {
            let nth = index(user, self.clones.all.len());
            self.clones.all.keys().nth(nth).copied()
        };
        if let Some(id) = any.filter(|_| !attached && user.chance(1, 2)) {
            self.visit_a_clone(id);
        } else if let Some(id) = any.filter(|_| full || user.chance(1, 4)) {
            self.delete_clone(id);
        } else if !complete.is_empty() && user.chance(1, 2) {
            let (volume, generation) = (VOLUME, complete[index(user, complete.len())]);
            self.create_clone(Origin { volume, generation });
        }
    }

    /// Returns the contents of a snapshot, or `None` if they cannot all be read, for example because stores are
    /// offline.
    fn image_to_clone(&mut self, of: Origin) -> Option<BTreeMap<u64, u64>> {
        let when = "when it is cloned";
        let (image, log) = if of.volume == VOLUME {
            (self.image_of(of.generation, when)?, &self.write_log)
        } else {
            let image = self.check_clone_snapshot(of.volume, of.generation, when)?;
            (image, &self.clones.all[&of.volume].log)
        };
        let is_readable = log.touched().all(|block| image.contains_key(&block));
        is_readable.then_some(image)
    }

    pub(crate) fn create_clone(&mut self, origin: Origin) {
        let Some(image) = self.image_to_clone(origin) else {
            return; // a later step tries again
        };
        self.clones.created += 1;
        let name = format!("clone{}", self.clones.created);
        let mut id = *b"simulated clone ";
        id[12..].copy_from_slice(&self.clones.created.to_be_bytes());
        let id = VolumeId(id);
        let reply = self.execute(Command::CreateClone {
            id,
            name,
            origin,
            avoid: BTreeSet::new(),
        });
        if reply == Reply::Volume(id) {
            self.rare.note(Rare::Cloned);
            self.count_clone_depth(origin);
            let image = self.cut_to_clone(id, image);
            self.clones.all.insert(id, Clone::new(origin, &image));
            return;
        }
        // Deleted clones that a store has not removed yet count as provisioned too, and may reach the limit.
        let full = |r: &Refusal| r.code == RefusalCode::NoRoom;
        let may_wait = self.has_moves() || self.depends_on_s3_replica(origin.volume);
        let waits = |r: &Refusal| may_wait && r.code == RefusalCode::NotReady;
        let deep = |r: &Refusal| r.code == RefusalCode::Limit && self.is_deepest(origin.volume);
        if matches!(&reply, Reply::Refused(r) if full(r) || waits(r) || deep(r)) {
            return self.log(format_args!("cannot clone {origin:?}: {reply:?}"));
        }
        self.fail(format!("cannot clone {origin:?}: {reply:?}"));
    }

    /// Removes the blocks by which the parent has grown since the snapshot. The snapshot must have no data there.
    pub(crate) fn cut_to_clone(
        &mut self,
        id: VolumeId,
        mut image: BTreeMap<u64, u64>,
    ) -> BTreeMap<u64, u64> {
        let beyond = image.split_off(&self.metad.state.volumes[&id].map.size_blocks);
        if let Some((block, _)) = beyond.iter().find(|(_, value)| **value != 0) {
            self.fail(format!(
                "clone {id} is too small for block {block} of its snapshot"
            ));
        }
        image
    }

    /// Returns the clones that metad advises to flatten or delete, so that it can recreate a divergent replica.
    fn clones_named_as_obstacles(&self) -> impl Iterator<Item = VolumeId> {
        let state = &self.metad.state;
        let mut obstacles = Vec::new();
        for (id, volume) in state.volumes.iter() {
            let texts = volume
                .divergent
                .iter()
                .filter_map(|store| control_state::recreation_obstacle(state, *id, *store));
            obstacles.extend(
                texts
                    .filter(|text| text.contains("flatten or delete it"))
                    .map(|text| (*id, text)),
            );
        }
        self.clones.all.keys().copied().filter(move |id| {
            let name = format!("volume {} on ", state.volume_name(*id));
            obstacles
                .iter()
                .any(|(of, text)| of != id && text.contains(&name))
        })
    }

    /// Deletes the clones that keep a divergent replica from being recreated, as `ubsctl volume explain` advises.
    pub(crate) fn delete_clones_of_divergent_replicas(&mut self) {
        let state = &self.metad.state;
        let named = self.clones_named_as_obstacles().next();
        let child_of = |parent: &VolumeId| {
            let mut all = self.clones.all.iter();
            all.find_map(|(id, clone)| (clone.origin.volume == *parent).then_some(*id))
        };
        let youngest = std::iter::successors(named, child_of).last();
        if let Some(id) = youngest.filter(|id| state.clones_of(*id, None).next().is_none()) {
            self.log(format_args!(
                "operator: deletes {id}, because {named:?} blocks a divergent replica"
            ));
            self.delete_clone(id);
        }
    }

    /// Deletes a clone. It is no longer checked, even if its slices are removed only later.
    fn delete_clone(&mut self, id: VolumeId) {
        if self.clones.attached() == Some(id) {
            self.end_visit();
        }
        let reply = self.execute(Command::DeleteVolume {
            volume: id,
            with_snapshots: self.clones.chains.is_some()
                || self.backups.is_some()
                || self.s3.is_some(),
        });
        if reply != Reply::Done {
            return self.fail(format!("cannot delete a clone: {reply:?}"));
        }
        self.clones.all.remove(&id);
    }

    /// Deletes the remaining clones of a snapshot, and their descendants.
    pub(crate) fn delete_clones_of(&mut self, of: Generation) {
        let of = Origin {
            volume: VOLUME,
            generation: of,
        };
        let all = self.clones.all.iter();
        let ids: Vec<VolumeId> = all
            .filter(|(_, c)| c.origin == of)
            .map(|(id, _)| *id)
            .collect();
        ids.into_iter()
            .for_each(|id| self.delete_with_descendants(id));
    }

    /// Checks every detached clone on every reachable in-sync store. Each block must hold the snapshot's data or a
    /// later write.
    pub(crate) fn check_clones(&mut self, when: &str) {
        let attached = self.clones.attached();
        let all = self
            .clones
            .all
            .iter()
            .filter(|(id, _)| Some(**id) != attached);
        let found = all.filter_map(|(id, clone)| self.verify_clone(*id, clone).err());
        if let Some(reason) = found.collect::<Vec<_>>().first() {
            self.fail(format!("{when}: {reason}"));
        }
    }

    /// Returns whether a block is a failed block on this store, in the volume itself or in any of its ancestors.
    pub(crate) fn has_failed_in_chain(
        &self,
        volume: &Volume,
        (store, nsid): (ReplicaId, Nsid),
        block: u64,
        generation: Generation,
    ) -> Result<bool, String> {
        let mut failed = self.has_failed(store, nsid, block, generation);
        if volume.map.is_s3_store(store) {
            return Ok(failed); // an S3 slice has no parent
        }
        let (mut above, mut ours) = (volume, store);
        while let Some(origin) = above.clone_of {
            let of = &self.metad.state.volumes[&origin.volume];
            // Each volume has its own member IDs for its stores.
            let theirs = above.alias_in(ours, of);
            let mut parts = of.slices_by_slot().map(|(_, store, nsid)| (store, nsid));
            let same_store = parts.find(|(store, _)| Some(*store) == theirs);
            let (theirs, parent) = same_store.ok_or_else(|| {
                format!("{nsid} on {store} has no parent slice on the same store")
            })?;
            failed |= self.has_failed(theirs, parent, block, origin.generation);
            (above, ours) = (of, theirs);
        }
        Ok(failed)
    }

    fn verify_clone(&self, id: VolumeId, clone: &Clone) -> Result<(), String> {
        let volume = &self.metad.state.volumes[&id];
        if !volume.verified {
            return Ok(()); // the recorded in-sync set may be outdated, and is not used
        }
        let blocks: BTreeSet<u64> = self
            .write_log
            .touched()
            .chain(clone.oracle.touched())
            .collect();
        for block in blocks {
            for (store, nsid) in replicas_of(volume, block) {
                let failed =
                    self.has_failed_in_chain(volume, (store, nsid), block, Generation(0))?;
                let is_complete = self.slice_is_incomplete(store, nsid) == Some(false);
                let is_reverted = self.disk(self.bay_of(store)).is_reverted;
                if !is_complete || !volume.isr.contains(&store) || failed || is_reverted {
                    continue;
                }
                let Some(value) = self.peek(store, nsid, block, Generation(0))? else {
                    continue;
                };
                clone.oracle.may_survive(block, value).map_err(|illegal| {
                    format!(
                        "{} of {:?} on {store}: {illegal}",
                        volume.name, clone.origin
                    )
                })?;
            }
        }
        Ok(())
    }

    /// Returns whether all slices of all clones exist and are in sync, so that a store may be lost safely.
    pub(crate) fn clones_are_replicated(&self) -> bool {
        let volumes = self.metad.state.volumes.iter();
        let mut clones = volumes.filter(|(id, _)| **id != VOLUME);
        clones.all(|(_, volume)| self.is_replicated_clone(volume)) && !self.has_forgotten_volumes()
    }

    fn is_replicated_clone(&self, volume: &Volume) -> bool {
        let mut parts = volume.slices_by_slot();
        volume.phase == Phase::Ready
            && volume.verified
            && volume.out_of_sync().next().is_none()
            && parts.all(|(_, store, nsid)| self.slice_is_incomplete(store, nsid) == Some(false))
    }

    /// Runs the final check of the clones: all must become fully replicated and have the right contents. Then deletes
    /// them.
    pub(crate) fn check_clones_at_end(&mut self) {
        let others = self.metad.state.volumes.len() > 1;
        if !others || self.finding.is_some() {
            return;
        }
        let seconds = REPLICATED_S + self.plan.resilver_s() * self.clones.count();
        self.wait_for(seconds, "the clones are fully replicated", |sim| {
            let volumes = &sim.metad.state.volumes;
            let mut clones = sim.clones.all.keys();
            clones.all(|id| {
                let volume = &volumes[id];
                sim.is_replicated_clone(volume)
                    && sim.generations_are_equal(volume)
                    && sim.s3_replica_is_settled(*id)
            })
        });
        for id in self.clones.all.keys().copied().collect::<Vec<_>>() {
            self.check_clone_at_end(id);
        }
        self.check_clones("at the end");
        self.check_clone_snapshots("at the end");
        while let Some(id) = self.clones.all.keys().next().copied()
            && self.finding.is_none()
        {
            self.delete_with_descendants(id);
        }
        self.wait_briefly("the clones are deleted", |sim| {
            sim.metad.state.volumes.len() == 1
        });
    }

    /// Attaches a clone and reads all of it, then checks that its replicas are equal.
    fn check_clone_at_end(&mut self, id: VolumeId) {
        self.wait_briefly("all clones are detached", |sim| {
            sim.clones.attached().is_none()
        });
        self.check_corruption_is_healed(id);
        if self.finding.is_some() {
            return;
        }
        let before = self.visits().clean_detaches;
        self.attach_clone(id, 0);
        self.wait_briefly("a clone is read and detached", |sim| {
            let visits = sim.clones.visits.as_ref();
            visits
                .is_some_and(|visits| visits.clean_detaches > before && visits.attached().is_none())
        });
        self.check_corruption_is_healed(id);
        let blocks = self.clones.oracle_of(id).touched();
        let volume = self.metad.state.volumes[&id].clone();
        self.check_equal(&volume, blocks);
    }
}

impl Clone {
    /// Creates the model of a clone that starts with the snapshot's contents.
    fn new(of: Origin, image: &BTreeMap<u64, u64>) -> Self {
        let mut log = WriteLog::default();
        for (block, value) in image.iter().filter(|(_, value)| **value != 0) {
            log.issued(*value, Some(*value), (*block, *block + 1), 0);
        }
        Self {
            origin: of,
            oracle: oracle_from_image(image),
            log,
            snapshots: BTreeMap::new(),
        }
    }
}

/// Returns an oracle that starts with the contents of a snapshot.
pub(crate) fn oracle_from_image(image: &BTreeMap<u64, u64>) -> Oracle {
    let mut oracle = Oracle::default();
    for (block, value) in image.iter().filter(|(_, value)| **value != 0) {
        let (issued, completed) = (oracle.tick(), oracle.tick());
        oracle.write_issued(*block, *value, issued);
        oracle.write_completed(*block, issued, completed, true);
    }
    oracle
}
