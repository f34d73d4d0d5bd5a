//! The format of a slice's integrity record, which lists its guessed and its corrupt blocks and its removed crash peers,
//! and counts the losses of its flatten. The record is a part of the slice's page, and a journal entry replaces it as a
//! whole. Bytes that are all zero are an empty record.

use super::Corrupt;
use super::checksum_changes::BlockChecksum;
use shardmap::units::{Generation, Lba};
use slice::Members;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// The bytes of a slice page that are reserved for the record.
pub const PAGE_RANGE: std::ops::Range<usize> = 512..4096;
pub const GUESSED_RUNS_MAX: usize = 128;
pub const CORRUPT_BLOCKS_MAX: usize = 64;
/// The slice was unchecked at the last clean stop.
const STOPPED_UNCHECKED: u32 = 1;
/// The removed crash peers follow the arrays.
const HAS_REMOVED_PEERS: u32 = 2;
/// The number of filled blocks is the last field.
const HAS_BLOCKS_FILLED: u32 = 4;

/// A range of a volume with blocks that were accepted although no checksum and no other replica supported them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GuessedRun {
    /// Zero if the run is approximate: it may cover several generations, and blocks that were not guessed.
    pub generation: Generation,
    pub start: Lba,
    pub blocks: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IntegrityRecord {
    /// The slice was unchecked at the last clean stop.
    pub stopped_unchecked: bool,
    pub guesses: Vec<GuessedRun>,
    /// The corrupt blocks, each with the checksum of its bad content.
    pub corrupt: Vec<BlockChecksum>,
    /// The crash peers that a stamp has removed while the slice was unchecked.
    pub removed_peers: Members,
    /// The number of blocks that the slice's flatten has recorded as lost only with the filler.
    pub blocks_filled: u64,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawHead {
    flags: U32,
    guesses: U16,
    corrupt: U16,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawGuess {
    generation: U32,
    start: U64,
    blocks: U64,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawCorrupt {
    block: U64,
    checksum: U32,
}

const BYTES_MAX: usize = size_of::<RawHead>()
    + GUESSED_RUNS_MAX * size_of::<RawGuess>()
    + CORRUPT_BLOCKS_MAX * size_of::<RawCorrupt>()
    + 2 * size_of::<U64>();
const _: () = assert!(PAGE_RANGE.start + BYTES_MAX <= PAGE_RANGE.end);

impl IntegrityRecord {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        assert!(self.guesses.len() <= GUESSED_RUNS_MAX && self.corrupt.len() <= CORRUPT_BLOCKS_MAX);
        let count = |len: usize| u16::try_from(len).expect("checked").into();
        let flags = (u32::from(self.stopped_unchecked) * STOPPED_UNCHECKED)
            | (u32::from(!self.removed_peers.is_empty()) * HAS_REMOVED_PEERS)
            | (u32::from(self.blocks_filled > 0) * HAS_BLOCKS_FILLED);
        let head = RawHead {
            flags: flags.into(),
            guesses: count(self.guesses.len()),
            corrupt: count(self.corrupt.len()),
        };
        out.extend_from_slice(head.as_bytes());
        for run in &self.guesses {
            let raw = RawGuess {
                generation: run.generation.0.into(),
                start: run.start.0.into(),
                blocks: run.blocks.into(),
            };
            out.extend_from_slice(raw.as_bytes());
        }
        for found in &self.corrupt {
            let raw = RawCorrupt {
                block: found.block.into(),
                checksum: found.checksum.into(),
            };
            out.extend_from_slice(raw.as_bytes());
        }
        for optional in [self.removed_peers.0, self.blocks_filled] {
            if optional != 0 {
                out.extend_from_slice(U64::new(optional).as_bytes());
            }
        }
    }

    /// Decodes the record at the start of `bytes`.
    pub fn decode(bytes: &[u8]) -> Result<Self, Corrupt> {
        let (head, rest) = RawHead::ref_from_prefix(bytes).map_err(|_| Corrupt::Length)?;
        let flags = head.flags.get();
        if flags & !(STOPPED_UNCHECKED | HAS_REMOVED_PEERS | HAS_BLOCKS_FILLED) != 0 {
            return Err(Corrupt::Unknown);
        }
        let (guesses, rest) = <[RawGuess]>::ref_from_prefix_with_elems(rest, head.guesses.into())
            .map_err(|_| Corrupt::Length)?;
        let (corrupt, rest) = <[RawCorrupt]>::ref_from_prefix_with_elems(rest, head.corrupt.into())
            .map_err(|_| Corrupt::Length)?;
        let (removed_peers, rest) = take_optional(flags & HAS_REMOVED_PEERS != 0, rest)?;
        let (blocks_filled, _) = take_optional(flags & HAS_BLOCKS_FILLED != 0, rest)?;
        let overflows = |raw: &RawGuess| raw.start.get().checked_add(raw.blocks.get()).is_none();
        let too_long = guesses.len() > GUESSED_RUNS_MAX || corrupt.len() > CORRUPT_BLOCKS_MAX;
        if too_long || guesses.iter().any(overflows) {
            return Err(Corrupt::Value);
        }
        let guesses = guesses.iter().map(|raw| GuessedRun {
            generation: Generation(raw.generation.get()),
            start: Lba(raw.start.get()),
            blocks: raw.blocks.get(),
        });
        let corrupt = corrupt.iter().map(|raw| BlockChecksum {
            block: raw.block.get(),
            checksum: raw.checksum.get(),
        });
        Ok(Self {
            stopped_unchecked: flags & STOPPED_UNCHECKED != 0,
            guesses: guesses.collect(),
            corrupt: corrupt.collect(),
            removed_peers: Members(removed_peers),
            blocks_filled,
        })
    }
}

/// Returns a field that is 0 if it is absent, and the bytes after it.
fn take_optional(is_present: bool, bytes: &[u8]) -> Result<(u64, &[u8]), Corrupt> {
    if !is_present {
        return Ok((0, bytes));
    }
    let (value, rest) = U64::read_from_prefix(bytes).map_err(|_| Corrupt::Length)?;
    Ok((value.get(), rest))
}
