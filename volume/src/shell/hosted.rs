//! The shell's state for one volume: its core, its buffers and its counters.

use super::lives::Lives;
use super::servers::Path;
use crate::api::{AttachGrant, HostBuffer, ViewGrant, VolumeCounters, VolumeEvent};
use crate::core::{
    AttachFault, CopyId, Effect, Event, HostFault, HostWhat, Members, OpId, Outbox, Payload,
    Position, PresentBlocks, Replicator, RequestId, STRIDE_MAX, Timer, View,
};
use crate::latency::Latencies;
use reactor::{Buf, BufMut, TimerId};
use shardmap::generations::{SnapshotNews, SnapshotStep};
use shardmap::grant::{Found, MembershipRequest};
use shardmap::layer::Layer;
use shardmap::map::{NOBODY, VolumeMap};
use shardmap::units::{BLOCK_BYTES, Epoch, Generation, MembershipSeq, Moment, StoreId, VolumeId};
use slice::wire::Opener;
use std::collections::{BTreeMap, BTreeSet};

/// A host request's buffer while the core works on it.
#[derive(Debug)]
pub(super) enum CallBuffer {
    /// `parts` holds the available parts of the buffer, by their first block. `away` counts those lent to reads in
    /// flight.
    Read {
        parts: BTreeMap<u32, BufMut>,
        away: u32,
    },
    Write(Buf),
    None,
}

#[derive(Debug)]
pub(super) struct Call {
    pub(super) id: u64,
    pub(super) what: HostWhat,
    pub(super) submitted: Moment,
    pub(super) buffer: CallBuffer,
    /// The result of a request for changed blocks.
    pub(super) found: Option<PresentBlocks>,
    /// Set when the core has completed the request. Parts of the buffer may still be lent to reads in flight.
    pub(super) result: Option<Result<(), HostFault>>,
}

impl CallBuffer {
    pub(super) fn for_read(into: BufMut) -> Self {
        Self::Read {
            parts: BTreeMap::from([(0, into)]),
            away: 0,
        }
    }

    /// Lends the part `[first_block, first_block + blocks)` to a read.
    pub(super) fn lend(&mut self, first_block: u32, blocks: u32) -> BufMut {
        let Self::Read { parts, away } = self else {
            unreachable!("a read has a read buffer")
        };
        let key = *parts
            .range(..=first_block)
            .next_back()
            .expect("the part is not lent")
            .0;
        let mut part = parts.remove(&key).expect("just seen");
        if key < first_block {
            parts.insert(key, part.split_to((first_block - key) * BLOCK_BYTES));
        }
        let lent = part.split_to(blocks * BLOCK_BYTES);
        if !part.is_empty() {
            parts.insert(first_block + blocks, part);
        }
        *away += 1;
        lent
    }

    pub(super) fn give_back(&mut self, first_block: u32, part: BufMut) {
        let Self::Read { parts, away } = self else {
            unreachable!("a read has a read buffer")
        };
        *away -= 1;
        assert!(
            parts.insert(first_block, part).is_none(),
            "a part was returned twice"
        );
    }

    fn is_home(&self) -> bool {
        !matches!(self, Self::Read { away, .. } if *away > 0)
    }

    fn into_host(self) -> HostBuffer {
        match self {
            Self::Read { parts, .. } => {
                let mut parts = parts.into_values();
                let mut whole = parts.next().expect("all parts were returned");
                parts.for_each(|part| whole.join(part));
                HostBuffer::Read(whole)
            }
            Self::Write(data) => HostBuffer::Write(data),
            Self::None => HostBuffer::None,
        }
    }
}

#[derive(Debug)]
pub(super) enum CopyBuffer {
    /// Waits for a buffer.
    Wanted,
    /// The read is in flight.
    Away {
        /// The core no longer needs the copy.
        dropped: bool,
    },
    Home(Buf),
}

/// The core of a volume or of a view.
#[derive(Debug)]
pub(super) enum Machine {
    Volume(Box<Replicator>),
    View(Box<View>),
}

impl Machine {
    pub(super) fn step(&mut self, now: Moment, event: Event, out: &mut Outbox) {
        match self {
            Self::Volume(core) => core.step(now, event, out),
            Self::View(core) => core.step(now, event, out),
        }
    }
}

/// A slice as recorded by metad.
#[derive(Clone, Copy, Debug)]
pub(super) struct Part {
    pub(super) to: Path,
    pub(super) seat: u16,
    pub(super) layer: Layer,
    /// The volume is moving away from this slice.
    pub(super) leaving: bool,
}

/// A volume, or a view of one.
#[derive(Debug)]
pub(super) struct Hosted {
    pub(super) volume: VolumeId,
    pub(super) core: Machine,
    pub(super) opener: Opener,
    pub(super) epoch: Epoch,
    /// A host uses the volume and may be waiting for its IO.
    pub(super) has_host: bool,
    pub(super) map: VolumeMap,
    /// The in-sync set at the time of the attach.
    granted: Members,
    /// The path to each store, by replica slot.
    pub(super) paths: Vec<Path>,
    pub(super) lives: Lives,
    /// The new paths of moved slices whose old connection is still being closed.
    pub(super) moves: BTreeMap<Position, Path>,
    /// The in-sync minimum in metad's last update. Zero means that the value from the grant applies.
    pub(super) min_in_sync: u8,
    /// metad's full list of slices, kept while some of them have no replica slot here yet.
    pub(super) awaited: Vec<Part>,
    pub(super) calls: BTreeMap<OpId, Call>,
    pub(super) copies: BTreeMap<CopyId, CopyBuffer>,
    pub(super) timers: BTreeMap<Timer, TimerId>,
    pub(super) counters: VolumeCounters,
    pub(super) latencies: Latencies,
    pub(super) next_op: u64,
    /// The final event of a core that has ended. It is emitted once all buffers have been returned.
    pub(super) farewell: Option<VolumeEvent>,
}

impl Hosted {
    pub(super) fn new(grant: &AttachGrant, core: Machine, paths: Vec<Path>) -> Self {
        let opener = Opener {
            volume: grant.volume,
            ticket: grant.ticket,
            known: None,
        };
        let hosted = Self::with(opener, core, &grant.map, paths, grant.epoch);
        let seats = grant.isr.iter().filter_map(|s| grant.map.seat_of(*s));
        Self {
            granted: seats.map(|seat| Position::new(seat.into())).collect(),
            has_host: grant.options.may_shrink,
            lives: Lives::told(&grant.slices),
            ..hosted
        }
    }

    /// Creates the state of a view. A view has no session, and so needs neither an epoch nor a ticket.
    pub(super) fn of_view(grant: &ViewGrant, core: Machine, paths: Vec<Path>) -> Self {
        let opener = Opener {
            volume: grant.id,
            ticket: [0; 32],
            known: None,
        };
        Self::with(opener, core, &grant.map, paths, Epoch(0))
    }

    fn with(
        opener: Opener,
        core: Machine,
        map: &VolumeMap,
        paths: Vec<Path>,
        epoch: Epoch,
    ) -> Self {
        Self {
            volume: opener.volume,
            core,
            opener,
            epoch,
            has_host: false,
            map: map.clone(),
            granted: Members::EMPTY,
            paths,
            lives: Lives::default(),
            moves: BTreeMap::new(),
            min_in_sync: 0,
            awaited: Vec::new(),
            calls: BTreeMap::new(),
            copies: BTreeMap::new(),
            timers: BTreeMap::new(),
            counters: VolumeCounters::default(),
            latencies: Latencies::default(),
            next_op: 0,
            farewell: None,
        }
    }

    /// Assigns replica slots to new stores, and returns the event that informs the core. A store waits if its slot is
    /// still occupied. It also waits if it now holds a different slice of the volume: its old slot is released first,
    /// because the data that was copied there is gone.
    pub(super) fn take_in(&mut self, parts: Vec<Part>) -> Event {
        let (mut here, mut leaving) = (Members::EMPTY, Members::EMPTY);
        for part in &parts {
            if self.map.seat_of(part.to.store).is_none() {
                self.seat(part);
            }
            if let Some(at) = self.seat_of(&part.to) {
                here.insert(at);
                if part.leaving {
                    leaving.insert(at);
                }
            }
        }
        let mut map = self.map.clone();
        for (seat, _) in self.map.seats() {
            if !here.has(Position::new(usize::from(seat))) {
                map.free(seat);
            }
        }
        let all = usize::try_from(here.count()).expect("few") == parts.len();
        self.awaited = if all { Vec::new() } else { parts };
        Event::Seats {
            map,
            leaving,
            min_in_sync: self.min_in_sync,
        }
    }

    /// Assigns a store to its replica slot if the slot is free here. Commands to the previous store may still be in
    /// flight.
    fn seat(&mut self, part: &Part) {
        let at = usize::from(part.seat);
        let is_free = self.map.stores.get(at).is_none_or(|store| *store == NOBODY);
        if at < STRIDE_MAX && is_free {
            self.map.seat(part.seat, part.to.store, part.layer);
            let seats = self.paths.len().max(self.map.stores.len());
            self.paths.resize(seats, Path::NOWHERE);
            self.paths[at] = part.to;
        }
    }

    /// Returns the replica slot of the slice that a path leads to, if it is known here.
    pub(super) fn seat_of(&self, to: &Path) -> Option<Position> {
        let seat = usize::from(self.map.seat_of(to.store)?);
        (self.paths[seat].nsid == to.nsid).then(|| Position::new(seat))
    }

    /// Returns whether a newer store has replaced this one, so that the volume no longer waits for it. If that was
    /// already so at the attach and metad still lists the store, it is expected to return.
    pub(super) fn is_replaced(&self, at: Position, isr: Members) -> bool {
        self.has_heir(at, isr) && !self.has_heir(at, self.granted)
    }

    /// Returns whether the store is out of sync and a newer store in the same shard group is in sync.
    fn has_heir(&self, at: Position, isr: Members) -> bool {
        let place = |at: Position| {
            self.map
                .place_of(u16::try_from(at.index()).expect("a slot"))
        };
        let came_later = |other: Position| {
            place(other) == place(at)
                && self.paths[other.index()].nsid > self.paths[at.index()].nsid
        };
        !isr.has(at) && isr.iter().any(came_later)
    }

    pub(super) fn store(&self, at: Position) -> StoreId {
        self.map.stores[at.index()]
    }

    pub(super) fn stores(&self, members: Members) -> BTreeSet<StoreId> {
        members
            .iter()
            .filter(|p| p.index() < self.paths.len())
            .map(|p| self.store(p))
            .filter(|store| *store != NOBODY)
            .collect()
    }

    /// Returns the positions of these stores, or `None` if one does not belong to the volume.
    pub(super) fn members(map: &VolumeMap, stores: &BTreeSet<StoreId>) -> Option<Members> {
        stores
            .iter()
            .map(|s| Some(Position::new(usize::from(map.seat_of(*s)?))))
            .collect()
    }

    /// Converts a map by store into a map by position. Stores that do not belong to the volume are left out.
    pub(super) fn by_position<T: Copy>(
        map: &VolumeMap,
        known: &BTreeMap<StoreId, T>,
    ) -> BTreeMap<Position, T> {
        let place = |(store, what): (&StoreId, &T)| {
            let seat = map.seat_of(*store)?;
            Some((Position::new(usize::from(seat)), *what))
        };
        known.iter().filter_map(place).collect()
    }

    /// Returns whether any copy holds a buffer.
    pub(super) fn has_copy_in_hand(&self) -> bool {
        let in_hand = |copy: &CopyBuffer| !matches!(copy, CopyBuffer::Wanted);
        self.copies.values().any(in_hand)
    }

    /// Records that a copy has got its buffer.
    pub(super) fn begin_copy(&mut self, copy: CopyId) {
        // A copy that was dropped while it waited is still read, because the core expects an answer.
        let dropped = !self.copies.contains_key(&copy);
        self.copies.insert(copy, CopyBuffer::Away { dropped });
    }

    /// Frees a copy that the core no longer needs. A read in flight frees it when it returns.
    pub(super) fn drop_copy(&mut self, copy: CopyId) {
        if let Some(CopyBuffer::Away { dropped }) = self.copies.get_mut(&copy) {
            *dropped = true;
        } else {
            self.copies.remove(&copy);
        }
    }

    /// Returns the immutable data of a write. Every replica gets a clone of the same buffer.
    pub(super) fn write_data(&self, from: &Payload, blocks: u32) -> Buf {
        match from {
            Payload::Host { op, first_block } => {
                let CallBuffer::Write(data) = &self.calls[op].buffer else {
                    unreachable!("a write has data")
                };
                data.slice(first_block * BLOCK_BYTES, blocks * BLOCK_BYTES)
            }
            Payload::Copy(copy) => {
                let Some(CopyBuffer::Home(data)) = self.copies.get(copy) else {
                    unreachable!("a copy is written after it was read")
                };
                assert_eq!(data.len_bytes(), blocks * BLOCK_BYTES);
                data.clone()
            }
        }
    }

    fn stores_needed(&self, why: AttachFault) -> BTreeSet<StoreId> {
        match why {
            AttachFault::StoresNeeded(members) | AttachFault::Forgotten(members) => {
                self.stores(members)
            }
            AttachFault::Fenced
            | AttachFault::MembersAway(_)
            | AttachFault::Membership
            | AttachFault::MetadBehind
            | AttachFault::Grown(_)
            | AttachFault::DataLost
            | AttachFault::Detached => BTreeSet::new(),
        }
    }

    fn snapshot(&mut self, generation: Generation, step: SnapshotStep) -> VolumeEvent {
        self.counters.metad_requests += 1;
        VolumeEvent::Snapshot(SnapshotNews {
            volume: self.volume,
            epoch: self.epoch,
            generation,
            step,
        })
    }

    fn ask_metad(
        &mut self,
        request: RequestId,
        seq: MembershipSeq,
        isr: Members,
        found: Option<Found>,
    ) -> VolumeEvent {
        self.counters.metad_requests += 1;
        VolumeEvent::AskMetad(MembershipRequest {
            volume: self.volume,
            request: request.0,
            epoch: self.epoch,
            seq,
            new_isr: self.stores(isr),
            found,
        })
    }

    pub(super) fn tell(&mut self, effect: Effect, events: &mut Vec<VolumeEvent>) {
        let volume = self.volume;
        match effect {
            Effect::AskMetad { request, seq, isr } => {
                events.push(self.ask_metad(request, seq, isr, None));
            }
            Effect::AskVerify {
                request,
                seq,
                found,
                isr,
            } => events.push(self.ask_metad(request, seq, isr, Some(found))),
            Effect::Remember(trusted) => {
                let stores = trusted.into_iter();
                let stores = stores.map(|(at, incarnation)| (self.store(at), incarnation));
                events.push(VolumeEvent::Remember {
                    volume,
                    epoch: self.epoch,
                    stores: stores.collect(),
                });
            }
            Effect::Attached => events.push(VolumeEvent::Attached { volume }),
            Effect::AttachFailed(why) => {
                let stores_needed = self.stores_needed(why);
                self.farewell = Some(VolumeEvent::AttachFailed {
                    volume,
                    why,
                    stores_needed,
                });
            }
            Effect::Detached => self.farewell = Some(VolumeEvent::Detached { volume }),
            Effect::Failed(why) => {
                tracing::error!(%volume, why = %why, "the device has failed");
                events.push(VolumeEvent::Failed { volume, why });
            }
            Effect::Snapshot(generation, step) => {
                events.push(self.snapshot(generation, step));
            }
            Effect::Progress(progress) => {
                events.push(VolumeEvent::Progress { volume, progress });
            }
            Effect::Connect(_)
            | Effect::Disconnect(_)
            | Effect::Send { .. }
            | Effect::Complete { .. }
            | Effect::Found { .. }
            | Effect::DropCopy(_)
            | Effect::Arm { .. }
            | Effect::Trace(_) => unreachable!("handled by the shell"),
        }
    }

    /// Stores the result of a request for changed blocks. The request's completion follows.
    pub(super) fn found(&mut self, op: OpId, found: PresentBlocks) {
        let call = self.calls.get_mut(&op).expect("not completed yet");
        call.found = Some(found);
    }

    /// Records that the core has completed a request.
    pub(super) fn complete(
        &mut self,
        op: OpId,
        result: Result<(), HostFault>,
        now: Moment,
        events: &mut Vec<VolumeEvent>,
    ) {
        let call = self
            .calls
            .get_mut(&op)
            .expect("the core completes each request once");
        assert!(
            call.result.replace(result).is_none(),
            "{op:?} completed twice"
        );
        let took_ns = now.0.saturating_sub(call.submitted.0);
        match call.what {
            _ if result.is_err() => {}
            HostWhat::Read(_) => self.latencies.reads.record(took_ns),
            HostWhat::Write { .. } => self.latencies.writes.record(took_ns),
            HostWhat::Flush => self.latencies.flushes.record(took_ns),
            HostWhat::Zero { .. } | HostWhat::Changes { .. } => {}
        }
        self.tell_if_home(op, events);
    }

    /// Completes a request to the host once every part of its buffer has been returned.
    pub(super) fn tell_if_home(&mut self, op: OpId, events: &mut Vec<VolumeEvent>) {
        let Some(call) = self.calls.get(&op) else {
            return;
        };
        let Some(result) = call.result.filter(|_| call.buffer.is_home()) else {
            return;
        };
        let call = self.calls.remove(&op).expect("just seen");
        self.count(call.what, result.is_ok());
        let buffer = match call.found {
            Some(found) => HostBuffer::Changes(found),
            None => call.buffer.into_host(),
        };
        events.push(VolumeEvent::HostDone {
            volume: self.volume,
            id: call.id,
            result,
            buffer,
        });
    }

    fn count(&mut self, what: HostWhat, ok: bool) {
        let counters = &mut self.counters;
        match what {
            _ if !ok => counters.faults += 1,
            HostWhat::Read(range) => {
                counters.reads += 1;
                counters.read_bytes += range.len_bytes();
            }
            HostWhat::Write { range, .. } => {
                counters.writes += 1;
                counters.written_bytes += range.len_bytes();
            }
            HostWhat::Flush => counters.flushes += 1,
            HostWhat::Zero { .. } => counters.zeroes += 1,
            HostWhat::Changes { .. } => {}
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use reactor::{Arena, ArenaConfig};

    #[test]
    fn a_read_buffer_is_lent_in_parts_and_reassembled() {
        let arena = Arena::new(&ArenaConfig::of([1, 1, 1])).unwrap();
        let mut buffer = CallBuffer::for_read(arena.take(4 * BLOCK_BYTES).unwrap());
        let tail = buffer.lend(3, 1);
        let mut head = buffer.lend(0, 3);
        assert!(!buffer.is_home());
        head.bytes_mut()[0] = 42;
        buffer.give_back(3, tail);
        buffer.give_back(0, head);
        assert!(buffer.is_home());
        let HostBuffer::Read(whole) = buffer.into_host() else {
            panic!("a read")
        };
        assert_eq!((whole.len_bytes(), whole.bytes()[0]), (4 * BLOCK_BYTES, 42));
    }
}
