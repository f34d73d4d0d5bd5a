//! Tests of the resolver, with a scripted name server and listeners on loopback.

use super::*;
use futures::FutureExt as _;
use std::sync::mpsc;
use tokio::net::{TcpListener, TcpSocket};
use tokio::time::timeout;

const NAME: &str = "member.test:7700";
/// Ends a test that would otherwise hang.
const DEADLINE: Duration = Duration::from_secs(60);

impl Resolver {
    fn answer_for(&self, name: &str) -> Option<Answer> {
        Some(lock(&self.names).get(name)?.answer.borrow().clone())
    }
}

/// A resolver whose lookups hang until the test answers them.
struct Fixture {
    resolver: Arc<Resolver>,
    answers: mpsc::Sender<Option<Vec<SocketAddr>>>,
}

impl Fixture {
    fn new(head_start: Duration) -> Self {
        let (answers, script) = mpsc::channel();
        let script = Mutex::new(script);
        let resolver = Resolver::new(head_start, move |_| {
            let answer = lock(&script).recv().unwrap_or(None);
            answer.ok_or_else(|| io::Error::other("server failure"))
        });
        Self { resolver, answers }
    }

    fn answer(&self, sockets: &[SocketAddr]) {
        self.answers.send(Some(sockets.to_vec())).unwrap();
    }

    /// Waits until the threads of all lookups have ended.
    async fn settle(&self) {
        let began = Instant::now();
        while Arc::strong_count(&self.resolver) > 1 {
            assert!(began.elapsed() < DEADLINE);
            sleep(Duration::from_millis(5)).await;
        }
    }

    async fn learn(&self, socket: SocketAddr) {
        self.answer(&[socket]);
        self.resolver.refresh(NAME, Instant::now());
        self.settle().await;
    }

    async fn connect(&self) -> io::Result<SocketAddr> {
        timeout(DEADLINE, self.resolver.connect(NAME))
            .await
            .unwrap()?
            .peer_addr()
    }
}

fn bound() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

fn listening() -> (TcpListener, SocketAddr) {
    let (socket, address) = bound();
    (socket.listen(16).unwrap(), address)
}

/// Returns an address that ignores connections, because its backlog is full.
async fn silent() -> ((TcpListener, TcpStream), SocketAddr) {
    let (socket, address) = bound();
    let listener = socket.listen(0).unwrap();
    (
        (listener, TcpStream::connect(address).await.unwrap()),
        address,
    )
}

#[tokio::test]
async fn the_last_address_is_used_while_dns_hangs_or_fails() {
    let (dns, (_member, at)) = (Fixture::new(HEAD_START), listening());
    dns.learn(at).await;
    for _ in 0..2 {
        assert_eq!(dns.connect().await.unwrap(), at);
        assert_eq!(dns.connect().await.unwrap(), at);
        // One answer is enough, because both connections share a lookup.
        dns.answers.send(None).unwrap();
        dns.settle().await;
    }
}

#[tokio::test]
async fn a_prompt_answer_wins_over_an_old_address_that_still_accepts() {
    let (dns, (_old, old), (_new, new)) = (Fixture::new(DEADLINE), listening(), listening());
    dns.learn(old).await;
    dns.answer(&[new]);
    assert_eq!(dns.connect().await.unwrap(), new);
}

#[tokio::test]
async fn a_late_answer_is_used_while_the_old_address_is_silent() {
    let (dns, (_old, old), (_new, new)) =
        (Fixture::new(Duration::ZERO), silent().await, listening());
    dns.learn(old).await;
    let mut connecting = std::pin::pin!(dns.connect());
    assert!(connecting.as_mut().now_or_never().is_none());
    dns.answer(&[new]);
    assert_eq!(connecting.await.unwrap(), new);
}

#[tokio::test]
async fn a_lookup_that_outlasts_one_attempt_serves_the_next() {
    let (dns, (_member, at)) = (Fixture::new(HEAD_START), listening());
    assert!(dns.connect().now_or_never().is_none());
    let error = dns.resolver.explain(NAME, io::ErrorKind::TimedOut.into());
    assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    assert!(
        error.to_string().starts_with("DNS has not answered"),
        "{error}"
    );
    dns.answer(&[at]);
    dns.settle().await;
    assert_eq!(dns.connect().await.unwrap(), at);
}

#[tokio::test]
async fn silent_and_closed_addresses_are_skipped() {
    let ((_a, silent), (_b, closed), (_c, open)) = (silent().await, bound(), listening());
    let dns = Fixture::new(HEAD_START);
    dns.answer(&[silent, closed, open]);
    assert_eq!(dns.connect().await.unwrap(), open);
}

#[tokio::test]
async fn an_error_names_dns_only_if_the_lookup_failed() {
    let (dns, (_socket, closed)) = (Fixture::new(DEADLINE), bound());
    for (answer, text) in [
        (
            None,
            "DNS does not resolve the name (server failure); check",
        ),
        (Some(vec![closed]), "refused"),
        (
            None,
            &format!("at its last known address {closed}, and DNS"),
        ),
    ] {
        dns.answers.send(answer.clone()).unwrap();
        let error = dns.connect().await.unwrap_err().to_string();
        assert!(error.contains(text), "{error}");
        assert_eq!(error.contains("DNS"), answer.is_none(), "{error}");
    }
}

#[tokio::test]
async fn saved_addresses_serve_a_restart_and_replace_a_damaged_file() {
    let (dir, (_member, at)) = (tempfile::tempdir().unwrap(), listening());
    for damaged in [&b"\xff\0"[..], b"member.test:7700 127.0\n\nword\n"] {
        std::fs::write(dir.path().join("metad-addresses"), damaged).unwrap();
        let [before, after] = [HEAD_START; 2].map(Fixture::new);
        before.resolver.save_addresses_in(dir.path());
        assert!(before.resolver.answer_for(NAME).is_none());
        before.learn(at).await;
        after.resolver.save_addresses_in(dir.path());
        assert_eq!(after.connect().await.unwrap(), at);
    }
}

#[tokio::test]
async fn only_names_with_an_old_lookup_are_refreshed() {
    let (dns, (_a, old), (_b, new)) = (Fixture::new(HEAD_START), bound(), bound());
    let began = Instant::now();
    dns.answer(&[old]);
    dns.answer(&[new]);
    for (age, expected) in [
        (Duration::ZERO, old),
        (RETRY_AFTER, old),
        (REFRESH_AFTER, new),
    ] {
        dns.resolver.refresh(NAME, began + age);
        dns.settle().await;
        assert_eq!(dns.resolver.answer_for(NAME).unwrap().sockets, [expected]);
    }
    dns.resolver.refresh(&old.to_string(), began);
    assert_eq!(lock(&dns.resolver.names).len(), 1);
}

#[test]
fn the_number_of_names_is_limited() {
    let dns = Fixture::new(HEAD_START);
    for n in 0..=NAMES_MAX {
        dns.resolver.refresh(&format!("{n}.test:1"), Instant::now());
    }
    assert_eq!(lock(&dns.resolver.names).len(), NAMES_MAX);
    assert!(dns.resolver.answer_for("0.test:1").is_none());
}
