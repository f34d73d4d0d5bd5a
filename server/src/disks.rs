//! What becomes of each store, from the look at its device on.

use crate::errands::Errand;
use crate::event::{Effect, Registered, Request, StoreNews};
use crate::fates::Fault;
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
    /// What opening it found, while it is open.
    pub(crate) facts: Option<OpenFacts>,
    /// Why it is not, or does not answer.
    pub(crate) failure: Option<String>,
    /// Which store is there, or was when it opened last.
    store: Option<Uuid>,
    /// What the last look found; the outer `None`: it has not ended.
    pub(crate) found: Option<Option<Uuid>>,
    pub(crate) id: Option<StoreId>,
    /// It was set back, and these slices of it stay as they are.
    kept: Option<BTreeSet<Nsid>>,
    /// The look at it found the store of another place, which serves it.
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
    /// A look has ended: opens what is there. If that cannot be told, opening says what is wrong with it.
    pub(crate) fn on_looked(
        &mut self,
        now: Moment,
        index: usize,
        (found, random): (Option<Uuid>, [u32; 2]),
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

    /// Another place with the same store that comes first: it is in use, or was the one that opened last.
    fn first_with(&self, store: Uuid, index: usize) -> Option<usize> {
        let was_last = |i: usize| self.stores.get(&self.disks[i].path) == Some(&store);
        let precedes = |i: usize| match self.disks[i].found {
            Some(found) if found != Some(store) => false,
            Some(_) if self.fates.is_in_use(i) => true,
            Some(_) | None => was_last(i) && !was_last(index),
        };
        (0..self.disks.len()).find(|i| *i != index && precedes(*i))
    }

    /// Of two disks with one store only one is served: the other's data gets older from then on.
    fn refuse_copy(&mut self, now: Moment, index: usize, first: usize, out: &mut Vec<Effect>) {
        if self.disks[first].found.is_none() {
            // Somebody is looking. Perhaps the two have changed places.
            return self.fates.failed(index, Fault::Absent, now);
        }
        self.fates.failed(index, Fault::Medium, now);
        let path = |i: usize| self.disks[i].path.display();
        let why = format!(
            "{} has the same store as {}; if it is a copy, prepare it anew (`ubsctl store prepare --wipe`) or take it \
             out of storaged.toml",
            path(index),
            path(first)
        );
        self.say_not_opened(index, &why, out);
        // metad knows one store of this name, which is the other one.
        let disk = &mut self.disks[index];
        (disk.store, disk.id, disk.failure) = (None, None, Some(why));
        disk.copies = Some(first);
    }

    /// Why the store of this place may not be the one that is meant, although it serves.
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
                self.is_out(index, format!("out of service, to be tried again: {why}"));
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
                let why = "the device does not answer; the store takes nothing until it does";
                let disk = &mut self.disks[index];
                // One that is out of service stays so, whatever its device does.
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
            // Which one it is has to be seen first.
            (Fault::SetBack, None) => return self.fates.failed(index, Fault::Medium, now),
            (Fault::Absent | Fault::Medium, _) => {}
        }
        self.fates.failed(index, fault, now);
    }

    fn on_opened(&mut self, index: usize, facts: OpenFacts, out: &mut Vec<Effect>) {
        let store = Uuid::from_bytes(facts.store);
        let path = &self.disks[index].path;
        if self.stores.insert(path.clone(), store) != Some(store) {
            // It was behind another path before.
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

    /// It does not serve, for this reason.
    fn is_out(&mut self, index: usize, why: String) {
        let disk = &mut self.disks[index];
        (disk.facts, disk.failure) = (None, Some(why));
        self.wanted.is_gone(index);
        self.register_store(index);
    }

    /// A store was set back: it is stopped, and opened again with what is known of it now.
    fn on_doubted(&mut self, index: usize, life: Life, out: &mut Vec<Effect>) {
        let doubt = self.disks[index].store.map(|store| (store, life));
        if doubt.is_some_and(|doubt| self.doubts.insert(doubt)) {
            self.fates.closing(index);
            let why = "set back to an older state; opened anew";
            self.is_out(index, why.to_owned());
            let request = Request::Close { store_index: index };
            out.push(Effect::Request(request));
        } // else it is being stopped
    }

    /// Tells metad of a store and of its size, if it is open. One that is not is looked for there, so that it is
    /// reported as faulted and not only missing. Before metad knows the server it hears of no store.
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

    /// Those that are open, and metad does not know here.
    pub(crate) fn register_refused_stores(&mut self) {
        let refused = |disk: &Disk| disk.facts.is_some() && disk.id.is_none();
        let indexes = (0..self.disks.len()).filter(|index| refused(&self.disks[*index]));
        let indexes: Vec<usize> = indexes.collect();
        indexes
            .into_iter()
            .for_each(|index| self.register_store(index));
    }

    /// metad has a store that was open here a moment ago, under this name, and knows of this life.
    pub(crate) fn on_store_registered(
        &mut self,
        index: usize,
        (store, id): (Uuid, StoreId),
        life: Option<Life>,
        out: &mut Vec<Effect>,
    ) {
        if self.disks[index].store != Some(store) {
            return; // another one is there by now
        }
        // It may have been looked for elsewhere before.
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

    /// metad knows a store that does not open.
    pub(crate) fn on_named(&mut self, index: usize, store: Uuid, id: StoreId) {
        // It may serve in another place meanwhile.
        let is_taken = self.disks.iter().any(|disk| disk.id == Some(id));
        if !is_taken && self.disks[index].store == Some(store) {
            self.disks[index].id = Some(id);
        }
    }

    /// Whether metad knows a store that was set back. It has nothing on one that it does not know.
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

    /// A store that was set back may open: these slices stay as they are, all others are lost.
    pub(crate) fn open_set_back(&mut self, now: Moment, index: usize, kept: BTreeSet<Nsid>) {
        self.disks[index].kept = Some(kept);
        self.fates.closed(index, now);
    }

    /// It may not, now.
    pub(crate) fn leave_set_back(
        &mut self,
        now: Moment,
        index: usize,
        why: String,
        out: &mut Vec<Effect>,
    ) {
        let why = format!("set back to an older state: {why}");
        self.say_not_opened(index, &why, out);
        self.disks[index].failure = Some(why);
        self.fates.released(index, now);
    }
}
