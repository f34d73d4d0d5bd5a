//! Benchmark T24: a cluster that requires security, with a clear and with an encrypted wire, compared with a cluster
//! without security.

use super::child::{Sampling, Workload};
use super::cluster::{Cluster, REPLICAS, SERVERS, TIMEOUT, TIMEOUT_S};
use super::paired::{self, Side};
use super::plan::Plan;
use super::prerequisites::require_space;
use super::replication::load;
use super::report::{Bound, Budget, Figures, Row};
use crate::identity::Protection;
use crate::idle::Idle;
use crate::outcome::{Outcome, float};
use anyhow::{Result, ensure};
use std::time::Instant;

const VOLUME: &str = "load";
const SAMPLE_S: f64 = 2.0;
/// The aim for authentication without encryption, for every workload.
const CLEAR_AIM: f64 = 0.97;
/// The request sizes and queue depths, with their aims for encryption.
const CASES: [(&str, u32, f64); 3] = [("4k", 1, 0.8), ("4k", 32, 0.5), ("128k", 16, 0.3)];
/// Security should add no wake-ups. The margin allows for heartbeats and keep-alives that fall into the interval in one
/// cluster only.
const IDLE_RATIO_MAX: f64 = 1.25;

pub(super) fn run(plan: &Plan) -> Budget {
    let (what, against) = (
        "security required, 3 replicas",
        "a cluster without security",
    );
    Budget::measured("T24", what, against, rows(plan))
}

fn rows(plan: &Plan) -> Result<Vec<Row>> {
    let (store_bytes, bytes) = plan.quick_or((128 << 20, 32 << 20), (256 << 20, 128 << 20));
    require_space(&plan.scratch, 2 * REPLICAS * store_bytes)?;
    let start = |name, options: &[&str]| {
        let shape = [&SERVERS[..], options].concat();
        let cluster = Cluster::with_stores_of(store_bytes, &plan.scratch.join(name), &shape)?;
        cluster.create_full_volume(VOLUME, bytes, &[])?;
        anyhow::Ok(cluster)
    };
    let (secure, plain) = (start("secure", &["--secure"])?, start("plain", &[])?);
    let sampling = plan.sampling_of(SAMPLE_S);
    let mut rows = Vec::new();
    for (wire, protection) in [
        ("clear", Protection::Clear),
        ("encrypted", Protection::Encrypted),
    ] {
        set_wire(&secure, wire, protection)?;
        for (what, encrypted_aim) in workloads() {
            let name = format!("{wire}, {}", what.name());
            if !plan.wants_case(&name) {
                continue;
            }
            super::progress(&name);
            let samples = paired::measure(sampling.pairs_count, |side| match side {
                Side::A => sample(&secure, what, sampling, protection),
                Side::B => sample(&plain, what, sampling, Protection::Plaintext),
            })?;
            let is_clear = protection == Protection::Clear;
            rows.push(Row {
                aim: Some(if is_clear { CLEAR_AIM } else { encrypted_aim }),
                ..super::native::compared(name, what, &samples, None)
            });
        }
    }
    if plan.wants_case("idle wake-ups") {
        rows.extend(idle_rows(&secure, &plain, plan.quick_or(15, 60))?);
    }
    Ok(rows)
}

fn workloads() -> impl Iterator<Item = (Workload, f64)> {
    CASES.into_iter().flat_map(|(bs, iodepth, aim)| {
        ["randwrite", "randread"].map(|rw| (load(bs, iodepth, rw), aim))
    })
}

/// Changes the wire, and waits until every storage server has applied the change.
fn set_wire(cluster: &Cluster, wire: &str, expected: Protection) -> Result<()> {
    cluster.ctl(&["security", "wire", wire])?;
    let (began, probe) = (Instant::now(), ["--runtime", "0.1", "--ramp-time", "0"]);
    while cluster.sample(VOLUME, &probe)?.protection != expected {
        ensure!(
            began.elapsed() < TIMEOUT,
            "timed out after {TIMEOUT_S} s waiting for the wire to be {wire}"
        );
    }
    Ok(())
}

fn sample(
    cluster: &Cluster,
    what: Workload,
    sampling: Sampling,
    expected: Protection,
) -> Result<Outcome> {
    let outcome = cluster.counted_sample(VOLUME, &what.options(sampling))?;
    ensure_protection(outcome.protection, expected)?;
    Ok(outcome)
}

fn ensure_protection(found: Protection, expected: Protection) -> Result<()> {
    ensure!(
        found == expected,
        "the connections were {found:?} instead of {expected:?}"
    );
    Ok(())
}

/// Counts the wake-ups with an attached volume, in both clusters during the same interval.
fn idle_rows(secure: &Cluster, plain: &Cluster, seconds: u32) -> Result<[Row; 2]> {
    super::progress("idle, with and without security");
    let measure = |cluster| super::idle::measure(cluster, &[VOLUME.to_owned()], seconds);
    let (ours, peer) = std::thread::scope(|scope| {
        let peer = scope.spawn(|| measure(plain));
        (
            measure(secure),
            peer.join().expect("the measurement does not panic"),
        )
    });
    let (ours, peer) = (ours?, peer?);
    ensure_protection(ours.protection, Protection::Encrypted)?;
    let row = |what: &str, is_host: bool| {
        let [ours, peer] = [&ours, &peer].map(|idle: &Idle| {
            let processes = idle.processes.iter();
            let chosen = processes.filter(|(name, _)| (*name == "volumes") == is_host);
            float(chosen.map(|(_, cost)| cost.voluntary_switches).sum()) / idle.seconds
        });
        Row {
            ours: Some(Figures::from([("value", ours)])),
            peer: Some(Figures::from([("value", peer)])),
            ratio: paired::ratio(&[ours], &[peer]),
            bound: Bound::AtMost,
            ..Row::new(
                format!("idle wake-ups per second, {what}"),
                Some(IDLE_RATIO_MAX),
                None,
            )
        }
    };
    Ok([row("the host", true), row("metad and 3 storageds", false)])
}
