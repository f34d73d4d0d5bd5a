//! Encodes and decodes the fields of the commands for crash recovery.

use super::{Field, Malformed};
use crate::recovery::{
    BlockReport, BlockState, Confirmation, INSPECT_BLOCKS_MAX, UNFLUSHED_RUNS_MAX, UnflushedBlocks,
    WrittenSet,
};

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
        u32::try_from(self.0.len()).expect("bounded").put(to);
        for run in &self.0 {
            run.start.put(to);
            run.end.put(to);
        }
    }

    fn take(from: &mut &[u8]) -> Result<Self, Malformed> {
        let count = u32::take(from)?;
        if count > UNFLUSHED_RUNS_MAX {
            return Err(Malformed::Field);
        }
        let runs = (0..count).map(|_| Ok(u64::take(from)?..u64::take(from)?));
        let runs = runs.collect::<Result<Vec<_>, Malformed>>()?;
        let is_ascending = runs.iter().flat_map(|run| [run.start, run.end]).is_sorted();
        is_ascending.then_some(Self(runs)).ok_or(Malformed::Field)
    }
}
