//! The queue of commands and queries for metad, which are sent in order however long metad is unreachable.
//!
//! Nothing blocks on this queue: while metad is offline, the server still serves IO, opens stores and shuts down.

use crate::event::{Effect, MetadCall};
use crate::guess_reports::GuessReport;
use control_state::{Command, NewServer, NewStore};
use shardmap::units::StoreId;
use std::collections::VecDeque;
use uuid::Uuid;

/// A request to metad, with the context needed to handle its answer. A store is identified by its index and by the UUID
/// or ID that it had when the request was queued.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MetadRequest {
    /// Registers this server. It precedes the registration of its stores.
    RegisterServer(NewServer),
    /// Registers an open store.
    RegisterStore(usize, NewStore),
    /// Looks up the open ID that metad has recorded for a registered store.
    FindOpenId(usize, Uuid, StoreId),
    /// Repeats that lookup while the store serves.
    RecheckOpenId(usize, Uuid),
    /// Looks up the ID of a store that is not open.
    FindStoreId(usize, Uuid),
    /// Looks up whether metad knows a reverted store.
    FindReverted(usize, Uuid),
    /// Reports a reverted store that metad knows, and asks which slices it keeps because no other store has their data.
    ReportReverted(usize, StoreId),
    /// Reports guessed blocks, which their store then retains for a restored metad.
    ReportGuesses(GuessReport),
    /// Sends any other command. No further request depends on its answer.
    Command(Command),
}

impl MetadRequest {
    fn call(&self) -> MetadCall {
        MetadCall::from(match self {
            Self::FindOpenId(_, store, _)
            | Self::RecheckOpenId(_, store)
            | Self::FindStoreId(_, store)
            | Self::FindReverted(_, store) => {
                return MetadCall::FindStore(*store);
            }
            Self::RegisterServer(new) => Command::RegisterServer(new.clone()),
            Self::RegisterStore(_, new) => Command::RegisterStore(new.clone()),
            Self::ReportReverted(_, store) => Command::ReportReverted { store: *store },
            Self::ReportGuesses(report) => report.command(),
            Self::Command(command) => command.clone(),
        })
    }
}

/// Sends one request at a time. Each is queued once, so the number of stores and slices bounds the length.
#[derive(Debug, Default)]
pub(crate) struct MetadQueue {
    waiting: VecDeque<MetadRequest>,
    /// Confirmations of removed slices. They come last, so that a new volume does not wait for a mass deletion.
    removals: VecDeque<MetadRequest>,
    in_flight: Option<MetadRequest>,
    /// metad was restored after the last request was sent, and may have lost it even if the answer is a success.
    pub(crate) may_be_lost: bool,
}

impl MetadQueue {
    /// Appends a request to its queue.
    pub(crate) fn push_back(&mut self, request: MetadRequest) {
        if matches!(
            request,
            MetadRequest::Command(Command::ConfirmSliceGone { .. })
        ) {
            self.removals.push_back(request);
        } else {
            self.waiting.push_back(request);
        }
    }

    pub(crate) fn push_unless_waiting(&mut self, request: MetadRequest) {
        if !self.waiting.contains(&request) {
            self.push_back(request);
        }
    }

    pub(crate) fn push_commands(&mut self, commands: impl IntoIterator<Item = Command>) {
        for command in commands {
            self.push_back(MetadRequest::Command(command));
        }
    }

    /// Puts a request at the front, because it follows up on an answer.
    pub(crate) fn push_front(&mut self, request: MetadRequest) {
        self.waiting.push_front(request);
    }

    /// Sends the next request, unless one is in flight.
    pub(crate) fn send_next(&mut self, out: &mut Vec<Effect>) {
        if self.in_flight.is_none() {
            self.may_be_lost = false;
            self.in_flight = self
                .waiting
                .pop_front()
                .or_else(|| self.removals.pop_front());
            let in_flight = self.in_flight.iter().map(MetadRequest::call);
            out.extend(in_flight.map(Effect::CallMetad));
        }
    }

    /// Takes the request in flight, whose answer has arrived.
    pub(crate) fn take_in_flight(&mut self) -> MetadRequest {
        self.in_flight
            .take()
            .expect("an answer has a request in flight")
    }
}
