//! Tests what `ubsctl token metad` says while members of metad lack the cluster key.

use control_api::MemberAddress;
use control_node::{Node, NodeConfig};
use std::process::Command;
use testcluster::dev::DevCluster;
use testcluster::{listen, run};

#[test]
fn a_member_that_waits_for_the_first_key_explains_how_it_is_created() {
    let dir = tempfile::tempdir().unwrap();
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let output = run(async {
        let listener = listen();
        let address = listener.local_addr().unwrap().to_string();
        let members = [
            (1, address.clone()),
            (2, silent.local_addr().unwrap().to_string()),
        ];
        let members = members.map(|(id, address)| MemberAddress { id, address });
        let config = NodeConfig {
            allows_plaintext: false,
            ..NodeConfig::new(1, dir.path(), members.to_vec())
        };
        let node = Node::start(config, listener).await.unwrap();
        let mut command = Command::new(testcluster::program("ubsctl"));
        command
            .env("UBS_METAD", address)
            .args(["token", "metad", "--identity", "none"]);
        let output = tokio::task::spawn_blocking(move || command.output()).await;
        node.stop().await;
        output.unwrap().unwrap()
    });
    let message = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{message}");
    assert!(message.contains("start all members"), "{message}");
    assert!(!message.contains("get an identity"), "{message}");
}

#[test]
fn an_address_that_does_not_answer_and_is_not_a_member_is_reported() {
    let cluster = DevCluster::start("--secure --metads 1 --storageds 1 --no-clientd");
    assert!(cluster.ok("token metad").contains("all members answer"));
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let silent_address = silent.local_addr().unwrap();
    cluster.fails(
        &format!("token metad --metad {},{silent_address}", cluster.metad),
        1,
        &format!("no metad answers with the cluster key at {silent_address}"),
    );
}
