//! Finds out from the disks' record of damage whether a copy of a block is good, and checks failed reads against that.

use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::bay::Bay;
use crate::sim::metad::{VOLUME, replicas_of};
use crate::stamp::HEAD;
use control_state::Volume;
use reactor::sim::PageHistory;
use shardmap::units::{Generation, Lba, Nsid, ReplicaId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use store::core::format::filler::Filler;
use store::core::format::geometry::Geometry;
use store::hash::block_checksum;
use volume::{StoreState, VolumeStatus};

/// The number of data blocks that one checksum block covers.
const BLOCKS_PER_CHECKSUM_BLOCK: u64 = 63 * 16;

/// The place from which a store reads a block.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BlockCopy {
    pub(crate) bay: Bay,
    pub(crate) offset_bytes: u64,
    pub(super) nsid: Nsid,
    pub(super) block: u64,
}

impl BlockCopy {
    pub(super) fn checksum_offset(self, geometry: &Geometry) -> u64 {
        let index = geometry.data_block(self.offset_bytes) / BLOCKS_PER_CHECKSUM_BLOCK;
        geometry.checksums_block_offset(u32::try_from(index).expect("small"))
    }
}

/// Derives from a store's answers which writes to a slice are settled (rule P2).
#[derive(Debug, Default)]
pub(super) struct Settles {
    /// When the store answered the last two Settles of the session. The open counts as one.
    answered_ns: [u64; 2],
    settled_before_ns: u64,
    pub(super) durable_checksums_since_ns: Option<u64>,
}

impl Settles {
    /// Returns since when the slice has durable checksums, provided that all writes without them are settled.
    pub(super) fn protected_since_ns(&self) -> Option<u64> {
        self.durable_checksums_since_ns
            .filter(|since_ns| *since_ns < self.settled_before_ns)
    }

    pub(super) const fn on_opened(&mut self, now_ns: u64) {
        self.answered_ns = [self.settled_before_ns, now_ns];
    }

    pub(super) const fn on_settled(&mut self, now_ns: u64) {
        self.settled_before_ns = self.answered_ns[0];
        self.answered_ns = [self.answered_ns[1], now_ns];
    }
}

/// What the checks must know about a disk, beyond the history of its pages.
#[derive(Debug, Default)]
pub(crate) struct DiskLedger {
    /// The layout with which the store was last open. It is `None` until the store has the checksum journal.
    pub(super) geometry: Option<Geometry>,
    /// All metadata had two copies when the store was last open.
    pub(super) is_redundant: bool,
    /// The store has been seen with all the protection that an upgrade brings.
    pub(super) is_protected: bool,
    pub(super) settles: BTreeMap<Nsid, Settles>,
    /// When the store has refused to read each corrupt block of a head, since it was opened.
    pub(crate) refused_ns: BTreeMap<(Nsid, u64), u64>,
    pub(super) was_corrupted: bool,
    /// The offsets and checksums of the damaged pages that the store has accepted.
    pub(super) accepted: BTreeSet<(u64, u32)>,
    /// The offsets and write times of the pages that are copies of a block whose checksum may be lost.
    moved_without_checksum: BTreeSet<(u64, u64)>,
}

impl DiskLedger {
    /// Forgets the store's state, because the disk has returned to an earlier state.
    pub(crate) fn on_reverted(&mut self) {
        self.settles.clear();
        self.geometry = None;
        self.is_protected = false;
    }
}

impl Sim {
    /// Returns the blocks of any volume that were ever used.
    pub(super) fn touched_blocks(&self, id: VolumeId) -> Vec<u64> {
        if id == VOLUME {
            return self.oracle.touched();
        }
        if self.is_guest_disk(id) {
            return self.guest_blocks();
        }
        let blocks = self.clones.touched_blocks(id);
        blocks
            .or_else(|| self.neighbours.touched_blocks(id))
            .unwrap_or_default()
    }

    /// Locates a block. Returns `None` if the store is closed, or does not read the block from its disk.
    pub(crate) fn copy_of(
        &self,
        (store, nsid): (ReplicaId, Nsid),
        block: u64,
        generation: Generation,
    ) -> Option<BlockCopy> {
        let location = self.with_store(store.real_id(), |it| {
            it.device_offset(nsid, Lba(block), generation)
        });
        Some(BlockCopy {
            offset_bytes: location?.ok()??,
            bay: self.bay_of(store),
            nsid,
            block,
        })
    }

    pub(super) fn history_of(&self, copy: BlockCopy) -> PageHistory {
        self.medium(copy.bay).history(copy.offset_bytes)
    }

    /// Gives the copy of a bad block the record of its original. The copy of a good block must stay readable.
    pub(super) fn follow_damage(&mut self, bay: Bay, moved: store::MovedBadBlock) {
        let [from, to] = [moved.from_bytes, moved.to_bytes].map(|offset_bytes| BlockCopy {
            bay,
            offset_bytes,
            nsid: moved.nsid,
            block: 0, // only the pages matter
        });
        let content = self.content(bay, to.offset_bytes);
        let checksum = block_checksum(&content);
        let filler = Filler::new(self.disk(bay).uuid.into_bytes(), false);
        if self.is_damaged(from) || filler.has_checksum(checksum) {
            self.medium_mut(bay).damage(to.offset_bytes, &content);
        }
        if self.may_lack_checksum(from) {
            let page = (to.offset_bytes, self.history_of(to).written_ns);
            self.disk_mut(bay)
                .ledger
                .moved_without_checksum
                .insert(page);
        }
    }

    /// Returns whether a disk has ever corrupted or torn anything.
    pub(crate) fn has_had_damage(&self, bay: Bay) -> bool {
        self.disk(bay).ledger.was_corrupted || self.medium(bay).counters().torn_writes > 0
    }

    /// Returns whether a copy is corrupt or torn, and its store has not accepted it.
    pub(crate) fn is_damaged(&self, copy: BlockCopy) -> bool {
        let accepted = &self.disk(copy.bay).ledger.accepted;
        let checksum = || block_checksum(&self.content(copy.bay, copy.offset_bytes));
        self.history_of(copy).is_damaged && !accepted.contains(&(copy.offset_bytes, checksum()))
    }

    pub(super) fn is_settled(&self, copy: BlockCopy) -> bool {
        let settles = self.disk(copy.bay).ledger.settles.get(&copy.nsid);
        settles.is_some_and(|it| self.history_of(copy).written_ns < it.settled_before_ns)
    }

    /// Returns whether a power cut has undone an unsettled overwrite of a copy, but may have kept its checksum (rule J3).
    pub(super) fn may_have_newer_checksum(&self, copy: BlockCopy) -> bool {
        let (medium, ledger) = (self.medium(copy.bay), &self.disk(copy.bay).ledger);
        let (Some(undone_ns), Some(geometry), Some(settles)) = (
            medium.undone_write_ns(copy.offset_bytes),
            &ledger.geometry,
            ledger.settles.get(&copy.nsid),
        ) else {
            return false;
        };
        undone_ns >= settles.settled_before_ns
            && geometry.has_checksums()
            && medium.history(copy.checksum_offset(geometry)).written_ns >= undone_ns
    }

    /// Returns whether a copy's checksum has been damaged or unreadable since the copy was written. A store also drops
    /// the checksum of an unchecked block that it cannot read.
    pub(super) fn may_lack_checksum(&self, copy: BlockCopy) -> bool {
        let has_lost = |geometry: &Geometry| {
            let offset_bytes = copy.checksum_offset(geometry);
            let (medium, written_ns) = (self.medium(copy.bay), self.history_of(copy).written_ns);
            medium.history(offset_bytes).was_damaged_since(written_ns)
                || self
                    .disk(copy.bay)
                    .ledger
                    .moved_without_checksum
                    .contains(&(copy.offset_bytes, written_ns))
                || [offset_bytes, copy.offset_bytes]
                    .into_iter()
                    .any(|at| medium.read_failed_ns(at..at + 1) >= Some(written_ns))
        };
        let store = self.disk(copy.bay).store.expect("the store is open");
        self.with_store(store, |it| {
            it.geometry().has_checksums() && has_lost(it.geometry())
        }) == Some(true)
    }

    /// Returns the copy of a member that has had no reason to fail a read of the block since `since_ns`.
    pub(super) fn good_copy(
        &self,
        volume: &Volume,
        slice: (ReplicaId, Nsid),
        (block, generation): (u64, Generation),
        since_ns: u64,
    ) -> Option<BlockCopy> {
        let copy = self.copy_of(slice, block, generation)?;
        let is_good = self.is_sound_member(volume, slice, since_ns)
            && !self.history_of(copy).was_damaged_since(since_ns)
            && !self.may_lack_checksum(copy)
            && self.has_failed_in_chain(volume, slice, block, generation) == Ok(false);
        is_good.then_some(copy)
    }

    /// Returns whether a store is an open member whose disk has failed no read since `since_ns`.
    fn is_sound_member(
        &self,
        volume: &Volume,
        (store, nsid): (ReplicaId, Nsid),
        since_ns: u64,
    ) -> bool {
        volume.verified
            && volume.isr.contains(&store)
            && self.slice_is_incomplete(store, nsid) == Some(false)
            && !self.is_revert_undetected(volume, store)
            && self.medium(self.bay_of(store)).read_failed_ns(0..u64::MAX) < Some(since_ns)
    }

    /// Returns whether every member's copy of a block is damaged or lost.
    pub(crate) fn has_no_good_copy(
        &self,
        volume: &Volume,
        block: u64,
        generation: Generation,
    ) -> bool {
        let mut members =
            replicas_of(volume, block).filter(|(store, _)| volume.isr.contains(store));
        members.all(|slice| {
            self.copy_of(slice, block, generation)
                .is_some_and(|copy| self.is_damaged(copy))
                || self.has_failed_in_chain(volume, slice, block, generation) == Ok(true)
        })
    }

    /// Returns whether a member has had no reason to fail a read of a block of the head since `since_ns`.
    fn can_serve(
        &self,
        volume: &Volume,
        slice @ (store, nsid): (ReplicaId, Nsid),
        block: u64,
        since_ns: u64,
    ) -> bool {
        let is_hole = self.with_store(store.real_id(), |it| {
            matches!(it.device_offset(nsid, Lba(block), HEAD), Ok(None))
        });
        if self.corruption.answers.was_bad_since(nsid, block, since_ns) {
            false
        } else if is_hole == Some(true) {
            self.is_sound_member(volume, slice, since_ns)
        } else {
            self.good_copy(volume, slice, (block, HEAD), since_ns)
                .is_some()
        }
    }

    /// Records a block that a store has refused to serve, if its copy in the head is really bad.
    pub(super) fn on_failed_read(
        &mut self,
        nsid: Nsid,
        block: u64,
        generation: Option<Generation>,
    ) {
        let record = &self.metad.state.slices[&nsid];
        let (slice, volume) = (
            (record.store, nsid),
            self.metad.state.volumes.get(&record.volume),
        );
        let Some((volume, copy)) = volume.zip(self.copy_of(slice, block, HEAD)) else {
            return;
        };
        if self.is_damaged(copy)
            || self.may_lack_checksum(copy)
            || self.has_failed_in_chain(volume, slice, block, HEAD) == Ok(true)
        {
            let now_ns = self.world.now_ns();
            self.corruption.answers.on_bad_block(nsid, block, now_ns);
            // The store learns nothing about the head if a snapshot has its own copy of the block.
            let read = self.copy_of(slice, block, generation.unwrap_or(HEAD));
            let is_same_copy = read.is_none_or(|it| it.offset_bytes == copy.offset_bytes);
            if is_same_copy && self.is_provably_corrupt(slice, block, HEAD) {
                let (bay, offset) = (copy.bay, copy.offset_bytes);
                self.log(format_args!(
                    "server {bay}: refuses block {block} of {nsid:?} at {offset}"
                ));
                self.disk_mut(copy.bay)
                    .ledger
                    .refused_ns
                    .insert((nsid, block), now_ns);
            }
        }
    }

    /// Checks a read that has failed with a medium error. One of its blocks must lack a good copy on the members that
    /// the client, whose status is given, can reach.
    pub(crate) fn check_failed_read(
        &mut self,
        id: VolumeId,
        status: Option<VolumeStatus>,
        blocks: Range<u64>,
        issued_ns: u64,
    ) {
        let Some((volume, status)) = self.metad.state.volumes.get(&id).zip(status) else {
            return;
        };
        let has_block = |slice @ (store, _): (ReplicaId, Nsid), block| {
            self.can_serve(volume, slice, block, issued_ns)
                && status
                    .stores
                    .get(&store)
                    .is_some_and(|it| it.state == StoreState::InSync && !it.removal_requested)
        };
        if blocks
            .clone()
            .all(|block| replicas_of(volume, block).any(|slice| has_block(slice, block)))
        {
            return self.fail(format!("a read of the blocks {blocks:?} of {id} fails, although each has a good copy on a reachable member"));
        }
        self.rare.note(Rare::ReadWithoutGoodCopy);
    }
}
