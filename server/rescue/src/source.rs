//! The interface between a volume's data and the code that exports it or shows it as a device.

/// A read-only volume. A read returns the volume's data or fails: it never substitutes zeroes for missing data.
pub trait BlockSource {
    /// Returns the size in bytes.
    fn size(&self) -> u64;

    /// Returns the logical sector size in bytes: 512 or 4096.
    fn sector_size(&self) -> u32;

    /// Fills `buffer` from `offset`. Both `offset` and the length of `buffer` are multiples of 4096. After an error,
    /// the content of `buffer` is undefined.
    fn read_at(&mut self, offset: u64, buffer: &mut [u8]) -> Result<(), ReadError>;
}

/// The reason why a read failed. A device reports it as EIO.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot read the volume at byte {offset}: {reason}")]
pub struct ReadError {
    /// The offset of the first block that could not be read.
    pub offset: u64,
    pub reason: String,
}
