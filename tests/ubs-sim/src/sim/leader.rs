//! Drives the real policy of metad's leader, [`control_leader::Leader`], as `control_node` does.
//!
//! Each of the leader's commands takes time to commit, so other commands can come between a decision and its effect. A
//! new leader starts with the same state and no memory.

use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::task::Task;
use control_leader::{Config, HistoryCheck, Leader, LeaderView, Outcome, Time};
use control_state::{AdminState, ClientId, Command, Refusal, Reply, State, VolumeChange};
use reactor::sim::Prng;
use shardmap::units::Moment;
use std::collections::VecDeque;

const LEADER_SALT: u64 = 0x6c65_6164_6572_0000;
/// The default interval between two heartbeats of a daemon.
const HEARTBEAT_MS: u64 = 5_000;
/// Half of the clusters divide that interval and the leader's timeouts by this number, so that short outages exceed
/// them.
const FASTER: u64 = 5;
/// How long a command of the leader takes to commit: usually, and one time in twenty.
const COMMIT_NS: (u64, u64) = (200_000, 5_000_000);
const SLOW_COMMIT_NS: (u64, u64) = (200_000, 300_000_000);

/// The current leader and its driver.
pub(crate) struct Leadership {
    policy: Leader,
    pub(crate) config: Config,
    pub(crate) heartbeat_ms: u64,
    /// In one cluster of four, the log entries of a batch of volumes are counted.
    pub(crate) has_batch: bool,
    pub(crate) prng: Prng,
    /// The commands of the last tick that are not committed yet.
    proposed: VecDeque<Command>,
    /// When the driver runs next. Any other [`Task::Leader`] is obsolete.
    due_ns: Option<u64>,
}

impl Leadership {
    pub(crate) fn draw(seed: u64) -> Self {
        let mut prng = Prng::new(seed ^ LEADER_SALT);
        let divisor = if prng.chance(1, 2) { FASTER } else { 1 };
        let defaults = Config::default();
        let config = Config {
            suspect_after_ms: defaults.suspect_after_ms / divisor,
            offline_after_ms: defaults.offline_after_ms / divisor,
            ..defaults
        };
        Self {
            policy: Leader::new(config, Moment(0)),
            config,
            heartbeat_ms: HEARTBEAT_MS / divisor,
            has_batch: prng.chance(1, 4),
            prng,
            proposed: VecDeque::new(),
            due_ns: None,
        }
    }

    /// Returns whether the leader has decided on commands that are not committed yet.
    pub(crate) fn is_proposing(&self) -> bool {
        !self.proposed.is_empty()
    }
}

impl Sim {
    pub(crate) fn time(&self) -> Time {
        let now_ns = self.world.now_ns();
        Time {
            now: Moment(now_ns),
            unix_ms: now_ns / 1_000_000,
        }
    }

    /// Returns the view from which the leader answers queries.
    pub(crate) fn leader_view(&self) -> LeaderView<'_> {
        self.leader.policy.view(&self.metad.state, self.time().now)
    }

    /// Starts a term. The commands of the previous leader that were not committed are lost.
    pub(crate) fn begin_term(&mut self) {
        self.leader.policy = Leader::new(self.leader.config, self.time().now);
        self.leader.proposed.clear();
        self.wake_leader_at(self.world.now_ns());
        self.reconnect_daemons();
    }

    /// Makes another member the leader at once.
    pub(crate) fn change_leader(&mut self) {
        if self.metad.up {
            self.log_fault(format_args!("metad has a new leader"));
            self.rare.note(Rare::LeaderChanged);
            self.begin_term();
        }
    }

    /// Restores metad's quorum after an outage.
    pub(crate) fn end_metad_outage(&mut self) {
        if !std::mem::replace(&mut self.metad.up, true) {
            self.begin_term();
        }
    }

    /// Calls an entry point of the policy. Afterwards it commits the new events, and follows an earlier deadline.
    pub(crate) fn with_leader<T>(
        &mut self,
        call: impl FnOnce(&mut Leader, &State, Time) -> T,
    ) -> T {
        let time = self.time();
        let deadline = self.leader.policy.next_deadline();
        let result = call(&mut self.leader.policy, &self.metad.state, time);
        let next = self.leader.policy.next_deadline();
        if next < deadline && self.leader.proposed.is_empty() {
            self.wake_leader_at(next.0);
        }
        for event in self.leader.policy.take_events(&self.metad.state) {
            self.commit(event);
        }
        result
    }

    /// Stops metad if a daemon's message shows that it was reverted. That must not happen to any other metad.
    pub(crate) fn check_history(&mut self, observe: impl FnOnce(&mut HistoryCheck, &State)) {
        let mut check = HistoryCheck::default();
        observe(&mut check, &self.metad.state);
        match check.loss() {
            None => {}
            Some(loss) if self.metad.is_reverted => {
                self.log(format_args!("metad: {loss}"));
                self.metad.up = false;
            }
            Some(loss) => self.fail(format!("false alarm: {loss}")),
        }
    }

    /// Lets the leader check and complete a client's command.
    pub(crate) fn admit(&mut self, client: ClientId, command: &mut Command) -> Result<(), Refusal> {
        let admitted =
            self.with_leader(|leader, state, time| leader.admit(state, time.now, client, command));
        if let Command::BeginOfflineResilver {
            volume, without, ..
        } = command
            && let Some(volume) = self.metad.state.volumes.get(volume)
        {
            let omits = volume.isr.iter().any(|s| without.contains(&s.real_id()));
            self.rare.add(Rare::DeclaredLost, omits.into());
        }
        admitted
    }

    fn wake_leader_at(&mut self, at_ns: u64) {
        let now_ns = self.world.now_ns();
        self.leader.due_ns = Some(at_ns.max(now_ns));
        self.schedule(at_ns.saturating_sub(now_ns), Task::Leader);
    }

    /// Commits the leader's next command, or runs its duties until one of them has commands.
    pub(crate) fn on_leader_due(&mut self) {
        let now = self.time().now;
        if self.leader.due_ns.take_if(|due| *due <= now.0).is_none() || !self.metad.up {
            return;
        }
        if let Some(command) = self.leader.proposed.pop_front() {
            self.commit_for_leader(command);
            self.end_tick_if_done();
        }
        while self.leader.proposed.is_empty() && self.leader.policy.next_deadline() <= now {
            self.leader.proposed = self.with_leader(Leader::tick).into();
            self.end_tick_if_done();
        }
        let prng = &mut self.leader.prng;
        let due_ns = if self.leader.proposed.is_empty() {
            self.leader.policy.next_deadline().0
        } else if prng.chance(1, 20) {
            now.0 + prng.within(SLOW_COMMIT_NS.0, SLOW_COMMIT_NS.1)
        } else {
            now.0 + prng.within(COMMIT_NS.0, COMMIT_NS.1)
        };
        self.wake_leader_at(due_ns);
    }

    fn end_tick_if_done(&mut self) {
        if self.leader.proposed.is_empty() {
            let outcome = Outcome {
                committed: true,
                tick_ns: 0,
            };
            self.leader.policy.on_outcome(self.time().now, outcome);
        }
    }

    fn commit_for_leader(&mut self, command: Command) {
        self.log(format_args!("leader: {command:?}"));
        self.check_expiry(&command);
        let rare = self.rare_path_of(&command);
        let reply = self.commit(command);
        if let Reply::Refused(refusal) = reply {
            self.log(format_args!("leader: refused: {refusal}"));
        } else if let Some(rare) = rare {
            self.rare.note(rare);
        }
    }

    fn rare_path_of(&self, command: &Command) -> Option<Rare> {
        let state = &self.metad.state;
        if let Command::AssignOfflineResilver { volume, .. } = command {
            let was_granted = state.volumes.get(volume)?.offline_resilver?.epoch.is_some();
            return was_granted.then_some(Rare::OfflineReassigned);
        }
        let Command::ChangeVolume { change, .. } = command else {
            return matches!(command, Command::DeleteVolume { .. }).then_some(Rare::TrashExpired);
        };
        if let VolumeChange::Move { from, .. } = change {
            let is_drained =
                state.admin_state_of(state.store(from.real_id())?) == AdminState::Draining;
            return Some(if is_drained {
                Rare::Drained
            } else {
                Rare::MovedByLeader
            });
        }
        matches!(change, VolumeChange::Split { .. }).then_some(Rare::Split)
    }
}
