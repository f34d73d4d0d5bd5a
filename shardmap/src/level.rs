//! Supports rolling upgrades through the cluster's *level*: the version of metad's records and messages, and of what
//! its commands do.
//!
//! This release works at every level from [`Level::FIRST`] to [`Level::NEWEST`]. All members write at the
//! *cluster's* level, even if their program is newer, until `ubsctl upgrade finish` raises it. Until then
//! the programs of the earlier release can read everything and can be reinstalled.
//!
//! Records hold values in order, without field names. A field that is added at a level is therefore
//! absent from records of lower levels:
//!
//! ```text
//! #[serde(with = "Since::<13>")]
//! pub sector_size: SectorSize,
//! ```
//!
//! Until the level is raised the field has its default value. docs/internals/formats.md lists the levels, and
//! CONTRIBUTING.md has the rules for adding a field, a command or a behaviour.

use serde::de::Deserializer;
use serde::ser::{Error as _, Serializer};
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use std::fmt;

#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Level(pub u16);

impl Level {
    /// The level of the first release.
    pub const FIRST: Self = Self(11);
    /// The level that this release adds.
    pub const NEWEST: Self = Self(15);

    /// Returns the level to which a cluster at this level can be raised.
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "level {}", self.0)
    }
}

thread_local! {
    /// The level at which this thread is currently serializing or deserializing a record.
    static RECORD_LEVEL: Cell<Level> = const { Cell::new(Level::NEWEST) };
}

/// Runs `work` so that it serializes and deserializes records at the given level. Outside such a call, records have all
/// fields.
pub fn at<T>(level: Level, work: impl FnOnce() -> T) -> T {
    let before = RECORD_LEVEL.replace(level);
    let done = work();
    RECORD_LEVEL.set(before);
    done
}

/// Marks a field that records contain from `LEVEL` on. Use it as `#[serde(with = "Since::<12>")]`.
#[derive(Debug)]
pub struct Since<const LEVEL: u16>;

impl<const LEVEL: u16> Since<LEVEL> {
    /// Serializes the field. Below `LEVEL` it writes nothing, and fails if the value is not the default, because the
    /// value would be lost.
    pub fn serialize<T, S>(value: &T, to: S) -> Result<S::Ok, S::Error>
    where
        T: Serialize + Default + PartialEq,
        S: Serializer,
    {
        let level = RECORD_LEVEL.get();
        if level.0 >= LEVEL {
            value.serialize(to)
        } else if *value == T::default() {
            to.serialize_unit()
        } else {
            Err(S::Error::custom(format!(
                "a value of level {LEVEL} in a record of {level}"
            )))
        }
    }

    /// Deserializes the field. Below `LEVEL` it returns the default.
    pub fn deserialize<'de, T, D>(from: D) -> Result<T, D::Error>
    where
        T: Deserialize<'de> + Default,
        D: Deserializer<'de>,
    {
        if RECORD_LEVEL.get().0 >= LEVEL {
            T::deserialize(from)
        } else {
            Ok(T::default())
        }
    }
}
