//! Writes a durable copy of the volume's in-sync set (a *stamp*) to every store in that set (rules D4 and T4), because
//! the next attach may have to learn the set from any one of them.
//!
//! The numbered rules are in `docs/internals/replication-failures.md` and `docs/internals/replication-moves.md`.

use crate::core::replicas::Replica;
use crate::core::{Command, Members, Position, Purpose, Replicator, Stamp, Step, TraceEvent};
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::MembershipSeq;

impl Replicator {
    /// Sends the stamp to every in-sync member that does not hold it, first to those that vouch for the membership.
    /// A store has one stamp in flight at most, because it could apply an older one last. Model: `Stamp`.
    pub(in crate::core) fn send_stamps(&mut self, step: &mut Step) {
        let now = &self.membership;
        if now.is_stamped() || self.change_delays_stamps() || !now.verified {
            return; // a restored membership must not look like a newer one
        }
        let stamp = now.stamp(self.layout.occupied());
        let missing = self.stamp_targets().minus(now.stamped).minus(now.stamping);
        let missing = self.replicas.filter(missing, |r| !r.has_stamp_probe());
        let is_known = !now.stamped.and(now.isr).is_empty() || self.all_vouchers_lost();
        for at in missing.iter() {
            if is_known || self.is_vouched(Members::one(at)) {
                self.membership.stamping.insert(at);
                self.replicas[at].note_record_sent(stamp);
                let purpose = Purpose::Stamp(stamp.seq);
                self.replicas.send(at, purpose, Command::Stamp(stamp), step);
            }
        }
    }

    /// Returns whether the stamps wait for a pending change. A removal that must be repeated needs them first if its
    /// remaining members no longer vouch (rule T5). A newer stamp must stay, because it shows that metad has lost commits.
    fn change_delays_stamps(&self) -> bool {
        let needs_stamps =
            |isr| !self.is_vouched(self.replicas.usable(isr)) && !self.store_has_newer_stamp();
        let pending = self.membership.pending;
        pending.is_some_and(|pending| !(pending.due && needs_stamps(pending.isr)))
    }

    /// Returns the members to stamp, which are normally the usable ones. If none of those vouches, a member that does
    /// is stamped even though it is about to be removed.
    fn stamp_targets(&self) -> Members {
        let usable = self.replicas.usable(self.membership.isr);
        if self.is_vouched(usable) {
            return usable;
        }
        self.intact(self.membership.isr)
    }

    /// Returns the stores that have an open session and an intact stamp.
    pub(super) fn intact(&self, among: Members) -> Members {
        let intact = |r: &Replica| r.is_open() && !r.status().incomplete;
        self.replicas.filter(among, intact)
    }

    /// Returns whether all members have answered and none vouches. The members from before the last join have then lost
    /// their disks and their stamps, so they cannot confirm an older membership to a restored metad.
    ///
    /// A blank S3 slice answers by refusing the open. It may need a new backup, which needs this client.
    fn all_vouchers_lost(&self) -> bool {
        let others = self
            .replicas
            .filter(self.membership.isr, |r| !r.awaits_first_offload);
        self.replicas.open(others) == others && !self.is_vouched(others)
    }

    /// Returns whether one of these stores vouches for the membership (rule T4). A store vouches if it was a member
    /// before the last join, or if it holds the current stamp. A joining store holds a stamp that does not name it, and
    /// gets the new stamp only after an older member has it. Model: `Vouches`.
    pub(in crate::core) fn is_vouched(&self, by: Members) -> bool {
        let vouches = |at: Position| {
            let status = self.replicas[at].status();
            let member = status.stamp_isr.is_empty() || status.stamp_isr.has(at);
            !status.incomplete && (member || status.stamp_seq >= self.membership.seq)
        };
        !enabled(Mechanism::StampOlderMember) || by.iter().any(vouches)
    }

    pub(in crate::core) fn on_stamped(
        &mut self,
        at: Position,
        seq: MembershipSeq,
        step: &mut Step,
    ) {
        let now = &mut self.membership;
        now.stamping.remove(at);
        step.wake_waiting = true;
        if seq != now.seq {
            return; // the newer stamp has waited for this one
        }
        let replica = &mut self.replicas[at];
        let (store, before) = (replica.store, *replica.status());
        if now.has_current_record(&before) {
            now.stamped.insert(at);
        }
        replica.stamp_with(Stamp {
            unfinished: before.unfinished,
            ..now.stamp(self.layout.occupied())
        });
        if (before.stamp_seq, before.stamp_isr) != (seq, now.isr) {
            step.trace(TraceEvent::Stamp { store });
        }
    }
}
