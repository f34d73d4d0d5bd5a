//! The part of storaged that runs on a reactor. It presents stores as NVMe namespaces, and performs the IO for the
//! healing of corrupt blocks and for offline resilvers and rollbacks. [`storaged_core`] makes the decisions.
//!
//! The storaged program adds a control thread for metad, metrics and signals, and the simulator adds its own. Both send
//! requests ([`ReactorRequest`]) to the reactor and receive events ([`ReactorEvent`]) from it. Nothing in this library
//! blocks or depends on an async runtime.

mod app;
mod command_trace;
mod heal;
mod messages;
mod namespaces;
mod nvme_status;
pub mod offline_resilver;
mod refusal_log;
mod restore_request;
mod rollback;
mod store_stats;
mod tokens;

pub use app::Storaged;
pub use command_trace::{ExecutedCommand, StoreAction};
pub use messages::{
    EventSender, Inspect, PlaintextPeer, ReactorEvent, ReactorRequest, ReactorState,
};
pub use namespaces::{OffloadCounters, ReadThroughCounters, Slices};
pub use offline_resilver::{OfflineResilverCounters, OfflineResilverEvent, OfflineVolumes};
pub use refusal_log::RefusalLog;
pub use restore_request::{RestoreCallback, RestoreRequest, RestoreStep};
pub use store_stats::StoreStats;
pub use tokens::{CONTROL_TOKEN, OWNER_TARGET};

use uuid::Uuid;

pub fn subsystem_nqn(server: Uuid) -> String {
    format!("nqn.2026-01.io.ublkstor:storaged:{server}")
}

/// Returns the identity that a server's NVMe target reports to hosts.
pub fn subsystem(server: Uuid) -> nvmf::proto::controller::Identity {
    let serial: String = server.simple().to_string().chars().take(20).collect();
    // The field has 8 bytes, so a suffix such as `-dev` is left out.
    let version = env!("CARGO_PKG_VERSION").chars().take_while(|&c| c != '-');
    let firmware = version.take(8).collect();
    nvmf::proto::controller::Identity {
        subnqn: subsystem_nqn(server),
        serial,
        firmware,
    }
}
