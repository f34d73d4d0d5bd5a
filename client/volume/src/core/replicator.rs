//! The event loop of the replication core. Each event is dispatched to the component that handles it, and then all
//! waiting work is retried.

use super::range_lock::{Holder, RangeLock};
use super::repair::compare::DigestCheck;
use super::replicas::{Outstanding, Replicas};
use super::{
    Answer, CatchUpStep, CommandId, Config, CopyFor, Event, Fault, Grant, Members, Outbox, Phase,
    Position, PresentBlocks, Purpose, Replicator, ResilverStep, SessionStep, Step, StoreState,
    Timer, TraceEvent, attach, detach, flush, host_io, layout, membership, planned_stop, repair,
    replica_slots, retained_writes, snapshots, write_intent,
};
use shardmap::canary::{Mechanism, enabled};
use shardmap::dirty::BlockSet;
use shardmap::generations::VolumeGenerations;
use shardmap::units::{Incarnation, MembershipSeq, Moment, REGION_BLOCKS};

/// A bound that detects an endless step. It is far more rounds than all requests of a volume could need.
const STEP_ROUNDS_MAX: u32 = 100_000;

impl Phase {
    /// Returns whether answers from stores are still processed.
    pub(super) fn is_live(self) -> bool {
        self == Self::Attaching || self.serves()
    }

    /// Returns whether the volume is attached, so that host requests may be outstanding.
    pub(super) fn serves(self) -> bool {
        matches!(self, Self::Serving | Self::Detaching)
    }
}

impl Replicator {
    /// Creates a state machine that does nothing until [`Event::Start`].
    ///
    /// Panics if the map has no store or more than `MEMBERS_MAX`, or if the in-sync set is empty.
    pub fn new(config: Config, grant: Grant) -> Self {
        let membership = membership::Membership::new(&grant, config.min_in_sync);
        let attach = attach::Attach::new(&grant);
        let layout = layout::Layout::new(grant.map);
        let mut replicas = Replicas::new(&layout, config);
        let (all, isr) = (layout.occupied(), grant.isr);
        assert!(!isr.is_empty() && all.covers(isr), "in-sync set {isr}");
        if let Some(takeover) = &grant.takeover
            && enabled(Mechanism::TakeoverIncarnations)
        {
            for at in all.iter() {
                replicas[at].inherit(takeover.get(&at).copied());
            }
        }
        Self {
            config,
            epoch: grant.epoch,
            phase: Phase::New,
            now: Moment::default(),
            layout,
            replica_slots: replica_slots::ReplicaSlots::default(),
            replicas,
            membership,
            attach,
            detach: detach::Detach::default(),
            planned_stop: planned_stop::PlannedStop::default(),
            host: host_io::HostIo::default(),
            lock: RangeLock::default(),
            flushes: flush::Flushes::default(),
            retained: retained_writes::RetainedWrites::default(),
            snapshots: snapshots::Snapshots::new(grant.generations),
            marks: write_intent::Marks::new(&config),
            copies: repair::Copies::default(),
            is_settle_armed: false,
            histories: super::history::Histories::default(),
            reconcile: repair::reconcile::Reconcile::default(),
            resilver: None,
            catch_up: None,
            digest_check: DigestCheck::default(),
            transfer: repair::transfer::Transfer::default(),
            resilvers: 1,
        }
    }

    /// Handles one event. Every event is accepted, and none is answered twice.
    pub fn step(&mut self, now: Moment, event: Event, out: &mut Outbox) {
        self.now = self.now.max(now);
        let step = &mut Step::new(self.now, out);
        self.on_event(event, step);
        self.run_waiting(step);
        self.observe_activity();
        self.observe_votes();
        self.check_invariants();
    }

    fn run_waiting(&mut self, step: &mut Step) {
        for _ in 0..STEP_ROUNDS_MAX {
            if let Some(holder) = self.lock.next_granted() {
                match holder {
                    Holder::Host(op) => self.start_request(op, step),
                    Holder::Copy(copy) => self.on_repair_locked(copy, step),
                    Holder::Vote(vote) => self.on_vote_locked(vote, step),
                }
            } else if std::mem::take(&mut step.wake_waiting) {
                self.wake_waiting(step);
            } else {
                return;
            }
        }
        panic!("a step does not terminate");
    }

    fn on_event(&mut self, event: Event, step: &mut Step) {
        match event {
            Event::Start => self.on_start(step),
            Event::PathUp(at) => self.on_path_up(at, step),
            Event::PathIsLocal(at) => self.replicas[at].is_local = true,
            Event::PathLost(lost) => self.on_path_lost(lost, step),
            Event::Stopping(stopping) => self.on_stopping(stopping, step),
            Event::Done { command, result } => self.on_done(command, result, step),
            Event::Host { op, what } => self.on_host(op, what, step),
            Event::Metad { request, verdict } => self.on_metad(request, verdict, step),
            Event::Timer(timer) => self.on_timer(timer, step),
            Event::Generations(generations) => self.on_generations(generations, step),
            Event::Grown { size_blocks } => self.on_grown(size_blocks, step),
            Event::ReplicaSlots {
                map,
                leaving,
                min_in_sync,
            } => {
                self.membership.set_min_in_sync(min_in_sync);
                self.layout.set_replication(&map);
                self.replica_slots.set_desired(map, leaving);
                step.wake_waiting = true;
            }
            Event::Sync(number) => self.on_sync(number, step),
            Event::RemoveSlow(remove) => {
                self.config.remove_slow = remove;
                step.wake_waiting = true;
            }
            Event::CheckMembers => self.check_members(step),
            Event::Resilvers(count) => self.resilvers = count.max(1),
            Event::Detach => self.on_detach(step),
            Event::Release => self.on_release(step),
            Event::Finished => self.on_finished(step),
            Event::Abandon => self.on_abandon(step),
            Event::Fence => self.fail(super::FailReason::Fenced, step),
            Event::PrepareExit => self.on_prepare_exit(step),
        }
    }

    fn on_timer(&mut self, timer: Timer, step: &mut Step) {
        match timer {
            // These would repeat forever, because a failed volume does not finish the work that they wait for.
            Timer::History | Timer::Dropped if self.phase == Phase::Failed => {}
            Timer::Attach => self.on_attach_timer(step),
            Timer::Grace(at) => self.on_grace(at, step),
            Timer::Reopen(_)
            | Timer::Resilver
            | Timer::Reconcile
            | Timer::Probe
            | Timer::Release => step.wake_waiting = true,
            Timer::Metad => self.on_metad_timer(step),
            Timer::Stable => self.on_marks_timer(step),
            Timer::Settle => self.on_settle_timer(step),
            Timer::Retained => self.on_retained_timer(step),
            Timer::History => self.on_history_timer(step),
            Timer::Slow => self.on_slow_timer(step),
            Timer::LateReads => self.on_late_reads_timer(step),
            Timer::Snapshot => self.snapshots.on_timer(step),
            Timer::Hold => self.on_hold_timer(step),
            Timer::Dropped => self.on_dropped_timer(step),
            Timer::Space => self.on_space_timer(step),
            Timer::SpaceRetry | Timer::View => {
                unreachable!("the replicator does not arm {timer:?}")
            }
        }
    }

    /// Retries all work that may be waiting for a change. It runs only after rare events: a change of a session or of
    /// the membership, or the end of a piece of background work.
    fn wake_waiting(&mut self, step: &mut Step) {
        if matches!(self.phase, Phase::New | Phase::Ended) {
            return;
        }
        self.open_closed_sessions(step);
        if self.phase == Phase::Failed {
            return;
        }
        self.fail_if_lost(step);
        self.advance_slots(step);
        self.advance_early_removals(step);
        self.propose(step);
        self.advance_attach(step);
        self.advance_requests(step);
        self.advance_flushes(step);
        self.send_stamps(step);
        self.release_acks(step);
        self.advance_reconcile(step);
        self.advance_snapshot(step);
        self.advance_marks(step);
        self.advance_settle(step);
        self.arm_history(step);
        self.advance_catch_up(step);
        self.advance_resilver(step);
        self.advance_repairs(step);
        self.advance_probations(step);
        self.save_takeover_state(step);
        self.advance_detach(step);
        self.advance_planned_stop(step);
    }

    fn on_done(&mut self, id: CommandId, result: Result<Answer, Fault>, step: &mut Step) {
        let (command, current) = self.replicas.take(id, step);
        let (at, purpose) = (command.to, command.purpose);
        if !self.phase.is_live() {
            return;
        }
        if !current || command.is_cancelled && result.is_err() {
            return self.on_no_answer(at, purpose, step);
        }
        match result {
            Err(fault) if purpose == Purpose::Session(SessionStep::Open) => {
                self.on_open_refused(at, fault, step);
            }
            Err(Fault::Fenced | Fault::NotOpen | Fault::Transient) => {
                self.on_no_answer(at, purpose, step);
                self.replicas[at].note_result(false);
                self.end_session(at, step);
            }
            _ if purpose == Purpose::ReadProbe => {
                self.replicas
                    .on_read_probe(&command, result.err(), step.now)
            }
            Err(Fault::NotRestoredYet) => self.on_not_restored(command, step),
            Err(fault) => self.on_fault(at, purpose, fault, step),
            Ok(answer) => {
                self.replicas[at].note_answer(id);
                if command.is_write {
                    self.replicas[at].history.count_write();
                }
                self.note_latency(&command, step);
                // Bits and changed blocks arrive in pages. Only the last page counts as the answer.
                let partial = matches!(answer, Answer::Marks(_, Some(_)))
                    || matches!((purpose, &answer), (Purpose::Changed(_), Answer::Presence(found)) if found.next.is_some());
                if let Some(trace) = command.trace.as_deref()
                    && !partial
                    && !self.copies.has_ended(purpose)
                {
                    step.trace(TraceEvent::Answered(*trace));
                }
                match (purpose, answer) {
                    (Purpose::HostWrite(piece), Answer::Durable) => {
                        self.on_write_done(piece, at, true, step);
                    }
                    // A copy without FUA always counts as unflushed.
                    (_, Answer::Durable) => self.on_answer(command, Answer::Done, step),
                    (_, answer) => self.on_answer(command, answer, step),
                }
            }
        }
    }

    fn on_session_answer(
        &mut self,
        at: Position,
        asked: SessionStep,
        answer: Answer,
        step: &mut Step,
    ) {
        match (asked, answer) {
            (SessionStep::Open, Answer::Opened(incarnation)) => {
                self.on_opened(at, incarnation, step)
            }
            (SessionStep::Status, Answer::Status(status)) => self.on_slice_status(at, status, step),
            (SessionStep::History, Answer::History(history)) => {
                self.on_session_history(at, &history, step)
            }
            (SessionStep::Generations, Answer::Generations(all)) => {
                self.on_slice_generations(at, all, step);
            }
            (SessionStep::Unflushed, Answer::Done) => self.on_unflushed_exchanged(at, None, step),
            (SessionStep::Unflushed, Answer::Unflushed(found)) => {
                self.on_unflushed_exchanged(at, Some(found), step);
            }
            (SessionStep::Marks, Answer::Marks(marks, more)) => {
                self.on_attach_marks(at, &marks, more, step);
            }
            (SessionStep::Recent, Answer::Presence(found)) => self.on_recent(at, &found, step),
            (SessionStep::Ping, Answer::Status(status)) => self.on_pong(at, status, step),
            (SessionStep::Close, Answer::Done) => self.end_session(at, step),
            (asked, answer) => panic!("position {at}: {asked:?} answered by {answer:?}"),
        }
    }

    fn on_answer(&mut self, command: Outstanding, answer: Answer, step: &mut Step) {
        use {CatchUpStep as CatchUp, ResilverStep as Target};
        let at = command.to;
        match (command.purpose, answer) {
            (Purpose::Session(asked), answer) => self.on_session_answer(at, asked, answer, step),
            (Purpose::Stamp(seq), Answer::Done) => self.on_stamped(at, seq, step),
            (Purpose::StampProbe, Answer::Done) => self.on_stamp_probe(&command, step),
            (Purpose::ResilverRecord, Answer::Done) => self.on_resilver_recorded(at, step),
            (Purpose::HostRead(piece), Answer::Done) => {
                self.replicas[at].note_read_time(command.sent_at, step.now);
                self.on_read_done(piece, at, step);
            }
            (Purpose::HostRead(piece), Answer::Presence(found)) => {
                self.on_allocation_read(piece, at, &found.data(), step);
            }
            (Purpose::HostWrite(piece), Answer::Done) => self.on_write_done(piece, at, false, step),
            (Purpose::Flush, Answer::Done) => self.on_flushed(at, step),
            (Purpose::Resend, Answer::Done) => self.on_resent(at, step),
            (Purpose::CopyRead(copy, _), Answer::Copied { zero_blocks }) => {
                self.on_copy_read(copy, zero_blocks, step);
            }
            (Purpose::CopyWrite(copy, _), Answer::Done) => self.on_copy_written(copy, at, step),
            (Purpose::Resilver(Target::Marks), Answer::Marks(marks, more)) => {
                self.on_resilver_marks(at, &marks, more, step);
            }
            (Purpose::Resilver(Target::Presence(from)), Answer::Presence(found)) => {
                self.on_presence(at, from, &found, step);
            }
            (Purpose::Resilver(Target::Generations), Answer::Generations(listed)) => {
                self.on_target_generations(at, &listed, step);
            }
            (Purpose::Resilver(target_step), Answer::Done) => {
                self.on_target_answered(at, target_step, step)
            }
            (Purpose::CatchUp(CatchUp::Presence(from)), Answer::Presence(found)) => {
                self.on_snapshot_presence(at, from, &found, step);
            }
            (Purpose::CatchUp(CatchUp::Begin(head)), Answer::Done) => {
                self.on_new_head(at, head, step);
            }
            (Purpose::CatchUp(CatchUp::Seal(snapshot)), Answer::Done) => {
                self.on_caught_up(at, snapshot, step);
            }
            (Purpose::Begin(head), Answer::Done) => self.on_begun(at, head, step),
            (Purpose::Seal(snapshot), Answer::Done) => self.on_sealed(at, snapshot, step),
            (Purpose::Tick(pass), Answer::Tick(tick)) => self.on_tick(at, pass, tick, step),
            (Purpose::ClearMarks(pass), Answer::MarksLeft(left)) => {
                self.on_marks_cleared(at, pass, left, step);
            }
            (purpose, answer) => self.on_recovery_answer(at, purpose, answer, step),
        }
    }

    /// Handles the answers that show in which blocks the stores differ.
    fn on_recovery_answer(
        &mut self,
        at: Position,
        purpose: Purpose,
        answer: Answer,
        step: &mut Step,
    ) {
        match (purpose, answer) {
            (Purpose::Settle, Answer::Done) => self.on_settled(at, step),
            (Purpose::History, Answer::History(history)) => {
                self.on_history_polled(at, &history, step)
            }
            (Purpose::History, Answer::Done) => self.replicas[at].history.is_sharing = false,
            (Purpose::Inspect(round), Answer::Inspected(blocks)) => {
                self.on_inspected(round, at, blocks, step)
            }
            (Purpose::Inspect(round), Answer::Hashes(digests)) => {
                self.on_hashed(round, at, &digests, step)
            }
            (Purpose::Inspect(round), Answer::Presence(found)) => {
                self.on_surveyed(round, at, &found, step);
                self.on_written_listed(round, at, Some(&found.blocks), step)
            }
            (Purpose::CopyRead(copy, _), Answer::Inspected(blocks)) => {
                self.on_bad_block_inspected(copy, at, &blocks, step)
            }
            (Purpose::CopyRead(copy, _), Answer::Presence(found)) => {
                self.on_zeroes_checked(copy, &found.data(), step)
            }
            (Purpose::Confirm(round), Answer::Done) => self.reconcile.on_confirmed(round, at, step),
            (Purpose::DigestCheck(number), answer) => {
                self.on_digests(at, number, Some(answer), step)
            }
            (Purpose::Changed(query), Answer::Presence(found)) => {
                self.on_changed(query, at, found, step)
            }
            (Purpose::Changed(query), Answer::Marks(marks, next)) => {
                let blocks = self.layout.blocks_of(&marks);
                let zeroed = BlockSet::new();
                self.on_changed(
                    query,
                    at,
                    PresentBlocks {
                        blocks,
                        zeroed,
                        next,
                    },
                    step,
                );
            }
            (purpose, answer) => panic!("position {at}: {purpose:?} answered by {answer:?}"),
        }
    }

    /// Handles a command whose blocks the store has not yet restored from the backup. The command is retried. This does
    /// not count as a failure of the store, which has already waited for a while.
    fn on_not_restored(&mut self, command: Outstanding, step: &mut Step) {
        let (at, purpose) = (command.to, command.purpose);
        if self.layout.s3().has(at) {
            return self.on_bucket_timeout(command, step);
        }
        if let Purpose::Inspect(_) | Purpose::CopyRead(_, CopyFor::Reconcile) = purpose {
            self.fail_parked(step);
        }
        if let Purpose::DigestCheck(number) = purpose {
            self.on_digests(at, number, None, step);
        } else if let Purpose::HostRead(piece) = purpose {
            self.on_read_not_restored(piece, at, step);
        } else if let Purpose::CopyRead(copy, CopyFor::Repair) = purpose {
            self.on_copy_unreadable(copy, at, Fault::NotRestoredYet, step);
        } else if let Purpose::CopyRead(copy, _) = purpose {
            self.abandon_copy(copy, step); // frees the lock for the host until the retry
        } else if let Purpose::Inspect(round) = purpose {
            self.reconcile.ask_again(round, at, step);
        } else if let Some(what) = command.retry {
            if self.awaits_presence(at, purpose) {
                self.replicas.send(at, purpose, *what, step);
            }
        } else {
            self.on_fault(at, purpose, Fault::NotRestoredYet, step);
        }
    }

    /// Handles a command for which an S3 slice got no data from the bucket in time (rule X2). The slice has already
    /// waited, so a retry needs no backoff, and it has no deadline.
    fn on_bucket_timeout(&mut self, command: Outstanding, step: &mut Step) {
        let (at, purpose) = (command.to, command.purpose);
        let is_source = self.membership.isr().has(at);
        if let Purpose::HostRead(piece) = purpose {
            self.on_s3_read_timeout(piece, at, step);
        } else if let Purpose::CopyRead(copy, CopyFor::CatchUp) = purpose {
            self.read_copy_again(copy, step); // keeps the reads sequential
        } else if let Purpose::CopyRead(copy, CopyFor::Resilver | CopyFor::Reconcile) = purpose {
            let is_only_source = self.is_undoing_from(copy, at);
            self.abandon_copy(copy, step); // frees the lock for the host until the retry
            if is_only_source {
                self.fail_store(at, step); // it can neither take the other copy nor supply its own (rule Y3)
            }
        } else if let Purpose::Inspect(_) = purpose {
            self.on_fault(at, purpose, Fault::Medium, step);
        } else if let Purpose::Resilver(_) | Purpose::CatchUp(_) = purpose
            && let Some(what) = command.retry.filter(|_| is_source)
        {
            if self.awaits_presence(at, purpose) {
                self.replicas.send(at, purpose, *what, step);
            }
        } else {
            // This aborts a resilver to the slice, which would otherwise delay the resilver of other stores.
            self.on_fault(at, purpose, Fault::NotRestoredYet, step);
        }
    }

    /// Returns whether the store's answer to this presence query is still needed.
    fn awaits_presence(&self, at: Position, purpose: Purpose) -> bool {
        if let Purpose::Resilver(ResilverStep::Presence(from)) = purpose {
            let mut resilver = self.resilver.iter();
            resilver.any(|r| r.awaits_presence(from, at))
        } else if let Purpose::CatchUp(CatchUpStep::Presence(from)) = purpose {
            let mut catch_up = self.catch_up.iter();
            catch_up.any(|c| c.awaits_presence(from, at))
        } else {
            false
        }
    }

    /// Handles an error that fails the command but does not by itself end the session.
    fn on_fault(&mut self, at: Position, purpose: Purpose, fault: Fault, step: &mut Step) {
        if fault == Fault::NoSpace {
            self.replicas[at].note_no_space(step.now);
        }
        match purpose {
            Purpose::HostRead(piece) => self.on_read_fault(piece, at, fault, step),
            Purpose::HostWrite(piece) => self.on_write_fault(piece, at, fault, step),
            Purpose::Resend => self.on_resend_fault(at, fault, step),
            Purpose::CopyRead(copy, _) => self.on_copy_unreadable(copy, at, fault, step),
            Purpose::CopyWrite(copy, CopyFor::Repair) => self.repair_refused(copy, at, fault, step),
            Purpose::CopyWrite(copy, CopyFor::Reconcile) if fault == Fault::NoSpace => {
                self.on_vote_target_full(copy, at, step);
            }
            Purpose::CopyWrite(copy, _) if fault == Fault::Medium => {
                self.on_copy_unwritable(copy, at);
                self.fail_store(at, step);
            }
            Purpose::Inspect(round) => self.on_inspect_fault(round, at, fault, step),
            Purpose::DigestCheck(number) => self.on_digests(at, number, None, step),
            // A source refuses the query, because the snapshot was deleted meanwhile.
            Purpose::Resilver(ResilverStep::Presence(_)) if !self.target().has(at) => {
                // The query may belong to an earlier attempt.
                if self.awaits_presence(at, purpose) {
                    self.abort_resilver(step);
                }
            }
            Purpose::CatchUp(CatchUpStep::Presence(_)) => self.abort_catch_up(step),
            Purpose::Begin(_) | Purpose::Seal(_) => self.on_snapshot_refused(at, fault, step),
            Purpose::Tick(_) | Purpose::ClearMarks(_) => self.abort_clearing(step),
            Purpose::ReadProbe => unreachable!("any answer ends a probe"),
            Purpose::Session(SessionStep::Close) => self.end_session(at, step),
            Purpose::Session(_)
            | Purpose::Stamp(_)
            | Purpose::StampProbe
            | Purpose::ResilverRecord
            | Purpose::Flush
            | Purpose::CopyWrite(..)
            | Purpose::Confirm(_)
            | Purpose::Settle
            | Purpose::History
            | Purpose::Changed(_)
            | Purpose::Resilver(_)
            | Purpose::CatchUp(_) => self.fail_store(at, step),
        }
    }

    /// Returns ISR ∪ pending ∪ resilver target: the stores that receive every write and flush. Model: `WS`.
    pub(super) fn write_set(&self) -> Members {
        self.membership.ack_set().or(self.target())
    }

    /// Returns true from [`Effect::Attached`](super::Effect::Attached) until the volume fails or begins to detach.
    pub fn is_serving(&self) -> bool {
        self.phase == Phase::Serving
    }

    pub fn store_state(&self, at: Position) -> StoreState {
        let replica = &self.replicas[at];
        if self.target().or(self.catching_up()).has(at) {
            StoreState::Resilvering
        } else if !self.membership.isr().has(at) {
            StoreState::Out
        } else if replica.is_suspect() {
            StoreState::Suspect
        } else if replica.is_open() {
            StoreState::InSync
        } else {
            StoreState::Disconnected
        }
    }

    pub fn has_failed(&self) -> bool {
        self.phase == Phase::Failed
    }

    /// Returns the incarnation of a store's last session, the number of blocks it is known to have missed, and the
    /// number of its outstanding commands.
    pub fn store_status(&self, at: Position) -> (Option<Incarnation>, u64, u32) {
        let replica = &self.replicas[at];
        let missed = replica.missed.todo.len_blocks() + replica.missed.undecided.len_blocks();
        (replica.incarnation(), missed, replica.outstanding())
    }

    /// Returns the membership that was last learned from metad.
    pub fn membership(&self) -> (MembershipSeq, Members) {
        (self.membership.seq(), self.membership.isr())
    }

    /// Returns the head and the snapshots as this client knows them.
    pub const fn known_generations(&self) -> &VolumeGenerations {
        self.snapshots.known()
    }

    /// Returns how many regions the blocks that remain to be reconciled would fill.
    pub fn regions_to_reconcile(&self) -> u64 {
        self.reconcile.blocks_left().div_ceil(REGION_BLOCKS.into())
    }

    /// Returns a progress counter: the copies completed, plus the windows scanned or compared.
    pub const fn resilver_steps(&self) -> u64 {
        self.copies.steps()
    }

    /// Returns the number of resilver or catch-up attempts that were aborted since the last lasting progress.
    pub const fn failed_attempts(&self) -> u32 {
        self.copies.failed_attempts()
    }

    /// Panics if an invariant is broken. Cheap checks always run; full scans run only in debug builds.
    fn check_invariants(&self) {
        let (isr, all) = (self.membership.isr(), self.layout.occupied());
        assert!(!isr.is_empty() && all.covers(self.write_set()));
        if let Some(resilver) = &self.resilver {
            resilver.check(isr, self.membership.pending());
        }
        let catching_up = self.catching_up();
        if !catching_up.is_empty() {
            let outside = self.write_set().and(catching_up).is_empty();
            assert!(outside && self.resilver.is_none(), "one store at a time");
        }
        self.snapshots.check();
        self.membership.check();
        if cfg!(debug_assertions) {
            self.lock.check();
            self.host.check();
            self.replicas.check(all);
            let in_sync = isr.minus(self.replicas.suspects(isr));
            let is_clean = |at: Position| self.replicas[at].missed.todo.is_empty();
            assert!(
                !self.phase.serves() || in_sync.iter().all(is_clean),
                "in sync and dirty"
            );
        }
    }
}
