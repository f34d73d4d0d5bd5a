//! Flushes (rules F1 to F4). A flush goes to every store that has completed but unflushed writes. Each store has at
//! most one flush in flight; later requests are batched into the next one.
//!
//! The numbered rules are in `docs/internals/replication-io.md`.

use super::retained_writes::LogPosition;
use super::{
    Command, FlushFor, HostFault, Members, Position, Purpose, Replicator, Step, TraceEvent,
};
use shardmap::canary::{Mechanism, enabled};
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, RegionIndex};
use std::collections::BTreeMap;

/// The ID of a request to make all completed writes durable on the required stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct FlushId(u64);

/// The flush state of one store: its unflushed blocks and the flush requests that wait for it. Blocks of outstanding
/// writes are not included, because the write requests track them.
#[derive(Debug, Default)]
pub(super) struct ReplicaFlushes {
    /// Blocks of completed writes that the next flush will cover.
    completed: BlockSet,
    /// Blocks of completed writes that the running flush covers.
    covering: BlockSet,
    /// The blocks include those of the previous client. They are not among this client's unsettled blocks.
    has_inherited: bool,
    running: bool,
    /// The requests that the running flush serves.
    waiters: Vec<FlushId>,
    /// The requests that the next flush will serve.
    next: Vec<FlushId>,
    /// The next flush must be sent even if this client has no unflushed writes on the store.
    forced: bool,
}

impl ReplicaFlushes {
    /// Records a completed write. A durable write also makes a flush unnecessary for the blocks that it overwrote.
    fn on_written(&mut self, range: BlockRange, durable: bool) {
        if durable {
            self.completed.remove(range);
            self.covering.remove(range);
        } else {
            self.completed.insert(range);
        }
    }

    /// Records a marked region as unflushed, because the previous client may have written to it.
    pub(super) fn inherit(&mut self, region: RegionIndex, size_blocks: u64) {
        self.completed.insert_region(region, size_blocks);
        self.has_inherited = true;
    }

    pub(super) fn has_inherited(&self) -> bool {
        self.has_inherited
    }

    /// Returns the blocks that the store would lose in a crash.
    pub(super) fn unflushed(&self) -> BlockSet {
        let mut blocks = self.completed.clone();
        blocks.merge(&self.covering);
        blocks
    }

    /// Returns whether a flush sent now would cover any write.
    pub(super) fn needs_flush(&self) -> bool {
        !self.completed.is_empty()
    }

    pub(super) fn is_running(&self) -> bool {
        self.running
    }

    /// Returns whether the store's cache holds no acknowledged write. A flush then skips the store, even if it is
    /// unreachable.
    fn is_idle(&self) -> bool {
        !self.running && self.next.is_empty() && !self.needs_flush()
    }

    fn wait(&mut self, id: FlushId, forced: bool) {
        self.next.push(id);
        self.forced |= forced;
    }

    /// Starts a flush, which covers exactly the writes that have completed so far.
    fn begin(&mut self) {
        assert!(
            self.covering.is_empty(),
            "two flushes of one store at a time"
        );
        self.covering = std::mem::take(&mut self.completed);
        self.waiters = std::mem::take(&mut self.next);
        (self.running, self.forced) = (true, false);
    }

    /// Ends a successful flush and returns the requests that it served. Blocks that were written since it was sent stay
    /// unflushed.
    fn end(&mut self) -> Vec<FlushId> {
        assert!(self.running, "no flush was running");
        (self.running, self.has_inherited) = (false, false);
        self.covering.clear();
        if !enabled(Mechanism::FlushCredit) {
            self.completed.clear();
        }
        std::mem::take(&mut self.waiters)
    }

    /// Handles a running flush whose result is unknown: its blocks count as unflushed again.
    fn abort(&mut self) {
        if std::mem::take(&mut self.running) {
            let covering = std::mem::take(&mut self.covering);
            self.completed.merge(&covering);
        }
    }

    /// Removes and returns the blocks that the store may have lost with its volatile state.
    pub(super) fn take_lost(&mut self) -> BlockSet {
        assert!(self.covering.is_empty(), "a flush is still running");
        std::mem::take(&mut self.completed)
    }

    /// Records lost blocks as unflushed again, because they are resent before the next flush.
    pub(super) fn restore(&mut self, blocks: &BlockSet) {
        self.completed.merge(blocks);
    }

    /// Forgets all flush requests that wait for this store.
    pub(super) fn forget_waiters(&mut self) {
        (self.running, self.forced) = (false, false);
        self.waiters.clear();
        self.next.clear();
    }
}

#[derive(Clone, Copy, Debug)]
struct FlushRequest {
    purpose: FlushFor,
    needs: Members,
    forced: bool,
    /// The end of the retained writes that the flush makes durable on every store.
    releases: LogPosition,
}

/// All outstanding flush requests.
#[derive(Debug, Default)]
pub(super) struct Flushes {
    requests: BTreeMap<FlushId, FlushRequest>,
    next_id: u64,
}

impl Flushes {
    pub(super) fn has_host_flush(&self) -> bool {
        let is_host_flush = |f: &FlushRequest| matches!(f.purpose, FlushFor::Host(_));
        self.requests.values().any(is_host_flush)
    }

    /// Cancels all flush requests with this purpose.
    pub(super) fn cancel(&mut self, purpose: FlushFor) {
        self.requests
            .retain(|_, request| request.purpose != purpose);
    }

    /// Fails the host's flushes and drops all others, because the device has failed.
    pub(super) fn fail_all(&mut self, step: &mut Step) {
        for request in std::mem::take(&mut self.requests).into_values() {
            if let FlushFor::Host(op) = request.purpose {
                step.complete(op, Err(HostFault::Failed));
            }
        }
    }

    /// Handles the end of a session by queueing again the requests that still need this store's answer.
    pub(super) fn restart(&self, at: Position, replica: &mut ReplicaFlushes) {
        replica.abort();
        replica.forget_waiters();
        for (id, request) in &self.requests {
            // A request that already has this store's answer keeps it, because flushed data stays durable.
            if request.needs.has(at) {
                replica.wait(*id, request.forced);
            }
        }
    }
}

impl Replicator {
    /// Starts a flush of the stores in `over`. A `forced` flush reaches a store even if this client has no unflushed
    /// writes there, because an earlier client may have left some. Model: `StartFlush`.
    pub(super) fn start_flush(
        &mut self,
        purpose: FlushFor,
        over: Members,
        forced: bool,
        step: &mut Step,
    ) {
        let id = FlushId(self.flushes.next_id);
        self.flushes.next_id += 1;
        let mut needs = Members::EMPTY;
        for at in over.iter() {
            if !needs.is_empty() && !enabled(Mechanism::FlushAll) {
                break;
            }
            let replica = &mut self.replicas[at];
            if forced || !replica.flushes.is_idle() || replica.is_suspect() {
                needs.insert(at);
                replica.flushes.wait(id, forced);
            }
        }
        let request = FlushRequest {
            purpose,
            needs,
            forced,
            releases: match over.covers(self.write_set()) {
                true => self.retained.end(),
                false => LogPosition::default(),
            },
        };
        self.flushes.requests.insert(id, request);
        needs.iter().for_each(|at| self.advance_flush(at, step));
        self.try_complete_flush(id, step);
    }

    pub(super) fn on_sync(&mut self, number: u64, step: &mut Step) {
        if self.serves_or_drains() {
            self.start_flush(FlushFor::Sync(number), self.write_set(), false, step);
        }
    }

    pub(super) fn advance_flushes(&mut self, step: &mut Step) {
        let all = self.layout.occupied().iter();
        all.for_each(|at| self.advance_flush(at, step));
        self.try_complete_flushes(step);
    }

    /// Sends a store's next flush if a request waits for it and no flush is running.
    fn advance_flush(&mut self, at: Position, step: &mut Step) {
        let replica = &mut self.replicas[at];
        let usable = replica.is_usable();
        let flushes = &mut replica.flushes;
        if flushes.running || flushes.next.is_empty() || !usable {
            return;
        }
        if flushes.needs_flush() || flushes.forced {
            flushes.begin();
            self.replicas.send(at, Purpose::Flush, Command::Flush, step);
        } else {
            let waiters = std::mem::take(&mut flushes.next);
            self.on_flush_answered(at, waiters, step);
        }
    }

    /// Records a successful write to a store. A durable write covers the blocks that it overwrote, but not the older
    /// version that a snapshot keeps. So while a snapshot is not yet durable, only a flush clears unflushed blocks.
    pub(super) fn note_written(
        &mut self,
        at: Position,
        range: BlockRange,
        durable: bool,
        step: &mut Step,
    ) {
        self.note_unsettled(at, range, step);
        if !durable || !self.snapshots.is_unsealed() {
            self.replicas[at].flushes.on_written(range, durable);
        }
    }

    pub(super) fn on_flushed(&mut self, at: Position, step: &mut Step) {
        let waiters = self.replicas[at].flushes.end();
        self.on_flush_answered(at, waiters, step);
        self.advance_flush(at, step);
    }

    fn on_flush_answered(&mut self, at: Position, waiters: Vec<FlushId>, step: &mut Step) {
        for id in waiters {
            if let Some(request) = self.flushes.requests.get_mut(&id) {
                request.needs.remove(at);
                self.try_complete_flush(id, step);
            }
        }
    }

    fn try_complete_flushes(&mut self, step: &mut Step) {
        let ids: Vec<_> = self.flushes.requests.keys().copied().collect();
        ids.into_iter()
            .for_each(|id| self.try_complete_flush(id, step));
    }

    /// Completes a flush once all required stores have answered, none of them is suspect and the members are stamped.
    /// Model: `AckFlush`.
    fn try_complete_flush(&mut self, id: FlushId, step: &mut Step) {
        let Some(request) = self.flushes.requests.get(&id).copied() else {
            return;
        };
        let stamped = self.membership.is_stamped();
        if !request.needs.is_empty() || !self.phase.serves() || !stamped {
            return;
        }
        self.flushes.requests.remove(&id);
        self.retained.release(request.releases, step);
        match request.purpose {
            FlushFor::Host(op) => {
                step.complete(op, Ok(()));
                self.after_host_request(step);
            }
            FlushFor::Sync(number) => step.trace(TraceEvent::Synced(number)),
            FlushFor::Retained => self.on_retained_flushed(step),
            FlushFor::Reconcile => self.reconcile.on_flushed(step),
            FlushFor::Resilver => self.on_resilver_flushed(step),
            FlushFor::Marks => self.on_clearing_flushed(step),
            FlushFor::Snapshot => self.on_snapshot_flushed(step),
            FlushFor::CatchUp => self.on_catch_up_flushed(step),
            FlushFor::Detach => self.detach.on_flushed(step),
        }
    }

    /// Stops all flushes from waiting for a store that has left the write set.
    pub(super) fn on_flusher_left(&mut self, at: Position, step: &mut Step) {
        let flushes = &mut self.replicas[at].flushes;
        assert!(!flushes.running, "position {at}: removed during a flush");
        flushes.forget_waiters();
        let ids: Vec<_> = self.flushes.requests.keys().copied().collect();
        self.on_flush_answered(at, ids, step);
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use shardmap::units::{Blocks, Lba};

    fn range(start: u64) -> BlockRange {
        BlockRange::new(Lba(start), Blocks(1)).unwrap()
    }

    #[test]
    fn a_flush_covers_only_what_completed_before_it_was_sent() {
        let mut flushes = ReplicaFlushes::default();
        flushes.on_written(range(1), false);
        flushes.begin();
        flushes.on_written(range(1), false);
        flushes.end();
        assert!(
            flushes.needs_flush(),
            "block 1 was written again while the flush ran"
        );
    }

    #[test]
    fn a_flush_without_a_result_covers_nothing() {
        let mut flushes = ReplicaFlushes::default();
        flushes.on_written(range(1), false);
        flushes.begin();
        flushes.abort();
        assert_eq!(flushes.take_lost().len_blocks(), 1);
    }

    #[test]
    fn a_durable_write_covers_the_one_it_overwrote() {
        let mut flushes = ReplicaFlushes::default();
        flushes.on_written(range(1), false);
        flushes.on_written(range(1), true);
        assert!(!flushes.needs_flush() && flushes.take_lost().is_empty());
    }
}
