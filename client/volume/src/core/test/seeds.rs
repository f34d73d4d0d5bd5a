//! Randomized tests that run many small simulations, one per seed. A failing seed prints the command that reproduces
//! it.
//!
//! With 300 or more seeds, the test also fails unless it has seen a degrade, a suspect store, a resilver, a dropped
//! resilver, a reconciliation, a clearing of write-intent bits and a failed device.

use super::world::{Coverage, Plan, World};

/// The number of failing seeds at which a test stops.
const FAILURES_MAX: usize = 5;

fn plan(seed: u64) -> Plan {
    let (stores, replicas) = [(1, 1), (2, 2), (3, 3), (4, 2), (3, 2), (5, 3)][(seed % 6) as usize];
    Plan {
        seed,
        stores,
        replicas,
        pairs: seed % 7 == 5,
        host_ops: 250,
        fault_ms: [20, 60, 250][(seed / 6 % 3) as usize],
        client_crashes: seed / 18 % 2 == 1,
        medium_errors: seed / 36 % 4 == 3,
        often_full: seed % 13 < 4,
        disk_swaps: seed / 144 % 2 == 1,
        min_in_sync: if seed / 12 % 5 == 4 {
            u32::from(replicas).min(2)
        } else {
            1
        },
        restarts: seed % 8 == 3 || seed % 40 == 32,
        restores: seed.is_multiple_of(8),
        snapshots: false,
        zombies: false,
        moves: false,
        s3_replica: false,
        slow_stores: false,
        corruption: false,
        settles: false,
        upgrade: seed % 11 >= 8,
        switchovers: false,
        resend_bytes_max: 0,
    }
}

/// Returns a plan with snapshots. metad is not restored, because it would not know the snapshots taken after the
/// backup.
fn plan_with_snapshots(seed: u64) -> Plan {
    let plan = plan(seed);
    Plan {
        restores: false,
        snapshots: true,
        // This makes snapshots wait for out-of-sync stores.
        min_in_sync: if seed.is_multiple_of(4) {
            u32::from(plan.replicas).min(2)
        } else {
            plan.min_in_sync
        },
        ..plan
    }
}

/// Returns a plan in which the volume moves between stores. metad is not restored, because it would not know the new
/// stores.
fn plan_with_moves(seed: u64) -> Plan {
    Plan {
        restores: false,
        snapshots: seed % 5 < 2,
        moves: true,
        ..plan(seed)
    }
}

/// Returns a plan in which out-of-sync stores leave the volume permanently, and metad is restored from an earlier
/// backup.
fn plan_with_leaving_stores(seed: u64) -> Plan {
    Plan {
        restores: true,
        moves: true,
        disk_swaps: false,
        ..plan(seed)
    }
}

/// Returns a plan with an S3 replica. Most of these volumes have a single full replica.
fn plan_with_s3_replica(seed: u64) -> Plan {
    let (stores, replicas) = [(1, 1), (2, 1), (1, 1), (2, 2), (3, 2)][(seed % 5) as usize];
    let plan = plan_with_snapshots(seed);
    Plan {
        stores,
        replicas,
        min_in_sync: plan.min_in_sync.min(replicas.into()),
        s3_replica: true,
        ..plan
    }
}

/// Returns a plan with slow stores and announced stops. Faults are rare enough for a store to be found slow.
fn plan_with_slow_stores(seed: u64) -> Plan {
    let plans = [
        plan,
        plan,
        plan_with_snapshots,
        plan_with_moves,
        plan_with_s3_replica,
    ];
    Plan {
        slow_stores: true,
        fault_ms: [700, 4_000][(seed / 6 % 2) as usize],
        ..plans[(seed / 7 % 5) as usize](seed)
    }
}

/// Returns a plan that lasts for many Settles. In most of them blocks become corrupt.
fn plan_with_corruption(seed: u64) -> Plan {
    let plans = [
        plan,
        plan,
        plan_with_snapshots,
        plan_with_moves,
        plan_with_s3_replica,
    ];
    let plan = plans[(seed / 7 % 5) as usize](seed);
    Plan {
        settles: true,
        corruption: !plan.upgrade,
        host_ops: 200,
        fault_ms: [150, 500, 1_200][(seed / 6 % 3) as usize],
        ..plan
    }
}

fn plan_with_switchovers(seed: u64) -> Plan {
    let plans = [
        plan,
        plan_with_corruption,
        plan_with_snapshots,
        plan_with_moves,
        plan_with_s3_replica,
    ];
    Plan {
        switchovers: true,
        ..plans[(seed / 11 % 5) as usize](seed)
    }
}

/// Returns a plan in which the client retains its writes. With the smaller limits, most writes wait for a flush.
fn plan_with_resends(seed: u64) -> Plan {
    let plans = [
        plan,
        plan_with_corruption,
        plan_with_snapshots,
        plan_with_moves,
        plan_with_s3_replica,
        plan_with_switchovers,
        plan_with_slow_stores,
    ];
    Plan {
        resend_bytes_max: [1 << 20, 1 << 20, 64 << 10, 4 << 10][(seed / 17 % 4) as usize],
        medium_errors: seed / 2 % 2 == 1,
        often_full: seed % 13 < 8,
        ..plans[(seed / 5 % 7) as usize](seed)
    }
}

/// Runs one simulation, and prints its log if `logging` is set.
fn run(plan: Plan, logging: bool) -> Result<Coverage, String> {
    let mut world = World::new(plan);
    world.logging = logging;
    let caught = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| world.run()));
    let result = caught.unwrap_or_else(|_| Err("a panic, printed above".into()));
    if logging {
        world.log.iter().for_each(|line| println!("{line}"));
    }
    result.map(|()| world.coverage)
}

fn add(into: &mut Coverage, coverage: Coverage) {
    into.attaches += coverage.attaches;
    into.degrades += coverage.degrades;
    into.suspects += coverage.suspects;
    into.resends += coverage.resends;
    into.failed_resends += coverage.failed_resends;
    into.resilvers += coverage.resilvers;
    into.dropped_resilvers += coverage.dropped_resilvers;
    into.resumed_resilvers += coverage.resumed_resilvers;
    into.reconciles += coverage.reconciles;
    into.stables += coverage.stables;
    into.device_failures += coverage.device_failures;
    into.host_faults += coverage.host_faults;
    into.reads += coverage.reads;
    into.takeovers += coverage.takeovers;
    into.lost_takeovers += coverage.lost_takeovers;
    into.verifies += coverage.verifies;
    into.repairs += coverage.repairs;
    into.snapshots += coverage.snapshots;
    into.cut_snapshots += coverage.cut_snapshots;
    into.abandoned_snapshots += coverage.abandoned_snapshots;
    into.complete_snapshots += coverage.complete_snapshots;
    into.resumed_snapshots += coverage.resumed_snapshots;
    into.caught_up += coverage.caught_up;
    into.pending_copied += coverage.pending_copied;
    into.moves += coverage.moves;
    into.copies += coverage.copies;
    into.spread += coverage.spread;
    into.left += coverage.left;
    into.returned += coverage.returned;
    into.offloads += coverage.offloads;
    into.jumps += coverage.jumps;
    into.s3_reads += coverage.s3_reads;
    into.s3_copy_reads += coverage.s3_copy_reads;
    into.s3_reconciled += coverage.s3_reconciled;
    into.slow_stores += coverage.slow_stores;
    into.announced_stops += coverage.announced_stops;
    into.cancelled_reads += coverage.cancelled_reads;
    into.settles += coverage.settles;
    into.corruptions += coverage.corruptions;
    into.agreements += coverage.agreements;
    into.guesses += coverage.guesses;
    into.wrong_guesses += coverage.wrong_guesses;
    into.corrupt_reads += coverage.corrupt_reads;
    into.equal_releases += coverage.equal_releases;
    into.other_releases += coverage.other_releases;
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|v| v.parse().ok())
}

/// Runs the seed `UBS_SEED` and prints its log, or else runs `UBS_SEEDS` seeds starting at `UBS_FIRST`.
fn run_all(test: &str, plan: fn(u64) -> Plan) -> (u64, Coverage) {
    let mut all = Coverage::default();
    if let Some(seed) = number("UBS_SEED") {
        run(plan(seed), true).unwrap_or_else(|e| panic!("seed {seed}: {e}"));
        return (1, all);
    }
    let first = number("UBS_FIRST").unwrap_or(0);
    let count = number("UBS_SEEDS").unwrap_or(300);
    let mut failures = Vec::new();
    for seed in first..first + count {
        match run(plan(seed), false) {
            Ok(coverage) => add(&mut all, coverage),
            Err(e) => failures.push(format!(
                "seed {seed}: {e}\nUBS_SEED={seed} cargo test -p volume {test} -- --nocapture\n{:?}",
                plan(seed)
            )),
        }
        if failures.len() == FAILURES_MAX {
            break;
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    println!("{count} seeds: {all:?}");
    (count, all)
}

#[test]
fn no_seed_breaks_a_snapshot() {
    let (count, all) = run_all("no_seed_breaks_a_snapshot", plan_with_snapshots);
    let rare = [
        all.complete_snapshots,
        all.cut_snapshots,
        all.abandoned_snapshots,
        all.resumed_snapshots,
        all.caught_up,
        all.pending_copied,
        all.resilvers,
        all.reconciles,
        all.stables,
    ];
    assert!(
        count < 300 || rare.iter().all(|n| *n > 0),
        "a path was never taken: {all:?}"
    );
}

#[test]
fn no_seed_fails_a_device_that_retains_its_writes() {
    let (count, all) = run_all("no_seed_fails_a_device_that_retains", plan_with_resends);
    let rare = [
        all.resends,
        all.failed_resends,
        all.complete_snapshots,
        all.takeovers,
    ];
    assert!(
        count < 300 || rare.iter().all(|n| *n > 10),
        "a path was hardly taken: {all:?}"
    );
}

#[test]
fn no_seed_breaks_an_s3_replica() {
    let (count, all) = run_all("no_seed_breaks_an_s3_replica", plan_with_s3_replica);
    let rare = [
        all.offloads,
        all.jumps,
        all.s3_reads,
        all.s3_copy_reads,
        all.s3_reconciled,
        all.caught_up,
        all.takeovers,
    ];
    assert!(
        count < 300 || rare.iter().all(|n| *n > 10),
        "a path was hardly taken: {all:?}"
    );
}

#[test]
fn no_seed_breaks_a_volume_with_slow_stores() {
    let (count, all) = run_all(
        "no_seed_breaks_a_volume_with_slow_stores",
        plan_with_slow_stores,
    );
    let rare = [all.slow_stores, all.announced_stops, all.cancelled_reads];
    assert!(
        count < 300 || rare.iter().all(|n| *n > 50),
        "a path was hardly taken: {all:?}"
    );
}

#[test]
fn no_seed_serves_corrupt_data_without_a_guess() {
    let (count, all) = run_all("no_seed_serves_corrupt_data", plan_with_corruption);
    let rare = [
        all.settles,
        all.agreements,
        all.guesses,
        all.wrong_guesses,
        all.corrupt_reads,
        all.repairs,
    ];
    assert!(
        count < 300 || rare.iter().all(|n| *n > 20),
        "a path was hardly taken: {all:?}"
    );
}

#[test]
fn no_seed_breaks_a_switchover() {
    let (count, all) = run_all("no_seed_breaks_a_switchover", plan_with_switchovers);
    let rare = [
        all.equal_releases,
        all.other_releases,
        all.resilvers,
        all.resumed_resilvers,
    ];
    assert!(
        count < 300 || rare.iter().all(|n| *n > 20),
        "a path was hardly taken: {all:?}"
    );
}

#[test]
#[cfg(debug_assertions)]
fn the_seeds_notice_a_release_without_a_flush() {
    use shardmap::canary::{Mechanism, disable};
    disable(Some(Mechanism::SwitchoverFlush));
    let mut errors = (0..20).filter_map(|seed| run(plan_with_switchovers(seed), false).err());
    let is_noticed = errors.any(|error| error.starts_with("after a release"));
    disable(None);
    assert!(is_noticed);
}

#[test]
fn no_seed_breaks_a_move() {
    let (count, all) = run_all("no_seed_breaks_a_move", plan_with_moves);
    let rare = [
        all.moves,
        all.copies,
        all.spread,
        all.left,
        all.resilvers,
        all.dropped_resilvers,
        all.caught_up,
    ];
    assert!(
        count < 300 || rare.iter().all(|n| *n > 100),
        "a path was hardly taken: {all:?}"
    );
}

#[test]
fn no_seed_trusts_a_store_that_left_before_metad_was_restored() {
    let test = "no_seed_trusts_a_store_that_left";
    let (count, all) = run_all(test, plan_with_leaving_stores);
    let rare = [all.returned, all.verifies, all.resilvers];
    assert!(
        count < 300 || rare.iter().all(|n| *n > 20),
        "a path was hardly taken: {all:?}"
    );
}

#[test]
fn no_seed_violates_a_guarantee() {
    let (count, all) = run_all("no_seed_violates_a_guarantee", plan);
    let rare = [
        all.degrades,
        all.suspects,
        all.resilvers,
        all.dropped_resilvers,
        all.reconciles,
        all.stables,
        all.device_failures,
        all.takeovers,
        all.lost_takeovers,
        all.verifies,
        all.repairs,
    ];
    assert!(
        count < 300 || rare.iter().all(|n| *n > 0),
        "a path was never taken: {all:?}"
    );
}

/// Regression seeds, with the bugs that they found:
///
/// * 109: a diverged member that could not be removed caused an endless step.
/// * 199: a blank target held blocks of an earlier attempt that its source had lost.
/// * 839, 1708, 1714: a member that failed a write could not be removed, and IO hung.
/// * 57: a copy waited for a write that waited for the in-sync minimum.
/// * 898: an answer from a lost session caused a copy to be skipped.
/// * 949: an answer from an aborted pass over the write-intent bits counted for the next pass.
/// * 550, with moves: the last store of one shard failed a write to another shard.
/// * 400, with corruption: a held write kept a member unchecked, so it never healed a block that the resilver needed.
/// * 260, with an S3 replica: IO waited for a blank S3 slice after the only full replica had lost its cache.
/// * 7000637, with switchovers: an unanswered removal was never repeated after the vouching member lost its disk.
#[test]
fn seeds_that_once_found_something_stay_clean() {
    for seed in [22, 109, 199, 839, 1708, 1714, 57, 898, 949] {
        run(plan(seed), false).unwrap_or_else(|e| panic!("seed {seed}: {e}"));
    }
    run(plan_with_moves(550), false).unwrap_or_else(|e| panic!("a move, seed 550: {e}"));
    run(plan_with_corruption(400), false).unwrap_or_else(|e| panic!("corruption, seed 400: {e}"));
    run(plan_with_s3_replica(260), false).unwrap_or_else(|e| panic!("S3, seed 260: {e}"));
    run(plan_with_switchovers(7_000_637), false).unwrap_or_else(|e| panic!("seed 7000637: {e}"));
}

/// Prints one-block runs for `cargo xtask trace`, which replays them in `tla/TraceResilver.tla`.
fn record_runs(seeds: impl Iterator<Item = u64> + Clone, stores: u16) {
    let (mut runs, mut text) = (0, String::new());
    for seed in seeds.clone() {
        let mut world = World::new(Plan {
            seed,
            stores,
            replicas: u8::try_from(stores).unwrap(),
            host_ops: 24,
            fault_ms: [12, 40][usize::try_from(seed / 2 % 2).unwrap()],
            client_crashes: seed / 4 % 2 == 1,
            disk_swaps: seed / 8 % 2 == 1,
            min_in_sync: 1,
            ..Plan::default()
        });
        world.record();
        world.run().unwrap_or_else(|e| panic!("seed {seed}: {e}"));
        let Some(lines) = world.recorded() else {
            continue;
        };
        runs += 1;
        lines.iter().for_each(|line| text += &format!("{line}\n"));
        text += "\n";
    }
    print!("\n{text}");
    assert!(
        runs * 3 >= seeds.count() * 2,
        "only {runs} runs without an error of the host"
    );
    let events = [
        "propose", "exclude", "resilver", "planned", "drop", "join", "gone", "crash", "loss",
    ];
    for event in events {
        assert!(text.contains(&format!("\"{event}\"")), "no {event}");
    }
}

#[test]
fn runs_with_two_stores_are_recorded() {
    // Only one seed in a hundred aborts a resilver, as the last three do.
    record_runs((0..72).chain([145, 301, 304]), 2);
}

#[test]
fn runs_with_three_stores_are_recorded() {
    record_runs(0..56, 3);
}

/// Prints one-block runs in which clients keep running after they were superseded. `cargo xtask trace` replays them in
/// `tla/TraceShard.tla`.
#[test]
fn runs_with_superseded_clients_are_recorded() {
    let (mut text, mut superseded, mut refused) = (String::new(), 0, 0);
    for seed in 0..48 {
        let mut world = World::new(Plan {
            seed,
            stores: 2,
            replicas: 2,
            host_ops: 40,
            fault_ms: [12, 40][usize::try_from(seed / 2 % 2).unwrap()],
            client_crashes: seed / 4 % 2 == 1,
            disk_swaps: seed / 8 % 2 == 1,
            min_in_sync: 1,
            zombies: true,
            ..Plan::default()
        });
        world.record_shard();
        world.run().unwrap_or_else(|e| panic!("seed {seed}: {e}"));
        let (lines, of_superseded, of_refused) = world.recorded_shard();
        superseded += of_superseded;
        refused += of_refused;
        lines.iter().for_each(|line| text += &format!("{line}\n"));
        text += "\n";
    }
    println!("\n{text}\n{superseded} events of superseded clients, {refused} commands refused");
    assert!(
        superseded >= 300 && refused >= 20,
        "superseded clients did too little"
    );
    let events = [
        "W", "C", "copy", "F", "M", "complete", "commit", "join", "drop", "gone", "crash", "loss",
    ];
    for event in events {
        assert!(text.contains(&format!("\"{event}\"")), "no {event}");
    }
}

/// Prints one-block runs with switchovers, which `cargo xtask trace` replays in `tla/TraceShard.tla`.
#[test]
fn runs_with_switchovers_are_recorded() {
    let mut text = String::new();
    for seed in 0..24 {
        let mut world = World::new(Plan {
            seed,
            stores: 2,
            replicas: 2,
            host_ops: 40,
            fault_ms: [12, 40][usize::try_from(seed % 2).unwrap()],
            client_crashes: seed / 2 % 2 == 1,
            min_in_sync: 1,
            switchovers: true,
            ..Plan::default()
        });
        world.record_shard();
        world.run().unwrap_or_else(|e| panic!("seed {seed}: {e}"));
        text += &world.recorded_shard().0.join("\n");
        text += "\n\n";
    }
    print!("\n{text}");
    for event in ["release", "switch", "commit", "crash"] {
        assert!(text.contains(&format!("\"{event}\"")), "no {event}");
    }
}

#[test]
fn without_faults_nothing_is_degraded_and_metad_is_not_asked() {
    let calm = Plan {
        fault_ms: 0,
        ..plan(2)
    };
    let coverage = run(calm, false).unwrap();
    assert_eq!(
        (coverage.degrades, coverage.resilvers, coverage.host_faults),
        (0, 0, 0)
    );
}
