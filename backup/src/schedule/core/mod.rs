//! The decisions of the scheduler. This module does no IO and reads no clock: time is an argument.

mod calendar;
mod clock;
mod planner;
mod retention;
mod status;
mod task;

pub use planner::{ClockReading, Job, Planner, RunResult};
pub use retention::Policy;
pub use status::{Activity, Status};
pub use task::{S3Demand, Task, TaskKey, tasks};
