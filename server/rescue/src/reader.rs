//! Reads a volume or snapshot from its selected replicas. A shard is read from its first source, and the other
//! sources vote on a block that cannot be verified there.

use crate::disks::Disks;
use crate::guesses::Guesses;
use crate::recorded_guesses::RecordedGuesses;
use crate::selection::{Selection, Source};
use crate::source::{BlockSource, ReadError};
use crate::vote;
use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, Lba};
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use store::{BlockFault, BlockState};

pub(crate) const BLOCK: usize = BLOCK_BYTES as usize;
/// The maximum number of blocks in one read from a store.
pub(crate) const READ_BLOCKS_MAX: u32 = 256;

/// The reason why no replica can provide a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Unavailable {
    #[error("the shard is not on these disks")]
    NoReplica,
    #[error("the checksum of the block is corrupt; --accept-unverified uses the data anyway")]
    ChecksumCorrupt,
    #[error(transparent)]
    Block(BlockFault),
}

/// The result of reading one block from all its sources.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Block {
    /// The data matches its checksum, or is a hole.
    Verified,
    /// No replica has a checksum for the data, or the extent map may be outdated.
    Unverified,
    /// The data may have been written just before a crash, or may be corrupt.
    Guessed,
    Unavailable(Unavailable),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadOptions {
    /// The logical sector size to report. The disks do not record it.
    pub sector_size: u32,
    /// Returns blocks whose checksum is corrupt, instead of failing.
    pub accept_unverified: bool,
}

/// A volume or snapshot on a set of disks.
#[derive(Debug)]
pub struct VolumeReader {
    disks: Disks,
    selection: Selection,
    options: ReadOptions,
    unverified_blocks: u64,
    /// The number of corrupt, lost and unreadable blocks that were encountered, by disk.
    bad_blocks: BTreeMap<usize, u64>,
    guesses: Guesses,
    recorded_guesses: RecordedGuesses,
}

/// Returns whether a later source may provide blocks in place of the first. An older block passes its checksum, so it
/// would corrupt the result silently.
fn is_peer(later: &Source, first: &Source, is_snapshot: bool) -> bool {
    match is_snapshot {
        // After a restore or rebuild of metad without this replica, the generation may name another snapshot.
        true => later.epoch.lineage() >= first.epoch.lineage(),
        // A replica that missed the last attachment may be an old image of its store.
        false => later.epoch >= first.epoch,
    }
}

const fn is_bad(state: BlockState) -> bool {
    use BlockFault::{Corrupt, Lost, Unreadable};
    matches!(
        state,
        BlockState::ChecksumCorrupt | BlockState::Missing(Corrupt | Lost | Unreadable { .. })
    )
}

impl VolumeReader {
    /// `selection` must have been made from the volumes of `disks`. The caller has decided whether its staleness and
    /// its coverage are acceptable: reads of a missing shard fail.
    pub fn new(disks: Disks, selection: Selection, options: ReadOptions) -> Self {
        let recorded_guesses = RecordedGuesses::of(&disks, selection.target);
        Self {
            disks,
            selection,
            options,
            unverified_blocks: 0,
            bad_blocks: BTreeMap::new(),
            guesses: Guesses::default(),
            recorded_guesses,
        }
    }

    pub const fn disks(&self) -> &Disks {
        &self.disks
    }

    pub const fn selection(&self) -> &Selection {
        &self.selection
    }

    /// Returns how many of the blocks that were read so far were guessed or matched no checksum on any replica.
    pub const fn unverified_blocks(&self) -> u64 {
        self.unverified_blocks
    }

    /// Returns the guessed blocks among those that were read so far.
    pub const fn guesses(&self) -> &Guesses {
        &self.guesses
    }

    /// Returns the byte ranges in which a store has guessed some blocks without recording which. Reads do not count
    /// those blocks as guessed.
    pub fn approximate_guesses(&self) -> Vec<Range<u64>> {
        let block = u64::from(BLOCK_BYTES);
        let ranges = self.recorded_guesses.approximate.iter();
        ranges
            .map(|range| range.start * block..range.end * block)
            .collect()
    }

    /// Returns the disks on which reads found corrupt, lost or unreadable blocks, with the number of those blocks.
    pub fn bad_blocks(&self) -> Vec<(PathBuf, u64)> {
        let name = |(disk, blocks): (&usize, &u64)| (self.disks.all()[*disk].path.clone(), *blocks);
        self.bad_blocks.iter().map(name).collect()
    }

    /// Returns the first block that has to be read in a part of a shard. All blocks before it have the same result.
    pub(crate) fn first_mapped(&self, blocks: &Range<u64>) -> u64 {
        let range = Lba(blocks.start)..Lba(blocks.end);
        let sources = self.selection.sources(range.start);
        // A hole in the first source is final, unless that source has blocks in a bucket.
        let decisive = match sources {
            [first, ..] if first.has_all_blocks => &sources[..1],
            _ => sources,
        };
        let found = decisive.iter().filter_map(|source| {
            let store = &self.disks.all()[source.disk].store;
            let found = store.first_mapped(source.nsid, self.selection.target.generation(), &range);
            found.expect("a source has the generation")
        });
        found.min().map_or(blocks.end, |lba| lba.0)
    }

    /// Reads at most [`READ_BLOCKS_MAX`] blocks of one shard, and returns the result for each.
    pub(crate) fn read_blocks(&mut self, start: Lba, into: &mut [u8]) -> Vec<Block> {
        let blocks = Blocks(u32::try_from(into.len() / BLOCK).expect("a small read"));
        let range = BlockRange::new(start, blocks).expect("in the volume");
        let sources = self.selection.sources(start).to_vec();
        let Some((first, others)) = sources.split_first() else {
            return vec![Block::Unavailable(Unavailable::NoReplica); into.len() / BLOCK];
        };
        let states = self.read_source(first, range, into);
        let mut later: Vec<(Vec<BlockState>, Vec<u8>)> = Vec::new();
        let is_snapshot = self.selection.target.snapshot.is_some();
        for source in others.iter().filter(|s| is_peer(s, first, is_snapshot)) {
            let is_wanted = |(nth, state): (usize, &BlockState)| match state {
                BlockState::Verified | BlockState::Zero => false,
                _ if later
                    .iter()
                    .any(|(states, _)| states[nth] == BlockState::Verified) =>
                {
                    false
                }
                BlockState::NoChecksum => source.has_checksums,
                BlockState::Doubtful | BlockState::ChecksumCorrupt | BlockState::Missing(_) => true,
            };
            if states.iter().enumerate().any(is_wanted) {
                let mut data = vec![0; into.len()];
                later.push((self.read_source(source, range, &mut data), data));
            }
        }
        let blocks = into.chunks_mut(BLOCK).enumerate().map(|(nth, block)| {
            let bytes = || nth * BLOCK..(nth + 1) * BLOCK;
            let mut copies = vec![(states[nth], &*block)];
            copies.extend(
                later
                    .iter()
                    .map(|(states, data)| (states[nth], &data[bytes()])),
            );
            let (chosen, mut result) = vote::choose(&copies, self.options.accept_unverified);
            if first.has_lost_write && result == Block::Verified {
                result = Block::Unverified;
            }
            let has_data =
                copies[chosen].0 != BlockState::Zero && !matches!(result, Block::Unavailable(_));
            if let Some(other) = chosen.checked_sub(1) {
                block.copy_from_slice(&later[other].1[bytes()]);
            }
            let lba = start.0 + nth as u64;
            let was_guessed = has_data && self.recorded_guesses.contains(lba);
            self.count(lba, if was_guessed { Block::Guessed } else { result })
        });
        blocks.collect()
    }

    fn read_source(
        &mut self,
        source: &Source,
        range: BlockRange,
        into: &mut [u8],
    ) -> Vec<BlockState> {
        let generation = self.selection.target.generation();
        let store = self.disks.store_mut(source.disk);
        let states = store.read_checked(source.nsid, generation, range, into);
        let states = states.expect("a source has the generation and the whole shard");
        let bad = states.iter().filter(|state| is_bad(**state)).count();
        if bad > 0 {
            *self.bad_blocks.entry(source.disk).or_default() += bad as u64;
        }
        states
    }

    fn count(&mut self, lba: u64, block: Block) -> Block {
        if block == Block::Guessed && !self.guesses.try_insert(lba) {
            return Block::Unavailable(Unavailable::Block(BlockFault::Corrupt));
        }
        self.unverified_blocks += u64::from(matches!(block, Block::Unverified | Block::Guessed));
        block
    }
}

impl BlockSource for VolumeReader {
    fn size(&self) -> u64 {
        self.selection.size_blocks * u64::from(BLOCK_BYTES)
    }

    fn sector_size(&self) -> u32 {
        self.options.sector_size
    }

    fn read_at(&mut self, offset: u64, buffer: &mut [u8]) -> Result<(), ReadError> {
        let (block_bytes, length) = (u64::from(BLOCK_BYTES), buffer.len() as u64);
        let is_aligned = offset.is_multiple_of(block_bytes) && length.is_multiple_of(block_bytes);
        if !is_aligned || offset.saturating_add(length) > self.size() {
            let reason = format!("a read of {length} bytes is unaligned or beyond the end");
            return Err(ReadError { offset, reason });
        }
        let (mut lba, mut rest) = (offset / block_bytes, buffer);
        while !rest.is_empty() {
            let blocks = (self.selection.shard_end(Lba(lba)) - lba).min(READ_BLOCKS_MAX.into());
            let bytes = usize::try_from(blocks).expect("a small read") * BLOCK;
            let (part, after) = rest.split_at_mut(bytes.min(rest.len()));
            for block in self.read_blocks(Lba(lba), part) {
                if let Block::Unavailable(reason) = block {
                    let (offset, reason) = (lba * block_bytes, reason.to_string());
                    return Err(ReadError { offset, reason });
                }
                lba += 1;
            }
            rest = after;
        }
        Ok(())
    }
}
