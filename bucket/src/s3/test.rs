//! The client against a server that does what it is told, on loopback.

use super::*;
use crate::{Found, Patient};
use hyper::Response;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use tokio::net::TcpListener;

/// What the server does with one request.
#[derive(Clone, Debug)]
enum Turn {
    Say(u16, &'static str),
    /// With this header, too.
    SayWith(u16, &'static str, (&'static str, &'static str)),
    /// Ends the connection instead.
    Cut,
    /// Says nothing.
    Stall,
}

#[derive(Clone, Debug)]
struct Seen {
    method: String,
    path: String,
    headers: HeaderMap,
    body: Bytes,
}

#[derive(Clone, Default)]
struct Server {
    turns: Arc<Mutex<VecDeque<Turn>>>,
    seen: Arc<Mutex<Vec<Seen>>>,
}

impl Server {
    async fn answer(
        self,
        request: hyper::Request<Incoming>,
    ) -> Result<Response<Full<Bytes>>, io::Error> {
        let (head, body) = request.into_parts();
        let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
        self.seen.lock().unwrap().push(Seen {
            method: head.method.to_string(),
            path: head.uri.to_string(),
            headers: head.headers,
            body,
        });
        let turn = self.turns.lock().unwrap().pop_front();
        let answer = Response::builder();
        let answer = match turn.expect("no more requests than turns") {
            Turn::Say(status, text) => answer.status(status).body(Full::from(text)),
            Turn::SayWith(status, text, (name, value)) => answer
                .status(status)
                .header(name, value)
                .body(Full::from(text)),
            Turn::Cut => return Err(io::ErrorKind::ConnectionReset.into()),
            Turn::Stall => std::future::pending().await,
        };
        answer.map_err(io::Error::other)
    }
}

/// Runs `test` with a client of a server that does these things, and gives what arrived there.
fn with<F: Future<Output = ()>>(turns: &[Turn], test: impl FnOnce(S3) -> F) -> Vec<Seen> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let server = Server::default();
    server.turns.lock().unwrap().extend(turns.iter().cloned());
    runtime.block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        let serving = server.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let server = serving.clone();
                let service = service_fn(move |request| server.clone().answer(request));
                let serve = hyper::server::conn::http1::Builder::new();
                // A cut connection is what some tests want.
                tokio::spawn(async move {
                    drop(serve.serve_connection(TokioIo::new(stream), service).await)
                });
            }
        });
        let mut client = S3::new(&config(&format!("http://{at}"))).unwrap();
        client.answers_within = Duration::from_millis(300);
        test(client).await;
    });
    assert!(
        server.turns.lock().unwrap().is_empty(),
        "requests are missing"
    );
    let seen = server.seen.lock().unwrap();
    seen.clone()
}

fn config(endpoint: &str) -> BucketConfig {
    BucketConfig {
        endpoint: endpoint.to_owned(),
        region: "here".into(),
        bucket: "safe".into(),
        prefix: "some/where".into(),
        access_key_id: "somebody".into(),
        secret_access_key: "hush".into(),
        connections: 2,
        path_style: true,
        key_file: None,
        allow_plaintext: false,
    }
}

const OK: Turn = Turn::Say(200, "");
const SLOW_DOWN: Turn = Turn::Say(503, "<Error><Code>SlowDown</Code></Error>");

#[test]
fn a_request_is_signed_and_has_its_digest() {
    let seen = with(&[OK, OK], |client| async move {
        client
            .put("a/b", Bytes::from_static(b"content"))
            .await
            .unwrap();
        client.put_if_absent("a/b", Bytes::new()).await.unwrap();
    });
    let first = &seen[0];
    assert_eq!(first.method, "PUT");
    assert_eq!(first.path, "/safe/some/where/a/b");
    let signed = first.headers["authorization"].to_str().unwrap();
    for part in [
        "Credential=somebody/",
        "SignedHeaders=host;x-amz-content-sha256;x-amz-date,",
    ] {
        assert!(signed.contains(part), "{part}: {signed}");
    }
    assert!(!format!("{:?}", first.headers).contains("hush"));
    let digest = "ed7002b439e9ac845f22357d822bac1444730fbdb6016d3ec9432297b9ec9f73";
    assert_eq!(first.headers["x-amz-content-sha256"], digest);
    assert_eq!(first.body, "content");
    assert!(!first.headers.contains_key("if-none-match"));
    assert_eq!(seen[1].headers["if-none-match"], "*");
    assert_eq!(seen[1].headers["content-length"], "0");
}

#[test]
fn what_does_not_get_through_is_sent_again_as_it_was() {
    let seen = with(
        &[Turn::Cut, SLOW_DOWN, Turn::Stall, OK],
        |client| async move {
            let patient = Patient::new(client, Duration::from_secs(60));
            patient
                .put("a", Bytes::from_static(b"content"))
                .await
                .unwrap();
        },
    );
    assert_eq!(seen.len(), 4);
    assert!(seen.iter().all(|request| request.body == "content"));
}

#[test]
fn each_failed_step_says_what_it_was() {
    for (turn, part) in [
        (Turn::Cut, "writing a: "),
        (Turn::Stall, "no answer within 300ms"),
    ] {
        with(&[turn], |client| async move {
            let said = client.put("a", Bytes::from_static(b"x")).await.unwrap_err();
            assert!(matches!(said, Fault::Again(_)), "{said:?}");
            assert!(said.to_string().contains(part), "{said}");
        });
    }
}

#[test]
fn what_arrives_damaged_is_sent_three_times() {
    let damaged = Turn::Say(400, "<Error><Code>BadDigest</Code></Error>");
    let cut_off = Turn::Say(400, "<Error><Code>IncompleteBody</Code></Error>");
    with(&[damaged.clone(), cut_off, OK], |client| async move {
        client.put("a", Bytes::from_static(b"x")).await.unwrap();
    });
    with(
        &[damaged.clone(), damaged.clone(), damaged],
        |client| async move {
            let said = client.put("a", Bytes::from_static(b"x")).await.unwrap_err();
            assert!(
                said.to_string().contains("memory and the network"),
                "{said}"
            );
        },
    );
}

#[test]
fn parts_are_asked_for_and_checked() {
    let turns = [
        Turn::Say(206, "123"),
        Turn::Say(206, "12"),
        Turn::Say(200, "0123456789"),
        Turn::Say(206, "89"),
        Turn::Say(416, "<Error><Code>InvalidRange</Code></Error>"),
        Turn::Say(404, "<Error><Code>NoSuchKey</Code></Error>"),
    ];
    let seen = with(&turns, |client| async move {
        let middle = || client.get("a", Part::Range(1..4));
        assert_eq!(middle().await.unwrap(), "123");
        assert!(
            matches!(middle().await, Err(Fault::TooShort(_))),
            "too short"
        );
        assert_eq!(middle().await.unwrap(), "123", "of the whole object");
        assert_eq!(client.get("a", Part::Last(2)).await.unwrap(), "89");
        assert!(matches!(middle().await, Err(Fault::TooShort(_))));
        assert_eq!(
            client.get("a", Part::All).await,
            Err(Fault::NotThere("a".into()))
        );
    });
    assert_eq!(seen[0].headers["range"], "bytes=1-3");
    assert_eq!(seen[3].headers["range"], "bytes=-2");
    assert!(!seen[5].headers.contains_key("range"));
}

/// Its namespace is a name, and no place that anybody asks.
macro_rules! listing {
    ($($part:literal),*) => {
        concat!("<ListBucketResult xmlns=\"http:", "//s3.amazonaws.com/doc/2006-03-01/\">", $($part,)* "</ListBucketResult>")
    };
}

#[test]
fn a_listing_has_names_without_the_prefix() {
    let page = listing!(
        "<IsTruncated>true</IsTruncated><NextContinuationToken>x</NextContinuationToken>",
        "<Contents><Key>some/where/m/1</Key><Size>5</Size></Contents>"
    );
    let foreign = listing!(
        "<IsTruncated>false</IsTruncated>",
        "<Contents><Key>else/where</Key></Contents>"
    );
    let turns = [
        Turn::Say(200, page),
        Turn::Say(200, foreign),
        Turn::Say(200, "<html>"),
        Turn::Say(404, ""),
    ];
    let seen = with(&turns, |client| async move {
        let listed = client.list("m/", "m/0").await.unwrap();
        let found = vec![Found {
            archived: false,
            name: "m/1".into(),
            bytes: 5,
        }];
        assert_eq!(listed, Page { found, more: true });
        for _ in 0..3 {
            let said = client.list("m/", "").await;
            assert!(matches!(said, Err(Fault::Refused { .. })), "{said:?}");
        }
    });
    for part in [
        "list-type=2",
        "prefix=some%2Fwhere%2Fm%2F",
        "start-after=some%2Fwhere%2Fm%2F0",
    ] {
        assert!(seen[0].path.contains(part), "{part}: {}", seen[0].path);
    }
    assert!(!seen[1].path.contains("start-after"));
}

#[test]
fn a_server_that_begins_anew_with_each_page_is_refused() {
    let first = listing!(
        "<IsTruncated>true</IsTruncated>",
        "<Contents><Key>some/where/m/1</Key><Size>5</Size></Contents>",
        "<Contents><Key>some/where/m/2</Key><Size>5</Size></Contents>"
    );
    let unordered = listing!(
        "<IsTruncated>false</IsTruncated>",
        "<Contents><Key>some/where/m/4</Key><Size>5</Size></Contents>",
        "<Contents><Key>some/where/m/3</Key><Size>5</Size></Contents>"
    );
    let turns = [first, first, unordered].map(|page| Turn::Say(200, page));
    with(&turns, |client| async move {
        for _ in 0..2 {
            let said = crate::list_all(&client, "m/").await;
            assert!(matches!(said, Err(Fault::Refused { .. })), "{said:?}");
        }
    });
}

#[test]
fn deleting_what_is_not_there_is_no_fault() {
    let missing = Turn::Say(404, "<Error><Code>NoSuchKey</Code></Error>");
    let no_bucket = Turn::Say(404, "<Error><Code>NoSuchBucket</Code></Error>");
    with(
        &[Turn::Say(204, ""), missing, no_bucket],
        |client| async move {
            client.delete("a").await.unwrap();
            client.delete("a").await.unwrap();
            assert!(matches!(
                client.delete("a").await,
                Err(Fault::Refused { .. })
            ));
        },
    );
}

#[test]
fn a_redirection_is_not_followed_and_a_wrong_clock_is_told() {
    let elsewhere = Turn::SayWith(301, "", ("location", "http://127.0.0.1:1/"));
    let skewed = Turn::SayWith(
        403,
        "<Code>AccessDenied</Code>",
        ("date", "Tue, 01 Jan 2019 00:00:00 GMT"),
    );
    with(&[elsewhere, skewed], |client| async move {
        let said = client.get("a", Part::All).await.unwrap_err().to_string();
        assert!(said.contains("`region`"), "{said}");
        let said = client.get("a", Part::All).await.unwrap_err().to_string();
        assert!(said.contains("s ahead of the server's: set it"), "{said}");
    });
}

#[test]
fn no_more_requests_at_a_time_than_allowed() {
    // The third waits for one of the two that never end, and is not seen.
    let seen = with(&[Turn::Stall, Turn::Stall], |client| async move {
        let all =
            futures::future::join3(client.delete("a"), client.delete("b"), client.delete("c"));
        let in_time = tokio::time::timeout(Duration::from_millis(150), all).await;
        assert!(in_time.is_err());
    });
    assert_eq!(seen.len(), 2);
}

#[test]
fn a_server_that_is_not_there_is_asked_again() {
    // Bound and closed: nobody else gets the port so soon.
    let at = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = { runtime }.enable_all().build().unwrap();
    let client = S3::new(&config(&format!("http://{at}"))).unwrap();
    let said = runtime.block_on(client.delete("a")).unwrap_err();
    assert!(
        matches!(said, Fault::Again(_)) && said.to_string().contains("refused"),
        "{said}"
    );
}
