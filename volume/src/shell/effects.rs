//! Carries out the effects of the cores as NVMe/TCP requests and timers, and passes the answers back to them as events.

use super::hosted::CopyBuffer;
use super::{Ticket, Volumes, is_zero, timer_value, translate};
use crate::api::VolumeEvent;
use crate::core::{
    Answer, Command, CommandId, Effect, Event, Fault, OpId, Outbox, Payload, Position, Timer,
    TraceEvent,
};
use nvmf::initiator::{Failure, InitiatorEvent, Reply, Request};
use reactor::{Driver, Token};
use shardmap::units::{BLOCK_BYTES, Moment, Nsid};
use slice::wire::Opener;

impl Volumes {
    /// Passes one event to a volume's core, and processes everything that follows from it immediately.
    pub(super) fn step(&mut self, io: &mut dyn Driver, slot: u32, event: Event) {
        self.work.push_back((slot, self.turn(slot), event));
        self.work_off(io);
    }

    /// Passes the queued events to their cores and carries out the effects, until the queue is empty.
    pub(super) fn work_off(&mut self, io: &mut dyn Driver) {
        while let Some((slot, turn, event)) = self.work.pop_front() {
            let Some(hosted) = self.hosted(slot, turn) else {
                continue;
            };
            let mut out = Outbox::default();
            hosted.core.step(Moment(io.now_ns()), event, &mut out);
            out.drain()
                .for_each(|effect| self.carry_out(io, slot, turn, effect));
            self.say_farewell(io, slot, turn);
        }
    }

    fn carry_out(&mut self, io: &mut dyn Driver, slot: u32, turn: u32, effect: Effect) {
        let events = &mut self.events;
        let hosted = self.slots[slot as usize]
            .hosted
            .as_mut()
            .expect("the volume exists");
        match effect {
            Effect::Connect(at) => self.want(io, slot, at),
            Effect::Disconnect(at) => self.leave(io, slot, at),
            Effect::Send { command, to, what } => {
                if what == Command::CloseSlice {
                    self.recall(slot, turn, to);
                }
                self.send(io, slot, turn, command, to, what);
            }
            Effect::Complete { op, result } => {
                hosted.complete(op, result, Moment(io.now_ns()), events)
            }
            Effect::Found { op, found } => hosted.found(op, found),
            Effect::DropCopy(copy) => hosted.drop_copy(copy),
            Effect::Arm { timer, at } => self.arm(io, slot, timer, at),
            Effect::Trace(what) => self.on_trace(slot, what),
            Effect::AskMetad { .. }
            | Effect::AskVerify { .. }
            | Effect::Remember(_)
            | Effect::Attached
            | Effect::AttachFailed(_)
            | Effect::Detached
            | Effect::Failed(_)
            | Effect::Snapshot(..)
            | Effect::Progress(_) => hosted.tell(effect, events),
        }
    }

    fn arm(&mut self, io: &mut dyn Driver, slot: u32, timer: Timer, at: Moment) {
        let token = Token {
            room: self.config.room,
            index: slot,
            value: timer_value(timer),
        };
        let armed = io.arm(token, at.0);
        let hosted = self.slots[slot as usize].hosted.as_mut();
        let hosted = hosted.expect("the volume exists");
        if let Some(earlier) = hosted.timers.insert(timer, armed) {
            io.disarm(earlier);
        }
    }

    fn on_trace(&mut self, slot: u32, mut what: TraceEvent) {
        let hosted = self.slots[slot as usize]
            .hosted
            .as_mut()
            .expect("the volume exists");
        let volume = hosted.volume;
        if let TraceEvent::Sent(facts) | TraceEvent::Heard(facts) = &mut what {
            let call = facts.request.map(|op| &hosted.calls[&OpId(op)]);
            facts.request = call.map(|call| call.id);
            return self.events.push(VolumeEvent::Transition { volume, what });
        }
        tracing::info!(%volume, ?what, "transition");
        if let TraceEvent::Propose { .. } = what {
            hosted.counters.degrades += 1;
        }
        if let TraceEvent::Resilvered(record) = what {
            hosted.counters.resilvered_bytes += record.bytes_moved;
            self.events.push(VolumeEvent::Resilvered { volume, record });
        }
        self.events.push(VolumeEvent::Transition { volume, what });
    }

    fn send(
        &mut self,
        io: &mut dyn Driver,
        slot: u32,
        turn: u32,
        command: CommandId,
        to: Position,
        what: Command,
    ) {
        let hosted = self.slots[slot as usize].hosted.as_mut();
        let hosted = hosted.expect("the volume exists");
        let path = hosted.paths[to.index()];
        let Nsid(nsid) = path.nsid;
        let request = if let Command::Read {
            range,
            into,
            generation,
        } = &what
        {
            let (slba, blocks, tag) = (range.start().0, range.blocks().0, generation.0);
            match into {
                Payload::Host { op, first_block } => {
                    let call = hosted.calls.get_mut(op).expect("being read");
                    let into = call.buffer.lend(*first_block, blocks);
                    Request::Read {
                        nsid,
                        slba,
                        blocks,
                        into,
                        tag,
                    }
                }
                Payload::Copy(copy) => {
                    hosted.copies.insert(*copy, CopyBuffer::Wanted);
                    let read = (*copy, *range, *generation);
                    self.starved.push_back((slot, turn, command, to, read));
                    return self.feed_starved(io);
                }
            }
        } else if let Command::Write {
            range,
            from,
            fua,
            generation,
        } = &what
        {
            let (slba, blocks, tag) = (range.start().0, range.blocks().0, generation.0);
            let data = hosted.write_data(from, blocks);
            Request::Write {
                nsid,
                slba,
                blocks,
                fua: *fua,
                data,
                tag,
            }
        } else {
            let known = hosted.lives.of(path.nsid);
            let opener = Opener {
                known,
                ..hosted.opener
            };
            translate::request(nsid, &opener, &what)
        };
        if matches!(request, Request::Vendor { .. }) {
            hosted.counters.admin_commands += 1;
        }
        let ticket = Ticket {
            slot,
            turn,
            command,
            path,
            what,
        };
        self.submit_request(io, ticket, request);
    }

    /// Cancels the queued commands of a session that has ended, which frees their buffers. A stuck store would
    /// otherwise hold them until its deadline.
    fn recall(&mut self, slot: u32, turn: u32, at: Position) {
        let hosted = self.hosted(slot, turn).expect("the volume exists");
        let path = hosted.paths[at.index()];
        let tickets = &self.tickets;
        let is_its = |user: u64| {
            let ticket = &tickets[&user];
            (ticket.slot, ticket.turn, ticket.path) == (slot, turn, path)
        };
        for (user, request) in self.servers[path.server].take_waiting(is_its) {
            let ticket = self.tickets.remove(&user).expect("it was queued");
            self.take_home(slot, turn, &ticket.what, request, false);
            let (command, result) = (ticket.command, Err(Fault::NotOpen));
            self.work
                .push_back((slot, turn, Event::Done { command, result }));
        }
    }

    fn submit_request(&mut self, io: &mut dyn Driver, ticket: Ticket, request: Request) {
        let user = self.next_ticket;
        self.next_ticket += 1;
        let path = ticket.path;
        self.tickets.insert(user, ticket);
        let server = &mut self.servers[path.server];
        server.submit(io, &mut self.initiator, path.store, user, request);
    }

    /// Starts queued copy reads in order, as far as buffers are available. A volume without a copy buffer gets the one
    /// reserved for it, because host requests may hold all other buffers while they wait for that copy.
    pub(super) fn feed_starved(&mut self, io: &mut dyn Driver) {
        let mut index = 0;
        while let Some((slot, turn, command, to, read)) = self.starved.get(index).copied() {
            let (copy, range, generation) = read;
            let Some(hosted) = self.hosted(slot, turn) else {
                self.starved.remove(index);
                continue;
            };
            let path = hosted.paths[to.index()];
            let len_bytes = range.blocks().0 * BLOCK_BYTES;
            let into = if hosted.has_copy_in_hand() {
                io.arena().take_as_guest(len_bytes)
            } else {
                io.arena().take(len_bytes)
            };
            let Some(into) = into else {
                index += 1;
                continue;
            };
            hosted.begin_copy(copy);
            self.starved.remove(index);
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
            let ticket = Ticket {
                slot,
                turn,
                command,
                path,
                what,
            };
            self.submit_request(io, ticket, request);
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
                let ticket = self.tickets.remove(&user);
                let ticket = ticket.expect("every request completes once");
                let answered = !matches!(result, Err(Failure::ConnectionLost));
                let answered_ns = answered.then(|| io.now_ns());
                let server = &mut self.servers[ticket.path.server];
                server.on_done(ticket.path.store, &request, answered_ns);
                self.on_ended(io, ticket, request, result);
            }
            InitiatorEvent::Lost {
                association,
                reason,
            } => self.on_lost(io, association, &reason),
            InitiatorEvent::NamespacesChanged { .. } => {} // the sessions report all relevant changes
        }
    }

    /// Handles a request that has ended, whether or not it was sent.
    pub(super) fn on_ended(
        &mut self,
        io: &mut dyn Driver,
        ticket: Ticket,
        request: Request,
        result: Result<Reply, Failure>,
    ) {
        let Ticket {
            slot,
            turn,
            command,
            path,
            what,
        } = ticket;
        if self.hosted(slot, turn).is_none() {
            // The volume is gone. The buffers are freed with the request.
            let last = self.servers[path.server].on_left_over_done(path.nsid);
            if last && !matches!(result, Err(Failure::ConnectionLost)) {
                self.on_slice_free(io, path.server);
            }
            return;
        }
        let read = self.take_home(slot, turn, &what, request, result.is_ok());
        let result = match result {
            Err(Failure::ConnectionLost) => {
                self.say_farewell(io, slot, turn);
                return; // reported to the core as a lost path
            }
            Err(Failure::Status(status)) => Err(translate::fault(status)),
            Ok(reply) => read.unwrap_or_else(|| translate::answer(&what, &reply)),
        };
        if let Ok(Answer::Facts(facts)) = &result
            && let Some(hosted) = self.hosted(slot, turn)
        {
            hosted.lives.hear(path.nsid, facts.life);
        }
        self.step(io, slot, Event::Done { command, result });
    }

    /// Returns a read's buffer to its host request or copy. For a copy, also returns the answer for the core.
    fn take_home(
        &mut self,
        slot: u32,
        turn: u32,
        what: &Command,
        request: Request,
        ok: bool,
    ) -> Option<Result<Answer, Fault>> {
        let (Command::Read { into, .. }, Request::Read { into: buffer, .. }) = (what, request)
        else {
            return None;
        };
        let slot = self
            .slots
            .get_mut(slot as usize)
            .filter(|s| s.turn == turn)?;
        let hosted = slot.hosted.as_mut()?;
        match into {
            Payload::Host { op, first_block } => {
                let call = hosted
                    .calls
                    .get_mut(op)
                    .expect("a read completes only after its buffer is returned");
                call.buffer.give_back(*first_block, buffer);
                if !ok {
                    hosted.counters.read_failovers += 1;
                }
                hosted.tell_if_home(*op, &mut self.events);
                None
            }
            Payload::Copy(copy) => {
                let dropped = matches!(
                    hosted.copies.get(copy),
                    Some(CopyBuffer::Away { dropped: true })
                );
                if dropped || !ok {
                    hosted.copies.remove(copy);
                    return Some(Ok(Answer::Copied { all_zero: false }));
                }
                let data = buffer.freeze();
                let all_zero = is_zero(data.bytes());
                hosted.copies.insert(*copy, CopyBuffer::Home(data));
                Some(Ok(Answer::Copied { all_zero }))
            }
        }
    }
}
