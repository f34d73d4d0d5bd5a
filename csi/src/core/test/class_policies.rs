//! Tests of the StorageClass parameters `allowDegraded`, `local` and `trash`.

use super::world::World;
use crate::core::create::{Claim, Observed, clean_up, create};
use crate::core::delete::delete;
use crate::core::params::{Attributes, Class};
use crate::core::{Code, Next};
use control_api::VolumeView;
use control_state::{Command, Content, VolumeChange};
use shardmap::level::Level;
use shardmap::units::VolumeId;

const ID: VolumeId = VolumeId([1; 16]);

fn claim(parameter: (&str, &str)) -> Claim {
    let parameters = [(parameter.0.to_owned(), parameter.1.to_owned())];
    Claim {
        name: "v".into(),
        min_bytes: 64 << 20,
        max_bytes: u64::MAX,
        class: Class::read(&parameters.into()).unwrap(),
        attributes: Attributes::default(),
        labels: [].into(),
        source: None,
        id: ID,
    }
}

fn next(
    parameter: (&str, &str),
    level: Level,
    existing: Option<VolumeView>,
) -> Next<Command, VolumeView> {
    create(
        &claim(parameter),
        &Observed {
            level,
            existing,
            ..Observed::default()
        },
    )
}

fn provision(parameter: (&str, &str)) -> VolumeView {
    let mut world = World::new();
    for _ in 0..2 {
        if let Next::Do(command) = next(parameter, Level(14), world.volume(ID)) {
            world.run(command).unwrap();
            world.daemons();
        }
    }
    world.volume(ID).unwrap()
}

#[test]
fn a_claim_may_start_degraded_from_level_14_unless_its_class_forbids_it() {
    for (value, level, allowed) in [
        ("true", 14, true),
        ("false", 14, false),
        ("true", 13, false),
    ] {
        let step = next(("allowDegraded", value), Level(level), None);
        assert!(
            matches!(step, Next::Do(Command::CreateVolume(new)) if new.allow_degraded == allowed)
        );
    }
}

#[test]
fn a_claim_waits_if_too_many_servers_fail_during_the_creation() {
    for (value, failed, waits) in [
        ("true", 1, false),
        ("true", 2, true),
        ("false", 0, false),
        ("false", 1, true),
    ] {
        let parameter = ("allowDegraded", value);
        let mut volume = provision(parameter);
        for slice in &mut volume.slices[..failed] {
            slice.in_sync = false;
        }
        let step = next(parameter, Level(14), Some(volume));
        assert_eq!(matches!(step, Next::Wait(_)), waits, "{value}, {failed}");
    }
}

#[test]
fn a_class_can_bypass_the_trash() {
    for (value, change) in [
        ("true", VolumeChange::Retire),
        ("false", VolumeChange::RetireWithoutTrash),
    ] {
        let volume = provision(("trash", value));
        assert_eq!(
            delete(Some(&volume)),
            Next::Do(Command::ChangeVolume { volume: ID, change })
        );
    }
}

#[test]
fn a_local_volume_on_another_server_is_refused_and_deleted_only_while_it_is_new() {
    let mut local = claim(("local", "true"));
    local.class.server = "s1".into();
    let on = |server: &str, mut volume: VolumeView| {
        for slice in &mut volume.slices {
            slice.server_name = server.into();
        }
        Observed {
            level: Level(14),
            existing: Some(volume),
            ..Observed::default()
        }
    };
    let new = provision(("local", "true"));
    let moved = on("s2", new.clone());
    assert!(matches!(
        create(&local, &moved),
        Next::Refuse(Code::ResourceExhausted, _)
    ));
    assert!(matches!(
        clean_up(&local, &moved),
        Next::Do(Command::DeleteVolume { .. })
    ));

    let step = create(&local, &on("s1", new.clone()));
    let Next::Do(Command::ChangeVolume {
        change: VolumeChange::Label(labels),
        ..
    }) = step
    else {
        panic!("the driver does not record the server");
    };
    let completed = VolumeView {
        labels,
        ..new.clone()
    };
    let written = VolumeView {
        content: Content::Ext4,
        ..new
    };
    for volume in [completed, written] {
        let moved = on("s2", volume);
        assert!(!matches!(create(&local, &moved), Next::Refuse(..)));
        assert_eq!(clean_up(&local, &moved), Next::Done(()));
    }
}
