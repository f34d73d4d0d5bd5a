//! Decides the state of each block that was read (rule I1 in `docs/internals/replication-integrity.md`), and what that
//! means for the read, the scrub or the copy.

use super::active::Purpose;
use super::checksum_cache::{Check, Span};
use super::checksum_log::Mode;
use super::errors::StoreFault;
use super::format::checksums::UNKNOWN;
use super::io::{CommandId, Outbox};
use super::status::{BadBlock, Stamp};
use super::unchecked::Suspicion;
use super::{Core, Kind};
use shardmap::map::Shape;
use shardmap::units::{Generation, Lba, MembershipSeq, Nsid};
use slice::recovery::BlockState;
use smallvec::SmallVec;

/// The result of verifying one block.
#[derive(Clone, Copy, Debug)]
pub(super) struct VerifiedBlock {
    /// The block's number in the data area.
    pub(super) number: u64,
    pub(super) state: BlockState,
    /// The stored checksum, or `None` if it does not apply, for example because the block was being written.
    pub(super) stored: Option<u32>,
    /// The checksum of the content.
    pub(super) read: u32,
}

impl VerifiedBlock {
    pub(super) const fn is_readable(&self) -> bool {
        matches!(self.state, BlockState::Proven | BlockState::Unverified)
    }

    fn has_checksum(&self) -> bool {
        self.stored.is_some_and(|stored| stored != UNKNOWN)
    }

    /// Returns whether the block lacks a checksum, and nothing shows that it is bad.
    pub(super) fn lacks_checksum(&self) -> bool {
        self.stored == Some(UNKNOWN) && self.state.has_digest()
    }
}

pub(super) type VerifiedBlocks = SmallVec<VerifiedBlock, 32>;

/// Returns whether a slice's shape and stamp prove that its volume has only one copy of each shard.
///
/// A slice of an added replica also has a shape with one replica. As many slots as its stride can be a narrower replica
/// set and a part of its own, unless the volume still has the members with which it was created.
fn is_unreplicated(shape: Shape, stamp: &Stamp) -> bool {
    let fills_stride = stamp.members.iter().count() == usize::from(shape.stride);
    let has_first_members = stamp.seq <= MembershipSeq(1) && stamp.isr == stamp.members;
    shape.replicas == 1
        && (stamp.members.is_empty() || fills_stride && (shape.stride == 1 || has_first_members))
}

impl Core {
    /// Returns whether a present block without a checksum has lost it.
    pub fn all_checksummed(&self) -> bool {
        self.sb.all_checksummed && self.checksum_log.is_active() && self.has_checksums()
    }

    /// Returns the state of a block of the data area that a slice reads, from its stored and its actual checksum.
    pub(crate) fn block_state(&self, nsid: Nsid, block: u64, stored: u32, read: u32) -> BlockState {
        assert_ne!(read, UNKNOWN, "no block has the checksum UNKNOWN");
        if stored == read {
            BlockState::Proven
        } else if self.is_failed(block) || self.is_filler(read) {
            BlockState::Lost
        } else if self.integrity.findings.is_bad_content(block, read) {
            BlockState::Corrupt
        } else if stored == UNKNOWN && self.all_checksummed() {
            BlockState::ChecksumLost
        } else if stored == UNKNOWN {
            BlockState::Unverified
        } else if self.is_block_unchecked(nsid.0, block) {
            BlockState::Doubtful
        } else {
            BlockState::Corrupt
        }
    }

    pub(super) fn is_failed(&self, block: u64) -> bool {
        self.failed.mask(Span::of_block(block)) != 0
    }

    /// Returns whether content that no stored checksum supports is the filler of a lost block. A store that serves
    /// blocks without a checksum cannot tell, because one of those might have the filler's checksum by chance.
    pub(crate) fn is_filler(&self, read: u32) -> bool {
        self.sb.filler.has_checksum(read) && self.all_checksummed()
    }

    /// Describes a block that cannot be compared with a checksum.
    pub(super) fn unverifiable(&self, number: u64, was_read: bool) -> VerifiedBlock {
        let state = match (self.is_failed(number), was_read) {
            (true, _) => BlockState::Lost,
            (false, true) => BlockState::Unverified,
            (false, false) => BlockState::Unreadable,
        };
        VerifiedBlock {
            number,
            state,
            stored: None,
            read: UNKNOWN,
        }
    }

    /// Compares the checksums of a read with the stored ones, which must be cached.
    pub(super) fn verify_blocks(
        &self,
        nsid: u32,
        check: Check,
        sums: &[u32],
        into: &mut VerifiedBlocks,
    ) {
        let checksums = self.checksums.as_ref().expect("the store has checksums");
        for ((number, stored), &read) in check.span.numbers().zip(checksums.stored(check)).zip(sums)
        {
            into.push(match stored {
                None if self.is_filler(read) => VerifiedBlock {
                    state: BlockState::Lost,
                    ..self.unverifiable(number, true)
                },
                None => self.unverifiable(number, true),
                Some(expected) => {
                    let state = self.block_state(Nsid(nsid), number, expected, read);
                    VerifiedBlock {
                        number,
                        state,
                        stored,
                        read,
                    }
                }
            });
        }
    }

    /// Returns the slice and the generation that own a block which the slice reads at `lba`. Returns `None` if no read
    /// reaches the block any more, because it is unmapped, offloaded, or hidden by newer data of its owner.
    pub(super) fn location_of_block(&self, nsid: u32, lba: Lba, block: u64) -> Option<BadBlock> {
        let extent = *Span::of_block(block).extents().start();
        self.parent_chain(nsid, u32::MAX)
            .iter()
            .find_map(|(slice, upto)| {
                let (leaf, index) = slice.locate(lba);
                let mut cells = slice.leaves.get(&leaf)?.cells(index, *upto);
                let (written_in, _) = cells.find(|(_, cell)| cell.physical == Some(extent))?;
                let generation = Generation(slice.generations.owner_of(written_in));
                let shown = self.own_block(slice.spec.nsid, lba, generation);
                (shown == Some(block)).then_some(BadBlock {
                    nsid: slice.spec.nsid,
                    volume: slice.spec.volume,
                    generation,
                    lba,
                })
            })
    }

    /// Returns whether a block belongs to a pending snapshot, and the head no longer shows it. metad may have deleted
    /// that snapshot, and no client then repairs the block after a crash. A mismatch is therefore reported only once the
    /// snapshot is complete (rule I3).
    pub(super) fn may_be_abandoned(&self, nsid: u32, lba: Lba, block: u64) -> bool {
        self.location_of_block(nsid, lba, block).is_some_and(|at| {
            let slice = &self.slices[&at.nsid.0];
            let is_pending = slice.generations.snapshots().get(&at.generation.0) == Some(&true);
            is_pending
                && slice.check_writable(at.generation).is_ok()
                && self.own_block(at.nsid, lba, Generation(0)) != Some(block)
        })
    }

    /// Returns whether the store accepts a block's content by itself, because no other replica can decide (rule I6).
    /// A replica that is out of sync counts too: it may have the good copy, and no resilver would compare that block.
    /// So do the replicas of a parent from which the block is inherited, because it may have more than its clone.
    fn decides_alone(&self, id: CommandId, lba: Lba, block: &VerifiedBlock) -> bool {
        let active = self.active[id.0 as usize].as_ref().expect("admitted");
        let owner = self.location_of_block(active.nsid, lba, block.number);
        let may_accept = !matches!(&active.kind, Kind::Read { purpose, .. } if !matches!(purpose, Purpose::Host | Purpose::Compare));
        let awaits_client = self.is_block_unchecked(active.nsid, block.number);
        let is_alone = |nsid: u32| {
            let slice = &self.slices[&nsid];
            !slice.incomplete
                && (slice.spec.open_access
                    || !awaits_client && is_unreplicated(slice.spec.shape, &slice.stamp))
        };
        may_accept && is_alone(active.nsid) && owner.is_none_or(|it| is_alone(it.nsid.0))
    }

    /// Accepts the blocks of a read on which the store decides alone. Returns false if the read must first wait for its
    /// guesses to become durable.
    pub(super) fn adopt_blocks(
        &mut self,
        id: CommandId,
        lba: Lba,
        check: &mut Check,
        blocks: &mut [VerifiedBlock],
    ) -> bool {
        let (nsid, durable) = (self.active_mut(id).nsid, check.guessed);
        for (block, nth) in blocks.iter_mut().zip(0..) {
            let lba = Lba(lba.0 + nth);
            if !block.state.needs_confirm() || !self.decides_alone(id, lba, block) {
                continue;
            }
            if durable >> nth & 1 == 1 {
                self.counts.blocks_doubtful += u64::from(block.state == BlockState::Doubtful);
                self.accept_content(nsid, lba, block, true);
                (block.state, block.stored) = (BlockState::Unverified, Some(block.read));
            } else {
                self.record_guess(nsid, lba, block);
                check.guessed |= 1 << nth;
            }
        }
        check.guessed == durable
    }

    /// Counts verified blocks, and records which of them are checked.
    fn note_verified(&mut self, nsid: u32, blocks: &[VerifiedBlock]) {
        for block in blocks {
            self.counts.blocks_verified += u64::from(block.state == BlockState::Proven);
            self.counts.blocks_unverified += u64::from(block.state == BlockState::Unverified);
        }
        let checked = blocks
            .iter()
            .filter(|b| matches!(b.state, BlockState::Proven | BlockState::Corrupt));
        self.mark_checked(nsid, checked.map(|block| block.number));
        if !self.integrity.findings.is_empty() {
            let proven = blocks.iter().filter(|b| b.state == BlockState::Proven);
            proven.for_each(|block| self.remove_reminder(block.number));
        }
    }

    /// Continues a read or a scrub whose blocks from `lba` on were compared with their checksums.
    pub(super) fn on_read_verified(
        &mut self,
        id: CommandId,
        lba: Lba,
        learn: bool,
        blocks: &[VerifiedBlock],
        out: &mut Outbox,
    ) {
        let nsid = self.active_mut(id).nsid;
        self.note_verified(nsid, blocks);
        for (block, lba) in blocks.iter().zip((lba.0..).map(Lba)) {
            if block.state == BlockState::Corrupt {
                // The block may have been doubtful until a discard or an offload replaced it during this read.
                if self.location_of_block(nsid, lba, block.number).is_some()
                    && !self.may_be_abandoned(nsid, lba, block.number)
                {
                    self.note_corrupt(nsid, block.number, block.read);
                }
            } else if block.state == BlockState::Doubtful {
                self.suspect(
                    nsid,
                    lba,
                    block.number,
                    Suspicion::Mismatch(block.read),
                    out,
                );
            } else if block.state == BlockState::ChecksumLost {
                self.suspect(nsid, lba, block.number, Suspicion::Unrepaired, out);
                self.add_reminder(nsid, lba, block.number);
            } else if block.state == BlockState::Lost && block.has_checksum() {
                self.suspect(nsid, lba, block.number, Suspicion::Unreadable, out);
            } else if learn && block.lacks_checksum() && self.checksum_log.mode == Mode::Off {
                self.set_checksum(block.number, block.read);
            }
        }
        self.on_blocks_read(id, lba, blocks, None, out);
    }

    /// Ends one device read of a command. `error` is the device's error, if any.
    pub(super) fn on_blocks_read(
        &mut self,
        id: CommandId,
        lba: Lba,
        blocks: &[VerifiedBlock],
        error: Option<StoreFault>,
        out: &mut Outbox,
    ) {
        let active = self.active[id.0 as usize].as_ref().expect("admitted");
        let Kind::Read { purpose, .. } = &active.kind else {
            self.on_scrubbed(id, lba, blocks, out);
            return self.on_data_done(id, Ok(()), out);
        };
        if let Purpose::Inspect(_) = purpose {
            self.on_inspected(id, lba, blocks, out);
            return self.on_data_done(id, Ok(()), out);
        }
        let is_served = |block: &VerifiedBlock| {
            block.is_readable()
                || matches!(
                    (purpose, block.state),
                    (Purpose::Replica, BlockState::Doubtful)
                )
        };
        let bad = blocks
            .iter()
            .zip(lba.0..)
            .find(|(block, _)| !is_served(block));
        let fault = error.or_else(|| {
            bad.map(|(block, lba)| self.fault_of(Nsid(active.nsid), Lba(lba), block, purpose))
        });
        self.on_data_done(id, fault.map_or(Ok(()), Err), out);
    }

    fn fault_of(
        &self,
        nsid: Nsid,
        lba: Lba,
        block: &VerifiedBlock,
        purpose: &Purpose,
    ) -> StoreFault {
        match block.stored.filter(|_| block.state != BlockState::Lost) {
            None => StoreFault::Lost { nsid, lba },
            Some(_) if self.is_block_unchecked(nsid.0, block.number) => {
                StoreFault::Doubtful { nsid, lba }
            }
            // This store will never accept the content, so the healer of another replica must not wait for that.
            Some(UNKNOWN)
                if block.state == BlockState::Corrupt && matches!(purpose, Purpose::Replica) =>
            {
                StoreFault::Lost { nsid, lba }
            }
            Some(UNKNOWN) => StoreFault::ChecksumLost { nsid, lba },
            Some(written) => StoreFault::Corrupt {
                nsid,
                lba,
                written,
                read: block.read,
            },
        }
    }

    /// Returns whether a backward merge has read a block that [may be abandoned](Self::may_be_abandoned), or whose
    /// snapshot was dropped meanwhile. No client has repaired such a block after a crash, and no read reaches it.
    fn copies_abandoned(&self, nsid: u32, block: u64) -> bool {
        let lba = self.merge.backward.as_ref().and_then(|it| it.lba_of(block));
        lba.is_some_and(|lba| {
            self.location_of_block(nsid, lba, block).is_none()
                || self.may_be_abandoned(nsid, lba, block)
        })
    }

    /// Continues a merge or a flatten whose source blocks were compared with their checksums.
    pub(super) fn on_copy_verified(
        &mut self,
        from: Span,
        to: Span,
        blocks: &[VerifiedBlock],
        out: &mut Outbox,
    ) {
        let nsid = self.copying_slice();
        self.note_verified(nsid, blocks);
        for (block, copy) in blocks.iter().zip(to.numbers()) {
            if block.state == BlockState::Corrupt && !self.copies_abandoned(nsid, block.number) {
                self.note_corrupt(nsid, block.number, block.read);
            }
            // Copying a block proves nothing about its content.
            if block.lacks_checksum() && self.checksum_log.mode != Mode::Off {
                self.set_checksum(copy, UNKNOWN);
            }
        }
        let bad = blocks
            .iter()
            .zip(0..)
            .find(|(block, _)| !block.is_readable());
        if let (Some(batch), Some((_, nth))) = (&mut self.flatten_batch, bad) {
            batch.fail(from, nth);
        }
        if bad.is_some() && self.merge.relocation.is_some() {
            return self.on_damage_relocated(from, to, blocks, out);
        }
        self.on_copied(from, bad.is_none(), out);
    }
}
