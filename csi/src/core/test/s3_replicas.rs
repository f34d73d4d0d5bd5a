//! Tests of the StorageClass parameter `s3Replica`.

use super::world::World;
use crate::core::create::{Claim, Observed, Source, create};
use crate::core::list::condition;
use crate::core::params::{Attributes, Class};
use crate::core::{Code, Next};
use control_api::{S3ReplicaState, VolumeView};
use shardmap::units::VolumeId;

fn claim(name: &str, bucket: Option<&str>, source: Option<Source>) -> Claim {
    Claim {
        name: name.into(),
        min_bytes: 64 << 20,
        max_bytes: u64::MAX,
        class: Class {
            replicas: Some(1),
            stride: Some(1),
            s3_replica: bucket.map(Into::into),
            ..Class::default()
        },
        attributes: Attributes::default(),
        labels: [].into(),
        source,
        id: VolumeId([name.as_bytes()[0]; 16]),
    }
}

/// Follows the driver's steps for a claim without a source.
fn provision(bucket: Option<&str>) -> VolumeView {
    let (mut world, claim) = (World::new(), claim("v", bucket, None));
    for _ in 0..5 {
        let seen = Observed {
            existing: world.volume(claim.id),
            ..Observed::default()
        };
        match create(&claim, &seen) {
            Next::Do(command) => world.run(command).unwrap(),
            Next::Wait(_) => world.daemons(),
            Next::Done(volume) => return volume,
            Next::Refuse(_, reason) => panic!("{reason}"),
        }
    }
    panic!("the volume was not created");
}

#[test]
fn a_claim_is_bound_before_the_first_backup_and_its_condition_says_so() {
    let mut volume = provision(Some("site"));
    let (is_abnormal, message) = condition(&volume);
    assert!(is_abnormal && message.ends_with("site: it is waiting for the first backup"));
    volume.s3_replica.as_mut().unwrap().state = S3ReplicaState::InSync;
    assert!(!condition(&volume).0);
    volume.s3_replica.as_mut().unwrap().problem = "no answer".into();
    let expected = "S3 replica in bucket site: no answer";
    assert_eq!(condition(&volume), (true, expected.into()));
}

#[test]
fn a_clone_is_refused_if_it_would_lack_the_s3_replica_of_its_class() {
    for (has, wanted, is_refused) in [
        (Some("site"), Some("site"), false),
        (Some("site"), None, false),
        (Some("site"), Some("other"), true),
        (None, Some("site"), true),
    ] {
        let origin = provision(has);
        let claim = claim("clone", wanted, Some(Source::Volume(origin.id)));
        let seen = Observed {
            origin: Some(origin),
            ..Observed::default()
        };
        match create(&claim, &seen) {
            Next::Refuse(Code::InvalidArgument, reason) => {
                assert!(is_refused && reason.contains("s3Replica"), "{reason}");
            }
            Next::Do(_) => assert!(!is_refused),
            Next::Wait(_) | Next::Done(_) | Next::Refuse(..) => panic!("unexpected answer"),
        }
    }
}
