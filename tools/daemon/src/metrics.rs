//! The HTTP server for `/metrics`. Metrics are gathered only when they are scraped. A client that asks for OpenMetrics
//! text gets it, and all others get the older Prometheus text format, which all tools read. A daemon may also serve
//! pages of its own.

use crate::exposition;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{ACCEPT, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use std::convert::Infallible;
use std::future::Future;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};

/// The maximum number of concurrent connections. Browsers open some in advance and leave them idle.
const CONNECTIONS_MAX: usize = 32;
/// A connection is closed if its request takes longer than this.
const DEADLINE: Duration = Duration::from_secs(5);
/// The content security policy: pages load nothing from other origins, and run no script that was injected through a
/// name.
const POLICY: HeaderValue =
    HeaderValue::from_static("default-src 'self'; img-src data:; frame-ancestors 'none'");

/// The response for a path other than `/metrics`.
#[derive(Debug)]
pub struct Page {
    /// The media type.
    pub kind: &'static str,
    /// Whether the body is the requested content. Otherwise it is an error message, and the status is 503.
    pub ok: bool,
    pub body: Bytes,
}

/// Serves `GET /metrics` until dropped. `gather` is called once per scrape and fills a registry.
pub async fn serve<F, G>(listen: SocketAddr, gather: F) -> std::io::Result<()>
where
    F: Fn() -> G,
    G: Future<Output = Registry>,
{
    serve_with_pages(listen, gather, async |_: &str| None).await
}

/// Serves `/metrics` like `serve`, and the pages that `page` returns for other paths.
pub async fn serve_with_pages<F, G>(
    listen: SocketAddr,
    gather: F,
    page: impl AsyncFn(&str) -> Option<Page>,
) -> std::io::Result<()>
where
    F: Fn() -> G,
    G: Future<Output = Registry>,
{
    serve_with_peer_pages(listen, gather, async |path: &str, _| page(path).await).await
}

/// Like `serve_with_pages`, for pages that depend on the address of the client.
pub async fn serve_with_peer_pages<F, G>(
    listen: SocketAddr,
    gather: F,
    page: impl AsyncFn(&str, SocketAddr) -> Option<Page>,
) -> std::io::Result<()>
where
    F: Fn() -> G,
    G: Future<Output = Registry>,
{
    let listener = TcpListener::bind(listen).await?;
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            Some(()) = connections.next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, peer)) => connections.push(serve_connection(stream, peer, &gather, &page)),
                Err(error) => {
                    // The process is out of descriptors or memory. Pause, so that the daemon's own work takes priority.
                    tracing::warn!(%error, "metrics: cannot accept");
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            },
        }
    }
}

async fn serve_connection<F, G>(
    stream: TcpStream,
    peer: SocketAddr,
    gather: &F,
    page: &impl AsyncFn(&str, SocketAddr) -> Option<Page>,
) where
    F: Fn() -> G,
    G: Future<Output = Registry>,
{
    let page = &async |path: &str| page(path, peer).await;
    let service =
        service_fn(async |request| Ok::<_, Infallible>(answer(request, gather, page).await));
    let mut http = http1::Builder::new();
    let connection = http
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    match tokio::time::timeout(DEADLINE, connection).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%peer, %error, "metrics: request failed"),
        Err(_) => tracing::debug!(%peer, "metrics: request took too long"),
    }
}

/// Registers the counters of a daemon's reactor: operations that its shells requested, and calls into the kernel.
pub fn register_reactor(registry: &mut Registry, c: reactor::Counters) {
    let events = Family::<[(&'static str, &'static str); 1], Counter>::default();
    for (kind, value) in [
        ("turns", c.iterations),
        ("enters", c.enters),
        ("sleeps", c.sleeps),
        ("sqes", c.sqes),
        ("cqes", c.cqes),
        ("wakeups", c.wakeups),
        ("ops", c.ops),
        ("continued", c.continued),
        ("queue_full", c.queue_full),
        ("zero_copy_sends", c.zero_copy_sends),
        ("zero_copy_copied", c.zero_copy_copied),
        ("zero_copy_refused", c.zero_copy_refused),
    ] {
        events.get_or_create(&[("kind", kind)]).inc_by(value);
    }
    registry.register(
        "reactor_events",
        "Events of the IO thread's reactor, by kind",
        events,
    );
}

/// Registers the counters of the TLS connections of a daemon's data path.
pub fn register_tls(registry: &mut Registry, c: reactor_tls::Counters) {
    let events = Family::<[(&'static str, &'static str); 1], Counter>::default();
    for (kind, value) in [
        ("encrypted", c.encrypted),
        ("clear", c.clear),
        ("plaintext", c.plaintext),
        ("fallbacks", c.fallbacks),
        ("failures", c.failures),
        ("timeouts", c.timeouts),
        ("corrupt_records", c.corrupt_records),
        ("key_updates", c.key_updates),
    ] {
        events.get_or_create(&[("kind", kind)]).inc_by(value);
    }
    let help = "Handshakes on the data path by outcome, and other TLS events";
    registry.register("tls_events", help, events);
}

async fn answer<F, G>(
    request: Request<Incoming>,
    gather: &F,
    page: &impl AsyncFn(&str) -> Option<Page>,
) -> Response<Full<Bytes>>
where
    F: Fn() -> G,
    G: Future<Output = Registry>,
{
    if request.method() != Method::GET {
        let text = "only GET is supported\n";
        return respond(StatusCode::METHOD_NOT_ALLOWED, PLAIN, text);
    }
    match request.uri().path() {
        "/metrics" => metrics(&gather().await, wants_openmetrics(&request)),
        path => match page(path).await {
            Some(page) if page.ok => respond(StatusCode::OK, page.kind, page.body),
            Some(page) => respond(StatusCode::SERVICE_UNAVAILABLE, page.kind, page.body),
            None => respond(StatusCode::NOT_FOUND, PLAIN, "not found; see /metrics\n"),
        },
    }
}

pub(crate) const PLAIN: &str = "text/plain; charset=utf-8";

fn metrics(registry: &Registry, modern: bool) -> Response<Full<Bytes>> {
    match encode(registry) {
        Ok(text) if modern => {
            let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
            respond(StatusCode::OK, kind, text)
        }
        Ok(text) => {
            let kind = "text/plain; version=0.0.4; charset=utf-8";
            respond(StatusCode::OK, kind, exposition::to_prometheus_text(&text))
        }
        Err(error) => respond(
            StatusCode::INTERNAL_SERVER_ERROR,
            PLAIN,
            format!("{error}\n"),
        ),
    }
}

fn respond(
    status: StatusCode,
    kind: &'static str,
    body: impl Into<Bytes>,
) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert(CONTENT_SECURITY_POLICY, POLICY);
    response
}

fn wants_openmetrics(request: &Request<Incoming>) -> bool {
    let accepted = request.headers().get_all(ACCEPT).iter();
    let mut accepted = accepted.filter_map(|value| value.to_str().ok());
    accepted.any(|value| {
        value
            .to_ascii_lowercase()
            .contains("application/openmetrics-text")
    })
}

fn encode(registry: &Registry) -> Result<String, std::fmt::Error> {
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, registry)?;
    Ok(text)
}

#[cfg(test)]
mod test {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    async fn get(at: SocketAddr, request: &str) -> String {
        let mut stream = TcpStream::connect(at).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }

    #[test]
    fn only_the_metrics_path_gathers_metrics() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let at: SocketAddr = {
// No other test uses this address, so the port stays free.
let probe = std::net::TcpListener::bind("127.63.0.1:0").unwrap();
                probe.local_addr().unwrap()
            };
            let gather = || async {
                let mut registry = Registry::default();
                let turns = Counter::<u64>::default();
                turns.inc_by(7);
                registry.register("ubs_turns", "Turns of the reactor", turns);
                registry
            };
            let page = async |path: &str| {
                (path == "/").then_some(Page { kind: "text/html", ok: true, body: "<p>".into() })
            };
            let serving = async { serve_with_pages(at, gather, page).await.unwrap() };
            let asking = async {
                tokio::task::yield_now().await;
                let hit = get(at, "GET /metrics HTTP/1.1\r\n\r\n").await;
                assert!(hit.starts_with("HTTP/1.1 200 OK"), "{hit}");
                assert!(hit.contains("text/plain; version=0.0.4"), "{hit}");
                assert!(hit.contains("# TYPE ubs_turns_total counter\nubs_turns_total 7"), "{hit}");
                let asked = "GET /metrics HTTP/1.1\r\nHost: x\r\naccept: application/openmetrics-text;q=0.6,*/*\r\n\r\n";
                let hit = get(at, asked).await;
                assert!(hit.contains("content-type: application/openmetrics-text"), "{hit}");
                assert!(hit.contains("# TYPE ubs_turns counter\nubs_turns_total 7\n# EOF\n"), "{hit}");
                // An idle connection must not block other clients.
                let _silent = TcpStream::connect(at).await.unwrap();
                let page = get(at, "GET / HTTP/1.1\r\n\r\n").await;
                assert!(page.contains("content-type: text/html") && page.ends_with("<p>"), "{page}");
                let miss = get(at, "GET /x HTTP/1.1\r\n\r\n").await;
                assert!(miss.starts_with("HTTP/1.1 404"), "{miss}");
                let post = get(at, "POST /metrics HTTP/1.1\r\n\r\n").await;
                assert!(post.starts_with("HTTP/1.1 405"), "{post}");
            };
            tokio::select! { () = serving => unreachable!("serves for ever"), () = asking => {} }
        });
    }
}
