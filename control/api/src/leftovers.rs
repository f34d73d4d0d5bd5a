//! The listing of *leftovers*: slices that the stores hold and no volume uses.

use control_state::LeftoverSlice;
use shardmap::units::{StoreId, VolumeId};
use std::collections::BTreeSet;
use ubs_capnp::Wire;

#[derive(Clone, Debug, Default, PartialEq, Eq, Wire)]
pub struct Leftovers {
    pub list: Vec<LeftoverView>,
    /// The number of volumes that did not fit into the list.
    pub omitted: u32,
    /// The stores that have sent no inventory and were not declared lost. They may have more leftovers.
    pub silent: BTreeSet<StoreId>,
}

/// The leftover slices of one volume.
#[derive(Clone, Debug, PartialEq, Eq, Wire)]
pub struct LeftoverView {
    pub volume: VolumeId,
    /// Empty if metad has no record of the volume.
    pub name: String,
    /// The size of the volume, as the slices record it.
    pub size_bytes: u64,
    pub slices: Vec<LeftoverSlice>,
    pub state: LeftoverState,
    /// The reason for the state, a semicolon, and the remedy.
    pub note: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Wire)]
pub enum LeftoverState {
    /// The leader has not decided yet.
    Waiting,
    /// The operator must decide.
    Blocked,
    /// The volume has continued without these slices.
    Unused,
    Deleting,
}

impl LeftoverState {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Blocked => "blocked",
            Self::Unused => "unused",
            Self::Deleting => "deleting",
        }
    }
}
