//! The bucket side of S3 replicas. A *gateway* is a storage server with an S3 slice, which keeps only recent writes on
//! its disk and reads all other blocks from the volume's backups.
//!
//! [`Gateway`] executes the [`BucketTask`]s of the server's offload decision (`storaged_core::offload`), and answers
//! the [`BackupRead`]s of its reactors. It runs on the thread of the instant restores, and shares their clients and
//! request budget. It sends a request or starts a timer only on behalf of a task or a read.
//!
//! The memory does not depend on the number of slices:
//!
//! | use | limit |
//! |---|---|
//! | blocks, including those that are being decoded | 64 MiB |
//! | read-ahead downloads in flight | about 36 MiB |
//! | map pages | 8 MiB |
//! | records and map directories | 4 MiB |

mod access;
mod backups;
mod block_cache;
mod changes;
mod counters;
mod read_ahead;
mod reads;
mod report;
mod tasks;
#[cfg(test)]
mod test;

use crate::format::LeaseClock;
use crate::instant_restore::{Connector, Restorer};
use access::Buckets;
use backups::Backups;
use block_cache::BlockCache;
pub use counters::GatewayCounters;
use futures::FutureExt as _;
use futures::stream::{FuturesUnordered, StreamExt as _};
use reads::Reads;
pub use report::slice_reports;
use shardmap::units::Nsid;
use std::sync::Arc;
use storaged_core::offload::{
    BackupQuery, BackupRead, BackupReadAnswer, BackupReadFault, BucketEvent, BucketTask,
};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use uuid::Uuid;

#[derive(Debug)]
pub enum GatewayRequest {
    Task(BucketTask),
    Read {
        /// The name of the slice's bucket file.
        bucket: String,
        read: BackupRead,
    },
}

#[derive(Debug)]
pub enum GatewayAnswer {
    /// An event for the server's state machine.
    Server(Nsid, BucketEvent),
    /// An answer for the reactor that asked.
    Read(BackupReadAnswer),
}

/// Accesses the buckets for all S3 slices of a server.
pub struct Gateway<'a, C: Connector, W> {
    buckets: Buckets<'a, C, W>,
}

impl<C: Connector, W> std::fmt::Debug for Gateway<'_, C, W> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Gateway")
    }
}

impl<'a, C: Connector, W: LeaseClock> Gateway<'a, C, W> {
    /// Creates a gateway that uses the clients and the clock of `restorer`.
    pub fn new(
        restorer: &'a Restorer<C, W>,
        cluster: Uuid,
        counters: Arc<GatewayCounters>,
    ) -> Self {
        Self {
            buckets: Buckets::new(restorer, cluster, counters),
        }
    }

    /// Serves requests concurrently, until their channel is closed. The channel needs no limit: the offload decision
    /// limits its tasks, and a read that exceeds its bucket's limit is refused at once.
    pub async fn serve(
        &self,
        mut requests: UnboundedReceiver<GatewayRequest>,
        answer: impl AsyncFn(GatewayAnswer),
    ) {
        let backups = Backups::new(&self.buckets);
        let cache = BlockCache::new(&self.buckets.counters);
        let (prefetch_sender, mut prefetches) = unbounded_channel();
        let reads = Reads::new(&backups, &cache, prefetch_sender);
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(prefetch) = prefetches.recv() => running.push(reads.prefetch(prefetch).boxed_local()),
                Some(()) = running.next() => {}
                request = requests.recv() => running.push(match request {
                    Some(GatewayRequest::Task(task)) => self.run_task(task, &answer).boxed_local(),
                    Some(GatewayRequest::Read { bucket, read }) => {
                        self.run_read(&reads, bucket, read, &answer).boxed_local()
                    }
                    None => return,
                }),
            }
        }
    }

    async fn run_task(&self, task: BucketTask, answer: &impl AsyncFn(GatewayAnswer)) {
        let result = tasks::execute(&self.buckets, &task).await;
        answer(GatewayAnswer::Server(task.nsid, BucketEvent::Done(result))).await;
    }

    async fn run_read(
        &self,
        reads: &Reads<'_, C, W>,
        bucket: String,
        BackupRead { id, slice, query }: BackupRead,
        answer: &impl AsyncFn(GatewayAnswer),
    ) {
        let bucket = self.buckets.named(&bucket);
        let Ok(_admitted) = bucket.reads.try_acquire() else {
            let result = Err(BackupReadFault::Unavailable);
            return answer(GatewayAnswer::Read(BackupReadAnswer { id, result })).await;
        };
        let result = match query {
            BackupQuery::Blocks {
                snapshot,
                range,
                wanted,
            } => reads.blocks(&bucket, &slice, snapshot, range, wanted).await,
            BackupQuery::Changes {
                after,
                upto,
                window,
            } => changes::between(reads.backups, &bucket, &slice, after, upto, window).await,
        };
        let result = match result {
            Ok(data) => Ok(data),
            Err(backups::ReadError::NoSuchSnapshot) => Err(BackupReadFault::Unavailable),
            Err(backups::ReadError::Failed(snapshot, problem)) => {
                let fault = match problem.damaged_object {
                    Some(_) => BackupReadFault::Damaged,
                    None => BackupReadFault::Unavailable,
                };
                let event = BucketEvent::ReadFailed {
                    offloaded: slice.offloaded,
                    snapshot,
                    problem,
                };
                answer(GatewayAnswer::Server(slice.nsid, event)).await;
                Err(fault)
            }
        };
        answer(GatewayAnswer::Read(BackupReadAnswer { id, result })).await;
    }
}
