//! The queue of commands and queries for metad, which are sent in order however long metad is unreachable.
//!
//! Nothing blocks on this queue: while metad is offline, the server still serves IO, opens stores and shuts down.

use crate::event::{Effect, Question};
use control_state::{Command, NewServer, NewStore};
use shardmap::units::StoreId;
use std::collections::VecDeque;
use uuid::Uuid;

/// A request to metad, with the context needed to handle its answer. A store is identified by its index and by the UUID
/// or ID that it had when the request was queued.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Errand {
    /// Registers this server. It precedes the registration of its stores.
    Server(NewServer),
    /// Registers an open store.
    Store(usize, NewStore),
    /// Looks up the open ID that metad has recorded for a registered store.
    Life(usize, Uuid, StoreId),
    /// Looks up the ID of a store that is not open.
    Name(usize, Uuid),
    /// Looks up whether metad knows a reverted store.
    SetBack(usize, Uuid),
    /// Reports a reverted store that metad knows, and asks which slices it keeps because no other store has their data.
    Ruling(usize, StoreId),
    /// Sends any other command. No further request depends on its answer.
    Tell(Command),
}

impl Errand {
    fn question(&self) -> Question {
        Question::Command(match self {
            Self::Life(_, store, _) | Self::Name(_, store) | Self::SetBack(_, store) => {
                return Question::Find(*store);
            }
            Self::Server(new) => Command::RegisterServer(new.clone()),
            Self::Store(_, new) => Command::RegisterStore(*new),
            Self::Ruling(_, store) => Command::ReportSetBack { store: *store },
            Self::Tell(command) => command.clone(),
        })
    }
}

/// Sends one request at a time. Each is queued once, so the number of stores and slices bounds the length.
#[derive(Debug, Default)]
pub(crate) struct Errands {
    waiting: VecDeque<Errand>,
    /// Confirmations of removed slices. They come last, so that a new volume does not wait for a mass deletion.
    removals: VecDeque<Errand>,
    asked: Option<Errand>,
}

impl Errands {
    /// Appends a request to its queue.
    pub(crate) fn add(&mut self, errand: Errand) {
        if matches!(errand, Errand::Tell(Command::ConfirmSliceGone { .. })) {
            self.removals.push_back(errand);
        } else {
            self.waiting.push_back(errand);
        }
    }

    /// Puts a request at the front, because it follows up on an answer.
    pub(crate) fn add_next(&mut self, errand: Errand) {
        self.waiting.push_front(errand);
    }

    /// Sends the next request, unless one is in flight.
    pub(crate) fn go_on(&mut self, out: &mut Vec<Effect>) {
        if self.asked.is_none() {
            self.asked = self
                .waiting
                .pop_front()
                .or_else(|| self.removals.pop_front());
            let asked = self.asked.iter().map(Errand::question);
            out.extend(asked.map(Effect::Ask));
        }
    }

    /// Takes the request in flight, whose answer has arrived.
    pub(crate) fn end(&mut self) -> Errand {
        self.asked
            .take()
            .expect("an answer has a request in flight")
    }
}
