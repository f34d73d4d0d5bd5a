//! Tests every destructive command against every way in which a copy can be unusable.
//!
//! A volume has two copies. The command would stop or discard the good one, and the other one has a fault. The state
//! machine, the planner and the listings are the real ones.

mod pools;
mod rates;
mod running_cluster;

use crate::LeaderView;
use crate::Page;
use crate::fixtures::{server_report, view};
use crate::health_reports::HealthReports;
use control_api::{CorruptSlice, NotRestored, S3SliceReport, StoreHealth, StoreReport, VolumeView};
use control_health::assessment::{Health, assess};
use control_health::guards::{discard, stop};
use control_state::fixtures::s3_replica::{BUCKET, change, set_s3_replica};
use control_state::fixtures::{TestCluster, VOL, server, store, volume};
use control_state::placement::moves::PlanInput;
use control_state::{AdminState, Command, Domain, NewVolume, Reply, S3Check, VolumeChange};
use shardmap::units::{Generation, Moment, ReplicaId, ServerId, StoreId};

/// The two copies. In all layouts but the last, the operator has asked for the removal of the good one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layout {
    FewerReplicas,
    Evacuation,
    Drain,
    S3Removal,
    BesideS3,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    None,
    OutOfSync,
    Reverted,
    ServerDown,
    DiskFaulted,
    NotReported,
    Unverified,
    Corrupt,
    NeededBlocks,
    RestoreBlocked,
    GatewayProblem,
    GatewayFoundDamage,
    NoBucketFile,
    Unproved,
    SchedulerFailed,
    VerifyFailed,
}

const FAULTS_OF_ANY_COPY: &[Fault] = &[
    Fault::None,
    Fault::OutOfSync,
    Fault::Reverted,
    Fault::ServerDown,
    Fault::DiskFaulted,
    Fault::NotReported,
    Fault::Unverified,
    Fault::Corrupt,
    Fault::RestoreBlocked,
];
const FAULTS_OF_S3: &[Fault] = &[
    Fault::GatewayProblem,
    Fault::GatewayFoundDamage,
    Fault::NoBucketFile,
    Fault::Unproved,
    Fault::SchedulerFailed,
    Fault::VerifyFailed,
];
/// The replacement timeout of an offline store has expired by then.
const LATER_MS: u64 = 24 * 3_600_000;

fn with_replicas(replicas: u8) -> TestCluster {
    let mut it = TestCluster::with_servers(replicas.into());
    it.run(Command::CreateVolume(NewVolume {
        replicas,
        ..volume("v")
    }));
    it.confirm_all();
    it
}

fn lowered_to_one(replicas: u8) -> TestCluster {
    let mut it = with_replicas(replicas);
    it.run(change(
        VOL,
        VolumeChange::Replication {
            replicas: 1,
            domain: Domain::Server,
            stride: 0,
        },
    ));
    it
}

/// Builds a volume that has been copied from store 1 to store 2 because of this command.
fn copied(command: Command) -> TestCluster {
    let mut it = with_replicas(1);
    for command in [server(2), store(2, 2), command] {
        it.run(command);
    }
    it.advance_moves(&PlanInput::default());
    it.run_offline_resilver(VOL, |isr| isr.insert(ReplicaId(2)));
    it
}

struct Case {
    it: TestCluster,
    health: HealthReports,
    /// The number of the store and the server with the good copy.
    good: u32,
}

impl Case {
    fn new(layout: Layout, fault: Fault) -> Self {
        let admin_state = AdminState::Draining;
        let (mut it, good) = match layout {
            Layout::FewerReplicas => (lowered_to_one(2), 2),
            Layout::Evacuation => (
                copied(Command::SetStoreAdminState {
                    store: StoreId(1),
                    admin_state,
                }),
                1,
            ),
            Layout::Drain => (
                copied(Command::SetServerAdminState {
                    server: ServerId(1),
                    admin_state,
                }),
                1,
            ),
            Layout::S3Removal => (TestCluster::with_s3_replica(2), 2),
            Layout::BesideS3 => (TestCluster::with_s3_replica(2), 1),
        };
        if layout == Layout::S3Removal {
            it.run(set_s3_replica(VOL, ""));
        }
        let mut case = Self {
            it,
            health: HealthReports::new(10, 30),
            good,
        };
        case.report(good, Fault::None);
        case.report(3 - good, fault);
        case
    }

    /// Gives the copy on a store a fault, and lets its server report.
    fn report(&mut self, number: u32, fault: Fault) {
        let (it, store) = (&mut self.it, StoreId(number));
        let (.., nsid) = it.state.volumes[&VOL]
            .slices_by_slot()
            .find(|(_, s, _)| s.real_id() == store)
            .unwrap();
        let mut disk = StoreReport {
            store,
            size_bytes: 64 << 30,
            buckets: [BUCKET.to_owned()].into(),
            ..StoreReport::default()
        };
        let mut s3 = S3SliceReport {
            volume: VOL,
            nsid,
            offloaded: Generation(1),
            local_bytes: 0,
            changed: false,
            problem: String::new(),
            problem_since_unix_ms: 0,
            damaged: false,
            unproved: false,
        };
        let checked = |outcome| {
            change(
                VOL,
                VolumeChange::S3Checked {
                    bucket: BUCKET.into(),
                    outcome,
                },
            )
        };
        match fault {
            Fault::None | Fault::ServerDown => {}
            Fault::NotReported => return,
            Fault::OutOfSync => _ = it.run(Command::DeclareStoreLost { store }),
            Fault::Reverted => _ = it.run(Command::ReportReverted { store }),
            Fault::Unverified => _ = it.run(Command::BeginLineage { lineage: 2 }),
            Fault::DiskFaulted => disk.health = StoreHealth::Faulted,
            Fault::Corrupt => disk.corrupt_slices.push(CorruptSlice {
                corrupt_blocks: 1,
                ..CorruptSlice::intact(nsid)
            }),
            Fault::NeededBlocks => disk.corrupt_slices.push(CorruptSlice {
                has_needed_blocks: true,
                ..CorruptSlice::intact(nsid)
            }),
            Fault::RestoreBlocked => disk.not_restored.push(NotRestored {
                volume: VOL,
                since_unix_ms: 1,
                reason: "403".into(),
            }),
            Fault::GatewayProblem => s3.problem = "403".into(),
            Fault::GatewayFoundDamage => s3.damaged = true,
            Fault::NoBucketFile => disk.buckets.clear(),
            Fault::Unproved => s3.unproved = true,
            Fault::SchedulerFailed => _ = it.run(checked(S3Check::Unreachable("403".into()))),
            Fault::VerifyFailed => _ = it.run(checked(S3Check::Damaged("p1".into()))),
        }
        disk.s3_slices.push(s3);
        self.health
            .on_report(Moment(0), number.into(), server_report(number, vec![disk]));
        if fault == Fault::ServerDown {
            self.health.on_connection_lost(number.into());
        }
    }

    fn view(&self) -> LeaderView<'_> {
        view(&self.it.state, &self.health, 0)
    }

    fn volume(&self) -> VolumeView {
        self.view().volume(VOL, &self.it.state.volumes[&VOL])
    }

    fn accepts(&self, mut command: Command) -> bool {
        self.view().add_observations(&mut command);
        self.it.clone().run(command) == Reply::Done
    }

    fn allows_maintenance(&self, server: u32) -> bool {
        let command = Command::SetMaintenanceMode {
            server: ServerId(server),
            until_unix_ms: 1,
            silent: [].into(),
            unreadable: [].into(),
        };
        self.view().check(&command).is_ok() && self.accepts(command)
    }

    /// Runs one round of moves, and returns the stores that then stay in sync.
    fn staying(&mut self) -> Vec<u32> {
        for command in self.view().advance_moves() {
            self.it.run(command);
        }
        let volume = &self.it.state.volumes[&VOL];
        volume
            .isr
            .difference(&volume.leaving)
            .map(|s| s.0)
            .collect()
    }

    /// Lets the disk of the good copy fail.
    fn fail_good(&mut self) -> StoreId {
        self.report(self.good, Fault::DiskFaulted);
        self.health
            .outages
            .observe(Moment(0), &[StoreId(self.good)].into());
        StoreId(self.good)
    }
}

const LAYOUTS: &[Layout] = &[
    Layout::FewerReplicas,
    Layout::Evacuation,
    Layout::Drain,
    Layout::S3Removal,
    Layout::BesideS3,
];

/// Asserts that a command proceeds with the faults in `allowed`, and with no other.
#[track_caller]
fn assert_table(layouts: &[Layout], allowed: &[Fault], proceeds: impl Fn(&mut Case) -> bool) {
    let mut wrong = Vec::new();
    for &layout in layouts {
        let of_s3 = FAULTS_OF_S3.iter().filter(|_| layout == Layout::BesideS3);
        for fault in FAULTS_OF_ANY_COPY.iter().chain(of_s3) {
            if proceeds(&mut Case::new(layout, *fault)) != allowed.contains(fault) {
                wrong.push((layout, *fault));
            }
        }
    }
    assert_eq!(wrong, []);
}

#[test]
fn can_stop_and_maintenance_need_a_usable_copy() {
    assert_table(LAYOUTS, &[Fault::None], |case| {
        stop::objection(&case.volume(), &[ServerId(case.good)]).is_none()
    });
    assert_table(LAYOUTS, &[Fault::None], |case| {
        case.allows_maintenance(case.good)
    });
}

/// The recovery from a restore of metad needs these commands. The stores of an unverified volume then decide.
#[test]
fn replacing_a_store_or_declaring_it_lost_needs_a_usable_copy() {
    assert_table(LAYOUTS, &[Fault::None, Fault::Unverified], |case| {
        let store = case.fail_good();
        discard::check_others_usable(store, &[case.volume()]).is_ok()
            && case.accepts(Command::DeclareStoreLost { store })
    });
}

#[test]
fn a_wipe_and_a_join_with_an_empty_disk_need_a_usable_copy() {
    assert_table(LAYOUTS, &[Fault::None], |case| {
        let name = case.fail_good().to_string();
        let (stores, _) = case.view().stores(&name, Page::ALL).unwrap();
        discard::check_may_wipe(&stores[0], &[case.volume()]).is_ok()
    });
    assert_table(LAYOUTS, &[Fault::None], |case| {
        !discard::depends_on(&case.volume(), &[StoreId(case.good)])
    });
}

#[test]
fn a_store_or_server_with_a_copy_is_never_removed() {
    assert_table(LAYOUTS, &[], |case| {
        let (store, server) = (case.fail_good(), ServerId(case.good));
        case.accepts(Command::RemoveStore { store })
            || case.accepts(Command::RemoveServer { server })
    });
}

#[test]
fn fewer_replicas_evacuation_drain_and_s3_removal_need_a_usable_copy() {
    assert_table(&LAYOUTS[..4], &[Fault::None], |case| {
        !case.staying().contains(&case.good)
    });
}

#[test]
fn a_replica_stays_while_the_others_need_its_blocks() {
    for &layout in &LAYOUTS[..3] {
        let mut case = Case::new(layout, Fault::None);
        case.report(case.good, Fault::NeededBlocks);
        assert_eq!(case.staying(), [1, 2]);
        let moves = case.view().moves(&[].into(), false, None).unwrap();
        assert!(moves[0].note.contains("checksums were lost"), "{moves:?}");
        assert!(stop::objection(&case.volume(), &[ServerId(case.good)]).is_some());
        assert!(!case.allows_maintenance(case.good) && case.allows_maintenance(3 - case.good));
        assert!(discard::depends_on(&case.volume(), &[StoreId(case.good)]));
        case.health.on_connection_lost(case.good.into());
        assert_eq!(case.staying(), [1, 2], "while its server restarts");
        case.health = HealthReports::new(10, 30);
        case.report(3 - case.good, Fault::None);
        assert_eq!(case.staying(), [1, 2], "before it reports to a new leader");
        case.report(case.good, Fault::None);
        assert_eq!(case.staying(), [3 - case.good]);
    }
}

#[test]
fn two_removals_of_one_round_do_not_rely_on_each_other() {
    let mut case = Case {
        it: lowered_to_one(3),
        health: HealthReports::new(10, 30),
        good: 2,
    };
    for (number, fault) in [(1, Fault::Corrupt), (2, Fault::None), (3, Fault::None)] {
        case.report(number, fault);
    }
    assert_eq!(case.staying(), [1, 2]);
    let moves = case.view().moves(&[].into(), false, None).unwrap();
    assert!(
        moves
            .iter()
            .any(|m| m.note.ends_with("store-1 on s1 has corrupt blocks")),
        "{moves:?}"
    );
    case.report(1, Fault::None);
    assert_eq!(case.staying(), [1]);
}

#[test]
fn automatic_replacement_needs_a_copy_to_rebuild_from() {
    assert_table(
        LAYOUTS,
        &[Fault::None, Fault::Corrupt, Fault::SchedulerFailed],
        |case| {
            let store = case.fail_good();
            let later = view(&case.it.state, &case.health, LATER_MS);
            case.it.state.volumes[&VOL].verified && later.stores_not_awaited(VOL).contains(&store)
        },
    );
}

/// With the last three faults the report is accepted, and the store keeps its data.
#[test]
fn a_reverted_store_discards_its_data_only_for_a_copy_to_rebuild_from() {
    let allowed = [
        Fault::None,
        Fault::Corrupt,
        Fault::SchedulerFailed,
        Fault::OutOfSync,
        Fault::Reverted,
        Fault::Unverified,
    ];
    assert_table(LAYOUTS, &allowed, |case| {
        case.view()
            .check_report_reverted(StoreId(case.good))
            .is_ok()
    });
}

#[test]
fn accept_reverted_needs_an_answer_from_every_in_sync_copy() {
    let mut allowed = [FAULTS_OF_ANY_COPY, FAULTS_OF_S3].concat();
    allowed.retain(|fault| ![Fault::ServerDown, Fault::DiskFaulted].contains(fault));
    assert_table(LAYOUTS, &allowed, |case| {
        control_health::guards::reverted::check_all_answer(&case.volume()).is_ok()
    });
}

#[test]
fn a_volume_is_healthy_only_if_its_copies_are_usable() {
    assert_table(&[Layout::BesideS3], &[Fault::None], |case| {
        assess(&case.volume()).unwrap().health() == Health::Healthy
    });
}
