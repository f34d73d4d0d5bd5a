//! The report that the members are equal, with which a switchover spares the next holder the reconciliation (rules E5
//! and A7).
//!
//! The numbered rules are in `docs/internals/replication-io.md`.

use super::replicas::Replica;
use super::{Grant, Position, Replicator};
use shardmap::grant::{Equal, ResumePoint};
use shardmap::units::{Lba, MembershipSeq, OpenId, ReplicaId};

/// The stores that the previous holder has left equal, each with its open ID at that time.
#[derive(Debug, Default)]
pub(super) struct EqualStores(Equal);

impl EqualStores {
    /// Takes the report from a grant, if it describes the granted membership.
    pub(super) fn of(grant: &Grant) -> Self {
        match &grant.equal {
            Some(equal) if grant.verified && equal.seq == grant.seq => Self(equal.clone()),
            Some(_) | None => Self::default(),
        }
    }

    /// Returns whether a store is in the report and has not restarted since. Its recent blocks then need no vote.
    pub(super) fn contains(&self, replica: &Replica) -> bool {
        let open_id = replica.status().open_id;
        let reported = self.0.open_ids.get(&replica.store);
        open_id != OpenId(0) && reported.is_some_and(|reported| reported.continues(open_id))
    }

    /// Returns the reported resume point, if the report describes this membership.
    pub(super) fn resume_point(&self, seq: MembershipSeq) -> Option<ResumePoint> {
        self.0.resume_point.filter(|_| self.0.seq == seq)
    }

    /// Moves a store's resume point in the head back to the first block.
    pub(super) fn rewind_head_of(&mut self, store: ReplicaId) {
        let point = self.0.resume_point.as_mut();
        if let Some(point) = point.filter(|it| it.store == store && it.snapshot.is_none()) {
            point.next = Lba(0);
        }
    }
}

impl Replicator {
    /// Returns the report. The members must have just been flushed. If they may differ or doubt a block, the report
    /// names no membership and only passes on their open IDs (rule Z7).
    pub(super) fn report_equal(&self) -> Option<Equal> {
        let isr = self.membership.isr();
        let is_intact =
            |r: &Replica| r.is_usable() && r.eviction().is_none() && !r.status().unchecked;
        let are_equal = self.replicas.filter(isr, is_intact) == isr
            && self.membership.is_settled()
            && self.reconcile.is_empty()
            && self.snapshots.known().pending().is_none();
        let entry = |at: Position| {
            let replica = &self.replicas[at];
            let evidence = replica.history.evidence();
            (
                replica.store,
                evidence.map_or(replica.status().open_id, |it| it.open_id),
            )
        };
        let open_ids = isr.iter().map(entry).collect();
        if !are_equal {
            let advances = isr.iter().any(|at| self.replicas[at].history.advances);
            return advances.then(|| Equal {
                open_ids,
                ..Equal::default()
            });
        }
        Some(Equal {
            seq: self.membership.seq(),
            open_ids,
            resume_point: self.report_resume_point(),
        })
    }
}
