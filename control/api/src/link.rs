//! Opens a Cap'n Proto RPC connection (`Link`) to one metad member, in plaintext or over TLS, and sets its message size
//! limits and TCP options. Dropping a link closes the connection.

use crate::credentials::Credentials;
use crate::relay::{Preamble, Route};
use crate::resolver::RESOLVER;
use capnp::message::ReaderOptions;
use capnp_rpc::rpc_twoparty_capnp::Side;
use capnp_rpc::{RpcSystem, twoparty};
use futures::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, BufReader, BufWriter};
use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio_util::compat::TokioAsyncReadCompatExt as _;
use ubs_capnp::control_capnp::entrance;

pub use crate::credentials::MEMBER_HINT;

/// Begins the error with which a member refuses all requests of a connection, because the caller is not authenticated
/// or was revoked. It is an RPC error and not an answer, so that earlier releases display it and retry.
pub const ACCESS_DENIED: &str = "access denied: ";
/// The maximum size of an answer that a client reads, in words. It must fit a listing of all volumes.
const ANSWER_WORDS_MAX: usize = 8 * 1024 * 1024;
/// The maximum size of a message that a member reads, in words. It must fit a batch of log entries or a snapshot chunk.
const MESSAGE_WORDS_MAX: usize = 1024 * 1024;
/// The maximum nesting depth of a received message.
const MESSAGE_NESTING_MAX: i32 = 24;
/// The idle time after which TCP keepalive probes begin.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(20);
/// The interval between keepalive probes. Three unanswered probes end the connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// The time after which those probes end the connection to a dead peer.
pub const PEER_TIMEOUT: Duration =
    KEEPALIVE_IDLE.saturating_add(KEEPALIVE_INTERVAL.saturating_mul(3));

fn reader_options(words_max: usize) -> ReaderOptions {
    let mut options = ReaderOptions::new();
    options
        .traversal_limit_in_words(Some(words_max))
        .nesting_limit(MESSAGE_NESTING_MAX);
    options
}

/// Returns the message limits for the member's end of a connection.
pub fn server_reader_options() -> ReaderOptions {
    reader_options(MESSAGE_WORDS_MAX)
}

/// Sets `TCP_NODELAY`, and enables keepalives so that an idle connection also detects a dead peer.
pub fn set_socket_options(stream: &TcpStream) -> io::Result<()> {
    use rustix::net::sockopt;
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, 3)?;
    Ok(())
}

/// Splits a connection into buffered halves, so that a message of several segments costs one system call. The queue of
/// capnp-rpc flushes after each message.
pub fn halves(
    stream: impl tokio::io::AsyncRead + tokio::io::AsyncWrite,
) -> (impl AsyncRead + Unpin, impl AsyncWrite + Unpin) {
    let (reader, writer) = stream.compat().split();
    (BufReader::new(PlainEof(reader)), BufWriter::new(writer))
}

/// Reports the end of a TLS connection without `close_notify` as an ordinary end. A dropped link sends none, and the
/// framing of Cap'n Proto detects a truncated message.
struct PlainEof<R>(R);

impl<R: AsyncRead + Unpin> AsyncRead for PlainEof<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        match ready!(Pin::new(&mut self.0).poll_read(context, buffer)) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(0)),
            read => Poll::Ready(read),
        }
    }
}

async fn dial(route: &Route) -> io::Result<(TcpStream, SocketAddr)> {
    let leader = route.relay.as_ref().map(|relay| relay.leader);
    let preamble = leader.map(|leader| Preamble::Request { leader });
    let stream = Link::open_stream(route.first_hop(), preamble).await?;
    let socket = stream.peer_addr()?;
    Ok((stream, socket))
}

/// The client's end of a connection to a member. Dropping it closes the connection, and its pending requests then fail
/// as disconnected.
#[derive(Debug)]
pub struct Link {
    /// The member's address, as it was passed to `connect`, and the relay if there is one.
    pub route: Route,
    /// What the first address of the route resolved to.
    pub socket: SocketAddr,
    entrance: Entrance,
    closed: Rc<Cell<bool>>,
    task: JoinHandle<()>,
}

struct Entrance(entrance::Client);

impl std::fmt::Debug for Entrance {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Entrance")
    }
}

impl Link {
    /// Connects to a member, with a timeout. Without credentials, the connection is plaintext. Needs a `LocalSet`.
    ///
    /// The error has the kind `PermissionDenied` if the member has none of the caller's cluster keys.
    pub async fn connect(
        address: &str,
        credentials: Option<&Credentials>,
        timeout: Duration,
    ) -> io::Result<Self> {
        Self::connect_by(&Route::direct(address), credentials, timeout).await
    }

    /// Like [`Self::connect`], but the route may lead through a relay.
    pub async fn connect_by(
        route: &Route,
        credentials: Option<&Credentials>,
        timeout: Duration,
    ) -> io::Result<Self> {
        let late = || io::Error::new(io::ErrorKind::TimedOut, "connection timed out");
        let connected = tokio::time::timeout(timeout, Self::open(route, credentials));
        connected
            .await
            .map_err(|_| RESOLVER.explain(route.first_hop(), late()))?
    }

    /// Opens a TCP connection to a member, which must accept the preamble if there is one. It has no timeout.
    pub async fn open_stream(address: &str, preamble: Option<Preamble>) -> io::Result<TcpStream> {
        let mut stream = RESOLVER.connect(address).await?;
        set_socket_options(&stream)?;
        if let Some(preamble) = preamble {
            preamble.send(&mut stream).await?;
        }
        Ok(stream)
    }

    async fn open(route: &Route, credentials: Option<&Credentials>) -> io::Result<Self> {
        if let Some(credentials) = credentials {
            let (stream, socket) = dial(route).await?;
            match credentials.handshake(stream).await {
                Ok(stream) => return Ok(Self::start(route, socket, stream)),
                Err(error) if !credentials.falls_back_after(&error) => return Err(error),
                Err(error) => {
                    tracing::debug!(address = %route, %error, "falling back to plaintext")
                }
            }
        }
        let (stream, socket) = dial(route).await?;
        Ok(Self::start(route, socket, stream))
    }

    fn start(
        route: &Route,
        socket: SocketAddr,
        stream: impl tokio::io::AsyncRead + tokio::io::AsyncWrite + 'static,
    ) -> Self {
        let (reader, writer) = halves(stream);
        let network = twoparty::VatNetwork::new(
            reader,
            writer,
            Side::Client,
            reader_options(ANSWER_WORDS_MAX),
        );
        let mut system = RpcSystem::new(Box::new(network), None);
        let entrance = Entrance(system.bootstrap(Side::Server));
        let closed = Rc::new(Cell::new(false));
        let task = tokio::task::spawn_local({
            let closed = Rc::clone(&closed);
            let address = route.to_string();
            async move {
                if let Err(e) = system.await {
                    tracing::debug!(%address, error = %e, "connection to metad ended");
                }
                closed.set(true);
            }
        });
        Self {
            route: route.clone(),
            socket,
            entrance,
            closed,
            task,
        }
    }

    /// Returns false once the connection has ended.
    pub fn is_open(&self) -> bool {
        !self.closed.get()
    }

    /// Returns the connection's bootstrap capability.
    pub fn entrance(&self) -> &entrance::Client {
        &self.entrance.0
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
    }
}
