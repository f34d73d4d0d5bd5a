//! Runs fio, and parses its report.

use super::child::processors;
use super::cluster::TIMEOUT_S;
use super::interrupt;
use super::report::Figures;
use crate::outcome::float;
use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use std::process::{Command, Stdio};
use std::time::Duration;

/// The result of a job that only reads or only writes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct FioResult {
    pub(super) ios: u64,
    pub(super) iops: f64,
    p50_us: f64,
    p99_us: f64,
    cpu_us: f64,
}

impl FioResult {
    /// Returns the figures of a load in which each request consists of `ios_per_request` of fio's IOs.
    pub(super) fn figures(&self, ios_per_request: u64) -> Figures {
        let requests = float(self.ios) / float(ios_per_request);
        let mut figures = Figures::from([
            ("iops", self.iops / float(ios_per_request)),
            ("load_cpu_s_per_mio", self.cpu_us / requests),
        ]);
        // fio knows only the latencies of single IOs.
        if ios_per_request == 1 {
            figures.extend([("p50_us", self.p50_us), ("p99_us", self.p99_us)]);
        }
        figures
    }
}

/// Runs one job on the load CPU, and fails if any of its IOs has failed.
pub(super) fn run(options: &[&str]) -> Result<FioResult> {
    crate::cpu::pinned(processors().1, || {
        complete(&mut Command::new("fio"), options)
    })?
}

/// Runs one job on any CPU, and kills it after the timeout.
pub(super) fn run_unpinned(options: &[&str]) -> Result<FioResult> {
    let mut command = Command::new("timeout");
    command.args([
        "--foreground",
        "--verbose",
        "--signal=KILL",
        TIMEOUT_S,
        "fio",
    ]);
    complete(&mut command, options)
}

/// Runs a job on any CPU, calls `action` after `delay`, and then kills the job.
pub(super) fn run_until(
    options: &[&str],
    delay: Duration,
    action: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let mut command = Command::new("fio");
    command
        .args(["--name=bench", "--time_based", "--runtime", TIMEOUT_S])
        .args(options);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let mut child = command.spawn().context("cannot start fio")?;
    std::thread::sleep(delay);
    if let Some(status) = child.try_wait()? {
        bail!("fio {} ended early, with {status}", options.join(" "));
    }
    let result = action();
    child.kill()?;
    child.wait()?;
    result
}

fn complete(command: &mut Command, options: &[&str]) -> Result<FioResult> {
    command.args(["--name=bench", "--output-format=json"]);
    command.args(options).stdin(Stdio::null());
    let done = command.output().context("cannot start fio")?;
    interrupt::check()?;
    let errors = String::from_utf8_lossy(&done.stderr);
    ensure!(
        done.status.success(),
        "fio ended with {}: {}",
        done.status,
        errors.trim()
    );
    parse(&String::from_utf8_lossy(&done.stdout))
}

/// Runs one job of random 4 KiB IOs for `seconds`.
pub(super) fn run_for(seconds: f64, options: &[&str]) -> Result<FioResult> {
    let runtime = format!("--runtime={:.0}ms", seconds * 1e3);
    let timed = ["--bs=4k", "--norandommap", "--time_based", &runtime];
    run(&[&timed[..], options].concat())
}

fn parse(output: &str) -> Result<FioResult> {
    // Some engines print messages before the report.
    let start = output.find('{').context("fio printed no report")?;
    let report: Value = serde_json::from_str(&output[start..]).context("fio's report")?;
    let job = &report["jobs"][0];
    ensure!(
        job["error"] == 0,
        "fio's job ended with error {}",
        job["error"]
    );
    let ios_of = |side: &Value| side["total_ios"].as_u64().filter(|ios| *ios > 0);
    let mut sides = [&job["write"], &job["read"]].into_iter();
    let (side, ios) = sides
        .find_map(|side| Some((side, ios_of(side)?)))
        .context("fio completed no IO")?;
    let number = |value: &Value| {
        value
            .as_f64()
            .context("a figure is missing in fio's report")
    };
    let percentiles = &side["clat_ns"]["percentile"];
    let cpu_percent = number(&job["usr_cpu"])? + number(&job["sys_cpu"])?;
    Ok(FioResult {
        ios,
        iops: number(&side["iops"])?,
        p50_us: number(&percentiles["50.000000"])? / 1e3,
        p99_us: number(&percentiles["99.000000"])? / 1e3,
        cpu_us: cpu_percent / 100.0 * number(&job["job_runtime"])? * 1e3,
    })
}

#[cfg(test)]
mod test {
    use super::*;
    use serde_json::json;

    fn output(error: u32, ios: u64) -> String {
        let percentile = json!({ "50.000000": 2000, "99.000000": 9000 });
        let job = json!({
            "error": error, "usr_cpu": 20.0, "sys_cpu": 30.0, "job_runtime": 2000,
            "read": { "total_ios": 0 },
            "write": { "total_ios": ios, "iops": 1500.0, "clat_ns": { "percentile": percentile } },
        });
        format!("fio: connected to NBD server\n{}", json!({ "jobs": [job] }))
    }

    #[test]
    fn several_ios_can_count_as_one_request() {
        let result = parse(&output(0, 3000)).unwrap();
        let expected = [("iops", 500.0), ("load_cpu_s_per_mio", 1000.0)];
        assert_eq!(result.figures(3), Figures::from(expected));
        assert_eq!(result.figures(1).get("p99_us"), Some(&9.0));
    }

    #[test]
    fn a_job_with_an_error_or_without_io_has_no_result() {
        for bad in [output(5, 3000), output(0, 0), String::new()] {
            assert!(parse(&bad).is_err(), "{bad}");
        }
    }
}
