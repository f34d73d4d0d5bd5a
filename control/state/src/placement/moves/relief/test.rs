//! Tests that replicas leave filling stores, only for stores that stay clearly below the mark, and that this ends.

use crate::fixtures::{TestCluster, VOL, requests, server, store, volume};
use crate::placement::moves::traffic::CONCURRENT_MOVES_MAX;
use crate::placement::moves::{Move, MoveStatus, PlanInput, Usage, moves};
use crate::{
    AdminState, Command, NewStore, NewVolume, Origin, Reply, Reservation, SliceKey, VolumeChange,
};
use proptest::prelude::*;
use shardmap::units::{Generation, ReplicaId, ServerId, StoreId, VolumeId};
use std::collections::BTreeMap;

/// A cluster whose volumes are on the first three stores.
struct Lab {
    it: TestCluster,
    /// The data of each volume, in GiB.
    data: BTreeMap<VolumeId, u64>,
}

impl Lab {
    /// Builds stores of these sizes, and volumes with this much data, both in GiB. The first volume is [`VOL`].
    fn new(stores: &[u64], volumes: &[u64]) -> Self {
        let (mut it, mut data) = (TestCluster::with_servers(3), BTreeMap::new());
        for (id, gib) in (7..).zip(volumes) {
            data.insert(VolumeId([id; 16]), *gib);
            it.run(Command::CreateVolume(NewVolume {
                id: VolumeId([id; 16]),
                ..volume(&format!("v{id}"))
            }));
        }
        it.confirm_all();
        let mut lab = Self { it, data };
        for (id, gib) in (1..).zip(stores) {
            lab.set_store(id, id, *gib);
        }
        lab
    }

    fn set_store(&mut self, id: u32, on: u32, gib: u64) {
        let Command::RegisterStore(new) = store(id, on) else {
            unreachable!("it registers a store")
        };
        let size_bytes = gib << 30;
        self.it.run(server(on));
        self.it
            .run(Command::RegisterStore(NewStore { size_bytes, ..new }));
    }

    /// Returns the leader's view of the stores.
    fn input(&self) -> PlanInput {
        let mut input = PlanInput {
            relieve: true,
            ..PlanInput::default()
        };
        for (id, store) in &self.it.state.stores {
            let slices = self.it.state.slices.by_key(SliceKey::Store(*id));
            let mut held: Vec<_> = slices
                .map(|(nsid, slice)| (*nsid, self.data[&slice.volume] << 30))
                .collect();
            held.sort_unstable();
            let used = held
                .iter()
                .map(|(_, bytes)| bytes)
                .sum::<u64>()
                .min(store.size_bytes);
            let free = (store.size_bytes / 100 * 85).saturating_sub(used);
            input.usage.insert(
                *id,
                Usage {
                    used,
                    free,
                    held,
                    ..Usage::default()
                },
            );
            input.filling.extend((free == 0).then_some(*id));
            input.full.extend((used == store.size_bytes).then_some(*id));
        }
        input.avoid.clone_from(&input.filling);
        input
    }

    fn moves(&self) -> Vec<Move> {
        moves(&self.it.state, &self.input())
    }

    /// Starts or advances all moves that can proceed, and returns their number.
    fn advance(&mut self) -> usize {
        let changes: Vec<_> = self
            .moves()
            .iter()
            .filter_map(|m| Some((m.volume, m.change()?)))
            .collect();
        for (volume, change) in changes.iter().cloned() {
            assert_eq!(
                self.it.run(Command::ChangeVolume { volume, change }),
                Reply::Done
            );
        }
        changes.len()
    }

    /// Performs one step of a storaged or a holder. No resilver to a full store finishes.
    fn serve(&mut self) -> bool {
        let (full, state) = (self.input().full, &self.it.state);
        let dropped = state.slices.iter().find(|(_, slice)| slice.dropped);
        let dropped = dropped.map(|(nsid, slice)| (*nsid, slice.store.real_id()));
        let can_join = |store: &ReplicaId| !full.contains(&store.real_id());
        let joins = state
            .volumes
            .iter()
            .find_map(|(id, v)| Some((*id, v.out_of_sync().find(can_join)?)));
        let leaves = state
            .volumes
            .iter()
            .find_map(|(id, v)| Some((*id, *v.leaving.first()?)));
        if let Some((nsid, store)) = dropped {
            self.it.run(Command::ConfirmSliceGone { store, nsid });
        } else if let Some((id, store)) = joins {
            self.it.confirm_all();
            self.it.run_offline_resilver(id, |isr| isr.insert(store));
        } else if let Some((id, store)) = leaves {
            self.it.run_offline_resilver(id, |isr| isr.remove(&store));
        } else {
            return false;
        }
        true
    }

    /// Runs until no move is left, and returns the number of slices that were copied.
    fn settle(&mut self) -> u32 {
        let before = self.it.state.last_ids.nsid;
        assert!(
            (0..500).any(|_| self.advance() == 0 && !self.serve()),
            "it never ends"
        );
        assert_eq!(self.moves(), []);
        self.it.state.last_ids.nsid - before
    }

    fn used_gib(&self) -> Vec<u64> {
        self.input()
            .usage
            .values()
            .map(|usage| usage.used >> 30)
            .collect()
    }

    /// Removes the first store from the in-sync set of a volume, as its host does when that store is full.
    fn degrade(&mut self, volume: VolumeId) {
        let grant = self.it.attach_volume(volume, 1);
        let isr = [2, 3].map(ReplicaId).into();
        self.it
            .run(requests::set_isr(volume, grant.epoch, grant.seq.0, isr));
        self.it.run(Command::ClearDesiredAttachment { volume });
        let epoch = grant.epoch;
        self.it.run(Command::Detach { volume, epoch });
    }

    fn is_in_sync(&self) -> bool {
        let mut volumes = self.it.state.volumes.values();
        volumes.all(|v| v.isr.len() == 3 && v.out_of_sync().next().is_none())
    }
}

#[test]
fn the_smallest_sufficient_replica_leaves_a_store_at_the_mark() {
    assert_eq!(
        Lab::new(&[100, 500, 500, 100], &[50, 20, 10, 4]).moves(),
        []
    );
    let mut lab = Lab::new(&[100, 500, 500, 100], &[56, 20, 10, 4]);
    assert_eq!((lab.settle(), lab.used_gib()), (1, vec![80, 90, 90, 10]));
}

#[test]
fn a_target_stays_clearly_below_the_mark() {
    for (source, target, copied) in [(100, 120, 0), (100, 122, 1), (90, 112, 0), (90, 114, 1)] {
        let mut lab = Lab::new(&[source, 500, 500, target], &[90]);
        assert_eq!(lab.settle(), copied, "from {source} to {target} GiB");
    }
}

#[test]
fn only_a_rebalance_relieves_a_store_if_automatic_moves_are_off() {
    let lab = Lab::new(&[100, 500, 500, 500], &[90]);
    for rebalance in [false, true] {
        let input = PlanInput {
            relieve: false,
            rebalance,
            ..lab.input()
        };
        let sources: Vec<u32> = moves(&lab.it.state, &input)
            .iter()
            .map(|m| m.from.0)
            .collect();
        assert_eq!(sources, Vec::from_iter(rebalance.then_some(1)));
    }
}

#[test]
fn failure_domains_cordons_and_missing_reports_are_respected() {
    let mut lab = Lab::new(&[100, 500, 500], &[90]);
    lab.set_store(4, 2, 500);
    assert_eq!(lab.moves(), [], "that server has a replica");
    lab.set_store(5, 4, 500);
    assert_eq!(lab.moves()[0].step, MoveStatus::Next(ReplicaId(5)));
    let mut unreported = lab.input();
    unreported.usage.remove(&StoreId(5));
    assert_eq!(moves(&lab.it.state, &unreported), []);
    for server in [1, 4].map(ServerId) {
        let set = |admin_state| Command::SetServerAdminState {
            server,
            admin_state,
        };
        lab.it.run(set(AdminState::Cordoned));
        assert_eq!(lab.moves(), []);
        lab.it.run(set(AdminState::Active));
    }
}

#[test]
fn a_replica_that_is_out_of_sync_on_a_full_store_is_replaced_first() {
    let mut lab = Lab::new(&[100, 500, 500, 500], &[70, 40]);
    lab.degrade(VOL);
    assert_eq!(lab.advance(), 1);
    let running: Vec<_> = lab
        .moves()
        .into_iter()
        .map(|m| (m.volume, m.step))
        .collect();
    assert_eq!(running, [(VOL, MoveStatus::Running(ReplicaId(4)))]);
    lab.settle();
    assert_eq!(
        (lab.used_gib(), lab.is_in_sync()),
        (vec![40, 110, 110, 70], true)
    );
}

#[test]
fn few_replicas_move_at_a_time() {
    for is_degraded in [false, true] {
        let mut lab = Lab::new(&[20, 500, 500, 500], &[3; 12]);
        for id in lab.data.clone().into_keys().filter(|_| is_degraded) {
            lab.degrade(id);
        }
        assert_eq!([lab.advance(), lab.advance()], [CONCURRENT_MOVES_MAX, 0]);
        assert_eq!((lab.settle(), lab.is_in_sync()), (5, true));
    }
}

#[test]
fn a_new_server_relieves_every_store_of_a_full_cluster() {
    let mut lab = Lab::new(&[100; 3], &[10; 10]);
    assert_eq!(lab.moves(), []);
    lab.set_store(4, 4, 100);
    assert_eq!((lab.settle(), lab.used_gib()), (6, vec![80, 80, 80, 60]));
}

#[test]
fn clones_follow_their_parent_off_a_full_store() {
    for is_degraded in [false, true] {
        let mut lab = Lab::new(&[100, 500, 500, 500], &[60]);
        let (volume, generation, id) = (VOL, Generation(1), VolumeId([9; 16]));
        let epoch = lab.it.attach(1).epoch;
        for command in [
            Command::CreateSnapshot {
                volumes: [VOL].into(),
                name: "base".into(),
            },
            Command::CompleteSnapshot {
                volume,
                epoch,
                generation,
                held: false,
            },
            Command::ClearDesiredAttachment { volume },
            Command::Detach { volume, epoch },
            Command::CreateClone {
                id,
                name: "clone".into(),
                origin: Origin { volume, generation },
                avoid: [].into(),
            },
        ] {
            lab.it.run(command);
        }
        lab.it.confirm_all();
        lab.data.insert(id, 40);
        if is_degraded {
            lab.degrade(id);
        }
        assert_eq!((lab.settle(), lab.used_gib()), (2, vec![0, 100, 100, 100]));
        assert!(lab.is_in_sync());
    }
}

#[test]
fn a_target_needs_space_for_the_reservation() {
    let mut lab = Lab::new(&[100, 500, 500, 40], &[10, 80]);
    assert_eq!(lab.moves()[0].volume, VOL);
    let (volume, change) = (VOL, VolumeChange::Reserve(Reservation::Bytes(35 << 30)));
    assert_eq!(
        lab.it.run(Command::ChangeVolume { volume, change }),
        Reply::Done
    );
    assert_eq!(lab.moves(), []);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn no_replica_moves_twice_and_no_target_reaches_the_mark(
        stores in proptest::collection::vec(20u64..200, 4..7),
        volumes in proptest::collection::vec(1u64..40, 1..7),
    ) {
        let mut lab = Lab::new(&stores, &volumes);
        let (filling, first_new) = (lab.input().filling, lab.it.state.last_ids.nsid + 1);
        let copied = lab.settle();
        let kept = lab.it.state.slices.keys().filter(|nsid| nsid.0 >= first_new).count();
        prop_assert_eq!(kept, copied as usize);
        prop_assert!(lab.input().filling.is_subset(&filling) && lab.is_in_sync());
    }
}

#[test]
fn a_store_that_leftovers_fill_is_relieved() {
    let lab = Lab::new(&[100; 4], &[10]);
    let mut input = lab.input();
    let usage = input.usage.get_mut(&StoreId(1)).unwrap();
    (usage.used, usage.free, usage.leftovers) = (90 << 30, 0, 80 << 30);
    input.filling.insert(StoreId(1));
    input.avoid.insert(StoreId(1));
    let planned = moves(&lab.it.state, &input);
    assert_eq!(
        Vec::from_iter(planned.iter().map(|it| it.from)),
        [ReplicaId(1)]
    );
}
