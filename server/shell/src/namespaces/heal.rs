//! Collects the corrupt blocks that reads and the scrub find, and submits the store requests that repair them: it
//! rereads a block, and rewrites it with the data that the healer has fetched from another replica.

use super::Slices;
use super::pending::Pending;
use reactor::{Buf, Driver};
use shardmap::units::Generation;
use storaged_core::heal::{BlockLocation, FoundBy, RereadResult};
use store::{
    BadBlock, HealOutcome, LocalOp, LocalResponse, Response, StoreFault, StoreOp, StoreReply,
};

/// Marks the healer's requests. The lowest bit is 1 for a write of fetched data and 0 for a reread.
pub(super) const HEAL_BIT: u64 = 1 << 60;

/// A block that was found to be corrupt or unreadable.
#[derive(Debug)]
pub(crate) struct CorruptBlock {
    pub(crate) store_index: usize,
    pub(crate) rot: BadBlock,
    pub(crate) by: FoundBy,
}

/// A store's answer to a request of the healer.
#[derive(Debug)]
pub(crate) enum HealAnswer {
    Reread(RereadResult),
    /// The result of passing fetched data to the store. `None` means that the store could not write it.
    Rewritten(Option<HealOutcome>),
}

impl Slices {
    /// Records a block for healing if a read of it failed with a checksum or media error.
    pub(super) fn note_corrupt(&mut self, pending: &Pending, fault: &StoreFault) {
        let Some((store_index, generation)) = pending.reads else {
            return;
        };
        let (StoreFault::Corrupt { nsid, lba, .. }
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
        let rot = BadBlock {
            nsid,
            volume: slice.spec.volume,
            generation,
            lba,
        };
        self.corrupt_blocks.push(CorruptBlock {
            store_index,
            rot,
            by: FoundBy::Read,
        });
    }

    pub(crate) fn take_corrupt_blocks(&mut self) -> Vec<CorruptBlock> {
        std::mem::take(&mut self.corrupt_blocks)
    }

    /// Logs the corrupt blocks that were found. Used when healing is disabled.
    pub(crate) fn log_corrupt_blocks(&mut self) {
        for CorruptBlock { rot, .. } in self.corrupt_blocks.drain(..) {
            tracing::error!(%rot, "found a corrupt block");
        }
    }

    pub(crate) fn take_heal_answer(&mut self) -> Option<HealAnswer> {
        self.heal_answers.pop_front()
    }

    /// Rereads a local block before it is healed. The answer is a [`HealAnswer::Reread`].
    pub(crate) fn reread(&mut self, io: &mut dyn Driver, location: BlockLocation) {
        let op = StoreOp::ReadReplica(location.lba, location.generation);
        let id = HEAL_BIT;
        self.submit_control(io, location.store_index, id, location.nsid, op);
    }

    /// Passes another replica's copy of a block to the local store. The answer is a [`HealAnswer::Rewritten`].
    pub(crate) fn rewrite(&mut self, io: &mut dyn Driver, location: BlockLocation, data: Buf) {
        let heal = LocalOp::Heal {
            lba: location.lba,
            generation: location.generation,
            data,
        };
        let id = HEAL_BIT | 1;
        self.submit_local(io, location.store_index, id, location.nsid, heal);
    }

    pub(super) fn on_heal_answer(
        &mut self,
        is_rewrite: bool,
        result: Result<StoreReply, StoreFault>,
    ) {
        let answer = if is_rewrite {
            HealAnswer::Rewritten(match result {
                Ok(StoreReply::Response(Response::Local(LocalResponse::Healed(healed)))) => {
                    Some(healed)
                }
                Ok(_) => unreachable!("a heal request is answered with its outcome"),
                Err(fault) => {
                    tracing::warn!(%fault, "cannot rewrite a corrupt block");
                    None
                }
            })
        } else {
            HealAnswer::Reread(match result {
                // The block has been offloaded, so the store no longer reads its local copy.
                Ok(StoreReply::PartialRead { .. }) => RereadResult::Freed,
                Ok(_) => RereadResult::Intact,
                Err(fault) => reread_result(&fault),
            })
        };
        self.heal_answers.push_back(answer);
    }
}

/// Classifies the error of a failed reread.
fn reread_result(fault: &StoreFault) -> RereadResult {
    match fault {
        StoreFault::Corrupt { .. } | StoreFault::Medium { .. } | StoreFault::Lost { .. } => {
            RereadResult::Corrupt
        }
        StoreFault::UnknownSlice { .. }
        | StoreFault::BlockOffloaded { .. }
        | StoreFault::OutOfRange { .. }
        | StoreFault::ShardNotHere { .. } => RereadResult::Freed,
        StoreFault::NotRestoredYet { .. }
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
        | StoreFault::NoSpaceToFlatten { .. }
        | StoreFault::ParentUnreadable { .. }
        | StoreFault::UnknownTick { .. }
        | StoreFault::NotOffloadedYet { .. }
        | StoreFault::SnapshotOffloaded { .. }
        | StoreFault::OffloadRefused(_)
        | StoreFault::HighWaterMark { .. }
        | StoreFault::NoSpace { .. }
        | StoreFault::ReserveReached { .. }
        | StoreFault::NoPages { .. } => RereadResult::Busy,
    }
}
