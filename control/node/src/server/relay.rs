//! Relays the connection of a caller that cannot reach the leader (ADR 0088). The follower neither authenticates the
//! caller nor reads its requests. It connects only to the leader, which closes the connection of a caller that it does
//! not accept.

use super::node::Node;
use control_api::link::{Link, PEER_TIMEOUT};
use control_api::relay::{Preamble, Status};
use rustix::net::sockopt::set_tcp_user_timeout;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;

/// The time in which the leader must accept the connection. It is shorter than the caller's timeout, so that the caller
/// learns the reason of a failure.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The follower's connection to the leader, and its share of the limits.
struct Upstream {
    stream: TcpStream,
    _permits: [OwnedSemaphorePermit; 2],
}

impl Node {
    /// Serves a request to relay a connection to the member `leader`, until either end closes it.
    pub(super) async fn relay(
        &self,
        mut caller: TcpStream,
        peer: SocketAddr,
        leader: u64,
    ) -> io::Result<()> {
        let mut upstream = match self.connect_upstream(peer, leader).await {
            Ok(upstream) => upstream,
            Err(status) => return status.send(&mut caller).await,
        };
        // A caller that stops reading must not keep its permits after the leader has closed its end.
        let timeout_ms = u32::try_from(PEER_TIMEOUT.as_millis()).expect("seconds");
        set_tcp_user_timeout(&caller, timeout_ms)?;
        Status::Ready.send(&mut caller).await?;
        let (mut from_caller, mut to_caller) = caller.split();
        let (mut from_leader, mut to_leader) = upstream.stream.split();
        let copied = tokio::select! {
            copied = tokio::io::copy(&mut from_caller, &mut to_leader) => copied,
            copied = tokio::io::copy(&mut from_leader, &mut to_caller) => copied,
        };
        copied.map(drop)
    }

    async fn connect_upstream(&self, peer: SocketAddr, leader: u64) -> Result<Upstream, Status> {
        let known = self
            .leader()
            .filter(|known| known.id == leader && leader != self.config.id);
        let address = known.ok_or(Status::NotFollowing)?.address;
        let permits = self.gate.relays.try_acquire(peer.ip()).map_err(|reason| {
            self.gate.warn(peer, &reason);
            Status::TooManyRelays
        })?;
        let forwarded = Link::open_stream(&address, Some(Preamble::Forwarded { caller: peer }));
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, forwarded).await;
        match connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(stream) => Ok(Upstream {
                stream,
                _permits: permits,
            }),
            Err(error) => {
                let reason = format!("cannot relay it to the leader at {address}: {error}");
                self.gate.warn(peer, &reason);
                Err(Status::LeaderUnreachable)
            }
        }
    }
}
