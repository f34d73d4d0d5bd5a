//! The on-disk format of a store, to which `docs/internals/formats.md` refers. All integers are little-endian.
//!
//! ```text
//! 0        superblock A (4 KiB)
//! 64 KiB   superblock B (4 KiB)
//! 96 KiB   spare superblock (4 KiB)
//! 128 KiB  segment table, if the store has grown (4 KiB); its other copy is at 192 KiB, and mirrors are 32 KiB further
//! 256 KiB  open history (4 KiB); its other copies are at 320 KiB and 384 KiB
//! 448 KiB  parity of even checkpoints (32 KiB); that of odd ones is at 512 KiB
//! 1 MiB    journal ring
//! …        directory: copy A of every directory page, then copy B
//! …        metadata pages: copy A of every page, then copy B
//! …        checksum blocks, if the store has them
//! …        data extents (aligned to 1 MiB)
//! …        one segment per growth: directory, metadata pages, checksum blocks and data extents
//! ```
//! Every structure carries a CRC32C of all its bytes after the checksum field, the store's UUID and its own position. A
//! misplaced block, or a block from another store, is therefore never accepted.

pub mod block_data;
pub mod checksum_changes;
pub mod checksums;
pub mod cursor;
pub mod directory;
pub mod entry;
pub mod filler;
pub mod geometry;
pub mod integrity_record;
pub mod journal;
pub mod mirror;
pub mod offload;
pub mod open_history;
pub mod overflow;
pub mod page;
pub mod parity;
pub mod segments;
pub mod superblock;
pub mod written;

/// The format version that this release writes. A store with a newer version is refused.
pub const VERSION: u16 = 3;
/// The oldest version that this release reads. Version 1 equals version 2 for a store with one generation, and version
/// 2 equals version 3 for a store without clones.
pub const VERSION_OLDEST: u16 = 1;
/// The physical extent number that means "no extent".
pub const NO_EXTENT: u32 = u32::MAX;

/// The reason why an on-disk structure is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Corrupt {
    /// The magic number is missing: the structure was never written, or was overwritten.
    Magic,
    Checksum,
    OtherStore,
    /// The structure belongs elsewhere on the device.
    Misplaced,
    /// A version or kind this release does not know.
    Unknown,
    /// A field holds an impossible value.
    Value,
    /// Too few or too many bytes.
    Length,
}

impl Corrupt {
    /// Returns a description for error messages.
    pub const fn description(self) -> &'static str {
        match self {
            Self::Magic => "no magic",
            Self::Checksum => "checksum mismatch",
            Self::OtherStore => "belongs to another store",
            Self::Misplaced => "belongs elsewhere",
            Self::Unknown => "unknown version or kind",
            Self::Value => "impossible value",
            Self::Length => "wrong length",
        }
    }
}

/// Returns whether this release can read structures of that version.
const fn is_known(version: u16) -> bool {
    VERSION_OLDEST <= version && version <= VERSION
}

/// Checks the fields that every structure except the superblock has: magic, checksum, version and store UUID.
fn check(
    bytes: &[u8],
    (magic, version, store): ([u8; 4], u16, [u8; 16]),
    expected: ([u8; 4], [u8; 16]),
) -> Result<(), Corrupt> {
    if magic != expected.0 {
        return Err(Corrupt::Magic);
    }
    if !has_valid_checksum(bytes) {
        return Err(Corrupt::Checksum);
    }
    if !is_known(version) {
        return Err(Corrupt::Unknown);
    }
    if store != expected.1 {
        return Err(Corrupt::OtherStore);
    }
    Ok(())
}

/// Computes the CRC32C of everything after the first four bytes.
fn sum(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(&bytes[4..])
}

/// Writes the checksum into the first four bytes.
fn write_checksum(bytes: &mut [u8]) {
    let crc = sum(bytes);
    bytes[..4].copy_from_slice(&crc.to_le_bytes());
}

/// Returns whether the first four bytes are the checksum of the rest.
fn has_valid_checksum(bytes: &[u8]) -> bool {
    bytes.len() > 4 && bytes[..4] == sum(bytes).to_le_bytes()
}
