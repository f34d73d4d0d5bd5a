//! The NVMe/TCP protocol without IO: the codec, and the host and controller state machines.
//!
//! Nothing here uses sockets, clocks or payload bytes. Headers are passed as slices, payloads are
//! described by offset and length, and the time is an argument in nanoseconds.

pub mod chap;
pub mod controller;
pub mod cqe;
pub mod fabrics;
pub mod host;
pub mod identify;
pub mod log;
pub mod path_probe;
pub mod pdu;
pub mod receive;
pub mod sqe;
pub mod status;
pub mod vendor;
