//! Tracks each replica of a volume from the client's side: what the client knows about the store, its session with that
//! store, and the commands in flight to it.

mod early_removal;
mod full_members;
mod late_reads;
mod probation;
mod read;
mod resend;
mod s3_slices;
mod sessions;
mod slow_members;
mod unflushed_at_crash;
mod write_lag;

use super::config::Config;
use super::event::{
    Command, CommandId, CommandKind, CommandTrace, Effect, SliceStatus, Stamp, TraceEvent,
};
use super::flush::ReplicaFlushes;
use super::former_member::FormerMember;
use super::layout::Layout;
use super::members::{Members, Position};
use super::missed_blocks::Missed;
use super::purpose::{Purpose, SessionStep};
use super::retained_writes::Resending;
use super::step::Step;
use super::store_history::StoreHistory;
use super::unsettled::{SETTLE_ROUNDS, Unsettled};
use crate::core::latency::Latencies;
use shardmap::canary::{Mechanism, enabled};
use shardmap::dirty::{BlockSet, RegionSet};
use shardmap::generations::VolumeGenerations;
use shardmap::units::{
    BlockRange, Blocks, Generation, Incarnation, Lba, MembershipSeq, Moment, REGION_BLOCKS,
    ReplicaId,
};
use slice::id_map::IdMap;
use slice::recovery::PeerBlocks;
use std::ops::{Index, IndexMut};

/// The state of a session.
///
/// ```text
/// Closed --OpenSlice sent--> Opening --SliceState sent--> Learning --[ReadHistory]----[ReadGenerations]--
///    ^                             --[Set- or ReadUnflushed]----[ReadMarks | resends]--> Open
///    |__________ path lost, session refused or closed, from anywhere ______________|
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Session {
    #[default]
    Closed,
    Opening,
    Learning,
    Generations,
    Unflushed,
    Marks,
    Resending,
    Open,
}

/// Why a member is to be removed as soon as that is safe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Eviction {
    /// It had no session for longer than the grace period. A new session cancels the eviction.
    Grace,
    /// The store does not serve the slice. A new session cancels the eviction.
    Refused,
    /// It delays writes that the other members completed long ago.
    Slow,
    /// It failed a write that other members completed, or lost writes that it had acknowledged.
    Diverged,
    /// The volume is moving away from it and has enough other replicas.
    Leaving,
    /// It persistently delays writes, and the volume has enough other replicas.
    Lagging,
    /// Its server has announced a stop, and the volume has enough other replicas.
    Stopping,
    /// It has no space for a write, and the volume has enough other replicas with space.
    Full,
}

/// The first and the last time at which a full member has refused a write.
#[derive(Clone, Copy, Debug)]
struct Refusals {
    first: Moment,
    last: Moment,
}

#[derive(Debug, Default)]
pub(super) struct Replica {
    pub(super) store: ReplicaId,
    /// The store holds a slice of the S3 replica.
    is_s3: bool,
    /// The S3 slice has refused the last open on this connection, because it is blank and has no backup yet.
    pub(super) awaits_first_offload: bool,
    /// The connection is up, so commands can be sent.
    has_path: bool,
    /// The connection leads to a server on this machine.
    pub(super) is_local: bool,
    /// The server has announced on this connection that it is about to stop.
    is_stopping: bool,
    /// When the server last announced a stop.
    stop_announced_at: Option<Moment>,
    session: Session,
    /// The number of the current session, which identifies commands of older sessions.
    session_no: u32,
    /// The number of unanswered commands of any session. A new session waits until this is zero, because the store
    /// could otherwise admit an older command under the new session.
    outstanding: u32,
    /// The number of reads in `outstanding`. Counted only for an S3 slice.
    s3_reads: u32,
    /// Set after an S3 slice ran out of space: its offloaded snapshot at that time, and the end of the wait for a newer
    /// one.
    no_space: Option<(Generation, Moment)>,
    /// Set while the store is a member that has refused a write, and has not had space since.
    refusals: Option<Refusals>,
    /// The last successful command of the current session (`answered`), and the last ping (`pinged`).
    answered: Option<CommandId>,
    pinged: Option<CommandId>,
    /// The store's incarnation in the last session.
    incarnation: Option<Incarnation>,
    status: SliceStatus,
    /// The store's head and snapshots: those that it reported, updated by later commands. All of this is durable on the
    /// store.
    pub(super) generations: VolumeGenerations,
    /// The write-intent bits that were read during the attach.
    marks: RegionSet,
    /// The recent blocks that were read during the attach.
    recent: BlockSet,
    /// The store has lost acknowledged writes. It serves no reads, and its flushes do not count.
    suspect: bool,
    /// The store may hold writes that the previous client acknowledged but did not flush, and the application still
    /// relies on them. Set only during the attach; afterwards `flushes` tracks those writes.
    inherited: bool,
    eviction: Option<Eviction>,
    /// The member has had no session for its grace period. `eviction` may have an earlier reason.
    is_past_grace: bool,
    pub(super) flushes: ReplicaFlushes,
    /// Set while the store is a member that lacks retained writes.
    resending: Option<Resending>,
    pub(super) missed: Missed,
    /// Set while the store is a crash peer because this client has removed it.
    pub(super) former_member: Option<FormerMember>,
    /// The blocks that the crash peers in its status may have lost, and those that its earlier peers still hold.
    pub(super) peer_blocks: PeerBlocks,
    pub(super) unsettled: Unsettled,
    pub(super) history: StoreHistory,
    /// The moving average of the read latency. Zero before the first read.
    read_ns: u64,
    /// When `read_ns` was last measured.
    read_at: Moment,
    /// When the store was last sent a small host read, and how many more may join it at that moment.
    read_batch: (Moment, u32),
    /// A read was cancelled for being late, and the store has answered no probe since.
    has_late_read: bool,
    /// A probe of this kind is in flight on the current session.
    has_read_probe: bool,
    has_stamp_probe: bool,
    /// The record that its resilver has begun is in flight.
    pub(super) is_recording_resilver: bool,
    lag: write_lag::WriteLag,
    /// A resilver was aborted because the store lagged. That happens once per join, because the copies themselves may
    /// be the cause.
    has_lagged_as_target: bool,
    /// When the store was last found to be slow, for as long as it is reported as slow.
    slow_at: Option<Moment>,
    probation: Option<probation::Probation>,
    /// The latencies of the commands that the store has completed for the host.
    latencies: Latencies,
    /// How many times the store was removed for being slow.
    slow_exits: u32,
    /// The number of consecutive failures, for the backoff.
    failures: u32,
    retry_at: Moment,
    /// When the store last joined the in-sync set.
    joined_at: Option<Moment>,
}

impl Replica {
    fn new(layout: &Layout, at: Position) -> Self {
        Self {
            store: layout.map().stores[at.index()],
            is_s3: layout.s3().has(at),
            ..Self::default()
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.session == Session::Open
    }

    pub(super) fn has_session(&self) -> bool {
        self.session != Session::Closed
    }

    /// Returns whether data commands may be sent to the store and their answers count.
    pub(super) fn is_usable(&self) -> bool {
        self.is_open() && !self.suspect
    }

    pub(super) fn is_suspect(&self) -> bool {
        self.suspect
    }

    pub(super) fn outstanding(&self) -> u32 {
        self.outstanding
    }

    pub(super) fn incarnation(&self) -> Option<Incarnation> {
        self.incarnation
    }

    /// Returns the status that the slice reported, updated by later commands.
    pub(super) fn status(&self) -> &SliceStatus {
        &self.status
    }

    /// Returns whether no write-intent bits record what the store lacks. That is so if its slice is blank, or if it has
    /// not been a member since metad was restored. In the second case it may have left the volume in the lost history,
    /// after which no bits were kept for it (rule T11). `now` is the current membership version.
    pub(super) fn is_untracked(&self, now: MembershipSeq) -> bool {
        self.status.incomplete || self.predates_restore(now)
    }

    /// Returns whether the store still has its data, but has not been a member since metad was restored.
    pub(super) fn predates_restore(&self, now: MembershipSeq) -> bool {
        !self.status.incomplete && self.status.stamp_seq.lineage() < now.lineage()
    }

    /// Returns whether the store needs every block that any replica holds, and the scan for those blocks has not
    /// finished.
    pub(super) fn is_blank(&self, now: MembershipSeq) -> bool {
        self.is_untracked(now) && self.missed.planned_for != self.incarnation
    }

    /// Records a write of the host that the store does not receive.
    pub(super) fn on_write_missed(
        &mut self,
        range: BlockRange,
        zeroes: bool,
        generation: Generation,
    ) {
        self.missed.todo.insert_write(range, zeroes);
        if let Some(former) = &mut self.former_member {
            former.on_write_missed(range, generation);
        }
    }

    /// Records the stamp that the store is given.
    pub(super) fn stamp_with(&mut self, stamp: Stamp) {
        self.status.stamp_seq = stamp.seq;
        self.status.stamp_isr = stamp.isr;
        self.status.stamp_members = stamp.members;
        self.note_record_sent(stamp);
    }

    /// Remembers the record of an unfinished operation in a stamp, because it may change before the store answers.
    pub(super) fn note_record_sent(&mut self, stamp: Stamp) {
        self.status.unfinished = stamp.unfinished;
    }

    pub(super) fn complete(&mut self) {
        self.status.incomplete = false;
        self.end_unchecked();
    }

    pub(super) fn end_unchecked(&mut self) {
        (self.status.unchecked, self.status.crash_peers) = (false, Members::EMPTY);
        self.status.earlier_peers = Members::EMPTY;
    }

    pub(super) fn eviction(&self) -> Option<Eviction> {
        self.eviction
    }

    /// Schedules the store for removal. An earlier reason is kept, unless that removal is optional.
    pub(super) fn evict(&mut self, reason: Eviction) {
        self.eviction.take_if(|earlier| earlier.is_optional());
        self.eviction.get_or_insert(reason);
    }

    /// Schedules the store for removal, because it failed a write that others completed. Returns true if that reason is
    /// new.
    pub(super) fn evict_diverged(&mut self) -> bool {
        self.eviction.replace(Eviction::Diverged) != Some(Eviction::Diverged)
    }

    /// Schedules the store for removal, because it has had no session for its grace period.
    pub(super) fn evict_offline(&mut self) {
        self.is_past_grace = true;
        self.evict(Eviction::Grace);
    }

    /// Cancels the store's removal if it has this reason, unless the store has been offline for too long meanwhile.
    pub(super) fn cancel_eviction(&mut self, reason: Eviction) {
        if self.eviction == Some(reason) {
            self.eviction = self.is_past_grace.then_some(Eviction::Grace);
        }
    }

    /// Marks the store as suspect and schedules it for removal, because its data is wrong.
    pub(super) fn mark_suspect(&mut self) {
        (self.suspect, self.eviction) = (true, Some(Eviction::Diverged));
    }

    /// Cancels the store's removal for a write that it failed, unless it is suspect. The write has failed as a whole,
    /// so the store is not behind.
    pub(super) fn cancel_diverged(&mut self) {
        if !self.suspect {
            self.cancel_eviction(Eviction::Diverged);
        }
    }

    /// Clears the suspicion and the eviction of a store that is no longer a member.
    pub(super) fn reset_eviction(&mut self) {
        (self.suspect, self.eviction, self.is_past_grace) = (false, None, false);
    }

    /// Prepares a takeover from the previous client. The store still has that client's unflushed writes if it has this
    /// incarnation.
    pub(super) fn inherit(&mut self, incarnation: Option<Incarnation>) {
        (self.inherited, self.incarnation) = (true, incarnation);
    }

    /// Returns whether the store last opened after a crash, which looks like a revert to an image of its last seconds.
    pub(super) const fn may_be_live_image(&self) -> bool {
        self.history.advances && (!self.status.clean || self.status.unchecked)
    }

    /// Makes the votes prefer the copies of the other members, until the next Settle.
    pub(super) const fn distrust_last_writes(&mut self) {
        self.history.is_compared = true;
        self.unsettled.rounds_left = SETTLE_ROUNDS;
    }

    /// Ends the attach, and returns the write-intent bits and the recent blocks that it read. The caller records
    /// inherited writes as unflushed.
    pub(super) fn end_attach(&mut self) -> (RegionSet, BlockSet) {
        self.inherited = false;
        (
            std::mem::take(&mut self.marks),
            std::mem::take(&mut self.recent),
        )
    }

    /// Records a successful command on the current session.
    pub(super) fn note_answer(&mut self, id: CommandId) {
        self.answered = self.answered.max(Some(id));
    }

    /// Records a success or a failure. Consecutive failures increase the backoff.
    pub(super) fn note_result(&mut self, good: bool) {
        self.failures = if good { 0 } else { self.failures + 1 };
    }
}

#[derive(Debug)]
pub(super) struct Outstanding {
    /// The command is a write or a zero, which the store counts (rule Z4).
    pub(super) is_write: bool,
    pub(super) to: Position,
    session_no: u32,
    pub(super) sent_at: Moment,
    pub(super) purpose: Purpose,
    /// The command is a read that was cancelled for being late.
    pub(super) is_cancelled: bool,
    /// A copy of the command, to send again if the store must first restore the answer from a backup and no other store
    /// can answer instead.
    pub(super) retry: Option<Box<Command>>,
    /// The command's trace record for the TLA+ models, if commands are recorded.
    pub(super) trace: Option<Box<CommandTrace>>,
}

#[derive(Debug)]
pub(super) struct Replicas {
    config: Config,
    replicas: Vec<Replica>,
    /// The stores that have `refusals`. Every write checks this set.
    full: Members,
    commands: IdMap<CommandId, Outstanding>,
    next_command: u64,
    /// When [`super::event::Timer::Slow`] is due, if it is armed.
    slow_due: Option<Moment>,
    /// When [`super::event::Timer::Probe`] is due, if it is needed.
    probe_due: Option<Moment>,
    reference: probation::Reference,
    /// The end of the window in which the latencies of writes are compared.
    window_end: Moment,
    /// Whether [`super::event::Timer::LateReads`] is armed.
    watches_reads: bool,
    /// The number of host reads for which there was a choice of replicas.
    host_reads: u64,
    random: u64,
}

impl Index<Position> for Replicas {
    type Output = Replica;

    fn index(&self, at: Position) -> &Replica {
        &self.replicas[at.index()]
    }
}

impl IndexMut<Position> for Replicas {
    fn index_mut(&mut self, at: Position) -> &mut Replica {
        &mut self.replicas[at.index()]
    }
}

impl Replicas {
    pub(super) fn new(layout: &Layout, config: Config) -> Self {
        let slots = (0..layout.map().stores.len()).map(Position::new);
        Self {
            config,
            replicas: slots.map(|at| Replica::new(layout, at)).collect(),
            full: Members::EMPTY,
            commands: IdMap::default(),
            next_command: 0,
            slow_due: None,
            probe_due: None,
            reference: probation::Reference::default(),
            window_end: Moment::default(),
            watches_reads: false,
            host_reads: 0,
            random: config.seed | 1,
        }
    }

    /// Resets the state of a replica slot for a new store.
    pub(super) fn assign(&mut self, at: Position, layout: &Layout) {
        let slots = self.replicas.len().max(at.index() + 1);
        self.replicas.resize_with(slots, Replica::default);
        self[at] = Replica::new(layout, at);
        self.full.remove(at);
    }

    /// Returns the stores in `among` that satisfy the predicate.
    pub(super) fn filter(&self, among: Members, matches: impl Fn(&Replica) -> bool) -> Members {
        among.iter().filter(|at| matches(&self[*at])).collect()
    }

    pub(super) fn open(&self, among: Members) -> Members {
        self.filter(among, Replica::is_open)
    }

    pub(super) fn usable(&self, among: Members) -> Members {
        self.filter(among, Replica::is_usable)
    }

    pub(super) fn suspects(&self, among: Members) -> Members {
        self.filter(among, Replica::is_suspect)
    }

    pub(super) fn evicted(&self, among: Members) -> Members {
        self.filter(among, |replica| replica.eviction.is_some())
    }

    /// Sends the same command to several stores.
    pub(super) fn ask(&mut self, all: Members, purpose: Purpose, what: Command, step: &mut Step) {
        for at in all.iter() {
            self.send(at, purpose, what.clone(), step);
        }
    }

    /// Sends a command on the current session.
    pub(super) fn send(&mut self, to: Position, purpose: Purpose, what: Command, step: &mut Step) {
        self.send_about(None, to, purpose, what, step);
    }

    /// Like `send`. The trace names the blocks `about` instead of those of the command, if they are given.
    pub(super) fn send_about(
        &mut self,
        about: Option<BlockRange>,
        to: Position,
        purpose: Purpose,
        what: Command,
        step: &mut Step,
    ) {
        let command = self.next_command();
        self.next_command += 1;
        let replica = &mut self[to];
        assert!(
            replica.has_path && replica.has_session(),
            "no session with position {to}"
        );
        replica.outstanding += 1;
        if slow_members::is_timed(purpose) {
            replica.lag.on_sent(step.now);
        }
        replica.s3_reads += u32::from(replica.is_s3 && purpose.is_read());
        let mut sent = Outstanding {
            is_write: matches!(what, Command::Write { .. } | Command::Zero { .. }),
            to,
            session_no: replica.session_no,
            sent_at: step.now,
            is_cancelled: false,
            purpose,
            retry: matches!(what, Command::ReadPresence { .. }).then(|| Box::new(what.clone())),
            trace: None,
        };
        let store = replica.store;
        if self.config.record_commands
            && let Some(mut trace) = trace_of(store, purpose, &what)
        {
            trace.range = about.or(trace.range);
            step.trace(TraceEvent::Sent(trace));
            sent.trace = Some(Box::new(trace));
        }
        assert!(self.commands.insert(command, sent).is_none());
        step.push(Effect::Send { command, to, what });
        self.arm_slow(purpose, step);
    }

    /// Returns the usable stores in `among` that have answered command `since` or a later one.
    pub(super) fn responded(&self, among: Members, since: CommandId) -> Members {
        let responded =
            |r: &Replica| r.answered >= Some(since) || !enabled(Mechanism::ProbeBeforeRemove);
        self.filter(among, |replica| replica.is_usable() && responded(replica))
    }

    /// Pings the usable stores that have neither answered nor been pinged since command `since`.
    pub(super) fn ping(&mut self, among: Members, since: CommandId, step: &mut Step) {
        for at in self.usable(among).iter() {
            let ping_id = self.next_command();
            let replica = &mut self[at];
            if replica.answered < Some(since) && replica.pinged < Some(since) {
                replica.pinged = Some(ping_id);
                let purpose = Purpose::Session(SessionStep::Ping);
                self.send(at, purpose, Command::SliceState, step);
            }
        }
    }

    /// Returns the ID that the next command will get.
    pub(super) fn next_command(&self) -> CommandId {
        CommandId(self.next_command)
    }

    /// Removes an answered command. Returns it, and whether its session is still the current one.
    pub(super) fn take(&mut self, id: CommandId, step: &mut Step) -> (Outstanding, bool) {
        let command = self.commands.remove(&id);
        let command = command.expect("each command is answered once");
        let replica = &mut self[command.to];
        assert!(
            replica.outstanding > 0,
            "position {}: answer without a command",
            command.to
        );
        replica.outstanding -= 1;
        if slow_members::is_timed(command.purpose) {
            replica.lag.on_ended(step.now);
        }
        if replica.is_s3 && command.purpose.is_read() {
            replica.end_s3_read(step);
        }
        step.wake_waiting |= !replica.has_session() && replica.outstanding == 0;
        let current = self.is_current(&command);
        (command, current)
    }

    /// Returns whether the command was sent on the current session.
    fn is_current(&self, command: &Outstanding) -> bool {
        let replica = &self[command.to];
        replica.has_session() && replica.session_no == command.session_no
    }

    /// Returns the receiver and the purpose of a command, if its answer still counts.
    #[cfg(test)]
    pub(super) fn awaited(&self, id: CommandId) -> Option<(Position, Purpose)> {
        let current = Some(&self.commands[&id]).filter(|c| self.is_current(c));
        current.map(|command| (command.to, command.purpose))
    }

    /// Returns a backoff that doubles with every consecutive failure, with up to 25 % of jitter.
    pub(super) fn backoff_ms(&mut self, failures: u32) -> u64 {
        let (first, longest) = self.config.reopen_ms;
        let pause = first.saturating_mul(1 << failures.min(16)).min(longest);
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        pause - self.random % (pause / 4).max(1)
    }

    /// Limits the next backoff of stores whose resilver is interrupted by a new or deleted snapshot. They have not
    /// failed, and storaged takes a long pause for a stall: it detaches the volume, which loses the resilver's progress.
    pub(super) fn limit_backoff(&mut self, targets: Members) {
        /// With the interruption itself, this gives a pause of at most 0.8 s by default.
        const FAILURES_MAX: u32 = 2;
        for at in targets.iter() {
            self[at].failures = self[at].failures.min(FAILURES_MAX);
        }
    }

    /// Counts a failure and schedules the next attempt.
    pub(super) fn retry_later(&mut self, at: Position, now: Moment) {
        let pause_ms = self.backoff_ms(self[at].failures);
        let replica = &mut self[at];
        replica.failures += 1;
        replica.retry_at = replica.retry_at.max(now.plus_ms(pause_ms));
    }

    pub(super) fn check(&self, occupied: Members) {
        for at in occupied.iter() {
            let replica = &self[at];
            let commands = || self.commands.values().filter(|c| c.to == at);
            assert_eq!(
                replica.outstanding as usize,
                commands().count(),
                "position {at}"
            );
            assert!(replica.has_path || !replica.has_session(), "position {at}");
            let s3_reads = commands().filter(|c| replica.is_s3 && c.purpose.is_read());
            assert_eq!(replica.s3_reads as usize, s3_reads.count(), "position {at}");
            let flushing = commands().any(|c| c.purpose == Purpose::Flush);
            assert!(
                flushing || !replica.flushes.is_running(),
                "position {at}: flush vanished"
            );
        }
    }
}

/// Returns the trace record of a command, if the TLA+ models describe it.
pub(super) fn trace_of(
    store: ReplicaId,
    purpose: Purpose,
    command: &Command,
) -> Option<CommandTrace> {
    let what = purpose.kind()?;
    let range = if let Command::Read { range, .. }
    | Command::Write { range, .. }
    | Command::Zero { range, .. } = command
    {
        Some(*range)
    } else if let Command::MarkLost(lba, _) = command {
        BlockRange::new(*lba, Blocks(1))
    } else if let Command::ReadPresence { from, regions, .. } = command {
        let start = u64::from(from.0) * u64::from(REGION_BLOCKS);
        BlockRange::new(Lba(start), Blocks(regions * REGION_BLOCKS))
    } else {
        None
    };
    let durable = matches!(
        command,
        Command::Write { fua: true, .. } | Command::Zero { fua: true, .. }
    );
    let request = if let Purpose::HostWrite(piece) = purpose {
        Some(piece.op.0)
    } else {
        None
    };
    Some(CommandTrace {
        store,
        what,
        range,
        durable: durable || what == CommandKind::ReconcileWrite,
        request,
    })
}
