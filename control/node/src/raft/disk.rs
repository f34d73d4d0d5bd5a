//! Stores the Raft log on disk, in one LMDB environment with one writer thread.
//!
//! Requests are written in order, and those that are queued together share one transaction and one `fdatasync`. After a
//! failed commit, nothing more is written or acknowledged, and the member stops. If the cause was a lack of space, the
//! member continues from the durable state at its next start. If the disk failed, its contents are unknown, and the
//! directory is poisoned.

use super::TypeConfig;
use super::env::{self, OwnedEnv, to_io};
use heed::types::{Bytes, Str, U64};
use heed::{Database, DatabaseStat, RwTxn};
use openraft::storage::LogFlushed;
use std::cell::RefCell;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::mpsc;
use std::thread::JoinHandle;
use tokio::sync::oneshot;

type Entries = Database<'static, U64<heed::byteorder::BE>, Bytes>;
type Metadata = Database<'static, Str, Bytes>;

/// The keys of the `metadata` table, which holds the log's metadata.
pub(super) const VOTE: &str = "vote";
pub(super) const COMMITTED: &str = "committed";
pub(super) const PURGED: &str = "purged";

/// The maximum number of requests in one transaction. It bounds what a crash can leave unacknowledged.
const BATCH_MAX: usize = 256;
/// The file that marks a directory as poisoned after a failed commit. A member refuses to start while it exists.
const POISON: &str = "poisoned";

/// A request to the writer thread. It is answered when the write is durable.
pub(super) enum Write {
    Append {
        records: Vec<(u64, Vec<u8>)>,
        done: LogFlushed<TypeConfig>,
    },
    Metadata {
        key: &'static str,
        record: Vec<u8>,
        done: Done,
    },
    /// A write that needs no answer and no commit of its own. It is committed with the next request.
    Hint {
        key: &'static str,
        record: Vec<u8>,
    },
    Truncate {
        from: u64,
        done: Done,
    },
    Purge {
        upto: u64,
        record: Vec<u8>,
        done: Done,
    },
    Stop,
}

type Done = oneshot::Sender<io::Result<()>>;

/// The contents of the log when it was opened.
pub(super) struct Contents {
    pub(super) entries: Vec<(u64, Vec<u8>)>,
    pub(super) vote: Option<Vec<u8>>,
    pub(super) committed: Option<Vec<u8>>,
    pub(super) purged: Option<Vec<u8>>,
}

/// A handle to the writer thread. Dropping it lets the thread finish its queued requests and exit.
#[derive(Debug)]
pub(crate) struct Disk {
    to_writer: mpsc::Sender<Write>,
    fill_percent: Arc<AtomicU8>,
    thread: RefCell<Option<JoinHandle<()>>>,
}

impl Disk {
    pub(super) fn open(dir: &Path, map_bytes: usize) -> io::Result<(Self, Contents)> {
        let poison = dir.join(POISON);
        if poison.exists() {
            return Err(io::Error::other(format!(
                "{} records that the disk failed to write the log, so the log cannot be trusted. Replace the disk, \
                 empty the data directory and let the member join again",
                poison.display()
            )));
        }
        let owned = env::open(dir, map_bytes, 2)?;
        let (entries, metadata) = (owned.table("entries")?, owned.table("facts")?);
        let contents = read_all(&owned, entries, metadata).map_err(to_io)?;
        let (to_writer, requests) = mpsc::channel();
        let fill_percent = Arc::new(AtomicU8::new(0));
        let fill = Arc::clone(&fill_percent);
        let mut writer = Writer {
            owned,
            entries,
            metadata,
            dir: dir.to_owned(),
            failed: None,
            fill,
        };
        writer.measure();
        let thread = std::thread::Builder::new()
            .name("metad-log".into())
            .spawn(move || writer.run(&requests))?;
        Ok((
            Self {
                to_writer,
                fill_percent,
                thread: RefCell::new(Some(thread)),
            },
            contents,
        ))
    }

    pub(super) fn send(&self, write: Write) -> io::Result<()> {
        self.to_writer
            .send(write)
            .map_err(|_| io::Error::other("the log's writer thread has exited"))
    }

    pub(super) async fn send_and_wait(&self, make: impl FnOnce(Done) -> Write) -> io::Result<()> {
        let (done, answer) = oneshot::channel();
        self.send(make(done))?;
        answer
            .await
            .map_err(|_| io::Error::other("the log's writer thread has exited"))?
    }

    /// Returns the gauge of how full the LMDB map is. Proposals are refused well before it is full, so that votes,
    /// appends and purges still work.
    pub(crate) fn fill_gauge(&self) -> Arc<AtomicU8> {
        Arc::clone(&self.fill_percent)
    }
}

impl Disk {
    /// Waits for the writer to finish its queued requests, and unlocks the directory. Later writes fail.
    pub(super) fn close(&self) {
        // A writer that has ended already has nothing left to finish.
        drop(self.to_writer.send(Write::Stop));
        if let Some(thread) = self.thread.take() {
            drop(thread.join());
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.close();
    }
}

fn read_all(owned: &OwnedEnv, entries: Entries, metadata: Metadata) -> heed::Result<Contents> {
    let txn = owned.env.read_txn()?;
    let get_metadata = |key| Ok::<_, heed::Error>(metadata.get(&txn, key)?.map(<[u8]>::to_vec));
    let contents = Contents {
        entries: entries
            .iter(&txn)?
            .map(|row| row.map(|(index, record)| (index, record.to_vec())))
            .collect::<heed::Result<_>>()?,
        vote: get_metadata(VOTE)?,
        committed: get_metadata(COMMITTED)?,
        purged: get_metadata(PURGED)?,
    };
    Ok(contents)
}

struct Writer {
    owned: OwnedEnv,
    entries: Entries,
    metadata: Metadata,
    dir: PathBuf,
    failed: Option<String>,
    fill: Arc<AtomicU8>,
}

impl Writer {
    fn run(&mut self, requests: &mpsc::Receiver<Write>) {
        let mut hints: Vec<Write> = Vec::new();
        loop {
            let Ok(first) = requests.recv() else { return };
            let mut batch = std::mem::take(&mut hints);
            let mut next = Some(first);
            while let Some(write) = next {
                batch.push(write);
                next = if batch.len() < BATCH_MAX {
                    requests.try_recv().ok()
                } else {
                    None
                };
            }
            if batch.iter().all(|w| matches!(w, Write::Hint { .. })) {
                // Only the newest hint matters.
                hints = batch.split_off(batch.len() - 1);
                continue;
            }
            let stop = batch.iter().any(|w| matches!(w, Write::Stop));
            self.write_batch(batch);
            if stop {
                return;
            }
        }
    }

    fn write_batch(&mut self, batch: Vec<Write>) {
        if self.failed.is_none()
            && let Err(e) = self.commit(&batch).map_err(to_io)
        {
            tracing::error!(error = %e, "the log cannot be written; this member stops");
            if !env::is_full(&self.dir, &e) {
                // This is best effort, because the same disk has just failed.
                drop(std::fs::write(self.dir.join(POISON), e.to_string()));
            }
            self.failed = Some(e.to_string());
        }
        self.measure();
        for write in batch {
            let result = match &self.failed {
                None => Ok(()),
                Some(reason) => Err(io::Error::other(reason.clone())),
            };
            match write {
                Write::Append { done, .. } => done.log_io_completed(result),
                Write::Metadata { done, .. }
                | Write::Truncate { done, .. }
                | Write::Purge { done, .. } => {
                    // The caller may have stopped waiting, and then needs no answer.
                    drop(done.send(result));
                }
                Write::Hint { .. } | Write::Stop => {}
            }
        }
    }

    fn commit(&self, batch: &[Write]) -> heed::Result<()> {
        let mut txn = self.owned.env.write_txn()?;
        for write in batch {
            self.put(&mut txn, write)?;
        }
        txn.commit()
    }

    fn put(&self, txn: &mut RwTxn<'_>, write: &Write) -> heed::Result<()> {
        match write {
            Write::Append { records, .. } => {
                for (index, record) in records {
                    self.entries.put(txn, index, record)?;
                }
            }
            Write::Metadata { key, record, .. } | Write::Hint { key, record } => {
                self.metadata.put(txn, key, record)?;
            }
            Write::Truncate { from, .. } => {
                self.entries.delete_range(txn, &(*from..))?;
            }
            Write::Purge { upto, record, .. } => {
                self.entries.delete_range(txn, &(..=*upto))?;
                self.metadata.put(txn, PURGED, record)?;
            }
            Write::Stop => {}
        }
        Ok(())
    }

    fn used_bytes(&self) -> heed::Result<usize> {
        let txn = self.owned.env.read_txn()?;
        let tables = [self.entries.stat(&txn)?, self.metadata.stat(&txn)?];
        Ok(tables.iter().map(DatabaseStat::non_free_page_size).sum())
    }

    fn measure(&self) {
        let Ok(used) = self.used_bytes() else {
            return;
        };
        let size = self.owned.env.info().map_size.max(1);
        let percent = u8::try_from((used * 100 / size).min(100)).unwrap_or(100);
        self.fill.store(percent, Ordering::Relaxed);
    }
}
