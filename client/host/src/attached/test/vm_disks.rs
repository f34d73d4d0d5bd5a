//! Tests a standby's device, its waiting requests and its "released" record.

use super::*;
use crate::Associations;
use volume::HostFault;

const ASSIGNMENT: u64 = 40;

fn granted() -> Box<Granted> {
    let Request::Attach(granted) = attach() else {
        unreachable!("it is an attach")
    };
    granted
}

fn stand_by() -> Request {
    Request::StandBy(Box::new(DeviceDescription::of(
        &granted(),
        Some(ASSIGNMENT),
    )))
}

fn orphan(released: Option<u64>) -> Fixture {
    Fixture::new(MockFrontEnd {
        is_orphaned: true,
        released,
        ..MockFrontEnd::default()
    })
}

/// Returns a standby with one waiting write, whose ID is 1.
fn waiting_standby() -> Fixture {
    let mut fixture = orphan(Some(ASSIGNMENT));
    assert_eq!(fixture.ask(stand_by()), []);
    fixture.on(|attached, io| {
        let op = DeviceOp::Zero {
            offset_bytes: 0,
            len_bytes: 4096,
            no_unmap: false,
            fua: false,
        };
        attached.gate.submit(io, VOLUME, 1, op).unwrap();
        attached
            .gate
            .submit(io, VOLUME, 2, DeviceOp::Flush)
            .unwrap();
        attached.front_end.waiting = 1;
    });
    assert_eq!(fixture.waiting_after(1), 1);
    assert_eq!(
        fixture.calls(),
        [Call::Reserve, Call::Open, Call::Done(2, Ok(()))]
    );
    fixture
}

#[test]
fn a_new_standby_is_released_and_has_no_device_until_it_reaches_the_required_stores() {
    let mut fixture = Fixture::new(MockFrontEnd::default());
    fixture.ask(stand_by());
    assert_eq!(
        fixture.program.borrow().0.front_end.released,
        Some(ASSIGNMENT)
    );
    let keep = |required| {
        Request::KeepAssociations(Some(Associations {
            slices: granted().slices,
            required: Some(required),
        }))
    };
    let events = fixture.ask(keep([ReplicaId(1)].into()));
    assert!(
        matches!(events[..], [HostEvent::Unreachable(_), ..]),
        "{events:?}"
    );
    assert_eq!(fixture.calls(), [Call::Reserve]);
    fixture.ask(keep(BTreeSet::new()));
    assert_eq!(fixture.calls(), [Call::Open]);
    assert_eq!(fixture.ask(Request::Detach), [HostEvent::Detached]);
    assert_eq!(fixture.program.borrow().0.front_end.released, None);
    assert!(fixture.program.borrow().0.gate.admits_all());
}

#[test]
fn an_orphan_without_a_valid_record_neither_stands_by_nor_gives_the_volume_away() {
    for record in [None, Some(ASSIGNMENT - 1)] {
        let events = orphan(record).ask(stand_by());
        assert!(
            matches!(events[..], [HostEvent::DeviceLost(_)]),
            "{events:?}"
        );
        let events = orphan(record).ask(Request::AttachForVm(granted(), ASSIGNMENT));
        assert!(
            matches!(events[..], [HostEvent::AttachFailed(_)]),
            "{events:?}"
        );
    }
    let events = orphan(Some(ASSIGNMENT)).ask(Request::AttachForVm(granted(), ASSIGNMENT));
    assert!(
        matches!(events[..], [HostEvent::NotResumed(_)]),
        "{events:?}"
    );
}

#[test]
fn waiting_requests_survive_a_failed_attach_and_fail_with_the_standby() {
    let mut fixture = waiting_standby();
    fixture.assert_sleeps();
    let events = fixture.ask(Request::Resume(granted(), ASSIGNMENT));
    assert!(
        matches!(
            events[..],
            [HostEvent::NeedsVolume(true), HostEvent::NotResumed(_)]
        ),
        "{events:?}"
    );
    assert_eq!(fixture.calls(), []);
    fixture.ask(Request::FailStandby);
    assert_eq!(
        fixture.calls(),
        [Call::ForbidTakeover, Call::Done(1, Err(HostFault::Failed))]
    );
    assert_eq!(fixture.waiting_after(1), 0);
    assert_eq!(fixture.program.borrow().0.front_end.released, None);
}

#[test]
fn a_device_fails_instead_of_writing_if_its_released_record_cannot_be_deleted() {
    let mut fixture = waiting_standby();
    fixture.on(|attached, io| {
        attached.front_end.is_full = true;
        attached.on_event(io, VolumeEvent::Attached { volume: VOLUME });
    });
    assert_eq!(fixture.waiting_after(1), 0);
    assert_eq!(
        fixture.calls(),
        [Call::ForbidTakeover, Call::Done(1, Err(HostFault::Failed))]
    );
}

#[test]
fn the_next_attachment_of_a_disk_gets_no_new_burst() {
    let mut fixture = orphan(Some(ASSIGNMENT));
    fixture.ask(stand_by());
    for (limits, waiting) in [(Some(LOWEST), 0), (Some(LOWEST), 100), (None, 0)] {
        fixture.on(|attached, io| {
            attached.request(io, VOLUME, Request::Resume(granted(), ASSIGNMENT));
            if let Some(limits) = limits {
                attached.request(io, VOLUME, Request::Limits(limits));
            }
            attached.gate.resume(io, VOLUME);
            attached.front_end.waiting = 100;
        });
        assert_eq!(fixture.waiting_after(1), waiting);
        fixture.on(|attached, io| {
            attached.front_end.waiting = 0;
            attached.volumes_mut().detach(io, VOLUME);
        });
        fixture.world.run_for(1_000_000);
    }
}

#[test]
fn a_device_follows_a_growth_that_arrives_during_its_resize() {
    let mut fixture = orphan(Some(ASSIGNMENT));
    fixture.ask(stand_by());
    fixture.on(|attached, io| {
        attached.front_end.device_blocks = 512;
        attached.on_device(io, DeviceEvent::Live(VOLUME, "/dev/ublkb0".into()));
        attached.request(io, VOLUME, Request::Grow(2048));
        for size_blocks in [1024, 2048] {
            assert_eq!(attached.front_end.growing_to.take(), Some(size_blocks));
            attached.front_end.device_blocks = size_blocks;
            attached.on_device(io, DeviceEvent::Grown(VOLUME));
        }
        assert_eq!(attached.front_end.growing_to, None);
        assert!(!attached.attached[&VOLUME].has_old_size);
    });
}
