//! The decisions of the scheduler. This module does no IO and reads no clock: time is an argument.

mod clock;
mod planner;
mod retention;

pub use control_health::schedules::{Activity, S3Demand, Status, Task, TaskKey, tasks};
pub use planner::{ClockReading, Job, Planner, RunResult};
pub use retention::Policy;
