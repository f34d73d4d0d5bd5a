//! Runs instant restores on the stores of this server, using [`backup::instant_restore`]. In an instant restore, a
//! volume is usable while its blocks are still being fetched from a backup. The restores run on the thread of
//! `bucket_thread.rs`.

use crate::channels::Reactors;
use crate::report::truncate_note;
use backup::instant_restore::{BucketFiles, Restorer, Statuses, StoreError, SystemClock, Target};
use bytes::Bytes;
use control_api::wall_clock::unix_ms;
use control_api::{NotRestored, ResilverReport};
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Lba, Nsid, StoreId, VolumeId};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;
use storaged_core::SliceRestore;
use storaged_shell::{ReactorRequest, RestoreCallback, RestoreRequest, RestoreStep};
use store::StoreFault;
use tokio::sync::mpsc::{self, UnboundedReceiver};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

/// The maximum number of host reads that are queued for the restore of one slice. Further ones are dropped, and the
/// hosts repeat them.
const READS_MAX: usize = 1024;
/// The delay before an operation that a busy store has refused is retried.
const BUSY_PAUSE: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(crate) enum RestoreMessage {
    /// Start the restore of a slice, or restart it if it is running.
    Start(Box<SliceRestore>),
    /// Fetch these blocks first, because a host is waiting for them.
    Read(Nsid, BlockRange),
}

/// The control thread's view of the restores.
#[derive(Debug)]
pub(crate) struct InstantRestores {
    server_name: String,
    statuses: Statuses,
}

impl InstantRestores {
    pub(crate) const fn new(server_name: String, statuses: Statuses) -> Self {
        Self {
            server_name,
            statuses,
        }
    }

    pub(crate) fn reports(&self) -> Vec<ResilverReport> {
        self.statuses.reports(unix_ms())
    }

    /// Takes the texts of the events that have not been raised yet.
    pub(crate) fn take_events(&self) -> Vec<(VolumeId, String)> {
        let server = &self.server_name;
        let events = self.statuses.take_events().into_iter();
        events
            .map(|(volume, reason)| {
                (
                    volume,
                    truncate_note(&format!("not restored on {server}: {reason}")),
                )
            })
            .collect()
    }

    /// Returns the problems that keep volumes on a store from being restored.
    pub(crate) fn problems(&self, store: StoreId) -> Vec<NotRestored> {
        let mut problems = self.statuses.problems(store, unix_ms());
        for problem in &mut problems {
            problem.reason = truncate_note(&problem.reason);
        }
        problems
    }
}

pub(crate) async fn serve(
    restorer: Rc<Restorer<BucketFiles, SystemClock>>,
    reactors: Reactors,
    mut messages: UnboundedReceiver<RestoreMessage>,
) {
    let mut running: BTreeMap<Nsid, (mpsc::Sender<BlockRange>, AbortHandle)> = BTreeMap::new();
    while let Some(message) = messages.recv().await {
        match message {
            RestoreMessage::Start(slice) => {
                let (sender, reads) = mpsc::channel(READS_MAX);
                let (nsid, restorer) = (slice.slice.nsid, Rc::clone(&restorer));
                let target = StoreSlice {
                    reactors: reactors.clone(),
                    store_index: slice.store_index,
                    nsid,
                };
                let restore = async move { restorer.restore(&slice.slice, &target, reads).await };
                let task = tokio::task::spawn_local(restore).abort_handle();
                running.retain(|_, (_, task)| !task.is_finished());
                if let Some((_, previous)) = running.insert(nsid, (sender, task)) {
                    previous.abort();
                }
            }
            RestoreMessage::Read(nsid, range) => {
                let sent = running.get(&nsid).map(|(reads, _)| reads.try_send(range));
                if !matches!(sent, Some(Ok(()))) {
                    tracing::debug!(%nsid, "the restore cannot take a read now; the host will repeat it");
                }
            }
        }
    }
}

/// A slice in a store of this server.
struct StoreSlice {
    reactors: Reactors,
    store_index: usize,
    nsid: Nsid,
}

impl StoreSlice {
    async fn submit(&self, part: RestoreStep) -> Result<BlockSet, StoreError> {
        loop {
            let (sender, answer) = oneshot::channel();
            let request = ReactorRequest::Restore(RestoreRequest {
                store_index: self.store_index,
                nsid: self.nsid,
                step: part.clone(),
                // The receiver is gone if the attempt was cancelled.
                callback: RestoreCallback(Box::new(move |answer| drop(sender.send(answer)))),
            });
            self.reactors.send(request).await;
            match answer.await {
                Ok(Ok(missing)) => return Ok(missing),
                Ok(Err(StoreFault::Busy { .. } | StoreFault::NoBuffer)) => {
                    tokio::time::sleep(BUSY_PAUSE).await;
                }
                Ok(Err(StoreFault::ReserveReached { .. })) => return Err(StoreError::Full),
                Ok(Err(fault)) => return Err(StoreError::Other(fault.to_string())),
                Err(_) => return Err(StoreError::Other("the reactor has ended".into())),
            }
        }
    }
}

impl Target for StoreSlice {
    async fn begin(&self) -> Result<(), StoreError> {
        let declared = self.declare(Lba(0)..Lba(0), BlockSet::new()).await;
        declared.map(drop)
    }

    async fn declare(&self, range: Range<Lba>, blocks: BlockSet) -> Result<BlockSet, StoreError> {
        self.submit(RestoreStep::Declare { range, blocks }).await
    }

    async fn write(&self, range: BlockRange, data: Bytes) -> Result<(), StoreError> {
        self.submit(RestoreStep::Write { range, data })
            .await
            .map(drop)
    }

    async fn finish(&self) -> Result<(), StoreError> {
        self.submit(RestoreStep::Finish).await.map(drop)
    }

    async fn is_deleted(&self) -> bool {
        self.submit(RestoreStep::CheckExists).await.is_err()
    }
}
