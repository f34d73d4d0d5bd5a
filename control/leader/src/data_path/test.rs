//! Tests of recovering revocations, listing plaintext peers, and the secrets of standard hosts.

use super::*;
use crate::fixtures::{KEY, certified, first_report, secured, view};
use crate::health_reports::HealthReports;
use control_api::{DataPathReport, ReportContents};
use control_state::desired_state::policy_of_server;
use control_state::fixtures::{TestCluster, standard_host};
use control_state::{Certificate, RevokedCertificate};
use shardmap::units::{Moment, ServerId};
use uuid::Uuid;

fn report(server: u32, data_path: DataPathReport) -> Report {
    let contents = ReportContents {
        data_path,
        ..ReportContents::default()
    };
    first_report(Reporter::Server(ServerId(server)), contents)
}

/// Lets a server report that all certificates of these UUIDs are revoked. Returns the number of commands.
fn report_revoked(it: &mut TestCluster, server: u32, uuids: std::ops::Range<u128>) -> usize {
    let revoked = uuids.map(|uuid| RevokedCertificate {
        uuid: Uuid::from_u128(uuid),
        up_to_serial: u64::MAX,
    });
    let data_path = DataPathReport {
        revoked: Some(revoked.collect()),
        plaintext_peers: Vec::new(),
    };
    let (who, report) = (
        certified(Role::Storage, server.into()),
        report(server, data_path),
    );
    let run = || recovered_revocations(&it.state, who, &report).map(|command| it.run(command));
    std::iter::from_fn(run).take(10).count()
}

#[test]
fn a_server_is_believed_once_after_a_restore_and_only_about_older_certificates() {
    let (mut it, _) = secured();
    assert_eq!(report_revoked(&mut it, 1, 50..51), 0);

    it.run(Command::BeginLineage { lineage: 2 });
    let is_awaited = |it: &TestCluster, id| policy_of_server(&it.state, ServerId(id)).incomplete;
    let heartbeat = report(1, DataPathReport::default());
    let who = certified(Role::Storage, 1);
    assert_eq!(recovered_revocations(&it.state, who, &heartbeat), None);
    assert_eq!(report_revoked(&mut it, 1, 50..350), 2);
    let (security, last) = (it.state.security(), Uuid::from_u128(349));
    let restored = it.state.restored_unix_ms();
    assert!(security.is_revoked(last, restored) && !security.is_revoked(last, restored + 1));
    assert!(!is_awaited(&it, 1) && is_awaited(&it, 2));
    assert_eq!(report_revoked(&mut it, 1, 400..401), 0);

    it.run(Command::Security(SecurityChange::Observe(Certificate {
        uuid: Uuid::from_u128(2),
        role: Role::Storage,
        serial: restored + 1,
        key: KEY,
    })));
    assert_eq!(report_revoked(&mut it, 2, 400..401), 0, "it joined later");
    it.run(Command::BeginLineage { lineage: 3 });
    assert!(is_awaited(&it, 1));
}

#[test]
fn an_administrator_does_not_wait_for_the_revocations_of_lost_servers() {
    let ((mut it, _), health) = (secured(), HealthReports::new(10, 30));
    it.run(Command::Security(SecurityChange::Require { force: true }));
    it.run(Command::BeginLineage { lineage: 2 });
    let admin = certified(Role::Admin, 50);
    let waits = |now_ms| {
        awaited_revocations(&view(&it.state, &health, now_ms), admin, &Question::Rekey).is_some()
    };
    assert_eq!([9, 10].map(waits), [true, false]);
}

#[test]
fn tickets_stay_valid_until_the_hosts_have_reclaimed_their_volumes() {
    let ((mut it, _), mut health) = (secured(), HealthReports::new(10, 30));
    let check = |it: &TestCluster, health: &HealthReports| {
        view(&it.state, health, 0).check_no_pending_reclaims()
    };
    assert_eq!(check(&it, &health), Ok(()));
    it.restore(2);
    assert_eq!(check(&it, &health).unwrap_err().code, RefusalCode::NotReady);
    for host in it.state.hosts.keys() {
        let idle = first_report(Reporter::Host(*host), ReportContents::default());
        health.on_report(Moment(0), host.0.into(), idle);
    }
    assert_eq!(check(&it, &health), Ok(()));
}

#[test]
fn security_is_not_required_while_a_storaged_has_plaintext_peers() {
    let ((mut it, _), mut health) = (secured(), HealthReports::new(10, 30));
    it.run(standard_host(1));
    let check = |health: &HealthReports, now_ms| {
        view(&it.state, health, now_ms).check_no_plaintext_data_peers()
    };
    assert_eq!(check(&health, 0).unwrap_err().code, RefusalCode::NotReady);
    for server in 1..=3 {
        health.on_report(Moment(0), 1, report(server, DataPathReport::default()));
    }
    assert_eq!(check(&health, 0), Ok(()));

    let peer = DataPathPeer {
        host_nqn: "nqn.2014-08.org.nvmexpress:uuid:1".into(),
        address: "10.0.0.9".into(),
    };
    let mut data_path = DataPathReport {
        revoked: None,
        plaintext_peers: vec![peer.clone()],
    };
    health.on_report(Moment(0), 1, report(2, data_path.clone()));
    assert!(
        check(&health, 0)
            .unwrap_err()
            .sentence
            .ends_with(": standard1")
    );
    let listed = view(&it.state, &health, 0).plaintext_data_peers().remove(0);
    assert_eq!((listed.server.as_str(), listed.standard), ("s2", true));

    data_path.plaintext_peers.push(DataPathPeer {
        host_nqn: "nqn.2026-01.io.ublkstor:clientd:1".into(),
        address: String::new(),
    });
    health.on_report(Moment(0), 1, report(2, data_path.clone()));
    assert!(check(&health, 0).unwrap_err().sentence.ends_with(": h1"));

    data_path.plaintext_peers = vec![peer; DataPathReport::PEERS_MAX + 1];
    assert!(crate::report_limits::check(&report(2, data_path)).is_err());
}

#[test]
fn only_standard_hosts_have_secrets() {
    let (mut it, ring) = secured();
    it.run(standard_host(1));
    it.run(standard_host(2));
    let of = |id| secrets_of_host(&it.state, &ring, HostId(id));
    let (first, second) = (of(3).unwrap(), of(4).unwrap());
    assert_ne!(first[0].host, second[0].host);
    assert_eq!(all_host_secrets(&it.state, &ring), [first, second].concat());
    assert_eq!(of(1).unwrap_err().code, RefusalCode::Invalid);
    assert_eq!(of(9).unwrap_err().code, RefusalCode::NotFound);
}
