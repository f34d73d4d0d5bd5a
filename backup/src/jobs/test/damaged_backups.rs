//! Tests that a damaged backup neither passes for a deleted one nor displaces a good one.

use super::model::Model;
use super::world::{Damage, World};
use super::{assert_unsafe, world};
use crate::format::{Job, Object};
use crate::jobs::{CreateOptions, JobError, find};
use crate::schedule::real_environment::verify_new_backup;

impl World {
    /// Resolves a name without a cluster.
    fn find(&self, name: &str) -> Result<Job, JobError> {
        let name = name.parse().unwrap();
        let found = self.time.run(find::backup(&self.repository, &name, &[]));
        found.map(|(_, backup)| backup.job)
    }
}

#[test]
fn a_lost_newest_backup_is_not_replaced_by_an_older_one() {
    for object in [Object::Record, Object::Claim] {
        let world = world();
        let first = world.back_up().job;
        let lost = world.prefix().name(world.back_up().job, object);
        world.damage(&lost, Damage::Delete);
        assert_unsafe(world.find("data"), &lost);
        assert_eq!(world.find("data@1").unwrap(), first);
        let next = world.back_up().job;
        assert_eq!(world.find("data").unwrap(), next);
    }
}

#[test]
fn a_deleted_or_unfinished_backup_is_not_lost() {
    let world = world();
    let first = world.back_up().job;
    world.back_up();
    world.time.run(world.delete("data@2")).unwrap();
    assert_eq!(world.find("data").unwrap(), first);
    // A deletion by release 0.4 leaves the marker.
    let job = world.back_up().job;
    for object in [Object::Claim, Object::Record] {
        world.damage(&world.prefix().name(job, object), Damage::Delete);
    }
    assert_eq!(world.find("data").unwrap(), first);
    assert!(
        world
            .run_for(1_000, world.create(world.options()))
            .is_none()
    );
    assert_eq!(world.find("data").unwrap(), first);
}

#[test]
fn a_name_does_not_select_an_earlier_volume_if_a_later_one_is_unreadable() {
    for damage in Damage::ALL {
        let mut world = world();
        world.cluster.state().snapshot_interval_ms = 1;
        let first = world.back_up().job;
        let earlier = std::mem::replace(&mut world.cluster, Model::new(&world.time, 2, "data"));
        world.damage(
            &world.prefix().name(world.back_up().job, Object::Record),
            damage,
        );
        let refused = world.find("data").unwrap_err().to_string();
        assert!(
            refused.contains(&world.cluster.id().to_string()),
            "{refused}"
        );
        assert_eq!(world.find(&earlier.id().to_string()).unwrap(), first);
        // A later backup shows that the first volume has kept the name.
        world.cluster = earlier;
        world.cluster.state().snapshot_interval_ms = world.time.now_ms();
        let second = world.back_up().job;
        assert_eq!(world.find("data").unwrap(), second);
    }
}

#[test]
fn a_backup_that_failed_its_verification_does_not_displace_a_good_one() {
    let world = world();
    let full = || {
        world.back_up_with(CreateOptions {
            full: true,
            ..world.options()
        })
    };
    let (good, bad) = (full(), full());
    let packs = format!("{}p0", world.prefix().job_path(bad.job));
    for name in world.objects().iter().filter(|it| it.starts_with(&packs)) {
        world.damage(name, Damage::Truncate);
    }
    let verify = |created| {
        world
            .time
            .run(verify_new_backup(&world.repository, created, 1))
    };
    assert!(verify(&good).is_ok() && verify(&bad).is_err());
    for remaining in [&[1, 2, 3][..], &[3, 4]] {
        full();
        world.time.run(world.prune("data", 2)).unwrap();
        assert_eq!(world.numbers(), remaining);
    }
    assert!(!world.objects().concat().contains(&bad.job.to_string()));
}
