//! Collects the corrupt blocks that reads and the scrub find, and submits the store requests that repair them: it
//! inspects blocks, sets their checksums, and rewrites them with the data that the healer has fetched.

use super::Slices;
use super::pending::{InspectedRange, Pending};
use reactor::{Buf, Driver};
use shardmap::units::{BlockRange, Blocks, Lba};
use slice::inspect_replica::ReplicaReport;
use slice::recovery::{BlockReport, BlockState, Confirmation};
use storaged_core::heal::{BlockLocation, FoundBy, Inspection};
use store::{
    BadBlock, HealOutcome, HealSource, LocalOp, LocalResponse, Response, Store, StoreFault,
    StoreReply,
};

/// Marks the healer's requests.
pub(super) const HEAL_BIT: u64 = 1 << 60;

/// The healer's request that a store has not answered yet.
#[derive(Clone, Copy, Debug)]
pub(super) enum HealRequest {
    Inspect(InspectedRange),
    Rewrite,
    SetChecksums,
}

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
    Inspected(Inspection),
    /// Whether the store has accepted the checksums.
    ChecksumsSet(bool),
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
        | StoreFault::ChecksumLost { nsid, lba }
        | StoreFault::Medium {
            what: "read",
            nsid,
            lba,
            ..
        }) = *fault
        else {
            return;
        };
        let at = BlockLocation {
            store_index,
            nsid,
            generation,
            lba,
        };
        let Some(rot) = self.bad_block_at(at) else {
            return;
        };
        if let StoreFault::ChecksumLost { .. } = fault {
            return self.blocks_without_checksum.push((store_index, rot));
        }
        self.corrupt_blocks.push(CorruptBlock {
            store_index,
            rot,
            by: FoundBy::Read,
        });
    }

    /// Records a block that a client has marked as lost. The replicas that have reported it may be about to leave, and
    /// the volume would then appear healthy until the next scrub.
    pub(super) fn note_lost(&mut self, at: BlockLocation) {
        let block = self.bad_block_at(at);
        self.lost_blocks
            .extend(block.map(|block| (at.store_index, block)));
    }

    /// Records the lost blocks that another server has asked about. A move may wait for them to be fetched from there,
    /// and the healer may have had no space for them when they were marked (rule V27).
    pub(super) fn note_inspected(&mut self, of: InspectedRange, contents: &[BlockReport]) {
        let blocks = (of.range.start().0..).zip(contents);
        for (lba, _) in blocks.filter(|(_, it)| it.state == BlockState::Lost) {
            self.note_lost(BlockLocation {
                store_index: of.store_index,
                nsid: of.nsid,
                generation: of.generation,
                lba: Lba(lba),
            });
        }
    }

    /// Identifies a block by the generation that wrote it. Returns `None` if the slice is gone.
    fn bad_block_at(&self, at: BlockLocation) -> Option<BadBlock> {
        let (nsid, lba) = (at.nsid, at.lba);
        let slice = self.slice(nsid.0)?;
        let store = self.stores[at.store_index].as_ref();
        let written_in =
            store.and_then(|store| store.generation_that_wrote(nsid, lba, at.generation));
        Some(BadBlock {
            nsid,
            volume: slice.spec.volume,
            generation: written_in.unwrap_or(slice.head),
            lba,
        })
    }

    /// Returns whether any finding or answer waits for the healer.
    pub(crate) fn has_heal_events(&self) -> bool {
        !(self.corrupt_blocks.is_empty()
            && self.lost_blocks.is_empty()
            && self.blocks_without_checksum.is_empty()
            && self.heal_answers.is_empty())
    }

    pub(crate) fn take_corrupt_blocks(&mut self) -> Vec<CorruptBlock> {
        std::mem::take(&mut self.corrupt_blocks)
    }

    pub(crate) fn take_lost_blocks(&mut self) -> Vec<(usize, BadBlock)> {
        std::mem::take(&mut self.lost_blocks)
    }

    pub(crate) fn take_blocks_without_checksum(&mut self) -> Vec<(usize, BadBlock)> {
        std::mem::take(&mut self.blocks_without_checksum)
    }

    /// Logs the corrupt blocks that were found. Used when healing is disabled.
    pub(crate) fn log_corrupt_blocks(&mut self) {
        self.blocks_without_checksum.clear();
        self.lost_blocks.clear();
        for CorruptBlock { rot, .. } in self.corrupt_blocks.drain(..) {
            tracing::error!(%rot, "found a corrupt block");
        }
    }

    pub(crate) fn take_heal_answer(&mut self) -> Option<HealAnswer> {
        self.heal_answers.pop_front()
    }

    fn submit_heal(
        &mut self,
        io: &mut dyn Driver,
        at: BlockLocation,
        request: HealRequest,
        op: LocalOp,
    ) {
        assert!(
            self.heal_request.replace(request).is_none(),
            "one request at a time"
        );
        self.submit_local(io, at.store_index, HEAL_BIT, at.nsid, op);
    }

    /// Inspects local blocks, and watches for writes to them. The answer is a [`HealAnswer::Inspected`].
    pub(crate) fn inspect(&mut self, io: &mut dyn Driver, start: BlockLocation, blocks: Blocks) {
        let BlockLocation {
            store_index,
            nsid,
            generation,
            lba,
        } = start;
        let size_blocks = self.slice(nsid.0).map_or(0, |slice| slice.spec.size_blocks);
        let left = u32::try_from(size_blocks.saturating_sub(lba.0)).unwrap_or(u32::MAX);
        let range = BlockRange::new(lba, Blocks(left.clamp(1, blocks.0))).expect("in a volume");
        if let Some(store) = &mut self.stores[store_index] {
            store.watch_writes(nsid, range, generation);
        }
        let request = HealRequest::Inspect(InspectedRange {
            store_index,
            nsid,
            range,
            generation,
        });
        self.submit_heal(io, start, request, LocalOp::Inspect(range, generation));
    }

    /// Inspects a block in the newest generation that inherits it. Returns false if there is none.
    pub(crate) fn inspect_inherited(&mut self, io: &mut dyn Driver, at: BlockLocation) -> bool {
        let store = self.stores[at.store_index].as_ref();
        let newest = store.and_then(|it| it.newest_to_inherit(at.nsid, at.lba, at.generation));
        if let Some(generation) = newest {
            self.inspect(io, BlockLocation { generation, ..at }, Blocks(1));
        }
        newest.is_some()
    }

    fn untouched_blocks(&self, store_index: usize) -> Vec<Lba> {
        self.stores[store_index]
            .as_ref()
            .map(Store::untouched_blocks)
            .unwrap_or_default()
    }

    /// Passes another replica's copy of a block to the local store. The answer is a [`HealAnswer::Rewritten`]. Returns
    /// false instead if the block has been written since its inspection, possibly with the same checksum.
    pub(crate) fn rewrite(
        &mut self,
        io: &mut dyn Driver,
        location: BlockLocation,
        source: HealSource,
        data: Buf,
    ) -> bool {
        let (lba, generation) = (location.lba, location.generation);
        let is_untouched = self.untouched_blocks(location.store_index).contains(&lba);
        if is_untouched {
            let heal = LocalOp::Heal {
                lba,
                generation,
                source,
                data,
            };
            self.submit_heal(io, location, HealRequest::Rewrite, heal);
        }
        is_untouched
    }

    /// Sets the checksums of the blocks that have not been written since their inspection. The answer is a
    /// [`HealAnswer::ChecksumsSet`].
    pub(crate) fn set_checksums(
        &mut self,
        io: &mut dyn Driver,
        start: BlockLocation,
        mut blocks: Vec<Confirmation>,
    ) {
        let untouched = self.untouched_blocks(start.store_index);
        blocks.retain(|block| untouched.binary_search(&block.lba).is_ok());
        let generation = start.generation;
        self.submit_heal(
            io,
            start,
            HealRequest::SetChecksums,
            LocalOp::SetChecksums { generation, blocks },
        );
    }

    /// Completes a store's answer to an inspection. Returns `None` if the store or the slice is gone.
    pub(super) fn replica_report(
        &self,
        of: InspectedRange,
        contents: Vec<BlockReport>,
    ) -> Option<ReplicaReport> {
        let store = self.stores[of.store_index].as_ref()?;
        store.replica_report(of.nsid, of.range, of.generation, contents)
    }

    pub(super) fn on_heal_answer(&mut self, result: Result<StoreReply, StoreFault>) {
        let request = self
            .heal_request
            .take()
            .expect("a store answers each request once");
        if let (HealRequest::Rewrite | HealRequest::SetChecksums, Err(fault)) = (request, &result) {
            tracing::warn!(%fault, "cannot repair a block");
        }
        let answer = match request {
            HealRequest::SetChecksums => HealAnswer::ChecksumsSet(result.is_ok()),
            HealRequest::Rewrite => HealAnswer::Rewritten(match result {
                Ok(StoreReply::Response(Response::Local(LocalResponse::Healed(healed)))) => {
                    Some(healed)
                }
                Ok(_) => unreachable!("a heal request is answered with its outcome"),
                Err(_) => None,
            }),
            HealRequest::Inspect(range) => HealAnswer::Inspected(match result {
                Ok(StoreReply::Response(Response::Inspected(contents))) => self
                    .replica_report(range, contents)
                    .map_or(Inspection::Busy, Inspection::Report),
                Ok(_) => unreachable!("an inspection is answered with its reports"),
                Err(
                    StoreFault::UnknownSlice { .. }
                    | StoreFault::Held { .. }
                    | StoreFault::OutOfRange { .. }
                    | StoreFault::ShardNotHere { .. },
                ) => Inspection::Freed,
                Err(_) => Inspection::Busy,
            }),
        };
        self.heal_answers.push_back(answer);
    }
}
