//! Replicates writes, discards and write-zeroes (rules W1 to W6). A write goes to every store that currently receives
//! writes (the *write set*), and is acknowledged when all required stores have answered on their current sessions.
//!
//! The numbered rules are in `docs/internals/replication-io.md`.

use super::{Piece, Request, Stage};
use crate::core::layout::Layout;
use crate::core::membership::Membership;
use crate::core::replicas::Replicas;
use crate::core::retained_writes::WrittenPiece;
use crate::core::{
    Command, Fault, HostFault, HostOpKind, Members, PieceId, Position, Purpose, Replicator, Step,
};
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::Generation;

impl Request {
    /// Sets the error for the host if a piece has failed. Returns the failed pieces.
    pub(super) fn failed(&mut self) -> Vec<Piece> {
        let failed = self.pieces.iter().filter(|p| p.has_failed);
        let failed: Vec<Piece> = failed.cloned().collect();
        if failed.iter().any(|piece| !piece.full.is_empty()) {
            self.fault.get_or_insert(HostFault::NoSpace);
        } else if !failed.is_empty() {
            self.fault.get_or_insert(HostFault::Medium);
        }
        failed
    }

    /// Iterates over the pieces that have succeeded. The host can read them even if another piece has failed.
    pub(super) fn written(&self) -> impl Iterator<Item = WrittenPiece> {
        let pieces = self.pieces.iter().filter(|p| !p.has_failed);
        pieces.map(|piece| WrittenPiece {
            range: piece.range,
            first_block: u32::try_from(piece.range.start().0 - self.range.start().0)
                .expect("inside it"),
            is_durable: !piece.is_volatile || self.is_durable(),
        })
    }

    /// Fails the pieces that wait for something else once one has failed for lack of space. They would keep the lock of
    /// that piece, and so block the resilver that they may be waiting for.
    pub(super) fn fail_with_refused_piece(&mut self) {
        if self
            .pieces
            .iter()
            .any(|p| p.has_failed && !p.full.is_empty())
        {
            for piece in self
                .pieces
                .iter_mut()
                .filter(|p| !p.finished && p.sent.is_empty())
            {
                (piece.finished, piece.has_failed) = (true, true);
            }
        }
    }

    fn is_durable(&self) -> bool {
        matches!(
            self.what,
            HostOpKind::Write { fua: true, .. }
                | HostOpKind::Zero { fua: true, .. }
                | HostOpKind::MarkLost(_)
        )
    }
}

impl Piece {
    pub(super) fn advance_write(
        &mut self,
        what: HostOpKind,
        generation: Generation,
        write_set: Members,
        replicas: &mut Replicas,
        step: &mut Step,
    ) {
        // Until the whole request ends, a new resilver target also receives its finished and failed pieces. Another
        // piece may be waiting for a removal that is possible only after the target has joined.
        (self.finished, self.has_failed) = (false, false);
        if !self.full.is_empty() {
            return;
        }
        let asked = self.sent.or(self.done).or(self.failed);
        let missing = replicas.usable(self.replicas.and(write_set)).minus(asked);
        for at in replicas.next_to_write(missing, self.sent).iter() {
            self.sent.insert(at);
            self.writes = self.writes.saturating_add(1);
            let what = self.write_command(what, generation);
            replicas.send(at, Purpose::HostWrite(self.id), what, step);
        }
    }

    fn write_command(&self, what: HostOpKind, generation: Generation) -> Command {
        let (range, from, fua_enabled) = (self.range, self.buffer, enabled(Mechanism::Fua));
        match what {
            HostOpKind::Write { fua, .. } => Command::Write {
                range,
                from,
                fua: fua && fua_enabled,
                generation,
            },
            HostOpKind::Zero {
                deallocate, fua, ..
            } => Command::Zero {
                range,
                deallocate,
                fua: fua && fua_enabled,
                generation,
            },
            HostOpKind::MarkLost(_) => Command::MarkLost(range.start(), generation),
            HostOpKind::Read(_) | HostOpKind::Flush | HostOpKind::Changes { .. } => {
                unreachable!("{what:?} is not a write")
            }
        }
    }

    /// Fails a piece that a member has refused for lack of space, unless all such members are `leaving` (rule Y2). This
    /// does not wait for the in-sync minimum, because a resilver target that lacks the write would wait for its lock.
    pub(super) fn evaluate_refusal(&mut self, leaving: Members) {
        let is_decided = self.sent.is_empty() && !leaving.covers(self.full);
        (self.finished, self.has_failed) = (is_decided, is_decided);
    }

    /// Finishes the piece if all required stores have answered. A member that failed a write which others completed is
    /// scheduled for removal. If every member failed, or one that can never be replaced, the host gets an error and the
    /// range must be reconciled.
    pub(super) fn evaluate_write(
        &mut self,
        layout: &Layout,
        membership: &Membership,
        target: Members,
        replicas: &mut Replicas,
        step: &mut Step,
    ) {
        let need = self.replicas.and(membership.ack_set());
        let some_have_it = !self.done.and(need).is_empty();
        let all_have_it = self.done.covers(need) || !enabled(Mechanism::AckAll) && some_have_it;
        if all_have_it && self.done.covers(self.replicas.and(target)) {
            self.finished = true;
        } else if !need.is_empty() && self.done.or(self.failed).covers(need) {
            let failed = self.failed.and(need);
            if !some_have_it || failed.iter().any(|at| layout.is_only_replica(at)) {
                let decided = self.sent.is_empty();
                (self.finished, self.has_failed) = (decided, decided);
                return;
            }
            for at in failed.iter() {
                step.wake_waiting |= replicas[at].evict_diverged();
            }
        }
    }
}

impl Replicator {
    /// Handles a failed piece of a write. It leaves the contents of its range unknown, unless it was only refused.
    pub(super) fn on_failed(&mut self, piece: &Piece, generation: Generation, step: &mut Step) {
        if piece.writes > 0 {
            let members = self.membership.ack_set();
            for at in piece.replicas.iter() {
                if members.has(at) {
                    self.replicas[at].cancel_diverged(); // it is not behind any other member
                } else {
                    self.replicas[at].missed.todo.blocks.insert(piece.range);
                }
            }
            self.reconcile_again(piece.range, step);
            self.invalidate_resilver(generation, step);
        }
        self.reconcile.on_write_failed(piece.range, piece.failed);
    }

    /// Returns the piece that a store's answer belongs to. Returns `None` if the write has already ended, which happens
    /// only with a canary.
    fn written_piece(&mut self, id: PieceId) -> Option<&mut Piece> {
        let piece = self.host.piece_mut(id);
        assert!(
            piece.is_some() || !enabled(Mechanism::AckAll),
            "a write ended before a current session answered it"
        );
        piece
    }

    /// Handles a store's answer to a write. `reported_durable` is set if the store needs no flush for it (rule F4).
    pub(in crate::core) fn on_write_done(
        &mut self,
        id: PieceId,
        at: Position,
        reported_durable: bool,
        step: &mut Step,
    ) {
        let is_target = self.target().has(at);
        let Some(piece) = self.written_piece(id) else {
            return;
        };
        piece.sent.remove(at);
        piece.done.insert(at);
        piece.is_volatile |= !reported_durable;
        let range = piece.range;
        let request = &self.host.requests[&id.op];
        let (running, durable) = (request.stage == Stage::Running, request.is_durable());
        self.transfer.on_overwritten(range, request.generation);
        self.note_written(at, range, durable || reported_durable, step);
        if is_target {
            let missed = &mut self.replicas[at].missed;
            let was_needed = missed.todo.intersects(range);
            missed.received(range);
            step.wake_waiting |= was_needed && missed.todo.is_empty() || self.copies.overlap(range);
        } else {
            self.replicas[at].note_result(true);
        }
        if running {
            self.advance_request(id.op, step);
        }
    }

    /// Lets a write continue without a resilver target that has no space for it (rule Y6). The running attempt treats
    /// the write as delivered, so that no discard waits for its lock.
    fn on_target_refused(&mut self, id: PieceId, at: Position, step: &mut Step) {
        let Some(range) = self.written_piece(id).map(|piece| piece.range) else {
            return;
        };
        self.replicas[at].missed.refused.insert(range);
        self.on_write_done(id, at, false, step);
    }

    pub(in crate::core) fn on_write_fault(
        &mut self,
        id: PieceId,
        at: Position,
        fault: Fault,
        step: &mut Step,
    ) {
        if fault == Fault::NoSpace && self.may_free_space_on(at) {
            return self.on_target_refused(id, at, step);
        }
        if !self.membership.ack_set().has(at) {
            return self.fail_store(at, step);
        }
        let Some(piece) = self.written_piece(id) else {
            return;
        };
        piece.sent.remove(at);
        piece.failed.insert(at);
        if fault == Fault::NoSpace {
            piece.full.insert(at);
            piece.writes -= 1;
            // A member that refuses a lost block would refuse it in its resilver too, so it is not removed (rule U11).
            if !matches!(self.host.requests[&id.op].what, HostOpKind::MarkLost(_)) {
                self.on_write_refused(at, step);
            }
        }
        self.advance_request(id.op, step);
    }
}
