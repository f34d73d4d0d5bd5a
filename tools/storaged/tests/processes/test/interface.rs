//! Checks that the interface for programs and scripts is compatible with earlier releases (`tests/interface`): the JSON
//! documents of `ubsctl`, the metrics and the configuration keys.

use super::adoption::with_pending_adoption;
use super::client::{CHUNK_BLOCKS, Client};
use super::healing::{corrupt, flipped};
use super::s3_replica::is_offloaded;
use super::secure_cluster::SecureCluster;
use bucket::config::BucketConfig;
use control_api::client::{ClientConfig, MetadClient, ReportHandle};
use control_api::{
    ExportClient, Filter, Reporter, ResilverOutcome, ResilverReport, VolumeHealth, VolumeRates,
    VolumeReport, VolumeView,
};
use control_state::{GuessedRange, HostId, VmRequest, VolumeChange};
use interface::{Lines, assert_compatible, assert_config_accepted, keys, metrics};
use shardmap::units::{ReplicaId, VolumeId};
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;
use store::{PrepareOptions, Store};
use testcluster::programs::{Programs, STORE_BYTES};
use testcluster::{TIMEOUT, mock, program, run_in_dir, until_async};

#[test]
fn daemons_accept_configurations_with_all_keys() {
    for name in ["metad", "storaged"] {
        assert_config_accepted(&format!("{name}.toml"), |path| {
            let mut command = Command::new(program(name));
            let printed = command
                .args(["--print-config", "--config"])
                .arg(path)
                .output();
            let printed = printed.unwrap();
            let [status, message] =
                [printed.stdout, printed.stderr].map(|text| String::from_utf8(text).unwrap());
            printed.status.success().then_some(status).ok_or(message)
        });
    }
}

#[test]
fn a_bucket_file_with_all_keys_is_accepted() {
    run_in_dir(async |dir| {
        let text = include_str!("../../../../../tests/interface/bucket.toml");
        Programs::new(dir).write_private("site.toml", text);
        let config = BucketConfig::load(dir, "site").unwrap();
        assert_eq!(config.connections, 4);
        assert!(config.allow_plaintext && !config.path_style && config.key_file.is_some());
    });
}

/// Runs `ubsctl` and collects the keys of the JSON documents that it prints.
struct Reader {
    it: Programs,
    there: Lines,
}

impl Reader {
    /// Records the keys of a command's output, whatever its exit code. The first `words` words name the command.
    async fn read(&mut self, words: usize, line: &str) {
        let verb: Vec<&str> = line.split(' ').take(words).collect();
        let output = self.it.try_ctl(&format!("{line} -o json")).await;
        let document = serde_json::from_slice(&output.stdout);
        let message = String::from_utf8_lossy(&output.stderr);
        let document = document.unwrap_or_else(|e| panic!("ubsctl {line}: {e}: {message}"));
        self.there.extend(keys(&verb.join(" "), &document));
    }

    async fn all(&mut self, lines: &[&str]) {
        for line in lines {
            self.read(2, line).await;
        }
    }

    /// Records the keys of the first event that `events --follow` prints.
    async fn read_followed(&mut self) {
        let mut command = Command::new(program("ubsctl"));
        command.args(["events", "--follow", "-o", "json"]);
        command.env("UBS_METAD", &self.it.metad.address);
        let read = tokio::task::spawn_blocking(move || {
            let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
            let mut line = String::new();
            let read = BufReader::new(child.stdout.take().unwrap()).read_line(&mut line);
            child.kill().unwrap();
            child.wait().unwrap();
            read.map(|_| line)
        });
        let line = read.await.unwrap().unwrap();
        let document = serde_json::from_str(&line).unwrap();
        self.there.extend(keys("events --follow", &document));
    }
}

/// Sends the reports of a host until the handle is dropped.
fn keep_online(it: &Programs, host: HostId) -> ReportHandle {
    // This metad suspects a host after 3 s without a report, which is less than the default heartbeat interval.
    let client = MetadClient::new(ClientConfig {
        heartbeat_ms: 100,
        ..ClientConfig::new(vec![it.metad.address.clone()], "test")
    });
    client.reporter(Reporter::Host(host))
}

/// Reports, as the host's clientd would, that the volume has a device and a running resilver. The reports continue
/// until the handle is dropped.
async fn report(it: &Programs, volume: VolumeId) -> ReportHandle {
    let host = it.metad.client.hosts(Filter::default()).await.unwrap().list;
    // metad lists the resilver only while the host is online.
    let reports = keep_online(it, host[0].id);
    reports.change(|all| {
        all.volumes = vec![VolumeReport {
            volume,
            health: VolumeHealth::Online,
            device: "/dev/ublkb0".into(),
            note: "a note".into(),
            full_stores: [].into(),
            rates: Some(VolumeRates {
                read_iops: 1,
                ..VolumeRates::default()
            }),
            standby: false,
            clients: vec![ExportClient {
                pid: 7,
                name: "qemu".into(),
                size_bytes: 8 << 20,
                connected: true,
            }],
        }];
        all.resilvers = vec![ResilverReport {
            volume,
            store: ReplicaId(1),
            started_unix_ms: 1_000,
            done_bytes: 4096,
            total_bytes: 8192,
            bytes_per_s: 1,
            outcome: ResilverOutcome::Running,
            ended_unix_ms: 0,
            generation: shardmap::units::Generation(1),
        }];
    });
    let status = |v: &VolumeView| v.report.as_ref().is_some_and(|r| !r.device.is_empty());
    it.metad.one_until("data", "has a device", status).await;
    reports
}

/// Starts a cluster with one of every kind of object. Its snapshot is corrupt on two stores, of which only one can
/// detect that by its checksums.
async fn populated(dir: &Path) -> (Reader, Client, ReportHandle) {
    let mut it = Programs::new(dir);
    it.more = "scrub_days = 0".into();
    it.start_metad();
    it.start_server(1);
    it.serving(1).await;
    let cluster = it.metad.client.cluster().await.unwrap().uuid;
    let options = PrepareOptions {
        size_bytes: Some(STORE_BYTES),
        checksums: false,
        ..PrepareOptions::new(cluster, uuid::Uuid::new_v4())
    };
    Store::prepare(&it.store(3), &options).unwrap();
    for number in [2, 3] {
        it.start_server(number);
        it.serving(number).await;
    }
    let there = Lines::new();
    let mut reader = Reader { it, there };
    // Run the doctor first, because it watches any running resilvers for a while.
    reader.read(1, "doctor --cluster-only").await;
    let plan = "volume create data --size 8MiB --shard 4MiB --dry-run";
    reader.read(2, plan).await;
    let create = "volume create data --size 8MiB --shard 4MiB --wait";
    reader.it.ctl(create).await;
    let volume = reader
        .it
        .metad
        .one_until("data", "there", |_| true)
        .await
        .id;
    let mut host = Client::attach(&reader.it.metad, volume, "h1").await;
    host.follow_snapshots();
    for chunk in 0..8 {
        host.write(chunk, 1).await;
    }
    host.flush().await;
    reader.it.ctl("snapshot create data@mon").await;
    reader.it.kill("s3");
    host.write(0, 2).await;
    let of = |chunk: u64| chunk * u64::from(CHUNK_BLOCKS);
    corrupt(dir, 3, (of(5) + 17, 1), &flipped(of(5) + 17, 1));
    reader.it.start_server(3);
    host.resilvered(ReplicaId(3)).await;
    corrupt(dir, 2, (of(6), 1), &flipped(of(6), 1));
    let reports = report(&reader.it, volume).await;
    reader
        .it
        .metad
        .stores_until(|all| !all[0].largest.is_empty())
        .await;
    (reader, host, reports)
}

#[test]
fn documents_have_all_keys() {
    run_in_dir(async |dir| {
        let (mut reader, host, _reports) = populated(dir).await;
        reader.read(1, "status").await;
        reader.read(1, "version").await;
        reader.read(1, "top").await;
        reader.read(1, "events").await;
        reader.read_followed().await;
        let path = |name: &str| dir.join(name).display().to_string();
        let (stream, image, store) = (path("stream"), path("image"), path("new.img"));
        reader.all(&[
            "snapshot compare data@mon",
            "volume ls", "volume show data", "volume explain data", "volume space",
            "volume attach data --on h1 --wait",
            "server ls", "server show s1", "host ls",
            "host add web1 --nqn nqn.2014-08.org.nvmexpress:uuid:00000000-0000-4000-8000-000000000001",
            "store ls", "store show store-1", "store space", "resilver ls", "pool ls",
            "snapshot ls", "snapshot show data@mon", "snapshot diff data@mon",
            &format!("snapshot export data@mon --to {stream}"),
            &format!("snapshot import --from {stream} --to {image}"),
            "snapshot view data@mon look", "snapshot clone data@mon copy",
            "volume create more --size 4MiB --shard 4MiB",
            "cluster status", "cluster limits", "meta fsck",
            &format!("store prepare {store} --size 32MiB"),
        ]).await;
        reader.read(3, "volume space data").await;
        reader.read(2, &format!("store show {store}")).await;
        host.detach().await;
        reader
            .all(&["snapshot rollback data@mon --keep-as bad --yes"])
            .await;
        let file = std::fs::File::options()
            .write(true)
            .open(reader.it.store(1));
        file.unwrap().set_len(64 << 20).unwrap();
        reader.all(&["store grow store-1"]).await;
        reader.it.stop("s2");
        let corrupt_lba = 7 * u64::from(CHUNK_BLOCKS);
        corrupt(dir, 2, (corrupt_lba, 1), &flipped(corrupt_lba, 1));
        let stopped = reader.it.store(2).display().to_string();
        reader
            .all(&[
                &format!("store fsck {stopped} --data"),
                "store fsck /dev/null",
            ])
            .await;
        assert_compatible("documents.txt", &reader.there);
    });
}

#[test]
fn documents_of_cluster_operations_have_all_keys() {
    run_in_dir(async |dir| {
        let mut it = Programs::new(dir);
        it.start().await;
        for name in ["a", "b"] {
            it.ctl(&format!(
                "volume create {name} --size 4MiB --shard 4MiB --replicas 2 --stride 2 --wait"
            ))
            .await;
            it.ctl(&format!("snapshot create {name}@s")).await;
            it.metad
                .one_until(name, "idle", |v| v.resilver_server.is_empty())
                .await;
        }
        let source = it.metad.one_until("a", "listed", |_| true).await.slices[0].store;
        let there = Lines::new();
        let mut reader = Reader { it, there };
        reader
            .all(&[
                "meta members",
                "upgrade check",
                "upgrade finish",
                "volume label a app=web",
                "server can-stop s1",
                &format!("store evacuate {source} --dry-run"),
                "volume set a --replicas 3 --dry-run",
            ])
            .await;
        for line in [
            "moves",
            "rebalance --dry-run",
            "volume ls --used",
            "volume show a b",
            "volume explain a b",
            "snapshot show a@s b@s",
            "server show s1 s2",
            "store show store-1 store-2",
        ] {
            reader.read(usize::MAX, line).await;
        }
        let page = reader.it.http_get(0, "/status.json").await;
        reader
            .there
            .extend(keys("/status.json", &serde_json::from_str(&page).unwrap()));
        reader
            .it
            .ctl("volume delete b --with-snapshots --keep-for 1d --yes")
            .await;
        reader.read(3, "volume ls --deleted").await;
        let failed = reader.it.try_ctl("volume show missing -o json").await;
        reader.there.extend(keys(
            "an error",
            &serde_json::from_slice(&failed.stderr).unwrap(),
        ));
        assert_compatible("documents-operations.txt", &reader.there);
    });
}

#[test]
fn documents_of_backups_have_all_keys() {
    run_in_dir(async |dir| {
        let mut it = Programs::new(dir);
        it.write_bucket_file("site", it.start_s3_server(), None);
        it.metad_bucket = Some("site");
        it.start().await;
        it.ctl("volume create data --size 4MiB --shard 4MiB --wait")
            .await;
        let there = Lines::new();
        let mut reader = Reader { it, there };
        let image = dir.join("image").display().to_string();
        let schedule = "backup schedule data --bucket site --every 1h --keep 2";
        reader.read(3, schedule).await;
        reader.it.ctl("backup run --once").await;
        reader
            .all(&[
                "backup schedule",
                "backup create data --bucket site",
                "backup create data --bucket site --keep 2",
                "backup ls --bucket site",
                "backup show data --bucket site",
                "backup verify data --bucket site",
                &format!("backup export data --bucket site --to {image}"),
                "backup restore data --bucket site --to copy",
                "backup prune data --bucket site --keep 1",
                "backup create copy --bucket site",
                "backup delete copy@1 --bucket site --yes",
                "backup restore data --bucket site --to instant --instant",
            ])
            .await;
        reader.it.wait_for_metadata_backup().await;
        reader.read(2, "meta images --bucket site").await;
        assert_compatible("documents-backups.txt", &reader.there);
    });
}

#[test]
fn documents_of_schedules_images_and_s3_replicas_have_all_keys() {
    run_in_dir(async |dir| {
        let mut it = Programs::new(dir);
        it.write_bucket_file("site", it.start_s3_server(), None);
        it.start().await;
        let [from, to] = ["from", "to"].map(|name| it.path(name).display().to_string());
        std::fs::write(&from, vec![7; 4 << 20]).unwrap();
        let mut reader = Reader {
            it,
            there: Lines::new(),
        };
        reader
            .all(&[
                &format!("volume import data --from {from} --shard 4MiB --replicas 1"),
                &format!("volume export data --to {to}"),
                "schedule create nightly --volume data --bucket site --at 02:30 --keep-daily 7",
                "schedule create hourly --all-volumes --snapshots --every 1h --keep-last 2",
                "schedule set hourly --keep-last 3",
                "schedule run nightly",
                "schedule run hourly",
                "schedule ls",
                "schedule show nightly",
            ])
            .await;
        reader.it.ctl("volume set data --s3-replica site").await;
        reader.it.ctl("backup create data --bucket site").await;
        reader
            .it
            .metad
            .one_until("data", "offloaded", is_offloaded)
            .await;
        let shown = keys("volume show", &reader.it.json("volume show data").await);
        reader
            .there
            .extend(shown.into_iter().filter(|line| line.contains(".s3Replica")));
        assert_compatible("documents-schedules.txt", &reader.there);
    });
}

#[test]
fn documents_of_security_have_all_keys() {
    run_in_dir(async |dir| {
        let cluster = SecureCluster::create(dir).await;
        let mut reader = Reader {
            it: cluster.programs,
            there: Lines::new(),
        };
        reader.read(1, "token admin --for alice").await;
        let token = reader.it.ctl("token viewer --for bob").await;
        reader
            .read(
                1,
                &format!(
                    "join {} --identity {}",
                    token.trim(),
                    dir.join("bob").display()
                ),
            )
            .await;
        reader.it.ctl("host add web1 --nqn nqn.2014-08.org.nvmexpress:uuid:00000000-0000-4000-8000-000000000001").await;
        let renew = format!("security renew --identity {}", dir.join("bob").display());
        reader
            .all(&[
                "security",
                "host secret web1",
                "security key",
                "security rekey",
                &renew,
            ])
            .await;
        reader.read(2, "token storage,client --for node4").await;
        assert_compatible("documents-security.txt", &reader.there);
    });
}

#[test]
fn documents_of_idempotent_commands_have_all_keys() {
    run_in_dir(async |dir| {
        let mut it = Programs::new(dir);
        it.write_bucket_file("site", it.start_s3_server(), None);
        it.start().await;
        std::fs::write(it.path("image"), vec![7; 4 << 20]).unwrap();
        let at = dir.display();
        let import = format!("volume import data --from {at}/image --shard 4MiB --replicas 1");
        it.ctl(&import).await;
        it.ctl("backup create data --bucket site").await;
        let there = Lines::new();
        let mut reader = Reader { it, there };
        for line in [
            &import,
            "volume create more --size 4MiB --shard 4MiB --wait",
            "snapshot create data@s",
            "snapshot clone data@s copy",
            "snapshot view data@s look",
            "schedule create hourly --volume data --snapshots --every 1h --keep-last 2",
            "backup restore data --bucket site --to restored",
            &format!("backup new-key {at}/key"),
            &format!("store prepare {at}/new.img --size 32MiB"),
            "host add web1 --nqn nqn.2014-08.org.nvmexpress:uuid:00000000-0000-4000-8000-000000000001",
            &format!("meta add 1 {}", reader.it.metad.address),
        ] {
            reader.read(2, &format!("{line} --if-not-exists")).await;
        }
        for line in [
            "volume delete more missing --yes",
            "snapshot rm data@missing",
            "schedule delete hourly",
            "backup delete data@9 --bucket site --yes",
            "host rm web1",
            "server rm missing",
            "store rm store-9",
            "meta rm 9",
        ] {
            reader.read(2, &format!("{line} --if-exists")).await;
        }
        assert_compatible("documents-idempotent.txt", &reader.there);
    });
}

#[test]
fn documents_of_guesses_limits_and_migrations_have_all_keys() {
    run_in_dir(async |dir| {
        let mut it = Programs::new(dir);
        it.start().await;
        let limits = "--iops-max 500 --bytes-per-s-max 16MiB --reserve full";
        it.ctl(&format!(
            "volume create data --size 4MiB --shard 4MiB {limits} --wait"
        ))
        .await;
        let volume = it.metad.one_until("data", "listed", |_| true).await;
        let guess = VolumeChange::ReportGuesses {
            oldest: shardmap::units::Generation(0),
            nsid: volume.slices[0].nsid,
            ranges: vec![GuessedRange {
                start: 5,
                blocks: 2,
                is_approximate: false,
            }],
        };
        it.metad
            .client
            .command(control_state::Command::ChangeVolume {
                volume: volume.id,
                change: guess,
            })
            .await
            .unwrap();
        let mut reports = Vec::new();
        for (number, name) in [(1, "source"), (2, "target")] {
            let host = mock::register_host(&it.metad.client, number, name).await;
            reports.push(keep_online(&it, host));
            mock::until_host_is_online(&it.metad.client, name).await;
            let attach = VolumeChange::AttachForVm(VmRequest {
                migrate: true,
                ..VmRequest::new(host)
            });
            it.metad
                .client
                .change_volume(volume.id, attach)
                .await
                .unwrap();
        }
        let there = Lines::new();
        let mut reader = Reader { it, there };
        reader
            .all(&["volume guesses data", "volume show data"])
            .await;
        assert_compatible("documents-volumes.txt", &reader.there);
    });
}

#[test]
fn the_list_of_leftovers_has_all_keys() {
    run_in_dir(async |dir| {
        let it = with_pending_adoption(dir).await;
        let document = it.json("store leftovers").await;
        assert_compatible(
            "documents-leftovers.txt",
            &keys("store leftovers", &document),
        );
    });
}

#[test]
fn metrics_have_all_names_and_labels() {
    run_in_dir(async |dir| {
        let mut it = Programs::new(dir);
        // The resilver must be slow enough to be observed.
        it.more = "resilver_bytes_per_s_max = 1048576".into();
        it.start().await;
        it.ctl("volume create data --size 8MiB --shard 4MiB --wait")
            .await;
        let volume = it.metad.one_until("data", "there", |_| true).await.id;
        let mut host = Client::attach(&it.metad, volume, "h1").await;
        it.kill("s3");
        for chunk in 0..64 {
            host.write(chunk, 1).await;
        }
        host.detach().await;
        let mut there = Lines::new();
        until_async("metad reports the degraded volume", async || {
            there = metrics("metad", &it.metrics(0).await);
            there.contains("metad ubs_metad_findings{check,kind=\"warning\"}")
        })
        .await;
        it.start_server(3);
        let is_resilvering = |v: &VolumeView| !v.resilver_server.is_empty() && v.report.is_some();
        let view = it
            .metad
            .one_until("data", "the offline resilver", is_resilvering)
            .await;
        let number = view.resilver_server[1..].parse().unwrap();
        let begun = Instant::now();
        let text = loop {
            let text = it.metrics(number).await;
            if text.contains("ubs_maintenance_dirty_blocks{") {
                break text;
            }
            assert!(
                begun.elapsed() < TIMEOUT,
                "server {number} is not resilvering:\n{text}"
            );
        };
        there.extend(metrics("metad", &it.metrics(0).await));
        there.extend(metrics("storaged", &text));
        assert_compatible("metrics.txt", &there);
    });
}
