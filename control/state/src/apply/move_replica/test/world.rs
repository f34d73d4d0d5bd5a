//! A model cluster for testing moves. The state machine and the planner are the real ones. The stores and the holders
//! are simulated, with the same rules as the real ones.

use super::super::super::clone::test::create;
use crate::desired_state::{DesiredSlice, slice_addresses, slices_of_server};
use crate::placement::moves::{MoveStatus, PlanInput, moves};
use crate::test::{TestCluster, VOL, requests, server, store, volume};
use crate::*;
use shardmap::units::{Nsid, ReplicaId, ServerId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// The number of stores, each on its own server. Volumes start on the first ones.
pub(super) const STORES: u32 = 6;
/// The maximum number of stores that drain at once. The others have enough capacity for everything.
const EMPTY_MAX: usize = 3;
/// The clone, if there is one.
const CLONE: VolumeId = VolumeId([9; 16]);
/// The number of rounds within which all moves must finish once the history has ended.
const ROUNDS_MAX: usize = 200;

/// The state of a slice's data on its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Medium {
    /// The slice is incomplete, and is marked as such.
    Part,
    /// It has missed writes.
    Stale,
    Whole,
    /// The slice lacks data, but looks complete.
    Blank,
}

pub(super) struct World {
    it: TestCluster,
    replicas: u8,
    volumes: Vec<VolumeId>,
    /// What is on the disks.
    media: BTreeMap<Nsid, Medium>,
    /// The parent slice with which each of the clone's slices was created.
    parents: BTreeMap<Nsid, Nsid>,
    /// Each holder's request to metad that has not been answered yet.
    asked: BTreeMap<VolumeId, Command>,
    /// Stores that have been offline for so long that they are being replaced.
    silent: BTreeSet<StoreId>,
    /// The recorded events, for `tla/TraceDispatcher.tla`.
    pub(super) recorded: Vec<String>,
}

/// Returns the name of a volume in the TLA+ model.
fn name_of(volume: VolumeId) -> &'static str {
    if volume == VOL { "v" } else { "c" }
}

fn numbers(slices: impl IntoIterator<Item = Nsid>) -> String {
    let numbers = slices.into_iter().map(|nsid| nsid.0.to_string());
    format!("{{{}}}", numbers.collect::<Vec<_>>().join(", "))
}

fn pick<T>(mut options: Vec<T>, which: usize) -> Option<T> {
    let at = which.checked_rem(options.len())?;
    Some(options.swap_remove(at))
}

impl World {
    /// Builds an attached volume, optionally with a clone.
    pub(super) fn begin(replicas: u8, with_clone: bool) -> Self {
        let mut it = TestCluster::with_servers(replicas.into());
        it.run(Command::CreateVolume(NewVolume {
            replicas,
            ..volume("v")
        }));
        it.confirm_all();
        let epoch = it.attach(1).epoch;
        let mut volumes = vec![VOL];
        if with_clone {
            it.run(requests::snapshot(&[VOL], "mon"));
            it.run(requests::complete(VOL, epoch, 1));
            it.run(create(CLONE, "c", VOL, 1));
            it.confirm_all();
            it.attach_volume(CLONE, 1);
            volumes.push(CLONE);
        }
        for i in u32::from(replicas) + 1..=STORES {
            it.run(server(i));
            it.run(store(i, i));
        }
        let slices = it.state.slices.keys();
        let media = slices.map(|nsid| (*nsid, Medium::Whole)).collect();
        let slices = (1..=STORES).flat_map(|store| slices_of_server(&it.state, ServerId(store)));
        let parents = slices.filter_map(|slice| Some((slice.nsid, slice.parent?.nsid)));
        let parents = parents.collect();
        let mut world = Self {
            it,
            replicas,
            volumes,
            media,
            parents,
            asked: BTreeMap::new(),
            silent: BTreeSet::new(),
            recorded: Vec::new(),
        };
        world.note("begin", "");
        world
    }

    /// Records an event, with all slices that metad knows after it.
    fn note(&mut self, what: &str, more: &str) {
        let slices = self.it.state.slices.iter().map(|(nsid, slice)| {
            let volume = &self.it.state.volumes[&slice.volume];
            let (store, shard_group) = (
                slice.store.real_id().0,
                volume.map.group_of_slot(slice.position),
            );
            let is = |set: &BTreeSet<ReplicaId>| !slice.dropped && set.contains(&slice.store);
            let stands = match (slice.dropped, is(&volume.isr), is(&volume.leaving)) {
                (true, ..) => "dropped",
                (_, true, true) => "leaving",
                (_, true, false) => "in",
                (_, false, true) => "left",
                (_, false, false) => "out",
            };
            let medium = match self.media.get(nsid) {
                None => "none",
                Some(Medium::Part) => "part",
                Some(Medium::Stale) => "stale",
                Some(Medium::Whole) => "whole",
                Some(Medium::Blank) => "blank",
            };
            let (volume_name, position) = (name_of(slice.volume), shard_group.position + 1);
            format!(
                "<<{nsid}, \"{volume_name}\", {store}, {position}, \"{stands}\", \"{medium}\">>",
                nsid = nsid.0
            )
        });
        let slices: Vec<_> = slices.collect();
        let line = format!("[a |-> \"{what}\", {more}d |-> {{{}}}]", slices.join(", "));
        self.recorded.push(line);
    }

    fn volume(&self, volume: VolumeId) -> &Volume {
        &self.it.state.volumes[&volume]
    }

    /// Returns the store and slice of each occupied replica slot.
    fn slices(&self, volume: VolumeId) -> Vec<(ReplicaId, Nsid)> {
        let parts = self.volume(volume).slices_by_slot();
        parts.map(|(_, store, nsid)| (store, nsid)).collect()
    }

    fn is_whole(&self, nsid: Nsid) -> bool {
        self.media.get(&nsid) == Some(&Medium::Whole)
    }

    /// Plays the leader: begins or advances one of the moves that can proceed.
    pub(super) fn poll(&mut self, which: usize) -> bool {
        let seen = PlanInput {
            avoid: self.silent.clone(),
            lost: self.silent.clone(),
            to_drain: self.silent.clone(),
            ..PlanInput::default()
        };
        let planned = moves(&self.it.state, &seen);
        let next = planned.iter().filter_map(|m| Some((m, m.change()?)));
        let Some((m, change)) = pick(next.collect(), which) else {
            return false;
        };
        let (volume, from, MoveStatus::Next(to)) = (m.volume, m.from, m.step.clone()) else {
            panic!("unexpected change: {change:?}")
        };
        let slices = self.slices(volume).into_iter();
        let leaves = slices.filter(|(store, _)| *store == from);
        let leaves = numbers(leaves.map(|(_, nsid)| nsid));
        let (last_ids, before) = (self.it.state.last_ids.nsid, self.volume(volume).clone());
        let reply = self.it.run(Command::ChangeVolume { volume, change });
        let has_begun = reply == Reply::Done && *self.volume(volume) != before;
        assert!(
            has_begun,
            "{volume} cannot go from {from} to {to}: {reply:?} after {:#?}",
            self.recorded
        );
        let what = format!("v |-> \"{}\", x |-> {leaves}, ", name_of(volume));
        match self.it.state.last_ids.nsid == last_ids {
            true if m.sets_destination => {} // the model has no stored plan
            true => self.note("tell", &what),
            false => self.note("place", &format!("{what}t |-> {}, ", to.real_id().0)),
        }
        true
    }

    /// Returns the slices that a store should create or remove, and can now.
    fn wanted(&self, store: u32) -> Vec<DesiredSlice> {
        let can = |slice: &DesiredSlice| match self.media.get(&slice.nsid) {
            Some(_) | None if slice.remove => !self.has_clone(slice.nsid),
            Some(_) => false,
            // A clone's slice can be created only if the parent's slice exists and is readable.
            None => slice.parent.is_none_or(|parent| {
                let parent = self.media.get(&parent.nsid);
                matches!(parent, Some(Medium::Whole | Medium::Stale))
            }),
        };
        let mut wanted = slices_of_server(&self.it.state, ServerId(store));
        wanted.retain(can);
        wanted
    }

    /// Returns whether the store has a clone of this slice.
    fn has_clone(&self, nsid: Nsid) -> bool {
        let mut parents = self.parents.iter();
        parents.any(|(clone, parent)| *parent == nsid && self.media.contains_key(clone))
    }

    /// Plays a storaged: creates or removes a slice.
    pub(super) fn serve(&mut self, store: u32, which: usize) -> bool {
        let Some(slice) = pick(self.wanted(store), which) else {
            return false;
        };
        let (nsid, store) = (slice.nsid, slice.store);
        let what = format!("n |-> {}, ", nsid.0);
        if slice.remove {
            self.media.remove(&nsid);
            self.it.run(Command::ConfirmSliceGone { store, nsid });
            self.note("gone", &what);
            return true;
        }
        let medium = match slice.confirmed {
            true => Medium::Part,
            false => Medium::Blank,
        };
        self.media.insert(nsid, medium);
        let parent = slice.parent.map(|parent| (nsid, parent.nsid));
        self.parents.extend(parent);
        self.it.confirm(nsid);
        self.note("make", &what);
        true
    }

    /// Plays a holder: resilvers a store.
    pub(super) fn fill(&mut self, which: usize) -> bool {
        let mut lacking = Vec::new();
        for id in &self.volumes {
            let isr = &self.volume(*id).isr;
            let (members, others): (Vec<_>, Vec<_>) = {
                let slices = self.slices(*id).into_iter();
                slices.partition(|(store, _)| isr.contains(store))
            };
            if members.iter().any(|(_, nsid)| self.is_whole(*nsid)) {
                let others = others.into_iter().map(|(_, nsid)| (*id, nsid));
                lacking.extend(others.filter(|(_, nsid)| {
                    let medium = self.media.get(nsid);
                    matches!(medium, Some(Medium::Part | Medium::Stale))
                }));
            }
        }
        let Some((volume, nsid)) = pick(lacking, which) else {
            return false;
        };
        self.media.insert(nsid, Medium::Whole);
        let what = format!("v |-> \"{}\", n |-> {}, ", name_of(volume), nsid.0);
        self.note("fill", &what);
        true
    }

    /// Returns the in-sync sets that the holder may request. Each adds a store that looks complete, or removes one that
    /// lacks data or that is leaving and no longer needed.
    fn sets(&self, id: VolumeId) -> Vec<BTreeSet<ReplicaId>> {
        let volume = self.volume(id);
        let addresses = slice_addresses(&self.it.state, volume);
        let isr = &volume.isr;
        let is_whole = |store: &ReplicaId| {
            let mut slices = addresses.iter();
            slices.any(|s| s.store == *store && isr.contains(store) && self.is_whole(s.nsid))
        };
        let leaving = addresses.iter().filter(|s| s.leaving).map(|s| s.store);
        let leaving: BTreeSet<ReplicaId> = leaving.collect();
        let stay = isr - &leaving;
        let map = &volume.map;
        let is_spared = map.period().all(|shard| {
            let stays = |store: ReplicaId| stay.contains(&store) && is_whole(&store);
            let places = map.groups_of_shard(shard);
            let taken = places.filter(|shard_group| map.stores_of_group(*shard_group).any(stays));
            taken.count() >= self.replicas.into()
        });
        let mut sets = Vec::new();
        for slice in &addresses {
            let store = BTreeSet::from([slice.store]);
            let medium = self.media.get(&slice.nsid);
            if !isr.contains(&slice.store) {
                let joins = matches!(medium, Some(Medium::Whole | Medium::Blank));
                sets.extend(joins.then(|| isr | &store));
            } else if (isr - &store).iter().any(is_whole) {
                let may_leave = !self.is_whole(slice.nsid) || slice.leaving && is_spared;
                sets.extend(may_leave.then(|| isr - &store));
            }
        }
        sets
    }

    /// Plays a holder: requests another in-sync set.
    pub(super) fn ask(&mut self, which: usize) -> bool {
        let free = self
            .volumes
            .iter()
            .filter(|id| !self.asked.contains_key(id));
        let sets = free.flat_map(|id| self.sets(*id).into_iter().map(|set| (*id, set)));
        let Some((id, set)) = pick(sets.collect(), which) else {
            return false;
        };
        let meant = self.slices(id).into_iter();
        let meant = meant.filter(|(store, _)| set.contains(store));
        let meant = numbers(meant.map(|(_, nsid)| nsid));
        let volume = self.volume(id);
        let command = requests::set_isr(id, volume.epoch, volume.seq.0, set);
        self.asked.insert(id, command);
        let what = format!("v |-> \"{}\", x |-> {meant}, ", name_of(id));
        self.note("ask", &what);
        true
    }

    /// Delivers a pending request to metad.
    pub(super) fn answer(&mut self, which: usize) -> bool {
        let asked = self.asked.keys().copied().collect();
        let Some(id) = pick(asked, which) else {
            return false;
        };
        let (before, slices) = (self.volume(id).isr.clone(), self.slices(id));
        let command = self.asked.remove(&id).expect("just seen");
        let what = format!("v |-> \"{}\", ", name_of(id));
        let reply = self.it.run(command);
        if !matches!(reply, Reply::IsrSet(_)) {
            assert!(matches!(reply, Reply::Refused(_)), "{reply:?}");
            self.note("unseated", &what);
            return true;
        }
        let left = &before - &self.volume(id).isr;
        for (_, nsid) in slices.iter().filter(|(store, _)| left.contains(store)) {
            let medium = self.media.get_mut(nsid);
            // It misses writes from now on.
            if let Some(medium) = medium.filter(|m| **m == Medium::Whole) {
                *medium = Medium::Stale;
            }
        }
        self.note("commit", &what);
        true
    }

    /// Moves the volume to the other host. A pending request of the old holder arrives too late.
    pub(super) fn take(&mut self, which: usize) {
        let id = self.volumes[which % self.volumes.len()];
        let host = self.volume(id).attachment.expect("a host has it").host.0;
        self.it.run(Command::ForceDetach { volume: id });
        self.it.attach_volume(id, 3 - host);
        if let Some(late) = self.asked.remove(&id) {
            assert!(matches!(self.it.run(late), Reply::Fenced { .. }));
        }
        self.note("take", &format!("v |-> \"{}\", ", name_of(id)));
    }

    fn is_drained(&self, store: StoreId) -> bool {
        let found = &self.it.state.stores[&store];
        self.it.state.admin_state_of(found) == AdminState::Draining
    }

    fn is_to_be_empty(&self, store: StoreId) -> bool {
        self.silent.contains(&store) || self.is_drained(store)
    }

    /// Starts draining a store, at the operator's request or because it is offline. Cancels the drain if one is in
    /// progress.
    pub(super) fn want(&mut self, store: u32, by_people: bool) {
        let id = StoreId(store);
        let all = || (1..=STORES).map(StoreId);
        let empty = all().filter(|store| self.is_to_be_empty(*store)).count();
        let (before, admin_state) = match self.is_to_be_empty(id) {
            true => (true, AdminState::Active),
            false if empty == EMPTY_MAX => return,
            false => (false, AdminState::Draining),
        };
        if before {
            self.silent.remove(&id);
        }
        if before && self.is_drained(id) || !before && by_people {
            self.it.run(Command::SetStoreAdminState {
                store: id,
                admin_state,
            });
        } else if !before {
            self.silent.insert(id);
        }
        let what = if before { "undrain" } else { "drain" };
        self.note(what, &format!("s |-> {store}, "));
    }

    /// Replaces a store's disk with a blank one.
    pub(super) fn lose(&mut self, store: u32) {
        let is_on_store = |store: StoreId, nsid: &Nsid| {
            self.it.state.slices[nsid].store.real_id() == store && self.media.contains_key(nsid)
        };
        let is_last = |id: &VolumeId| {
            let volume = self.volume(*id);
            let stay = &volume.isr - &volume.leaving;
            let stays = |(other, nsid): &(ReplicaId, Nsid)| {
                other.real_id() != StoreId(store) && stay.contains(other) && self.is_whole(*nsid)
            };
            !self.slices(*id).iter().any(stays)
        };
        let slices = self.it.state.slices.keys().copied();
        let lost: Vec<Nsid> = slices
            .filter(|nsid| is_on_store(StoreId(store), nsid))
            .collect();
        if lost.is_empty() || self.volumes.iter().any(is_last) {
            return;
        }
        for nsid in lost {
            self.media.remove(&nsid);
        }
        self.note("lose", &format!("s |-> {store}, "));
    }

    /// Runs all remaining work, and asserts that each volume is fully replicated on permitted stores and on no others.
    pub(super) fn settle(mut self) {
        for _ in 0..ROUNDS_MAX {
            let mut goes_on = self.poll(0) | self.fill(0) | self.ask(0) | self.answer(0);
            for store in 1..=STORES {
                goes_on |= self.serve(store, 0);
            }
            if !goes_on {
                return self.check_settled();
            }
        }
        panic!("it never ends: {:#?}", self.recorded);
    }

    fn check_settled(&self) {
        for id in &self.volumes {
            let volume = self.volume(*id);
            let is_well = |(store, nsid): &(ReplicaId, Nsid)| {
                let may_stay = !self.is_to_be_empty(store.real_id());
                volume.isr.contains(store) && self.is_whole(*nsid) && may_stay
            };
            let slices = self.slices(*id);
            assert!(
                slices.len() == usize::from(self.replicas) && slices.iter().all(is_well),
                "{volume:#?} after {:#?}",
                self.recorded
            );
        }
        let all = self.it.state.slices.len();
        assert_eq!(
            all,
            self.volumes.len() * usize::from(self.replicas),
            "{:#?}",
            self.recorded
        );
    }
}
