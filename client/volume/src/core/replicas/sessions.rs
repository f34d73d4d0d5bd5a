//! Manages the client's session with each store of a volume. It opens the store's part of the volume (its slice) when
//! the connection comes up, handles a lost connection, and reopens the slice afterwards.

use super::write_lag::WriteLag;
use super::{Eviction, Replica, Session};
use crate::core::store_history::StoreHistory;
use crate::core::{
    Command, FailReason, Fault, Members, Phase, Position, PresentBlocks, Purpose, Replicator,
    SessionStep, SliceStatus, Step, Timer, TraceEvent,
};
use shardmap::canary::{Mechanism, enabled};
use shardmap::dirty::RegionSet;
use shardmap::generations::VolumeGenerations;
use shardmap::units::{Incarnation, RegionIndex};
use slice::recovery::WrittenSet;

impl Replicator {
    pub(in crate::core) fn on_path_up(&mut self, at: Position, step: &mut Step) {
        let replica = &mut self.replicas[at];
        let quiet = !replica.has_path && replica.outstanding == 0;
        assert!(quiet, "position {at}: two paths");
        (replica.has_path, replica.is_local) = (true, false);
        step.wake_waiting = true;
    }

    /// Handles lost connections, whose outstanding commands have ended without an answer. All affected sessions are
    /// closed before any command is retried, because the retry could otherwise go to another of these stores.
    pub(in crate::core) fn on_path_lost(&mut self, lost: Members, step: &mut Step) {
        let lost = self.replicas.filter(lost, |replica| replica.has_path);
        self.end_sessions(lost, step);
        let commands = &mut self.replicas.commands;
        let ended = commands.remove_matching(|command| lost.has(command.to));
        for at in lost.iter() {
            let replica = &mut self.replicas[at];
            (replica.has_path, replica.outstanding, replica.s3_reads) = (false, 0, 0);
            (replica.is_stopping, replica.lag) = (false, WriteLag::default());
            replica.awaits_first_offload = false;
            replica.end_slow_report(step);
            step.wake_waiting = true;
        }
        for command in ended {
            self.on_no_answer(command.to, command.purpose, step);
        }
    }

    /// Handles a command whose session has ended, so that its answer is lost or does not count. Only reads need this,
    /// because their buffer is free again.
    pub(in crate::core) fn on_no_answer(
        &mut self,
        at: Position,
        purpose: Purpose,
        step: &mut Step,
    ) {
        if let Purpose::HostRead(piece) = purpose {
            self.on_read_lost(piece, at, step);
        } else if let Purpose::CopyRead(copy, _) = purpose {
            self.abandon_copy(copy, step);
        }
    }

    /// Opens every slice whose connection is up and whose last session has drained. A command sent under the old
    /// session must not be admitted under the new one.
    pub(in crate::core) fn open_closed_sessions(&mut self, step: &mut Step) {
        if self.phase == Phase::Failed || self.detach.is_closing() {
            return;
        }
        for at in self
            .layout
            .occupied()
            .minus(self.replica_slots.gone())
            .iter()
        {
            let replica = &mut self.replicas[at];
            let closed = replica.has_path && replica.session == Session::Closed;
            if !closed || replica.outstanding > 0 {
                continue;
            }
            if replica.retry_at > step.now {
                step.arm(Timer::Reopen(at), replica.retry_at);
                continue;
            }
            replica.session = Session::Opening;
            replica.session_no += 1;
            let what = Command::OpenSlice { epoch: self.epoch };
            self.ask_session(at, SessionStep::Open, what, step);
        }
    }

    pub(super) fn ask_session(
        &mut self,
        at: Position,
        asked: SessionStep,
        what: Command,
        step: &mut Step,
    ) {
        self.replicas.send(at, Purpose::Session(asked), what, step);
    }

    pub(in crate::core) fn on_open_refused(&mut self, at: Position, fault: Fault, step: &mut Step) {
        self.replicas[at].session = Session::Closed;
        self.replicas[at].awaits_first_offload = fault == Fault::NotRestoredYet;
        step.wake_waiting = true;
        match fault {
            Fault::Fenced => return self.fail(FailReason::Fenced, step),
            Fault::Refused | Fault::Incomplete | Fault::Medium | Fault::Lost | Fault::NoSpace => {
                self.replicas[at].evict(Eviction::Refused);
            }
            // The slice is blank (rule X11). It reports its status only after a backup, which may need this client.
            Fault::NotRestoredYet if self.replicas[at].is_s3 => self.on_incomplete(at),
            Fault::Transient | Fault::NotOpen | Fault::NotRestoredYet => {}
        }
        self.replicas.retry_later(at, step.now);
    }

    /// Handles a slice that is blank or damaged. If it is a member, it has lost acknowledged writes.
    fn on_incomplete(&mut self, at: Position) {
        if self.membership.ack_set().has(at) && enabled(Mechanism::Incomplete) {
            self.replicas[at].mark_suspect();
        }
    }

    pub(in crate::core) fn on_opened(
        &mut self,
        at: Position,
        incarnation: Incarnation,
        step: &mut Step,
    ) {
        let replica = &mut self.replicas[at];
        assert_eq!(replica.session, Session::Opening);
        replica.awaits_first_offload = false;
        replica.session = Session::Learning;
        let was = replica.incarnation.replace(incarnation);
        if was != Some(incarnation) {
            self.on_store_restarted(at, was.unwrap_or_default(), step);
        }
        self.ask_session(at, SessionStep::Status, Command::SliceState, step);
    }

    pub(in crate::core) fn on_slice_status(
        &mut self,
        at: Position,
        status: SliceStatus,
        step: &mut Step,
    ) {
        let replica = &mut self.replicas[at];
        assert_eq!(replica.session, Session::Learning);
        if replica.incarnation != Some(status.incarnation) {
            // The store restarted between the open and this answer, so open the slice again.
            return self.end_session(at, step);
        }
        if (1..self.layout.map().size_blocks).contains(&status.size_blocks) {
            // The slice missed a growth that a restored metad learned from the other slices. Its storaged will grow it.
            return self.fail_store(at, step);
        }
        if status.tracks_blocks && !replica.status.tracks_blocks {
            // No Settle has covered what the store received before its upgrade.
            let unflushed = replica.flushes.unflushed();
            replica.unsettled.current.merge(&unflushed);
        }
        replica.status = status;
        if !self.membership.may_be_member(at) && replica.waits_for_offload(step.now) {
            return self.end_session(at, step);
        }
        if status.incomplete {
            self.on_incomplete(at);
        }
        if status.reports_history {
            let what = Command::ReadHistory {
                with_lists: true,
                is_urgent: false,
            };
            return self.ask_session(at, SessionStep::History, what, step);
        }
        // The server may have returned to an earlier release.
        self.replicas[at].history = StoreHistory::default();
        self.learn_generations(at, step);
    }

    pub(in crate::core) fn learn_generations(&mut self, at: Position, step: &mut Step) {
        let replica = &mut self.replicas[at];
        let status = replica.status;
        replica.generations = VolumeGenerations {
            head: status.head,
            ..VolumeGenerations::default()
        };
        replica.marks.clear();
        replica.recent.clear();
        if status.snapshot_count > 0 {
            replica.session = Session::Generations;
            let what = Command::ReadGenerations;
            return self.ask_session(at, SessionStep::Generations, what, step);
        }
        self.exchange_unflushed(at, step);
    }

    pub(in crate::core) fn on_slice_generations(
        &mut self,
        at: Position,
        all: VolumeGenerations,
        step: &mut Step,
    ) {
        let replica = &mut self.replicas[at];
        assert_eq!(replica.session, Session::Generations);
        replica.generations = all;
        self.exchange_unflushed(at, step);
    }

    /// Reads the write-intent bits of a possible member during the attach. Later sessions may need a resend instead.
    pub(super) fn learn_marks(&mut self, at: Position, step: &mut Step) {
        let wanted = self.phase == Phase::Attaching && self.membership.may_be_member(at);
        let replica = &mut self.replicas[at];
        if !wanted || replica.status.mark_count == 0 {
            return self.resend_lost_writes(at, step);
        }
        replica.session = Session::Marks;
        let from = RegionIndex(0);
        self.ask_session(at, SessionStep::Marks, Command::ReadMarks { from }, step);
    }

    pub(in crate::core) fn on_attach_marks(
        &mut self,
        at: Position,
        marks: &RegionSet,
        more: Option<RegionIndex>,
        step: &mut Step,
    ) {
        let replica = &mut self.replicas[at];
        assert_eq!(replica.session, Session::Marks);
        replica.marks.merge(marks);
        if let Some(from) = more {
            return self.ask_session(at, SessionStep::Marks, Command::ReadMarks { from }, step);
        }
        if self.attach.equal.contains(replica) {
            return self.session_ready(at, step);
        }
        // After a restore of metad, the stores may have settled under different memberships.
        if replica.status.tracks_blocks && self.membership.is_verified() {
            return self.ask_recent(at, RegionIndex(0), step);
        }
        replica.recent = self.layout.blocks_of(&replica.marks);
        self.session_ready(at, step);
    }

    fn ask_recent(&mut self, at: Position, from: RegionIndex, step: &mut Step) {
        let what = Command::ReadWritten {
            from,
            set: WrittenSet::Recent,
        };
        self.ask_session(at, SessionStep::Recent, what, step);
    }

    pub(in crate::core) fn on_recent(
        &mut self,
        at: Position,
        found: &PresentBlocks,
        step: &mut Step,
    ) {
        self.replicas[at].recent.merge(&found.blocks);
        match found.next {
            Some(from) => self.ask_recent(at, from, step),
            None => self.session_ready(at, step),
        }
    }

    pub(super) fn session_ready(&mut self, at: Position, step: &mut Step) {
        let replica = &mut self.replicas[at];
        replica.session = Session::Open;
        replica.is_past_grace = false;
        if replica.eviction != Some(Eviction::Diverged) {
            replica.eviction = None;
        }
        let (store, incarnation) = (replica.store, replica.status.incarnation);
        self.membership.note_stamp(at, &replica.status);
        if self.is_superseded_at(at) {
            return self.fail(FailReason::Fenced, step);
        }
        self.check_generations(at);
        self.recover_unsettled(at, step);
        self.reconcile.retry_deferred();
        if self.membership.is_verified() {
            self.report_dropped(at, step);
        }
        step.trace(TraceEvent::Open { store, incarnation });
        step.wake_waiting = true;
    }

    /// Pings the members, so that an idle volume notices one that has lost its session or its data (rule B9).
    pub(in crate::core) fn check_members(&mut self, step: &mut Step) {
        if self.phase != Phase::Failed && !self.detach.is_closing() {
            let since = self.replicas.next_command();
            self.replicas.ping(self.membership.ack_set(), since, step);
        }
    }

    /// Handles the answer to a ping. If the store has restarted or its slice is incomplete, the session ends, and the
    /// next one examines the store.
    pub(in crate::core) fn on_pong(&mut self, at: Position, status: SliceStatus, step: &mut Step) {
        let same = self.replicas[at].incarnation == Some(status.incarnation);
        if same && !status.incomplete {
            self.on_space_reported(at, status.space, step);
            step.wake_waiting = true;
        } else {
            self.end_session(at, step);
        }
    }

    /// Handles a store that cannot do its part: a member is scheduled for removal, and a resilver to it is aborted. Its
    /// session ends, so that no unfinished operation continues on it.
    pub(in crate::core) fn fail_store(&mut self, at: Position, step: &mut Step) {
        let replica = &mut self.replicas[at];
        replica.failures += 1;
        replica.evict(Eviction::Refused);
        self.end_session(at, step);
    }

    /// Closes the slice and ends the session on the client's initiative.
    pub(in crate::core) fn close_slice(&mut self, at: Position, step: &mut Step) {
        if self.replicas[at].is_open() {
            self.ask_session(at, SessionStep::Close, Command::CloseSlice, step);
        }
        self.end_session(at, step);
    }

    /// Closes the session of an out-of-sync store after an aborted attempt, so that no unfinished operation continues
    /// on it.
    pub(in crate::core) fn drop_session(&mut self, at: Position, step: &mut Step) {
        let replica = &mut self.replicas[at];
        replica.failures += u32::from(replica.is_open());
        self.close_slice(at, step);
    }

    /// Ends a session, for any reason. Its answers no longer count for operations in progress. A member's grace period
    /// starts, and a resilver to the store is aborted.
    pub(in crate::core) fn end_session(&mut self, at: Position, step: &mut Step) {
        self.end_sessions(Members::one(at), step);
    }

    /// Ends several sessions. All are closed before the consequences are handled, because those may involve another of
    /// these stores.
    fn end_sessions(&mut self, over: Members, step: &mut Step) {
        let over = self.replicas.filter(over, Replica::has_session);
        over.iter().for_each(|at| self.close_session(at, step));
        for at in over.iter() {
            self.abort_clearing(step);
            self.repair_session_lost(at, step);
            self.digest_check.session_lost(at, step);
            self.resilver_session_lost(at, step);
            self.catch_up_session_lost(at, step);
            if self.membership.ack_set().has(at) && self.phase != Phase::Attaching {
                let grace_ms = self.config.degrade_grace_ms;
                step.arm(Timer::Grace(at), step.now.plus_ms(grace_ms));
            }
        }
    }

    fn close_session(&mut self, at: Position, step: &mut Step) {
        let replica = &mut self.replicas[at];
        if replica.is_open() {
            let store = replica.store;
            step.trace(TraceEvent::ConnBreak { store });
        }
        replica.session = Session::Closed;
        (replica.answered, replica.pinged) = (None, None);
        (
            replica.has_late_read,
            replica.has_read_probe,
            replica.has_stamp_probe,
        ) = (false, false, false);
        replica.is_recording_resilver = false;
        replica.lag.restart();
        replica.unsettled.on_session_ended();
        replica.history.on_session_ended();
        // Each offload ends the session of an S3 slice, and may come sooner than a series of probes can finish.
        if let Some(probation) = replica.probation.as_mut().filter(|_| !replica.is_s3) {
            probation.fast_since = None;
        }
        step.wake_waiting = true;
        if replica.failures > 0 {
            self.replicas.retry_later(at, step.now);
        }
        self.membership.forget_stamping(at);
        self.host.forget_answers(at);
        self.flushes.restart(at, &mut self.replicas[at].flushes);
        self.copies.forget_answers(at);
        self.reconcile.forget_answers(at);
        self.snapshots.forget_asked(at);
    }

    pub(in crate::core) fn on_grace(&mut self, at: Position, step: &mut Step) {
        if self.membership.ack_set().has(at) && !self.replicas[at].is_open() {
            self.replicas[at].evict_offline();
            step.wake_waiting = true;
        }
    }
}
