//! Tracks what a replication client knows about the one block that is traced for TLA+ validation: the host's requests
//! to that block, and the writes that a store may not have flushed yet.

use super::trace::Trace;
use crate::sim::in_flight::{InFlight, Kind};
use crate::stamp;
use std::collections::VecDeque;
use volume::HostBuffer;

/// What a finished request reveals about the block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ended {
    Failed,
    /// This write was acknowledged. `durable` says whether it was a FUA write.
    Ack {
        number: usize,
        durable: bool,
    },
    /// All acknowledged writes are durable.
    Flushed,
    /// A read returned this write.
    Read(usize),
    /// A read returned other data. The oracle reports the details.
    Foreign,
}

/// A host request that has finished.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request<'a> {
    pub(super) id: u64,
    pub(super) op: InFlight,
    pub(super) next_op: u64,
    pub(super) data: Option<&'a HostBuffer>,
}

/// The host's requests that concern the block.
#[derive(Debug, Default)]
pub(super) struct Requests {
    /// The write in flight.
    writing: Option<u64>,
    /// Requests with this ID or higher were issued while no write or copy of the block was in flight.
    pub(super) quiet_from: u64,
    /// A write of the block was acknowledged after the host's last completed flush.
    unflushed: bool,
}

impl Requests {
    /// Notes that a command of a host's write is sent. Returns the name of the event if it is the write's first
    /// command.
    pub(super) fn write(
        &mut self,
        trace: &mut Trace,
        id: u64,
        op: Option<&InFlight>,
    ) -> Option<&'static str> {
        if self.writing.replace(id) == Some(id) {
            return None;
        }
        trace.sent.push(id);
        let zero = op.is_some_and(InFlight::zeroes);
        Some(if zero { "zero" } else { "write" })
    }

    pub(super) fn end(&mut self, trace: &Trace, request: &Request<'_>) -> Option<Ended> {
        let Request {
            id, op, next_op, ..
        } = *request;
        let hit = (op.start..op.end).contains(&trace.block);
        let quiet = self.writing.is_none() && id >= self.quiet_from;
        let durable = match op.kind {
            Kind::Write { fua } | Kind::Zero { fua } => Some(fua),
            Kind::Discard => Some(false),
            Kind::Flush | Kind::Read => None,
        };
        match (durable.filter(|_| hit), request.data) {
            (Some(_), None) => Some(Ended::Failed),
            (Some(durable), Some(_)) => {
                (self.writing, self.unflushed, self.quiet_from) = (None, !durable, next_op);
                let number = trace.number(id);
                Some(Ended::Ack { number, durable })
            }
            (None, Some(_)) if quiet && op.kind == Kind::Flush => {
                std::mem::take(&mut self.unflushed).then_some(Ended::Flushed)
            }
            (None, Some(HostBuffer::Read(data))) if quiet && hit => {
                let at = usize::try_from(trace.block - op.start).expect("small") * 4096;
                let found =
                    stamp::write_id_of(&data.bytes()[at..at + 4096], trace.block, stamp::HEAD);
                Some(found.map_or(Ended::Foreign, |value| Ended::Read(trace.number(value))))
            }
            (None, _) => None,
        }
    }
}

/// Tracks whether a client has unflushed writes of the block on one store.
#[derive(Debug, Default)]
pub(super) struct FlushState {
    /// A write was acknowledged and no flush has covered it.
    pub(super) unflushed: bool,
    /// For each flush in flight, whether no write of the block was acknowledged since it was sent.
    flushes: VecDeque<bool>,
}

impl FlushState {
    /// Notes an acknowledged write or copy. Flushes that were sent before it need not cover it.
    pub(super) fn answered(&mut self, durable: bool) {
        self.unflushed = !durable;
        if !durable {
            self.flushes.iter_mut().for_each(|covers| *covers = false);
        }
    }

    pub(super) fn sends_flush(&mut self) {
        self.flushes.push_back(true);
    }

    /// Notes an acknowledged flush, and returns whether it covered all writes.
    pub(super) fn flushed(&mut self) -> bool {
        let covers = self.flushes.pop_front().expect("it was sent");
        self.unflushed &= !covers;
        covers
    }

    /// Notes the end of the session, which cancels the flushes in flight.
    pub(super) fn on_disconnect(&mut self) {
        self.flushes.clear();
    }
}
