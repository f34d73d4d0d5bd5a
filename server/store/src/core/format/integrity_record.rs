//! The format of a slice's integrity record, which lists its guessed, corrupt and undecided blocks and its removed crash
//! peers, and counts the losses of its flatten. The record is a part of the slice's page, and a journal entry replaces
//! it as a whole. Bytes that are all zero are an empty record.

use super::Corrupt;
use super::checksum_changes::BlockChecksum;
use shardmap::units::{BlockRange, Blocks, Generation, Lba};
use slice::Members;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// The bytes of a slice page that are reserved for the record.
pub const PAGE_RANGE: std::ops::Range<usize> = 512..4096;
pub const GUESSED_RUNS_MAX: usize = 128;
/// The limit on a slice's unreported and retained runs together. The retained ones are merged to fit.
pub const ALL_GUESSED_RUNS_MAX: usize = GUESSED_RUNS_MAX + 8;
pub const CORRUPT_BLOCKS_MAX: usize = 64;
/// The undecided runs that fit into a record without guesses and corrupt blocks.
pub const UNDECIDED_RUNS_MAX: usize = 440;
/// The bits for the length of an undecided run. Its first block takes the others of a u64.
const UNDECIDED_LENGTH_BITS: u32 = 16;
pub const UNDECIDED_RUN_BLOCKS_MAX: u32 = (1 << UNDECIDED_LENGTH_BITS) - 1;
/// The slice was unchecked at the last clean stop.
const STOPPED_UNCHECKED: u32 = 1;
/// The removed crash peers follow the arrays.
const HAS_REMOVED_PEERS: u32 = 2;
/// The number of filled blocks follows.
const HAS_BLOCKS_FILLED: u32 = 4;
/// The retained guesses follow.
const HAS_RETAINED_GUESSES: u32 = 8;
const KNOWN_FLAGS: u32 =
    STOPPED_UNCHECKED | HAS_REMOVED_PEERS | HAS_BLOCKS_FILLED | HAS_RETAINED_GUESSES;

/// A range of a volume with blocks that were accepted although no checksum and no other replica supported them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GuessedRun {
    /// Zero if the run is approximate: it may cover several generations, and blocks that were not guessed.
    pub generation: Generation,
    pub start: Lba,
    pub blocks: u64,
}

/// The guesses that metad has recorded and the operator has not cleared. A restored metad needs them again (rule Q5).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetainedGuesses {
    /// The position in metad's history of the last report. The store does not interpret it.
    pub recorded_index: u64,
    pub runs: Vec<GuessedRun>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IntegrityRecord {
    /// The slice was unchecked at the last clean stop.
    pub stopped_unchecked: bool,
    /// The guesses that metad has not recorded yet.
    pub guesses: Vec<GuessedRun>,
    /// The corrupt blocks, each with the checksum of its bad content.
    pub corrupt: Vec<BlockChecksum>,
    /// The crash peers that a stamp has removed while the slice was unchecked.
    pub removed_peers: Members,
    /// The number of blocks that the slice's flatten has recorded as lost only with the filler.
    pub blocks_filled: u64,
    pub retained_guesses: Option<RetainedGuesses>,
    /// The undecided blocks (rule I8). They have no flag and come last, where release 0.4 ignores them. The runs that do
    /// not fit are left out, which is safe.
    pub undecided: Vec<BlockRange>,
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

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawRetained {
    recorded_index: U64,
    runs: U16,
}

const BYTES_MAX: usize = size_of::<RawHead>()
    + size_of::<RawRetained>()
    + ALL_GUESSED_RUNS_MAX * size_of::<RawGuess>()
    + CORRUPT_BLOCKS_MAX * size_of::<RawCorrupt>()
    + 2 * size_of::<U64>()
    + size_of::<U16>();
const _: () = assert!(PAGE_RANGE.start + BYTES_MAX <= PAGE_RANGE.end);

impl IntegrityRecord {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        assert!(self.is_within_limits());
        let end = out.len() + PAGE_RANGE.len();
        let count = |len: usize| u16::try_from(len).expect("checked").into();
        let flags = (u32::from(self.stopped_unchecked) * STOPPED_UNCHECKED)
            | (u32::from(!self.removed_peers.is_empty()) * HAS_REMOVED_PEERS)
            | (u32::from(self.blocks_filled > 0) * HAS_BLOCKS_FILLED)
            | (u32::from(self.retained_guesses.is_some()) * HAS_RETAINED_GUESSES);
        let head = RawHead {
            flags: flags.into(),
            guesses: count(self.guesses.len()),
            corrupt: count(self.corrupt.len()),
        };
        out.extend_from_slice(head.as_bytes());
        encode_runs(&self.guesses, out);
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
        if let Some(retained) = &self.retained_guesses {
            let raw = RawRetained {
                recorded_index: retained.recorded_index.into(),
                runs: count(retained.runs.len()),
            };
            out.extend_from_slice(raw.as_bytes());
            encode_runs(&retained.runs, out);
        }
        if !self.undecided.is_empty() {
            let free = (end - out.len() - size_of::<U16>()) / size_of::<U64>();
            let runs = &self.undecided[..free.min(self.undecided.len())];
            out.extend_from_slice(U16::as_bytes(&count(runs.len())));
            for run in runs {
                let raw = run.start().0 << UNDECIDED_LENGTH_BITS | u64::from(run.blocks().0);
                out.extend_from_slice(U64::new(raw).as_bytes());
            }
        }
    }

    fn is_within_limits(&self) -> bool {
        let retained = self.retained_guesses.as_ref().map_or(0, |it| it.runs.len());
        self.guesses.len() <= GUESSED_RUNS_MAX
            && self.guesses.len() + retained <= ALL_GUESSED_RUNS_MAX
            && self.corrupt.len() <= CORRUPT_BLOCKS_MAX
    }

    /// Decodes the record at the start of `bytes`.
    pub fn decode(bytes: &[u8]) -> Result<Self, Corrupt> {
        let (head, rest) = RawHead::ref_from_prefix(bytes).map_err(|_| Corrupt::Length)?;
        let flags = head.flags.get();
        if flags & !KNOWN_FLAGS != 0 {
            return Err(Corrupt::Unknown);
        }
        let (guesses, rest) = take_runs(head.guesses, rest)?;
        let (corrupt, rest) = <[RawCorrupt]>::ref_from_prefix_with_elems(rest, head.corrupt.into())
            .map_err(|_| Corrupt::Length)?;
        let (removed_peers, rest) = take_optional(flags & HAS_REMOVED_PEERS != 0, rest)?;
        let (blocks_filled, rest) = take_optional(flags & HAS_BLOCKS_FILLED != 0, rest)?;
        let (retained_guesses, rest) = take_retained(flags & HAS_RETAINED_GUESSES != 0, rest)?;
        let corrupt = corrupt.iter().map(|raw| BlockChecksum {
            block: raw.block.get(),
            checksum: raw.checksum.get(),
        });
        let record = Self {
            stopped_unchecked: flags & STOPPED_UNCHECKED != 0,
            guesses,
            corrupt: corrupt.collect(),
            removed_peers: Members(removed_peers),
            blocks_filled,
            retained_guesses,
            undecided: decode_undecided(rest)?,
        };
        record
            .is_within_limits()
            .then_some(record)
            .ok_or(Corrupt::Value)
    }
}

fn encode_runs(runs: &[GuessedRun], out: &mut Vec<u8>) {
    for run in runs {
        let raw = RawGuess {
            generation: run.generation.0.into(),
            start: run.start.0.into(),
            blocks: run.blocks.into(),
        };
        out.extend_from_slice(raw.as_bytes());
    }
}

/// Returns `count` runs, and the bytes after them.
fn take_runs(count: U16, bytes: &[u8]) -> Result<(Vec<GuessedRun>, &[u8]), Corrupt> {
    let (runs, rest) = <[RawGuess]>::ref_from_prefix_with_elems(bytes, count.into())
        .map_err(|_| Corrupt::Length)?;
    let overflows = |raw: &RawGuess| raw.start.get().checked_add(raw.blocks.get()).is_none();
    if runs.iter().any(overflows) {
        return Err(Corrupt::Value);
    }
    let runs = runs.iter().map(|raw| GuessedRun {
        generation: Generation(raw.generation.get()),
        start: Lba(raw.start.get()),
        blocks: raw.blocks.get(),
    });
    Ok((runs.collect(), rest))
}

fn take_retained(
    is_present: bool,
    bytes: &[u8],
) -> Result<(Option<RetainedGuesses>, &[u8]), Corrupt> {
    if !is_present {
        return Ok((None, bytes));
    }
    let (raw, rest) = RawRetained::ref_from_prefix(bytes).map_err(|_| Corrupt::Length)?;
    let (runs, rest) = take_runs(raw.runs, rest)?;
    let recorded_index = raw.recorded_index.get();
    Ok((
        Some(RetainedGuesses {
            recorded_index,
            runs,
        }),
        rest,
    ))
}

fn decode_undecided(bytes: &[u8]) -> Result<Vec<BlockRange>, Corrupt> {
    let Ok((count, rest)) = U16::read_from_prefix(bytes) else {
        return Ok(Vec::new());
    };
    let (runs, _) =
        <[U64]>::ref_from_prefix_with_elems(rest, count.into()).map_err(|_| Corrupt::Length)?;
    let decode = |raw: &U64| {
        let blocks = u32::try_from(raw.get() & u64::from(UNDECIDED_RUN_BLOCKS_MAX)).ok()?;
        BlockRange::new(Lba(raw.get() >> UNDECIDED_LENGTH_BITS), Blocks(blocks))
    };
    runs.iter()
        .map(|raw| decode(raw).ok_or(Corrupt::Value))
        .collect()
}

/// Returns a field that is 0 if it is absent, and the bytes after it.
fn take_optional(is_present: bool, bytes: &[u8]) -> Result<(u64, &[u8]), Corrupt> {
    if !is_present {
        return Ok((0, bytes));
    }
    let (value, rest) = U64::read_from_prefix(bytes).map_err(|_| Corrupt::Length)?;
    Ok((value.get(), rest))
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn undecided_runs_make_way_for_guesses() {
        let (generation, start, blocks) = (Generation(1), Lba(0), 1);
        let run = |nth: u64| BlockRange::new(Lba(nth << 33), Blocks(UNDECIDED_RUN_BLOCKS_MAX));
        for (guesses, kept) in [(0, UNDECIDED_RUNS_MAX), (GUESSED_RUNS_MAX, 125)] {
            let mut record = IntegrityRecord {
                guesses: vec![
                    GuessedRun {
                        generation,
                        start,
                        blocks
                    };
                    guesses
                ],
                removed_peers: Members(6),
                undecided: (0..UNDECIDED_RUNS_MAX as u64).filter_map(run).collect(),
                ..IntegrityRecord::default()
            };
            let mut bytes = Vec::new();
            record.encode(&mut bytes);
            assert!(bytes.len() <= PAGE_RANGE.len());
            record.undecided.truncate(kept);
            assert_eq!(IntegrityRecord::decode(&bytes), Ok(record));
        }
    }
}
