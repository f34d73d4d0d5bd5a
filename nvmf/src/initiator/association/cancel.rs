//! Cancels a read, so that the caller can use its buffer while the target still owes the answer.
//!
//! The target is not told. The request leaves its slot, and the connection discards the data of an empty slot.

use super::Association;
use crate::initiator::connection::Pending;
use crate::initiator::{Failure, InitiatorEvent, Request};
use crate::proto::host::QueueId;
use crate::proto::status::Status;
use reactor::Driver;

impl Association {
    pub(in crate::initiator) fn cancel_read(
        &mut self,
        io: &mut dyn Driver,
        user: u64,
        events: &mut Vec<InitiatorEvent>,
    ) {
        let connection = &mut self.connections[QueueId::Io.index()];
        let is_match = |pending: &Pending| {
            pending.user == user && matches!(pending.request, Request::Read { .. })
        };
        let index = connection
            .pending
            .iter()
            .position(|slot| slot.as_ref().is_some_and(is_match));
        let Some(index) = index.filter(|_| self.ending.is_none()) else {
            return;
        };
        match connection.receive_into(index) {
            // The kernel may write to the buffer until this receive has completed.
            Some(receive) => {
                connection.cancelling = Some(index);
                io.cancel(receive);
            }
            None => self.return_cancelled(index, events),
        }
    }

    /// Returns a cancelled read to the caller. No receive may refer to its buffer.
    pub(super) fn return_cancelled(&mut self, index: usize, events: &mut Vec<InitiatorEvent>) {
        let connection = &mut self.connections[QueueId::Io.index()];
        let Pending { user, request, .. } = connection.pending[index]
            .take()
            .expect("initiator: the read is in flight");
        connection.pending_reads.remove(&request);
        self.cancelled_reads += 1;
        events.push(InitiatorEvent::Done {
            association: self.id,
            user,
            request,
            result: Err(Failure::Status(Status::ABORTED_BY_REQUEST)),
        });
    }
}
