//! Tests `ubsctl upgrade check` and `finish`, which ends a rolling upgrade by raising the cluster level (the version of
//! metad's data format).

use super::lab::Lab;
use control_api::client::{ClientConfig, MetadClient};
use control_api::{Filter, Reporter};
use shardmap::level::Level;
use std::time::Duration;

#[test]
fn one_finish_upgrades_from_level_11() {
    finish_from(Level(11));
}

#[test]
fn one_finish_upgrades_from_level_12() {
    finish_from(Level(12));
}

#[test]
fn one_finish_upgrades_from_level_13() {
    finish_from(Level(13));
}

#[test]
fn one_finish_upgrades_from_level_14() {
    finish_from(Level(14));
}

#[test]
fn the_level_is_not_raised_while_a_host_supports_only_the_intermediate_level() {
    let lab = Lab::start_at(Level(11));
    lab.run(async |client| {
        let hosts = client.hosts(Filter::default()).await.unwrap().list;
        let host = hosts.iter().find(|h| h.name == "absent").unwrap().id;
        let old = MetadClient::new(ClientConfig {
            max_level: Level(12),
            ..ClientConfig::new(vec![lab.address.clone()], "clientd/0.2.0")
        });
        let _reports = old.reporter(Reporter::Host(host));
        for _ in 0..500 {
            let view = client.upgrade().await.unwrap();
            if view.behind(Level(12)).next().is_none() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("not all daemons have reported");
    });
    let (code, reason) = lab.fails(&["upgrade", "finish"]);
    assert_eq!(code, 3, "{reason}");
    assert!(
        reason.contains("host absent (clientd/0.2.0) supports level 12"),
        "{reason}"
    );
    let state = lab.json(&["upgrade", "check"]);
    assert_eq!(state["level"], 11);
    assert_eq!(state["ready"], false);
}

fn finish_from(level: Level) {
    let lab = Lab::start_at(level);
    let state = lab.json(&["upgrade", "check"]);
    assert_eq!(
        (&state["level"], &state["goal"]),
        (&level.0.into(), &15.into())
    );
    assert_eq!(state["ready"], false);
    // The running daemons report eventually, but the host `absent` never does.
    let message = || lab.ok(&["upgrade", "check"]);
    lab.until(|| message().matches("has not reported").count() == 1);
    assert!(
        message().contains("if host absent is permanently lost: `ubsctl host rm absent`"),
        "{}",
        message()
    );
    let before = lab.state();
    let (code, reason) = lab.fails(&["upgrade", "finish"]);
    assert_eq!(code, 3, "{reason}");
    assert!(reason.contains("host absent has not reported"), "{reason}");
    assert_eq!(
        lab.fails(&["upgrade", "finish", "--without", "missing"]).0,
        5
    );
    assert_eq!(lab.state(), before);
    lab.ok(&["host", "rm", "absent"]);
    let (code, reason) = lab.fails(&["upgrade", "finish", "--without", "s1"]);
    assert!(
        code == 3 && reason.contains("server s1") && reason.contains("is online"),
        "{code}: {reason}"
    );
    assert!(
        message().contains("next: `ubsctl upgrade finish`"),
        "{}",
        message()
    );
    assert_eq!(
        lab.ok(&["upgrade", "finish"]),
        "the cluster is at level 15\n"
    );
    assert_eq!(
        lab.ok(&["upgrade", "finish"]),
        "the cluster is at level 15 already\n"
    );
    assert_eq!(
        message(),
        "level 15; all programs support level 15\nnext: nothing to do\n"
    );
    assert!(lab.ok(&["events"]).contains("the cluster is at level 15"));
}
