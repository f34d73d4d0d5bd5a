//! Checks whether this host can connect to the servers' NVMe/TCP targets.

use super::finding::{Finding, Level};
use control_api::{Liveness, ServerView, StoreView};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpStream;

const TIMEOUT: Duration = Duration::from_secs(2);
/// In a larger cluster, only this many addresses are tried.
const ADDRESSES_MAX: usize = 64;

/// Returns the addresses of a server. Its stores may have addresses of their own.
fn addresses(server: &ServerView, stores: &[StoreView]) -> BTreeSet<SocketAddr> {
    let own = stores.iter().filter(|store| store.server == server.id);
    let own = own.filter_map(|store| store.address);
    own.chain([server.address]).collect()
}

/// Returns a finding for each address of an online server that is unreachable from this host.
pub(super) async fn servers(all: &[ServerView], stores: &[StoreView]) -> Vec<Finding> {
    let alive = all.iter().filter(|s| s.liveness == Liveness::Online);
    let targets = alive.flat_map(|server| {
        let addresses = addresses(server, stores).into_iter();
        addresses.map(move |address| (server, address))
    });
    let probes = targets
        .take(ADDRESSES_MAX)
        .map(|(server, address)| async move {
            let tried = tokio::time::timeout(TIMEOUT, TcpStream::connect(address)).await;
            let reason = match tried {
                Ok(Ok(_)) => return None,
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("no answer in {} s", TIMEOUT.as_secs()),
            };
            Some(Finding::new(
                Level::Warning,
                "reachability",
                format!(
                    "server {} at {address} cannot be reached from here: {reason}",
                    server.name
                ),
                "hosts that use volumes must be able to reach it: check routes, firewalls, and `listen` and \
                 `advertise` in its storaged.toml",
            ))
        });
    futures::future::join_all(probes)
        .await
        .into_iter()
        .flatten()
        .collect()
}
