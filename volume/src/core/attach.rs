//! Attaching a volume (rules A1 to A6): open the slice on every store, remove the members that do not answer, then
//! serve IO. This file also ends a failed attach and fails the device.

use super::replicas::Replica;
use super::{
    AttachFault, Effect, FailReason, Members, Phase, Position, Replicator, Step, Timer, TraceEvent,
};
use shardmap::canary::{Mechanism, stands};
use shardmap::dirty::RegionSet;
use shardmap::units::Incarnation;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(super) struct Attach {
    /// The timeout for members to answer has expired.
    due: bool,
    /// See [`Grant::survived`](super::Grant::survived).
    survived: bool,
    remembered: BTreeMap<Position, Incarnation>,
}

impl Attach {
    pub(super) fn new(survived: bool) -> Self {
        Self {
            survived,
            ..Self::default()
        }
    }

    pub(super) fn is_due(&self) -> bool {
        self.due
    }

    pub(super) fn on_timer(&mut self, step: &mut Step) {
        self.due = true;
        step.wake_waiting = true;
    }
}

impl Replicator {
    pub(super) fn on_start(&mut self, step: &mut Step) {
        assert_eq!(self.phase, Phase::New, "started twice");
        self.phase = Phase::Attaching;
        let all = self.layout.seated().iter();
        all.for_each(|at| step.push(Effect::Connect(at)));
        step.arm(Timer::Attach, step.now.plus_ms(self.config.attach_wait_ms));
    }

    /// Starts to serve IO once every in-sync member is either removed, or open under this epoch and stamped with the
    /// membership. Model: `CanServe`, `Establish`.
    pub(super) fn attach_forward(&mut self, step: &mut Step) {
        if self.phase != Phase::Attaching {
            return;
        }
        if !self.membership.is_verified() {
            return self.verify_forward(step);
        }
        if self.knows_newer_stamp() || self.knows_newer_generations() {
            return self.end_attach(AttachFault::MetadBehind, step);
        }
        let isr = self.membership.isr();
        isr.iter().for_each(|at| self.doubt_generations(at));
        if self.attach.survived && self.is_data_lost() {
            return self.end_attach(AttachFault::DataLost, step);
        }
        if self.membership.pending().is_some() {
            return;
        }
        let usable = self.replicas.usable(isr);
        if self.attach.due
            && let Some(why) = self.who_is_missed(usable)
        {
            return self.end_attach(why, step);
        }
        if usable == isr && self.membership.is_stamped() && self.have_begun(step) {
            self.establish(step);
        }
    }

    /// Returns whether a store has a newer membership than metad. metad commits a membership before any store is
    /// stamped with it, so a newer stamp means that metad has silently lost commits.
    fn knows_newer_stamp(&self) -> bool {
        let seq = self.membership.seq();
        let newer = |r: &Replica| r.is_open() && r.facts().stamp_seq > seq;
        let newer = self.replicas.those(self.layout.seated(), newer);
        self.membership.pending().is_none() && !newer.is_empty()
    }

    /// Returns the error that ends the attach if a required member is not usable.
    fn who_is_missed(&self, usable: Members) -> Option<AttachFault> {
        let isr = self.membership.isr();
        let away = isr.minus(usable);
        if let Some(set) = self.layout.without_any(usable) {
            Some(AttachFault::StoresNeeded(set.and(isr)))
        } else if away.is_empty() {
            None
        } else if !self.is_vouched(usable) {
            Some(AttachFault::StoresNeeded(away))
        } else if !away.iter().all(|at| self.need_not_wait_for(at)) {
            Some(AttachFault::MembersAway(away))
        } else {
            None
        }
    }

    /// Returns whether every in-sync replica of some shard has lost acknowledged writes.
    fn is_data_lost(&self) -> bool {
        let isr = self.membership.isr();
        let suspects = self.replicas.suspects(isr);
        let lost = |members: Members| !members.is_empty() && suspects.covers(members);
        !suspects.is_empty() && self.layout.replica_sets().any(|set| lost(set.and(isr)))
    }

    pub(super) fn fail_if_lost(&mut self, step: &mut Step) {
        if self.phase.serves() && self.is_data_lost() {
            self.fail(FailReason::DataLost, step);
        }
    }

    fn establish(&mut self, step: &mut Step) {
        let mut regions = RegionSet::new();
        for at in self.layout.seated().iter() {
            let marks = self.replicas[at].end_attach();
            if self.membership.isr().has(at) {
                regions.merge(&marks);
                self.replicas[at].missed.follow();
            }
        }
        regions.retain(|r| self.layout.region_range(r).is_some());
        if !stands(Mechanism::AttachMarks) {
            regions.clear();
        }
        self.phase = Phase::Serving;
        if self.attach.survived {
            self.inherit_unflushed(&regions);
        }
        step.trace(TraceEvent::Establish {
            regions: regions.len_regions(),
        });
        self.resume_snapshot(step);
        self.reconcile.begin(regions);
        self.remember(step);
        step.push(Effect::Attached);
        step.wake_waiting = true;
    }

    /// Records the marked regions as unflushed on every member. They contain all writes that the previous client
    /// acknowledged but did not flush. A member that restarts from now on may lose those writes, and the host's next
    /// flush must cover them.
    fn inherit_unflushed(&mut self, regions: &RegionSet) {
        for region in regions.iter() {
            let replicas = self.layout.replica_set_of_region(region);
            for at in replicas.and(self.membership.isr()).iter() {
                let size_blocks = self.layout.map().size_blocks;
                self.replicas[at].flushes.inherit(region, size_blocks);
            }
        }
    }

    /// Emits the takeover state if it has changed: the incarnations under which the members hold every acknowledged
    /// write. A member that currently has no session keeps its entry, because it may return with the same incarnation.
    pub(super) fn remember(&mut self, step: &mut Step) {
        if !self.phase.serves() {
            return;
        }
        // A store whose join is pending also has every write, and the next client may find it in the in-sync set.
        let trusted = self.membership.ack_set();
        let trusted = trusted.minus(self.replicas.suspects(trusted));
        let entry = |at: Position| {
            let replica = &self.replicas[at];
            let now = replica.incarnation().filter(|_| replica.is_open());
            let life = now.or_else(|| self.attach.remembered.get(&at).copied());
            life.map(|life| (at, life))
        };
        let now: BTreeMap<_, _> = trusted.iter().filter_map(entry).collect();
        if now != self.attach.remembered {
            self.attach.remembered.clone_from(&now);
            step.push(Effect::Remember(now));
        }
    }

    /// Aborts the attach. No IO was served, and nothing is reported to metad.
    pub(super) fn end_attach(&mut self, why: AttachFault, step: &mut Step) {
        assert_eq!(self.phase, Phase::Attaching);
        self.phase = Phase::Ended;
        step.push(Effect::AttachFailed(why));
    }

    /// Fails the device. No request is acknowledged after this.
    pub(super) fn fail(&mut self, why: FailReason, step: &mut Step) {
        if self.phase == Phase::Attaching {
            let why = match why {
                FailReason::Fenced => AttachFault::Fenced,
                FailReason::Membership => AttachFault::Membership,
                FailReason::DataLost => AttachFault::DataLost,
            };
            return self.end_attach(why, step);
        }
        if matches!(self.phase, Phase::Failed | Phase::Ended) {
            return;
        }
        let before = std::mem::replace(&mut self.phase, Phase::Failed);
        step.push(Effect::Failed(why));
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
