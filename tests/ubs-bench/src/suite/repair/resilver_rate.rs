//! Benchmark T25: the rate of a resilver beside an idle, a light and a saturating host, and over a long distance.

use super::super::paired::{median, ratio};
use super::super::plan::Plan;
use super::super::progress;
use super::super::report::Row;
use super::application::{Application, BLOCK_BYTES, Command, Load, WORKING_SET_BYTES, wait};
use super::fixture::{Fixture, SERVERS, poll};
use crate::outcome::float;
use crate::store_metrics::StoreMetrics;
use anyhow::{Context, Result, anyhow, ensure};
use std::net::TcpStream;
use std::ops::Range;
use std::time::{Duration, Instant};

const MIB: f64 = 1024.0 * 1024.0;
/// The index of the server that misses writes.
const TARGET: usize = 2;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const ROUND_TRIP: Duration = Duration::from_millis(10);
const DENSE_WRITE_BYTES: u32 = 128 << 10;
/// The distance between two scattered blocks.
const SCATTERED_STEP_BYTES: u32 = 64 << 10;

const LIGHT: Load = Load {
    command: Command::Read,
    depth: 1,
    interval: Duration::from_millis(2),
};
const SATURATING: Load = Load {
    command: Command::Write,
    depth: 32,
    interval: Duration::ZERO,
};

/// The measured part of a resilver.
struct Resilver {
    period: Range<Instant>,
    mib_per_s: f64,
}

/// The figures of one round. The resilver rates are in MiB/s.
struct Round {
    idle: f64,
    light: f64,
    light_iops: f64,
    saturated: f64,
    iops_during: f64,
    iops_after: f64,
}

pub(super) fn rows(plan: &Plan) -> Result<Vec<Row>> {
    let bytes = plan.quick_or(128 << 20, 512 << 20);
    let fixture = Fixture::start(plan, bytes)?;
    let rounds: Vec<Round> = fixture.attached(|application| {
        // Every round then overwrites allocated blocks.
        write_every(application, DENSE_WRITE_BYTES, DENSE_WRITE_BYTES, bytes)?;
        let rounds = 0..plan.quick_or(1, 3);
        rounds
            .map(|_| round(&fixture, application, bytes))
            .collect()
    })?;
    let mut rows = rows_of(&rounds).context("the load completed no request")?;
    rows.extend(distant_rows(&fixture, bytes)?);
    Ok(rows)
}

fn round(fixture: &Fixture, application: &mut Application, bytes: u64) -> Result<Round> {
    progress("resilvers beside an idle, a light and a saturating host");
    let miss_writes = |application: &mut Application| {
        fixture.stop_server(SERVERS[TARGET])?;
        write_every(application, DENSE_WRITE_BYTES, DENSE_WRITE_BYTES, bytes)
    };
    miss_writes(application)?;
    let idle = resilver(fixture, bytes)?;
    miss_writes(application)?;
    let (reads, light) = application.load_during(LIGHT, || resilver(fixture, bytes))?;
    miss_writes(application)?;
    let (writes, (saturated, after)) =
        application.load_during(SATURATING, || Ok((resilver(fixture, bytes)?, wait(1.5))))?;
    // The next stop must find nothing unflushed, which the server would have to receive again.
    application.flush()?;
    Ok(Round {
        idle: idle.mib_per_s,
        light: light.mib_per_s,
        light_iops: reads.iops(&light.period),
        saturated: saturated.mib_per_s,
        iops_during: writes.iops(&saturated.period),
        iops_after: writes.iops(&after),
    })
}

fn rows_of(rounds: &[Round]) -> Option<Vec<Row>> {
    let all = |figure: fn(&Round) -> f64| rounds.iter().map(figure).collect::<Vec<_>>();
    let plain = |name, figure| Some(Row::at_least(name, median(&all(figure))?, None));
    let light = ratio(&all(|it| it.light), &all(|it| it.idle))?;
    let iops = ratio(&all(|it| it.iops_during), &all(|it| it.iops_after))?;
    Some(vec![
        plain("MiB/s, idle host", |it| it.idle)?,
        plain("MiB/s beside 500 reads/s", |it| it.light)?,
        Row {
            ratio: Some(light),
            ..Row::at_least(
                "beside 500 reads/s / idle, worst round",
                light.min,
                Some(0.4),
            )
        },
        plain("reads/s completed meanwhile", |it| it.light_iops)?,
        plain("MiB/s, saturating host", |it| it.saturated)?,
        Row {
            ratio: Some(iops),
            ..Row::at_least("saturating IOPS during / after", iops.median, Some(0.6))
        },
    ])
}

fn distant_rows(fixture: &Fixture, bytes: u64) -> Result<[Row; 2]> {
    progress("resilvers at a round-trip time of 10 ms");
    let proxies = fixture.add_proxies()?;
    let set_delay = |delay| proxies.iter().for_each(|proxy| proxy.set_delay(delay));
    fixture.attached(|application| {
        let mut mib_per_s = |write_bytes, step_bytes| {
            fixture.stop_server(SERVERS[TARGET])?;
            let missed = write_every(application, write_bytes, step_bytes, bytes)?;
            set_delay(ROUND_TRIP);
            let measured = resilver(fixture, missed);
            set_delay(Duration::ZERO);
            measured.map(|it| it.mib_per_s)
        };
        let scattered = mib_per_s(BLOCK_BYTES, SCATTERED_STEP_BYTES)?;
        let blocks = scattered * MIB / f64::from(BLOCK_BYTES) * ROUND_TRIP.as_secs_f64();
        let dense = mib_per_s(DENSE_WRITE_BYTES, DENSE_WRITE_BYTES)?;
        Ok([
            Row::at_least(
                "scattered blocks per round trip of 10 ms",
                blocks,
                Some(32.0),
            ),
            Row::at_least("dense MiB/s at a round trip of 10 ms", dense, Some(120.0)),
        ])
    })
}

/// Writes at regular steps to the `bytes` after the working set. Returns the number of bytes written.
fn write_every(
    application: &mut Application,
    write_bytes: u32,
    step_bytes: u32,
    bytes: u64,
) -> Result<u64> {
    let offsets = (WORKING_SET_BYTES..WORKING_SET_BYTES + bytes).step_by(step_bytes as usize);
    application.write(write_bytes, offsets)?;
    Ok(bytes / u64::from(step_bytes) * u64::from(write_bytes))
}

/// Starts the stopped server, measures its resilver, and waits until the volume is healthy.
fn resilver(fixture: &Fixture, missed_bytes: u64) -> Result<Resilver> {
    // The resilver may begin before `ubsctl` returns.
    let measured = std::thread::scope(|scope| {
        let watcher = scope.spawn(|| watch_copies(fixture, missed_bytes));
        fixture.start_server(SERVERS[TARGET])?;
        let measured = watcher.join();
        measured.map_err(|_| anyhow!("the thread that reads the metrics panicked"))?
    })?;
    fixture.wait_until_healthy()?;
    Ok(measured)
}

/// Measures from the first write to the target until it has nine tenths of what it missed. Its copies are the bytes
/// that it receives beyond those of the first server, because the application's writes go to both.
fn watch_copies(fixture: &Fixture, missed_bytes: u64) -> Result<Resilver> {
    let metrics = &fixture.cluster.metrics;
    let written = |server: usize| StoreMetrics::scrape_write_bytes(metrics[server]);
    poll("the server to start", POLL_INTERVAL, || {
        Ok(TcpStream::connect(metrics[TARGET]).ok())
    })?;
    let early = poll("the resilver to begin", POLL_INTERVAL, || {
        Ok(Some(written(TARGET)?).filter(|bytes| *bytes > 0))
    })?;
    let (began, peer_before) = (Instant::now(), written(0)?);
    ensure!(
        early < missed_bytes / 2,
        "the resilver was half done before it was first observed; repeat on an idle machine, without --quick"
    );
    poll("the resilver to end", POLL_INTERVAL, || {
        let (received, now) = (written(TARGET)?, Instant::now());
        let copied = received.saturating_sub(written(0)?.saturating_sub(peer_before));
        Ok((copied >= missed_bytes / 10 * 9).then(|| Resilver {
            period: began..now,
            mib_per_s: float(copied - early) / MIB / (now - began).as_secs_f64(),
        }))
    })
}
