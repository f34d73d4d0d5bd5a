//! Holds what the client's IO layer (the shell) keeps for each volume: its replication state machine, the buffers of
//! its host requests and of its copies between replicas, and its counters.

use super::associations::Path;
use super::failed_commands::FailedCommands;
use super::open_ids::OpenIds;
use super::retained_buffers::{RetainedBuffers, RetentionPool};
use crate::api::{AttachGrant, HostBuffer, HostRequest, ViewGrant, VolumeCounters, VolumeEvent};
use crate::core::latency::Latencies;
use crate::core::{
    AttachFault, BufferPressure, CopyId, Effect, Event, HostFault, HostOpKind, MEMBERS_MAX,
    Members, OpId, Outbox, Payload, Position, PresentBlocks, Replicator, RequestId, SpaceQueue,
    Timer, View,
};
use crate::trusted_replicas::{TrustedReplica, TrustedReplicas, trusted_incarnation};
use reactor::{Buf, BufMut, TimerId};
use shardmap::generations::{SnapshotReport, SnapshotStep};
use shardmap::grant::{MembershipRequest, StoreFindings};
use shardmap::map::{FREE_SLOT, VolumeMap};
use shardmap::replica_set::ReplicaSet;
use shardmap::units::{
    BLOCK_BYTES, BlockRange, Epoch, Generation, Incarnation, Lba, MembershipSeq, Moment, ReplicaId,
    VolumeId,
};
use slice::id_map::IdMap;
use slice::wire::{KnownOpenIds, Opener};
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet};

/// A host request's buffer while the core works on it.
#[derive(Debug)]
pub(super) enum CallBuffer {
    /// `parts` holds the available parts of the buffer in order, each with its first block. `lent_parts` counts those
    /// lent to reads in flight.
    Read {
        parts: SmallVec<(u32, BufMut), 1>,
        lent_parts: u32,
    },
    Write(Buf),
    /// The data of a write that waits for space.
    Waiting(Box<[u8]>),
    None,
}

#[derive(Debug)]
pub(super) struct Call {
    pub(super) id: u64,
    pub(super) what: HostOpKind,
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
            parts: SmallVec::inline([(0, into)]),
            lent_parts: 0,
        }
    }

    /// Lends the part `[first_block, first_block + blocks)` to a read.
    pub(super) fn lend(&mut self, first_block: u32, blocks: u32) -> BufMut {
        let Self::Read { parts, lent_parts } = self else {
            unreachable!("a read has a read buffer")
        };
        let at = parts.iter().rposition(|(first, _)| *first <= first_block);
        let mut at = at.expect("the part is not lent");
        let (first, mut part) = parts.remove(at);
        if first < first_block {
            let before = part.split_to((first_block - first) * BLOCK_BYTES);
            parts.insert(at, (first, before));
            at += 1;
        }
        // A read that was split into blocks starts again as a whole after a vote.
        while part.len_bytes() < blocks * BLOCK_BYTES {
            part.join(parts.remove(at).1);
        }
        let lent = part.split_to(blocks * BLOCK_BYTES);
        if !part.is_empty() {
            parts.insert(at, (first_block + blocks, part));
        }
        *lent_parts += 1;
        lent
    }

    pub(super) fn give_back(&mut self, first_block: u32, part: BufMut) {
        let Self::Read { parts, lent_parts } = self else {
            unreachable!("a read has a read buffer")
        };
        *lent_parts -= 1;
        let at = parts.binary_search_by_key(&first_block, |(first, _)| *first);
        parts.insert(
            at.expect_err("a part was returned twice"),
            (first_block, part),
        );
    }

    fn is_returned(&self) -> bool {
        !matches!(self, Self::Read { lent_parts, .. } if *lent_parts > 0)
    }

    pub(super) fn into_host(self) -> HostBuffer {
        match self {
            Self::Read { parts, .. } => {
                let mut parts = parts.into_iter().map(|(_, part)| part);
                let mut whole = parts.next().expect("all parts were returned");
                parts.for_each(|part| whole.join(part));
                HostBuffer::Read(whole)
            }
            Self::Write(data) => HostBuffer::Write(data),
            Self::Waiting(_) | Self::None => HostBuffer::None,
        }
    }
}

#[derive(Debug)]
pub(super) enum CopyBuffer {
    /// Waits for a buffer.
    Waiting,
    /// The read is in flight.
    Reading {
        /// The core no longer needs the copy.
        dropped: bool,
    },
    /// The data, and the address of its first block.
    Ready(Lba, Buf),
}

/// The core of a volume or of a view.
#[derive(Debug)]
pub(super) enum Core {
    Volume(Box<Replicator>),
    View(Box<View>),
}

impl Core {
    pub(super) fn revert_claim(&self, at: Position) -> Option<KnownOpenIds> {
        match self {
            Self::Volume(core) => core.revert_claim(at),
            Self::View(_) => None,
        }
    }

    pub(super) fn is_resilvering(&self) -> bool {
        matches!(self, Self::Volume(core) if core.is_resilvering())
    }

    pub(super) fn step(
        &mut self,
        now: Moment,
        event: Event,
        pressure: BufferPressure,
        out: &mut Outbox,
    ) {
        match self {
            Self::Volume(core) => {
                core.set_buffer_pressure(pressure);
                core.step(now, event, out);
            }
            Self::View(core) => core.step(now, event, out),
        }
    }
}

/// A slice as recorded by metad.
#[derive(Clone, Copy, Debug)]
pub(super) struct SliceSlot {
    pub(super) to: Path,
    pub(super) replica_slot: u16,
    pub(super) layer: ReplicaSet,
    /// The volume is moving away from this slice.
    pub(super) leaving: bool,
}

/// A volume, or a view of one.
#[derive(Debug)]
pub(super) struct VolumeState {
    pub(super) volume: VolumeId,
    pub(super) core: Core,
    pub(super) opener: Opener,
    /// Empty if there is none.
    pub(super) ticket: Vec<u8>,
    /// The last server that checked the ticket refused it.
    pub(super) is_ticket_refused: bool,
    pub(super) epoch: Epoch,
    /// A host uses the volume and may be waiting for its IO.
    pub(super) has_host: bool,
    pub(super) map: VolumeMap,
    /// The in-sync set at the time of the attach.
    granted: Members,
    /// The path to each store, by replica slot.
    pub(super) paths: Vec<Path>,
    pub(super) open_ids: OpenIds,
    pub(super) failed_commands: FailedCommands,
    /// The new paths of moved slices whose old connection is still being closed.
    pub(super) new_paths: BTreeMap<Position, Path>,
    /// The in-sync minimum in metad's last update. Zero means that the value from the grant applies.
    pub(super) min_in_sync: u8,
    /// metad's full list of slices, kept while some of them have no replica slot here yet.
    pub(super) unassigned: Vec<SliceSlot>,
    pub(super) calls: IdMap<OpId, Call>,
    pub(super) space_queue: SpaceQueue,
    pub(super) retained: RetainedBuffers,
    pub(super) copies: BTreeMap<CopyId, CopyBuffer>,
    pub(super) timers: BTreeMap<Timer, TimerId>,
    pub(super) counters: VolumeCounters,
    pub(super) latencies: Latencies,
    pub(super) next_op: u64,
    /// The final event of a core that has ended. It is emitted once all buffers have been returned.
    pub(super) final_event: Option<VolumeEvent>,
    /// The unfinished requests, if the attachment is being interrupted.
    pub(super) interrupted: Option<Vec<HostRequest>>,
}

impl VolumeState {
    pub(super) fn new(grant: &AttachGrant, core: Core, paths: Vec<Path>) -> Self {
        let opener = Opener {
            volume: grant.volume,
            ticket: [0; 32],
            known: None,
        };
        let entry = Self::with(opener, core, &grant.map, paths, grant.epoch);
        let replica_slots = grant.isr.iter().filter_map(|s| grant.map.slot_of(*s));
        Self {
            granted: replica_slots
                .map(|replica_slot| Position::new(replica_slot.into()))
                .collect(),
            has_host: grant.options.may_shrink,
            space_queue: SpaceQueue::new(grant.options.space_wait_ms),
            ticket: grant.ticket.clone(),
            // A restored metad may know an open ID from before a revert that the device has never seen.
            open_ids: OpenIds::from_grant(
                &grant.slices,
                grant.equal.as_ref(),
                grant.resumes_device && grant.verified,
            ),
            ..entry
        }
    }

    /// Creates the state of a view. A view has no session, and so needs no epoch.
    pub(super) fn of_view(grant: &ViewGrant, core: Core, paths: Vec<Path>) -> Self {
        let opener = Opener {
            volume: grant.id,
            ticket: [0; 32],
            known: None,
        };
        Self {
            ticket: grant.ticket.clone(),
            ..Self::with(opener, core, &grant.map, paths, Epoch(0))
        }
    }

    fn with(opener: Opener, core: Core, map: &VolumeMap, paths: Vec<Path>, epoch: Epoch) -> Self {
        Self {
            volume: opener.volume,
            core,
            opener,
            ticket: Vec::new(),
            is_ticket_refused: false,
            epoch,
            has_host: false,
            map: map.clone(),
            granted: Members::EMPTY,
            paths,
            open_ids: OpenIds::default(),
            failed_commands: FailedCommands::default(),
            new_paths: BTreeMap::new(),
            min_in_sync: 0,
            unassigned: Vec::new(),
            calls: IdMap::default(),
            space_queue: SpaceQueue::default(),
            retained: RetainedBuffers::default(),
            copies: BTreeMap::new(),
            timers: BTreeMap::new(),
            counters: VolumeCounters::default(),
            latencies: Latencies::default(),
            next_op: 0,
            final_event: None,
            interrupted: None,
        }
    }

    /// Assigns replica slots to new stores, and returns the event that informs the core. A store waits if its slot is
    /// still occupied. It also waits if it now holds a different slice of the volume: its old slot is released first,
    /// because the data that was copied there is gone.
    pub(super) fn assign_slots(&mut self, parts: Vec<SliceSlot>) -> Event {
        let (mut assigned, mut leaving) = (Members::EMPTY, Members::EMPTY);
        for part in &parts {
            if self.map.slot_of(part.to.store).is_none() {
                self.assign_slot(part);
            }
            if let Some(at) = self.replica_slot_of(&part.to) {
                assigned.insert(at);
                if part.leaving {
                    leaving.insert(at);
                }
            }
        }
        let mut map = self.map.clone();
        for (replica_slot, _) in self.map.slots() {
            if !assigned.has(Position::new(usize::from(replica_slot))) {
                map.free_slot(replica_slot);
            }
        }
        let all = usize::try_from(assigned.count()).expect("few") == parts.len();
        self.unassigned = if all { Vec::new() } else { parts };
        Event::ReplicaSlots {
            map,
            leaving,
            min_in_sync: self.min_in_sync,
        }
    }

    /// Assigns a store to its replica slot if the slot is free here. Commands to the previous store may still be in
    /// flight.
    fn assign_slot(&mut self, part: &SliceSlot) {
        let at = usize::from(part.replica_slot);
        let is_free = self
            .map
            .stores
            .get(at)
            .is_none_or(|store| *store == FREE_SLOT);
        if at < MEMBERS_MAX && is_free {
            self.map
                .assign_slot(part.replica_slot, part.to.store, part.layer);
            let replica_slots = self.paths.len().max(self.map.stores.len());
            self.paths.resize(replica_slots, Path::NONE);
            self.paths[at] = part.to;
        }
    }

    /// Returns the replica slot of the slice that a path leads to, if it is known here.
    pub(super) fn replica_slot_of(&self, to: &Path) -> Option<Position> {
        let replica_slot = usize::from(self.map.slot_of(to.store)?);
        (self.paths[replica_slot].nsid == to.nsid).then(|| Position::new(replica_slot))
    }

    /// Returns whether a newer store has replaced this one, so that the volume no longer waits for it. If that was
    /// already so at the attach and metad still lists the store, it is expected to return.
    pub(super) fn is_replaced(&self, at: Position, isr: Members) -> bool {
        self.has_replacement(at, isr) && !self.has_replacement(at, self.granted)
    }

    /// Returns whether the store is out of sync and a newer store in the same shard group is in sync.
    fn has_replacement(&self, at: Position, isr: Members) -> bool {
        let group = |at: Position| {
            self.map
                .group_of_slot(u16::try_from(at.index()).expect("a slot"))
        };
        let came_later = |other: Position| {
            group(other) == group(at)
                && self.paths[other.index()].nsid > self.paths[at.index()].nsid
        };
        !isr.has(at) && isr.iter().any(came_later)
    }

    pub(super) fn store(&self, at: Position) -> ReplicaId {
        self.map.stores[at.index()]
    }

    pub(super) fn stores(&self, members: Members) -> BTreeSet<ReplicaId> {
        members
            .iter()
            .filter(|p| p.index() < self.paths.len())
            .map(|p| self.store(p))
            .filter(|store| *store != FREE_SLOT)
            .collect()
    }

    /// Returns the positions of these stores, or `None` if one does not belong to the volume.
    pub(super) fn members(map: &VolumeMap, stores: &BTreeSet<ReplicaId>) -> Option<Members> {
        stores
            .iter()
            .map(|s| Some(Position::new(usize::from(map.slot_of(*s)?))))
            .collect()
    }

    /// Returns the incarnation of each replica slot whose slice is trusted.
    pub(super) fn trusted_positions(
        map: &VolumeMap,
        paths: &[Path],
        trusted: &TrustedReplicas,
    ) -> BTreeMap<Position, Incarnation> {
        let convert = |(slot, store): (u16, ReplicaId)| {
            let slot = usize::from(slot);
            let incarnation = trusted_incarnation(trusted, store, paths[slot].nsid)?;
            Some((Position::new(slot), incarnation))
        };
        map.slots().filter_map(convert).collect()
    }

    /// Returns whether any copy holds a buffer.
    pub(super) fn has_copy_buffer(&self) -> bool {
        let has_buffer = |copy: &CopyBuffer| !matches!(copy, CopyBuffer::Waiting);
        self.copies.values().any(has_buffer)
    }

    /// Records that a copy has got its buffer.
    pub(super) fn begin_copy(&mut self, copy: CopyId) {
        // A copy that was dropped while it waited is still read, because the core expects an answer.
        let dropped = !self.copies.contains_key(&copy);
        self.copies.insert(copy, CopyBuffer::Reading { dropped });
    }

    /// Frees a copy that the core no longer needs. A read in flight frees it when it returns.
    pub(super) fn drop_copy(&mut self, copy: CopyId) {
        if let Some(CopyBuffer::Reading { dropped }) = self.copies.get_mut(&copy) {
            *dropped = true;
        } else {
            self.copies.remove(&copy);
        }
    }

    /// Retains the data of a write that is about to complete.
    pub(super) fn retain(&mut self, op: OpId, waits: bool, pool: &mut RetentionPool) {
        let CallBuffer::Write(data) = &self.calls[&op].buffer else {
            unreachable!("a write has data")
        };
        self.retained.retain(data.clone(), waits, pool);
    }

    /// Returns the immutable data of a write. Every replica gets a clone of the same buffer.
    pub(super) fn write_data(&self, from: &Payload, range: BlockRange) -> Buf {
        let blocks = range.blocks().0;
        match from {
            Payload::Discard => unreachable!("only reads discard their data"),
            Payload::Host { op, first_block } => {
                let CallBuffer::Write(data) = &self.calls[op].buffer else {
                    unreachable!("a write has data")
                };
                data.slice(first_block * BLOCK_BYTES, blocks * BLOCK_BYTES)
            }
            Payload::Retained {
                buffer,
                first_block,
            } => {
                let data = self.retained.get(*buffer);
                data.slice(first_block * BLOCK_BYTES, blocks * BLOCK_BYTES)
            }
            Payload::Copy(copy) => {
                let Some(CopyBuffer::Ready(start, data)) = self.copies.get(copy) else {
                    unreachable!("a copy is written after it was read")
                };
                let first_block =
                    u32::try_from(range.start().0 - start.0).expect("inside the copy");
                data.slice(first_block * BLOCK_BYTES, blocks * BLOCK_BYTES)
            }
        }
    }

    fn stores_needed(&self, reason: AttachFault) -> BTreeSet<ReplicaId> {
        match reason {
            AttachFault::StoresNeeded(members)
            | AttachFault::Outdated(members)
            | AttachFault::UnknownStores(members) => self.stores(members),
            AttachFault::Fenced
            | AttachFault::MembersOffline(_)
            | AttachFault::Membership
            | AttachFault::MetadBehind
            | AttachFault::Grown(_)
            | AttachFault::Unfinished
            | AttachFault::DataLost
            | AttachFault::Detached => BTreeSet::new(),
        }
    }

    fn snapshot(&mut self, generation: Generation, step: SnapshotStep) -> VolumeEvent {
        self.counters.metad_requests += 1;
        VolumeEvent::Snapshot(SnapshotReport {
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
        found: Option<StoreFindings>,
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

    pub(super) fn emit(&mut self, effect: Effect, events: &mut Vec<VolumeEvent>) {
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
            Effect::SaveTakeoverState(trusted) => {
                let stores = trusted.into_iter().map(|(at, incarnation)| {
                    let nsid = Some(self.paths[at.index()].nsid);
                    (self.store(at), TrustedReplica { incarnation, nsid })
                });
                events.push(VolumeEvent::SaveTakeoverState {
                    volume,
                    epoch: self.epoch,
                    stores: stores.collect(),
                });
            }
            Effect::Attached => events.push(VolumeEvent::Attached { volume }),
            Effect::AttachFailed(reason) => {
                let stores_needed = self.stores_needed(reason);
                self.final_event = Some(VolumeEvent::AttachFailed {
                    volume,
                    reason,
                    stores_needed,
                });
            }
            Effect::Detached if self.interrupted.is_some() => {
                self.emit(Effect::AttachFailed(AttachFault::Fenced), events);
            }
            Effect::Detached => self.final_event = Some(VolumeEvent::Detached { volume }),
            Effect::Released(equal) => {
                self.final_event = Some(VolumeEvent::Released { volume, equal });
            }
            Effect::Failed(reason) => {
                tracing::error!(%volume, why = %reason, "the device has failed");
                events.push(VolumeEvent::Failed { volume, reason });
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
            | Effect::CancelRead(_)
            | Effect::Complete { .. }
            | Effect::Found { .. }
            | Effect::DropCopy(_)
            | Effect::Retain { .. }
            | Effect::ReleaseRetained { .. }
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
            HostOpKind::Read(_) => self.latencies.reads.record(took_ns),
            HostOpKind::Write { .. } => self.latencies.writes.record(took_ns),
            HostOpKind::Flush => self.latencies.flushes.record(took_ns),
            HostOpKind::Zero { .. } | HostOpKind::MarkLost(_) | HostOpKind::Changes { .. } => {}
        }
        self.complete_if_returned(op, events);
    }

    /// Completes a request to the host once every part of its buffer has been returned.
    pub(super) fn complete_if_returned(&mut self, op: OpId, events: &mut Vec<VolumeEvent>) {
        let Some(call) = self.calls.get(&op) else {
            return;
        };
        let Some(result) = call.result.filter(|_| call.buffer.is_returned()) else {
            return;
        };
        let call = self.calls.remove(&op).expect("just seen");
        if let (Err(HostFault::Failed), Some(requests)) = (result, &mut self.interrupted) {
            return requests.push(call.into_request(self.volume));
        }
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

    fn count(&mut self, what: HostOpKind, ok: bool) {
        let counters = &mut self.counters;
        match what {
            _ if !ok => counters.faults += 1,
            HostOpKind::Read(range) => {
                counters.reads += 1;
                counters.read_bytes += range.len_bytes();
            }
            HostOpKind::Write { range, .. } => {
                counters.writes += 1;
                counters.written_bytes += range.len_bytes();
            }
            HostOpKind::Flush => counters.flushes += 1,
            HostOpKind::Zero { .. } => counters.zeroes += 1,
            HostOpKind::MarkLost(_) | HostOpKind::Changes { .. } => {}
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use reactor::{Arena, ArenaConfig};

    #[test]
    fn a_buffer_that_was_lent_block_by_block_is_lent_as_a_whole_again() {
        let arena = Arena::new(&ArenaConfig::of([1, 1, 1])).unwrap();
        let mut buffer = CallBuffer::for_read(arena.take(4 * BLOCK_BYTES).unwrap());
        for block in 0..4 {
            let part = buffer.lend(block, 1);
            buffer.give_back(block, part);
        }
        assert_eq!(buffer.lend(1, 3).len_bytes(), 3 * BLOCK_BYTES);
    }

    #[test]
    fn a_read_buffer_is_lent_in_parts_and_reassembled() {
        let arena = Arena::new(&ArenaConfig::of([1, 1, 1])).unwrap();
        let mut buffer = CallBuffer::for_read(arena.take(4 * BLOCK_BYTES).unwrap());
        let tail = buffer.lend(3, 1);
        let mut head = buffer.lend(0, 3);
        assert!(!buffer.is_returned());
        head.bytes_mut()[0] = 42;
        buffer.give_back(3, tail);
        buffer.give_back(0, head);
        assert!(buffer.is_returned());
        let HostBuffer::Read(whole) = buffer.into_host() else {
            panic!("a read")
        };
        assert_eq!((whole.len_bytes(), whole.bytes()[0]), (4 * BLOCK_BYTES, 42));
    }
}
