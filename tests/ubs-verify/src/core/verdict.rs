//! Verdicts: the classification of a block that a read returned, as legal or as a specific kind of error.

use super::record::OpId;
use super::stamp::Content;
use std::fmt;

/// The kinds of verdict; the first three are legal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum VerdictKind {
    /// The last write that took effect.
    Current,
    /// One of several legal results, because a write or zeroing is still in flight or has failed.
    Concurrent,
    /// An older write, which is legal because no newer one was flushed before an unclean detach.
    OldButLegal,
    /// A newer write is missing although it had completed or, in the case of an unclean detach, had been flushed.
    Lost,
    /// Data older than what an earlier read of this block returned.
    RolledBack,
    /// A write that was issued after its writer had been fenced.
    Fenced,
    /// One of our writes, but for another block or volume.
    Misdirected,
    /// Data that no writer in this history wrote.
    Foreign,
    /// Parts of several blocks, or a corrupt block.
    Torn,
}

impl VerdictKind {
    /// All kinds, in order.
    pub const ALL: [Self; 9] = [
        Self::Current,
        Self::Concurrent,
        Self::OldButLegal,
        Self::Lost,
        Self::RolledBack,
        Self::Fenced,
        Self::Misdirected,
        Self::Foreign,
        Self::Torn,
    ];

    /// Returns true if a correct volume may produce this verdict.
    pub const fn is_legal(self) -> bool {
        matches!(self, Self::Current | Self::Concurrent | Self::OldButLegal)
    }

    /// Returns the name that is used in tables and JSON.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Current => "current",
            Self::Concurrent => "concurrent",
            Self::OldButLegal => "old-but-legal",
            Self::Lost => "lost",
            Self::RolledBack => "rolled-back",
            Self::Fenced => "fenced",
            Self::Misdirected => "misdirected",
            Self::Foreign => "foreign",
            Self::Torn => "torn",
        }
    }
}

impl fmt::Display for VerdictKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    pub kind: VerdictKind,
    pub found: Content,
    /// The writes that would have been legal, newest first. `None` stands for the initial contents. The list is empty
    /// for a legal verdict.
    pub legal: Vec<Option<OpId>>,
}

impl Verdict {
    /// Returns true if a correct volume may produce this verdict.
    pub const fn is_legal(&self) -> bool {
        self.kind.is_legal()
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: found {}", self.kind, self.found)?;
        let name =
            |o: &Option<OpId>| o.map_or_else(|| "the initial contents".into(), |o| o.to_string());
        match self.legal.as_slice() {
            [] => Ok(()),
            legal => {
                let names: Vec<String> = legal.iter().map(name).collect();
                write!(f, "; legal: {}", names.join(", "))
            }
        }
    }
}
