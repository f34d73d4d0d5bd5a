//! Defines what `volume explain` and `doctor` report about a volume.

/// A problem of a volume, and its remedy.
#[derive(Debug, PartialEq, Eq)]
pub struct Problem {
    pub description: String,
    pub remedy: String,
}

impl Problem {
    pub fn new(what: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            description: what.into(),
            remedy: remedy.into(),
        }
    }
}
