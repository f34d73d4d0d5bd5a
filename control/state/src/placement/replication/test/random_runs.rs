//! Random histories of a small cluster. Servers are added, drained, uncordoned and lost, and replica counts change, all
//! during moves.

use super::model::{Model, Operation, REPLICAS_MAX, rebalancing, with_family};
use crate::AdminState;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

/// The histories are the same in every run, and take about a tenth of a second each.
const HISTORIES: u32 = 200;

fn any_operation() -> impl Strategy<Value = Operation> {
    let which = || 0..60usize;
    let stands =
        |admin_state| which().prop_map(move |at| Operation::SetAdminState(at, admin_state));
    prop_oneof![
        6 => prop::collection::vec(which(), 1..8).prop_map(Operation::Work),
        2 => Just(Operation::Rest),
        3 => stands(AdminState::Draining),
        1 => stands(AdminState::Cordoned),
        2 => stands(AdminState::Active),
        2 => which().prop_map(Operation::Lose),
        1 => Just(Operation::Add),
        2 => (which(), 2..=REPLICAS_MAX).prop_map(|(at, n)| Operation::Replicas(at, n)),
        2 => which().prop_map(Operation::Clone),
    ]
}

fn any_operation_with_s3() -> impl Strategy<Value = Operation> {
    let s3 = (0..60usize, 1..REPLICAS_MAX, prop::bool::weighted(0.75));
    prop_oneof![4 => any_operation(), 1 => s3.prop_map(|(at, n, has_s3)| Operation::S3Replica(at, n, has_s3))]
}

fn any_operation_with_flatten() -> impl Strategy<Value = Operation> {
    prop_oneof![12 => any_operation(), 1 => (0..60usize).prop_map(Operation::Flatten)]
}

fn any_operation_with_rebalance() -> impl Strategy<Value = Operation> {
    prop_oneof![6 => any_operation(), 1 => prop::bool::weighted(0.7).prop_map(Operation::Rebalance)]
}

/// Drains overtake each other here, because the cluster never rests.
fn any_operation_with_outage() -> impl Strategy<Value = Operation> {
    let which = || 0..60usize;
    prop_oneof![
        8 => prop::collection::vec(which(), 1..8).prop_map(Operation::Work),
        5 => which().prop_map(|at| Operation::SetAdminState(at, AdminState::Draining)),
        2 => which().prop_map(|at| Operation::SetAdminState(at, AdminState::Active)),
        6 => (which(), which()).prop_map(|(volume, store)| Operation::Outage(volume, store)),
        1 => which().prop_map(Operation::Lose),
        1 => Just(Operation::Add),
        1 => (which(), 1..=REPLICAS_MAX).prop_map(|(at, n)| Operation::Replicas(at, n)),
        1 => which().prop_map(Operation::Flatten),
        1 => any::<bool>().prop_map(Operation::Rebalance),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: HISTORIES, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn no_history_of_a_small_cluster_ends_in_waiting(
        servers in 3..=6u32,
        replicas in 2..=REPLICAS_MAX,
        history in prop::collection::vec(any_operation(), 1..24),
    ) {
        let mut model = Model::new(servers, replicas);
        history.iter().for_each(|operation| model.perform(operation));
        model.end();
    }

    #[test]
    fn no_history_with_outages_in_a_tree_of_clones_ends_in_waiting(
        servers in 3..=4u32,
        replicas in 1..=2u8,
        parents in prop::collection::vec(0..60usize, 2..=4),
        history in prop::collection::vec(any_operation_with_outage(), 8..40),
    ) {
        let mut model = with_family(servers, replicas, &parents);
        history.iter().for_each(|operation| model.perform(operation));
        model.end();
    }

    #[test]
    fn no_history_with_flattens_ends_in_waiting(
        servers in 3..=6u32,
        replicas in 2..=REPLICAS_MAX,
        history in prop::collection::vec(any_operation_with_flatten(), 1..24),
    ) {
        let mut model = Model::new(servers, replicas);
        model.perform(&Operation::Clone(0));
        history.iter().for_each(|operation| model.perform(operation));
        model.end();
    }

    #[test]
    fn no_history_with_rebalances_ends_in_waiting(
        replicas in 2..=REPLICAS_MAX,
        history in prop::collection::vec(any_operation_with_rebalance(), 1..12),
    ) {
        let mut model = rebalancing(replicas);
        history.iter().for_each(|operation| model.perform(operation));
        model.end();
    }

    #[test]
    fn no_history_with_s3_replicas_ends_in_waiting(
        servers in 2..=5u32,
        replicas in 1..=2u8,
        history in prop::collection::vec(any_operation_with_s3(), 1..24),
    ) {
        let mut model = Model::new(servers, replicas);
        model.perform(&Operation::S3Replica(0, 1, true));
        history.iter().for_each(|operation| model.perform(operation));
        model.end();
    }
}
