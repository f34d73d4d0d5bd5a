//! The life cycle of each configured store: probing its device, opening it, registering it with metad, and handling
//! failures, duplicate disks and disks that were reverted to an older image.

use crate::event::{Effect, Registered, Request, StoreNews};
use crate::metad_queue::Errand;
use crate::reopen::Fault;
use crate::server::Server;
use control_state::{Command, NewStore, Refusal};
use shardmap::level::Level;
use shardmap::units::{Life, Moment, Nsid, StoreId};
use std::collections::BTreeSet;
use std::path::PathBuf;
use store::{OpenFacts, Witness};
use uuid::Uuid;

#[derive(Debug, Default)]
pub(crate) struct Disk {
    path: PathBuf,
    /// The result of opening the store, while it is open.
    pub(crate) facts: Option<OpenFacts>,
    /// Why the store is not open or does not respond.
    pub(crate) failure: Option<String>,
    /// The store on this device, or the one that last opened here.
    store: Option<Uuid>,
    /// The store that the last probe found. The outer `None` means that the probe has not finished.
    pub(crate) found: Option<Option<Uuid>>,
    pub(crate) id: Option<StoreId>,
    /// For a reverted store, the slices that metad allows it to keep at the next open.
    kept: Option<BTreeSet<Nsid>>,
    /// The index of another disk that holds the same store and serves it, if the probe found a duplicate.
    pub(crate) copies: Option<usize>,
}

impl Disk {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self {
            path,
            ..Self::default()
        }
    }
}

impl Server {
    /// Handles a finished probe by opening the store. If the probe identified no store, the open reports what is wrong.
    pub(crate) fn on_looked(
        &mut self,
        now: Moment,
        index: usize,
        found: Option<Uuid>,
        random: [u32; 2],
        out: &mut Vec<Effect>,
    ) {
        self.disks[index].found = Some(found);
        self.disks[index].copies = None;
        if let Some(first) = found.and_then(|store| self.first_with(store, index)) {
            return self.refuse_copy(now, index, first, out);
        }
        let disk = &mut self.disks[index];
        let store = found.or_else(|| self.stores.get(&disk.path).copied());
        if disk.store != store {
            (disk.store, disk.id, disk.kept) = (store, None, None);
        }
        let lives = self.lives.iter().map(|(store, life)| (*store, *life));
        let known = lives.chain(self.doubts.iter().copied());
        let witness = Witness {
            random,
            known: known
                .map(|(store, life)| (store.into_bytes(), life))
                .collect(),
            kept: disk.kept.take(),
        };
        out.push(Effect::Request(Request::Open {
            store_index: index,
            cluster: self.cluster,
            witness,
        }));
    }

    /// Finds another disk that holds the same store and takes precedence, because it is in use or opened last.
    fn first_with(&self, store: Uuid, index: usize) -> Option<usize> {
        let was_last = |i: usize| self.stores.get(&self.disks[i].path) == Some(&store);
        let precedes = |i: usize| match self.disks[i].found {
            Some(found) if found != Some(store) => false,
            Some(_) if self.fates.is_in_use(i) => true,
            Some(_) | None => was_last(i) && !was_last(index),
        };
        (0..self.disks.len()).find(|i| *i != index && precedes(*i))
    }

    /// Refuses to open a duplicate. Only one of two disks with the same store is served, so the other becomes stale.
    fn refuse_copy(&mut self, now: Moment, index: usize, first: usize, out: &mut Vec<Effect>) {
        if self.disks[first].found.is_none() {
            // The other disk is still being probed, and the two may have swapped paths.
            return self.fates.failed(index, Fault::Absent, now);
        }
        self.fates.failed(index, Fault::Medium, now);
        let path = |i: usize| self.disks[i].path.display();
        let why = format!(
            "{} has the same store as {}; if it is a copy, erase it (`ubsctl store prepare --wipe`) or remove it \
             from storaged.toml",
            path(index),
            path(first)
        );
        self.say_not_opened(index, &why, out);
        // metad has one record for this store, and it belongs to the other disk.
        let disk = &mut self.disks[index];
        (disk.store, disk.id, disk.failure) = (None, None, Some(why));
        disk.copies = Some(first);
    }

    /// Returns a warning if another disk holds the same store, because the disk that is served may be the wrong one.
    pub fn doubt_about(&self, index: usize) -> Option<&str> {
        let copy = self.disks.iter().find(|disk| disk.copies == Some(index));
        copy.and_then(|disk| disk.failure.as_deref())
    }

    /// A store that does not open recommends `store prepare`, because it does not know what was at its path before.
    /// That would create a second, empty store. If a store was there, `store replace` refills the disk instead.
    fn with_remedy_for_known_store(&self, index: usize, why: String) -> String {
        match self.stores.get(&self.disks[index].path) {
            Some(store) => why.replace(
                "ubsctl store prepare",
                &format!("ubsctl store replace {store}"),
            ),
            None => why,
        }
    }

    fn say_not_opened(&self, index: usize, why: &String, out: &mut Vec<Effect>) {
        if self.disks[index].failure.as_ref() != Some(why) {
            out.push(Effect::NotOpened(why.clone()));
        }
    }

    pub(crate) fn on_store(
        &mut self,
        now: Moment,
        index: usize,
        news: StoreNews,
        out: &mut Vec<Effect>,
    ) {
        match news {
            StoreNews::Opened(facts) => {
                self.fates.opened(index, now);
                self.on_opened(index, *facts, out);
            }
            StoreNews::Failed(fault, why) => {
                let why = self.with_remedy_for_known_store(index, why);
                self.say_not_opened(index, &why, out);
                self.on_failed(now, index, fault);
                self.is_out(index, why);
            }
            StoreNews::Poisoned(why) => {
                self.fates.poisoned(index, now);
                self.is_out(index, format!("out of service, will be reopened: {why}"));
            }
            StoreNews::Released => self.fates.released(index, now),
            StoreNews::Doubted(life) => self.on_doubted(index, life, out),
            StoreNews::Recalled(life) => {
                if let Some(store) = self.disks[index].id {
                    let command = Command::WitnessStore { store, life };
                    self.errands.add(Errand::Tell(command));
                }
            }
            StoreNews::Stopped(life) => {
                self.fates.closed(index, now);
                if let Some(store) = self.disks[index].store {
                    self.remember_life(store, life, out);
                }
            }
            StoreNews::Silent(silent) => {
                let why = "the device does not answer; the store accepts no requests until it does";
                let disk = &mut self.disks[index];
                // A store that is out of service stays so, whether or not its device responds.
                if disk.facts.is_some() {
                    disk.failure = silent.then(|| why.to_owned());
                }
            }
            StoreNews::Grown(growth) => {
                if let Some(facts) = &mut self.disks[index].facts {
                    facts.capacity_bytes = growth.capacity_bytes;
                }
                self.register_store(index);
            }
        }
    }

    fn on_failed(&mut self, now: Moment, index: usize, fault: Fault) {
        let found = self.disks[index].found.flatten();
        match (fault, found) {
            (Fault::SetBack, Some(store)) => self.errands.add(Errand::SetBack(index, store)),
            // A probe must identify the store before metad can be asked about it.
            (Fault::SetBack, None) => return self.fates.failed(index, Fault::Medium, now),
            (Fault::Absent | Fault::Medium, _) => {}
        }
        self.fates.failed(index, fault, now);
    }

    fn on_opened(&mut self, index: usize, facts: OpenFacts, out: &mut Vec<Effect>) {
        let store = Uuid::from_bytes(facts.store);
        let path = &self.disks[index].path;
        if self.stores.insert(path.clone(), store) != Some(store) {
            // The store may have been at another path before.
            self.stores.retain(|p, other| p == path || *other != store);
            out.push(Effect::KeepStores(self.stores.clone()));
        }
        self.doubts.retain(|(of, _)| *of != store);
        self.remember_life(store, facts.life, out);
        self.wanted.opened(index, &facts.slices);
        let disk = &mut self.disks[index];
        if disk.store.replace(store) != Some(store) {
            disk.id = None;
        }
        (disk.facts, disk.failure) = (Some(facts), None);
        self.register_store(index);
    }

    fn remember_life(&mut self, store: Uuid, life: Life, out: &mut Vec<Effect>) {
        self.lives.insert(store, life);
        out.push(Effect::KeepLives(self.lives.clone()));
    }

    /// Records that the store is out of service, and why.
    fn is_out(&mut self, index: usize, why: String) {
        let disk = &mut self.disks[index];
        (disk.facts, disk.failure) = (None, Some(why));
        self.wanted.is_gone(index);
        self.register_store(index);
    }

    /// Closes a store that turned out to be reverted, so that it reopens with the open ID that it did not recognise.
    fn on_doubted(&mut self, index: usize, life: Life, out: &mut Vec<Effect>) {
        let doubt = self.disks[index].store.map(|store| (store, life));
        if doubt.is_some_and(|doubt| self.doubts.insert(doubt)) {
            self.fates.closing(index);
            let why = "reverted to an older state; reopening";
            self.is_out(index, why.to_owned());
            let request = Request::Close { store_index: index };
            out.push(Effect::Request(request));
        } // otherwise it is already stopping
    }

    /// Registers an open store and its size with metad. For a store that failed to open, looks up its ID instead, so
    /// that it can be reported as faulted rather than missing. Does nothing until the server itself is registered.
    pub(crate) fn register_store(&mut self, index: usize) {
        let Some(server) = self.id() else { return };
        let disk = &self.disks[index];
        if let Some(facts) = &disk.facts {
            let new = NewStore {
                cluster: self.cluster,
                server,
                uuid: Uuid::from_bytes(facts.store),
                size_bytes: facts.capacity_bytes,
                address: self.reactors.address_of(index),
            };
            self.errands.add(Errand::Store(index, new));
        } else if let Some(store) = disk.store
            && disk.id.is_none()
            && disk.failure.is_some()
        {
            self.errands.add(Errand::Name(index, store));
        }
    }

    /// Registers again the stores that are open but have no ID from metad.
    pub(crate) fn register_refused_stores(&mut self) {
        let refused = |disk: &Disk| disk.facts.is_some() && disk.id.is_none();
        let indexes = (0..self.disks.len()).filter(|index| refused(&self.disks[*index]));
        let indexes: Vec<usize> = indexes.collect();
        indexes
            .into_iter()
            .for_each(|index| self.register_store(index));
    }

    /// Handles the registration of a store that was open when the request was sent. `life` is the open ID that metad
    /// has recorded for it.
    pub(crate) fn on_store_registered(
        &mut self,
        index: usize,
        store: Uuid,
        id: StoreId,
        life: Option<Life>,
        out: &mut Vec<Effect>,
    ) {
        if self.disks[index].store != Some(store) {
            return; // the disk holds another store by now
        }
        // The ID may still be assigned to the disk where the store was before.
        let others = self.disks.iter_mut().filter(|disk| disk.id == Some(id));
        others.for_each(|disk| disk.id = None);
        self.disks[index].id = Some(id);
        if self.disks[index].facts.is_some() {
            self.wanted.registered(index, id);
        }
        if let Some(life) = life {
            let store_index = index;
            out.push(Effect::Request(Request::Recall { store_index, life }));
        }
    }

    /// Records metad's ID for a store that failed to open.
    pub(crate) fn on_named(&mut self, index: usize, store: Uuid, id: StoreId) {
        // The store may have opened on another disk in the meantime.
        let is_taken = self.disks.iter().any(|disk| disk.id == Some(id));
        if !is_taken && self.disks[index].store == Some(store) {
            self.disks[index].id = Some(id);
        }
    }

    /// Handles metad's record of a reverted store. If metad does not know the store, it has no slices to keep.
    pub(crate) fn on_set_back_known(
        &mut self,
        now: Moment,
        index: usize,
        known: Option<Registered>,
        out: &mut Vec<Effect>,
    ) {
        match known {
            None => self.open_set_back(now, index, BTreeSet::new()),
            Some(known) if known.life.is_some() => {
                self.errands.add_next(Errand::Ruling(index, known.id));
            }
            Some(_) => {
                let why = Refusal::finish_upgrade(Level::FIRST).to_string();
                self.leave_set_back(now, index, why, out);
            }
        }
    }

    /// Allows a reverted store to open. It keeps the slices in `kept`, and all others count as lost.
    pub(crate) fn open_set_back(&mut self, now: Moment, index: usize, kept: BTreeSet<Nsid>) {
        self.disks[index].kept = Some(kept);
        self.fates.closed(index, now);
    }

    /// Leaves a reverted store closed for now, and schedules a retry.
    pub(crate) fn leave_set_back(
        &mut self,
        now: Moment,
        index: usize,
        why: String,
        out: &mut Vec<Effect>,
    ) {
        let why = format!("reverted to an older state: {why}");
        self.say_not_opened(index, &why, out);
        self.disks[index].failure = Some(why);
        self.fates.released(index, now);
    }
}
