//! Decides which hosts may connect to a storage server, and which commands they may send to each slice. The rules are
//! described in `docs/internals/access-control.md`.
//!
//! The control thread derives [`AccessRules`] from metad's desired state, saves them and sends them to every reactor.
//! Each reactor has an [`AccessControl`], which applies them to its associations.

mod control;
mod grants;
mod operation;
mod refusal;
mod rules;
mod signature_budget;
#[cfg(test)]
mod test;

pub use control::{AccessControl, Admitted, Peer, Proof};
pub use operation::Operation;
pub use refusal::Refusal;
pub use rules::{AccessRules, AccessUpdate, HostSecrets, VolumeAccess};
