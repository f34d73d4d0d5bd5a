//! Tests of the server against scripted clients and an in-memory backend, in virtual time.

mod admission;
mod client;
mod clients;
mod costs;
mod fuzz;
mod handover;
mod handshake;
mod isolation;
mod requests;
mod rig;
mod waiting_writes;
