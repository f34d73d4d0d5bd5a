//! Benchmark T28: the cost of the NBD front end, and the effect of a client that never reads its replies.

use super::fixture::{Fixture, Layout};
use crate::suite::child::outcome_of;
use crate::suite::cluster::REPLICAS;
use crate::suite::paired::{self, Side};
use crate::suite::plan::Plan;
use crate::suite::prerequisites::require_space;
use crate::suite::repair::Application;
use crate::suite::report::{Budget, Figures, Row, figures, iops_row};
use anyhow::{Context, Result, ensure};

const BYTES: u64 = 64 << 20;
const LAYOUT: Layout = Layout {
    replicas: REPLICAS,
    store_bytes: 1 << 30,
    volume_bytes: BYTES,
    data_bytes: BYTES,
};
const STALLED_CONNECTIONS: usize = 4;

pub(super) fn run(plan: &Plan) -> Budget {
    let against = "the volume core alone; no stalled client";
    Budget::measured("T28", "NBD front end", against, rows(plan))
}

fn rows(plan: &Plan) -> Result<Vec<Row>> {
    require_space(&plan.scratch, 1 << 30)?;
    let (programs, dir) = (plan.options.programs.as_deref(), plan.scratch.join("front"));
    Fixture::with(programs, &dir, &LAYOUT, |fixture| {
        // With one reactor, the stalled client competes for the same buffers as the measured one.
        fixture.detach()?;
        fixture.stop_and_edit("clientd", |config| {
            config.replace("\nreactors", "\n# reactors")
        })?;
        fixture.start("clientd")?;
        fixture.attach()?;
        fixture.fill()?;
        fixture.cluster.create_full_volume("direct", BYTES, &[])?;
        let rows = vec![
            against_the_core(plan, fixture, "randread")?,
            against_the_core(plan, fixture, "randwrite")?,
            beside_a_stalled_client(plan, fixture)?,
        ];
        fixture.ensure_in_sync()?;
        Ok(rows)
    })
}

fn sample(plan: &Plan, fixture: &Fixture, rw: &str) -> Result<Figures> {
    let seconds = plan.options.seconds.to_string();
    let load = [
        "--rw",
        rw,
        "--time_based",
        "--runtime",
        &seconds,
        "--ramp_time=500ms",
    ];
    Ok(fixture.fio(&load)?.figures(1))
}

fn against_the_core(plan: &Plan, fixture: &Fixture, rw: &str) -> Result<Row> {
    let seconds = plan.options.seconds.to_string();
    let samples = paired::measure(plan.sampling.pairs_count, |side| {
        if side == Side::A {
            return sample(plan, fixture, rw);
        }
        let load = ["--rw", rw, "--iodepth", "32", "--runtime", &seconds];
        let outcome = outcome_of(&mut fixture.cluster.command("direct", &load)?)?;
        ensure!(outcome.ios > 0, "ubs-bench volume completed no request");
        figures(&[outcome]).context("a sample has figures")
    })?;
    Ok(iops_row(
        format!("{rw} 4k QD32 / ubs-bench volume"),
        &samples,
        Some(0.6),
    ))
}

fn beside_a_stalled_client(plan: &Plan, fixture: &Fixture) -> Result<Row> {
    fixture.cluster.create_volume("stalled", BYTES, &[])?;
    let uri = fixture.cluster.attach_over_nbd("stalled")?;
    let samples = paired::measure(plan.sampling.pairs_count, |side| {
        let count = if side == Side::A {
            STALLED_CONNECTIONS
        } else {
            0
        };
        let stalled = (0..count).map(|_| Application::connect(&uri)?.stall());
        let _open_connections = stalled.collect::<Result<Vec<_>>>()?;
        sample(plan, fixture, "randread")
    })?;
    let name = "randread 4k QD32 beside a stalled client / alone";
    Ok(iops_row(name, &samples, Some(0.9)))
}
