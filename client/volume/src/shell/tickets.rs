//! Presents the tickets of volumes and views to the servers.
//!
//! On an authenticated association, ShowTicket precedes the first command of every attempt to use a slice: OpenSlice for
//! a volume, and SliceState for a view. The answer to that command tells the core what to do. Without a valid ticket
//! the slice appears not to exist, so the core retries with a backoff. A holder whose epoch has ended is fenced.

use super::associations::{Link, Path};
use super::volume_state::Core;
use super::{PendingCommand, Volumes};
use crate::core::{Command, Event, Position};
use nvmf::initiator::{Failure, Reply, Request};
use reactor::Driver;
use shardmap::map::FREE_SLOT;
use shardmap::units::VolumeId;
use slice::show_ticket::{self, STATUS_REFUSED};

impl Volumes {
    /// Replaces the ticket of a volume or view, and presents it to the connected servers. Returns false for an unknown
    /// volume.
    pub fn set_ticket(&mut self, io: &mut dyn Driver, volume: VolumeId, ticket: Vec<u8>) -> bool {
        let Some(slot) = self.by_id.get(&volume).copied() else {
            return false;
        };
        let entry = self.slots[slot as usize].entry.as_mut();
        let entry = entry.expect("listed in by_id");
        if entry.ticket == ticket || entry.final_event.is_some() {
            return true;
        }
        (entry.ticket, entry.is_ticket_refused) = (ticket, false);
        let ready_sources = match &entry.core {
            Core::View(view) => Some(view.ready()),
            Core::Volume(_) => None,
        };
        let paths = entry.paths.clone().into_iter().enumerate();
        for (index, path) in paths.filter(|(_, path)| path.store != FREE_SLOT) {
            let (at, server) = (Position::new(index), &self.servers[path.server]);
            if !server.is_used_by(slot, at) || !server.is_authenticated() {
                continue;
            }
            if ready_sources.is_some_and(|ready| !ready.has(at)) {
                // The store may have refused the old ticket, so the view asks it again without waiting for its backoff.
                self.work
                    .push_back((slot, self.slot_gen(slot), Event::PathUp(at)));
            } else {
                self.show_ticket(io, slot, path);
            }
        }
        self.drain_events(io);
        self.advance_renewal(io);
        true
    }

    /// Presents the volume's ticket if the command begins an attempt to use the slice.
    pub(super) fn show_ticket_before(
        &mut self,
        io: &mut dyn Driver,
        slot: u32,
        path: Path,
        what: &Command,
    ) {
        let entry = self.slots[slot as usize].entry.as_ref();
        let begins = match entry.expect("the volume exists").core {
            Core::Volume(_) => matches!(what, Command::OpenSlice { .. }),
            Core::View(_) => matches!(what, Command::SliceState),
        };
        if begins && self.servers[path.server].is_authenticated() {
            self.show_ticket(io, slot, path);
        }
    }

    fn show_ticket(&mut self, io: &mut dyn Driver, slot: u32, path: Path) {
        debug_assert!(matches!(self.servers[path.server].link, Link::Ready(_)));
        let entry = self.slots[slot as usize].entry.as_ref();
        let ticket = &entry.expect("the volume exists").ticket;
        if ticket.is_empty() {
            return;
        }
        let request = Request::Vendor {
            nsid: path.nsid.0,
            frame: show_ticket::encode_request(ticket),
        };
        let pending = PendingCommand {
            slot,
            slot_gen: self.slot_gen(slot),
            path,
            of_core: None,
        };
        self.submit_request(io, pending, request);
    }

    /// Records whether a server has accepted the ticket. The core learns of a refusal from the next command.
    pub(super) fn on_ticket_answered(
        &mut self,
        io: &mut dyn Driver,
        slot: u32,
        path: Path,
        result: &Result<Reply, Failure>,
    ) {
        let entry = self.slots[slot as usize].entry.as_mut();
        let entry = entry.expect("the volume exists");
        match result {
            Ok(_) if entry.is_ticket_refused => {
                entry.is_ticket_refused = false;
                self.advance_renewal(io);
            }
            Err(Failure::Status(status))
                if u16::from_be_bytes([status.sct, status.sc]) == STATUS_REFUSED =>
            {
                entry.is_ticket_refused = true;
                self.tickets_refused += 1;
                tracing::warn!(
                    volume = %entry.volume,
                    store = %path.store,
                    address = %self.servers[path.server].address,
                    "the server refused the ticket; waiting for a new one from metad"
                );
            }
            Ok(_) | Err(_) => {}
        }
    }
}
