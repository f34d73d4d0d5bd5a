//! Accepts connections, and limits their number and their duration.

use crate::access::Endpoint;
use crate::gate::Gate;
use crate::limits::{
    CONNECTION_AGE_MAX, CONNECTIONS_MAX, HEAD_BYTES_MAX, LAST_REQUEST_TIMEOUT, RECEIVE_TIMEOUT,
    STOP_TIMEOUT,
};
use crate::tls::Tls;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use std::convert::Infallible;
use std::error::Error;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

/// The pause while the process is out of descriptors or memory.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

pub(crate) async fn serve(
    listener: TcpListener,
    mut tls: Option<Tls>,
    gate: Gate,
    stop: impl Future<Output = ()>,
) {
    let (mut connections, mut stop) = (JoinSet::new(), pin!(stop));
    let (stopping, is_stopping) = watch::channel(());
    loop {
        let accepted = tokio::select! {
            () = &mut stop => break,
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX as usize => accepted,
        };
        match accepted {
            Ok((stream, peer)) => {
                let connection = Connection {
                    peer,
                    gate: gate.clone(),
                    stopping: is_stopping.clone(),
                };
                let served = connection.serve(stream, tls.as_mut().map(Tls::acceptor));
                connections.spawn(async move {
                    if let Err(error) = served.await {
                        tracing::debug!(%peer, %error, "a connection has failed");
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
    drop((listener, stopping));
    if timeout(STOP_TIMEOUT, connections.join_all()).await.is_err() {
        tracing::warn!("stopping although some requests are unanswered");
    }
}

struct Connection {
    peer: SocketAddr,
    gate: Gate,
    /// Its sender is dropped when the server stops.
    stopping: watch::Receiver<()>,
}

type Outcome = Result<(), Box<dyn Error + Send + Sync>>;

impl Connection {
    async fn serve(self, stream: TcpStream, tls: Option<TlsAcceptor>) -> Outcome {
        stream.set_nodelay(true)?;
        let endpoint = Endpoint {
            address: stream.local_addr()?.ip(),
            is_tls: tls.is_some(),
        };
        match tls {
            None => self.serve_http(stream, endpoint).await,
            Some(tls) => {
                self.serve_http(
                    timeout(RECEIVE_TIMEOUT, tls.accept(stream)).await??,
                    endpoint,
                )
                .await
            }
        }
    }

    async fn serve_http(
        self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        endpoint: Endpoint,
    ) -> Outcome {
        let Self {
            peer,
            gate,
            mut stopping,
        } = self;
        let service = service_fn(move |request| {
            let answer = gate.clone().answer(request, peer, endpoint);
            async { Ok::<_, Infallible>(answer.await) }
        });
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new())
            .header_read_timeout(RECEIVE_TIMEOUT)
            .max_buf_size(HEAD_BYTES_MAX);
        let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));
        tokio::select! {
            ended = &mut connection => return Ok(ended?),
            () = sleep(CONNECTION_AGE_MAX) => {}
            _ = stopping.changed() => {}
        }
        connection.as_mut().graceful_shutdown();
        Ok(timeout(LAST_REQUEST_TIMEOUT, connection).await??)
    }
}
