//! Tests the options that decide where a volume is placed: `--pool`, `--server` and `--stride max`.

use super::devices::{json, ok, refused, shown};
use super::lab::Lab;
use control_api::Filter;
use control_state::NewStore;
use shardmap::level::Level;

/// Starts a cluster in which the store of `s2` is in the pool `hdd`.
fn start() -> Lab {
    let lab = Lab::start();
    lab.run(async |client| {
        let stores = client.stores(Filter::default()).await.unwrap().list;
        let store = stores.iter().find(|s| s.server_name == "s2").unwrap();
        let new = NewStore {
            cluster: client.cluster().await.unwrap().uuid,
            server: store.server,
            uuid: store.uuid,
            size_bytes: store.size_bytes,
            address: None,
            pool: "hdd".parse().unwrap(),
        };
        client.register_store(new).await.unwrap();
    });
    lab
}

#[test]
fn a_volume_is_placed_in_its_pool_and_listed_with_it() {
    let lab = start();
    ok(
        &lab,
        "volume create logs --size 1GiB --replicas 1 --pool hdd --wait",
    );
    ok(
        &lab,
        "volume create db --size 1GiB --replicas 1 --server s1 --wait",
    );
    for (volume, server) in [("logs", "s2"), ("db", "s1")] {
        assert_eq!(shown(&lab, volume, "stride"), 1);
        assert_eq!(shown(&lab, volume, "slices")[0]["server"], server);
    }
    assert_eq!(ok(&lab, "pool ls -o name"), "default\nhdd\n");
    assert_eq!(ok(&lab, "volume ls --pool default -o name"), "db\n");
    assert_eq!(json(&lab, "pool ls")["items"][1]["volumes"], 1);
    assert_eq!(json(&lab, "status")["pools"][0]["stores"], 2);
    assert_eq!(json(&lab, "store show store-2")["pool"], "hdd");
    for listing in ["status", "store ls", "volume ls", "volume show logs"] {
        assert!(ok(&lab, listing).contains("hdd"), "{listing}");
    }

    ok(&lab, "volume set db --pool default --wait");
    ok(&lab, "volume set db --pool hdd --dry-run");
    assert_eq!(shown(&lab, "db", "pool"), "default");
    ok(&lab, "volume set db --pool hdd");
    // The mock daemons copy nothing, so the move never completes. The timeout can also end a slow request.
    lab.until(|| {
        let (code, message) = lab.fails(&[
            "volume",
            "set",
            "db",
            "--pool",
            "hdd",
            "--wait",
            "--timeout",
            "2",
        ]);
        code == 4 && message.contains("in the background")
    });
    assert_eq!(shown(&lab, "db", "changingPool"), true);
    assert!(ok(&lab, "volume ls db").contains("hdd (moving there)"));
}

#[test]
fn an_impossible_placement_is_refused_with_its_exit_code() {
    let lab = start();
    ok(
        &lab,
        "volume create v --size 1GiB --replicas 1 --server s1 --wait",
    );
    ok(
        &lab,
        "volume create open --size 1GiB --replicas 1 --stride 1 --open-access --wait",
    );
    ok(&lab, "snapshot create v@s");
    ok(&lab, "snapshot clone v@s copy --wait");
    for (line, code, text) in [
        (
            "create w --size 1GiB --pool a/b",
            2,
            "not a valid pool name",
        ),
        ("create w --size 1GiB --pool tape", 5, "hdd"),
        ("create w --size 1GiB --pool hdd", 1, "hdd"),
        ("create w --size 1GiB --server s1", 2, "replica"),
        ("create w --size 1GiB --replicas 1 --server s9", 5, "s9"),
        ("create w --size 1GiB --stride 65535", 2, "`max`"),
        ("set v --pool tape", 5, "hdd"),
        ("set v --pool hdd --replicas 2", 2, "--replicas"),
        ("set copy --pool hdd", 3, "copy"),
        ("set open --pool hdd", 3, "open"),
    ] {
        refused(&lab, &format!("volume {line}"), code, text);
    }
}

#[test]
fn the_widest_stride_uses_all_stores() {
    let lab = Lab::start();
    ok(
        &lab,
        "volume create v --size 1GiB --replicas 1 --stride max --wait",
    );
    assert_eq!(shown(&lab, "v", "stride"), 3);
    assert!(ok(&lab, "volume set v --stride max --wait").contains("on 3 stores"));
}

#[test]
fn pools_and_limits_need_a_finished_upgrade() {
    let lab = Lab::start_at(Level(13));
    ok(&lab, "volume create v --size 1GiB --wait");
    assert_eq!(ok(&lab, "pool ls -o name"), "default\n");
    for verb in ["create w --size 1GiB", "set v"] {
        for option in [
            "--pool hdd",
            "--pool hdd --dry-run",
            "--iops-max 100",
            "--stride max",
        ] {
            refused(
                &lab,
                &format!("volume {verb} {option}"),
                3,
                "finish the upgrade",
            );
        }
    }
}
