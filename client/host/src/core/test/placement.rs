//! Tests how the host distributes volumes over its reactors.

use super::*;

const fn id(nth: u8) -> VolumeId {
    VolumeId([nth; 16])
}

/// Creates a host with this many reactors, on which metad wants the volumes from 0 to 4.
fn host_with(reactors: usize) -> Host {
    let mut host = Host::new(NonZeroUsize::new(reactors).unwrap(), Vec::new());
    want_all_except(&mut host, None);
    host
}

fn step(host: &mut Host, event: Event) -> Vec<Effect> {
    let mut out = Vec::new();
    host.step(host.next_due().unwrap_or(Moment(0)), event, &mut out);
    for effect in &out {
        if let Effect::Request(volume, _) = effect {
            assert!(host.reactor_of(*volume).is_some(), "{effect:?}");
        }
    }
    out
}

fn want_all_except(host: &mut Host, unwanted: Option<u8>) -> Vec<Effect> {
    let volume = |nth| DesiredAttachment {
        volume: id(nth),
        ..desired(unwanted != Some(nth))
    };
    step(host, Event::Desired((0..5).map(volume).collect()))
}

/// Grants the attach of a volume, and returns its reactor.
fn grant(host: &mut Host, nth: u8) -> usize {
    let volume = id(nth);
    let grant = Box::new(AttachGrant {
        volume,
        ..granted()
    });
    step(host, Event::Volume(volume, VolumeEvent::Granted(grant)));
    host.reactor_of(volume).unwrap()
}

#[test]
fn each_volume_goes_to_the_reactor_with_the_fewest() {
    for (reactors, expected) in [(1, [0; 5]), (2, [0, 1, 0, 1, 0]), (3, [0, 1, 2, 0, 1])] {
        let mut host = host_with(reactors);
        assert_eq!([4, 2, 0, 1, 3].map(|nth| grant(&mut host, nth)), expected);
    }
}

#[test]
fn new_volumes_avoid_the_reactor_of_a_busy_one() {
    let mut host = host_with(2);
    assert_eq!([0, 1].map(|nth| grant(&mut host, nth)), [0, 1]);
    let rates = control_api::VolumeRates {
        read_iops: 20_000,
        ..Default::default()
    };
    step(&mut host, Event::Rates(vec![(id(0), Some(rates))]));
    assert_eq!([2, 3].map(|nth| grant(&mut host, nth)), [1, 1]);
}

#[test]
fn fewer_reactors_apply_only_to_new_attachments() {
    let mut host = host_with(3);
    assert_eq!([0, 1].map(|nth| grant(&mut host, nth)), [0, 1]);
    host.use_reactors(NonZeroUsize::MIN);
    assert_eq!([2, 3].map(|nth| grant(&mut host, nth)), [0, 0]);
    assert_eq!(host.reactor_of(id(1)), Some(1));
}

#[test]
fn a_failed_attach_leaves_its_reactor_free_for_the_next_volume() {
    let mut host = host_with(2);
    assert_eq!([0, 1].map(|nth| grant(&mut host, nth)), [0, 1]);
    let failed = VolumeEvent::AttachFailed("no store answers".into());
    step(&mut host, Event::Volume(id(1), failed));
    assert_eq!(host.reactor_of(id(1)), None);
    assert_eq!(grant(&mut host, 2), 1);
}

#[test]
fn a_volume_moves_to_another_reactor_only_after_its_old_attachment_has_ended() {
    let mut host = host_with(2);
    assert_eq!([0, 1].map(|nth| grant(&mut host, nth)), [0, 1]);
    let detach = Effect::Request(id(1), Request::Detach);
    assert!(want_all_except(&mut host, Some(1)).contains(&detach));
    // The volume is wanted again while its requests still drain.
    let attach = Effect::RequestAttach(id(1));
    assert!(!want_all_except(&mut host, None).contains(&attach));
    assert_eq!(host.reactor_of(id(1)), Some(1));

    step(&mut host, Event::Volume(id(1), VolumeEvent::Detached));
    assert_eq!(host.reactor_of(id(1)), None);
    assert_eq!(grant(&mut host, 2), 1);
    step(&mut host, Event::Volume(id(1), VolumeEvent::Released));
    assert_eq!(step(&mut host, Event::Due), [attach]);
    assert_eq!(grant(&mut host, 1), 0);
}
