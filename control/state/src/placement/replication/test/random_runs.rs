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
