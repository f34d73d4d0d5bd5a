//! Maintains the volume's in-sync set (ISR; rules D3 and D4): the stores that have every acknowledged write, which are
//! called *members*. It tracks changes to the set, and which stores have recorded it durably (are *stamped*).
//!
//! metad commits every change before the client acknowledges a write under the new membership.
//!
//! The numbered rules are in `docs/internals/replication-failures.md`.

mod degrade;
mod growth;
mod stamps;
mod unfinished;
mod verify;

pub use unfinished::Intent;

use super::former_member::FormerMember;
use super::layout::Layout;
use super::replicas::Eviction;
use super::{
    AttachFault, CommandId, Effect, FailReason, Grant, Members, Position, Replicator, RequestId,
    SliceStatus, Stamp, Step, Timer, TraceEvent, Verdict,
};
use shardmap::canary::{Mechanism, enabled};
use shardmap::grant::StoreFindings;
use shardmap::unfinished::Unfinished;
use shardmap::units::MembershipSeq;

/// A membership change that was sent to metad and is not answered yet.
#[derive(Clone, Copy, Debug)]
struct Pending {
    request: RequestId,
    isr: Members,
    /// The intersection of this set with those requested earlier on the same version, any of which metad may have
    /// recorded instead.
    both: Members,
    tries: u32,
    /// The request must be retried as soon as that is safe.
    due: bool,
    /// `Some` for a verification: the set is not a requested change, but was found on the stores with this version.
    found: Option<MembershipSeq>,
}

#[derive(Debug, Default)]
pub(super) struct Membership {
    seq: MembershipSeq,
    isr: Members,
    pending: Option<Pending>,
    /// The members that hold the current stamp (`stamped`), and those to which any stamp is in flight (`stamping`).
    stamped: Members,
    stamping: Members,
    /// The volume has grown during the pending removal, so metad may have recorded a set that no member is stamped with.
    grew_during_removal: bool,
    /// See [`Grant::verified`].
    verified: bool,
    /// See [`StoreFindings::size_blocks`].
    found_size_blocks: u64,
    /// See [`StoreFindings::unfinished`].
    found_unfinished: Unfinished,
    /// See [`Stamp::unfinished`].
    unfinished: Unfinished,
    /// See [`Grant::declared_lost`].
    declared_lost: Members,
    /// The members whose failure was detected, those that the others could replace, and the first command sent after
    /// either set grew. Answers to earlier commands do not prove that the remaining members are alive (rule D2).
    failed: Members,
    removable: Members,
    failed_since: CommandId,
    next_request: u64,
    /// See [`Config::min_in_sync`](super::Config::min_in_sync).
    min_in_sync: u32,
}

impl Membership {
    pub(super) fn new(grant: &Grant, min_in_sync: u32) -> Self {
        Self {
            min_in_sync,
            seq: grant.seq,
            isr: grant.isr,
            verified: grant.verified,
            declared_lost: grant.declared_lost,
            ..Self::default()
        }
    }

    pub(super) fn seq(&self) -> MembershipSeq {
        self.seq
    }

    /// Returns the last in-sync set that metad is known to have recorded.
    pub(super) fn isr(&self) -> Members {
        self.isr
    }

    /// Returns the set that was requested from metad and is not answered yet.
    pub(super) fn pending(&self) -> Option<Members> {
        self.pending.map(|p| p.isr)
    }

    /// Returns ISR ∪ pending: the stores that must answer before a write is acknowledged.
    pub(super) fn ack_set(&self) -> Members {
        match self.pending() {
            Some(pending) if enabled(Mechanism::DegradeBeforeAck) => self.isr.or(pending),
            Some(pending) => pending,
            None => self.isr,
        }
    }

    /// Returns ISR ∩ pending: the stores that may be read.
    pub(super) fn read_set(&self) -> Members {
        self.pending.map_or(self.isr, |p| self.isr.and(p.both))
    }

    /// Sets the minimum number of in-sync replicas per shard. Zero leaves it unchanged.
    pub(super) fn set_min_in_sync(&mut self, min_in_sync: u8) {
        if min_in_sync > 0 {
            self.min_in_sync = min_in_sync.into();
        }
    }

    /// Returns whether the shard has the required minimum of in-sync replicas.
    pub(super) fn has_enough(&self, replicas: Members, layout: &Layout) -> bool {
        layout.count_independent(replicas.and(self.read_set())) >= self.min_in_sync
    }

    /// Returns whether the store may be a member. Until the membership is verified, any store may turn out to be one.
    pub(super) fn may_be_member(&self, at: Position) -> bool {
        self.ack_set().has(at) || !self.verified
    }

    /// Returns whether the store was declared lost. The client does not wait for such a store, even if no host uses the
    /// volume.
    pub(super) fn is_declared_lost(&self, at: Position) -> bool {
        self.declared_lost.has(at)
    }

    pub(super) fn is_verified(&self) -> bool {
        self.verified
    }

    /// Returns whether the verification was sent to metad and is not answered yet.
    pub(super) fn is_being_verified(&self) -> bool {
        !self.verified && self.pending.is_some()
    }

    /// Returns whether every in-sync member is stamped with the current membership. Model: `Stamped`.
    pub(super) fn is_stamped(&self) -> bool {
        !self.grew_during_removal && (self.seq == MembershipSeq(0) || self.stamped.covers(self.isr))
    }

    /// Returns whether no change is pending and all members are stamped with the last one.
    pub(super) fn is_settled(&self) -> bool {
        self.pending.is_none() && self.is_stamped()
    }

    pub(super) fn stamp(&self, members: Members) -> Stamp {
        Stamp {
            seq: self.seq,
            isr: self.isr,
            members,
            unfinished: self.unfinished,
        }
    }

    /// Returns whether a store has, or has been sent, the current record of an unfinished operation.
    pub(super) fn has_current_record(&self, status: &SliceStatus) -> bool {
        status.unfinished == self.unfinished
    }

    /// Records the stamp that a store has reported.
    pub(super) fn note_stamp(&mut self, at: Position, status: &SliceStatus) {
        self.stamped.remove(at);
        if status.stamp_seq == self.seq
            && status.stamp_isr == self.isr
            && self.has_current_record(status)
        {
            self.stamped.insert(at);
        }
    }

    /// Forgets a stamp in flight to a store whose session has ended, because it may not have arrived.
    pub(super) fn forget_stamping(&mut self, at: Position) {
        self.stamping.remove(at);
    }

    /// Returns whether a request that removes this store is due for a retry.
    pub(super) fn repeats_removal_of(&self, at: Position) -> bool {
        self.pending.is_some_and(|p| p.due && !p.isr.has(at))
    }

    /// Withdraws a pending request that metad can no longer grant.
    pub(super) fn withdraw(&mut self) {
        self.pending = None;
    }

    /// Adopts a membership that metad has recorded.
    fn record(&mut self, seq: MembershipSeq, isr: Members) {
        (self.seq, self.isr, self.pending) = (seq, isr, None);
        self.stamped = Members::EMPTY;
        self.grew_during_removal = false;
    }

    fn ask(&mut self, isr: Members, found: Option<MembershipSeq>) {
        assert!(self.pending.is_none() && !isr.is_empty());
        self.pending = Some(Pending {
            request: RequestId(self.next_request),
            isr,
            both: isr,
            tries: 0,
            due: false,
            found,
        });
        self.next_request += 1;
    }

    /// Returns whether `isr` can be the result of one of this client's requests. metad may have recorded any of several
    /// requests on one version, and no other client can change the set under this epoch.
    fn was_requested(&self, pending: Pending, isr: Members) -> bool {
        let superseded = pending.both != pending.isr;
        let smaller = isr != self.isr && isr.covers(pending.both) && self.isr.covers(isr);
        isr == pending.isr || superseded && !isr.is_empty() && smaller
    }

    pub(super) fn check(&self) {
        if let Some(pending) = &self.pending {
            let changes = pending.found.is_some() || pending.isr != self.isr;
            assert!(!pending.isr.is_empty() && changes);
            let verified = pending.found.is_none();
            assert_eq!(verified, self.verified, "verification must come first");
        }
    }
}

impl Replicator {
    pub(super) fn ask_metad(&mut self, isr: Members, step: &mut Step) {
        assert_ne!(isr, self.membership.isr);
        self.membership.ask(isr, None);
        self.abort_clearing(step);
        self.repeat_request(step);
        step.wake_waiting = true;
    }

    pub(super) fn repeat_request(&mut self, step: &mut Step) {
        let seq = self.membership.seq;
        let pending = self.membership.pending.as_mut().expect("is pending");
        pending.due = false;
        let (request, isr) = (pending.request, pending.isr);
        step.push(match pending.found {
            None => Effect::AskMetad { request, seq, isr },
            Some(found) => Effect::AskVerify {
                request,
                seq,
                found: StoreFindings {
                    seq: found,
                    generations: self.snapshots.found().clone(),
                    size_blocks: self.membership.found_size_blocks,
                    unfinished: self.membership.found_unfinished,
                },
                isr,
            },
        });
        step.arm(Timer::Metad, step.now.plus_ms(self.config.metad_retry_ms));
    }

    pub(super) fn on_metad_timer(&mut self, step: &mut Step) {
        let isr = self.membership.isr;
        let pending = self.membership.pending.as_mut();
        let Some(pending) = pending.filter(|_| self.phase.is_live()) else {
            return;
        };
        let removal = isr.covers(pending.isr) && pending.found.is_none();
        if !removal {
            return self.repeat_request(step);
        }
        pending.due = true;
        self.membership.failed_since = self.replicas.next_command();
        step.wake_waiting = true;
    }

    pub(super) fn on_metad(&mut self, request: RequestId, verdict: Verdict, step: &mut Step) {
        let (live, membership) = (self.phase.is_live(), &mut self.membership);
        let current = |p: &Pending| live && p.request == request;
        let Some(pending) = membership.pending.filter(current) else {
            return; // a late answer to a request that is already settled
        };
        let is_unfinished = pending.found.is_some() && !membership.found_unfinished.is_nothing();
        match verdict {
            // The granted size is too small. Below level 13 metad refuses the request, and the storageds grow the
            // volume.
            Verdict::Committed { .. } | Verdict::Unknown if membership.found_size_blocks > 0 => {
                let grown = AttachFault::Grown(membership.found_size_blocks);
                self.fail_attach(grown, step);
            }
            // Below level 14 metad refuses the request.
            Verdict::Unknown if is_unfinished => self.fail_attach(AttachFault::Unfinished, step),
            Verdict::Committed { .. } if is_unfinished && self.config.intent == Intent::Use => {
                self.fail_attach(AttachFault::Unfinished, step);
            }
            Verdict::Committed { seq, isr } if pending.found.is_some() => {
                self.on_verified(seq, isr, step);
            }
            Verdict::Committed { seq, isr } | Verdict::Stale { seq, isr }
                if pending.found.is_none() && membership.was_requested(pending, isr) =>
            {
                self.learn(seq, isr, step);
            }
            Verdict::Stale { seq, isr }
                if pending.found.is_none() && isr == membership.isr && seq > membership.seq =>
            {
                membership.record(seq, isr);
                match isr.covers(pending.isr) {
                    true => self.ask_metad(pending.isr, step),
                    false => self.on_join_rejected(step),
                }
            }
            Verdict::Committed { .. } | Verdict::Stale { .. } => {
                self.fail(FailReason::Membership, step);
            }
            Verdict::Fenced => self.fail(FailReason::Fenced, step),
            Verdict::Unknown => {
                let tries = pending.tries + 1;
                membership.pending = Some(Pending { tries, ..pending });
                let pause_ms = self.replicas.backoff_ms(tries);
                step.arm(Timer::Metad, step.now.plus_ms(pause_ms));
            }
        }
    }

    /// Applies a change that metad has recorded. Model: `Learn`.
    fn learn(&mut self, seq: MembershipSeq, isr: Members, step: &mut Step) {
        let before = self.membership.isr;
        assert!(
            !isr.is_empty() && self.layout.occupied().covers(isr) && seq >= self.membership.seq
        );
        self.membership.record(seq, isr);
        step.wake_waiting = true;
        step.trace(TraceEvent::Learn { seq, isr });
        for at in before.minus(isr).iter() {
            self.exclude(at, step);
        }
        if !isr.covers(before) && !self.reconcile.is_empty() {
            // The target may have the copy of a removed member, which no vote will see (rule C4).
            self.abort_resilver(step);
        }
        for at in isr.minus(before).iter() {
            self.on_joined(at, step);
        }
    }

    /// Handles a removed member: records the blocks that it lacks, closes its session, and delays its return if it is
    /// flapping.
    fn exclude(&mut self, at: Position, step: &mut Step) {
        let reason = self.replicas[at].eviction();
        self.replicas[at].cancel_resend();
        self.keep_as_crash_peer(at);
        self.close_slice(at, step);
        self.leave_write_set(at, step);
        self.note_unreconciled(at);
        self.replicas.forget_refusals(at);
        let flapping = self.replicas.is_flapping(at, step.now);
        let replica = &mut self.replicas[at];
        replica.reset_eviction();
        replica.note_result(!flapping);
        if let Some(reason @ (Eviction::Slow | Eviction::Lagging)) = reason {
            self.replicas.begin_probation(at, reason, step.now);
        }
        self.replicas.retry_later(at, step.now);
    }

    /// Makes a removed member a crash peer (rule I5). During the attach, the client does not know what the store holds.
    fn keep_as_crash_peer(&mut self, at: Position) {
        let replica = &mut self.replicas[at];
        let is_reverted =
            replica.is_suspect() && !self.snapshots.are_consistent(&replica.generations);
        let can_vote = replica.status().tracks_blocks && !replica.status().incomplete;
        if self.phase.serves() && can_vote && !is_reverted {
            // A member lacks only the blocks that it may have lost with its cache.
            let maybe_lost = replica.missed.todo.blocks.clone();
            let head = self.snapshots.known().head;
            replica.former_member = Some(FormerMember::new(head, maybe_lost));
        }
    }

    /// Takes a store out of in-flight writes and flushes, and records the writes that it has missed.
    pub(super) fn leave_write_set(&mut self, at: Position, step: &mut Step) {
        assert!(!self.write_set().has(at));
        let replica = &mut self.replicas[at];
        self.host.leave(at, |range, zeroes, generation| {
            replica.on_write_missed(range, zeroes, generation)
        });
        self.on_flusher_left(at, step);
        step.wake_waiting = true;
    }

    fn on_joined(&mut self, at: Position, step: &mut Step) {
        self.replicas[at].note_joined(step.now);
        self.resilver_joined(at, step);
        self.settle_after_join();
    }
}
