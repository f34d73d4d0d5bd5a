//! NVMe over TCP, the protocol between clientd and storaged. `proto` has the codec and the state
//! machines, which perform no IO. `initiator` and `target` run them over sockets on a reactor.

pub mod initiator;
pub mod proto;
pub mod target;

#[cfg(test)]
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "tests look for single events and PDUs among many"
)]
mod test;
