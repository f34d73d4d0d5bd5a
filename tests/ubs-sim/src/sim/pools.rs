//! Simulates a cluster with two pools, and an operator who moves volumes between them while faults continue.
//!
//! The checks compare the slices with what the operator has requested. They use none of metad's predicates, so that a
//! fault in those is noticed. `failure_domains.rs` checks the same slices, and ignores pools.

use crate::plan::{Plan, index, is_pool_seed};
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::bay::Bay;
use crate::sim::disks::paths;
use crate::sim::metad::VOLUME;
use crate::sim::task::Task;
use control_state::{
    AdminState, Command, NewVolume, Phase, Pool, Reply, State, Volume, VolumeChange,
};
use reactor::sim::Prng;
use shardmap::units::{Nsid, ReplicaId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// A salt that gives pools a random stream of their own.
const POOL_SALT: u64 = 0x706f_6f6c_7300_0000;
/// The pause between two changes of pool. Some changes finish within it, and others are reversed halfway.
const PAUSE_NS: (u64, u64) = (1_000_000_000, 120_000_000_000);

fn pool(is_second: bool) -> Pool {
    if is_second {
        "hdd".parse().expect("a valid name")
    } else {
        Pool::default()
    }
}

/// The operator who chooses the pools of volumes.
pub(crate) struct Pools {
    prng: Prng,
    /// The last pool that metad has accepted for each volume since its last restore.
    requested: BTreeMap<VolumeId, Pool>,
    /// Those of these volumes whose change of pool has not ended.
    changing: BTreeSet<VolumeId>,
    /// The replicas of all volumes before the last command.
    replicas_before: Vec<(VolumeId, ReplicaId)>,
}

impl Pools {
    /// Returns `None` if the seed has one pool. A store of another pool cannot register until its server knows the
    /// cluster's level, which a seed with an upgrade withholds.
    pub(crate) fn draw(seed: u64, plan: &Plan) -> Option<Self> {
        (is_pool_seed(seed) && plan.damage.upgrade_at_s.is_none()).then(|| Self {
            prng: Prng::new(seed ^ POOL_SALT),
            requested: BTreeMap::new(),
            changing: BTreeSet::new(),
            replicas_before: Vec::new(),
        })
    }

    /// Follows a command before metad applies it. A restored metad may have lost any of the operator's requests.
    pub(crate) fn observe(&mut self, state: &State, command: &Command) {
        self.replicas_before.clear();
        for (id, volume) in state.volumes.iter() {
            let replicas = volume.map.slots().map(|(_, store)| (*id, store));
            self.replicas_before.extend(replicas);
        }
        if matches!(command, Command::BeginLineage { .. }) {
            self.requested.clear();
            self.changing.clear();
        }
    }
}

impl Sim {
    fn pools(&mut self) -> &mut Pools {
        self.pools.as_mut().expect("this seed has pools")
    }

    /// Returns the configured pool of a bay. A disk that moves to another bay can therefore change its pool.
    fn pool_of_bay(&self, bay: Bay) -> Pool {
        pool(self.pools.is_some() && bay.disk >= self.servers[bay.server].disks.len() / 2)
    }

    /// Returns the pool of each store path, as in a server's configuration.
    pub(crate) fn configured_pools(&self, server: usize) -> BTreeMap<PathBuf, Pool> {
        let bays = self.bays_of(server);
        let pools = bays.iter().map(|bay| self.pool_of_bay(*bay));
        paths(bays.len()).into_iter().zip(pools).collect()
    }

    /// Chooses the pool of a new volume.
    pub(crate) fn in_any_pool(&mut self, mut new: NewVolume) -> NewVolume {
        if let Some(pools) = &mut self.pools {
            new.pool = pool(pools.prng.chance(1, 2));
            pools.requested.insert(new.id, new.pool.clone());
        }
        new
    }

    pub(crate) fn schedule_pool_change(&mut self) {
        if let Some(pools) = &mut self.pools {
            let pause_ns = pools.prng.within(PAUSE_NS.0, PAUSE_NS.1);
            self.schedule(pause_ns, Task::ChangePool);
        }
    }

    pub(crate) fn on_pool_change_due(&mut self) {
        if self.faults_ended {
            return; // the last request continues
        }
        if self.metad.up {
            let mut others: Vec<VolumeId> = self.metad.state.volumes.keys().copied().collect();
            others.retain(|id| self.neighbours.has(*id) || self.is_guest_disk(*id));
            if !others.is_empty() {
                let nth = index(&mut self.pools().prng, others.len());
                self.change_pool(others[nth]);
            }
            self.change_pool(VOLUME);
        }
        self.schedule_pool_change();
    }

    /// Requests the other pool, or sometimes the current one, which moves replicas off disks that have left it.
    fn change_pool(&mut self, volume: VolumeId) {
        let record = &self.metad.state.volumes[&volume];
        let (is_default, was_changing) = (record.pool.is_default(), record.changing_pool);
        let stays = self.pools().prng.chance(1, 6);
        let target = pool(is_default != stays);
        // The command itself may create slices, which must be in the new pool already.
        let previous = self.pools().requested.insert(volume, target.clone());
        let change = VolumeChange::Pool(target.clone());
        let reply = self.execute(Command::ChangeVolume { volume, change });
        self.log(format_args!(
            "operator: requests pool {target} for {volume}: {reply:?}"
        ));
        if reply == Reply::Done {
            self.pools().changing.insert(volume);
            let is_reversed = was_changing && !stays;
            self.rare.add(Rare::PoolChangeReversed, is_reversed.into());
            self.check_ended_pool_changes();
        } else if let Some(previous) = previous {
            self.pools().requested.insert(volume, previous);
        } else {
            self.pools().requested.remove(&volume);
        }
    }

    /// Returns the pool that the operator has requested, or the recorded one after a restore of metad.
    fn requested_pool(&self, id: VolumeId) -> &Pool {
        let requested = self.pools.as_ref().and_then(|it| it.requested.get(&id));
        requested.unwrap_or(&self.metad.state.volumes[&id].pool)
    }

    fn is_outside_pool(&self, id: VolumeId, store: ReplicaId) -> bool {
        let store = self.metad.state.stores.get(&store.real_id());
        store.is_some_and(|store| store.pool != *self.requested_pool(id))
    }

    /// Checks the result of the last command. `minted_before` is the last slice number before it.
    pub(crate) fn check_pools(&mut self, minted_before: u32) {
        if self.pools.is_none() {
            return;
        }
        for nsid in (minted_before + 1..=self.metad.state.last_ids.nsid).map(Nsid) {
            if let Some(slice) = self.metad.state.slices.get(&nsid) {
                self.check_pool_of_new_slice(slice.volume, slice.store);
            }
        }
        self.check_ended_pool_changes();
    }

    fn check_pool_of_new_slice(&mut self, id: VolumeId, store: ReplicaId) {
        let volume = &self.metad.state.volumes[&id];
        // A clone has no choice: it is placed on the stores of its parent.
        if volume.clone_of.is_some() {
            let follows = volume.changing_pool && volume.phase == Phase::Ready;
            return self.rare.add(Rare::CloneChangedPool, follows.into());
        }
        if volume.changing_pool {
            self.rare.note(Rare::MovedToPool);
        } else if volume.phase == Phase::Ready {
            self.rare.note(Rare::MovedWithinPool);
        }
        if self.is_outside_pool(id, store) && !self.is_recreated(id, store) {
            self.fail_for_pool(id, &format!("has a new slice on {store}"));
        }
    }

    /// Returns whether the last command has removed a replica from the same store. Such a replica is recreated where it
    /// was (rules T16 and T17), which is not a placement.
    fn is_recreated(&self, id: VolumeId, store: ReplicaId) -> bool {
        let map = &self.metad.state.volumes[&id].map;
        let mut before = self.pools.iter().flat_map(|it| &it.replicas_before);
        before.any(|(volume, old)| {
            *volume == id && old.real_id() == store.real_id() && map.slot_of(*old).is_none()
        })
    }

    /// Checks that metad ends a change of pool only when no replica remains in the other pool.
    fn check_ended_pool_changes(&mut self) {
        for id in self.pools().changing.clone() {
            let volume = self.metad.state.volumes.get(&id);
            let Some(volume) = volume.filter(|volume| !volume.is_deleted()) else {
                self.pools().changing.remove(&id);
                continue;
            };
            if volume.changing_pool {
                continue;
            }
            let stores: Vec<ReplicaId> = volume.map.slots().map(|(_, store)| store).collect();
            self.pools().changing.remove(&id);
            self.rare.note(Rare::PoolReached);
            if let Some(store) = stores.iter().find(|it| self.is_outside_pool(id, **it)) {
                self.fail_for_pool(id, &format!("has ended its change of pool on {store}"));
            }
        }
    }

    fn fail_for_pool(&mut self, id: VolumeId, what: &str) {
        self.log_volume_state(id);
        let (name, pool) = (self.metad.state.volume_name(id), self.requested_pool(id));
        let finding = format!("volume {name} belongs in pool {pool}, but {what}");
        self.fail(finding);
    }

    /// Returns whether every replica can move to the other pool's disk in its own server.
    fn can_move_within_servers(&self, volume: &Volume) -> bool {
        let state = &self.metad.state;
        let mut stores = state.stores.values();
        let mut servers = BTreeSet::new();
        let mut slots = volume.map.slots();
        stores.all(|store| state.admin_state_of(store) == AdminState::Active)
            && slots.all(|(_, store)| servers.insert(self.bay_of(store).server))
    }

    /// Runs when the faults have ended and the leader has no move left that it can start.
    pub(crate) fn check_pools_at_end(&mut self) {
        if self.pools.is_none() || self.finding.is_some() {
            return;
        }
        let volume = self.main_volume();
        if self.plan_of_moves().is_empty() || self.can_move_within_servers(volume) {
            self.wait_briefly("the change of pool ends", |sim| {
                !sim.main_volume().changing_pool
            });
        }
        self.wait_briefly("metad has the configured pool of every store", |sim| {
            sim.metad.state.stores.iter().all(|(id, store)| {
                sim.find_bay(*id)
                    .is_none_or(|bay| store.pool == sim.pool_of_bay(bay))
            })
        });
    }
}
