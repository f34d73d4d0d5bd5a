//! Tests that the log and snapshot stores meet openraft's contract, also after they are reopened.

use super::log::LogStore;
use super::machine::Machine;
use super::record::encode;
use super::{Batch, Entry, LogId, StorageError, TypeConfig};
use control_state::{ClientId, Command, Envelope, Subject};
use openraft::error::RaftError;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, VoteRequest, VoteResponse,
};
use openraft::storage::{RaftLogStorage, RaftLogStorageExt as _, RaftStateMachine, Snapshot};
use openraft::testing::{StoreBuilder, Suite};
use openraft::{
    BasicNode, CommittedLeaderId, EntryPayload, Membership, RaftLogReader as _,
    RaftSnapshotBuilder as _, SnapshotMeta, StoredMembership, Vote,
};
use shardmap::level::Level;
use std::collections::BTreeMap;
use std::path::Path;
use tempfile::TempDir;
use uuid::Uuid;

const MAP: usize = 64 << 20;

struct Fresh;

impl StoreBuilder<TypeConfig, LogStore, Machine, TempDir> for Fresh {
    async fn build(&self) -> Result<(TempDir, LogStore, Machine), StorageError> {
        let dir = TempDir::new().unwrap();
        let (log, machine) = open(dir.path());
        Ok((dir, log, machine))
    }
}

fn open(dir: &Path) -> (LogStore, Machine) {
    let log = LogStore::open(&dir.join("log"), MAP).unwrap();
    let machine = Machine::open(&dir.join("state"), MAP).unwrap();
    (log, machine)
}

fn run<T>(test: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, test)
}

fn log_id(index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(1, 1), index)
}

fn note(index: u64) -> Entry {
    let envelope = Envelope {
        level: Level::NEWEST,
        client: ClientId(Uuid::from_u128(1)),
        sequence: index,
        at_unix_ms: 0,
        command: match index {
            1 => Command::InitCluster {
                uuid: Uuid::from_u128(7),
                name: "lab".into(),
            },
            _ => Command::Note {
                subject: Subject::Cluster,
                text: format!("entry {index}"),
            },
        },
    };
    Entry {
        log_id: log_id(index),
        payload: EntryPayload::Normal(Batch(vec![envelope])),
    }
}

#[test]
fn openraft_accepts_the_stores() {
    Suite::test_all(Fresh).unwrap();
}

#[test]
fn flushed_data_is_present_after_a_reopen() {
    let dir = TempDir::new().unwrap();
    run(async {
        let (mut log, _) = open(dir.path());
        log.save_vote(&Vote::new_committed(3, 2)).await.unwrap();
        log.blocking_append((1..=9).map(note)).await.unwrap();
        log.save_committed(Some(log_id(8))).await.unwrap();
        log.truncate(log_id(9)).await.unwrap();
        log.purge(log_id(3)).await.unwrap();
    });
    run(async {
        let (mut log, _) = open(dir.path());
        assert!(!log.is_untouched());
        assert_eq!(
            log.read_vote().await.unwrap(),
            Some(Vote::new_committed(3, 2))
        );
        let mut of_the_leader = log.clone().for_member(2);
        assert_eq!(
            of_the_leader.read_vote().await.unwrap(),
            Some(Vote::new(3, 2)),
            "it is to be elected again"
        );
        assert_eq!(log.vote(), Vote::new_committed(3, 2));
        assert_eq!(log.read_committed().await.unwrap(), Some(log_id(8)));
        let state = log.get_log_state().await.unwrap();
        assert_eq!(state.last_purged_log_id, Some(log_id(3)));
        assert_eq!(state.last_log_id, Some(log_id(8)));
        let entries = log.try_get_log_entries(..).await.unwrap();
        assert_eq!(entries, (4..=8).map(note).collect::<Vec<_>>());
        // The checksum chain continues after a purge and a truncation.
        log.blocking_append([note(9)]).await.unwrap();
    });
    open(dir.path());
}

#[test]
fn a_log_with_a_damaged_entry_is_not_opened() {
    let dir = TempDir::new().unwrap();
    run(async {
        let (mut log, _) = open(dir.path());
        log.blocking_append((1..=5).map(note)).await.unwrap();
    });
    let file = dir.path().join("log/data.mdb");
    let mut bytes = std::fs::read(&file).unwrap();
    let text = b"entry 3";
    let hits: Vec<usize> = (0..bytes.len() - text.len())
        .filter(|i| bytes[*i..].starts_with(text))
        .collect();
    assert!(!hits.is_empty());
    for at in hits {
        bytes[at] ^= 1;
    }
    std::fs::write(&file, bytes).unwrap();
    let refused = LogStore::open(&dir.path().join("log"), MAP).unwrap_err();
    assert!(refused.to_string().contains("checksum"), "{refused}");
}

#[test]
fn a_log_with_a_hole_is_not_opened() {
    let dir = TempDir::new().unwrap();
    run(async {
        let (mut log, _) = open(dir.path());
        log.blocking_append([note(1), note(3)]).await.unwrap();
    });
    let refused = LogStore::open(&dir.path().join("log"), MAP).unwrap_err();
    assert!(refused.to_string().contains("lost entries"), "{refused}");
}

/// openraft's own types are sent and stored in their postcard encoding. An openraft release that changes one of them
/// must not be adopted without converting through types of this crate.
#[test]
fn the_types_of_openraft_are_encoded_as_in_the_first_release() {
    fn bytes<T: serde::Serialize>(value: &T) -> Vec<u8> {
        encode(Level::FIRST, value).unwrap()
    }
    let vote = Vote::new_committed(3, 2);
    assert_eq!(bytes(&vote), [3, 2, 1]);
    assert_eq!(bytes(&log_id(7)), [1, 1, 7]);
    let node = BasicNode::new("a");
    let membership = Membership::new(vec![[5].into()], BTreeMap::from([(5, node)]));
    let member = Entry {
        log_id: log_id(8),
        payload: EntryPayload::Membership(membership.clone()),
    };
    let blank = Entry {
        log_id: log_id(7),
        payload: EntryPayload::Blank,
    };
    let append = AppendEntriesRequest::<TypeConfig> {
        vote,
        prev_log_id: Some(log_id(6)),
        entries: vec![blank, member],
        leader_commit: None,
    };
    let entries = [2, 1, 1, 7, 0, 1, 1, 8, 2, 1, 1, 5, 1, 5, 1, b'a'];
    let expected = [&[3, 2, 1, 1, 1, 1, 6][..], &entries, &[0]].concat();
    assert_eq!(bytes(&append), expected);
    let install = InstallSnapshotRequest::<TypeConfig> {
        vote,
        meta: SnapshotMeta {
            last_log_id: None,
            last_membership: StoredMembership::new(Some(log_id(8)), membership),
            snapshot_id: "b".into(),
        },
        offset: 4,
        data: vec![9],
        done: true,
    };
    let meta = [0, 1, 1, 1, 8, 1, 1, 5, 1, 5, 1, b'a', 1, b'b'];
    let expected = [&[3, 2, 1][..], &meta, &[4, 1, 9, 1]].concat();
    assert_eq!(bytes(&install), expected);
    let ask = VoteRequest::new(vote, Some(log_id(6)));
    assert_eq!(bytes(&ask), [3, 2, 1, 1, 1, 1, 6]);
    type Answer<T> = Result<T, RaftError<u64>>;
    let granted: Answer<_> = Ok(VoteResponse::new(vote, None, true));
    assert_eq!(bytes(&granted), [0, 3, 2, 1, 1, 0]);
    let higher: Answer<_> = Ok(AppendEntriesResponse::HigherVote(vote));
    assert_eq!(bytes(&higher), [0, 3, 3, 2, 1]);
}

#[test]
fn a_directory_is_opened_once() {
    let dir = TempDir::new().unwrap();
    let first = LogStore::open(dir.path(), MAP).unwrap();
    let second = LogStore::open(dir.path(), MAP).unwrap_err();
    assert!(second.to_string().contains("in use"), "{second}");
    drop(first);
    LogStore::open(dir.path(), MAP).unwrap();
}

#[test]
fn a_snapshot_restores_the_state() {
    let dir = TempDir::new().unwrap();
    let before = run(async {
        let (_, mut machine) = open(dir.path());
        machine.apply((1..=6).map(note)).await.unwrap();
        machine
            .get_snapshot_builder()
            .await
            .build_snapshot()
            .await
            .unwrap();
        let at_snapshot = machine.state().clone();
        machine.apply([note(7)]).await.unwrap();
        at_snapshot
    });
    run(async {
        let (_, mut machine) = open(dir.path());
        assert_eq!(machine.applied_state().await.unwrap().0, Some(log_id(6)));
        assert_eq!(*machine.state(), before);
        machine.apply([note(7)]).await.unwrap();
        assert_eq!(machine.state().events.back().unwrap().text, "entry 7");
    });
}

/// Builds a snapshot up to entry 6, as a member that is far behind receives it from its leader.
async fn received() -> Snapshot<TypeConfig> {
    let dir = TempDir::new().unwrap();
    let (_, mut leader) = open(dir.path());
    leader.apply((1..=6).map(note)).await.unwrap();
    let mut builder = leader.get_snapshot_builder().await;
    builder.build_snapshot().await.unwrap()
}

#[test]
fn a_log_is_purged_when_the_snapshot_that_was_received_is_durable() {
    let dir = TempDir::new().unwrap();
    run(async {
        let (log, mut machine) = open(dir.path());
        let mut log = log.purge_after_snapshot(&machine);
        log.blocking_append((1..=3).map(note)).await.unwrap();
        let mut purging = log.clone();
        let mut purge = std::pin::pin!(purging.purge(log_id(6)));
        // openraft issues the purge and the snapshot installation at the same time.
        assert!(futures::poll!(purge.as_mut()).is_pending());
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        assert!(futures::poll!(purge.as_mut()).is_pending());
        let entries = log.try_get_log_entries(..).await.unwrap();
        assert_eq!(entries.len(), 3, "a crash now takes nothing");
        let Snapshot { meta, snapshot } = received().await;
        machine.install_snapshot(&meta, snapshot).await.unwrap();
        purge.await.unwrap();
    });
    run(async {
        let (mut log, mut machine) = open(dir.path());
        let state = log.get_log_state().await.unwrap();
        assert_eq!(state.last_purged_log_id, Some(log_id(6)));
        assert_eq!(machine.applied_state().await.unwrap().0, Some(log_id(6)));
    });
}

#[test]
fn a_purge_fails_when_its_snapshot_cannot_be_written() {
    let dir = TempDir::new().unwrap();
    run(async {
        let (log, mut machine) = open(dir.path());
        let mut log = log.purge_after_snapshot(&machine);
        machine.close();
        let Snapshot { meta, snapshot } = received().await;
        assert!(machine.install_snapshot(&meta, snapshot).await.is_err());
        assert!(log.purge(log_id(6)).await.is_err());
    });
}

#[test]
fn a_snapshot_that_took_long_does_not_replace_a_newer_one() {
    let dir = TempDir::new().unwrap();
    run(async {
        let (_, mut machine) = open(dir.path());
        machine.apply((1..=3).map(note)).await.unwrap();
        let mut slow = machine.get_snapshot_builder().await;
        let Snapshot { meta, snapshot } = received().await;
        machine.install_snapshot(&meta, snapshot).await.unwrap();
        slow.build_snapshot().await.unwrap();
    });
    run(async {
        let (_, mut machine) = open(dir.path());
        assert_eq!(machine.applied_state().await.unwrap().0, Some(log_id(6)));
    });
}

#[test]
fn a_full_map_refuses_writes_and_keeps_what_was_there() {
    let dir = TempDir::new().unwrap();
    let map = 256 << 10;
    let written = run(async {
        let mut log = LogStore::open(dir.path(), map).unwrap();
        let mut written = 0;
        for index in 1..100_000 {
            if log.blocking_append([note(index)]).await.is_err() {
                break;
            }
            written = index;
        }
        assert!(log.fill_gauge().load(std::sync::atomic::Ordering::Relaxed) >= 50);
        assert!(
            log.save_vote(&Vote::new(9, 9)).await.is_err(),
            "nothing after a failure"
        );
        written
    });
    assert!(written > 10);
    run(async {
        let mut log = LogStore::open(dir.path(), map).unwrap();
        assert_eq!(
            log.get_log_state().await.unwrap().last_log_id,
            Some(log_id(written))
        );
        assert_eq!(log.read_vote().await.unwrap(), None);
    });
}
