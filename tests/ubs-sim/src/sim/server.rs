//! A simulated storage server: the real storaged on a simulated machine. `server_control.rs` simulates its control
//! thread.

use crate::cost_plan::Scenario;
use crate::plan::{CLUSTER, WriteThrough};
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::bay::Bay;
use crate::sim::corruption::DiskLedger;
use crate::sim::disks::{self, Disk};
use crate::sim::inbox::InboxEvent;
use crate::sim::offline_resilver::OfflineResilverState;
use crate::sim::reports::Reporting;
use crate::sim::task::{Party, Task};
use nvmf::target::{Target, TargetConfig};
use reactor::sim::{Disk as Medium, NodeId};
use reactor::{FileKind, Mailbox};
use shardmap::units::{Nsid, ServerId, StoreId};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use storaged_core::open_id_proofs::OpenIdProofs;
use storaged_core::{SavedState, SliceRestore, reactor_of};
use storaged_shell::{
    CONTROL_TOKEN, OWNER_TARGET, PlaintextPeer, ReactorEvent, ReactorRequest, Storaged,
    StoreAction, StoreStats,
};
use store::{PrepareOptions, ScrubPace, Store};
use uuid::Uuid;

const PORT: u16 = 4420;
const REQUESTS_MAX: usize = 256;
/// The time after which the control thread tries a full mailbox again, as in storaged.
const MAILBOX_RETRY_NS: u64 = 10_000_000;

/// A server's reactor. The simulated world treats it as a node of its own, which starts and stops with the server's
/// others.
pub(crate) struct Reactor {
    pub(crate) node: NodeId,
    /// The application, while the process runs.
    app: Option<Rc<RefCell<Storaged>>>,
    requests: Option<Mailbox<ReactorRequest>>,
    /// The requests whose senders wait for room in the mailbox.
    unsent: VecDeque<ReactorRequest>,
}

#[derive(Default)]
pub(crate) struct Server {
    reactors: Vec<Reactor>,
    pub(crate) port: u16,
    pub(crate) uuid: Uuid,
    pub(crate) disks: Vec<Disk>,
    pub(crate) boot_id: u32,
    /// The state machine that decides about the stores, as in storaged, while the process runs.
    pub(crate) control: Option<storaged_core::Server>,
    /// The next scheduled deadline of `control`.
    pub(crate) due_ns: Option<u64>,
    pub(crate) saved_state: SavedState,
    pub(crate) openings: u32,
    pub(crate) id: Option<ServerId>,
    pub(crate) update_due: bool,
    /// The server accepts connections.
    pub(crate) listening: bool,
    pub(crate) stopping: bool,
    /// When the process stopped, if it is not running.
    pub(crate) down_since_ns: Option<u64>,
    /// The server's offline resilvers.
    pub(crate) offline_resilver: OfflineResilverState,
    pub(crate) reporting: Reporting,
    /// The plaintext associations that each reactor has reported.
    pub(crate) plaintext_peers: BTreeMap<usize, Vec<PlaintextPeer>>,
    /// The usage of each store, as its reactor publishes it.
    pub(crate) stats: Arc<[StoreStats]>,
    /// The slices whose instant restore is unfinished.
    pub(crate) restoring: BTreeMap<Nsid, SliceRestore>,
}

impl Server {
    pub(crate) fn new(nodes: Vec<NodeId>, number: usize, sizes: &[u64]) -> Self {
        let disk = |(nth, size_bytes): (usize, &u64)| {
            let store = Uuid::from_u128(0x57_0000 + (nth << 8 | number) as u128);
            Disk::new(store, *size_bytes)
        };
        let reactor = |node| Reactor {
            node,
            app: None,
            requests: None,
            unsent: VecDeque::new(),
        };
        Self {
            reactors: nodes.into_iter().map(reactor).collect(),
            port: PORT,
            uuid: Uuid::from_u128(0x5e_0000 + number as u128),
            disks: sizes.iter().enumerate().map(disk).collect(),
            ..Self::default()
        }
    }

    pub(crate) fn name(&self) -> String {
        format!("s{}", self.uuid.as_u128() & 0xff)
    }

    pub(crate) fn is_up(&self) -> bool {
        self.apps().next().is_some()
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.reactors.iter().map(|reactor| reactor.node)
    }

    /// Lists the applications that run on the server's reactors.
    pub(crate) fn apps(&self) -> impl Iterator<Item = &Rc<RefCell<Storaged>>> {
        self.reactors
            .iter()
            .filter_map(|reactor| reactor.app.as_ref())
    }

    pub(crate) fn reactor_of(&self, disk: usize) -> &Reactor {
        &self.reactors[reactor_of(disk, self.reactors.len())]
    }

    /// Returns the application that serves a disk, while the process runs.
    pub(crate) fn app_of(&self, disk: usize) -> Option<&Rc<RefCell<Storaged>>> {
        self.reactor_of(disk).app.as_ref()
    }

    /// Returns whether the current process is registered with metad.
    pub(crate) fn is_registered(&self) -> bool {
        let control = self.control.as_ref();
        control.is_some_and(|control| control.id().is_some())
    }

    /// Swaps the identities of two stopped servers. The saved open IDs stay with the disk, because they may be the only
    /// evidence that it was reverted.
    pub(crate) fn swap_identities(&mut self, other: &mut Self) {
        std::mem::swap(&mut self.uuid, &mut other.uuid);
        std::mem::swap(&mut self.id, &mut other.id);
        std::mem::swap(&mut self.saved_state.hosts, &mut other.saved_state.hosts);
        std::mem::swap(&mut self.saved_state.access, &mut other.saved_state.access);
    }
}

const fn is_for_recorder_only(event: &ReactorEvent) -> bool {
    matches!(event, ReactorEvent::Executed(it) if matches!(it.action, StoreAction::Wrote(_) | StoreAction::Flushed))
}

impl Sim {
    /// Returns the address of a store and the UUID of its server.
    pub(crate) fn target_of(&self, bay: Bay) -> (SocketAddr, Uuid) {
        let server = &self.servers[bay.server];
        let (node, _) = self.device(bay);
        let address = SocketAddr::new(self.world.ip(node), server.port);
        (address, server.uuid)
    }

    /// Replaces the disk in a bay with one that holds a blank store.
    pub(crate) fn give_blank_store(&mut self, bay: Bay) {
        self.disk_mut(bay).has_lost_history = self.disk(bay).store.is_some();
        self.disk_mut(bay).history_lost_at_ns = self.disk(bay).store.map(|_| self.world.now_ns());
        self.disk_mut(bay).capacity_bytes = 0;
        self.disk_mut(bay).ledger = DiskLedger::default();
        let write_through = self.plan.write_through;
        let kind = if self.control_prng.chance(1, 2) || write_through == WriteThrough::All {
            FileKind::BlockDevice
        } else {
            FileKind::File
        };
        let size_bytes = self.disk(bay).size_bytes;
        let options = PrepareOptions {
            journal_bytes: Some(self.journal_bytes_for(size_bytes)),
            checksums: !self.plan.damage.omits_checksums() || self.control_prng.chance(3, 4),
            ..PrepareOptions::new(CLUSTER, self.disk(bay).uuid)
        };
        let image = Store::blank(size_bytes, &options).expect("a size that fits");
        let volatile_cache = kind == FileKind::File || write_through == WriteThrough::None;
        let mut disk = Medium::new(kind, size_bytes, volatile_cache);
        for (offset, bytes) in image {
            disk.preload(offset, &bytes);
        }
        *self.medium_mut(bay) = disk;
        self.set_tearing(bay);
    }

    /// Starts storaged, unless it is running.
    pub(crate) fn boot_server(&mut self, index: usize) {
        if self.servers[index].is_up() || self.server_is_lost(index) {
            return;
        }
        let (ahead_ns, fast_ppm) = self.draw_clock();
        self.draw_address(index);
        self.reset_credentials(Party::Server(index), &self.nodes_of(index));
        let server = &mut self.servers[index];
        server.boot_id += 1;
        server.down_since_ns = None;
        (server.update_due, server.listening, server.stopping) = (false, false, false);
        (server.due_ns, server.offline_resilver) = (None, OfflineResilverState::default());
        server.restoring.clear();
        server.plaintext_peers.clear();
        server.reporting = Reporting::default();
        server.stats = server.disks.iter().map(|_| StoreStats::default()).collect();
        for reactor in 0..server.reactors.len() {
            self.boot_reactor(index, reactor, (ahead_ns, fast_ppm));
        }
        self.log(format_args!("server {index}: boots"));
        self.start_control(index);
    }

    /// Starts one reactor, with its own target for its disks.
    fn boot_reactor(&mut self, index: usize, reactor: usize, clock: (u64, u32)) {
        let server = &self.servers[index];
        let (boot_id, uuid, port) = (server.boot_id, server.uuid, server.port);
        let (disks, count) = (server.disks.len(), server.reactors.len());
        let node = server.reactors[reactor].node;
        let listen = SocketAddr::new(self.world.ip(node), port);
        let (inbox, stats) = (self.inbox.clone(), Arc::clone(&server.stats));
        let served = server.saved_state.stores.values().copied();
        let proofs = OpenIdProofs::new(uuid.as_bytes(), served);
        let records = self.recorder.as_ref().is_some_and(|r| r.needs_stores());
        let scrubs = self.plan.cost.is_none_or(Scenario::scrubs);
        let mut requests = None;
        self.world.set_clock(node, clock.0, clock.1);
        let app = self.world.boot(node, |io| {
            let doorbell = io
                .doorbell(CONTROL_TOKEN)
                .expect("a simulated doorbell cannot fail");
            let mailbox = Mailbox::new(REQUESTS_MAX, doorbell);
            requests = Some(mailbox.clone());
            let config = TargetConfig {
                granted_bytes_max: 2 << 20,
                // Every third server asks for large writes by R2T, as older releases do.
                large_capsules: index % 3 != 2,
                ..TargetConfig::new(OWNER_TARGET, storaged_shell::subsystem(uuid))
            };
            let target = Target::new(config.in_subsystem(reactor, &vec![port; count]));
            let send_event = move |event| {
                if records || !is_for_recorder_only(&event) {
                    inbox.put(InboxEvent::Server(index, boot_id, (reactor, event)));
                }
                true
            };
            Storaged::new(
                (disks::paths(disks), stats),
                (listen, target),
                storaged_shell::OfflineVolumes::new(uuid),
                mailbox,
                Box::new(send_event),
            )
            .with_scrub(scrubs.then_some(ScrubPace {
                period: std::time::Duration::from_secs(20),
                bytes_per_s_max: Some(4 << 20),
            }))
            .with_open_id_proofs(proofs)
            .with_healing(uuid)
            .with_command_trace()
        });
        let reactor = &mut self.servers[index].reactors[reactor];
        (reactor.app, reactor.requests) = (Some(app), requests);
    }

    pub(crate) fn send_to_reactors(&mut self, index: usize, request: ReactorRequest) {
        for (reactor, request) in request.route(self.servers[index].reactors.len()) {
            let unsent = &mut self.servers[index].reactors[reactor].unsent;
            unsent.push_back(request);
            // Otherwise the mailbox was full, and a retry is scheduled.
            if unsent.len() == 1 {
                self.fill_mailbox(index, reactor);
            }
        }
    }

    /// Moves unsent requests into a reactor's mailbox, and schedules a retry if they do not all fit.
    pub(crate) fn fill_mailbox(&mut self, index: usize, reactor: usize) {
        let server = &mut self.servers[index];
        let retry = Task::FillMailbox(Party::Server(index), server.boot_id, reactor);
        let reactor = &mut server.reactors[reactor];
        let Some(mailbox) = &reactor.requests else {
            return reactor.unsent.clear();
        };
        while let Some(request) = reactor.unsent.pop_front() {
            if let Err(request) = mailbox.send(request) {
                reactor.unsent.push_front(request);
                return self.schedule(MAILBOX_RETRY_NS, retry);
            }
        }
    }

    /// Inspects a store directly. Returns `None` while the store is not in service, because its state is incomplete
    /// until it has opened.
    pub(crate) fn with_store<R>(
        &self,
        store: StoreId,
        inspect: impl FnOnce(&Store) -> R,
    ) -> Option<R> {
        let bay = self.find_bay(store)?;
        let server = &self.servers[bay.server];
        server.control.as_ref()?.open_status(bay.disk)?;
        let app = server.app_of(bay.disk)?.borrow();
        let (_, store) = app.slices().stores().find(|(at, _)| *at == bay.disk)?;
        Some(inspect(store))
    }

    /// Counts a store's rare paths. On a disk that has damaged nothing, a checksum mismatch is a false alarm and
    /// is reported as a finding.
    pub(crate) fn note_counts(&mut self, bay: Bay) {
        let store = self.disk(bay).store;
        let counters = store.and_then(|store| self.with_store(store, |it| it.counters()));
        if let Some(counters) = counters {
            let counts = counters.core;
            self.rare
                .add(Rare::CommitWithData, counts.commits_with_data);
            self.rare.add(Rare::BlockRedone, counts.blocks_redone);
            self.rare.add(Rare::CombinedRead, counters.combined_reads);
            self.rare
                .add(Rare::CombinedReadFailed, counters.combined_reads_failed);
            let merged = counts.cells_moved + counts.cells_copied;
            self.rare.add(Rare::Merged, merged);
            self.rare.add(Rare::CellsPacked, counts.cells_relocated);
            self.rare
                .add(Rare::ExtentsUnpacked, counts.extents_unpacked);
            self.rare
                .add(Rare::MergedBackward, counts.cells_copied_backward);
            if counts.blocks_corrupt > 0 && !self.has_had_damage(bay) {
                let corrupt = counts.blocks_corrupt;
                self.fail(format!(
                    "server {bay}: {corrupt} intact blocks were reported as corrupt"
                ));
            }
        }
    }

    /// Cleans up after a server's process has ended.
    fn on_server_down(&mut self, index: usize, clean: bool) {
        let bays = self.bays_of(index);
        bays.iter().for_each(|bay| self.note_counts(*bay));
        bays.iter().for_each(|bay| self.note_metadata(*bay));
        self.note_healing(index);
        self.stop_gateway(index);
        let server = &mut self.servers[index];
        for reactor in &mut server.reactors {
            (reactor.app, reactor.requests) = (None, None);
            reactor.unsent.clear();
        }
        server.control = None;
        server.down_since_ns.get_or_insert(self.world.now_ns());
        (server.listening, server.stopping) = (false, false);
        bays.iter().for_each(|bay| self.corrupt_stopped_disk(*bay));
        if !clean {
            bays.into_iter().for_each(|bay| self.on_unclean_stop(bay));
        }
        self.drop_requests(Party::Server(index));
    }

    /// Records that a store may have lost its unflushed writes.
    pub(crate) fn on_unclean_stop(&mut self, bay: Bay) {
        self.disk_mut(bay).lost_at_ns = Some(self.world.now_ns());
        self.record_cut(bay);
    }

    /// Kills the process, like `kill -9`.
    pub(crate) fn crash_server(&mut self, index: usize) {
        if self.servers[index].is_up() {
            for node in self.nodes_of(index) {
                self.world.crash(node);
            }
            self.on_server_down(index, false);
        }
    }

    /// Cuts the server's power.
    pub(crate) fn cut_server(&mut self, index: usize) {
        for node in self.nodes_of(index) {
            self.world.power_cut(node);
        }
        self.on_server_down(index, false);
    }

    /// Requests a clean stop. The process exits when its stores are closed.
    pub(crate) fn stop_server(&mut self, index: usize) {
        self.servers[index].stopping = true;
        self.send_to_reactors(index, ReactorRequest::Stop);
    }

    pub(crate) fn reap_servers(&mut self) {
        for index in 0..self.servers.len() {
            let server = &self.servers[index];
            if server.stopping && !server.nodes().any(|node| self.world.is_running(node)) {
                self.log(format_args!("server {index}: stopped cleanly"));
                for bay in self.bays_of(index) {
                    self.save_image_or_revert(bay);
                }
                self.on_server_down(index, true);
                self.rare.note(Rare::StoreStopped);
                if self.plan.cost.is_none() {
                    self.restart_server(index, (1_000_000, 8_000_000_000));
                }
            }
        }
    }

    pub(crate) fn restart_server(&mut self, index: usize, after_ns: (u64, u64)) {
        let pause = self.control_prng.within(after_ns.0, after_ns.1);
        self.schedule(pause, Task::Boot(Party::Server(index)));
    }
}
