//! Tests how the leader reports slow stores, and when it evacuates one.

use crate::Config;
use crate::Connection;
use crate::Leader;
use crate::Outcome;
use crate::Page;
use crate::Program;
use crate::Time;
use crate::fixtures::{first_report, server_report};
use control_api::{Report, ReportContents, Reporter, SlowReplica, SlowStoreView, StoreReport};
use control_health::assessment::{Cause, assess};
use control_state::desired_state::attachments_of_host;
use control_state::fixtures::{TestCluster, VOL, server, store};
use control_state::{AdminState, Command, HostId, NewSpaceLimits, Refusal, Reply, VolumeChange};
use shardmap::level::Level;
use shardmap::units::{Moment, ServerId, StoreId, VolumeId};
use std::collections::BTreeMap;
use std::rc::Rc;

const AFTER_S: u64 = 100;
const ROUND_S: u64 = 5;
const SECOND: VolumeId = VolumeId([8; 16]);

/// Two volumes on stores 1 to 3. The first is attached on host 1, and the second is detached.
struct Lab {
    it: TestCluster,
    leader: Leader,
    now: Moment,
    /// What each online host reports.
    slow: BTreeMap<u32, Vec<SlowReplica>>,
    offline_server: Option<u32>,
}

impl Lab {
    fn new(servers: u32) -> Self {
        Self::at_level(Level::NEWEST, servers)
    }

    fn at_level(level: Level, servers: u32) -> Self {
        let mut it = TestCluster::at_level(level, 3);
        it.ready_volume();
        assert_eq!(it.second_volume(), SECOND);
        it.attach(1);
        let mut lab = Self {
            it,
            leader: Leader::new(Config::default(), Moment(0)),
            now: Moment(0),
            slow: BTreeMap::new(),
            offline_server: None,
        };
        (4..=servers).for_each(|id| lab.add_server(id));
        lab.replace_after(AFTER_S);
        lab
    }

    fn add_server(&mut self, id: u32) {
        self.it.run(server(id));
        self.it.run(store(id, id));
    }

    fn replace_after(&mut self, s: u64) {
        self.it.run(Command::SetSpaceLimits(NewSpaceLimits {
            replace_after_s: Some(s),
            ..NewSpaceLimits::default()
        }));
    }

    fn set_admin_state(&mut self, store: u32, admin_state: AdminState) {
        let store = StoreId(store);
        self.it
            .run(Command::SetStoreAdminState { store, admin_state });
    }

    fn reports(&mut self, host: u32, volume: VolumeId, stores: &[u32]) {
        let slow = |id: &u32| SlowReplica {
            volume,
            store: StoreId(*id),
        };
        self.slow.insert(host, stores.iter().map(slow).collect());
    }

    fn send_reports(&mut self) -> Result<(), Refusal> {
        let of_store = |id: &StoreId| {
            let store = StoreReport {
                store: *id,
                size_bytes: 64 << 30,
                ..StoreReport::default()
            };
            (Some(id.0) != self.offline_server).then(|| server_report(id.0, vec![store]))
        };
        let mut all: Vec<Report> = self.it.state.stores.keys().filter_map(of_store).collect();
        for (host, slow_replicas) in self.slow.clone() {
            let contents = ReportContents {
                slow_replicas,
                ..ReportContents::default()
            };
            all.push(first_report(Reporter::Host(HostId(host)), contents));
        }
        let program = &Rc::new(Program::new("test/1".into(), Level::NEWEST.0));
        for report in all {
            let connection = Connection { id: 1, program };
            self.leader
                .on_report(&self.it.state, self.now, connection, report)?;
        }
        Ok(())
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds / ROUND_S {
            self.now = self.now.plus_ms(ROUND_S * 1000);
            self.send_reports().unwrap();
            let (now, committed) = (self.now, true);
            // More ticks than a round has duties.
            for _ in 0..32 {
                let mut commands = self.leader.tick(&self.it.state, Time { now, unix_ms: 1 });
                commands.extend(self.leader.take_events(&self.it.state));
                for command in commands {
                    self.it.run(command);
                }
                self.leader.on_outcome(
                    now,
                    Outcome {
                        committed,
                        tick_ns: 0,
                    },
                );
            }
        }
    }

    fn listed(&self, store: u32) -> Option<SlowStoreView> {
        let view = self.leader.view(&self.it.state, self.now);
        let listed = view.stores(&StoreId(store).to_string(), Page::ALL);
        listed.unwrap().0.remove(0).slow
    }

    fn cause(&self) -> Option<Cause> {
        let view = self.leader.view(&self.it.state, self.now);
        assess(&view.volumes("v", Page::ALL).unwrap().0[0])
            .unwrap()
            .cause
    }

    fn evacuated(&self) -> Vec<u32> {
        let stores = self.it.state.stores.iter();
        stores
            .filter(|(_, s)| s.evacuated_as_slow)
            .map(|(id, _)| id.0)
            .collect()
    }

    #[track_caller]
    fn assert_not_evacuated(&mut self, store: u32, obstacle: &str) {
        self.run(2 * AFTER_S);
        let listed = self.listed(store).unwrap();
        assert!(listed.obstacle.contains(obstacle), "{listed:?}");
        assert_eq!((listed.evacuated, listed.evacuated_in_s), (false, None));
    }

    #[track_caller]
    fn assert_evacuated_after(&mut self, store: u32, seconds: u64) {
        self.run(seconds);
        assert!(!self.evacuated().contains(&store), "too early");
        self.run(ROUND_S);
        assert_eq!(self.evacuated(), [store], "{:?}", self.listed(store));
    }
}

#[test]
fn a_slow_store_is_listed_and_logged_once_until_it_is_fast_again() {
    let mut lab = Lab::new(4);
    let before = lab.it.state.applied_index;
    lab.reports(1, VOL, &[2]);
    lab.run(25);
    let listed = lab.listed(2).unwrap();
    assert_eq!(listed.hosts, ["h1"]);
    assert_eq!(listed.evacuated_in_s, Some(AFTER_S - 20));
    assert_eq!(
        (lab.listed(1), lab.cause()),
        (None, Some(Cause::SlowReplica))
    );
    let event = &lab.it.state.events.back().unwrap().text;
    assert!(event.starts_with("store-2 on s2 is slow"), "{event}");

    lab.reports(1, VOL, &[]);
    lab.run(2 * AFTER_S);
    assert_eq!((lab.listed(2), lab.cause()), (None, None));
    assert_eq!(lab.it.state.applied_index, before + 2);
}

#[test]
fn reports_about_foreign_volumes_and_offline_daemons_are_ignored() {
    let mut lab = Lab::new(4);
    lab.reports(2, VOL, &[1]);
    lab.reports(1, VOL, &[2, 3, 4, 99]);
    lab.offline_server = Some(3);
    lab.run(40);
    let is_listed = [1, 2, 3, 4].map(|store| lab.listed(store).is_some());
    assert_eq!(is_listed, [false, true, false, false]);
    lab.slow.remove(&1);
    lab.run(40);
    assert_eq!(lab.listed(2), None);
    lab.reports(1, VOL, &[2; SlowReplica::REPORTED_MAX + 1]);
    assert!(lab.send_reports().is_err());
}

#[test]
fn an_evacuation_survives_the_reports_and_the_leader_until_the_operator_ends_it() {
    let mut lab = Lab::new(4);
    lab.reports(1, VOL, &[2]);
    lab.assert_evacuated_after(2, AFTER_S);
    assert_eq!(lab.it.state.volumes[&VOL].aliases_on(StoreId(4)).count(), 1);
    lab.reports(1, VOL, &[]);
    lab.leader = Leader::new(Config::default(), lab.now);
    lab.run(AFTER_S);
    assert!(lab.listed(2).unwrap().evacuated);
    lab.set_admin_state(2, AdminState::Active);
    assert_eq!(lab.listed(2), None);
}

#[test]
fn the_timeout_restarts_with_a_new_leader_and_after_an_uncordon() {
    let mut lab = Lab::new(4);
    lab.reports(1, VOL, &[2]);
    lab.run(AFTER_S);
    lab.leader = Leader::new(Config::default(), lab.now);
    lab.assert_evacuated_after(2, AFTER_S);
    lab.set_admin_state(2, AdminState::Active);
    lab.assert_evacuated_after(2, AFTER_S - ROUND_S);
}

#[test]
fn slow_periods_add_up_until_the_store_has_been_fast_for_a_while() {
    for (fast_s, left_s) in [(20, AFTER_S - 60), (AFTER_S + ROUND_S, AFTER_S)] {
        let mut lab = Lab::new(4);
        lab.reports(1, VOL, &[2]);
        lab.run(60 + ROUND_S);
        lab.reports(1, VOL, &[]);
        lab.run(fast_s);
        lab.reports(1, VOL, &[2]);
        lab.assert_evacuated_after(2, left_s);
    }
}

#[test]
fn one_host_with_a_bad_link_does_not_evacuate_a_shared_store() {
    let mut lab = Lab::new(4);
    lab.it.attach_volume(SECOND, 2);
    lab.reports(1, VOL, &[2]);
    lab.assert_not_evacuated(2, "fewer than 2 of the 2 hosts");
    lab.reports(2, SECOND, &[2]);
    lab.assert_evacuated_after(2, AFTER_S);
}

#[test]
fn a_host_that_reports_most_of_its_stores_evacuates_none() {
    let mut lab = Lab::new(6);
    lab.reports(1, VOL, &[1, 2]);
    lab.assert_not_evacuated(1, "most of its other stores");
    assert!(lab.evacuated().is_empty());
}

#[test]
fn an_evacuation_waits_for_a_target() {
    let mut lab = Lab::new(3);
    lab.reports(1, VOL, &[2]);
    lab.assert_not_evacuated(2, "cannot move");
    lab.add_server(4);
    lab.run(60);
    assert_eq!(lab.evacuated(), [2]);
}

#[test]
fn one_store_is_evacuated_at_a_time_and_not_to_another_slow_one() {
    let mut lab = Lab::new(20);
    lab.reports(1, VOL, &[2]);
    lab.assert_evacuated_after(2, AFTER_S);
    lab.reports(1, VOL, &[3]);
    lab.assert_not_evacuated(3, "store-2 on s2 must move first");
    let input = lab.leader.view(&lab.it.state, lab.now).plan_input();
    assert_eq!(input.avoid, [StoreId(3)].into());
}

#[test]
fn the_operator_must_react_before_more_than_a_tenth_of_the_stores_is_evacuated() {
    let mut lab = Lab::new(5);
    lab.it.run(Command::EvacuateSlowStore { store: StoreId(5) });
    lab.reports(1, VOL, &[2]);
    lab.assert_not_evacuated(2, "store-5 on s5 was evacuated earlier");
    lab.set_admin_state(5, AdminState::Cordoned);
    lab.assert_evacuated_after(2, 0);
}

#[test]
fn time_in_maintenance_mode_does_not_count() {
    let mut lab = Lab::new(4);
    let maintenance = |until_unix_ms| Command::SetMaintenanceMode {
        server: ServerId(2),
        until_unix_ms,
        silent: [].into(),
        unreadable: [].into(),
    };
    assert_eq!(lab.it.run(maintenance(60_000)), Reply::Done);
    lab.reports(1, VOL, &[2]);
    lab.it.run(Command::EvacuateSlowStore { store: StoreId(2) });
    lab.assert_not_evacuated(2, "maintenance mode");
    lab.it.run(maintenance(0));
    lab.assert_evacuated_after(2, AFTER_S);
}

#[test]
fn nothing_is_evacuated_before_level_14_or_if_replacement_is_disabled() {
    let mut lab = Lab::at_level(Level(13), 4);
    lab.reports(1, VOL, &[2]);
    lab.assert_not_evacuated(2, "upgrade finish");
    let mut lab = Lab::new(4);
    lab.replace_after(0);
    lab.reports(1, VOL, &[2]);
    lab.assert_not_evacuated(2, "disabled");
}

#[test]
fn keeping_slow_replicas_reaches_the_host_and_prevents_the_evacuation() {
    let mut lab = Lab::new(4);
    let (volume, change) = (VOL, VolumeChange::KeepSlowReplicas(true));
    let keep = Command::ChangeVolume { volume, change };
    assert_eq!(keep.required_level(), Level(14));
    lab.it.woken.hosts.clear();
    lab.it.run(keep);
    assert!(lab.it.woken.hosts.contains(&HostId(1)));
    assert!(attachments_of_host(&lab.it.state, HostId(1))[0].keep_slow_replicas);
    lab.it.attach_volume(SECOND, 1);
    lab.reports(1, SECOND, &[2]);
    lab.assert_not_evacuated(2, "volume v, which is set to keep");
}

#[test]
fn an_evacuated_store_is_used_again_only_if_no_other_can_replace_a_lost_one() {
    for (servers, is_cordoned, is_used) in [(4, false, true), (4, true, false), (5, false, false)] {
        let mut lab = Lab::new(servers);
        lab.it.run(Command::EvacuateSlowStore { store: StoreId(4) });
        lab.run(AFTER_S);
        assert_eq!(lab.evacuated(), [4]);
        if is_cordoned {
            lab.set_admin_state(4, AdminState::Cordoned);
        }
        lab.offline_server = Some(1);
        lab.run(3 * AFTER_S);
        let mut stores = super::stores_of(&lab.it.state.volumes[&SECOND]);
        assert_eq!(
            stores.any(|store| store == StoreId(4)),
            is_used,
            "{servers} servers"
        );
        assert_eq!(lab.evacuated().is_empty(), servers == 4);
    }
}

#[test]
fn slow_targets_are_avoided_unless_a_lost_store_has_replicas() {
    for (lost, is_avoided) in [(20, true), (1, false)] {
        let mut lab = Lab::new(20);
        lab.offline_server = Some(lost);
        lab.run(2 * AFTER_S);
        lab.it.run(Command::EvacuateSlowStore { store: StoreId(2) });
        lab.reports(1, VOL, &[3]);
        lab.send_reports().unwrap();
        let view = lab.leader.view(&lab.it.state, lab.now);
        assert_eq!(view.stores_to_replace(), [StoreId(lost)].into());
        assert_eq!(
            view.slow_stores_to_avoid().contains(&StoreId(3)),
            is_avoided
        );
    }
}

#[test]
fn a_volume_of_an_offline_host_needs_a_target_too() {
    let mut lab = Lab::new(3);
    lab.it.attach_volume(SECOND, 1);
    lab.reports(1, VOL, &[]);
    lab.run(ROUND_S);
    lab.slow.clear();
    lab.run(40);
    let view = lab.leader.view(&lab.it.state, lab.now);
    assert_eq!(view.plan_input().stranded, [VOL, SECOND].into());
    let obstacle = view
        .check_targets(StoreId(2), &BTreeMap::new())
        .unwrap_err();
    assert!(obstacle.contains("cannot move"), "{obstacle}");
}
