//! The decisions of a *store device*, a block device that passes its requests through to a store's disk. It measures
//! their latency, and can delay or fail them for drills. This module performs no IO.

mod faults;
mod limits;
mod transfer;

pub use faults::Faults;
pub use limits::DiskLimits;
pub use transfer::{Fault, Kind, Outcome, Request, Step, Transfer};
