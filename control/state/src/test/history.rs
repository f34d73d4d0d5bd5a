//! Replays command histories that earlier releases recorded, and compares every reply and state.
//!
//! Members of different releases apply the same log. These tests fail if a change affects what a command does at
//! a released level, including the text of an event or refusal, or how records are encoded there.
//! Make such a change conditional on the newest level.

mod aliases;
mod families;
mod level_13;
mod level_14;

use super::{CLUSTER, any_command, host, requests, server, store, volume};
use crate::*;
use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::TestRunner;
use serde::Serialize;
use shardmap::level::{self, Level};
use shardmap::unfinished::Unfinished;
use shardmap::units::{OpenId, ReplicaId, ServerId, StoreId, VolumeId};
use std::collections::BTreeSet;
use uuid::Uuid;

/// Each command as it was encoded in the log, with a checksum of the reply and the resulting state.
type Recorded = Vec<(Vec<u8>, u32)>;

/// Marks an entry that stands for `metad --restore`, which changes more than the same command in a log.
const RESTORE_CLIENT: ClientId = ClientId(Uuid::max());

fn apply_entry(state: &mut State, index: u64, envelope: Envelope) -> Reply {
    match envelope.client == RESTORE_CLIENT {
        true => apply_restore(state, index, envelope).0,
        false => apply(state, index, envelope).0,
    }
}

fn write(level: Level, value: &impl Serialize) -> Vec<u8> {
    level::at(level, || postcard::to_vec(value)).unwrap()
}

/// Decodes a log entry at the level that it begins with.
fn read(record: &[u8]) -> Envelope {
    let (level, _) = postcard::take_from_bytes::<Level>(record).unwrap();
    level::at(level, || postcard::from_bytes(record)).unwrap()
}

fn digest(state: &State, reply: &Reply) -> u32 {
    crc_fast::crc32_iscsi(&[write(state.level(), reply), write(state.level(), state)].concat())
}

fn replay(level: Level, histories: &[u8]) {
    let histories: Vec<Recorded> = postcard::from_bytes(histories).unwrap();
    assert!(histories.iter().map(Vec::len).sum::<usize>() > 1000);
    for (number, history) in histories.iter().enumerate() {
        let mut state = State::default();
        for (index, (record, expected)) in (1..).zip(history) {
            let envelope = read(record);
            assert_eq!(&write(envelope.level, &envelope), record);
            let command = envelope.command.clone();
            assert!(command.is_known_at(envelope.level), "{command:?}");
            let reply = apply_entry(&mut state, index, envelope);
            assert_eq!(
                digest(&state, &reply),
                *expected,
                "history {number}, entry {index}: {command:?} gave {reply:?}"
            );
        }
        assert_eq!(state.level(), level);
        assert_eq!(fsck(&state), [], "history {number}");
    }
}

/// Recorded by commit 1f686ed.
#[test]
fn level_11_behaves_and_encodes_like_the_first_release() {
    replay(Level(11), include_bytes!("level-11.histories"));
}

/// Recorded by the state machine of commit 6d34ba63. Some histories begin at level 11 and are raised.
#[test]
fn level_12_behaves_and_encodes_like_release_0_2() {
    replay(Level(12), include_bytes!("level-12.histories"));
}

/// Recorded by the state machine of commit bfe984ac.
#[test]
fn level_13_behaves_and_encodes_like_release_0_3() {
    replay(Level(13), include_bytes!("level-13.histories"));
}

/// Recorded by the state machine of commit d8635bde.
#[test]
fn level_14_behaves_and_encodes_like_release_0_4() {
    replay(Level(14), include_bytes!("level-14.histories"));
}

/// Recorded by the state machine of commit d8635bde. Some histories begin at an earlier level and are raised.
#[test]
fn families_at_level_14_behave_like_release_0_4() {
    replay(Level(14), include_bytes!("level-14-families.histories"));
}

/// `UBS_SEEDS` seeds from `UBS_FIRST` replace the default ones, of which the last once found inconsistent states.
#[test]
fn no_history_of_families_makes_the_state_inconsistent() {
    let number = |name| std::env::var(name).ok().map(|it| it.parse().unwrap());
    let first = number("UBS_FIRST").unwrap_or(0);
    let seeds = match number("UBS_SEEDS") {
        Some(count) => Vec::from_iter(first..first + count),
        None => Vec::from_iter((0..30).chain([67, 278, 316, 839, 1564])),
    };
    for seed in seeds {
        let (mut state, mut was_consistent) = (State::default(), true);
        for (index, (record, _)) in (1..).zip(Recorder::history_of_families(seed).recorded) {
            let envelope = read(&record);
            let command = envelope.command.clone();
            apply_entry(&mut state, index, envelope);
            // The faults of a released level cannot be corrected.
            let (found, is_frozen) = (fsck(&state), state.level() < Level::NEWEST);
            assert!(
                found.is_empty() || is_frozen || !was_consistent,
                "seed {seed}, entry {index}: {command:?} gave {found:?}"
            );
            was_consistent = found.is_empty();
        }
    }
}

/// Records command histories of a small cluster. It also plays the daemons, so that operations complete.
#[derive(Default)]
struct Recorder {
    state: State,
    recorded: Recorded,
}

impl Recorder {
    /// Begins a history with two hosts, and with stores that are spread evenly over the servers.
    fn with_cluster(level: Level, servers: u32, stores: u32) -> Self {
        let mut it = Self::default();
        let (uuid, name) = (CLUSTER, "lab".into());
        it.run_at(level, Command::InitCluster { uuid, name });
        for i in 1..=servers {
            it.run(server(i));
        }
        for i in 1..=stores {
            it.run(store(i, 1 + (i - 1) % servers));
        }
        it.run(host(1));
        it.run(host(2));
        it
    }

    /// Skips a command that the leader would refuse at the cluster's level.
    fn run(&mut self, command: Command) {
        self.run_at(self.state.level(), command);
    }

    fn run_at(&mut self, level: Level, command: Command) -> Option<Reply> {
        let client = ClientId(Uuid::from_u128(u128::from(
            (self.state.applied_index + 1) % 3,
        )));
        command
            .is_known_at(level)
            .then(|| self.run_as(client, level, command))
    }

    fn run_as(&mut self, client: ClientId, level: Level, command: Command) -> Reply {
        let index = self.state.applied_index + 1;
        let envelope = Envelope {
            level,
            client,
            sequence: index,
            at_unix_ms: 1_000 * index,
            command,
        };
        let record = write(level, &envelope);
        let reply = apply_entry(&mut self.state, index, envelope);
        let digest = digest(&self.state, &reply);
        self.recorded.push((record, digest));
        reply
    }

    /// Plays the daemons: creates and removes slices, attaches volumes and completes snapshots.
    fn follow(&mut self) {
        let state = self.state.clone();
        for (nsid, slice) in state.slices.iter() {
            let volume = &state.volumes[&slice.volume];
            let (store, nsid) = (slice.store.real_id(), *nsid);
            let size_blocks = volume.growing_to.unwrap_or(volume.map.size_blocks);
            if volume.phase == Phase::Deleting || slice.dropped {
                self.run(Command::ConfirmSliceGone { store, nsid });
            } else if !slice.confirmed || slice.size_blocks < size_blocks {
                self.run(Command::ConfirmSlice {
                    store,
                    nsid,
                    size_blocks,
                });
            } else if volume.instant_restore.is_some() {
                self.run(Command::SliceRestored { store, nsid });
            }
        }
        for (id, volume) in state.volumes.iter() {
            let volume_id = *id;
            if let Some(host) = volume.desired.filter(|_| volume.attachment.is_none()) {
                self.run(requests::attach(volume_id, host.0));
            } else if let Some(server) = volume
                .offline_resilver
                .filter(|m| m.epoch.is_none())
                .map(|m| m.server)
            {
                self.run(requests::begin_offline_resilver(volume_id, server));
            }
            self.serve(volume_id);
        }
    }

    /// Plays the holder of a volume.
    fn serve(&mut self, id: VolumeId) {
        let Some(volume) = self.state.volumes.get(&id).cloned() else {
            return;
        };
        let Some(epoch) = volume.holder_epoch() else {
            return;
        };
        if let Some((generation, _)) = volume.pending_snapshot() {
            self.run(Command::HoldSnapshot {
                volume: id,
                epoch,
                generation,
            });
            self.run(Command::CompleteSnapshot {
                volume: id,
                epoch,
                generation,
                held: true,
            });
        }
        if let Some(rollback) = volume.rollback {
            self.run(Command::CompleteRollback {
                volume: id,
                epoch,
                rollback,
            });
        }
        if !volume.verified {
            let found = shardmap::grant::StoreFindings {
                size_blocks: 0,
                seq: volume.seq,
                generations: volume.generations(),
                unfinished: Unfinished::Nothing,
            };
            let isr = volume.isr.clone();
            self.run(Command::VerifyMembership {
                volume: id,
                epoch,
                seq: volume.seq,
                found,
                isr,
            });
        }
        let stores = || volume.map.slots().map(|(_, store)| store);
        let all: BTreeSet<ReplicaId> = stores().collect();
        let new_isr = match (volume.isr == all, volume.leaving.is_empty()) {
            (false, _) => all,
            (true, true) => stores().skip(1).collect(),
            (true, false) => &all - &volume.leaving,
        };
        self.run(requests::set_isr(id, epoch, volume.seq.0, new_isr));
        if volume.attachment.is_some() && volume.desired.is_none() {
            self.run(Command::Detach { volume: id, epoch });
        }
    }
}

impl Recorder {
    /// Plays the operator: runs the next of a cycle of commands on a volume and its newest snapshot.
    fn play_operator(&mut self, step: u32) {
        let ready = self
            .state
            .volumes
            .iter()
            .filter(|(_, v)| v.phase == Phase::Ready);
        let ready: Vec<_> = ready.map(|(id, v)| (*id, v.clone())).collect();
        let Some((id, volume)) = ready.get(step as usize / 10 % ready.len().max(1)) else {
            return;
        };
        let volumes = ready.iter().map(|(id, _)| *id).collect();
        let complete = |s: &Snapshot| s.state == shardmap::generations::SnapshotState::Complete;
        let newest = volume.snapshots.iter().rfind(|(_, s)| complete(s));
        let generation = newest.map(|(g, _)| *g).unwrap_or_default();
        let origin = Origin {
            volume: *id,
            generation,
        };
        let (made, name) = (
            VolumeId([u8::try_from(100 + step).unwrap(); 16]),
            format!("n{step}"),
        );
        let volume_id = *id;
        self.run(match step % 10 {
            0 => requests::request_attach(volume_id, 1 + step / 10 % 2),
            1 | 4 => Command::CreateSnapshot { volumes, name },
            2 => Command::GrowVolume {
                volume: volume_id,
                size_bytes: (volume.map.size_blocks << 12) + (64 << 20),
            },
            3 => Command::CreateClone {
                id: made,
                name,
                origin,
                avoid: BTreeSet::new(),
            },
            5 if step == 15 => Command::ForceDetach { volume: volume_id },
            5 => Command::ClearDesiredAttachment { volume: volume_id },
            6 => Command::RollBack {
                volume: volume_id,
                to: generation,
                keep_as: name,
            },
            7 => Command::CreateView {
                id: made,
                name,
                origin,
            },
            8 => requests::delete_snapshot(volume_id, generation.0),
            _ => requests::delete(volume_id, step > 20),
        });
    }
}

impl Recorder {
    /// Runs one of the volume changes that level 12 added.
    fn change_volume(&mut self, step: u32) {
        let volumes = &self.state.volumes;
        let chosen = step as usize / 3 % volumes.len().max(1);
        let Some((id, volume)) = volumes.iter().nth(chosen) else {
            return;
        };
        let (from, bucket) = (volume.map.stores[0], "site".to_owned());
        let mut stores = self.state.stores.keys().map(|s| s.first_replica());
        let to = stores.find(|store| volume.map.slot_of(*store).is_none());
        let change = match step % 13 {
            _ if volume.is_restorable() && step.is_multiple_of(2) => {
                VolumeChange::Restore(String::new())
            }
            0 => VolumeChange::Rename(format!("renamed{step}")),
            1 => VolumeChange::Label([("app".to_owned(), step.to_string())].into()),
            2 => VolumeChange::Publish(HostId(1)),
            3 => VolumeChange::Content {
                epoch: volume.epoch,
                content: Content::Ext4,
            },
            4 => VolumeChange::Release {
                host: None,
                force: step > 20,
            },
            5 => VolumeChange::Move {
                from,
                to: to.unwrap_or(from),
            },
            6 => VolumeChange::Replication {
                replicas: if step > 20 { 4 } else { 2 },
                domain: Domain::Server,
                stride: 0,
            },
            7 => VolumeChange::Schedule {
                bucket,
                every_s: 3_600,
                keep: step,
            },
            8 => VolumeChange::BackedUp {
                bucket,
                point: step,
                at_unix_ms: 5_000,
            },
            9 => VolumeChange::Trash {
                with_snapshots: true,
                keep_s: 60,
            },
            10 => VolumeChange::MinInSync(2),
            11 => VolumeChange::RemoveReplica(from),
            _ => VolumeChange::Retire,
        };
        let volume = *id;
        self.run(Command::ChangeVolume { volume, change });
    }

    /// Runs one of the other commands that level 12 added.
    fn change_cluster(&mut self, step: u32) {
        let (store, server) = (StoreId(1 + step % 5), ServerId(1 + step % 5));
        let admin_state = [AdminState::Draining, AdminState::Active][step as usize / 9 % 2];
        self.run(match step % 9 {
            0 => Command::RecordOpenId {
                store,
                open_id: OpenId(step.into()),
            },
            1 => Command::SetStoreAdminState { store, admin_state },
            2 => Command::SetMember {
                member: 4,
                address: format!("127.0.0.1:{}", 7_700 + step),
                last_incarnation: 0,
                if_not_exists: false,
            },
            3 => Command::SetMaintenanceMode {
                server,
                until_unix_ms: if step > 20 { 900_000 } else { 0 },
                silent: BTreeSet::new(),
                unreadable: BTreeSet::new(),
            },
            4 => Command::RestoreVolume {
                new: NewVolume {
                    id: VolumeId([u8::try_from(200 + step).unwrap(); 16]),
                    ..volume(&format!("restored{step}"))
                },
                backup: "site:first1@1".into(),
            },
            5 => Command::SetSpaceLimits(NewSpaceLimits {
                keep_deleted_s: Some(step.into()),
                replace_after_s: Some(600),
                even_out: Some(step > 20),
                ..NewSpaceLimits::default()
            }),
            6 => Command::ReportReverted { store },
            7 => Command::DeclareStoreLost { store },
            _ => Command::SetServerAdminState {
                server,
                admin_state,
            },
        });
    }

    /// Records a history that begins at `level`, and is raised to the newest level part of the way through.
    fn history(level: Level, number: u32, runner: &mut TestRunner) -> Self {
        let mut it = Self::default();
        let (uuid, name) = (CLUSTER, "lab".into());
        it.run_at(level, Command::InitCluster { uuid, name });
        for i in 1..=5 {
            it.run(server(i));
            it.run(store(i, i));
        }
        it.run(host(1));
        it.run(host(2));
        for id in [1, 2] {
            it.run(Command::CreateVolume(NewVolume {
                id: VolumeId([id; 16]),
                shard_bytes: 4 << 20,
                stride: Some(2 + u16::from(id)),
                ..volume(&format!("first{id}"))
            }));
        }
        for step in 0..36 {
            if step >= number && it.state.level() < Level::NEWEST {
                let level = it.state.level().next();
                let raise = Command::SetLevel {
                    level,
                    without: (number > 6).then_some(ServerId(5)).into_iter().collect(),
                    without_members: BTreeSet::new(),
                };
                it.run_at(level, raise);
            }
            it.follow();
            it.play_operator(step);
            it.change_volume(step + number);
            if step % 4 == 3 {
                it.change_cluster(step + number);
            }
            if step == 24 && number % 4 == 1 {
                it.run(Command::BeginLineage { lineage: 2 });
            }
            it.run(any_command().new_tree(runner).unwrap().current());
        }
        it
    }
}

/// Writes histories to `level-NEWEST{suffix}.histories`, and prints which events occur in them.
fn save(suffix: &str, recorders: impl Iterator<Item = Recorder>) {
    let mut kinds = std::collections::BTreeMap::new();
    let mut histories: Vec<Recorded> = Vec::new();
    for it in recorders {
        for e in &it.state.events {
            *kinds.entry(e.kind.clone()).or_insert(0) += 1;
        }
        histories.push(it.recorded);
    }
    let bytes = postcard::to_vec(&histories).unwrap();
    println!(
        "{kinds:?}\n{} entries, {} bytes",
        histories.iter().map(Vec::len).sum::<usize>(),
        bytes.len()
    );
    let (root, level) = (env!("CARGO_MANIFEST_DIR"), Level::NEWEST.0);
    let path = format!("{root}/src/test/level-{level}{suffix}.histories");
    std::fs::write(path, bytes).unwrap();
}

#[test]
#[ignore = "records the histories of the newest level; run it once, when that level is released"]
fn record() {
    let mut runner = TestRunner::deterministic();
    let histories = (0..14 + level_14::SCENARIOS.len()).map(|number| {
        let level = [Level::NEWEST, Level::NEWEST, Level::FIRST][number % 3];
        match number {
            0..12 => Recorder::history(level, number.try_into().unwrap(), &mut runner),
            12..14 => Recorder::history_of_level_13(number == 12, &mut runner),
            _ => Recorder::history_of_level_14(level_14::SCENARIOS[number - 14], &mut runner),
        }
    });
    save("", histories);
    record_families();
}

fn record_families() {
    let random = families::seeds().map(Recorder::history_of_families);
    let directed = Recorder::history_of_two_aliases();
    save("-families", random.chain([directed]));
}
