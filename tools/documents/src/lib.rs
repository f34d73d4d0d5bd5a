//! Converts metad's descriptions of volumes, servers and other objects to JSON documents for scripts. `ubsctl -o json`
//! prints them, and metad's status page reads them.
//!
//! There is one module per kind of object. Each has `to_json`, and most have `state`, which summarizes the object in a
//! word. Fields may be added, but are never removed or renamed.

pub mod event;
pub mod host;
pub mod member;
pub mod moves;
pub mod pool;
pub mod resilver;
pub mod s3_replica;
pub mod server;
pub mod store;
pub mod volume;

/// The version of all documents. Within a version, fields are only added.
pub const API_VERSION: &str = "ublkstor/v1";
