//! Tests of broken and stalled connections, TLS and proxies.

use super::{KEYS, Reply, S3, Server, assert_refused, assert_retried, config, run, with};
use bucket::{Bucket as _, Part, Retrying};
use bytes::Bytes;
use futures::future::join_all;
use std::time::Duration;
use tempfile::NamedTempFile;
use testcluster::s3::CERTIFICATE;

fn file(text: &str) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    file
}

fn trusting(ca_file: &NamedTempFile) -> String {
    format!("{KEYS}ca_file = '{}'\n", ca_file.path().display())
}

#[test]
fn a_failed_upload_is_sent_again_unchanged() {
    let requests = with(
        [Reply::Close, Reply::error(503, "SlowDown"), Reply::ok()],
        async |client| {
            let retrying = Retrying::new(client, Duration::from_secs(60));
            retrying
                .put("a", Bytes::from_static(b"content"))
                .await
                .unwrap();
        },
    );
    assert!(requests.iter().all(|request| request.body == b"content"));
}

#[test]
fn a_request_times_out_before_and_within_the_response() {
    let half = Reply::Send("HTTP/1.1 200 -\r\ncontent-length: 10\r\n\r\n01234".into());
    for reply in [Reply::silence(), half] {
        let server = Server::start([reply]);
        let client =
            S3::with_tick(&config(&server.url(), KEYS), Duration::from_millis(20)).unwrap();
        assert_retried(run(client.get("a", Part::All)), "no progress for 200ms");
    }
}

#[test]
fn an_upload_that_the_peer_has_buffered_gets_more_time_with_each_attempt() {
    let server = Server::start(vec![Reply::silence(); 20]);
    let client = S3::with_tick(&config(&server.url(), KEYS), Duration::from_millis(20)).unwrap();
    run(async {
        let mut faults = Vec::new();
        // On a loaded machine, an attempt can time out before the server has read it.
        for _ in 0..20 {
            faults.push(
                client
                    .put("a", vec![0; 256 << 10].into())
                    .await
                    .unwrap_err()
                    .to_string(),
            );
            // 10 ticks, and 256 KiB at 32 KiB per tick.
            if faults.last().unwrap().contains("no progress for 360ms") {
                return;
            }
        }
        panic!("{faults:?}");
    });
}

#[test]
fn an_oversized_response_is_not_read() {
    let reply = Reply::Send("HTTP/1.1 200 -\r\ncontent-length: 1000000000000\r\n\r\n".into());
    with([reply], async |client| {
        assert_retried(client.get("a", Part::All).await, "larger than 256 MiB")
    });
}

#[test]
fn large_uploads_leave_a_connection_for_small_requests() {
    let server = Server::start([Reply::silence(), Reply::ok()]);
    let config = config(&server.url(), &format!("{KEYS}connections = 2"));
    let client = S3::with_tick(&config, Duration::from_secs(60)).unwrap();
    run(async {
        let uploads = join_all((0..3).map(|_| client.put("large", vec![0; 1 << 20].into())));
        let small = async {
            while server.requests().is_empty() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            client.delete("small").await
        };
        tokio::select! {
            results = uploads => panic!("{results:?}"),
            result = small => result.unwrap(),
        }
    });
    assert!(server.finish()[1].line.starts_with("DELETE"));
}

#[test]
fn a_redirect_is_not_followed() {
    let other = Server::start([]);
    let reply = Reply::with_headers(307, &format!("location: {}/\r\n", other.url()), "");
    with([reply], async |client| {
        assert_refused(client.get("a", Part::All).await, "`endpoint`")
    });
    assert!(other.finish().is_empty());
}

#[test]
fn a_private_certificate_is_refused_unless_ca_file_has_it() {
    let server = Server::start_tls([Reply::new(200, "content")]);
    // Without system certificates, the client cannot even be created.
    match S3::new(&config(&server.url(), KEYS)) {
        Ok(client) => assert_refused(run(client.get("a", Part::All)), "set `ca_file`"),
        Err(error) => assert!(error.to_string().contains("ca-certificates"), "{error}"),
    }
    let ca_file = file(CERTIFICATE);
    let get = |url: &str| {
        run(S3::new(&config(url, &trusting(&ca_file)))
            .unwrap()
            .get("a", Part::All))
    };
    assert_refused(
        get(&server.url().replace("127.0.0.1", "localhost")),
        "check the server's certificate",
    );
    assert_eq!(get(&server.url()).unwrap(), "content");
}

#[test]
fn an_invalid_ca_file_is_an_error() {
    let not_der = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    for text in [
        "",
        "text",
        &CERTIFICATE[..100],
        not_der,
        &format!("{CERTIFICATE}{not_der}"),
    ] {
        let error = S3::new(&config(
            &Server::start_tls([]).url(),
            &trusting(&file(text)),
        ))
        .unwrap_err();
        assert!(error.to_string().contains("cannot use ca_file"), "{error}");
    }
}

#[test]
fn requests_go_through_the_proxy_of_the_bucket_file() {
    let origin = Server::start([]);
    let proxy = Server::start([Reply::ok(), Reply::new(407, ""), Reply::Tunnel, Reply::ok()]);
    let ca_file = file(CERTIFICATE);
    let login = "user:hush@";
    let lines = format!(
        "{}proxy = 'http://{login}{}'",
        trusting(&ca_file),
        proxy.address
    );
    let delete = |url: &str| run(S3::new(&config(url, &lines)).unwrap().delete("a"));
    delete(&origin.url()).unwrap();
    let https = format!("https://{}", origin.address);
    assert_refused(delete(&https), "`proxy`");
    delete(&https).unwrap();
    let requests = proxy.finish();
    assert!(
        requests[0]
            .line
            .starts_with(&format!("DELETE {}/safe/", origin.url()))
    );
    assert_eq!(requests[2].line, format!("CONNECT {}", origin.address));
    for request in &requests[..3] {
        assert_eq!(request.headers["proxy-authorization"], "Basic dXNlcjpodXNo");
    }
    assert!(!requests[3].headers.contains_key("proxy-authorization"));
    assert!(origin.finish().is_empty());
}
