//! Random histories of a small cluster. Servers are added, drained, uncordoned and lost, stores fill up, replicas fall out
//! of sync, and clones, S3 replicas and replica counts change, all during moves.

use super::model::{Model, Operation, REPLICAS_MAX};
use super::{cloned_as, lab_of};
use crate::test::{VOL, volume};
use crate::{AdminState, NewVolume};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

/// The histories are the same in every run, unless `UBS_HISTORIES` and `UBS_HISTORY_SEED` choose others.
fn config() -> ProptestConfig {
    let number = |name, default: u32| std::env::var(name).map_or(default, |it| it.parse().unwrap());
    ProptestConfig {
        cases: number("UBS_HISTORIES", 600),
        rng_seed: RngSeed::Fixed(number("UBS_HISTORY_SEED", 1).into()),
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

fn any_operation() -> impl Strategy<Value = Operation> {
    let which = || 0..60usize;
    let stands =
        |admin_state| which().prop_map(move |at| Operation::SetAdminState(at, admin_state));
    let s3 = (which(), 1..REPLICAS_MAX, prop::bool::weighted(0.75));
    prop_oneof![
        16 => prop::collection::vec(which(), 1..8).prop_map(Operation::Work),
        2 => Just(Operation::Rest),
        8 => stands(AdminState::Draining),
        1 => stands(AdminState::Cordoned),
        4 => stands(AdminState::Active),
        3 => which().prop_map(Operation::Lose),
        6 => (which(), which()).prop_map(|(volume, store)| Operation::Outage(volume, store)),
        2 => Just(Operation::Add),
        3 => (which(), 1..=REPLICAS_MAX).prop_map(|(at, n)| Operation::Replicas(at, n)),
        2 => which().prop_map(Operation::Clone),
        1 => which().prop_map(Operation::Flatten),
        2 => prop::bool::weighted(0.7).prop_map(Operation::Rebalance),
        2 => s3.prop_map(|(at, n, has_s3)| Operation::S3Replica(at, n, has_s3)),
        4 => (which(), prop_oneof![Just(0), 50..=100u64]).prop_map(|(at, percent)| Operation::Fill(at, percent)),
        3 => (which(), 0..=100u64).prop_map(|(at, percent)| Operation::Write(at, percent)),
    ]
}

/// How the volume is spread at first.
#[derive(Clone, Copy, Debug)]
enum Stride {
    Narrowest,
    OnEveryServer,
    /// A widening has many steps, so few histories have one.
    Auto,
}

fn start(servers: u32, replicas: u8, stride: Stride, parents: &[usize]) -> Model {
    let servers = servers.max(replicas.into());
    let stride = match stride {
        Stride::Narrowest => Some(replicas.into()),
        Stride::OnEveryServer => Some(servers.try_into().unwrap()),
        Stride::Auto => None,
    };
    let mut it = lab_of(
        servers,
        NewVolume {
            replicas,
            stride,
            size_bytes: 24 << 30,
            ..volume("v")
        },
    );
    cloned_as(&mut it, &[]);
    let (mut model, mut family) = (Model::of(it), vec![VOL]);
    for parent in parents {
        family.extend(model.make_clone(family[parent % family.len()]));
    }
    model
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn no_history_ends_with_a_stalled_move(
        servers in 2..=6u32,
        replicas in 1..=REPLICAS_MAX,
        stride in prop_oneof![10 => Just(Stride::Narrowest), 8 => Just(Stride::OnEveryServer), 1 => Just(Stride::Auto)],
        parents in prop::collection::vec(0..60usize, 0..=3),
        history in prop::collection::vec(any_operation(), 1..32),
    ) {
        let mut model = start(servers, replicas, stride, &parents);
        history.iter().for_each(|operation| model.perform(operation));
        model.end();
    }
}

/// Histories that once ended with a stalled or an endless move.
mod found {
    use super::Operation::{
        Add, Clone, Fill, Lose, Outage, Rebalance, Replicas, Rest, S3Replica, SetAdminState, Work,
        Write,
    };
    use super::{Model, Operation, Stride, start};
    use crate::AdminState::{Active, Draining};

    fn ends(mut model: Model, history: &[Operation]) {
        history.iter().for_each(|it| model.perform(it));
        model.end();
    }

    #[test]
    fn a_clone_leaves_a_lost_target_that_its_parent_does_not_split() {
        let history = [
            Lose(2),
            Replicas(0, 1),
            Lose(0),
            Work(vec![0]),
            Rest,
            SetAdminState(5, Draining),
            Add,
            Work(vec![0; 3]),
            Lose(19),
            Add,
        ];
        ends(start(5, 2, Stride::Narrowest, &[0, 0]), &history);
    }

    #[test]
    fn a_clone_splits_a_replica_that_keeps_it_from_following_its_parent() {
        let history = [
            S3Replica(2, 1, false),
            SetAdminState(2, Draining),
            Clone(20),
            SetAdminState(21, Draining),
            Lose(3),
        ];
        ends(start(5, 3, Stride::OnEveryServer, &[]), &history);
    }

    #[test]
    fn a_replacement_beside_an_s3_slice_does_not_make_its_group_surplus() {
        let history = [
            SetAdminState(13, Draining),
            SetAdminState(32, Draining),
            Add,
            SetAdminState(52, Draining),
            S3Replica(38, 1, true),
            Work(vec![6, 59, 3, 53, 16, 21]),
        ];
        ends(start(4, 3, Stride::OnEveryServer, &[53, 17, 11]), &history);
    }

    #[test]
    fn a_clone_leaves_a_filled_destination_only_after_the_plan_has_changed() {
        let history = [
            Write(18, 91),
            SetAdminState(48, Draining),
            Work(vec![15, 59]),
            Add,
            Fill(13, 77),
        ];
        ends(start(4, 3, Stride::Narrowest, &[12, 40]), &history);
    }

    #[test]
    fn an_s3_slice_moves_on_from_the_store_that_is_in_a_valid_domain() {
        let history = [
            SetAdminState(27, Draining),
            Work(vec![43, 17, 25]),
            Fill(34, 65),
            SetAdminState(53, Active),
            Outage(13, 32),
            Outage(12, 54),
            Lose(29),
            Work(vec![52, 40, 32]),
            S3Replica(37, 1, true),
            Rebalance(true),
            Lose(18),
            Work(vec![45, 15, 24, 20, 53]),
            Outage(28, 38),
            Outage(54, 50),
            Fill(44, 0),
            SetAdminState(51, Draining),
            Work(vec![20, 48, 0, 32, 59, 2, 4]),
            SetAdminState(52, Draining),
        ];
        ends(start(6, 3, Stride::Narrowest, &[11, 58]), &history);
    }
}
