//! Implements openraft's state machine interface for metad's replicated state, which is held in memory and saved in
//! durable Raft snapshots.
//!
//! A snapshot and its position are written in one LMDB transaction. At startup, the state is loaded from the last
//! snapshot, and openraft replays the later log entries. The log is purged only up to a durable snapshot.

use super::env::{self, OwnedEnv, to_io};
use super::history::History;
use super::record::{self, Kind};
use super::watchers::Watchers;
use super::{Batch, Entry, LogId, Replies, StorageError, TypeConfig};
use control_state::{Change, Command, Envelope, State, Woken, apply_and_wake, fsck};
use heed::Database;
use heed::types::{Bytes, Str};
use openraft::storage::{RaftStateMachine, Snapshot};
use openraft::{
    AnyError, BasicNode, EntryPayload, ErrorSubject, ErrorVerb, OptionalSend, RaftSnapshotBuilder,
    SnapshotMeta, StorageIOError, StoredMembership,
};
use shardmap::level::Level;
use std::cell::{Ref, RefCell};
use std::io::{self, Cursor};
use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};
use tokio::sync::watch;

const META: &str = "meta";
const STATE: &str = "state";

pub(super) type Meta = SnapshotMeta<u64, BasicNode>;

/// The state machine of a member. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Machine {
    mem: Rc<RefCell<Mem>>,
    store: Arc<SnapshotStore>,
    applied: watch::Sender<u64>,
    level: watch::Sender<Level>,
    watchers: Watchers,
}

#[derive(Debug, Default)]
struct Mem {
    state: State,
    last_applied: Option<LogId>,
    membership: StoredMembership<u64, BasicNode>,
    snapshots_built: u64,
    /// See [`Machine::changed_index`].
    changed_index: u64,
}

#[derive(Debug)]
pub(super) struct SnapshotStore {
    /// `None` once closed.
    owned: RwLock<Option<OwnedEnv>>,
    table: Database<'static, Str, Bytes>,
    snapshot_index: watch::Sender<SnapshotIndex>,
}

/// The index of the last entry in the durable snapshot, or zero if there is none. An error says why a newer snapshot
/// could not be written.
pub(crate) type SnapshotIndex = Result<u64, String>;

fn last_index(meta: &Meta) -> u64 {
    meta.last_log_id.map_or(0, |id| id.index)
}

fn closed() -> io::Error {
    io::Error::other("the snapshot store is closed")
}

impl SnapshotStore {
    pub(super) fn open(dir: &Path, map_bytes: usize) -> io::Result<Self> {
        let owned = env::open(dir, map_bytes, 1)?;
        let table = owned.table("snapshot")?;
        Ok(Self {
            owned: RwLock::new(Some(owned)),
            table,
            snapshot_index: watch::Sender::new(Ok(0)),
        })
    }

    pub(super) fn close(&self) {
        self.owned
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
    }

    fn read(&self) -> RwLockReadGuard<'_, Option<OwnedEnv>> {
        self.owned.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes a snapshot durably, and publishes its last index or the error to the watchers of `snapshot_index`.
    pub(super) fn put(&self, meta: &Meta, state: &[u8]) -> io::Result<()> {
        let stored = self.keep_newest(meta, state);
        let published = stored.as_ref().map(|snapshot_index| *snapshot_index);
        let published = published.map_err(ToString::to_string);
        self.snapshot_index
            .send_modify(|snapshot_index| *snapshot_index = published);
        stored.map(drop)
    }

    /// Writes a snapshot in one transaction, unless a newer one is stored, up to which the log may already be purged.
    /// Returns the last index of the snapshot that is stored afterwards.
    fn keep_newest(&self, meta: &Meta, state: &[u8]) -> io::Result<u64> {
        let guard = self.read();
        let owned = guard.as_ref().ok_or_else(closed)?;
        let mut txn = owned.env.write_txn().map_err(to_io)?;
        let there = self.table.get(&txn, META).map_err(to_io)?;
        let there = there.map(|there| record::open::<Meta>(Kind::SnapshotMeta, there));
        if let Some(there) = there.transpose()?
            && there.last_log_id > meta.last_log_id
        {
            return Ok(last_index(&there));
        }
        (|| {
            let record = record::seal(Kind::SnapshotMeta, meta);
            self.table.put(&mut txn, META, &record)?;
            self.table.put(&mut txn, STATE, state)?;
            txn.commit()
        })()
        .map_err(to_io)?;
        Ok(last_index(meta))
    }

    fn get(&self) -> io::Result<Option<(Meta, Vec<u8>)>> {
        let guard = self.read();
        let owned = guard.as_ref().ok_or_else(closed)?;
        let txn = owned.env.read_txn().map_err(to_io)?;
        let meta = self.table.get(&txn, META).map_err(to_io)?;
        let state = self.table.get(&txn, STATE).map_err(to_io)?;
        match (meta, state) {
            (Some(meta), Some(state)) => Ok(Some((
                record::open(Kind::SnapshotMeta, meta)?,
                state.to_vec(),
            ))),
            (None, None) => Ok(None),
            (Some(_), None) | (None, Some(_)) => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the stored snapshot is incomplete",
            )),
        }
    }
}

/// Decodes a snapshot, and logs what `fsck` finds. A finding is no reason to refuse it: the members ran with that state,
/// and they all have the same one, so a fault of one volume would keep the whole cluster from starting.
pub(super) fn open_state(bytes: &[u8]) -> io::Result<State> {
    let mut state: State = record::open(Kind::Snapshot, bytes)?;
    state.reindex();
    if let Some(first) = fsck(&state).first() {
        tracing::error!(
            finding = first.sentence,
            "the metadata is inconsistent; run `ubsctl meta fsck`, and report this as a bug"
        );
    }
    Ok(state)
}

fn failed(subject: ErrorSubject<u64>, verb: ErrorVerb, e: &io::Error) -> StorageError {
    StorageIOError::new(subject, verb, AnyError::new(e)).into()
}

impl Machine {
    /// Loads the snapshot in a directory, or starts with an empty state.
    pub(crate) fn open(dir: &Path, map_bytes: usize) -> io::Result<Self> {
        let store = SnapshotStore::open(dir, map_bytes)?;
        let mut mem = Mem::default();
        if let Some((meta, bytes)) = store.get()? {
            store
                .snapshot_index
                .send_modify(|snapshot_index| *snapshot_index = Ok(last_index(&meta)));
            mem.state = open_state(&bytes)?;
            mem.last_applied = meta.last_log_id;
            mem.membership = meta.last_membership;
        }
        let applied = watch::Sender::new(mem.state.applied_index);
        let level = watch::Sender::new(mem.state.level());
        Ok(Self {
            mem: Rc::new(RefCell::new(mem)),
            store: Arc::new(store),
            applied,
            level,
            watchers: Watchers::default(),
        })
    }

    /// Waits for a snapshot that is being written, and unlocks the directory.
    pub(crate) fn close(&self) {
        self.store.close();
    }

    /// Returns the state as of the last applied entry. Do not hold it across an `await`.
    pub(crate) fn state(&self) -> Ref<'_, State> {
        Ref::map(self.mem.borrow(), |mem| &mem.state)
    }

    /// Returns a watch of the last index in the durable snapshot.
    pub(crate) fn snapshot_index(&self) -> watch::Receiver<SnapshotIndex> {
        self.store.snapshot_index.subscribe()
    }

    /// Returns a watch of the index of the last applied entry.
    pub(crate) fn applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Returns the index of the last entry that this process has applied, not counting those that only advance open IDs.
    pub(crate) fn changed_index(&self) -> u64 {
        self.mem.borrow().changed_index
    }

    /// Returns the channels that signal changes of each daemon's desired state.
    pub(crate) const fn watchers(&self) -> &Watchers {
        &self.watchers
    }

    /// Returns a watch of the cluster's level as of the last applied entry.
    pub(crate) fn level(&self) -> watch::Receiver<Level> {
        self.level.subscribe()
    }

    /// Returns the level of the durable snapshot, or the first level if there is none.
    pub(crate) fn snapshot_level(&self) -> io::Result<Level> {
        let found = self.store.get()?;
        found.map_or(Ok(Level::FIRST), |(_, state)| {
            record::level_of(Kind::Snapshot, &state)
        })
    }

    /// Returns the state with its log position, or `None` if no entry has been applied.
    pub(crate) fn history(&self) -> Option<History> {
        let mem = self.mem.borrow();
        Some(History {
            state: mem.state.without_index(),
            last: mem.last_applied?,
            membership: mem.membership.clone(),
        })
    }

    /// Publishes the applied index and the level to their watchers.
    fn publish_progress(&self) {
        let (index, level) = {
            let state = self.state();
            (state.applied_index, state.level())
        };
        self.level
            .send_if_modified(|known| std::mem::replace(known, level) != level);
        self.applied.send_replace(index);
    }

    fn apply_one(mem: &mut Mem, woken: &mut Woken, entry: Entry) -> Replies {
        let index = entry.log_id.index;
        mem.last_applied = Some(entry.log_id);
        mem.state.applied_index = index;
        let is_advance = |it: &Envelope| advances_open_id(&mem.state, &it.command);
        if !matches!(&entry.payload, EntryPayload::Normal(Batch(all)) if all.iter().all(is_advance))
        {
            mem.changed_index = index;
        }
        match entry.payload {
            EntryPayload::Blank => Replies::default(),
            EntryPayload::Membership(membership) => {
                mem.membership = StoredMembership::new(Some(entry.log_id), membership);
                Replies::default()
            }
            EntryPayload::Normal(Batch(envelopes)) => {
                let apply_command = |envelope| {
                    let (reply, changes) = apply_and_wake(&mut mem.state, index, envelope, woken);
                    log_changes(index, &mem.state, &changes);
                    reply
                };
                Replies(envelopes.into_iter().map(apply_command).collect())
            }
        }
    }
}

/// Returns whether a command records a later open ID of the same opening, as a busy store does every few seconds.
fn advances_open_id(state: &State, command: &Command) -> bool {
    let Command::RecordOpenId { store, open_id } = command else {
        return false;
    };
    let recorded = state.stores.get(store);
    recorded.is_some_and(|recorded| open_id.continues(recorded.open_id))
}

/// Logs one line for each change, with the text of its event.
fn log_changes(index: u64, state: &State, changes: &[Change]) {
    let newest = state.events.iter().rev().take(changes.len()).rev();
    for event in newest {
        tracing::info!(index, kind = %event.kind, "{}", event.text);
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotBuilder = Builder;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogId>, StoredMembership<u64, BasicNode>), StorageError> {
        let mem = self.mem.borrow();
        Ok((mem.last_applied, mem.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Replies>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut woken = Woken::default();
        let replies = {
            let mut mem = self.mem.borrow_mut();
            let entries = entries.into_iter();
            let replies = entries.map(|e| Self::apply_one(&mut mem, &mut woken, e));
            replies.collect()
        };
        self.publish_progress();
        self.watchers.notify(&woken);
        Ok(replies)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let mut mem = self.mem.borrow_mut();
        mem.snapshots_built += 1;
        let position = mem
            .last_applied
            .map_or_else(|| "0".to_owned(), |id| id.to_string());
        Builder {
            state: mem.state.without_index(),
            meta: SnapshotMeta {
                last_log_id: mem.last_applied,
                last_membership: mem.membership.clone(),
                snapshot_id: format!("{position}-{}", mem.snapshots_built),
            },
            store: Arc::clone(&self.store),
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>, StorageError> {
        Ok(Box::new(Cursor::new(Vec::new())))
    }

    async fn install_snapshot(
        &mut self,
        meta: &Meta,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), StorageError> {
        let wrong = |e| {
            failed(
                ErrorSubject::Snapshot(Some(meta.signature())),
                ErrorVerb::Write,
                &e,
            )
        };
        let (store, its_meta) = (Arc::clone(&self.store), meta.clone());
        let install = move || {
            let bytes = snapshot.into_inner();
            let state = open_state(&bytes)?;
            store.put(&its_meta, &bytes)?;
            Ok(state)
        };
        let installed = tokio::task::spawn_blocking(install).await;
        let state = installed
            .map_err(io::Error::other)
            .and_then(|state: io::Result<State>| state)
            .map_err(wrong)?;
        {
            let mut mem = self.mem.borrow_mut();
            mem.state = state;
            mem.last_applied = meta.last_log_id;
            mem.membership = meta.last_membership.clone();
        }
        self.publish_progress();
        self.watchers.notify_all();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<TypeConfig>>, StorageError> {
        let found = self
            .store
            .get()
            .map_err(|e| failed(ErrorSubject::Snapshot(None), ErrorVerb::Read, &e))?;
        Ok(found.map(|(meta, bytes)| Snapshot {
            meta,
            snapshot: Box::new(Cursor::new(bytes)),
        }))
    }
}

/// Builds one snapshot of the state that it was created with.
#[derive(Debug)]
pub(crate) struct Builder {
    state: State,
    meta: Meta,
    store: Arc<SnapshotStore>,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<TypeConfig>, StorageError> {
        let state = std::mem::take(&mut self.state);
        let meta = self.meta.clone();
        let store = Arc::clone(&self.store);
        let built = tokio::task::spawn_blocking(move || {
            let bytes = record::seal_at(state.level(), Kind::Snapshot, &state);
            store.put(&meta, &bytes).map(|()| bytes)
        });
        let bytes = built
            .await
            .map_err(io::Error::other)
            .and_then(|stored| stored)
            .map_err(|e| failed(ErrorSubject::Snapshot(None), ErrorVerb::Write, &e))?;
        Ok(Snapshot {
            meta: self.meta.clone(),
            snapshot: Box::new(Cursor::new(bytes)),
        })
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use control_state::ClientId;
    use control_state::fixtures::{TestCluster, VOL};
    use openraft::CommittedLeaderId;
    use shardmap::units::{OpenId, StoreId};

    /// Release 0.4 writes such a snapshot if a store is declared lost whose reverted replica was the last one.
    #[test]
    fn a_snapshot_with_an_inconsistent_volume_opens() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        it.state.volumes.get_mut(&VOL).unwrap().isr.clear();
        let bytes = record::seal_at(it.state.level(), Kind::Snapshot, &it.state);
        assert_eq!(fsck(&open_state(&bytes).unwrap()).len(), 1);
    }

    #[test]
    fn a_new_opening_counts_as_a_change_but_an_advance_of_its_open_id_does_not() {
        let mut mem = Mem {
            state: TestCluster::with_servers(1).state,
            ..Mem::default()
        };
        let changed = [(101, 7), (102, 7), (103, 8)].map(|(index, random): (u64, u64)| {
            let envelope = Envelope {
                level: mem.state.level(),
                client: ClientId(uuid::Uuid::from_u128(77)),
                sequence: index,
                at_unix_ms: 0,
                command: Command::RecordOpenId {
                    store: StoreId(1),
                    open_id: OpenId(index << 32 | random),
                },
            };
            let entry = Entry {
                log_id: LogId::new(CommittedLeaderId::new(1, 1), index),
                payload: EntryPayload::Normal(Batch(vec![envelope])),
            };
            Machine::apply_one(&mut mem, &mut Woken::default(), entry);
            mem.changed_index
        });
        assert_eq!(changed, [101, 101, 103]);
    }
}
