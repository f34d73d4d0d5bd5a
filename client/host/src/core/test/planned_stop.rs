//! Tests when the process exits after a stop request.

use super::*;

fn exit(timed_out: &[VolumeId]) -> [Effect; 1] {
    let timed_out = timed_out.to_vec();
    [Effect::Exit { timed_out }]
}

#[test]
fn a_host_without_attached_volumes_exits_at_once() {
    let mut fixture = Fixture::new(true);
    assert_eq!(fixture.send_desired(), [Effect::RequestAttach(VOLUME)]);
    assert_eq!(fixture.step(Event::Stop), exit(&[]));
}

#[test]
fn a_host_exits_when_its_last_volume_is_ready_and_releases_no_attachment() {
    let mut fixture = Fixture::serving();
    let mut other = granted();
    other.volume = VolumeId([8; 16]);
    let (volume, mut wanted) = (other.volume, desired(true));
    wanted.volume = volume;
    fixture.step(Event::Desired(vec![fixture.desired.clone(), wanted]));
    fixture.step(Event::Volume(volume, VolumeEvent::Granted(Box::new(other))));
    let asked = [VOLUME, volume].map(|volume| Effect::Request(volume, Request::PrepareExit));
    assert_eq!(fixture.step(Event::Stop), asked);
    assert_eq!(fixture.on(VolumeEvent::ReadyToExit), []);
    let ready = Event::Volume(volume, VolumeEvent::ReadyToExit);
    assert_eq!(fixture.step(ready), exit(&[]));
    assert_eq!(fixture.host.next_due(), None);
}

#[test]
fn a_host_exits_after_the_timeout_and_names_the_volumes_that_were_not_ready() {
    let mut fixture = Fixture::serving();
    assert_eq!(requests(fixture.step(Event::Stop)), [Request::PrepareExit]);
    let deadline = fixture.now.plus_ms(STOP_TIMEOUT_MS);
    fixture.now = fixture.now.plus_ms(STOP_TIMEOUT_MS - 1);
    assert_eq!(fixture.step(Event::Stop), []);
    assert_eq!(fixture.host.next_due(), Some(deadline));
    fixture.now = deadline;
    assert_eq!(fixture.step(Event::Due), exit(&[VOLUME]));
    assert_eq!(fixture.on(VolumeEvent::ReadyToExit), []);
}
