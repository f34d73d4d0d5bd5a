//! Keeps the latest health report of each storaged and clientd, from which the leader learns which daemons and stores
//! are online and how resilvers progress. The reports are kept in memory only, and are lost when the Raft term ends.

mod duplicates;
mod moves;
mod resilvers;
mod stores;

use crate::Program;
use crate::events::Event;
use crate::inventories::Inventories;
use crate::move_progress::MoveProgress;
use crate::slow_time::SlowTime;
use crate::store_outages::Outages;
use control_api::{
    DataPathPeer, Liveness, Report, ReportContents, Reporter, ResilverReport, SlowReplica,
    VolumeReport,
};
use control_state::{ClientId, HostId};
use resilvers::resilver_events;
use shardmap::level::Level;
use shardmap::units::{Epoch, Generation, Moment, ReplicaId, ServerId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use uuid::Uuid;

#[derive(Debug)]
struct LastReport {
    boot_id: Uuid,
    run: Uuid,
    seen_level: Level,
    list_index: u64,
    /// When this process first reported.
    began: Moment,
    client: Option<ClientId>,
    version: u64,
    contents: ReportContents,
    at: Moment,
    /// The daemon's wall clock at that moment, or 0.
    unix_ms: u64,
    connection: u64,
    liveness: Liveness,
}

/// The attempts of one host to reclaim a volume.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claim {
    pub(crate) epoch: Epoch,
    /// The inventories must be newer than this: the first attempt, or the last one that had to wait for another host.
    pub(crate) since: Moment,
    pub(crate) repeated: Moment,
    /// A store has seen a later epoch.
    pub(crate) is_superseded: bool,
}

/// How long a store counts as reverted, or as copied, after its request. Its storaged retries at least once a minute.
const RETRYING_MS: u64 = 150_000;

/// The leader's memory.
#[derive(Debug, Default)]
pub(crate) struct HealthReports {
    /// A scheduler counts as running until this time.
    pub(crate) scheduler_until: Moment,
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
    /// The hosts that have asked for an unverified volume back.
    pub(crate) claims: BTreeMap<(VolumeId, HostId), Claim>,
    pub(crate) outages: Outages,
    pub(crate) slow_time: SlowTime,
    pub(crate) move_progress: MoveProgress,
    /// The stores that had no free capacity for a volume that was moving to them.
    too_small: BTreeMap<(VolumeId, StoreId), moves::FilledTarget>,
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
        (self.since, self.scheduler_until) = (now, now);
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

    /// Returns the index of the desired state that a server's last report follows, or 0.
    pub(crate) fn list_index(&self, server: ServerId) -> u64 {
        let last = self.reports.get(&Reporter::Server(server));
        last.map_or(0, |last| last.list_index)
    }

    /// Returns what the wall clocks of the online daemons show at `now`.
    pub(crate) fn clocks(&self, now: Moment) -> impl Iterator<Item = (Reporter, u64)> {
        self.reports.iter().filter_map(move |(daemon, last)| {
            let unix_ms = last
                .unix_ms
                .saturating_add(now.since_ns(last.at) / 1_000_000);
            (last.liveness == Liveness::Online && last.unix_ms > 0).then_some((*daemon, unix_ms))
        })
    }

    /// Returns the highest level that the cluster has had, according to a server's last full report.
    pub(crate) fn seen_level(&self, server: ServerId) -> Option<Level> {
        let last = self.reports.get(&Reporter::Server(server))?;
        // Release 0.4 reports no level, but its stores get the checksum journal only at level 14.
        let has_journal = last.contents.stores.iter().any(|s| s.checksum_journal);
        Some(last.seen_level).max(has_journal.then_some(Level(14)))
    }

    /// Returns the unauthenticated peers in a server's last report.
    pub(crate) fn plaintext_peers(&self, server: ServerId) -> &[DataPathPeer] {
        let last = self.reports.get(&Reporter::Server(server));
        last.map_or(&[], |last| &last.contents.data_path.plaintext_peers)
    }

    /// Returns whether an online host repeats its last report, apart from the rates of its volumes.
    pub(crate) fn repeats_all_but_rates(&self, report: &Report) -> bool {
        let without_rates = |contents: &ReportContents| {
            let mut contents = contents.clone();
            contents.volumes.iter_mut().for_each(|v| v.rates = None);
            contents
        };
        let both = self.reports.get(&report.from).zip(report.contents.as_ref());
        matches!(report.from, Reporter::Host(_))
            && both.is_some_and(|(last, contents)| {
                (last.run, last.liveness) == (report.run, Liveness::Online)
                    && without_rates(&last.contents) == without_rates(contents)
            })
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
            history,
            run,
            client,
            version,
            contents,
            boot_id,
            unix_ms,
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
            (last.at, last.unix_ms) = (now, unix_ms);
            (last.connection, last.list_index) = (connection, history.list_index);
            if last.liveness != Liveness::Online {
                last.liveness = Liveness::Online;
                events.push(Event::Liveness(from, Liveness::Online));
            }
            return (true, events);
        };
        contents.data_path.revoked = None; // only `recovered_revocations` reads them
        for store in &mut contents.stores {
            store.counters = Vec::new(); // only `HistoryCheck` reads them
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
        self.record_resilvers(now, &contents);
        let liveness = Liveness::Online;
        let same_run = before.filter(|before| before.run == run);
        let began = same_run.map_or(now, |before| before.began);
        self.reports.insert(
            from,
            LastReport {
                boot_id,
                run,
                began,
                seen_level: history.level,
                list_index: history.list_index,
                client,
                version,
                contents,
                at: now,
                unix_ms,
                connection,
                liveness,
            },
        );
        (true, events)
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

    /// Returns whether the term is so young that a running daemon may not have reported yet.
    pub(crate) fn awaits_first_reports(&self, now: Moment) -> bool {
        now < self.since.plus_ms(self.suspect_after_ms)
    }

    /// Returns when a daemon's current process first reported to this leader.
    pub(crate) fn first_report_at(&self, of: Reporter) -> Option<Moment> {
        Some(self.reports.get(&of)?.began)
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

    /// Returns a host's last report.
    pub(crate) fn host_report(&self, host: HostId) -> Option<&ReportContents> {
        Some(&self.reports.get(&Reporter::Host(host))?.contents)
    }

    /// Returns the slow replicas in a host's last report, unless the host is offline.
    pub(crate) fn slow_replicas(&self, host: HostId) -> &[SlowReplica] {
        let last = self.reports.get(&Reporter::Host(host));
        let current = last.filter(|last| last.liveness != Liveness::Offline);
        current.map_or(&[], |last| &last.contents.slow_replicas)
    }
}

#[cfg(test)]
mod test;
