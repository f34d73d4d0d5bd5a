//! Restores from metadata backups after all members are lost. The tests need a third-party S3 server:
//! `tests/conform/s3.sh` starts it, and puts the path of the bucket file in `UBS_TEST_BUCKET`.

use control_api::client::{ClientConfig, MetadClient};
use control_api::key_files::read_key_ring;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;
use testcluster::metad_processes::{Cluster, metad, note};
use testcluster::{free_address, http_get, run};
use trust::{ClusterKey, KeyRing, Name};

/// The polling interval.
const PAUSE: Duration = Duration::from_millis(100);

/// Starts three members that upload metadata backups under a prefix that is unique to the test.
fn begin(prefix: &str) -> Cluster {
    let mut cluster = lay_out(prefix);
    (0..3).for_each(|i| cluster.start(i));
    cluster
}

fn lay_out(prefix: &str) -> Cluster {
    let cluster = Cluster::lay_out(3, "bucket = \"b\"\n");
    let file = std::env::var("UBS_TEST_BUCKET").expect("run tests/conform/s3.sh");
    let text = fs::read_to_string(&file).unwrap();
    let text = text.replace(
        "prefix = \"",
        &format!("prefix = \"{prefix}-{}/", std::process::id()),
    );
    let buckets = cluster.dir.path().join("buckets");
    fs::create_dir(&buckets).unwrap();
    let path = buckets.join("b.toml");
    fs::write(&path, text).unwrap();
    fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
    cluster
}

fn lose_all(cluster: &mut Cluster) {
    (0..3).for_each(|i| cluster.kill_9(i));
    for id in 1..=3 {
        fs::remove_dir_all(cluster.dir.path().join(format!("member-{id}"))).unwrap();
    }
}

fn restore(cluster: &Cluster, i: usize, arguments: &[&str]) -> Output {
    let mut command = metad();
    command.arg("--config").arg(cluster.config(i));
    command.args(arguments).output().unwrap()
}

/// Starts a drill with the configuration of the first member, and returns a plaintext client of it.
fn start_drill(cluster: &Cluster) -> (Child, MetadClient) {
    let at = free_address();
    let mut drill = metad();
    drill.arg("--config").arg(cluster.config(0)).args([
        "--restore",
        "lab",
        &format!("--drill={at}"),
    ]);
    let drill = drill.stdout(Stdio::null()).spawn().unwrap();
    let config = ClientConfig {
        deadline_ms: 60_000,
        ..ClientConfig::new(vec![at], "test")
    };
    (drill, MetadClient::new(config))
}

fn end_drill(mut drill: Child) {
    let pid = drill.id().to_string();
    let interrupted = Command::new("kill").args(["-INT", &pid]).status();
    assert!(interrupted.unwrap().success());
    assert!(drill.wait().unwrap().success());
}

/// Checks that the command exited with 1, and returns its standard error.
fn refused(output: &Output) -> String {
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Waits until the status note of member `i` contains `part`.
async fn waits_for(cluster: &Cluster, i: usize, part: &str) {
    let client = MetadClient::new(ClientConfig::new(
        vec![cluster.addresses[i].clone()],
        "test",
    ));
    loop {
        let statuses = client.member_statuses().await;
        let notes = statuses
            .iter()
            .filter_map(|(_, status)| Some(&status.as_ref().ok()?.note));
        if notes.into_iter().any(|note| note.contains(part)) {
            return;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Waits until no member reports a change that is not backed up.
async fn all_is_sent(cluster: &Cluster) {
    let lag = |page: &String| {
        let (_, text) = http_get(page, "/metrics");
        let mut lines = text.lines();
        let lag = lines.find_map(|l| l.strip_prefix("ubs_metad_bucket_lag_seconds "));
        lag.expect("it has a bucket").parse::<f64>().unwrap()
    };
    while cluster.pages.iter().any(|page| lag(page) > 0.0) {
        tokio::time::sleep(PAUSE).await;
    }
}

async fn knows(client: &MetadClient, text: &str) -> bool {
    let events = client.events(0, false).await.unwrap();
    events.iter().any(|e| e.text == text)
}

#[test]
#[ignore = "needs an S3 server: tests/conform/s3.sh"]
fn one_command_restores_a_cluster_that_lost_all_members() {
    let mut cluster = begin("lost");
    run(async {
        let client = cluster.client();
        let uuid = client.cluster().await.unwrap().uuid;
        note(&client, "seen").await;
        all_is_sent(&cluster).await;

        lose_all(&mut cluster);
        (0..3).for_each(|i| cluster.start(i));
        waits_for(&cluster, 0, "metad --restore lab").await;
        let said = refused(&restore(&cluster, 0, &["--restore", "lab"]));
        assert!(said.contains("in use by another metad"), "{said}");
        cluster.kill_9(0);
        let said = refused(&restore(&cluster, 0, &["--restore", "other"]));
        assert!(
            said.contains("no metadata backups of cluster other; it has those of lab"),
            "{said}"
        );

        let done = restore(&cluster, 0, &["--restore", "lab"]);
        assert!(done.status.success(), "{done:?}");
        cluster.start(0);
        assert!(knows(&client, "seen").await);
        let now = client.cluster().await.unwrap();
        assert_eq!((now.uuid, now.leader.id), (uuid, 1));

        // A second restore is refused now, on another member and on the same one.
        cluster.kill_9(1);
        let said = refused(&restore(&cluster, 1, &["--restore", "lab"]));
        assert!(
            said.contains("member 1 at ") && said.contains("already belongs to a cluster"),
            "{said}"
        );
        cluster.kill_9(0);
        let said = refused(&restore(&cluster, 0, &["--restore", "lab"]));
        assert!(
            said.contains("is not empty") && said.contains("--recover"),
            "{said}"
        );
    });
}

#[test]
#[ignore = "needs an S3 server: tests/conform/s3.sh"]
fn a_drill_serves_the_backup_while_the_cluster_runs() {
    let cluster = begin("drill");
    run(async {
        let client = cluster.client();
        note(&client, "seen").await;
        all_is_sent(&cluster).await;
        let (drill, shown) = start_drill(&cluster);
        assert!(knows(&shown, "seen").await);
        let (there, here) = (
            shown.cluster().await.unwrap(),
            client.cluster().await.unwrap(),
        );
        assert_eq!(there.name, "lab-drill");
        assert_ne!(there.uuid, here.uuid);
        end_drill(drill);
    });
}

#[test]
#[ignore = "needs an S3 server: tests/conform/s3.sh"]
fn a_cluster_with_a_key_is_restored_with_that_key_or_with_a_new_one() {
    let (mut cluster, ring) = (lay_out("keyed"), KeyRing::new(ClusterKey::generate()));
    for i in 0..3 {
        cluster.write_key(i, &ring);
        cluster.start(i);
    }
    run(async {
        let client = cluster.client_as(&ring.identity(Name::ROOT));
        note(&client, "seen").await;
        all_is_sent(&cluster).await;
        lose_all(&mut cluster);
        let said = refused(&restore(&cluster, 0, &["--restore", "lab"]));
        assert!(
            said.contains("has no cluster key") && said.contains("--new-key"),
            "{said}"
        );
        let path = cluster.write_key(0, &ring);
        let (drill, shown) = start_drill(&cluster);
        assert_eq!(shown.security().await.unwrap().keys, []);
        end_drill(drill);
        let done = restore(&cluster, 0, &["--restore", "lab"]);
        assert!(done.status.success(), "{done:?}");
        cluster.start(0);
        assert!(knows(&client, "seen").await);

        cluster.kill_9(0);
        fs::remove_dir_all(path.parent().unwrap()).unwrap();
        let done = restore(&cluster, 0, &["--restore", "lab", "--new-key"]);
        assert!(done.status.success(), "{done:?}");
        let new = read_key_ring(&path).unwrap().unwrap();
        assert_ne!(new.ids(), ring.ids());
        cluster.start(0);
        assert!(knows(&cluster.client_as(&new.identity(Name::ROOT)), "seen").await);
    });
}
