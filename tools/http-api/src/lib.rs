//! The HTTP API of `ubsctl serve`, and the dashboard with its actions. It keeps no state and makes no decisions: each
//! route converts a request, calls [`operations`], and returns one of the [`documents`].
//!
//! A request passes `listener` (connections), `gate` (access, the size of its body, the log) and `routes`, and its
//! operation runs in `cluster`.

mod access;
mod cluster;
mod description;
mod error;
mod extract;
mod gate;
mod limits;
mod listener;
mod pages;
mod responses;
mod routes;
mod tls;
mod unread_input;

pub use access::{Access, Token};
pub use cluster::Cluster;
pub use description::description;
pub use tls::Tls;

use tokio::net::TcpListener;

#[derive(Debug)]
pub struct Server {
    pub listener: TcpListener,
    pub tls: Option<Tls>,
    pub access: Access,
    pub cluster: Cluster,
}

impl Server {
    /// Serves requests until `stop` completes, and then answers those that have begun. Needs a `LocalSet`.
    pub async fn run(self, stop: impl Future<Output = ()>) {
        let (router, _) = routes::all().split_for_parts();
        let gate = gate::Gate::new(self.access, pages::add_to(router, self.cluster.start()));
        listener::serve(self.listener, self.tls, gate, stop).await;
    }
}
