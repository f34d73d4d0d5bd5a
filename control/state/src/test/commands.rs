//! Generates arbitrary commands for a small cluster. The tests of the other control crates include this file.

use control_state::fixtures::{host, server, standard_host, store, volume};
use control_state::*;
use proptest::prelude::*;
use shardmap::device::{SectorSize, Via};
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::grant::{Equal, ResumePoint, StoreFindings};
use shardmap::map::{Layout, Shape, ShardGroup, VolumeMap};
use shardmap::replica_set::ReplicaSet;
use shardmap::unfinished::Unfinished;
use shardmap::units::{
    Epoch, Generation, Lba, MembershipSeq, Nsid, OpenId, ReplicaId, ServerId, StoreId, VolumeId,
};
use std::collections::BTreeSet;

fn any_epoch() -> impl Strategy<Value = Epoch> {
    (1u16..3, 0u64..6).prop_map(|(lineage, counter)| Epoch::new(lineage, counter).unwrap())
}

fn any_pool_or_limits() -> impl Strategy<Value = VolumeChange> {
    let limit = || proptest::sample::select(vec![None, Some(0), Some(1), Some(1u64 << 30)]);
    let name = proptest::sample::select(vec!["default", "hdd"]);
    prop_oneof![
        name.prop_map(|name| VolumeChange::Pool(name.parse().unwrap())),
        (limit(), limit()).prop_map(|(iops_max, bytes_per_s_max)| VolumeChange::Limits {
            iops_max,
            bytes_per_s_max
        }),
    ]
}

fn any_stores() -> impl Strategy<Value = BTreeSet<StoreId>> {
    proptest::collection::btree_set((0u32..7).prop_map(StoreId), 0..5)
}

fn any_isr() -> impl Strategy<Value = BTreeSet<ReplicaId>> {
    any_stores().prop_map(|stores| stores.into_iter().map(StoreId::first_replica).collect())
}

fn any_generations() -> impl Strategy<Value = VolumeGenerations> {
    let all = proptest::collection::btree_set((1u32..6).prop_map(Generation), 0..4);
    (all, any::<bool>()).prop_map(|(snapshots, pending)| {
        let newest = snapshots.last().copied().unwrap_or_default();
        let state = |g| match pending && g == newest {
            true => (g, SnapshotState::Pending),
            false => (g, SnapshotState::Complete),
        };
        VolumeGenerations {
            head: Generation(newest.0 + 1),
            snapshots: snapshots.into_iter().map(state).collect(),
            hold: false,
        }
    })
}

/// Generates the commands that follow a restore of metad.
fn any_restore() -> impl Strategy<Value = Command> {
    let vol = (0u8..4).prop_map(|i| VolumeId([i; 16]));
    let size = prop_oneof![Just(0), Just(0), 1u64..1 << 20, any::<u64>()];
    let rollback = Unfinished::Rollback {
        to: Generation(1),
        before: Generation(2),
    };
    let unfinished = prop_oneof![6 => Just(Unfinished::Nothing), 1 => Just(Unfinished::Import), 1 => Just(rollback)];
    let found = (0u64..9, any_generations(), size, unfinished);
    let found = found.prop_map(
        |(seq, generations, size_blocks, unfinished)| StoreFindings {
            seq: MembershipSeq(seq),
            generations,
            size_blocks,
            unfinished,
        },
    );
    let verify = (vol, any_epoch(), 0u64..6, found, any_isr());
    let verify = verify.prop_map(
        |(volume, epoch, seq, found, isr)| Command::VerifyMembership {
            volume,
            epoch,
            seq: MembershipSeq(seq),
            found,
            isr,
        },
    );
    let begin = (0u16..4).prop_map(|lineage| Command::BeginLineage { lineage });
    prop_oneof![verify, begin]
}

/// Generates the adoption of a new or recorded volume with two replicas.
fn any_adoption() -> impl Strategy<Value = Adoption> {
    let slice = (1u32..12, any::<bool>()).prop_map(|(nsid, in_sync)| AdoptedSlice {
        nsid: Nsid(nsid),
        size_blocks: 1 << 18,
        in_sync,
    });
    let slices = proptest::collection::vec(slice, 2);
    let parts = (0u8..4, 0u64..2, any_epoch(), 1u32..4, slices, any::<bool>());
    parts.prop_map(|(id, seq, epoch, first, slices, may_be_stale)| Adoption {
        volume: VolumeId([id; 16]),
        recorded_seq: MembershipSeq(seq),
        backups: AdoptedBackups::default(),
        epoch,
        seq: MembershipSeq(seq + 1),
        map: VolumeMap {
            size_blocks: 1 << 18,
            shape: Shape {
                shard_blocks: 1 << 14,
                stride: 2,
                replicas: 2,
                layout: Layout::Ring,
            },
            stores: vec![ReplicaId(first), ReplicaId(first + 1)],
            replica_sets: Vec::new(),
            desired_replicas: 0,
            desired_stride_factor: 0,
            strides_apart: false,
        },
        slices,
        clone_of: None,
        may_be_stale,
        generations: VolumeGenerations::default(),
        open_access: false,
        unfinished: Unfinished::Nothing,
        domain: Domain::Server,
    })
}

/// Generates the commands that follow from the inventories of the stores.
fn any_recovery() -> impl Strategy<Value = Command> {
    let vol = || (0u8..4).prop_map(|i| VolumeId([i; 16]));
    let nsid = || (1u32..12).prop_map(Nsid);
    // These NSIDs do not raise the counter, so the other commands keep naming slices that exist.
    let leftover = || {
        (1u32..7).prop_map(|store| LeftoverSlice {
            store: StoreId(store),
            nsid: Nsid((1 << 31) + store),
        })
    };
    let members = proptest::collection::btree_set(nsid(), 0..6);
    let keep =
        (vol(), (0u64..9).prop_map(MembershipSeq), members).prop_map(|(volume, seq, members)| {
            RecoveryChange::KeepRecords(vec![Approval {
                volume,
                seq,
                members,
            }])
        });
    let discard = leftover().prop_map(|slice| RecoveryChange::Discard {
        volume: VolumeId([9; 16]),
        slices: vec![slice],
    });
    let adopt_request =
        (vol(), any::<bool>()).prop_map(|(volume, accept_stale)| RecoveryChange::AdoptLeftovers {
            volume,
            accept_stale,
        });
    let delete_request = (vol(), proptest::option::of((1u32..7).prop_map(StoreId)))
        .prop_map(|(volume, store)| RecoveryChange::DeleteLeftovers { volume, store });
    let change = prop_oneof![
        4 => any_adoption().prop_map(|adoption| RecoveryChange::Adopt(Box::new(adoption))),
        2 => nsid().prop_map(RecoveryChange::ReplaceSlice),
        1 => nsid().prop_map(RecoveryChange::SkipNsids),
        1 => keep,
        1 => discard,
        1 => prop_oneof![adopt_request, delete_request],
    ];
    let gone = leftover()
        .prop_map(|LeftoverSlice { store, nsid }| Command::ConfirmSliceGone { store, nsid });
    prop_oneof![9 => change.prop_map(Command::Recovery), 1 => gone]
}

fn any_offline_resilver() -> impl Strategy<Value = Command> {
    let vol = (0u8..4).prop_map(|i| VolumeId([i; 16]));
    (vol, (0u32..6).prop_map(ServerId), any::<bool>()).prop_map(|(volume, server, begin)| {
        if begin {
            Command::BeginOfflineResilver {
                volume,
                server,
                without: BTreeSet::new(),
            }
        } else {
            Command::AssignOfflineResilver { volume, server }
        }
    })
}

fn any_rollback() -> impl Strategy<Value = Command> {
    let vol = || (0u8..4).prop_map(|i| VolumeId([i; 16]));
    let generation = || (0u32..6).prop_map(Generation);
    let begin = (vol(), generation(), 0u8..6).prop_map(|(volume, to, name)| Command::RollBack {
        volume,
        to,
        keep_as: format!("s{name}"),
    });
    let end = (vol(), any_epoch(), generation(), generation(), 0u64..2);
    let end = end.prop_map(|(volume, epoch, to, before, lost_blocks)| {
        let rollback = Rollback { to, before };
        if lost_blocks == 0 {
            return Command::CompleteRollback {
                volume,
                epoch,
                rollback,
            };
        }
        let change = VolumeChange::RolledBackWithLoss {
            epoch,
            rollback,
            lost_bytes: lost_blocks * 4096,
        };
        Command::ChangeVolume { volume, change }
    });
    prop_oneof![begin, end]
}

fn any_snapshot() -> impl Strategy<Value = Command> {
    let vol = || (0u8..4).prop_map(|i| VolumeId([i; 16]));
    let generation = || (0u32..6).prop_map(Generation);
    let group = proptest::collection::btree_set(vol(), 0..3);
    prop_oneof![
        3 => (group, 0u8..6).prop_map(|(volumes, name)| Command::CreateSnapshot {
            volumes,
            name: format!("s{name}"),
        }),
        3 => (vol(), any_epoch(), generation(), any::<bool>()).prop_map(
            |(volume, epoch, generation, held)| {
                Command::CompleteSnapshot { volume, epoch, generation, held }
            }
        ),
        2 => (vol(), any_epoch(), generation()).prop_map(|(volume, epoch, generation)| {
            Command::HoldSnapshot { volume, epoch, generation }
        }),
        1 => (vol(), generation())
            .prop_map(|(volume, generation)| Command::DeleteSnapshot { volume, generation }),
        2 => (vol(), vol(), generation()).prop_map(|(id, volume, generation)| {
            Command::CreateClone {
                id,
                name: format!("clone-{}", id.0[0]),
                origin: Origin { volume, generation },
                avoid: BTreeSet::new(),
            }
        }),
        2 => (vol(), vol(), generation()).prop_map(|(id, volume, generation)| {
            Command::CreateView {
                id,
                name: format!("view-{}", id.0[0]),
                origin: Origin { volume, generation },
            }
        }),
    ]
}

/// Generates slice confirmations, volume growths and changes of the space limits.
fn any_size() -> impl Strategy<Value = Command> {
    let confirm = (1u32..7, 1u32..30, 0u64..5).prop_map(|(s, n, size)| Command::ConfirmSlice {
        store: StoreId(s),
        nsid: Nsid(n),
        size_blocks: size << 14,
    });
    let grow = (0u8..4, 0u64..5).prop_map(|(i, size)| Command::GrowVolume {
        volume: VolumeId([i; 16]),
        size_bytes: size << 26,
    });
    let limits = (
        proptest::option::of(1u32..400),
        proptest::option::of(1u32..120),
    );
    let limits = limits.prop_map(|(overcommit_percent, high_water_percent)| {
        Command::SetSpaceLimits(NewSpaceLimits {
            overcommit_percent,
            high_water_percent,
            keep_deleted_s: None,
            replace_after_s: None,
            even_out: None,
        })
    });
    prop_oneof![confirm, grow, limits]
}

/// Generates an orchestrator's requests, for a host that may or may not have the volume.
fn any_dealing() -> impl Strategy<Value = VolumeChange> {
    let content = prop_oneof![
        Just(Content::Empty),
        Just(Content::Ext4),
        Just(Content::Xfs),
        Just(Content::Raw),
        Just(Content::LuksExt4),
        Just(Content::Unknown),
    ];
    prop_oneof![
        (0u32..4).prop_map(|host| VolumeChange::Publish(HostId(host))),
        (proptest::option::of(1u32..4), any::<bool>()).prop_map(|(host, force)| {
            VolumeChange::Release {
                host: host.map(HostId),
                force,
            }
        }),
        (any_epoch(), content)
            .prop_map(|(epoch, content)| VolumeChange::Content { epoch, content }),
    ]
}

fn any_crash_recovery() -> impl Strategy<Value = VolumeChange> {
    let range = (0u64..20, 0u64..4, any::<bool>()).prop_map(|(start, blocks, is_approximate)| {
        control_state::GuessedRange {
            start,
            blocks,
            is_approximate,
        }
    });
    let report = (
        (1u32..8).prop_map(Nsid),
        proptest::collection::vec(range, 0..3),
    );
    prop_oneof![
        (report, 0u32..3).prop_map(|((nsid, ranges), oldest)| VolumeChange::ReportGuesses {
            nsid,
            ranges,
            oldest: Generation(oldest)
        }),
        (0u64..3).prop_map(VolumeChange::ClearGuesses),
        Just(VolumeChange::CheckAfterCrash),
        (1u32..30).prop_map(|nsid| VolumeChange::SliceReverted(Nsid(nsid))),
        (1u32..30, 0u64..6).prop_map(|(nsid, seq)| VolumeChange::SliceStamped {
            nsid: Nsid(nsid),
            seq: MembershipSeq(seq)
        }),
    ]
}

/// Generates volume changes, including renames that often collide, deletions and restores.
fn any_change() -> impl Strategy<Value = Command> {
    let name = || (0u8..6).prop_map(|name| format!("v{name}"));
    let change = prop_oneof![
        name().prop_map(VolumeChange::Rename),
        (0u8..3, 0u8..3).prop_map(|(key, value)| {
            let value = if value == 0 {
                String::new()
            } else {
                format!("{value}")
            };
            VolumeChange::Label([(format!("k{key}"), value)].into())
        }),
        any_trash_change(),
        any::<bool>().prop_map(|with_snapshots| VolumeChange::Trash {
            with_snapshots,
            keep_s: 7,
        }),
        name().prop_map(VolumeChange::Restore),
        Just(VolumeChange::Restore(String::new())),
        Just(VolumeChange::Retire),
        proptest::collection::btree_set((1u32..4).prop_map(Generation), 0..3)
            .prop_map(VolumeChange::AcceptReverted),
        Just(VolumeChange::EndRevert),
        Just(VolumeChange::AcceptUnfinished),
        any_crash_recovery(),
        prop_oneof![
            any::<bool>().prop_map(VolumeChange::KeepSlowReplicas),
            any_reservation().prop_map(VolumeChange::Reserve),
            any_s3_check(),
            any_pool_or_limits(),
        ],
        (1u64..4, 1u32..4).prop_map(|(epoch, store)| VolumeChange::RecreateReplica {
            epoch: Epoch(epoch),
            store: ReplicaId(store),
            generation: Generation(1),
        }),
        (0u8..4).prop_map(VolumeChange::MinInSync),
        any_dealing(),
    ];
    let change = prop_oneof![
        4 => change,
        1 => (1u32..7, 1u32..7).prop_map(|(from, to)| VolumeChange::Move {
            from: ReplicaId(from),
            to: ReplicaId(to),
        }),
        2 => any_replication(),
        2 => any_device(),
        3 => any_scheduled_work(),
    ];
    (0u8..4, change).prop_map(|(i, change)| Command::ChangeVolume {
        volume: VolumeId([i; 16]),
        change,
    })
}

fn any_scheduled_work() -> impl Strategy<Value = VolumeChange> {
    let name = || (0u8..2).prop_map(|name| format!("s{name}"));
    let owner = || {
        prop_oneof![
            Just(SnapshotOwner::User),
            name().prop_map(SnapshotOwner::Backup),
            name().prop_map(SnapshotOwner::Schedule),
        ]
    };
    let outcome = prop_oneof![
        (0u32..3).prop_map(RunOutcome::Succeeded),
        name().prop_map(RunOutcome::Failed),
        Just(RunOutcome::Cancelled),
    ];
    prop_oneof![
        3 => (name(), owner()).prop_map(|(name, owner)| VolumeChange::OwnedSnapshot { name, owner }),
        2 => ((1u32..4).prop_map(Generation), owner())
            .prop_map(|(generation, owner)| VolumeChange::SnapshotOwner { generation, owner }),
        1 => (name(), 0u64..3, name())
            .prop_map(|(schedule, version, machine)| VolumeChange::BeginRun { schedule, version, machine }),
        1 => (name(), 0u64..3, outcome)
            .prop_map(|(schedule, version, outcome)| VolumeChange::EndRun { schedule, version, outcome }),
    ]
}

fn any_schedule() -> impl Strategy<Value = Command> {
    let name = || (0u8..2).prop_map(|name| format!("s{name}"));
    let selector = prop_oneof![
        (0u8..4).prop_map(|i| Selector::Volume(VolumeId([i; 16]))),
        Just(Selector::Labels([("k0".to_owned(), "1".to_owned())].into())),
    ];
    let set = (name(), selector, any::<bool>()).prop_map(|(name, selector, update)| {
        let schedule = Schedule {
            name,
            action: ScheduleAction::Backup("site".into()),
            selector,
            timing: Timing::Every(60),
            time_zone: "UTC".into(),
            retention: Retention::default(),
            paused: false,
        };
        Command::SetSchedule { schedule, update }
    });
    prop_oneof![3 => set, 1 => name().prop_map(|name| Command::DeleteSchedule { name })]
}

fn any_sector_size() -> impl Strategy<Value = SectorSize> {
    prop_oneof![Just(SectorSize::Bytes4096), Just(SectorSize::Bytes512)]
}

fn any_device() -> impl Strategy<Value = VolumeChange> {
    let via = proptest::sample::select(vec![Via::Auto, Via::Ublk, Via::Nbd, Via::NbdTcp]);
    prop_oneof![
        ((0u32..4).prop_map(HostId), via)
            .prop_map(|(host, via)| VolumeChange::AttachVia { host, via }),
        any_sector_size().prop_map(VolumeChange::SectorSize),
    ]
}

pub(crate) fn any_vm_change() -> impl Strategy<Value = VolumeChange> {
    let host = || (1u32..4).prop_map(HostId);
    let via = || prop_oneof![8 => Just(Via::Auto), 1 => Just(Via::Nbd), 1 => Just(Via::NbdTcp)];
    let request = (host(), via(), any::<bool>(), any::<bool>(), any_stores());
    let equal = proptest::option::of(any_isr().prop_map(|stores| {
        Equal {
            seq: MembershipSeq(1),
            resume_point: (stores.len() < 3).then_some(ResumePoint {
                store: ReplicaId(7),
                open_id: OpenId(8),
                incomplete: true,
                after: Generation(2),
                snapshot: (stores.len() == 1).then_some(Generation(3)),
                next: Lba(1 << 33),
            }),
            open_ids: stores
                .into_iter()
                .map(|s| (s, OpenId(u64::from(s.0) + 9)))
                .collect(),
        }
    }));
    prop_oneof![
        5 => request.prop_map(|(host, via, migrate, publish, offline)| {
            VolumeChange::AttachForVm(VmRequest { host, via, migrate, publish, offline })
        }),
        3 => (host(), 0u64..40).prop_map(|(host, assignment)| VolumeChange::RequestSwitchover { host, assignment }),
        3 => (any_epoch(), equal, any::<bool>())
            .prop_map(|(epoch, equal, stay)| VolumeChange::SwitchOver { epoch, equal, stay }),
        2 => (host(), 0u64..40).prop_map(|(host, assignment)| VolumeChange::LeavePair { host, assignment }),
        1 => host().prop_map(VolumeChange::ForceRelease),
        1 => (host(), any_epoch(), via(), 0u64..2).prop_map(|(host, epoch, via, since)| {
            VolumeChange::Reclaim { host, epoch, via, ticket: Vec::new(), held_since: Epoch(since) }
        }),
    ]
}

fn any_replication() -> impl Strategy<Value = VolumeChange> {
    let domain = prop_oneof![Just(Domain::Server), Just(Domain::Store)];
    prop_oneof![
        (1u8..5, domain, 0u16..7).prop_map(|(replicas, domain, stride)| {
            VolumeChange::Replication {
                replicas,
                domain,
                stride,
            }
        }),
        (1u32..7).prop_map(|store| VolumeChange::DeclareLost(ReplicaId(store))),
        (1u32..7, 0u8..3, 0u16..6, 1u32..7).prop_map(|(from, replica_set, position, to)| {
            VolumeChange::Split {
                from: ReplicaId(from),
                shard_group: ShardGroup {
                    replica_set: ReplicaSet(replica_set),
                    position,
                },
                to: ReplicaId(to),
            }
        }),
        (1u32..4).prop_map(|snapshot| VolumeChange::DeleteAndRetain(Generation(snapshot))),
        (1u32..4).prop_map(|snapshot| VolumeChange::DropRetained(Generation(snapshot))),
        (0u8..14, 0u16..6, 1u32..7).prop_map(|(replica_set, position, to)| {
            VolumeChange::AddReplica {
                shard_group: ShardGroup {
                    replica_set: ReplicaSet(replica_set),
                    position,
                },
                to: ReplicaId(to),
            }
        }),
        (1u32..7, 0usize..2).prop_map(|(store, part)| {
            let part = StoreId(store).replica_ids().nth(part);
            VolumeChange::RemoveReplica(part.expect("many"))
        }),
    ]
}

fn any_bucket() -> impl Strategy<Value = String> {
    proptest::sample::select(vec!["site", "site", "site", "other", ""]).prop_map(str::to_owned)
}

fn any_s3_replica() -> impl Strategy<Value = Command> {
    let store = || (1u32..5).prop_map(StoreId);
    let change = prop_oneof![
        any_bucket().prop_map(|bucket| VolumeChange::S3Replica { bucket }),
        (1u8..4, any_bucket()).prop_map(|(replicas, bucket)| {
            VolumeChange::ReplicationWithS3 {
                replicas,
                domain: Domain::Server,
                bucket,
            }
        }),
        (any_bucket(), 0u32..4).prop_map(|(bucket, generation)| {
            let backup = S3Backup {
                address: format!("{bucket}:{generation}"),
                generation: Generation(generation),
            };
            VolumeChange::S3BackedUp { bucket, backup }
        }),
        (any_bucket(), any::<bool>())
            .prop_map(|(problem, idle)| VolumeChange::S3Status { problem, idle }),
        (0u16..3, store().prop_map(StoreId::first_replica)).prop_map(|(position, to)| {
            let shard_group = ShardGroup {
                replica_set: ReplicaSet::S3,
                position,
            };
            VolumeChange::AddReplica { shard_group, to }
        }),
    ];
    prop_oneof![
        5 => (0u8..4, change).prop_map(|(id, change)| Command::ChangeVolume { volume: VolumeId([id; 16]), change }),
        1 => (store(), any_stores())
            .prop_map(|(store, gateways)| Command::ReportRevertedWithGateways { store, gateways }),
        2 => any_held_slice(),
    ]
}

fn any_held_slice() -> impl Strategy<Value = Command> {
    let store = || (1u32..5).prop_map(StoreId);
    let report = (store(), 1u32..8, 0u8..2, any::<[bool; 3]>(), any_isr());
    let report = report.prop_map(
        |(store, nsid, id, [has_image, is_flagged, has_clones], sources)| HeldReport {
            store,
            nsid: Nsid(nsid),
            volume: VolumeId([id; 16]),
            image: has_image.then(HeldImage::default),
            is_flagged,
            has_clones,
            sources,
            found: None,
        },
    );
    prop_oneof![
        store().prop_map(|store| Command::HoldSlices { store }),
        report.prop_map(|it| Command::DecideHeldSlice(Box::new(it))),
    ]
}

fn any_flatten() -> impl Strategy<Value = Command> {
    let change = prop_oneof![
        1 => Just(VolumeChange::Flatten),
        3 => (1u32..30).prop_map(|nsid| VolumeChange::SliceFlattened(Nsid(nsid))),
        1 => (1u32..30).prop_map(|nsid| VolumeChange::SliceFlattenedWithLoss {
            nsid: Nsid(nsid),
            lost_bytes: 4096,
        }),
    ];
    (0u8..4, change).prop_map(|(id, change)| Command::ChangeVolume {
        volume: VolumeId([id; 16]),
        change,
    })
}

fn any_removal() -> impl Strategy<Value = Command> {
    prop_oneof![
        (0u32..6).prop_map(|h| Command::RemoveHost { host: HostId(h) }),
        (0u32..7).prop_map(|s| Command::RemoveStore { store: StoreId(s) }),
        (0u32..7).prop_map(|s| Command::EvacuateSlowStore { store: StoreId(s) }),
        (0u32..6).prop_map(|s| Command::RemoveServer {
            server: ServerId(s)
        }),
    ]
}

fn any_trash_change() -> impl Strategy<Value = VolumeChange> {
    let usage = ((1u32..8).prop_map(Nsid), 0u64..(2 << 30));
    prop_oneof![
        Just(VolumeChange::RetireWithoutTrash),
        usage.prop_map(|(nsid, bytes)| VolumeChange::TrashUsage { nsid, bytes }),
    ]
}

fn any_new_volume() -> impl Strategy<Value = Command> {
    (
        0u8..4,
        0u8..6,
        1u8..4,
        proptest::option::of(1u16..6),
        any::<bool>(),
        any_sector_size(),
        proptest::option::weighted(
            0.3,
            proptest::collection::btree_set((1u32..5).prop_map(StoreId), 0..3),
        ),
    )
        .prop_map(
            |(id, name, replicas, stride, open_access, sector_size, offline)| {
                let mut v = volume(&format!("v{name}"));
                v.id = VolumeId([id; 16]);
                v.replicas = replicas;
                v.stride = stride;
                v.sector_size = sector_size;
                v.allow_degraded = offline.is_some();
                v.offline = offline.unwrap_or_default();
                v.open_access = open_access && replicas == 1;
                if name == 0 {
                    v.s3_replica = "site".into();
                }
                Command::CreateVolume(v)
            },
        )
}

/// Generates commands with few distinct IDs and names, so that they often collide.
pub(crate) fn any_command() -> impl Strategy<Value = Command> {
    let vol = || (0u8..4).prop_map(|i| VolumeId([i; 16]));
    prop_oneof![
        (1u32..6).prop_map(server),
        ((1u32..7), (1u32..6)).prop_map(|(i, s)| store(i, s)),
        (1u32..4).prop_map(host),
        any_new_volume(),
        (vol(), any::<bool>()).prop_map(|(volume, with_snapshots)| Command::DeleteVolume {
            volume,
            with_snapshots,
        }),
        (vol(), 0u32..4).prop_map(|(volume, h)| Command::SetDesiredAttachment {
            volume,
            host: HostId(h)
        }),
        vol().prop_map(|volume| Command::ClearDesiredAttachment { volume }),
        (vol(), 0u32..4).prop_map(|(volume, h)| Command::Attach {
            volume,
            host: HostId(h)
        }),
        (vol(), any_epoch()).prop_map(|(volume, epoch)| Command::Detach { volume, epoch }),
        vol().prop_map(|volume| Command::ForceDetach { volume }),
        (vol(), any_epoch(), 0u64..6, any_isr()).prop_map(|(volume, epoch, seq, new_isr)| {
            Command::SetIsr {
                volume,
                epoch,
                seq: MembershipSeq(seq),
                new_isr,
            }
        }),
        any_restore(),
        any_recovery(),
        any_snapshot(),
        any_rollback(),
        any_offline_resilver(),
        any_size(),
        any_change(),
        any_schedule(),
        any_s3_replica(),
        any_flatten(),
        (vol(), any_vm_change())
            .prop_map(|(volume, change)| Command::ChangeVolume { volume, change }),
        (1u32..7, 1u32..30).prop_map(|(s, n)| Command::ConfirmSliceGone {
            store: StoreId(s),
            nsid: Nsid(n)
        }),
        (1u32..7, 1u32..30).prop_map(|(s, n)| Command::ReportBlankSlice {
            store: StoreId(s),
            nsid: Nsid(n)
        }),
        (0u32..6, any::<bool>()).prop_map(|(s, cordon)| Command::SetServerAdminState {
            server: ServerId(s),
            admin_state: if cordon {
                AdminState::Cordoned
            } else {
                AdminState::Active
            },
        }),
        (1u32..4).prop_map(standard_host),
        any_removal(),
    ]
}

fn any_s3_check() -> impl Strategy<Value = VolumeChange> {
    let outcomes = vec![
        S3Check::Reachable,
        S3Check::Unreachable("403".into()),
        S3Check::Damaged("p1".into()),
    ];
    proptest::sample::select(outcomes).prop_map(|outcome| VolumeChange::S3Checked {
        bucket: "site".into(),
        outcome,
    })
}

fn any_reservation() -> impl Strategy<Value = control_state::Reservation> {
    use control_state::Reservation;
    prop_oneof![
        Just(Reservation::None),
        Just(Reservation::Full),
        (0u64..80).prop_map(|gib| Reservation::Bytes(gib << 30)),
    ]
}
