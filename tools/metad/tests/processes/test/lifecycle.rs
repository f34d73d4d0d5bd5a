//! Tests the lifecycle of a metad process: kill -9, restarts, clean stops, the dashboard and configuration errors.

use super::members::says;
use std::path::Path;
use tempfile::TempDir;
use testcluster::metad_processes::{Cluster, metad, note};
use testcluster::{free_address, http_get, run, until};

fn begin(count: usize) -> Cluster {
    let mut cluster = Cluster::lay_out(count, "");
    (0..count).for_each(|i| cluster.start(i));
    cluster
}

#[test]
fn every_member_serves_the_dashboard() {
    let mut cluster = begin(3);
    run(async { note(&cluster.client(), "<b>seen</b>").await });
    for at in &cluster.pages {
        let (head, page) = http_get(at, "/");
        assert!(
            head.contains("text/html") && head.contains("default-src 'self'"),
            "{head}"
        );
        // The member serves every file that the page refers to.
        for part in ["page.css", "page.js"] {
            assert!(page.contains(&format!("\"{part}\"")));
            let (head, text) = http_get(at, &format!("/{part}"));
            assert!(
                head.starts_with("HTTP/1.1 200") && !text.contains("http"),
                "{head}"
            );
            assert!(!text.contains("innerHTML"));
        }
        let (head, status) = http_get(at, "/status.json");
        assert!(head.contains("application/json"), "{head}");
        let status: serde_json::Value = serde_json::from_str(&status).unwrap();
        assert_eq!(status["cluster"]["name"], "lab");
        let members = status["members"].as_array().unwrap();
        assert_eq!(members.iter().filter(|m| m["role"] == "leader").count(), 1);
        assert_eq!(status["events"][0]["text"], "<b>seen</b>");
        // Two members can commit while the third is still starting.
        until("no member waits for another", || {
            !http_get(at, "/overview.json")
                .1
                .contains("waits for member")
        });
        let overview: serde_json::Value =
            serde_json::from_str(&http_get(at, "/overview.json").1).unwrap();
        assert_eq!(overview["level"], "attention");
        assert_eq!(overview["problems"][0]["text"], "no server has registered");
        assert_eq!(overview["protection"]["metadata"], "off");
        let unknown = http_get(at, "/volume/00000000-0000-0000-0000-000000000001.json");
        assert_eq!(unknown.1, r#"{"volume":null}"#);
        until("the member knows all members", || {
            http_get(at, "/metrics").1.contains("ubs_metad_members 3")
        });
    }
    until("the leader exports the level of the banner", || {
        cluster.pages.iter().any(|at| {
            http_get(at, "/metrics")
                .1
                .contains("ubs_metad_cluster_health 1")
        })
    });
    cluster.kill_9(0);
    cluster.kill_9(1);
    let (head, fault) = http_get(&cluster.pages[2], "/status.json");
    assert!(head.starts_with("HTTP/1.1 503"), "{head}");
    let fault: serde_json::Value = serde_json::from_str(&fault).unwrap();
    assert!(
        fault["message"].as_str().is_some_and(|m| !m.is_empty()),
        "{fault}"
    );
}

#[test]
fn killing_the_leader_loses_no_committed_command() {
    let mut cluster = begin(3);
    run(async {
        let client = cluster.client();
        let uuid = client.cluster().await.unwrap().uuid;
        for round in 0..4 {
            let leader = client.cluster().await.unwrap().leader.id;
            let leader = usize::try_from(leader).unwrap() - 1;
            note(&client, &format!("before {round}")).await;
            // One command is in flight when the leader is killed.
            let (racing, text) = (client.clone(), format!("during {round}"));
            let race = tokio::task::spawn_local(async move { note(&racing, &text).await });
            tokio::task::yield_now().await;
            cluster.kill_9(leader);
            race.await.unwrap();
            note(&client, &format!("after {round}")).await;
            cluster.start(leader);
        }
        for i in 0..3 {
            cluster.kill_9(i);
        }
        for i in 0..3 {
            cluster.start(i);
        }
        assert_eq!(client.cluster().await.unwrap().uuid, uuid);
        let events = client.events(0, false).await.unwrap();
        for round in 0..4 {
            for when in ["before", "during", "after"] {
                let text = format!("{when} {round}");
                let seen = events.iter().filter(|e| e.text == text).count();
                assert_eq!(seen, 1, "{text}");
            }
        }
    });
}

/// After all members restart, the old leader may resume leading without knowing which entry it committed last.
#[test]
fn committed_commands_are_visible_after_all_members_were_killed() {
    let mut cluster = begin(3);
    run(async {
        let client = cluster.client();
        for round in 0..8 {
            let text = format!("round {round}");
            note(&client, &text).await;
            (0..3).for_each(|i| cluster.kill_9(i));
            (0..3).for_each(|i| cluster.start(i));
            let events = client.events(0, false).await.unwrap();
            assert!(events.iter().any(|e| e.text == text), "{text} is missing");
        }
    });
}

#[test]
fn an_empty_member_of_an_existing_cluster_creates_no_other() {
    let mut cluster = Cluster::lay_out(1, "cluster_exists = true\n");
    cluster.start(0);
    run(says(&cluster.addresses[0], "restore cluster"));
}

#[test]
fn sigterm_is_a_clean_stop() {
    let mut cluster = begin(1);
    run(async { cluster.client().cluster().await.unwrap() });
    cluster.stop(0);
}

fn check(path: &Path) -> (Option<i32>, String) {
    let output = metad()
        .arg("--check-config")
        .arg("--config")
        .arg(path)
        .output()
        .unwrap();
    let text = format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    (output.status.code(), text)
}

#[test]
fn an_invalid_configuration_exits_with_2_and_names_the_key() {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("metad.toml");
    let good = "node_id = 1\nlisten = \"127.0.0.1:7700\"\n\
        [[member]]\nid = 1\naddress = \"127.0.0.1:7700\"\n";
    std::fs::write(&path, good).unwrap();
    assert_eq!(check(&path).0, Some(0));
    std::fs::write(&path, format!("nonsense = 1\n{good}")).unwrap();
    let (code, text) = check(&path);
    assert_eq!(code, Some(2));
    assert!(text.contains("nonsense"), "{text}");
    std::fs::write(&path, good.replace("node_id = 1", "node_id = 7")).unwrap();
    let (code, text) = check(&path);
    assert_eq!(code, Some(2));
    assert!(text.contains("node_id = 7"), "{text}");
}

#[test]
fn a_second_metad_on_the_directory_is_refused() {
    let cluster = begin(1);
    run(async { cluster.client().cluster().await.unwrap() });
    let other = free_address();
    let text = cluster.text(0).replacen(&cluster.addresses[0], &other, 1);
    let path = cluster.dir.path().join("second.toml");
    std::fs::write(&path, text).unwrap();
    let output = metad().arg("--config").arg(path).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("in use by another metad"), "{said}");
}
