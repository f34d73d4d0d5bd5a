//! The path of a host's read or write through the replication core: admission, ordering by range locks, and
//! acknowledgement.

mod commit_pattern;
mod read;
mod write;

use super::layout::Layout;
use super::range_lock::Holder;
use super::{
    Effect, FlushFor, HostFault, HostOpKind, Members, OpId, Payload, Phase, PieceId, Position,
    PresentBlocks, Replicator, Step,
};
use crate::limits::{
    FULL_REMOVAL_WAIT_MS, IO_BLOCKS_MAX, PRESENCE_REGIONS, RESTORE_TIMEOUT_MS, ZERO_BLOCKS_MAX,
};
use commit_pattern::CommitPattern;
use shardmap::canary::{Mechanism, enabled};
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Generation, Moment, REGION_BLOCKS, RegionIndex};
use slice::id_map::IdMap;
use smallvec::SmallVec;
use std::collections::VecDeque;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Waits for the vote on its blocks, without a lock.
    Parked,
    /// Waits for its range lock.
    Locking,
    /// Holds its lock, and waits for the other volumes of a group snapshot.
    Held,
    /// Holds its lock. Its commands are sent as soon as the stores are usable.
    Running,
    /// Every store has answered. The request waits until the members are stamped, and at a limit of the retained writes
    /// for a flush.
    Finished,
}

/// The part of a request that lies in one shard, or one block of a read that no member can serve as a whole.
#[derive(Clone, Debug)]
struct Piece {
    id: PieceId,
    range: BlockRange,
    replicas: Members,
    buffer: Payload,
    /// Stores that were sent the command and have not answered.
    sent: Members,
    /// Stores that answered with success on their current session.
    done: Members,
    /// Stores that answered with an error that a retry would not fix.
    failed: Members,
    /// The stores in `failed` that are full.
    full: Members,
    /// The number of write commands that were sent and not refused for lack of space. Each may have changed a replica.
    writes: u16,
    /// The stores in `failed` that could not read their medium.
    unreadable: Members,
    /// Stores that could not fetch these blocks from a backup in time. Other stores are asked first.
    restoring: Members,
    /// How often the read was cancelled for being late.
    repeats: u8,
    finished: bool,
    /// The piece has failed on every required member, or on one that cannot be removed.
    has_failed: bool,
    /// Some store needs a flush to make the write durable.
    is_volatile: bool,
}

/// A read, write, discard or write-zeroes of the host.
#[derive(Debug)]
struct Request {
    what: HostOpKind,
    range: BlockRange,
    stage: Stage,
    began: Moment,
    pieces: SmallVec<Piece, 1>,
    /// The order in which requests got their locks. Zero until this request has its lock.
    start_no: u64,
    fault: Option<HostFault>,
    /// The write is acknowledged when the retained writes before this number are released.
    awaits_release: u64,
    /// The generation of the request's writes: the head at the time when it got its lock.
    generation: Generation,
    /// For an allocation query: the allocated blocks that the stores have reported so far.
    found: BlockSet,
}

impl Request {
    fn is_read(&self) -> bool {
        matches!(self.what, HostOpKind::Read(_) | HostOpKind::Changes { .. })
    }

    const fn zeroes(&self) -> bool {
        matches!(self.what, HostOpKind::Zero { .. })
    }

    const fn preallocates(&self) -> bool {
        matches!(self.what, HostOpKind::Zero { deallocate, .. } if !deallocate)
    }

    fn is_started_write(&self) -> bool {
        !self.is_read() && self.start_no > 0
    }
}

/// The host's outstanding requests, except flushes.
#[derive(Debug, Default)]
pub(super) struct HostIo {
    requests: IdMap<OpId, Request>,
    parked: VecDeque<OpId>,
    last_start: u64,
    commits: CommitPattern,
}

impl HostIo {
    pub(super) fn len(&self) -> usize {
        self.requests.len()
    }

    pub(super) fn ranges(&self) -> impl Iterator<Item = BlockRange> {
        self.requests.values().map(|request| request.range)
    }

    pub(super) fn parked_ranges(&self) -> Vec<BlockRange> {
        self.parked
            .iter()
            .map(|id| self.requests[id].range)
            .collect()
    }

    /// Records a write, and sets its FUA flag if the host is expected to flush next (rule F5). Model: `DeliverDurable`.
    const fn anticipate_flush(&mut self, mut what: HostOpKind) -> HostOpKind {
        if let HostOpKind::Write { fua, .. } = &mut what
            && !*fua
        {
            *fua = self.commits.on_write();
        } else if let HostOpKind::Zero { fua: false, .. } = what {
            self.commits.on_write();
        }
        what
    }

    fn note_flush(&mut self) {
        let is_writing = || self.requests.values().any(|request| !request.is_read());
        self.commits.on_flush(is_writing);
    }

    fn ids(&self, stage: Stage) -> Vec<OpId> {
        let all = self.requests.iter().filter(|(_, r)| r.stage == stage);
        all.map(|(id, _)| *id).collect()
    }

    fn piece_mut(&mut self, id: PieceId) -> Option<&mut Piece> {
        let request = self.requests.get_mut(&id.op);
        request.map(|request| &mut request.pieces[id.index])
    }

    fn pieces_mut(&mut self) -> impl Iterator<Item = &mut Piece> {
        self.requests.values_mut().flat_map(|r| &mut r.pieces)
    }

    fn started_writes(&self) -> impl Iterator<Item = &Request> {
        self.requests.values().filter(|r| r.is_started_write())
    }

    /// Returns the start number of the last request that got its lock.
    pub(super) fn last_start(&self) -> u64 {
        self.last_start
    }

    /// Returns whether a write with a start number up to `start_no` is still outstanding.
    pub(super) fn has_writes_up_to(&self, start_no: u64) -> bool {
        self.started_writes().any(|r| r.start_no <= start_no)
    }

    /// Returns whether a write to this generation is still outstanding.
    pub(super) fn writes_to(&self, generation: Generation) -> bool {
        self.started_writes().any(|r| r.generation == generation)
    }

    /// Returns the range and the generation of a write that overlaps this range, and that is sent again if a store
    /// restarts.
    pub(super) fn running_write_at(&self, range: BlockRange) -> Option<(BlockRange, Generation)> {
        self.started_writes()
            .find(|r| r.stage == Stage::Running && r.range.overlaps(range))
            .map(|r| (r.range, r.generation))
    }

    /// Returns whether this store has refused an outstanding write for lack of space.
    pub(super) fn has_write_refused_by(&self, at: Position, with_preallocations: bool) -> bool {
        let counts =
            |r: &&Request| r.stage == Stage::Running && (with_preallocations || !r.preallocates());
        let running = self.started_writes().filter(counts);
        running.flat_map(|r| &r.pieces).any(|p| p.full.has(at))
    }

    /// Returns the ranges of outstanding writes that this store has completed. Failed pieces are excluded, because
    /// their contents are unknown.
    pub(super) fn completed_on(&self, at: Position) -> impl Iterator<Item = BlockRange> {
        let writes = self.requests.values().filter(|r| !r.is_read());
        let completed = writes
            .flat_map(|r| &r.pieces)
            .filter(move |p| p.done.has(at) && !p.has_failed);
        completed.map(|p| p.range)
    }

    /// Returns whether this store has completed every outstanding write on its current session.
    pub(super) fn are_all_completed_on(&self, at: Position) -> bool {
        let is_completed = |piece: &Piece| !piece.replicas.has(at) || piece.done.has(at);
        self.started_writes()
            .all(|r| r.stage == Stage::Running && r.pieces.iter().all(is_completed))
    }

    /// Handles a store that leaves the write set. Calls `missed` for each range of an in-flight write that the store
    /// has not completed, and says whether that write zeroes it.
    pub(super) fn leave(
        &mut self,
        at: Position,
        mut missed: impl FnMut(BlockRange, bool, Generation),
    ) {
        let lacks = |p: &&Piece| p.replicas.has(at) && !p.done.has(at);
        for request in self.started_writes() {
            let pieces = request.pieces.iter().filter(lacks);
            pieces.for_each(|p| missed(p.range, request.zeroes(), request.generation));
        }
        for piece in self.pieces_mut() {
            piece.failed.remove(at); // it may retry the write as a resilver target
            piece.full.remove(at);
        }
    }

    /// Discards a store's answers to running writes, because only answers on the current session count.
    pub(super) fn forget_answers(&mut self, at: Position) {
        let requests = self.requests.values_mut();
        let running = requests.filter(|r| !r.is_read() && r.stage == Stage::Running);
        for piece in running.flat_map(|r| &mut r.pieces) {
            piece.sent.remove(at);
            piece.done.remove(at);
        }
    }

    /// Lets a restarted store retry the running writes that it has failed. Below the in-sync minimum they would otherwise
    /// keep it unchecked, while the resilver that they wait for needs it to heal a block (rule P2).
    pub(super) fn forget_failures(&mut self, at: Position) {
        let requests = self.requests.values_mut();
        let running = requests.filter(|r| !r.is_read() && r.stage == Stage::Running);
        for piece in running
            .flat_map(|r| &mut r.pieces)
            .filter(|p| !p.full.has(at))
        {
            piece.failed.remove(at);
        }
    }

    /// Discards a store's answers to all writes, including those that only wait for a stamp.
    pub(super) fn forget_completed(&mut self, at: Position) {
        let writes = self.requests.values_mut().filter(|r| !r.is_read());
        let pieces = writes.flat_map(|r| &mut r.pieces);
        pieces.for_each(|piece| piece.done.remove(at));
    }

    /// Recomputes the replicas of outstanding requests after a layout change, so that a new store also receives the
    /// in-flight writes once it is in the write set.
    pub(super) fn recompute_replicas(&mut self, layout: &Layout) {
        for piece in self.pieces_mut() {
            let asked = piece.sent.or(piece.done).or(piece.failed);
            piece.replicas = layout.replica_set(piece.range).or(asked);
        }
    }

    /// Treats the in-flight writes as completed on a new resilver target. Only a canary calls this, to inject a bug.
    pub(super) fn pretend_completed(&mut self, target: Position) {
        let requests = self.requests.values_mut().filter(|r| r.start_no > 0);
        let pieces = requests.flat_map(|r| &mut r.pieces);
        pieces.for_each(|piece| piece.done.insert(target));
    }

    pub(super) fn check(&self) {
        for (id, request) in self.requests.iter() {
            for piece in &request.pieces {
                assert!(piece.sent.and(piece.done).is_empty(), "{id:?}");
                assert!(piece.replicas.covers(piece.sent.or(piece.done)), "{id:?}");
                if request.is_read() {
                    assert!(piece.sent.count() <= 1, "{id:?} read twice at once");
                } else {
                    let answered = !piece.finished || piece.sent.is_empty();
                    assert!(answered || !enabled(Mechanism::AckAll), "{id:?}");
                }
            }
            let parked = self.parked.contains(id);
            assert_eq!(request.stage == Stage::Parked, parked, "{id:?}");
        }
    }
}

impl Replicator {
    pub(super) fn on_host(&mut self, op: OpId, what: HostOpKind, step: &mut Step) {
        let (range, blocks_max) = match what {
            _ if self.phase == Phase::Failed => return step.complete(op, Err(HostFault::Failed)),
            _ if self.phase != Phase::Serving => {
                return step.complete(op, Err(HostFault::NotAttached));
            }
            _ if self.planned_stop.is_active() => return self.planned_stop.hold(op, what),
            HostOpKind::Flush => {
                self.host.note_flush();
                return self.start_flush(FlushFor::Host(op), self.write_set(), false, step);
            }
            HostOpKind::Read(range) | HostOpKind::Write { range, .. } => (range, IO_BLOCKS_MAX),
            HostOpKind::Zero { range, .. } => (range, ZERO_BLOCKS_MAX),
            HostOpKind::MarkLost(block) => (block, 1),
            HostOpKind::Changes { from, .. } => {
                let Some(window) = self.layout.regions_range(from, PRESENCE_REGIONS) else {
                    return step.complete(op, Err(HostFault::Range));
                };
                (window, PRESENCE_REGIONS * REGION_BLOCKS)
            }
        };
        if !self.layout.map().contains(range) || range.blocks().0 > blocks_max {
            return step.complete(op, Err(HostFault::Range));
        }
        let request = Request {
            what: self.host.anticipate_flush(what),
            range,
            stage: Stage::Locking,
            began: step.now,
            pieces: self.pieces_of(op, range),
            start_no: 0,
            fault: None,
            awaits_release: 0,
            generation: self.snapshots.tag(),
            found: BlockSet::new(),
        };
        let before = self.host.requests.insert(op, request);
        assert!(before.is_none(), "{op:?} is already outstanding");
        self.admit(op, step);
    }

    fn pieces_of(&self, op: OpId, range: BlockRange) -> SmallVec<Piece, 1> {
        let pieces = range.split_at_multiples(self.layout.map().shape.shard_blocks);
        let piece = |(index, piece)| Piece {
            id: PieceId { op, index },
            range: piece,
            replicas: self.layout.replica_set(piece),
            buffer: Payload::of_host(op, range, piece),
            sent: Members::EMPTY,
            done: Members::EMPTY,
            failed: Members::EMPTY,
            full: Members::EMPTY,
            writes: 0,
            unreadable: Members::EMPTY,
            restoring: Members::EMPTY,
            repeats: 0,
            finished: false,
            has_failed: false,
            is_volatile: false,
        };
        pieces.enumerate().map(piece).collect()
    }

    fn admit(&mut self, id: OpId, step: &mut Step) {
        let request = self.host.requests.get_mut(&id).expect("being admitted");
        request.stage = Stage::Locking;
        if self
            .lock
            .acquire(Holder::Host(id), request.range, !request.is_read())
        {
            self.start_request(id, step);
        }
    }

    /// Returns whether a request must wait for a vote. Zeroes in the head leave no record where nothing is visible, so
    /// they wait too while a vote may still copy data into a pending snapshot. So does an allocation query below the
    /// in-sync minimum, which would keep its lock until a resilver has read the blocks.
    fn needs_vote(&self, id: OpId) -> bool {
        let must_wait = |request: &Request| {
            let follows_snapshot = request.start_no == 0 && self.snapshots.draining().is_some();
            let has_enough =
                |piece: &Piece| self.membership.has_enough(piece.replicas, &self.layout);
            let depends = match request.what {
                HostOpKind::Read(_) => true,
                HostOpKind::Zero { .. } => follows_snapshot,
                HostOpKind::Changes { .. } => !request.pieces.iter().all(has_enough),
                HostOpKind::Flush | HostOpKind::Write { .. } | HostOpKind::MarkLost(_) => false,
            };
            depends && self.reconcile.touches(request.range)
        };
        !self.reconcile.is_empty() && self.host.requests.get(&id).is_some_and(must_wait)
    }

    /// Makes a request release its lock for a vote, as soon as it has no command in flight. It starts again afterwards.
    fn park(&mut self, id: OpId, step: &mut Step) {
        let pieces = self.pieces_of(id, self.host.requests[&id].range);
        let request = self.host.requests.get_mut(&id).expect("just seen");
        if request.pieces.iter().all(|piece| piece.sent.is_empty()) {
            (request.stage, request.pieces, request.fault) = (Stage::Parked, pieces, None);
            self.host.parked.push_back(id);
            self.lock.release(Holder::Host(id));
            step.wake_waiting = true;
        }
    }

    /// Admits the parked requests whose blocks are reconciled.
    pub(super) fn admit_parked(&mut self, step: &mut Step) {
        for id in std::mem::take(&mut self.host.parked) {
            if self.needs_vote(id) {
                self.host.parked.push_back(id);
            } else {
                self.admit(id, step);
            }
        }
    }

    /// Fails the requests that have timed out while their vote waits for blocks to be restored from a backup. They are
    /// parked, or wait for the vote's lock, and have no command in flight.
    pub(super) fn fail_parked(&mut self, step: &mut Step) {
        let is_late = |request: &Request| {
            matches!(request.stage, Stage::Parked | Stage::Locking)
                && self.reconcile.touches(request.range)
                && step.now >= request.began.plus_ms(RESTORE_TIMEOUT_MS)
        };
        let late = self
            .host
            .requests
            .iter()
            .filter(|(_, request)| is_late(request));
        for id in late.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.fail_waiting(id, step);
        }
    }

    /// Fails the parked requests that need any of these blocks, which a vote cannot decide (rule C2).
    pub(super) fn fail_parked_on(&mut self, blocks: &BlockSet, step: &mut Step) {
        let parked = self.host.parked.iter().copied();
        let failed = parked.filter(|id| blocks.intersects(self.host.requests[id].range));
        for id in failed.collect::<Vec<_>>() {
            self.fail_waiting(id, step);
        }
    }

    fn fail_waiting(&mut self, id: OpId, step: &mut Step) {
        if self.host.requests.remove(&id).expect("just seen").stage == Stage::Locking {
            self.lock.release(Holder::Host(id));
        }
        self.host.parked.retain(|parked| *parked != id);
        step.complete(id, Err(HostFault::Medium));
        self.after_host_request(step);
    }

    /// Starts a request that has got its lock.
    pub(super) fn start_request(&mut self, id: OpId, step: &mut Step) {
        if self.needs_vote(id) {
            return self.park(id, step);
        }
        let outside = self.layout.occupied().minus(self.write_set());
        let request = self.host.requests.get_mut(&id).expect("granted");
        let waits = self.snapshots.is_holding() && enabled(Mechanism::GroupHold);
        if waits && !request.is_read() {
            request.stage = Stage::Held; // its generation is not decided yet
            return;
        }
        self.host.last_start += 1;
        request.stage = Stage::Running;
        request.start_no = self.host.last_start;
        request.generation = self.snapshots.tag();
        if !request.is_read() {
            let zeroes = request.zeroes();
            for piece in &request.pieces {
                for at in piece.replicas.and(outside).iter() {
                    self.replicas[at].on_write_missed(piece.range, zeroes, request.generation);
                }
            }
            self.marks.note_write(request.range, step);
            self.reconcile.on_write_started(request.range, step);
        } else if let HostOpKind::Changes { .. } = request.what {
            request.found = self.reconcile.undecided_in(request.range); // a vote may still fill them
        }
        self.advance_request(id, step);
    }

    /// Starts the writes that were held for a group snapshot.
    pub(super) fn start_held_requests(&mut self, step: &mut Step) {
        let held = self.host.ids(Stage::Held).into_iter();
        held.for_each(|id| self.start_request(id, step));
    }

    pub(super) fn advance_requests(&mut self, step: &mut Step) {
        let running = self.host.ids(Stage::Running).into_iter();
        running.for_each(|id| self.advance_request(id, step));
    }

    /// Sends the pending commands of a request that holds its lock, and completes the request if possible.
    fn advance_request(&mut self, id: OpId, step: &mut Step) {
        if !self.phase.serves() {
            return;
        }
        if self.needs_vote(id) {
            return self.park(id, step); // a member has crashed during the read
        }
        let (write_set, target) = (self.write_set(), self.target());
        let (s3_reads_max, leaving) = (self.s3_host_reads_max(), self.leaving_for_space());
        let Some(request) = self.host.requests.get_mut(&id) else {
            return;
        };
        assert_eq!(request.stage, Stage::Running);
        let (membership, replicas) = (&self.membership, &mut self.replicas);
        let (what, generation) = (request.what, request.generation);
        if let HostOpKind::Read(_) = what {
            request.split_unreadable(membership);
        }
        for piece in &mut request.pieces {
            let has_enough = membership.has_enough(piece.replicas, &self.layout);
            if let HostOpKind::Read(_) | HostOpKind::Changes { .. } = what {
                if has_enough {
                    piece.advance_read(what, membership, s3_reads_max, replicas, step);
                }
                continue;
            }
            // Below the in-sync minimum a write is still sent, so that no replica falls behind. Only its
            // acknowledgement waits.
            piece.advance_write(what, generation, write_set, replicas, step);
            if !piece.full.is_empty() {
                let may_wait = step.now < request.began.plus_ms(FULL_REMOVAL_WAIT_MS);
                piece.evaluate_refusal(if may_wait { leaving } else { Members::EMPTY });
            } else if has_enough {
                piece.evaluate_write(&self.layout, membership, target, replicas, step);
            }
        }
        if request.is_read() {
            request.fail_if_unreadable(membership, &self.layout);
        } else {
            request.fail_with_refused_piece();
        }
        if request.pieces.iter().all(|p| p.finished) {
            self.finish_request(id, step);
        }
    }

    /// Handles a request whose pieces all have a result.
    fn finish_request(&mut self, id: OpId, step: &mut Step) {
        let retains = self.retains_writes();
        let request = self.host.requests.get_mut(&id).expect("just seen");
        request.stage = Stage::Finished;
        let (is_write, generation) = (!request.is_read(), request.generation);
        if is_write && retains {
            let write = (id, request.what, generation);
            let (pieces, bytes_max) = (request.written(), self.config.resend_bytes_max);
            request.awaits_release = self.retained.retain(write, pieces, bytes_max, step);
        }
        let is_written = is_write && !request.pieces.iter().any(|p| p.has_failed);
        if is_written && self.snapshots.draining().is_none() {
            self.reconcile.on_overwritten(request.range, step);
        }
        for piece in request.failed() {
            self.on_failed(&piece, generation, step);
        }
        self.try_ack(id, step);
        if is_write && retains {
            self.limit_retained(step);
        }
    }

    /// Completes a request to the host. A write waits until every member is stamped with the current membership.
    fn try_ack(&mut self, id: OpId, step: &mut Step) {
        let request = &self.host.requests[&id];
        let may_ack =
            || self.membership.is_stamped() && self.retained.is_released(request.awaits_release);
        if !request.is_read() && !may_ack() {
            return;
        }
        let mut request = self.host.requests.remove(&id).expect("just seen");
        self.lock.release(Holder::Host(id));
        if let (HostOpKind::Changes { from, .. }, None) = (request.what, request.fault) {
            // The volume is being written, so no later region is known to be empty.
            let next = from.0.checked_add(PRESENCE_REGIONS).map(RegionIndex);
            let found = PresentBlocks {
                blocks: std::mem::take(&mut request.found),
                zeroed: BlockSet::new(),
                next: next.filter(|next| self.layout.region_range(*next).is_some()),
            };
            step.push(Effect::Found { op: id, found });
        }
        step.complete(id, request.fault.map_or(Ok(()), Err));
        step.wake_waiting |= self.copies.wait_for_writes();
        self.after_host_request(step);
        if !request.is_read() {
            step.wake_waiting |= self.marks.waits_for(request.start_no);
            if self.snapshots.draining() == Some(request.generation) {
                step.wake_waiting = true;
                self.invalidate_catch_up(request.generation);
            }
        }
    }

    pub(super) fn release_acks(&mut self, step: &mut Step) {
        let finished = self.host.ids(Stage::Finished).into_iter();
        finished.for_each(|id| self.try_ack(id, step));
    }

    /// Returns whether the host has outstanding requests. Copies slow down for them, and a detach waits for them.
    pub(super) fn is_host_busy(&self) -> bool {
        self.host.len() > 0 || self.flushes.has_host_flush()
    }

    /// Wakes a detach or a planned stop that has waited for the last host request.
    pub(super) fn after_host_request(&self, step: &mut Step) {
        let waits = self.phase == Phase::Detaching || self.planned_stop.is_active();
        step.wake_waiting |= waits && !self.is_host_busy();
    }

    /// Fails all requests and aborts all copies, because the device has failed.
    pub(super) fn fail_all_requests(&mut self, step: &mut Step) {
        let requests = std::mem::take(&mut self.host).requests;
        for (op, _) in requests.iter() {
            step.complete(*op, Err(HostFault::Failed));
        }
        self.flushes.fail_all(step);
        self.retained.release(self.retained.end(), step);
        self.planned_stop.fail_all(step);
        self.copies.drop_all(step);
        let all = self.layout.occupied().iter();
        all.for_each(|at| self.replicas[at].flushes.forget_waiters());
        self.lock = super::range_lock::RangeLock::default();
        self.resilver = None;
        self.catch_up = None;
        self.reconcile = super::repair::reconcile::Reconcile::default();
    }
}
