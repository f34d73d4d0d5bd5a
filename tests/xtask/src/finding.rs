//! Defines `Finding`, a violation of a repository rule and its location, which all checks of `cargo xtask layers`
//! report.

use std::fmt;

/// A rule violation and its location.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Finding {
    /// The path, relative to the repository root.
    pub(crate) file: String,
    /// Lines count from 1. Zero refers to the whole file.
    pub(crate) line: u32,
    pub(crate) text: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            0 => write!(f, "{}: {}", self.file, self.text),
            line => write!(f, "{}:{line}: {}", self.file, self.text),
        }
    }
}
