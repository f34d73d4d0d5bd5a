//! Tests how the host reports slow stores, and how it passes on a volume's setting for them.

use super::*;
use control_api::SlowReplica;
use shardmap::units::StoreId;

#[test]
fn a_slow_store_is_reported_until_it_is_fast_or_the_volume_is_detached() {
    let (volume, store) = (VOLUME, StoreId(2));
    let status = |slow| VolumeEvent::Status {
        serving: true,
        out_of_sync: Vec::new(),
        slow,
        to_reconcile: 0,
        full: [].into(),
    };
    for end in [status([].into()), VolumeEvent::Detached] {
        let mut fixture = Fixture::serving();
        fixture.on(status([store].into()));
        assert_eq!(
            fixture.host.slow_replicas(),
            [SlowReplica { volume, store }]
        );
        fixture.on(end);
        assert_eq!(fixture.host.slow_replicas(), []);
    }
}

#[test]
fn the_setting_is_passed_after_the_attach_and_whenever_it_changes() {
    let mut fixture = Fixture::new(true);
    fixture.desired.keep_slow_replicas = true;
    fixture.send_desired();
    let passed = fixture.requests(VolumeEvent::Granted(Box::new(granted())));
    assert_eq!(passed.last(), Some(&Request::KeepSlowReplicas(true)));
    assert_eq!(fixture.send_desired(), []);
    fixture.desired.keep_slow_replicas = false;
    assert_eq!(
        requests(fixture.send_desired()),
        [Request::KeepSlowReplicas(false)]
    );
}
