//! Cuts the links between real members, and checks that metad serves whenever a majority is connected.
//!
//! A cut link blocks the Raft messages and probes of one member to another. A member that no other member can connect
//! to is also unreachable for daemons.
//!
//! The members have the default timers, and each has a client that reports and watches as storaged does. A link is cut
//! either silently or with an immediate error. The test waits for a stable leader that commits a command, delivers it
//! to every watch, and has a new report from every client. It checks the same again after the links are restored.
//!
//! A *pattern* is a set of cut links that leaves some majority connected in both directions. Patterns that differ only
//! in the numbers of the followers count as one, so three members have 20 and five have 6404. `make verify` tests five
//! chosen patterns. The deep part `metad-cuts` tests all of three members and about 200 of five. With
//! `UBS_CUTS_MAX=6404` it tests all of both, which takes about 12 hours.

mod cluster;
mod patterns;

use crate::raft::link_cuts::Cut;
use cluster::{Cluster, until};
use futures::StreamExt as _;
use patterns::Pattern;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// A probe times out after 1 s, and the leader counts an earlier one for 3 s more.
const DETECTION: Duration = Duration::from_millis(4_500);
/// How long a leader must stay in office. This is longer than the interval between two elections.
const STABLE: Duration = Duration::from_secs(3);
/// Only ends a test that would never finish. Recovery times are printed, not asserted.
const HANG: Duration = Duration::from_secs(120);

fn setting(name: &str, default: usize) -> usize {
    std::env::var(name).map_or(default, |value| value.parse().expect(name))
}

fn run<T>(test: impl Future<Output = T>) -> T {
    let mut limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    limit.current = limit.maximum;
    rustix::process::setrlimit(rustix::process::Resource::Nofile, limit).unwrap();
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, test)
}

/// Applies a pattern whose member 0 is at position `leader`.
fn cut_links(cluster: &Cluster, pattern: Pattern, leader: usize, cut: Cut) {
    let position = |member| (member + leader) % pattern.members;
    for to in 0..pattern.members {
        let receiver = cluster.nodes[position(to)].raft_id();
        for from in (0..pattern.members).filter(|from| !pattern.connects(*from, to)) {
            cluster.nodes[position(from)].cuts.cut(receiver, cut);
        }
        cluster.firewalls[position(to)].send_replace(pattern.accepts_no_connections(to));
    }
}

/// Waits for a stable leader that serves all daemons. Returns when it first did, and whether it is the old leader.
async fn until_served(cluster: &Cluster, pattern: Pattern, old: usize) -> (Instant, bool) {
    // The first use races with the cut, so the members' logs may differ when they elect.
    tokio::join!(cluster.use_service(), sleep(DETECTION));
    loop {
        cluster.use_service().await;
        let (served_at, leader) = (Instant::now(), cluster.sole_leader());
        sleep(STABLE).await;
        if let Some((position, _)) = leader
            && cluster.sole_leader() == leader
            && pattern.can_lead((position + pattern.members - old) % pattern.members)
        {
            return (served_at, position == old);
        }
    }
}

/// Returns an upper bound for the time from the cut until every daemon was served.
async fn check(pattern: Pattern, cut: Cut) -> Duration {
    let cluster = timeout(HANG, Cluster::start(pattern.members))
        .await
        .unwrap();
    let test = async {
        cluster.use_service().await;
        let leader = cluster.until_converged().await;
        let cut_at = Instant::now();
        cut_links(&cluster, pattern, leader, cut);
        let (served_at, is_same_leader) = until_served(&cluster, pattern, leader).await;
        cluster.heal();
        cluster.until_converged().await;
        cluster.use_service().await;
        (served_at - cut_at, is_same_leader)
    };
    let Ok((took, is_same_leader)) = timeout(HANG, test).await else {
        panic!(
            "no service with {pattern} ({cut:?})\n{}",
            cluster.describe()
        );
    };
    let leader = if is_same_leader { "same" } else { "new" };
    println!("{pattern} ({cut:?}): served after {took:.1?} by the {leader} leader");
    cluster.stop().await;
    took
}

/// All clusters share one thread, and members that get too little CPU time fail their probes. Raise `UBS_CUTS_JOBS`
/// only on an idle machine.
fn check_all(cases: impl IntoIterator<Item = (Pattern, Cut)>) {
    let checks = futures::stream::iter(cases).map(|(pattern, cut)| check(pattern, cut));
    let times: Vec<Duration> = run(checks
        .buffer_unordered(setting("UBS_CUTS_JOBS", 2))
        .collect());
    let slowest = times.iter().max().expect("there is a pattern");
    println!(
        "{} cuts; the slowest recovery took {slowest:.1?}",
        times.len()
    );
}

#[test]
fn a_connected_majority_serves_in_a_sample_of_cuts() {
    let is_bridged = |from: usize, to: usize| from.min(to) == 0 && from.max(to) > 1;
    let is_minority = |member: usize| member < 2;
    check_all([
        // The leader accepts no connections, or opens none.
        (Pattern::cutting(3, |_, to| to == 0), Cut::Drop),
        (Pattern::cutting(3, |from, _| from == 0), Cut::Reject),
        // The leader has only one outgoing link, which is enough to commit but not to serve.
        (
            Pattern::cutting(3, |from, to| to == 0 || (from, to) == (0, 2)),
            Cut::Drop,
        ),
        // The leader has one follower, which is connected to the other three.
        (Pattern::cutting(5, is_bridged), Cut::Drop),
        // The leader and one follower accept no connections.
        (Pattern::cutting(5, |_, to| is_minority(to)), Cut::Drop),
    ]);
}

/// Selects at most `UBS_CUTS_MAX` evenly spaced cases. `UBS_CUTS_OFFSET` shifts the selection.
fn select(all: Vec<(Pattern, Cut)>) -> Vec<(Pattern, Cut)> {
    let step = all.len().div_ceil(setting("UBS_CUTS_MAX", all.len()));
    let first = setting("UBS_CUTS_OFFSET", 0) % step;
    println!(
        "of {} cuts, one in {step}, starting with number {first}",
        all.len()
    );
    all.into_iter().skip(first).step_by(step).collect()
}

#[test]
#[ignore = "the deep part metad-cuts"]
fn a_connected_majority_serves_in_every_cut_of_three_members() {
    let both = |pattern| [(pattern, Cut::Drop), (pattern, Cut::Reject)];
    check_all(select(Pattern::all(3).into_iter().flat_map(both).collect()));
}

#[test]
#[ignore = "the deep part metad-cuts"]
fn a_connected_majority_serves_in_every_cut_of_five_members() {
    let cuts = [Cut::Drop, Cut::Drop, Cut::Reject].into_iter().cycle();
    check_all(select(Pattern::all(5).into_iter().zip(cuts).collect()));
}

/// By Burnside's lemma: 37 of the 64 link sets have a connected pair, 5 of those are symmetric, and one has no cut.
#[test]
fn three_members_have_twenty_patterns() {
    assert_eq!(Pattern::all(3).len(), (37 + 5) / 2 - 1);
}

#[test]
fn members_without_a_majority_say_so_and_start_no_elections() {
    let test = async {
        let cluster = Cluster::start(3).await;
        let leader = cluster.until_converged().await;
        cut_links(
            &cluster,
            Pattern::cutting(3, |_, _| true),
            leader,
            Cut::Reject,
        );
        until(async || cluster.nodes.iter().all(|node| !node.quorum().has_quorum)).await;
        let terms = || -> Vec<u64> { cluster.nodes.iter().map(|n| n.status().term).collect() };
        let before = terms();
        sleep(DETECTION).await;
        assert_eq!(terms(), before);
        for node in &cluster.nodes {
            let status = node.status();
            assert_ne!(status.role, "leader");
            assert_eq!((status.leader, node.quorum().disconnected.len()), (0, 2));
            assert!(status.note.starts_with("no quorum"), "{}", status.note);
        }
        cluster.heal();
        cluster.use_service().await;
        cluster.stop().await;
    };
    run(async { timeout(HANG, test).await.unwrap() });
}

#[test]
fn daemons_leave_a_leader_whose_disk_hangs() {
    let test = async {
        let cluster = Cluster::start(3).await;
        let old = Rc::clone(&cluster.nodes[cluster.until_converged().await]);
        old.log.hangs.send_replace(true);
        cluster.use_service().await;
        assert_ne!(old.status().role, "leader");
        until(async || old.status().note.contains("check the disk")).await;
        old.log.hangs.send_replace(false);
        cluster.until_converged().await;
        cluster.use_service().await;
        cluster.stop().await;
    };
    run(async { timeout(HANG, test).await.unwrap() });
}
