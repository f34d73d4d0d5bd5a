//! Resolves the name of an S3 endpoint, and puts an address that accepts connections first.
//!
//! The SDK dials the addresses one after another, with no timeout for each, so one silent gateway would hide all
//! others. It also accepts no open socket. If a name has several addresses, each new connection therefore costs a
//! trial connection.

use aws_smithy_runtime_api::client::dns::{DnsFuture, ResolveDns, ResolveDnsError};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::net::{TcpStream, lookup_host};

/// How long an address may stay silent before the next one is tried too.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(250);

/// Clones share their state.
#[derive(Clone, Debug, Default)]
pub(super) struct Resolver {
    /// The port of each host in the bucket file, because the SDK passes only the host's name.
    ports: Arc<Mutex<BTreeMap<String, u16>>>,
}

impl Resolver {
    /// Records the port of a URL that the SDK is about to connect to. The SDK reports an invalid URL.
    pub(super) fn record_port(&self, url: &str) {
        if let Ok(url) = url.parse::<http::Uri>()
            && let Some(host) = url.host()
        {
            let default = if url.scheme_str() == Some("https") {
                443
            } else {
                80
            };
            self.ports()
                .insert(host.to_owned(), url.port_u16().unwrap_or(default));
        }
    }

    fn ports(&self) -> MutexGuard<'_, BTreeMap<String, u16>> {
        self.ports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps the order if all addresses refuse, so that the SDK reports its own error.
    async fn order(&self, host: &str, mut addresses: Vec<IpAddr>) -> Vec<IpAddr> {
        let port = self.ports().get(host).copied();
        if let Some(port) = port.filter(|_| addresses.len() > 1)
            && let Some(index) = first_to_accept(&addresses, port).await
        {
            addresses.rotate_left(index);
        }
        addresses
    }
}

impl ResolveDns for Resolver {
    fn resolve_dns<'a>(&'a self, host: &'a str) -> DnsFuture<'a> {
        DnsFuture::new(async move {
            let found = lookup_host((host, 0)).await.map_err(ResolveDnsError::new)?;
            let addresses = found.map(|socket| socket.ip()).collect();
            Ok(self.order(host, addresses).await)
        })
    }
}

/// Returns the index of the address that accepts a connection first. The timeout of the request bounds the wait.
async fn first_to_accept(addresses: &[IpAddr], port: u16) -> Option<usize> {
    let mut attempts = FuturesUnordered::new();
    let mut untried = 0..addresses.len();
    loop {
        if let Some(index) = untried.next() {
            let socket = SocketAddr::new(addresses[index], port);
            attempts.push(async move { TcpStream::connect(socket).await.map(|_| index) });
        }
        tokio::select! {
            ended = attempts.next() => match ended? {
                Ok(index) => return Some(index),
                Err(error) => tracing::debug!(%error, "cannot connect to one address of the endpoint"),
            },
            () = tokio::time::sleep(NEXT_ADDRESS_DELAY), if !untried.is_empty() => {}
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use tokio::net::TcpSocket;

    #[tokio::test]
    async fn an_address_that_accepts_comes_before_silent_and_closed_ones() {
        let [silent, closed, open] = [91, 92, 93].map(|n| IpAddr::from([127, 0, 0, n]));
        let mut port = 0;
        let [full, _bound, working] = [silent, closed, open].map(|ip| {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind((ip, port).into()).unwrap();
            port = socket.local_addr().unwrap().port();
            socket
        });
        let _listeners = [full.listen(0).unwrap(), working.listen(16).unwrap()];
        // A listener whose backlog is full ignores further connections.
        let _waiting = TcpStream::connect((silent, port)).await.unwrap();
        let resolver = Resolver::default();
        resolver.record_port(&format!("http://s3.test:{port}/bucket"));
        for (found, expected) in [
            (vec![silent, closed, open], vec![open, silent, closed]),
            (vec![open, silent], vec![open, silent]),
            (vec![closed, closed], vec![closed, closed]),
            (vec![silent], vec![silent]),
        ] {
            let ordered =
                tokio::time::timeout(Duration::from_secs(60), resolver.order("s3.test", found));
            assert_eq!(ordered.await.unwrap(), expected);
        }
    }

    #[test]
    fn a_url_without_a_port_has_that_of_its_scheme() {
        let resolver = Resolver::default();
        resolver.record_port("https://a.test/bucket");
        resolver.record_port("http://b.test");
        assert!(resolver.ports().values().eq(&[443, 80]));
    }
}
