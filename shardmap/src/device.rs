//! How a host presents an attached volume to applications: the front end and the logical sector size.

use crate::units::BLOCK_BYTES;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The front end through which an attachment is served.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Via {
    /// The host chooses: ublk, or NBD on its Unix socket if ublk is disabled there.
    #[default]
    Auto,
    /// A block device, `/dev/ublkbN`.
    Ublk,
    /// An NBD export on the host's Unix socket.
    Nbd,
    /// An NBD export on the host's TCP listener.
    NbdTcp,
}

impl Via {
    /// The name used on the command line and in JSON.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Ublk => "ublk",
            Self::Nbd => "nbd",
            Self::NbdTcp => "nbd-tcp",
        }
    }
}

impl fmt::Display for Via {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The logical sector size of a volume: the smallest unit that an application can read or write.
/// Stores always work in 4 KiB blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SectorSize {
    #[default]
    Bytes4096,
    Bytes512,
}

impl SectorSize {
    pub const fn bytes(self) -> u32 {
        match self {
            Self::Bytes4096 => BLOCK_BYTES,
            Self::Bytes512 => 512,
        }
    }

    /// Returns `None` if the size is not supported.
    pub const fn from_bytes(bytes: u32) -> Option<Self> {
        match bytes {
            BLOCK_BYTES => Some(Self::Bytes4096),
            512 => Some(Self::Bytes512),
            _ => None,
        }
    }
}

impl fmt::Display for SectorSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.bytes().fmt(f)
    }
}
