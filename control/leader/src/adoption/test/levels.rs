//! Tests a restore from a metadata backup that predates the end of an upgrade (rule T26).

use super::approvals::{try_verify, verifies, with_reused_slot_at_level_13};
use super::*;
use crate::Time;
use control_api::Reporter;

fn unmoved() -> Lab {
    let mut lab = with_reused_slot_at_level_13();
    lab.disks.clear();
    lab.put(VOL, 1, &[(1, 1, 0), (2, 2, 1), (3, 3, 2)]);
    lab
}

/// Lets all stores report, and these with the checksum journal.
fn report_journals(lab: &mut Lab, stores: &[u32]) {
    for number in ALL {
        let mut report = lab.report_of(number, |_| ());
        report.contents.as_mut().unwrap().stores[0].checksum_journal = stores.contains(&number);
        lab.deliver(number, report);
    }
}

/// Runs the leader's first duty, and returns the resulting level.
fn tick(lab: &mut Lab) -> Level {
    let (now, unix_ms) = (Moment(0), 1);
    for command in lab.leader.tick(&lab.it.state, Time { now, unix_ms }) {
        if let Command::SetLevel { level, .. } = command {
            lab.it.level = level;
        }
        assert_eq!(lab.it.run(command), Reply::Done);
    }
    lab.it.state.level()
}

#[test]
fn no_volume_is_verified_below_the_level_that_the_servers_prove() {
    let mut lab = unmoved();
    assert!(
        try_verify(&mut lab, 1, &[1, 2, 3]).is_err(),
        "no store has reported"
    );
    lab.report(&ALL);
    assert_eq!(lab.view().raise_to_proved_level(), []);
    let mut report = lab.report_of(1, |_| ());
    report.history.level = Level::NEWEST;
    lab.deliver(1, report);
    assert!(try_verify(&mut lab, 1, &[1, 2, 3]).is_err());
    assert_eq!(tick(&mut lab), Level::NEWEST);
    assert!(verifies(&mut lab, 1, &[1, 2, 3]));
}

#[test]
fn a_store_that_was_declared_lost_before_the_raise_is_divergent() {
    let mut lab = unmoved();
    lab.it.run(Command::DeclareStoreLost { store: StoreId(1) });
    report_journals(&mut lab, &[2]);
    tick(&mut lab);
    assert!(verifies(&mut lab, 1, &[2, 3]));
    let volume = &lab.it.state.volumes[&VOL];
    assert!(
        !volume.slices.contains(&Nsid(1)),
        "its replica is recreated"
    );
}

#[test]
fn a_store_that_reports_a_revert_before_the_raise_leaves_the_in_sync_set() {
    let mut lab = unmoved();
    let report_revert = |lab: &mut Lab| {
        let (mut command, client) = (
            Command::ReportReverted { store: StoreId(1) },
            ClientId(Uuid::nil()),
        );
        let admitted = lab
            .leader
            .admit(&lab.it.state, Moment(0), client, &mut command);
        admitted.map(|()| lab.it.run(command))
    };
    report_journals(&mut lab, &[2]);
    assert_eq!(
        report_revert(&mut lab).unwrap_err().code,
        RefusalCode::NotReady
    );
    assert_eq!(tick(&mut lab), Level(14));
    report_revert(&mut lab).unwrap();
    assert!(verifies(&mut lab, 1, &[1, 2, 3]));
    assert_eq!(lab.members(VOL), Some(vec![2, 3]));
}

#[test]
fn two_servers_overrule_an_old_storaged_whose_slice_then_needs_proof() {
    let with_old_storaged = |witnesses| {
        let mut lab = with_reused_slot_at_level_13();
        report_journals(&mut lab, witnesses);
        let old = Rc::new(Program::new("storaged/0.3.0".into(), 13));
        lab.leader
            .health
            .on_program(Reporter::Server(ServerId(1)), &old);
        lab
    };
    assert_eq!(tick(&mut with_old_storaged(&[2])), Level(13));
    let mut lab = with_old_storaged(&[2, 3]);
    tick(&mut lab);
    assert!(!verifies(&mut lab, 3, &[1, 2, 3]));
}

#[test]
fn the_level_stays_once_all_volumes_are_verified() {
    let mut lab = unmoved();
    lab.report(&ALL);
    assert!(verifies(&mut lab, 1, &[1, 2, 3]));
    report_journals(&mut lab, &ALL);
    assert_eq!(tick(&mut lab), Level(13));
}
