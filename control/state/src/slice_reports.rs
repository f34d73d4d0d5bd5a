//! The entries about single slices that the core of a storaged produces for its health reports.

use shardmap::units::{Epoch, MembershipSeq, Nsid, VolumeId};
use ubs_capnp::Wire;

/// The blocks of a slice that cannot be read. A block counts once, in however many snapshots it was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Wire)]
pub struct CorruptSlice {
    pub nsid: Nsid,
    /// The number of blocks that another replica may have.
    pub corrupt_blocks: u32,
    /// The number of blocks that no replica has.
    pub lost_blocks: u32,
    /// Other replicas may still need blocks whose checksums were lost here, so a move must keep the slice (rule V27).
    pub has_needed_blocks: bool,
}

impl CorruptSlice {
    pub const fn intact(nsid: Nsid) -> Self {
        Self {
            nsid,
            corrupt_blocks: 0,
            lost_blocks: 0,
            has_needed_blocks: false,
        }
    }
}

/// The epoch of a slice and the version of its stamp. metad has issued both, unless it was reverted (rule T24).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Wire)]
pub struct SliceCounters {
    pub nsid: Nsid,
    pub volume: VolumeId,
    pub epoch: Epoch,
    pub seq: MembershipSeq,
}

impl SliceCounters {
    /// The maximum number of slices of one store in a report.
    pub const REPORTED_MAX: usize = 128;
}
