//! Describes a request of a simulated application: who issues it, for which volume, and what it does.

use shardmap::units::{Generation, VolumeId};

/// The machine whose application issues a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Issuer {
    Host(usize),
    /// The host of the clones.
    Visitor,
}

/// A volume as one machine has attached it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Target {
    pub(crate) volume: VolumeId,
    pub(crate) issuer: Issuer,
}

impl Target {
    pub(crate) const fn on_host(volume: VolumeId, host: usize) -> Self {
        let issuer = Issuer::Host(host);
        Self { volume, issuer }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Read,
    Write { fua: bool },
    Zero { fua: bool },
    Discard,
    Flush,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct InFlight {
    pub(crate) kind: Kind,
    /// The request covers `[start, end)`, in the units of the volume's oracle.
    pub(crate) start: u64,
    pub(crate) end: u64,
    pub(crate) issued: u64,
    /// The virtual time of the issue. `issued` is on the oracle's clock.
    pub(crate) issued_ns: u64,
    pub(crate) era: u32,
    /// The earliest generation that a write can belong to.
    pub(crate) earliest: Generation,
    /// For a zeroing, whether the space stays allocated.
    pub(crate) no_unmap: bool,
    /// For a read of sectors, whether it only asks which blocks are allocated.
    pub(crate) asks_for_holes: bool,
    /// The store of one of its replicas lacked space at the issue, or when the request had to wait for space.
    pub(crate) found_full_store: bool,
}

impl InFlight {
    pub(crate) const fn zeroes(&self) -> bool {
        matches!(self.kind, Kind::Zero { .. } | Kind::Discard)
    }

    /// Returns the value that the request writes: its ID, or zero for a zeroing. Returns `None` for a read or a flush.
    pub(crate) const fn written_value(&self, id: u64) -> Option<u64> {
        match self.kind {
            Kind::Write { .. } => Some(id),
            Kind::Zero { .. } | Kind::Discard => Some(0),
            Kind::Read | Kind::Flush => None,
        }
    }
}
