//! Connects each simulated machine to the in-memory bucket, through a network with delays and outages.

use super::executor::{VirtualClock, locked};
use crate::sim::task::BucketUser;
use backup::format::Cipher;
use backup::instant_restore::{Connector, Settings};
use bucket::memory::{Faults, MemoryBucket};
use bucket::{Backoff, Bucket, Fault, Page, Part};
use bytes::Bytes;
use reactor::sim::Prng;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

/// The name of the bucket's file.
pub(super) const NAME: &str = "site";
/// The delay of a request and of its response: usually, and while the bucket is slow.
const DELAY_NS: (u64, u64) = (500_000, 15_000_000);
const SLOW_DELAY_NS: (u64, u64) = (500_000, 700_000_000);
/// During an outage a request fails at once, or after a timeout.
const FAILURE_NS: [u64; 3] = [1_000_000, 1_000_000, 10_000_000_000];
/// How long a backup job retries a request.
const RETRY_NS: u64 = 20_000_000_000;
const CONNECTIONS: usize = 8;

/// The bucket, and the network that leads to it.
#[derive(Clone, Debug)]
pub(super) struct SimBucket {
    memory: MemoryBucket,
    pub(super) cipher: Cipher,
    clock: VirtualClock,
    network: Arc<Mutex<Network>>,
}

#[derive(Debug)]
struct Network {
    prng: Prng,
    /// The machines that cannot reach the bucket, and since when. `None` stands for all of them.
    cut_off: BTreeMap<Option<BucketUser>, u64>,
    faults: Faults,
    is_slow: bool,
    /// The objects that the oracle has read and that still exist.
    watched: BTreeSet<String>,
    /// The objects that were deleted after the oracle had read them, until it takes them.
    deleted: Vec<String>,
    /// The objects that the oracle has just read, until it takes them.
    oracle_reads: BTreeSet<String>,
    /// The number of GET requests of storage servers.
    gateway_gets: u64,
}

impl SimBucket {
    /// Creates an empty bucket. Half of them are encrypted.
    pub(super) fn new(mut prng: Prng, clock: VirtualClock) -> Self {
        let key = prng.chance(1, 2).then(|| Cipher::with_key(&[7; 32]));
        Self {
            memory: MemoryBucket::new(prng.next_u64(), Faults::default()),
            cipher: key.unwrap_or_default(),
            clock,
            network: Arc::new(Mutex::new(Network {
                prng,
                cut_off: BTreeMap::new(),
                faults: Faults::default(),
                is_slow: false,
                watched: BTreeSet::new(),
                deleted: Vec::new(),
                oracle_reads: BTreeSet::new(),
                gateway_gets: 0,
            })),
        }
    }

    pub(super) fn client(&self, user: BucketUser) -> BucketClient {
        let bucket = self.clone();
        BucketClient { bucket, user }
    }

    /// Begins or ends an outage, for one machine or for all.
    pub(super) fn set_cut_off(&self, user: Option<BucketUser>, is_cut_off: bool) {
        let now_ns = self.clock.now_ns();
        let cut_off = &mut locked(&self.network).cut_off;
        if is_cut_off {
            cut_off.entry(user).or_insert(now_ns);
        } else {
            cut_off.remove(&user);
        }
    }

    /// Sets the faults of the clients' requests.
    pub(super) fn set_faults(&self, faults: Faults, is_slow: bool) {
        let mut network = locked(&self.network);
        (network.faults, network.is_slow) = (faults, is_slow);
    }

    pub(super) fn end_all_faults(&self) {
        self.set_faults(Faults::default(), false);
        locked(&self.network).cut_off.clear();
    }

    /// Deletes all objects.
    pub(super) fn erase(&self) {
        for name in self.memory.objects().keys() {
            self.memory.tamper(name, None);
            self.note_deletion(name);
        }
    }

    fn note_deletion(&self, name: &str) {
        let mut network = locked(&self.network);
        let watched = network.watched.take(name);
        network.deleted.extend(watched);
    }

    /// Returns the objects that the oracle has read since the last call, and watches them for deletions.
    pub(super) fn take_oracle_reads(&self) -> BTreeSet<String> {
        let mut network = locked(&self.network);
        let names = std::mem::take(&mut network.oracle_reads);
        network.watched.extend(names.iter().cloned());
        names
    }

    /// Returns the watched objects that were deleted since the last call.
    pub(super) fn take_deleted(&self) -> Vec<String> {
        std::mem::take(&mut locked(&self.network).deleted)
    }

    pub(super) fn gateway_gets(&self) -> u64 {
        locked(&self.network).gateway_gets
    }

    pub(super) fn cut_off_since_ns(&self, user: BucketUser) -> Option<u64> {
        let cut_off = &locked(&self.network).cut_off;
        [Some(user), None]
            .iter()
            .filter_map(|user| cut_off.get(user).copied())
            .min()
    }

    fn draw(&self, (low, high): (u64, u64)) -> u64 {
        locked(&self.network).prng.within(low, high)
    }

    async fn delay(&self) {
        let is_slow = locked(&self.network).is_slow;
        let delay_ns = self.draw(if is_slow { SLOW_DELAY_NS } else { DELAY_NS });
        self.clock.sleep_ns(delay_ns).await;
    }

    /// Waits until a message has crossed the network, or has been lost.
    async fn transmit(&self, user: BucketUser) -> Result<(), Fault> {
        self.delay().await;
        if self.cut_off_since_ns(user).is_none() {
            return Ok(());
        }
        let nth = usize::try_from(self.draw((0, 2))).expect("small");
        self.clock.sleep_ns(FAILURE_NS[nth]).await;
        Err(Fault::Transient("cannot connect".into()))
    }
}

/// The S3 client of one machine.
#[derive(Clone, Debug)]
pub(super) struct BucketClient {
    bucket: SimBucket,
    user: BucketUser,
}

impl BucketClient {
    async fn attempt<T>(
        &self,
        request: impl Future<Output = Result<T, Fault>>,
    ) -> Result<T, Fault> {
        let bucket = &self.bucket;
        bucket.transmit(self.user).await?;
        // The in-memory bucket answers without waiting, so the oracle never sees these faults.
        let faults = locked(&bucket.network).faults;
        bucket.memory.set_faults(faults);
        let response = request.await;
        bucket.memory.set_faults(Faults::default());
        bucket.transmit(self.user).await?;
        response
    }

    /// Sends a request. A gateway retries by itself. For a backup job this replaces [`bucket::Retrying`], which uses
    /// the real time.
    async fn send<T, F>(&self, request: impl Fn() -> F) -> Result<T, Fault>
    where
        F: Future<Output = Result<T, Fault>>,
    {
        match self.user {
            BucketUser::Oracle => return request().await,
            BucketUser::Server(_) => return self.attempt(request()).await,
            BucketUser::BackupMachine => {}
        }
        let clock = &self.bucket.clock;
        let until_ns = clock.now_ns() + RETRY_NS;
        let mut backoff = Backoff::new(until_ns);
        loop {
            let reason = match self.attempt(request()).await {
                Err(Fault::Transient(reason)) => reason,
                response => return response,
            };
            if clock.now_ns() >= until_ns {
                return Err(Fault::Unreachable(reason));
            }
            let pause_ns = u64::try_from(backoff.pause().as_nanos()).expect("at most 30 s");
            clock.sleep_ns(pause_ns).await;
        }
    }
}

impl Bucket for BucketClient {
    async fn put(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        let memory = &self.bucket.memory;
        self.send(|| memory.put(name, content.clone())).await
    }

    async fn put_if_absent(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        let memory = &self.bucket.memory;
        self.send(|| memory.put_if_absent(name, content.clone()))
            .await
    }

    async fn get(&self, name: &str, part: Part) -> Result<Bytes, Fault> {
        match self.user {
            BucketUser::Oracle => {
                _ = locked(&self.bucket.network)
                    .oracle_reads
                    .insert(name.into())
            }
            BucketUser::Server(_) => locked(&self.bucket.network).gateway_gets += 1,
            BucketUser::BackupMachine => {}
        }
        let memory = &self.bucket.memory;
        self.send(|| memory.get(name, part.clone())).await
    }

    async fn list(&self, prefix: &str, after: &str) -> Result<Page, Fault> {
        self.send(|| self.bucket.memory.list(prefix, after)).await
    }

    async fn delete(&self, name: &str) -> Result<(), Fault> {
        let delete = || async {
            // If the request fails, the oracle merely reads the object again.
            self.bucket.note_deletion(name);
            self.bucket.memory.delete(name).await
        };
        self.send(delete).await
    }
}

impl Connector for BucketClient {
    type Config = ();
    type Client = Self;

    fn settings(&self, bucket: &str) -> Result<Settings<()>, String> {
        assert_eq!(bucket, NAME, "the gateway opens the volume's bucket");
        Ok(Settings {
            config: (),
            connections: CONNECTIONS,
            cipher: self.bucket.cipher.clone(),
        })
    }

    fn connect(&self, (): &()) -> Result<Self, String> {
        Ok(self.clone())
    }
}
