//! Tests when a metad member stands for election and when a leader serves, with scripted probe results and times.

use super::*;

const TIMING: Timing = Timing {
    heartbeat_ms: 250,
    election_min_ms: 750,
    election_max_ms: 1_000,
};

fn at(ms: u64) -> Moment {
    Moment(0).plus_ms(ms)
}

/// Returns the position of an entry of member 2 in term 1. With index 0, it is that member's vote.
fn entry(index: u64) -> Progress {
    Progress {
        term: 1,
        leader: 2,
        is_elected: true,
        index,
    }
}

fn membership(voters: &[&[u64]], is_leader: bool) -> Membership {
    let all = voters.iter().copied().flatten();
    Membership {
        us: 1,
        is_leader,
        voters: voters
            .iter()
            .map(|set| set.iter().copied().collect())
            .collect(),
        addresses: all.map(|id| (*id, format!("old{id}:1"))).collect(),
    }
}

/// Builds member 1, with five entries, which last heard its leader at time 0.
fn member(voters: &[&[u64]], is_leader: bool) -> Election {
    let mut election = Election::new(TIMING);
    election.on_membership(at(0), membership(voters, is_leader));
    election.on_sample(Sample {
        taken_at: at(0),
        vote: Progress {
            leader: if is_leader { 1 } else { 2 },
            ..entry(0)
        },
        vote_renewed_at: at(0),
        last_entry: entry(5),
    });
    election
}

fn leaderless() -> PeerState {
    PeerState {
        last_entry: entry(5),
        ..PeerState::default()
    }
}

fn cannot_reach_us() -> PeerState {
    PeerState {
        unreachable: vec![1],
        ..leaderless()
    }
}

impl Election {
    fn answer_at(&mut self, ms: u64, id: u64, address: &str, state: Option<PeerState>) {
        let route = Route {
            address: address.into(),
            socket: ([127, 0, 0, 1], 1).into(),
        };
        let probe = self.peers[&id].probe(id);
        self.on_probed(at(ms), &probe, Some(Reached { state, route }));
    }

    fn answer(&mut self, ms: u64, id: u64, state: PeerState) {
        self.answer_at(ms, id, &format!("old{id}:1"), Some(state));
    }

    fn fail(&mut self, ms: u64, id: u64) {
        let probe = self.peers[&id].probe(id);
        self.on_probed(at(ms), &probe, None);
    }

    /// Returns the first time within ten seconds at which the member stands for election.
    fn stands_at(&mut self) -> Option<u64> {
        (0..10_000).find(|ms| self.should_stand(at(*ms), 0))
    }
}

#[test]
fn a_member_stands_only_if_a_connected_majority_would_vote_for_it() {
    let with_leader = PeerState {
        has_leader: true,
        ..leaderless()
    };
    let longer_log = PeerState {
        last_entry: entry(6),
        ..leaderless()
    };
    for (state, expected) in [
        (leaderless(), Some(1_001 + 750)),
        (with_leader, None),
        (longer_log, None),
        (cannot_reach_us(), None),
    ] {
        let mut election = member(&[&[1, 2, 3]], false);
        election.answer(0, 3, state.clone());
        assert_eq!(election.stands_at(), expected, "{state:?}");
    }
    assert_eq!(member(&[&[1, 2, 3]], false).stands_at(), None, "isolated");
}

#[test]
fn a_member_that_reaches_a_serving_leader_does_not_stand() {
    let mut election = member(&[&[1, 2, 3]], false);
    let serving = PeerState {
        serves: true,
        has_leader: true,
        ..leaderless()
    };
    election.answer(0, 2, serving);
    election.answer(0, 3, leaderless());
    assert_eq!(election.stands_at(), None);
    assert_eq!(election.serving_peer(), Some(2));
}

#[test]
fn a_member_with_a_longer_log_stands_first() {
    let mut election = member(&[&[1, 2, 3]], false);
    let longer_log = PeerState {
        last_entry: entry(6),
        ..leaderless()
    };
    election.answer(0, 2, longer_log);
    election.answer(0, 3, leaderless());
    assert_eq!(election.stands_at(), Some(1_001 + 750 + 2_000));
}

#[test]
fn a_membership_change_needs_both_majorities() {
    let mut election = member(&[&[1, 2, 3], &[1, 4, 5]], false);
    election.answer(0, 3, leaderless());
    assert_eq!(election.stands_at(), None);
    election.answer(0, 4, leaderless());
    assert!(election.stands_at().is_some());
}

#[test]
fn a_sole_voter_stands_at_once_and_a_learner_never() {
    assert_eq!(member(&[&[1]], false).stands_at(), Some(0));
    assert!(member(&[&[1]], true).serves(at(60_000)));
    let mut learner = member(&[&[2]], false);
    learner.answer(0, 2, leaderless());
    assert_eq!(learner.stands_at(), None);
}

#[test]
fn a_member_of_an_earlier_release_counts_for_elections_and_for_the_quorum() {
    let mut follower = member(&[&[1, 2, 3]], false);
    follower.answer_at(0, 3, "old3:1", None);
    assert!(follower.stands_at().is_some());
    let mut leader = member(&[&[1, 2, 3]], true);
    leader.answer_at(9_000, 3, "old3:1", None);
    leader.on_acknowledged(3, at(9_000));
    assert!(leader.serves(at(9_001)));
}

#[test]
fn a_leader_stops_serving_without_acknowledgements() {
    let mut leader = member(&[&[1, 2, 3]], true);
    leader.on_acknowledged(2, at(100));
    leader.answer(3_000, 2, leaderless());
    assert!(leader.serves(at(3_099)));
    assert!(!leader.serves(at(3_100)));
    assert!(!leader.must_be_silent(at(3_100)), "it keeps trying");
}

#[test]
fn a_leader_that_accepts_no_connections_is_silent_until_it_does_again() {
    let mut leader = member(&[&[1, 2, 3]], true);
    for id in [2, 3] {
        leader.on_acknowledged(id, at(3_000));
        leader.answer(3_000, id, cannot_reach_us());
    }
    assert!(!leader.serves(at(3_000)) && leader.must_be_silent(at(3_000)));
    assert!(!leader.has_quorum(at(3_000)));
    assert_eq!(leader.disconnected(), [2, 3]);
    leader.answer(4_000, 3, leaderless());
    assert!(leader.serves(at(4_000)) && !leader.must_be_silent(at(4_000)));
}

#[test]
fn a_member_whose_raft_task_hangs_fails_probes() {
    let election = member(&[&[1, 2, 3]], false);
    assert!(election.state(at(2_999)).is_some());
    assert_eq!(election.state(at(3_000)), None);
}

#[test]
fn an_unreachable_candidate_is_probed_again_before_it_gets_a_vote() {
    let mut election = member(&[&[1, 2, 3]], false);
    election.fail(0, 3);
    assert_eq!(election.probe_before_vote(3).map(|p| p.id), Some(3));
    assert_eq!(election.probe_before_vote(2), None);
    assert_eq!(election.probe_before_vote(9), None, "a new member");
    assert_eq!(election.state(at(0)).unwrap().unreachable, [3]);
}

#[test]
fn probes_do_not_overlap_and_are_rare_while_all_is_well() {
    let mut election = member(&[&[1, 2, 3]], false);
    let ids = |probes: Vec<Probe>| -> Vec<u64> { probes.iter().map(|p| p.id).collect() };
    assert_eq!(ids(election.start_probes(at(0))), [2, 3]);
    assert!(election.start_probes(at(300)).is_empty());
    election.answer(300, 2, leaderless());
    election.fail(300, 3);
    assert_eq!(ids(election.start_probes(at(300))), [3]);
    assert_eq!(ids(election.start_probes(at(1_000))), [2]);
}

#[test]
fn a_follower_rarely_wakes_and_rarely_probes_another_follower_until_its_leader_times_out() {
    let mut election = member(&[&[1, 2, 3]], false);
    let ids = |probes: Vec<Probe>| -> Vec<u64> { probes.iter().map(|p| p.id).collect() };
    assert_eq!(ids(election.start_probes(at(0))), [2, 3]);
    election.answer(0, 2, leaderless());
    election.answer(0, 3, leaderless());
    assert_eq!(election.next_poll_at(at(0)), at(750));
    assert_eq!(ids(election.start_probes(at(1_000))), [2]);
    assert_eq!(ids(election.start_probes(at(1_001))), [3]);
    assert_eq!(election.next_poll_at(at(1_001)), at(1_126));
}

#[test]
fn the_configured_address_is_used_until_the_replicated_one_changes() {
    let mut election = member(&[&[1, 2]], true);
    let new = |id| MemberAddress {
        id,
        address: format!("new{id}:1"),
    };
    let reaches_us_at_the_new_address = PeerState {
        renumbered: vec![new(1)],
        ..leaderless()
    };
    election.answer_at(0, 2, "new2:1", Some(reaches_us_at_the_new_address));
    assert_eq!(election.address_of(2, "old2:1"), "new2:1");
    assert_eq!(election.renumbered("new1:1"), [new(2), new(1)]);
    assert_eq!(election.renumbered("localhost:1"), [new(2)]);
    let mut moved = membership(&[&[1, 2]], true);
    moved.addresses.insert(2, "other:1".into());
    election.on_membership(at(1), moved);
    assert_eq!(election.address_of(2, "other:1"), "other:1");
    assert_eq!(election.renumbered("new1:1"), []);
}
