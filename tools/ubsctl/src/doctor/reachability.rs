//! Checks whether this host can connect to the servers' NVMe/TCP targets, and exchange large packets with them.

use control_api::{Liveness, ServerView, StoreView};
use control_health::findings::{Finding, Level};
use nvmf::proto::path_probe::{Exchange, Packets, exchanges};
use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// In a larger cluster, only this many addresses are tried.
const ADDRESSES_MAX: usize = 64;

const CHECK_ROUTES: &str = "hosts that use volumes must be able to reach it: check routes, firewalls, and `listen` and \
    `advertise` in its storaged.toml";
const CHECK_SERVER: &str =
    "check the log of its storaged, and `listen` and `advertise` in its storaged.toml";
const CHECK_MTU: &str = "set the same MTU on both machines, and allow it on every switch port between them; for an \
    MTU of 9000, test with `ping -M do -s 8952 ADDRESS`";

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
            let (found, remedy) = probe(address).await.err()?;
            let found = format!("server {} at {address} {found}", server.name);
            Some(Finding::new(Level::Warning, "reachability", found, remedy))
        });
    futures::future::join_all(probes)
        .await
        .into_iter()
        .flatten()
        .collect()
}

/// The error says what was found, and what to do.
async fn probe(address: SocketAddr) -> Result<(), (String, &'static str)> {
    let silence = |time: Duration| io::Error::other(format!("no answer in {} s", time.as_secs()));
    let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
    let mut stream = connected
        .unwrap_or_else(|_| Err(silence(CONNECT_TIMEOUT)))
        .map_err(|error| {
            (
                format!("cannot be reached from here: {error}"),
                CHECK_ROUTES,
            )
        })?;
    let unusable = |error| {
        (
            format!("accepts a connection, but does not serve it: {error}"),
            CHECK_SERVER,
        )
    };
    let lost = |way| {
        (
            format!("answers small packets, but large packets {way} it are lost"),
            CHECK_MTU,
        )
    };
    for exchange in exchanges() {
        let replied = timeout(REPLY_TIMEOUT, perform(&mut stream, &exchange)).await;
        let replied = replied.map_err(|_| match exchange.packets {
            Packets::Small => unusable(silence(REPLY_TIMEOUT)),
            Packets::LargeFromTarget => lost("from"),
            Packets::LargeToTarget => lost("to"),
        });
        replied?.map_err(unusable)?;
    }
    Ok(())
}

async fn perform(stream: &mut TcpStream, exchange: &Exchange) -> io::Result<()> {
    stream.write_all(&exchange.request).await?;
    let mut reply = Vec::new();
    while !exchange.is_complete(&reply).map_err(io::Error::other)? {
        if stream.read_buf(&mut reply).await? == 0 {
            return Err(io::Error::other("it closed the connection"));
        }
    }
    Ok(())
}
