//! Defines `Bay`, the address of a simulated disk: its storage server, and its index among that server's disks.

use std::fmt;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Bay {
    pub(crate) server: usize,
    /// The index of the disk within its server.
    pub(crate) disk: usize,
}

impl fmt::Debug for Bay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Prints the server's number, followed by the disk's index unless it is the first disk.
impl fmt::Display for Bay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.disk {
            0 => write!(f, "{}", self.server),
            disk => write!(f, "{}.{disk}", self.server),
        }
    }
}
