//! Unpacks a cell although the disk cannot read all blocks on either side of its shared extent (ADR 0062).
//!
//! Such a cell is copied block by block. The store reports each unreadable block to the healer, which rewrites it in
//! place, and fails the command meanwhile. If a block stays unreadable, its copy gets the filler and the block's stored
//! checksum. It is then lost on this store, and can still be healed.
//!
//! The store never does that to the only in-sync copy, because its disk may recover.
//!
//! A block that is known to be corrupt, and whose checksum is lost, gets the filler at once. Only a finding marks it as
//! bad, and a finding cannot move atomically with its block, so a plain copy could be guessed after a crash.

use super::block_states::VerifiedBlocks;
use super::checksum_cache::{Check, Requester, Span};
use super::format::checksums::UNKNOWN;
use super::io::{CopyIo, Effect, IoKind, Outbox};
use super::relocation::Move;
use super::slice::Slice;
use super::status::BadBlock;
use super::{Core, Phase};
use crate::limits::{SALVAGE_BLOCKS_MAX, SALVAGE_WAIT_MS};
use shardmap::units::{BLOCK_BYTES, EXTENT_BLOCKS, Lba, Moment};
use slice::recovery::BlockState;
use std::collections::BTreeMap;

/// The blocks of the data area that salvages have failed to read, with the times of the first and the last failure.
#[derive(Debug, Default)]
pub(super) struct UnreadableBlocks(BTreeMap<u64, (Moment, Moment)>);

impl UnreadableBlocks {
    /// Records a failure. Returns whether the block has been unreadable for longer than a disk takes to recover. A
    /// failure that was not repeated within that time may belong to an earlier outage, and is forgotten.
    fn on_failed(&mut self, block: u64, now: Moment) -> bool {
        self.0
            .retain(|_, (_, last)| now < last.plus_ms(SALVAGE_WAIT_MS));
        if self.0.len() >= SALVAGE_BLOCKS_MAX && !self.0.contains_key(&block) {
            return false;
        }
        let (first, last) = self.0.entry(block).or_insert((now, now));
        *last = now;
        now >= first.plus_ms(SALVAGE_WAIT_MS)
    }
}

impl Slice {
    /// Returns whether another store had this block in sync when the slice was last stamped.
    fn has_other_replica(&self, lba: Lba) -> bool {
        let (shape, stamp) = (self.spec.shape, self.stamp);
        // The slots from the stride on belong to other replica sets, whose shapes the store does not know.
        let slots = (0..shape.stride).filter(|slot| shape.holds(*slot, shape.shard_of(lba)));
        let is_in_sync = |slot: &u16| stamp.isr.iter().any(|it| it.index() == usize::from(*slot));
        self.incomplete
            || slots.filter(is_in_sync).count() > 1
            || shape.stride == 1 && stamp.isr == stamp.members && stamp.isr.count() > 1
    }
}

impl Core {
    /// Returns whether the store must examine the source of this copy if the copy fails.
    pub(super) fn is_salvaging(&self, copy: CopyIo) -> bool {
        let batch = self.merge.relocation.as_ref();
        self.has_checksums()
            && matches!(self.phase, Phase::Serving)
            && batch.is_some_and(|batch| batch.move_of(copy.from).is_salvage())
    }

    /// Reads the source of a failed copy, whose error may also have come from its target.
    pub(super) fn read_source(&mut self, copy: CopyIo, out: &mut Outbox) {
        out.push(Effect::ReadMeta {
            io: self.ios.start(IoKind::SalvageRead(copy)),
            offset_bytes: self.block_offset(copy.from.first),
            len_bytes: BLOCK_BYTES,
        });
    }

    /// Replaces the copy of an unreadable block with the filler if the block may be lost. Otherwise the copy fails.
    pub(super) fn on_source_unreadable(&mut self, copy: CopyIo, out: &mut Outbox) {
        if !self.is_salvaging(copy) {
            return self.on_copy_io(copy, None, out);
        }
        let batch = self.merge.relocation.as_ref().expect("it is salvaging");
        let (nsid, it, block) = (batch.nsid, batch.move_of(copy.from), copy.from.first);
        let has_waited = self.unpacking.unreadable.on_failed(block, self.now);
        let slice = &self.slices[&nsid];
        // The checksum of an unchecked block may be outdated, and the client decides on it (rule I3).
        let is_unchecked = self.is_block_unchecked(nsid, block);
        if has_waited
            && self.may_rely_on_filler()
            && slice.has_other_replica(self.lba_of(nsid, it, block))
            && (!is_unchecked || slice.incomplete)
        {
            return self.replace_with_filler(copy, out);
        }
        let bad = self.bad_block_of(nsid, it, block).filter(|_| !is_unchecked);
        out.extend(bad.map(|bad| Effect::Corrupt(vec![bad])));
        self.on_copy_io(copy, None, out);
    }

    /// Returns whether a salvage has copied a corrupt block that no stored checksum would mark as bad in its new place.
    pub(super) fn has_copied_unmarked_damage(&self, copy: CopyIo, sums: &[u32]) -> bool {
        let is_cached = self
            .checksums
            .as_ref()
            .is_some_and(|it| it.is_resident(copy.from));
        if !self.is_salvaging(copy) || !self.may_rely_on_filler() || !is_cached {
            return false;
        }
        let check = Check::new(Requester::Copy { to: copy.to }, copy.from, copy.since);
        let mut blocks = VerifiedBlocks::new();
        self.verify_blocks(self.copying_slice(), check, sums, &mut blocks);
        matches!(blocks[..], [block] if block.state == BlockState::Corrupt && block.stored == Some(UNKNOWN))
    }

    pub(super) fn replace_with_filler(&mut self, copy: CopyIo, out: &mut Outbox) {
        out.push(Effect::WriteMeta {
            io: self.ios.start(IoKind::SalvageFiller(copy)),
            offset_bytes: self.block_offset(copy.to.first),
            bytes: self.filler(),
            durable: false, // like the copies, it is flushed before the map refers to it
        });
    }

    /// Continues as if the copy had read the filler. It is then a bad block that moves with its stored checksum.
    pub(super) fn on_source_replaced(
        &mut self,
        copy: CopyIo,
        result: Result<(), i32>,
        out: &mut Outbox,
    ) {
        let sums = [self.sb.filler.checksum()];
        self.on_copy_io(copy, result.is_ok().then_some(&sums), out);
    }

    /// Reports the lost blocks of a cell that has moved to the healer.
    pub(super) fn on_salvaged(&mut self, nsid: u32, it: Move, out: &mut Outbox) {
        let [from, to] = [it.from, it.to].map(|extent| Span::of_extent(extent).first);
        for within in (0..u64::from(EXTENT_BLOCKS)).filter(|within| it.mask >> within & 1 == 1) {
            if self
                .unpacking
                .unreadable
                .0
                .remove(&(from + within))
                .is_some()
            {
                let bad = self.bad_block_of(nsid, it, to + within);
                out.extend(bad.map(|bad| Effect::Corrupt(vec![bad])));
            }
        }
    }

    /// Returns the address of a block in the source or the target of a move.
    fn lba_of(&self, nsid: u32, it: Move, block: u64) -> Lba {
        let extent = self.slices[&nsid].extent_number(it.leaf, it.key.0);
        Lba(extent * u64::from(EXTENT_BLOCKS) + block % u64::from(EXTENT_BLOCKS))
    }

    fn bad_block_of(&self, nsid: u32, it: Move, block: u64) -> Option<BadBlock> {
        self.location_of_block(nsid, self.lba_of(nsid, it, block), block)
    }
}
