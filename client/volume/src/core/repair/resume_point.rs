//! Passes the progress of a resilver or catch-up to the next holder in a switchover (rule S11).
//!
//! A resume point stands in for comparisons that would find the blocks equal. It therefore shortens only what the stores
//! report, and never the client's own record of missed writes.
//!
//! The numbered rules are in `docs/internals/replication-failures.md`.

use crate::core::{Position, Replicator};
use shardmap::canary::{Mechanism, enabled};
use shardmap::grant::ResumePoint;
use shardmap::units::{Generation, Lba, OpenId};

impl Replicator {
    /// Returns the previous holder's point, unless the membership has changed or a member has restarted.
    fn inherited_resume_point(&self) -> Option<ResumePoint> {
        let (equal, isr) = (&self.attach.equal, self.membership.isr());
        let point = equal.resume_point(self.membership.seq())?;
        (self.replicas.filter(isr, |r| equal.contains(r)) == isr).then_some(point)
    }

    /// Returns the previous holder's point, if it still describes this open store.
    pub(super) fn resume_point_of(&self, at: Position) -> Option<ResumePoint> {
        let (store, status) = (self.replicas[at].store, self.replicas[at].status());
        self.inherited_resume_point().filter(|point| {
            point.store == store
                && point.open_id == status.open_id
                && point.incomplete == status.incomplete
        })
    }

    /// Returns the first block of a snapshot, or of the head, that the previous holder has not left correct on a store.
    pub(super) fn resume_from(&self, at: Position, snapshot: Option<Generation>) -> Lba {
        let point = self
            .resume_point_of(at)
            .filter(|point| point.snapshot == snapshot);
        point.map_or(Lba(0), |point| point.next)
    }

    /// Returns whether the lowest blocks go first, because only they advance the point for the next switchover.
    pub(super) fn transfers_in_order(&self) -> bool {
        self.attach
            .equal
            .resume_point(self.membership.seq())
            .is_some()
    }

    /// Returns whether a copy from this block has to wait for the comparison of an earlier one.
    pub(super) fn awaits_comparison(&self, block: Lba) -> bool {
        self.transfers_in_order()
            && self
                .todo()
                .to_compare
                .first()
                .is_some_and(|first| first < block)
    }

    /// Returns the point of the running resilver or catch-up, or else the inherited one. It does not account for the
    /// missed blocks of the head, which can grow until [`Self::report_resume_point`].
    pub(in crate::core) fn current_resume_point(&self) -> Option<ResumePoint> {
        self.running_resume_point()
            .or_else(|| self.inherited_resume_point())
    }

    fn running_resume_point(&self) -> Option<ResumePoint> {
        let at = self.target().or(self.catching_up()).iter().next()?;
        let (replica, seq) = (&self.replicas[at], self.membership.seq());
        let status = replica.status();
        // What rule S8 copies without a comparison has no point either.
        if self.layout.s3().has(at)
            || replica.predates_restore(seq)
            || self.snapshots.known().pending().is_some()
            || !replica.is_usable()
            || status.open_id == OpenId(0)
        {
            return None;
        }
        let end = Lba(self.layout.map().size_blocks);
        let (after, snapshot, next) = if let Some(catch_up) = &self.catch_up {
            let after = catch_up.correct_up_to()?;
            let next = catch_up
                .is_planned()
                .then(|| catch_up.todo.first().unwrap_or(end));
            (after, Some(catch_up.snapshot()), next)
        } else if self.resilver.as_ref()?.snapshot.is_none() && self.has_caught_up(at) {
            let is_planned = replica.missed.is_known && !replica.is_blank(seq);
            (
                self.snapshots.newest_complete(),
                None,
                is_planned.then_some(end),
            )
        } else {
            return None;
        };
        Some(ResumePoint {
            store: replica.store,
            open_id: status.open_id,
            incomplete: status.incomplete,
            after,
            snapshot,
            next: next.unwrap_or_else(|| self.resume_from(at, snapshot)),
        })
    }

    /// Returns the point for the next holder. The resilver must have ended, so that `todo` has all missed blocks.
    pub(in crate::core) fn report_resume_point(&self) -> Option<ResumePoint> {
        let mut point = self
            .detach
            .resume_point
            .filter(|_| self.resilver.is_none())?;
        let is_target = |at: &Position| self.replicas[*at].store == point.store;
        let at = self.out_of_sync().iter().find(is_target)?;
        if point.snapshot.is_none()
            && enabled(Mechanism::LowerResumePoint)
            && let Some(first) = self.replicas[at].missed.todo.first()
        {
            point.next = point.next.min(first);
        }
        Some(point)
    }
}
