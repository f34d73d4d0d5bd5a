//! Tests when a holder gives way, and when a standby reports waiting requests.

use crate::core::switchover::{Action, GiveWay, Phase, Switchover};
use shardmap::units::Moment;

fn at(ms: u64) -> Moment {
    Moment(0).plus_ms(ms)
}

/// Returns a holder that has just started one request.
fn holder(give_way: GiveWay, is_write: bool) -> Switchover {
    let mut disk = Switchover::default();
    disk.serve(at(0));
    disk.give_way = give_way;
    disk.on_started(is_write);
    disk
}

#[test]
fn an_idle_holder_gives_way_after_20_ms() {
    let mut disk = holder(GiveWay::Soon, true);
    disk.on_done();
    assert_eq!(disk.poll(at(5), false), None);
    assert_eq!(disk.next_due(), Some(at(25)));
    assert_eq!(disk.poll(at(25), false), Some(Action::Pause));
    assert_eq!(disk.poll(at(25), false), Some(Action::Release));
    assert_eq!(disk.next_due(), None);
}

#[test]
fn a_busy_holder_pauses_after_200_ms_and_finishes_its_requests_before_the_release() {
    let mut disk = holder(GiveWay::Soon, true);
    assert_eq!(disk.poll(at(199), false), None);
    assert_eq!(disk.poll(at(200), false), Some(Action::Pause));
    assert_eq!(disk.poll(at(900), true), None);
    disk.on_done();
    assert_eq!(disk.poll(at(900), true), Some(Action::Release));
    assert_eq!(disk.poll(at(900), true), None);
    disk.on_released();
    assert_eq!(disk.poll(at(910), true), Some(Action::Report(true)));
    disk.serve(at(950));
    assert_eq!(disk.poll(at(950), false), Some(Action::Report(false)));
    assert_eq!(
        (disk.totals.releases, disk.totals.waited_ns),
        (1, 40_000_000)
    );
}

#[test]
fn a_draining_holder_continues_when_the_standby_has_left() {
    let mut disk = holder(GiveWay::Soon, true);
    assert_eq!(disk.poll(at(200), false), Some(Action::Pause));
    disk.give_way = GiveWay::Never;
    assert_eq!(disk.poll(at(201), true), Some(Action::Continue));
    assert_eq!((disk.phase(), disk.next_due()), (Phase::Serving, None));
}

#[test]
fn a_target_returns_the_volume_unasked_only_until_its_first_write() {
    for (is_write, due) in [(false, Some(at(205))), (true, None)] {
        let mut disk = holder(GiveWay::WhenUnused, is_write);
        disk.on_done();
        assert_eq!(disk.poll(at(5), false), None);
        assert_eq!(disk.next_due(), due);
    }
}

#[test]
fn a_holder_keeps_the_volume_for_a_repair_that_switchovers_keep_interrupting() {
    // Releases the volume and gets it back. Returns when the idle holder gives way again. Only the release that ends a
    // full time for the repair reports it.
    let switch = |disk: &mut Switchover, ms| {
        assert_eq!(disk.poll(at(ms), false), Some(Action::Pause));
        if ms == 16_000 {
            assert_eq!(
                disk.poll(at(ms), false),
                Some(Action::ReportUnfinishedRepair)
            );
        }
        assert_eq!(disk.poll(at(ms), false), Some(Action::Release));
        disk.on_released();
        disk.serve(at(ms));
        assert_eq!(disk.poll(at(ms), false), None);
        disk.next_due().unwrap()
    };
    let mut disk = holder(GiveWay::Soon, true);
    disk.on_done();
    disk.is_repairing = true;
    for ms in (1..8).map(|second| second * 1_000) {
        assert_eq!(switch(&mut disk, ms), at(ms + 20));
    }
    assert_eq!(switch(&mut disk, 8_000), at(16_000));
    assert_eq!(switch(&mut disk, 16_000), at(24_000));
    disk.is_repairing = false;
    assert_eq!(disk.next_due(), Some(at(16_020)));
    disk.is_repairing = true;
    assert_eq!(switch(&mut disk, 60_000), at(60_020), "a later migration");
}

#[test]
fn a_holder_waits_once_for_an_interrupted_repair_to_start_again() {
    let mut disk = holder(GiveWay::Soon, true);
    disk.on_done();
    for turn in 1..=9 {
        let now = at(turn * 1_000);
        disk.is_repairing = turn < 9;
        assert_eq!(disk.poll(now, false), Some(Action::Pause));
        assert_eq!(disk.poll(now, false), Some(Action::Release));
        disk.on_released();
        disk.serve(now);
        disk.is_repairing = false;
        assert_eq!(disk.poll(now, false), None);
        let wait_ms = if turn == 8 { 1_000 } else { 20 };
        assert_eq!(disk.next_due(), Some(now.plus_ms(wait_ms)));
    }
}
