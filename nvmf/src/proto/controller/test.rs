//! Groups the unit tests of the NVMe/TCP controller state machine.

mod bench;
mod malformed;
mod session;
mod timing;
