//! A view: read-only access to one complete snapshot of a volume, as used by backups and exports.
//!
//! A complete snapshot never changes and is identical on every store that has it, regardless of the volume's holder and
//! in-sync set. So a view opens no session, sends nothing to metad and blocks no other client. It asks the stores
//! whether they have the snapshot, and reads from those that do. It reads from an S3 slice only if no full replica
//! can serve the read (rules X1 and X2 in `docs/internals/replication-s3.md`).
//!
//! ```text
//! Offline ──path up──► Asked ──has the snapshot──► Ready ──path lost──► Offline
//!                        │ lacks it                  │ refuses a read
//!                        └───────► Unusable ◄────────┘      Unusable ──backoff──► Asked
//! ```

use super::empty_ranges::EmptyRanges;
use super::event::{
    Answer, AttachFault, Command, CommandId, Effect, Event, Fault, HostFault, HostOpKind, OpId,
    Payload, PresentBlocks, StoreState, Timer, TraceEvent, presence_of,
};
use super::layout::Layout;
use super::members::{Members, Position};
use super::purpose::PieceId;
use super::step::{Outbox, Step};
use crate::limits::{
    IO_BLOCKS_MAX, PRESENCE_REGIONS, S3_READS_MAX, VIEW_FULL_REPLICA_WAIT_MS, VIEW_TIMEOUT_MS,
};
use shardmap::generations::SnapshotState;
use shardmap::map::VolumeMap;
use shardmap::units::{BlockRange, Generation, Moment, REGION_BLOCKS};
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// How long to wait before a store that does not have the snapshot is asked again.
const RETRY_MS: u64 = 1_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum SourceState {
    #[default]
    Offline,
    Asked,
    Ready,
    /// The store is not asked again before this time.
    Unusable(Moment),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Attaching { until: Moment },
    Serving,
    Ended,
}

/// A part of a request that lies in one shard.
#[derive(Clone, Copy, Debug)]
struct Piece {
    range: BlockRange,
    buffer: Payload,
    replicas: Members,
    /// Stores that returned a medium error.
    tried: Members,
    /// Stores that have not yet restored these blocks from the backup. Other stores are asked first.
    restoring: Members,
    /// A full replica was still restoring these blocks at the deadline. That is no medium error: a retry may succeed.
    timed_out: bool,
    /// The store to which a command is in flight.
    at: Option<Position>,
    done: bool,
}

#[derive(Debug)]
struct Op {
    what: HostOpKind,
    pieces: SmallVec<Piece, 1>,
    until: Moment,
    found: PresentBlocks,
}

impl Op {
    /// Splits each piece of a read that all ready stores have failed into single blocks, because the stores may have
    /// different bad blocks. The other pieces keep their indexes.
    fn split_failed_reads(&mut self, id: OpId, ready: Members) {
        let HostOpKind::Read(whole) = self.what else {
            return;
        };
        for index in 0..self.pieces.len() {
            let piece = self.pieces[index];
            let has_failed =
                piece.tried.count() > 1 && piece.tried.covers(piece.replicas.and(ready));
            if !has_failed || piece.at.is_some() || piece.range.blocks().0 == 1 {
                continue;
            }
            let mut blocks = piece.range.split_at_multiples(1).map(|range| Piece {
                range,
                buffer: Payload::of_host(id, whole, range),
                tried: Members::EMPTY,
                ..piece
            });
            self.pieces[index] = blocks.next().expect("a piece is not empty");
            self.pieces.extend(blocks);
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Store {
    source_state: SourceState,
    /// The store has answered that it does not have the snapshot, because it is out of sync.
    lacks_snapshot: bool,
    /// metad gave no address for the store when the view opened, and it has not connected since.
    lacks_address: bool,
    /// The number of commands in flight to the store.
    outstanding: u32,
    /// Until this time, reads wait for a full replica that is connecting, instead of going to an S3 slice.
    expected_until: Moment,
}

impl Store {
    /// Returns whether a read that other stores have failed should wait for this one.
    const fn may_serve(&self) -> bool {
        !self.lacks_snapshot && !self.lacks_address
    }

    fn is_expected(&self, now: Moment) -> bool {
        let connecting = matches!(self.source_state, SourceState::Offline | SourceState::Asked);
        connecting && now < self.expected_until
    }
}

#[derive(Clone, Copy, Debug)]
enum Purpose {
    Ask,
    Piece(PieceId),
}

#[derive(Debug)]
pub struct View {
    layout: Layout,
    generation: Generation,
    attach_wait_ms: u64,
    phase: Phase,
    stores: Vec<Store>,
    /// The commands in flight, with their receivers.
    commands: BTreeMap<CommandId, (Position, Purpose)>,
    next_command: u64,
    /// The outstanding requests in order of arrival, which is also the order of their deadlines.
    ops: BTreeMap<OpId, Op>,
    armed: Option<Moment>,
    /// Where the stores have reported no changes since `empty_since`. A snapshot never changes, so this stays true.
    empty: EmptyRanges,
    empty_since: Generation,
}

impl View {
    /// Creates a view that has not contacted any store yet. `attach_wait_ms` is how long to wait until every shard has
    /// a store that answers.
    pub fn new(map: VolumeMap, generation: Generation, attach_wait_ms: u64) -> Self {
        let stores = vec![Store::default(); map.stores.len()];
        Self {
            layout: Layout::new(map),
            generation,
            attach_wait_ms,
            phase: Phase::Attaching { until: Moment(0) },
            stores,
            commands: BTreeMap::new(),
            next_command: 0,
            ops: BTreeMap::new(),
            armed: None,
            empty: EmptyRanges::default(),
            empty_since: Generation(0),
        }
    }

    /// Records that metad withholds the address of a store, for example because its replica is divergent (rule T17).
    pub fn mark_without_address(&mut self, at: Position) {
        self.store_mut(at).lacks_address = true;
    }

    pub fn step(&mut self, now: Moment, event: Event, out: &mut Outbox) {
        let step = &mut Step::new(now, out);
        // A request that comes after the end must still fail: the shell waits for its buffer.
        if self.phase == Phase::Ended && !matches!(event, Event::Host { .. } | Event::PrepareExit) {
            return; // late answers to commands that were in flight
        }
        match event {
            Event::Start => {
                let until = step.now.plus_ms(self.attach_wait_ms);
                self.phase = Phase::Attaching { until };
                let all = self.layout.occupied().iter();
                for at in all {
                    self.expect(at, step.now);
                    step.push(Effect::Connect(at));
                }
            }
            Event::PathUp(at) => self.ask(at, step),
            Event::PathIsLocal(_) => {} // a view measures no latencies, and reads from the least busy store
            Event::PathLost(lost) => self.on_lost(lost, step),
            Event::Done { command, result } => self.on_done(command, result, step),
            Event::Host { op, what } => self.on_host(op, what, step),
            Event::Stopping(_) => {} // reads fail over as soon as the connection closes
            Event::Timer(_) => self.on_timer(step),
            Event::Detach | Event::Abandon => return self.end(step),
            Event::PrepareExit => return step.trace(TraceEvent::ReadyToExit { cleared: true }),
            Event::ReplicaSlots { map, .. } => self.on_replica_slots(&map, step),
            Event::Resilvers(_) => unreachable!("a view does not resilver"),
            Event::Metad { .. }
            | Event::CheckMembers
            | Event::Generations(_)
            | Event::Grown { .. }
            | Event::Finished
            | Event::Sync(_)
            | Event::Fence
            | Event::Release
            | Event::RemoveSlow(_) => {
                unreachable!("a view receives no updates from metad")
            }
        }
        self.arm(step);
    }

    pub fn is_serving(&self) -> bool {
        self.phase == Phase::Serving
    }

    /// Returns the state of a store and the number of commands in flight to it.
    pub fn store_state(&self, at: Position) -> (StoreState, u32) {
        let known = self.stores.get(at.index());
        let store = known.copied().unwrap_or_default();
        let state = match store.source_state {
            SourceState::Ready => StoreState::InSync,
            SourceState::Offline | SourceState::Asked | SourceState::Unusable(_) => StoreState::Out,
        };
        (state, store.outstanding)
    }

    /// Returns the stores that have the snapshot and answer.
    pub fn ready(&self) -> Members {
        let ready = |at: &Position| self.stores[at.index()].source_state == SourceState::Ready;
        self.layout.occupied().iter().filter(ready).collect()
    }

    /// Connects to the new stores of a volume that moves. A new store has the snapshot once it is in sync. A store that
    /// has left simply stops answering.
    fn on_replica_slots(&mut self, map: &VolumeMap, step: &mut Step) {
        for (slot, store) in map.slots() {
            let at = Position::new(usize::from(slot));
            if !self.layout.occupied().has(at) {
                let count = self.stores.len().max(at.index() + 1);
                self.stores.resize(count, Store::default());
                self.layout
                    .assign(at, store, map.group_of_slot(slot).replica_set);
                step.push(Effect::Connect(at));
            }
        }
    }

    fn store_mut(&mut self, at: Position) -> &mut Store {
        &mut self.stores[at.index()]
    }

    /// Lets reads wait briefly for a full replica that is about to connect.
    fn expect(&mut self, at: Position, now: Moment) {
        let s3 = self.layout.s3();
        if !s3.is_empty() && !s3.has(at) {
            self.store_mut(at).expected_until = now.plus_ms(VIEW_FULL_REPLICA_WAIT_MS);
        }
    }

    fn send(&mut self, at: Position, purpose: Purpose, what: Command, step: &mut Step) {
        self.next_command += 1;
        let command = CommandId(self.next_command);
        self.commands.insert(command, (at, purpose));
        self.store_mut(at).outstanding += 1;
        step.push(Effect::Send {
            command,
            to: at,
            what,
        });
    }

    fn ask(&mut self, at: Position, step: &mut Step) {
        self.store_mut(at).lacks_address = false;
        self.set_state(at, SourceState::Asked, step);
        self.send(at, Purpose::Ask, Command::SliceState, step);
    }

    fn on_lost(&mut self, lost: Members, step: &mut Step) {
        for at in lost.iter() {
            if self.ready().has(at) {
                self.expect(at, step.now);
            }
            self.set_state(at, SourceState::Offline, step);
            self.store_mut(at).outstanding = 0;
            self.store_mut(at).lacks_snapshot = false;
        }
        let all = std::mem::take(&mut self.commands).into_iter();
        let (ended, rest): (Vec<_>, Vec<_>) = all.partition(|(_, (to, _))| lost.has(*to));
        self.commands = rest.into_iter().collect();
        for (_, (_, purpose)) in ended {
            if let Purpose::Piece(piece) = purpose {
                self.piece_mut(piece).at = None;
            }
        }
        self.advance_all(step);
    }

    fn piece_mut(&mut self, id: PieceId) -> &mut Piece {
        let op = self
            .ops
            .get_mut(&id.op)
            .expect("the request is outstanding");
        &mut op.pieces[id.index]
    }

    fn on_done(&mut self, command: CommandId, result: Result<Answer, Fault>, step: &mut Step) {
        let (at, purpose) = self
            .commands
            .remove(&command)
            .expect("a command is answered once");
        let was_at_limit = self.is_at_read_limit(at);
        self.store_mut(at).outstanding -= 1;
        match purpose {
            Purpose::Ask => self.on_status(at, result, step),
            Purpose::Piece(piece) => self.on_piece(at, piece, result, step),
        }
        if was_at_limit {
            self.advance_all(step);
        }
    }

    fn is_at_read_limit(&self, at: Position) -> bool {
        self.layout.s3().has(at) && self.stores[at.index()].outstanding >= S3_READS_MAX
    }

    /// Handles a store's answer about its slice or its generations.
    fn on_status(&mut self, at: Position, result: Result<Answer, Fault>, step: &mut Step) {
        let complete = match &result {
            Ok(Answer::Status(status))
                if !status.incomplete || self.generation <= status.offloaded =>
            {
                return self.send(at, Purpose::Ask, Command::ReadGenerations, step);
            }
            Ok(Answer::Generations(has)) => {
                has.snapshots.get(&self.generation) == Some(&SnapshotState::Complete)
            }
            Ok(_) | Err(_) => false,
        };
        self.store_mut(at).lacks_snapshot = result.is_ok() && !complete;
        if !complete {
            let was_expected = self.stores[at.index()].is_expected(step.now);
            self.back_off(at, step);
            if was_expected || result.is_ok() {
                self.advance_all(step);
            }
            return;
        }
        self.set_state(at, SourceState::Ready, step);
        if let Phase::Attaching { until } = self.phase {
            self.attach(until, step);
        }
        self.advance_all(step);
    }

    fn back_off(&mut self, at: Position, step: &mut Step) {
        self.set_state(at, SourceState::Unusable(step.now.plus_ms(RETRY_MS)), step);
    }

    fn set_state(&mut self, at: Position, source_state: SourceState, step: &mut Step) {
        let store = self.layout.map().stores[at.index()];
        let before = std::mem::replace(&mut self.store_mut(at).source_state, source_state);
        let ready = source_state == SourceState::Ready;
        if (before == SourceState::Ready) != ready {
            step.trace(TraceEvent::ViewSource { store, ready });
        }
    }

    fn on_piece(
        &mut self,
        at: Position,
        id: PieceId,
        result: Result<Answer, Fault>,
        step: &mut Step,
    ) {
        let (until, is_s3) = (self.ops[&id.op].until, self.layout.s3().has(at));
        let piece = self.piece_mut(id);
        match result {
            Ok(answer) => {
                piece.done = true;
                if let Answer::Presence(found) = answer {
                    self.on_presence(at, id, &found);
                }
            }
            Err(Fault::Medium | Fault::Lost) => {
                piece.at = None;
                piece.tried.insert(at);
            }
            // The store has already waited for a while, so the retry needs no backoff.
            Err(Fault::NotRestoredYet) => {
                piece.at = None;
                piece.restoring.insert(at);
                if piece.restoring.covers(piece.replicas) {
                    piece.restoring = Members::one(at);
                }
                piece.timed_out = step.now >= until && !is_s3;
            }
            Err(
                Fault::Fenced
                | Fault::NotOpen
                | Fault::NoSpace
                | Fault::Incomplete
                | Fault::Refused
                | Fault::Transient,
            ) => {
                piece.at = None;
                self.back_off(at, step);
            }
        }
        self.advance(id.op, step);
    }

    fn on_presence(&mut self, at: Position, id: PieceId, found: &PresentBlocks) {
        let op = self
            .ops
            .get_mut(&id.op)
            .expect("the request is outstanding");
        let HostOpKind::Changes { after, .. } = op.what else {
            unreachable!("only a request for changes asks for presence")
        };
        if after == Generation(0) {
            op.found.blocks.merge(&found.data()); // zeroes do not differ from an empty volume
        } else {
            op.found.blocks.merge(&found.blocks);
            op.found.zeroed.merge(&found.zeroed);
        }
        if after != self.empty_since {
            (self.empty, self.empty_since) = (EmptyRanges::default(), after);
        }
        let end = op.pieces[id.index].range.end();
        let from = end.0.div_ceil(REGION_BLOCKS.into());
        self.empty.record(at, from, found.next);
    }

    fn on_timer(&mut self, step: &mut Step) {
        self.armed = None;
        for at in self.layout.occupied().iter() {
            let source_state = self.stores[at.index()].source_state;
            if matches!(source_state, SourceState::Unusable(until) if step.now >= until) {
                self.ask(at, step);
            }
        }
        if let Phase::Attaching { until } = self.phase {
            self.attach(until, step);
        }
        self.advance_all(step);
    }

    fn on_host(&mut self, op: OpId, what: HostOpKind, step: &mut Step) {
        let pieces = match what {
            _ if self.phase != Phase::Serving => Err(HostFault::NotAttached),
            HostOpKind::Flush => Ok(SmallVec::new()),
            HostOpKind::Write { .. } | HostOpKind::Zero { .. } | HostOpKind::MarkLost(_) => {
                Err(HostFault::ReadOnly)
            }
            HostOpKind::Read(range) if range.blocks().0 > IO_BLOCKS_MAX => Err(HostFault::Range),
            HostOpKind::Read(range) => self.pieces_of(op, range),
            HostOpKind::Changes { from, .. } => {
                let window = self.layout.regions_range(from, PRESENCE_REGIONS);
                window.map_or(Err(HostFault::Range), |window| self.pieces_of(op, window))
            }
        };
        match pieces {
            Ok(pieces) => {
                let op_state = Op {
                    what,
                    pieces,
                    until: step.now.plus_ms(VIEW_TIMEOUT_MS),
                    found: PresentBlocks::default(),
                };
                let before = self.ops.insert(op, op_state);
                assert!(before.is_none(), "{op:?} is already outstanding");
                self.advance(op, step);
            }
            Err(fault) => step.complete(op, Err(fault)),
        }
    }

    fn pieces_of(&self, op: OpId, range: BlockRange) -> Result<SmallVec<Piece, 1>, HostFault> {
        if !self.layout.map().contains(range) {
            return Err(HostFault::Range);
        }
        let pieces = range.split_at_multiples(self.layout.map().shape.shard_blocks);
        let piece = |piece: BlockRange| Piece {
            range: piece,
            buffer: Payload::of_host(op, range, piece),
            replicas: self.layout.replica_set(piece),
            tried: Members::EMPTY,
            restoring: Members::EMPTY,
            timed_out: false,
            at: None,
            done: false,
        };
        Ok(pieces.map(piece).collect())
    }

    /// Arms the timer for the earliest deadline. A request that is past its deadline needs no timer, because it ends
    /// when its outstanding answer arrives.
    fn arm(&mut self, step: &mut Step) {
        let unusable = self
            .stores
            .iter()
            .filter_map(|store| match store.source_state {
                SourceState::Unusable(until) => Some(until),
                SourceState::Offline | SourceState::Asked | SourceState::Ready => None,
            });
        let first_op = self
            .ops
            .values()
            .map(|op| op.until)
            .find(|at| *at > step.now);
        let attach = match self.phase {
            Phase::Attaching { until } => Some(until),
            Phase::Serving | Phase::Ended => None,
        };
        let expected = self
            .stores
            .iter()
            .filter(|store| store.is_expected(step.now));
        let expected = expected.map(|store| store.expected_until);
        let due = unusable.chain(first_op).chain(attach).chain(expected).min();
        if let Some(at) = due.filter(|at| self.armed.is_none_or(|armed| *at < armed)) {
            self.armed = Some(at);
            step.arm(Timer::View, at);
        }
    }

    fn attach(&mut self, until: Moment, step: &mut Step) {
        match self.layout.uncovered_replica_set(self.ready()) {
            None => {
                self.phase = Phase::Serving;
                step.push(Effect::Attached);
            }
            Some(needed) if step.now >= until => {
                self.phase = Phase::Ended;
                self.commands.clear();
                let reason = AttachFault::StoresNeeded(needed);
                step.push(Effect::AttachFailed(reason));
            }
            Some(_) => {}
        }
    }

    fn advance_all(&mut self, step: &mut Step) {
        let ids: Vec<OpId> = self.ops.keys().copied().collect();
        ids.into_iter().for_each(|id| self.advance(id, step));
    }

    /// Sends the pieces of a request that are not in flight, and completes the request if it is done or has failed.
    fn advance(&mut self, id: OpId, step: &mut Step) {
        let ready = self.ready();
        let op = self.ops.get_mut(&id).expect("being advanced");
        if step.now < op.until {
            op.split_failed_reads(id, ready);
        }
        let mut sends: SmallVec<(usize, Position), 1> = SmallVec::new();
        let op = &self.ops[&id];
        let mut fault = None;
        for (index, piece) in op.pieces.iter().enumerate() {
            if piece.done || piece.at.is_some() {
                continue;
            }
            if piece.timed_out {
                fault = Some(HostFault::Failed);
                break;
            }
            let mut untried = piece.replicas.minus(piece.tried).iter();
            if !piece.tried.is_empty() && !untried.any(|at| self.stores[at.index()].may_serve()) {
                fault = Some(HostFault::Medium);
                break;
            }
            let among = piece.replicas.and(ready).minus(piece.tried);
            let has_source = !among.is_empty();
            let among = self.preferred_sources(piece, among, step.now);
            let busy = |at: &Position| self.stores[at.index()].outstanding;
            let rotation = |at: &Position| (id.0 + at.index() as u64) % u64::from(among.count());
            match among.iter().min_by_key(|at| (busy(at), rotation(at))) {
                Some(at) => sends.push((index, at)),
                None if step.now >= op.until && !has_source => fault = Some(HostFault::Failed),
                None => {}
            }
        }
        let busy = op.pieces.iter().any(|p| !p.done && p.at.is_some());
        if let Some(fault) = fault {
            // Wait until the pieces in flight have returned their parts of the buffer. Their data is ignored.
            if !busy {
                self.complete(id, Err(fault), step);
            }
            return;
        }
        if op.pieces.iter().all(|p| p.done) {
            return self.complete(id, Ok(()), step);
        }
        for (index, at) in sends {
            if !self.is_at_read_limit(at) {
                self.send_piece(id, index, at, step);
            }
        }
    }

    /// Returns the stores in `among` that should be asked for a piece now. S3 slices are among them only if no full
    /// replica is ready or expected.
    fn preferred_sources(&self, piece: &Piece, among: Members, now: Moment) -> Members {
        let full = among.minus(self.layout.s3());
        let mut untried = piece.replicas.minus(piece.tried).iter();
        let use_s3 = full.is_empty() && !untried.any(|at| self.stores[at.index()].is_expected(now));
        let among = if use_s3 { among } else { full };
        let others = among.minus(piece.restoring);
        if others.is_empty() { among } else { others }
    }

    fn send_piece(&mut self, id: OpId, index: usize, at: Position, step: &mut Step) {
        let generation = self.generation;
        let op = self.ops.get_mut(&id).expect("being advanced");
        let piece = &mut op.pieces[index];
        piece.at = Some(at);
        let what = if let HostOpKind::Changes { after, .. } = op.what {
            presence_of(piece.range, after, generation)
        } else {
            Command::Read {
                range: piece.range,
                into: piece.buffer,
                generation,
            }
        };
        self.send(at, Purpose::Piece(PieceId { op: id, index }), what, step);
    }

    fn complete(&mut self, id: OpId, result: Result<(), HostFault>, step: &mut Step) {
        let op = self.ops.remove(&id).expect("it is outstanding");
        if let (HostOpKind::Changes { from, after }, Ok(())) = (op.what, result) {
            assert_eq!(after, self.empty_since, "its last answer was just recorded");
            let end = u64::from(from.0) + u64::from(PRESENCE_REGIONS);
            let next = self.empty.skip(end, self.layout.replica_sets());
            let found = PresentBlocks {
                next: next.filter(|next| self.layout.region_range(*next).is_some()),
                ..op.found
            };
            step.push(Effect::Found { op: id, found });
        }
        step.complete(id, result);
    }

    fn end(&mut self, step: &mut Step) {
        let attaching = matches!(self.phase, Phase::Attaching { .. });
        self.phase = Phase::Ended;
        for op in std::mem::take(&mut self.ops).into_keys() {
            step.complete(op, Err(HostFault::NotAttached));
        }
        step.push(if attaching {
            Effect::AttachFailed(AttachFault::Detached)
        } else {
            Effect::Detached
        });
    }
}
