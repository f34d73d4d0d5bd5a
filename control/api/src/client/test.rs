//! Tests the client against a mock member that gives the same answer to every request.

use super::*;
use crate::link::{halves, server_reader_options};
use capnp::capability::Rc as CapRc;
use capnp_rpc::rpc_twoparty_capnp::Side;
use capnp_rpc::{RpcSystem, twoparty};
use tokio::net::TcpListener;
use ubs_capnp::control_capnp::{entrance, metad};

struct Member;

impl entrance::Server for Member {
    async fn metad(
        self: CapRc<Self>,
        _: entrance::MetadParams,
        mut results: entrance::MetadResults,
    ) -> Result<(), capnp::Error> {
        results.get().set_metad(capnp_rpc::new_client(Self));
        Ok(())
    }
}

impl metad::Server for Member {
    async fn ask(
        self: CapRc<Self>,
        _: metad::AskParams,
        mut results: metad::AskResults,
    ) -> Result<(), capnp::Error> {
        let answer = Answer::Cluster(crate::ClusterView::default());
        results.get().set_answer(answer.put())
    }
}

/// Starts a mock member that serves one connection, and returns its address.
async fn start_member() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::task::spawn_local(async move {
        let (reader, writer) = halves(listener.accept().await.unwrap().0);
        let options = server_reader_options();
        let network = twoparty::VatNetwork::new(reader, writer, Side::Server, options);
        let entrance: entrance::Client = capnp_rpc::new_client(Member);
        RpcSystem::new(Box::new(network), Some(entrance.client)).await
    });
    address
}

#[tokio::test]
async fn a_member_that_answers_is_no_longer_reported_as_excluded() {
    let test = async {
        let address = start_member().await;
        let client = MetadClient::new(ClientConfig::new(vec![address.clone()], "test"));
        for (excluded, remains) in [("127.0.0.1:1", true), (address.as_str(), false)] {
            client.on_member_removed(excluded, Vec::new());
            client.cluster().await.unwrap();
            assert_eq!(client.removed_member().is_some(), remains, "{excluded}");
        }
    };
    tokio::task::LocalSet::new().run_until(test).await;
}

#[tokio::test]
async fn a_watch_leaves_a_member_that_hangs_when_another_request_finds_the_leader() {
    let test = async {
        // The kernel accepts its connections, and nothing answers them.
        let hung = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let members = vec![hung.local_addr().unwrap().to_string(), start_member().await];
        let client = MetadClient::new(ClientConfig {
            answer_timeout_ms: 1_000,
            ..ClientConfig::new(members, "test")
        });
        let both = async { tokio::join!(client.watch(&Question::Cluster), client.cluster()) };
        let both = tokio::time::timeout(Duration::from_secs(60), both).await;
        let (watched, asked) = both.expect("the watch stays with the member that hangs");
        assert!(watched.is_ok() && asked.is_ok());
    };
    tokio::task::LocalSet::new().run_until(test).await;
}

#[test]
fn a_member_that_timed_out_is_skipped_once() {
    let members = ["a:1", "b:1"].map(String::from).to_vec();
    let client = MetadClient::new(ClientConfig::new(members, "test"));
    client.on_timeout("a:1");
    assert_eq!(
        [(); 3].map(|()| client.next_member()),
        ["b:1", "a:1", "b:1"]
    );
}
