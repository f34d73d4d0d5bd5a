//! The CSI driver, which provides ublkstor volumes for Kubernetes persistent volume claims.
//!
//! ```text
//! sidecars ─gRPC─► ubs-csi-controller ─► metad
//! kubelet  ─gRPC─► ubs-csi-node ─► clientd ─► /dev/ublkbN
//! ```
//!
//! Both programs are stateless. Each call reads the current state and performs the next step towards the requested
//! state ([`core`] decides which). A killed program, a retried call and concurrent calls therefore need no special
//! handling.

mod call;
pub mod controller;
pub mod core;
mod identity;
mod local_executor;
pub mod node;
mod serve;

pub use serve::{Endpoint, Service, serve};

/// The name by which Kubernetes objects refer to the driver.
pub const DRIVER: &str = "csi.ublkstor.io";
/// The driver's topology key, or its prefix: see [`core::topology`]. All hosts can reach all stores, so a volume is
/// usable on every node that runs a clientd of its cluster.
pub const TOPOLOGY: &str = "csi.ublkstor.io/cluster";

#[allow(
    clippy::all,
    clippy::allow_attributes_without_reason,
    clippy::too_many_lines,
    missing_debug_implementations,
    unreachable_pub,
    reason = "made by tonic-prost-build"
)]
pub mod proto {
    //! The types and services that are generated from `proto/csi.proto`.
    tonic::include_proto!("csi.v1");
}
