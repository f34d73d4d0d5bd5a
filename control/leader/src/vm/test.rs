//! Tests the decisions about a guest's disk that depend on the reports of the hosts.

use super::*;
use crate::fixtures::first_report;
use crate::{Config, Leader};
use control_api::{ReportContents, VolumeHealth, VolumeReport};
use control_state::fixtures::requests::{attach, attach_for_vm, release};
use control_state::fixtures::{TestCluster, VOL};
use control_state::{ClientId, Command};
use shardmap::units::{Epoch, Moment};
use uuid::Uuid;

/// Passes a command through a leader that is an hour old. Only the listed hosts report the volume, each with its
/// `standby` flag.
fn admit(
    it: &TestCluster,
    hosts: &[(u32, bool)],
    mut command: Command,
) -> Result<Command, RefusalCode> {
    let mut leader = Leader::new(Config::default(), Moment(0));
    let now = Moment(0).plus_ms(3_600_000);
    for &(host, standby) in hosts {
        let volumes = vec![VolumeReport {
            volume: VOL,
            health: VolumeHealth::Online,
            device: String::new(),
            note: String::new(),
            full_stores: [].into(),
            rates: None,
            standby,
            clients: Vec::new(),
        }];
        let contents = ReportContents {
            volumes,
            ..ReportContents::default()
        };
        let report = first_report(Reporter::Host(HostId(host)), contents);
        leader.health.on_report(now, host.into(), report);
    }
    let admitted = leader.admit(&it.state, now, ClientId(Uuid::nil()), &mut command);
    admitted.map(|()| command).map_err(|refusal| refusal.code)
}

fn running_guest() -> (TestCluster, Epoch) {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    it.run(attach_for_vm(VOL, 1, false));
    let epoch = it.granted(attach(VOL, 1)).epoch;
    (it, epoch)
}

#[test]
fn a_silent_host_neither_joins_a_pair_nor_gets_the_volume_and_may_be_removed() {
    let (mut it, epoch) = running_guest();
    let (migrate, online) = (attach_for_vm(VOL, 2, true), [(2, true)]);
    assert_eq!(
        admit(&it, &[], migrate.clone()),
        Err(RefusalCode::AttachedElsewhere)
    );
    let admitted = admit(&it, &online, migrate).unwrap();
    it.run(admitted);
    assert_eq!(
        it.state.volumes[&VOL].pair.as_ref().unwrap().offline.len(),
        3
    );
    let switch = |stay| Command::ChangeVolume {
        volume: VOL,
        change: VolumeChange::SwitchOver {
            epoch,
            equal: None,
            stay,
        },
    };
    assert_eq!(admit(&it, &[], switch(false)), Ok(switch(true)));
    assert_eq!(admit(&it, &online, switch(true)), Ok(switch(false)));
    assert_eq!(
        admit(&it, &online, release(VOL, 2, true)),
        Err(RefusalCode::StillUsed)
    );
    assert!(admit(&it, &[(1, false)], release(VOL, 2, true)).is_ok());
}

#[test]
fn after_a_restore_only_the_host_of_the_guest_gets_its_disk() {
    let (mut it, _) = running_guest();
    it.restore(2);
    let hosts = [(1, true), (2, false)];
    for migrate in [false, true] {
        for reports in [&hosts[..], &hosts[..1]] {
            assert_eq!(
                admit(&it, reports, attach_for_vm(VOL, 1, migrate)),
                Err(RefusalCode::StillUsed)
            );
        }
        assert!(admit(&it, &hosts, attach_for_vm(VOL, 2, migrate)).is_ok());
    }
}
