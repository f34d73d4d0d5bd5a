//! Simulates storaged's control thread. The real [`Server`] makes the decisions, and this module carries out
//! its effects on metad, the reactors and the simulated disks.

use crate::disks::{self, Bay};
use crate::metad::{Ask, Why, server_index};
use crate::rare::Rare;
use crate::sim::{CLUSTER, Party, Sim, Task};
use control_state::desire::{known_hosts, slices_of_server};
use control_state::{Command, NewServer, RefusalCode, Reply};
use shardmap::units::{Moment, StoreId};
use std::net::SocketAddr;
use storaged_core::{
    Answer, Effect, Event, Fault, Parts, Question, Registered, Request, Server, SliceNews,
    StoreNews,
};
use storaged_shell::{News, Order};
use uuid::Uuid;

/// The delay before a query is repeated while metad is unreachable.
const AGAIN_NS: u64 = 500_000_000;

impl Sim {
    /// Starts the state machine of a server's control thread.
    pub(crate) fn begin_to_serve(&mut self, index: usize) {
        let now = Moment(self.world.now_ns());
        let memory = self.servers[index].memory.clone();
        let server = &self.servers[index];
        let parts = Parts {
            cluster: CLUSTER,
            paths: disks::paths(server.disks.len()),
            reactors: server.nodes().count(),
        };
        let mut effects = Vec::new();
        let control = Server::begin(now, parts, memory, &mut effects);
        self.servers[index].control = Some(control);
        self.serve(index, effects);
    }

    /// Passes an event to a server's state machine.
    fn server_hears(&mut self, index: usize, event: Event) {
        let now = Moment(self.world.now_ns());
        let mut effects = Vec::new();
        if let Some(control) = &mut self.servers[index].control {
            control.step(now, event, &mut effects);
            self.serve(index, effects);
            self.report_soon(Party::Server(index));
        }
    }

    fn serve(&mut self, index: usize, effects: Vec<Effect>) {
        for effect in effects {
            if let Some(event) = self.carry_out_at(index, effect) {
                self.server_hears(index, event);
            }
        }
        self.await_server_due(index);
    }

    /// Schedules the next deadline of a server's state machine.
    fn await_server_due(&mut self, index: usize) {
        let server = &mut self.servers[index];
        let due = server.control.as_ref().and_then(Server::next_due);
        let Some(due) = due.filter(|due| server.due_ns.is_none_or(|earlier| due.0 < earlier))
        else {
            return;
        };
        server.due_ns = Some(due.0);
        let task = Task::Due(Party::Server(index), server.life);
        let pause_ns = due.since_ns(Moment(self.world.now_ns()));
        self.schedule(pause_ns, task);
    }

    pub(crate) fn on_server_due(&mut self, index: usize) {
        self.servers[index].due_ns = None;
        self.server_hears(index, Event::Due);
    }

    fn carry_out_at(&mut self, index: usize, effect: Effect) -> Option<Event> {
        let party = Party::Server(index);
        let server = &mut self.servers[index];
        match effect {
            Effect::Look(store_index) => {
                server.openings += 1;
                // The numbers need only be unique.
                let random = server.openings << 1;
                let bay = Bay {
                    server: index,
                    disk: store_index,
                };
                return Some(Event::Looked {
                    store_index,
                    store: self.look_into(bay),
                    random: [random, random | 1],
                });
            }
            Effect::Request(request) => {
                if let Request::Open { store_index, .. } = request {
                    server.disks[store_index].in_trouble = !self.calm;
                }
                self.order(index, Order::Request(request));
            }
            Effect::Ask(Question::Command(command)) => self.ask(party, Why::Errand, command),
            Effect::Ask(Question::Find(store)) => {
                let life = server.life;
                let delay = self.control_delay_ns();
                self.schedule(delay, Task::Find(party, life, store));
            }
            Effect::KeepStores(stores) => server.memory.stores = stores,
            Effect::KeepLives(lives) => server.memory.lives = lives,
            Effect::KeepHosts(nqns) => server.memory.hosts = nqns,
            Effect::NotOpened(why) | Effect::SliceRefused(_, why) => {
                self.say(format_args!("server {index}: {why}"));
            }
            Effect::Bring(bringing) => self.begin_to_bring(index, *bringing),
            Effect::End(why) => self.find(format!("server {index} exits: {why}")),
        }
        None
    }

    pub(crate) fn on_server_news(&mut self, index: usize, reactor: usize, news: News) {
        match news {
            News::Store(store_index, news) => {
                let bay = Bay {
                    server: index,
                    disk: store_index,
                };
                self.see_store(bay, &news);
                let was_lost = matches!(&news, StoreNews::Opened(facts) if !facts.clean);
                self.server_hears(index, Event::Store(store_index, news));
                if was_lost {
                    self.record_crash(bay);
                }
            }
            News::Slice(nsid, news) => {
                if news == SliceNews::Arrived {
                    self.servers[index].bringing.remove(&nsid);
                }
                self.server_hears(index, Event::Slice(nsid, news));
            }
            News::Awaited(..) => self.rare.note(Rare::Awaited),
            News::Listening { address } => {
                self.servers[index].listening = true;
                if reactor > 0 {
                    self.rare.note(Rare::SecondReactor);
                }
                let us = self.introduction(index, address);
                self.server_hears(index, Event::Listening { reactor, us });
            }
            News::Maintenance(news) => self.on_maintenance_news(index, news),
            News::Performed(performed) => self.record_performed(index, &performed),
            News::FindReplicas(_) => self.on_find_replicas(index),
        }
    }

    /// Checks and counts a store's event, before the control thread receives it.
    fn see_store(&mut self, bay: Bay, news: &StoreNews) {
        match news {
            StoreNews::Opened(facts) => {
                self.say(format_args!(
                    "server {bay}: store open, incarnation {}, clean {}, slices {}, replayed {}",
                    facts.incarnation.0,
                    facts.clean,
                    facts.slices.len(),
                    facts.replayed
                ));
                self.check_capacity(bay, facts.capacity_bytes);
            }
            StoreNews::Failed(fault, why) => {
                self.rare.note(Rare::StoreNotOpened);
                if *fault != Fault::SetBack && !self.disk(bay).in_trouble {
                    self.find(format!("server {bay} cannot open its store: {why}"));
                }
            }
            StoreNews::Poisoned(why) => {
                self.say(format_args!("server {bay}: poisoned: {why}"));
                self.rare.note(Rare::StorePoisoned);
                self.note_counts(bay);
                self.store_is_lost(bay);
            }
            StoreNews::Released => {
                // Undo torn writes and corruption, as when the process dies.
                self.untear(bay);
                self.unspoil(bay, false);
            }
            StoreNews::Doubted(life) => {
                self.say(format_args!(
                    "server {bay}: a client reports the unknown open ID {life}"
                ));
            }
            StoreNews::Silent(silent) => {
                self.say(format_args!(
                    "server {bay}: its disk is unresponsive: {silent}"
                ));
                self.rare.note(Rare::DiskSilent);
            }
            StoreNews::Grown(growth) => self.on_grown(bay, growth.capacity_bytes),
            StoreNews::Recalled(_) | StoreNews::Stopped(_) => {}
        }
    }

    fn introduction(&self, index: usize, address: SocketAddr) -> NewServer {
        let uuid = self.servers[index].uuid;
        NewServer {
            cluster: Some(CLUSTER),
            uuid,
            name: format!("s{}", uuid.as_u128() & 0xff),
            address,
            subsystem_nqn: storaged_shell::subsystem_nqn(uuid),
            labels: self.labels_of(index),
        }
    }

    /// Handles metad's reply to a server, about the server and its stores or about an offline resilver.
    pub(crate) fn on_server_reply(&mut self, index: usize, ask: &Ask, reply: Reply) {
        if ask.why != Why::Errand {
            return self.on_upkeep_reply(index, ask, reply);
        }
        let server = &mut self.servers[index];
        if let Reply::Server(id) = reply {
            server.id = Some(id);
        } else if let (Reply::Store(id), Command::RegisterStore(new)) = (&reply, &ask.command) {
            let mut disks = server.disks.iter_mut();
            if let Some(disk) = disks.find(|disk| disk.uuid == new.uuid) {
                disk.store = Some(*id);
            }
        }
        let was_known = server.is_known();
        let answer = if let Reply::Refused(refusal) = reply {
            // The leader defers the report of a reverted store while no other store serves the newer data, and the
            // registration of a moved disk while its last server seems to serve it.
            let is_set_back = matches!(ask.command, Command::ReportSetBack { .. })
                && refusal.code == RefusalCode::LastReplica;
            let has_moved = matches!(ask.command, Command::RegisterStore(_))
                && refusal.code == RefusalCode::StillUsed;
            self.rare.add(Rare::SetBackDeferred, is_set_back.into());
            // These may describe a history that metad has lost, or find the volume in the trash or larger already.
            let is_outdated = self.metad.state.restored_unix_ms() > 0
                && matches!(
                    ask.command,
                    Command::ConfirmSlice { .. }
                        | Command::ConfirmSliceGone { .. }
                        | Command::GrowVolume { .. }
                );
            // `NotFound` is expected for a repeated report about a slice whose volume is gone.
            if refusal.code != RefusalCode::NotFound && !is_outdated && !is_set_back && !has_moved {
                let command = &ask.command;
                return self.find(format!("server {index}: {command:?}: {refusal}"));
            }
            Answer::Refused(refusal.to_string())
        } else {
            Answer::Reply(reply)
        };
        self.server_hears(index, Event::Answer(answer));
        if !was_known && self.servers[index].is_known() {
            self.look_soon(Party::Server(index));
        }
    }

    /// Answers a server's lookup of a store in metad.
    pub(crate) fn on_find_store(&mut self, index: usize, store: Uuid) {
        let party = Party::Server(index);
        if !self.metad.up || self.metad.cut.contains(&party) {
            let life = self.servers[index].life;
            return self.schedule(AGAIN_NS, Task::Find(party, life, store));
        }
        let mut stores = self.metad.state.stores.iter();
        let found = stores.find(|(_, known)| known.uuid == store);
        let found = found.map(|(id, known)| Registered {
            id: *id,
            server: known.server,
            life: Some(known.life),
        });
        self.server_hears(index, Event::Answer(Answer::Found(found)));
    }

    /// Delivers the server's current desired state from metad.
    pub(crate) fn on_server_look(&mut self, index: usize) {
        let server = &mut self.servers[index];
        server.looking = false;
        let Some(id) = server.control.as_ref().and_then(Server::id) else {
            return;
        };
        let state = &self.metad.state;
        let desired = Event::Desired {
            index: server_index(state, id),
            slices: slices_of_server(state, id),
            host_nqns: known_hosts(state),
        };
        self.server_hears(index, desired);
        self.upkeep_looks(index, id);
    }

    /// Returns whether a store's server is registered and the store has not failed, regardless of what the leader
    /// believes.
    pub(crate) fn is_there(&self, store: StoreId) -> bool {
        let server = &self.servers[self.bay_of(store).server];
        let mut reports = server.control.iter().flat_map(Server::reports);
        let fails = reports.any(|(_, id, failure)| id == store.disk() && failure.is_some());
        server.is_known() && !fails
    }
}
