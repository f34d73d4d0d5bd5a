//! Runs the real gateway in virtual time, in front of an in-memory bucket with latency and faults.

mod read_ahead;
mod reads;
mod tasks;

use super::access::backup_job_of;
use super::*;
use crate::format::Cipher;
use crate::instant_restore::{Settings, Statuses};
use crate::test_backups::{Chain, Network, PREFIX, content};
use bucket::memory::MemoryBucket;
use futures::channel::oneshot;
use futures::future::{Either, select};
use futures::stream;
use shardmap::map::Shape;
use shardmap::units::{BlockRange, Blocks, Generation, Lba, VolumeId};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;
use storaged_core::offload::{
    BackupData, BackupReadId, BucketAction, BucketProblem, BucketReply, Offloaded, OffloadedSlice,
};
use tokio::sync::mpsc::UnboundedSender;

const FAST: u64 = 1 << 40;
const VOLUME: VolumeId = VolumeId(PREFIX.volume.into_bytes());

/// The version of each block that is not zero.
type Contents = BTreeMap<u64, u32>;

/// The backups of a volume's snapshots. Each lists those before it.
struct History {
    chain: Chain,
    snapshots: Vec<(Offloaded, Contents)>,
}

impl History {
    fn new(size_blocks: u64) -> Self {
        let mut chain = Chain::new(MemoryBucket::default(), size_blocks);
        chain.older_snapshots = Some(Vec::new());
        let snapshots = Vec::new();
        Self { chain, snapshots }
    }

    /// Backs up a snapshot with these changes, and returns a slice that has offloaded it.
    fn back_up(&mut self, changes: impl IntoIterator<Item = (u64, u32)>) -> OffloadedSlice {
        self.chain.back_up(changes);
        let job = backup_job_of(self.chain.job());
        let generation = Generation(job.number);
        let offloaded = Offloaded { generation, job };
        self.snapshots.push((offloaded, self.chain.blocks.clone()));
        OffloadedSlice {
            nsid: Nsid(7),
            volume: VOLUME,
            shape: Shape::single(1024),
            position: 0,
            offloaded,
        }
    }

    fn contents(&self, snapshot: Generation) -> &Contents {
        let mut all = self.snapshots.iter();
        &all.find(|(o, _)| o.generation == snapshot).unwrap().1
    }
}

/// Bucket `b` is behind the network. Every other bucket takes 10 s to fail each request.
struct Files<'a> {
    network: &'a Network,
    key: &'a RefCell<Result<Cipher, String>>,
}

impl Connector for Files<'_> {
    type Config = String;
    type Client = Network;

    fn settings(&self, bucket: &str) -> Result<Settings<String>, String> {
        Ok(Settings {
            config: bucket.into(),
            connections: 8,
            cipher: self.key.borrow().clone()?,
        })
    }

    fn connect(&self, bucket: &String) -> Result<Network, String> {
        let mut network = self.network.clone();
        if bucket != "b" {
            (network.memory, network.latency) = (MemoryBucket::default(), Duration::from_secs(10));
            network.memory.set_offline(true);
        }
        Ok(network)
    }
}

type ReadResult = Result<BackupData, BackupReadFault>;
type TaskResult = Result<BucketReply, BucketProblem>;

/// The server's side of a running gateway.
struct Server<'a> {
    history: &'a History,
    network: Network,
    /// The key of the bucket file, or the reason why that file cannot be read.
    key: RefCell<Result<Cipher, String>>,
    counters: Arc<GatewayCounters>,
    requests: UnboundedSender<GatewayRequest>,
    serial: Cell<u64>,
    reads: RefCell<BTreeMap<u64, oneshot::Sender<ReadResult>>>,
    task: RefCell<Option<oneshot::Sender<TaskResult>>>,
    read_problems: RefCell<Vec<BucketProblem>>,
}

fn run<T>(history: &History, latency_ms: u64, test: impl AsyncFnOnce(&Server<'_>) -> T) -> T {
    let (requests, receiver) = unbounded_channel();
    let server = Server {
        history,
        network: Network::new(&history.chain.memory, latency_ms, FAST),
        key: RefCell::new(Ok(history.chain.cipher.clone())),
        counters: Arc::default(),
        requests,
        serial: Cell::new(0),
        reads: RefCell::default(),
        task: RefCell::default(),
        read_problems: RefCell::default(),
    };
    let (network, key) = (&server.network, &server.key);
    let clock = network.clock.clone();
    let restorer = Restorer::new(
        "s".into(),
        Files { network, key },
        clock,
        Statuses::default(),
    );
    let gateway = Gateway::new(&restorer, PREFIX.cluster, Arc::clone(&server.counters));
    let serve = pin!(gateway.serve(receiver, async |answer| server.receive(answer)));
    match network.clock.run(select(serve, pin!(test(&server)))) {
        Either::Left(_) => panic!("the gateway has ended"),
        Either::Right((result, _)) => result,
    }
}

fn range(start: u64, blocks: u32) -> BlockRange {
    BlockRange::new(Lba(start), Blocks(blocks)).unwrap()
}

fn whole(snapshot: Generation, range: BlockRange) -> BackupQuery {
    BackupQuery::Blocks {
        snapshot,
        range,
        wanted: u32::MAX >> (32 - range.blocks().0),
    }
}

impl Server<'_> {
    fn receive(&self, answer: GatewayAnswer) {
        match answer {
            GatewayAnswer::Read(BackupReadAnswer { id, result }) => {
                let waiting = self.reads.borrow_mut().remove(&id.serial);
                // The test may have stopped waiting.
                drop(waiting.expect("one answer for each read").send(result));
            }
            GatewayAnswer::Server(_, BucketEvent::Done(result)) => {
                self.task.take().unwrap().send(result).unwrap();
            }
            GatewayAnswer::Server(_, BucketEvent::ReadFailed { problem, .. }) => {
                self.read_problems.borrow_mut().push(problem);
            }
        }
    }

    fn send(
        &self,
        bucket: &str,
        slice: OffloadedSlice,
        query: BackupQuery,
    ) -> oneshot::Receiver<ReadResult> {
        let (serial, (sender, answer)) = (self.serial.get(), oneshot::channel());
        self.serial.set(serial + 1);
        self.reads.borrow_mut().insert(serial, sender);
        let id = BackupReadId {
            store_index: 0,
            serial,
        };
        let (bucket, read) = (bucket.into(), BackupRead { id, slice, query });
        self.requests
            .send(GatewayRequest::Read { bucket, read })
            .unwrap();
        answer
    }

    async fn ask(&self, slice: OffloadedSlice, query: BackupQuery) -> ReadResult {
        self.send("b", slice, query).await.unwrap()
    }

    /// Reads a range of a snapshot, and checks its contents.
    async fn check(&self, slice: OffloadedSlice, snapshot: Generation, range: BlockRange) {
        let read = self.ask(slice, whole(snapshot, range)).await;
        let Ok(BackupData::Blocks(data)) = read else {
            panic!("{range:?}: {read:?} {:?}", self.read_problems.borrow())
        };
        assert_eq!(data.len() as u64, range.len_bytes());
        let contents = self.history.contents(snapshot);
        for (lba, block) in (range.start().0..).zip(data.chunks(4096)) {
            let version = contents.get(&lba).copied().unwrap_or(0);
            assert!(block == content(lba, version), "block {lba} of {snapshot}");
        }
    }

    /// Reads and checks ranges of the offloaded snapshot, with this many in flight. Returns the time that this took.
    async fn check_all(
        &self,
        slice: OffloadedSlice,
        depth: usize,
        ranges: impl Iterator<Item = BlockRange>,
    ) -> Duration {
        let began = self.network.clock.elapsed();
        let check = |range| self.check(slice, slice.offloaded.generation, range);
        stream::iter(ranges).for_each_concurrent(depth, check).await;
        self.network.clock.elapsed() - began
    }

    async fn execute(&self, action: BucketAction) -> TaskResult {
        let (sender, answer) = oneshot::channel();
        self.task.replace(Some(sender));
        let task = BucketTask {
            nsid: Nsid(7),
            volume: VOLUME,
            bucket: "b".into(),
            action,
        };
        self.requests.send(GatewayRequest::Task(task)).unwrap();
        answer.await.unwrap()
    }

    async fn sleep(&self, seconds: u64) {
        self.network
            .clock
            .sleep_for(Duration::from_secs(seconds))
            .await;
    }
}
