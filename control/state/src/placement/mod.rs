//! Plans where replicas should be. This module only reads the state, and never imports `apply`.

pub mod degraded;
pub mod moves;
pub mod replication;
