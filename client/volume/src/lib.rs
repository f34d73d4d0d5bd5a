//! The replication client: attaches a volume, sends writes and flushes to all replicas, removes failed stores and
//! resilvers returning ones.
//!
//! [`core`] makes the decisions, with one state machine per volume and without IO or a clock. The shell sends its
//! commands to the stores. `docs/internals/replication.md` has the rules.

pub mod api;
pub mod core;
pub mod limits;
pub mod shell;
mod trusted_replicas;

pub use api::{
    AttachGrant, HostBuffer, HostOp, HostRequest, MetadAnswer, MetadVerdict, RejectReason,
    Rejected, SecurityStatus, SlicePath, StoreStatus, ViewGrant, VolumeCounters, VolumeEvent,
    VolumeOptions, VolumeStatus, explain_attach,
};
pub use core::latency;
pub use core::renewal::PathPolicy;
pub use core::{
    AttachFault, CommandKind, CommandTrace, FailReason, HostFault, Intent, PresentBlocks, Progress,
    Resilvered, StoreState, TraceEvent,
};
pub use shell::{GrantFault, Volumes, VolumesConfig};
pub use trusted_replicas::{TrustedReplica, TrustedReplicas};
