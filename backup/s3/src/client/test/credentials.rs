//! Tests of web identity credentials against a mock of STS, and of independence from environment variables.

use super::{KEYS, Reply, S3, Server, assert_refused, assert_retried, config, run, with};
use crate::client::credentials::Provider;
use aws_smithy_types::date_time::{DateTime, Format};
use bucket::Bucket as _;
use futures::future::try_join_all;
use std::process::Command;
use std::time::{Duration, SystemTime};
use tempfile::NamedTempFile;

const HOUR: Duration = Duration::from_secs(3_600);

fn session(key: &str, expires_at: SystemTime) -> Reply {
    let expiration = DateTime::from(expires_at).fmt(Format::DateTime).unwrap();
    let body = format!(
        "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
         <AccessKeyId>{key}</AccessKeyId><SecretAccessKey>hush</SecretAccessKey>\
         <SessionToken>token-of-{key}</SessionToken><Expiration>{expiration}</Expiration>\
         </Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"
    );
    Reply::new(200, &body)
}

fn client(s3: &Server, sts: &Server) -> (S3, NamedTempFile) {
    let token = NamedTempFile::new().unwrap();
    std::fs::write(&token, "first.token\n").unwrap();
    let lines = format!(
        "web_identity_token_file = '{}'\nrole_arn = 'arn:role/backup'\nsts_endpoint = '{}'",
        token.path().display(),
        sts.url()
    );
    (S3::new(&config(&s3.url(), &lines)).unwrap(), token)
}

#[test]
fn concurrent_requests_share_one_session() {
    let s3 = Server::start(vec![Reply::ok(); 4]);
    let sts = Server::start([session("one", SystemTime::now() + HOUR)]);
    let (client, _token) = client(&s3, &sts);
    run(try_join_all((0..4).map(|_| client.delete("a")))).unwrap();
    let form = String::from_utf8(sts.finish().remove(0).body).unwrap();
    assert!(
        form.starts_with("Action=AssumeRoleWithWebIdentity&"),
        "{form}"
    );
    assert!(
        form.ends_with("&RoleArn=arn%3Arole%2Fbackup&WebIdentityToken=first.token"),
        "{form}"
    );
    for request in s3.finish() {
        assert!(request.headers["authorization"].contains("Credential=one/"));
        assert_eq!(request.headers["x-amz-security-token"], "token-of-one");
    }
    assert!(!format!("{client:?}").contains("hush"));
}

#[test]
fn a_session_is_refreshed_before_it_expires_and_outlives_an_outage_of_sts() {
    let start = SystemTime::now();
    let offline = Reply::new(503, "");
    let sts = Server::start([
        session("one", start + HOUR),
        offline.clone(),
        session("two", start + 2 * HOUR),
        offline,
    ]);
    let (client, token) = client(&Server::start([]), &sts);
    let Provider::WebIdentity(identity) = &client.credentials else {
        panic!("{client:?}");
    };
    run(async {
        for (minute, key, requests) in [
            (0, "one", 1),
            (29, "one", 1),
            (31, "one", 2),
            (31, "one", 2),
            (32, "two", 3),
        ] {
            let credentials = identity
                .credentials(start + minute * HOUR / 60)
                .await
                .unwrap();
            assert_eq!(
                (credentials.access_key_id(), sts.requests().len()),
                (key, requests),
                "{minute}"
            );
            std::fs::write(&token, "second.token").unwrap();
        }
        assert_retried(identity.credentials(start + 3 * HOUR).await, "503");
    });
    assert!(sts.finish()[2].body.ends_with(b"=second.token"));
}

#[test]
fn a_session_that_the_server_calls_expired_is_replaced() {
    let s3 = Server::start([Reply::error(400, "ExpiredToken"), Reply::ok()]);
    let sts = Server::start(["one", "two"].map(|key| session(key, SystemTime::now() + HOUR)));
    let (client, _token) = client(&s3, &sts);
    run(async {
        assert_retried(client.delete("a").await, "ExpiredToken");
        client.delete("a").await.unwrap();
    });
    assert_eq!(
        s3.finish()[1].headers["x-amz-security-token"],
        "token-of-two"
    );
}

#[test]
fn failures_of_sts_are_retried_or_name_the_remedy() {
    let denied = "<ErrorResponse><Error><Code>InvalidIdentityToken</Code></Error></ErrorResponse>";
    let s3 = Server::start([]);
    let sts = Server::start([
        Reply::Close,
        Reply::new(200, "<html/>"),
        Reply::new(400, denied),
    ]);
    let (client, token) = client(&s3, &sts);
    run(async {
        assert_retried(client.delete("a").await, "assuming role arn:role/backup");
        assert_retried(client.delete("a").await, "no credentials");
        assert_refused(
            client.delete("a").await,
            "InvalidIdentityToken; check `web_identity_token_file`",
        );
        drop(token);
        assert_refused(client.delete("a").await, "cannot read ");
    });
    assert!(s3.finish().is_empty());
}

#[test]
fn requests_are_signed_with_the_keys_of_the_bucket_file() {
    let requests = with([Reply::ok()], async |client| {
        client.delete("a").await.unwrap()
    });
    assert!(requests[0].headers["authorization"].contains("Credential=operator/"));
    assert!(!requests[0].headers.contains_key("x-amz-security-token"));
    let without_keys = config(&Server::start([]).url(), KEYS.lines().next().unwrap());
    assert!(
        S3::new(&without_keys)
            .unwrap_err()
            .to_string()
            .contains("secret_access_key")
    );
}

/// Runs the previous test in a process whose environment has other keys, and points to a server that expects no
/// request.
#[test]
fn the_environment_is_ignored() {
    let other = Server::start([]);
    let urls = [
        "AWS_ENDPOINT_URL",
        "AWS_ENDPOINT_URL_S3",
        "AWS_EC2_METADATA_SERVICE_ENDPOINT",
        "AWS_CONTAINER_CREDENTIALS_FULL_URI",
        "HTTP_PROXY",
        "http_proxy",
        "ALL_PROXY",
    ];
    let output = Command::new(std::env::current_exe().unwrap())
        .arg("requests_are_signed_with_the_keys_of_the_bucket_file")
        .env_clear()
        .envs(urls.map(|name| (name, other.url())))
        .envs(
            [
                "AWS_ACCESS_KEY_ID",
                "AWS_SECRET_ACCESS_KEY",
                "AWS_SESSION_TOKEN",
            ]
            .map(|name| (name, "other")),
        )
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("1 passed"),
        "{output:?}"
    );
    assert!(other.finish().is_empty());
}
