//! The server against scripted clients and a backend in memory, under virtual time.

mod client;
mod fuzz;
mod handshake;
mod isolation;
mod requests;
mod rig;
