//! Tests that a verification counts only the slices that current inventories have proved to be members (rule T23).

use super::*;
use crate::fixtures::report_stores;
use shardmap::grant::StoreFindings;

/// Plays a holder that finds this membership. Returns whether metad accepts it.
pub(super) fn verifies(lab: &mut Lab, seq: u64, isr: &[u32]) -> bool {
    try_verify(lab, seq, isr).unwrap()
}

pub(super) fn try_verify(lab: &mut Lab, seq: u64, isr: &[u32]) -> Result<bool, Refusal> {
    let grant = lab.it.attach(1);
    let found = StoreFindings {
        seq: MembershipSeq(seq),
        generations: grant.generations,
        size_blocks: 0,
        unfinished: lab.it.state.volumes[&VOL].unfinished,
    };
    let mut command = Command::VerifyMembership {
        volume: VOL,
        epoch: grant.epoch,
        seq: grant.seq,
        found,
        isr: replicas(isr),
    };
    let client = ClientId(Uuid::nil());
    lab.leader
        .admit(&lab.it.state, Moment(0), client, &mut command)?;
    let reply = lab.it.run(command);
    assert!(
        matches!(reply, Reply::IsrSet(_) | Reply::Stale { .. }),
        "{reply:?}"
    );
    Ok(lab.it.state.volumes[&VOL].verified)
}

/// Slot 0 went from store 1, which still has its slice, to store 4.
fn with_reused_slot() -> Lab {
    let mut lab = Lab::restored();
    lab.put(VOL, 1, &[(1, 1, 0), (2, 2, 1), (3, 3, 2)]);
    lab.put(VOL, 3, &[(4, 4, 0), (2, 2, 1), (3, 3, 2)]);
    lab
}

#[test]
fn a_former_occupant_that_opens_during_the_verification_is_not_counted() {
    let mut lab = with_reused_slot();
    for store in [StoreId(1), StoreId(4)] {
        lab.it.run(Command::DeclareStoreLost { store });
    }
    lab.report(&[2, 3, 5]);
    assert!(!verifies(&mut lab, 3, &[1, 2, 3]), "before its inventory");
    lab.report(&[1]);
    assert!(!verifies(&mut lab, 3, &[1, 2, 3]), "after its inventory");
    assert!(lab.adopt(VOL, true) && verifies(&mut lab, 4, &[2, 3]));
}

#[test]
fn choosing_the_recorded_stores_does_not_approve_a_former_occupant() {
    let (mut lab, change) = (with_reused_slot(), VolumeChange::DeclareLost(ReplicaId(1)));
    lab.it.run(Command::ChangeVolume {
        volume: VOL,
        change,
    });
    assert!(!verifies(&mut lab, 3, &[1, 2, 3]));
    lab.it.run(Command::DeclareStoreLost { store: StoreId(4) });
    lab.report(&[1, 2, 3, 5]);
    assert!(!verifies(&mut lab, 3, &[1, 2, 3]));
    assert!(
        lab.listed()
            .unverified
            .unwrap()
            .adoption
            .contains("--accept-stale")
    );
}

#[test]
fn choosing_recorded_stores_without_data_does_not_hide_the_advice_to_adopt() {
    let mut lab = Lab::restored();
    lab.put(VOL, 1, &[(1, 1, 0)]);
    lab.disks[0].1.incomplete = true;
    lab.put(VOL, 9, &[(5, 9, 3)]);
    lab.it
        .run(Command::Security(SecurityChange::Begin { key: KEY }));
    lab.it.run(Command::ChangeVolume {
        volume: VOL,
        change: VolumeChange::DeclareLost(ReplicaId(1)),
    });
    lab.report(&ALL);
    assert_eq!(lab.states(), [LeftoverState::Blocked]);
    let advice = lab.listed().unverified.unwrap().adoption;
    assert!(advice.contains("ubsctl store adopt"), "{advice}");
    assert!(lab.adopt(VOL, false));
    assert_eq!(lab.members(VOL), Some(vec![5]));
}

#[test]
fn a_late_member_and_a_late_stamp_count_once_they_are_reported() {
    let mut lab = Lab::restored();
    lab.put(VOL, 1, &[(1, 1, 0), (2, 2, 1), (3, 3, 2)]);
    lab.it.run(Command::DeclareStoreLost { store: StoreId(1) });
    lab.report(&[2, 3, 4, 5]);
    assert!(!verifies(&mut lab, 1, &[1, 2, 3]));
    lab.put(VOL, 2, &[(1, 1, 0), (2, 2, 1)]);
    assert!(!verifies(&mut lab, 2, &[2]));
    lab.report(&ALL);
    assert!(verifies(&mut lab, 2, &[1, 2]));
}

#[test]
fn a_replica_that_may_have_failed_to_join_is_not_approved_before_all_stores_have_reported() {
    let mut lab = with_reused_slot();
    let stamp = &mut lab.disks[0].1.stamp;
    (stamp.seq, stamp.in_sync) = (MembershipSeq(2), [1, 2].into());
    lab.report(&[1, 2, 3]);
    assert_eq!(lab.members(VOL), None);
    lab.report(&ALL);
    assert_eq!(lab.members(VOL), Some(vec![2, 3, 4]));
}

#[test]
fn an_inventory_counts_only_while_its_server_serves_the_store() {
    let mut lab = Lab::moved();
    let is_silent = |lab: &Lab| lab.view().leftovers(None).silent.contains(&StoreId(4));
    assert_eq!(lab.plan(&ALL).len(), 1);
    lab.leader.on_disconnect(4);
    assert!(is_silent(&lab) && lab.plan(&[]).is_empty() && !lab.adopt(VOL, false));
    let without_stores = server_report(4, Vec::new());
    let heartbeat = Report {
        contents: None,
        ..without_stores.clone()
    };
    lab.deliver(4, heartbeat);
    assert!(!is_silent(&lab));
    lab.deliver(4, without_stores);
    assert!(is_silent(&lab));
}

#[test]
fn a_replica_that_may_have_failed_to_join_does_not_stand_in_for_a_lost_member() {
    // The slice is recorded, is unrecorded, or belongs to an unknown volume.
    let mut moved = Lab::moved();
    moved.disks.reverse();
    for (mut lab, id) in [
        (with_reused_slot(), VOL),
        (moved, VOL),
        (Lab::with_new_volume(10), NEW),
    ] {
        lab.disks.retain(|(store, it)| (*store, it.slot) != (4, 0));
        for (_, slice) in &mut lab.disks {
            slice.stamp.seq = MembershipSeq(3);
        }
        let stamp = &mut lab.disks[0].1.stamp;
        (stamp.seq, stamp.in_sync) = (MembershipSeq(2), [1, 2].into());
        lab.it.run(Command::DeclareStoreLost { store: StoreId(5) });
        lab.report(&[1, 2, 3, 4]);
        assert_eq!(lab.members(id), None);
        assert!(!lab.adopt(id, false) && lab.adopt(id, true));
        assert_eq!(lab.members(id), Some(vec![2, 3]));
    }
}

pub(super) fn with_reused_slot_at_level_13() -> Lab {
    let mut it = TestCluster::at_level(Level(13), 3);
    it.ready_volume();
    Lab {
        disks: with_reused_slot().disks,
        ..Lab::restored_from(it)
    }
}

#[test]
fn a_former_occupant_is_not_counted_below_level_14() {
    let mut lab = with_reused_slot_at_level_13();
    let early = try_verify(&mut lab, 3, &[1, 2, 3]);
    assert_eq!(early.unwrap_err().code, RefusalCode::NotReady);
    lab.report(&ALL);
    assert!(!verifies(&mut lab, 3, &[1, 2, 3]));
    let problem = lab.listed().unverified.unwrap().adoption;
    assert!(problem.contains("give-up store-1"), "{problem}");
    assert!(verifies(&mut lab, 3, &[2, 3]));
}

#[test]
fn a_recent_record_or_an_old_storaged_needs_no_inventory_below_level_14() {
    let without_inventories = || {
        let mut lab = with_reused_slot_at_level_13();
        report_stores(&mut lab.leader, &lab.it.state, Moment(0), &ALL);
        lab
    };
    assert!(verifies(&mut without_inventories(), 2, &[1, 2]));
    let mut lab = without_inventories();
    let old = Rc::new(Program::new("storaged/0.3.0".into(), 13));
    lab.leader
        .health
        .on_program(control_api::Reporter::Server(ServerId(2)), &old);
    lab.report(&[3]);
    assert!(verifies(&mut lab, 3, &[2, 3]));
}
