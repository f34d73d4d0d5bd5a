//! Tests of the target and the initiator against faulty peers, on a simulated network.

mod authentication;
mod chap_host;
mod client;
mod extra_queues;
mod fixture;
mod fuzz;
mod fuzz_initiator;
mod fuzz_target;
mod handshakes;
mod limits;
mod path_probe;
mod queue_budget;
mod rig;
mod sockets;
mod wire;
