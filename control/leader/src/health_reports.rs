//! Keeps the latest health report of each storaged and clientd, from which the leader learns which daemons and stores
//! are online and how resilvers progress. The reports are kept in memory only, and are lost when the Raft term ends.

use crate::Program;
use crate::events::Event;
use crate::inventories::Inventories;
use crate::move_progress::MoveProgress;
use crate::slow_time::SlowTime;
use crate::store_outages::Outages;
use control_api::{
    DataPathPeer, DataPathReport, Liveness, Report, ReportContents, Reporter, ResilverOutcome,
    ResilverReport, SlowReplica, StoreHealth, StoreReport, VolumeReport,
};
use control_state::{ClientId, HostId, limits};
use shardmap::map::SLOTS_MAX;
use shardmap::units::{Generation, Moment, ReplicaId, ServerId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use uuid::Uuid;

#[derive(Debug)]
struct LastReport {
    boot_id: Uuid,
    run: Uuid,
    /// When this process first reported.
    began: Moment,
    client: Option<ClientId>,
    version: u64,
    contents: ReportContents,
    at: Moment,
    connection: u64,
    liveness: Liveness,
}

/// The maximum number of stores, volumes or resilvers in one report.
const REPORT_ITEMS_MAX: usize = 4096;
/// The maximum number of S3 slices in one report. One server may be the gateway of most volumes.
const REPORT_S3_SLICES_MAX: usize = 65_536;
/// The maximum number of reservations on one store, which has no more slices than this.
const REPORT_RESERVATIONS_MAX: usize = 16_384;
/// The longest text of one report item, in bytes.
const REPORT_TEXT_MAX: usize = 512;
/// How many refused processes the leader remembers for one identity.
const DUPLICATES_MAX: usize = 64;
/// How many ended resilvers the leader remembers.
const RESILVER_HISTORY_MAX: usize = 256;

/// How long a store counts as reverted, or as copied, after its request. Its storaged retries at least once a minute.
const RETRYING_MS: u64 = 150_000;

/// How long a volume is not moved again to a store that had no free capacity for it.
const TOO_SMALL_MS: u64 = 24 * 3_600_000;

/// Every store reports its usage, and that of its slices, within this time.
const MOVED_MS: u64 = 30_000;

/// How long a resilver is assumed to continue after its last report, while its daemon restarts or another takes over.
const RESILVER_TIMEOUT_MS: u64 = 10 * 60_000;

fn check_data_path(report: &DataPathReport) -> Result<(), String> {
    let peers = &report.plaintext_peers;
    let texts = peers.iter().map(|p| p.host_nqn.len().max(p.address.len()));
    let revocations = report.revoked.as_ref().map_or(0, Vec::len);
    let sizes = [
        ("plaintext peers", peers.len(), DataPathReport::PEERS_MAX),
        (
            "bytes in the name of a peer",
            texts.max().unwrap_or(0),
            REPORT_TEXT_MAX,
        ),
        ("revocations", revocations, 2 * limits::REVOCATIONS_MAX),
    ];
    check_sizes(sizes)
}

fn check_space(contents: &ReportContents) -> Result<(), String> {
    let reservations = contents.stores.iter().map(|s| s.reservations.len()).max();
    let full = contents.volumes.iter().map(|v| v.full_stores.len()).max();
    check_sizes([
        (
            "reservations on one store",
            reservations.unwrap_or(0),
            REPORT_RESERVATIONS_MAX,
        ),
        (
            "full stores of one volume",
            full.unwrap_or(0),
            SLOTS_MAX.into(),
        ),
    ])
}

/// Checks counts, each with its name and its maximum.
fn check_sizes<const N: usize>(sizes: [(&str, usize, usize); N]) -> Result<(), String> {
    match sizes.into_iter().find(|(_, count, max)| count > max) {
        Some((what, count, max)) => Err(format!(
            "the report has {count} {what}; the maximum is {max}"
        )),
        None => Ok(()),
    }
}

/// The leader's memory.
#[derive(Debug, Default)]
pub(crate) struct HealthReports {
    suspect_after_ms: u64,
    offline_after_ms: u64,
    since: Moment,
    reports: BTreeMap<Reporter, LastReport>,
    programs: BTreeMap<Reporter, Rc<Program>>,
    /// The processes that were refused for using the identity of a live daemon, each with its first refusal.
    duplicates: BTreeMap<Reporter, VecDeque<(ClientId, Moment)>>,
    history: VecDeque<ResilverReport>,
    /// When each store last reported that it was reverted to an old image.
    reverted: BTreeMap<StoreId, Moment>,
    /// The reverted stores whose report the leader has refused for now. They stay closed until it is accepted.
    pub(crate) waiting_reverted: BTreeSet<StoreId>,
    /// Which server offered a copy of a store that another server serves, and when.
    copies: BTreeMap<StoreId, (ServerId, Moment)>,
    pub(crate) inventories: Inventories,
    pub(crate) outages: Outages,
    pub(crate) slow_time: SlowTime,
    pub(crate) move_progress: MoveProgress,
    /// When a store last had no free capacity for a volume that was moving to it.
    too_small: BTreeMap<(VolumeId, StoreId), Moment>,
    /// When each volume was last seen moving.
    moved: BTreeMap<VolumeId, Moment>,
    /// The target of each volume's resilver and the generation that it was copying, and when that was last reported.
    resilvering: BTreeMap<VolumeId, ((ReplicaId, Generation), Moment)>,
}

impl HealthReports {
    pub(crate) fn new(suspect_after_ms: u64, offline_after_ms: u64) -> Self {
        assert!(suspect_after_ms < offline_after_ms);
        Self {
            suspect_after_ms,
            offline_after_ms,
            ..Self::default()
        }
    }

    /// Forgets everything, and starts all timeouts at `now`.
    pub(crate) fn begin(&mut self, now: Moment) {
        *self = Self::new(self.suspect_after_ms, self.offline_after_ms);
        self.since = now;
    }

    /// Returns the target of the volume's resilver, and the generation that it is copying.
    pub(crate) fn resilver_position(
        &self,
        now: Moment,
        volume: VolumeId,
    ) -> Option<(ReplicaId, Generation)> {
        let (position, at) = self.resilvering.get(&volume)?;
        (now < at.plus_ms(RESILVER_TIMEOUT_MS)).then_some(*position)
    }

    /// Returns whether a resilver may be running that was reported only to the previous leader.
    pub(crate) fn may_have_unreported_resilvers(&self, now: Moment) -> bool {
        now < self.since.plus_ms(RESILVER_TIMEOUT_MS)
    }

    pub(crate) fn expire_resilvers(&mut self, now: Moment) {
        self.resilvering
            .retain(|_, (_, at)| now < at.plus_ms(RESILVER_TIMEOUT_MS));
    }

    pub(crate) fn record_moving(&mut self, now: Moment, moving: Vec<VolumeId>) {
        self.moved.retain(|_, at| now < at.plus_ms(MOVED_MS));
        self.moved.extend(moving.into_iter().map(|id| (id, now)));
    }

    /// Returns the volumes that moved so recently that the stores' usage reports may not include the move.
    pub(crate) fn moved(&self) -> BTreeSet<VolumeId> {
        self.moved.keys().copied().collect()
    }

    pub(crate) fn record_too_small(&mut self, now: Moment, found: Vec<(VolumeId, StoreId)>) {
        self.too_small
            .retain(|_, at| now < at.plus_ms(TOO_SMALL_MS));
        self.too_small.extend(found.into_iter().map(|of| (of, now)));
    }

    pub(crate) fn too_small(&self, now: Moment) -> BTreeSet<(VolumeId, StoreId)> {
        let recent = self.too_small.iter();
        let recent = recent.filter(|(_, at)| now < at.plus_ms(TOO_SMALL_MS));
        recent.map(|(of, _)| *of).collect()
    }

    /// Records that a server offered a copy of a store. Returns an event unless that is known already.
    pub(crate) fn on_copy(
        &mut self,
        now: Moment,
        store: StoreId,
        server: ServerId,
    ) -> Option<Event> {
        let known = self.copy_at(now, store) == Some(server);
        self.copies.insert(store, (server, now));
        (!known).then_some(Event::CopyRefused(store, server))
    }

    /// Returns the server that recently offered a copy of the store.
    pub(crate) fn copy_at(&self, now: Moment, store: StoreId) -> Option<ServerId> {
        let (server, at) = self.copies.get(&store)?;
        (now < at.plus_ms(RETRYING_MS)).then_some(*server)
    }

    /// Records that a store reported being reverted to an old image.
    pub(crate) fn on_reverted(&mut self, now: Moment, store: StoreId) {
        self.reverted.insert(store, now);
    }

    /// Returns whether the store reported a revert recently enough to be still retrying.
    pub(crate) fn was_reverted(&self, now: Moment, store: StoreId) -> bool {
        let asked = self.reverted.get(&store);
        asked.is_some_and(|at| now < at.plus_ms(RETRYING_MS))
    }

    /// Records which program a daemon runs.
    pub(crate) fn on_program(&mut self, of: Reporter, program: &Rc<Program>) {
        self.programs.insert(of, Rc::clone(program));
    }

    /// Returns the program that last reported as this daemon.
    pub(crate) fn program(&self, of: Reporter) -> Option<&Program> {
        self.programs.get(&of).map(Rc::as_ref)
    }

    /// Returns the boot ID in a server's last report, or nil.
    pub(crate) fn boot_id(&self, server: ServerId) -> Uuid {
        let last = self.reports.get(&Reporter::Server(server));
        last.map_or(Uuid::nil(), |last| last.boot_id)
    }

    /// Returns the unauthenticated peers in a server's last report.
    pub(crate) fn plaintext_peers(&self, server: ServerId) -> &[DataPathPeer] {
        let last = self.reports.get(&Reporter::Server(server));
        last.map_or(&[], |last| &last.contents.data_path.plaintext_peers)
    }

    /// Checks a report against the size limits.
    pub(crate) fn check(report: &Report) -> Result<(), String> {
        let Some(c) = &report.contents else {
            return Ok(());
        };
        check_data_path(&c.data_path)?;
        check_space(c)?;
        let (slow, max) = (c.slow_replicas.len(), SlowReplica::REPORTED_MAX);
        if slow > max {
            return Err(format!(
                "the report has {slow} slow replicas; the maximum is {max}"
            ));
        }
        let restore_failures = || c.stores.iter().flat_map(|s| &s.not_restored);
        let s3_slices = || c.stores.iter().flat_map(|s| &s.s3_slices);
        if s3_slices().count() > REPORT_S3_SLICES_MAX {
            let count = s3_slices().count();
            return Err(format!(
                "the report has {count} S3 slices; the maximum is {REPORT_S3_SLICES_MAX}"
            ));
        }
        let items = c.stores.len().max(c.volumes.len()).max(c.resilvers.len());
        let unknown = c
            .stores
            .iter()
            .map(|s| {
                s.unknown_volumes
                    .len()
                    .max(s.buckets.len())
                    .max(s.flattens.len())
                    .max(s.unchecked_slices.len())
                    .max(s.corrupt_slices.len())
            })
            .max();
        let items = items
            .max(restore_failures().count())
            .max(unknown.unwrap_or(0));
        if items > REPORT_ITEMS_MAX {
            return Err(format!(
                "the report has {items} items; the maximum is {REPORT_ITEMS_MAX}"
            ));
        }
        let stores = c
            .stores
            .iter()
            .map(|s| s.note.len().max(s.path.len()).max(s.serial.len()));
        let volumes = c.volumes.iter().map(|v| v.note.len().max(v.device.len()));
        let restore_failures = restore_failures().map(|t| t.reason.len());
        let longest = stores
            .chain(volumes)
            .chain(restore_failures)
            .chain(s3_slices().map(|slice| slice.problem.len()))
            .chain(
                c.stores
                    .iter()
                    .flat_map(|s| &s.flattens)
                    .map(|f| f.problem.len()),
            )
            .chain(c.stores.iter().flat_map(|s| &s.buckets).map(String::len))
            .max()
            .unwrap_or(0);
        if longest > REPORT_TEXT_MAX {
            return Err(format!(
                "the report has a text of {longest} bytes; the maximum is {REPORT_TEXT_MAX}"
            ));
        }
        Ok(())
    }

    /// Refuses a process while another one with the same identity is alive, as happens when a machine was copied. The
    /// error holds the milliseconds since that one last reported, and an event if the refusal is new.
    ///
    /// A process that has run beside the other one is a copy, not its successor. It is refused until the daemon is
    /// offline, so that the original can restart.
    pub(crate) fn admit(
        &mut self,
        now: Moment,
        of: Reporter,
        client: ClientId,
    ) -> Result<(), (u64, Option<Event>)> {
        let Some(last) = self.reports.get(&of) else {
            return Ok(());
        };
        let other = last.client.is_some_and(|known| known != client);
        if !other {
            return Ok(());
        }
        let refused = self.duplicates.entry(of).or_default();
        let since = refused
            .iter()
            .find_map(|(known, at)| (*known == client).then_some(*at));
        // The margin allows for a delayed report of a process that has exited.
        let is_copy = since.is_some_and(|at| last.at >= at.plus_ms(self.suspect_after_ms));
        let is_taken =
            last.liveness == Liveness::Online || is_copy && last.liveness == Liveness::Suspect;
        if !is_taken {
            refused.retain(|(known, _)| *known != client);
            return Ok(());
        }
        let is_new = since.is_none();
        if is_new {
            refused.truncate(DUPLICATES_MAX - 1);
            refused.push_front((client, now));
        }
        let silent_ms = now.since_ns(last.at) / 1_000_000;
        Err((silent_ms, is_new.then_some(Event::DuplicateRefused(of))))
    }

    /// Records a report. The first result is false if the daemon must send the full contents again.
    pub(crate) fn on_report(
        &mut self,
        now: Moment,
        connection: u64,
        report: Report,
    ) -> (bool, Vec<Event>) {
        let Report {
            from,
            run,
            client,
            version,
            contents,
            boot_id,
        } = report;
        let mut events = Vec::new();
        let Some(mut contents) = contents else {
            let Some(last) = self
                .reports
                .get_mut(&from)
                .filter(|h| h.run == run && h.version == version)
            else {
                return (false, events);
            };
            last.at = now;
            last.connection = connection;
            if last.liveness != Liveness::Online {
                last.liveness = Liveness::Online;
                events.push(Event::Liveness(from, Liveness::Online));
            }
            return (true, events);
        };
        contents.data_path.revoked = None; // only `recovered_revocations` reads them
        for store in &mut contents.stores {
            // These lists are searched by NSID.
            store.s3_slices.sort_unstable_by_key(|slice| slice.nsid);
            store.held.sort_unstable_by_key(|slice| slice.nsid);
            store.reservations.sort_unstable_by_key(|slice| slice.nsid);
        }
        let before = self.reports.remove(&from);
        if let Some(before) = &before {
            if before.liveness != Liveness::Online {
                events.push(Event::Liveness(from, Liveness::Online));
            }
            events.extend(resilver_events(&before.contents, &contents));
        }
        for resilver in &contents.resilvers {
            if resilver.outcome != ResilverOutcome::Running {
                self.record_ended_resilver(*resilver);
            } else if resilver.generation > Generation(0) {
                let resilvering = ((resilver.store, resilver.generation), now);
                self.resilvering.insert(resilver.volume, resilvering);
            }
        }
        let liveness = Liveness::Online;
        let same_run = before.filter(|before| before.run == run);
        let began = same_run.map_or(now, |before| before.began);
        self.reports.insert(
            from,
            LastReport {
                boot_id,
                run,
                began,
                client,
                version,
                contents,
                at: now,
                connection,
                liveness,
            },
        );
        (true, events)
    }

    fn record_ended_resilver(&mut self, ended: ResilverReport) {
        if self.history.iter().any(|r| same_resilver(r, &ended)) {
            return;
        }
        self.history.push_back(ended);
        while self.history.len() > RESILVER_HISTORY_MAX {
            self.history.pop_front();
        }
    }

    /// Marks the daemons that last reported over this connection as suspect.
    pub(crate) fn on_connection_lost(&mut self, connection: u64) -> Vec<Event> {
        let lost = self
            .reports
            .iter_mut()
            .filter(|(_, h)| h.connection == connection && h.liveness == Liveness::Online);
        lost.map(|(from, last)| {
            last.liveness = Liveness::Suspect;
            Event::Liveness(*from, Liveness::Suspect)
        })
        .collect()
    }

    /// Marks the daemons whose reports are overdue as suspect or offline.
    pub(crate) fn on_time(&mut self, now: Moment) -> Vec<Event> {
        let mut events = Vec::new();
        for (from, last) in &mut self.reports {
            let silent = now.since_ns(last.at);
            let due = if silent >= self.offline_after_ms * 1_000_000 {
                Liveness::Offline
            } else if silent >= self.suspect_after_ms * 1_000_000 {
                Liveness::Suspect
            } else {
                continue;
            };
            if due > last.liveness {
                last.liveness = due;
                events.push(Event::Liveness(*from, due));
            }
        }
        events
    }

    /// Returns when [`Self::on_time`] next has something to do.
    pub(crate) fn next_deadline(&self) -> Option<Moment> {
        let due = self
            .reports
            .values()
            .filter_map(|last| match last.liveness {
                Liveness::Online | Liveness::Unknown => {
                    Some(last.at.plus_ms(self.suspect_after_ms))
                }
                Liveness::Suspect => Some(last.at.plus_ms(self.offline_after_ms)),
                Liveness::Offline => None,
            });
        due.min()
    }

    /// Returns when a daemon that reports now becomes suspect, unless it reports again.
    pub(crate) const fn suspect_at(&self, now: Moment) -> Moment {
        now.plus_ms(self.suspect_after_ms)
    }

    /// Returns a daemon's liveness. One that has never reported to this leader is unknown until the offline timeout
    /// expires.
    pub(crate) fn liveness(&self, now: Moment, of: Reporter) -> Liveness {
        match self.reports.get(&of) {
            Some(last) => last.liveness,
            None if now.since_ns(self.since) >= self.offline_after_ms * 1_000_000 => {
                Liveness::Offline
            }
            None => Liveness::Unknown,
        }
    }

    /// Returns whether a daemon's reports have stopped for long enough to assume that it is dead. A broken connection
    /// alone is no evidence of that.
    pub(crate) fn is_silent(&self, now: Moment, of: Reporter) -> bool {
        self.silence_ns(now, of) >= self.suspect_after_ms * 1_000_000
    }

    /// Returns the time since a daemon's last report, or since the start of the term.
    pub(crate) fn silence_ns(&self, now: Moment, of: Reporter) -> u64 {
        let reported_at = self.reports.get(&of).map_or(self.since, |last| last.at);
        now.since_ns(reported_at)
    }

    /// Returns the last report of each store.
    pub(crate) fn stores(&self) -> BTreeMap<StoreId, &StoreReport> {
        let all = self.reports.values().flat_map(|h| &h.contents.stores);
        all.map(|s| (s.store, s)).collect()
    }

    /// Returns this server's last report of a store.
    pub(crate) fn reported_store(&self, server: ServerId, store: StoreId) -> Option<&StoreReport> {
        let last = self.reports.get(&Reporter::Server(server))?;
        last.contents.stores.iter().find(|s| s.store == store)
    }

    /// Returns the condition of a store. If its server does not list it, the disk is missing or was replaced.
    pub(crate) fn store(
        &self,
        now: Moment,
        server: ServerId,
        store: StoreId,
    ) -> Option<StoreReport> {
        if let Some(reported) = self.reported_store(server, store) {
            // Only the leader uses these lists.
            return Some(StoreReport {
                held: Vec::new(),
                reservations: Vec::new(),
                unchecked_slices: BTreeSet::new(),
                corrupt_slices: Vec::new(),
                ..reported.clone()
            });
        }
        let note = "its server has not opened it: the disk is missing, holds another store, or is not in storaged.toml";
        self.has_listed_stores(now, server).then(|| StoreReport {
            store,
            health: StoreHealth::Faulted,
            used_bytes: 0,
            size_bytes: 0,
            note: note.to_owned(),
            ..StoreReport::default()
        })
    }

    /// Returns whether [`Self::store`] would report the store as faulted.
    pub(crate) fn is_faulted(&self, now: Moment, server: ServerId, store: StoreId) -> bool {
        self.reported_store(server, store).map_or_else(
            || self.has_listed_stores(now, server),
            |reported| reported.health == StoreHealth::Faulted,
        )
    }

    /// Returns whether a server's process began to report at least `suspect_after_ms` ago, and so should have listed
    /// its stores.
    pub(crate) fn should_have_started(&self, now: Moment, server: ServerId) -> bool {
        let last = self.reports.get(&Reporter::Server(server));
        last.is_some_and(|h| now >= h.began.plus_ms(self.suspect_after_ms))
    }

    /// Returns whether the server's list of stores is complete. A server that has just started may not have opened any
    /// yet.
    pub(crate) fn has_listed_stores(&self, now: Moment, server: ServerId) -> bool {
        let last = self.reports.get(&Reporter::Server(server));
        last.is_some_and(|h| {
            let has_begun = now >= h.began.plus_ms(self.offline_after_ms);
            h.liveness == Liveness::Online && (has_begun || !h.contents.stores.is_empty())
        })
    }

    /// Returns whether a daemon has reported to this leader.
    pub(crate) fn has_reported(&self, of: Reporter) -> bool {
        self.reports.contains_key(&of)
    }

    /// Returns a daemon's last report about a volume.
    pub(crate) fn volume(&self, of: Reporter, volume: VolumeId) -> Option<&VolumeReport> {
        self.reports
            .get(&of)?
            .contents
            .volumes
            .iter()
            .find(|v| v.volume == volume)
    }

    /// Returns the slow replicas in a host's last report, unless the host is offline.
    pub(crate) fn slow_replicas(&self, host: HostId) -> &[SlowReplica] {
        let last = self.reports.get(&Reporter::Host(host));
        let current = last.filter(|last| last.liveness != Liveness::Offline);
        current.map_or(&[], |last| &last.contents.slow_replicas)
    }

    pub(crate) fn running_resilvers(&self) -> impl Iterator<Item = &ResilverReport> {
        let all = self
            .reports
            .values()
            .filter(|h| h.liveness == Liveness::Online);
        all.flat_map(|h| &h.contents.resilvers)
            .filter(|r| r.outcome == ResilverOutcome::Running)
    }

    /// Iterates over the ended resilvers, oldest first.
    pub(crate) fn history(&self) -> impl Iterator<Item = &ResilverReport> {
        self.history.iter()
    }

    /// Returns the stores that have reached this high-water mark, or have no space for a resilver.
    pub(crate) fn filling_stores(&self, high_water_percent: u32) -> BTreeSet<StoreId> {
        let filling = |s: &&StoreReport| s.is_filling(high_water_percent);
        let all = self.stores().into_values();
        all.filter(filling).map(|s| s.store).collect()
    }
}

fn same_resilver(a: &ResilverReport, b: &ResilverReport) -> bool {
    (a.volume, a.store, a.started_unix_ms) == (b.volume, b.store, b.started_unix_ms)
}

fn resilver_events(before: &ReportContents, after: &ReportContents) -> Vec<Event> {
    let mut steps = Vec::new();
    for now in &after.resilvers {
        let then = before.resilvers.iter().find(|r| same_resilver(r, now));
        let running = now.outcome == ResilverOutcome::Running;
        match then {
            None => {
                steps.push(Event::ResilverBegan(*now));
                if !running {
                    steps.push(Event::ResilverEnded(*now));
                }
            }
            Some(then) if then.outcome == ResilverOutcome::Running && !running => {
                steps.push(Event::ResilverEnded(*now));
            }
            Some(_) => {}
        }
    }
    steps
}

#[cfg(test)]
mod test {
    use super::*;
    use shardmap::units::{ReplicaId, ServerId};

    const A: Reporter = Reporter::Server(ServerId(1));
    const FIRST: ClientId = ClientId(Uuid::from_u128(7));
    const SECOND: ClientId = ClientId(Uuid::from_u128(8));

    fn report(version: u64, contents: Option<ReportContents>) -> Report {
        Report {
            from: A,
            run: Uuid::from_u128(1),
            client: Some(FIRST),
            boot_id: Uuid::nil(),
            version,
            contents,
        }
    }

    fn at_ms(ms: u64) -> Moment {
        Moment(0).plus_ms(ms)
    }

    fn resilver(outcome: ResilverOutcome) -> ReportContents {
        let r = ResilverReport {
            volume: VolumeId([1; 16]),
            store: ReplicaId(1),
            started_unix_ms: 5,
            done_bytes: 0,
            total_bytes: 9,
            bytes_per_s: 1,
            outcome,
            ended_unix_ms: 0,
            generation: Generation(1),
        };
        ReportContents {
            resilvers: vec![r],
            ..ReportContents::default()
        }
    }

    #[test]
    fn a_daemon_becomes_suspect_then_offline_and_a_heartbeat_brings_it_online() {
        let mut health = HealthReports::new(10, 30);
        health.begin(at_ms(0));
        assert_eq!(health.liveness(at_ms(0), A), Liveness::Unknown);
        let first = health.on_report(at_ms(1), 7, report(1, Some(ReportContents::default())));
        assert_eq!(first, (true, vec![]));
        assert_eq!(health.next_deadline(), Some(at_ms(11)));
        assert_eq!(health.on_time(at_ms(10)), []);
        assert_eq!(
            health.on_time(at_ms(11)),
            [Event::Liveness(A, Liveness::Suspect)]
        );
        assert_eq!(health.on_time(at_ms(12)), [], "logged once");
        assert_eq!(health.next_deadline(), Some(at_ms(31)));
        assert_eq!(
            health.on_time(at_ms(31)),
            [Event::Liveness(A, Liveness::Offline)]
        );
        assert_eq!(health.next_deadline(), None);
        let back = health.on_report(at_ms(40), 8, report(1, None));
        assert_eq!(back, (true, vec![Event::Liveness(A, Liveness::Online)]));
    }

    /// Its only disk was replaced by an empty one.
    #[test]
    fn a_store_is_faulted_if_its_server_keeps_reporting_no_stores() {
        let mut health = HealthReports::new(10, 30);
        let (server, store) = (ServerId(1), StoreId(1));
        for (ms, version) in [(5, 1), (20, 2), (34, 3)] {
            health.on_report(
                at_ms(ms),
                1,
                report(version, Some(ReportContents::default())),
            );
            assert!(
                !health.is_faulted(at_ms(ms), server, store),
                "it may be opening it"
            );
        }
        assert!(health.is_faulted(at_ms(35), server, store));
        let reported = health.store(at_ms(35), server, store).unwrap();
        assert_eq!(reported.health, StoreHealth::Faulted);
        let again = Report {
            run: Uuid::from_u128(2),
            ..report(1, Some(ReportContents::default()))
        };
        health.on_report(at_ms(36), 2, again);
        assert!(
            !health.is_faulted(at_ms(37), server, store),
            "it has just started"
        );
    }

    #[test]
    fn a_heartbeat_about_unknown_contents_asks_for_them() {
        let mut health = HealthReports::new(10, 30);
        assert!(!health.on_report(at_ms(0), 1, report(1, None)).0);
        assert!(
            health
                .on_report(at_ms(0), 1, report(1, Some(ReportContents::default())))
                .0
        );
        assert!(health.on_report(at_ms(0), 1, report(1, None)).0);
        assert!(
            !health.on_report(at_ms(0), 1, report(2, None)).0,
            "the leader has an older version"
        );
    }

    #[test]
    fn a_broken_connection_makes_a_daemon_suspect_unless_it_has_reconnected() {
        let mut health = HealthReports::new(10, 30);
        health.on_report(at_ms(0), 1, report(1, Some(ReportContents::default())));
        health.on_report(at_ms(0), 2, report(1, None));
        assert_eq!(health.on_connection_lost(1), []);
        assert_eq!(
            health.on_connection_lost(2),
            [Event::Liveness(A, Liveness::Suspect)]
        );
    }

    #[test]
    fn a_resilver_is_logged_when_it_starts_and_ends_and_is_remembered_once() {
        let mut health = HealthReports::new(10, 30);
        health.on_report(at_ms(0), 1, report(1, Some(ReportContents::default())));
        let (_, events) = health.on_report(
            at_ms(0),
            1,
            report(2, Some(resilver(ResilverOutcome::Running))),
        );
        assert!(matches!(events[..], [Event::ResilverBegan(_)]));
        assert_eq!(health.running_resilvers().count(), 1);
        for version in 3..5 {
            let done = Some(resilver(ResilverOutcome::Complete));
            let (_, events) = health.on_report(at_ms(0), 1, report(version, done));
            assert_eq!(events.len(), usize::from(version == 3));
        }
        assert_eq!(
            (health.running_resilvers().count(), health.history().count()),
            (0, 1)
        );
    }

    #[test]
    fn a_copy_of_a_daemon_is_refused_while_the_original_is_alive() {
        let mut health = HealthReports::new(10, 30);
        assert_eq!(
            health.admit(at_ms(0), A, SECOND),
            Ok(()),
            "it has not reported yet"
        );
        health.on_report(at_ms(0), 1, report(1, Some(ReportContents::default())));
        assert_eq!(health.admit(at_ms(1), A, FIRST), Ok(()));
        let noted = Some(Event::DuplicateRefused(A));
        assert_eq!(health.admit(at_ms(2), A, SECOND), Err((2, noted)));
        assert_eq!(
            health.admit(at_ms(3), A, SECOND),
            Err((3, None)),
            "logged once"
        );
        health.on_connection_lost(1);
        assert_eq!(
            health.admit(at_ms(4), A, SECOND),
            Ok(()),
            "the original has disconnected"
        );
    }

    #[test]
    fn a_copy_does_not_take_over_while_the_original_restarts() {
        let mut health = HealthReports::new(10, 30);
        let [third, restarted] = [9, 10].map(|id| ClientId(Uuid::from_u128(id)));
        health.on_report(at_ms(0), 1, report(1, Some(ReportContents::default())));
        for copy in [SECOND, third] {
            health.admit(at_ms(1), A, copy).unwrap_err();
        }
        health.on_report(at_ms(11), 1, report(1, None));
        health.admit(at_ms(11), A, restarted).unwrap_err();
        health.on_report(at_ms(12), 1, report(1, None)); // delayed
        health.on_connection_lost(1);
        for copy in [SECOND, third] {
            assert_eq!(health.admit(at_ms(13), A, copy), Err((1, None)));
        }
        assert_eq!(health.admit(at_ms(14), A, restarted), Ok(()));
        health.on_time(at_ms(42));
        assert_eq!(health.admit(at_ms(42), A, SECOND), Ok(()), "it is offline");
    }

    #[test]
    fn a_daemon_that_reports_no_client_id_is_not_checked_for_copies() {
        let mut health = HealthReports::new(10, 30);
        let mut older = report(1, Some(ReportContents::default()));
        older.client = None;
        health.on_report(at_ms(0), 1, older);
        assert_eq!(health.admit(at_ms(1), A, SECOND), Ok(()));
    }

    #[test]
    fn a_daemon_that_never_reports_is_offline_after_the_timeout() {
        let mut health = HealthReports::new(10, 30);
        health.begin(at_ms(100));
        assert_eq!(health.liveness(at_ms(129), A), Liveness::Unknown);
        assert_eq!(health.liveness(at_ms(130), A), Liveness::Offline);
    }

    #[test]
    fn a_store_is_full_by_its_data_or_its_metadata() {
        let mut health = HealthReports::new(10, 30);
        let store = |n, used_bytes| StoreReport {
            store: StoreId(n),
            used_bytes,
            size_bytes: 1000,
            ..StoreReport::default()
        };
        let stores = vec![
            store(1, 849),
            store(2, 850),
            StoreReport {
                metadata_percent: 85,
                ..store(3, 0)
            },
        ];
        let contents = ReportContents {
            stores,
            ..ReportContents::default()
        };
        health.on_report(at_ms(0), 1, report(1, Some(contents)));
        let full = |percent| health.filling_stores(percent);
        assert_eq!(full(85), BTreeSet::from([StoreId(2), StoreId(3)]));
        assert_eq!(full(86), BTreeSet::new());
    }

    #[test]
    fn an_oversized_report_is_refused() {
        let contents = ReportContents {
            volumes: vec![VolumeReport {
                volume: VolumeId([0; 16]),
                health: control_api::VolumeHealth::Online,
                device: "x".repeat(REPORT_TEXT_MAX + 1),
                note: String::new(),
                full_stores: [].into(),
            }],
            ..ReportContents::default()
        };
        assert!(HealthReports::check(&report(1, Some(contents))).is_err());
        assert!(HealthReports::check(&report(1, None)).is_ok());
        let (nsid, bytes) = (shardmap::units::Nsid(1), 1);
        let stores = vec![StoreReport {
            reservations: vec![control_api::HeldSlice { nsid, bytes }; REPORT_RESERVATIONS_MAX + 1],
            ..StoreReport::default()
        }];
        let refused = HealthReports::check(&crate::fixtures::server_report(1, stores));
        assert!(refused.unwrap_err().contains("16385 reservations"));
    }
}
