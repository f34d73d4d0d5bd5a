//! Tests how a device that is not the disk of a virtual machine gets a new epoch after a restore of metad.

use super::*;
use crate::GiveWay;

const RECLAIM: Effect = Effect::Reclaim {
    volume: VOLUME,
    epoch: EPOCH,
    via: Via::Auto,
    ticket: Vec::new(),
    held_since: EPOCH,
};
const FENCE_IF_STALLED: Request = Request::FenceIfStalled {
    timeout_ms: 120_000,
};

fn new_grant(counter: u64) -> Box<AttachGrant> {
    let epoch = Epoch::new(2, counter).unwrap();
    Box::new(AttachGrant { epoch, ..granted() })
}

impl Fixture {
    /// Restores a metad that has no request for the volume.
    fn restore(&mut self) -> Vec<Effect> {
        self.step(Event::Lineage(2));
        self.step(Event::Desired(Vec::new()))
    }

    fn refuse_detach(&mut self) -> Vec<Effect> {
        self.on(VolumeEvent::DetachRefused("in use".into()))
    }

    fn record(&mut self, grant: &AttachGrant) -> Vec<Effect> {
        (self.desired.epoch, self.desired.newest) = (Some(grant.epoch), grant.epoch);
        self.send_desired()
    }

    fn wait(&mut self, ms: u64) -> Vec<Request> {
        self.now = self.now.plus_ms(ms);
        requests(self.step(Event::Due))
    }

    /// Returns a host whose first reclaim is in flight.
    fn reclaiming() -> Self {
        let mut fixture = Self::serving();
        assert_eq!(requests(fixture.restore()), [Request::Detach]);
        assert_eq!(fixture.refuse_detach(), [RECLAIM]);
        fixture
    }

    fn taking_over() -> Self {
        let mut fixture = Self::reclaiming();
        assert_eq!(fixture.on(VolumeEvent::Granted(new_grant(1))), []);
        let sent = requests(fixture.record(&new_grant(1)));
        assert!(sent.contains(&Request::GiveWay(GiveWay::Soon)));
        let sent = fixture.requests(VolumeEvent::Interrupted("released".into()));
        assert_eq!(sent[0], Request::TakeOver(new_grant(1)));
        fixture
    }
}

#[test]
fn a_device_in_use_is_taken_over_under_a_new_epoch_and_is_then_an_ordinary_one() {
    let mut fixture = Fixture::taking_over();
    assert_eq!(fixture.on(VolumeEvent::Resumed), []);
    assert!(fixture.host.stays_attached(VOLUME));
    assert_eq!(fixture.report().device, "/dev/ublkb0");
    fixture.send_desired();
    assert_eq!(fixture.host.next_due(), None);
    fixture.step(Event::Desired(Vec::new()));
    assert_eq!(requests(fixture.refuse_detach()), [Request::Fence]);
}

#[test]
fn a_failed_takeover_is_repeated_and_survives_an_adoption() {
    let mut fixture = Fixture::taking_over();
    fixture.on(VolumeEvent::Interrupted("no store".into()));
    assert!(!fixture.report().standby);
    fixture.now = fixture.now.plus_ms(1_000);
    assert_eq!(fixture.step(Event::Due), [Effect::RequestAttach(VOLUME)]);
    fixture.on(VolumeEvent::Granted(new_grant(2)));
    let sent = requests(fixture.record(&new_grant(2)));
    assert!(sent.contains(&Request::TakeOver(new_grant(2))));

    (fixture.desired.epoch, fixture.desired.newest) = (None, new_grant(3).epoch);
    fixture.send_desired();
    let effects = fixture.refuse_detach();
    assert!(matches!(
        effects[..],
        [Effect::Reclaim {
            held_since: EPOCH,
            ..
        }]
    ));
    fixture.on(VolumeEvent::Refused("force-detached".into()));
    assert_eq!(requests(fixture.refuse_detach()), [Request::Fence]);
}

#[test]
fn a_reclaim_is_repeated_only_while_the_device_is_in_use_and_requests_wait_until_it_is_refused() {
    let mut fixture = Fixture::reclaiming();
    fixture.on(VolumeEvent::NotGranted("not ready".into()));
    assert_eq!(fixture.wait(1_000), []);
    assert_eq!(fixture.wait(1_000), [Request::Detach]);
    assert_eq!(fixture.refuse_detach(), [RECLAIM]);
    assert!(!fixture.wait(600_000).contains(&FENCE_IF_STALLED));
    fixture.on(VolumeEvent::Refused("superseded".into()));
    assert!(fixture.wait(10_000).contains(&FENCE_IF_STALLED));
}

#[test]
fn a_device_that_is_removed_during_its_reclaim_does_not_use_the_grant() {
    let mut fixture = Fixture::reclaiming();
    assert_eq!(fixture.on(VolumeEvent::Detached), []);
    let effects = fixture.on(VolumeEvent::Granted(new_grant(1)));
    assert_eq!(effects, [Effect::Release(VOLUME, EPOCH)]);
}

#[test]
fn a_device_that_was_force_detached_or_has_failed_is_not_reclaimed() {
    let mut fixture = Fixture::serving();
    fixture.step(Event::Lineage(EPOCH.lineage()));
    fixture.send_desired();
    fixture.step(Event::Desired(Vec::new()));
    fixture.restore();
    assert_eq!(requests(fixture.refuse_detach()), [Request::Fence]);

    let mut fixture = Fixture::serving();
    fixture.on(VolumeEvent::Failed("fenced".into()));
    fixture.restore();
    assert_eq!(fixture.refuse_detach(), []);
}

#[test]
fn a_leftover_is_reclaimed_if_metad_is_restored_between_two_attempts_to_take_it_over() {
    let mut fixture = Fixture::new(true);
    fixture.host = Host::new(NonZeroUsize::MIN, vec![VOLUME]);
    fixture.host.keep_in_use([VOLUME].into());
    fixture
        .host
        .set_last_grant(VOLUME, LastGrant::of(&granted(), false).unwrap());
    (fixture.desired.epoch, fixture.desired.newest) = (Some(EPOCH), EPOCH);
    assert_eq!(fixture.send_desired(), [Effect::RequestAttach(VOLUME)]);
    let epoch = EPOCH.next();
    fixture.on(VolumeEvent::Granted(Box::new(AttachGrant {
        epoch,
        ..granted()
    })));
    fixture.on(VolumeEvent::AttachFailed("no store".into()));
    let effects = fixture.restore();
    assert!(
        matches!(effects[..], [Effect::Reclaim { epoch: last, held_since: EPOCH, .. }] if last == epoch),
        "{effects:?}"
    );
}
