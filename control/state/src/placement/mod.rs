//! Plans where replicas should be. It only reads the state, and never imports `apply`.

pub mod copies;
pub mod moves;
