//! Defines `Members`, a bit set of the stores that hold a volume, such as its in-sync set. Each store is identified by
//! its `Position`, which is its number within the volume (its replica slot).

use std::fmt;

/// The maximum number of stores of a volume. Stamps represent positions as the bits of one word.
pub const MEMBERS_MAX: usize = 64;

/// The replica slot that a store occupies in a volume, below [`MEMBERS_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position(u8);

impl Position {
    /// Creates a position. Panics if `index` is [`MEMBERS_MAX`] or more.
    pub fn new(index: usize) -> Self {
        assert!(
            index < MEMBERS_MAX,
            "position {index} of at most {MEMBERS_MAX} stores"
        );
        Self(u8::try_from(index).expect("below 64"))
    }

    pub fn index(self) -> usize {
        usize::from(self.0)
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A set of positions.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Members(pub u64);

impl fmt::Debug for Members {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set()
            .entries(self.iter().map(Position::index))
            .finish()
    }
}

impl fmt::Display for Members {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

impl FromIterator<Position> for Members {
    fn from_iter<T: IntoIterator<Item = Position>>(positions: T) -> Self {
        positions.into_iter().fold(Self::EMPTY, Self::with)
    }
}

impl Members {
    pub const EMPTY: Self = Self(0);

    pub fn one(member: Position) -> Self {
        Self(1 << member.0)
    }

    #[must_use]
    pub fn with(self, member: Position) -> Self {
        self.or(Self::one(member))
    }

    #[must_use]
    pub fn without(self, member: Position) -> Self {
        self.minus(Self::one(member))
    }

    #[must_use]
    pub const fn or(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    #[must_use]
    pub const fn and(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    #[must_use]
    pub const fn minus(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    pub fn insert(&mut self, member: Position) {
        *self = self.with(member);
    }

    pub fn remove(&mut self, member: Position) {
        *self = self.without(member);
    }

    pub fn has(self, member: Position) -> bool {
        self.0 & (1 << member.0) != 0
    }

    /// Returns whether this set contains every member of `other`.
    pub const fn covers(self, other: Self) -> bool {
        other.0 & !self.0 == 0
    }

    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub const fn count(self) -> u32 {
        self.0.count_ones()
    }

    /// Iterates over the members in ascending order.
    pub fn iter(self) -> impl Iterator<Item = Position> {
        let mut rest = self.0;
        std::iter::from_fn(move || {
            if rest == 0 {
                return None;
            }
            let index = rest.trailing_zeros();
            rest &= rest - 1;
            Some(Position(u8::try_from(index).expect("below 64")))
        })
    }
}
