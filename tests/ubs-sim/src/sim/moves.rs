//! Simulates an operator who moves the volume between stores, changes its number of replicas and its stride, or drains
//! stores and cancels that, while faults continue. The data must stay intact throughout, and no slice may be left
//! behind.

use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::metad::VOLUME;
use crate::sim::task::Task;
use control_api::{MoveStage, MoveView};
use control_state::limits::WIDEST_STRIDE_MAX;
use control_state::{
    AdminState, Command, Destination, Domain, NewSpaceLimits, Reply, VolumeChange, Widening,
};
use reactor::sim::Prng;
use shardmap::map::ShardGroup;
use shardmap::replica_set::ReplicaSet;
use shardmap::units::{Nsid, ReplicaId, StoreId, VolumeId};
use std::collections::BTreeSet;
use store::Store;

/// Salts that give moves and drains random streams of their own.
const MOVE_SALT: u64 = 0x6d6f_7665_7300_0000;
const DRAIN_SALT: u64 = 0x6472_6169_6e00_0000;
const WIDENING_SALT: u64 = 0x7769_6465_6e00_0000;
/// One in this many of the operators who request moves also widens the stride.
const WIDENS_ONE_IN: u64 = 3;
/// One seed in this many has such an operator.
const ONE_IN: u64 = 4;
const PAUSE_NS: (u64, u64) = (500_000_000, 40_000_000_000);
/// One in this many of these operators drains stores, and leaves the placement to the leader.
const DRAINS_ONE_IN: u64 = 3;
/// The timeout after which the leader replaces an offline store, in seconds: shorter than many outages.
const REPLACE_AFTER_S: (u64, u64) = (1, 10);
/// The maximum number of stores that are draining at a time.
const DRAINED_MAX: usize = 2;

/// How many times the final check waits for the requested moves to finish.
const WAITS_MAX: u32 = 60;
/// The virtual seconds within which the leader must learn that a store has freed space.
const FREE_SPACE_REPORTED_S: u64 = 10;

/// The operator who requests the moves.
pub(crate) struct Moves {
    prng: Prng,
    /// The stream of an operator who widens the stride as the leader does.
    widenings: Option<Prng>,
    /// The stores that are draining, if this operator drains.
    drained: Option<BTreeSet<StoreId>>,
}

impl Moves {
    /// Every cluster with two pools has such an operator, so that drains and replacements meet changes of pool.
    pub(crate) fn draw(seed: u64, has_pools: bool) -> Option<Self> {
        let mut prng = Prng::new(seed ^ MOVE_SALT);
        let drains = Prng::new(seed ^ DRAIN_SALT).chance(1, DRAINS_ONE_IN);
        let mut widenings = Prng::new(seed ^ WIDENING_SALT);
        (prng.chance(1, ONE_IN) || has_pools).then_some(Self {
            prng,
            widenings: widenings.chance(1, WIDENS_ONE_IN).then_some(widenings),
            drained: drains.then(BTreeSet::new),
        })
    }
}

impl Sim {
    /// Returns whether volumes move between stores in this run.
    pub(crate) fn has_moves(&self) -> bool {
        self.moves.is_some() || self.losses.is_some()
    }

    pub(crate) fn begin_moves(&mut self) {
        let Some(moves) = &mut self.moves else {
            return;
        };
        let replace_after_s = Some(moves.prng.within(REPLACE_AFTER_S.0, REPLACE_AFTER_S.1));
        self.execute(Command::SetSpaceLimits(NewSpaceLimits {
            replace_after_s,
            ..NewSpaceLimits::default()
        }));
        self.schedule_move();
    }

    fn schedule_move(&mut self) {
        if let Some(moves) = &mut self.moves {
            let pause = moves.prng.within(PAUSE_NS.0, PAUSE_NS.1);
            self.schedule(pause, Task::Move);
        }
    }

    pub(crate) fn on_move(&mut self) {
        if self.faults_ended {
            return; // the last request continues
        }
        if self.drained().is_some() {
            self.drain();
        } else if !self.widen() {
            self.change_volume();
        }
        self.change_ballast();
        self.schedule_move();
    }

    fn drained(&self) -> Option<&BTreeSet<StoreId>> {
        self.moves.as_ref()?.drained.as_ref()
    }

    /// Sometimes starts draining a store of the volume, or cancels a drain at whatever stage it has reached.
    fn drain(&mut self) {
        let slots = self.main_volume().map.slots();
        let ours: Vec<StoreId> = slots.map(|(_, store)| store.real_id()).collect();
        let Some(Moves {
            prng,
            drained: Some(drained),
            ..
        }) = &mut self.moves
        else {
            return;
        };
        if !self.metad.up || prng.chance(1, 2) {
            return;
        }
        let (store, admin_state) = if index(prng, DRAINED_MAX) < drained.len() {
            let store = *drained
                .iter()
                .nth(index(prng, drained.len()))
                .expect("the index is in range");
            drained.remove(&store);
            (store, AdminState::Active)
        } else {
            let store = ours[index(prng, ours.len())];
            drained.insert(store);
            (store, AdminState::Draining)
        };
        self.log_fault(format_args!("the operator sets {store} to {admin_state:?}"));
        self.execute(Command::SetStoreAdminState { store, admin_state });
    }

    /// Sometimes makes the stride automatic, and widens it with a random plan, because the volume is too small for the
    /// leader to do so. The leader replaces the stores that do not suit. Returns whether a widening has begun.
    fn widen(&mut self) -> bool {
        let stores: Vec<StoreId> = self.metad.state.stores.keys().copied().collect();
        let (first, replicas) = (
            self.main_volume().map.shape.stride,
            self.main_volume().map.replicas(),
        );
        let prng = self
            .moves
            .as_mut()
            .and_then(|moves| moves.widenings.as_mut());
        let Some(prng) = prng.filter(|_| self.metad.up) else {
            return false;
        };
        let factor = u8::try_from(WIDEST_STRIDE_MAX / first).expect("small");
        if factor < 2 || prng.chance(1, 2) {
            return false;
        }
        let stride = first * u16::from(factor);
        let sets = ReplicaSet::with_stride_factor(factor).take(replicas.into());
        let groups = sets.flat_map(|replica_set| {
            (0..stride).map(move |position| ShardGroup {
                replica_set,
                position,
            })
        });
        let to_any_store = |shard_group| Destination {
            shard_group,
            store: stores[index(prng, stores.len())],
        };
        let destinations = groups.map(to_any_store).collect();
        let strides_apart = prng.chance(2, 3);
        let widening = Widening {
            stride,
            strides_apart,
            destinations,
            goal: Vec::new(),
        };
        let has_begun = [VolumeChange::AutoStride, VolumeChange::Widen(widening)]
            .into_iter()
            .all(|change| {
                self.execute(Command::ChangeVolume {
                    volume: VOLUME,
                    change,
                }) == Reply::Done
            });
        if has_begun {
            self.log_fault(format_args!(
                "the stride is widened to {stride}; strides apart: {strides_apart}"
            ));
            self.rare.note(if strides_apart {
                Rare::WidenedInTurns
            } else {
                Rare::Widened
            });
        }
        has_begun
    }

    /// Requests a random move, or a different number of replicas and stride. metad refuses what is not allowed.
    fn change_volume(&mut self) {
        let stores: Vec<StoreId> = self.metad.state.stores.keys().copied().collect();
        let map = &self.main_volume().map;
        let first = map.shape.stride;
        let ours: Vec<ReplicaId> = map.slots().map(|(_, store)| store).collect();
        let Some(Moves { prng, .. }) = &mut self.moves else {
            return;
        };
        let from = ours[index(prng, ours.len())];
        let to = stores[index(prng, stores.len())];
        let replicas = prng.within(1, 4);
        let (change, rare) = if prng.chance(1, 3) {
            let replicas = u8::try_from(replicas).expect("few");
            let widening = prng.within(0, 3);
            let change = VolumeChange::Replication {
                replicas,
                domain: Domain::Server,
                stride: first * u16::try_from(widening).expect("few"),
            };
            let is_wide = widening > 1;
            (
                change,
                if is_wide {
                    Rare::StrideIncreased
                } else {
                    Rare::ReplicasChanged
                },
            )
        } else {
            (
                VolumeChange::Move {
                    from,
                    to: to.first_replica(),
                },
                Rare::Moved,
            )
        };
        let command = Command::ChangeVolume {
            volume: VOLUME,
            change: change.clone(),
        };
        if self.metad.up && self.execute(command) == Reply::Done {
            self.log_fault(format_args!("the operator requests {change:?}"));
            self.rare.note(rare);
        }
    }

    /// Checks that the last requested changes and drains finish, as far as capacity allows. Then cordons all stores, so
    /// that the volume stays where it is. Returns false if no move was pending.
    pub(crate) fn check_moves_finish(&mut self) -> bool {
        let mut was_pending = self.wait_for_moves();
        if self.finding.is_none() && self.blocked_move_with_target().is_some() {
            self.run_for(FREE_SPACE_REPORTED_S);
            was_pending |= self.wait_for_moves();
        }
        if self.finding.is_none() && self.has_pending_moves() {
            // A host does not resilver a volume whose device has failed, so its moves wait for the operator.
            let mut failed = self.volumes_with_moves();
            failed.retain(|id| self.host_of_failed_neighbour(*id).is_some());
            if !failed.is_empty() {
                for volume in failed {
                    self.reattach_failed_neighbour(volume);
                }
                self.wait_for_moves();
            }
        }
        if self.finding.is_none() && self.has_pending_moves() {
            for volume in self.volumes_with_moves() {
                self.log_volume_state(volume);
            }
            let plan = self.plan_of_moves();
            self.fail(format!("the moves do not finish: {plan:?}"));
        }
        self.check_blocked_moves_have_no_target();
        self.check_pools_at_end();
        self.cordon_after_moves();
        was_pending
    }

    /// Checks that the stores of a quiet cluster have deleted the slices that were moved, or whose volume was deleted.
    pub(crate) fn check_no_slice_is_left_behind(&mut self) {
        let state = &self.metad.state;
        let is_left = |nsid: &Nsid| match state.slices.get(nsid) {
            Some(slice) => slice.dropped,
            None => !self.may_have_leftovers(),
        };
        let find = |store: &Store| store.slices().map(|it| it.spec.nsid).find(is_left);
        let stores = state.stores.keys().copied();
        let left = stores
            .filter(|store| !self.has_slice_left_by_revert(*store))
            .find_map(|store| Some((store, self.with_store(store, find)??)));
        if let Some((store, nsid)) = left.filter(|_| self.finding.is_none()) {
            let record = state.slices.get(&nsid);
            self.fail(format!(
                "{store} keeps {nsid:?}, which no volume uses; metad has {record:?}"
            ));
        }
    }

    /// Keeps the leader from moving replicas during the final checks.
    pub(crate) fn cordon_after_moves(&mut self) {
        if self.has_moves() {
            for store in self.metad.state.stores.keys().copied().collect::<Vec<_>>() {
                let admin_state = AdminState::Cordoned;
                self.execute(Command::SetStoreAdminState { store, admin_state });
            }
        }
    }

    /// Runs until no move is pending, or until the timeout. Returns false if no move was pending.
    fn wait_for_moves(&mut self) -> bool {
        let mut was_pending = false;
        for _ in 0..WAITS_MAX {
            if self.finding.is_some() || !self.has_pending_moves() {
                break;
            }
            was_pending = true;
            self.run_for(PAUSE_NS.1 / 1_000_000_000);
        }
        was_pending
    }

    fn volumes_with_moves(&self) -> BTreeSet<VolumeId> {
        self.plan_of_moves().iter().map(|m| m.volume).collect()
    }

    pub(crate) fn log_volume_state(&mut self, volume: VolumeId) {
        let record = format!("{:?}", self.metad.state.volumes[&volume]);
        self.log(format_args!("metad has {record}"));
        let clones = self.metad.state.clones_of(volume, None);
        for clone in Vec::from_iter(clones.map(|it| format!("{it:?}"))) {
            self.log(format_args!("metad has its clone {clone}"));
        }
        self.log_reported_health(volume);
        for planned in self.plan_of_moves() {
            self.log(format_args!("the leader lists {planned:?}"));
        }
        for index in 0..self.hosts.len() {
            if let Some(status) = self.hosts[index].status(volume) {
                self.log(format_args!("host {index} has {status:?}"));
            }
        }
    }

    /// Returns whether a replica is being added or removed, or is about to be. A move that has no target does not
    /// count, and neither do the waiting moves of the same family of clones.
    fn has_pending_moves(&self) -> bool {
        let plan = self.plan_of_moves();
        let is_running = |m: &MoveView| matches!(m.stage, MoveStage::Running | MoveStage::Next);
        let volumes = &self.metad.state.volumes;
        let parent = |id: &VolumeId| volumes.get(id)?.clone_of.map(|of| of.volume);
        let family = |m: &MoveView| std::iter::successors(Some(m.volume), parent).last();
        let stuck = plan.iter().filter(|m| m.stage == MoveStage::Stuck);
        let stuck: BTreeSet<_> = stuck.map(family).collect();
        plan.iter()
            .any(|m| is_running(m) || !stuck.contains(&family(m)))
    }

    /// Returns the moves that the leader lists.
    pub(crate) fn plan_of_moves(&self) -> Vec<MoveView> {
        let plan = self.leader_view().moves(&BTreeSet::new(), false, None);
        plan.expect("only a change of replicas can be refused")
    }
}
