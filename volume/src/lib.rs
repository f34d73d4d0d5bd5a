//! The replication client: attach, fan-out, flush, degrade, resilver.
//!
//! [`core`] decides (one state machine per volume, no IO, no clock); the shell carries its effects
//! to the stores. The rules are those of `docs/replication.md`.

pub mod api;
pub mod core;
pub mod latency;
pub mod limits;
pub mod shell;

pub use api::{
    AttachGrant, HostBuffer, HostOp, HostRequest, MetadAnswer, MetadVerdict, NotTaken, NotTakenWhy,
    SlicePath, StoreStatus, ViewGrant, VolumeCounters, VolumeEvent, VolumeOptions, VolumeStatus,
    explain_attach,
};
pub use core::{
    AttachFault, CommandFacts, CommandKind, FailReason, HostFault, PresentBlocks, Progress,
    Resilvered, StoreState, TraceEvent,
};
pub use shell::{GrantFault, Volumes, VolumesConfig, is_zero};
