//! Opens and closes the connections of the extra IO queues, as `proto/host/extra_queues.rs` decides.

use super::{Association, Context};
use crate::initiator::connection::Socket;
use crate::initiator::limits::{HEADER_PAGE_BYTES, STAGING_BYTES};
use crate::proto::host::{Event, LostReason, QueueId};
use reactor::{Arena, Driver};

const _: () = assert!(HEADER_PAGE_BYTES == STAGING_BYTES);

/// Returns whether the two buffers of a connection are free, without the reserve for reconnects and without the large
/// slots that requests need.
pub(super) fn has_spare_buffers(arena: &Arena) -> bool {
    let reserved = arena.slot_count(STAGING_BYTES) - arena.unreserved_slot_count(STAGING_BYTES);
    arena.free_slot_count(STAGING_BYTES) >= reserved + 2
}

impl Association {
    pub(in crate::initiator) fn add_io_queue(
        &mut self,
        io: &mut dyn Driver,
        context: &mut Context<'_>,
    ) {
        if let Some(queue) = self.host.next_extra_queue(io.now_ns())
            && matches!(
                self.connections[queue.index()].socket,
                Socket::Unopened | Socket::Closed
            )
            && has_spare_buffers(io.arena())
        {
            tracing::debug!(association = %self.id, to = %self.to, ?queue, "opening an extra IO queue");
            self.step(io, Event::AddQueue, context);
        }
    }

    pub(super) fn close_extra(
        &mut self,
        io: &mut dyn Driver,
        queue: QueueId,
        failure: Option<LostReason>,
    ) {
        if let Some(reason) = failure {
            tracing::info!(association = %self.id, to = %self.to, %reason, "continuing without an extra IO queue");
        }
        match self.connections[queue.index()].socket {
            Socket::Opening(op) => io.cancel(op),
            Socket::Securing(handle) => self.close(io, queue, handle, true),
            // A reset is not retransmitted, so the server could keep the queue ID. No IO command is in flight.
            Socket::Open(handle) => self.close(io, queue, handle, false),
            Socket::Unopened
            | Socket::FallingBack
            | Socket::Terminating(_)
            | Socket::Closing
            | Socket::Closed => {}
        }
    }
}
