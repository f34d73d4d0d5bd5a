//! Tests of the S3 client against scripted servers on loopback.

mod credentials;
mod listings;
mod network;
mod objects;

use super::S3;
use bucket::Fault;
use bucket::config::BucketConfig;
use testcluster::s3::{Reply, Request, Server};

const KEYS: &str = "access_key_id = 'operator'\nsecret_access_key = 'hush'\n";

/// Builds a bucket configuration with these additional lines.
fn config(endpoint: &str, lines: &str) -> BucketConfig {
    let base = format!(
        "endpoint = '{endpoint}'\nregion = 'site_1'\nbucket = 'safe'\nprefix = 'some/where'\n"
    );
    toml::from_str(&(base + lines)).unwrap()
}

fn run<T>(test: impl Future<Output = T>) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build().unwrap().block_on(test)
}

/// Runs a test against a server that gives these replies, and returns the requests that the server received.
fn with(replies: impl IntoIterator<Item = Reply>, test: impl AsyncFnOnce(S3)) -> Vec<Request> {
    let server = Server::start(replies);
    run(test(S3::new(&config(&server.url(), KEYS)).unwrap()));
    server.finish()
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Fault>, text: &str) {
    let fault = result.unwrap_err();
    assert!(
        matches!(fault, Fault::Refused { .. }) && fault.to_string().contains(text),
        "{text}: {fault:?}"
    );
}

#[track_caller]
fn assert_retried<T: std::fmt::Debug>(result: Result<T, Fault>, text: &str) {
    let fault = result.unwrap_err();
    assert!(
        matches!(&fault, Fault::Transient(reason) if reason.contains(text)),
        "{text}: {fault:?}"
    );
}
