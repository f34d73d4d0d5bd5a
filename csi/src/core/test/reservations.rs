//! Tests of the StorageClass parameter `reserve`, and of the condition of a volume on a full store.

use super::world::World;
use crate::core::Next;
use crate::core::create::{Claim, Observed, create};
use crate::core::list::condition;
use crate::core::params::{Attributes, Class};
use control_api::{Liveness, VolumeHealth, VolumeReport, VolumeView};
use control_state::{Command, Reservation, VolumeChange};
use shardmap::units::VolumeId;

/// Returns a claim that reserves its size, and its ready volume.
fn provisioned() -> (Claim, VolumeView) {
    let parameters = [("reserve", "true"), ("replicas", "1")]
        .map(|(key, value)| (key.to_owned(), value.to_owned()));
    let claim = Claim {
        name: "v".into(),
        min_bytes: 64 << 20,
        max_bytes: u64::MAX,
        class: Class::read(&parameters.into()).unwrap(),
        attributes: Attributes::default(),
        labels: [].into(),
        source: None,
        id: VolumeId([1; 16]),
    };
    let Next::Do(command) = create(&claim, &Observed::default()) else {
        panic!("the volume must be created")
    };
    let mut world = World::new();
    world.run(command).unwrap();
    world.daemons();
    let volume = world.volume(claim.id).unwrap();
    (claim, volume)
}

#[test]
fn a_claim_is_bound_when_its_stores_hold_the_reservation() {
    let (claim, mut volume) = provisioned();
    let next = |volume: &VolumeView| {
        let existing = Some(volume.clone());
        create(
            &claim,
            &Observed {
                existing,
                ..Observed::default()
            },
        )
    };
    assert_eq!(volume.reservation, Reservation::Full);
    assert!(matches!(next(&volume), Next::Done(_)));
    volume
        .unreserved_stores
        .insert(volume.slices[0].store.real_id());
    assert!(matches!(next(&volume), Next::Wait(reason) if reason.contains("its reservation")));
    volume.reservation = Reservation::None; // like a new clone
    let reserve = Command::ChangeVolume {
        volume: volume.id,
        change: VolumeChange::Reserve(Reservation::Full),
    };
    assert!(matches!(next(&volume), Next::Do(command) if command == reserve));
}

#[test]
fn a_volume_whose_writes_wait_for_space_is_abnormal() {
    let (_, mut volume) = provisioned();
    (volume.held_by, volume.holder_liveness) = ("h".into(), Liveness::Online);
    volume.report = Some(VolumeReport {
        volume: volume.id,
        health: VolumeHealth::Online,
        device: String::new(),
        note: String::new(),
        full_stores: [volume.slices[0].store].into(),
        rates: None,
        standby: false,
        clients: Vec::new(),
    });
    let (is_abnormal, message) = condition(&volume);
    assert!(is_abnormal && message.contains("is full"), "{message}");
}

#[test]
fn a_class_can_ask_for_a_guaranteed_reservation() {
    let class = Class::read(&[("reserve".to_owned(), "guaranteed".to_owned())].into()).unwrap();
    assert_eq!(class.reserve, control_state::Reservation::Guaranteed);
}
