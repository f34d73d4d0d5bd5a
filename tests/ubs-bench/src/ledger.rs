//! Implements `ubs-bench --verify`: records what was written where, so that this run and later runs can verify reads.
//!
//! The device is divided into aligned *ranges* of the size of one request.

use anyhow::{Context, Result, bail};
use reactor::sim::Prng;
use std::path::{Path, PathBuf};

const WORD_BYTES: usize = 8;
/// The unit that is written atomically.
const BLOCK_BYTES: usize = 4096;
/// This bit of a version is set while the last write has not succeeded. Each block of the range may then contain that
/// write or an earlier one.
const UNCONFIRMED: u32 = 1 << 31;

/// The version of each range, which is the number of writes to it. A range with version 0 contains zeroes.
#[derive(Debug)]
pub(crate) struct Ledger {
    path: PathBuf,
    io_blocks: u32,
    versions: Vec<u32>,
    /// The ranges with a request in flight. A second request would make their contents ambiguous.
    busy: Vec<bool>,
}

impl Ledger {
    /// Loads the ledger of an earlier run. Without a file, assumes that the volume contains only zeroes.
    pub(crate) fn open(path: &Path, io_blocks: u32, range_count: u64) -> Result<Self> {
        let range_count = usize::try_from(range_count)?;
        let mut versions = vec![0; range_count];
        if path.exists() {
            let bytes = std::fs::read(path).with_context(|| path.display().to_string())?;
            let mut words = bytes.as_chunks().0.iter().map(|w| u32::from_le_bytes(*w));
            let was = words.next().unwrap_or_default();
            versions = words.collect();
            if was != io_blocks || versions.len() != range_count {
                bail!(
                    "{} records {} ranges of {was} blocks, but this run has {range_count} ranges \
                     of {io_blocks} blocks; use the same --bs and --size, or another file for \
                     another volume",
                    path.display(),
                    versions.len()
                );
            }
        }
        Ok(Self {
            path: path.to_owned(),
            io_blocks,
            busy: vec![false; range_count],
            versions,
        })
    }

    fn range_index(&self, lba: u64) -> usize {
        usize::try_from(lba / u64::from(self.io_blocks)).expect("the range is within the volume")
    }

    /// Reserves a range for one request. Returns false if it already has a request in flight.
    pub(crate) fn reserve(&mut self, lba: u64) -> bool {
        let index = self.range_index(lba);
        !std::mem::replace(&mut self.busy[index], true)
    }

    /// Fills `data` for the next write to a range, with contents that the range has never had.
    pub(crate) fn fill(&mut self, lba: u64, data: &mut [u8]) {
        let index = self.range_index(lba);
        let version = (self.versions[index] & !UNCONFIRMED) + 1;
        self.versions[index] = version | UNCONFIRMED;
        let words = content(lba, version);
        for (to, word) in data.as_chunks_mut::<WORD_BYTES>().0.iter_mut().zip(words) {
            *to = word.to_le_bytes();
        }
    }

    /// Releases a range after its request has succeeded.
    pub(crate) fn release(&mut self, lba: u64, wrote: bool) {
        let index = self.range_index(lba);
        self.busy[index] = false;
        if wrote {
            self.versions[index] &= !UNCONFIRMED;
        }
    }

    /// Verifies the data that was read from a range. Returns a description of the first mismatch, if any.
    pub(crate) fn verify(&self, lba: u64, data: &[u8]) -> Option<String> {
        let version = self.versions[self.range_index(lba)];
        if version & UNCONFIRMED != 0 {
            return verify_unconfirmed(lba, version & !UNCONFIRMED, data);
        }
        let found = data.as_chunks::<WORD_BYTES>().0;
        let found = found.iter().map(|w| u64::from_le_bytes(*w));
        let mut both = found.zip(content(lba, version)).enumerate();
        let (at, (found, expected)) = both.find(|(_, (found, expected))| found != expected)?;
        Some(format!(
            "wrong data at block {lba}, byte {}: {found:016x} instead of {expected:016x} of write {version}",
            at * WORD_BYTES
        ))
    }

    /// Saves the ledger for the next run.
    pub(crate) fn save(&self) -> Result<()> {
        let words = std::iter::once(&self.io_blocks).chain(&self.versions);
        let bytes: Vec<u8> = words.flat_map(|word| word.to_le_bytes()).collect();
        std::fs::write(&self.path, bytes).with_context(|| self.path.display().to_string())
    }
}

/// Verifies a range whose last writes may be missing or torn. Each block must match some version up to `newest`.
fn verify_unconfirmed(lba: u64, newest: u32, data: &[u8]) -> Option<String> {
    let found: Vec<&[u8]> = data.chunks(BLOCK_BYTES).collect();
    let mut known = vec![false; found.len()];
    for version in (0..=newest).rev() {
        let words = content(lba, version).take(data.len() / WORD_BYTES);
        let bytes: Vec<u8> = words.flat_map(u64::to_le_bytes).collect();
        for (known, (found, written)) in known
            .iter_mut()
            .zip(found.iter().zip(bytes.chunks(BLOCK_BYTES)))
        {
            *known |= *found == written;
        }
        if known.iter().all(|known| *known) {
            return None;
        }
    }
    let at = known.iter().position(|known| !known)?;
    Some(format!(
        "wrong data at block {lba}, byte {}: it matches no write up to write {newest}, which failed",
        at * BLOCK_BYTES
    ))
}

/// Returns the contents of a range after `version` writes, as 64-bit words.
fn content(lba: u64, version: u32) -> impl Iterator<Item = u64> {
    // Invert the seed, so that it differs from the small seeds that loads without `--verify` use for their data.
    let mut random = Prng::new(!(lba << 32 | u64::from(version)));
    std::iter::repeat_with(move || match version {
        0 => 0,
        _ => random.next_u64(),
    })
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn lost_stale_and_misdirected_writes_are_detected_by_the_next_run() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ledger");
        let mut ledger = Ledger::open(&path, 2, 8).unwrap();
        let mut writes = [[0; 8192]; 3];
        assert_eq!(ledger.verify(4, &writes[0]), None, "zeroes at first");
        assert!(ledger.reserve(4) && !ledger.reserve(4));
        ledger.fill(4, &mut writes[0]);
        ledger.fill(4, &mut writes[1]);
        ledger.fill(6, &mut writes[2]);
        ledger.release(6, true);
        ledger.release(4, true);
        assert!(ledger.reserve(4));
        ledger.save().unwrap();
        let ledger = Ledger::open(&path, 2, 8).unwrap();
        assert_eq!(ledger.verify(4, &writes[1]), None);
        for wrong in [&[0; 8192], &writes[0], &writes[2]] {
            assert!(ledger.verify(4, wrong).is_some());
        }
        writes[1][8191] ^= 1;
        let message = ledger.verify(4, &writes[1]).unwrap();
        assert!(message.contains("block 4, byte 8184"), "{message}");
        assert!(Ledger::open(&path, 1, 16).is_err());
    }

    #[test]
    fn a_failed_write_may_be_torn_until_the_next_write_succeeds() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ledger");
        let mut ledger = Ledger::open(&path, 2, 8).unwrap();
        let mut writes = [[0; 8192]; 3];
        ledger.fill(4, &mut writes[0]);
        ledger.release(4, true);
        ledger.fill(4, &mut writes[1]);
        ledger.save().unwrap();
        let mut ledger = Ledger::open(&path, 2, 8).unwrap();
        let mut torn = writes[0];
        torn[4096..].copy_from_slice(&writes[1][4096..]);
        for possible in [&writes[0], &writes[1], &torn] {
            assert_eq!(ledger.verify(4, possible), None);
        }
        torn[5000] ^= 1;
        let message = ledger.verify(4, &torn).unwrap();
        assert!(message.contains("block 4, byte 4096"), "{message}");
        ledger.fill(4, &mut writes[2]);
        ledger.release(4, true);
        assert_eq!(ledger.verify(4, &writes[2]), None);
        assert!(ledger.verify(4, &writes[1]).is_some());
    }
}
