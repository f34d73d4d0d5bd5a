//! The server's state machine: admission of hosts, registration with metad, and timers. `disks.rs` handles the stores.

use crate::desired_slices::Wanted;
use crate::disks::Disk;
use crate::event::{Answer, Effect, Event, Request, SliceEnd, SliceNews};
use crate::metad_queue::{Errand, Errands};
use crate::reactors::Reactors;
use crate::reopen::Fates;
use control_state::desire::was_restored_between;
use control_state::{Command, DesiredSlice, NewServer, Reply};
use shardmap::units::{Life, Moment, Nsid, ServerId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use store::OpenFacts;
use uuid::Uuid;

/// How long the server waits for slow stores before it accepts connections. A host that connects then uses the open
/// stores, and holds its IO for the others.
const SLOW_STORES_WAIT_MS: u64 = 10_000;
/// The same wait if there are standard hosts, which remove a device whose namespace is missing.
const SLOW_STORES_WAIT_STANDARD_MS: u64 = 60_000;
/// The delay before a slice request that a store refused is retried.
const REFUSED_PAUSE_MS: u64 = 5000;
/// The delay before a store registration or volume growth that metad refused is retried.
const UNKNOWN_PAUSE_MS: u64 = 30_000;
/// The NQN prefix of the cluster's own programs. Any other NQN is a standard host's.
const OWN_NQN_PREFIX: &str = "nqn.2026-01.io.ublkstor:";

#[derive(Clone, Debug)]
pub struct Parts {
    pub cluster: Uuid,
    pub paths: Vec<PathBuf>,
    /// The number of reactors over which the stores are distributed.
    pub reactors: usize,
}

/// The state that the previous process saved.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    /// Saved by [`Effect::KeepStores`].
    pub stores: BTreeMap<PathBuf, Uuid>,
    /// Saved by [`Effect::KeepLives`].
    pub lives: BTreeMap<Uuid, Life>,
    /// Saved by [`Effect::KeepHosts`].
    pub hosts: Vec<String>,
}

/// The control state of one storaged process.
#[derive(Debug)]
pub struct Server {
    pub(crate) cluster: Uuid,
    pub(crate) reactors: Reactors,
    pub(crate) disks: Vec<Disk>,
    pub(crate) fates: Fates,
    pub(crate) wanted: Wanted,
    pub(crate) errands: Errands,
    /// The store that last opened at each path.
    pub(crate) stores: BTreeMap<PathBuf, Uuid>,
    /// The last open ID of each store. It reveals a reverted store if only the device was reverted. If this record was
    /// lost or reverted too, metad and the clients detect it.
    pub(crate) lives: BTreeMap<Uuid, Life>,
    /// Open IDs that metad or clients know and that a reverted store did not recognise. They are kept until it reopens.
    pub(crate) doubts: BTreeSet<(Uuid, Life)>,
    /// When to accept connections even if some stores are not open yet. `None` once listening has been requested.
    listen_at: Option<Moment>,
    /// When to retry the slices and stores that were refused, if there are any.
    retry_at: Option<Moment>,
    /// The server's registration for metad, known once the first reactor listens.
    us: Option<NewServer>,
    id: Option<ServerId>,
    /// The index of the last desired state that was received.
    seen: u64,
}

impl Server {
    pub fn begin(
        now: Moment,
        Parts {
            cluster,
            paths,
            reactors,
        }: Parts,
        memory: Memory,
        out: &mut Vec<Effect>,
    ) -> Self {
        let is_standard = |nqn: &String| !nqn.starts_with(OWN_NQN_PREFIX);
        let wait_ms = if memory.hosts.iter().any(is_standard) {
            SLOW_STORES_WAIT_STANDARD_MS
        } else {
            SLOW_STORES_WAIT_MS
        };
        let mut server = Self {
            cluster,
            reactors: Reactors::new(reactors),
            fates: Fates::new(paths.len()),
            disks: paths.into_iter().map(Disk::new).collect(),
            wanted: Wanted::default(),
            errands: Errands::default(),
            stores: memory.stores,
            lives: memory.lives,
            doubts: BTreeSet::new(),
            listen_at: Some(now.plus_ms(wait_ms)),
            retry_at: None,
            us: None,
            id: None,
            seen: 0,
        };
        // Hosts that were admitted before the restart may reconnect before metad is reachable.
        out.push(Effect::Request(Request::Hosts(memory.hosts)));
        server.go_on(now, out);
        server
    }

    /// Handles an event and appends the resulting effects to `out`.
    pub fn step(&mut self, now: Moment, event: Event, out: &mut Vec<Effect>) {
        match event {
            Event::Due => {}
            Event::Looked {
                store_index,
                store,
                random,
            } => self.on_looked(now, store_index, store, random, out),
            Event::Store(index, news) => self.on_store(now, index, news, out),
            Event::Slice(nsid, news) => self.on_slice(now, nsid, news, out),
            Event::Listening { reactor, us } => self.on_listening(reactor, us),
            Event::Answer(answer) => self.on_answer(now, answer, out),
            Event::Desired {
                index,
                slices,
                host_nqns,
            } => self.on_desired(index, slices, host_nqns, out),
        }
        self.go_on(now, out);
    }

    /// Returns when the next [`Event::Due`] must be delivered.
    pub fn next_due(&self) -> Option<Moment> {
        let due = self.fates.next_at().into_iter();
        due.chain(self.listen_at).chain(self.retry_at).min()
    }

    /// Returns the ID that metad assigned to this server, once it is registered.
    pub const fn id(&self) -> Option<ServerId> {
        self.id
    }

    /// Returns the index of the last desired state. The next [`Event::Desired`] comes from a watch that starts after
    /// it.
    pub const fn seen(&self) -> u64 {
        self.seen
    }

    pub fn serving(&self) -> usize {
        self.fates.serving()
    }

    /// Returns the result of opening a store, while the store is open.
    pub fn facts(&self, index: usize) -> Option<&OpenFacts> {
        self.disks[index].facts.as_ref()
    }

    /// Lists the stores that metad knows: the index, the ID and, for a store that is out of service, the reason.
    pub fn reports(&self) -> impl Iterator<Item = (usize, StoreId, Option<&str>)> {
        let disks = self.disks.iter().enumerate();
        disks.filter_map(|(index, disk)| Some((index, disk.id?, disk.failure.as_deref())))
    }

    /// Returns why a slice cannot be created or removed on a store, if any request was refused.
    pub fn refusal_on(&self, store: StoreId) -> Option<&str> {
        self.wanted.refusal_on(store)
    }

    /// Returns the volume of each slice on the store at this index that metad has no record of.
    pub fn unknown_slices(&self, index: usize) -> Vec<VolumeId> {
        self.wanted.unknown_slices(index)
    }

    fn go_on(&mut self, now: Moment, out: &mut Vec<Effect>) {
        while let Some(index) = self.fates.next_due(now) {
            self.disks[index].found = None;
            out.push(Effect::Look(index));
        }
        let due = |at: Moment| at <= now || self.fates.all_known();
        if self.listen_at.take_if(|at| due(*at)).is_some() {
            out.push(Effect::Request(Request::Listen));
        }
        if self.retry_at.take_if(|at| *at <= now).is_some() {
            self.wanted.retry();
            self.register_refused_stores();
        }
        let requests = std::iter::from_fn(|| self.wanted.next_request());
        out.extend(requests.map(Effect::Request));
        for command in self.wanted.take_commands() {
            self.errands.add(Errand::Tell(command));
        }
        self.errands.go_on(out);
    }

    /// Records that a reactor listens. The server registers with metad only when hosts can reach all of its stores.
    fn on_listening(&mut self, reactor: usize, us: NewServer) {
        self.reactors.listens(reactor, us.address);
        if reactor == 0 {
            self.us = Some(us);
        }
        if self.reactors.all_listen() {
            self.register();
        }
    }

    fn retry_by(&mut self, at: Moment) {
        self.retry_at = Some(self.retry_at.map_or(at, |before| before.min(at)));
    }

    fn on_slice(&mut self, now: Moment, nsid: Nsid, news: SliceNews, out: &mut Vec<Effect>) {
        match news {
            SliceNews::Done(end) => {
                if let SliceEnd::Refused(why) = &end
                    && self.wanted.refusal_of(nsid) != Some(why)
                {
                    out.push(Effect::SliceRefused(nsid, why.clone()));
                }
                for command in self.wanted.done(nsid, &end) {
                    self.errands.add(Errand::Tell(command));
                }
                let arriving = self.wanted.take_arriving().into_iter();
                out.extend(arriving.map(|bringing| Effect::Bring(Box::new(bringing))));
                if self.wanted.has_refusals() {
                    self.retry_by(now.plus_ms(REFUSED_PAUSE_MS));
                }
            }
            SliceNews::CloneWaits => self.wanted.waits(nsid),
            SliceNews::Changed => self.wanted.parent_changed(nsid),
            SliceNews::Arrived => {
                // Clones of the slice may have been waiting for it.
                self.wanted.parent_changed(nsid);
                let told = self.wanted.has_arrived(nsid);
                told.into_iter()
                    .for_each(|command| self.errands.add(Errand::Tell(command)));
            }
        }
    }

    fn on_desired(
        &mut self,
        index: u64,
        slices: Vec<DesiredSlice>,
        host_nqns: Vec<String>,
        out: &mut Vec<Effect>,
    ) {
        let before = std::mem::replace(&mut self.seen, index);
        if was_restored_between(before, index) {
            self.wanted.begin_lineage();
            self.register();
        }
        out.push(Effect::KeepHosts(host_nqns.clone()));
        out.push(Effect::Request(Request::Hosts(host_nqns)));
        self.wanted.want(slices);
    }

    /// Registers the server with metad, and its stores as soon as the server has an ID.
    fn register(&mut self) {
        if let Some(us) = &self.us {
            self.errands.add(Errand::Server(us.clone()));
        }
        (0..self.disks.len()).for_each(|index| self.register_store(index));
    }

    fn on_answer(&mut self, now: Moment, answer: Answer, out: &mut Vec<Effect>) {
        match (self.errands.end(), answer) {
            (Errand::Server(_), Answer::Reply(Reply::Server(id))) => self.on_registered(id, out),
            (Errand::Server(_), refused) => {
                let why = format!("metad refused this server: {}", why_not(refused));
                out.push(Effect::End(why));
            }
            (Errand::Store(index, new), Answer::Reply(Reply::Store(id))) => {
                self.errands.add_next(Errand::Life(index, new.uuid, id));
            }
            (Errand::Life(index, store, id), Answer::Found(known)) => {
                let life = known.and_then(|known| known.life);
                self.on_store_registered(index, store, id, life, out);
            }
            (Errand::Name(index, store), Answer::Found(Some(known))) => {
                if Some(known.server) == self.id {
                    self.on_named(index, store, known.id);
                }
            }
            (Errand::SetBack(index, _), Answer::Found(known)) => {
                self.on_set_back_known(now, index, known, out);
            }
            (Errand::Ruling(index, _), Answer::Reply(Reply::Kept(kept))) => {
                self.open_set_back(now, index, kept);
            }
            (Errand::SetBack(index, _) | Errand::Ruling(index, _), refused) => {
                self.leave_set_back(now, index, why_not(refused), out);
            }
            (
                Errand::Tell(Command::ConfirmSlice {
                    nsid, size_blocks, ..
                }),
                Answer::Reply(Reply::Done),
            ) => self.wanted.is_known(nsid, size_blocks),
            (Errand::Tell(Command::ConfirmSliceGone { nsid, .. }), Answer::Refused(_)) => {
                self.wanted.forget_removal(nsid);
            }
            (Errand::Tell(Command::GrowVolume { volume, size_bytes }), Answer::Refused(why)) => {
                self.wanted.growth_refused(volume, size_bytes, &why);
                self.retry_by(now.plus_ms(UNKNOWN_PAUSE_MS));
            }
            // The store stays unused for now. Its previous server may not have noticed yet that it is gone.
            (Errand::Store(..), _) => self.retry_by(now.plus_ms(UNKNOWN_PAUSE_MS)),
            // The shell has already logged any refusal.
            (Errand::Life(..) | Errand::Name(..) | Errand::Tell(_), _) => {}
        }
    }

    fn on_registered(&mut self, id: ServerId, out: &mut Vec<Effect>) {
        match self.id.replace(id) {
            None => (0..self.disks.len()).for_each(|index| self.register_store(index)),
            Some(before) if before == id => {}
            Some(before) => out.push(Effect::End(format!(
                "metad was restored and now knows this server as {id}, and not as {before}"
            ))),
        }
    }
}

/// Describes why metad did not carry out a request.
fn why_not(answer: Answer) -> String {
    match answer {
        Answer::Refused(why) => why,
        Answer::Reply(_) | Answer::Found(_) => format!("it answered {answer:?}"),
    }
}
