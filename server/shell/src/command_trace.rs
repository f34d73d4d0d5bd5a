//! Records the commands that stores execute, for the simulator and its checks against the TLA+ models.

use shardmap::units::{BlockRange, Epoch, Generation, Lba, Nsid};
use std::collections::BTreeMap;
use store::{AcceptedBlock, GuessedBlock, MovedBadBlock, StoreFault, StoreOp, StoreRequest};

/// A command that a store has executed, and whose reply is about to be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExecutedCommand {
    pub nsid: Nsid,
    pub association: u64,
    pub action: StoreAction,
}

/// The store actions that the simulator follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreAction {
    Opened(Epoch),
    /// Blocks of the head or of a pending snapshot were written or zeroed.
    Wrote(BlockRange),
    /// All previously acknowledged writes are durable.
    Flushed,
    Stamped,
    /// An out-of-sync slice has added the start of its resilver to its old stamp, which changes no membership.
    RecordedResilver,
    Completed,
    /// The write-intent bits of idle regions were cleared.
    Stable,
    Settled,
    /// A block got a checksum without a write. The client, the healer or the store itself has decided that.
    Accepted(AcceptedBlock),
    MovedBadBlock(MovedBadBlock),
    /// The store has recorded a guess.
    Guessed(GuessedBlock),
    /// A command has failed, because this block is bad. A read also names its generation.
    FailedRead(Lba, Option<Generation>),
    /// A command has failed, because an instant restore has not fetched its blocks in time.
    NotRestored,
}

impl StoreAction {
    /// Returns the action that a command performs, or `None` if the simulator does not follow it.
    pub(crate) fn of(op: &StoreOp) -> Option<Self> {
        if let StoreOp::Write { range, .. } | StoreOp::Zero { range, .. } = op {
            Some(Self::Wrote(*range))
        } else if let StoreOp::OpenSlice { epoch } = op {
            Some(Self::Opened(*epoch))
        } else if let StoreOp::Flush = op {
            Some(Self::Flushed)
        } else if let StoreOp::Stamp(stamp) = op {
            match stamp.unfinished == shardmap::unfinished::Unfinished::Resilver {
                true => Some(Self::RecordedResilver),
                false => Some(Self::Stamped),
            }
        } else if let StoreOp::CompleteSlice(_) = op {
            Some(Self::Completed)
        } else if let StoreOp::ClearMarks { .. } = op {
            Some(Self::Stable)
        } else if let StoreOp::Settle { .. } = op {
            Some(Self::Settled)
        } else {
            None
        }
    }
}

/// The recorded requests that are in flight, by their ID.
#[derive(Debug, Default)]
pub(crate) struct CommandTrace(BTreeMap<u64, ExecutedCommand>);

impl CommandTrace {
    pub(crate) fn begin(&mut self, request: &StoreRequest) {
        if let Some(action) = StoreAction::of(&request.op) {
            let executed = ExecutedCommand {
                nsid: request.slice,
                association: request.association,
                action,
            };
            self.0.insert(request.id, executed);
        }
    }

    /// Ends a request. Returns its record if it succeeded, or if it failed because a block cannot be served.
    pub(crate) fn end(
        &mut self,
        id: u64,
        read_generation: Option<Generation>,
        fault: Option<&StoreFault>,
    ) -> Option<ExecutedCommand> {
        let executed = self.0.remove(&id);
        let Some(fault) = fault else {
            return executed;
        };
        let (nsid, action) = if let StoreFault::Corrupt { nsid, lba, .. }
        | StoreFault::Doubtful { nsid, lba }
        | StoreFault::Lost { nsid, lba }
        | StoreFault::ChecksumLost { nsid, lba } = *fault
        {
            (nsid, StoreAction::FailedRead(lba, read_generation))
        } else if let StoreFault::NotRestoredYet { nsid, .. } = *fault {
            (nsid, StoreAction::NotRestored)
        } else {
            return None;
        };
        Some(ExecutedCommand {
            nsid,
            association: 0,
            action,
        })
    }
}
