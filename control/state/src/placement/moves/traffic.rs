//! Limits the moves that a store sends or receives at a time.

/// The number of large moves that a store may receive at a time, and the number that it may send.
pub(super) const CONCURRENT_MOVES_MAX: usize = 2;
/// The same for small moves, which spend their time on changes of the membership and not on copies.
pub(super) const CONCURRENT_SMALL_MOVES_MAX: usize = 64;
/// A move is small if it copies at most this many bytes.
const SMALL_BYTES_MAX: u64 = 16 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MoveSize {
    Small,
    Large,
}

impl MoveSize {
    /// Classifies a move by the bytes that it copies. It is large if they are unknown.
    pub(super) const fn of(bytes: Option<u64>) -> Self {
        match bytes {
            Some(..=SMALL_BYTES_MAX) => Self::Small,
            Some(_) | None => Self::Large,
        }
    }
}

/// The moves of one store in one direction. Each size has its own limit, so that neither keeps the other waiting.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Traffic {
    small: usize,
    large: usize,
}

impl Traffic {
    pub(super) const fn allows(self, size: MoveSize) -> bool {
        match size {
            MoveSize::Small => self.small < CONCURRENT_SMALL_MOVES_MAX,
            MoveSize::Large => self.large < CONCURRENT_MOVES_MAX,
        }
    }

    pub(super) const fn add(&mut self, size: MoveSize) {
        match size {
            MoveSize::Small => self.small += 1,
            MoveSize::Large => self.large += 1,
        }
    }
}
