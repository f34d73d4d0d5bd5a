use super::*;
use control_api::{VolumeHealth, VolumeReport};
use control_state::{Content, DesiredAttachment};
use shardmap::device::{SectorSize, Via};
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::grant::{AttachGrant, SliceAddress};
use shardmap::layer::Layer;
use shardmap::map::{Shape, VolumeMap};
use shardmap::units::{Epoch, MembershipSeq, Moment, Nsid, ServerId, StoreId, VolumeId};

const VOLUME: VolumeId = VolumeId([7; 16]);
const EPOCH: Epoch = Epoch(1);

/// Returns metad's desired state before it has granted any attach.
fn desired(wanted: bool) -> DesiredAttachment {
    DesiredAttachment {
        volume: VOLUME,
        name: "v".into(),
        size_blocks: 1024,
        wanted,
        ready: true,
        epoch: None,
        newest: Epoch(0),
        content: Content::Unknown,
        slices: Vec::new(),
        generations: VolumeGenerations::default(),
        unverified: false,
    }
}

fn granted() -> AttachGrant {
    let shape = Shape::single(1024);
    AttachGrant {
        volume: VOLUME,
        name: "v".into(),
        map: VolumeMap {
            size_blocks: 1024,
            shape,
            stores: Vec::new(),
            layers: Vec::new(),
            wanted: 0,
            widened: 0,
        },
        epoch: EPOCH,
        seq: MembershipSeq(1),
        isr: [].into(),
        verified: true,
        held_since: EPOCH,
        generations: VolumeGenerations::default(),
        min_in_sync: 1,
        slices: Vec::new(),
        view: None,
        rollback: None,
        lives: [].into(),
        given_up: [].into(),
        via: Via::default(),
        sector_size: SectorSize::default(),
    }
}

fn slice(port: u16) -> SliceAddress {
    SliceAddress {
        store: StoreId(1),
        position: 0,
        nsid: Nsid(1),
        server: ServerId(1),
        address: ([127, 0, 0, 1], port).into(),
        subsystem_nqn: "nqn".into(),
        leaving: false,
        joining: false,
        layer: Layer::FIRST,
        replicas: 0,
        min_in_sync: 0,
    }
}

/// A host, its desired state and the current time.
struct Scene {
    host: Host,
    desired: DesiredAttachment,
    now: Moment,
}

impl Scene {
    /// Creates a host without attachments. `wanted` says whether metad wants the volume attached.
    fn new(wanted: bool) -> Self {
        Self {
            host: Host::default(),
            desired: desired(wanted),
            now: Moment(0),
        }
    }

    /// Creates a host on which the volume is attached and serves IO.
    fn serving() -> Self {
        let mut scene = Self::new(true);
        assert_eq!(scene.look(), [Effect::Ask(VOLUME)]);
        let grant = Box::new(granted());
        let requests = scene.requests(VolumeEvent::Granted(grant.clone()));
        let generations = VolumeGenerations::default();
        assert_eq!(
            requests,
            [Request::Attach(grant), Request::Generations(generations)]
        );
        scene.on(VolumeEvent::Live("/dev/ublkb0".into()));
        (scene.desired.epoch, scene.desired.newest) = (Some(EPOCH), EPOCH);
        scene
    }

    fn step(&mut self, event: Event) -> Vec<Effect> {
        let mut out = Vec::new();
        self.host.step(self.now, event, &mut out);
        out
    }

    fn on(&mut self, event: VolumeEvent) -> Vec<Effect> {
        self.step(Event::Volume(VOLUME, event))
    }

    /// Delivers an event and returns the resulting requests to the front end.
    fn requests(&mut self, event: VolumeEvent) -> Vec<Request> {
        requests(self.on(event))
    }

    fn look(&mut self) -> Vec<Effect> {
        let desired = self.desired.clone();
        self.step(Event::Desired(vec![desired]))
    }

    /// Checks that the next backoff lasts `ms`, and lets it expire.
    fn pause(&mut self, ms: u64) -> Vec<Effect> {
        let due = self.host.next_due().expect("a pause");
        assert_eq!(due, self.now.plus_ms(ms));
        self.now = due;
        self.step(Event::Due)
    }

    fn report(&self) -> VolumeReport {
        let [report] = &self.host.reports()[..] else {
            panic!("{:?}", self.host.reports())
        };
        report.clone()
    }

    fn note(&self) -> String {
        self.report().note
    }

    /// Gives the desired state one snapshot in this state.
    fn has_snapshot(&mut self, state: SnapshotState) -> VolumeGenerations {
        self.desired.generations = VolumeGenerations::of(2, [(1, state)]);
        self.desired.generations.clone()
    }
}

fn requests(effects: Vec<Effect>) -> Vec<Request> {
    let request = |effect| match effect {
        Effect::Request(VOLUME, request) => request,
        other @ (Effect::Ask(_) | Effect::Release(..) | Effect::Clear(_) | Effect::Request(..)) => {
            panic!("{other:?}")
        }
    };
    effects.into_iter().map(request).collect()
}

#[test]
fn a_volume_is_requested_once_it_is_wanted_and_ready() {
    let mut scene = Scene::new(true);
    scene.desired.ready = false;
    assert_eq!(scene.look(), []);
    scene.desired.ready = true;
    assert_eq!(scene.look(), [Effect::Ask(VOLUME)]);
    assert_eq!(scene.look(), [], "the request is pending");
}

#[test]
fn a_failed_attach_is_retried_with_exponential_backoff() {
    let mut scene = Scene::new(true);
    scene.look();
    for ms in [500, 1_000, 2_000, 4_000, 8_000, 16_000, 30_000, 30_000] {
        assert_eq!(scene.on(VolumeEvent::NotGranted("no".into())), []);
        assert_eq!(scene.note(), "no");
        assert_eq!(scene.pause(ms), [Effect::Ask(VOLUME)]);
    }
}

#[test]
fn the_reason_of_a_failed_attach_is_reported_until_the_volume_serves() {
    let mut scene = Scene::new(true);
    scene.look();
    scene.on(VolumeEvent::NotGranted("no".into()));
    scene.pause(500);
    scene.on(VolumeEvent::Granted(Box::new(granted())));
    for (serving, note) in [(false, "no"), (true, "")] {
        scene.on(VolumeEvent::Status {
            serving,
            out_of_sync: vec![],
            to_compare: 0,
        });
        assert_eq!(scene.note(), note);
    }
}

/// The desired state predates a restore of metad, and the volume was granted after the restore.
#[test]
fn snapshots_of_a_lost_history_are_not_made() {
    let mut scene = Scene::new(true);
    scene.desired.newest = Epoch::new(1, 9).unwrap();
    scene.has_snapshot(SnapshotState::Pending);
    scene.look();
    let grant = Box::new(AttachGrant {
        epoch: Epoch::new(2, 1).unwrap(),
        ..granted()
    });
    let requests_of = |scene: &mut Scene| requests(scene.look());
    let asked = scene.requests(VolumeEvent::Granted(grant.clone()));
    assert_eq!(asked, [Request::Attach(grant.clone())]);
    (scene.desired.epoch, scene.desired.newest) = (Some(grant.epoch), grant.epoch);
    let now = scene.has_snapshot(SnapshotState::Pending);
    assert_eq!(requests_of(&mut scene), [Request::Generations(now)]);
}

#[test]
fn a_clean_detach_is_reported_to_metad() {
    let mut scene = Scene::serving();
    scene.desired.wanted = false;
    assert_eq!(requests(scene.look()), [Request::Detach]);
    assert_eq!(scene.report().health, VolumeHealth::Detaching);
    assert_eq!(
        scene.on(VolumeEvent::Detached),
        [Effect::Release(VOLUME, EPOCH)]
    );
    assert_eq!(scene.on(VolumeEvent::Released), []);
    assert_eq!(scene.host.reports(), []);
    assert_eq!(
        scene.look(),
        [Effect::Clear(VOLUME)],
        "the outdated desired state applies again"
    );
}

#[test]
fn a_refused_detach_is_retried_and_its_reason_is_reported() {
    let mut scene = Scene::serving();
    scene.desired.wanted = false;
    scene.look();
    for ms in [2_000, 4_000, 8_000, 16_000, 30_000, 30_000] {
        assert_eq!(scene.on(VolumeEvent::DetachRefused("in use".into())), []);
        assert_eq!(scene.note(), "in use");
        assert_eq!(requests(scene.pause(ms)), [Request::Detach]);
        assert_eq!(scene.note(), "in use");
    }
}

#[test]
fn a_volume_that_is_wanted_again_is_not_detached() {
    let mut scene = Scene::serving();
    scene.desired.wanted = false;
    scene.look();
    scene.on(VolumeEvent::DetachRefused("in use".into()));
    scene.desired.wanted = true;
    assert_eq!(scene.look(), []);
    assert_eq!((scene.note().as_str(), scene.host.next_due()), ("", None));
}

#[test]
fn a_leftover_device_is_removed_before_the_volume_is_attached_again() {
    let mut scene = Scene::new(false);
    scene.desired.epoch = Some(EPOCH);
    assert_eq!(scene.look(), [Effect::Clear(VOLUME)]);
    scene.desired.wanted = true;
    assert_eq!(scene.look(), []);
    assert_eq!(scene.on(VolumeEvent::Cleared(Err("busy".into()))), []);
    assert_eq!(scene.note(), "busy");
    assert_eq!(scene.pause(2_000), [Effect::Clear(VOLUME)]);
    let cleared = scene.on(VolumeEvent::Cleared(Ok(())));
    assert_eq!(cleared, [Effect::Release(VOLUME, EPOCH)]);
    assert_eq!(scene.on(VolumeEvent::Released), []);
    assert_eq!(scene.pause(500), [Effect::Ask(VOLUME)]);
}

#[test]
fn a_leftover_device_is_removed_unless_its_volume_is_wanted() {
    let word = |wanted, epoch| DesiredAttachment {
        epoch,
        ..desired(wanted)
    };
    let cases = [
        (None, vec![Effect::Clear(VOLUME)]),
        (Some(word(true, None)), vec![Effect::Ask(VOLUME)]),
        (Some(word(false, Some(EPOCH))), vec![Effect::Clear(VOLUME)]),
    ];
    for (desired, expected) in cases {
        let mut scene = Scene::new(true);
        scene.host = Host::new(vec![VOLUME]);
        let effects = scene.step(Event::Desired(desired.into_iter().collect()));
        assert_eq!(effects, expected);
    }
    let mut scene = Scene::new(true);
    scene.host = Host::new(vec![VOLUME]);
    scene.step(Event::Desired(Vec::new()));
    assert_eq!(scene.on(VolumeEvent::Cleared(Ok(()))), [], "no report");
    assert_eq!(scene.host.reports(), []);
}

#[test]
fn a_volume_that_is_granted_when_it_is_not_wanted_any_more_is_detached() {
    for forced in [false, true] {
        let mut scene = Scene::new(true);
        scene.look();
        scene.desired.wanted = false;
        let desired = if forced {
            vec![]
        } else {
            vec![scene.desired.clone()]
        };
        assert_eq!(scene.step(Event::Desired(desired)), []);
        let requests = scene.requests(VolumeEvent::Granted(Box::new(granted())));
        assert!(
            matches!(requests[..2], [Request::Attach(_), Request::Detach]),
            "{requests:?}"
        );
        assert_eq!(scene.report().health, VolumeHealth::Detaching);
    }
}

#[test]
fn a_failed_attach_of_an_unwanted_volume_is_cleaned_up() {
    let mut scene = Scene::serving();
    scene.desired.wanted = false;
    scene.look();
    let failed = scene.on(VolumeEvent::AttachFailed("detached".into()));
    assert_eq!(failed, [Effect::Clear(VOLUME)]);
    let cleared = scene.on(VolumeEvent::Cleared(Ok(())));
    assert_eq!(cleared, [Effect::Release(VOLUME, EPOCH)]);
}

#[test]
fn a_grant_whose_epoch_has_ended_is_requested_again() {
    for (newest, is_over) in [(Epoch(3), true), (EPOCH, true), (Epoch(0), false)] {
        let mut scene = Scene::new(true);
        scene.look();
        // A forced detach, after which the host is to attach the volume again.
        scene.desired.newest = newest;
        scene.look();
        let effects = scene.on(VolumeEvent::Granted(Box::new(granted())));
        assert_eq!(effects.is_empty(), is_over, "{newest:?}");
        assert_eq!(scene.host.next_due().is_some(), is_over, "{newest:?}");
    }
}

#[test]
fn a_volume_that_was_detached_by_force_and_is_wanted_again_is_detached_first() {
    let mut scene = Scene::serving();
    assert_eq!(scene.look(), [], "nothing has ended");
    assert!(scene.host.is_to_stay(VOLUME));
    scene.desired.epoch = None;
    scene.has_snapshot(SnapshotState::Pending);
    assert_eq!(
        requests(scene.look()),
        [Request::Detach],
        "it completes no snapshot"
    );
    scene.on(VolumeEvent::DetachRefused("in use".into()));
    assert!(!scene.host.is_to_stay(VOLUME), "a new attachment follows");
    assert_eq!(
        requests(scene.pause(2_000)),
        [Request::Detach],
        "until it is not in use"
    );
    scene.on(VolumeEvent::Detached);
    scene.on(VolumeEvent::Released);
    assert_eq!(scene.pause(500), [Effect::Ask(VOLUME)]);
    assert!(scene.host.is_to_stay(VOLUME));
}

#[test]
fn a_volume_that_metad_gave_to_another_host_is_detached() {
    let mut scene = Scene::serving();
    assert_eq!(
        requests(scene.step(Event::Desired(Vec::new()))),
        [Request::Detach]
    );
}

#[test]
fn a_device_that_lost_acknowledged_writes_is_removed_before_the_detach_is_reported() {
    let mut scene = Scene::serving();
    let lost = scene.on(VolumeEvent::DeviceLost("lost".into()));
    assert_eq!(lost, [Effect::Clear(VOLUME)]);
    let report = scene.report();
    assert_eq!(
        (report.health, report.note.as_str()),
        (VolumeHealth::Failed, "lost")
    );
    let cleared = scene.on(VolumeEvent::Cleared(Ok(())));
    assert_eq!(cleared, [Effect::Release(VOLUME, EPOCH)]);
}

#[test]
fn the_reason_for_a_missing_device_is_reported_until_the_next_attempt() {
    let mut scene = Scene::serving();
    scene.on(VolumeEvent::NoDevice("the limit is reached".into()));
    scene.on(VolumeEvent::Status {
        serving: true,
        out_of_sync: vec![],
        to_compare: 0,
    });
    scene.on(VolumeEvent::Detached);
    scene.on(VolumeEvent::Released);
    assert_eq!(scene.note(), "the limit is reached");
}

#[test]
fn a_new_size_is_passed_to_the_volume_once() {
    let mut scene = Scene::serving();
    scene.desired.size_blocks = 2048;
    assert_eq!(requests(scene.look()), [Request::Grow(2048)]);
    assert_eq!(scene.look(), []);
}

#[test]
fn a_failed_resize_is_reported_whenever_there_is_no_other_note() {
    let mut scene = Scene::serving();
    scene.on(VolumeEvent::NotGrown("the kernel is too old".into()));
    let said = "its device keeps its old size: the kernel is too old";
    assert_eq!(scene.note(), said);
    for (out_of_sync, note) in [
        (vec![], said),
        (vec![StoreId(1)], "not in sync: store-1"),
        (vec![], said),
    ] {
        scene.on(VolumeEvent::Status {
            serving: true,
            out_of_sync,
            to_compare: 0,
        });
        assert_eq!(scene.note(), note);
    }
}

#[test]
fn snapshot_changes_are_passed_to_an_attached_volume_and_repeated_while_one_is_pending() {
    let mut scene = Scene::serving();
    assert_eq!(scene.look(), [], "nothing has changed");
    let pending = scene.has_snapshot(SnapshotState::Pending);
    for _ in 0..2 {
        assert_eq!(
            requests(scene.look()),
            [Request::Generations(pending.clone())]
        );
    }
    let complete = scene.has_snapshot(SnapshotState::Complete);
    assert_eq!(requests(scene.look()), [Request::Generations(complete)]);
    assert_eq!(scene.look(), []);
    scene.on(VolumeEvent::AttachFailed("no store".into()));
    scene.has_snapshot(SnapshotState::Pending);
    assert_eq!(scene.look(), [], "the next grant carries it");
}

#[test]
fn unverified_snapshots_from_a_metadata_backup_are_not_passed_to_the_volume() {
    let mut scene = Scene::serving();
    scene.desired.unverified = true;
    let now = scene.has_snapshot(SnapshotState::Complete);
    assert_eq!(scene.look(), []);
    scene.desired.unverified = false;
    assert_eq!(requests(scene.look()), [Request::Generations(now)]);
}

/// Its outstanding requests may wait for a resilver, which can copy only snapshots that still exist.
#[test]
fn snapshot_changes_are_also_passed_to_a_detaching_volume() {
    let mut scene = Scene::serving();
    scene.desired.wanted = false;
    let now = scene.has_snapshot(SnapshotState::Complete);
    assert_eq!(
        requests(scene.look()),
        [Request::Detach, Request::Generations(now)]
    );
}

#[test]
fn takeover_state_is_trusted_only_if_the_host_has_held_the_volume_since() {
    let remembered = Remembered {
        epoch: Epoch(5),
        stores: [].into(),
    };
    assert!(trusted(&remembered, Epoch(3)).is_some());
    assert!(trusted(&remembered, Epoch(5)).is_some());
    assert!(trusted(&remembered, Epoch(6)).is_none());
}

#[test]
fn a_failed_device_is_reported_as_failed_regardless_of_its_stores() {
    let mut scene = Scene::serving();
    scene.on(VolumeEvent::Failed("data lost".into()));
    scene.on(VolumeEvent::Status {
        serving: false,
        out_of_sync: vec![],
        to_compare: 0,
    });
    let report = scene.report();
    assert_eq!(
        (report.health, report.note.as_str()),
        (VolumeHealth::Failed, "data lost")
    );
    scene.desired.wanted = false;
    scene.look();
    scene.on(VolumeEvent::DetachRefused("in use".into()));
    assert_eq!(scene.report().health, VolumeHealth::Failed);
}

#[test]
fn a_new_slice_address_is_passed_to_the_volume_once() {
    for wanted in [true, false] {
        let mut scene = Scene::serving();
        scene.desired.wanted = wanted;
        scene.look();
        scene.desired.slices = vec![slice(1)];
        let told = Request::Slices(vec![slice(1)]);
        assert!(requests(scene.look()).contains(&told), "{wanted}");
        assert!(!requests(scene.look()).contains(&told), "{wanted}");
    }
}

#[test]
fn slice_addresses_that_are_older_than_the_grant_are_ignored() {
    let mut scene = Scene::new(true);
    scene.look();
    let mut grant = granted();
    grant.slices = vec![slice(1)];
    let requests = scene.requests(VolumeEvent::Granted(Box::new(grant)));
    assert!(!requests.iter().any(|r| matches!(r, Request::Slices(_))));
    scene.desired.newest = EPOCH;
    scene.desired.epoch = Some(EPOCH);
    assert_eq!(
        scene.look(),
        [Effect::Request(VOLUME, Request::Slices(vec![]))]
    );
}
