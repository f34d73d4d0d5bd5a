//! The operations that an operator requests, and the decisions in them. They print nothing and parse no arguments, so
//! that every interface to the cluster behaves alike.
//!
//! A [`Session`] looks up objects by name and checks commands. [`Failure`] is the error of every operation.

pub mod accept_reverted;
pub mod attachment;
pub mod backups;
pub mod buckets;
mod confirmation;
pub mod creation;
pub mod deletion;
pub mod disks;
pub mod drain;
pub mod existing;
mod failure;
pub mod listings;
pub mod lookup;
pub mod maintenance;
pub mod mounts;
pub mod paged_query;
pub mod recovery_host;
pub mod requested;
pub mod revision;
pub mod rollback;
pub mod schedules;
mod session;
pub mod slice_commands;
pub mod snapshot_name;

pub use confirmation::Confirmation;
pub use failure::Failure;
pub use session::Session;
