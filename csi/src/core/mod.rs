//! The decisions of the CSI driver: total functions without IO that compute a call's next step from the observed state.
//!
//! A call reads the state, asks one of these functions, performs the step and reads the state again, until it has a
//! result. It may be interrupted at any point, and the next call continues from there.

pub mod attach;
pub mod create;
pub mod delete;
pub mod flatten;
pub mod group;
pub mod list;
pub mod modify;
pub mod names;
pub mod params;
pub mod publish;
pub mod snapshot;
pub mod stage;
pub mod topology;
pub mod trim;

pub use tonic::Code;

/// The next step of a call.
#[derive(Clone, Debug, PartialEq)]
pub enum Next<Action, Reply> {
    /// Perform this action, then read the state again.
    Do(Action),
    /// Read the state again when something has changed. The message says what the call is waiting for.
    Wait(String),
    Done(Reply),
    Refuse(Code, String),
}

impl<Action, Reply> Next<Action, Reply> {
    /// Refuses a call because its volume, snapshot or host does not exist.
    fn not_found(kind: &str, name: impl std::fmt::Display) -> Self {
        Self::Refuse(Code::NotFound, format!("there is no {kind} {name}"))
    }
}

#[cfg(test)]
mod test;
