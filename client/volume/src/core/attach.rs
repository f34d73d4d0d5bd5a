//! Attaches a volume (rules A1 to A7): opens its slice on every store, removes the stores that do not answer from the
//! in-sync set, and then serves IO. This file also ends a failed attach and fails the block device.
//!
//! The numbered rules are in `docs/internals/replication-io.md`.

use super::equal::EqualStores;
use super::replicas::Replica;
use super::{
    AttachFault, Effect, FailReason, Grant, Members, Phase, Position, Replicator, Step, Timer,
    TraceEvent,
};
use shardmap::canary::{Mechanism, enabled};
use shardmap::dirty::{BlockSet, RegionSet};
use shardmap::units::{Incarnation, Moment};
use std::collections::BTreeMap;

/// How long an attach waits for members that metad has declared lost, after the others. One that answers in this time stays in sync.
const LOST_WAIT_MS: u64 = 250;

#[derive(Debug, Default)]
pub(super) struct Attach {
    /// The timeout for members to answer has expired.
    due: bool,
    /// The end of that timeout.
    due_at: Moment,
    /// See [`Grant::takeover`].
    is_takeover: bool,
    takeover_state: BTreeMap<Position, Incarnation>,
    pub(super) equal: EqualStores,
}

impl Attach {
    pub(super) fn new(grant: &Grant) -> Self {
        Self {
            is_takeover: grant.takeover.is_some(),
            equal: EqualStores::of(grant),
            ..Self::default()
        }
    }

    pub(super) fn is_due(&self) -> bool {
        self.due
    }
}

impl Replicator {
    pub(super) fn on_start(&mut self, step: &mut Step) {
        assert_eq!(self.phase, Phase::New, "started twice");
        self.phase = Phase::Attaching;
        let all = self.layout.occupied().iter();
        all.for_each(|at| step.push(Effect::Connect(at)));
        self.attach.due_at = step.now.plus_ms(self.config.attach_wait_ms);
        step.arm(Timer::Attach, self.attach.due_at);
    }

    pub(super) const fn on_attach_timer(&mut self, step: &mut Step) {
        self.attach.due = true;
        step.wake_waiting = true;
    }

    /// Shortens the timeout once only members that were declared lost have not answered, and the others suffice.
    fn hurry_lost_members(&mut self, usable: Members, step: &mut Step) {
        let awaited = self.membership.isr().minus(usable);
        let soon = step.now.plus_ms(LOST_WAIT_MS);
        if soon < self.attach.due_at
            && !awaited.is_empty()
            && awaited
                .iter()
                .all(|at| self.membership.is_declared_lost(at))
            && self.missing_members_fault(usable).is_none()
        {
            self.attach.due_at = soon;
            step.arm(Timer::Attach, soon);
        }
    }

    /// Starts to serve IO once every in-sync member is either removed, or open under this epoch and stamped with the
    /// membership. Model: `CanServe`, `Establish`.
    pub(super) fn advance_attach(&mut self, step: &mut Step) {
        if self.phase != Phase::Attaching {
            return;
        }
        if !self.membership.is_verified() {
            return self.advance_verify(step);
        }
        let has_no_proposal = self.membership.pending().is_none();
        if has_no_proposal && self.store_has_newer_stamp() || self.store_has_newer_head() {
            return self.fail_attach(AttachFault::MetadBehind, step);
        }
        self.choose_unfinished();
        let isr = self.membership.isr();
        isr.iter().for_each(|at| self.check_generations(at));
        if self.attach.is_takeover && self.is_data_lost() {
            return self.fail_attach(AttachFault::DataLost, step);
        }
        if self.membership.pending().is_some() {
            return;
        }
        let usable = self.replicas.usable(isr);
        self.hurry_lost_members(usable, step);
        if self.attach.due
            && let Some(reason) = self.missing_members_fault(usable)
        {
            return self.fail_attach(reason, step);
        }
        if usable == isr && self.membership.is_stamped() && self.begin_on_members(step) {
            self.establish(step);
        }
    }

    /// Returns whether a store has a newer membership than metad. metad commits a membership before any store is
    /// stamped with it, so a newer stamp means that metad has silently lost commits.
    pub(super) fn store_has_newer_stamp(&self) -> bool {
        let seq = self.membership.seq();
        let newer = |r: &Replica| r.is_open() && r.status().stamp_seq > seq;
        let newer = self.replicas.filter(self.layout.occupied(), newer);
        !newer.is_empty()
    }

    /// Returns the error that ends the attach if a required member is not usable.
    fn missing_members_fault(&self, usable: Members) -> Option<AttachFault> {
        let isr = self.membership.isr();
        let offline = isr.minus(usable);
        if let Some(members) = self.members_of_lost_shard() {
            Some(AttachFault::Outdated(members))
        } else if let Some(set) = self.layout.uncovered_replica_set(usable) {
            Some(AttachFault::StoresNeeded(set.and(isr)))
        } else if offline.is_empty() {
            None
        } else if !self.is_vouched(usable) {
            Some(AttachFault::StoresNeeded(offline))
        } else if !offline.iter().all(|at| self.may_remove_offline(at)) {
            Some(AttachFault::MembersOffline(offline))
        } else {
            None
        }
    }

    /// Returns the in-sync replicas of a shard, if all of them have lost acknowledged writes.
    fn members_of_lost_shard(&self) -> Option<Members> {
        let isr = self.membership.isr();
        let suspects = self.replicas.suspects(isr);
        if suspects.is_empty() {
            return None;
        }
        let mut shards = self.layout.replica_sets().map(|set| set.and(isr));
        shards.find(|members| !members.is_empty() && suspects.covers(*members))
    }

    fn is_data_lost(&self) -> bool {
        self.members_of_lost_shard().is_some()
    }

    pub(super) fn fail_if_lost(&mut self, step: &mut Step) {
        if self.phase.serves() && self.is_data_lost() {
            self.fail(FailReason::DataLost, step);
        }
    }

    fn establish(&mut self, step: &mut Step) {
        let (mut regions, mut blocks) = (RegionSet::new(), BlockSet::new());
        for at in self.layout.occupied().iter() {
            let (marks, recent) = self.replicas[at].end_attach();
            if self.membership.isr().has(at) {
                regions.merge(&marks);
                blocks.merge(&recent);
                self.replicas[at].missed.start_tracking();
            }
        }
        regions.retain(|r| self.layout.region_range(r).is_some());
        blocks.merge(&self.recover_last_writes(&regions));
        self.layout.clip(&mut blocks);
        if !enabled(Mechanism::AttachMarks) {
            blocks.clear();
        }
        self.phase = Phase::Serving;
        self.inherit_uncovered(&regions);
        if self.attach.is_takeover {
            self.inherit_unflushed(&regions, step);
        }
        step.trace(TraceEvent::Establish {
            regions: blocks.regions().count() as u64,
        });
        self.resume_snapshot(step);
        self.reconcile_blocks(&blocks, step);
        self.witness_crashes(step);
        if blocks.is_empty() && !regions.is_empty() {
            self.marks.note_marks(step);
        }
        self.save_takeover_state(step);
        step.push(Effect::Attached);
        step.wake_waiting = true;
    }

    /// Records the marked regions as unflushed on every member. They contain all writes that the previous client
    /// acknowledged but did not flush. A member that restarts from now on may lose those writes, and the host's next
    /// flush must cover them. This client cannot resend them, so it flushes them at once if it retains its own.
    fn inherit_unflushed(&mut self, regions: &RegionSet, step: &mut Step) {
        for region in regions.iter() {
            let replicas = self.layout.replica_set_of_region(region);
            for at in replicas.and(self.membership.isr()).iter() {
                let size_blocks = self.layout.map().size_blocks;
                self.replicas[at].flushes.inherit(region, size_blocks);
            }
        }
        if self.retains_writes() && !regions.is_empty() {
            self.flush_retained(step);
        }
    }

    /// Emits the takeover state if it has changed: the incarnations under which the members hold every acknowledged
    /// write. A member that currently has no session keeps its entry, because it may return with the same incarnation.
    pub(super) fn save_takeover_state(&mut self, step: &mut Step) {
        if !self.phase.serves() {
            return;
        }
        // A store whose join is pending also has every write, and the next client may find it in the in-sync set.
        let trusted = self.membership.ack_set();
        let trusted = trusted.minus(self.replicas.suspects(trusted));
        let entry = |at: Position| {
            let replica = &self.replicas[at];
            let now = replica.incarnation().filter(|_| replica.is_open());
            let incarnation = now.or_else(|| self.attach.takeover_state.get(&at).copied());
            incarnation.map(|incarnation| (at, incarnation))
        };
        let now: BTreeMap<_, _> = trusted.iter().filter_map(entry).collect();
        if now != self.attach.takeover_state {
            self.attach.takeover_state.clone_from(&now);
            step.push(Effect::SaveTakeoverState(now));
        }
    }

    /// Aborts the attach. No IO was served, and nothing is reported to metad.
    pub(super) fn fail_attach(&mut self, reason: AttachFault, step: &mut Step) {
        assert_eq!(self.phase, Phase::Attaching);
        self.phase = Phase::Ended;
        step.push(Effect::AttachFailed(reason));
    }

    /// Fails the device. No request is acknowledged after this.
    pub(super) fn fail(&mut self, reason: FailReason, step: &mut Step) {
        if self.phase == Phase::Attaching {
            let reason = match reason {
                FailReason::Fenced => AttachFault::Fenced,
                FailReason::Membership => AttachFault::Membership,
                FailReason::DataLost => AttachFault::DataLost,
            };
            return self.fail_attach(reason, step);
        }
        if matches!(self.phase, Phase::Failed | Phase::Ended) {
            return;
        }
        let before = std::mem::replace(&mut self.phase, Phase::Failed);
        step.push(Effect::Failed(reason));
        self.fail_all_requests(step);
        if before == Phase::Detaching {
            self.end(step);
        }
    }

    /// Releases the volume. This is the last effect of the state machine.
    pub(super) fn end(&mut self, step: &mut Step) {
        self.phase = Phase::Ended;
        step.push(Effect::Detached);
    }
}
