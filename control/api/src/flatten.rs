//! Defines what storageds report about the slices that they flatten, and how the leader shows a volume's flatten.

use serde::Serialize;
use shardmap::units::Nsid;
use ubs_capnp::Wire;

/// The flatten of one slice, as its storaged sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Wire)]
pub struct FlattenReport {
    pub nsid: Nsid,
    pub copied_bytes: u64,
    /// The data to copy. It grows while the store is still counting.
    pub total_bytes: u64,
    /// Why the last attempt failed, with the remedy. Empty if there is no problem.
    pub problem: String,
}

/// The progress of a clone's flatten, summed over its in-sync slices.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub struct FlattenView {
    pub copied_bytes: u64,
    /// The data to copy, as far as the stores have counted it.
    pub total_bytes: u64,
    /// The number of in-sync slices that are independent of the parent.
    pub replicas_done: u32,
    /// The number of in-sync slices, without those of an S3 replica.
    pub replicas: u32,
    /// Why the flatten is stalled, with the remedy. Empty if there is no problem.
    pub problem: String,
}
