//! A small cluster whose moves advance one step at a time. Whenever no move can proceed the plan must give a reason, and
//! with enough servers every volume must reach its requested placement.

use super::space::Space;
use super::{change, cloned_as, lab, lab_of, remove_dropped_slices};
use crate::fixtures::move_targets::{Blocked, Facts};
use crate::fixtures::s3_replica::BUCKET;
use crate::placement::moves::{Move, MoveStatus, PlanInput, moves, next_widening};
use crate::query::{is_beside_s3_slice, successor};
use crate::test::{TestCluster, VOL, requests, server, store, volume};
use crate::{
    AdminState, Command, Domain, NewSpaceLimits, NewStore, NewVolume, Origin, Reply, Volume,
    VolumeChange,
};
use shardmap::map::{FREE_SLOT, ShardGroup};
use shardmap::units::{Generation, ReplicaId, ServerId, ShardIndex, StoreId, VolumeId};
use std::collections::BTreeSet;
use std::fmt;

const CLONES_MAX: usize = 4;
pub(super) const REPLICAS_MAX: u8 = 3;
const SERVERS_ADDED_MAX: u8 = 2 * REPLICAS_MAX;
/// More steps than it takes to move everything.
const STEPS_MAX: usize = 4_000;

/// One step of a history. Each index selects one of the existing objects, modulo their number.
#[derive(Clone, Debug)]
pub(super) enum Operation {
    /// Perform these of the possible work items, in order.
    Work(Vec<usize>),
    Rest,
    SetAdminState(usize, AdminState),
    Lose(usize),
    /// The holder of this volume removes its replicas on this store from the in-sync set. They can rejoin.
    Outage(usize, usize),
    Add,
    Replicas(usize, u8),
    Clone(usize),
    /// Flatten a clone, whose stores all finish at once.
    Flatten(usize),
    /// Request this many full replicas, with or without an S3 replica.
    S3Replica(usize, u8, bool),
    /// Start or stop a rebalance.
    Rebalance(bool),
    /// Other volumes use this percentage of a store.
    Fill(usize, u64),
    /// This percentage of a volume has data.
    Write(usize, u64),
}

/// An action that the leader or a holder can take next.
enum Work {
    Begin(Move),
    Join(VolumeId, ReplicaId),
    Leave(VolumeId, ReplicaId),
    /// The next holder keeps a leaving store that is needed again.
    Take(VolumeId),
    /// Make the first backup of an S3 replica.
    BackUp(VolumeId),
}

/// The cluster under test. Each server has one store, with the same number as the server.
pub(super) struct Model {
    pub(super) it: TestCluster,
    pub(super) lost: BTreeSet<StoreId>,
    pub(super) space: Space,
}

impl Model {
    pub(super) fn new(servers: u32, replicas: u8) -> Self {
        let mut it = lab(servers, replicas);
        cloned_as(&mut it, &[]);
        Self::of(it)
    }

    pub(super) fn of(it: TestCluster) -> Self {
        Self {
            it,
            lost: BTreeSet::new(),
            space: Space::default(),
        }
    }

    pub(super) fn perform(&mut self, operation: &Operation) {
        match *operation {
            Operation::Work(ref which) => which.iter().for_each(|which| _ = self.work(*which)),
            Operation::Rest => self.rest(),
            Operation::SetAdminState(at, admin_state) => {
                self.change_admin_state(self.store_at(at), admin_state)
            }
            Operation::Lose(at) => self.lose(self.store_at(at)),
            Operation::Outage(volume, store) => {
                self.remove_from_isr(self.volume_at(volume), self.store_at(store));
            }
            Operation::Add => self.add(),
            Operation::Fill(at, percent) => {
                _ = self.space.others_percent.insert(self.store_at(at), percent)
            }
            Operation::Write(at, percent) => {
                _ = self
                    .space
                    .written_percent
                    .insert(self.volume_at(at), percent)
            }
            Operation::Rebalance(is_on) => {
                self.it.run(Command::SetSpaceLimits(NewSpaceLimits {
                    even_out: Some(is_on),
                    ..NewSpaceLimits::default()
                }));
            }
            Operation::Replicas(at, replicas) => {
                let volume = self.volume_at(at);
                self.it.run(change(volume, replicas, Domain::Server));
            }
            Operation::Clone(_) if self.it.state.volumes.len() > CLONES_MAX => {}
            Operation::Clone(at) => _ = self.make_clone(self.volume_at(at)),
            Operation::Flatten(at) => {
                let volume = self.volume_at(at);
                for nsid in self.it.state.volumes[&volume].slices.clone() {
                    let change = VolumeChange::SliceFlattened(nsid);
                    self.it.run(Command::ChangeVolume { volume, change });
                }
            }
            Operation::S3Replica(at, replicas, has_s3) => {
                let (domain, bucket) =
                    (Domain::Server, if has_s3 { BUCKET } else { "" }.to_owned());
                let change = VolumeChange::ReplicationWithS3 {
                    replicas,
                    domain,
                    bucket,
                };
                let volume = self.volume_at(at);
                self.it.run(Command::ChangeVolume { volume, change });
            }
        }
    }

    fn volume_at(&self, at: usize) -> VolumeId {
        let volumes = &self.it.state.volumes;
        *volumes.keys().nth(at % volumes.len()).unwrap()
    }

    fn remaining_stores(&self) -> Vec<StoreId> {
        let stores = self.it.state.stores.keys().copied();
        stores.filter(|store| !self.lost.contains(store)).collect()
    }

    fn store_at(&self, at: usize) -> StoreId {
        let remaining_stores = self.remaining_stores();
        remaining_stores[at % remaining_stores.len()]
    }

    pub(super) fn change_admin_state(&mut self, store: StoreId, admin_state: AdminState) {
        let server = ServerId(store.0);
        self.it.run(Command::SetServerAdminState {
            server,
            admin_state,
        });
    }

    /// Loses a store, unless it has the last in-sync replica of a shard or the only one that is not leaving.
    pub(super) fn lose(&mut self, store: StoreId) {
        let is_spared = |volume| can_do_without(volume, store);
        if self.it.state.volumes.values().all(is_spared) {
            assert_eq!(
                self.it.run(Command::DeclareStoreLost { store }),
                Reply::Done
            );
            self.change_admin_state(store, AdminState::Draining);
            self.lost.insert(store);
        }
    }

    /// Removes a volume's replicas on a store from the in-sync set, unless the volume needs them.
    pub(super) fn remove_from_isr(&mut self, id: VolumeId, store: StoreId) {
        if !can_do_without(&self.it.state.volumes[&id], store) {
            return;
        }
        let epoch = self.it.attach_volume(id, 1).epoch;
        let Volume { seq, mut isr, .. } = self.it.state.volumes[&id].clone();
        isr.retain(|replica| replica.real_id() != store);
        let reply = self.it.run(requests::set_isr(id, epoch, seq.0, isr));
        assert!(matches!(reply, Reply::IsrSet(_)), "{reply:?}{self}");
        self.it.run(Command::ForceDetach { volume: id });
    }

    pub(super) fn add(&mut self) {
        let number = u32::try_from(self.it.state.stores.len()).unwrap() + 1;
        self.it.run(server(number));
        self.it.run(store(number, number));
    }

    /// Creates a clone and snapshots it, so that it can be cloned in turn.
    pub(super) fn make_clone(&mut self, parent: VolumeId) -> Option<VolumeId> {
        let count = self.it.state.volumes.len();
        let id = VolumeId([u8::try_from(count).unwrap(); 16]);
        let clone = Command::CreateClone {
            id,
            name: format!("c{count}"),
            origin: Origin {
                volume: parent,
                generation: Generation(self.it.state.volumes[&parent].head.0 - 1),
            },
            avoid: self.lost.clone(),
        };
        if self.it.run(clone) != Reply::Volume(id) {
            return None;
        }
        self.it.confirm_all();
        let generation = self.it.state.volumes[&id].head.0;
        let epoch = self.it.attach_volume(id, 1).epoch;
        self.it.run(requests::snapshot(&[id], "s"));
        self.it.run(requests::complete(id, epoch, generation));
        self.it.run(Command::ForceDetach { volume: id });
        Some(id)
    }

    /// Returns the thorough plan, which the operator sees.
    pub(super) fn plan(&self) -> Vec<Move> {
        self.moves(true)
    }

    fn input(&self, thorough: bool) -> PlanInput {
        PlanInput {
            thorough,
            ..self.space.plan_input(&self.it.state, &self.lost)
        }
    }

    fn moves(&self, thorough: bool) -> Vec<Move> {
        moves(&self.it.state, &self.input(thorough))
    }

    /// Widens a stride if the leader would.
    fn widen(&mut self) -> bool {
        let next = next_widening(&self.it.state, &self.input(false), &self.moves(false));
        next.is_some_and(|(volume, widening)| {
            let change = VolumeChange::Widen(widening);
            assert_eq!(
                self.it.run(Command::ChangeVolume { volume, change }),
                Reply::Done,
                "{self}"
            );
            true
        })
    }

    /// Asserts that no store could take a replica whose move is blocked, or waits for a store that is full.
    fn check_no_target_is_missed(&self, plan: &[Move]) {
        let (state, input) = (&self.it.state, self.input(true));
        let works = |store: &StoreId| {
            !input.avoid.contains(store) && input.too_small.iter().all(|(_, it)| it != store)
        };
        let facts = Facts {
            state,
            free_bytes: state
                .stores
                .keys()
                .filter(|it| works(it))
                .map(|it| (*it, input.usage.get(it).map_or(u64::MAX, |it| it.free)))
                .collect(),
            bytes_at: &|id, stride| self.space.bytes_at(state, id, stride),
        };
        for m in plan.iter().filter(|m| m.step != MoveStatus::Waits) {
            let volume = &state.volumes[&m.volume];
            if matches!(m.step, MoveStatus::Running(to) if to == FREE_SLOT || volume.isr.contains(&to) || !input.full.contains(&to.real_id()))
            {
                continue;
            }
            let from = Some(m.from).filter(|it| *it != FREE_SLOT);
            let is_repair = from.is_some_and(|it| self.lost.contains(&it.real_id()));
            let targets = facts.targets(Blocked {
                volume: m.volume,
                from,
                shard_group: m.shard_group,
                is_repair,
            });
            assert_eq!(targets, [], "{m:?} could move{self}");
        }
    }

    /// Asserts that the first volume of a family has a slice on each store of its clones, and that the stored plan
    /// names only such stores.
    fn check_families(&self) {
        let state = &self.it.state;
        for (id, volume) in state.volumes.iter() {
            let first = &state.volumes[&state.first_parent(*id)];
            let mut stores = volume.map.full_slots();
            assert!(
                stores.all(|(_, it)| volume.alias_in(it, first).is_some()),
                "a clone is alone{self}"
            );
            for it in &volume.destinations {
                let count = volume.map.stores_of_group(it.shard_group).count();
                assert!(
                    count != 1 && volume.clone_of.is_none(),
                    "{it:?} is outdated{self}"
                );
            }
        }
    }

    fn can_go_on(&self) -> Vec<Work> {
        let plan = self
            .moves(false)
            .into_iter()
            .filter(|m| m.change().is_some());
        let mut work: Vec<Work> = plan.map(Work::Begin).collect();
        let volumes = &self.it.state.volumes;
        for (id, volume) in volumes.iter() {
            let parent = volume.clone_of.map(|origin| &volumes[&origin.volume]);
            let can_join = |store: &ReplicaId| {
                let is_whole = |parent: &Volume| {
                    let below = volume.alias_in(*store, parent);
                    below.is_some_and(|below| parent.isr.contains(&below))
                };
                !self.lost.contains(&store.real_id())
                    && self.space.can_join(&self.it.state, *id, *store)
                    && (volume.map.is_s3_store(*store) || parent.is_none_or(is_whole))
            };
            let lacks_backup = volume.wanted_s3_replica().is_some() && volume.s3_base().is_none();
            work.extend(lacks_backup.then_some(Work::BackUp(*id)));
            let out = volume.out_of_sync().filter(can_join);
            work.extend(out.map(|store| Work::Join(*id, store)));
            let leaving = volume.leaving.iter().filter(|s| may_leave(volume, **s));
            work.extend(leaving.map(|store| Work::Leave(*id, *store)));
            let is_needed = |s: &ReplicaId| self.it.state.is_needed_again(volume, *s);
            work.extend(
                volume
                    .leaving
                    .iter()
                    .any(is_needed)
                    .then_some(Work::Take(*id)),
            );
        }
        work
    }

    /// Performs one work item, or returns false if there is none. Asserts that no shard loses a required replica.
    pub(super) fn work(&mut self, which: usize) -> bool {
        remove_dropped_slices(&mut self.it);
        self.space.remember_too_small(&self.it.state);
        let mut work = self.can_go_on();
        if work.is_empty() {
            return self.widen();
        }
        let (before, servers_before) = (self.copies(), self.servers_with_s3());
        match work.swap_remove(which % work.len()) {
            Work::Begin(planned) => {
                let (volume, change) = (planned.volume, planned.change().unwrap());
                let reply = self.it.run(Command::ChangeVolume { volume, change });
                assert_eq!(reply, Reply::Done, "{planned:?}{self}");
                let slices = self.it.state.slices.iter();
                let new = slices
                    .filter(|(_, it)| !it.confirmed)
                    .map(|(nsid, _)| *nsid);
                Vec::from_iter(new)
                    .into_iter()
                    .for_each(|nsid| self.it.confirm(nsid));
            }
            Work::Join(volume, store) => self
                .it
                .run_offline_resilver(volume, |isr| isr.insert(store)),
            Work::Leave(volume, store) => self
                .it
                .run_offline_resilver(volume, |isr| isr.remove(&store)),
            Work::Take(volume) => self.it.run_offline_resilver(volume, |_| ()),
            Work::BackUp(volume) => _ = self.it.back_up(volume),
        }
        self.check_families();
        let now = self.copies();
        let has_kept = now.iter().zip(&before).all(|(now, before)| now >= before);
        assert!(has_kept, "a replica was lost{self}");
        let mut servers = self.servers_with_s3().into_iter().zip(servers_before);
        assert!(
            servers.all(|(now, before)| now >= before),
            "an S3 replica protects less than before{self}"
        );
        true
    }

    /// Counts the in-sync replicas on different servers for each shard of each volume, up to the requested number.
    fn copies(&self) -> Vec<usize> {
        let of_volume = |volume: &Volume| -> Vec<usize> {
            let of_shard = |shard| count_copies(volume, shard, |_| true);
            let wanted = |has: usize| has.min(volume.map.replicas().into());
            volume.map.period().map(of_shard).map(wanted).collect()
        };
        self.it.state.volumes.values().flat_map(of_volume).collect()
    }

    /// Counts the servers with an in-sync replica of either kind, for each shard of the volumes that should have an S3
    /// replica, up to the requested number. A store stops counting when metad marks it as leaving.
    fn servers_with_s3(&self) -> Vec<usize> {
        let volumes = self
            .it
            .state
            .volumes
            .values()
            .filter(|v| v.wanted_s3_replica().is_some());
        let shards =
            volumes.flat_map(|volume| volume.map.period().map(move |shard| (volume, shard)));
        let counts = shards.map(|(volume, shard)| {
            let groups: Vec<ShardGroup> = volume.map.groups_of_shard(shard).collect();
            groups_on_distinct_servers(volume, &groups, &[])
                .min(usize::from(volume.map.replicas()) + 1)
        });
        counts.collect()
    }

    /// Performs all possible work. Asserts that remaining moves have a reason, and that no clone has fewer replicas
    /// than it could.
    pub(super) fn rest(&mut self) {
        let ends = (0..STEPS_MAX).any(|_| !self.work(0));
        let (plan, volumes) = (self.plan(), &self.it.state.volumes);
        assert!(ends, "it never ends{self}");
        let stuck = plan
            .iter()
            .filter(|m| matches!(m.step, MoveStatus::Stuck(_)));
        let stuck: BTreeSet<VolumeId> = stuck.map(|m| m.volume).collect();
        let full = self.input(true).full;
        let mut stale = volumes.values().flat_map(Volume::out_of_sync);
        let awaits_space = stale.any(|store| full.contains(&store.real_id()));
        assert!(
            plan.is_empty() || !stuck.is_empty() || awaits_space,
            "all wait{self}"
        );
        self.check_no_target_is_missed(&plan);
        for (id, clone) in volumes.iter() {
            let parent = clone.clone_of.map(|origin| &volumes[&origin.volume]);
            let Some(parent) = parent.filter(|_| !stuck.contains(id) && self.space.is_empty())
            else {
                continue;
            };
            for shard in clone.map.period() {
                let can_have = count_copies(parent, shard, |s| self.takes(s));
                let can_have = can_have.min(clone.map.replicas().into());
                let has = count_copies(clone, shard, |_| true);
                assert!(has >= can_have, "{shard} of a clone lacks a copy{self}");
            }
        }
    }

    fn takes(&self, store: ReplicaId) -> bool {
        let state = &self.it.state;
        state.admin_state_of(&state.stores[&store.real_id()]) == AdminState::Active
    }

    /// Adds servers until the plan is empty. Asserts that all drains have then finished and all volumes are fully
    /// replicated.
    pub(super) fn end(&mut self) {
        self.rest();
        self.space = Space::default();
        for store in self.remaining_stores() {
            if self.it.state.servers[&ServerId(store.0)].admin_state == AdminState::Cordoned {
                self.change_admin_state(store, AdminState::Active);
            }
        }
        self.rest();
        for _ in 0..SERVERS_ADDED_MAX {
            if self.plan().is_empty() {
                break;
            }
            self.add();
            self.rest();
        }
        let volumes = &self.it.state.volumes;
        assert!(self.plan().is_empty(), "a replica has no target{self}");
        for volume in volumes.values() {
            let replicas = usize::from(volume.map.replicas());
            let mut shards = volume.map.period();
            let is_whole = shards.all(|shard| count_groups(volume, shard, |_| true) >= replicas);
            let mut stores = volume.map.slots().map(|(_, store)| store);
            let has_left = stores.all(|store| self.takes(store) && volume.isr.contains(&store));
            let misplaced = volume.misplaced(&self.it.state, &Domain::Server);
            let is_settled = volume.map.has_one_store_per_group() && misplaced.is_empty();
            assert!(is_whole && has_left && is_settled, "not as wanted{self}");
            let gateways = volume
                .wanted_s3_replica()
                .map_or(0, |_| volume.s3_groups().count());
            let mut full = volume.map.full_slots();
            let is_apart =
                !full.any(|(_, store)| is_beside_s3_slice(&self.it.state, volume, store));
            assert!(
                is_apart && volume.map.s3_stores().count() == gateways,
                "the S3 replica is not as wanted{self}"
            );
        }
    }
}

impl fmt::Display for Model {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = &self.it.state;
        let at = |shard_group: ShardGroup| {
            format!("{}.{}", shard_group.replica_set.0, shard_group.position)
        };
        let admin_states: Vec<_> = state.servers.values().map(|s| s.admin_state).collect();
        write!(
            f,
            "\n  {admin_states:?}, lost: {:?}, {:?}",
            self.lost, self.space
        )?;
        for (store, usage) in self.input(true).usage {
            write!(f, " {}: {} GiB", store.0, usage.used >> 30)?;
        }
        for volume in state.volumes.values() {
            let parent = volume
                .clone_of
                .map(|origin| state.volume_name(origin.volume));
            write!(
                f,
                "\n  {} of {parent:?} wants {}:",
                volume.name, volume.map.desired_replicas
            )?;
            for (slot, store) in volume.map.slots() {
                write!(
                    f,
                    " {}@{}",
                    at(volume.map.group_of_slot(slot)),
                    store.real_id().0
                )?;
                let index_keys = [
                    (!volume.isr.contains(&store), "-out"),
                    (volume.joining.contains(&store), "-comes"),
                    (volume.leaving.contains(&store), "-leaves"),
                ];
                for (_, key) in index_keys.iter().filter(|(is, _)| *is) {
                    f.write_str(key)?;
                }
            }
        }
        for m in self.plan() {
            let (name, from) = (state.volume_name(m.volume), m.from.real_id().0);
            write!(
                f,
                "\n  {name} {} from {from}: {:?}",
                at(m.shard_group),
                m.step
            )?;
        }
        Ok(())
    }
}

/// Returns whether each shard has an in-sync replica on another store that is not leaving.
fn can_do_without(volume: &Volume, store: StoreId) -> bool {
    let serves = |s: ReplicaId| s.real_id() != store && volume.stays_in_sync(s);
    let mut shards = volume.map.period();
    shards.all(|shard| volume.map.stores_of(shard).any(serves))
}

/// Counts the shard groups of a shard that have a store for which `is` holds.
fn count_groups(volume: &Volume, shard: ShardIndex, is: impl Fn(ReplicaId) -> bool) -> usize {
    let has = |shard_group| volume.map.stores_of_group(shard_group).any(&is);
    volume.map.replicas_in_distinct_domains(shard, has)
}

/// Counts the in-sync replicas of a shard for which `is` holds. Those of one shard group or server count once.
fn count_copies(volume: &Volume, shard: ShardIndex, is: impl Fn(ReplicaId) -> bool) -> usize {
    let counts = |store: ReplicaId| volume.isr.contains(&store) && is(store);
    let stores = volume.map.stores_of(shard).filter(|store| counts(*store));
    let servers: BTreeSet<StoreId> = stores.map(ReplicaId::real_id).collect();
    count_groups(volume, shard, counts).min(servers.len())
}

/// Returns how many of these shard groups can each be given a different server on which it is in sync, other than those
/// in `taken`.
fn groups_on_distinct_servers(volume: &Volume, groups: &[ShardGroup], taken: &[StoreId]) -> usize {
    let Some((first, rest)) = groups.split_first() else {
        return 0;
    };
    let in_sync = volume
        .map
        .stores_of_group(*first)
        .filter(|s| volume.stays_in_sync(*s));
    let free = in_sync
        .map(ReplicaId::real_id)
        .filter(|server| !taken.contains(server));
    let with_first = free
        .map(|server| 1 + groups_on_distinct_servers(volume, rest, &[taken, &[server]].concat()));
    with_first.fold(groups_on_distinct_servers(volume, rest, taken), usize::max)
}

/// Returns whether a holder would remove a leaving store: each of its shards has enough other in-sync replicas, or the
/// store has a replacement and all remaining replicas are in sync. It waits for a successor that is out of sync.
fn may_leave(volume: &Volume, store: ReplicaId) -> bool {
    let shard_group = volume.map.group_of_store(store).unwrap();
    let stays = |s: ReplicaId| !volume.leaving.contains(&s);
    let serves = |s: ReplicaId| stays(s) && volume.isr.contains(&s);
    let has_replacement = volume.map.stores_of_group(shard_group).any(serves);
    let is_spared = |shard| {
        let serving = count_groups(volume, shard, serves);
        serving >= volume.map.replicas().into()
            || has_replacement && serving == count_groups(volume, shard, stays)
    };
    let mut shards = volume
        .map
        .period()
        .filter(|s| volume.map.holds(shard_group, *s));
    let is_paused = successor(volume, store).is_none() && volume.awaits_s3_replica(store);
    let frees_slot = has_replacement || volume.is_group_leaving(shard_group);
    volume.isr.contains(&store) && !is_paused && frees_slot && shards.all(is_spared)
}

/// A volume with the smallest stride has a tree of clones. `parents` selects the parent of each clone.
pub(super) fn with_family(servers: u32, replicas: u8, parents: &[usize]) -> Model {
    let new = NewVolume {
        replicas,
        stride: Some(replicas.into()),
        ..volume("v")
    };
    let mut it = lab_of(servers, new);
    cloned_as(&mut it, &[]);
    let mut model = Model::of(it);
    let mut family = vec![VOL];
    for parent in parents {
        family.extend(model.make_clone(family[parent % family.len()]));
    }
    model
}

/// A volume with one clone has begun to move to a fourth store.
pub(super) fn rebalancing(replicas: u8) -> Model {
    let mut it = lab_of(
        3,
        NewVolume {
            replicas,
            size_bytes: 8 << 30,
            ..volume("v")
        },
    );
    cloned_as(&mut it, &[]);
    let mut model = Model::of(it);
    model.perform(&Operation::Clone(0));
    // Of two stores with the same slices, the larger one is emptier.
    model.it.run(server(4));
    let Command::RegisterStore(new) = store(4, 4) else {
        unreachable!()
    };
    model.it.run(Command::RegisterStore(NewStore {
        size_bytes: 256 << 30,
        ..new
    }));
    model.perform(&Operation::Rebalance(true));
    assert!(model.work(0), "the rebalance begins");
    model
}
