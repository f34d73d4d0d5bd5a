//! Tests `metad --rebuild` on a cluster of three members, with inventories that no real store has produced.

use control_api::client::{ClientConfig, Credentials, MetadClient};
use control_api::key_files::read_key_ring;
use control_api::{Filter, MemberView};
use control_state::{Command, SecurityMode};
use serde_json::{Value, json};
use std::time::Duration;
use testcluster::metad_processes::{Cluster, metad, note};
use testcluster::run;
use trust::{ClusterKey, KeyRing, Name, tls};
use uuid::Uuid;

const CLUSTER: Uuid = Uuid::from_u128(0xc1);
const VOLUME: Uuid = Uuid::from_u128(0x70);

/// Returns the inventory of one of two servers that mirror a volume. They have seen lineage 70.
fn inventory(number: u8) -> Value {
    let slice = json!({
        "nsid": number, "volume": VOLUME, "sizeBlocks": 1024, "slot": number - 1,
        "shape": {"shardBlocks": 1024, "stride": 2, "replicas": 2, "layout": "ring"},
        "openAccess": false, "parent": null, "restoring": false, "s3": false, "incomplete": false,
        "epoch": 70_u64 << 48, "stamp": {"seq": 3, "inSync": [0, 1], "members": [0, 1]},
        "head": 1, "snapshots": [], "pendingSnapshots": [],
    });
    let [server, store] = [0, 100].map(|base| Uuid::from_u128(base + u128::from(number)));
    json!({
        "format": "ublkstor-inventory", "version": 1, "cluster": CLUSTER,
        "server": {"uuid": server, "name": format!("s{number}"), "address": "127.0.0.1:0", "labels": {}},
        "listIndex": 0, "knownServers": ([1, 2].map(Uuid::from_u128)), "excludedStores": [],
        "stores": [{"uuid": store, "path": "/dev/sdb", "capacityBytes": 1 << 30, "slices": [slice]}],
    })
}

fn lay_out() -> Cluster {
    let cluster = Cluster::lay_out(3, "");
    let mut foreign = inventory(2);
    foreign["cluster"] = json!(Uuid::from_u128(0xc2));
    let files = [
        ("s1.json", inventory(1).to_string()),
        ("s2.json", inventory(2).to_string()),
        (
            "windows.json",
            format!("\u{feff}{:#}", inventory(2)).replace('\n', "\r\n"),
        ),
        ("copy.json", inventory(2).to_string()),
        ("foreign.json", foreign.to_string()),
        ("cut.json", inventory(2).to_string()[..100].to_owned()),
    ];
    for (name, text) in files {
        std::fs::write(cluster.dir.path().join(name), text).unwrap();
    }
    cluster
}

/// Runs `metad --rebuild` for member `i`, checks its exit code, and returns all that it printed.
fn rebuild(cluster: &Cluster, i: usize, arguments: &str, code: i32) -> String {
    let mut command = metad();
    command.current_dir(cluster.dir.path());
    command
        .arg("--config")
        .arg(cluster.config(i))
        .arg("--rebuild");
    let output = command.args(arguments.split(' ')).output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{arguments}: {output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[test]
fn a_dry_run_and_a_refused_rebuild_write_nothing() {
    let cluster = lay_out();
    let cases = [
        ("s1.json s2.json --dry-run", 0, "volumes recovered: 1"),
        ("s1.json windows.json --dry-run", 0, "volumes recovered: 1"),
        ("s1.json --partial --accept-stale --dry-run", 0, "WARNING"),
        (
            "s1.json s2.json --new-key --dry-run",
            0,
            "nothing was changed",
        ),
        ("s1.json --new-key", 1, "has no inventory"),
        ("s1.json --dry-run", 1, "has no inventory"),
        ("s1.json --partial", 1, "use --accept-stale"),
        (
            "s1.json s2.json copy.json",
            1,
            "s2.json and copy.json both describe",
        ),
        (
            "s1.json cut.json",
            1,
            "cannot use cut.json: it is empty or truncated",
        ),
        ("s1.json foreign.json", 1, "foreign.json belongs to cluster"),
        ("s1.json absent.json", 1, "cannot read absent.json"),
        ("s1.json s2.json --recover lab", 2, "cannot be used with"),
    ];
    for (arguments, code, part) in cases {
        let printed = rebuild(&cluster, 0, arguments, code);
        assert!(printed.contains(part), "{arguments}: {printed}");
        assert!(!cluster.dir.path().join("member-1").exists(), "{arguments}");
    }
}

#[test]
fn one_member_is_rebuilt_and_admits_the_others() {
    let mut cluster = lay_out();
    rebuild(&cluster, 1, "s1.json s2.json", 0);
    let again = rebuild(&cluster, 1, "s1.json s2.json", 1);
    assert!(again.contains("is not empty"), "{again}");
    cluster.start(1);
    run(async {
        let client = cluster.client();
        let view = client.cluster().await.unwrap();
        assert!(view.uuid == CLUSTER && view.lineage > 70, "{view:?}");
        let second = rebuild(&cluster, 0, "s1.json s2.json", 1);
        assert!(second.contains("already belongs to a cluster"), "{second}");

        for (i, member) in [(0, 1), (2, 3)] {
            cluster.start(i);
            // Without this request, the leader waits a minute before it admits an empty member.
            let request = Command::SetMember {
                member,
                address: cluster.addresses[i].clone(),
                last_incarnation: 0,
                if_not_exists: false,
            };
            client.command(request).await.unwrap();
            let votes =
                |m: &MemberView| m.id == member && m.role == "follower" && m.note.is_empty();
            while !client.members().await.unwrap().iter().any(votes) {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        note(&client, "the last change of the membership is committed").await;
        cluster.kill_9(1);
        note(&client, "the other members have the state").await;
        let volumes = client.volumes(Filter::default()).await.unwrap().list;
        assert_eq!(volumes[0].name, format!("recovered-{VOLUME}"));
        assert_eq!(client.fsck().await.unwrap(), Vec::<String>::new());
    });
}

#[test]
fn a_cluster_that_is_rebuilt_with_a_key_requires_tls() {
    let (mut cluster, ring) = (lay_out(), KeyRing::new(ClusterKey::generate()));
    cluster.write_key(0, &ring);
    let printed = rebuild(&cluster, 0, "s1.json s2.json", 0);
    assert!(
        printed.contains("Revocations may have been lost"),
        "{printed}"
    );
    cluster.start(0);
    let root = cluster.client_as(&ring.identity(Name::ROOT));
    assert_eq!(run(root.security()).unwrap().mode, SecurityMode::Required);
}

#[test]
fn a_rebuild_generates_a_key_if_the_old_one_is_lost() {
    let mut cluster = lay_out();
    let printed = rebuild(&cluster, 0, "s1.json s2.json --new-key", 0);
    assert!(printed.contains("has a new key"), "{printed}");
    let ring = read_key_ring(&cluster.dir.path().join("member-1/cluster.key"));
    cluster.start(0);
    let root = cluster.client_as(&ring.unwrap().unwrap().identity(Name::ROOT));
    assert_eq!(run(root.security()).unwrap().mode, SecurityMode::Required);
}

#[test]
fn a_key_file_that_was_saved_during_a_rotation_does_not_revive_the_old_key() {
    let (mut cluster, old) = (lay_out(), KeyRing::new(ClusterKey::generate()));
    let saved = old.with_key(ClusterKey::generate()).unwrap();
    cluster.write_key(0, &saved);
    let printed = rebuild(&cluster, 0, "s1.json s2.json", 0);
    assert!(printed.contains("only the newer one is valid"), "{printed}");
    cluster.start(0);
    let root = cluster.client_as(&saved.identity(Name::ROOT));
    assert_eq!(run(root.security()).unwrap().keys.len(), 1);
    let retired = MetadClient::new(ClientConfig {
        deadline_ms: 3_000,
        ..ClientConfig::new(cluster.addresses[..1].to_vec(), "test")
    });
    retired.set_credentials(Credentials::new(tls::client_config(
        &old.identity(Name::ROOT),
    )));
    assert!(run(retired.security()).is_err());
}

#[test]
fn a_rebuild_can_keep_the_previous_key() {
    let (mut cluster, old) = (lay_out(), KeyRing::new(ClusterKey::generate()));
    cluster.write_key(0, &old.with_key(ClusterKey::generate()).unwrap());
    rebuild(&cluster, 0, "s1.json s2.json --keep-previous-key", 0);
    cluster.start(0);
    let unrenewed = cluster.client_as(&old.identity(Name::ROOT));
    assert_eq!(run(unrenewed.security()).unwrap().keys.len(), 2);
}
