//! Records random histories of volumes and their clones, in which replicas move, split, diverge and are recreated.
//!
//! `any_command` seldom names a replica or snapshot that exists. These actions take their arguments from the state.

use super::{RESTORE_CLIENT, Recorder};
use crate::fixtures::s3_replica::change;
use crate::placement::moves::{PlanInput, moves};
use crate::test::{any_command, requests, volume};
use crate::*;
use proptest::prelude::RngExt as _;
use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use shardmap::level::Level;
use shardmap::map::ShardGroup;
use shardmap::replica_set::ReplicaSet;
use shardmap::units::{Generation, Nsid, ReplicaId, StoreId, VolumeId};
use std::collections::BTreeSet;

/// The seeds of the recorded histories.
pub(super) fn seeds() -> impl Iterator<Item = u64> {
    // At level 14, these reach a rare case: a split changes a clone only because metad reviews the whole family.
    (0..20).chain([272, 447, 872, 948])
}

const STEPS: usize = 120;
const VOLUMES_MAX: u8 = 7;

type Action = fn(&mut Generator, &Target);

/// Each action with its relative frequency.
const ACTIONS: [(usize, Action); 18] = [
    (6, Generator::play_daemons),
    (4, Generator::run_any_command),
    (1, Generator::raise_level),
    (5, Generator::take_snapshot),
    (6, Generator::create_clone),
    (3, Generator::attach),
    (1, Generator::detach),
    (4, Generator::set_in_sync_replicas),
    (3, Generator::move_replica),
    (4, Generator::run_planner),
    (6, Generator::split_replica),
    (2, Generator::set_replication),
    (5, Generator::report_revert),
    (2, Generator::accept_revert),
    (4, Generator::discard_replica),
    (1, Generator::restore_metad),
    (4, Generator::use_snapshot),
    (3, Generator::flatten_or_delete),
];

/// The random arguments of an action.
struct Target {
    id: VolumeId,
    volume: Volume,
    /// One of the volume's replicas, and its slice.
    replica: ReplicaId,
    nsid: Nsid,
    /// One of the volume's snapshots, if it has any.
    generation: Generation,
    /// Any store of the cluster.
    store: StoreId,
    /// A name that is not in use.
    name: String,
}

struct Generator {
    recorder: Recorder,
    runner: TestRunner,
}

impl Recorder {
    /// Records a history that begins at any level, and ends at the newest.
    pub(super) fn history_of_families(seed: u64) -> Self {
        let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &seed.to_le_bytes().repeat(4));
        let mut it = Generator {
            recorder: Self::default(),
            runner: TestRunner::new_with_rng(Config::default(), rng),
        };
        it.create_cluster();
        let actions = ACTIONS
            .map(|(weight, action)| vec![action; weight])
            .concat();
        for _ in 0..STEPS {
            match it.choose_target() {
                Some(target) => it.choose(&actions)(&mut it, &target),
                None => it.create_volume(),
            }
        }
        while it.state().level() < Level::NEWEST {
            it.recorder.raise_level();
        }
        it.recorder
    }

    fn raise_level(&mut self) {
        let level = self.state.level().next();
        let raise = Command::SetLevel {
            level,
            without: BTreeSet::new(),
            without_members: BTreeSet::new(),
        };
        let reply = self.run_at(level, raise);
        assert_eq!(self.state.level(), level, "{reply:?}");
    }
}

impl Generator {
    fn state(&self) -> &State {
        &self.recorder.state
    }

    fn try_choose<T>(&mut self, items: impl IntoIterator<Item = T>) -> Option<T> {
        let mut items = Vec::from_iter(items);
        let last = items.len().checked_sub(1)?;
        Some(items.swap_remove(self.runner.rng().random_range(0..=last)))
    }

    fn choose<T>(&mut self, items: impl IntoIterator<Item = T>) -> T {
        self.try_choose(items).unwrap()
    }

    fn run_one_of(&mut self, commands: impl IntoIterator<Item = Command>) {
        let command = self.choose(commands);
        self.recorder.run(command);
    }

    fn choose_target(&mut self) -> Option<Target> {
        let id = self.try_choose(Vec::from_iter(self.state().volumes.keys().copied()))?;
        let volume = self.state().volumes[&id].clone();
        let (_, replica, nsid) = self.try_choose(volume.slices_by_slot())?;
        let generations = volume.snapshots.keys().chain(volume.retained.keys());
        Some(Target {
            id,
            replica,
            nsid,
            generation: self.try_choose(generations.copied()).unwrap_or_default(),
            store: self.choose(Vec::from_iter(self.state().stores.keys().copied())),
            name: format!("n{}", self.state().applied_index),
            volume,
        })
    }

    fn unused_id(&self) -> Option<VolumeId> {
        let mut ids = (0..VOLUMES_MAX).map(|byte| VolumeId([byte; 16]));
        ids.find(|id| !self.state().volumes.contains_key(id))
    }

    fn create_cluster(&mut self) {
        let any_level = Level(self.choose(Level::FIRST.0..=Level::NEWEST.0));
        let level = self.choose([any_level, Level::NEWEST]);
        let stores = self.choose(4..=8);
        let servers = self.choose([stores, stores, 4]);
        self.recorder = Recorder::with_cluster(level, servers, stores);
        for _ in 0..self.choose(1..=2) {
            self.create_volume();
        }
    }

    fn create_volume(&mut self) {
        let Some(id) = self.unused_id() else { return };
        let new = NewVolume {
            id,
            shard_bytes: 4 << 20,
            replicas: self.choose(2..=3),
            stride: self.choose([None, Some(3), Some(3), Some(4)]),
            ..volume(&format!("n{}", self.state().applied_index))
        };
        self.recorder.run(Command::CreateVolume(new));
        self.recorder.follow();
    }

    /// Also plays the leader, which approves the records of a volume after a restore of metad.
    fn play_daemons(&mut self, Target { id, volume, .. }: &Target) {
        if volume.awaits_inventory() {
            let slices = volume.slices_by_slot();
            let in_sync = slices.filter(|(_, replica, _)| volume.isr.contains(replica));
            let approve = RecoveryChange::KeepRecords(vec![Approval {
                volume: *id,
                seq: volume.seq,
                members: in_sync.map(|(.., nsid)| nsid).collect(),
            }]);
            self.recorder.run(Command::Recovery(approve));
        }
        self.recorder.follow();
    }

    fn run_any_command(&mut self, _: &Target) {
        let command = any_command().new_tree(&mut self.runner).unwrap().current();
        self.recorder.run(command);
    }

    fn raise_level(&mut self, _: &Target) {
        if self.state().level() < Level::NEWEST {
            self.recorder.raise_level();
        }
    }

    fn take_snapshot(&mut self, Target { id, name, .. }: &Target) {
        self.recorder.run(requests::snapshot(&[*id], name));
        self.recorder.follow();
        self.recorder.serve(*id);
    }

    fn create_clone(&mut self, target: &Target) {
        let Some(id) = self.unused_id() else { return };
        let (volume, generation) = (target.id, target.generation);
        self.recorder.run(Command::CreateClone {
            id,
            name: target.name.clone(),
            origin: Origin { volume, generation },
            avoid: BTreeSet::new(),
        });
    }

    fn attach(&mut self, target: &Target) {
        let host = self.choose(1..=2);
        self.recorder.run(requests::request_attach(target.id, host));
        self.recorder.run(requests::attach(target.id, host));
    }

    fn detach(&mut self, target: &Target) {
        self.run_one_of([
            Command::ClearDesiredAttachment { volume: target.id },
            Command::ForceDetach { volume: target.id },
        ]);
    }

    fn set_in_sync_replicas(&mut self, target: &Target) {
        let Target { id, volume, .. } = target;
        let all: BTreeSet<_> = volume.map.slots().map(|(_, replica)| replica).collect();
        let usable = &(&all - &volume.divergent) - &volume.leaving;
        let degraded = &usable - &BTreeSet::from([target.replica]);
        let set_isr = |isr| requests::set_isr(*id, volume.epoch, volume.seq.0, isr);
        self.run_one_of([usable, degraded].map(set_isr));
    }

    fn change(&mut self, target: &Target, choices: impl IntoIterator<Item = VolumeChange>) {
        self.run_one_of(choices.into_iter().map(|it| change(target.id, it)));
    }

    fn move_replica(&mut self, target: &Target) {
        let (from, to) = (target.replica, target.store.first_replica());
        self.change(target, [VolumeChange::Move { from, to }]);
    }

    fn run_planner(&mut self, target: &Target) {
        let mut input = PlanInput::default();
        let drained = self.choose([None, Some(target.replica.real_id())]);
        input.to_drain.extend(drained);
        for planned in moves(self.state(), &input).into_iter().take(8) {
            if let Some(step) = planned.change() {
                self.recorder.run(change(planned.volume, step));
            }
        }
    }

    fn split_replica(&mut self, target: &Target) {
        let (from, to) = (target.replica, target.store.first_replica());
        let volume = &target.volume;
        let groups = (0..=u8::MAX).map(ReplicaSet).flat_map(|replica_set| {
            (0..volume.map.stride()).map(move |position| ShardGroup {
                replica_set,
                position,
            })
        });
        let pieces = groups.filter(|it| volume.can_have(*it) && volume.is_piece_of(from, *it));
        if let Some(shard_group) = self.try_choose(pieces.take(8)) {
            let split = VolumeChange::Split {
                from,
                shard_group,
                to,
            };
            self.change(target, [split]);
        }
    }

    fn set_replication(&mut self, target: &Target) {
        let replication = VolumeChange::Replication {
            replicas: self.choose(1..=4),
            domain: self.choose([Domain::Server, Domain::Store]),
            stride: target.volume.map.shape.stride * self.choose(0..=2),
        };
        self.change(target, [replication]);
    }

    fn report_revert(&mut self, target: &Target) {
        let store = target.replica.real_id();
        self.run_one_of([
            Command::ReportReverted { store },
            change(target.id, VolumeChange::SliceReverted(target.nsid)),
        ]);
    }

    fn accept_revert(&mut self, target: &Target) {
        let accept = VolumeChange::AcceptReverted([target.generation].into());
        self.change(target, [accept, VolumeChange::EndRevert]);
    }

    fn discard_replica(&mut self, target: &Target) {
        let (replica, store) = (target.replica, target.store);
        let recreate = VolumeChange::RecreateReplica {
            epoch: target.volume.epoch,
            store: replica,
            generation: target.generation,
        };
        self.run_one_of([
            Command::DeclareStoreLost { store },
            change(target.id, VolumeChange::DeclareLost(replica)),
            change(target.id, VolumeChange::RemoveReplica(replica)),
            change(target.id, recreate),
        ]);
    }

    fn restore_metad(&mut self, _: &Target) {
        let (level, lineage) = (self.state().level(), self.state().lineage() + 1);
        let restore = Command::BeginLineage { lineage };
        if restore.is_known_at(level) && self.choose([false, true]) {
            self.recorder.run_as(RESTORE_CLIENT, level, restore);
        }
    }

    fn use_snapshot(&mut self, target: &Target) {
        let (volume, generation) = (target.id, target.generation);
        let create_view = self.unused_id().map(|id| Command::CreateView {
            id,
            name: target.name.clone(),
            origin: Origin { volume, generation },
        });
        let others = [
            Command::RollBack {
                volume,
                to: generation,
                keep_as: target.name.clone(),
            },
            change(volume, VolumeChange::DeleteAndRetain(generation)),
            change(volume, VolumeChange::DropRetained(generation)),
        ];
        self.run_one_of(others.into_iter().chain(create_view));
    }

    fn flatten_or_delete(&mut self, Target { id, volume, .. }: &Target) {
        if self.choose([true, false, false]) {
            return self.recorder.run(requests::delete(*id, true));
        }
        self.recorder.run(change(*id, VolumeChange::Flatten));
        let flattened = self.choose([0, volume.slices.len()]);
        for nsid in &volume.slices[..flattened] {
            let report = VolumeChange::SliceFlattened(*nsid);
            self.recorder.run(change(*id, report));
        }
    }
}
