//! Stores that were set back to an older image: who notices, and what of them is lost.

use super::super::command::{Change, Reply};
use super::super::marks::SliceMark;
use super::super::model::Phase;
use super::super::refusal::{Refusal, RefusalCode};
use super::Step;
use shardmap::units::{Life, StoreId, VolumeId};
use std::collections::BTreeSet;

impl Step<'_> {
    /// What a store that comes back must have had.
    pub(super) fn witness_store(&mut self, id: StoreId, life: Life) -> Result<Reply, Refusal> {
        let store = self.state.stores.get_mut(&id);
        store.ok_or_else(|| Refusal::not_found("store", id))?.life = life;
        Ok(Reply::Done)
    }

    /// What the store has of most volumes is lost: others have newer data, and give it back. If all were set back, the
    /// one that asks last has the only copy there is, which stays as it is.
    pub(super) fn report_set_back(&mut self, id: StoreId) -> Result<Reply, Refusal> {
        if !self.state.stores.contains_key(&id) {
            return Err(Refusal::not_found("store", id));
        }
        let here = self.state.slices.with(SliceMark::Store(id));
        let here = here.filter(|(_, s)| s.confirmed);
        let volumes: BTreeSet<VolumeId> = here.map(|(_, s)| s.volume).collect();
        let (mut kept, mut lost) = (BTreeSet::new(), BTreeSet::new());
        for volume in volumes {
            let goes = self.state.volumes[&volume].phase == Phase::Deleting;
            let stays = !goes && self.is_last_copy(id, volume)?;
            let into = if stays { &mut kept } else { &mut lost };
            into.insert(volume);
        }
        for clone in &kept {
            self.check_clone_can_stay(id, *clone, &lost)?;
        }
        for volume in lost {
            self.touch(volume);
            let of = self.state.volumes.get_mut(&volume).expect("it has slices");
            let parts: BTreeSet<StoreId> = of.parts_on(id).collect();
            let known = of.set_back.len();
            of.set_back.extend(&of.isr & &parts);
            if of.set_back.len() > known {
                self.say(Change::SliceBlank(volume, id));
            }
        }
        let here = self.state.slices.with(SliceMark::Store(id));
        let stay = here.filter(|(_, s)| kept.contains(&s.volume));
        Ok(Reply::Kept(stay.map(|(nsid, _)| *nsid).collect()))
    }

    /// Whether what the store has of the volume is in sync on no other store that has gone on. After a restore of metad
    /// only the stamps of the stores say who is in sync.
    fn is_last_copy(&self, id: StoreId, volume: VolumeId) -> Result<bool, Refusal> {
        let volume = &self.state.volumes[&volume];
        if !volume.verified {
            return Ok(true);
        }
        let parts: BTreeSet<StoreId> = volume.parts_on(id).collect();
        let mut sound = &volume.isr - &volume.set_back;
        if sound.is_disjoint(&parts) {
            return Ok(false);
        }
        sound = &sound - &parts;
        let map = &volume.map;
        let here = map
            .round_there()
            .filter(|shard| map.stores_of(*shard).any(|s| parts.contains(&s)));
        let is_elsewhere = |shard| map.stores_of(shard).any(|s| sound.contains(&s));
        let elsewhere: BTreeSet<bool> = here.map(is_elsewhere).collect();
        if elsewhere.len() < 2 {
            return Ok(elsewhere.contains(&false));
        }
        Err(Refusal::new(
            RefusalCode::LastReplica,
            format!(
                "{id} was set back, and has the only in-sync copy of some data of volume {}, of which other data is newer elsewhere",
                volume.name
            ),
            "bring back the other stores of the volume, or delete it; if all were set back, restore metad too",
        ))
    }

    /// A clone looks through to what it was made of, which must be whole.
    fn check_clone_can_stay(
        &self,
        id: StoreId,
        clone: VolumeId,
        lost: &BTreeSet<VolumeId>,
    ) -> Result<(), Refusal> {
        let volume = &self.state.volumes[&clone];
        let Some(of) = volume.clone_of.filter(|of| lost.contains(&of.volume)) else {
            return Ok(());
        };
        Err(Refusal::new(
            RefusalCode::LastReplica,
            format!(
                "{id} was set back, and has the only in-sync copy of volume {}, a clone of {}, of which others have newer data",
                volume.name, self.state.volumes[&of.volume].name
            ),
            "bring back another store of the clone, or delete the clone",
        ))
    }
}

#[cfg(test)]
mod test {
    use crate::apply::clone::test::create;
    use crate::test::{Cluster0, VOL, asks, stores};
    use crate::{Command, NewVolume, RefusalCode, Reply};
    use shardmap::units::{Life, StoreId, VolumeId};

    fn kept(it: &mut Cluster0, store: u32) -> usize {
        let store = StoreId(store);
        let Reply::Kept(kept) = it.run(Command::ReportSetBack { store }) else {
            panic!("no ruling")
        };
        assert!(kept.iter().all(|nsid| it.state.slices[nsid].store == store));
        kept.len()
    }

    #[test]
    fn of_stores_that_are_all_set_back_the_last_one_keeps_what_it_has() {
        let mut it = Cluster0::with_servers(3);
        it.ready_volume();
        let told = [2, 1, 2, 3, 1, 3].map(|store| kept(&mut it, store));
        assert_eq!(
            told,
            [0, 0, 0, 1, 0, 1],
            "whoever asks again hears the same"
        );
    }

    #[test]
    fn a_store_that_was_brought_up_to_date_is_a_copy_again() {
        let mut it = Cluster0::with_servers(3);
        it.ready_volume();
        assert_eq!(kept(&mut it, 1), 0);
        let epoch = it.attach(1).epoch;
        for (seq, isr) in [(1, &[2, 3][..]), (2, &[1, 2, 3])] {
            it.run(asks::set_isr(VOL, epoch, seq, stores(isr)));
        }
        assert_eq!([2, 3, 1].map(|store| kept(&mut it, store)), [0, 0, 1]);
    }

    /// Each shard is on two of three stores, and the third store is out of sync.
    #[test]
    fn a_store_with_old_data_and_a_last_copy_does_not_open() {
        let mut it = Cluster0::with_servers(3);
        it.run(Command::CreateVolume(NewVolume {
            replicas: 2,
            stride: Some(3),
            ..NewVolume::new(VOL, "v", 1 << 30)
        }));
        it.confirm_all();
        let epoch = it.attach(1).epoch;
        it.run(asks::set_isr(VOL, epoch, 1, stores(&[1, 2])));
        let store = StoreId(1);
        let refused = it.refused(Command::ReportSetBack { store });
        assert_eq!(refused, RefusalCode::LastReplica);
        assert_eq!(kept(&mut it, 3), 0, "it is brought up to date anyway");

        // As the refusal says.
        it.run(Command::ForceDetach { volume: VOL });
        it.run(asks::delete(VOL, false));
        assert_eq!(kept(&mut it, 1), 0);
    }

    /// It would look through to what is lost.
    #[test]
    fn a_store_with_the_last_copy_of_a_clone_opens_when_that_is_deleted() {
        let mut it = Cluster0::with_servers(3);
        it.ready_volume();
        let epoch = it.attach(1).epoch;
        it.run(asks::snapshot(&[VOL], "mon"));
        it.run(asks::complete(VOL, epoch, 1));
        let clone = VolumeId([9; 16]);
        it.run(create(clone, "c", VOL, 1));
        it.confirm_all();
        let epoch = it.attach_volume(clone, 2).epoch;
        it.run(asks::set_isr(clone, epoch, 1, stores(&[1])));
        let store = StoreId(1);
        let refused = it.refused(Command::ReportSetBack { store });
        assert_eq!(refused, RefusalCode::LastReplica);

        // As the refusal says.
        it.run(Command::ForceDetach { volume: clone });
        it.run(asks::delete(clone, false));
        assert_eq!(kept(&mut it, 1), 0);
    }

    #[test]
    fn a_store_is_known_by_the_last_life_that_it_has_told() {
        let mut it = Cluster0::with_servers(1);
        let witness = |store, life| Command::WitnessStore {
            store: StoreId(store),
            life: Life(life),
        };
        it.run(witness(1, 5));
        it.run(witness(1, 6));
        assert_eq!(it.state.stores[&StoreId(1)].life, Life(6));
        assert_eq!(it.refused(witness(9, 5)), RefusalCode::NotFound);
    }
}
