//! Carries out the actions (effects) that the replication state machines request, as NVMe/TCP requests and timers, and
//! passes the answers back to them as events.

use super::late_reads::CANCELLED;
use super::open_ids::reported_open_id;
use super::volume_state::CopyBuffer;
use super::{PendingCommand, Volumes, nvme_requests, timer_value};
use crate::api::VolumeEvent;
use crate::core::{
    Answer, Command, CommandId, Effect, Event, Fault, OpId, Payload, Position, Timer, TraceEvent,
};
use nvmf::initiator::{Failure, InitiatorEvent, Reply, Request};
use reactor::{Driver, Token};
use shardmap::units::{BLOCK_BYTES, Moment, Nsid, VolumeId};
use shardmap::zeroes::is_zero;
use slice::wire::Opener;

impl Volumes {
    /// Passes one event to a volume's core, and processes everything that follows from it immediately.
    pub(super) fn step(&mut self, io: &mut dyn Driver, slot: u32, event: Event) {
        self.work.push_back((slot, self.slot_gen(slot), event));
        self.drain_events(io);
    }

    /// Passes the queued events to their cores and carries out the effects, until the queue is empty.
    pub(super) fn drain_events(&mut self, io: &mut dyn Driver) {
        let mut out = std::mem::take(&mut self.outbox);
        while let Some((slot, slot_gen, event)) = self.work.pop_front() {
            if let Event::PathUp(at) = event {
                self.announce_if_local(slot, slot_gen, at);
            }
            let retention = self.retention;
            let Some(entry) = self.entry(slot, slot_gen) else {
                continue;
            };
            let was_resilvering = entry.core.is_resilvering();
            let pressure = retention.pressure_on(&entry.retained);
            entry
                .core
                .step(Moment(io.now_ns()), event, pressure, &mut out);
            if entry.core.is_resilvering() != was_resilvering {
                self.announce_resilvers();
            }
            out.drain()
                .for_each(|effect| self.carry_out(io, slot, slot_gen, effect));
            self.remove_if_ended(io, slot, slot_gen);
        }
        self.outbox = out;
    }

    /// Tells each volume that is resilvering how many are.
    fn announce_resilvers(&mut self) {
        let all = (0..).zip(&self.slots);
        let busy = all.filter(|(_, it)| it.entry.as_ref().is_some_and(|e| e.core.is_resilvering()));
        let count = busy.clone().count();
        let events = busy.map(|(slot, it)| (slot, it.slot_gen, Event::Resilvers(count)));
        self.work.extend(events);
    }

    fn carry_out(&mut self, io: &mut dyn Driver, slot: u32, slot_gen: u32, effect: Effect) {
        let events = &mut self.events;
        let entry = self.slots[slot as usize]
            .entry
            .as_mut()
            .expect("the volume exists");
        match effect {
            Effect::Connect(at) => self.acquire_path(io, slot, at),
            Effect::Disconnect(at) => self.leave(io, slot, at),
            Effect::Send { command, to, what } => {
                if what == Command::CloseSlice {
                    self.cancel_queued(slot, slot_gen, to);
                }
                self.send(io, slot, slot_gen, command, to, what);
            }
            Effect::CancelRead(command) => _ = self.late_reads.insert((slot, slot_gen, command)),
            Effect::Complete { op, result } => self.on_request_ended(io, slot, op, result),
            Effect::Found { op, found } => entry.found(op, found),
            Effect::DropCopy(copy) => entry.drop_copy(copy),
            Effect::Retain { op, waits } => entry.retain(op, waits, &mut self.retention),
            Effect::ReleaseRetained { before } => {
                entry.retained.release(before, &mut self.retention)
            }
            Effect::Arm { timer, at } => self.arm(io, slot, timer, at),
            Effect::Trace(what) => self.on_trace(slot, what, Moment(io.now_ns())),
            Effect::AskMetad { .. }
            | Effect::AskVerify { .. }
            | Effect::SaveTakeoverState(_)
            | Effect::Attached
            | Effect::AttachFailed(_)
            | Effect::Detached
            | Effect::Released(_)
            | Effect::Failed(_)
            | Effect::Snapshot(..)
            | Effect::Progress(_) => entry.emit(effect, events),
        }
    }

    pub(super) fn arm(&mut self, io: &mut dyn Driver, slot: u32, timer: Timer, at: Moment) {
        let token = Token {
            owner: self.config.owner,
            index: slot,
            value: timer_value(timer),
        };
        let armed = io.arm(token, at.0);
        let entry = self.slots[slot as usize].entry.as_mut();
        let entry = entry.expect("the volume exists");
        if let Some(earlier) = entry.timers.insert(timer, armed) {
            io.disarm(earlier);
        }
    }

    fn on_trace(&mut self, slot: u32, mut what: TraceEvent, now: Moment) {
        let entry = self.slots[slot as usize]
            .entry
            .as_mut()
            .expect("the volume exists");
        let volume = entry.volume;
        if let TraceEvent::Sent(trace) | TraceEvent::Answered(trace) = &mut what {
            let call = trace.request.map(|op| &entry.calls[&OpId(op)]);
            trace.request = call.map(|call| call.id);
            return self.events.push(VolumeEvent::Transition { volume, what });
        }
        tracing::info!(%volume, ?what, "transition");
        for (slot, store) in entry.map.slots() {
            let is_dropped = what == TraceEvent::ConnBreak { store }
                || matches!(what, TraceEvent::Propose { isr } if !isr.has(Position::new(slot.into())));
            if is_dropped
                && let Some((command, status)) = entry.failed_commands.take_report(store, now)
            {
                tracing::warn!(%volume, %store, command, status,
                    "dropping this store after it failed a command; if this repeats, check its server's log");
            }
        }
        log_for_operator(volume, what);
        if let TraceEvent::Resent { blocks, .. } = what {
            entry.counters.resends += 1;
            entry.counters.resent_bytes += blocks * u64::from(BLOCK_BYTES);
        }
        if let TraceEvent::Propose { .. } = what {
            entry.counters.degrades += 1;
        }
        if let TraceEvent::Resilvered(record) = what {
            entry.counters.resilvered_bytes += record.bytes_moved;
            self.events.push(VolumeEvent::Resilvered { volume, record });
        }
        self.events.push(VolumeEvent::Transition { volume, what });
    }

    fn send(
        &mut self,
        io: &mut dyn Driver,
        slot: u32,
        slot_gen: u32,
        command: CommandId,
        to: Position,
        what: Command,
    ) {
        let entry = self.slots[slot as usize].entry.as_mut();
        let entry = entry.expect("the volume exists");
        let path = entry.paths[to.index()];
        let Nsid(nsid) = path.nsid;
        let request = if let Command::Read {
            range,
            into,
            generation,
        } = &what
        {
            let (slba, blocks, tag) = (range.start().0, range.blocks().0, generation.0);
            let into = match into {
                Payload::Host { op, first_block } => {
                    let call = entry.calls.get_mut(op).expect("being read");
                    Some(call.buffer.lend(*first_block, blocks))
                }
                Payload::Discard => io.arena().take_unreserved(blocks * BLOCK_BYTES),
                Payload::Retained { .. } => unreachable!("retained data is only written"),
                Payload::Copy(copy) => {
                    entry.copies.insert(*copy, CopyBuffer::Waiting);
                    let read = (*copy, *range, *generation);
                    self.waiting_copies
                        .push_back((slot, slot_gen, command, to, read));
                    return self.start_waiting_copies(io);
                }
            };
            let Some(into) = into else {
                return self.fail_unsent(slot, command, Fault::NoSpace);
            };
            Request::Read {
                nsid,
                slba,
                blocks,
                into,
                tag,
            }
        } else if let Command::Write {
            range,
            from,
            fua,
            generation,
        } = &what
        {
            let (slba, blocks, tag) = (range.start().0, range.blocks().0, generation.0);
            Request::Write {
                nsid,
                slba,
                blocks,
                fua: *fua,
                data: entry.write_data(from, *range),
                tag,
            }
        } else {
            let opener = Opener {
                known: entry.open_ids.of(path.nsid, entry.core.revert_claim(to)),
                ..entry.opener
            };
            nvme_requests::request(nsid, &opener, &what)
        };
        if matches!(request, Request::Vendor { .. }) {
            entry.counters.admin_commands += 1;
            self.show_ticket_before(io, slot, path, &what);
        }
        let pending = PendingCommand {
            slot,
            slot_gen,
            path,
            of_core: Some((command, what)),
        };
        self.submit_request(io, pending, request);
    }

    /// Cancels the queued commands of a session that has ended, which frees their buffers. A stuck store would
    /// otherwise hold them until its deadline.
    fn cancel_queued(&mut self, slot: u32, slot_gen: u32, at: Position) {
        let entry = self.entry(slot, slot_gen).expect("the volume exists");
        let path = entry.paths[at.index()];
        let commands = &self.commands;
        let is_match = |user: u64| {
            let pending = &commands[&user];
            (pending.slot, pending.slot_gen, pending.path) == (slot, slot_gen, path)
        };
        for (user, request) in self.servers[path.server].take_waiting(is_match) {
            let pending = self.commands.remove(&user).expect("it was queued");
            let Some((command, what)) = pending.of_core else {
                continue;
            };
            self.return_buffer(slot, slot_gen, &what, request, false);
            self.fail_unsent(slot, command, Fault::NotOpen);
        }
    }

    /// Ends a command that was not sent. The core is told after its current effects have been carried out.
    fn fail_unsent(&mut self, slot: u32, command: CommandId, fault: Fault) {
        let result = Err(fault);
        self.work
            .push_back((slot, self.slot_gen(slot), Event::Done { command, result }));
    }

    pub(super) fn submit_request(
        &mut self,
        io: &mut dyn Driver,
        pending: PendingCommand,
        request: Request,
    ) {
        let user = self.next_command;
        self.next_command += 1;
        let (slot, path) = (pending.slot, pending.path);
        self.commands.insert(user, pending);
        let server = &mut self.servers[path.server];
        server.submit(
            io,
            &mut self.initiator,
            path.store.real_id(),
            slot,
            user,
            request,
        );
    }

    /// Starts queued copy reads in order, as far as buffers are available. A volume without a copy buffer gets the one
    /// reserved for it, because host requests may hold all other buffers while they wait for that copy.
    pub(super) fn start_waiting_copies(&mut self, io: &mut dyn Driver) {
        let mut index = 0;
        while let Some((slot, slot_gen, command, to, read)) =
            self.waiting_copies.get(index).copied()
        {
            let (copy, range, generation) = read;
            let reserve = self.copy_reserve.clone();
            let Some(entry) = self.entry(slot, slot_gen) else {
                self.waiting_copies.remove(index);
                continue;
            };
            let path = entry.paths[to.index()];
            let len_bytes = range.blocks().0 * BLOCK_BYTES;
            let into = if entry.has_copy_buffer() {
                io.arena().take_unreserved(len_bytes)
            } else {
                let unreserved = || io.arena().take_unreserved(len_bytes);
                let outside = reserve.and_then(|r| unreserved().or_else(|| r.take(len_bytes)));
                outside.or_else(|| io.arena().take(len_bytes))
            };
            let Some(into) = into else {
                index += 1;
                continue;
            };
            entry.begin_copy(copy);
            self.waiting_copies.remove(index);
            let request = Request::Read {
                nsid: path.nsid.0,
                slba: range.start().0,
                blocks: range.blocks().0,
                into,
                tag: generation.0,
            };
            let what = Command::Read {
                range,
                into: Payload::Copy(copy),
                generation,
            };
            let pending = PendingCommand {
                slot,
                slot_gen,
                path,
                of_core: Some((command, what)),
            };
            self.submit_request(io, pending, request);
        }
    }

    pub(super) fn on_initiator(&mut self, io: &mut dyn Driver, event: InitiatorEvent) {
        match event {
            InitiatorEvent::Ready { association, .. } => self.on_ready(io, association),
            InitiatorEvent::Done {
                user,
                request,
                result,
                ..
            } => {
                let pending = self.commands.remove(&user);
                let pending = pending.expect("every request completes once");
                let answered = !matches!(result, Err(Failure::ConnectionLost | CANCELLED));
                let answered_ns = answered.then(|| io.now_ns());
                let server = &mut self.servers[pending.path.server];
                server.on_done(
                    pending.path.store.real_id(),
                    pending.slot,
                    &request,
                    answered_ns,
                );
                if matches!(result, Err(CANCELLED)) {
                    server.on_cancelled(pending.path.store.real_id(), &request);
                }
                self.on_ended(io, pending, request, result);
            }
            InitiatorEvent::Lost {
                association,
                reason,
            } => self.on_lost(io, association, &reason),
            InitiatorEvent::Stopping { association } => self.on_stopping(io, association),
            InitiatorEvent::NamespacesChanged { .. } => {} // the sessions report all relevant changes
        }
    }

    /// Handles a request that has ended, whether or not it was sent.
    pub(super) fn on_ended(
        &mut self,
        io: &mut dyn Driver,
        pending: PendingCommand,
        request: Request,
        result: Result<Reply, Failure>,
    ) {
        let PendingCommand {
            slot,
            slot_gen,
            path,
            of_core,
        } = pending;
        if self.entry(slot, slot_gen).is_none() {
            // The volume is gone. The buffers are freed with the request.
            let last = self.servers[path.server].on_orphan_done(path.nsid);
            if last && !matches!(result, Err(Failure::ConnectionLost)) {
                self.on_slice_free(io, path.server);
            }
            return;
        }
        let Some((command, what)) = of_core else {
            return self.on_ticket_answered(io, slot, path, &result);
        };
        if let (
            Err(failure),
            Command::Read {
                into: Payload::Host { .. },
                ..
            },
        ) = (&result, &what)
        {
            let counters = &mut self.entry(slot, slot_gen).expect("just seen").counters;
            if *failure == CANCELLED {
                counters.reads_repeated += 1;
            } else {
                counters.read_failovers += 1;
            }
        }
        let read = self.return_buffer(slot, slot_gen, &what, request, result.is_ok());
        let (result, status) = match result {
            Err(Failure::ConnectionLost) => {
                self.remove_if_ended(io, slot, slot_gen);
                return; // reported to the core as a lost path
            }
            Err(Failure::Status(status)) => (Err(nvme_requests::fault(status)), Some(status)),
            Ok(reply) => (
                read.unwrap_or_else(|| nvme_requests::answer(&what, &reply)),
                None,
            ),
        };
        if result.is_err() && status.map(Failure::Status) != Some(CANCELLED) {
            let failed = &mut self
                .entry(slot, slot_gen)
                .expect("just seen")
                .failed_commands;
            failed.record(path.store, what, status, Moment(io.now_ns()));
        }
        if let Some((open_id, proof)) = result.as_ref().ok().and_then(reported_open_id)
            && let Some(entry) = self.entry(slot, slot_gen)
        {
            entry.open_ids.record(path.nsid, open_id, proof);
        }
        self.step(io, slot, Event::Done { command, result });
    }

    /// Returns a read's buffer to its host request or copy. For a copy, also returns the answer for the core.
    fn return_buffer(
        &mut self,
        slot: u32,
        slot_gen: u32,
        what: &Command,
        request: Request,
        ok: bool,
    ) -> Option<Result<Answer, Fault>> {
        let (Command::Read { into, range, .. }, Request::Read { into: buffer, .. }) =
            (what, request)
        else {
            return None;
        };
        let slot = self
            .slots
            .get_mut(slot as usize)
            .filter(|s| s.slot_gen == slot_gen)?;
        let entry = slot.entry.as_mut()?;
        match into {
            Payload::Discard | Payload::Retained { .. } => None,
            Payload::Host { op, first_block } => {
                let call = entry
                    .calls
                    .get_mut(op)
                    .expect("a read completes only after its buffer is returned");
                call.buffer.give_back(*first_block, buffer);
                entry.complete_if_returned(*op, &mut self.events);
                None
            }
            Payload::Copy(copy) => {
                let dropped = matches!(
                    entry.copies.get(copy),
                    Some(CopyBuffer::Reading { dropped: true })
                );
                if dropped || !ok {
                    entry.copies.remove(copy);
                    return Some(Ok(Answer::Copied { zero_blocks: 0 }));
                }
                let data = buffer.freeze();
                let blocks = data.bytes().rchunks(BLOCK_BYTES as usize);
                let zero_blocks =
                    blocks.fold(0, |mask, block| mask << 1 | u32::from(is_zero(block)));
                entry
                    .copies
                    .insert(*copy, CopyBuffer::Ready(range.start(), data));
                Some(Ok(Answer::Copied { zero_blocks }))
            }
        }
    }
}

/// Logs the transitions on which an operator may have to act.
fn log_for_operator(volume: VolumeId, what: TraceEvent) {
    if let TraceEvent::Lost {
        lba, generation, ..
    } = what
    {
        let offset = lba.0 * u64::from(BLOCK_BYTES);
        tracing::error!(%volume, offset, %generation,
            "no replica can read this block, so it was recorded as lost; overwrite it or restore it from a backup");
    }
    if let TraceEvent::LeftUndecided {
        lba,
        blocks,
        generation,
    } = what
    {
        let offset = lba.0 * u64::from(BLOCK_BYTES);
        tracing::error!(%volume, offset, blocks, %generation,
            "no replica can read these blocks or record them as lost, so the replicas may differ in them; \
            overwrite them or restore them from a backup");
    }
    if let TraceEvent::AwaitsStore { store, left_ms } = what {
        let seconds = left_ms.div_ceil(1000);
        tracing::warn!(%volume, %store,
            "the volume waits up to {seconds} s for this offline store to verify blocks after a crash; \
            start its server, or the unverified blocks are used and reported as guesses");
    }
    if let TraceEvent::Full { store } = what {
        tracing::warn!(%volume, %store,
            "this store is full, so writes that need space wait or fail; see `ubsctl volume explain`");
    }
    if let TraceEvent::ResendFailed { store, fault } = what {
        tracing::warn!(%volume, %store, ?fault,
            "this store has lost unflushed writes and does not accept them again, so IO waits unless another replica \
            has them; free space on the store if it is full, and otherwise check its server's log");
    }
}
