//! What storaged runs on its reactor: stores shown as NVMe namespaces, volumes that are brought up to
//! date because no host uses them, and the app that routes completions between the target, the
//! stores, the volumes and control.
//!
//! The program around it adds a control thread (metad, metrics, signals); the simulator adds its
//! own. Both talk to the app by [`Order`]s and [`News`], and let [`server::Server`] and [`Maintenance`] decide.
//! Nothing here blocks, and nothing knows a runtime.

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

/// What the target of a server says of itself.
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
