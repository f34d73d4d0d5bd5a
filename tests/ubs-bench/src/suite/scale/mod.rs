//! `ubs-bench scale`: measures metad with mock daemons, up to the cluster's limits on servers, hosts and volumes. It
//! also measures the drain of a real server, and the creation and deletion of many volumes.

mod churn;
mod drain;
mod metads;
mod mock_daemons;
mod state;
mod tls_failover;
mod upper_bound;

use super::report::{self, Budget, Figures, Row};
use super::{Scratch, paired, progress};
use crate::commits::Commits;
use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use control_api::Filter;
use control_api::client::MetadClient;
use control_state::Command;
use metads::{CountingProxy, MetadCluster, MockDaemons, Probe};
pub(crate) use mock_daemons::{MockDaemonOptions, run_mock_daemons};
use shardmap::units::{ServerId, VolumeId};
use state::Size;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use upper_bound::at_most;

const SIZES: [Size; 2] = [
    Size {
        name: "10 000 volumes",
        servers: 1_000,
        stores: 2_000,
        hosts: 4_000,
        volumes: 10_000,
    },
    // Stay below the limit on hosts, because the measurement registers a few more.
    Size {
        name: "50 000 volumes",
        servers: 1_024,
        stores: 8_192,
        hosts: 4_096 - 80,
        volumes: 50_000,
    },
];
/// The number of clients that commit commands.
const COMMITTERS: &str = "64";
/// The number of changes for which the bytes sent are measured.
const CHANGES: usize = 3;

/// The options of `ubs-bench scale`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ScaleOptions {
    /// Measure only the smaller cluster, for a shorter time
    #[arg(long)]
    quick: bool,
    /// Measure only the creation and deletion of many volumes
    #[arg(long)]
    churn_only: bool,
    /// Measure only the failover of the leader with TLS
    #[arg(long, conflicts_with = "churn_only")]
    tls_only: bool,
    /// The number of daemons for that failover
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u32).range(50..=5_100))]
    tls_daemons: u32,
    /// Write the report to this file. The metad members keep their data in the same directory
    #[arg(long, default_value = "target/bench/metad.json")]
    output: PathBuf,
}

/// The results for one cluster size.
struct Results {
    size: Size,
    failover: Duration,
    start: Duration,
    /// The longest and the median stall of the leader's thread.
    stall: (Duration, Duration),
    volumes: Duration,
    stores: Duration,
    changed_slice: f64,
    new_host: f64,
    /// Commits per second, without and with the mock daemons.
    commits: [f64; 2],
}

/// Measures, writes the report and prints the table.
pub(crate) fn run(options: &ScaleOptions) -> Result<()> {
    let began = Instant::now();
    mock_daemons::raise_file_limit()?;
    let into = options
        .output
        .parent()
        .context("--output has no parent directory")?;
    std::fs::create_dir_all(into).with_context(|| into.display().to_string())?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let is_partial = options.churn_only || options.tls_only;
    let sizes = if is_partial {
        &[]
    } else if options.quick {
        &SIZES[..1]
    } else {
        &SIZES[..]
    };
    let new_scratch = || {
        let dir = std::path::absolute(into.join(format!("metads-{}", std::process::id())))?;
        std::fs::create_dir(&dir).with_context(|| dir.display().to_string())?;
        anyhow::Ok(Scratch(dir))
    };
    let mut results = Vec::new();
    if !is_partial {
        results = drain::measure(&new_scratch()?.0)?.budgets();
    }
    let mut all = Vec::new();
    for size in sizes {
        let scratch = new_scratch()?;
        let set = tokio::task::LocalSet::new();
        let measured = measure(*size, &scratch, if options.quick { 2.0 } else { 4.0 });
        all.push(
            set.block_on(&runtime, measured)
                .with_context(|| size.name)?,
        );
    }
    if !all.is_empty() {
        results.extend(budgets(&all));
    }
    if !options.tls_only {
        let scratch = new_scratch()?;
        let churn = churn::measure(&scratch.0, options.quick);
        results.extend(tokio::task::LocalSet::new().block_on(&runtime, churn)?);
    }
    if !options.churn_only {
        let scratch = new_scratch()?;
        let failover = tls_failover::measure(&scratch.0, options.tls_daemons);
        results.push(tokio::task::LocalSet::new().block_on(&runtime, failover)?);
    }
    write_report(options, &results, began)
}

fn write_report(options: &ScaleOptions, results: &[Budget], began: Instant) -> Result<()> {
    let about = serde_json::json!({
        "quick": options.quick,
        "seconds": began.elapsed().as_secs_f64(),
        "processors": crate::cpu::processors()?,
        "loadavg": std::fs::read_to_string("/proc/loadavg")?.trim(),
    });
    let text = serde_json::to_string_pretty(&report::document(results, about))?;
    std::fs::write(&options.output, text + "\n")
        .with_context(|| options.output.display().to_string())?;
    println!("{}", report::markdown(results));
    println!("{}", options.output.display());
    Ok(())
}

async fn measure(size: Size, scratch: &Scratch, runtime_s: f64) -> Result<Results> {
    progress(&format!("a state with {}", size.name));
    let state = state::make(size)?;
    let volumes = state::on_first_store(&state);
    let mut metads = MetadCluster::start(&scratch.0, &state).await?;
    drop(state);
    let client = metads::client(&metads.addresses);
    metads.leader(&client).await?;

    progress("commits without daemons");
    let alone = commits(&metads, runtime_s).await?;
    progress(&format!(
        "{} servers and {} hosts",
        size.servers, size.hosts
    ));
    let mock_daemons = MockDaemons::start(&metads, size)?;
    progress("commits with daemons");
    let watched = commits(&metads, runtime_s).await?;

    progress("bytes sent for changes");
    let (changed_slice, new_host) = sent(&metads, &client, size, &volumes).await?;

    progress("listings and snapshots");
    let leader = metads.leader(&client).await?;
    let pid = metads.pid(leader).context("the leader does not run")?;
    let probe = Probe::begin(&metads.addresses[leader], pid);
    let ((volumes, stores), committed) =
        tokio::join!(listings(&client, size), commits(&metads, 2.0 * runtime_s));
    committed?;
    let (volumes, stores) = (volumes?, stores?);
    let stall = probe.end()?;

    progress("leader failover");
    let failover = fail_over(&mut metads, &client, leader, size).await?;
    let start = metads.restart(leader, &client).await?;
    drop(mock_daemons);
    Ok(Results {
        size,
        failover,
        start,
        stall,
        volumes,
        stores,
        changed_slice,
        new_host,
        commits: [alone, watched],
    })
}

/// Measures the commits per second of many concurrent clients.
async fn commits(metads: &MetadCluster, runtime_s: f64) -> Result<f64> {
    let mut command = std::process::Command::new(std::env::current_exe()?);
    command.args(["metad", "--json", "--clients", COMMITTERS]);
    command.args(["--metad", &metads.addresses.join(",")]);
    command.args(["--runtime", &runtime_s.to_string()]);
    let done = tokio::task::spawn_blocking(move || command.output()).await??;
    if !done.status.success() {
        bail!("{}", String::from_utf8_lossy(&done.stderr).trim());
    }
    let found: Commits = serde_json::from_slice(&done.stdout)?;
    Ok(found.commits_per_s)
}

/// Measures the bytes that metad sends to server 1 when one of its slices changes, and when a host registers.
async fn sent(
    metads: &MetadCluster,
    client: &MetadClient,
    size: Size,
    volumes: &[VolumeId],
) -> Result<(f64, f64)> {
    let proxy = CountingProxy::to(&metads.addresses[metads.leader(client).await?])?;
    let watcher = metads::client(std::slice::from_ref(&proxy.address));
    let server = ServerId(1);
    let mut after = watcher.watch_slices(server, 0).await?.index;
    let (mut for_slices, mut for_hosts) = (Vec::new(), Vec::new());
    ensure!(volumes.len() >= CHANGES, "too few volumes on a store");
    for (number, volume) in (1..).zip(&volumes[..CHANGES]) {
        let before = proxy.received();
        let watch = watcher.watch_slices(server, after);
        let change = client.grow_volume(*volume, 200 << 30);
        let (desired, changed) = tokio::join!(watch, change);
        changed?;
        after = desired?.index;
        for_slices.push((proxy.received() - before) as f64);

        let before = proxy.received();
        let watch = watcher.watch_slices(server, after);
        let register = client.command(Command::RegisterHost(state::new_host(size.hosts + number)));
        let (desired, register) = tokio::join!(watch, register);
        register?;
        after = desired?.index;
        for_hosts.push((proxy.received() - before) as f64);
    }
    let middle = |of: &[f64]| paired::median(of).context("nothing was sent");
    Ok((middle(&for_slices)?, middle(&for_hosts)?))
}

/// Measures the time to list all volumes, and to list all stores.
async fn listings(client: &MetadClient, size: Size) -> (Result<Duration>, Result<Duration>) {
    let volumes = async {
        let began = Instant::now();
        let list = client.volumes(Filter::default()).await?.list;
        ensure!(
            list.len() == size.volumes as usize,
            "{} volumes",
            list.len()
        );
        Ok(began.elapsed())
    };
    let volumes = volumes.await;
    let stores = async {
        let began = Instant::now();
        let list = client.stores(Filter::default()).await?.list;
        ensure!(list.len() == size.stores as usize, "{} stores", list.len());
        Ok(began.elapsed())
    };
    (volumes, stores.await)
}

/// Kills the leader, and measures the time until the next command is committed.
async fn fail_over(
    metads: &mut MetadCluster,
    client: &MetadClient,
    leader: usize,
    size: Size,
) -> Result<Duration> {
    // Use a host that has no mock daemon.
    let host = || Command::RegisterHost(state::new_host(size.hosts + 1));
    client.command(host()).await?;
    let began = Instant::now();
    metads.kill(leader)?;
    client.command(host()).await?;
    Ok(began.elapsed())
}

fn budgets(all: &[Results]) -> Vec<Budget> {
    let budget = |key, what, rows: &dyn Fn(&Results) -> Vec<Row>| {
        let named = |found: &Results| {
            let size = found.size.name;
            let rows = rows(found).into_iter();
            rows.map(move |row| Row {
                name: format!("{}, {size}", row.name),
                ..row
            })
            .collect::<Vec<_>>()
        };
        Budget {
            rows: all.iter().flat_map(named).collect(),
            absent: None,
            ..Budget::absent(key, what, "the design", "")
        }
    };
    let s = |of: Duration| of.as_secs_f64();
    vec![
        budget("D3", "leader killed, to the next commit", &|f| {
            vec![at_most("s", s(f.failover), 3.0)]
        }),
        budget("D4", "start of a member", &|f| {
            vec![at_most("s", s(f.start), 20.0)]
        }),
        budget("D5", "silence of the leader's thread", &|f| {
            let median = Row {
                aim: None,
                ..at_most("median ms", 1e3 * s(f.stall.1), 0.0)
            };
            vec![at_most("longest ms", 1e3 * s(f.stall.0), 50.0), median]
        }),
        budget("D6", "listings", &|f| {
            vec![
                at_most("s for volumes", s(f.volumes), 5.0),
                at_most("s for stores", s(f.stores), 1.0),
            ]
        }),
        budget("D7", "sent to a server", &|f| {
            vec![
                at_most("bytes for a changed slice", f.changed_slice, 1024.0),
                at_most("bytes for a new host", f.new_host, 200.0),
            ]
        }),
        budget("D8", "commits with watching daemons / without", &|f| {
            let rate = |of: f64| Some(Figures::from([("iops", of)]));
            let [without, with] = f.commits;
            let row = Row {
                ours: rate(with),
                peer: rate(without),
                ratio: paired::ratio(&[with], &[without]),
                ..Row::new("commits/s", Some(0.8), None)
            };
            vec![row]
        }),
    ]
}
