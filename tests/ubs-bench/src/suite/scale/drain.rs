//! Benchmarks D1 and D2: drain a real storage server, which moves its data to other servers. They measure the lowest
//! number of in-sync replicas during the drain, and the bytes copied.

use super::upper_bound::at_most;
use crate::outcome::float;
use crate::suite::cluster::Cluster;
use crate::suite::progress;
use crate::suite::report::{Bound, Budget, Row};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

const SERVERS: [&str; 5] = ["--metads", "1", "--storageds", "4", "--no-clientd"];
const VOLUME: &str = "moved";
const REPLICAS: usize = 3;
/// The number of times that the copying client is killed, and how long it runs each time.
const KILLS: usize = 10;
const CLIENT_LIFETIME: Duration = Duration::from_millis(900);
const FREE_SPACE_TIMEOUT: Duration = Duration::from_secs(60);

/// The results of the drains.
pub(super) struct DrainResults {
    /// The lowest number of in-sync replicas during a drain, divided by the number before it.
    least_in_sync: f64,
    /// The bytes written to stores, divided by the bytes that the drained server held.
    copied: f64,
    /// The same ratio when the copying client is killed repeatedly.
    copied_with_kills: f64,
}

impl DrainResults {
    pub(super) fn budgets(&self) -> Vec<Budget> {
        let in_sync = Row {
            bound: Bound::AtLeast,
            ..at_most("fewest", self.least_in_sync, 1.0)
        };
        let with_kills = "by clients that are killed ten times";
        let copied = vec![
            at_most("by one after the other", self.copied, 1.02),
            at_most(with_kills, self.copied_with_kills, 1.3),
        ];
        let (during, drained) = (
            "in-sync replicas during a drain",
            "bytes copied to empty a server",
        );
        vec![
            Budget::of("D1", during, "before it", vec![in_sync]),
            Budget::of("D2", drained, "what it held", copied),
        ]
    }
}

pub(super) fn measure(scratch: &Path) -> Result<DrainResults> {
    let cluster = Cluster::up(&scratch.join("moving"), &SERVERS)?;
    let create = [
        "volume", "create", VOLUME, "--size", "1GiB", "--stride", "3",
    ];
    cluster.ctl(&[&create[..], &["--replicas", "3", "--wait"]].concat())?;
    let fill = ["--rw", "write", "--bs", "128k", "--iodepth", "16", "--once"];
    cluster.sample(VOLUME, &fill)?;

    progress("draining a server");
    let (copied, least) = drain(&cluster, || Ok(()))?;
    progress("draining another server, with a client that is killed ten times");
    let (copied_with_kills, _) = drain(&cluster, || {
        let before = written(&cluster)?;
        for _ in 0..KILLS {
            let mut client = attach(&cluster)?;
            sleep(CLIENT_LIFETIME);
            client.kill()?;
            client.wait()?;
        }
        let copied = written(&cluster)? - before;
        ensure!(
            copied > 0.0,
            "the clients that were killed had copied nothing"
        );
        progress(&format!(
            "the killed clients have copied {:.0} MiB",
            copied / float(1 << 20)
        ));
        cluster
            .ctl(&["volume", "force-detach", VOLUME, "--yes"])
            .map(|_| ())
    })?;
    Ok(DrainResults {
        least_in_sync: float(least as u64) / float(REPLICAS as u64),
        copied,
        copied_with_kills,
    })
}

/// Starts a client that attaches the volume, and so copies the moving replica while it reads.
fn attach(cluster: &Cluster) -> Result<Child> {
    let load = ["--rw", "randread", "--iodepth", "1", "--runtime", "60"];
    let mut client = cluster.command(VOLUME, &load)?;
    let client = client.stdout(Stdio::null()).stderr(Stdio::null());
    client.spawn().context("cannot start a client")
}

/// Drains the volume's first server, and uncordons it afterwards. Returns the bytes written divided by the bytes that
/// it held, and the lowest number of in-sync replicas during the drain.
fn drain(cluster: &Cluster, meanwhile: impl FnOnce() -> Result<()>) -> Result<(f64, usize)> {
    let volume = show(cluster)?;
    let server = volume["slices"][0]["server"].as_str();
    let server = server.context("a volume without servers")?.to_owned();
    let before = written(cluster)?;
    let deadline = Instant::now() + FREE_SPACE_TIMEOUT;
    while let Err(reason) = cluster.ctl(&["server", "drain", &server]) {
        // The server that was drained before takes a moment to report its free space.
        ensure!(Instant::now() < deadline, reason);
        sleep(Duration::from_secs(1));
    }
    meanwhile()?;
    let mut least = REPLICAS;
    loop {
        let volume = show(cluster)?;
        let slices = volume["slices"].as_array().context("no slices")?;
        let in_sync = slices.iter().filter(|slice| slice["inSync"] == true);
        least = least.min(in_sync.count());
        if slices
            .iter()
            .all(|slice| slice["server"] != server.as_str())
        {
            break;
        }
        sleep(Duration::from_millis(50));
    }
    let copied = written(cluster)? - before;
    cluster.ctl(&["server", "uncordon", &server])?;
    let held = volume["sizeBytes"].as_u64().context("no size")?;
    Ok((copied / float(held), least))
}

fn show(cluster: &Cluster) -> Result<Value> {
    let text = cluster.ctl(&["volume", "show", VOLUME, "-o", "json"])?;
    serde_json::from_str(&text).context("ubsctl's JSON")
}

/// Returns the bytes written to all stores since their servers started.
fn written(cluster: &Cluster) -> Result<f64> {
    let daemons = cluster.daemons()?;
    let daemons = daemons["items"].as_array().context("no daemons")?;
    let mut sum = 0.0;
    for daemon in daemons.iter().filter(|d| d["program"] == "storaged") {
        let metrics = daemon["metrics"].as_str().context("no metrics")?;
        let mut stream = TcpStream::connect(metrics)?;
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
        let mut page = String::new();
        stream.read_to_string(&mut page)?;
        let given = |line: &&str| {
            line.starts_with("ubs_store_events_total{") && line.contains("kind=\"write_bytes\"")
        };
        for line in page.lines().filter(given) {
            let value = line.rsplit(' ').next().unwrap_or_default();
            sum += value.parse::<f64>().with_context(|| line.to_owned())?;
        }
    }
    Ok(sum)
}
