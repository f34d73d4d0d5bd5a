//! The store requests for the repair of corrupt blocks. Reads and the scrub find the blocks, and the healer rereads and
//! rewrites them.

use super::pending::Pending;
use super::{HEAL_BIT, Slices};
use reactor::{Buf, Driver};
use shardmap::units::Generation;
use storaged_core::heal::{Finder, Looked, Place};
use store::{Answer, Healed, LocalAnswer, LocalOp, Rot, StoreFault, StoreOp, StoreReply};

/// A block that was found to be corrupt or unreadable.
#[derive(Debug)]
pub(crate) struct Found {
    pub(crate) store_index: usize,
    pub(crate) rot: Rot,
    pub(crate) by: Finder,
}

/// A store's answer to a request of the healer.
#[derive(Debug)]
pub(crate) enum HealAnswer {
    Looked(Looked),
    /// The result of passing fetched data to the store. `None` means that the store could not write it.
    Offered(Option<Healed>),
}

impl Slices {
    /// Records a block for healing if a read of it failed with a checksum or media error.
    pub(super) fn note_spoiled(&mut self, pending: &Pending, fault: &StoreFault) {
        let Some((store_index, generation)) = pending.reads else {
            return;
        };
        let (StoreFault::Rotten { nsid, lba, .. }
        | StoreFault::Lost { nsid, lba }
        | StoreFault::Medium {
            what: "read",
            nsid,
            lba,
            ..
        }) = *fault
        else {
            return;
        };
        let Some(slice) = self.slice(nsid.0) else {
            return;
        };
        let generation = match generation {
            Generation(0) => slice.head,
            other => other,
        };
        let rot = Rot {
            nsid,
            volume: slice.spec.volume,
            generation,
            lba,
        };
        self.found.push(Found {
            store_index,
            rot,
            by: Finder::Read,
        });
    }

    pub(crate) fn take_found(&mut self) -> Vec<Found> {
        std::mem::take(&mut self.found)
    }

    /// Logs the corrupt blocks that were found. Used when healing is disabled.
    pub(crate) fn log_found(&mut self) {
        for Found { rot, .. } in self.found.drain(..) {
            tracing::error!(%rot, "found a corrupt block");
        }
    }

    pub(crate) fn take_heal_answer(&mut self) -> Option<HealAnswer> {
        self.heal_answers.pop_front()
    }

    /// Rereads a local block before it is healed. The answer is a [`HealAnswer::Looked`].
    pub(crate) fn look(&mut self, io: &mut dyn Driver, place: Place) {
        let op = StoreOp::ReadReplica(place.lba, place.generation);
        let id = HEAL_BIT;
        self.submit_control(io, place.store_index, id, place.nsid, op);
    }

    /// Passes another replica's copy of a block to the local store. The answer is a [`HealAnswer::Offered`].
    pub(crate) fn offer(&mut self, io: &mut dyn Driver, place: Place, data: Buf) {
        let heal = LocalOp::Heal {
            lba: place.lba,
            generation: place.generation,
            data,
        };
        let id = HEAL_BIT | 1;
        self.submit_local(io, place.store_index, id, place.nsid, heal);
    }

    pub(super) fn on_heal_answer(&mut self, offered: bool, result: Result<StoreReply, StoreFault>) {
        let answer = if offered {
            HealAnswer::Offered(match result {
                Ok(StoreReply::Said(Answer::Local(LocalAnswer::Healed(healed)))) => Some(healed),
                Ok(_) => unreachable!("a heal request is answered with its outcome"),
                Err(fault) => {
                    tracing::warn!(%fault, "cannot rewrite a corrupt block");
                    None
                }
            })
        } else {
            HealAnswer::Looked(match result {
                Ok(_) => Looked::Sound,
                Err(fault) => looked(&fault),
            })
        };
        self.heal_answers.push_back(answer);
    }
}

/// Classifies the error of a failed reread.
fn looked(fault: &StoreFault) -> Looked {
    match fault {
        StoreFault::Rotten { .. } | StoreFault::Medium { .. } | StoreFault::Lost { .. } => {
            Looked::Spoiled
        }
        StoreFault::UnknownSlice { .. }
        | StoreFault::OutOfRange { .. }
        | StoreFault::ShardNotHere { .. } => Looked::Gone,
        // An incomplete slice is resilvered first, and the block is reread after that.
        StoreFault::Awaited { .. }
        | StoreFault::Incomplete { .. }
        | StoreFault::Busy { .. }
        | StoreFault::NoBuffer
        | StoreFault::Stopping
        | StoreFault::Poisoned { .. }
        | StoreFault::Open(_)
        | StoreFault::Growth(_)
        | StoreFault::SliceExists { .. }
        | StoreFault::BadSpec { .. }
        | StoreFault::Fenced { .. }
        | StoreFault::SessionRevoked { .. }
        | StoreFault::NotOpen { .. }
        | StoreFault::TooLong { .. }
        | StoreFault::WrongGeneration { .. }
        | StoreFault::UnknownGeneration { .. }
        | StoreFault::TooManySnapshots { .. }
        | StoreFault::TooManyLost { .. }
        | StoreFault::ParentNotComplete { .. }
        | StoreFault::HasClones { .. }
        | StoreFault::UnknownTick { .. }
        | StoreFault::NoSpace { .. }
        | StoreFault::KeptForWhole { .. }
        | StoreFault::NoPages { .. } => Looked::Later,
    }
}
