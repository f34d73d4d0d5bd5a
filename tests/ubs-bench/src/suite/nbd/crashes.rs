//! Benchmarks T30 and T31: the IOPS after a crash under load, and the time to open a large store after one.

use super::fixture::{Fixture, Layout, POLL_INTERVAL, STORE_FILE};
use crate::suite::cluster::REPLICAS;
use crate::suite::fio;
use crate::suite::paired::{median, ratio};
use crate::suite::plan::Plan;
use crate::suite::prerequisites::require_space;
use crate::suite::progress::progress;
use crate::suite::repair::poll;
use crate::suite::report::{Budget, Figures, Row};
use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

const LOAD_S: f64 = 3.0;
const DAY_S: f64 = 86_400.0;

pub(super) fn recovery(plan: &Plan) -> Budget {
    let (what, against) = ("IO after a crash", "the same load before");
    Budget::measured("T30", what, against, recovery_rows(plan))
}

pub(super) fn opening(plan: &Plan) -> Budget {
    let (what, against) = ("opening after a crash", "the build in --baseline");
    Budget::measured("T31", what, against, opening_rows(plan))
}

fn recovery_rows(plan: &Plan) -> Result<Vec<Row>> {
    let layout = Layout {
        replicas: REPLICAS,
        store_bytes: 4 << 30,
        volume_bytes: 3 << 30,
        data_bytes: plan.quick_or(32 << 20, 1 << 30),
    };
    require_space(&plan.disk, REPLICAS * layout.data_bytes + (1 << 30))?;
    let (programs, dir) = (plan.options.programs.as_deref(), plan.disk.join("crash"));
    Fixture::with(programs, &dir, &layout, |fixture| {
        fixture.fill()?;
        // The baseline comes first, so that no recovery can lower it.
        let normal = completion_times(fixture)?.len() as f64 / LOAD_S;
        let mut rows = vec![Row::at_least("normal IOPS", normal, None)];
        for (title, kills_all) in [("clientd killed", false), ("all daemons killed", true)] {
            progress(title);
            let rounds = (0..plan.sampling.pairs_count).map(|_| recover(fixture, kills_all));
            let rounds = rounds.collect::<Result<Vec<_>>>()?;
            let row = |what: &str, of: &dyn Fn(&Round) -> f64| {
                summary(
                    format!("{title}: {what}"),
                    &rounds.iter().map(of).collect::<Vec<_>>(),
                )
            };
            // The first second includes the start of fio.
            rows.extend([
                row("IOPS from 1 to 2 s / normal", &|it| it.iops(1.0) / normal),
                row("IOPS from 2 to 3 s / normal", &|it| it.iops(2.0) / normal),
                row("seconds to the first request", &|it| lowest(&it.completed)),
                row("replicas in sync", &|it| it.in_sync as f64),
            ]);
        }
        Ok(rows)
    })
}

fn lowest(values: &[f64]) -> f64 {
    values.iter().copied().fold(f64::INFINITY, f64::min)
}

fn summary(name: String, values: &[f64]) -> Row {
    let highest = values.iter().copied().fold(0.0, f64::max);
    let figures = |median| {
        Figures::from([
            ("value", median),
            ("value_min", lowest(values)),
            ("value_max", highest),
        ])
    };
    Row {
        ours: median(values).map(figures),
        ..Row::new(name, None, None)
    }
}

struct Round {
    /// The end of each request, in seconds after the attach.
    completed: Vec<f64>,
    in_sync: usize,
}

impl Round {
    fn iops(&self, from_s: f64) -> f64 {
        let second = from_s..from_s + 1.0;
        self.completed
            .iter()
            .filter(|at| second.contains(*at))
            .count() as f64
    }
}

fn recover(fixture: &mut Fixture, kills_all: bool) -> Result<Round> {
    poll("all replicas", POLL_INTERVAL, || {
        Ok((fixture.replicas_in_sync()? == fixture.servers.len()).then_some(()))
    })?;
    let programs: &[&str] = if kills_all {
        &["clientd", "metad", "storaged"]
    } else {
        &["clientd"]
    };
    crash(fixture, programs, 2500, &["--rw=randwrite"])?;
    let crashed = unix_s()?;
    if kills_all {
        fixture.start("metad1")?;
        fixture
            .servers
            .iter()
            .try_for_each(|it| fixture.start(it))?;
    }
    fixture.start("clientd")?;
    if kills_all {
        // Unflushed writes may be lost, so the export stays closed until the next attach.
        fixture.detach()?;
        fixture.attach()?;
    }
    let attached = crashed + logged_after(fixture, "clientd", crashed, &[" live "])?;
    let times = completion_times(fixture)?;
    Ok(Round {
        completed: times.iter().map(|at| at - attached).collect(),
        in_sync: fixture.replicas_in_sync()?,
    })
}

/// Runs random reads and writes, and returns the Unix time at which each one completed.
fn completion_times(fixture: &Fixture) -> Result<Vec<f64>> {
    let dir = &fixture.cluster.dir;
    let log = format!("--write_iops_log={}/load", dir.display());
    let runtime = format!("--runtime={LOAD_S}");
    fixture.fio(&[
        "--rw=randrw",
        "--time_based",
        &runtime,
        &log,
        "--log_unix_epoch=1",
    ])?;
    let path = dir.join("load_iops.1.log");
    let text = std::fs::read_to_string(&path).context("fio's log")?;
    std::fs::remove_file(path)?;
    let time = |line: &str| Some(line.split_once(',')?.0.parse::<f64>().ok()? / 1e3);
    text.lines()
        .map(|line| time(line).with_context(|| format!("fio logged no time: {line}")))
        .collect()
}

fn opening_rows(plan: &Plan) -> Result<Vec<Row>> {
    require_space(&plan.scratch, plan.quick_or(1 << 30, 2 << 30))?;
    let baseline = plan.options.baseline.as_deref();
    let peer = baseline.map(|it| opening_s(plan, Some(it))).transpose()?;
    let ours = opening_s(plan, plan.options.programs.as_deref())?;
    Ok(vec![Row {
        peer: peer.map(|peer| Figures::from([("value", peer)])),
        ratio: ratio(&[ours], peer.as_slice()),
        ..Row::at_most("seconds to open a sparse store of 4 TiB", ours, None)
    }])
}

fn opening_s(plan: &Plan, programs: Option<&Path>) -> Result<f64> {
    let layout = Layout {
        replicas: 1,
        store_bytes: 4 << 40,
        volume_bytes: 3 << 40,
        data_bytes: 2 << 40,
    };
    Fixture::with(programs, &plan.scratch.join("open"), &layout, |fixture| {
        let scattered = format!("--rw=write:{}", (32 << 20) - 4096);
        // The replay is longest just before the checkpoint, which starts after 2^20 writes.
        let [size, loops] = plan.quick_or(
            ["--io_size=16m", "--loops=1"],
            ["--io_size=256m", "--loops=14"],
        );
        let writes = fixture.fio(&[&scattered, size, loops])?.ios;
        progress(&format!("a crash after more than {writes} writes"));
        crash(fixture, &["clientd", "storaged"], 700, &[&scattered])?;
        let started = unix_s()?;
        fixture.start("storaged1")?;
        let words = ["store open", STORE_FILE, "clean=false"];
        logged_after(fixture, "storaged1", started, &words)
    })
}

/// Runs a load, and kills all daemons of these programs at the same moment.
fn crash(fixture: &Fixture, programs: &[&str], after_ms: u64, load: &[&str]) -> Result<()> {
    let pids = fixture.pids(programs)?;
    let kill = || {
        for pid in pids {
            kill_process(Pid::from_raw(pid).context("process ID 0")?, Signal::KILL)?;
        }
        Ok(())
    };
    let delay = Duration::from_millis(after_ms);
    fixture.with_options(load, |options| fio::run_until(options, delay, kill))?;
    poll("the daemons to exit", POLL_INTERVAL, || {
        Ok(fixture.pids(programs)?.is_empty().then_some(()))
    })
}

fn unix_s() -> Result<f64> {
    Ok(UNIX_EPOCH.elapsed()?.as_secs_f64())
}

/// Waits until a daemon logs a line with all the words after a Unix time, and returns the seconds between the two.
fn logged_after(fixture: &Fixture, daemon: &str, since: f64, words: &[&str]) -> Result<f64> {
    let what = format!("{words:?} in the log of {daemon}");
    poll(&what, POLL_INTERVAL, || {
        let log = fixture.log(daemon)?;
        let has_words = |line: &&str| words.iter().all(|word| line.contains(word));
        let Some(line) = log.lines().rfind(has_words) else {
            return Ok(None);
        };
        let seconds = seconds_since(since, line)
            .with_context(|| format!("{daemon} logged no time: {line}"))?;
        Ok((seconds > 0.0).then_some(seconds))
    })
}

/// Returns the seconds from a Unix time to the timestamp of a log line. They must be less than 12 hours apart.
fn seconds_since(since: f64, line: &str) -> Option<f64> {
    let mut parts = line.split_once('T')?.1.split_once('Z')?.0.split(':');
    let of_day = parts.try_fold(0.0, |sum, part| {
        Some(sum * 60.0 + part.parse::<f64>().ok()?)
    })?;
    Some((of_day - since + DAY_S / 2.0).rem_euclid(DAY_S) - DAY_S / 2.0)
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn log_times_are_compared_across_midnight() {
        let (before, after) = (
            "1970-01-01T23:59:58.5Z INFO",
            "1970-01-02T00:00:01.25Z INFO",
        );
        assert_eq!(seconds_since(DAY_S - 1.0, after), Some(2.25));
        assert_eq!(seconds_since(DAY_S + 1.0, before), Some(-2.5));
        assert_eq!(seconds_since(0.0, "live"), None);
    }
}
