//! Locates a block on this server, and the other replicas of its volume.

use shardmap::map::Shape;
use shardmap::units::{Generation, Lba, Nsid};
use std::net::SocketAddr;

/// The location of a block on this server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockLocation {
    /// The index of the store in the configuration.
    pub store_index: usize,
    pub nsid: Nsid,
    /// The generation that wrote the block.
    pub generation: Generation,
    pub lba: Lba,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replica {
    pub nsid: Nsid,
    /// The position of the slice, which determines the shards that it holds.
    pub position: u16,
    /// The shard layout of its replica set.
    pub shape: Shape,
    /// It belongs to the S3 replica, so reading it may need the bucket.
    pub s3: bool,
    /// The address of its storaged.
    pub address: SocketAddr,
    pub subsystem_nqn: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replicas {
    pub shape: Shape,
    /// The lineage of the volume's membership, or `None` while a restored metad has not verified it.
    pub lineage: Option<u64>,
    /// All slices of the volume.
    pub slices: Vec<Replica>,
}
