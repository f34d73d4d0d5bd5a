//! The scheduler for backups and snapshots, which `ubsctl backup run` calls.
//!
//! [`core`] makes the decisions without IO. The [`Runner`] performs them in an [`Environment`]: programs use
//! [`RealEnvironment`], and the tests use a model in virtual time. Any number of runners may work on one cluster,
//! because metad grants each run to one of them.

pub mod core;
mod environment;
mod prune;
pub(crate) mod real_environment;
mod run;
mod runner;
#[cfg(test)]
mod test;

pub use control_health::schedules::Observation;
pub use environment::{Environment, Event, RunError};
pub use prune::kept_backups;
pub use real_environment::{Listener, RealEnvironment, find_zone, observe};
pub use runner::{Runner, Summary};
