//! Holds the in-memory state of a *slice*, the part of one volume that this store holds: its extent map, its
//! generations (the snapshots and the writable head), its write-intent bits and the client's session.

use super::checksum_journal::SyncPoint;
use super::errors::StoreFault;
use super::flatten_cursor::FlattenCursor;
use super::format::page::{LEAF_BLOCKS, PageHead, PageKind};
use super::format::superblock::Superblock;
use super::generations::{Changes, Generations};
use super::io::{CommandId, Drain};
use super::journal::Ticket;
use super::leaf::Leaf;
use super::merge_backlog::Merging;
use super::restore_progress::{self, RestoreProgress};
use super::status::{SliceSpec, SliceState, Stamp};
use super::write_history::WriteHistory;
use super::written_blocks::WrittenBlocks;
use roaring::RoaringBitmap;
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::{BlockRange, Epoch, Generation, Incarnation, OpenId, ShardIndex, WriteTick};
use shardmap::units::{EXTENT_BLOCKS, Lba};
use slice::history::IssuedOpenId;
use slice::{Members, StoreSpace};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// An association's right to do IO.
#[derive(Clone, Copy, Debug)]
pub(super) struct Session {
    pub(super) association: u64,
    /// The first tick of this session. All later ticks were issued to it.
    pub(super) first_tick: u64,
}

/// A session that is waiting for the commands of earlier sessions to finish.
#[derive(Clone, Copy, Debug)]
pub(super) struct Opening {
    pub(super) command: CommandId,
    pub(super) association: u64,
    pub(super) interval: u64,
    pub(super) ticket: Option<Ticket>,
}

/// Free extents and metadata pages that are kept for reservations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Claim {
    pub(super) extents: u64,
    pub(super) pages: u64,
}

#[derive(Debug)]
pub(super) struct Slice {
    pub(super) spec: SliceSpec,
    pub(super) page: u32,
    pub(super) epoch: Epoch,
    pub(super) stamp: Stamp,
    pub(super) incomplete: bool,
    /// See [`SliceState::held`].
    pub(super) held: bool,
    pub(super) generations: Generations,
    pub(super) changes: Changes,
    pub(super) merging: Merging,
    /// The progress of the restore, while the slice is being restored from a backup.
    pub(super) restore: RestoreProgress,
    pub(super) flatten: FlattenCursor,
    pub(super) leaves: BTreeMap<u32, Leaf>,
    /// The number of physical extents in all leaves.
    pub(super) allocated: u64,
    pub(super) reserved_bytes: u64,
    /// The extents of its snapshots at their last count, if the reservation excludes them.
    pub(super) excluded_extents: Option<u64>,
    /// The part of the reservation that is not allocated.
    pub(super) claim: Claim,
    pub(super) marks: RoaringBitmap,
    /// Write-intent bits whose journal entries are not durable yet.
    pub(super) marking: BTreeMap<u32, Ticket>,
    /// The metadata page for each window of write-intent bits.
    pub(super) mark_pages: BTreeMap<u32, u32>,
    pub(super) writes: WriteHistory,
    pub(super) written: WrittenBlocks,
    /// Covers the writes that had finished when the last Settle arrived.
    pub(super) last_settle: Option<SyncPoint>,
    pub(super) tick: u64,
    /// The writes and zeroes that the slice has received since the store opened (rule Z4).
    pub(super) write_count: u64,
    /// The open IDs of the volume's other stores, as the last client knew them (rule Z6).
    pub(super) peer_open_ids: Vec<IssuedOpenId>,
    pub(super) session: Option<Session>,
    pub(super) opening: Option<Opening>,
    /// The newest epoch whose open has seen the earlier commands finish, and the end of the checksum log at that time.
    pub(super) drained_for: Option<(Epoch, u64)>,
    pub(super) closing: Vec<(CommandId, u64)>,
    pub(super) removing: Option<(CommandId, u64)>,
    /// Associations whose session was revoked by a newer one. Each stays here until it closes or opens the slice again.
    pub(super) revoked: BTreeSet<u64>,
    /// The commands in flight, grouped so that a session change can wait for the earlier ones.
    pub(super) drain: Drain,
}

impl Slice {
    pub(super) fn new(spec: SliceSpec, page: u32, tick: u64) -> Self {
        Self {
            spec,
            page,
            epoch: Epoch(0),
            stamp: Stamp::default(),
            incomplete: false,
            held: false,
            generations: if spec.restoring {
                restore_progress::initial_generations()
            } else {
                Generations::default()
            },
            changes: Changes::default(),
            merging: Merging::default(),
            restore: RestoreProgress::default(),
            flatten: FlattenCursor::default(),
            leaves: BTreeMap::new(),
            allocated: 0,
            reserved_bytes: 0,
            excluded_extents: None,
            claim: Claim::default(),
            marks: RoaringBitmap::new(),
            marking: BTreeMap::new(),
            mark_pages: BTreeMap::new(),
            writes: WriteHistory::default(),
            written: WrittenBlocks::default(),
            last_settle: None,
            write_count: 0,
            peer_open_ids: Vec::new(),
            tick,
            session: None,
            opening: None,
            drained_for: None,
            closing: Vec::new(),
            removing: None,
            revoked: BTreeSet::new(),
            drain: Drain::default(),
        }
    }

    /// Returns the number of blocks in a leaf, which covers one shard or 64 MiB, whichever is smaller.
    pub(super) fn leaf_blocks(&self) -> u32 {
        self.spec.shape.shard_blocks.min(LEAF_BLOCKS)
    }

    pub(super) fn leaf_extents(&self) -> u32 {
        self.leaf_blocks() / EXTENT_BLOCKS
    }

    /// Returns the leaf that contains a block, and the index of the block's extent in that leaf.
    pub(super) fn locate(&self, lba: Lba) -> (u32, u16) {
        let blocks = u64::from(self.leaf_blocks());
        let leaf = u32::try_from(lba.0 / blocks).expect("volume of at most 16 PiB");
        let extent = (lba.0 % blocks) / u64::from(EXTENT_BLOCKS);
        (
            leaf,
            u16::try_from(extent).expect("at most 1 024 extents in a leaf"),
        )
    }

    /// Returns the leaf and the index in it for an extent of the volume, or `None` if the extent is out of range.
    pub(super) fn locate_extent(&self, extent: u64) -> Option<(u32, u16)> {
        let lba = extent.checked_mul(u64::from(EXTENT_BLOCKS))?;
        (lba < self.spec.size_blocks).then(|| self.locate(Lba(lba)))
    }

    /// Converts a leaf and an index in it to the extent's number in the volume.
    pub(super) fn extent_number(&self, leaf: u32, index: u16) -> u64 {
        u64::from(leaf) * u64::from(self.leaf_extents()) + u64::from(index)
    }

    /// Returns the extents of the volume that a leaf describes.
    pub(super) fn extents_of(&self, leaf: u32) -> RangeInclusive<u64> {
        let first = self.extent_number(leaf, 0);
        first..=first + u64::from(self.leaf_extents()) - 1
    }

    pub(super) fn shard_and_part(&self, leaf: u32) -> (u32, u32) {
        let parts = self.spec.shape.shard_blocks / self.leaf_blocks();
        (leaf / parts, leaf % parts)
    }

    /// Returns the leaf number for a part of a shard, or `None` if it is out of range.
    pub(super) fn leaf_of(&self, shard: u32, part: u32) -> Option<u32> {
        let parts = self.spec.shape.shard_blocks / self.leaf_blocks();
        if part >= parts {
            None
        } else {
            shard.checked_mul(parts)?.checked_add(part)
        }
    }

    pub(super) fn admit(&self, association: u64) -> Result<(), StoreFault> {
        let nsid = self.spec.nsid;
        if self.removing.is_some() {
            return Err(StoreFault::UnknownSlice { nsid });
        }
        let current = self.session.is_some_and(|s| s.association == association);
        if current || self.spec.open_access || !enabled(Mechanism::SessionFence) {
            Ok(())
        } else if self.revoked.contains(&association) {
            Err(StoreFault::SessionRevoked { nsid })
        } else {
            Err(StoreFault::NotOpen { nsid })
        }
    }

    /// Checks that the range has at most `max` blocks, lies inside the volume, and touches only shards of this slice.
    pub(super) fn check_range(&self, range: BlockRange, max: u32) -> Result<(), StoreFault> {
        let spec = &self.spec;
        if range.blocks().0 > max {
            return Err(StoreFault::TooLong {
                blocks: range.blocks().0,
                max,
            });
        }
        if range.end().0 > spec.size_blocks {
            return Err(StoreFault::OutOfRange {
                range,
                size_blocks: spec.size_blocks,
            });
        }
        let first = spec.shape.shard_of(range.start()).0;
        let last = spec.shape.shard_of(Lba(range.end().0 - 1)).0;
        let missing = (first..=last).find(|s| !spec.shape.holds(spec.position, ShardIndex(*s)));
        match missing {
            None => Ok(()),
            Some(shard) => Err(StoreFault::ShardNotHere {
                nsid: spec.nsid,
                shard: ShardIndex(shard),
            }),
        }
    }

    /// Returns the slice's status. `clean` is whether the store's previous stop was clean.
    /// Only an unchecked slice has `peers`: the crash peers of its last crash, and those of earlier ones.
    pub(super) fn state(
        &self,
        sb: &Superblock,
        open_id: OpenId,
        clean: bool,
        space: StoreSpace,
        peers: Option<(Members, Members)>,
        guesses_recorded_index: Option<u64>,
    ) -> SliceState {
        let (crash_peers, earlier_peers) = peers.unwrap_or_default();
        SliceState {
            spec: self.spec,
            epoch: self.epoch,
            stamp: self.stamp,
            incomplete: self.incomplete,
            held: self.held,
            head: Generation(self.generations.head()),
            snapshot_count: u32::try_from(self.generations.snapshots().len()).expect("bounded"),
            mark_count: self.marks.len() + self.marking.len() as u64,
            tick: WriteTick(self.tick),
            incarnation: Incarnation(sb.incarnation),
            lost_at: Incarnation(sb.lost_at),
            clean,
            open_id,
            used_blocks: self.allocated * u64::from(EXTENT_BLOCKS),
            reserved_bytes: self.reserved_bytes,
            offloaded: self.generations.offloaded(),
            changed: self.has_changed_since_offload(),
            unchecked: peers.is_some(),
            crash_peers,
            earlier_peers,
            space,
            guesses_recorded_index,
        }
    }

    pub(super) fn page_head(
        &self,
        kind: PageKind,
        generation: u32,
        (shard, part): (u32, u32),
    ) -> PageHead {
        PageHead {
            kind,
            generation,
            shard,
            part,
            spec: self.spec,
            offloaded: self.generations.offloaded(),
            epoch: self.epoch.0,
            stamp: self.stamp,
            incomplete: self.incomplete,
            held: self.held,
            closed: self.session.is_none(),
        }
    }
}
