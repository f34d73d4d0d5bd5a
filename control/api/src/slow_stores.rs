//! Defines what hosts report about slow stores, and what metad's leader concludes from those reports.

use serde::Serialize;
use shardmap::units::{StoreId, VolumeId};
use ubs_capnp::Wire;

/// A store that answers a volume's host much later than the volume's other stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Wire)]
pub struct SlowReplica {
    pub volume: VolumeId,
    pub store: StoreId,
}

impl SlowReplica {
    /// The maximum number in one report.
    pub const REPORTED_MAX: usize = 4096;
}

/// A store that hosts report as slow, or that metad has evacuated for that reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Wire)]
pub struct SlowStoreView {
    /// The number of hosts that report it. It is 0 only for an evacuated store.
    pub host_count: u32,
    /// The names of the first few of those hosts.
    pub hosts: Vec<String>,
    /// metad has begun to evacuate the store, and the operator has not changed its admin state since.
    pub evacuated: bool,
    /// The seconds until the evacuation begins, if the store stays slow and nothing prevents it.
    #[wire(flag = will_be_evacuated)]
    pub evacuated_in_s: Option<u64>,
    /// Why metad does not evacuate the store, or empty.
    pub obstacle: String,
}
