//! Tests which devices fail when a program keeps them open after the end of their attachment.

use super::*;

/// Returns whether a device in use fails after these desired states, the last of which is from this lineage.
fn is_fenced(is_recorded: bool, lineage: u64, last: Option<DesiredAttachment>) -> bool {
    let mut fixture = Fixture::serving();
    fixture.step(Event::Lineage(EPOCH.lineage()));
    if is_recorded {
        fixture.send_desired();
    }
    fixture.step(Event::Lineage(lineage));
    let first = requests(fixture.step(Event::Desired(last.into_iter().collect())));
    assert_eq!(first, [Request::Detach]);
    let effects = fixture.on(VolumeEvent::DetachRefused("in use".into()));
    effects.contains(&Effect::Request(VOLUME, Request::Fence))
}

#[test]
fn a_device_in_use_fails_after_a_forced_detach() {
    let requested_again = DesiredAttachment {
        newest: EPOCH.next(),
        ..desired(true)
    };
    assert!(is_fenced(true, EPOCH.lineage(), None));
    assert!(is_fenced(true, EPOCH.lineage(), Some(requested_again)));
}

#[test]
fn a_device_in_use_survives_a_detach_a_restore_and_a_desired_state_from_before_its_grant() {
    let detaching = DesiredAttachment {
        epoch: Some(EPOCH),
        newest: EPOCH,
        ..desired(false)
    };
    assert!(!is_fenced(true, EPOCH.lineage(), Some(detaching)));
    assert!(!is_fenced(true, EPOCH.lineage() + 1, None));
    assert!(!is_fenced(false, EPOCH.lineage(), None));
}
