//! Rebuilds metad at the end of random histories of writes, failures, moves, clones and changes of the replication.

use super::model::{Model, SERVERS};
use super::options;
use crate::{Consent, Doubt, Holdings, Rebuilt, approval, plan, rebuild};
use control_state::fixtures::VOL;
use control_state::placement::moves::{PlanInput, moves};
use control_state::{Command, RecoveryChange, Reply, State};
use proptest::prelude::*;

/// An initial replica count and stride, and the steps, each with a kind and a parameter.
type History = ((u8, u16), Vec<(u8, usize)>);

fn histories() -> impl Strategy<Value = History> {
    let shapes = vec![
        (1, 1),
        (1, 2),
        (1, 3),
        (2, 2),
        (2, 3),
        (2, 4),
        (3, 3),
        (3, 6),
    ];
    let steps = prop::collection::vec((0..16_u8, 0..1000_usize), 0..40);
    (prop::sample::select(shapes), steps)
}

fn play(((replicas, stride), steps): &History) -> Model {
    let mut model = Model::new(*replicas, *stride);
    play_steps(&mut model, steps);
    model
}

fn play_steps(model: &mut Model, steps: &[(u8, usize)]) {
    for &(kind, which) in steps {
        match kind {
            0..=2 => model.write(which),
            3..=4 => model.degrade(which, which % 3 == 0),
            5..=6 => drop(model.repair(which)),
            7..=8 => drop(model.advance_move(which)),
            9..=10 => drop(model.settle(which % 12)),
            11 => drop(model.remove_slices()),
            12 => model.drain(which),
            13 => model.clone_volume(which),
            _ => model.set_replication([1, 2, 3][which % 3], [1, 2, 3][which / 3 % 3]),
        }
    }
}

/// Checks that every slice that the state records as in sync has all acknowledged writes.
fn check_no_stale_replica_is_in_sync(model: &Model, state: &State) {
    for (id, volume) in state.volumes.iter() {
        let acknowledged = model.writes.get(id).copied().unwrap_or(0);
        for (_, store, nsid) in volume.slices_by_slot() {
            let stored = &model.disks[&nsid];
            let is_current = stored.writes == acknowledged && !stored.slice.incomplete;
            assert!(is_current || !volume.isr.contains(&store), "{stored:?}");
        }
    }
}

/// Checks that the stores are asked for exactly the slices that they have, because they would refuse any other.
fn check_slices_are_described_as_stored(model: &Model) {
    for desired in model.desired_slices() {
        let stored = &model.disks[&desired.nsid];
        let slice = &stored.slice;
        assert!(!desired.remove && desired.generations.is_none());
        assert_eq!(
            desired.store_uuid.as_u128(),
            1000 + u128::from(stored.store)
        );
        assert_eq!((desired.shape, desired.position), (slice.shape, slice.slot));
        let parent = desired.parent.map(|p| p.generation);
        assert_eq!(parent, slice.parent.map(|p| p.generation));
    }
}

/// Restores a backup and adopts its volumes, parents first. Each must end with exactly the members that it had.
fn check_adoption(model: &mut Model, backup: State) {
    let lost = std::mem::replace(&mut model.it.state, backup);
    model.it.restore(2);
    let mut ids = model.volumes();
    ids.sort_by_key(|id| *id != VOL);
    for id in ids {
        let state = &model.it.state;
        let inventories = state.stores.keys().map(|store| {
            let here = model
                .disks
                .values()
                .filter(|stored| stored.store == store.0);
            (*store, here.map(|stored| &stored.slice).collect())
        });
        let holdings = Holdings::new(state, inventories);
        let adoption = plan(&holdings, id, Consent::Adopt).unwrap();
        let kept = vec![approval(&holdings, id, &state.volumes[&id])];
        let is_adopted = adoption.is_some();
        let change = adoption.map_or(RecoveryChange::KeepRecords(kept), |it| {
            RecoveryChange::Adopt(it.into())
        });
        assert_eq!(model.it.run(Command::Recovery(change)), Reply::Done);
        let [had, has] = [&lost.volumes[&id], model.volume(id)].map(|volume| {
            let members = volume
                .slices_by_slot()
                .filter(|(_, store, _)| volume.isr.contains(store));
            Vec::from_iter(members.map(|(.., nsid)| nsid))
        });
        assert!(
            had.iter()
                .all(|nsid| model.volume(id).slices.contains(nsid))
        );
        assert!(had == has || !is_adopted, "{had:?} {has:?}");
        let approved = model.volume(id).inventory_check.approval().unwrap();
        assert!(
            had.iter().all(|nsid| approved.members.contains(nsid)),
            "{had:?} {approved:?}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_backup_of_any_age_adopts_the_last_members(before in histories(), (_, after) in histories()) {
        let mut model = play(&before);
        let backup = model.it.state.clone();
        play_steps(&mut model, &after);
        check_adoption(&mut model, backup);
    }

    #[test]
    fn all_inventories_recover_all_volumes_and_they_become_fully_replicated(history in histories()) {
        let mut model = play(&history);
        let Rebuilt { report, state } = rebuild(&model.inventories(), &options(false, true)).unwrap();
        prop_assert!(state.is_ok(), "{report}");
        // The only doubt without a missing inventory: a volume that was never attached has a blank slice.
        for volume in report.recovered.iter().filter(|volume| volume.doubt.is_some()) {
            let is_new = volume.doubt == Some(Doubt::NeverStamped) && !model.writes.contains_key(&volume.volume);
            prop_assert!(is_new && volume.stale_slices > 0, "{report}");
        }
        let state = state.unwrap();
        prop_assert_eq!(Vec::from_iter(state.volumes.keys().copied()), model.volumes());
        check_no_stale_replica_is_in_sync(&model, &state);
        model.restore(state);
        check_slices_are_described_as_stored(&model);
        model.verify_volumes();

        prop_assert!(model.settle(500), "the moves never end");
        prop_assert_eq!(moves(&model.it.state, &PlanInput::default()), [], "{}", report);
        for id in model.volumes() {
            prop_assert_eq!(model.volume(id).out_of_sync().count(), 0);
        }
        check_no_stale_replica_is_in_sync(&model, &model.it.state);
    }

    #[test]
    fn missing_inventories_never_make_a_stale_replica_count(history in histories()) {
        let model = play(&history);
        let all = model.inventories();
        for present in 1..1_u32 << SERVERS {
            let files = all.iter().enumerate().filter(|(at, _)| present >> at & 1 == 1);
            let files: Vec<_> = files.map(|(_, file)| file.clone()).collect();
            if let Ok(state) = rebuild(&files, &options(true, false)).unwrap().state {
                check_no_stale_replica_is_in_sync(&model, &state);
            }
            // Stale data is accepted here, but the state must still be consistent.
            rebuild(&files, &options(true, true)).unwrap();
        }
    }
}

#[test]
fn a_settled_volume_keeps_its_replica_count_and_stride() {
    let cases = [
        ((2, 2), 2, 2),
        ((2, 3), 3, 1),
        ((1, 1), 2, 3),
        ((3, 3), 1, 2),
        ((1, 2), 1, 1),
    ];
    for ((first_replicas, first_stride), replicas, factor) in cases {
        let mut model = Model::new(first_replicas, first_stride);
        model.set_replication(replicas, factor);
        assert!(model.settle(500));
        model.drain(0);
        assert!(model.settle(500));
        let state = rebuild(&model.inventories(), &options(false, false))
            .unwrap()
            .state
            .unwrap();
        let map = &state.volumes[&VOL].map;
        assert_eq!(
            (map.replicas(), map.stride()),
            (replicas, first_stride * factor)
        );
    }
}
