//! Authenticates new connections. The first byte tells TLS from plaintext, and both from the preamble of a
//! relay, so all use the same port.
//!
//! Until a caller is authenticated, its connection needs one of a few slots, and it is closed at a deadline. Further
//! connections wait for a slot, as they would in the listen backlog. The member accepts them so that it can serve the
//! other members first, when thousands of daemons reconnect after a leader change.

mod crypto_thread;
mod limits;
mod resources;

pub(super) use resources::Gate;

use super::CONNECTIONS_PER_DAEMON_MAX;
use super::audit::Source;
use super::node::Node;
use crate::raft::dialer::MEMBER_KEY_REMEDY;
use control_api::link::MEMBER_HINT;
use control_api::relay::{Preamble, Status};
use control_leader::access::{self, Caller};
use control_state::{Certificate, KeyId, Role};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use trust::tls;

/// How long a connection may stay open without being authenticated.
const UNAUTHENTICATED_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of bytes that are searched for [`MEMBER_HINT`]. A member's ClientHello is shorter.
const HELLO_BYTES: usize = 1024;
/// The number of characters of a peer's key list that a warning shows.
const OFFERED_CHARS_MAX: usize = 100;

pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

/// What a new connection is used for.
pub(super) enum Admission {
    Rpc(Admitted),
    /// The caller asks this member to relay it to the member with this ID.
    Relay(TcpStream, u64),
}

/// A connection that is ready for RPC.
pub(super) struct Admitted {
    pub(super) source: Source,
    pub(super) stream: Box<dyn Stream>,
    pub(super) caller: Caller,
    /// When to close the connection, if its caller is anonymous or is only to be told why it is refused.
    pub(super) deadline: Option<Instant>,
    /// The connection's share of the limits. The permits must be held until it is closed.
    pub(super) permits: Vec<OwnedSemaphorePermit>,
}

/// What the first bytes of a connection show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Opening {
    Plaintext,
    Tls { claims_to_be_member: bool },
}

/// Waits for the first bytes without consuming them. Returns `None` if the peer has closed the connection.
async fn peek(stream: &TcpStream) -> Option<Opening> {
    let mut bytes = vec![0; HELLO_BYTES];
    let length = stream.peek(&mut bytes).await.ok()?;
    let bytes = &bytes[..length];
    if *bytes.first()? != tls::FIRST_BYTE {
        return Some(Opening::Plaintext);
    }
    let claims_to_be_member = bytes.windows(MEMBER_HINT.len()).any(|w| w == MEMBER_HINT);
    Some(Opening::Tls {
        claims_to_be_member,
    })
}

/// Performs the server's side of a handshake. `own` lists this member's keys for the error message.
async fn handshake(
    stream: TcpStream,
    config: Arc<rustls::ServerConfig>,
    own: Vec<KeyId>,
) -> Result<(TlsStream<TcpStream>, Caller), String> {
    let failed = |error: io::Error| format!("the TLS handshake failed: {error}");
    let acceptor = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream);
    let start = acceptor.await.map_err(failed)?;
    let offered: Vec<u8> = {
        let hello = start.client_hello();
        let protocols: Vec<&[u8]> = hello.alpn().into_iter().flatten().collect();
        protocols.join(&b',')
    };
    let stream = start.into_stream(config).await.map_err(|error| {
        let Some(remedy) = tls::explain(&error) else {
            return failed(error);
        };
        let remedy = match offered.ends_with(MEMBER_HINT) {
            true => MEMBER_KEY_REMEDY,
            false => remedy,
        };
        let own: Vec<String> = own.iter().map(ToString::to_string).collect();
        let offered = offered.escape_ascii().take(OFFERED_CHARS_MAX);
        let offered: String = offered.map(char::from).collect();
        format!(
            "this member has key {}, and the peer offers {offered}; {remedy}",
            own.join(" and key ")
        )
    })?;
    let peer = tls::peer(stream.get_ref().1).map_err(|error| error.to_string())?;
    Ok((stream, peer.map_or(Caller::Anonymous, caller_of)))
}

fn caller_of(peer: trust::Peer) -> Caller {
    Caller::Certified(Certificate {
        uuid: peer.name.uuid,
        role: role_of(peer.name.role),
        serial: peer.serial,
        key: KeyId(peer.key.0),
    })
}

pub(super) const fn role_of(role: trust::Role) -> Role {
    match role {
        trust::Role::Metad => Role::Metad,
        trust::Role::Storage => Role::Storage,
        trust::Role::Client => Role::Client,
        trust::Role::Csi => Role::Csi,
        trust::Role::Backup => Role::Backup,
        trust::Role::Admin => Role::Admin,
        trust::Role::Viewer => Role::Viewer,
    }
}

impl Node {
    /// Authenticates a new connection. Returns `None` if it is to be closed, and logs the reason.
    pub(super) async fn admit(
        &self,
        stream: TcpStream,
        peer: SocketAddr,
        id: u64,
    ) -> Option<Admission> {
        // Without a key, no caller is authenticated, so the limits would protect nothing.
        if !self.keys.exist() && self.keys.accepts_plaintext() {
            peek(&stream).await?;
        }
        let deadline = Instant::now() + UNAUTHENTICATED_TIMEOUT;
        let admitted = timeout_at(deadline, self.receive(stream, peer, id, deadline)).await;
        let late = |_| {
            Err(format!(
                "it was not authenticated within {UNAUTHENTICATED_TIMEOUT:?}"
            ))
        };
        let warn = |reason: String| self.gate.warn(peer, &reason);
        admitted.unwrap_or_else(late).map_err(warn).ok()?
    }

    /// Reads the preamble, if there is one, and then authenticates the caller unless it asks for a relay.
    async fn receive(
        &self,
        mut stream: TcpStream,
        peer: SocketAddr,
        id: u64,
        deadline: Instant,
    ) -> Result<Option<Admission>, String> {
        let slots = &self.gate.slots;
        let source = match slots.wait(id, Preamble::receive(&mut stream)).await? {
            Ok(None) => Source { peer, relay: None },
            Ok(Some(Preamble::Request { leader })) => {
                return Ok(Some(Admission::Relay(stream, leader)));
            }
            Ok(Some(Preamble::Forwarded { caller })) => {
                let sent = Status::Ready.send(&mut stream).await;
                sent.map_err(|error| format!("cannot answer its relay: {error}"))?;
                // Any other peer could evade the limits for its address by naming further ones.
                let is_trusted = slots.is_member(peer.ip());
                Source {
                    peer: if is_trusted { caller } else { peer },
                    relay: Some(peer),
                }
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                return Err("it does not speak the protocol of metad".into());
            }
            Err(_) => return Ok(None), // the peer has closed the connection
        };
        let admitted = self.authenticate(stream, source, id, deadline).await?;
        Ok(admitted.map(Admission::Rpc))
    }

    async fn authenticate(
        &self,
        stream: TcpStream,
        source: Source,
        id: u64,
        deadline: Instant,
    ) -> Result<Option<Admitted>, String> {
        let (slots, peer) = (&self.gate.slots, source.peer);
        let served = async {
            let mut opening = peek(&stream).await?;
            if let Opening::Tls {
                claims_to_be_member,
            } = &mut opening
            {
                *claims_to_be_member &= source.relay.is_none(); // members do not use relays
            }
            let permits = match opening {
                Opening::Plaintext if self.keys.accepts_plaintext() => Vec::new(),
                Opening::Plaintext => slots.acquire(peer.ip(), false).await,
                Opening::Tls {
                    claims_to_be_member,
                } => slots.acquire(peer.ip(), claims_to_be_member).await,
            };
            Some((opening, permits))
        };
        let Some((opening, mut permits)) = slots.wait(id, served).await? else {
            return Ok(None);
        };
        let (stream, caller): (Box<dyn Stream>, _) = match opening {
            Opening::Plaintext => (Box::new(stream), Caller::Plaintext),
            Opening::Tls {
                claims_to_be_member,
            } => {
                let config = self.tls_config(claims_to_be_member).await?;
                let handshake = handshake(stream, config, self.keys.ids());
                let (stream, caller) = self.gate.crypto.run(handshake).await??;
                (Box::new(stream), caller)
            }
        };
        let is_authenticated = caller != Caller::Anonymous && self.check_caller(caller).is_ok();
        if is_authenticated {
            permits = Vec::from_iter(self.on_authenticated(caller, source)?);
        }
        Ok(Some(Admitted {
            source,
            stream,
            caller,
            deadline: (!is_authenticated).then_some(deadline),
            permits,
        }))
    }

    /// A member without a key reads the file first, because the operator may have just written it.
    async fn tls_config(&self, is_for_member: bool) -> Result<Arc<rustls::ServerConfig>, String> {
        if !self.keys.exist() {
            self.reload_keys().await;
        }
        if is_for_member {
            self.keys.is_wanted.set(true);
        }
        let missing = || format!("it uses TLS, but {}", self.missing_key_message());
        self.keys.server_config().ok_or_else(missing)
    }

    /// Remembers the address of a member, and returns the permit for a connection of a daemon.
    fn on_authenticated(
        &self,
        caller: Caller,
        source: Source,
    ) -> Result<Option<OwnedSemaphorePermit>, String> {
        let Caller::Certified(own) = caller else {
            return Ok(None);
        };
        if own.role == Role::Metad && source.relay.is_none() {
            self.gate.slots.add_member(source.peer.ip());
        }
        if !own.role.is_daemon() {
            return Ok(None);
        }
        let permit = self.gate.daemons.of(own.uuid).try_acquire_owned();
        permit.map(Some).map_err(|_| {
            let name = access::name_of(&self.machine.state(), &own);
            format!(
                "{} {name} already has {CONNECTIONS_PER_DAEMON_MAX} connections",
                own.role
            )
        })
    }

    /// Returns the reason if this member does not accept the caller at this moment.
    pub(super) fn check_caller(&self, caller: Caller) -> Result<(), String> {
        let state = self.machine.state();
        match caller {
            Caller::Plaintext if !self.keys.accepts_plaintext() => Err(self.plaintext_refusal()),
            Caller::Certified(own) if state.security().is_revoked(own.uuid, own.serial) => {
                Err(access::revoked(&state, &own).to_string())
            }
            Caller::Certified(own) if !self.keys.ids().contains(&own.key) => Err(format!(
                "the certificate is from key {}, which was removed",
                own.key
            )),
            Caller::Plaintext | Caller::Anonymous | Caller::Certified(_) => Ok(()),
        }
    }

    /// Waits until this member no longer accepts the caller, and returns the reason.
    pub(super) async fn until_denied(&self, caller: Caller) -> String {
        let mut changed = self.keys.changed.subscribe();
        loop {
            if let Err(reason) = self.check_caller(caller) {
                return reason;
            }
            // The node owns the sender, so the channel cannot close.
            drop(changed.changed().await);
        }
    }
}
