//! Simulates the health reports that storaged and clientd send to the metad leader.
//!
//! As with `MetadClient::reporter`, a daemon sends its contents shortly after they change or when the leader asks for
//! them, and a heartbeat otherwise.

use crate::sim::Sim;
use crate::sim::task::{Party, Task};
use control_api::client::ResilverLog;
use control_api::{
    FreeSpace, HeldSlice, Report, ReportContents, Reporter, StoreHealth, StoreReport, VolumeHealth,
    VolumeReport,
};
use control_leader::{Connection, Program};
use host::Notice;
use shardmap::level::Level;
use shardmap::units::{StoreId, VolumeId};
use slice::StoreSpace;
use std::rc::Rc;
use storaged_shell::OfflineResilverEvent;
use store::Cursor;
use uuid::Uuid;
use volume::{Progress, Resilvered, TraceEvent, VolumeEvent};

/// Changes within this time are reported together.
const COALESCE_NS: u64 = 100_000_000;
/// How long a daemon takes to find a new leader.
const RECONNECT_NS: (u64, u64) = (1_000_000, 1_000_000_000);

/// The reporting state of one process.
#[derive(Debug, Default)]
pub(crate) struct Reporting {
    resilvers: ResilverLog,
    contents: ReportContents,
    /// The version of `contents`, and the last version that the leader has acknowledged.
    version: u64,
    acknowledged_version: Option<u64>,
    next_heartbeat_ns: u64,
    /// When the process reports next. Any other [`Task::Report`] is obsolete.
    due_ns: Option<u64>,
}

impl Sim {
    fn reporting(&mut self, party: Party) -> &mut Reporting {
        match party {
            Party::Server(index) => &mut self.servers[index].reporting,
            Party::Host(index) => &mut self.hosts[index].reporting,
            Party::Operator => unreachable!("the operator sends no reports"),
        }
    }

    /// Schedules a report, because something has happened that may change its contents.
    pub(crate) fn report_soon(&mut self, party: Party) {
        self.report_within(party, COALESCE_NS);
    }

    fn report_within(&mut self, party: Party, pause_ns: u64) {
        let at_ns = self.world.now_ns() + pause_ns;
        let reporting = self.reporting(party);
        if reporting.due_ns.is_none_or(|due| due > at_ns) {
            reporting.due_ns = Some(at_ns);
            self.schedule(pause_ns, Task::Report(party, self.boot_id_of(party)));
        }
    }

    /// Makes every daemon connect to the new leader and send a heartbeat.
    pub(crate) fn reconnect_daemons(&mut self) {
        let servers = (0..self.servers.len()).map(Party::Server);
        for party in servers.chain((0..self.hosts.len()).map(Party::Host)) {
            let pause_ns = self.leader.prng.within(RECONNECT_NS.0, RECONNECT_NS.1);
            self.reporting(party).next_heartbeat_ns = 0;
            self.report_within(party, pause_ns);
        }
    }

    /// Handles the end of a process. The leader usually sees its connection close, but not if the machine stays silent.
    pub(crate) fn end_reports(&mut self, party: Party) {
        if self.reaches_metad(party) && self.leader.prng.chance(7, 8) {
            let connection = self.connection_of(party);
            self.with_leader(|leader, _, _| leader.on_disconnect(connection));
        }
    }

    fn connection_of(&self, party: Party) -> u64 {
        let (daemon, process) = self.client_of(party).0.as_u64_pair();
        daemon ^ process
    }

    pub(crate) fn on_report_due(&mut self, party: Party) {
        let now_ns = self.world.now_ns();
        let due = self.reporting(party).due_ns.take_if(|due| *due <= now_ns);
        let Some((from, contents)) = due.and_then(|_| self.contents_of(party)) else {
            return; // the task is obsolete, or the daemon is not registered yet
        };
        let heartbeat_ns = self.leader.heartbeat_ms * 1_000_000;
        let reporting = self.reporting(party);
        if reporting.contents != contents {
            (reporting.contents, reporting.version) = (contents, reporting.version + 1);
        }
        if reporting.acknowledged_version != Some(reporting.version)
            || now_ns >= reporting.next_heartbeat_ns
        {
            reporting.next_heartbeat_ns = now_ns + heartbeat_ns;
            if self.reaches_metad(party) {
                self.send_report(party, from);
            }
        }
        let pause_ns = self.reporting(party).next_heartbeat_ns - now_ns;
        self.report_within(party, pause_ns);
    }

    fn history_seen_by(&self, party: Party) -> control_api::SeenHistory {
        let Party::Server(index) = party else {
            return control_api::SeenHistory::default();
        };
        let server = &self.servers[index];
        control_api::SeenHistory {
            list_index: server
                .control
                .as_ref()
                .map_or(0, storaged_core::Server::desired_index),
            level: server.offline_resilver.level,
        }
    }

    fn send_report(&mut self, party: Party, from: Reporter) {
        let (client, id) = (self.client_of(party), self.connection_of(party));
        let history = self.history_seen_by(party);
        let reporting = self.reporting(party);
        let version = reporting.version;
        let is_new = reporting.acknowledged_version != Some(version);
        let report = Report {
            from,
            history,
            run: Uuid::from_u64_pair(0, id),
            client: Some(client),
            boot_id: Uuid::nil(),
            unix_ms: 0,
            version,
            contents: is_new.then(|| reporting.contents.clone()),
        };
        self.check_history(|check, state| check.on_report(state, &report));
        if !self.metad.up {
            return;
        }
        self.note_report_of(party);
        self.recover_revocations(party, &report);
        let name = match from {
            Reporter::Server(_) => "storaged/sim",
            Reporter::Host(_) => "clientd/sim",
        };
        let program = &Rc::new(Program::new(name.into(), Level::NEWEST.0));
        let answer = self.with_leader(|leader, state, time| {
            leader.on_report(state, time.now, Connection { id, program }, report)
        });
        match answer {
            Ok(true) => self.reporting(party).acknowledged_version = Some(version),
            Ok(false) => {
                self.reporting(party).acknowledged_version = None;
                let pause_ns = self.leader.prng.within(200_000, 5_000_000);
                self.report_within(party, pause_ns);
            }
            Err(refusal) => self.log(format_args!("{party:?}: report refused: {refusal}")),
        }
    }

    fn contents_of(&self, party: Party) -> Option<(Reporter, ReportContents)> {
        match party {
            Party::Server(index) => self.contents_of_server(index),
            Party::Host(index) => {
                let host = &self.hosts[index];
                let contents = ReportContents {
                    stores: Vec::new(),
                    volumes: host.control.reports(),
                    resilvers: host.reporting.resilvers.reports(),
                    data_path: control_api::DataPathReport::default(),
                    slow_replicas: host.control.slow_replicas(),
                    ..ReportContents::default()
                };
                Some((Reporter::Host(host.id?), contents))
            }
            Party::Operator => None,
        }
    }

    fn contents_of_server(&self, index: usize) -> Option<(Reporter, ReportContents)> {
        let server = &self.servers[index];
        let control = server.control.as_ref()?;
        let stores = control.reports().map(|(disk, store, failure)| {
            let stats = &server.stats[disk];
            let (used_bytes, size_bytes) = stats.used_and_capacity();
            StoreReport {
                store,
                health: failure.map_or(StoreHealth::Online, |_| StoreHealth::Faulted),
                used_bytes,
                size_bytes,
                metadata_percent: stats.metadata_percent(),
                checksum_journal: stats.has_checksum_journal(),
                space: match stats.take_space() {
                    StoreSpace::Ample => FreeSpace::Ample,
                    StoreSpace::Low => FreeSpace::Low,
                    StoreSpace::Full => FreeSpace::Full,
                },
                reserved_free_bytes: stats.reserved_free_bytes(),
                corrupt_slices: stats.corrupt_slices(),
                counters: stats.slice_counters(),
                reservations: control
                    .reservations(disk)
                    .map(|(nsid, bytes)| HeldSlice { nsid, bytes })
                    .collect(),
                held: self.held_on(store),
                inventory: control.inventory(disk).cloned(),
                buckets: self.bucket_files(),
                unchecked_slices: control.unchecked_slices(disk),
                s3_slices: self.s3_slice_reports(index, disk),
                ..StoreReport::default()
            }
        });
        let volumes = server
            .offline_resilver
            .volumes()
            .map(|volume| VolumeReport {
                volume,
                health: VolumeHealth::Degraded,
                device: String::new(),
                note: String::new(),
                full_stores: [].into(),
                rates: None,
                standby: false,
                clients: Vec::new(),
            });
        let from = Reporter::Server(control.id()?);
        let contents = ReportContents {
            stores: stores.collect(),
            volumes: volumes.collect(),
            resilvers: server.reporting.resilvers.reports(),
            data_path: self.data_path_report(index),
            ..ReportContents::default()
        };
        Some((from, contents))
    }

    fn held_on(&self, store: StoreId) -> Vec<HeldSlice> {
        let tally = self.with_store(store, |it| it.slice_usage(Cursor::default(), usize::MAX));
        let held = tally.unwrap_or_default().allocated_bytes.into_iter();
        held.map(|(nsid, bytes)| HeldSlice { nsid, bytes })
            .collect()
    }

    /// Records the progress of a host's resilvers, as clientd does.
    pub(crate) fn log_resilver_of_host(&mut self, index: usize, notice: &Notice<VolumeEvent>) {
        let unix_ms = self.time().unix_ms;
        let log = &mut self.hosts[index].reporting.resilvers;
        match notice {
            Notice::Progress(volume, progress) => log_progress(log, *volume, progress, unix_ms),
            Notice::Resilvered(volume, record) => log_end(log, *volume, record, unix_ms),
            Notice::ResilverAborted(volume)
            | Notice::Volume(volume, host::VolumeEvent::Detached) => log.abort(*volume, unix_ms),
            Notice::Volume(..)
            | Notice::Observed(_)
            | Notice::Membership(_)
            | Notice::Rates(_)
            | Notice::GuessesOverwritten(..)
            | Notice::Snapshot(_) => {
                return;
            }
        }
        self.report_soon(Party::Host(index));
    }

    /// Records the progress of a server's offline resilvers, as storaged does.
    pub(crate) fn log_resilver_of_server(&mut self, index: usize, event: &OfflineResilverEvent) {
        let unix_ms = self.time().unix_ms;
        let log = &mut self.servers[index].reporting.resilvers;
        match event {
            OfflineResilverEvent::Progress { volume, progress } => {
                log_progress(log, *volume, progress, unix_ms);
            }
            OfflineResilverEvent::Resilvered { volume, record } => {
                log_end(log, *volume, record, unix_ms)
            }
            OfflineResilverEvent::Ended { volume, .. }
            | OfflineResilverEvent::Changed {
                volume,
                what: Some(TraceEvent::DropRs { .. } | TraceEvent::DropCatchUp { .. }),
            } => log.abort(*volume, unix_ms),
            OfflineResilverEvent::Changed { .. }
            | OfflineResilverEvent::AskMetad(_)
            | OfflineResilverEvent::Snapshot(_)
            | OfflineResilverEvent::RollbackProgress { .. }
            | OfflineResilverEvent::RolledBack { .. } => return,
        }
        self.report_soon(Party::Server(index));
    }
}

fn log_progress(log: &mut ResilverLog, volume: VolumeId, progress: &Progress, unix_ms: u64) {
    let moved = (progress.bytes_done, progress.bytes_total);
    let (of, rate) = ((volume, progress.store), progress.bytes_per_s);
    log.on_holder_progress(of, progress.generation, (moved, rate), unix_ms);
}

fn log_end(log: &mut ResilverLog, volume: VolumeId, record: &Resilvered, unix_ms: u64) {
    let moved = (record.bytes_moved, record.bytes_missed);
    log.complete((volume, record.store), moved, unix_ms);
}
