//! Tests of the target and the initiator against faulty peers, on a simulated network.

mod client;
mod fuzz;
mod fuzz_initiator;
mod fuzz_target;
mod limits;
mod rig;
mod sockets;
mod wire;
