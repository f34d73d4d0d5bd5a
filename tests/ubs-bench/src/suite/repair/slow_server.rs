//! Benchmark T26: the application's latency when one of three servers freezes, is stopped, or answers late.

use super::super::delay_proxy::DelayProxy;
use super::super::plan::Plan;
use super::super::progress;
use super::super::report::Row;
use super::application::{Application, Command, Load, wait};
use super::fixture::{Fixture, SERVERS};
use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};
use std::time::{Duration, Instant};

/// The time after which a late server must no longer delay the application.
const AVOIDED_S: f64 = 15.0;
const SAMPLE_S: f64 = 3.0;

const WRITES: Load = Load {
    command: Command::Write,
    depth: 1,
    interval: Duration::ZERO,
};
const READS: Load = Load {
    command: Command::Read,
    depth: 8,
    interval: Duration::ZERO,
};

pub(super) fn rows(plan: &Plan) -> Result<Vec<Row>> {
    let fixture = Fixture::start(plan, 0)?;
    // The freezes come first, because a restart changes the process IDs.
    let frozen_ms = fixture.attached(|it| longest_read_ms(&fixture, it))?;
    let stopped_ms = fixture.attached(|it| longest_write_ms(&fixture, it))?;
    let mut rows = vec![
        Row::at_most("longest read in ms, server frozen", frozen_ms, Some(200.0)),
        Row::at_most("longest write in ms, planned stop", stopped_ms, Some(50.0)),
    ];
    let proxies = fixture.add_proxies()?;
    for (late_ms, proxy) in plan
        .quick_or(&[200][..], &[20, 200, 2_000])
        .iter()
        .zip(&proxies)
    {
        // Each case has a new attachment, which knows nothing about slow servers.
        rows.extend(fixture.attached(|it| late_rows(it, proxy, *late_ms))?);
    }
    Ok(rows)
}

/// Freezes each server in turn.
fn longest_read_ms(fixture: &Fixture, application: &mut Application) -> Result<f64> {
    progress("each storage server freezes");
    let (timings, period) = application.load_during(READS, || {
        let began = wait(0.5).end;
        for pid in &fixture.cluster.storageds {
            let pid = Pid::from_raw(pid.parse()?).context("a process id")?;
            kill_process(pid, Signal::STOP)?;
            wait(1.0);
            kill_process(pid, Signal::CONT)?;
            wait(1.0);
            fixture.wait_until_healthy()?;
        }
        Ok(began..Instant::now())
    })?;
    timings.percentile_ms(&period, 100)
}

/// Stops each server in turn.
fn longest_write_ms(fixture: &Fixture, application: &mut Application) -> Result<f64> {
    progress("each storage server is stopped");
    let mut longest_ms = 0.0;
    for server in SERVERS {
        let (timings, period) = application.load_during(WRITES, || {
            let began = wait(0.3).end;
            fixture.stop_server(server)?;
            Ok(began..wait(0.5).end)
        })?;
        longest_ms = timings.percentile_ms(&period, 100)?.max(longest_ms);
        fixture.start_server(server)?;
        fixture.wait_until_healthy()?;
    }
    Ok(longest_ms)
}

fn late_rows(application: &mut Application, proxy: &DelayProxy, late_ms: u64) -> Result<[Row; 2]> {
    progress(&format!("a storage server answers {late_ms} ms late"));
    let (timings, (before, after)) = application.load_during(WRITES, || {
        let before = wait(SAMPLE_S);
        proxy.set_delay(Duration::from_millis(late_ms));
        wait(AVOIDED_S);
        Ok((before, wait(SAMPLE_S)))
    })?;
    proxy.set_delay(Duration::ZERO);
    let factor = timings.percentile_ms(&after, 99)? / timings.percentile_ms(&before, 99)?;
    // A few long stalls would not change the percentile, but they lower the IOPS.
    let iops = timings.iops(&after) / timings.iops(&before);
    let name = |figure| format!("{figure} after 15 s / before, {late_ms} ms late");
    Ok([
        Row::at_most(name("write p99"), factor, Some(2.0)),
        Row::at_least(name("IOPS"), iops, None),
    ])
}
