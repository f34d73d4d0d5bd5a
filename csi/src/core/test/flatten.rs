//! Tests of long chains of restores and clones.

use super::world::World;
use crate::core::create::{Claim, Source, create};
use crate::core::delete::delete;
use crate::core::flatten::{Chain, has_deep_source};
use crate::core::params::{Attributes, Class};
use crate::core::{Code, Next};
use control_api::VolumeView;
use control_state::{Command, Origin, VolumeChange};
use shardmap::level::Level;
use shardmap::units::VolumeId;

const fn id(number: u8) -> VolumeId {
    VolumeId([number + 1; 16])
}

fn claim(number: u8, source: Option<Source>) -> Claim {
    Claim {
        name: format!("v{number}"),
        min_bytes: 4 << 20,
        max_bytes: u64::MAX,
        class: Class::default(),
        attributes: Attributes::default(),
        labels: [].into(),
        source,
        id: id(number),
    }
}

fn clone_claim(number: u8, source: u8) -> Claim {
    claim(number, Some(Source::Volume(id(source))))
}

/// Follows the driver's steps while no flatten finishes. Returns the reason if the call cannot end.
fn provision(world: &mut World, claim: &Claim) -> Result<VolumeView, String> {
    let mut waits_for = String::new();
    for _ in 0..20 {
        match create(claim, &world.observe(claim)) {
            Next::Do(command) => world.run(command).unwrap(),
            Next::Wait(reason) => {
                waits_for = reason;
                world.daemons();
            }
            Next::Done(volume) => return Ok(volume),
            Next::Refuse(_, reason) => panic!("{reason}"),
        }
    }
    Err(waits_for)
}

/// Like [`provision`], and then requests the background flatten as the controller does.
fn provision_and_flatten(world: &mut World, claim: &Claim) {
    if has_deep_source(&provision(world, claim).unwrap())
        && let Some(command) = world.observe(claim).chain().and_then(Chain::in_background)
    {
        world.run(command).unwrap();
    }
}

/// Builds the volumes 0 to `last`, each a clone of the previous one, and flattens none of them.
fn chain(last: u8) -> World {
    let mut world = World::new();
    provision(&mut world, &claim(0, None)).unwrap();
    for number in 1..=last {
        provision(&mut world, &clone_claim(number, number - 1)).unwrap();
    }
    world
}

fn being_flattened(world: &World) -> Vec<String> {
    let volumes = world.volumes().into_iter().filter(|v| v.flatten.is_some());
    volumes.map(|v| v.name).collect()
}

fn flatten(world: &mut World, number: u8) {
    let (volume, change) = (id(number), VolumeChange::Flatten);
    world.run(Command::ChangeVolume { volume, change }).unwrap();
}

fn snapshot(world: &mut World, number: u8) -> Origin {
    let (volumes, name) = ([id(number)].into(), format!("s{number}"));
    let command = Command::CreateSnapshot { volumes, name };
    world.run(command).unwrap();
    world.daemons();
    let mut all = world.snapshots().into_iter();
    let made = all.find(|s| s.volume == id(number)).unwrap();
    Origin {
        volume: made.volume,
        generation: made.generation,
    }
}

#[test]
fn shallow_clones_copy_nothing() {
    let mut world = chain(0);
    for number in 1..=5 {
        provision_and_flatten(&mut world, &clone_claim(number, number - 1));
    }
    for number in 6..20 {
        provision_and_flatten(&mut world, &clone_claim(number, 4));
    }
    assert_eq!(being_flattened(&world), [""; 0]);
}

#[test]
fn one_flatten_serves_all_clones_below_a_deep_source() {
    let mut world = chain(5);
    for (number, source) in [(6, 5), (7, 6), (8, 7), (9, 5), (10, 6)] {
        provision_and_flatten(&mut world, &clone_claim(number, source));
        assert_eq!(being_flattened(&world), ["v5"]);
    }
    let reason = provision(&mut world, &clone_claim(11, 8)).unwrap_err();
    assert!(reason.contains("until volume v5 is flattened;"), "{reason}");
    assert_eq!(being_flattened(&world), ["v5"]);
    world.finish_flattens();
    let made = provision(&mut world, &clone_claim(11, 8)).unwrap();
    assert_eq!(made.clone_depth, 4);
}

#[test]
fn a_claim_at_the_limit_starts_the_flatten_and_waits_without_a_snapshot() {
    let (mut world, claim) = (chain(8), clone_claim(9, 8));
    provision(&mut world, &claim).unwrap_err();
    assert_eq!(being_flattened(&world), ["v8"]);
    assert_eq!(world.snapshots(), []);

    let mut seen = world.observe(&claim);
    let running = seen.origin.as_mut().unwrap().flatten.as_mut().unwrap();
    running.problem = "store-1 is full".into();
    let next = create(&claim, &seen);
    let names_problem = matches!(&next, Next::Wait(reason) if reason.contains("(store-1 is full)"));
    assert!(names_problem, "{next:?}");

    world.finish_flattens();
    assert_eq!(provision(&mut world, &claim).unwrap().clone_depth, 1);
}

#[test]
fn a_flatten_near_the_root_does_not_shorten_the_chain_enough() {
    let mut world = chain(7);
    flatten(&mut world, 2);
    provision_and_flatten(&mut world, &clone_claim(8, 7));
    assert_eq!(being_flattened(&world), ["v2", "v7"]);
}

#[test]
fn below_level_13_nothing_is_flattened_and_the_limit_is_final() {
    let world = chain(8);
    let at_level_12 = |claim: &Claim| {
        let mut seen = world.observe(claim);
        seen.level = Level(12);
        seen
    };
    let deep = at_level_12(&clone_claim(8, 7));
    assert_eq!(deep.chain().unwrap().in_background(), None);
    let claim = clone_claim(9, 8);
    let Next::Refuse(code, reason) = create(&claim, &at_level_12(&claim)) else {
        panic!("the claim was not refused");
    };
    assert_eq!(code, Code::ResourceExhausted);
    assert!(reason.contains("ubsctl upgrade finish"), "{reason}");
}

#[test]
fn a_missing_snapshot_starts_no_flatten() {
    let mut world = chain(8);
    let origin = snapshot(&mut world, 8);
    let Origin { volume, generation } = origin;
    let command = Command::DeleteSnapshot { volume, generation };
    world.run(command).unwrap();
    let claim = claim(9, Some(Source::Snapshot(origin)));
    let next = create(&claim, &world.observe(&claim));
    assert!(matches!(next, Next::Refuse(Code::NotFound, _)), "{next:?}");
}

#[test]
fn a_repeated_call_recognizes_its_flattened_volume() {
    let mut world = chain(1);
    let restore = claim(2, Some(Source::Snapshot(snapshot(&mut world, 0))));
    provision(&mut world, &restore).unwrap();
    flatten(&mut world, 1);
    flatten(&mut world, 2);
    world.finish_flattens();
    for claim in [clone_claim(1, 0), restore] {
        let found = provision(&mut world, &claim).unwrap();
        assert_eq!((found.id, found.begins_with), (claim.id, None));
    }
    for other in [claim(1, None), clone_claim(1, 2), clone_claim(0, 1)] {
        let next = create(&other, &world.observe(&other));
        let is_refused = matches!(next, Next::Refuse(Code::AlreadyExists, _));
        assert!(is_refused, "{other:?}: {next:?}");
    }
}

#[test]
fn a_clone_that_is_flattened_at_any_step_of_its_creation_is_recognized() {
    // A driver that stops immediately after `CreateClone` has had no opportunity to record the source.
    for steps in 2..6 {
        let mut world = chain(0);
        let mut larger = claim(1, Some(Source::Snapshot(snapshot(&mut world, 0))));
        larger.min_bytes *= 2;
        for _ in 0..steps {
            if let Next::Do(command) = create(&larger, &world.observe(&larger)) {
                world.run(command).unwrap();
            }
        }
        world.daemons();
        flatten(&mut world, 1);
        world.finish_flattens();
        let made = provision(&mut world, &larger).unwrap();
        assert_eq!(made.begins_with, None);
        assert_eq!(made.map.size_bytes(), larger.min_bytes);
    }
}

#[test]
fn an_endless_chain_of_restores_keeps_few_deleted_volumes() {
    let mut world = chain(0);
    for number in 1..=30 {
        // The source is deleted first, so that only its snapshot keeps it.
        let origin = snapshot(&mut world, number - 1);
        let Next::Do(retire) = delete(world.volume(origin.volume).as_ref()) else {
            panic!("volume {} cannot be deleted", number - 1);
        };
        world.run(retire).unwrap();
        provision_and_flatten(&mut world, &claim(number, Some(Source::Snapshot(origin))));
        let Origin { volume, generation } = origin;
        let command = Command::DeleteSnapshot { volume, generation };
        world.run(command).unwrap();
        world.finish_flattens();
        for _ in 0..20 {
            world.daemons();
        }
        let deleted = world.volumes().len() - 1;
        assert_eq!(deleted, usize::from((number - 1) % 5 + 1), "at {number}");
    }
}
