//! The policy of metad's leader. It turns the replicated state, health reports and time into commands.
//!
//! This crate does no IO and reads no clock. `control_node` and the simulator drive it in the same way:
//!
//! | when | the driver calls |
//! |---|---|
//! | a member becomes the leader | [`Leader::new`]; nothing is carried over from an earlier term |
//! | a daemon reports | [`Leader::on_report`] |
//! | a connection closes | [`Leader::on_disconnect`] |
//! | a client sends a command | [`Leader::admit`], and proposes the command unless it is refused |
//! | [`Leader::next_deadline`] has come | [`Leader::tick`], proposes the commands, then [`Leader::on_outcome`] |
//! | after each of these | [`Leader::take_events`], and proposes them in the background |
//!
//! [`Leader::view`] answers queries. `periodic_duties.rs` defines which duty runs when, and `command_admission.rs` what
//! the leader checks in a client's command. Changes of metad's own membership are decided in [`members`], and the
//! rights of each role in [`access`].
//!
//! A store is replaced in three steps. `store_outages.rs` measures how long it has been offline, `store_replacement.rs`
//! decides when that is too long, and `moves.rs` then moves its replicas to other stores.
//! For a store that is slow, `slow_time.rs` measures and `slow_stores.rs` decides.

pub mod access;
mod adoption;
mod blocked_growth;
mod command_admission;
mod daemon_clocks;
pub mod data_path;
mod events;
mod expiry_guard;
mod expiry_witnesses;
#[cfg(test)]
mod fixtures;
mod flatten_progress;
mod full_stores;
mod guaranteed_snapshots;
mod health_reports;
mod held_slices;
mod host_capacity;
mod inventories;
mod join_admission;
mod listings;
mod lost_history;
mod maintenance_mode;
pub mod members;
mod move_progress;
mod moves;
mod offline_resilver;
mod pagination;
mod periodic_duties;
mod reclaims;
mod report_limits;
mod reservations;
mod restored_level;
mod retained_snapshots;
mod retention_timers;
mod reverted_stores;
mod s3_replicas;
mod scheduler_presence;
mod slow_stores;
mod slow_time;
mod store_outages;
mod store_replacement;
pub mod tickets;
mod trash_expiry;
mod trash_usage;
mod unchecked_volumes;
pub mod upgrade;
mod verification_admission;
mod vm;

pub use listings::{ClusterHealth, backup_view};
pub use lost_history::HistoryCheck;
pub use pagination::Page;
pub use periodic_duties::Outcome;
pub use upgrade::Program;

use blocked_growth::GrowthAttempts;
use control_api::Report;
use control_state::{Refusal, State};
use events::Event;
use expiry_guard::ExpiryGuard;
use expiry_witnesses::ExpiryWitnesses;
use full_stores::FullStores;
use guaranteed_snapshots::RecentSnapshots;
use health_reports::HealthReports;
use members::Members;
use periodic_duties::DutySchedule;
use retention_timers::RetentionTimers;
use shardmap::units::Moment;
use std::rc::Rc;
use unchecked_volumes::CrashChecks;

/// The leader's timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    /// A daemon that has not reported for this long is suspect.
    pub suspect_after_ms: u64,
    /// A daemon that has not reported for this long is offline.
    pub offline_after_ms: u64,
    /// A member whose data directory has been empty for this long is admitted again.
    pub rejoin_after_ms: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            suspect_after_ms: 12_000,
            offline_after_ms: 30_000,
            rejoin_after_ms: 60_000,
        }
    }
}

/// A reading of both clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Time {
    /// The monotonic clock, for timeouts that the leader keeps in memory.
    pub now: Moment,
    /// The wall clock, for deadlines that are stored in the replicated state.
    pub unix_ms: u64,
}

/// The connection over which a report arrived.
#[derive(Clone, Copy, Debug)]
pub struct Connection<'a> {
    /// Unique among the connections of this member.
    pub id: u64,
    pub program: &'a Rc<Program>,
}

/// Everything that a leader keeps in memory during one term.
#[derive(Debug)]
pub struct Leader {
    health: HealthReports,
    schedule: DutySchedule,
    members: Members,
    expiry_guard: ExpiryGuard,
    retention_timers: RetentionTimers,
    growth_attempts: GrowthAttempts,
    expiry_witnesses: ExpiryWitnesses,
    crash_checks: CrashChecks,
    full_stores: FullStores,
    recent_snapshots: RecentSnapshots,
    /// The driver takes these after every call, so they do not accumulate.
    events: Vec<Event>,
}

/// The replicated state together with the leader's memory, at one moment. Every decision is a function of it.
#[derive(Clone, Copy, Debug)]
pub struct LeaderView<'a> {
    pub state: &'a State,
    health: &'a HealthReports,
    now: Moment,
}

impl Leader {
    /// Starts a term. Daemons could not report to this leader before, so their timeouts start at `now`.
    pub fn new(config: Config, now: Moment) -> Self {
        let mut health = HealthReports::new(config.suspect_after_ms, config.offline_after_ms);
        health.begin(now);
        let mut members = Members::new(config.rejoin_after_ms);
        members.begin(now);
        Self {
            health,
            schedule: DutySchedule::new(now),
            growth_attempts: GrowthAttempts::default(),
            expiry_witnesses: ExpiryWitnesses::default(),
            crash_checks: CrashChecks::default(),
            full_stores: FullStores::default(),
            recent_snapshots: RecentSnapshots::default(),
            members,
            expiry_guard: ExpiryGuard::default(),
            retention_timers: RetentionTimers::new(now),
            events: Vec::new(),
        }
    }

    /// Returns whether this report, which is not recorded yet, must wake the clients that wait for a listing to change.
    /// New rates alone do not, because a busy host has them in every report.
    pub fn changes_listings(&self, report: &Report) -> bool {
        report.contents.is_some() && !self.health.repeats_all_but_rates(report)
    }

    /// Records a report or a heartbeat. Returns false if the daemon must send the full contents again.
    pub fn on_report(
        &mut self,
        state: &State,
        now: Moment,
        connection: Connection<'_>,
        mut report: Report,
    ) -> Result<bool, Refusal> {
        report_limits::check(&report)
            .map_err(|reason| Refusal::invalid(reason, "send a smaller report"))?;
        if let Some(client) = report.client {
            self.admit_process(state, now, report.from, client)?;
        }
        if self.health.inventories.take_from(state, &mut report) {
            self.schedule.adopt_soon(now);
        }
        self.health.on_program(report.from, connection.program);
        let (is_known, events) = self.health.on_report(now, connection.id, report);
        self.events.extend(events);
        self.schedule.expect_report(self.health.suspect_at(now));
        Ok(is_known)
    }

    /// Marks the daemons that last reported over this connection as suspect.
    pub fn on_disconnect(&mut self, connection: u64) {
        let events = self.health.on_connection_lost(connection);
        self.events.extend(events);
    }

    pub const fn view<'a>(&'a self, state: &'a State, now: Moment) -> LeaderView<'a> {
        LeaderView {
            state,
            health: &self.health,
            now,
        }
    }

    /// Returns the part that manages metad's own members. It has its own loop, because each poll queries every member.
    pub const fn members(&mut self) -> &mut Members {
        &mut self.members
    }
}

#[cfg(test)]
mod test;
