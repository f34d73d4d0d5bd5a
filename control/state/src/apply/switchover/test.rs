//! Tests the disks of virtual machines. Host 1 is the source, and host 2 the target.

use crate::desired_state::attachments_of_host;
use crate::fixtures::requests::{self, attach, attach_for_vm, reclaim, release};
use crate::fixtures::{self, TestCluster, VOL, replicas, stores};
use crate::test::any_vm_change;
use crate::{
    Command, Content, DesiredAttachment, HostId, PairRole, RefusalCode, Reply, VmAttachment,
    VmRequest, Volume, VolumeChange, fsck,
};
use proptest::prelude::*;
use shardmap::device::Via;
use shardmap::grant::{Equal, StoreFindings};
use shardmap::level::Level;
use shardmap::units::{Epoch, StoreId};

const fn change(change: VolumeChange) -> Command {
    Command::ChangeVolume {
        volume: VOL,
        change,
    }
}

fn done(it: &mut TestCluster, command: Command) {
    assert_eq!(it.run(command), Reply::Done);
}

fn record(it: &TestCluster) -> &Volume {
    &it.state.volumes[&VOL]
}

fn entry(it: &TestCluster, host: u32) -> Option<DesiredAttachment> {
    attachments_of_host(&it.state, HostId(host)).pop()
}

fn vm(it: &TestCluster, host: u32) -> VmAttachment {
    entry(it, host).unwrap().vm.unwrap()
}

fn detached() -> TestCluster {
    let mut it = TestCluster::with_servers(3);
    it.run(fixtures::host(3));
    it.ready_volume();
    it
}

fn paired() -> TestCluster {
    let mut it = detached();
    done(&mut it, attach_for_vm(VOL, 1, false));
    it.granted(attach(VOL, 1));
    done(&mut it, attach_for_vm(VOL, 2, true));
    it
}

fn migration(host: u32, edit: impl FnOnce(&mut VmRequest)) -> Command {
    let mut request = VmRequest::new(HostId(host));
    request.migrate = true;
    edit(&mut request);
    change(VolumeChange::AttachForVm(request))
}

fn request(it: &mut TestCluster, host: u32) {
    let (assignment, host) = (vm(it, host).assignment, HostId(host));
    done(
        it,
        change(VolumeChange::RequestSwitchover { host, assignment }),
    );
}

fn leave(it: &mut TestCluster, host: u32) {
    let (assignment, host) = (vm(it, host).assignment, HostId(host));
    done(it, change(VolumeChange::LeavePair { host, assignment }));
}

/// Returns the command, so that a test can repeat it.
fn switch(it: &mut TestCluster, stay: bool) -> Command {
    let (epoch, equal) = (record(it).epoch, Some(Equal::default()));
    let command = change(VolumeChange::SwitchOver { epoch, equal, stay });
    done(it, command.clone());
    command
}

fn detach(it: &mut TestCluster) {
    let epoch = record(it).epoch;
    done(it, Command::Detach { volume: VOL, epoch });
}

#[test]
fn a_switchover_happens_once_and_only_the_next_grant_has_equal() {
    let mut it = paired();
    assert_eq!(it.refused(attach(VOL, 2)), RefusalCode::AttachedElsewhere);
    request(&mut it, 2);
    assert!(vm(&it, 1).requested);
    let repeated = switch(&mut it, false);
    done(&mut it, repeated.clone());
    assert_eq!(it.refused(attach(VOL, 1)), RefusalCode::NotDesired);
    assert!(it.granted(attach(VOL, 2)).equal.is_some());
    assert!(matches!(it.run(repeated), Reply::Fenced { .. }));
    assert_eq!(it.granted(attach(VOL, 2)).equal, None);
    done(&mut it, release(VOL, 1, false));
    assert!(!entry(&it, 1).unwrap().wanted);
    leave(&mut it, 1);
    assert_eq!((entry(&it, 1), vm(&it, 2).role), (None, PairRole::Sole));
}

#[test]
fn only_the_source_gets_the_volume_unasked_and_a_suspect_standby_never() {
    let mut it = paired();
    for (is_requested, stay, holder) in [
        (false, false, 1),
        (true, true, 1),
        (true, false, 2),
        (false, false, 1),
    ] {
        if is_requested {
            request(&mut it, 2);
        }
        switch(&mut it, stay);
        assert!(!vm(&it, holder).requested);
        it.granted(attach(VOL, holder));
    }
}

#[test]
fn a_degraded_volume_gets_no_offline_resilver_between_two_holders() {
    let mut it = paired();
    done(&mut it, migration(2, |r| r.offline = stores(&[1])));
    let epoch = record(&it).epoch;
    it.run(requests::set_isr(VOL, epoch, 1, replicas(&[1, 2])));
    assert_eq!(vm(&it, 2).required_stores, replicas(&[2]));
    request(&mut it, 2);
    switch(&mut it, false);
    assert_eq!(record(&it).offline_resilver, None);
}

#[test]
fn bad_and_repeated_requests_change_nothing() {
    use RefusalCode::{AttachedElsewhere, StillAttached, StillUsed};
    let mut it = paired();
    for (command, code) in [
        (attach_for_vm(VOL, 3, true), AttachedElsewhere),
        (attach_for_vm(VOL, 2, false), AttachedElsewhere),
        (requests::request_attach(VOL, 3), AttachedElsewhere),
        (migration(2, |r| r.via = Via::Nbd), StillAttached),
        (migration(2, |r| r.via = Via::NbdTcp), StillUsed),
        (
            Command::ClearDesiredAttachment { volume: VOL },
            StillAttached,
        ),
        (Command::ForceDetach { volume: VOL }, StillAttached),
    ] {
        assert_eq!(it.refused(command), code);
    }
    it.refused(Command::RemoveHost { host: HostId(2) });
    let before = record(&it).clone();
    done(&mut it, attach_for_vm(VOL, 1, false));
    done(&mut it, attach_for_vm(VOL, 2, true));
    done(&mut it, release(VOL, 3, true));
    request(&mut it, 1);
    leave(&mut it, 2);
    assert_eq!(*record(&it), before);

    let mut it = detached();
    it.attach(1);
    assert_eq!(it.refused(attach_for_vm(VOL, 2, true)), AttachedElsewhere);
    assert_eq!(it.refused(attach_for_vm(VOL, 1, false)), StillAttached);
    assert_eq!(attach_for_vm(VOL, 1, false).required_level(), Level(14));
}

#[test]
fn the_commands_of_an_earlier_assignment_have_no_effect() {
    let mut it = paired();
    let (host, assignment) = (HostId(2), vm(&it, 2).assignment);
    done(&mut it, release(VOL, 2, true));
    done(&mut it, attach_for_vm(VOL, 2, true));
    done(&mut it, release(VOL, 2, false));
    done(
        &mut it,
        change(VolumeChange::RequestSwitchover { host, assignment }),
    );
    done(
        &mut it,
        change(VolumeChange::LeavePair { host, assignment }),
    );
    assert!(!vm(&it, 2).requested);
}

#[test]
fn a_forced_release_fences_the_holder_and_promotes_the_standby() {
    let mut it = paired();
    let epoch = record(&it).epoch;
    done(&mut it, change(VolumeChange::ForceRelease(HostId(1))));
    let late = it.run(requests::set_isr(VOL, epoch, 1, replicas(&[1, 2])));
    assert!(matches!(late, Reply::Fenced { .. }));
    assert_eq!((entry(&it, 1), vm(&it, 2).role), (None, PairRole::Sole));
    it.granted(attach(VOL, 2));
}

#[test]
fn a_leaving_host_keeps_the_volume_in_use_until_its_device_is_gone() {
    let mut it = paired();
    done(&mut it, release(VOL, 1, false));
    done(&mut it, release(VOL, 2, false));
    request(&mut it, 2);
    switch(&mut it, false);
    it.granted(attach(VOL, 2));
    detach(&mut it);
    assert!(entry(&it, 2).is_none() && !entry(&it, 1).unwrap().wanted);
    switch(&mut it, false);
    assert_eq!(
        it.refused(requests::delete(VOL, true)),
        RefusalCode::StillAttached
    );
    it.granted(attach(VOL, 1));
    detach(&mut it);
    assert!(!record(&it).vm && entry(&it, 1).is_none());
}

#[test]
fn from_level_14_a_holder_attaches_again_while_its_detach_is_pending() {
    for level in [13, 14] {
        let mut it = TestCluster::at_level(Level(level), 3);
        it.ready_volume();
        let first = it.attach(1).epoch;
        done(&mut it, release(VOL, 1, false));
        let reply = it.run(attach(VOL, 1));
        assert_eq!(
            matches!(reply, Reply::Granted(grant) if grant.held_since == first),
            level == 14
        );
        assert!(!entry(&it, 1).unwrap().wanted);
    }
}

#[test]
fn a_second_publish_waits_for_the_content_and_outlives_the_first() {
    let mut it = detached();
    let publish = |host| migration(host, |r| r.publish = true);
    done(&mut it, publish(1));
    let (epoch, content) = (it.granted(attach(VOL, 1)).epoch, Content::Raw);
    assert_eq!(it.refused(publish(2)), RefusalCode::NotReady);
    done(&mut it, change(VolumeChange::Content { epoch, content }));
    done(&mut it, publish(2));
    for (released, remaining) in [(1, 2), (2, 1)] {
        let mut it = it.clone();
        done(&mut it, release(VOL, released, false));
        assert_eq!(record(&it).published, Some(HostId(remaining)));
    }
}

#[test]
fn a_restore_ends_the_pair_and_one_host_reclaims_the_unverified_volume() {
    let mut it = paired();
    switch(&mut it, false);
    done(&mut it, Command::BeginLineage { lineage: 2 });
    assert_eq!((entry(&it, 1), entry(&it, 2)), (None, None));
    let old = Epoch::new(1, 9).unwrap();
    for _ in 0..2 {
        let grant = it.granted(reclaim(VOL, 1, old, &[]));
        assert_eq!(
            (grant.held_since, grant.epoch.lineage(), grant.equal),
            (old, 2, None)
        );
    }
    assert_eq!(
        it.refused(reclaim(VOL, 2, old, &[])),
        RefusalCode::AttachedElsewhere
    );
    assert_eq!(
        it.refused(attach_for_vm(VOL, 2, true)),
        RefusalCode::NotReady
    );
    it.verify(VOL, &[1, 2, 3]);
    done(&mut it, release(VOL, 1, true));
    assert_eq!(
        it.refused(reclaim(VOL, 2, old, &[])),
        RefusalCode::NotDesired
    );
}

#[test]
fn a_forced_detach_refuses_the_reclaims_of_that_host_until_the_next_restore() {
    let mut it = paired();
    done(&mut it, Command::BeginLineage { lineage: 2 });
    let by = |host| reclaim(VOL, host, Epoch::new(1, 9).unwrap(), &[]);
    let change = VolumeChange::ForceRelease(HostId(1));
    done(
        &mut it,
        Command::ChangeVolume {
            volume: VOL,
            change,
        },
    );
    assert_eq!(it.refused(by(1)), RefusalCode::NotDesired);
    it.granted(by(2));
    done(&mut it, Command::ForceDetach { volume: VOL });
    assert_eq!(it.refused(by(2)), RefusalCode::NotDesired);
    done(&mut it, Command::BeginLineage { lineage: 3 });
    it.granted(by(1));
}

#[test]
fn fsck_detects_an_inconsistent_pair() {
    let it = paired();
    let corruptions: [fn(&mut Volume); 6] = [
        |v| v.vm = false,
        |v| v.assignment = 0,
        |v| v.released = true,
        |v| v.equal = Some(Equal::default()),
        |v| v.desired = None,
        |v| v.via = Via::NbdTcp,
    ];
    for (i, corrupt) in corruptions.into_iter().enumerate() {
        let mut state = it.state.clone();
        corrupt(state.volumes.get_mut(&VOL).unwrap());
        state.reindex();
        assert_ne!(fsck(&state), [], "corruption {i}");
    }
}

/// Gives a random change the current epoch or assignment number, without which it would rarely have an effect.
fn make_current(it: &TestCluster, mut random: VolumeChange) -> Command {
    if let VolumeChange::SwitchOver { epoch, .. } = &mut random {
        *epoch = record(it).epoch;
    }
    if let VolumeChange::RequestSwitchover { host, assignment }
    | VolumeChange::LeavePair { host, assignment } = &mut random
    {
        *assignment = entry(it, host.0)
            .and_then(|e| e.vm)
            .map_or(0, |vm| vm.assignment);
    }
    change(random)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases / 4))]
    #[test]
    fn a_host_keeps_its_assignment_and_is_woken_for_every_change(
        history in proptest::collection::vec((any_vm_change(), 0u8..10, 1u32..4), 1..60),
    ) {
        let mut it = paired();
        for (random, kind, host) in history {
            let may_remove = kind == 3
                || kind > 3 && matches!(random, VolumeChange::LeavePair { .. } | VolumeChange::ForceRelease(_));
            let command = match kind {
                0 | 1 => attach(VOL, record(&it).user().map_or(host, |user| user.0)),
                2 => release(VOL, host, false),
                3 => Command::Detach { volume: VOL, epoch: record(&it).epoch },
                _ => make_current(&it, random),
            };
            let before = it.clone();
            it.woken.hosts.clear();
            it.run(command);
            let mut removed = 0;
            for host in 1..4 {
                let (old, new) = (entry(&before, host), entry(&it, host));
                prop_assert!(old == new || it.woken.hosts.contains(&HostId(host)));
                if old.is_some() && new.is_some() {
                    prop_assert_eq!(vm(&before, host).assignment, vm(&it, host).assignment);
                }
                removed += u8::from(record(&before).may_have_device(HostId(host)) && new.is_none());
            }
            prop_assert!(removed <= u8::from(may_remove), "a host has lost its device");
        }
    }
}

#[test]
fn a_revert_of_the_last_copy_ends_the_assignments_of_both_hosts() {
    for is_released in [false, true] {
        let mut it = paired();
        if is_released {
            request(&mut it, 2);
            switch(&mut it, false);
        }
        let before = [1, 2].map(|host| (host, vm(&it, host).assignment));
        for (store, is_last) in [(1, false), (2, false), (3, true)] {
            it.run(Command::ReportReverted {
                store: StoreId(store),
            });
            for (host, assignment) in before {
                assert_eq!(vm(&it, host).assignment != assignment, is_last);
            }
        }
        assert!(record(&it).attachment.is_none() && record(&it).equal.is_none());
    }
}

/// Restores metad while host 1 has a released device. Returns that host's reclaim.
fn restored() -> (TestCluster, Command) {
    let mut it = paired();
    let command = reclaim(VOL, 1, record(&it).epoch, &[]);
    switch(&mut it, false);
    done(&mut it, Command::BeginLineage { lineage: 2 });
    (it, command)
}

fn report_reverted(it: &mut TestCluster, reverted: &[u32]) {
    for store in stores(reverted) {
        let reply = it.run(Command::ReportReverted { store });
        assert!(matches!(reply, Reply::Kept(_)), "{reply:?}");
    }
}

/// Verifies the volume under its current epoch. Returns whether the device of host 1 may continue.
fn survives_verification(it: &mut TestCluster, isr: &[u32]) -> bool {
    let (assignment, volume) = (vm(it, 1).assignment, record(it));
    let command = Command::VerifyMembership {
        volume: VOL,
        epoch: volume.epoch,
        seq: volume.seq,
        found: StoreFindings {
            seq: volume.seq,
            generations: volume.generations(),
            size_blocks: 0,
            unfinished: volume.unfinished,
        },
        isr: replicas(isr),
    };
    let reply = it.run(command.clone());
    assert!(record(it).verified, "{reply:?}");
    assert_eq!(it.run(command), reply, "the first reply may be lost");
    let is_fenced = matches!(reply, Reply::Fenced { .. });
    assert_eq!(vm(it, 1).assignment != assignment, is_fenced);
    !is_fenced
}

#[test]
fn a_verification_fences_a_reclaimed_device_if_all_members_were_reverted() {
    for is_reclaimed_first in [false, true] {
        let (mut it, command) = restored();
        if is_reclaimed_first {
            it.granted(command.clone());
        }
        report_reverted(&mut it, &[1, 2]);
        it.granted(command.clone());
        assert!(!survives_verification(&mut it, &[1, 2]));
        assert_eq!(it.refused(command), RefusalCode::NotDesired);
        it.granted(attach(VOL, 1));
    }
}

#[test]
fn a_verification_fences_a_reclaimed_device_if_the_last_slice_was_reverted() {
    let (mut it, command) = restored();
    it.granted(command);
    let nsid = record(&it).slices[0];
    let StoreId(store) = it.state.slices[&nsid].store.real_id();
    done(&mut it, change(VolumeChange::SliceReverted(nsid)));
    assert!(!survives_verification(&mut it, &[store]));
}

#[test]
fn a_reclaimed_device_continues_if_a_member_was_not_reverted() {
    let (mut it, command) = restored();
    report_reverted(&mut it, &[1, 2]);
    let since = it.granted(command).held_since;
    assert!(survives_verification(&mut it, &[1, 2, 3]));
    let grant = it.granted(attach(VOL, 1));
    assert_eq!((grant.isr, grant.held_since), (replicas(&[3]), since));
}

#[test]
fn a_new_device_starts_on_an_unverified_volume_that_was_reverted() {
    let (mut it, _) = restored();
    report_reverted(&mut it, &[1, 2, 3]);
    done(&mut it, attach_for_vm(VOL, 1, false));
    it.granted(attach(VOL, 1));
    assert!(survives_verification(&mut it, &[1, 2, 3]));
}

/// The device may have been created after the revert, in the lineage that the second restore has lost.
#[test]
fn a_revert_before_the_last_restore_does_not_fence_a_reclaimed_device() {
    let (mut it, _) = restored();
    report_reverted(&mut it, &[1, 2, 3]);
    done(&mut it, Command::BeginLineage { lineage: 3 });
    it.granted(reclaim(VOL, 1, Epoch::new(2, 9).unwrap(), &[]));
    assert!(survives_verification(&mut it, &[1, 2, 3]));
}

#[test]
fn a_refusal_suggests_a_command_that_a_pair_accepts() {
    let mut it = paired();
    for (command, expected) in [
        (requests::delete(VOL, true), " --from "),
        (Command::RemoveHost { host: HostId(1) }, " --from "),
        (Command::RemoveHost { host: HostId(2) }, " --from "),
        (migration(2, |r| r.via = Via::Nbd), "omit --via"),
    ] {
        let Reply::Refused(refusal) = it.run(command) else {
            panic!("not refused")
        };
        assert!(refusal.remedy.contains(expected), "{refusal}");
    }
}

#[test]
fn only_the_first_ten_switchovers_of_a_pair_are_logged() {
    let mut it = paired();
    let before = it.state.events.len();
    for host in [2, 1].repeat(15) {
        request(&mut it, host);
        switch(&mut it, false);
        it.granted(attach(VOL, host));
    }
    assert_eq!(it.state.events.len(), before + 20);
    it.granted(attach(VOL, 1));
    assert_eq!(it.state.events.len(), before + 21, "a takeover is logged");
    detach(&mut it);
    assert_eq!(it.state.events[before + 21].kind, "Detached");
}
