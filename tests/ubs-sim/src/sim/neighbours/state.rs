//! Holds the simulator's state for one *neighbour*, an additional volume beside the main one: the expected contents of
//! its blocks, its size, the host that serves it, and its requests in flight.

use crate::sim::in_flight::InFlight;
use shardmap::units::VolumeId;
use std::collections::BTreeMap;
use ubs_verify::Oracle;

/// The number of blocks in use at the start and at the end of a neighbour.
pub(super) const BLOCKS: (u64, u64) = (24, 8);

/// Returns the ID of the neighbour with this sequence number.
pub(super) fn volume_id(number: u64) -> VolumeId {
    let mut id = *b"simulated beside";
    id[8..].copy_from_slice(&number.to_be_bytes());
    VolumeId(id)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Served {
    pub(super) host: usize,
    /// The era of the neighbour's oracle.
    pub(super) era: u32,
}

#[derive(Debug, Default)]
pub(super) struct Neighbour {
    pub(super) oracle: Oracle,
    pub(super) served: Option<Served>,
    pub(super) ops: BTreeMap<u64, InFlight>,
    pub(super) to_read: Vec<(u64, u64)>,
    /// When the volume was last detached cleanly.
    pub(super) detached_at_ns: Option<u64>,
    pub(super) size_blocks: u64,
    pub(super) growths: u32,
}
