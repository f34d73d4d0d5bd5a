//! Tests of membership changes: individual cases, and random histories in which members lose their directories, leaders
//! die between any two steps, and the operator's requests change.

mod world;

use super::*;
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use uuid::Uuid;
use world::{MEMBERS, World};

const CLUSTER: Uuid = Uuid::from_u128(1);
const REJOIN_AFTER_MS: u64 = 60_000;
/// The number of recorded histories, and the number of steps in each.
const RECORDED: usize = 24;
const RECORDED_HAPPENINGS: usize = 100;

fn at(member: u64) -> String {
    format!("m{member}:1")
}

fn facts(id: u64, stage: Stage, life: u16) -> MemberFacts {
    MemberFacts {
        id,
        stage,
        cluster: if stage == Stage::Blank {
            Uuid::nil()
        } else {
            CLUSTER
        },
        life,
        lineage: 1,
        start: id,
        last_index: 100,
        doubt: Doubt::None,
    }
}

/// Builds the first member's view of three healthy members.
fn three() -> Seen {
    let all = || 1..=3;
    Seen {
        us: 1,
        place: Place::first(CLUSTER),
        voters: vec![all().collect()],
        nodes: all().map(|id| (id, at(id))).collect(),
        last_index: 100,
        matched: all().map(|id| (id, 100)).collect(),
        wishes: BTreeMap::new(),
        listed: all()
            .map(|id| MemberAddress {
                id,
                address: at(id),
            })
            .collect(),
        answers: all()
            .map(|id| (at(id), facts(id, Stage::Running, 0)))
            .collect(),
    }
}

fn wish(seen: &mut Seen, member: u64, address: &str) {
    let over = seen.over_with(member, address);
    let address = address.to_owned();
    seen.wishes.insert(member, MemberWish { address, over });
}

fn state(look: &Poll, member: u64) -> &MemberState {
    &look
        .members
        .iter()
        .find(|m| m.at.id == member)
        .unwrap()
        .state
}

#[test]
fn healthy_members_need_no_step() {
    let look = Members::new(REJOIN_AFTER_MS).poll(Moment(0), &three());
    assert_eq!(look.step, None);
    assert!(look.members.iter().all(|m| m.state == MemberState::Votes));
}

#[test]
fn an_emptied_member_is_admitted_as_a_new_incarnation_after_a_delay() {
    let mut members = Members::new(REJOIN_AFTER_MS);
    let mut seen = three();
    seen.answers.insert(at(3), facts(3, Stage::Blank, 0));
    let look = members.poll(Moment(0), &seen);
    assert_eq!(
        (state(&look, 3), look.step.clone()),
        (&MemberState::Empty(60_000), None)
    );
    let later = Moment(0).plus_ms(REJOIN_AFTER_MS);
    let place = MemberAddress {
        id: 3,
        address: at(3),
    };
    assert_eq!(members.poll(later, &seen).step, Some(Step::Adopt(place, 1)));

    let id = id_of(3, 1);
    seen.answers.insert(at(3), facts(3, Stage::Fresh, 1));
    assert_eq!(
        members.poll(later, &seen).step,
        Some(Step::AddLearner(id, at(3)))
    );
    seen.nodes.insert(id, at(3));
    seen.matched.insert(id, 40);
    let look = members.poll(later, &seen);
    assert_eq!(
        (state(&look, 3), look.step.clone()),
        (&MemberState::Learns(60), None)
    );
    // The learner need not have the entries that were written since it was first seen.
    (seen.last_index, _) = (130, seen.matched.insert(id, 100));
    let Some(Step::Vote(voters, Some(news))) = members.poll(later, &seen).step else {
        panic!("the learner has caught up")
    };
    assert_eq!(voters, [1, 2, id].into());
    assert!(news.contains("member 3"), "{news}");
}

#[test]
fn a_directory_that_is_restored_in_time_stays_a_member() {
    let mut members = Members::new(REJOIN_AFTER_MS);
    let mut seen = three();
    seen.nodes.insert(id_of(3, 1), at(3)); // it was being admitted
    let step = members.poll(Moment(0), &seen).step;
    assert_eq!(step, Some(Step::Forget([id_of(3, 1)].into())));
    // Once the new incarnation votes, the old directory is refused.
    seen.voters = vec![[1, 2, id_of(3, 1)].into()];
    seen.nodes.remove(&3);
    let look = members.poll(Moment(0), &seen);
    assert!(
        matches!(state(&look, 3), MemberState::Unfit(why) if why.contains("old data directory"))
    );
    assert_eq!(look.step, None);
}

#[test]
fn a_member_moves_with_its_directory_or_without() {
    let mut members = Members::new(REJOIN_AFTER_MS);
    let mut seen = three();
    wish(&mut seen, 3, "new:1");
    seen.answers.remove(&at(3));
    assert_eq!(
        members.poll(Moment(0), &seen).step,
        None,
        "no process answers"
    );
    seen.answers
        .insert("new:1".into(), facts(3, Stage::Running, 0));
    let step = members.poll(Moment(0), &seen).step;
    assert_eq!(step, Some(Step::Redirect(3, "new:1".into())));
    seen.answers
        .insert("new:1".into(), facts(3, Stage::Blank, 0));
    let place = MemberAddress {
        id: 3,
        address: "new:1".into(),
    };
    let step = members.poll(Moment(0), &seen).step;
    assert_eq!(
        step,
        Some(Step::Adopt(place, 2)),
        "at once: it was asked for"
    );
}

#[test]
fn a_directory_may_be_moved_but_not_copied() {
    let mut members = Members::new(REJOIN_AFTER_MS);
    let mut seen = three();
    let there = facts(3, Stage::Running, 0);
    wish(&mut seen, 3, "new:1");
    seen.answers.insert("new:1".into(), there.clone());
    let redirect = Some(Step::Redirect(3, "new:1".into()));
    let one = members.poll(Moment(0), &seen).step;
    assert_eq!(one, redirect, "one program, at two addresses");

    let copy = MemberFacts { start: 9, ..there };
    seen.answers.insert("new:1".into(), copy.clone());
    let look = members.poll(Moment(0), &seen);
    assert_eq!(look.step, None, "it runs twice");
    let why = state(&look, 3).to_string();
    assert!(why.contains("also runs at m3:1"), "{why}");
    let refused = may_come(&seen, 3, "new:1", Some(&copy)).unwrap_err();
    assert!(refused.to_string().contains("also runs"), "{refused}");

    // The original is stopped, and the copy was made before that.
    seen.answers.remove(&at(3));
    assert_eq!(members.poll(Moment(0), &seen).step, redirect);
    let older = MemberFacts {
        last_index: 99,
        ..copy
    };
    seen.answers.insert("new:1".into(), older);
    let look = members.poll(Moment(0), &seen);
    assert_eq!(look.step, None, "it has forgotten an entry");
    let why = state(&look, 3).to_string();
    assert!(why.contains("ends at entry 99"), "{why}");
}

#[test]
fn an_old_request_does_not_declare_a_directory_lost() {
    let mut members = Members::new(REJOIN_AFTER_MS);
    let mut seen = three();
    let well = facts(3, Stage::Running, 0);
    let empty = facts(3, Stage::Blank, 0);
    members.on_request(3, Some(&well));
    wish(&mut seen, 3, &at(3));
    assert_eq!(members.poll(Moment(0), &seen).step, None);
    seen.answers.insert(at(3), empty.clone());
    let look = members.poll(Moment(0), &seen);
    assert_eq!(state(&look, 3), &MemberState::Empty(REJOIN_AFTER_MS));

    // The operator now declares it lost. That holds until another directory answers there.
    members.on_request(3, Some(&empty));
    let look = members.poll(Moment(0), &seen);
    assert_eq!(state(&look, 3), &MemberState::Empty(0));
    seen.answers.insert(at(3), well);
    assert_eq!(members.poll(Moment(0), &seen).step, None);
    seen.answers.insert(at(3), empty);
    let look = members.poll(Moment(0), &seen);
    assert_eq!(state(&look, 3), &MemberState::Empty(REJOIN_AFTER_MS));
}

#[test]
fn a_member_that_is_leaving_does_not_count_for_the_quorum() {
    let mut seen = three();
    for member in [1, 2] {
        assert_eq!(may_leave(&seen, member), Ok(()));
        wish(&mut seen, member, "");
    }
    let refused = may_leave(&seen, 3).unwrap_err();
    assert_eq!(refused.code, control_state::RefusalCode::StillUsed);
    assert_eq!(may_leave(&seen, 2), Ok(()), "it is leaving");
}

#[test]
fn a_member_is_not_removed_while_the_quorum_needs_it() {
    let mut members = Members::new(REJOIN_AFTER_MS);
    let mut seen = three();
    wish(&mut seen, 3, "");
    let mut lonely = seen.clone();
    lonely.answers.remove(&at(2));
    let look = members.poll(Moment(0), &lonely);
    assert_eq!(
        (state(&look, 3), look.step.clone()),
        (&MemberState::Needed, None)
    );
    let look = members.poll(Moment(0), &seen);
    assert!(matches!(look.step, Some(Step::Vote(voters, _)) if voters == [1, 2].into()));

    // The leader is removed last.
    wish(&mut seen, 1, "");
    assert!(matches!(
        members.poll(Moment(0), &seen).step,
        Some(Step::Vote(..))
    ));
    seen.voters = vec![[1, 2].into()];
    seen.nodes.remove(&3);
    assert_eq!(members.poll(Moment(0), &seen).step, Some(Step::HandOver));

    // A removed member stays out, whatever the configuration says, and can return only with an empty directory.
    let look = members.poll(Moment(0), &seen);
    assert!(look.members.iter().all(|m| m.at.id != 3));
    wish(&mut seen, 3, &at(3));
    let look = members.poll(Moment(0), &seen);
    assert!(matches!(state(&look, 3), MemberState::Unfit(_)), "{look:?}");
}

#[test]
fn a_process_with_the_wrong_id_or_cluster_is_reported() {
    let mut seen = three();
    seen.answers.insert(at(2), facts(3, Stage::Running, 0));
    let other = MemberFacts {
        cluster: Uuid::from_u128(2),
        ..facts(3, Stage::Running, 0)
    };
    seen.answers.insert(at(3), other);
    let look = Members::new(REJOIN_AFTER_MS).poll(Moment(0), &seen);
    let why = |member| state(&look, member).to_string();
    assert!(
        why(2).contains("is configured as member 3 there"),
        "{}",
        why(2)
    );
    assert!(why(3).contains("belongs to cluster"), "{}", why(3));
    assert_eq!(look.step, None);
}

#[test]
fn a_diverged_member_is_reported_and_does_not_count() {
    let mut seen = three();
    let all = [1, 2, 3].into();
    seen.answers.remove(&at(2));
    assert!(seen.can_go_on(&all));
    let parted = MemberFacts {
        doubt: Doubt::Parted,
        ..facts(3, Stage::Running, 0)
    };
    seen.answers.insert(at(3), parted);
    assert!(!seen.can_go_on(&all));
    let look = Members::new(REJOIN_AFTER_MS).poll(Moment(0), &seen);
    let why = state(&look, 3).to_string();
    assert!(why.contains("that the others have lost"), "{why}");
}

#[test]
fn the_transfer_target_has_the_longest_log_and_enough_votes() {
    let mut seen = three();
    seen.matched.insert(3, 99);
    assert_eq!(transfer_target(&seen, None), Ok(2));
    assert_eq!(transfer_target(&seen, Some(3)), Ok(3));
    assert_eq!(
        transfer_target(&seen, Some(7)).unwrap_err().code,
        control_state::RefusalCode::NotFound
    );
    wish(&mut seen, 2, "");
    assert_eq!(
        transfer_target(&seen, None),
        Ok(3),
        "the other member is being removed"
    );
    seen.answers.clear();
    assert!(transfer_target(&seen, None).is_err());

    let mut four = three();
    four.voters[0].insert(4);
    four.nodes.insert(4, at(4));
    four.answers.insert(at(4), facts(4, Stage::Running, 0));
    let refused = transfer_target(&four, None).unwrap_err();
    assert!(refused.remedy.contains("elect"), "{refused:?}");
    let mut changing = three();
    changing.voters.push([1, 2].into());
    assert!(transfer_target(&changing, Some(2)).is_err());
}

#[derive(Clone, Copy, Debug)]
enum Happening {
    /// The leader polls and takes the next step, or dies before any other member learns of it.
    Poll {
        dies: bool,
    },
    /// Time passes, and entries are written.
    Time,
    /// Another member becomes the leader.
    Elect(u64),
    /// A member goes offline, or returns.
    Switch(u64),
    /// A directory is lost, or the previous one is restored.
    Lose(u64),
    PutBack(u64),
    /// A member's disks move to its other machine.
    Swap(u64),
    /// The operator adds a member at one of its addresses, or removes it.
    Want(u64, usize),
    Dismiss(u64),
    /// One member recovers the cluster alone (`--recover`).
    Recover(u64),
    /// A metadata backup is uploaded; or all members are lost, and one is restored from the backup.
    Ship,
    LoseAll(u64),
}

fn any_happening() -> impl Strategy<Value = Happening> {
    let member = || 1..=MEMBERS;
    prop_oneof![
        12 => proptest::bool::weighted(0.2).prop_map(|dies| Happening::Poll { dies }),
        6 => Just(Happening::Time),
        2 => member().prop_map(Happening::Elect),
        2 => member().prop_map(Happening::Switch),
        2 => member().prop_map(Happening::Lose),
        1 => member().prop_map(Happening::PutBack),
        1 => member().prop_map(Happening::Swap),
        1 => (member(), 0..2usize).prop_map(|(member, place)| Happening::Want(member, place)),
        1 => member().prop_map(Happening::Dismiss),
        1 => member().prop_map(Happening::Recover),
        1 => Just(Happening::Ship),
        1 => proptest::option::weighted(0.2, member())
            .prop_map(|member| member.map_or(Happening::Time, Happening::LoseAll)),
    ]
}

fn world_after(mut world: World, history: Vec<Happening>) -> World {
    for happening in history {
        match happening {
            Happening::Poll { dies } => world.poll(dies),
            Happening::Time => world.pass(),
            Happening::Elect(member) => world.elect(member),
            Happening::Switch(member) => world.switch(member),
            Happening::Lose(member) => world.lose(member),
            Happening::PutBack(member) => world.put_back(member),
            Happening::Swap(member) => world.swap(member),
            Happening::Want(member, place) => world.want(member, place),
            Happening::Dismiss(member) => world.dismiss(member),
            Happening::Recover(member) => world.recover(member),
            Happening::Ship => world.ship(),
            Happening::LoseAll(member) => world.lose_all(member),
        }
        world.check();
    }
    world
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, ..ProptestConfig::default() })]

    #[test]
    fn no_committed_entry_is_lost_and_all_requests_take_effect(
        history in proptest::collection::vec(any_happening(), 1..80),
    ) {
        world_after(World::begin(None), history).settle();
    }
}

/// `cargo xtask trace` checks the recorded histories against `tla/TraceMembers.tla`.
#[test]
fn runs_of_members_are_recorded() {
    let mut runner = TestRunner::deterministic();
    let histories = proptest::collection::vec(any_happening(), RECORDED_HAPPENINGS);
    let mut text = String::new();
    for member in (1..=3).cycle().take(RECORDED) {
        let mut world = World::begin(Some(Vec::new()));
        if member > 1 {
            // Its disk moves to its other machine, and the operator announces the new address.
            world.swap(member);
            world.want(member, 1);
        }
        let history = histories.new_tree(&mut runner).expect("any will do");
        let world = world_after(world, history.current());
        text += &world.recorded.expect("it was asked for").join("\n");
        text += "\n\n";
    }
    print!("\n{text}");
    for event in [
        "adopt", "teach", "redirect", "forget", "vote", "settle", "elect", "entry", "learn",
        "wish", "lose", "back", "move", "down", "up", "recover", "ship", "restore",
    ] {
        assert!(text.contains(&format!("[a |-> \"{event}\"")), "no {event}");
    }
}
