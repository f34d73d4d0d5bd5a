//! Tests how ubsctl shows a store that a host reports as slow, and the option `--slow-replicas`.

use super::lab::Lab;
use control_api::{Filter, Reporter, SlowReplica};
use shardmap::level::Level;
use shardmap::units::StoreId;
use tokio::sync::oneshot;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Plays the host `absent`, which attaches the volume and reports store 2 until the sender of `stop` is dropped.
fn report_slow_store(lab: &Lab, stop: oneshot::Receiver<()>) {
    lab.run(async |client| {
        let hosts = client.hosts(Filter::default()).await.unwrap().list;
        let host = hosts.iter().find(|h| h.name == "absent").unwrap().id;
        let volume = client.volumes(Filter::default()).await.unwrap().list[0].id;
        client.attach(volume, host).await.unwrap();
        let (reports, store) = (client.reporter(Reporter::Host(host)), StoreId(2));
        reports.change(|c| c.slow_replicas = vec![SlowReplica { volume, store }]);
        stop.await.unwrap_err();
    });
}

#[test]
fn a_reported_store_is_named_with_its_remedy() {
    let lab = Lab::start();
    lab.ok(&words("volume create v --size 1GiB --wait"));
    lab.ok(&words("volume attach v --on absent"));
    std::thread::scope(|scope| {
        let (_reporting, stop) = oneshot::channel();
        scope.spawn(|| report_slow_store(&lab, stop));
        lab.until(|| lab.ok(&["events"]).contains("store-2 on s2 is slow"));
        for line in ["doctor --cluster-only", "volume explain v"] {
            let text = lab.ok(&words(line));
            assert!(text.contains("store-2 on s2 is slow"), "{text}");
            assert!(text.contains("`ubsctl store evacuate store-2`"), "{text}");
        }
        assert!(lab.ok(&["status"]).contains("store-2 on s2 is slow"));
        assert_eq!(
            lab.json(&words("store show store-2"))["slow"]["hosts"][0],
            "absent"
        );
        assert_eq!(
            lab.json(&words("volume show v"))["overallHealth"],
            "degraded"
        );
    });
}

#[test]
fn slow_replicas_can_be_kept_from_the_creation_or_later() {
    let lab = Lab::start();
    let setting = || lab.json(&words("volume show v"))["slowReplicas"].clone();
    lab.ok(&words("volume create v --size 1GiB --slow-replicas keep"));
    assert_eq!(setting(), "keep");
    for action in ["remove", "keep"] {
        lab.ok(&["volume", "set", "v", "--slow-replicas", action]);
        assert_eq!(setting(), action);
    }
}

#[test]
fn keeping_slow_replicas_is_refused_below_level_14() {
    let lab = Lab::start_at(Level(13));
    lab.ok(&words("volume create v --size 1GiB"));
    for line in [
        "volume create w --size 1GiB --slow-replicas keep",
        "volume set v --slow-replicas keep",
    ] {
        let (code, reason) = lab.fails(&words(line));
        assert!(code == 3 && reason.contains("upgrade finish"), "{reason}");
    }
}
