//! The IO that the healer requests, and its results. One step is in flight at a time.

use super::replicas::{BlockLocation, Replica};
use shardmap::units::{Blocks, VolumeId};
use slice::inspect_replica::ReplicaReport;
use slice::recovery::Confirmation;
use store::HealSource;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Inspect local blocks, up to the end of the slice, then call `on_inspected`. The steps that follow must not
    /// change a block that a client writes from now on.
    Inspect(BlockLocation, Blocks),
    /// Do the same for one block in the newest generation that inherits it. If there is none, report it as freed.
    InspectInherited(BlockLocation),
    /// Ask metad for the volume's slices, then call `on_replicas`.
    FindReplicas(VolumeId),
    /// Inspect the same blocks on this replica, then call `on_peer_inspected`.
    InspectPeer(BlockLocation, Blocks, Replica),
    /// Read the block from this replica, then call `on_fetched`.
    Fetch(BlockLocation, Replica),
    /// Pass the fetched block to the local store, then call `on_rewritten`, or `on_overwritten` instead.
    Rewrite(BlockLocation, HealSource),
    /// Give blocks of this slice and generation their checksums, then call `on_checksums_set`.
    SetChecksums(BlockLocation, Vec<Confirmation>),
}

/// The result of inspecting local blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Inspection {
    Report(ReplicaReport),
    /// The slice or the blocks no longer exist.
    Freed,
    /// The store is stopping or busy.
    Busy,
}

/// The result of reading a block from another replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FetchResult {
    Received {
        digest: u64,
    },
    /// The replica cannot read the block.
    Refused,
    /// The replica has recorded the block as lost.
    Lost,
    /// The replica is out of service.
    Unreachable,
}
