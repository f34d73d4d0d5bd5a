//! Serves reads (rules R1 to R3). A read goes to one in-sync store that is known to hold the last write, and fails over
//! to the next one after an error. A query for allocated blocks is ordered and retried like a read, but reads the
//! extent map instead of the data.
//!
//! The numbered rules are in `docs/internals/replication-io.md`.

use super::{HostIo, Piece, Request, Stage};
use crate::core::event::presence_of;
use crate::core::layout::Layout;
use crate::core::membership::Membership;
use crate::core::replicas::{Eviction, Replicas};
use crate::core::{
    Command, Fault, HostFault, HostOpKind, Members, Payload, PieceId, Position, Purpose,
    Replicator, Step,
};
use crate::limits::{RESTORE_TIMEOUT_MS, S3_COPIES_BUSY_MAX, S3_READS_MAX};
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Generation};

/// How often a late read is repeated. A read that takes long on every replica must still finish.
const REPEATS_MAX: u8 = 2;

impl HostIo {
    /// Returns the range of a read in flight and the other stores that may have it, unless it must not be repeated.
    pub(in crate::core) fn repeatable_read(&self, id: PieceId) -> Option<(BlockRange, Members)> {
        let request = self.requests.get(&id.op)?;
        let piece = &request.pieces[id.index];
        let tried = piece.sent.or(piece.failed).or(piece.restoring);
        let may_repeat = matches!(request.what, HostOpKind::Read(_)) && piece.repeats < REPEATS_MAX;
        may_repeat.then(|| (piece.range, piece.replicas.minus(tried)))
    }

    pub(in crate::core) fn count_repeat(&mut self, id: PieceId) {
        self.piece_mut(id)
            .expect("an outstanding read has a request")
            .repeats += 1;
    }
}

impl Piece {
    pub(super) fn advance_read(
        &mut self,
        what: HostOpKind,
        membership: &Membership,
        s3_reads_max: u32,
        replicas: &mut Replicas,
        step: &mut Step,
    ) {
        if self.finished || !self.sent.is_empty() {
            return;
        }
        let readable = self.replicas.and(membership.read_set());
        let rotation = self.id.op.0;
        let at = replicas.choose_reader(readable, self.failed.or(self.restoring), rotation);
        let at = at.or_else(|| replicas.choose_reader(readable, self.failed, rotation));
        let Some(at) = at.filter(|at| replicas[*at].accepts_read(s3_reads_max)) else {
            return;
        };
        let untried = readable.minus(self.failed.or(self.restoring));
        let at = replicas.batch_read(at, untried, self.range, step.now);
        if self.restoring.has(at) {
            self.restoring = Members::EMPTY;
        }
        self.sent.insert(at);
        let what = if let HostOpKind::Changes { .. } = what {
            presence_of(self.range, Generation(0), Generation(0))
        } else {
            replicas.note_host_read(self.range, readable.without(at), step);
            Command::Read {
                range: self.range,
                into: self.buffer,
                generation: Generation(0),
            }
        };
        replicas.send(at, Purpose::HostRead(self.id), what, step);
    }
}

impl Request {
    /// Fails the read if every member has failed all its remaining pieces. No piece fails earlier, because a store that
    /// joins meanwhile may have its blocks.
    pub(super) fn fail_if_unreadable(&mut self, membership: &Membership, layout: &Layout) {
        let is_unreadable = |it: &Piece| {
            let readable = it.replicas.and(membership.read_set());
            it.sent.is_empty()
                && !readable.is_empty()
                && it.failed.covers(readable)
                && membership.has_enough(it.replicas, layout)
        };
        if self
            .pieces
            .iter()
            .all(|it| it.finished || is_unreadable(it))
        {
            for piece in self.pieces.iter_mut().filter(|it| !it.finished) {
                piece.finished = true;
                self.fault = self.fault.or(Some(HostFault::Medium));
            }
        }
    }

    /// Replaces each piece that no member can read by one piece for each block, because the members may have different
    /// bad blocks. The last member that had not failed may also have been removed.
    pub(super) fn split_unreadable(&mut self, membership: &Membership) {
        let may_help = |it: &&Piece| {
            it.unreadable.count() > 1
                && it.range.blocks().0 > 1
                && !it.finished
                && it.sent.is_empty()
                && it.failed.covers(it.replicas.and(membership.read_set()))
        };
        while let Some(whole) = self.pieces.iter().find(may_help) {
            self.split(whole.id);
        }
    }

    fn split(&mut self, id: PieceId) {
        let whole = self.pieces[id.index].clone();
        let (all, indices) = (
            self.range,
            [id.index].into_iter().chain(self.pieces.len()..),
        );
        let blocks = whole.range.split_at_multiples(1).zip(indices);
        let mut pieces = blocks.map(|(range, index)| Piece {
            id: PieceId { index, ..id },
            range,
            buffer: Payload::of_host(id.op, all, range),
            failed: whole.failed.minus(whole.unreadable),
            unreadable: Members::EMPTY,
            ..whole
        });
        self.pieces[id.index] = pieces.next().expect("never empty");
        self.pieces.extend(pieces);
    }
}

impl Replicator {
    /// Returns the number of reads in flight to an S3 slice at which host reads wait. They leave room for copies, so
    /// that a busy host cannot stop the rebuild of a full replica.
    pub(super) fn s3_host_reads_max(&self) -> u32 {
        let copies = self.resilver.is_some() || self.catch_up.is_some();
        S3_READS_MAX - if copies { S3_COPIES_BUSY_MAX } else { 0 }
    }

    /// Retries a read that an S3 slice could not fetch from the bucket in time. Reads that have not had their turn go
    /// first, because their blocks may be on the slice's disk.
    pub(in crate::core) fn on_s3_read_timeout(
        &mut self,
        id: PieceId,
        at: Position,
        step: &mut Step,
    ) {
        let piece = self.host.piece_mut(id);
        let piece = piece.expect("an outstanding read has a request");
        piece.sent.remove(at);
        piece.restoring.insert(at);
        let mut running = self.host.ids(Stage::Running);
        running.sort_by_key(|op| {
            self.host.requests[op]
                .pieces
                .iter()
                .any(|p| p.restoring.has(at))
        });
        running
            .into_iter()
            .for_each(|op| self.advance_request(op, step));
    }

    pub(in crate::core) fn on_read_done(&mut self, id: PieceId, at: Position, step: &mut Step) {
        let request = self.host.requests.get_mut(&id.op);
        let request = request.expect("an outstanding read has a request");
        let piece = &mut request.pieces[id.index];
        assert!(piece.sent.has(at) && !piece.finished);
        piece.sent.remove(at);
        piece.finished = true;
        let (range, unreadable) = (piece.range, piece.unreadable);
        self.advance_request(id.op, step);
        for bad in unreadable.iter() {
            self.start_repair(bad, range, step);
        }
    }

    pub(in crate::core) fn on_allocation_read(
        &mut self,
        id: PieceId,
        at: Position,
        blocks: &BlockSet,
        step: &mut Step,
    ) {
        let request = self.host.requests.get_mut(&id.op);
        let request = request.expect("an outstanding query has a request");
        request.found.merge(blocks);
        request.pieces[id.index].unreadable = Members::EMPTY; // a query reads no data for a repair
        self.on_read_done(id, at, step);
    }

    /// Retries a read on another member after its session has ended, which frees its buffer.
    pub(in crate::core) fn on_read_lost(&mut self, id: PieceId, at: Position, step: &mut Step) {
        if let Some(piece) = self.host.piece_mut(id) {
            piece.sent.remove(at);
            self.advance_request(id.op, step);
        }
    }

    /// Handles a read of blocks that the member has not yet restored from the backup. The read is retried until it
    /// times out. No backoff is needed, because the member waits before it gives this answer.
    pub(in crate::core) fn on_read_not_restored(
        &mut self,
        id: PieceId,
        at: Position,
        step: &mut Step,
    ) {
        let request = self.host.requests.get_mut(&id.op);
        let request = request.expect("an outstanding read has a request");
        let piece = &mut request.pieces[id.index];
        piece.sent.remove(at);
        piece.restoring.insert(at);
        if step.now >= request.began.plus_ms(RESTORE_TIMEOUT_MS) {
            piece.finished = true;
            request.fault = request.fault.or(Some(HostFault::Medium));
        }
        self.advance_request(id.op, step);
    }

    pub(in crate::core) fn on_read_fault(
        &mut self,
        id: PieceId,
        at: Position,
        fault: Fault,
        step: &mut Step,
    ) {
        let piece = self.host.piece_mut(id);
        let piece = piece.expect("an outstanding read has a request");
        piece.sent.remove(at);
        piece.failed.insert(at);
        match fault {
            Fault::Refused | Fault::Incomplete => {
                self.replicas[at].evict(Eviction::Refused);
                step.wake_waiting = true;
            }
            Fault::Medium | Fault::Lost => piece.unreadable.insert(at),
            Fault::NoSpace => {}
            Fault::Fenced | Fault::NotOpen | Fault::Transient => unreachable!("ends the session"),
            Fault::NotRestoredYet => unreachable!("handled as a retry"),
        }
        self.advance_request(id.op, step);
    }
}
