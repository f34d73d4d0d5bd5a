//! Tests of the floors that end tickets, and of the policy of the data path.

use crate::desired_state::{policy_of_host, policy_of_server, slices_of_server};
use crate::fixtures::{TestCluster, VOL, replicas, requests, server, store};
use crate::*;
use shardmap::generations::FIRST_GENERATION;
use shardmap::units::{Epoch, ServerId, VolumeId};
use uuid::Uuid;

const HOST: Uuid = Uuid::from_u128(2001);
const SERVER: Uuid = Uuid::from_u128(1);

fn change(it: &mut TestCluster, change: SecurityChange) {
    assert_eq!(it.run(Command::Security(change)), Reply::Done);
}

fn begin(it: &mut TestCluster) {
    change(it, SecurityChange::Begin { key: KeyId(1) });
}

fn secured() -> TestCluster {
    let mut it = TestCluster::with_servers(3);
    begin(&mut it);
    it.ready_volume();
    it
}

fn access(it: &TestCluster) -> SliceAccess {
    slices_of_server(&it.state, ServerId(1)).remove(0).access
}

fn detach(it: &mut TestCluster, grant: &AttachGrant) {
    let (volume, epoch) = (grant.volume, grant.epoch);
    it.run(Command::ClearDesiredAttachment { volume });
    assert_eq!(it.run(Command::Detach { volume, epoch }), Reply::Done);
}

/// Creates two views of a new snapshot, and attaches them.
fn attach_views(it: &mut TestCluster) -> [AttachGrant; 2] {
    let epoch = it.attach(1).epoch;
    it.run(requests::snapshot(&[VOL], "s"));
    it.run(requests::complete(VOL, epoch, 1));
    [1, 2].map(|i| {
        let (id, name) = (VolumeId([i; 16]), format!("view{i}"));
        let origin = Origin {
            volume: VOL,
            generation: FIRST_GENERATION,
        };
        it.run(Command::CreateView { id, name, origin });
        it.attach_volume(id, 2)
    })
}

fn read_number(it: &TestCluster, view: &AttachGrant) -> u64 {
    it.state.volumes[&view.volume].reads.last
}

#[test]
fn nothing_changes_for_the_storageds_while_security_is_off() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    let [view, _] = attach_views(&mut it);
    let holder = it.attach(1);
    it.woken = Woken::default();
    detach(&mut it, &view);
    detach(&mut it, &holder);
    assert!(it.woken.servers.is_empty());
    assert_eq!(access(&it), SliceAccess::default());
    assert_eq!(policy_of_host(&it.state), DataPathPolicy::default());
    assert_eq!(it.state.volumes[&VOL].reads, ReadNumbers::default());
}

#[test]
fn a_ticket_is_valid_until_its_holder_has_detached() {
    let mut it = secured();
    it.woken = Woken::default();
    let (first, second) = (it.attach(1), it.attach(1));
    assert!(it.woken.servers.is_empty(), "an attach needs no storaged");
    it.run(Command::ClearDesiredAttachment { volume: VOL });
    assert!(access(&it).admits_hold(first.epoch), "the host is closing");
    detach(&mut it, &second);
    assert!(!access(&it).admits_hold(second.epoch));

    let third = it.attach(2);
    assert!(access(&it).admits_hold(third.epoch));
    it.run(Command::ForceDetach { volume: VOL });
    assert!(!access(&it).admits_hold(third.epoch));
}

#[test]
fn the_ticket_of_an_offline_resilver_ends_with_it() {
    for is_preempted in [false, true] {
        let mut it = secured();
        let host = it.attach(1);
        it.run(requests::set_isr(VOL, host.epoch, 1, replicas(&[1, 2])));
        detach(&mut it, &host);
        let server = it.state.volumes[&VOL].offline_resilver.unwrap().server;
        let epoch = it
            .granted(requests::begin_offline_resilver(VOL, server))
            .epoch;
        it.run(requests::set_isr(VOL, epoch, 2, replicas(&[1, 2, 3])));
        assert!(access(&it).admits_hold(epoch), "it still closes the slices");
        it.run(match is_preempted {
            true => requests::request_attach(VOL, 1),
            false => Command::Detach { volume: VOL, epoch },
        });
        assert!(!access(&it).admits_hold(epoch));
    }
}

#[test]
fn a_revocation_suspends_the_ticket_until_the_host_has_joined_again() {
    let mut it = secured();
    let (uuid, public_key) = (HOST, vec![1; 32]);
    change(&mut it, SecurityChange::Claim { uuid, public_key });
    let epoch = it.attach(1).epoch;
    change(&mut it, SecurityChange::Revoke { uuid });
    assert!(!access(&it).admits_hold(epoch));
    let again = NewIdentity {
        uuid: Uuid::from_u128(9),
        role: Role::Client,
        name: "h1".into(),
        public_key: vec![2; 32],
        named_token_unix_ms: Some(9),
    };
    change(&mut it, SecurityChange::Join(again));
    assert!(access(&it).admits_hold(epoch));
}

#[test]
fn the_end_of_one_view_does_not_affect_another() {
    for was_attached_before_security in [false, true] {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        if !was_attached_before_security {
            begin(&mut it);
        }
        let [first, second] = attach_views(&mut it);
        begin(&mut it);
        let (kept, ended) = (read_number(&it, &first), read_number(&it, &second));
        detach(&mut it, &second);
        assert!(access(&it).admits_read(kept) && !access(&it).admits_read(ended));

        // A storaged that has heard nothing since accepts the next attachment.
        let known = access(&it);
        let again = it.attach_volume(second.volume, 1);
        assert!(known.admits_read(read_number(&it, &again)));
        it.attach_volume(first.volume, 2);
        assert_eq!(read_number(&it, &first), kept, "it is the same host");
        it.run(Command::ForceDetach {
            volume: first.volume,
        });
        assert!(!access(&it).admits_read(kept));
        assert!(access(&it).admits_read(read_number(&it, &again)));
    }
}

#[test]
fn a_restore_of_metad_locks_out_no_holder_and_reuses_no_read_number() {
    let mut it = secured();
    let [first, second] = attach_views(&mut it);
    detach(&mut it, &second);
    let (epoch, number) = (it.state.volumes[&VOL].epoch, read_number(&it, &first));
    it.run(Command::BeginLineage { lineage: 2 });
    assert!(access(&it).admits_hold(epoch) && access(&it).admits_read(number));
    assert!(it.attach(1).epoch > Epoch(epoch.0 + 1_000));
    assert!(access(&it).admits_hold(epoch), "it is not verified yet");
    it.attach_volume(first.volume, 2);
    assert!(read_number(&it, &first) > number + 1_000);
}

#[test]
fn a_read_ticket_from_before_a_restore_ends_when_no_assigned_view_needs_it() {
    for last_step in 0..3 {
        let mut it = secured();
        let [first, second] = attach_views(&mut it);
        let (old, volume) = (read_number(&it, &second), second.volume);
        it.run(Command::BeginLineage { lineage: 2 });
        for step in 1..=3 {
            assert!(access(&it).admits_read(old));
            match (last_step + step) % 3 {
                0 => it.verify(VOL, &[1, 2, 3]),
                1 => drop(it.attach_volume(first.volume, 2)),
                _ => assert_eq!(it.run(Command::ForceDetach { volume }), Reply::Done),
            }
        }
        assert!(!access(&it).admits_read(old), "last step {last_step}");
        assert!(!access(&it).admits_read(old + 100), "a forgotten view");
        assert!(access(&it).admits_read(read_number(&it, &first)));
    }
}

#[test]
fn a_slice_names_the_servers_of_its_volume_and_whether_csi_manages_it() {
    let mut it = secured();
    assert_eq!(access(&it).peers, [1, 2, 3].map(Uuid::from_u128).into());
    it.run(server(4));
    it.run(store(3, 4));
    assert_eq!(access(&it).peers, [1, 2, 4].map(Uuid::from_u128).into());
    assert!(!access(&it).csi);
    change(&mut it, SecurityChange::GiveToCsi { volume: VOL });
    assert!(access(&it).csi);
}

#[test]
fn a_new_cluster_encrypts_and_a_migrated_one_does_not() {
    let mut new = TestCluster::default();
    new.run(Command::InitSecureCluster {
        uuid: fixtures::CLUSTER,
        name: "lab".into(),
        key: KeyId(1),
    });
    assert_eq!(policy_of_host(&new.state).wire, WireMode::Encrypted);
    let mut it = secured();
    assert_eq!(policy_of_host(&it.state).wire, WireMode::Clear);
    it.woken = Woken::default();
    change(&mut it, SecurityChange::SetWire(WireMode::Encrypted));
    assert_eq!(policy_of_host(&it.state).wire, WireMode::Encrypted);
    assert!(it.woken.admissions && it.woken.hosts.len() == 2);
}

#[test]
fn hosts_hear_only_of_revoked_servers() {
    let mut it = secured();
    it.woken = Woken::default();
    it.run(Command::RemoveHost { host: HostId(1) });
    assert!(it.woken.admissions && it.woken.hosts.is_empty());
    change(&mut it, SecurityChange::Revoke { uuid: SERVER });
    assert_eq!(it.woken.hosts, [HostId(2)].into());
    let (of_host, of_server) = (
        policy_of_host(&it.state),
        policy_of_server(&it.state, ServerId(2)),
    );
    assert!(of_host.is_revoked(SERVER, 1) && !of_host.is_revoked(HOST, 1));
    assert!(of_server.is_revoked(SERVER, 1) && of_server.is_revoked(HOST, 1));
}

#[test]
fn a_daemon_keeps_its_revocations_only_while_the_list_is_incomplete() {
    let policy = |incomplete, revoked: &[(Uuid, u64)]| {
        let entry = |&(uuid, up_to_serial)| RevokedCertificate { uuid, up_to_serial };
        DataPathPolicy {
            revoked: revoked.iter().map(entry).collect(),
            incomplete,
            ..DataPathPolicy::default()
        }
    };
    let known = policy(false, &[(SERVER, 3), (HOST, 9)]);
    let merged = policy(true, &[(HOST, 5)]).succeeding(&known);
    assert_eq!(merged.revocations_to_report(), Some(known.revoked.clone()));
    let replaced = policy(false, &[(HOST, 5)]).succeeding(&known);
    assert!(replaced.is_revoked(HOST, 5) && !replaced.is_revoked(HOST, 6));
    assert_eq!(replaced.revocations_to_report(), None);
}
