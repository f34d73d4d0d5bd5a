//! `cargo xtask trace`: trace validation. It checks that recorded runs of the real state machines are behaviours of the
//! TLA+ models, and that the models reject runs that were tampered with.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;

use super::checker::{Checker, Job, TlcRun};
use super::generator::TraceGenerator;
use super::outcome::{Outcome, outcome_of};
use super::recording::{Recording, Run, stores_of};
use super::{JOBS_MAX, fresh_dir, jobs_that_fit, run_in_parallel};

const HEAP_MB: u64 = 1_500;
const LIMIT_S: u64 = 600;
/// The maximum number of traces on which each kind of tampering is tried.
const ATTEMPTS: usize = 4;

#[derive(Debug, Args)]
pub(crate) struct TraceArgs {
    /// Check only modules or trace sources whose name contains this text.
    #[arg(long, value_name = "TEXT")]
    only: Option<String>,
}

/// A source of traces for a model, and the kinds of tampering that the model must reject.
struct Source {
    /// `tla/MODULE.tla` validates the traces.
    module: &'static str,
    /// A name that distinguishes the sources of one module.
    runs: &'static str,
    /// The program that prints the traces: one record per line, and an empty line after each trace.
    generator: TraceGenerator,
    /// Whether the runs also write blocks other than the traced one.
    writes_other_blocks: bool,
    /// The ways in which the traces are tampered with.
    tampers: &'static [&'static [Tamper]],
}

/// A way to turn a real trace into an invalid one. The result can happen to be valid, for example if the same value was
/// copied twice. Each way is therefore tried on up to [`ATTEMPTS`] suitable traces, until the model rejects one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Tamper {
    /// Removes the first event of this kind.
    Drop(&'static str),
    /// Removes the last event of the first kind that precedes an event of the second kind. If the latter names a tag or
    /// a store, the removed event must name the same one.
    DropNeeded(&'static str, &'static str),
    /// Removes a resilver's copy that changes the target's data, and that no write replaces before the target is
    /// complete. About half of all copies are not needed in this sense.
    DropCopy,
    /// Moves an event of the first kind before the preceding event of the second kind for the same tag or store.
    Early(&'static str, &'static str),
    /// Moves an event of the first kind to just after a later event of the second kind, for the same store and from a
    /// newer client. The client of the moved event did not receive its response.
    Late(&'static str, &'static str),
    /// Like `Late`, but the client receives the response.
    LateWithResponse(&'static str, &'static str),
    /// Inserts an event of the second kind after a superseded client's event of the first kind.
    Invent(&'static str, &'static str),
    /// Replaces the second string with the third in an event of this kind.
    Alter(&'static str, &'static str, &'static str),
}

/// The slowest sources come first, so that none of them runs alone at the end.
const SOURCES: &[Source] = &[
    Source {
        module: "TraceMerge",
        runs: "one-extent",
        generator: TraceGenerator::test("store", "runs_of_one_extent_are_recorded"),
        writes_other_blocks: false,
        tampers: &[MERGE_TAMPERS],
    },
    Source {
        module: "TraceShard",
        runs: "superseded-clients",
        generator: TraceGenerator::test("volume", "runs_with_superseded_clients_are_recorded"),
        writes_other_blocks: false,
        tampers: &[SHARD_TAMPERS, PAIR_TAMPERS, SHARD_WORLD_TAMPERS],
    },
    Source {
        module: "TraceShard",
        runs: "clusters-of-three",
        generator: TraceGenerator::simulator("shard", 3),
        writes_other_blocks: true,
        tampers: &[SHARD_TAMPERS, SHARD_CLUSTER_TAMPERS],
    },
    Source {
        module: "TraceShard",
        runs: "clusters-of-two",
        generator: TraceGenerator::simulator("shard", 2),
        writes_other_blocks: true,
        tampers: &[SHARD_TAMPERS, PAIR_TAMPERS, SHARD_CLUSTER_TAMPERS],
    },
    Source {
        module: "TraceShard",
        runs: "switchovers",
        generator: TraceGenerator::test("volume", "runs_with_switchovers_are_recorded"),
        writes_other_blocks: false,
        tampers: &[SWITCHOVER_TAMPERS],
    },
    Source {
        module: "TraceIntegrity",
        runs: "three-replicas",
        generator: TraceGenerator::test("storaged_core", "crashes_of_three_replicas_are_recorded"),
        writes_other_blocks: false,
        tampers: &[CRASH_TAMPERS],
    },
    Source {
        module: "TraceIntegrity",
        runs: "two-replicas",
        generator: TraceGenerator::test("storaged_core", "crashes_of_two_replicas_are_recorded"),
        writes_other_blocks: false,
        tampers: &[CRASH_TAMPERS, VOTE_TAMPERS],
    },
    Source {
        module: "TraceIntegrity",
        runs: "one-replica",
        generator: TraceGenerator::test("storaged_core", "crashes_of_one_replica_are_recorded"),
        writes_other_blocks: false,
        tampers: &[CRASH_TAMPERS],
    },
    Source {
        module: "TraceOffload",
        runs: "s3-slice",
        generator: TraceGenerator::test("store", "runs_of_an_s3_slice_are_recorded"),
        writes_other_blocks: false,
        tampers: &[OFFLOAD_TAMPERS],
    },
    Source {
        module: "TraceMembers",
        runs: "members",
        generator: TraceGenerator::test("control_leader", "runs_of_members_are_recorded"),
        writes_other_blocks: false,
        tampers: &[MEMBER_TAMPERS],
    },
    Source {
        module: "TraceDispatcher",
        runs: "moves",
        generator: TraceGenerator::test(
            "control_state",
            "runs_of_a_volume_that_moves_are_recorded",
        ),
        writes_other_blocks: false,
        tampers: &[MOVE_TAMPERS],
    },
    Source {
        module: "TraceDispatcher",
        runs: "moves-with-clones",
        generator: TraceGenerator::test(
            "control_state",
            "runs_of_a_volume_that_moves_with_its_clone_are_recorded",
        ),
        writes_other_blocks: false,
        tampers: &[MOVE_TAMPERS],
    },
    Source {
        module: "TraceUblkDrv",
        runs: "devices",
        generator: TraceGenerator::example("tag_trace", &["1", "24"]),
        writes_other_blocks: false,
        tampers: &[DEVICE_TAMPERS],
    },
    Source {
        module: "TraceResilver",
        runs: "two-stores",
        generator: TraceGenerator::test("volume", "runs_with_two_stores_are_recorded"),
        writes_other_blocks: false,
        tampers: &[RESILVER_TAMPERS, WORLD_TAMPERS],
    },
    Source {
        module: "TraceResilver",
        runs: "three-stores",
        generator: TraceGenerator::test("volume", "runs_with_three_stores_are_recorded"),
        writes_other_blocks: false,
        tampers: &[RESILVER_TAMPERS, WORLD_TAMPERS],
    },
    Source {
        module: "TraceResilver",
        runs: "clusters-of-two",
        generator: TraceGenerator::simulator("resilver", 2),
        writes_other_blocks: true,
        tampers: &[RESILVER_TAMPERS, CLUSTER_TAMPERS],
    },
    Source {
        module: "TraceResilver",
        runs: "clusters-of-three",
        generator: TraceGenerator::simulator("resilver", 3),
        writes_other_blocks: true,
        tampers: &[RESILVER_TAMPERS, CLUSTER_TAMPERS],
    },
];

const SWITCHOVER_TAMPERS: &[Tamper] = &[
    Tamper::DropNeeded("F", "release"),
    Tamper::DropNeeded("ack", "release"),
    Tamper::DropNeeded("release", "switch"),
    // metad records a report that the holder has not made.
    Tamper::Alter("release", "TRUE", "FALSE"),
];

const CRASH_TAMPERS: &[Tamper] = &[
    Tamper::Drop("crash"),
    Tamper::Drop("confirm"),
    Tamper::DropNeeded("inspect", "confirm"),
    Tamper::DropNeeded("put", "ack"),
    Tamper::DropNeeded("settle", "settled"),
    // A store accepts a mismatch by itself, or takes its last write for corruption.
    Tamper::Alter("inspect", "doubtful", "proven"),
    Tamper::Alter("inspect", "doubtful", "corrupt"),
    Tamper::Alter("status", "TRUE", "FALSE"),
    // A guess is not declared, or not recorded.
    Tamper::Alter("confirm", "guess |-> TRUE", "guess |-> FALSE"),
    Tamper::Alter(
        "confirm",
        "TRUE, recorded |-> TRUE",
        "TRUE, recorded |-> FALSE",
    ),
    // A store forgets a write too early, or never.
    Tamper::Alter("recent", "TRUE", "FALSE"),
    Tamper::Alter("recent", "FALSE", "TRUE"),
    // A client that survived the crash gets crash peers.
    Tamper::Alter("status", "TRUE, m |-> {}", "TRUE, m |-> {\"s0\"}"),
    Tamper::Alter("read", "v |-> 1]", "v |-> 0]"),
];

/// For runs with several replicas.
const VOTE_TAMPERS: &[Tamper] = &[
    Tamper::Drop("fetch"),
    Tamper::Drop("stamp"),
    Tamper::DropNeeded("corrupt", "heal"),
    // The client guesses although another copy supports the content.
    Tamper::Alter("confirm", "FALSE", "TRUE"),
    Tamper::Alter("inspect", "corrupt", "proven"),
    Tamper::Alter("changed", "TRUE", "FALSE"),
    // The stores are told to forget blocks that another store has missed.
    Tamper::Alter("settle", "FALSE", "TRUE"),
    Tamper::Alter("status", "\"s0\", \"s1\"", ""),
    Tamper::Alter("heal", "v |-> ", "v |-> 9"),
];

const MEMBER_TAMPERS: &[Tamper] = &[
    Tamper::Drop("adopt"),
    Tamper::Drop("teach"),
    Tamper::Drop("entry"),
    Tamper::Drop("wish"),
    Tamper::Drop("lose"),
    Tamper::DropNeeded("vote", "settle"),
    Tamper::DropNeeded("ship", "restore"),
    Tamper::Early("teach", "adopt"),
    Tamper::Early("vote", "teach"),
    Tamper::Early("recover", "down"),
    // The member is admitted with an incarnation that was already used, or that cannot exist yet.
    Tamper::Alter("adopt", ", 2, 0>>", ", 1, 0>>"),
    Tamper::Alter("adopt", ", 2, 0>>", ", 3, 0>>"),
    // The voters include a member that was never admitted.
    Tamper::Alter("vote", "v |-> {", "v |-> {<<9, 0>>, "),
    Tamper::Alter("wish", "o |-> ", "o |-> 9"),
    Tamper::Alter("recover", "o |-> ", "o |-> 9"),
    Tamper::Alter("restore", "o |-> ", "o |-> 9"),
];

const MOVE_TAMPERS: &[Tamper] = &[
    Tamper::Drop("place"),
    Tamper::Drop("tell"),
    Tamper::Drop("make"),
    Tamper::Drop("gone"),
    Tamper::Drop("fill"),
    Tamper::Drop("ask"),
    Tamper::Drop("commit"),
    Tamper::Drop("lose"),
    // A replica is moved although no drain of its store was requested.
    Tamper::DropNeeded("drain", "place"),
    Tamper::Early("fill", "make"),
    Tamper::Early("commit", "ask"),
    Tamper::Early("ask", "fill"),
    Tamper::Early("tell", "commit"),
    // An empty slice is treated as a complete one.
    Tamper::Alter("make", "\"part\"", "\"blank\""),
    Tamper::Alter("make", "\"part\"", "\"whole\""),
    // The requested in-sync set includes a store that has no replica slot.
    Tamper::Alter("ask", "x |-> {", "x |-> {99, "),
    Tamper::Alter("place", "t |-> ", "t |-> 9"),
    Tamper::Alter("commit", "\"dropped\"", "\"in\""),
    Tamper::Alter("tell", "\"leaving\"", "\"in\""),
];

const DEVICE_TAMPERS: &[Tamper] = &[
    Tamper::Drop("does"),
    Tamper::Drop("attach"),
    Tamper::Drop("offer"),
    Tamper::Drop("kill"),
    Tamper::Early("answered", "does"),
    Tamper::Early("see", "offer"),
    Tamper::Early("take", "see"),
    Tamper::Alter("answered", "Committing", "Serving"),
    Tamper::Alter("see", "Wanting", "Serving"),
    Tamper::Alter("life", "ph |-> \"Live\"", "ph |-> \"Closing\""),
];

const RESILVER_TAMPERS: &[Tamper] = &[
    Tamper::Drop("write"),
    Tamper::Drop("ack"),
    Tamper::Drop("attach"),
    Tamper::DropNeeded("propose", "exclude"),
    Tamper::Drop("exclude"),
    Tamper::DropNeeded("open", "resilver"),
    Tamper::DropNeeded("land", "ack"),
    Tamper::DropNeeded("flush", "complete"),
    Tamper::DropNeeded("copied", "complete"),
    Tamper::DropNeeded("marks", "planned"),
    Tamper::DropNeeded("complete", "join"),
    Tamper::Drop("resilver"),
    Tamper::DropNeeded("planned", "join"),
    Tamper::Drop("gone"),
    Tamper::Early("ack", "write"),
    Tamper::Early("exclude", "propose"),
    Tamper::Early("planned", "resilver"),
    Tamper::Early("join", "resilver"),
    Tamper::Alter("write", "v |-> ", "v |-> 9"),
    Tamper::Alter("ack", "v |-> ", "v |-> 9"),
    Tamper::Alter("read", "v |-> ", "v |-> 9"),
    Tamper::Alter("attach", "v |-> ", "v |-> 9"),
    Tamper::Alter("open", "FALSE", "TRUE"),
    Tamper::Alter("copied", "s1", "s0"),
    Tamper::Alter("join", "s0", "s1"),
];

/// For runs that contain only the traced block.
const WORLD_TAMPERS: &[Tamper] = &[
    Tamper::Alter("crash", "v |-> 2", "v |-> 999"),
    Tamper::Alter("open", "TRUE", "FALSE"),
];

/// In a cluster, a store may or may not be suspect because of untraced blocks, so that flag is not tampered with.
const CLUSTER_TAMPERS: &[Tamper] = &[Tamper::Alter("crash", "v |-> ", "v |-> 99")];

/// For runs with two stores. The runs with three have no flush that a write-intent bit has waited for.
const PAIR_TAMPERS: &[Tamper] = &[Tamper::DropNeeded("F", "M")];

/// In a cluster, a flush is recorded only if the traced block may need it.
const SHARD_CLUSTER_TAMPERS: &[Tamper] = &[
    Tamper::DropNeeded("F", "flushed"),
    Tamper::Alter("WF", "\"WF\"", "\"W\""),
];

/// For runs that contain only the traced block, and in which every client has received a membership.
const SHARD_WORLD_TAMPERS: &[Tamper] = &[
    // A superseded client completes a flush that it sent to no store.
    Tamper::Invent("ack", "flushed"),
    Tamper::DropNeeded("stamp", "ack"),
    Tamper::Alter("open", "TRUE", "FALSE"),
];

const SHARD_TAMPERS: &[Tamper] = &[
    // A store accepts a superseded client's write after the next client has opened it.
    Tamper::Late("W", "opens"),
    Tamper::LateWithResponse("W", "opens"),
    Tamper::Drop("attach"),
    Tamper::Drop("write"),
    Tamper::Drop("serve"),
    Tamper::Drop("commit"),
    Tamper::DropNeeded("opens", "W"),
    Tamper::DropNeeded("W", "ack"),
    Tamper::DropNeeded("C", "serve"),
    Tamper::DropNeeded("propose", "commit"),
    Tamper::DropNeeded("commit", "learn"),
    Tamper::DropCopy,
    Tamper::DropNeeded("F", "complete"),
    Tamper::DropNeeded("complete", "join"),
    Tamper::DropNeeded("resilver", "join"),
    Tamper::Early("learn", "commit"),
    Tamper::Early("join", "complete"),
    Tamper::Early("ack", "write"),
    Tamper::Alter("write", "v |-> ", "v |-> 9"),
    Tamper::Alter("ack", "v |-> ", "v |-> 9"),
    Tamper::Alter("read", "v |-> ", "v |-> 9"),
    Tamper::Alter("serve", "v |-> ", "v |-> 9"),
    Tamper::Alter("W", "v |-> ", "v |-> 9"),
    Tamper::Alter("C", "v |-> ", "v |-> 9"),
    Tamper::Alter("copy", "v |-> ", "v |-> 9"),
    Tamper::Alter("crash", "v |-> ", "v |-> 99"),
    Tamper::Alter("open", "FALSE", "TRUE"),
    Tamper::Alter("commit", "{\"s0\"}", "{\"s1\"}"),
];

const MERGE_TAMPERS: &[Tamper] = &[
    Tamper::Drop("write"),
    Tamper::Drop("land"),
    Tamper::Drop("zero"),
    Tamper::Drop("begin"),
    Tamper::Drop("drop"),
    Tamper::Drop("crash"),
    Tamper::DropNeeded("record", "crash"),
    Tamper::DropNeeded("durable", "flushed"),
    Tamper::DropNeeded("flush", "flushed"),
    Tamper::Early("land", "write"),
    Tamper::Early("durable", "flush"),
    Tamper::Early("switch", "checkpoint"),
    Tamper::Alter("seen", "\"p\"", "\"z\""),
    Tamper::Alter("seen", "<<1, ", "<<2, "),
    Tamper::Alter("seen", "m |-> {1}", "m |-> {}"),
    Tamper::Alter("read", "v |-> ", "v |-> 9"),
    Tamper::Alter("crash", "<<1, 1, ", "<<1, 1, 9"),
    Tamper::Alter("write", "x |-> ", "x |-> 9"),
];

const OFFLOAD_TAMPERS: &[Tamper] = &[
    Tamper::Drop("write"),
    Tamper::Drop("snapshot"),
    Tamper::Drop("offload"),
    Tamper::Drop("drop"),
    Tamper::Drop("resilver"),
    // The store deletes its offloaded snapshot.
    Tamper::Alter("kept", "\"kept\"", "\"drop\""),
    // The store offloads a snapshot that is deleted or older than its offloaded one.
    Tamper::Alter("refused", "\"refused\"", "\"offload\""),
    Tamper::Alter("offload", "\"offload\"", "\"refused\""),
    // An offloaded block reads as zeroes, or comes from the wrong backup.
    Tamper::Alter("seen", ", -1, 1>>", ", 0, 0>>"),
    Tamper::Alter("seen", ", -1, 2>>", ", -1, 1>>"),
    // A discarded block shows the backup's data.
    Tamper::Alter("seen", ", 0, 0>>", ", -1, 1>>"),
    // An extent is never freed.
    Tamper::Alter("seen", "x |-> 0", "x |-> 1"),
];

/// Validates all traces. Returns true if every real trace was accepted and every kind of tampering was rejected.
pub(crate) fn run(root: &Path, args: &TraceArgs) -> Result<bool> {
    let checker = Checker::find(root, HEAP_MB, Duration::from_secs(LIMIT_S))?;
    let only = args.only.as_deref().unwrap_or("");
    let chosen = |s: &&Source| [s.module, s.runs].iter().any(|name| name.contains(only));
    let sources: Vec<_> = SOURCES.iter().filter(chosen).collect();
    ensure!(!sources.is_empty(), "no trace source matches {only}");
    let parallel_jobs = jobs_that_fit(JOBS_MAX, HEAP_MB)?;
    let tallies = run_in_parallel(parallel_jobs, &sources, |source| {
        let tally = check_source(root, &checker, source)
            .with_context(|| format!("{}, {}", source.module, source.runs))?;
        tally.lines.iter().for_each(|line| println!("{line}"));
        Ok(tally)
    })?;
    let passed: usize = tallies.iter().map(|t| t.passed).sum();
    let failed: usize = tallies.iter().map(|t| t.failed).sum();
    println!("{passed} passed, {failed} failed");
    Ok(failed == 0)
}

/// The results for one source. Its output lines are collected so that they are printed together.
#[derive(Debug, Default)]
struct Tally {
    passed: usize,
    failed: usize,
    lines: Vec<String>,
}

fn check_source(root: &Path, checker: &Checker, source: &Source) -> Result<Tally> {
    let mut recording = Recording::start(root, &source.generator)?;
    // The tampering comes first, because it selects further runs.
    let mut tally = check_tampered_traces(root, checker, source, &mut recording)?;
    check_real_traces(root, checker, source, &recording, &mut tally)?;
    Ok(tally)
}

/// The number of events that are shown of a rejected trace, ending with the one that the model cannot explain.
const EVENTS_SHOWN: usize = 10;

fn check_real_traces(
    root: &Path,
    checker: &Checker,
    source: &Source,
    recording: &Recording<'_>,
    tally: &mut Tally,
) -> Result<()> {
    let traces: Vec<_> = recording.traces().map(<[String]>::to_vec).collect();
    let (name, runs) = (source.module, source.runs);
    let Validation {
        events: followed,
        seconds,
        violated: broken,
    } = validate(root, checker, source, "true", &traces)?;
    if let Some(invariant) = broken {
        tally.failed += 1;
        tally.lines.push(format!(
            "FAILED {name}, {runs}: {invariant} is violated; see tlc.out"
        ));
    }
    for (Run { name: run, trace }, at) in recording.runs.iter().zip(followed) {
        if at == trace.len() {
            tally.passed += 1;
            continue;
        }
        tally.failed += 1;
        let event = at + 1;
        tally.lines.push(format!(
            "FAILED {name}, {runs}: the model rejects {run} at event {event}:"
        ));
        let shown = &trace[event.saturating_sub(EVENTS_SHOWN)..event];
        tally.lines.extend(shown.iter().map(|l| format!("    {l}")));
    }
    let events: usize = traces.iter().map(Vec::len).sum();
    tally.lines.push(format!(
        "{name}, {runs}: {} runs, {events} events, {seconds:.1} s",
        traces.len()
    ));
    Ok(())
}

fn check_tampered_traces(
    root: &Path,
    checker: &Checker,
    source: &Source,
    recording: &mut Recording<'_>,
) -> Result<Tally> {
    let mut tally = Tally::default();
    let (name, runs) = (source.module, source.runs);
    let mut left: Vec<Tamper> = source.tampers.iter().copied().flatten().copied().collect();
    let (mut tried, mut took_s) = (0, 0.0);
    for nth in 0..ATTEMPTS {
        recording.search(&left, nth + 1, |how, trace| {
            tampered(how, [trace]).next().is_some()
        })?;
        let broken = |how: &Tamper| Some((*how, tampered(*how, recording.traces()).nth(nth)?));
        let (how, invalid): (Vec<_>, Vec<_>) = left.iter().filter_map(broken).unzip();
        if invalid.is_empty() {
            break;
        }
        let Validation {
            events, seconds, ..
        } = validate(root, checker, source, "broken", &invalid)?;
        let results = how.iter().zip(&invalid).zip(events);
        let rejected = results.filter(|((_, trace), followed)| *followed < trace.len());
        let rejected: Vec<_> = rejected.map(|((how, _), _)| *how).collect();
        left.retain(|how| !rejected.contains(how));
        tally.passed += rejected.len();
        tried += invalid.len();
        took_s += seconds;
    }
    for how in left {
        tally.failed += 1;
        let reason = match tampered(how, recording.traces()).take(ATTEMPTS).count() {
            0 => "applies to no run".to_owned(),
            some => format!("accepted in {some} runs"),
        };
        tally
            .lines
            .push(format!("FAILED {name}, {runs}: {how:?}: {reason}"));
    }
    tally.lines.push(format!(
        "{name}, {runs}: {tried} runs that were tampered with, {took_s:.1} s"
    ));
    Ok(tally)
}

/// The result of validating a set of traces.
struct Validation {
    /// For each trace, the number of events that the model could explain.
    events: Vec<usize>,
    seconds: f64,
    /// The first invariant that was violated.
    violated: Option<String>,
}

fn validate(
    root: &Path,
    checker: &Checker,
    source: &Source,
    kind: &str,
    traces: &[Vec<String>],
) -> Result<Validation> {
    let module = source.module;
    let dir = fresh_dir(root, &format!("{module}-{}-{kind}", source.runs))?;
    std::fs::write(
        dir.join("TraceData.tla"),
        data(traces, source.writes_other_blocks),
    )?;
    let config = root.join("tla").join(format!("{module}.cfg"));
    std::fs::copy(&config, dir.join(format!("{module}.cfg")))
        .with_context(|| config.display().to_string())?;
    let done = checker.run(&Job {
        dir: dir.clone(),
        module: module.to_owned(),
        keep_going: true,
        short: false,
        resumable: false,
        // The trace modules keep their progress in `TLCSet` registers, which workers do not share.
        workers: 1,
    })?;
    let out = dir.join("tlc.out");
    ensure!(
        !done.timed_out,
        "{module}: timed out; see {}",
        out.display()
    );
    let ended = done.output.contains("states left on queue");
    let wrong = done
        .output
        .lines()
        .find(|l| l.starts_with("Error: ") && !l.contains("nvariant") && !l.contains("behavior"));
    ensure!(
        ended && wrong.is_none(),
        "{module}: TLC reported {wrong:?}; see {}",
        out.display()
    );
    let broken = match outcome_of(&done) {
        Outcome::Violated(invariant) => Some(invariant),
        Outcome::Passed | Outcome::TimedOut | Outcome::Error => None,
    };
    Ok(Validation {
        events: progress(&done, traces.len()),
        seconds: done.seconds,
        violated: broken,
    })
}

/// Returns the number of explained events in each trace, from TLC's lines `<<"followed", trace, events, of>>`.
fn progress(done: &TlcRun, traces: usize) -> Vec<usize> {
    let mut followed = vec![0; traces];
    for line in done.output.lines() {
        let Some(rest) = line.strip_prefix("<<\"followed\", ") else {
            continue;
        };
        let numbers: Vec<usize> = rest
            .trim_end_matches(">>")
            .split(", ")
            .filter_map(|n| n.parse().ok())
            .collect();
        if let [trace, events, _] = numbers[..] {
            followed[trace - 1] = followed[trace - 1].max(events);
        }
    }
    followed
}

/// Generates the module `TraceData`, which contains the traces.
fn data(traces: &[Vec<String>], others: bool) -> String {
    let stores: BTreeSet<&str> = traces.iter().flat_map(|trace| stores_of(trace)).collect();
    let stores: Vec<_> = stores.into_iter().collect();
    let epochs = traces
        .iter()
        .flatten()
        .filter_map(|line| epoch_of(line))
        .max();
    let mut text = format!(
        "------------------------------ MODULE TraceData ------------------------------\n\
         EXTENDS Integers\n\nTraceStores == {{{}}}\n\nTraceEpochs == {}\n\nOthers == {}\n\nTraces == <<\n",
        stores.join(", "),
        epochs.unwrap_or(0),
        if others { "TRUE" } else { "FALSE" },
    );
    let sequences: Vec<_> = traces
        .iter()
        .map(|t| format!("<<{}>>", t.join(",\n")))
        .collect();
    text.push_str(&sequences.join(",\n\n"));
    text.push_str(
        "\n>>\n=============================================================================\n",
    );
    text
}

/// Returns the client's epoch, if the record is about a client.
fn epoch_of(line: &str) -> Option<u64> {
    field(line, ", e |-> ")?.parse().ok()
}

fn kind(line: &str) -> &str {
    line.split('"').nth(1).unwrap_or("")
}

/// Returns the tag or store that an event is about.
fn subject(line: &str) -> Option<&str> {
    field(line, "t |-> ").or_else(|| field(line, "s |-> "))
}

fn field<'a>(line: &'a str, prefix: &str) -> Option<&'a str> {
    line.split(prefix).nth(1)?.split([',', ']']).next()
}

/// Returns whether [`Tamper::DropCopy`] applies to the event at this index.
fn is_needed_copy(trace: &[String], at: usize) -> bool {
    let value = |line| field(line, "v |-> ");
    let copy = trace[at].as_str();
    // A blank or discarded block already reads as zeroes.
    if kind(copy) != "copy" || value(copy) == Some("0") {
        return false;
    }
    let of_target = |line: &&String| subject(line) == subject(copy);
    let held = trace[..at]
        .iter()
        .rev()
        .filter(of_target)
        .find_map(|line| value(line));
    let next = trace[at + 1..]
        .iter()
        .filter(of_target)
        .find(|line| kind(line) != "F");
    held != value(copy) && next.is_some_and(|line| kind(line) == "complete")
}

/// Returns a tampered copy of each trace to which `how` applies.
fn tampered(
    how: Tamper,
    traces: impl IntoIterator<Item: AsRef<[String]>>,
) -> impl Iterator<Item = Vec<String>> {
    traces.into_iter().filter_map(move |trace| {
        let mut trace = trace.as_ref().to_vec();
        match how {
            Tamper::Drop(what) => {
                let at = trace.iter().position(|l| kind(l) == what)?;
                trace.remove(at);
                // Enough events must follow for one of them to depend on the removed event.
                (at + 20 < trace.len()).then_some(())?;
            }
            Tamper::DropNeeded(what, by) => {
                let at = trace.iter().enumerate().find_map(|(n, line)| {
                    let about = subject(line);
                    let needed =
                        |l: &String| kind(l) == what && (about.is_none() || subject(l) == about);
                    let before = trace[..n].iter().rposition(needed);
                    before.filter(|_| kind(line) == by)
                })?;
                trace.remove(at);
            }
            Tamper::DropCopy => {
                let at = (0..trace.len()).find(|at| is_needed_copy(&trace, *at))?;
                trace.remove(at);
            }
            Tamper::Early(what, before) => {
                let at = trace.iter().position(|l| kind(l) == what)?;
                let about = subject(&trace[at]);
                let same = |l: &String| kind(l) == before && subject(l) == about;
                let earlier = trace[..at].iter().rposition(same)?;
                let line = trace.remove(at);
                trace.insert(earlier, line);
            }
            Tamper::Late(what, after) | Tamper::LateWithResponse(what, after) => {
                let (from, to) = (0..trace.len()).find_map(|to| {
                    let line = &trace[to];
                    let of_later = |l: &String| {
                        let unanswered = l.contains("h |-> FALSE");
                        let same = kind(l) == what && subject(l) == subject(line);
                        same && unanswered && epoch_of(l) < epoch_of(line)
                    };
                    let from = trace[..to].iter().rposition(of_later)?;
                    (kind(line) == after).then_some((from, to))
                })?;
                let mut line = trace.remove(from);
                if matches!(how, Tamper::LateWithResponse(..)) {
                    line = line.replace("h |-> FALSE", "h |-> TRUE");
                }
                trace.insert(to, line);
            }
            Tamper::Invent(after, what) => {
                let at = (0..trace.len()).find(|&at| {
                    let newest = trace[..at].iter().filter_map(|l| epoch_of(l)).max();
                    kind(&trace[at]) == after && epoch_of(&trace[at]) < newest
                })?;
                let epoch = epoch_of(&trace[at])?;
                trace.insert(at + 1, format!("[a |-> \"{what}\", e |-> {epoch}]"));
            }
            Tamper::Alter(what, from, to) => {
                let altered = |l: &String| kind(l) == what && l.contains(from);
                let at = trace.iter().position(altered)?;
                trace[at] = trace[at].replace(from, to);
            }
        }
        Some(trace)
    })
}

#[cfg(test)]
mod test {
    use super::*;

    fn runs() -> Vec<Vec<String>> {
        let line = |a: &str| format!("[a |-> \"{a}\", v |-> 1]");
        vec![vec![line("x")], ["a", "b", "c"].map(line).to_vec()]
    }

    #[test]
    fn tampering_changes_the_requested_event() {
        let order = |how| -> Option<String> {
            Some(
                tampered(how, runs())
                    .next()?
                    .iter()
                    .map(|l| kind(l))
                    .collect(),
            )
        };
        assert_eq!(order(Tamper::Early("c", "b")).as_deref(), Some("acb"));
        assert_eq!(order(Tamper::Drop("z")), None);
        assert_eq!(order(Tamper::DropNeeded("a", "c")).as_deref(), Some("bc"));
        let commands = [
            "[a |-> \"W\", e |-> 1, s |-> \"s0\", h |-> FALSE]",
            "[a |-> \"x\"]",
        ];
        let mut late = commands.map(str::to_owned).to_vec();
        late.push("[a |-> \"opens\", e |-> 2, s |-> \"s0\", h |-> TRUE]".to_owned());
        let late = tampered(Tamper::Late("W", "opens"), [late]).next().unwrap();
        let late: String = late.iter().map(|l| kind(l)).collect();
        assert_eq!(late, "xopensW");
        let acks = ["[a |-> \"x\", e |-> 2]", "[a |-> \"b\", e |-> 1]"];
        let acks = acks.map(str::to_owned).to_vec();
        let invented = tampered(Tamper::Invent("b", "z"), [acks]).next().unwrap();
        assert_eq!(invented[2], "[a |-> \"z\", e |-> 1]");
        let altered = tampered(Tamper::Alter("b", "v |-> 1", "v |-> 2"), runs())
            .next()
            .unwrap();
        assert_eq!(altered[1], "[a |-> \"b\", v |-> 2]");
    }

    #[test]
    fn only_a_copy_that_the_target_needs_is_dropped() {
        let applies = |held: u32, copied: u32, next: &str| {
            let events = [
                ("crash", held),
                ("copy", copied),
                (next, 9),
                ("complete", 9),
            ];
            let trace = events.map(|(a, v)| format!("[a |-> \"{a}\", s |-> \"s0\", v |-> {v}]"));
            tampered(Tamper::DropCopy, [trace]).next().is_some()
        };
        assert!(applies(1, 2, "F"));
        assert!(!applies(2, 2, "F"));
        assert!(!applies(1, 0, "F"));
        assert!(!applies(1, 2, "W"));
    }

    #[test]
    fn a_partly_explained_trace_reports_its_progress() {
        let done = TlcRun {
            output: "<<\"followed\", 2, 1, 3>>\n<<\"followed\", 2, 2, 3>>\n".to_owned(),
            seconds: 0.0,
            timed_out: false,
        };
        assert_eq!(progress(&done, 2), [0, 2]);
    }
}
