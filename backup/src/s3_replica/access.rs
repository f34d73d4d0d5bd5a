//! Connects a gateway to its buckets, counts its requests, and describes their failures for the operator.

use super::GatewayCounters;
use crate::format::{BackupError, Cipher, Job, LeaseClock, VolumePrefix};
use crate::instant_restore::{
    Client, Connector, Error, Priority, RequestObserver, Requests, Restorer,
};
use bucket::{Bucket, Fault, Page, Part};
use bytes::Bytes;
use shardmap::units::VolumeId;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use storaged_core::offload::{BackupJob, BucketProblem};
use tokio::sync::Semaphore;
use uuid::Uuid;

/// The maximum number of reads that wait for one bucket. A waiting read holds no data.
const READS_MAX: usize = 512;
/// The maximum number of reads that download from one bucket.
const FETCHES_MAX: usize = 32;
/// Some servers briefly deny that an object exists. It counts as lost only after this many GETs.
const NOT_FOUND_ATTEMPTS: u32 = 3;

/// A bucket's client and its key.
type Connection<B> = (Arc<Client<B>>, Cipher);

pub(super) const fn job_of(BackupJob { number, random }: BackupJob) -> Job {
    Job { number, random }
}

pub(super) const fn backup_job_of(Job { number, random }: Job) -> BackupJob {
    BackupJob { number, random }
}

/// The limits of one bucket. Each bucket has its own, so that a slow bucket does not delay the others.
pub(super) struct BucketState<B> {
    pub(super) name: String,
    pub(super) reads: Semaphore,
    pub(super) fetches: Semaphore,
    /// The bytes that read-ahead is downloading.
    pub(super) read_ahead_bytes: Cell<u64>,
    /// Keeps the last client, so that its connections are reused.
    client: RefCell<Option<Arc<Client<B>>>>,
}

impl<B> BucketState<B> {
    /// Describes an error with its cause and its remedy.
    pub(super) fn problem(&self, error: BackupError) -> BucketProblem {
        let name = &self.name;
        let (object, what) = if let BackupError::Corrupt { object, what } = error {
            (object, format!("is lost or corrupt: {what}"))
        } else if let BackupError::Bucket(Fault::NotFound(object)) = error {
            (object, "is lost".to_owned())
        } else if let BackupError::Bucket(Fault::Archived(object)) = error {
            (object, "is in an archive storage class".to_owned())
        } else {
            return BucketProblem::new(Error::from_backup_error(name, error).to_string());
        };
        BucketProblem {
            message: format!(
                "{object} in bucket {name} {what}; run `ubsctl backup create --full` while a full replica is in sync"
            ),
            damaged_object: Some(object),
        }
    }
}

pub(super) struct Buckets<'a, C: Connector, W> {
    pub(super) restorer: &'a Restorer<C, W>,
    pub(super) counters: Arc<GatewayCounters>,
    cluster: Uuid,
    by_name: RefCell<BTreeMap<String, Rc<BucketState<C::Client>>>>,
}

impl<'a, C: Connector, W: LeaseClock> Buckets<'a, C, W> {
    pub(super) fn new(
        restorer: &'a Restorer<C, W>,
        cluster: Uuid,
        counters: Arc<GatewayCounters>,
    ) -> Self {
        Self {
            restorer,
            counters,
            cluster,
            by_name: RefCell::default(),
        }
    }

    pub(super) const fn prefix_of(&self, volume: VolumeId) -> VolumePrefix {
        VolumePrefix {
            cluster: self.cluster,
            volume: Uuid::from_bytes(volume.0),
        }
    }

    pub(super) fn named(&self, name: &str) -> Rc<BucketState<C::Client>> {
        let new = || BucketState {
            name: name.to_owned(),
            reads: Semaphore::new(READS_MAX),
            fetches: Semaphore::new(FETCHES_MAX),
            read_ahead_bytes: Cell::new(0),
            client: RefCell::new(None),
        };
        let mut by_name = self.by_name.borrow_mut();
        let entry = by_name.entry(name.to_owned());
        Rc::clone(entry.or_insert_with(|| Rc::new(new())))
    }

    /// Reads the bucket file and returns a client for it, so that a correction takes effect without a restart.
    pub(super) fn connect(
        &self,
        bucket: &BucketState<C::Client>,
    ) -> Result<Connection<C::Client>, BucketProblem> {
        let opened = self.restorer.clients.open(&bucket.name);
        let (client, cipher) = opened.map_err(|reason| {
            BucketProblem::new(format!(
                "{reason}; the gateway of an S3 replica needs a working buckets/{}.toml next to its storaged.toml",
                bucket.name
            ))
        })?;
        bucket.client.replace(Some(Arc::clone(&client)));
        Ok((client, cipher))
    }

    pub(super) fn access<'r>(&'r self, client: &'r Client<C::Client>) -> Access<'r, C::Client, W> {
        let requests = Requests {
            client,
            // A host waits for a read, and an offload must free the store before it fills.
            priority: Priority::Urgent,
            observer: &*self.counters,
            clock: &self.restorer.clock,
        };
        Access {
            requests,
            counters: &self.counters,
        }
    }
}

impl RequestObserver for GatewayCounters {
    fn request_failed(&self, _: &Error) {
        self.failed_attempts.add(1);
    }

    fn bucket_answered(&self) {}
}

/// A bucket whose requests are counted, wait for the server's budget, and are retried.
pub(super) struct Access<'a, B, W> {
    requests: Requests<'a, B, W>,
    counters: &'a GatewayCounters,
}

impl<B: Bucket, W: LeaseClock> Bucket for Access<'_, B, W> {
    async fn put(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        self.counters.puts.add(1);
        self.requests.put(name, content).await
    }

    async fn put_if_absent(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        self.counters.puts.add(1);
        self.requests.put_if_absent(name, content).await
    }

    async fn get(&self, name: &str, part: Part) -> Result<Bytes, Fault> {
        let mut attempts = 1;
        loop {
            self.counters.gets.add(1);
            match self.requests.get(name, part.clone()).await {
                Err(Fault::NotFound(_)) if attempts < NOT_FOUND_ATTEMPTS => attempts += 1,
                result => {
                    let count = |bytes: &Bytes| self.counters.fetched_bytes.add(bytes.len() as u64);
                    return result.inspect(count);
                }
            }
        }
    }

    async fn list(&self, prefix: &str, after: &str) -> Result<Page, Fault> {
        self.counters.lists.add(1);
        self.requests.list(prefix, after).await
    }

    async fn delete(&self, name: &str) -> Result<(), Fault> {
        self.counters.deletes.add(1);
        self.requests.delete(name).await
    }
}
