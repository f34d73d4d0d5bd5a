//! Encodes and decodes the fields of the commands for crash recovery.

use super::{Field, Malformed};
use crate::recovery::{
    BlockReport, BlockState, Confirmation, INSPECT_BLOCKS_MAX, PeerBlocks, UNFLUSHED_RUNS_MAX,
    UnflushedBlocks, WrittenSet,
};
use std::ops::Range;

impl Field for BlockReport {
    fn put(&self, to: &mut Vec<u8>) {
        (self.state as u32).put(to);
        self.checksum.put(to);
        self.digest.put(to);
    }

    fn take(from: &mut &[u8]) -> Result<Self, Malformed> {
        let number = u32::take(from)?;
        let state = BlockState::ALL.into_iter().find(|s| *s as u32 == number);
        Ok(Self {
            state: state.ok_or(Malformed::Field)?,
            checksum: Field::take(from)?,
            digest: Field::take(from)?,
        })
    }
}

impl Field for Vec<Confirmation> {
    fn put(&self, to: &mut Vec<u8>) {
        u32::try_from(self.len()).expect("bounded").put(to);
        for block in self {
            block.lba.put(to);
            block.checksum.put(to);
            block.is_guess.put(to);
        }
    }

    fn take(from: &mut &[u8]) -> Result<Self, Malformed> {
        let count = u32::take(from)?;
        if count > INSPECT_BLOCKS_MAX {
            return Err(Malformed::Field);
        }
        let block = |_| {
            let (lba, checksum, is_guess) =
                (Field::take(from)?, Field::take(from)?, Field::take(from)?);
            let block = Confirmation {
                lba,
                checksum,
                is_guess,
            };
            (checksum != 0).then_some(block).ok_or(Malformed::Field)
        };
        (0..count).map(block).collect()
    }
}

impl Field for WrittenSet {
    fn put(&self, to: &mut Vec<u8>) {
        (*self == Self::Changed).put(to);
    }

    fn take(from: &mut &[u8]) -> Result<Self, Malformed> {
        match u32::take(from)? {
            0 => Ok(Self::Recent),
            1 => Ok(Self::Changed),
            _ => Err(Malformed::Field),
        }
    }
}

impl Field for UnflushedBlocks {
    fn put(&self, to: &mut Vec<u8>) {
        put_runs(&self.0, to);
    }

    fn take(from: &mut &[u8]) -> Result<Self, Malformed> {
        take_runs(from).map(Self)
    }
}

/// The undecided runs take the place of the padding of release 0.4. Those that do not fit are left out, which is safe.
impl Field for PeerBlocks {
    fn put(&self, to: &mut Vec<u8>) {
        self.unflushed.put(to);
        let free = (UNFLUSHED_RUNS_MAX as usize - 1).saturating_sub(self.unflushed.0.len());
        let undecided = &self.undecided[..free.min(self.undecided.len())];
        if !undecided.is_empty() {
            put_runs(undecided, to);
        }
    }

    fn take(from: &mut &[u8]) -> Result<Self, Malformed> {
        let unflushed = Field::take(from)?;
        let undecided = if from.is_empty() {
            Vec::new()
        } else {
            take_runs(from)?
        };
        Ok(Self {
            unflushed,
            undecided,
        })
    }
}

fn put_runs(runs: &[Range<u64>], to: &mut Vec<u8>) {
    u32::try_from(runs.len()).expect("bounded").put(to);
    for run in runs {
        run.start.put(to);
        run.end.put(to);
    }
}

fn take_runs(from: &mut &[u8]) -> Result<Vec<Range<u64>>, Malformed> {
    let count = u32::take(from)?;
    if count > UNFLUSHED_RUNS_MAX {
        return Err(Malformed::Field);
    }
    let runs = (0..count).map(|_| Ok(u64::take(from)?..u64::take(from)?));
    let runs = runs.collect::<Result<Vec<_>, Malformed>>()?;
    let is_ascending = runs.iter().flat_map(|run| [run.start, run.end]).is_sorted();
    is_ascending.then_some(runs).ok_or(Malformed::Field)
}
