//! Simulates storaged's control thread. The real [`Server`] makes the decisions, and this module carries out
//! its effects on metad, the reactors and the simulated disks.

use crate::plan::CLUSTER;
use crate::rare_paths::Rare;
use crate::sim::bay::Bay;
use crate::sim::disks::{self};
use crate::sim::metad::{MetadRequest, Purpose, server_index};
use crate::sim::task::{Party, Task};
use crate::sim::{SECOND_NS, Sim};
use control_api::Reporter;
use control_state::desired_state::{
    known_hosts, policy_of_server, slices_of_server, store_addresses_of_server,
};
use control_state::{Command, NewServer, RefusalCode, Reply};
use shardmap::units::{Moment, ReplicaId};
use std::net::SocketAddr;
use storaged_core::{
    Answer, Effect, Event, Fault, MetadCall, RegisteredStore, Request, Server, ServerConfig,
    SliceUpdate, StoreUpdate,
};
use storaged_shell::{ReactorEvent, ReactorRequest};
use uuid::Uuid;

/// The delay before a query is repeated while metad is unreachable.
const RETRY_NS: u64 = 500_000_000;

impl Sim {
    /// Starts the state machine of a server's control thread.
    pub(crate) fn start_control(&mut self, index: usize) {
        let now = Moment(self.world.now_ns());
        let saved_state = self.servers[index].saved_state.clone();
        let verifier = self.install_server_identity(index);
        let server = &self.servers[index];
        let parts = ServerConfig {
            cluster: CLUSTER,
            paths: disks::paths(server.disks.len()),
            pools: self.configured_pools(index),
            reactors: server.nodes().count(),
            verifier,
        };
        let mut effects = Vec::new();
        let control = Server::begin(now, parts, saved_state, &mut effects);
        self.servers[index].control = Some(control);
        self.run_server_effects(index, effects);
    }

    /// Passes an event to a server's state machine.
    pub(crate) fn step_server(&mut self, index: usize, event: Event) {
        let now = Moment(self.world.now_ns());
        let mut effects = Vec::new();
        if let Some(control) = &mut self.servers[index].control {
            control.step(now, event, &mut effects);
            self.run_server_effects(index, effects);
            self.report_soon(Party::Server(index));
        }
    }

    fn run_server_effects(&mut self, index: usize, effects: Vec<Effect>) {
        for effect in effects {
            if let Some(event) = self.run_server_effect(index, effect) {
                self.step_server(index, event);
            }
        }
        self.schedule_server_deadline(index);
    }

    /// Schedules the next deadline of a server's state machine.
    fn schedule_server_deadline(&mut self, index: usize) {
        let server = &mut self.servers[index];
        let due = server.control.as_ref().and_then(Server::next_due);
        let Some(due) = due.filter(|due| server.due_ns.is_none_or(|earlier| due.0 < earlier))
        else {
            return;
        };
        server.due_ns = Some(due.0);
        let task = Task::Due(Party::Server(index), server.boot_id);
        let pause_ns = due.since_ns(Moment(self.world.now_ns()));
        self.schedule(pause_ns, task);
    }

    pub(crate) fn on_server_due(&mut self, index: usize) {
        self.servers[index].due_ns = None;
        self.step_server(index, Event::Due);
    }

    fn run_server_effect(&mut self, index: usize, effect: Effect) -> Option<Event> {
        let party = Party::Server(index);
        let server = &mut self.servers[index];
        match effect {
            Effect::Probe(store_index) => {
                server.openings += 1;
                // The numbers need only be unique.
                let random = server.openings << 1;
                let bay = Bay {
                    server: index,
                    disk: store_index,
                };
                return Some(Event::Probed {
                    store_index,
                    store: self.probe_bay(bay),
                    random: [random, random | 1],
                });
            }
            Effect::Request(request) => {
                if let Request::Open { store_index, .. } = request {
                    server.disks[store_index].may_fail = !self.faults_ended;
                } else if let Request::Create {
                    store_index: disk,
                    spec,
                    ..
                } = request
                {
                    self.note_requested_slice(
                        Bay {
                            server: index,
                            disk,
                        },
                        spec,
                    );
                }
                self.send_to_reactors(index, ReactorRequest::Server(request));
            }
            Effect::CallMetad(MetadCall::Command(command)) => {
                self.send_to_metad(party, Purpose::ServerRequest, *command)
            }
            Effect::CallMetad(MetadCall::FindStore(store)) => {
                let boot_id = server.boot_id;
                let delay = self.control_delay_ns();
                self.schedule(delay, Task::FindStore(party, boot_id, store));
            }
            Effect::SaveStores(stores) => server.saved_state.stores = stores,
            Effect::SaveOpenIds(open_ids) => server.saved_state.open_ids = open_ids,
            Effect::SaveHosts(nqns) => server.saved_state.hosts = nqns,
            Effect::SaveAccess(rules) => server.saved_state.access = Some(rules),
            Effect::SetPolicy(policy) => self.set_server_policy(index, &policy),
            Effect::SaveSliceBackups(backups) => server.saved_state.slice_backups = backups,
            Effect::SaveS3Slices(slices) => server.saved_state.s3_slices = slices,
            Effect::Bucket(task) => self.start_bucket_task(index, task),
            Effect::NotOpened(reason)
            | Effect::SliceRefused(_, reason)
            | Effect::S3Problem(_, reason) => {
                self.log(format_args!("server {index}: {reason}"));
            }
            Effect::StartRestore(restoring) => self.start_instant_restore(index, *restoring),
            Effect::Exit(reason) => self.fail(format!("server {index} exits: {reason}")),
        }
        None
    }

    pub(crate) fn on_server_event(&mut self, index: usize, reactor: usize, event: ReactorEvent) {
        match event {
            ReactorEvent::Store(store_index, event) => {
                let bay = Bay {
                    server: index,
                    disk: store_index,
                };
                self.check_store_event(bay, &event);
                let was_lost = matches!(&event, StoreUpdate::Opened(status) if !status.clean);
                self.step_server(index, Event::Store(store_index, event));
                if was_lost {
                    self.record_crash(bay);
                }
            }
            ReactorEvent::Slice(nsid, event) => {
                if event == SliceUpdate::Restored {
                    self.servers[index].restoring.remove(&nsid);
                }
                if let SliceUpdate::Offloaded(result) = &event {
                    self.on_offload_ended(index, nsid, result);
                }
                self.step_server(index, Event::Slice(nsid, event));
            }
            ReactorEvent::BackupRead(read) => self.start_backup_read(index, read),
            ReactorEvent::BlocksNeeded(..) => self.rare.note(Rare::RestoreWait),
            ReactorEvent::Listening { address } => {
                self.servers[index].listening = true;
                if reactor > 0 {
                    self.rare.note(Rare::SecondReactor);
                }
                let registration = self.registration(index, address);
                self.step_server(
                    index,
                    Event::Listening {
                        reactor,
                        registration,
                    },
                );
            }
            ReactorEvent::OfflineResilver(event) => self.on_resilver_event(index, event),
            ReactorEvent::SpaceChanged => self.report_soon(Party::Server(index)),
            ReactorEvent::PlaintextPeers(peers) => {
                self.servers[index].plaintext_peers.insert(reactor, peers);
                self.report_soon(Party::Server(index));
            }
            ReactorEvent::Executed(performed) => {
                self.check_command(&performed);
                self.record_executed(index, &performed);
            }
            ReactorEvent::FindReplicas(volume) => self.on_find_replicas(index, volume),
        }
    }

    /// Checks and counts a store's event, before the control thread receives it.
    fn check_store_event(&mut self, bay: Bay, event: &StoreUpdate) {
        if matches!(event, StoreUpdate::Failed(..) | StoreUpdate::Poisoned(_)) {
            let now_ns = self.world.now_ns();
            self.disk_mut(bay).failed_since_ns.get_or_insert(now_ns);
        }
        match event {
            StoreUpdate::Opened(status) => {
                self.log(format_args!(
                    "server {bay}: store open, incarnation {}, clean {}, slices {}, replayed {}",
                    status.incarnation.0,
                    status.clean,
                    status.slices.len(),
                    status.replayed
                ));
                self.disk_mut(bay).failed_since_ns = None;
                self.disk_mut(bay).ledger.refused_ns.clear();
                self.check_capacity(bay, status.capacity_bytes);
            }
            StoreUpdate::Failed(fault, reason) => {
                self.rare.note(Rare::StoreNotOpened);
                self.disk_mut(bay).is_reverted &= *fault != Fault::Reverted;
                let has_cause = match *fault == Fault::Reverted {
                    true => self.disk(bay).has_lost_history,
                    false => self.disk(bay).may_fail,
                };
                if !has_cause {
                    self.fail(format!("server {bay} cannot open its store: {reason}"));
                }
            }
            StoreUpdate::Poisoned(reason) => {
                self.log(format_args!("server {bay}: poisoned: {reason}"));
                self.rare.note(Rare::StorePoisoned);
                self.note_counts(bay);
                self.note_metadata(bay);
                self.on_unclean_stop(bay);
            }
            StoreUpdate::UnknownOpenId(open_id) => {
                self.log(format_args!(
                    "server {bay}: a client reports the unknown open ID {open_id}"
                ));
            }
            StoreUpdate::Unresponsive(silent) => {
                self.log(format_args!(
                    "server {bay}: its disk is unresponsive: {silent}"
                ));
                self.rare.note(Rare::DiskUnresponsive);
            }
            StoreUpdate::Grown(growth) => self.on_grown(bay, growth.capacity_bytes),
            // The store has passed metad's check, so its data must be right even if it was reverted.
            StoreUpdate::OpenIdConfirmed(_) => self.disk_mut(bay).is_reverted = false,
            StoreUpdate::Released
            | StoreUpdate::OpenIdAdvanced(_)
            | StoreUpdate::Inventory(_)
            | StoreUpdate::Stopped(_) => {}
        }
    }

    fn registration(&self, index: usize, address: SocketAddr) -> NewServer {
        let uuid = self.servers[index].uuid;
        NewServer {
            cluster: Some(CLUSTER),
            uuid,
            name: self.servers[index].name(),
            address,
            subsystem_nqn: storaged_shell::subsystem_nqn(uuid),
            labels: self.labels_of(index),
        }
    }

    /// Returns whether the server has a disk that metad has recorded on another server, or not at all.
    fn has_unrecorded_disk(&self, index: usize) -> bool {
        let server = &self.servers[index];
        let is_recorded = |uuid| {
            let mut stores = self.metad.state.stores.values();
            stores.any(|store| store.uuid == uuid && Some(store.server) == server.id)
        };
        !server.disks.iter().all(|disk| is_recorded(disk.uuid))
    }

    /// Handles metad's reply to a server, about the server and its stores or about an offline resilver.
    pub(crate) fn on_server_reply(&mut self, index: usize, request: &MetadRequest, reply: Reply) {
        if request.purpose != Purpose::ServerRequest {
            return self.on_resilver_reply(index, request, reply);
        }
        let server = &mut self.servers[index];
        if let Reply::Server(id) = reply {
            server.id = Some(id);
        } else if let (Reply::Store(id), Command::RegisterStore(new)) = (&reply, &request.command) {
            let mut disks = server.disks.iter_mut();
            if let Some(disk) = disks.find(|disk| disk.uuid == new.uuid) {
                disk.store = Some(*id);
            }
        }
        let was_registered = server.is_registered();
        let answer = if let Reply::Refused(refusal) = reply {
            // The leader defers the report of a reverted store while no other store serves the newer data, and the
            // registration of a moved disk while its last server seems to serve it.
            let is_reverted = matches!(
                request.command,
                Command::ReportReverted { .. }
                    | Command::DecideHeldSlice(_)
                    | Command::ChangeVolume {
                        change: control_state::VolumeChange::SliceReverted(_),
                        ..
                    }
            ) && refusal.code == RefusalCode::LastReplica;
            let has_moved = matches!(
                request.command,
                Command::RegisterStore(_) | Command::ReportReverted { .. }
            ) && refusal.code == RefusalCode::StillUsed;
            self.rare
                .add(Rare::RevertReportDeferred, is_reverted.into());
            // These may describe a history that metad has lost, or find the volume in the trash or larger already.
            let may_be_outdated = matches!(
                request.command,
                Command::ConfirmSlice { .. }
                    | Command::ConfirmSliceGone { .. }
                    | Command::GrowVolume { .. }
            );
            let is_move_lost =
                refusal.code == RefusalCode::Forbidden && self.has_unrecorded_disk(index);
            let is_outdated =
                self.metad.state.restored_unix_ms() > 0 && (may_be_outdated || is_move_lost);
            // `NotFound` is expected for a repeated report about a slice whose volume is gone.
            if refusal.code != RefusalCode::NotFound && !is_outdated && !is_reverted && !has_moved {
                let command = &request.command;
                return self.fail(format!("server {index}: {command:?}: {refusal}"));
            }
            if is_reverted {
                self.on_slices_held();
            }
            Answer::Refused(refusal.to_string())
        } else {
            Answer::Reply(reply)
        };
        self.step_server(index, Event::Answer(answer));
        if !was_registered && self.servers[index].is_registered() {
            self.send_desired_soon(Party::Server(index));
        }
    }

    /// Answers a server's lookup of a store in metad.
    pub(crate) fn on_find_store(&mut self, index: usize, store: Uuid) {
        let party = Party::Server(index);
        if !self.metad.up || self.metad.unreachable_from.contains(&party) {
            let boot_id = self.servers[index].boot_id;
            return self.schedule(RETRY_NS, Task::FindStore(party, boot_id, store));
        }
        let mut stores = self.metad.state.stores.iter();
        let found = stores.find(|(_, known)| known.uuid == store);
        let found = found.map(|(id, known)| RegisteredStore {
            id: *id,
            server: known.server,
            open_id: Some(known.open_id),
        });
        self.step_server(index, Event::Answer(Answer::Found(found)));
    }

    /// Delivers the server's current desired state from metad.
    pub(crate) fn on_server_desired_state(&mut self, index: usize) {
        let server = &mut self.servers[index];
        server.update_due = false;
        let Some(id) = server.control.as_ref().and_then(Server::id) else {
            return;
        };
        let seen = server.control.as_ref().map_or(0, Server::desired_index);
        self.check_history(|check, state| check.on_watch(state, Reporter::Server(id), seen));
        if !self.metad.up {
            return self.send_desired_soon(Party::Server(index));
        }
        let policy = policy_of_server(&self.metad.state, id);
        let slices = slices_of_server(&self.metad.state, id);
        self.note_policy_heard(index, &policy, &slices);
        let state = &self.metad.state;
        let desired = Event::Desired {
            index: server_index(state, id),
            slices,
            host_nqns: known_hosts(state),
            policy,
            host_secrets: storaged_core::access::HostSecrets::default(),
        };
        let address = state.servers.get(&id).map(|server| server.address);
        let store_addresses = store_addresses_of_server(state, id);
        let is_upgraded = self
            .plan
            .damage
            .upgrade_at_s
            .is_none_or(|at_s| self.world.now_ns() >= at_s * SECOND_NS);
        if is_upgraded {
            let level = state.level();
            self.servers[index].offline_resilver.level = level;
            self.step_server(index, Event::Level(level));
        }
        if let Some(address) = address {
            self.step_server(index, Event::RecordedAddresses(address, store_addresses));
        }
        self.step_server(index, desired);
        self.send_resilver_assignments(index, id);
    }

    /// Returns whether a store's server is registered and the store has not failed, regardless of what the leader
    /// believes.
    pub(crate) fn is_online(&self, store: ReplicaId) -> bool {
        let server = &self.servers[self.bay_of(store).server];
        let mut reports = server.control.iter().flat_map(Server::reports);
        let fails = reports.any(|(_, id, failure)| id == store.real_id() && failure.is_some());
        server.is_registered() && !fails
    }
}
