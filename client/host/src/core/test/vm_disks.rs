//! Tests a host's calls for the disk of a virtual machine, with lost replies and outdated desired states.

use super::*;
use crate::GiveWay;
use control_state::{PairRole, VmAttachment};
use shardmap::grant::Equal;
use shardmap::units::{MembershipSeq, OpenId, ReplicaId};

const ASSIGNMENT: u64 = 40;
const ATTACH: Effect = Effect::RequestAttach(VOLUME);
const ASK: Effect = Effect::RequestSwitchover(VOLUME, ASSIGNMENT);

fn grant(epoch: u64) -> Box<AttachGrant> {
    let epoch = Epoch(epoch);
    Box::new(AttachGrant { epoch, ..granted() })
}

/// Removes the requests to the reactor.
fn calls(mut effects: Vec<Effect>) -> Vec<Effect> {
    effects.retain(|effect| !matches!(effect, Effect::Request(..)));
    effects
}

fn has(effects: &[Effect], request: Request) -> bool {
    effects.contains(&Effect::Request(VOLUME, request))
}

impl Fixture {
    fn vm(&mut self) -> &mut VmAttachment {
        self.desired.vm.get_or_insert_with(|| VmAttachment {
            assignment: ASSIGNMENT,
            ..VmAttachment::default()
        })
    }

    fn send_role(&mut self, role: PairRole, epoch: Option<u64>) -> Vec<Effect> {
        self.vm().role = role;
        self.desired.epoch = epoch.map(Epoch);
        self.desired.newest = self.desired.epoch.unwrap_or(self.desired.newest);
        self.send_desired()
    }

    fn holder(role: PairRole) -> Self {
        let mut fixture = Self::new(true);
        assert_eq!(fixture.send_role(role, None), [ATTACH]);
        assert_eq!(fixture.on(VolumeEvent::Granted(grant(1))), []);
        assert!(has(
            &fixture.send_role(role, Some(1)),
            Request::AttachForVm(grant(1), ASSIGNMENT)
        ));
        fixture.on(VolumeEvent::Resumed);
        fixture.on(VolumeEvent::Live("/dev/ublkb0".into()));
        fixture
    }

    fn target() -> Self {
        let mut fixture = Self::new(true);
        fixture.host = Host::new(NonZeroUsize::new(2).unwrap(), Vec::new());
        fixture.vm().is_target = true;
        let sent = requests(fixture.send_role(PairRole::Standby, None));
        assert!(matches!(
            sent[..],
            [Request::StandBy(_), Request::KeepAssociations(Some(_))]
        ));
        assert_eq!(fixture.report().health, VolumeHealth::Attaching);
        fixture.on(VolumeEvent::Live("/dev/ublkb0".into()));
        assert_eq!(fixture.report().health, VolumeHealth::Online);
        assert_eq!(fixture.host.next_due(), None);
        fixture
    }

    /// Returns a target that has a grant for epoch 2, which no desired state has confirmed.
    fn granted_target() -> Self {
        let mut fixture = Self::target();
        assert_eq!(fixture.on(VolumeEvent::NeedsVolume(true)), [ASK]);
        fixture.reply(PairCall::RequestSwitchover);
        assert_eq!(calls(fixture.send_role(PairRole::Holder, None)), [ATTACH]);
        assert_eq!(fixture.on(VolumeEvent::Granted(grant(2))), []);
        fixture
    }

    fn reply(&mut self, call: PairCall) -> Vec<Effect> {
        self.on(VolumeEvent::PairReply(call, Ok(())))
    }
}

#[test]
fn a_holder_reports_its_release_until_metad_answers_and_keeps_its_device() {
    let mut fixture = Fixture::holder(PairRole::Holder);
    fixture.vm().requested = true;
    assert_eq!(
        requests(fixture.send_desired()),
        [Request::GiveWay(GiveWay::Soon)]
    );
    let equal = Some(Equal::default());
    let expected = [Effect::SwitchOver(VOLUME, EPOCH, equal.clone())];
    assert_eq!(calls(fixture.on(VolumeEvent::GaveWay(equal))), expected);
    fixture.on(VolumeEvent::PairReply(
        PairCall::SwitchOver,
        Err("timeout".into()),
    ));
    assert_eq!(fixture.pause(250), expected);
    assert_eq!(fixture.reply(PairCall::SwitchOver), []);
    assert_eq!(calls(fixture.send_role(PairRole::Standby, None)), []);
    assert!(fixture.report().standby);
    assert_eq!(fixture.report().device, "/dev/ublkb0");
    assert_eq!(fixture.send_role(PairRole::Sole, None), [ATTACH]);
}

#[test]
fn a_holder_without_a_released_record_attaches_again_and_keeps_the_volume() {
    let mut fixture = Fixture::holder(PairRole::Holder);
    fixture.vm().requested = true;
    fixture.send_desired();
    assert_eq!(
        calls(fixture.on(VolumeEvent::NotRecorded("full".into()))),
        [ATTACH]
    );
    fixture.on(VolumeEvent::Granted(grant(2)));
    let effects = fixture.send_role(PairRole::Holder, Some(2));
    assert!(has(&effects, Request::Resume(grant(2), ASSIGNMENT)));
    assert!(!has(&effects, Request::GiveWay(GiveWay::Soon)));
    assert!(fixture.note().contains("full"));
    fixture.on(VolumeEvent::Resumed);
    assert!(has(&fixture.pause(5_000), Request::GiveWay(GiveWay::Soon)));
}

/// Returns the status of a volume with this many unreachable stores.
fn status_without(stores: u16, to_reconcile: u64) -> VolumeEvent {
    let unreachable = |number: u16| OutOfSync {
        store: ReplicaId(number.into()),
        connection_error: Some((([127, 0, 0, 1], number).into(), "timeout".into())),
    };
    VolumeEvent::Status {
        serving: true,
        out_of_sync: (1..=stores).map(unreachable).collect(),
        slow: [].into(),
        to_reconcile,
        full: [].into(),
    }
}

#[test]
fn a_holder_reports_an_unfinished_repair_until_the_repair_or_the_pair_ends() {
    let has_remedy = |fixture: &Fixture| fixture.note().contains("until you detach the volume");
    for (stores, to_reconcile, start) in [(1, 0, "not in sync"), (0, 1, "comparing")] {
        let mut fixture = Fixture::holder(PairRole::Holder);
        fixture.on(VolumeEvent::RepairUnfinished);
        fixture.on(VolumeEvent::GaveWay(None));
        assert_eq!(fixture.note(), "");
        fixture.reply(PairCall::SwitchOver);
        assert_eq!(calls(fixture.send_role(PairRole::Holder, None)), [ATTACH]);
        fixture.on(VolumeEvent::Granted(grant(2)));
        fixture.send_role(PairRole::Holder, Some(2));
        fixture.on(status_without(stores, to_reconcile));
        assert!(has_remedy(&fixture) && fixture.note().starts_with(start));
        fixture.on(status_without(0, 0));
        assert_eq!(fixture.note(), "");

        fixture.on(status_without(stores, to_reconcile));
        assert!(!has_remedy(&fixture));
        fixture.on(VolumeEvent::RepairUnfinished);
        assert!(has_remedy(&fixture));
        fixture.send_role(PairRole::Sole, Some(2));
        assert!(!has_remedy(&fixture));
    }
}

#[test]
fn the_note_about_an_unfinished_repair_keeps_the_connection_errors_that_fit() {
    let mut fixture = Fixture::holder(PairRole::Holder);
    fixture.on(status_without(12, 0));
    fixture.on(VolumeEvent::RepairUnfinished);
    let note = fixture.note();
    assert!(
        note.len() <= control_state::limits::NOTE_BYTES_MAX,
        "{note}"
    );
    let error = control_api::connection_errors::find(&note, ([127, 0, 0, 1], 1).into());
    assert_eq!(error, Some("timeout"));
    assert!(note.ends_with("does not run the guest"), "{note}");
}

#[test]
fn a_standby_asks_until_metad_has_the_request_and_reports_a_stall() {
    let mut fixture = Fixture::target();
    assert_eq!(fixture.on(VolumeEvent::NeedsVolume(true)), [ASK]);
    fixture.reply(PairCall::RequestSwitchover);
    assert_eq!(fixture.pause(250), [ASK]);
    fixture.reply(PairCall::RequestSwitchover);
    fixture.vm().requested = true;
    fixture.send_desired();
    assert_eq!(fixture.pause(250), []);
    assert_eq!(fixture.pause(9_500), []);
    assert_eq!(fixture.report().health, VolumeHealth::Stalled);
    assert_eq!(fixture.host.next_due(), None);
    assert!(has(
        &fixture.step(Event::Desired(Vec::new())),
        Request::FailStandby
    ));
}

#[test]
fn a_target_attaches_on_the_reactor_of_its_device_and_returns_the_volume_after_a_failure() {
    let mut fixture = Fixture::granted_target();
    let effects = fixture.send_role(PairRole::Holder, Some(2));
    assert!(has(&effects, Request::Resume(grant(2), ASSIGNMENT)));
    assert!(has(&effects, Request::GiveWay(GiveWay::WhenUnused)));
    assert_eq!(fixture.host.reactor_of(VOLUME), Some(0));
    let effects = fixture.on(VolumeEvent::NotResumed("no store".into()));
    assert_eq!(calls(effects), [Effect::SwitchOver(VOLUME, Epoch(2), None)]);
    fixture.reply(PairCall::SwitchOver);
    assert_eq!(calls(fixture.send_role(PairRole::Standby, None)), []);
    assert_eq!(fixture.pause(250), []);
    assert_eq!(fixture.pause(250), [ASK]);
}

fn report_of_release() -> Equal {
    Equal {
        seq: MembershipSeq(1),
        open_ids: [(ReplicaId(1), OpenId(7))].into(),
        resume_point: None,
    }
}

fn grant_with(epoch: u64, equal: Equal) -> Box<AttachGrant> {
    let equal = Some(equal);
    Box::new(AttachGrant {
        equal,
        ..*grant(epoch)
    })
}

#[test]
fn the_open_ids_of_the_previous_holder_outlast_a_failed_attach() {
    let open_ids = report_of_release().only_open_ids();
    for role in [PairRole::Holder, PairRole::Sole] {
        let mut fixture = Fixture::target();
        fixture.on(VolumeEvent::NeedsVolume(true));
        fixture.reply(PairCall::RequestSwitchover);
        fixture.send_role(role, None);
        fixture.on(VolumeEvent::Granted(grant_with(2, report_of_release())));
        fixture.send_role(role, Some(2));
        let sent = calls(fixture.on(VolumeEvent::NotResumed("no store".into())));
        if role == PairRole::Holder {
            let returned = Effect::SwitchOver(VOLUME, Epoch(2), Some(open_ids.clone()));
            assert_eq!(sent, [returned]);
            continue;
        }
        fixture.pause(250);
        assert_eq!(calls(fixture.pause(750)), [ATTACH]);
        fixture.on(VolumeEvent::Granted(grant(3)));
        let resume = Request::Resume(grant_with(3, open_ids.clone()), ASSIGNMENT);
        assert!(has(&fixture.send_role(role, Some(3)), resume));
    }
}

#[test]
fn a_disk_presents_its_own_open_ids_after_a_restore_of_metad() {
    let mut fixture = Fixture::holder(PairRole::Sole);
    fixture.step(Event::Desired(Vec::new()));
    fixture.on(VolumeEvent::DetachRefused("in use".into()));
    fixture.on(VolumeEvent::Granted(grant(9)));
    fixture.send_role(PairRole::Sole, Some(9));
    assert_eq!(
        fixture.requests(VolumeEvent::GaveWay(Some(report_of_release())))[0],
        Request::Resume(
            grant_with(9, report_of_release().only_open_ids()),
            ASSIGNMENT
        )
    );
}

#[test]
fn a_released_device_does_not_use_the_grant_of_another_assignment() {
    let mut fixture = Fixture::granted_target();
    fixture.vm().assignment += 1;
    let sent = requests(fixture.send_role(PairRole::Sole, Some(2)));
    assert_eq!(sent, [Request::Detach, Request::FailStandby]);
}

#[test]
fn a_standby_leaves_the_pair_only_when_its_device_is_gone() {
    let mut fixture = Fixture::target();
    fixture.desired.wanted = false;
    assert_eq!(requests(fixture.send_desired()), [Request::Detach]);
    fixture.on(VolumeEvent::DetachRefused("in use".into()));
    assert_eq!(requests(fixture.pause(2_000)), [Request::Detach]);
    assert_eq!(fixture.on(VolumeEvent::NeedsVolume(true)), [ASK]);
    assert_eq!(fixture.on(VolumeEvent::Detached), [], "a call is in flight");
    let leave = [Effect::LeavePair(VOLUME, ASSIGNMENT)];
    assert_eq!(fixture.reply(PairCall::RequestSwitchover), leave);
    assert_eq!(fixture.reply(PairCall::LeavePair), []);
    assert_eq!(fixture.pause(250), [Effect::Clear(VOLUME)]);
    assert_eq!(fixture.on(VolumeEvent::Cleared(Ok(()))), leave);
    fixture.step(Event::Desired(Vec::new()));
    assert_eq!(fixture.reply(PairCall::LeavePair), []);
    assert_eq!(fixture.host.next_due(), None);
}

#[test]
fn the_device_of_a_standby_grows() {
    let mut fixture = Fixture::target();
    fixture.desired.size_blocks = 2048;
    assert_eq!(requests(fixture.send_desired()), [Request::Grow(2048)]);
    assert_eq!(fixture.send_desired(), []);
}

#[test]
fn a_disk_in_use_gets_a_new_epoch_from_a_restored_metad_after_a_flush_under_the_old_one() {
    let mut fixture = Fixture::holder(PairRole::Sole);
    assert_eq!(
        requests(fixture.step(Event::Desired(Vec::new()))),
        [Request::Detach]
    );
    let reclaim = fixture.on(VolumeEvent::DetachRefused("in use".into()));
    assert!(matches!(
        reclaim[..],
        [Effect::Reclaim { epoch: EPOCH, .. }]
    ));
    assert_eq!(fixture.on(VolumeEvent::NotGranted("not ready".into())), []);
    assert_eq!(fixture.pause(500), reclaim);
    assert_eq!(fixture.on(VolumeEvent::Granted(grant(9))), []);
    fixture.vm().assignment = 77;
    assert!(has(
        &fixture.send_role(PairRole::Sole, Some(9)),
        Request::GiveWay(GiveWay::Soon)
    ));
    assert_eq!(fixture.host.attached(VOLUME), Some(EPOCH));
    assert_eq!(
        fixture.requests(VolumeEvent::GaveWay(None))[0],
        Request::Resume(grant(9), 77)
    );
    assert!(fixture.host.stays_attached(VOLUME));
}

#[test]
fn a_pending_detach_waits_for_the_takeover_of_a_device_in_use() {
    let restarted = || {
        let mut fixture = Fixture::new(false);
        fixture.host = Host::new(NonZeroUsize::MIN, vec![VOLUME]);
        fixture.host.keep_in_use([VOLUME].into());
        (fixture.desired.epoch, fixture.desired.newest) = (Some(EPOCH), EPOCH);
        assert_eq!(fixture.send_desired(), [ATTACH]);
        fixture
    };
    let mut fixture = restarted();
    assert!(!has(
        &fixture.on(VolumeEvent::Granted(grant(2))),
        Request::Detach
    ));
    assert!(has(
        &fixture.on(VolumeEvent::Live("nbd".into())),
        Request::Detach
    ));
    assert_eq!(
        restarted().on(VolumeEvent::Refused("level 13".into())),
        [Effect::Clear(VOLUME)]
    );
}

#[test]
fn a_closed_export_is_reported_as_failed_during_the_retries() {
    let mut fixture = Fixture::new(true);
    fixture.send_desired();
    fixture.on(VolumeEvent::Granted(grant(1)));
    fixture.on(VolumeEvent::TakeoverRefused("closed".into()));
    assert_eq!(fixture.pause(500), [ATTACH]);
    assert_eq!(fixture.report().health, VolumeHealth::Failed);
    assert_eq!(fixture.note(), "closed");
}

#[test]
fn a_target_that_cannot_record_a_release_stops_returning_the_volume() {
    let mut fixture = Fixture::granted_target();
    fixture.send_role(PairRole::Holder, Some(2));
    fixture.on(VolumeEvent::Resumed);
    assert_eq!(
        calls(fixture.on(VolumeEvent::NotRecorded("full".into()))),
        [ATTACH]
    );
    fixture.on(VolumeEvent::Granted(grant(3)));
    let effects = fixture.send_role(PairRole::Holder, Some(3));
    assert!(has(&effects, Request::Resume(grant(3), ASSIGNMENT)));
    assert!(!has(&effects, Request::GiveWay(GiveWay::WhenUnused)));
}

#[test]
fn a_leaving_host_grows_a_volume_whose_grant_is_smaller_than_its_device() {
    let mut fixture = Fixture::target();
    fixture.on(VolumeEvent::NeedsVolume(true));
    fixture.reply(PairCall::RequestSwitchover);
    fixture.desired.wanted = false;
    assert_eq!(calls(fixture.send_role(PairRole::Holder, None)), [ATTACH]);
    fixture.desired.size_blocks = 2048;
    assert!(has(
        &fixture.send_role(PairRole::Holder, Some(2)),
        Request::Grow(2048)
    ));
    assert!(has(
        &fixture.on(VolumeEvent::Granted(grant(2))),
        Request::Grow(2048)
    ));
}

#[test]
fn an_ordinary_device_is_replaced_if_its_grant_was_for_a_guest() {
    let mut fixture = Fixture::serving();
    assert!(has(
        &fixture.send_role(PairRole::Sole, Some(1)),
        Request::Detach
    ));
}

/// Returns a host that has restarted under a running guest, and whose volume metad does not list.
fn reclaiming_leftover() -> Fixture {
    let mut fixture = Fixture::new(true);
    fixture.host = Host::new(NonZeroUsize::MIN, vec![VOLUME]);
    fixture.host.keep_in_use([VOLUME].into());
    let last = LastGrant {
        epoch: EPOCH,
        via: Via::Nbd,
        ticket: vec![5],
        held_since: Epoch(0),
    };
    fixture.host.set_last_grant(VOLUME, last);
    let reclaim = [Effect::Reclaim {
        volume: VOLUME,
        epoch: EPOCH,
        via: Via::Nbd,
        ticket: vec![5],
        held_since: Epoch(0),
    }];
    assert_eq!(fixture.step(Event::Desired(Vec::new())), reclaim);
    assert_eq!(fixture.on(VolumeEvent::NotGranted("not ready".into())), []);
    assert_eq!(fixture.pause(2_000), reclaim);
    fixture
}

#[test]
fn a_restarted_host_reports_its_leftovers_before_the_desired_state_arrives() {
    let reports = Host::new(NonZeroUsize::MIN, vec![VOLUME]).reports();
    let volumes: Vec<_> = reports.iter().map(|report| report.volume).collect();
    assert_eq!(volumes, [VOLUME]);
}

#[test]
fn a_restarted_host_reclaims_a_guests_disk_and_then_takes_it_over() {
    let mut fixture = reclaiming_leftover();
    assert_eq!(fixture.on(VolumeEvent::Granted(grant(9))), []);
    assert_eq!(fixture.send_role(PairRole::Sole, Some(9)), [ATTACH]);

    let mut fixture = reclaiming_leftover();
    assert_eq!(fixture.send_role(PairRole::Sole, Some(9)), []);
    assert_eq!(fixture.on(VolumeEvent::Granted(grant(9))), [ATTACH]);
}

#[test]
fn a_restarted_host_removes_a_guests_disk_that_it_cannot_reclaim() {
    let clear = [Effect::Clear(VOLUME)];
    assert_eq!(
        reclaiming_leftover().on(VolumeEvent::Refused("verified".into())),
        clear
    );

    let mut fixture = reclaiming_leftover();
    assert_eq!(
        fixture.on(VolumeEvent::InUse(false)),
        [],
        "a call is in flight"
    );
    assert_eq!(
        fixture.on(VolumeEvent::NotGranted("not ready".into())),
        clear
    );
}

#[test]
fn an_interrupted_holder_attaches_again_instead_of_giving_its_unflushed_writes_away() {
    let mut fixture = Fixture::holder(PairRole::Holder);
    fixture.vm().requested = true;
    fixture.send_desired();
    assert_eq!(
        calls(fixture.on(VolumeEvent::Interrupted("fenced".into()))),
        []
    );
    assert!(!fixture.report().standby);
    assert_eq!(fixture.pause(1_000), [ATTACH]);
}

#[test]
fn the_detach_of_a_failed_disk_times_out_after_a_forced_detach() {
    let mut fixture = Fixture::holder(PairRole::Sole);
    fixture.on(VolumeEvent::Failed("cannot delete the record".into()));
    assert_eq!(fixture.host.next_due(), None);
    fixture.step(Event::Desired(Vec::new()));
    let timeout_ms = 120_000;
    assert_eq!(
        requests(fixture.pause(timeout_ms)),
        [Request::FenceIfStalled { timeout_ms }]
    );
    fixture.on(VolumeEvent::Detached);
    assert_eq!(fixture.host.next_due(), None);
}

#[test]
fn a_released_leftover_is_reported_as_a_standby_until_it_attaches() {
    for is_released in [false, true] {
        let mut fixture = Fixture::new(true);
        fixture.host = Host::new(NonZeroUsize::MIN, vec![VOLUME]);
        fixture.host.find_released(|_| is_released);
        fixture.step(Event::Due);
        assert_eq!(fixture.report().standby, is_released);
        fixture.host.keep_in_use([VOLUME].into());
        let last = LastGrant {
            epoch: EPOCH,
            via: Via::Nbd,
            ticket: Vec::new(),
            held_since: Epoch(0),
        };
        fixture.host.set_last_grant(VOLUME, last);
        let reclaim = fixture.step(Event::Desired(Vec::new()));
        assert!(matches!(reclaim[..], [Effect::Reclaim { .. }]));
        assert_eq!(fixture.report().standby, is_released);
        fixture.on(VolumeEvent::Granted(grant(9)));
        assert_eq!(fixture.send_role(PairRole::Sole, Some(9)), [ATTACH]);
        fixture.on(VolumeEvent::Granted(grant(10)));
        fixture.send_role(PairRole::Sole, Some(10));
        assert!(!fixture.report().standby);
    }
}

/// Returns a holder that has waited ten minutes for a restored metad, and whose next reclaim is in flight.
fn waiting_holder() -> Fixture {
    let mut fixture = Fixture::holder(PairRole::Sole);
    fixture.step(Event::Desired(Vec::new()));
    fixture.on(VolumeEvent::DetachRefused("in use".into()));
    fixture.on(VolumeEvent::NotGranted("not ready".into()));
    assert!(has(&after(&mut fixture, 600_000), check_reclaim(None)));
    fixture
}

fn after(fixture: &mut Fixture, ms: u64) -> Vec<Effect> {
    fixture.now = fixture.now.plus_ms(ms);
    fixture.step(Event::Due)
}

const fn check_reclaim(interrupt: Option<Epoch>) -> Request {
    Request::CheckReclaim {
        timeout_ms: 120_000,
        interrupt,
    }
}

#[test]
fn a_guests_requests_time_out_only_after_metad_refuses_the_reclaim() {
    let fence = || Request::FenceIfStalled {
        timeout_ms: 120_000,
    };
    let mut fixture = waiting_holder();
    assert!(!has(&after(&mut fixture, 10_000), fence()));
    fixture.on(VolumeEvent::Refused("force-detached".into()));
    assert!(has(&after(&mut fixture, 10_000), fence()));
}

#[test]
fn an_attachment_that_does_not_give_way_to_its_new_epoch_is_interrupted() {
    let mut fixture = waiting_holder();
    fixture.on(VolumeEvent::Granted(grant(9)));
    fixture.send_role(PairRole::Sole, Some(9));
    assert!(!has(
        &after(&mut fixture, 119_000),
        check_reclaim(Some(EPOCH))
    ));
    assert!(has(&after(&mut fixture, 1_000), check_reclaim(Some(EPOCH))));
}

#[test]
fn an_interrupted_disk_waits_until_metad_refuses_the_reclaim() {
    let mut fixture = waiting_holder();
    fixture.on(VolumeEvent::Interrupted("fenced".into()));
    fixture.on(VolumeEvent::NeedsVolume(true));
    assert!(!has(&after(&mut fixture, 600_000), Request::FailStandby));
    let effects = fixture.on(VolumeEvent::Refused("force-detached".into()));
    assert!(has(&effects, Request::FailStandby));
}

#[test]
fn a_restarted_host_keeps_a_guests_disk_while_metad_is_not_ready() {
    let mut fixture = reclaiming_leftover();
    fixture.now = fixture.now.plus_ms(600_000);
    assert_eq!(fixture.on(VolumeEvent::NotGranted("not ready".into())), []);
    assert!(matches!(fixture.pause(2_000)[..], [Effect::Reclaim { .. }]));
}
