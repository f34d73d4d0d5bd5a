//! Fences previous clients. A client opens a *session* on a slice (a store's part of a volume) before it writes.
//! Opening a session revokes the previous one, and waits until all commands that it had admitted have finished on the
//! device. After that, the previous client cannot change anything (rule A1).
//!
//! The numbered rules are in `docs/internals/replication-io.md`.

use super::checkpoint::Operation;
use super::errors::StoreFault;
use super::format::entry::Entry;
use super::io::{CommandId, Effect, Outbox, Response};
use super::slice::{Opening, Session};
use super::{Core, Waiter};
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::{Epoch, Incarnation, Nsid};

impl Core {
    pub(super) fn open_session(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        association: u64,
        epoch: Epoch,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        let slice = self
            .slices
            .get_mut(&nsid.0)
            .filter(|s| s.removing.is_none());
        let slice = slice.ok_or(StoreFault::UnknownSlice { nsid })?;
        slice.check_has_content()?;
        if epoch < slice.epoch && enabled(Mechanism::EpochFence) {
            return Err(StoreFault::Fenced {
                nsid,
                current: slice.epoch,
                requested: epoch,
            });
        }
        if let Some(older) = slice.session.take() {
            slice.revoked.insert(older.association);
        }
        if let Some(older) = slice.opening.take() {
            slice.revoked.insert(older.association);
            let result = Err(StoreFault::SessionRevoked { nsid });
            out.push(Effect::respond(older.command, result));
        }
        slice.revoked.remove(&association);
        self.advance.on_session_changed();
        let interval = slice.drain.next_interval();
        let mut ticket = None;
        if epoch > slice.epoch {
            slice.epoch = epoch;
            self.pages.touch(slice.page);
            ticket = Some(self.journal.append(&Entry::Epoch(nsid, epoch)));
        } else {
            // The epoch is unchanged, but its journal entry may not be durable yet.
            ticket = ticket.or(self.journal.newest_pending());
        }
        slice.opening = Some(Opening {
            command: id,
            association,
            interval,
            ticket,
        });
        if let Some(ticket) = ticket {
            self.wait_for(ticket, Waiter::Open(nsid));
        }
        self.on_drained(nsid.0, out);
        Ok(())
    }

    pub(super) fn close_session(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        association: u64,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        let slice = self
            .slices
            .get_mut(&nsid.0)
            .ok_or(StoreFault::UnknownSlice { nsid })?;
        if slice.session.is_none_or(|s| s.association != association) {
            return Err(StoreFault::NotOpen { nsid });
        }
        slice.session = None;
        let interval = slice.drain.next_interval();
        slice.closing.push((id, interval));
        self.advance.on_session_changed();
        self.on_drained(nsid.0, out);
        Ok(())
    }

    /// Ends all sessions of a closed association. Commands that were already admitted continue.
    pub(super) fn association_gone(
        &mut self,
        id: CommandId,
        association: u64,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        self.advance.on_association_gone();
        for (nsid, slice) in &mut self.slices {
            slice.revoked.remove(&association);
            if slice.session.is_some_and(|s| s.association == association) {
                slice.session = None;
            }
            if slice.opening.is_some_and(|o| o.association == association) {
                let command = slice.opening.take().expect("just seen").command;
                let result = Err(StoreFault::NotOpen { nsid: Nsid(*nsid) });
                out.push(Effect::Respond { command, result });
            }
        }
        out.push(Effect::respond(id, Ok(Response::Done)));
        Ok(())
    }

    /// Returns whether the earlier sessions have no command left, and everything that the open needs is durable. A new
    /// client does not know the last writes of the previous one, so that includes their checksums (rule J2).
    fn may_open(&mut self, nsid: u32) -> bool {
        let slice = self.slices.get_mut(&nsid).expect("the slice exists");
        let Some(opening) = slice.opening else {
            return false;
        };
        let is_drained = slice.drain.is_drained(opening.interval) && !slice.changes.is_sealing();
        if !is_drained && enabled(Mechanism::OpenDrain) {
            return false;
        }
        let is_journaled = match slice.drained_for {
            Some((epoch, end)) if epoch == slice.epoch => self.checksum_log.is_durable(end),
            Some(_) | None => {
                slice.drained_for = Some((slice.epoch, self.checksum_log.end()));
                !self.wait_for_checksums(Waiter::Open(Nsid(nsid)))
            }
        };
        is_journaled && opening.ticket.is_none_or(|t| self.journal.is_durable(t))
    }

    /// Completes any session open or close, snapshot completion or slice removal that is no longer waiting. Called when
    /// a command of the slice finishes or one of its journal entries becomes durable.
    pub(super) fn on_drained(&mut self, nsid: u32, out: &mut Outbox) {
        let Some(slice) = self.slices.get_mut(&nsid) else {
            return;
        };
        let waits = slice.opening.is_some() || slice.removing.is_some();
        if !waits && slice.closing.is_empty() && !slice.changes.is_completing() {
            return;
        }
        self.start_change(Nsid(nsid), out);
        let may_open = self.may_open(nsid);
        let slice = self.slices.get_mut(&nsid).expect("still here");
        slice.respond_to_completions(out);
        let drain = &slice.drain;
        slice.closing.retain(|(command, interval)| {
            let over = drain.is_drained(*interval);
            if over {
                out.push(Effect::respond(*command, Ok(Response::Done)));
            }
            !over
        });
        if let Some(opening) = slice.opening.filter(|_| may_open) {
            slice.tick += 1;
            slice.opening = None;
            slice.session = Some(Session {
                association: opening.association,
                first_tick: slice.tick,
            });
            let result = Ok(Response::Opened(Incarnation(self.sb.incarnation)));
            out.push(Effect::respond(opening.command, result));
        }
        let slice = self.slices.get(&nsid).expect("still here");
        if let Some((command, interval)) = slice.removing
            && slice.drain.is_drained(interval)
            && !self.checkpoint_excludes(Operation::RemoveSlice)
        {
            self.finish_removal(Nsid(nsid), command, out);
        }
    }
}
