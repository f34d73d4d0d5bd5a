//! A server for the Network Block Device protocol, on the reactor.
//!
//! [`Server`] accepts connections, negotiates an export, and hands each request to a [`Backend`] in pieces that fit the
//! arena's buffers. It knows nothing about volumes. `proto` parses and encodes the protocol and does no IO.
//! [`kernel`] connects an export to the kernel's NBD client, which makes it a block device.
//! What is supported is listed in `docs/internals/peer-limits.md`.

mod backend;
mod budget;
mod connection;
mod exports;
mod handover;
pub mod kernel;
pub mod limits;
mod proto;
mod server;

pub use backend::{Backend, Demand, ExportId, Outcome, Piece, PieceId};
pub use exports::{ExportSpec, Transport};
pub use handover::SharedExports;
pub use proto::reply::Fault;
pub use server::{ConnectedClient, Server};

#[cfg(test)]
mod test;
