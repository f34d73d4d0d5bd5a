//! Tests what the operator is told while an adoption is pending.

use super::*;
use control_health::explain::lines;
use control_health::fixtures::EMPTY_CLUSTER;

/// Returns the answers of `can-stop` and of maintenance mode, as far as they depend on adoptions.
fn may_stop(lab: &mut Lab, number: u32) -> [bool; 2] {
    let (server, client) = (ServerId(number), ClientId(Uuid::nil()));
    let stores = lab.view().stores("", Page::ALL).unwrap().0;
    let mut command = Command::SetMaintenanceMode {
        server,
        until_unix_ms: 1_000,
        silent: [].into(),
        unreadable: [].into(),
    };
    let admitted = lab
        .leader
        .admit(&lab.it.state, Moment(0), client, &mut command);
    [
        stop::adoption_objection(&stores, &[server]).is_none(),
        admitted.is_ok(),
    ]
}

#[test]
fn a_server_may_not_stop_while_an_adoption_needs_its_leftovers() {
    for (mut lab, number) in [(Lab::moved(), 4), (Lab::with_new_volume(10), 1)] {
        lab.report(&[1, 2, 3, 4]);
        assert_eq!(may_stop(&mut lab, number), [false; 2]);
        lab.report(&[5]);
        lab.report(&[]);
        assert_eq!(may_stop(&mut lab, number), [true; 2]);
    }
}

#[test]
fn a_recorded_replica_that_its_store_lacks_is_not_available() {
    let mut lab = Lab::moved();
    lab.report(&[1, 2, 3, 4]);
    let text = lines(&lab.listed(), EMPTY_CLUSTER).join("\n");
    assert!(text.contains("2/3 replicas available"), "{text}");
    assert!(text.contains("store-1 on s1 does not have"), "{text}");
}

#[test]
fn a_missing_member_is_named_by_its_store() {
    for (mut lab, id) in [(Lab::moved(), VOL), (Lab::with_new_volume(10), NEW)] {
        lab.it.run(Command::DeclareStoreLost { store: StoreId(3) });
        lab.report(&[1, 2, 4, 5]);
        let (note, remedy) = (
            lab.note(),
            format!("ubsctl store adopt {id} --accept-stale"),
        );
        assert!(
            note.contains("store-3 on s3") && note.contains(&remedy),
            "{note}"
        );
    }
}

#[test]
fn the_advice_to_accept_stale_data_ends_as_soon_as_the_late_stamp_is_reported() {
    let advice = |lab: &Lab| lab.listed().unverified.unwrap().adoption;
    let mut lab = Lab::restored();
    lab.put(VOL, 5, &[(1, 1, 0), (2, 2, 1), (3, 3, 2)]);
    lab.disks[0].1.stamp.seq = MembershipSeq(1);
    lab.report(&ALL);
    lab.put(NEW, 1, &[(1, 10, 0)]);
    lab.send(1, |_| ());
    assert!(advice(&lab).contains("--accept-stale"), "{}", advice(&lab));

    lab.disks[0].1.stamp.seq = MembershipSeq(5);
    lab.send(1, |_| ());
    assert!(!advice(&lab).contains("--accept-stale"), "{}", advice(&lab));
}
