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
        let is_match = |pending: &Pending| {
            pending.user == user && matches!(pending.request, Request::Read { .. })
        };
        let found = QueueId::IO.into_iter().find_map(|queue| {
            let mut slots = self.connections[queue.index()].pending.iter();
            Some((
                queue,
                slots.position(|slot| slot.as_ref().is_some_and(is_match))?,
            ))
        });
        let Some((queue, index)) = found.filter(|_| self.ending.is_none()) else {
            return;
        };
        let connection = &mut self.connections[queue.index()];
        match connection.receive_into(index) {
            // The kernel may write to the buffer until this receive has completed.
            Some(receive) => {
                connection.cancelling = Some(index);
                io.cancel(receive);
            }
            None => self.return_cancelled(queue, index, events),
        }
    }

    /// Returns a cancelled read to the caller. No receive may refer to its buffer.
    pub(super) fn return_cancelled(
        &mut self,
        queue: QueueId,
        index: usize,
        events: &mut Vec<InitiatorEvent>,
    ) {
        let connection = &mut self.connections[queue.index()];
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
