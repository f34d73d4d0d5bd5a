//! Records histories in which the commands of level 13 succeed. Random commands are mostly refused.

use super::Recorder;
use crate::fixtures::s3_replica::{BUCKET, backed_up, change, new_volume, set_s3_replica};
use crate::placement::moves::{PlanInput, moves};
use crate::test::{CLUSTER, VOL, any_command, host, requests, server, store, volume};
use crate::*;
use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::TestRunner;
use shardmap::device::{SectorSize, Via};
use shardmap::level::Level;
use shardmap::units::{ServerId, StoreId, VolumeId};
use std::collections::BTreeSet;
use uuid::Uuid;

const ORIGIN: VolumeId = VolumeId([2; 16]);
const CLONE: VolumeId = VolumeId([3; 16]);

impl Recorder {
    /// Records a cluster that is secure from its creation, or that enables security later.
    pub(super) fn history_of_level_13(starts_secure: bool, runner: &mut TestRunner) -> Self {
        let mut it = Self::default();
        let (uuid, name, key) = (CLUSTER, "lab".into(), KeyId(1));
        let init = match starts_secure {
            true => Command::InitSecureCluster { uuid, name, key },
            false => Command::InitCluster { uuid, name },
        };
        it.run_at(Level::NEWEST, init);
        for i in 1..=5 {
            it.run(server(i));
            it.run(store(i, i));
        }
        it.run(host(1));
        it.flatten_clone();
        it.revert_stores();
        it.operate(change(
            CLONE,
            VolumeChange::AttachVia {
                host: HostId(1),
                via: Via::Nbd,
            },
        ));
        it.use_s3_replica();
        it.use_schedule();
        it.use_security();
        for _ in 0..200 {
            it.run(any_command().new_tree(runner).unwrap().current());
        }
        it
    }

    /// Runs a command twice, to record how its repetition is handled, and lets the leader and the daemons react.
    fn operate(&mut self, command: Command) {
        self.run(command.clone());
        self.run(command);
        for _ in 0..3 {
            for planned in moves(&self.state, &PlanInput::default()) {
                if let Some(step) = planned.change() {
                    self.run(change(planned.volume, step));
                }
            }
            self.follow();
        }
    }

    pub(super) fn use_s3_replica(&mut self) {
        self.operate(Command::CreateVolume(new_volume()));
        for name in ["first", "second"] {
            let generation = self.state.volumes[&VOL].head;
            let owner = SnapshotOwner::Backup(BUCKET.into());
            self.operate(change(
                VOL,
                VolumeChange::OwnedSnapshot {
                    name: name.into(),
                    owner,
                },
            ));
            self.operate(backed_up(VOL, generation, name));
        }
        assert!(self.state.volumes[&VOL].map.s3_stores().next().is_some());
        self.operate(requests::delete_snapshot(VOL, 1));
        for (problem, idle) in [("no bucket file", false), ("", true)] {
            self.operate(change(
                VOL,
                VolumeChange::S3Status {
                    problem: problem.into(),
                    idle,
                },
            ));
        }
        let (domain, bucket) = (Domain::Server, String::new());
        self.operate(change(
            VOL,
            VolumeChange::ReplicationWithS3 {
                replicas: 2,
                domain,
                bucket,
            },
        ));
        self.operate(set_s3_replica(VOL, BUCKET));
    }

    fn use_schedule(&mut self) {
        let name = || "nightly".to_owned();
        for update in [false, true] {
            let schedule = Schedule {
                name: name(),
                action: ScheduleAction::Backup(BUCKET.into()),
                selector: Selector::Volume(VOL),
                timing: Timing::Daily {
                    minute: 150,
                    weekdays: 0x1f,
                },
                time_zone: "UTC".into(),
                retention: Retention {
                    daily: 7,
                    last: update.into(),
                    ..Retention::default()
                },
                paused: false,
            };
            self.operate(Command::SetSchedule { schedule, update });
        }
        let version = |it: &Self| it.state.volumes[&VOL].runs[&name()].version;
        for outcome in [
            RunOutcome::Failed("timeout".into()),
            RunOutcome::Cancelled,
            RunOutcome::Succeeded(3),
        ] {
            self.run(change(
                VOL,
                VolumeChange::BeginRun {
                    schedule: name(),
                    version: version(self),
                    machine: "m".into(),
                },
            ));
            self.run(change(
                VOL,
                VolumeChange::RenewRun {
                    schedule: name(),
                    version: version(self),
                },
            ));
            self.operate(change(
                VOL,
                VolumeChange::EndRun {
                    schedule: name(),
                    version: version(self),
                    outcome,
                },
            ));
        }
        assert!(self.state.volumes[&VOL].runs[&name()].succeeded_unix_ms > 0);
        self.operate(Command::DeleteSchedule { name: name() });
    }

    fn flatten_clone(&mut self) {
        let sector_size = SectorSize::Bytes512;
        self.operate(Command::CreateVolume(NewVolume {
            id: ORIGIN,
            replicas: 1,
            stride: Some(1),
            sector_size,
            ..volume("origin")
        }));
        let generation = self.state.volumes[&ORIGIN].head;
        let (name, owner) = ("base".into(), SnapshotOwner::Backup(BUCKET.into()));
        self.operate(change(ORIGIN, VolumeChange::OwnedSnapshot { name, owner }));
        self.operate(change(
            ORIGIN,
            VolumeChange::SnapshotOwner {
                generation,
                owner: SnapshotOwner::User,
            },
        ));
        let origin = Origin {
            volume: ORIGIN,
            generation,
        };
        self.operate(Command::CreateClone {
            id: CLONE,
            name: "clone".into(),
            origin,
            avoid: BTreeSet::new(),
        });
        self.operate(change(
            CLONE,
            VolumeChange::SectorSize(SectorSize::default()),
        ));
        self.operate(change(CLONE, VolumeChange::Flatten));
        for nsid in self.state.volumes[&CLONE].slices.clone() {
            self.operate(change(CLONE, VolumeChange::SliceFlattened(nsid)));
        }
        assert_eq!(self.state.volumes[&CLONE].clone_of, None);
    }

    fn revert_stores(&mut self) {
        for store in (1..=5).map(StoreId) {
            let gateways = BTreeSet::new();
            self.run(Command::ReportRevertedWithGateways { store, gateways });
        }
        assert!(self.state.volumes[&ORIGIN].reverted);
        let snapshots = self.state.volumes[&ORIGIN]
            .snapshots
            .keys()
            .copied()
            .collect();
        self.operate(change(ORIGIN, VolumeChange::AcceptReverted(snapshots)));
        self.operate(change(ORIGIN, VolumeChange::EndRevert));
    }

    fn use_security(&mut self) {
        let server = self.state.servers[&ServerId(1)].uuid;
        let [alice, bob, lost] = [901, 902, 903].map(Uuid::from_u128);
        let join = |uuid, name: &str, named_token_unix_ms| {
            SecurityChange::Join(NewIdentity {
                uuid,
                role: Role::Admin,
                name: name.into(),
                public_key: uuid.as_bytes().to_vec(),
                named_token_unix_ms,
            })
        };
        for step in [
            SecurityChange::Require { force: false },
            SecurityChange::Begin { key: KeyId(1) },
            SecurityChange::Claim {
                uuid: server,
                public_key: vec![1; 32],
            },
            join(alice, "alice", Some(1_000)),
            join(bob, "alice", None),
            join(bob, "bob", None),
            SecurityChange::Require { force: false },
            SecurityChange::Require { force: true },
            SecurityChange::SetWire(WireMode::Encrypted),
            SecurityChange::GiveToCsi { volume: CLONE },
            SecurityChange::AllowStoreMove {
                store: StoreId(1),
                server: ServerId(2),
            },
            SecurityChange::Revoke { uuid: bob },
            SecurityChange::AddKey { key: KeyId(2) },
            SecurityChange::Observe(Certificate {
                uuid: lost,
                role: Role::Viewer,
                serial: 5,
                key: KeyId(2),
            }),
        ] {
            self.operate(Command::Security(step));
        }
        self.operate(Command::BeginLineage { lineage: 2 });
        let revoked = vec![RevokedCertificate {
            uuid: lost,
            up_to_serial: 5,
        }];
        self.operate(Command::Security(SecurityChange::RecoverRevocations {
            server,
            revoked,
            is_last: true,
        }));
        assert!(
            self.state
                .cluster
                .as_ref()
                .unwrap()
                .security
                .is_revoked(lost, 5)
        );
        for step in [
            SecurityChange::FinishRekey { force: false },
            SecurityChange::FinishRekey { force: true },
            SecurityChange::Relax,
        ] {
            self.operate(Command::Security(step));
        }
    }
}
