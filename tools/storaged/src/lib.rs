//! The part of storaged that runs on a reactor. It presents stores as NVMe namespaces, heals corrupt blocks, and runs
//! offline resilvers and rollbacks of volumes that no host uses.
//!
//! The storaged program adds a control thread for metad, metrics and signals, and the simulator adds its own. Both
//! exchange [`Order`]s and [`News`] with the reactor, and leave the decisions to [`server::Server`] and
//! [`Maintenance`]. Nothing in this library blocks or depends on an async runtime.

pub mod app;
mod faults;
mod healer;
pub mod healing;
pub mod hosting;
pub mod maintenance;
pub mod namespaces;
pub mod orders;
mod performed;
pub mod rollback;
mod roller;
mod tidy;

pub use app::Storaged;
pub use healer::Healer;
pub use healing::{Healing, Replica, Replicas};
pub use hosting::{Hosting, MaintenanceCounters};
pub use maintenance::{Ending, Maintenance, Step};
pub use namespaces::Slices;
pub use orders::{Brought, Figures, Fill, Look, MaintenanceNews, News, Order, Part, Tell, Told};
pub use performed::{Deed, Performed};
pub use tidy::DropCounters;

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
