//! Determines when scheduled backups and snapshots are due, and which are late. The scheduler acts on the same
//! definitions.

mod calendar;
pub mod overdue;
mod status;
mod task;

pub use calendar::zoned;
pub use status::{Activity, Status};
pub use task::{EARLY_GAP_MS, Observation, S3Demand, Task, TaskKey, tasks};
