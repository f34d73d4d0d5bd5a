//! Defines a volume's reservation: the space on its stores that no other volume may take.

use serde::{Deserialize, Serialize};
use shardmap::units::EXTENT_BYTES;
use ubs_capnp::Wire;

/// The space that is kept for each full replica of a volume. The volume's snapshots count towards it, unless it is
/// [`Self::Guaranteed`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub enum Reservation {
    #[default]
    None,
    /// This many bytes, which may exceed the size of the volume.
    Bytes(u64),
    /// The size of the volume, also after it has grown.
    Full,
    /// Like [`Self::Full`], besides the space of the volume's snapshots. Available from level 15.
    Guaranteed,
}

impl Reservation {
    /// Returns the reserved bytes of one replica of a volume of this size.
    pub const fn bytes(self, size_bytes: u64) -> u64 {
        match self {
            Self::None => 0,
            Self::Bytes(bytes) => bytes,
            Self::Full | Self::Guaranteed => size_bytes,
        }
    }

    /// Returns the reserved bytes of a slice that holds `slice_bytes` of a volume's `size_bytes`, in whole extents.
    pub fn share(self, slice_bytes: u64, size_bytes: u64) -> u64 {
        let share = u128::from(self.bytes(size_bytes)) * u128::from(slice_bytes);
        let share = share.div_ceil(u128::from(size_bytes.max(1)));
        u64::try_from(share.next_multiple_of(EXTENT_BYTES.into())).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_slice_gets_its_share_in_whole_extents() {
        assert_eq!(Reservation::None.share(3 << 20, 4 << 20), 0);
        assert_eq!(Reservation::Full.share(3 << 20, 4 << 20), 3 << 20);
        assert_eq!(Reservation::Bytes(8 << 20).share(3 << 20, 4 << 20), 6 << 20);
        assert_eq!(Reservation::Bytes(1).share(3 << 20, 4 << 20), 64 << 10);
        assert_eq!(Reservation::Bytes(8 << 20).share(0, 4 << 20), 0);
        assert_eq!(Reservation::Full.share(1 << 50, 1 << 50), 1 << 50);
    }
}
