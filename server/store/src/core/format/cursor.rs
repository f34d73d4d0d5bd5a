//! Defines `Cursor`, the position of a scan over a store's extent maps. The superblock records one, so that the scrub
//! resumes where it stopped after a restart.

/// A cursor position. It refers to the cell at this position or, if there is none, to the next cell.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cursor {
    pub nsid: u32,
    pub extent: u64,
    pub generation: u32,
}

impl Cursor {
    /// Returns the position directly after this one.
    pub(crate) const fn after(self) -> Self {
        Self {
            generation: self.generation + 1,
            ..self
        }
    }
}
