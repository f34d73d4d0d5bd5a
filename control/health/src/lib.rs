//! Decides what is healthy and what is safe. Every function depends only on metad's listings: this crate does no IO and
//! reads no clock.
//!
//! | question | module | callers |
//! |---|---|---|
//! | Does this copy count? | [`copies`] | the modules below |
//! | How healthy is this volume? | [`assessment`], and [`explain`] for the reasons | listings, metrics, `volume explain` |
//! | What needs attention? | [`findings`] | `status`, `doctor`, the dashboard's banner, a metric |
//! | May this copy be stopped or discarded? | [`guards`] | the leader, ubsctl, the simulator |
//! | What has a backup? | [`protection`] | the dashboard |
//!
//! The caller computes the results, so they are also correct for the listings of an earlier metad.

pub mod admission;
pub mod assessment;
pub mod capacity;
mod colocated_replicas;
pub mod copies;
pub mod explain;
pub mod findings;
pub mod fixtures;
pub mod free_space;
pub mod guards;
pub mod held_slices;
mod io_limits;
pub mod listings;
pub mod members;
pub mod operations;
pub mod pools;
pub mod problem;
pub mod protection;
pub mod readiness;
mod recovery;
pub mod s3_replica;
pub mod schedules;
pub mod slow_stores;
pub mod text;
mod vm;
