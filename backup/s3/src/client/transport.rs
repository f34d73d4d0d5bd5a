//! The SDK's HTTP client, with a limit on the size of responses and a timeout for stalled requests.

use super::resolver::Resolver;
use super::stall::{HALVINGS_MAX, Sample, Watchdog, unacknowledged_bytes};
use super::tls;
use aws_smithy_http_client::Connector;
use aws_smithy_http_client::proxy::ProxyConfig;
use aws_smithy_http_client::tls::Provider;
use aws_smithy_http_client::tls::rustls_provider::CryptoMode;
use aws_smithy_runtime_api::client::connection::CaptureSmithyConnection;
use aws_smithy_runtime_api::client::http::{HttpConnector, HttpConnectorFuture};
use aws_smithy_runtime_api::client::orchestrator::{HttpRequest, HttpResponse};
use aws_smithy_runtime_api::client::result::ConnectorError;
use aws_smithy_types::body::{Error as BodyError, SdkBody};
use aws_smithy_types::byte_stream::ByteStream;
use bucket::OBJECT_BYTES_MAX;
use bucket::config::BucketConfig;
use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

/// A request body is passed to the connection in pieces of this size, so that its progress is visible.
const CHUNK_BYTES: usize = 64 << 10;

/// The HTTP transport of the S3 client. Clones share their connections.
#[derive(Clone, Debug)]
pub(super) struct Transport {
    connector: Arc<Connector>,
    resolver: Resolver,
    tick: Duration,
    /// Grows when an upload times out after the peer has acknowledged all of it. The peer may be a proxy that buffers
    /// whole requests for a slow line, so later uploads get more time.
    halvings: Arc<AtomicU32>,
}

impl Transport {
    pub(super) fn new(config: &BucketConfig, tick: Duration) -> io::Result<Self> {
        let proxy = match &config.proxy {
            Some(url) => ProxyConfig::all(url.reveal())
                .map_err(|_| io::Error::other("`proxy` in the bucket file is not a valid URL"))?,
            None => ProxyConfig::disabled(),
        };
        let resolver = Resolver::default();
        if let Some(url) = &config.proxy {
            resolver.record_port(url.reveal());
        }
        let connector = Connector::builder()
            .proxy_config(proxy)
            .tls_provider(Provider::Rustls(CryptoMode::Ring))
            .tls_context(tls::context(config)?)
            .build_with_resolver(resolver.clone());
        Ok(Self {
            connector: Arc::new(connector),
            resolver,
            tick,
            halvings: Arc::default(),
        })
    }

    /// Sends a request and reads the whole response into memory.
    pub(super) async fn exchange(
        &self,
        mut request: HttpRequest,
    ) -> Result<HttpResponse, ConnectorError> {
        self.resolver.record_port(request.uri());
        let progress = Progress::default();
        let connection = CaptureSmithyConnection::new();
        request.add_extension(connection.clone());
        if request.body().content_length() != Some(0) {
            let body = CountedBody {
                source: request.take_body(),
                rest: Bytes::new(),
                progress: progress.clone(),
            };
            *request.body_mut() = SdkBody::from_body_1_x(body);
        }
        let exchange = async { read_body(self.connector.call(request).await?, &progress).await };
        tokio::select! {
            biased;
            result = exchange => result,
            idle = self.stalled(&progress, &connection) => {
                // With HTTP/2, the next request would use the same connection.
                if let Some(connection) = connection.get() {
                    connection.poison();
                }
                Err(ConnectorError::timeout(format!("no progress for {idle:?}").into()))
            }
        }
    }

    /// Returns the time without progress when the request has stalled.
    async fn stalled(&self, progress: &Progress, connection: &CaptureSmithyConnection) -> Duration {
        let halvings = self.halvings.load(Ordering::Relaxed);
        let mut watchdog = Watchdog::new(halvings);
        loop {
            tokio::time::sleep(self.tick).await;
            let mut sample = *progress.lock();
            if sample.received.is_none() {
                sample.unacknowledged = connection
                    .get()
                    .and_then(|c| unacknowledged_bytes(c.local_addr()?, c.remote_addr()?));
            }
            if let Some(ticks) = watchdog.observe(sample) {
                if watchdog.peer_may_be_forwarding() {
                    self.halvings
                        .fetch_max(HALVINGS_MAX.min(halvings + 1), Ordering::Relaxed);
                }
                return self
                    .tick
                    .saturating_mul(ticks.try_into().unwrap_or(u32::MAX));
            }
        }
    }
}

impl HttpConnector for Transport {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let transport = self.clone();
        HttpConnectorFuture::new(async move { transport.exchange(request).await })
    }
}

async fn read_body(
    mut response: HttpResponse,
    progress: &Progress,
) -> Result<HttpResponse, ConnectorError> {
    let invalid = |reason: String| ConnectorError::other(reason.into(), None);
    let too_large = || {
        invalid(format!(
            "the response is larger than {} MiB",
            OBJECT_BYTES_MAX >> 20
        ))
    };
    progress.lock().received = Some(0);
    // The SDK hides the status of a success, and the part would be taken for the whole object.
    if response.status().as_u16() == 206 && !response.headers().contains_key("content-range") {
        return Err(invalid("a partial response has no Content-Range".into()));
    }
    let expected = usize::try_from(response.body().content_length().unwrap_or(0));
    let expected = expected.ok().filter(|bytes| *bytes <= OBJECT_BYTES_MAX);
    let mut content = Vec::with_capacity(expected.ok_or_else(too_large)?);
    let mut stream = ByteStream::new(response.take_body());
    while let Some(chunk) = stream.next().await {
        let chunk = chunk.map_err(|error| ConnectorError::io(error.into()))?;
        if content.len() + chunk.len() > OBJECT_BYTES_MAX {
            return Err(too_large());
        }
        content.extend_from_slice(&chunk);
        progress.lock().received = Some(content.len() as u64);
    }
    *response.body_mut() = SdkBody::from(content);
    Ok(response)
}

#[derive(Clone, Debug, Default)]
struct Progress(Arc<Mutex<Sample>>);

impl Progress {
    fn lock(&self) -> MutexGuard<'_, Sample> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A request body that counts the bytes that the connection has taken. It copies nothing.
struct CountedBody {
    source: SdkBody,
    /// The part of the source's last frame that the connection has not taken yet.
    rest: Bytes,
    progress: Progress,
}

impl Body for CountedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if self.rest.is_empty() {
            let Some(frame) = ready!(Pin::new(&mut self.source).poll_frame(context)) else {
                return Poll::Ready(None);
            };
            match frame?.into_data() {
                Ok(data) => self.rest = data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }
        let bytes = self.rest.len().min(CHUNK_BYTES);
        self.progress.lock().sent += bytes as u64;
        Poll::Ready(Some(Ok(Frame::data(self.rest.split_to(bytes)))))
    }

    fn size_hint(&self) -> SizeHint {
        let unread = self.source.content_length();
        unread.map_or_else(SizeHint::default, |bytes| {
            SizeHint::with_exact(bytes + self.rest.len() as u64)
        })
    }
}
