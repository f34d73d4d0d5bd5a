//! Plans where replicas should be. This module only reads the state, and never imports `apply`.

pub(crate) mod auto_stride;
pub mod degraded;
pub(crate) mod initial_stride;
pub mod moves;
pub mod replication;
