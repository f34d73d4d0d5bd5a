//! Records histories in which the commands of level 14 succeed, and its fields have other values than their defaults.

use super::{RESTORE_CLIENT, Recorder};
use crate::fixtures::s3_replica::{BUCKET, change};
use crate::test::{CLUSTER, VOL, any_command, host, requests, server, store, volume};
use crate::*;
use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::TestRunner;
use shardmap::grant::{Equal, ResumePoint, StoreFindings};
use shardmap::level::Level;
use shardmap::unfinished::Unfinished;
use shardmap::units::{
    Generation, Lba, MembershipSeq, Nsid, OpenId, ReplicaId, ServerId, StoreId, VolumeId,
};
use std::collections::BTreeSet;
use uuid::Uuid;

/// Each history begins with this volume, which has replicas on the stores 1 to 3.
const DATA: VolumeId = VolumeId([1; 16]);
const OTHER: VolumeId = VolumeId([2; 16]);

pub(super) const SCENARIOS: [fn(&mut Recorder); 9] = [
    Recorder::create_with_options,
    Recorder::change_pool,
    Recorder::change_settings,
    Recorder::lose_blocks,
    Recorder::check_s3_replica,
    Recorder::migrate,
    Recorder::reclaim_after_restore,
    Recorder::verify_unfinished,
    Recorder::adopt_leftovers,
];

fn other_volume() -> NewVolume {
    NewVolume {
        id: OTHER,
        ..volume("other")
    }
}

impl Recorder {
    pub(super) fn history_of_level_14(scenario: fn(&mut Self), runner: &mut TestRunner) -> Self {
        let mut it = Self::default();
        let (uuid, name, key) = (CLUSTER, "lab".into(), KeyId(1));
        it.run_at(
            Level::NEWEST,
            Command::InitSecureCluster { uuid, name, key },
        );
        for i in 1..=6 {
            it.run(server(i));
            it.run(store(i, i));
            if i == 3 {
                it.create(NewVolume {
                    id: DATA,
                    ..volume("data")
                });
            }
        }
        it.run(host(1));
        it.run(host(2));
        scenario(&mut it);
        for _ in 0..50 {
            it.run(any_command().new_tree(runner).unwrap().current());
        }
        it
    }

    /// Runs a command that must succeed, and repeats it.
    #[track_caller]
    fn succeed(&mut self, command: Command) {
        let reply = self.run_at(self.state.level(), command.clone()).unwrap();
        let has_failed = matches!(
            reply,
            Reply::Refused(_) | Reply::Fenced { .. } | Reply::Stale { .. }
        );
        assert!(!has_failed, "{command:?} gave {reply:?}");
        self.run(command);
    }

    #[track_caller]
    fn change_data(&mut self, step: VolumeChange) {
        self.succeed(change(DATA, step));
    }

    fn data(&self) -> &Volume {
        &self.state.volumes[&DATA]
    }

    fn create(&mut self, new: NewVolume) {
        self.succeed(Command::CreateVolume(new));
        self.follow();
    }

    fn create_with_options(&mut self) {
        self.create(NewVolume {
            replicas: 1,
            server: "s4".into(),
            keep_slow_replicas: true,
            reservation: Reservation::Full,
            iops_max: 500,
            bytes_per_s_max: 16 << 20,
            ..other_volume()
        });
        self.create(NewVolume {
            stride: Some(limits::STRIDE_WIDEST),
            ..volume("widest")
        });
        let offline: BTreeSet<StoreId> = (3..=6).map(StoreId).collect();
        self.create(NewVolume {
            id: VolumeId([3; 16]),
            allow_degraded: true,
            offline,
            ..volume("degraded")
        });
    }

    fn change_pool(&mut self) {
        let pool: Pool = "hdd".parse().unwrap();
        for id in (4..=6).map(StoreId) {
            let known = &self.state.stores[&id];
            self.succeed(Command::RegisterStore(NewStore {
                cluster: CLUSTER,
                server: known.server,
                uuid: known.uuid,
                size_bytes: known.size_bytes,
                address: Some(([127, 0, 0, 2], 4420).into()),
                pool: pool.clone(),
            }));
        }
        self.create(NewVolume {
            pool: pool.clone(),
            ..other_volume()
        });
        self.change_data(VolumeChange::Pool(pool));
        assert!(self.data().changing_pool);
        self.succeed(requests::request_attach(DATA, 1));
        for (from, to) in [1, 2, 3].map(|i| (ReplicaId(i), ReplicaId(i + 3))) {
            self.change_data(VolumeChange::Move { from, to });
            for _ in 0..5 {
                if self.data().map.slot_of(from).is_some() {
                    self.follow();
                }
            }
            assert_eq!(self.state.slices_awaiting_stamp(DATA).count(), 1);
            for nsid in self.data().slices.clone() {
                let seq = self.data().seq;
                self.change_data(VolumeChange::SliceStamped { nsid, seq });
            }
            assert_eq!(self.state.slices_awaiting_stamp(DATA).count(), 0);
        }
        assert!(!self.data().changing_pool);
    }

    fn change_settings(&mut self) {
        let nsid = self.data().slices[0];
        for step in [
            VolumeChange::KeepSlowReplicas(true),
            VolumeChange::Reserve(Reservation::Bytes(64 << 20)),
            VolumeChange::Limits {
                iops_max: Some(500),
                bytes_per_s_max: None,
            },
            VolumeChange::Limits {
                iops_max: Some(0),
                bytes_per_s_max: Some(16 << 20),
            },
            VolumeChange::Trash {
                with_snapshots: false,
                keep_s: 600,
            },
            VolumeChange::TrashUsage {
                nsid,
                bytes: 1 << 20,
            },
            VolumeChange::Restore(String::new()),
            VolumeChange::RetireWithoutTrash,
        ] {
            self.change_data(step);
        }
        self.succeed(Command::EvacuateSlowStore { store: StoreId(1) });
        let (id, expires_unix_ms) = (Uuid::from_u128(900), 3_600_000);
        self.succeed(Command::Security(SecurityChange::RevokeToken {
            id,
            expires_unix_ms,
        }));
        let add_member = |address: &str| Command::SetMember {
            member: 4,
            address: address.into(),
            last_incarnation: 0,
            if_not_exists: true,
        };
        self.succeed(add_member("127.0.0.1:7704"));
        // Level 14 refuses both of these commands.
        self.run(add_member("127.0.0.1:7705"));
        self.run(Command::SetMaintenanceMode {
            server: ServerId(6),
            until_unix_ms: 1,
            silent: BTreeSet::new(),
            unreadable: BTreeSet::new(),
        });
    }

    /// Plays the storaged that is asked to resilver the detached volume.
    fn begin_resilver(&mut self) {
        let server = self.data().offline_resilver.unwrap().server;
        self.succeed(requests::begin_offline_resilver(DATA, server));
    }

    fn complete_snapshot(&mut self, generation: u32) {
        self.begin_resilver();
        self.succeed(requests::complete(DATA, self.data().epoch, generation));
    }

    fn lose_blocks(&mut self) {
        let (volume, generation, lost_bytes) = (DATA, Generation(1), 8192);
        let nsid = self.data().slices[0];
        self.change_data(VolumeChange::CheckAfterCrash);
        let ranges = [(5, false), (900, true)].map(|(start, is_approximate)| GuessedRange {
            start,
            blocks: 2,
            is_approximate,
        });
        self.change_data(VolumeChange::ReportGuesses {
            nsid,
            ranges: ranges.into(),
            oldest: Generation(0),
        });
        self.succeed(requests::snapshot(&[DATA], "base"));
        self.complete_snapshot(1);
        self.succeed(Command::Detach {
            volume,
            epoch: self.data().epoch,
        });
        self.succeed(Command::CreateClone {
            id: OTHER,
            name: "clone".into(),
            origin: Origin { volume, generation },
            avoid: BTreeSet::new(),
        });
        self.follow();
        self.succeed(change(OTHER, VolumeChange::Flatten));
        for nsid in self.state.volumes[&OTHER].slices.clone() {
            self.succeed(change(
                OTHER,
                VolumeChange::SliceFlattenedWithLoss { nsid, lost_bytes },
            ));
        }
        assert_eq!(self.state.volumes[&OTHER].clone_of, None);
        self.change_data(VolumeChange::ClearGuesses(self.data().guesses.revision));
        self.succeed(Command::RollBack {
            volume,
            to: generation,
            keep_as: "before".into(),
        });
        self.complete_snapshot(2);
        let (epoch, rollback) = (self.data().epoch, self.data().rollback.unwrap());
        self.change_data(VolumeChange::RolledBackWithLoss {
            epoch,
            rollback,
            lost_bytes,
        });
        assert_eq!(self.data().rollback, None);
        self.change_data(VolumeChange::SliceReverted(nsid));
        assert!(!self.data().divergent.is_empty());
    }

    fn check_s3_replica(&mut self) {
        self.use_s3_replica();
        for outcome in [
            S3Check::Unreachable("403".into()),
            S3Check::Reachable,
            S3Check::Damaged("p1".into()),
        ] {
            let bucket = BUCKET.into();
            let before = self.state.volumes[&VOL].s3_replica.clone();
            self.succeed(change(VOL, VolumeChange::S3Checked { bucket, outcome }));
            assert_ne!(self.state.volumes[&VOL].s3_replica, before);
        }
    }

    fn attach_for_vm(&mut self) {
        self.succeed(requests::attach_for_vm(DATA, 1, false));
        self.succeed(requests::attach(DATA, 1));
    }

    fn standby(&self) -> (HostId, u64) {
        let pair = self.data().pair.as_ref().unwrap();
        (pair.standby.host, pair.standby_assignment)
    }

    fn migrate(&mut self) {
        self.attach_for_vm();
        self.change_data(VolumeChange::AttachForVm(VmRequest {
            migrate: true,
            offline: [StoreId(3)].into(),
            ..VmRequest::new(HostId(2))
        }));
        for (stay, next_holder) in [(true, 1), (false, 2)] {
            let (host, assignment) = self.standby();
            self.change_data(VolumeChange::RequestSwitchover { host, assignment });
            let equal = Some(Equal {
                seq: self.data().seq,
                open_ids: [1, 2]
                    .into_iter()
                    .map(|i| (ReplicaId(i), OpenId(7)))
                    .collect(),
                resume_point: Some(ResumePoint {
                    store: ReplicaId(3),
                    open_id: OpenId(8),
                    incomplete: true,
                    after: Generation(1),
                    snapshot: Some(Generation(2)),
                    next: Lba(4096),
                }),
            });
            let epoch = self.data().epoch;
            self.change_data(VolumeChange::SwitchOver { epoch, equal, stay });
            self.succeed(requests::attach(DATA, next_holder));
        }
        self.succeed(requests::release(DATA, 1, false));
        let (host, assignment) = self.standby();
        self.change_data(VolumeChange::LeavePair { host, assignment });
        assert_eq!(self.data().pair, None);
        self.succeed(requests::attach_for_vm(DATA, 1, true));
        self.change_data(VolumeChange::ForceRelease(HostId(2)));
        assert_eq!(self.data().pair, None);
    }

    fn restore_metad(&mut self) {
        let lineage = self.state.lineage() + 1;
        self.run_as(
            RESTORE_CLIENT,
            self.state.level(),
            Command::BeginLineage { lineage },
        );
        assert_eq!(self.data().inventory_check, InventoryCheck::Awaited);
        self.succeed(Command::Recovery(RecoveryChange::KeepRecords(vec![
            Approval {
                volume: DATA,
                seq: self.data().seq,
                members: self.data().slices.iter().copied().collect(),
            },
        ])));
    }

    fn verify(&mut self, unfinished: Unfinished) {
        let Volume { epoch, seq, .. } = *self.data();
        let isr = &self.data().isr - &self.data().declared_lost;
        let found = StoreFindings {
            seq,
            generations: self.data().generations(),
            size_blocks: 0,
            unfinished,
        };
        self.run(Command::VerifyMembership {
            volume: DATA,
            epoch,
            seq,
            found,
            isr,
        });
        assert!(self.data().verified);
    }

    fn reclaim_after_restore(&mut self) {
        self.attach_for_vm();
        let epoch = self.data().epoch;
        self.restore_metad();
        self.change_data(VolumeChange::ForceRelease(HostId(2)));
        self.change_data(VolumeChange::SliceReverted(self.data().slices[0]));
        assert!(!self.data().force_detached.is_empty());
        assert!(!self.data().reverted_since_restore.is_empty());
        self.succeed(requests::reclaim(DATA, 1, epoch, &[]));
        self.verify(Unfinished::Nothing);
    }

    fn verify_unfinished(&mut self) {
        let (to, before) = (Generation(1), Generation(2));
        for unfinished in [
            Unfinished::Import,
            Unfinished::Restore,
            Unfinished::Rollback { to, before },
        ] {
            self.restore_metad();
            if unfinished == Unfinished::Restore {
                self.succeed(Command::DeclareStoreLost { store: StoreId(3) });
                self.change_data(VolumeChange::DeclareLost(ReplicaId(3)));
            }
            self.begin_resilver();
            self.verify(unfinished);
            assert_eq!(self.data().unfinished, unfinished);
            self.run(requests::request_attach(DATA, 1));
            self.change_data(VolumeChange::AcceptUnfinished);
        }
    }

    fn adopt_leftovers(&mut self) {
        self.restore_metad();
        let size_blocks = self.data().map.size_blocks;
        for (volume, recorded_seq, first) in
            [(OTHER, MembershipSeq(0), 10), (DATA, self.data().seq, 20)]
        {
            let slice = |i: u32| AdoptedSlice {
                nsid: Nsid(i + first),
                size_blocks,
                in_sync: i < 2,
            };
            self.succeed(Command::Recovery(RecoveryChange::Adopt(Box::new(
                Adoption {
                    volume,
                    recorded_seq,
                    epoch: self.data().epoch,
                    seq: MembershipSeq(9),
                    map: self.data().map.clone(),
                    slices: (0..3).map(slice).collect(),
                    clone_of: None,
                    may_be_stale: true,
                    backups: crate::AdoptedBackups::default(),
                    generations: self.data().generations(),
                    open_access: false,
                    unfinished: Unfinished::Import,
                    domain: Domain::Server,
                },
            ))));
        }
        self.succeed(Command::CreateVolume(volume("colliding")));
        let (volume, store, nsid) = (VolumeId([9; 16]), StoreId(1), Nsid(30));
        for step in [
            RecoveryChange::ReplaceSlice(self.state.volumes[&VOL].slices[0]),
            RecoveryChange::SkipNsids(Nsid(self.state.last_ids.nsid + 10)),
            RecoveryChange::Discard {
                volume,
                slices: vec![LeftoverSlice { store, nsid }],
            },
        ] {
            self.succeed(Command::Recovery(step));
        }
        self.succeed(Command::ConfirmSliceGone { store, nsid });
        // The state machine refuses these two requests. The leader replaces them if it finds the slices.
        self.run(Command::Recovery(RecoveryChange::AdoptLeftovers {
            volume,
            accept_stale: true,
        }));
        self.run(Command::Recovery(RecoveryChange::DeleteLeftovers {
            volume,
            store: Some(store),
        }));
    }
}
