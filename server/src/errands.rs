//! What metad must be told or asked, in order, however long it cannot be reached. Nobody waits for it: a server whose
//! metad is away serves, opens stores that come late, and stops.

use crate::event::{Effect, Question};
use control_state::{Command, NewServer, NewStore};
use shardmap::units::StoreId;
use std::collections::VecDeque;
use uuid::Uuid;

/// A question, and what its answer is for. Stores are named by their place, and by what was there when it was asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Errand {
    /// This server, before its stores.
    Server(NewServer),
    /// A store that is open here.
    Store(usize, NewStore),
    /// It is registered: which life of it does metad know?
    Life(usize, Uuid, StoreId),
    /// A store that is not open: which one is it to metad?
    Name(usize, Uuid),
    /// A store was set back: does metad know it?
    SetBack(usize, Uuid),
    /// It does: what of it does nobody else have?
    Ruling(usize, StoreId),
    /// Something of which the answer does not matter.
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

/// One after the other. There are as many as there are stores and slices at most: each is said once.
#[derive(Debug, Default)]
pub(crate) struct Errands {
    waiting: VecDeque<Errand>,
    /// Confirmations of removed slices. They come last, so that a new volume does not wait for a mass deletion.
    removals: VecDeque<Errand>,
    asked: Option<Errand>,
}

impl Errands {
    /// After all others in its queue.
    pub(crate) fn add(&mut self, errand: Errand) {
        if matches!(errand, Errand::Tell(Command::ConfirmSliceGone { .. })) {
            self.removals.push_back(errand);
        } else {
            self.waiting.push_back(errand);
        }
    }

    /// Before all others: it follows from an answer.
    pub(crate) fn add_next(&mut self, errand: Errand) {
        self.waiting.push_front(errand);
    }

    /// Asks the next one, if nothing is asked.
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

    /// What was asked, now that it is answered.
    pub(crate) fn end(&mut self) -> Errand {
        self.asked.take().expect("metad answers what it is asked")
    }
}
