//! Random histories of a small cluster. Servers are added, drained, uncordoned and lost, and replica counts change, all
//! during moves. Whenever no move can proceed the plan must give a reason, and with enough servers every volume must
//! reach its requested placement.

use super::{change, clear_away, cloned_as, lab};
use crate::placement::moves::{Move, Seen, Step, moves};
use crate::query::successor;
use crate::test::{Cluster0, VOL, asks, server, store, volume};
use crate::{Command, Domain, NewVolume, Origin, Reply, Standing, Volume, VolumeChange};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use shardmap::level::Level;
use shardmap::map::Place;
use shardmap::units::{Generation, ServerId, ShardIndex, StoreId, VolumeId};
use std::collections::BTreeSet;
use std::fmt;

/// The histories are the same in every run, and take about a tenth of a second each.
const HISTORIES: u32 = 200;
const CLONES_MAX: usize = 2;
const REPLICAS_MAX: u8 = 3;
const SERVERS_ADDED_MAX: u8 = 2 * REPLICAS_MAX;
/// More steps than it takes to move everything.
const STEPS_MAX: usize = 400;

/// One step of a history. Each index selects one of the existing objects, modulo their number.
#[derive(Clone, Debug)]
enum Happening {
    /// Perform these of the possible work items, in order.
    Work(Vec<usize>),
    Rest,
    Stand(usize, Standing),
    Lose(usize),
    Add,
    Replicas(usize, u8),
    Clone(usize),
}

fn any_happening() -> impl Strategy<Value = Happening> {
    let which = || 0..60usize;
    let stands = |standing| which().prop_map(move |at| Happening::Stand(at, standing));
    prop_oneof![
        6 => prop::collection::vec(which(), 1..8).prop_map(Happening::Work),
        2 => Just(Happening::Rest),
        3 => stands(Standing::Draining),
        1 => stands(Standing::Cordoned),
        2 => stands(Standing::Active),
        2 => which().prop_map(Happening::Lose),
        1 => Just(Happening::Add),
        2 => (which(), 2..=REPLICAS_MAX).prop_map(|(at, n)| Happening::Replicas(at, n)),
        2 => which().prop_map(Happening::Clone),
    ]
}

/// An action that the leader or a holder can take next.
enum Work {
    Begin(Move),
    Join(VolumeId, StoreId),
    Leave(VolumeId, StoreId),
    /// The next holder keeps a leaving store that is needed again.
    Take(VolumeId),
}

/// The cluster under test. Each server has one store, with the same number as the server.
struct Years {
    it: Cluster0,
    lost: BTreeSet<StoreId>,
}

impl Years {
    fn new(servers: u32, replicas: u8) -> Self {
        let mut it = lab(servers, replicas);
        cloned_as(&mut it, &[]);
        let lost = BTreeSet::new();
        Self { it, lost }
    }

    fn happen(&mut self, happening: &Happening) {
        match *happening {
            Happening::Work(ref which) => which.iter().for_each(|which| _ = self.work(*which)),
            Happening::Rest => self.rest(),
            Happening::Stand(at, standing) => self.stand(self.store_at(at), standing),
            Happening::Lose(at) => self.lose(self.store_at(at)),
            Happening::Add => self.add(),
            Happening::Replicas(at, replicas) => {
                let volume = self.volume_at(at);
                self.it.run(change(volume, replicas, Domain::Server));
            }
            Happening::Clone(at) => self.make_clone(self.volume_at(at)),
        }
    }

    fn volume_at(&self, at: usize) -> VolumeId {
        let volumes = &self.it.state.volumes;
        *volumes.keys().nth(at % volumes.len()).unwrap()
    }

    fn there(&self) -> Vec<StoreId> {
        let stores = self.it.state.stores.keys().copied();
        stores.filter(|store| !self.lost.contains(store)).collect()
    }

    fn store_at(&self, at: usize) -> StoreId {
        let there = self.there();
        there[at % there.len()]
    }

    fn stand(&mut self, store: StoreId, standing: Standing) {
        let server = ServerId(store.0);
        self.it.run(Command::SetServerStanding { server, standing });
    }

    /// Loses a store, unless it has the last in-sync replica of a shard or the only one that is not leaving.
    fn lose(&mut self, store: StoreId) {
        let is_spared = |volume: &Volume| {
            let stays = |s: StoreId| s.disk() != store && !volume.leaving.contains(&s);
            let mut shards = volume.map.round();
            shards.all(|shard| places(volume, shard, |s| stays(s) && volume.isr.contains(&s)) > 0)
        };
        if self.it.state.volumes.values().all(is_spared) {
            assert_eq!(self.it.run(Command::GiveUpStore { store }), Reply::Done);
            self.stand(store, Standing::Draining);
            self.lost.insert(store);
        }
    }

    fn add(&mut self) {
        let number = u32::try_from(self.it.state.stores.len()).unwrap() + 1;
        self.it.run(server(number));
        self.it.run(store(number, number));
    }

    /// Creates a clone and snapshots it, so that it can be cloned in turn.
    fn make_clone(&mut self, of: VolumeId) {
        let count = self.it.state.volumes.len();
        let id = VolumeId([u8::try_from(count).unwrap(); 16]);
        let clone = Command::CreateClone {
            id,
            name: format!("c{count}"),
            origin: Origin {
                volume: of,
                generation: Generation(self.it.state.volumes[&of].head.0 - 1),
            },
            avoid: self.lost.clone(),
        };
        if count > CLONES_MAX || self.it.run(clone) != Reply::Volume(id) {
            return;
        }
        self.it.confirm_all();
        let generation = self.it.state.volumes[&id].head.0;
        let epoch = self.it.attach_volume(id, 1).epoch;
        self.it.run(asks::snapshot(&[id], "s"));
        self.it.run(asks::complete(id, epoch, generation));
        self.it.run(Command::ForceDetach { volume: id });
    }

    /// Returns the thorough plan, which the operator sees.
    fn plan(&self) -> Vec<Move> {
        self.moves(true)
    }

    fn moves(&self, thorough: bool) -> Vec<Move> {
        let seen = Seen {
            thorough,
            avoid: self.lost.clone(),
            lost: self.lost.clone(),
            ..Seen::default()
        };
        moves(&self.it.state, &seen)
    }

    fn can_go_on(&self) -> Vec<Work> {
        let plan = self
            .moves(false)
            .into_iter()
            .filter(|m| m.change().is_some());
        let mut work: Vec<Work> = plan.map(Work::Begin).collect();
        let volumes = &self.it.state.volumes;
        for (id, volume) in volumes.iter() {
            let of = volume.clone_of.map(|of| &volumes[&of.volume]);
            let can_join = |store: &StoreId| {
                let is_whole = |of: &Volume| {
                    let below = volume.beside(*store, of);
                    below.is_some_and(|below| of.isr.contains(&below))
                };
                !self.lost.contains(&store.disk()) && of.is_none_or(is_whole)
            };
            let out = volume.out_of_sync().filter(can_join);
            work.extend(out.map(|store| Work::Join(*id, store)));
            let leaving = volume.leaving.iter().filter(|s| may_leave(volume, **s));
            work.extend(leaving.map(|store| Work::Leave(*id, *store)));
            let is_needed = |s: &StoreId| successor(volume, *s).is_none() && !volume.can_spare(*s);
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
    fn work(&mut self, which: usize) -> bool {
        clear_away(&mut self.it);
        let mut work = self.can_go_on();
        if work.is_empty() {
            return false;
        }
        let before = self.copies();
        match work.swap_remove(which % work.len()) {
            Work::Begin(planned) => {
                let (volume, change) = (planned.volume, planned.change().unwrap());
                let reply = self.it.run(Command::ChangeVolume { volume, change });
                assert_eq!(reply, Reply::Done, "{planned:?}{self}");
                self.it.confirm_all();
            }
            Work::Join(volume, store) => self.it.maintain(volume, |isr| isr.insert(store)),
            Work::Leave(volume, store) => self.it.maintain(volume, |isr| isr.remove(&store)),
            Work::Take(volume) => self.it.maintain(volume, |_| ()),
        }
        let now = self.copies();
        let has_kept = now.iter().zip(&before).all(|(now, before)| now >= before);
        assert!(has_kept, "a replica was lost{self}");
        true
    }

    /// Counts the in-sync replicas on different servers for each shard of each volume, up to the requested number.
    fn copies(&self) -> Vec<usize> {
        let of_volume = |volume: &Volume| -> Vec<usize> {
            let of_shard = |shard| {
                let in_sync = volume
                    .map
                    .stores_of(shard)
                    .filter(|s| volume.isr.contains(s));
                let servers: BTreeSet<StoreId> = in_sync.map(StoreId::disk).collect();
                places(volume, shard, |s| volume.isr.contains(&s)).min(servers.len())
            };
            let wanted = |has: usize| has.min(volume.map.replicas().into());
            volume.map.round().map(of_shard).map(wanted).collect()
        };
        self.it.state.volumes.values().flat_map(of_volume).collect()
    }

    /// Performs all possible work. Asserts that remaining moves have a reason, and that no clone has fewer replicas
    /// than it could.
    fn rest(&mut self) {
        let ends = (0..STEPS_MAX).any(|_| !self.work(0));
        let (plan, volumes) = (self.plan(), &self.it.state.volumes);
        assert!(ends, "it never ends{self}");
        let stuck = plan.iter().filter(|m| matches!(m.step, Step::Stuck(_)));
        let stuck: BTreeSet<VolumeId> = stuck.map(|m| m.volume).collect();
        assert!(plan.is_empty() || !stuck.is_empty(), "all wait{self}");
        for (id, clone) in volumes.iter() {
            let of = clone.clone_of.map(|of| &volumes[&of.volume]);
            let Some(of) = of.filter(|_| !stuck.contains(id)) else {
                continue;
            };
            for shard in clone.map.round() {
                let can_have = places(of, shard, |s| of.isr.contains(&s) && self.takes(s));
                let can_have = can_have.min(clone.map.replicas().into());
                let has = places(clone, shard, |s| clone.isr.contains(&s));
                assert!(has >= can_have, "{shard} of a clone lacks a copy{self}");
            }
        }
    }

    fn takes(&self, store: StoreId) -> bool {
        let state = &self.it.state;
        state.standing_of(&state.stores[&store.disk()]) == Standing::Active
    }

    /// Adds servers until the plan is empty. Asserts that all drains have then finished and all volumes are fully
    /// replicated.
    fn end(&mut self) {
        self.rest();
        for store in self.there() {
            if self.it.state.servers[&ServerId(store.0)].standing == Standing::Cordoned {
                self.stand(store, Standing::Active);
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
            let mut shards = volume.map.round();
            let is_whole = shards.all(|shard| places(volume, shard, |_| true) >= replicas);
            let mut stores = volume.map.seats().map(|(_, store)| store);
            let has_left = stores.all(|store| self.takes(store) && volume.isr.contains(&store));
            let misplaced = volume.misplaced(&self.it.state, &Domain::Server);
            let is_settled = volume.map.is_settled() && misplaced.is_empty();
            assert!(is_whole && has_left && is_settled, "not as wanted{self}");
        }
    }
}

impl fmt::Display for Years {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = &self.it.state;
        let at = |place: Place| format!("{}.{}", place.layer.0, place.position);
        let standings: Vec<_> = state.servers.values().map(|s| s.standing).collect();
        write!(f, "\n  {standings:?}, lost: {:?}", self.lost)?;
        for volume in state.volumes.values() {
            let of = volume.clone_of.map(|of| state.volume_name(of.volume));
            write!(
                f,
                "\n  {} of {of:?} wants {}:",
                volume.name, volume.map.wanted
            )?;
            for (seat, store) in volume.map.seats() {
                write!(f, " {}@{}", at(volume.map.place_of(seat)), store.disk().0)?;
                let marks = [
                    (!volume.isr.contains(&store), "-out"),
                    (volume.coming.contains(&store), "-comes"),
                    (volume.leaving.contains(&store), "-leaves"),
                ];
                for (_, mark) in marks.iter().filter(|(is, _)| *is) {
                    f.write_str(mark)?;
                }
            }
        }
        for m in self.plan() {
            let (name, from) = (state.volume_name(m.volume), m.from.disk().0);
            write!(f, "\n  {name} {} from {from}: {:?}", at(m.place), m.step)?;
        }
        Ok(())
    }
}

/// Counts the shard groups of a shard that have a store for which `is` holds.
fn places(volume: &Volume, shard: ShardIndex, is: impl Fn(StoreId) -> bool) -> usize {
    let has = |place| volume.map.stores_at(place).any(&is);
    volume.map.replicas_apart(shard, has)
}

/// Returns whether a holder would remove a leaving store: each of its shards has enough other in-sync replicas, or the
/// store has a replacement and all remaining replicas are in sync.
fn may_leave(volume: &Volume, store: StoreId) -> bool {
    let place = volume.map.place_of_store(store).unwrap();
    let stays = |s: StoreId| !volume.leaving.contains(&s);
    let serves = |s: StoreId| stays(s) && volume.isr.contains(&s);
    let has_heir = volume.map.stores_at(place).any(serves);
    let is_spared = |shard| {
        let there = places(volume, shard, serves);
        there >= volume.map.replicas().into() || has_heir && there == places(volume, shard, stays)
    };
    let mut shards = volume.map.round().filter(|s| volume.map.holds(place, *s));
    volume.isr.contains(&store) && shards.all(is_spared)
}

/// A volume is moving to another store. One of its two clones has followed it when both stores begin to drain.
fn with_split_clones(level: Level) -> Years {
    let mut it = Cluster0::at_level(level, 3);
    it.run(Command::CreateVolume(NewVolume {
        replicas: 1,
        stride: Some(1),
        ..volume("v")
    }));
    it.confirm_all();
    let clones = [1, 2].map(|id| VolumeId([id; 16]));
    cloned_as(&mut it, &clones);
    let from = it.state.volumes[&VOL].map.stores[0];
    let to = StoreId(from.0 % 3 + 1);
    let mut run_move = |volume| {
        let change = VolumeChange::Move { from, to };
        let reply = it.run(Command::ChangeVolume { volume, change });
        assert_eq!(reply, Reply::Done);
        it.confirm_all();
        let leaving = it.state.volumes[&volume].leaving.clone();
        it.maintain(volume, |isr| {
            *isr = &(&*isr | &BTreeSet::from([to])) - &leaving
        });
    };
    [VOL, clones[0], clones[0]]
        .into_iter()
        .for_each(&mut run_move);
    let lost = BTreeSet::new();
    let mut years = Years { it, lost };
    for store in [from, to] {
        years.stand(store, Standing::Draining);
    }
    years
}

#[test]
fn a_drain_finishes_although_clones_are_split_between_two_draining_stores() {
    let mut years = with_split_clones(Level(13));
    years.rest();
    assert!(years.plan().is_empty(), "{years}");
    years.end();
}

#[test]
fn at_level_12_split_clones_are_reported() {
    let mut years = with_split_clones(Level(12));
    years.rest();
    assert!(years.to_string().contains("are split between"), "{years}");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: HISTORIES, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn no_history_of_a_small_cluster_ends_in_waiting(
        servers in 3..=6u32,
        replicas in 2..=REPLICAS_MAX,
        history in prop::collection::vec(any_happening(), 1..24),
    ) {
        let mut years = Years::new(servers, replicas);
        history.iter().for_each(|happening| years.happen(happening));
        years.end();
    }
}
