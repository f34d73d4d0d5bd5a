//! The Raft log: entries in memory, and on disk before they are acknowledged.
//!
//! The log is short (a snapshot every few thousand entries lets it be purged), so all of it is kept
//! in memory and reads never touch the disk.

use super::disk::{COMMITTED, Contents, Disk, VOTE, Write};
use super::machine::{Machine, SnapshotIndex};
use super::record::{self, Kind};
use super::{Entry, LogId, StorageError, TypeConfig, level_of};
use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{
    AnyError, BasicNode, EntryPayload, ErrorSubject, ErrorVerb, LogState, Membership, OptionalSend,
    RaftLogReader, StorageIOError, Vote,
};
use serde::{Deserialize, Serialize};
use shardmap::level::Level;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::path::Path;
use std::rc::Rc;
use tokio::sync::watch;

/// The maximum number of entries that one read returns. It keeps a message to a member small.
const READ_ENTRIES_MAX: usize = 128;

/// The log and vote of a member. Clones are readers of the same log.
#[derive(Clone, Debug)]
pub(crate) struct LogStore {
    mem: Rc<RefCell<Mem>>,
    disk: Rc<Disk>,
    /// The last index in the durable snapshot. Later entries must not be purged. If it is `None`, purges do not wait.
    snapshot: Option<watch::Receiver<SnapshotIndex>>,
    /// The Raft id of the member that uses the log.
    member: Option<u64>,
    /// While this is true, appends wait as they do for a disk that hangs.
    #[cfg(test)]
    pub(crate) hangs: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct Mem {
    /// Entries with the checksum of their record.
    entries: BTreeMap<u64, (u32, Entry)>,
    vote: Option<Vote<u64>>,
    committed: Option<LogId>,
    purged: Option<Purged>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Purged {
    log_id: LogId,
    /// The checksum of the last purged entry. It is 0 if the log never had that entry, as after a snapshot from the
    /// leader.
    crc: u32,
}

impl Mem {
    fn last_crc(&self) -> u32 {
        let last = self.entries.last_key_value().map(|(_, (crc, _))| *crc);
        last.unwrap_or_else(|| self.purged.map_or(0, |p| p.crc))
    }
}

fn read_mem(contents: Contents) -> io::Result<Mem> {
    let mut mem = Mem {
        vote: contents
            .vote
            .map(|r| record::open(Kind::Vote, &r))
            .transpose()?,
        committed: contents
            .committed
            .map(|r| record::open(Kind::Committed, &r))
            .transpose()?,
        purged: contents
            .purged
            .map(|r| record::open(Kind::Purged, &r))
            .transpose()?,
        entries: BTreeMap::new(),
    };
    let mut expected = mem.purged.map(|p| (p.log_id.index + 1, p.crc));
    for (index, bytes) in contents.entries {
        let opened = record::open_entry::<Entry>(&bytes)?;
        let (next, before) = expected.unwrap_or((index, opened.before));
        if index != next || opened.index != index || opened.before != before {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!(
                    "the log does not continue from entry {next} to entry {index}: this member \
                     has lost entries and must not vote; empty its data directory and let it \
                     join again"
                ),
            ));
        }
        expected = Some((index + 1, opened.crc));
        mem.entries.insert(index, (opened.crc, opened.entry));
    }
    Ok(mem)
}

impl LogStore {
    /// Opens or creates the log in a directory, and verifies every entry.
    pub(crate) fn open(dir: &Path, map_bytes: usize) -> io::Result<Self> {
        let (disk, contents) = Disk::open(dir, map_bytes)?;
        let mem = read_mem(contents)
            .map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", dir.display())))?;
        Ok(Self {
            mem: Rc::new(RefCell::new(mem)),
            disk: Rc::new(disk),
            snapshot: None,
            member: None,
            #[cfg(test)]
            hangs: watch::Sender::new(false),
        })
    }

    /// Makes purges wait until the machine's durable snapshot covers them. openraft 0.9 purges the log while a received
    /// snapshot is still being written, so a crash in between would lose both.
    pub(crate) fn purge_after_snapshot(self, machine: &Machine) -> Self {
        let snapshot = Some(machine.snapshot_index());
        Self { snapshot, ..self }
    }

    /// Sets the member's Raft id, so that a restarted member does not resume leading without an election.
    pub(crate) fn for_member(self, member: u64) -> Self {
        let member = Some(member);
        Self { member, ..self }
    }

    /// Waits until the durable snapshot includes this index. Fails if the snapshot cannot be written.
    async fn until_in_snapshot(&self, index: u64) -> io::Result<()> {
        let Some(mut snapshot) = self.snapshot.clone() else {
            return Ok(());
        };
        let settled =
            |snapshot_index: &SnapshotIndex| !matches!(snapshot_index, Ok(last) if *last < index);
        let snapshot_index = snapshot.wait_for(settled).await;
        let snapshot_index = snapshot_index.map_err(io::Error::other)?.clone();
        snapshot_index.map(drop).map_err(io::Error::other)
    }

    /// Returns whether the member has never voted, appended or purged.
    pub(crate) fn is_untouched(&self) -> bool {
        let mem = self.mem.borrow();
        mem.vote.is_none() && mem.entries.is_empty() && mem.purged.is_none()
    }

    /// Returns the index of the last entry, even if it was purged.
    pub(crate) fn last_index(&self) -> u64 {
        let mem = self.mem.borrow();
        let last = mem.entries.last_key_value().map(|(index, _)| *index);
        let purged = mem.purged.map(|p| p.log_id.index);
        last.max(purged).unwrap_or_default()
    }

    /// Returns the member's vote: the leader that it follows, or the candidate that it voted for.
    pub(crate) fn vote(&self) -> Vote<u64> {
        self.mem.borrow().vote.unwrap_or_default()
    }

    /// Returns the last entry that is known to be committed.
    pub(crate) fn committed(&self) -> Option<LogId> {
        self.mem.borrow().committed
    }

    /// Returns whether the entry at the index of `other` has the same log id, or `None` if the log has no entry there.
    pub(crate) fn has_id(&self, other: LogId) -> Option<bool> {
        let mem = self.mem.borrow();
        let purged = mem.purged.map(|p| p.log_id);
        let there = mem.entries.get(&other.index).map(|(_, e)| e.log_id);
        let there = there.or(purged.filter(|id| id.index == other.index));
        there.map(|ours| ours == other)
    }

    /// Like [`Self::has_id`], and also compares the content, because reverted members can reuse log ids.
    pub(crate) fn has(&self, other: &Entry) -> Option<bool> {
        let mem = self.mem.borrow();
        let there = mem.entries.get(&other.log_id.index);
        let is_same = there.map(|(_, ours)| ours == other);
        is_same.or_else(|| self.has_id(other.log_id))
    }

    /// Returns the membership in the newest entry that has one.
    pub(crate) fn membership(&self) -> Option<Membership<u64, BasicNode>> {
        let mem = self.mem.borrow();
        let named = |(_, entry): &(u32, Entry)| match &entry.payload {
            EntryPayload::Membership(members) => Some(members.clone()),
            EntryPayload::Blank | EntryPayload::Normal(_) => None,
        };
        mem.entries.values().rev().find_map(named)
    }

    /// Returns the levels of the commands after the entry `applied`, which have yet to be applied.
    pub(crate) fn levels_after(&self, applied: u64) -> BTreeSet<Level> {
        let mem = self.mem.borrow();
        let behind = mem.entries.range(applied + 1..);
        behind
            .filter_map(|(_, (_, entry))| level_of(entry))
            .collect()
    }

    /// Returns the entries after this index, committed or not.
    pub(crate) fn entries_after(&self, index: u64) -> Vec<Entry> {
        let mem = self.mem.borrow();
        let behind = mem.entries.range(index + 1..);
        behind.map(|(_, (_, entry))| entry.clone()).collect()
    }

    /// Finishes the queued writes and unlocks the directory. Later writes fail.
    pub(crate) fn close(&self) {
        self.disk.close();
    }

    /// Returns the gauge of how full the LMDB map is, in percent.
    pub(crate) fn fill_gauge(&self) -> std::sync::Arc<std::sync::atomic::AtomicU8> {
        self.disk.fill_gauge()
    }
}

fn failed(subject: ErrorSubject<u64>, verb: ErrorVerb, e: &io::Error) -> StorageError {
    StorageIOError::new(subject, verb, AnyError::new(e)).into()
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        Ok(self
            .mem
            .borrow()
            .entries
            .range(range)
            .map(|(_, (_, entry))| entry.clone())
            .collect())
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        let mem = self.mem.borrow();
        let range = mem.entries.range(start..end).take(READ_ENTRIES_MAX);
        Ok(range.map(|(_, (_, entry))| entry.clone()).collect())
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        let mem = self.mem.borrow();
        let purged = mem.purged.map(|p| p.log_id);
        let last = mem
            .entries
            .last_key_value()
            .map(|(_, (_, entry))| entry.log_id);
        Ok(LogState {
            last_purged_log_id: purged,
            last_log_id: last.or(purged),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<u64>) -> Result<(), StorageError> {
        let record = record::seal(Kind::Vote, vote);
        self.disk
            .send_and_wait(|done| Write::Metadata {
                key: VOTE,
                record,
                done,
            })
            .await
            .map_err(|e| failed(ErrorSubject::Vote, ErrorVerb::Write, &e))?;
        self.mem.borrow_mut().vote = Some(*vote);
        Ok(())
    }

    /// Returns the saved vote, but as uncommitted if it elected this member. Otherwise openraft would let a restarted
    /// leader continue without an election. If its directory was reverted, it would give new entries the ids of those
    /// that it has lost, and no member could tell them apart.
    async fn read_vote(&mut self) -> Result<Option<Vote<u64>>, StorageError> {
        let vote = self.mem.borrow().vote;
        Ok(vote.map(|vote| Vote {
            committed: vote.committed && self.member != Some(vote.leader_id.node_id),
            ..vote
        }))
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        self.mem.borrow_mut().committed = committed;
        let Some(committed) = committed else {
            return Ok(());
        };
        let record = record::seal(Kind::Committed, &committed);
        self.disk
            .send(Write::Hint {
                key: COMMITTED,
                record,
            })
            .map_err(|e| failed(ErrorSubject::Store, ErrorVerb::Write, &e))
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        Ok(self.mem.borrow().committed)
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: LogFlushed<TypeConfig>,
    ) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        #[cfg(test)]
        self.hangs
            .subscribe()
            .wait_for(|hangs| !hangs)
            .await
            .unwrap();
        let mut records = Vec::new();
        {
            let mut mem = self.mem.borrow_mut();
            for entry in entries {
                let LogId { leader_id, index } = entry.log_id;
                let level = level_of(&entry).unwrap_or(Level::FIRST);
                let before = mem.last_crc();
                let (crc, record) =
                    record::seal_entry(level, before, leader_id.term, index, &entry);
                records.push((index, record));
                mem.entries.insert(index, (crc, entry));
            }
        }
        self.disk
            .send(Write::Append {
                records,
                done: callback,
            })
            .map_err(|e| failed(ErrorSubject::Logs, ErrorVerb::Write, &e))
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        drop(self.mem.borrow_mut().entries.split_off(&log_id.index));
        self.disk
            .send_and_wait(|done| Write::Truncate {
                from: log_id.index,
                done,
            })
            .await
            .map_err(|e| failed(ErrorSubject::Log(log_id), ErrorVerb::Delete, &e))
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        let wrong = |e| failed(ErrorSubject::Log(log_id), ErrorVerb::Delete, &e);
        self.until_in_snapshot(log_id.index).await.map_err(wrong)?;
        let purged = {
            let mut mem = self.mem.borrow_mut();
            let kept = mem.entries.split_off(&(log_id.index + 1));
            let gone = std::mem::replace(&mut mem.entries, kept);
            let crc = gone.last_key_value().map_or(0, |(_, (crc, _))| *crc);
            let purged = Purged { log_id, crc };
            mem.purged = Some(purged);
            purged
        };
        let record = record::seal(Kind::Purged, &purged);
        self.disk
            .send_and_wait(|done| Write::Purge {
                upto: log_id.index,
                record,
                done,
            })
            .await
            .map_err(wrong)
    }
}
