//! The record of an operation that has begun to fill or rewrite a volume and has not finished (ADR 0059).

use crate::generations::Rollback;
use crate::units::Generation;
use serde::{Deserialize, Serialize};

/// The operation that may have left a volume with partial contents. The stores keep it in their stamps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Unfinished {
    #[default]
    Nothing,
    Import,
    /// A full restore from a backup.
    Restore,
    Rollback {
        to: Generation,
        /// The last snapshot that was taken before any unfinished rollback wrote to the volume.
        before: Generation,
    },
    /// The resilver of one replica, which mixes its old data with newer data until it joins (rule S13).
    Resilver,
}

impl From<Rollback> for Unfinished {
    fn from(Rollback { to, before }: Rollback) -> Self {
        Self::Rollback { to, before }
    }
}

impl Unfinished {
    pub const fn is_nothing(&self) -> bool {
        matches!(self, Self::Nothing)
    }

    /// Returns the name of the operation.
    pub const fn operation(self) -> Option<&'static str> {
        match self {
            Self::Nothing => None,
            Self::Import => Some("import"),
            Self::Restore => Some("restore"),
            Self::Rollback { .. } => Some("rollback"),
            Self::Resilver => Some("resilver"),
        }
    }

    /// Returns whether this snapshot or head may have partial contents.
    pub const fn affects(self, generation: Generation) -> bool {
        match self {
            Self::Nothing => false,
            Self::Import | Self::Restore | Self::Resilver => true,
            Self::Rollback { before, .. } => generation.0 > before.0,
        }
    }

    /// Returns this record, or the other one if there is none. Of two rollbacks the result has the older `before`,
    /// because the newer one is a snapshot of a partly rolled back volume.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        match (self, other) {
            (Self::Nothing, _) => other,
            (Self::Rollback { to, before }, Self::Rollback { before: other, .. }) => {
                let before = before.min(other);
                Self::Rollback { to, before }
            }
            _ => self,
        }
    }

    /// Merges the records of several slices.
    pub fn among(records: impl IntoIterator<Item = Self>) -> Self {
        records.into_iter().fold(Self::Nothing, Self::merge)
    }

    /// Encodes the record for the stores and their protocol: the operation, `to` and `before`.
    pub const fn to_words(self) -> [u32; 3] {
        match self {
            Self::Nothing => [0; 3],
            Self::Import => [1, 0, 0],
            Self::Restore => [2, 0, 0],
            Self::Rollback { to, before } => [3, to.0, before.0],
            Self::Resilver => [4, 0, 0],
        }
    }

    /// Decodes the result of [`Self::to_words`], or returns `None` for any other value.
    pub const fn from_words(words: [u32; 3]) -> Option<Self> {
        match words {
            [0, 0, 0] => Some(Self::Nothing),
            [1, 0, 0] => Some(Self::Import),
            [2, 0, 0] => Some(Self::Restore),
            [3, to, before] => Some(Self::Rollback {
                to: Generation(to),
                before: Generation(before),
            }),
            [4, 0, 0] => Some(Self::Resilver),
            _ => None,
        }
    }
}
