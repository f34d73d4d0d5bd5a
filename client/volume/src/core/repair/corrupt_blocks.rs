//! Read repair of corrupt or unreadable blocks (rule R2). If one member fails a read that another can serve, the data
//! is written back to the first member durably.
//!
//! The repair holds an exclusive lock. A store does not verify the checksum of a read that overlaps a write, so a
//! concurrent read could return the corrupt data.
//!
//! The numbered rules are in `docs/internals/replication-io.md`.

use super::{Copy, CopyStage};
use crate::core::range_lock::Holder;
use crate::core::replicas::Eviction;
use crate::core::{CopyFor, CopyId, Fault, Members, Phase, Position, Replicator, Step, TraceEvent};
use crate::limits::REPAIRS_MAX;
use shardmap::units::BlockRange;

impl Replicator {
    /// Starts a repair, unless too many are running. A skipped repair is harmless, because a later read finds the error
    /// again.
    pub(in crate::core) fn start_repair(
        &mut self,
        at: Position,
        range: BlockRange,
        step: &mut Step,
    ) {
        let known = |copy: &Copy| {
            copy.purpose == CopyFor::Repair && copy.targets.has(at) && copy.range.overlaps(range)
        };
        let wanted = self.phase == Phase::Serving
            && self.membership.isr().has(at)
            && self.replicas[at].is_usable()
            && !self.reconcile.touches(range)
            && self.copies.count(CopyFor::Repair) < REPAIRS_MAX
            && !self.copies.all.values().any(known);
        if !wanted {
            return;
        }
        let (head, target) = (self.snapshots.tag(), Members::one(at));
        let id = self.copy(CopyFor::Repair, range, head, None, target, step);
        if self.lock.acquire(Holder::Copy(id), range, true) {
            self.on_repair_locked(id, step);
        }
    }

    pub(in crate::core) fn on_repair_locked(&mut self, id: CopyId, step: &mut Step) {
        let copy = self.copies.all.get_mut(&id);
        let copy = copy.expect("it waited for its lock");
        assert!(copy.purpose == CopyFor::Repair && copy.stage == CopyStage::Locking);
        copy.stage = CopyStage::Sourcing;
        copy.tried = copy.targets;
        if self.reconcile.touches(copy.range) {
            return self.end_copy(id, step); // reconciliation repairs the range
        }
        self.advance_copy(id, step);
    }

    /// Advances the repairs. A repair never waits for a source or a target, because its lock blocks the host. A detach
    /// waits only for repairs that are already writing.
    pub(in crate::core) fn advance_repairs(&mut self, step: &mut Step) {
        for id in self.copies.ids(|copy| copy.purpose == CopyFor::Repair) {
            let copy = self.copies.all.get(&id);
            let writing = copy.is_some_and(|copy| copy.stage == CopyStage::Writing);
            if self.phase == Phase::Detaching && !writing {
                self.end_copy(id, step);
            } else {
                self.advance_copy(id, step);
            }
        }
    }

    /// Aborts the repairs of a store whose session has ended. The store is not read while it is offline, and later
    /// reads find the error again.
    pub(in crate::core) fn repair_session_lost(&mut self, at: Position, step: &mut Step) {
        let concerned = |c: &Copy| c.purpose == CopyFor::Repair && c.targets.has(at);
        self.end_copies(concerned, step);
    }

    /// Handles a member that failed the repair write. It is removed as soon as that is safe, unless it only lacks space.
    /// Its server then heals the block in place.
    pub(in crate::core) fn repair_refused(
        &mut self,
        id: CopyId,
        at: Position,
        fault: Fault,
        step: &mut Step,
    ) {
        self.end_copy(id, step);
        if fault != Fault::NoSpace {
            self.replicas[at].evict(Eviction::Refused);
        }
    }

    pub(super) fn repaired(&self, at: Position, range: BlockRange, step: &mut Step) {
        step.trace(TraceEvent::Repaired {
            store: self.replicas[at].store,
            lba: range.start(),
            blocks: range.blocks().0,
        });
    }
}
