//! Tracks the hosts' NVMe commands that are waiting for a store, so that each answer from a store can be turned into
//! the reply to the right command.

use nvmf::proto::status::Status;
use nvmf::target::{AssociationId, CommandId};
use shardmap::units::{BlockRange, Generation, MembershipSeq, Nsid};
use storaged_core::heal::BlockLocation;

/// The fields that all parts of a command share.
#[derive(Clone, Copy, Debug)]
pub(super) struct CommandHeader {
    pub(super) id: CommandId,
    pub(super) association: AssociationId,
    pub(super) nsid: u32,
    pub(super) store_index: usize,
}

/// The blocks that a store inspects for a healer.
#[derive(Clone, Copy, Debug)]
pub(super) struct InspectedRange {
    pub(super) store_index: usize,
    pub(super) nsid: Nsid,
    pub(super) range: BlockRange,
    pub(super) generation: Generation,
}

/// The host command that a store request in flight belongs to.
#[derive(Debug)]
pub(super) struct Pending {
    pub(super) id: CommandId,
    /// For a vendor command, the maximum size of the reply data.
    pub(super) vendor: Option<u32>,
    /// For a part of a Deallocate command, the group that tracks its other parts.
    pub(super) deallocation: Option<u64>,
    /// The slice, if this request may allow its deleted generations to be dropped.
    pub(super) completes: Option<Nsid>,
    /// For a Stamp, the slice and the seq that is durable once the store answers.
    pub(super) stamp: Option<(Nsid, MembershipSeq)>,
    /// The slice, if this request may change its epoch or its stamp.
    pub(super) opens_or_stamps: Option<Nsid>,
    /// For a read or a Hash, the index of the store and the generation.
    pub(super) reads: Option<(usize, Generation)>,
    /// For a MarkLost, the block.
    pub(super) loses: Option<Box<BlockLocation>>,
    /// Set for an InspectReplica.
    pub(super) inspects: Option<Box<InspectedRange>>,
    /// The client had the slice open before its store was reverted, and no replica has the lost data.
    pub(super) ahead_of_store: bool,
}

/// A Deallocate in progress. It is answered once, when all its parts have completed. The cluster's own clients respect
/// a store's limits, but standard hosts send ranges of any length, which are processed in parts.
#[derive(Debug)]
pub(super) struct Deallocation {
    pub(super) header: CommandHeader,
    /// The ranges that are not submitted yet, with the next one last.
    pub(super) ranges: Vec<BlockRange>,
    pub(super) in_flight: usize,
    pub(super) worst: Status,
}
