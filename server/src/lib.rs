//! The control core of a storage server. It decides when stores are probed, opened, closed and reopened, which slices
//! they hold, when hosts may connect, and what is reported to metad. storaged and the simulator run the same
//! [`Server`].
//!
//! [`Server::step`] takes an [`Event`] and returns the work to do as [`Effect`]s. It reads no clock and performs no IO.
//! Its shell must:
//!
//! * carry out all effects in order, and deliver exactly one event for each effect that requires one;
//! * call it with [`Event::Due`] at the time given by [`Server::next_due`].
//!
//! Stores are identified by their index in the configuration. `reactors.rs` assigns them to reactors.

mod disks;
mod errands;
mod event;
mod fates;
mod inventory;
mod reactors;
mod server;
#[cfg(test)]
mod test;
mod wanted;

pub use event::{
    Answer, Bringing, Effect, Event, Question, Registered, Request, SliceEnd, SliceNews, StoreNews,
};
pub use fates::Fault;
pub use reactors::reactor_of;
pub use server::{Memory, Parts, Server};
