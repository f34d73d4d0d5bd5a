//! Holds the slices of a reverted store until metad has decided on each of them (rule B20).
//!
//! A held slice refuses every command that would read or change it. Its clones still read its complete snapshots.

use super::Core;
use super::active::{Kind, Waiter};
use super::errors::StoreFault;
use super::format::entry::Entry;
use super::io::{Command, CommandId, Local, Outbox, Response};
use super::journal::Ticket;
use shardmap::units::Nsid;

impl Core {
    /// Holds all slices, and returns the ticket to wait for.
    pub(super) fn hold_slices(&mut self) -> Option<Ticket> {
        let nsids = Vec::from_iter(self.slices.keys().copied());
        nsids
            .into_iter()
            .map(|nsid| self.set_held(Nsid(nsid), true))
            .max()
    }

    fn set_held(&mut self, nsid: Nsid, held: bool) -> Ticket {
        assert!(
            self.sb.held_slices,
            "an earlier release would ignore the flag"
        );
        let slice = self.slices.get_mut(&nsid.0).expect("it is here");
        slice.held = held;
        self.pages.touch(slice.page);
        self.journal.append(&Entry::Held(nsid, held))
    }

    pub(super) fn check_not_held(&self, nsid: Nsid, command: &Command) -> Result<(), StoreFault> {
        let is_refused = self.sb.held_slices
            && self.slices.get(&nsid.0).is_some_and(|slice| slice.held)
            && !matches!(
                command,
                Command::Local(Local::Release { .. } | Local::Remove | Local::UpdateGuesses(_))
            );
        match is_refused {
            true => Err(StoreFault::Held { nsid }),
            false => Ok(()),
        }
    }

    /// Applies metad's decision. A discarded slice becomes incomplete or is deleted.
    pub(super) fn release_slice(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        keep: bool,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        let slice = self
            .slices
            .get(&nsid.0)
            .filter(|it| it.held && it.removing.is_none());
        let spec = slice.ok_or(StoreFault::UnknownSlice { nsid })?.spec;
        let ticket = if keep {
            self.mark_all_regions(nsid)?
        } else if spec.is_deleted_on_discard() {
            return self.remove_slice(id, nsid, out);
        } else {
            self.check_no_clones(nsid, None)?;
            self.slices.get_mut(&nsid.0).expect("just seen").incomplete = true;
            self.journal.append(&Entry::Incomplete(nsid, true));
            None
        };
        self.activate(id, nsid.0, Kind::Entry(Response::Done));
        // The bits are on other pages than the flag, and a checkpoint could capture only the flag.
        match ticket {
            Some(ticket) => self.wait_for(ticket, Waiter::Release(id)),
            None => self.finish_release(id),
        }
        Ok(())
    }

    pub(super) fn finish_release(&mut self, id: CommandId) {
        let nsid = Nsid(self.active_mut(id).nsid);
        let ticket = self.set_held(nsid, false);
        self.wait_for(ticket, Waiter::Finish(id));
    }
}
