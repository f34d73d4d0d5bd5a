//! Reverts any subset of the main volume's disks, with up to two restores of metad (rules B20 to B26). Every store must
//! open, the volume must recover, and only the shards of a replica that metad reports as kept may have old data.

use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::bay::Bay;
use crate::sim::metad::VOLUME;
use control_health::guards::reverted::check_all_answer;
use control_state::{HoldState, VolumeChange};
use reactor::sim::Prng;
use shardmap::map::VolumeMap;
use shardmap::units::{Lba, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};

const HELD_SALT: u64 = 0x6865_6c64;

/// The same blocks with their old and their new values.
pub(super) type Samples<'a> = (&'a [(u64, u64)], &'a [(u64, u64)]);

/// What the operator has seen and done.
#[derive(Default)]
struct Outcome {
    kept: BTreeSet<ReplicaId>,
    has_consented: bool,
    /// The consent concerned a replica that shares a shard with another member.
    has_accepted_mix: bool,
}

impl Sim {
    /// Must be called when the main volume is the only one.
    pub(crate) fn check_held_slices(&mut self) -> Option<()> {
        let mut prng = Prng::new(self.world.now_ns() ^ HELD_SALT);
        let old = self.write_sample()?;
        let mut images = BTreeMap::new();
        self.with_stopped_disks(|sim, bay| drop(images.insert(bay, sim.medium(bay).image())))?;
        let map = self.main_volume().map.clone();
        self.attach_and_read()?;
        let new = self.write_sample()?;
        let has_snapshot = prng.chance(1, 2);
        if has_snapshot {
            self.snapshot_and_wait()?;
        }
        self.detach_and_wait()?;
        if self.main_volume().map != map {
            return self.attach_and_read(); // the images lack the slices of a move
        }
        images.retain(|_, _| prng.chance(2, 3));
        let bays: BTreeSet<Bay> = images.keys().copied().collect();
        let restores = prng.below(3) * u64::from(self.backups.is_some());
        self.log_fault(format_args!(
            "the disks {bays:?} are reverted, and metad is restored {restores} times"
        ));
        self.back_up();
        self.stop_disks(&bays, |sim, bay| sim.revert_disk(bay, &images[&bay]))?;
        let mut outcome = Outcome::default();
        for _ in 0..restores {
            self.note_kept_images(&map, &mut outcome, (&old, &new));
            self.restore_again();
            self.rare.note(Rare::HeldAcrossRestore);
            self.await_open_disks(&bays)?;
        }
        self.await_open_disks(&bays)?;
        self.decide_held_slices(&map, &mut outcome, (&old, &new))?;
        let is_reverted = |store| bays.contains(&self.bay_of(store));
        let has_lost_shard = map
            .existing_period()
            .any(|shard| map.stores_of(shard).all(is_reverted));
        self.require_that(
            has_lost_shard || outcome.kept.is_empty(),
            "no image is kept if all data has a newer copy",
        )?;
        if !outcome.kept.is_empty() {
            let is_reported = !has_snapshot || self.main_volume().reverted;
            self.require_that(is_reported, "metad knows that an image lacks a snapshot")?;
            self.accept_reverted()?;
            self.on_generations_found();
        }
        self.attach_and_read()?;
        self.write_sample()?;
        self.require_that(self.main_volume().holds.is_empty(), "no slice stays held")
    }

    fn replicas_in(&self, state: HoldState) -> Vec<ReplicaId> {
        let holds = self.main_volume().holds.iter();
        holds
            .filter(|(_, it)| it.state == state)
            .map(|(store, _)| *store)
            .collect()
    }

    /// Returns whether a store holds its slice, or metad awaits its report.
    pub(crate) fn has_held_slices(&self) -> bool {
        let volume = self.main_volume();
        volume
            .slices_by_slot()
            .any(|(_, store, nsid)| volume.is_held(store) || self.is_held(store, nsid))
    }

    pub(crate) fn is_held(&self, store: ReplicaId, nsid: shardmap::units::Nsid) -> bool {
        let slice = self.with_store(store.real_id(), |it| it.slice(nsid));
        slice.flatten().is_some_and(|it| it.held)
    }

    /// Waits for metad's decisions, and gives the operator's consent if metad asks for it.
    fn decide_held_slices(
        &mut self,
        map: &VolumeMap,
        outcome: &mut Outcome,
        samples: Samples<'_>,
    ) -> Option<()> {
        let is_decided = |sim: &Self| {
            let all_answer = || {
                sim.volume_view(VOLUME)
                    .is_some_and(|it| check_all_answer(&it).is_ok())
            };
            sim.main_volume().verified && !sim.has_held_slices() && all_answer()
        };
        loop {
            let has_kept_more = |sim: &Self| {
                sim.replicas_in(HoldState::Kept)
                    .iter()
                    .any(|it| !outcome.kept.contains(it))
            };
            let asks = |sim: &Self| {
                !outcome.has_consented && !sim.replicas_in(HoldState::Operator).is_empty()
            };
            self.await_step("metad decides on the held slices", |sim| {
                has_kept_more(sim) || asks(sim) || is_decided(sim)
            })?;
            if has_kept_more(self) {
                // A storaged may attach the volume while other slices are still held.
                self.note_kept_images(map, outcome, samples);
            } else if asks(self) {
                (outcome.has_consented, outcome.has_accepted_mix) = (true, self.asks_for_mix(map));
                self.change_main_volume(VolumeChange::KeepHeld);
                self.rare.note(Rare::HeldSliceAccepted);
            } else {
                break;
            }
        }
        self.log(format_args!(
            "kept: {:?}, with consent: {}",
            outcome.kept, outcome.has_accepted_mix
        ));
        Some(())
    }

    /// Returns whether a held replica shares a shard with another member. The consent covers all of them, also those
    /// whose reports have not asked for it yet.
    fn asks_for_mix(&self, map: &VolumeMap) -> bool {
        let volume = self.main_volume();
        map.existing_period().any(|shard| {
            let members = map.stores_of(shard).filter(|it| volume.isr.contains(it));
            members.count() > 1 && map.stores_of(shard).any(|it| volume.is_held(it))
        })
    }

    fn note_kept_images(&mut self, map: &VolumeMap, outcome: &mut Outcome, samples: Samples<'_>) {
        outcome.kept.extend(self.replicas_in(HoldState::Kept));
        self.expect_old_data(map, &outcome.kept, outcome.has_accepted_mix, samples);
    }

    /// Tells the oracle of the old values in the shards of these replicas. If they share shards with current replicas,
    /// the new values stay legal too, as if both had been written at once.
    pub(super) fn expect_old_data(
        &mut self,
        map: &VolumeMap,
        replicas: &BTreeSet<ReplicaId>,
        is_mixed: bool,
        (old, new): Samples<'_>,
    ) {
        for (&(block, old), &(_, new)) in old.iter().zip(new) {
            let mut stores = map.stores_of(map.shape.shard_of(Lba(block)));
            if !stores.any(|it| replicas.contains(&it)) {
                continue;
            }
            let values = [Some(old), is_mixed.then_some(new)];
            let writes = Vec::from_iter(
                values
                    .into_iter()
                    .flatten()
                    .map(|it| (it, self.oracle.tick())),
            );
            let completed = self.oracle.tick();
            for (value, issued) in writes {
                self.oracle.write_issued(block, value, issued);
                self.oracle.write_completed(block, issued, completed, true);
            }
        }
    }
}
