//! What programs and scripts read of a cluster is there as in earlier releases (`tests/interface`):
//! documents of `ubsctl`, metrics, configurations.

use super::client::{CHUNK_BLOCKS, Client};
use super::healing::{flipped, spoil};
use super::lab::{PATIENCE, run};
use super::programs::{Programs, program};
use control::api::{
    Filter, Reporter, ResilverOutcome, ResilverReport, VolumeHealth, VolumeReport, VolumeView,
};
use control::client::ReportHandle;
use interface::{Lines, keep, keep_configuration, keys, metrics};
use shardmap::units::{StoreId, VolumeId};
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

#[test]
fn daemons_take_configurations_with_all_keys() {
    for name in ["metad", "storaged"] {
        keep_configuration(&format!("{name}.toml"), |path| {
            let mut command = Command::new(program(name));
            let printed = command
                .args(["--print-config", "--config"])
                .arg(path)
                .output();
            let printed = printed.unwrap();
            let [told, said] =
                [printed.stdout, printed.stderr].map(|text| String::from_utf8(text).unwrap());
            printed.status.success().then_some(told).ok_or(said)
        });
    }
}

/// Runs `ubsctl` for the documents that it prints.
struct Reader {
    it: Programs,
    there: Lines,
}

impl Reader {
    /// Notes the keys of what it prints, however it ends. The first `words` say what was asked for.
    async fn read(&mut self, words: usize, line: &str) {
        let verb: Vec<&str> = line.split(' ').take(words).collect();
        let output = self.it.try_ctl(&format!("{line} -o json")).await;
        let document = serde_json::from_slice(&output.stdout);
        let said = String::from_utf8_lossy(&output.stderr);
        let document = document.unwrap_or_else(|e| panic!("ubsctl {line}: {e}: {said}"));
        self.there.extend(keys(&verb.join(" "), &document));
    }

    async fn all(&mut self, lines: &[&str]) {
        for line in lines {
            self.read(2, line).await;
        }
    }

    /// The first event, of those that it follows for ever.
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

/// Says that the host has a device of the volume and resilvers a store, as its clientd would, as long as
/// the handle is there.
async fn report(it: &Programs, volume: VolumeId) -> ReportHandle {
    let host = it.metad.client.hosts(Filter::default()).await.unwrap().list;
    let reports = it.metad.client.reporter(Reporter::Host(host[0].id));
    reports.change(|all| {
        all.volumes = vec![VolumeReport {
            volume,
            health: VolumeHealth::Online,
            device: "/dev/ublkb0".into(),
            note: "a note".into(),
        }];
        all.resilvers = vec![ResilverReport {
            volume,
            store: StoreId(1),
            started_unix_ms: 1_000,
            done_bytes: 4096,
            total_bytes: 8192,
            bytes_per_s: 1,
            outcome: ResilverOutcome::Running,
            ended_unix_ms: 0,
            generation: shardmap::units::Generation(1),
        }];
    });
    let told = |v: &VolumeView| v.report.as_ref().is_some_and(|r| !r.device.is_empty());
    it.metad.one_until("data", "has a device", told).await;
    reports
}

/// A cluster that has something of everything. Of its snapshot one store has other content than the
/// others and does not know, and another knows.
async fn furnished(dir: &Path) -> (Reader, Client, ReportHandle) {
    let mut it = Programs::new(dir);
    it.more = "scrub_days = 0".into();
    it.start().await;
    let there = Lines::new();
    let mut reader = Reader { it, there };
    // It watches resilvers for a while if there are some.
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
    spoil(dir, 3, (of(5) + 17, 1), &flipped(of(5) + 17, 1));
    reader.it.start_server(3);
    host.resilvered(StoreId(3)).await;
    spoil(dir, 2, (of(6), 1), &flipped(of(6), 1));
    let reports = report(&reader.it, volume).await;
    (reader, host, reports)
}

#[test]
fn documents_have_all_keys() {
    run(async |dir| {
        let (mut reader, host, _reports) = furnished(dir).await;
        reader.read(1, "status").await;
        reader.read(1, "version").await;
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
            "store ls", "store show store-1", "store space", "resilver ls",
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
        let rotten = 7 * u64::from(CHUNK_BLOCKS);
        spoil(dir, 2, (rotten, 1), &flipped(rotten, 1));
        let stopped = reader.it.store(2).display().to_string();
        reader
            .all(&[
                &format!("store fsck {stopped} --data"),
                "store fsck /dev/null",
            ])
            .await;
        keep("documents.txt", &reader.there);
    });
}

#[test]
fn metrics_have_all_names_and_labels() {
    run(async |dir| {
        let mut it = Programs::new(dir);
        // Slow enough to be met at work.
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
        it.start_server(3);
        let at_work = |v: &VolumeView| !v.maintained_by.is_empty() && v.report.is_some();
        let view = it
            .metad
            .one_until("data", "brought up to date", at_work)
            .await;
        let number = view.maintained_by[1..].parse().unwrap();
        let begun = Instant::now();
        let text = loop {
            let text = it.metrics(number).await;
            if text.contains("ubs_maintenance_dirty_blocks{") {
                break text;
            }
            assert!(
                begun.elapsed() < PATIENCE,
                "server {number} is not at work:\n{text}"
            );
        };
        let mut there = metrics("metad", &it.metrics(0).await);
        there.extend(metrics("storaged", &text));
        keep("metrics.txt", &there);
    });
}
