//! Tests which deleted snapshots are retained for a resilver, and for how long.

use crate::LeaderView;
use crate::fixtures::first_report;
use crate::health_reports::HealthReports;
use control_api::{ReportContents, Reporter, ResilverOutcome, ResilverReport, StoreReport};
use control_state::fixtures::{TestCluster, VOL, replicas, requests};
use control_state::placement::moves::PlanInput;
use control_state::{Command, HostId, Origin, Reply, VolumeChange};
use shardmap::level::Level;
use shardmap::units::{Generation, Moment, ReplicaId, ServerId, StoreId, VolumeId};
use std::collections::BTreeSet;

const HOUR_S: u64 = 3_600;

/// A volume with the snapshots 1 to 4, and a leader that has received no reports yet.
struct Lab {
    it: TestCluster,
    health: HealthReports,
    now: Moment,
}

impl Lab {
    fn new(level: Level, isr: &[u32]) -> Self {
        let mut it = TestCluster::at_level(level, 3);
        it.ready_volume();
        let grant = it.attach(1);
        for generation in 1..=4 {
            it.run(requests::snapshot(&[VOL], &format!("s{generation}")));
            it.run(requests::complete(VOL, grant.epoch, generation));
        }
        it.run(Command::SetIsr {
            volume: VOL,
            epoch: grant.epoch,
            seq: grant.seq,
            new_isr: replicas(isr),
        });
        let (health, now) = (HealthReports::new(10, 30), Moment(0).plus_ms(HOUR_S * 1000));
        Self { it, health, now }
    }

    fn degraded() -> Self {
        Self::new(Level::NEWEST, &[1, 2])
    }

    fn view(&self) -> LeaderView<'_> {
        let (state, health, now) = (&self.it.state, &self.health, self.now);
        LeaderView { state, health, now }
    }

    fn report(&mut self, from: Reporter, contents: ReportContents) {
        self.health
            .on_report(self.now, 1, first_report(from, contents));
    }

    fn copies(&mut self, generation: u32) {
        let resilver = ResilverReport {
            volume: VOL,
            store: ReplicaId(3),
            started_unix_ms: 1,
            done_bytes: 1,
            total_bytes: 2,
            bytes_per_s: 1,
            outcome: ResilverOutcome::Running,
            ended_unix_ms: 0,
            generation: Generation(generation),
        };
        let contents = ReportContents {
            resilvers: vec![resilver],
            ..ReportContents::default()
        };
        self.report(Reporter::Host(HostId(1)), contents);
    }

    /// Deletes snapshots, with the substitutions that the leader makes.
    fn delete(&mut self, snapshots: &[u32]) {
        for snapshot in snapshots {
            let later = self.view().instead_of_deletion(VOL, Generation(*snapshot));
            let command = later.unwrap_or(requests::delete_snapshot(VOL, *snapshot));
            assert_eq!(self.it.run(command), Reply::Done);
        }
    }

    /// Advances time by `s` seconds, drops the unneeded snapshots, and returns those that the stores should still have.
    fn after(&mut self, s: u64) -> Vec<u32> {
        self.now = self.now.plus_ms(s * 1000);
        for (volume, generation) in self.view().unneeded() {
            let change = VolumeChange::DropRetained(generation);
            let reply = self.it.run(Command::ChangeVolume { volume, change });
            assert_eq!(reply, Reply::Done);
        }
        let generations = self.it.state.volumes[&VOL].generations();
        generations.complete().map(|g| g.0).collect()
    }
}

#[test]
fn the_snapshot_being_copied_and_its_predecessor_stay_until_the_resilver_moves_on() {
    let mut lab = Lab::degraded();
    lab.copies(3);
    lab.delete(&[1, 2, 3, 4]);
    assert!(lab.it.state.volumes[&VOL].snapshots.is_empty());
    assert_eq!(lab.after(5), [2, 3]);
    lab.copies(5);
    assert_eq!(lab.after(5), [3]);
    let volume = &lab.it.state.volumes[&VOL];
    lab.it.run(Command::SetIsr {
        volume: VOL,
        epoch: volume.epoch,
        seq: volume.seq,
        new_isr: replicas(&[1, 2, 3]),
    });
    assert_eq!(lab.after(5), [0; 0]);
}

#[test]
fn an_unreported_resilver_times_out_and_a_new_leader_restarts_the_timeout() {
    let mut lab = Lab::degraded();
    lab.copies(1);
    lab.delete(&[1]);
    assert_eq!(lab.after(540), [1, 2, 3, 4]);
    lab.health.begin(lab.now);
    assert_eq!(lab.after(540), [1, 2, 3, 4]);
    assert_eq!(lab.after(60), [2, 3, 4]);
    lab.copies(2);
    lab.delete(&[2]);
    assert_eq!(lab.after(600), [3, 4]);
}

#[test]
fn a_retained_snapshot_that_a_daemon_deletes_again_is_dropped_at_once() {
    let mut lab = Lab::degraded();
    lab.copies(1);
    lab.delete(&[1]);
    assert_eq!(lab.after(5), [1, 2, 3, 4]);
    lab.delete(&[1]);
    assert_eq!(lab.after(0), [2, 3, 4]);
}

#[test]
fn nothing_is_retained_on_a_full_store() {
    let mut lab = Lab::degraded();
    lab.copies(2);
    lab.delete(&[1]);
    let full = StoreReport {
        store: StoreId(1),
        used_bytes: 990,
        size_bytes: 1000,
        ..StoreReport::default()
    };
    let contents = ReportContents {
        stores: vec![full],
        ..ReportContents::default()
    };
    lab.report(Reporter::Server(ServerId(1)), contents);
    assert_eq!(lab.view().deferred_deletion(VOL, Generation(2)), None);
    assert_eq!(lab.after(5), [2, 3, 4]);
}

#[test]
fn nothing_is_retained_for_a_resilver_to_an_s3_slice() {
    let mut lab = Lab::degraded();
    lab.it = TestCluster::awaiting_backup(3);
    for _ in 1..=3 {
        lab.it.back_up(VOL);
    }
    lab.it.advance_moves(&PlanInput::default());
    assert!(lab.it.state.volumes[&VOL].out_of_sync().eq([ReplicaId(3)]));

    let (volume, change) = (VOL, VolumeChange::DeleteAndRetain(Generation(1)));
    lab.it.run(Command::ChangeVolume { volume, change });
    lab.health.begin(lab.now);
    assert_eq!(lab.after(5), [2, 3], "a new leader awaits no report");

    lab.copies(2);
    assert_eq!(lab.view().deferred_deletion(VOL, Generation(2)), None);
    lab.it.state.volumes.get_mut(&VOL).unwrap().isr.clear();
    assert_eq!(
        lab.view().deferred_deletion(VOL, Generation(2)),
        None,
        "a full replica is out of sync too"
    );
}

#[test]
fn nothing_is_retained_without_a_resilver_or_before_the_upgrade_is_finished() {
    let mut replicated = Lab::new(Level::NEWEST, &[1, 2, 3]);
    let mut old = Lab::new(Level::FIRST, &[1, 2]);
    replicated.copies(1);
    old.copies(1);
    for lab in [replicated, old, Lab::degraded()] {
        assert_eq!(lab.view().deferred_deletion(VOL, Generation(1)), None);
    }
}

#[test]
fn the_snapshot_of_a_clone_is_retained_regardless_of_resilvers() {
    let mut lab = Lab::degraded();
    let generation = Generation(1);
    let made = lab.it.run(Command::CreateClone {
        id: VolumeId([9; 16]),
        name: "clone".into(),
        origin: Origin {
            volume: VOL,
            generation,
        },
        avoid: BTreeSet::new(),
    });
    assert!(!matches!(made, Reply::Refused(_)), "{made:?}");
    lab.delete(&[1]);
    assert_eq!(lab.view().unneeded(), []);
    let (volume, change) = (VOL, VolumeChange::DropRetained(generation));
    lab.it.run(Command::ChangeVolume { volume, change });
    assert_eq!(lab.after(HOUR_S), [1, 2, 3, 4]);
}
