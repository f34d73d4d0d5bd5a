//! Cancels the host reads that a core wants to repeat on another replica (rule R3), which returns their buffers.

use super::{PendingCommand, Volumes};
use nvmf::initiator::Failure;
use nvmf::proto::status::Status;
use reactor::Driver;

/// The result of a cancelled read.
pub(super) const CANCELLED: Failure = Failure::Status(Status::ABORTED_BY_REQUEST);

impl Volumes {
    /// Cancels the late reads that have not been answered during this reactor iteration.
    pub(super) fn cancel_late_reads(&mut self, io: &mut dyn Driver) {
        if self.late_reads.is_empty() {
            return;
        }
        let late = std::mem::take(&mut self.late_reads);
        let is_late = |pending: &PendingCommand| {
            let command = pending.of_core.as_ref();
            command.is_some_and(|(id, _)| late.contains(&(pending.slot, pending.slot_gen, *id)))
        };
        let (mut queued, mut events) = (Vec::new(), Vec::new());
        for server in &mut self.servers {
            queued.append(&mut server.take_waiting(|user| is_late(&self.commands[&user])));
        }
        for (user, pending) in self.commands.iter().filter(|(_, pending)| is_late(pending)) {
            if let Some(association) = self.servers[pending.path.server].association() {
                self.initiator
                    .cancel_read(io, association, *user, &mut events);
            }
        }
        for event in events {
            self.on_initiator(io, event);
        }
        for (user, request) in queued {
            let pending = self.commands.remove(&user).expect("it was queued");
            self.on_ended(io, pending, request, Err(CANCELLED));
        }
    }
}
