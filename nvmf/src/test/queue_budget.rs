//! Tests how standard hosts and the cluster's own programs share the connections of a target.

use super::fixture::Fixture;
use super::rig::*;
use super::wire::{capsule, enable};
use crate::proto::controller::limits::{
    CONNECTIONS_MAX, FURTHER_ASSOCIATIONS, OWN_CONNECTIONS_RESERVED,
};
use crate::proto::fabrics::CNTLID_DYNAMIC;
use crate::proto::sqe::{Sqe, admin};
use crate::proto::status::Status;

/// Connects standard hosts until one is refused, and returns the number of IO queues of each. All hosts ask for their
/// queues before any connects them, as after a restart of the server.
fn fill(fixture: &mut Fixture, cores: u32) -> Vec<u16> {
    let wanted = (cores - 1) << 16 | (cores - 1);
    let set_queues = Sqe::new(admin::SET_FEATURES, 1, 0).with_cdws([7, wanted, 0, 0, 0, 0]);
    let mut hosts = Vec::new();
    for _ in 0..CONNECTIONS_MAX {
        let (socket, cqe) = fixture.connect(SUBSYSTEM, STANDARD_HOST, CNTLID_DYNAMIC, 0);
        if cqe.status() == Status::CONNECT_CONTROLLER_BUSY {
            break;
        }
        fixture.call(socket, &capsule(enable(), &[]));
        let granted = fixture.call(socket, &capsule(set_queues, &[])).result.get() % 0x1_0000 + 1;
        hosts.push([cqe.result.get(), granted].map(|n| u16::try_from(n).unwrap()));
    }
    for &[cntlid, granted] in &hosts {
        for qid in 1..=granted {
            let (_, cqe) = fixture.connect(SUBSYSTEM, STANDARD_HOST, cntlid, qid);
            assert_eq!(cqe.status(), Status::SUCCESS);
        }
    }
    assert_eq!(fixture.rig.counters().connections_refused, 1);
    hosts.into_iter().map(|[_, granted]| granted).collect()
}

#[test]
fn later_standard_hosts_get_fewer_queues_and_leave_connections_for_clientd() {
    let large = [vec![16; 8], vec![4; 18], vec![1; 79]].concat();
    for (cores, expected) in [(64, large), (1, vec![1; 192])] {
        let mut fixture = Fixture::new(DEFAULT_SLOTS);
        assert_eq!(fill(&mut fixture, cores), expected);
        (1..OWN_CONNECTIONS_RESERVED / 2).for_each(|_| _ = fixture.io_queue());
        fixture.expect_service();
        fixture.finish();
    }
}

#[test]
fn standard_hosts_are_not_granted_connections_that_clients_use_beyond_their_reserve() {
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    (0..240).for_each(|_| _ = fixture.io_queue());
    assert_eq!(fill(&mut fixture, 64), [1; 16]);
    fixture.finish();
}

#[test]
fn further_associations_are_reserved_for_clients_and_end_at_the_raised_limit() {
    let mut fixture = Fixture::with_further_associations(DEFAULT_SLOTS);
    assert_eq!(fill(&mut fixture, 1), [1; 192]);
    let reserved = OWN_CONNECTIONS_RESERVED / 2 + FURTHER_ASSOCIATIONS;
    (1..reserved).for_each(|_| _ = fixture.io_queue());
    fixture.associate(SUBSYSTEM, OWN_HOST, 0);
    let (_, cqe) = fixture.connect(SUBSYSTEM, OWN_HOST, CNTLID_DYNAMIC, 0);
    assert_eq!(cqe.status(), Status::CONNECT_CONTROLLER_BUSY);
}
