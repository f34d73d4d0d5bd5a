//! Tests replica moves with random sequences of operations, in which drains start and stop, disks are lost, and
//! requests arrive late. Every volume must still reach a valid placement.

use super::world::{STORES, World};
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;

/// The number of recorded histories, and the number of steps in each.
const RECORDED: usize = 12;
const RECORDED_OPERATIONS: usize = 300;

#[derive(Clone, Copy, Debug)]
enum Operation {
    /// The leader plans, and begins one move.
    Poll(usize),
    /// A store creates or removes a slice.
    Serve(u32, usize),
    /// A slice is resilvered.
    Fill(usize),
    /// The holder requests another in-sync set. metad replies in a separate `Answer` step.
    Ask(usize),
    Answer(usize),
    /// Another host takes the volume.
    Take(usize),
    /// A drain of a store begins or is cancelled.
    Want(u32, bool),
    /// A disk is lost.
    Lose(u32),
}

fn any_operation() -> impl Strategy<Value = Operation> {
    let store = || 1..=STORES;
    let which = || 0..12usize;
    prop_oneof![
        6 => which().prop_map(Operation::Poll),
        9 => (store(), which()).prop_map(|(store, which)| Operation::Serve(store, which)),
        6 => which().prop_map(Operation::Fill),
        8 => which().prop_map(Operation::Ask),
        5 => which().prop_map(Operation::Answer),
        1 => which().prop_map(Operation::Take),
        3 => (store(), any::<bool>()).prop_map(|(store, people)| Operation::Want(store, people)),
        1 => store().prop_map(Operation::Lose),
    ]
}

fn world_after(mut world: World, history: Vec<Operation>) -> World {
    for operation in history {
        match operation {
            Operation::Poll(which) => drop(world.poll(which)),
            Operation::Serve(store, which) => drop(world.serve(store, which)),
            Operation::Fill(which) => drop(world.fill(which)),
            Operation::Ask(which) => drop(world.ask(which)),
            Operation::Answer(which) => drop(world.answer(which)),
            Operation::Take(which) => world.take(which),
            Operation::Want(store, by_people) => world.want(store, by_people),
            Operation::Lose(store) => world.lose(store),
        }
    }
    world
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn volumes_reach_a_valid_placement_whatever_is_drained(
        replicas in 2..=3u8,
        with_clone: bool,
        history in proptest::collection::vec(any_operation(), 1..120),
    ) {
        world_after(World::begin(replicas, with_clone), history).settle();
    }
}

fn record(replicas: u8, with_clone: bool) {
    let mut runner = TestRunner::deterministic();
    let histories = proptest::collection::vec(any_operation(), RECORDED_OPERATIONS);
    let mut text = String::new();
    for _ in 0..RECORDED {
        let history = histories.new_tree(&mut runner).expect("any will do");
        let world = world_after(World::begin(replicas, with_clone), history.current());
        text += &world.recorded.join("\n");
        text += "\n\n";
    }
    print!("\n{text}");
    for event in [
        "place", "tell", "make", "gone", "fill", "ask", "commit", "unseated", "take", "drain",
        "undrain", "lose",
    ] {
        assert!(text.contains(&format!("[a |-> \"{event}\"")), "no {event}");
    }
}

/// `cargo xtask trace` checks the recorded histories against `tla/TraceDispatcher.tla`.
#[test]
fn runs_of_a_volume_that_moves_are_recorded() {
    record(3, false);
}

/// These histories are checked in the same way.
#[test]
fn runs_of_a_volume_that_moves_with_its_clone_are_recorded() {
    record(2, true);
}
