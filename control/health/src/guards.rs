//! Decides whether a command may stop, discard or overwrite a copy. Each refusal is a sentence for the operator.

pub mod discard;
pub mod quorum;
pub mod reverted;
pub mod rollback;
pub mod stale;
pub mod stop;
