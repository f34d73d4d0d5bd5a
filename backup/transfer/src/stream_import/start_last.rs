//! Writes the start of a device only when the rest of a full stream is durable.
//!
//! A device has no record of an unfinished import. Its start holds the partition table or the superblock, so without it
//! the partial contents are not mounted as a whole file system, and the import can be repeated without `--overwrite`.

use crate::target::{BLANK_CHECK_BYTES, Target};
use backup::jobs::JobError;

pub(super) struct StartLast<'a> {
    target: &'a Target<'a>,
    /// The number of bytes at the start that are written last.
    withheld_bytes: usize,
    start: Vec<u8>,
}

impl<'a> StartLast<'a> {
    /// Without `withholds`, all data is written at once. With it, the target must have been cleared.
    pub(super) fn new(target: &'a Target<'a>, withholds: bool) -> Result<Self, JobError> {
        if withholds {
            target.sync()?; // the previous start must not return after a power cut
        }
        Ok(Self {
            target,
            withheld_bytes: if withholds { BLANK_CHECK_BYTES } else { 0 },
            start: Vec::new(),
        })
    }

    pub(super) fn write(&mut self, bytes: &[u8], offset: u64) -> Result<(), JobError> {
        let at = usize::try_from(offset).unwrap_or(usize::MAX);
        let count = self.withheld_bytes.saturating_sub(at).min(bytes.len());
        if count > 0 {
            self.start.resize(self.start.len().max(at + count), 0);
            self.start[at..at + count].copy_from_slice(&bytes[..count]);
        }
        self.target.write(&bytes[count..], offset + count as u64)
    }

    /// Makes all data durable.
    pub(super) fn finish(self) -> Result<(), JobError> {
        if !self.start.is_empty() {
            self.target.sync()?;
            self.target.write(&self.start, 0)?;
        }
        self.target.sync()
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn an_unfinished_import_leaves_the_start_blank() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let target = Target::new(file.reopen().unwrap(), file.path());
        let mut writer = StartLast::new(&target, true).unwrap();
        let mut expected = vec![0; BLANK_CHECK_BYTES + 12_288];
        for at in [0, BLANK_CHECK_BYTES - 4096, BLANK_CHECK_BYTES + 4096] {
            writer.write(&[7; 8192], at as u64).unwrap();
            expected[at..at + 8192].fill(7);
        }
        let partial = std::fs::read(file.path()).unwrap();
        assert!(shardmap::zeroes::is_zero(&partial[..BLANK_CHECK_BYTES]));
        writer.finish().unwrap();
        assert!(std::fs::read(file.path()).unwrap() == expected);
    }
}
