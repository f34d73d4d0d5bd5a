//! Tests what the leader concludes from the reports of one server.

use super::*;
use control_api::{ResilverOutcome, StoreHealth, StoreReport};

const A: Reporter = Reporter::Server(ServerId(1));
const FIRST: ClientId = ClientId(Uuid::from_u128(7));
const SECOND: ClientId = ClientId(Uuid::from_u128(8));

fn report(version: u64, contents: Option<ReportContents>) -> Report {
    Report {
        from: A,
        history: control_api::SeenHistory::default(),
        run: Uuid::from_u128(1),
        client: Some(FIRST),
        boot_id: Uuid::nil(),
        unix_ms: 0,
        version,
        contents,
    }
}

fn at_ms(ms: u64) -> Moment {
    Moment(0).plus_ms(ms)
}

fn resilver(outcome: ResilverOutcome) -> ReportContents {
    let r = ResilverReport {
        volume: VolumeId([1; 16]),
        store: ReplicaId(1),
        started_unix_ms: 5,
        done_bytes: 0,
        total_bytes: 9,
        bytes_per_s: 1,
        outcome,
        ended_unix_ms: 0,
        generation: Generation(1),
    };
    ReportContents {
        resilvers: vec![r],
        ..ReportContents::default()
    }
}

#[test]
fn a_daemon_becomes_suspect_then_offline_and_a_heartbeat_brings_it_online() {
    let mut health = HealthReports::new(10, 30);
    health.begin(at_ms(0));
    assert_eq!(health.liveness(at_ms(0), A), Liveness::Unknown);
    let first = health.on_report(at_ms(1), 7, report(1, Some(ReportContents::default())));
    assert_eq!(first, (true, vec![]));
    assert_eq!(health.next_deadline(), Some(at_ms(11)));
    assert_eq!(health.on_time(at_ms(10)), []);
    assert_eq!(
        health.on_time(at_ms(11)),
        [Event::Liveness(A, Liveness::Suspect)]
    );
    assert_eq!(health.on_time(at_ms(12)), [], "logged once");
    assert_eq!(health.next_deadline(), Some(at_ms(31)));
    assert_eq!(
        health.on_time(at_ms(31)),
        [Event::Liveness(A, Liveness::Offline)]
    );
    assert_eq!(health.next_deadline(), None);
    let back = health.on_report(at_ms(40), 8, report(1, None));
    assert_eq!(back, (true, vec![Event::Liveness(A, Liveness::Online)]));
}

/// Its only disk was replaced by an empty one.
#[test]
fn a_store_is_faulted_if_its_server_keeps_reporting_no_stores() {
    let mut health = HealthReports::new(10, 30);
    let (server, store) = (ServerId(1), StoreId(1));
    for (ms, version) in [(5, 1), (20, 2), (34, 3)] {
        health.on_report(
            at_ms(ms),
            1,
            report(version, Some(ReportContents::default())),
        );
        assert!(
            !health.is_faulted(at_ms(ms), server, store),
            "it may be opening it"
        );
    }
    assert!(health.is_faulted(at_ms(35), server, store));
    let reported = health.store(at_ms(35), server, store).unwrap();
    assert_eq!(reported.health, StoreHealth::Faulted);
    let again = Report {
        run: Uuid::from_u128(2),
        ..report(1, Some(ReportContents::default()))
    };
    health.on_report(at_ms(36), 2, again);
    assert!(
        !health.is_faulted(at_ms(37), server, store),
        "it has just started"
    );
}

#[test]
fn a_heartbeat_about_unknown_contents_asks_for_them() {
    let mut health = HealthReports::new(10, 30);
    assert!(!health.on_report(at_ms(0), 1, report(1, None)).0);
    assert!(
        health
            .on_report(at_ms(0), 1, report(1, Some(ReportContents::default())))
            .0
    );
    assert!(health.on_report(at_ms(0), 1, report(1, None)).0);
    assert!(
        !health.on_report(at_ms(0), 1, report(2, None)).0,
        "the leader has an older version"
    );
}

#[test]
fn a_broken_connection_makes_a_daemon_suspect_unless_it_has_reconnected() {
    let mut health = HealthReports::new(10, 30);
    health.on_report(at_ms(0), 1, report(1, Some(ReportContents::default())));
    health.on_report(at_ms(0), 2, report(1, None));
    assert_eq!(health.on_connection_lost(1), []);
    assert_eq!(
        health.on_connection_lost(2),
        [Event::Liveness(A, Liveness::Suspect)]
    );
}

#[test]
fn a_resilver_is_logged_when_it_starts_and_ends_and_is_remembered_once() {
    let mut health = HealthReports::new(10, 30);
    health.on_report(at_ms(0), 1, report(1, Some(ReportContents::default())));
    let (_, events) = health.on_report(
        at_ms(0),
        1,
        report(2, Some(resilver(ResilverOutcome::Running))),
    );
    assert!(matches!(events[..], [Event::ResilverBegan(_)]));
    assert_eq!(health.running_resilvers().count(), 1);
    for version in 3..5 {
        let done = Some(resilver(ResilverOutcome::Complete));
        let (_, events) = health.on_report(at_ms(0), 1, report(version, done));
        assert_eq!(events.len(), usize::from(version == 3));
    }
    assert_eq!(
        (health.running_resilvers().count(), health.history().count()),
        (0, 1)
    );
}

#[test]
fn a_copy_of_a_daemon_is_refused_while_the_original_is_alive() {
    let mut health = HealthReports::new(10, 30);
    assert_eq!(
        health.admit(at_ms(0), A, SECOND),
        Ok(()),
        "it has not reported yet"
    );
    health.on_report(at_ms(0), 1, report(1, Some(ReportContents::default())));
    assert_eq!(health.admit(at_ms(1), A, FIRST), Ok(()));
    let noted = Some(Event::DuplicateRefused(A));
    assert_eq!(health.admit(at_ms(2), A, SECOND), Err((2, noted)));
    assert_eq!(
        health.admit(at_ms(3), A, SECOND),
        Err((3, None)),
        "logged once"
    );
    health.on_connection_lost(1);
    assert_eq!(
        health.admit(at_ms(4), A, SECOND),
        Ok(()),
        "the original has disconnected"
    );
}

#[test]
fn a_copy_does_not_take_over_while_the_original_restarts() {
    let mut health = HealthReports::new(10, 30);
    let [third, restarted] = [9, 10].map(|id| ClientId(Uuid::from_u128(id)));
    health.on_report(at_ms(0), 1, report(1, Some(ReportContents::default())));
    for copy in [SECOND, third] {
        health.admit(at_ms(1), A, copy).unwrap_err();
    }
    health.on_report(at_ms(11), 1, report(1, None));
    health.admit(at_ms(11), A, restarted).unwrap_err();
    health.on_report(at_ms(12), 1, report(1, None)); // delayed
    health.on_connection_lost(1);
    for copy in [SECOND, third] {
        assert_eq!(health.admit(at_ms(13), A, copy), Err((1, None)));
    }
    assert_eq!(health.admit(at_ms(14), A, restarted), Ok(()));
    health.on_time(at_ms(42));
    assert_eq!(health.admit(at_ms(42), A, SECOND), Ok(()), "it is offline");
}

#[test]
fn a_daemon_that_reports_no_client_id_is_not_checked_for_copies() {
    let mut health = HealthReports::new(10, 30);
    let mut older = report(1, Some(ReportContents::default()));
    older.client = None;
    health.on_report(at_ms(0), 1, older);
    assert_eq!(health.admit(at_ms(1), A, SECOND), Ok(()));
}

#[test]
fn a_daemon_that_never_reports_is_offline_after_the_timeout() {
    let mut health = HealthReports::new(10, 30);
    health.begin(at_ms(100));
    assert_eq!(health.liveness(at_ms(129), A), Liveness::Unknown);
    assert_eq!(health.liveness(at_ms(130), A), Liveness::Offline);
}

#[test]
fn a_store_is_full_by_its_data_or_its_metadata() {
    let mut health = HealthReports::new(10, 30);
    let store = |n, used_bytes| StoreReport {
        store: StoreId(n),
        used_bytes,
        size_bytes: 1000,
        ..StoreReport::default()
    };
    let stores = vec![
        store(1, 849),
        store(2, 850),
        StoreReport {
            metadata_percent: 85,
            ..store(3, 0)
        },
    ];
    let contents = ReportContents {
        stores,
        ..ReportContents::default()
    };
    health.on_report(at_ms(0), 1, report(1, Some(contents)));
    let full = |percent| health.filling_stores(percent);
    assert_eq!(full(85), BTreeSet::from([StoreId(2), StoreId(3)]));
    assert_eq!(full(86), BTreeSet::new());
}
