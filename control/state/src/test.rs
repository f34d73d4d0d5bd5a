//! Tests of the state machine's basic commands and invariants.

mod commands;
mod history;

use super::desired_state::{attachments_of_host, slices_of_server};
use super::*;
pub(crate) use crate::fixtures::*;
use SnapshotState::{Complete, Pending};
pub(crate) use commands::{any_command, any_vm_change};
use proptest::prelude::*;
use shardmap::device::SectorSize;
use shardmap::generations::SnapshotState;
use shardmap::level::Level;
use shardmap::units::{
    Epoch, Generation, MembershipSeq, Nsid, ReplicaId, ServerId, StoreId, VolumeId,
};
use std::collections::BTreeMap;
use uuid::Uuid;

#[test]
fn commands_are_refused_before_the_cluster_is_initialised() {
    let mut it = TestCluster::default();
    assert_eq!(it.refused(server(1)), RefusalCode::NotInitialised);
    assert_eq!(
        it.run(Command::InitCluster {
            uuid: CLUSTER,
            name: "lab".into()
        }),
        Reply::Done
    );
    assert_eq!(
        it.run(Command::InitCluster {
            uuid: CLUSTER,
            name: "lab".into()
        }),
        Reply::Done
    );
    let other = Command::InitCluster {
        uuid: Uuid::from_u128(5),
        name: "x".into(),
    };
    assert_eq!(it.refused(other), RefusalCode::WrongCluster);
}

#[test]
fn a_store_of_another_cluster_is_refused() {
    let mut it = TestCluster::with_servers(1);
    let foreign = NewStore {
        cluster: Uuid::from_u128(99),
        server: ServerId(1),
        uuid: Uuid::from_u128(1),
        size_bytes: 1 << 30,
        address: None,
        pool: crate::Pool::default(),
    };
    assert_eq!(
        it.refused(Command::RegisterStore(foreign)),
        RefusalCode::WrongCluster
    );
}

#[test]
fn a_volume_is_ready_only_when_every_slice_is_confirmed() {
    let mut it = TestCluster::with_servers(3);
    it.run(Command::CreateVolume(volume("v")));
    let slices: Vec<_> = it.state.slices.iter().map(|(n, s)| (*n, s.store)).collect();
    assert_eq!(slices.len(), 3);
    it.run(requests::request_attach(VOL, 1));
    for (nsid, _) in &slices {
        assert_eq!(it.state.volumes[&VOL].phase, Phase::Creating);
        let attach = requests::attach(VOL, 1);
        assert_eq!(it.refused(attach), RefusalCode::NotReady);
        it.confirm(*nsid);
    }
    assert_eq!(it.state.volumes[&VOL].phase, Phase::Ready);
    assert!(attachments_of_host(&it.state, HostId(1))[0].ready);
}

#[test]
fn a_volume_that_is_smaller_than_a_shard_is_provisioned_with_its_own_size_from_level_13() {
    let mut small = volume("small");
    small.size_bytes = small.shard_bytes / 4;
    for (level, bytes) in [(12, small.shard_bytes), (13, small.size_bytes)] {
        let mut it = TestCluster::at_level(Level(level), 3);
        it.run(Command::CreateVolume(small.clone()));
        let provisioned: Vec<u64> = it.state.provisioned_bytes().into_values().collect();
        assert_eq!(provisioned, [bytes; 3]);
    }
}

#[test]
fn bad_volumes_are_refused_by_kind() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    let other = |f: &dyn Fn(&mut NewVolume)| {
        let mut v = volume("w");
        v.id = VolumeId([8; 16]);
        f(&mut v);
        Command::CreateVolume(v)
    };
    assert_eq!(
        it.refused(other(&|v| v.name = "v".into())),
        RefusalCode::NameTaken
    );
    let like_its_id = |v: &mut NewVolume| v.name = VOL.to_string();
    assert_eq!(it.refused(other(&like_its_id)), RefusalCode::NameTaken);
    assert_eq!(
        it.refused(other(&|v| v.name = "a/b".into())),
        RefusalCode::Invalid
    );
    assert_eq!(
        it.refused(other(&|v| v.size_bytes += 512)),
        RefusalCode::Invalid
    );
    assert_eq!(
        it.refused(other(&|v| v.size_bytes = 0)),
        RefusalCode::Invalid
    );
    assert_eq!(it.refused(other(&|v| v.replicas = 0)), RefusalCode::Invalid);
    assert_eq!(
        it.refused(other(&|v| v.replicas = 4)),
        RefusalCode::TooFewServers
    );
    assert_eq!(
        it.refused(other(&|v| v.min_in_sync = 4)),
        RefusalCode::Invalid
    );
    assert_eq!(
        it.refused(other(&|v| v.shard_bytes = 5 << 20)),
        RefusalCode::Invalid
    );
    assert_eq!(
        it.refused(other(&|v| v.size_bytes = 1 << 40)),
        RefusalCode::NoRoom
    );
    assert_eq!(
        it.refused(other(&|v| v.avoid = stores(&[2]))),
        RefusalCode::TooFewServers
    );
    assert_eq!(
        it.refused(other(&|v| v.open_access = true)),
        RefusalCode::Invalid
    );
    let racks = Domain::Label("rack".into());
    assert_eq!(
        it.refused(other(&|v| v.domain = racks.clone())),
        RefusalCode::TooFewServers
    );
    assert!(matches!(it.run(other(&|_| ())), Reply::Volume(_)));
}

#[test]
fn a_standard_host_is_admitted_and_attaches_nothing() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    let woken = it.state.servers[&ServerId(1)].desired_index;
    assert_eq!(it.run(standard_host(1)), Reply::Host(HostId(3)));
    assert!(it.state.servers[&ServerId(1)].desired_index > woken);
    let nqn = "nqn.2014-08.org.nvmexpress:uuid:1".to_owned();
    assert!(desired_state::known_hosts(&it.state).contains(&nqn));
    assert_eq!(
        it.run(standard_host(1)),
        Reply::Host(HostId(3)),
        "again is harmless"
    );
    let with = |name: &str, host_nqn: &str| {
        Command::AddHost(NewHost {
            uuid: Uuid::from_u128(1),
            name: name.into(),
            host_nqn: host_nqn.into(),
        })
    };
    assert_eq!(it.refused(with("other", &nqn)), RefusalCode::NameTaken);
    assert_eq!(
        it.refused(with("standard1", "nqn.x")),
        RefusalCode::NameTaken
    );
    assert_eq!(it.refused(with("x", "web1")), RefusalCode::Invalid);
    let clientd = "nqn.2026-01.io.ublkstor:clientd:77";
    assert_eq!(it.refused(with("x", clientd)), RefusalCode::Invalid);
    let attach = requests::request_attach(VOL, 3);
    assert_eq!(it.refused(attach), RefusalCode::Invalid);
    assert_eq!(it.run(Command::RemoveHost { host: HostId(3) }), Reply::Done);
    assert!(!desired_state::known_hosts(&it.state).contains(&nqn));
}

#[test]
fn a_host_with_a_volume_cannot_be_removed() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    let grant = it.attach(1);
    let forget = Command::RemoveHost { host: HostId(1) };
    assert_eq!(it.refused(forget.clone()), RefusalCode::StillAttached);
    it.run(Command::ClearDesiredAttachment { volume: VOL });
    assert_eq!(it.refused(forget.clone()), RefusalCode::StillAttached);
    it.run(Command::Detach {
        volume: VOL,
        epoch: grant.epoch,
    });
    assert_eq!(it.run(forget.clone()), Reply::Done);
    assert_eq!(it.refused(forget), RefusalCode::NotFound);
    assert!(matches!(it.run(host(1)), Reply::Host(HostId(3))));
}

/// A volume could otherwise not be deleted after the loss of one of its stores.
#[test]
fn a_lost_store_can_be_removed_once_it_holds_no_live_volume() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    let forget = Command::RemoveStore { store: StoreId(3) };
    assert_eq!(it.refused(forget.clone()), RefusalCode::StillUsed);
    let server = Command::RemoveServer {
        server: ServerId(3),
    };
    assert_eq!(it.refused(server.clone()), RefusalCode::StillUsed);
    for command in [&forget, &server] {
        let Reply::Refused(refusal) = it.run(command.clone()) else {
            panic!("still used")
        };
        let advice = refusal.to_string();
        assert!(!advice.contains("volume delete"), "{advice}");
        assert!(advice.contains("server of this cluster"), "{advice}");
    }
    it.run(requests::delete(VOL, false));
    let there: Vec<_> = it.state.slices.iter().map(|(n, s)| (*n, s.store)).collect();
    for (nsid, store) in there.into_iter().filter(|(_, s)| *s != ReplicaId(3)) {
        it.run(Command::ConfirmSliceGone {
            store: store.real_id(),
            nsid,
        });
    }
    assert_eq!(it.state.volumes[&VOL].phase, Phase::Deleting);
    assert_eq!(it.run(forget), Reply::Done);
    assert!(it.state.volumes.is_empty() && it.state.sets.is_empty());
    assert_eq!(it.run(server), Reply::Done);
    let mut two = volume("w");
    two.replicas = 2;
    assert!(matches!(
        it.run(Command::CreateVolume(two)),
        Reply::Volume(_)
    ));
}

#[test]
fn a_cordoned_server_receives_no_new_slices() {
    let mut it = TestCluster::with_servers(3);
    let cordon = Command::SetServerAdminState {
        server: ServerId(2),
        admin_state: AdminState::Cordoned,
    };
    it.run(cordon);
    assert_eq!(
        it.refused(Command::CreateVolume(volume("v"))),
        RefusalCode::TooFewServers
    );
    it.run(Command::SetServerAdminState {
        server: ServerId(2),
        admin_state: AdminState::Active,
    });
    assert_eq!(
        it.run(Command::CreateVolume(volume("v"))),
        Reply::Volume(VOL)
    );
}

#[test]
fn volumes_share_the_catalogue() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    let mut second = volume("w");
    second.id = VolumeId([8; 16]);
    it.run(Command::CreateVolume(second));
    assert_eq!(it.state.sets.len(), 1);
    assert_eq!(
        it.state.volumes[&VolumeId([8; 16])].set,
        it.state.volumes[&VOL].set
    );
}

#[test]
fn a_second_attach_is_refused_until_the_holder_detaches() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    let first = it.attach(1);
    assert_eq!(first.slices.len(), 3);
    assert_eq!(first.isr, replicas(&[1, 2, 3]));
    let steal = requests::request_attach(VOL, 2);
    assert_eq!(it.refused(steal.clone()), RefusalCode::AttachedElsewhere);
    it.run(Command::ClearDesiredAttachment { volume: VOL });
    assert_eq!(it.refused(steal), RefusalCode::AttachedElsewhere);
    let wants = attachments_of_host(&it.state, HostId(1));
    assert!(
        !wants[0].wanted && wants[0].epoch == Some(first.epoch),
        "it is told to detach"
    );
    assert_eq!(
        it.refused(requests::delete(VOL, false)),
        RefusalCode::StillAttached
    );
    it.run(Command::Detach {
        volume: VOL,
        epoch: first.epoch,
    });
    assert!(it.attach(2).epoch > first.epoch);
}

#[test]
fn a_host_learns_of_a_forced_detach_even_if_it_should_attach_again() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    let first = it.attach(1).epoch;
    let told = |it: &TestCluster| attachments_of_host(&it.state, HostId(1))[0].clone();
    assert!(!told(&it).has_ended(first));
    it.run(Command::ForceDetach { volume: VOL });
    it.run(requests::request_attach(VOL, 1));
    let then = told(&it);
    assert!(then.wanted && then.has_ended(first));
    let second = it.attach(1).epoch;
    assert!(told(&it).has_ended(first) && !told(&it).has_ended(second));
    assert!(
        !then.has_ended(second),
        "an older desired state does not end it"
    );
}

#[test]
fn an_attach_that_was_not_requested_is_refused() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    let attach = requests::attach(VOL, 1);
    assert_eq!(it.refused(attach), RefusalCode::NotDesired);
}

#[test]
fn the_same_host_attaching_again_gets_a_newer_epoch() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    let first = it.attach(1);
    let second = it.attach(1);
    assert!(second.epoch > first.epoch);
    let old = Command::Detach {
        volume: VOL,
        epoch: first.epoch,
    };
    assert_eq!(
        it.run(old),
        Reply::Fenced {
            epoch: second.epoch
        }
    );
    assert!(it.state.volumes[&VOL].attachment.is_some());
}

#[test]
fn only_the_holder_with_the_current_version_can_change_the_membership() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    let grant = it.attach(1);
    let set =
        |epoch: Epoch, seq: u64, isr: &[u32]| requests::set_isr(VOL, epoch, seq, replicas(isr));
    let seq = grant.seq.0;
    assert_eq!(
        it.run(set(grant.epoch, seq, &[1, 2])),
        Reply::IsrSet(MembershipSeq(seq + 1))
    );
    // The same request again, from a restarted client that lost the answer.
    let again = it.run_as(9, 1, set(grant.epoch, seq, &[1, 2]));
    assert_eq!(again, Reply::IsrSet(MembershipSeq(seq + 1)));
    assert_eq!(
        it.run(set(grant.epoch, seq, &[1, 3])),
        Reply::Stale {
            seq: MembershipSeq(seq + 1),
            isr: replicas(&[1, 2])
        }
    );
    assert_eq!(
        it.refused(set(grant.epoch, seq + 1, &[])),
        RefusalCode::LastReplica
    );
    let swap = set(grant.epoch, seq + 1, &[3]);
    assert_eq!(
        it.refused(swap),
        RefusalCode::LastReplica,
        "3 is stale, so 3 alone has nothing"
    );
    assert_eq!(
        it.refused(set(grant.epoch, seq + 1, &[1, 99])),
        RefusalCode::Invalid
    );
    let back = it.run(set(grant.epoch, seq + 1, &[1, 2, 3]));
    assert_eq!(back, Reply::IsrSet(MembershipSeq(seq + 2)));
    it.run(Command::ForceDetach { volume: VOL });
    let late = it.run(set(grant.epoch, seq + 2, &[1]));
    assert_eq!(
        late,
        Reply::Fenced {
            epoch: grant.epoch.next()
        }
    );
}

#[test]
fn every_shard_keeps_a_replica_in_a_wide_set() {
    let mut it = TestCluster::with_servers(6);
    let mut wide = volume("v");
    wide.replicas = 2;
    wide.stride = Some(6);
    it.run(Command::CreateVolume(wide));
    it.confirm_all();
    let grant = it.attach(1);
    let set = |isr: &[u32]| requests::set_isr(VOL, grant.epoch, grant.seq.0, replicas(isr));
    assert_eq!(
        it.refused(set(&[1, 2, 5, 6])),
        RefusalCode::LastReplica,
        "shard on 3 and 4"
    );
    assert!(matches!(it.run(set(&[1, 3, 5])), Reply::IsrSet(_)));
}

#[test]
fn a_deleted_volume_frees_its_name_at_once_and_is_removed_with_its_last_slice() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    it.run(requests::delete(VOL, false));
    assert!(
        slices_of_server(&it.state, ServerId(2))
            .iter()
            .all(|s| s.remove)
    );
    let mut replacement = volume("v");
    replacement.id = VolumeId([8; 16]);
    assert!(matches!(
        it.run(Command::CreateVolume(replacement)),
        Reply::Volume(_)
    ));
    let old: Vec<_> = it
        .state
        .slices
        .iter()
        .filter(|(_, s)| s.volume == VOL)
        .map(|(n, s)| (*n, s.store))
        .collect();
    for (nsid, store) in &old {
        assert!(it.state.volumes.contains_key(&VOL));
        it.run(Command::ConfirmSliceGone {
            store: store.real_id(),
            nsid: *nsid,
        });
    }
    assert!(!it.state.volumes.contains_key(&VOL));
    let (nsid, store) = old[0];
    assert_eq!(
        it.run(Command::ConfirmSliceGone {
            store: store.real_id(),
            nsid
        }),
        Reply::Done
    );
    let living = it
        .state
        .slices
        .iter()
        .next()
        .map(|(n, s)| (*n, s.store))
        .unwrap();
    let wrong = Command::ConfirmSliceGone {
        store: living.1.real_id(),
        nsid: living.0,
    };
    assert_eq!(it.refused(wrong), RefusalCode::Invalid);
}

#[test]
fn a_moved_server_wakes_the_holders_of_its_volumes() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    it.attach(1);
    let before = it.state.hosts[&HostId(1)].desired_index;
    let Command::RegisterServer(mut moved) = server(2) else {
        unreachable!()
    };
    moved.address = ([127, 0, 0, 1], 9999).into();
    it.run(Command::RegisterServer(moved.clone()));
    let woken = it.state.hosts[&HostId(1)].desired_index;
    assert!(woken > before);
    it.run(Command::RegisterServer(moved));
    assert_eq!(
        it.state.hosts[&HostId(1)].desired_index,
        woken,
        "nothing changed, so no daemon is woken"
    );
}

#[test]
fn holders_are_sent_to_the_address_of_a_store_if_it_has_one() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    it.attach(1);
    let reached = |it: &TestCluster| {
        let slices = desired_state::slice_addresses(&it.state, &it.state.volumes[&VOL]);
        let slices = slices.into_iter().map(|s| (s.store, s.address));
        slices.collect::<BTreeMap<_, _>>()
    };
    let (mut expected, woken) = (reached(&it), it.state.hosts[&HostId(1)].desired_index);
    let Command::RegisterStore(mut new) = store(2, 2) else {
        unreachable!()
    };
    let own = ([127, 0, 0, 1], 9999).into();
    new.address = Some(own);
    assert!(!Command::RegisterStore(new.clone()).is_known_at(Level::FIRST));
    let Reply::Store(id) = it.run(Command::RegisterStore(new)) else {
        panic!("not registered")
    };
    let before = expected.insert(id.first_replica(), own).unwrap();
    assert_eq!(reached(&it), expected);
    assert!(it.state.hosts[&HostId(1)].desired_index > woken);
    it.run(store(2, 2));
    expected.insert(id.first_replica(), before);
    assert_eq!(reached(&it), expected, "the server's again");
}

#[test]
fn a_new_address_of_a_store_wakes_its_server_from_level_14() {
    for (level, is_woken) in [(Level(13), false), (Level(14), true)] {
        let mut it = TestCluster::at_level(level, 2);
        let index = |it: &TestCluster| it.state.servers[&ServerId(2)].desired_index;
        let Command::RegisterStore(mut new) = store(2, 2) else {
            unreachable!()
        };
        new.address = Some(([127, 0, 0, 1], 9999).into());
        let before = index(&it);
        it.run(Command::RegisterStore(new.clone()));
        let after = index(&it);
        assert_eq!(after > before, is_woken);
        let recorded = StoreAddress {
            store: new.uuid,
            address: new.address,
        };
        assert_eq!(
            desired_state::store_addresses_of_server(&it.state, ServerId(2)),
            [recorded]
        );
        it.run(Command::RegisterStore(new));
        assert_eq!(index(&it), after, "the address is unchanged");
    }
}

#[test]
fn a_retried_command_gets_the_same_reply() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    it.run(requests::request_attach(VOL, 1));
    let attach = requests::attach(VOL, 1);
    let first = it.run_as(5, 1, attach.clone());
    let events = it.state.events.len();
    assert_eq!(it.run_as(5, 1, attach.clone()), first);
    assert_eq!(it.state.events.len(), events);
    assert_ne!(it.run_as(5, 2, attach), first);
}

#[test]
fn a_sequence_number_older_than_the_remembered_replies_is_refused() {
    let mut it = TestCluster::with_servers(3);
    let note = || Command::Note {
        subject: Subject::Cluster,
        text: "x".into(),
    };
    for sequence in 10..10 + limits::REPLIES_PER_CLIENT_MAX as u64 {
        it.run_as(5, sequence, note());
    }
    let Reply::Refused(refusal) = it.run_as(5, 9, note()) else {
        panic!("carried out")
    };
    assert_eq!(refusal.code, RefusalCode::TooOld);
}

#[test]
fn a_retry_is_recognised_however_many_commands_follow_it() {
    let mut it = TestCluster::with_servers(3);
    let note = |text: u64| Command::Note {
        subject: Subject::Cluster,
        text: text.to_string(),
    };
    let mut sequence = Sequence::default();
    for _ in 0..3 * limits::REPLIES_PER_CLIENT_MAX {
        let number = sequence.begin().expect("nothing is open");
        it.run_as(5, number, note(number));
        sequence.end(number);
    }
    let lost = sequence.begin().expect("nothing is open");
    let reply = it.run_as(5, lost, note(lost));
    while let Some(number) = sequence.begin() {
        it.run_as(5, number, note(number));
        sequence.end(number);
    }
    let events = it.state.events.len();
    assert_eq!(it.run_as(5, lost, note(lost)), reply);
    assert_eq!(it.state.events.len(), events, "carried out once");
    sequence.end(lost);
    assert!(sequence.begin().is_some());
}

#[test]
fn the_event_log_is_bounded_and_numbered_without_gaps() {
    let mut it = TestCluster::with_servers(1);
    for i in 0..limits::EVENTS_MAX + 10 {
        let text = i.to_string();
        it.run(Command::Note {
            subject: Subject::Cluster,
            text,
        });
    }
    assert_eq!(it.state.events.len(), limits::EVENTS_MAX);
}

/// Returns a generation that made an illegal transition. A new snapshot begins only at the head, a complete one stays
/// complete until it is deleted, and a deleted one never returns.
fn generations_moved_back(before: &Volume, after: &Volume) -> Option<Generation> {
    if after.head < before.head {
        return Some(after.head);
    }
    let moved_back = |(generation, now): &(&Generation, &Snapshot)| {
        let then = before.snapshots.get(generation);
        let was_head = **generation == before.head;
        then.map_or(!was_head, |then| {
            // A restore keeps the parts of a pending group snapshot under another name.
            let is_recovered = then.state == Pending && now.name.starts_with("restored-");
            let is_renamed = now.name != then.name && !is_recovered;
            is_renamed || (then.state, now.state) == (Complete, Pending)
        })
    };
    let moved_back = after.snapshots.iter().find(moved_back);
    moved_back.map(|(generation, _)| *generation)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases / 2))]
    #[test]
    fn any_history_keeps_the_state_sound(
        history in proptest::collection::vec((any_command(), any::<bool>(), any::<bool>()), 1..150),
        has_s3_replica: bool,
    ) {
        let mut it = TestCluster::with_servers(3);
        if has_s3_replica {
            // Random commands would rarely get as far as an S3 slice that is in sync.
            let id = VolumeId([0; 16]);
            it.run(Command::CreateVolume(NewVolume { id, ..fixtures::s3_replica::new_volume() }));
            it.confirm_all();
            it.back_up(id);
            it.settle(&placement::moves::PlanInput::default());
        }
        for (command, confirm, repeat) in history {
            let before = it.state.clone();
            let reply = it.run(command.clone());
            for (id, volume) in before.volumes.iter() {
                let Some(after) = it.state.volumes.get(id) else { continue };
                prop_assert!(after.epoch >= volume.epoch && after.seq >= volume.seq);
                let changed_hands = after.attachment.map(|a| a.host) != volume.attachment.map(|a| a.host);
                let resilver_epoch = after.offline_resilver.is_some();
                let may_resilver = after.desired.is_none() || after.rollback.is_some(); // the host waits for it
                prop_assert!(!resilver_epoch || after.attachment.is_none() && may_resilver);
                let freed = after.attachment.is_none() || volume.attachment.is_none();
                // When the holder leaves a pair, an attachment records the standby's pending detach.
                let both_leave = volume.pair.as_ref().is_some_and(|p| p.standby.leaving) && after.pair.is_none();
                prop_assert!(!changed_hands || freed || both_leave, "taken from a holder in one step");
                let device = |v: &Volume| (v.via, v.sector_size);
                prop_assert!(freed || device(after) == device(volume), "changed while attached");
                prop_assert_eq!(generations_moved_back(volume, after), None);
                prop_assert!(after.isr == volume.isr || after.seq > volume.seq);
            }
            if repeat {
                let sequence = it.sequence;
                let state = it.state.clone();
                prop_assert_eq!(it.run_as(1, sequence, command), reply);
                prop_assert_eq!(&it.state.volumes, &state.volumes);
                prop_assert_eq!(&it.state.events, &state.events);
            }
            // Often confirm everything, so that histories get past `Creating`.
            if confirm {
                it.confirm_all();
            }
        }
    }

    #[test]
    fn the_same_log_gives_the_same_state(
        history in proptest::collection::vec(any_command(), 1..60),
    ) {
        let run = || {
            let mut it = TestCluster::with_servers(3);
            let replies: Vec<Reply> = history.iter().map(|c| it.run(c.clone())).collect();
            (postcard::to_vec(&it.state).unwrap(), replies)
        };
        prop_assert_eq!(run(), run());
    }
}

#[test]
fn a_repeated_attach_by_the_same_host_keeps_held_since() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    let first = it.attach(1);
    let again = it.attach(1);
    assert!(again.epoch > first.epoch);
    assert_eq!(again.held_since, first.epoch);
    it.run(Command::ForceDetach { volume: VOL });
    let other = it.attach(2);
    assert_eq!(other.held_since, other.epoch);
    it.run(Command::ForceDetach { volume: VOL });
    let back = it.attach(1);
    assert_eq!(
        back.held_since, back.epoch,
        "another host had it in between"
    );
}

fn put_snapshots(state: &mut State, head: u32, snapshots: &[(u32, SnapshotState, &str)]) {
    let volume = state.volumes.get_mut(&VOL).unwrap();
    volume.head = Generation(head);
    for (generation, state, name) in snapshots {
        let snapshot = Snapshot {
            name: (*name).to_owned(),
            created_unix_ms: 1,
            state: *state,
            part: None,
            aborted: false,
            content: Content::Unknown,
            sector_size: SectorSize::default(),
            owner: SnapshotOwner::User,
            size_blocks: 0,
        };
        volume.snapshots.insert(Generation(*generation), snapshot);
    }
}

#[test]
fn fsck_detects_each_kind_of_corruption() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    it.attach(1);
    type Break = fn(&mut State);
    let breaks: [Break; 13] = [
        |s| s.volumes.get_mut(&VOL).unwrap().epoch = Epoch(0),
        |s| s.volumes.get_mut(&VOL).unwrap().isr = replicas(&[]),
        |s| s.volumes.get_mut(&VOL).unwrap().isr = replicas(&[1, 9]),
        |s| s.volumes.get_mut(&VOL).unwrap().phase = Phase::Creating,
        |s| {
            s.slices.remove(&Nsid(1));
        },
        |s| s.last_ids.nsid = 1,
        |s| s.hosts.retain(|id, _| id.0 != 1),
        |s| s.servers.get_mut(&ServerId(1)).unwrap().name = "s2".into(),
        |s| {
            let volume = s.volumes.get_mut(&VOL).unwrap();
            (volume.attachment, volume.desired, volume.isr) = (None, None, replicas(&[1]));
        },
        |s| s.volumes.get_mut(&VOL).unwrap().head = Generation(0),
        |s| put_snapshots(s, 3, &[(1, Complete, "a"), (2, Complete, "a")]),
        |s| put_snapshots(s, 3, &[(1, Pending, "a")]),
        |s| {
            let of = |server| OfflineResilver {
                server,
                epoch: None,
                due_index: 1,
                blank: false,
            };
            s.volumes.get_mut(&VOL).unwrap().offline_resilver = Some(of(ServerId(1)));
        },
    ];
    for (i, harm) in breaks.into_iter().enumerate() {
        let mut state = it.state.clone();
        harm(&mut state);
        assert_ne!(fsck(&state), [], "damage {i} was not seen");
    }
}
