//! Names the structures that have a mirror, their two copies, and the IO that maintains them.

use super::format::directory;
use super::format::overflow::entry_of;
use super::format::page::PAGE_BYTES;
use super::format::parity::Parity;
use shardmap::units::BLOCK_BYTES;

/// Returns the checksum field of a primary copy, which distinguishes the versions of a structure.
pub(super) const fn stored_checksum(bytes: &[u8]) -> u32 {
    u32::from_le_bytes(
        *bytes
            .first_chunk()
            .expect("a structure has at least one block"),
    )
}

/// A structure that has a mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Mirrored {
    Segments,
    Directory(u32),
    Page(u32),
}

impl Mirrored {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Segments => "segment table",
            Self::Directory(_) => "directory page",
            Self::Page(_) => "metadata page",
        }
    }

    /// Adds a version of the structure to a parity. The segment table never lacks its mirror.
    pub(super) fn add_to(self, parity: &mut Parity, store: [u8; 16], bytes: &[u8]) {
        match self {
            Self::Segments => {}
            Self::Directory(index) => {
                parity.directory.add(bytes);
                parity.directory.remove(&directory::empty(store, index));
            }
            Self::Page(page) if entry_of(page).is_some() => parity.overflow.add(bytes),
            Self::Page(_) => parity.pages.add(bytes),
        }
    }

    pub(super) fn remove_from(self, parity: &mut Parity, store: [u8; 16], bytes: &[u8]) {
        match self {
            Self::Segments => {}
            Self::Directory(index) => {
                parity.directory.remove(bytes);
                parity.directory.add(&directory::empty(store, index));
            }
            Self::Page(page) if entry_of(page).is_some() => parity.overflow.remove(bytes),
            Self::Page(_) => parity.pages.remove(bytes),
        }
    }

    pub(super) const fn len_bytes(self) -> u32 {
        match self {
            Self::Segments | Self::Directory(_) => BLOCK_BYTES,
            Self::Page(_) => PAGE_BYTES,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    Primary,
    Mirror,
}

impl Role {
    pub(super) const fn other(self) -> Self {
        match self {
            Self::Primary => Self::Mirror,
            Self::Mirror => Self::Primary,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MirrorIo {
    /// Reads the mirror, to verify it.
    Verify(Mirrored),
    /// Reads the other copy, to rewrite the copy with this role.
    ReadSource(Mirrored, Role),
    Write,
    Flush,
}
