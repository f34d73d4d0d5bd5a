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
const RECORDED_EVENTS: usize = 100;

fn at(member: u64) -> String {
    format!("m{member}:1")
}

fn member_info(id: u64, stage: Stage, incarnation: u16) -> MemberInfo {
    MemberInfo {
        id,
        stage,
        cluster: if stage == Stage::Blank {
            Uuid::nil()
        } else {
            CLUSTER
        },
        incarnation,
        lineage: 1,
        start: id,
        last_index: 100,
        directory_state: DirectoryState::Normal,
    }
}

/// Builds the first member's view of three healthy members.
fn three() -> MembershipView {
    let all = || 1..=3;
    MembershipView {
        us: 1,
        identity: MemberIdentity::first(CLUSTER),
        voters: vec![all().collect()],
        nodes: all().map(|id| (id, at(id))).collect(),
        last_index: 100,
        matched: all().map(|id| (id, 100)).collect(),
        requests: BTreeMap::new(),
        configured: all()
            .map(|id| MemberAddress {
                id,
                address: at(id),
            })
            .collect(),
        answers: all()
            .map(|id| (at(id), member_info(id, Stage::Running, 0)))
            .collect(),
    }
}

fn add_request(view: &mut MembershipView, member: u64, address: &str) {
    let over = view.last_incarnation_for(member, address);
    let address = address.to_owned();
    view.requests.insert(
        member,
        DesiredMember {
            address,
            last_incarnation: over,
        },
    );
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
    assert!(look.members.iter().all(|m| m.state == MemberState::Voter));
}

#[test]
fn an_emptied_member_is_admitted_as_a_new_incarnation_after_a_delay() {
    let mut members = Members::new(REJOIN_AFTER_MS);
    let mut view = three();
    view.answers.insert(at(3), member_info(3, Stage::Blank, 0));
    let look = members.poll(Moment(0), &view);
    assert_eq!(
        (state(&look, 3), look.step.clone()),
        (&MemberState::Empty(60_000), None)
    );
    let later = Moment(0).plus_ms(REJOIN_AFTER_MS);
    let index = MemberAddress {
        id: 3,
        address: at(3),
    };
    assert_eq!(members.poll(later, &view).step, Some(Step::Adopt(index, 1)));

    let id = id_of(3, 1);
    view.answers.insert(at(3), member_info(3, Stage::Fresh, 1));
    assert_eq!(
        members.poll(later, &view).step,
        Some(Step::AddLearner(id, at(3)))
    );
    view.nodes.insert(id, at(3));
    view.matched.insert(id, 40);
    let look = members.poll(later, &view);
    assert_eq!(
        (state(&look, 3), look.step.clone()),
        (&MemberState::Learner(60), None)
    );
    // The learner need not have the entries that were written since it was first seen.
    (view.last_index, _) = (130, view.matched.insert(id, 100));
    let Some(Step::SetVoters(voters, Some(event_text))) = members.poll(later, &view).step else {
        panic!("the learner has caught up")
    };
    assert_eq!(voters, [1, 2, id].into());
    assert!(event_text.contains("member 3"), "{event_text}");
}

#[test]
fn a_directory_that_is_restored_in_time_stays_a_member() {
    let mut members = Members::new(REJOIN_AFTER_MS);
    let mut view = three();
    view.nodes.insert(id_of(3, 1), at(3)); // it was being admitted
    let step = members.poll(Moment(0), &view).step;
    assert_eq!(step, Some(Step::RemoveLearners([id_of(3, 1)].into())));
    // Once the new incarnation votes, the old directory is refused.
    view.voters = vec![[1, 2, id_of(3, 1)].into()];
    view.nodes.remove(&3);
    let look = members.poll(Moment(0), &view);
    assert!(
        matches!(state(&look, 3), MemberState::Unusable(reason) if reason.contains("old data directory"))
    );
    assert_eq!(look.step, None);
}

#[test]
fn a_member_moves_with_its_directory_or_without() {
    let mut members = Members::new(REJOIN_AFTER_MS);
    let mut view = three();
    add_request(&mut view, 3, "new:1");
    view.answers.remove(&at(3));
    assert_eq!(
        members.poll(Moment(0), &view).step,
        None,
        "no process answers"
    );
    view.answers
        .insert("new:1".into(), member_info(3, Stage::Running, 0));
    let step = members.poll(Moment(0), &view).step;
    assert_eq!(step, Some(Step::SetAddress(3, "new:1".into())));
    view.answers
        .insert("new:1".into(), member_info(3, Stage::Blank, 0));
    let index = MemberAddress {
        id: 3,
        address: "new:1".into(),
    };
    let step = members.poll(Moment(0), &view).step;
    assert_eq!(
        step,
        Some(Step::Adopt(index, 2)),
        "at once: it was asked for"
    );
}

#[test]
fn a_directory_may_be_moved_but_not_copied() {
    let mut members = Members::new(REJOIN_AFTER_MS);
    let mut view = three();
    let there = member_info(3, Stage::Running, 0);
    add_request(&mut view, 3, "new:1");
    view.answers.insert("new:1".into(), there.clone());
    let redirect = Some(Step::SetAddress(3, "new:1".into()));
    let one = members.poll(Moment(0), &view).step;
    assert_eq!(one, redirect, "one program, at two addresses");

    let copy = MemberInfo { start: 9, ..there };
    view.answers.insert("new:1".into(), copy.clone());
    let look = members.poll(Moment(0), &view);
    assert_eq!(look.step, None, "it runs twice");
    let reason = state(&look, 3).to_string();
    assert!(reason.contains("also runs at m3:1"), "{reason}");
    let refused = check_add(&view, 3, "new:1", Some(&copy)).unwrap_err();
    assert!(refused.to_string().contains("also runs"), "{refused}");

    // The original is stopped, and the copy was made before that.
    view.answers.remove(&at(3));
    assert_eq!(members.poll(Moment(0), &view).step, redirect);
    let older = MemberInfo {
        last_index: 99,
        ..copy
    };
    view.answers.insert("new:1".into(), older);
    let look = members.poll(Moment(0), &view);
    assert_eq!(look.step, None, "it has forgotten an entry");
    let reason = state(&look, 3).to_string();
    assert!(reason.contains("ends at entry 99"), "{reason}");
}

#[test]
fn an_old_request_does_not_declare_a_directory_lost() {
    let mut members = Members::new(REJOIN_AFTER_MS);
    let mut view = three();
    let well = member_info(3, Stage::Running, 0);
    let empty = member_info(3, Stage::Blank, 0);
    members.on_request(3, Some(&well));
    add_request(&mut view, 3, &at(3));
    assert_eq!(members.poll(Moment(0), &view).step, None);
    view.answers.insert(at(3), empty.clone());
    let look = members.poll(Moment(0), &view);
    assert_eq!(state(&look, 3), &MemberState::Empty(REJOIN_AFTER_MS));

    // The operator now declares it lost. That holds until another directory answers there.
    members.on_request(3, Some(&empty));
    let look = members.poll(Moment(0), &view);
    assert_eq!(state(&look, 3), &MemberState::Empty(0));
    view.answers.insert(at(3), well);
    assert_eq!(members.poll(Moment(0), &view).step, None);
    view.answers.insert(at(3), empty);
    let look = members.poll(Moment(0), &view);
    assert_eq!(state(&look, 3), &MemberState::Empty(REJOIN_AFTER_MS));
}

#[test]
fn a_member_that_is_leaving_does_not_count_for_the_quorum() {
    let mut view = three();
    for member in [1, 2] {
        assert_eq!(check_remove(&view, member), Ok(()));
        add_request(&mut view, member, "");
    }
    let refused = check_remove(&view, 3).unwrap_err();
    assert_eq!(refused.code, control_state::RefusalCode::StillUsed);
    assert_eq!(check_remove(&view, 2), Ok(()), "it is leaving");
}

#[test]
fn a_member_is_not_removed_while_the_quorum_needs_it() {
    let mut members = Members::new(REJOIN_AFTER_MS);
    let mut view = three();
    add_request(&mut view, 3, "");
    let mut lonely = view.clone();
    lonely.answers.remove(&at(2));
    let look = members.poll(Moment(0), &lonely);
    assert_eq!(
        (state(&look, 3), look.step.clone()),
        (&MemberState::NeededForQuorum, None)
    );
    let look = members.poll(Moment(0), &view);
    assert!(matches!(look.step, Some(Step::SetVoters(voters, _)) if voters == [1, 2].into()));

    // The leader is removed last.
    add_request(&mut view, 1, "");
    assert!(matches!(
        members.poll(Moment(0), &view).step,
        Some(Step::SetVoters(..))
    ));
    view.voters = vec![[1, 2].into()];
    view.nodes.remove(&3);
    assert_eq!(
        members.poll(Moment(0), &view).step,
        Some(Step::TransferLeadership)
    );

    // A removed member stays out, whatever the configuration says, and can return only with an empty directory.
    let look = members.poll(Moment(0), &view);
    assert!(look.members.iter().all(|m| m.at.id != 3));
    add_request(&mut view, 3, &at(3));
    let look = members.poll(Moment(0), &view);
    assert!(
        matches!(state(&look, 3), MemberState::Unusable(_)),
        "{look:?}"
    );
}

#[test]
fn a_process_with_the_wrong_id_or_cluster_is_reported() {
    let mut view = three();
    view.answers
        .insert(at(2), member_info(3, Stage::Running, 0));
    let other = MemberInfo {
        cluster: Uuid::from_u128(2),
        ..member_info(3, Stage::Running, 0)
    };
    view.answers.insert(at(3), other);
    let look = Members::new(REJOIN_AFTER_MS).poll(Moment(0), &view);
    let reason = |member| state(&look, member).to_string();
    assert!(
        reason(2).contains("is configured as member 3 there"),
        "{}",
        reason(2)
    );
    assert!(reason(3).contains("belongs to cluster"), "{}", reason(3));
    assert_eq!(look.step, None);
}

#[test]
fn a_diverged_member_is_reported_and_does_not_count() {
    let mut view = three();
    let all = [1, 2, 3].into();
    view.answers.remove(&at(2));
    assert!(view.has_quorum(&all));
    let parted = MemberInfo {
        directory_state: DirectoryState::Diverged,
        ..member_info(3, Stage::Running, 0)
    };
    view.answers.insert(at(3), parted);
    assert!(!view.has_quorum(&all));
    let look = Members::new(REJOIN_AFTER_MS).poll(Moment(0), &view);
    let reason = state(&look, 3).to_string();
    assert!(reason.contains("that the others have lost"), "{reason}");
}

#[test]
fn the_transfer_target_has_the_longest_log_and_enough_votes() {
    let mut view = three();
    view.matched.insert(3, 99);
    assert_eq!(transfer_target(&view, None), Ok(2));
    assert_eq!(transfer_target(&view, Some(3)), Ok(3));
    assert_eq!(
        transfer_target(&view, Some(7)).unwrap_err().code,
        control_state::RefusalCode::NotFound
    );
    add_request(&mut view, 2, "");
    assert_eq!(
        transfer_target(&view, None),
        Ok(3),
        "the other member is being removed"
    );
    view.answers.clear();
    assert!(transfer_target(&view, None).is_err());
    let refused = transfer_target(&view, Some(3)).unwrap_err().to_string();
    assert!(refused.contains("3 of metad does not answer"), "{refused}");

    let mut four = three();
    four.voters[0].insert(4);
    four.nodes.insert(4, at(4));
    four.answers
        .insert(at(4), member_info(4, Stage::Running, 0));
    let refused = transfer_target(&four, None).unwrap_err();
    assert!(refused.remedy.contains("elect"), "{refused:?}");
    let mut changing = three();
    changing.voters.push([1, 2].into());
    assert!(transfer_target(&changing, Some(2)).is_err());
}

#[derive(Clone, Copy, Debug)]
enum Event {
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
    Add(u64, usize),
    Remove(u64),
    /// One member recovers the cluster alone (`--recover`).
    Recover(u64),
    /// A metadata backup is uploaded; or all members are lost, and one is restored from the backup.
    Upload,
    LoseAll(u64),
}

fn any_event() -> impl Strategy<Value = Event> {
    let member = || 1..=MEMBERS;
    prop_oneof![
        12 => proptest::bool::weighted(0.2).prop_map(|dies| Event::Poll { dies }),
        6 => Just(Event::Time),
        2 => member().prop_map(Event::Elect),
        2 => member().prop_map(Event::Switch),
        2 => member().prop_map(Event::Lose),
        1 => member().prop_map(Event::PutBack),
        1 => member().prop_map(Event::Swap),
        1 => (member(), 0..2usize).prop_map(|(member, index)| Event::Add(member, index)),
        1 => member().prop_map(Event::Remove),
        1 => member().prop_map(Event::Recover),
        1 => Just(Event::Upload),
        1 => proptest::option::weighted(0.2, member())
            .prop_map(|member| member.map_or(Event::Time, Event::LoseAll)),
    ]
}

fn world_after(mut world: World, history: Vec<Event>) -> World {
    for event in history {
        match event {
            Event::Poll { dies } => world.poll(dies),
            Event::Time => world.pass(),
            Event::Elect(member) => world.elect(member),
            Event::Switch(member) => world.switch(member),
            Event::Lose(member) => world.lose(member),
            Event::PutBack(member) => world.put_back(member),
            Event::Swap(member) => world.swap(member),
            Event::Add(member, index) => world.request_add(member, index),
            Event::Remove(member) => world.request_removal(member),
            Event::Recover(member) => world.recover(member),
            Event::Upload => world.upload_backup(),
            Event::LoseAll(member) => world.lose_all(member),
        }
        world.check();
    }
    world
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, ..ProptestConfig::default() })]

    #[test]
    fn no_committed_entry_is_lost_and_all_requests_take_effect(
        history in proptest::collection::vec(any_event(), 1..80),
    ) {
        world_after(World::begin(None), history).settle();
    }
}

/// `cargo xtask trace` checks the recorded histories against `tla/TraceMembers.tla`.
#[test]
fn runs_of_members_are_recorded() {
    let mut runner = TestRunner::deterministic();
    let histories = proptest::collection::vec(any_event(), RECORDED_EVENTS);
    let mut text = String::new();
    for member in (1..=3).cycle().take(RECORDED) {
        let mut world = World::begin(Some(Vec::new()));
        if member > 1 {
            // Its disk moves to its other machine, and the operator announces the new address.
            world.swap(member);
            world.request_add(member, 1);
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
