//! The leader's periodic duties: which one runs when, and in which order.
//!
//! Most duties scan all volumes, and the leader has one thread. Each tick therefore runs one duty only, and the driver
//! serves clients between two ticks.

use crate::{Leader, LeaderView, Time, adoption, slow_stores, store_replacement};
use control_state::{Command, State, Subject};
use shardmap::units::Moment;

/// The interval between two rounds of all duties. It is short compared with the timeout after which a server is
/// offline.
const ROUND_MS: u64 = 5_000;
/// The interval between two rounds of [`MOVE_ROUND`] while moves start or finish. A small volume moves within seconds.
const MOVE_ROUND_MS: u64 = 1_000;
/// The inventories that arrive within this time are planned together.
const ADOPTION_DELAY_MS: u64 = 200;
/// A deletion is usually committed within this time. If it is not, the next round counts its volume.
const TRASH_DELAY_MS: u64 = 200;
/// If planning the moves takes longer than this, it is not repeated before the next full round.
const QUICK_PLAN_NS: u64 = 200_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Duty {
    AdoptVolumes,
    ReassignResilvers,
    UnblockGrowth,
    CheckAfterCrash,
    ExpireTrash,
    CountRetention,
    CountTrashUsage,
    DropRetainedSnapshots,
    EndMaintenanceMode,
    TrackOfflineStores,
    TrackSlowStores,
    TrackFullStores,
    RecordS3Status,
    TrackMoves,
    AdvanceMoves,
}

const ROUND: &[Duty] = &[
    Duty::AdoptVolumes,
    Duty::ReassignResilvers,
    Duty::UnblockGrowth,
    Duty::CheckAfterCrash,
    Duty::ExpireTrash,
    Duty::CountRetention,
    Duty::CountTrashUsage,
    Duty::DropRetainedSnapshots,
    Duty::EndMaintenanceMode,
    Duty::TrackOfflineStores,
    Duty::TrackSlowStores,
    Duty::TrackFullStores,
    Duty::RecordS3Status,
    Duty::TrackMoves,
    Duty::AdvanceMoves,
];
const MOVE_ROUND: &[Duty] = &[Duty::TrackMoves, Duty::AdvanceMoves];

/// The result of proposing the commands of one tick.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// Whether all of them were committed. A command that the state machine refused was committed too.
    pub committed: bool,
    /// How long the call of [`Leader::tick`] took.
    pub tick_ns: u64,
}

#[derive(Debug)]
pub(crate) struct DutySchedule {
    /// The duties that remain in the current round.
    remaining: &'static [Duty],
    next_round: Moment,
    next_move_round: Moment,
    /// When a move last started or finished, if that was within one round.
    moved_at: Option<Moment>,
    /// Whether the last tick advanced a move.
    has_advanced_moves: bool,
    /// No report is overdue before this moment.
    report_due: Option<Moment>,
    adoption_due: Option<Moment>,
    trash_due: Option<Moment>,
}

impl DutySchedule {
    pub(crate) const fn new(now: Moment) -> Self {
        Self {
            remaining: &[],
            next_round: now,
            next_move_round: now,
            moved_at: None,
            has_advanced_moves: false,
            report_due: None,
            adoption_due: None,
            trash_due: None,
        }
    }

    /// Makes sure that the leader checks for overdue reports at `due` at the latest.
    pub(crate) fn expect_report(&mut self, due: Moment) {
        self.report_due = Some(self.report_due.map_or(due, |other| other.min(due)));
    }

    /// Plans the adoptions before the next round, because volumes are unavailable until then.
    pub(crate) fn adopt_soon(&mut self, now: Moment) {
        self.adoption_due
            .get_or_insert(now.plus_ms(ADOPTION_DELAY_MS));
    }

    /// Counts the trash before the next round, because a backup program creates its next volume at once.
    pub(crate) fn count_trash_soon(&mut self, now: Moment) {
        self.trash_due.get_or_insert(now.plus_ms(TRASH_DELAY_MS));
    }

    fn next_deadline(&self) -> Moment {
        if !self.remaining.is_empty() {
            return Moment(0);
        }
        let move_round = self.moved_at.map(|_| self.next_move_round);
        let others = [
            move_round,
            self.report_due,
            self.adoption_due,
            self.trash_due,
        ]
        .into_iter()
        .flatten();
        others.fold(self.next_round, Moment::min)
    }

    fn next_duty(&mut self, now: Moment) -> Option<Duty> {
        if self.remaining.is_empty() {
            self.remaining = self.start_round(now);
        }
        let (duty, rest) = self.remaining.split_first()?;
        self.remaining = rest;
        Some(*duty)
    }

    fn start_round(&mut self, now: Moment) -> &'static [Duty] {
        if now >= self.next_round {
            self.next_round = now.plus_ms(ROUND_MS);
            return ROUND;
        }
        if self.adoption_due.take_if(|due| *due <= now).is_some() {
            return &[Duty::AdoptVolumes];
        }
        if self.trash_due.take_if(|due| *due <= now).is_some() {
            return &[Duty::CountTrashUsage];
        }
        self.moved_at.take_if(|at| now > at.plus_ms(ROUND_MS));
        if self.moved_at.is_some() && now >= self.next_move_round {
            self.next_move_round = now.plus_ms(MOVE_ROUND_MS);
            return MOVE_ROUND;
        }
        &[]
    }
}

impl Leader {
    /// Returns when [`Self::tick`] must be called next, which may be in the past. A report can make it earlier. Takes
    /// constant time.
    pub fn next_deadline(&self) -> Moment {
        self.schedule.next_deadline()
    }

    /// Runs the next duty that is due, if any, and returns its commands.
    ///
    /// The driver proposes them in order and stops at the first one that is not committed; a later round finds that
    /// work again. It calls [`Self::on_outcome`] before the next tick.
    pub fn tick(&mut self, state: &State, time: Time) -> Vec<Command> {
        if self.schedule.remaining.is_empty() {
            self.events.extend(self.health.on_time(time.now));
            self.schedule.report_due = self.health.next_deadline();
        }
        match self.schedule.next_duty(time.now) {
            Some(duty) => self.run(duty, state, time),
            None => Vec::new(),
        }
    }

    /// Records the result of proposing the commands of the last tick.
    pub fn on_outcome(&mut self, now: Moment, outcome: Outcome) {
        self.expiry_guard.end_tick();
        let has_advanced = std::mem::take(&mut self.schedule.has_advanced_moves);
        if has_advanced && outcome.committed && outcome.tick_ns < QUICK_PLAN_NS {
            self.schedule.moved_at = Some(now);
        }
    }

    fn adopt_volumes(&mut self, state: &State, now: Moment) -> Vec<Command> {
        let raises = self.view(state, now).raise_to_proved_level();
        if !raises.is_empty() {
            return raises; // the level decides what can be adopted
        }
        let (mut commands, status) = adoption::adopt_volumes(self.view(state, now));
        let count = status.blocked();
        let before = std::mem::replace(&mut self.health.inventories.status, status);
        if !commands.is_empty() {
            self.schedule.adopt_soon(now); // clones follow their parents
        }
        if count > before.blocked() {
            let subject = Subject::Cluster;
            let text =
                format!("restored volumes that need the operator: {count}; run `ubsctl doctor`");
            commands.push(Command::Note { subject, text });
        }
        commands
    }

    fn run(&mut self, duty: Duty, state: &State, time: Time) -> Vec<Command> {
        let Time { now, unix_ms } = time;
        match duty {
            Duty::AdoptVolumes => self.adopt_volumes(state, now),
            Duty::ReassignResilvers => self.view(state, now).reassign_resilvers(),
            Duty::UnblockGrowth => {
                let health = &self.health;
                self.growth_attempts
                    .start_due(LeaderView { state, health, now })
            }
            Duty::CheckAfterCrash => {
                let health = &self.health;
                self.crash_checks
                    .start_due(LeaderView { state, health, now })
            }
            Duty::ExpireTrash => {
                self.retention_timers.observe(state, now);
                let has_elapsed = |volume| self.retention_timers.has_elapsed(volume, now);
                let mut commands = self.view(state, now).expire_trash(unix_ms, has_elapsed);
                let health = &self.health;
                self.expiry_witnesses
                    .filter(LeaderView { state, health, now }, &mut commands);
                self.expiry_guard.filter(state, now, &mut commands);
                commands
            }
            Duty::CountRetention => Vec::from_iter(self.retention_timers.count(state, now)),
            Duty::CountTrashUsage => self.view(state, now).count_trash_usage(),
            Duty::DropRetainedSnapshots => {
                self.health.expire_resilvers(now);
                self.view(state, now).drop_retained_snapshots()
            }
            Duty::EndMaintenanceMode => self.view(state, now).end_maintenance_mode(unix_ms),
            Duty::TrackOfflineStores => {
                let events = store_replacement::track_offline_stores(&mut self.health, state, now);
                self.events.extend(events);
                Vec::new()
            }
            Duty::TrackSlowStores => {
                let (health, events) = (&mut self.health, &mut self.events);
                Vec::from_iter(slow_stores::track_slow_stores(health, state, now, events))
            }
            Duty::TrackFullStores => {
                let health = &self.health;
                let events = self.full_stores.observe(LeaderView { state, health, now });
                self.events.extend(events);
                Vec::new()
            }
            Duty::RecordS3Status => self.view(state, now).record_s3_status(),
            Duty::TrackMoves => {
                crate::moves::track_moves(&mut self.health, state, now);
                Vec::new()
            }
            Duty::AdvanceMoves => {
                let commands = self.view(state, now).advance_moves();
                let is_move = |command: &Command| matches!(command, Command::ChangeVolume { .. });
                self.schedule.has_advanced_moves = commands.iter().any(is_move);
                commands
            }
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::Config;
    use control_state::AdminState;
    use control_state::fixtures::{TestCluster, server, store};
    use shardmap::units::ServerId;

    /// Drives a leader for 20 s. Returns the seconds at which it woke up, and the number of its commands.
    fn drive(it: &mut TestCluster, tick_ns: u64) -> (Vec<u64>, usize) {
        let mut leader = Leader::new(Config::default(), Moment(0));
        let (mut now, mut woke_s, mut proposed) = (Moment(0), Vec::new(), 0);
        for _ in 0..1_000 {
            now = now.max(leader.next_deadline());
            if now >= Moment(0).plus_ms(20_000) {
                woke_s.dedup();
                return (woke_s, proposed);
            }
            woke_s.push(now.0 / 1_000_000_000);
            for command in leader.tick(&it.state, Time { now, unix_ms: 1 }) {
                it.run(command);
                proposed += 1;
            }
            let committed = true;
            leader.on_outcome(now, Outcome { committed, tick_ns });
        }
        panic!("the leader never sleeps");
    }

    fn draining() -> TestCluster {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        it.run(server(4));
        it.run(store(4, 4));
        it.run(Command::SetServerAdminState {
            server: ServerId(1),
            admin_state: AdminState::Draining,
        });
        it
    }

    #[test]
    fn an_idle_leader_wakes_once_per_round_and_proposes_nothing() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        assert_eq!(drive(&mut it, 0), (vec![0, 5, 10, 15], 0));
    }

    #[test]
    fn moves_are_polled_every_second_for_one_round_after_a_move_started() {
        let (woke_s, proposed) = drive(&mut draining(), 0);
        assert_eq!((woke_s, proposed), (vec![0, 1, 2, 3, 4, 5, 6, 10, 15], 1));
    }

    #[test]
    fn slow_planning_is_not_repeated_before_the_next_round() {
        let polled = drive(&mut draining(), QUICK_PLAN_NS);
        assert_eq!(polled, (vec![0, 5, 10, 15], 1));
    }
}
