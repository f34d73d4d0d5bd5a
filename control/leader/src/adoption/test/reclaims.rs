//! Tests which host gets a volume back. The stores have last been opened under counter 5 of the lost lineage.

use super::*;
use control_api::{Reporter, VolumeHealth, VolumeReport};
use control_state::HostId;
use control_state::RefusalCode::{NotDesired, NotReady, StillUsed};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Device {
    None,
    Attached,
    Released,
}

impl Lab {
    /// Lets time pass, after which all stores and both hosts report.
    fn pass(&mut self, ms: u64, devices: [Device; 2]) {
        self.now = self.now.plus_ms(ms);
        self.report(&ALL);
        self.report_devices(devices);
    }

    fn report_devices(&mut self, devices: [Device; 2]) {
        self.report_devices_of(VOL, devices);
    }

    fn report_devices_of(&mut self, volume: VolumeId, devices: [Device; 2]) {
        for (host, device) in (1..).zip(devices) {
            let volume = VolumeReport {
                volume,
                health: VolumeHealth::Online,
                device: "/dev/ublkb0".into(),
                note: String::new(),
                full_stores: [].into(),
                rates: None,
                standby: device == Device::Released,
                clients: Vec::new(),
            };
            let contents = ReportContents {
                volumes: Vec::from_iter((device != Device::None).then_some(volume)),
                ..ReportContents::default()
            };
            let report = first_report(Reporter::Host(HostId(host)), contents);
            let health = &mut self.leader.health;
            health.on_report(self.now, (100 + host).into(), report);
        }
    }

    fn objection(&mut self, mut command: Command) -> Option<RefusalCode> {
        let client = ClientId(Uuid::nil());
        let admitted = self
            .leader
            .admit(&self.it.state, self.now, client, &mut command);
        admitted.err().map(|refusal| refusal.code)
    }

    fn reclaim(&mut self, volume: VolumeId, host: u32, counter: u64) -> Option<RefusalCode> {
        let epoch = Epoch::new(1, counter).unwrap();
        self.objection(requests::reclaim(volume, host, epoch, &[]))
    }
}

const ONLY_FIRST: [Device; 2] = [Device::Attached, Device::None];

#[test]
fn only_the_last_holder_reclaims_a_volume_and_only_when_its_stores_have_reported() {
    let mut lab = Lab::moved();
    lab.report_devices(ONLY_FIRST);
    assert_eq!(lab.reclaim(VOL, 1, 5), Some(NotReady));
    lab.pass(4_000, ONLY_FIRST);
    assert_eq!(lab.reclaim(VOL, 1, 5), None);
    assert_eq!(lab.reclaim(VOL, 2, 4), Some(NotDesired));

    lab.leader = Leader::new(Config::default(), lab.now);
    for _ in 0..2 {
        lab.now = lab.now.plus_ms(4_000);
        lab.send(2, |_| ());
        lab.report_devices(ONLY_FIRST);
        assert_eq!(lab.reclaim(VOL, 1, 5), Some(NotReady));
    }
}

#[test]
fn a_reclaim_waits_for_inventories_that_are_newer_than_its_first_attempt() {
    let (mut lab, devices) = (Lab::moved(), [Device::Released, Device::None]);
    lab.pass(60_000, devices);
    assert_eq!(lab.reclaim(VOL, 1, 5), Some(NotReady));
    lab.now = lab.now.plus_ms(4_000);
    assert_eq!(
        lab.reclaim(VOL, 1, 5),
        Some(NotReady),
        "no store has reported"
    );
    lab.disks[0].1.epoch = Epoch::new(1, 6).unwrap();
    lab.pass(0, devices);
    assert_eq!(lab.reclaim(VOL, 1, 5), Some(NotDesired));
}

#[test]
fn a_reclaim_waits_for_a_host_that_has_not_reported_until_it_is_overdue() {
    let mut lab = Lab::moved();
    for (ms, expected) in [(0, Some(NotReady)), (11_000, Some(NotReady)), (4_000, None)] {
        lab.now = lab.now.plus_ms(ms);
        lab.report(&ALL);
        assert_eq!(lab.reclaim(VOL, 1, 5), expected);
    }
}

/// Host 2 has the later epoch, but has not opened a store yet.
#[test]
fn exactly_one_of_two_hosts_reclaims_a_volume() {
    use Device::{Attached, Released};
    let cases = [
        ([Attached, Attached], 2),
        ([Released, Released], 2),
        ([Released, Attached], 2),
        ([Attached, Released], 1),
    ];
    for (devices, winner) in cases {
        let mut lab = Lab::moved();
        for round in 0..4 {
            lab.pass(4_000, devices);
            for host in [1, 2] {
                let objection = lab.reclaim(VOL, host, 4 + u64::from(host));
                if host != winner || round == 3 {
                    assert_eq!(objection.is_none(), host == winner, "{devices:?}");
                }
            }
        }
    }
}

#[test]
fn the_reclaim_of_a_volume_that_is_newer_than_the_backup_waits_for_its_adoption() {
    let mut lab = Lab::with_new_volume(20);
    assert_eq!(lab.reclaim(NEW, 1, 5), Some(NotReady));
    lab.now = lab.now.plus_ms(600_000);
    assert_eq!(
        lab.reclaim(NEW, 1, 5),
        Some(NotReady),
        "no store has reported"
    );
    lab.plan(&ALL);
    assert_eq!(lab.reclaim(NEW, 1, 5), Some(NotReady));
    assert_eq!(lab.reclaim(NEW, 2, 4), Some(NotDesired));
    assert_eq!(
        lab.reclaim(VolumeId([8; 16]), 1, 5),
        None,
        "no store has it"
    );
    lab.pass(0, [Device::None; 2]);
    lab.reclaim(NEW, 1, 5);
    lab.pass(4_000, [Device::None; 2]);
    assert_eq!(lab.reclaim(NEW, 1, 5), None);
    let epoch = Epoch::new(1, 5).unwrap();
    lab.it.granted(requests::reclaim(NEW, 1, epoch, &[]));
}

#[test]
fn tickets_stay_valid_while_a_host_uses_a_volume_that_awaits_its_adoption() {
    let mut lab = Lab::with_new_volume(20);
    let mut check = |volume, devices| {
        lab.now = lab.now.plus_ms(60_000);
        lab.report_devices_of(volume, devices);
        ALL.iter().for_each(|store| lab.send(*store, |_| ()));
        let view = lab.leader.view(&lab.it.state, lab.now);
        view.check_no_pending_reclaims().err().map(|it| it.code)
    };
    assert_eq!(check(NEW, ONLY_FIRST), Some(NotReady));
    assert_eq!(check(NEW, [Device::None; 2]), None);
    let on_no_store = VolumeId([8; 16]);
    assert_eq!(check(on_no_store, ONLY_FIRST), None);
}

#[test]
fn tickets_stay_valid_until_a_host_that_has_not_reported_is_overdue() {
    let lab = Lab::restored_from(TestCluster::with_servers(3));
    for (ms, expected) in [
        (0, Some(NotReady)),
        (11_000, Some(NotReady)),
        (15_000, None),
    ] {
        let view = lab.leader.view(&lab.it.state, lab.now.plus_ms(ms));
        let refusal = view.check_no_pending_reclaims().err();
        assert_eq!(refusal.map(|it| it.code), expected);
    }
}

#[test]
fn the_host_of_the_backup_does_not_fence_a_host_that_may_reclaim_the_volume() {
    for (counter, expected) in [(5, Some(NotReady)), (4, None)] {
        let mut lab = Lab::restored_after(|it| drop(it.attach(2)));
        lab.put(VOL, 1, &[(1, 1, 0), (2, 2, 1), (3, 3, 2)]);
        lab.report(&ALL);
        let attach = || requests::attach(VOL, 2);
        assert_eq!(lab.objection(attach()), Some(NotReady), "host 1 is unknown");
        lab.pass(0, ONLY_FIRST);
        assert_eq!(lab.objection(attach()), Some(NotReady));
        lab.reclaim(VOL, 1, counter);
        lab.pass(60_000, ONLY_FIRST);
        assert_eq!(lab.objection(attach()), expected);
        let by_force = lab.objection(requests::release(VOL, 1, true));
        assert_eq!(by_force, expected.map(|_| StillUsed));
        lab.pass(0, [Device::None; 2]);
        assert_eq!(lab.objection(attach()), None);
    }
}
