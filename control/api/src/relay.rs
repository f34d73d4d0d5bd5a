//! The preambles with which a follower relays a connection to metad's leader (ADR 0088).
//!
//! ```text
//! caller ──Request──► follower ──Forwarded──► leader
//!        ◄──Status───          ◄───Status────
//!        ◄═══════ TLS or plaintext RPC ═════►
//! ```
//!
//! The follower then copies bytes in both directions. TLS stays end to end, so the leader authenticates the caller as
//! it does on a direct connection. A member of release 0.4 or earlier closes a connection that begins with a preamble.

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// The first bytes differ from those of TLS (22) and of the first message of Cap'n Proto (0).
const REQUEST: &[u8; 8] = b"RELAY-TO";
const FORWARDED: &[u8; 8] = b"FORWARDS";

/// The path of a connection to a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// The member's `host:port`.
    pub address: String,
    /// `None` for a direct connection.
    pub relay: Option<Relay>,
}

/// A follower that relays a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Relay {
    /// The follower's `host:port`.
    pub address: String,
    /// The ID of the member that the caller expects to be the leader.
    pub leader: u64,
}

impl Route {
    pub fn direct(address: impl Into<String>) -> Self {
        let address = address.into();
        Self {
            address,
            relay: None,
        }
    }

    /// Returns the address to which the caller opens its TCP connection.
    pub fn first_hop(&self) -> &str {
        self.relay.as_ref().map_or(&self.address, |r| &r.address)
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.relay {
            None => f.write_str(&self.address),
            Some(relay) => write!(f, "{} (relayed by {})", self.address, relay.address),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Preamble {
    /// Asks a follower to relay the connection, if this member is the leader.
    Request { leader: u64 },
    /// Tells the leader where a relayed connection comes from. The address is not authenticated.
    Forwarded { caller: SocketAddr },
}

/// The one-byte answer to a preamble.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Status {
    Ready = 1,
    NotFollowing = 2,
    LeaderUnreachable = 3,
    TooManyRelays = 4,
}

impl Status {
    pub async fn send(self, stream: &mut TcpStream) -> io::Result<()> {
        stream.write_u8(self as u8).await
    }
}

impl Preamble {
    /// Sends the preamble, and fails unless the member answers [`Status::Ready`].
    pub async fn send(self, stream: &mut TcpStream) -> io::Result<()> {
        let bytes = match self {
            Self::Request { leader } => [*REQUEST, leader.to_be_bytes()].concat(),
            Self::Forwarded { caller } => {
                let ip = match caller.ip() {
                    IpAddr::V4(ip) => ip.to_ipv6_mapped(),
                    IpAddr::V6(ip) => ip,
                };
                [&FORWARDED[..], &ip.octets(), &caller.port().to_be_bytes()].concat()
            }
        };
        stream.write_all(&bytes).await?;
        let is = |status: Status, byte: u8| status as u8 == byte;
        Err(io::Error::other(match stream.read_u8().await {
            Ok(byte) if is(Status::Ready, byte) => return Ok(()),
            Ok(byte) if is(Status::NotFollowing, byte) => "the relay does not follow that leader",
            Ok(byte) if is(Status::LeaderUnreachable, byte) => {
                "the relay cannot connect to the leader either; see its log"
            }
            Ok(byte) if is(Status::TooManyRelays, byte) => {
                "the relay has too many relayed connections"
            }
            Ok(_) | Err(_) => {
                "the member has not accepted a relayed connection; upgrade it if it runs release 0.4 or earlier"
            }
        }))
    }

    /// Waits for the first byte of a connection, and reads its preamble if it has one. Consumes no other bytes.
    pub async fn receive(stream: &mut TcpStream) -> io::Result<Option<Self>> {
        let mut first = [0];
        if stream.peek(&mut first).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if ![REQUEST[0], FORWARDED[0]].contains(&first[0]) {
            return Ok(None);
        }
        match &stream.read_u64().await?.to_be_bytes() {
            REQUEST => {
                let leader = stream.read_u64().await?;
                Ok(Some(Self::Request { leader }))
            }
            FORWARDED => {
                let ip = Ipv6Addr::from(stream.read_u128().await?).to_canonical();
                let caller = SocketAddr::new(ip, stream.read_u16().await?);
                Ok(Some(Self::Forwarded { caller }))
            }
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }
}
