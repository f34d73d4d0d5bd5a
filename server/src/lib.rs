//! What a storage server decides about its stores: when one is looked for, opened, closed and opened anew, which
//! slices it should have, when hosts are let in, and what metad is told. storaged and the simulator run the same
//! [`Server`].
//!
//! [`Server::step`] takes an [`Event`] and says by [`Effect`]s what is to be done; it knows no clock and does no IO.
//! Who runs it
//! * carries out every effect in order, and answers those that promise an event by exactly one,
//! * calls it with [`Event::Due`] when [`Server::next_due`] has come.
//!
//! Stores are named by their place in the configuration. They are dealt over reactors: `reactors.rs`.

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
