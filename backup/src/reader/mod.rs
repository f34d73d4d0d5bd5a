//! Reads a snapshot from the storageds: a view, on a reactor in a thread of its own. Whoever has the volume is not
//! disturbed, and need not live.

pub mod desk;
pub mod ring;

use control_api::client::{MetadClient, MetadError};
use control_api::{Filter, SliceView, SnapshotView, VolumeView};
use control_state::reader_host_nqn;
use desk::{Clerk, Desk, Started};
use futures::stream::{Stream, StreamExt as _, iter};
use reactor::{BufMut, Driver, Mailbox};
use shardmap::dirty::BlockSet;
use shardmap::units::{
    BLOCK_BYTES, BlockRange, Generation, Lba, Life, REGION_BLOCKS, RegionIndex, StoreId, VolumeId,
};
use std::collections::{BTreeMap, VecDeque};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::oneshot;
use uuid::Uuid;
use volume::limits::PRESENCE_REGIONS;
use volume::{HostBuffer, HostOp, HostRequest, SlicePath, ViewGrant, VolumeEvent};

/// Requests under way, and how many of them are for changes and for data.
const REQUESTS_MAX: usize = 32;
const CHANGES_MAX: usize = 8;
/// Reads that may be under way at a time; who asks keeps to it.
pub const READS_MAX: usize = 16;
const _: () = assert!(CHANGES_MAX + READS_MAX <= REQUESTS_MAX);
/// Blocks that one request for changes covers.
pub const WINDOW_BLOCKS: u64 = PRESENCE_REGIONS as u64 * REGION_BLOCKS as u64;

const ENDED: &str = "the thread that reads the snapshot ended; see above";

#[derive(Debug, thiserror::Error)]
pub enum Fault {
    #[error(transparent)]
    Metad(#[from] MetadError),
    /// The storageds do not show it. One sentence.
    #[error("{0}")]
    Storageds(String),
}

/// A request's end: what was found, or one sentence.
type Told<T> = oneshot::Sender<Result<T, String>>;

#[derive(Debug)]
enum Order {
    Changes(RegionIndex, Generation, Told<BlockSet>),
    Read(BlockRange, Told<Vec<u8>>),
    End,
}

/// A snapshot that is open for reading.
#[derive(Debug)]
pub struct Reader {
    orders: Mailbox<Order>,
    thread: Option<JoinHandle<()>>,
    size_blocks: u64,
}

impl Reader {
    /// Opens a complete snapshot of a volume, if its stores answer in time.
    pub async fn open(
        client: &MetadClient,
        patience: Duration,
        volume: &VolumeView,
        snapshot: &SnapshotView,
    ) -> Result<Self, Fault> {
        let cluster = client.cluster().await?.uuid;
        let grant = ViewGrant {
            id: VolumeId(*Uuid::new_v4().as_bytes()),
            map: volume.map.clone(),
            generation: snapshot.generation,
            slices: paths(client, volume).await?,
            attach_wait_ms: u64::try_from(patience.as_millis()).unwrap_or(u64::MAX),
        };
        let (tell, opened) = oneshot::channel();
        let (started, orders) = oneshot::channel();
        let nqn = reader_host_nqn(cluster);
        let thread = std::thread::spawn(move || run(&grant, nqn, tell, started));
        let broken = |_| Fault::Storageds(ENDED.to_owned());
        let mut reader = Self {
            orders: orders.await.map_err(broken)?.map_err(Fault::Storageds)?,
            thread: Some(thread),
            size_blocks: volume.map.size_blocks,
        };
        match opened.await.map_err(broken)? {
            Ok(()) => Ok(reader),
            Err(why) => {
                reader.thread = None; // it has ended
                Err(Fault::Storageds(format!(
                    "cannot open {0}@{1}: {why}; see `ubsctl volume explain {0}`",
                    volume.name, snapshot.name
                )))
            }
        }
    }

    /// Blocks that may read otherwise than in an earlier snapshot, window by window ([`WINDOW_BLOCKS`]) from the one
    /// that has `from`.
    pub fn changes(
        &self,
        after: Generation,
        from: Lba,
    ) -> impl Stream<Item = Result<BlockSet, Fault>> {
        let windows = self.size_blocks.div_ceil(WINDOW_BLOCKS);
        let ask = move |window: u64| {
            let region = u32::try_from(window * u64::from(PRESENCE_REGIONS));
            let region = RegionIndex(region.expect("volume of at most 16 PiB"));
            self.ask(move |tell| Order::Changes(region, after, tell))
        };
        iter(from.0 / WINDOW_BLOCKS..windows)
            .map(ask)
            .buffered(CHANGES_MAX)
    }

    /// At most 32 blocks.
    pub async fn read(&self, range: BlockRange) -> Result<Vec<u8>, Fault> {
        self.ask(|tell| Order::Read(range, tell)).await
    }

    async fn ask<T>(&self, order: impl FnOnce(Told<T>) -> Order) -> Result<T, Fault> {
        let (tell, told) = oneshot::channel();
        if self.orders.send(order(tell)).is_err() {
            unreachable!("at most {REQUESTS_MAX} requests are under way");
        }
        let told = told.await;
        told.map_err(|_| Fault::Storageds(ENDED.to_owned()))?
            .map_err(Fault::Storageds)
    }
}

/// Contiguous runs of a set, with their first block and length.
pub fn runs(blocks: &BlockSet) -> Vec<(Lba, u32)> {
    let mut runs = Vec::new();
    let mut from = Lba(0);
    while let Some(run) = blocks.first_run(from, u32::MAX) {
        runs.push((run.start(), run.blocks().0));
        from = run.end();
    }
    runs
}

impl Drop for Reader {
    fn drop(&mut self) {
        if let Some(thread) = self.thread.take() {
            // It fails only if the thread is gone, which is as good.
            drop(self.orders.send(Order::End));
            drop(thread.join());
        }
    }
}

async fn paths(
    client: &MetadClient,
    volume: &VolumeView,
) -> Result<BTreeMap<StoreId, SlicePath>, Fault> {
    let servers = client.servers(Filter::default()).await?.list;
    let path = |slice: &SliceView| {
        let server = servers.iter().find(|s| s.id == slice.server);
        let server = server.ok_or_else(|| {
            let name = &slice.server_name;
            Fault::Storageds(format!("server {name} was forgotten meanwhile; try again"))
        })?;
        let path = SlicePath {
            nsid: slice.nsid,
            address: slice.address,
            subsystem_nqn: server.subsystem_nqn.clone(),
            life: Life::default(),
            leaving: false,
        };
        Ok((slice.store, path))
    };
    volume.slices.iter().map(path).collect()
}

/// The thread: from the first connection to the last answer.
fn run(grant: &ViewGrant, host_nqn: String, opened: Told<()>, started: Started<Order>) {
    let clerk = Reading {
        view: grant.id,
        opened: Some(opened),
        starved: VecDeque::new(),
        under_way: BTreeMap::new(),
        next_id: 0,
    };
    desk::serve(
        (host_nqn, *Uuid::new_v4().as_bytes()),
        ([64, 32, 48], REQUESTS_MAX + 1),
        |volumes, io| volumes.open_view(io, grant),
        started,
        clerk,
    );
}

enum UnderWay {
    Changes(Told<BlockSet>),
    Read(Told<Vec<u8>>),
}

struct Reading {
    view: VolumeId,
    opened: Option<Told<()>>,
    starved: VecDeque<(BlockRange, Told<Vec<u8>>)>,
    under_way: BTreeMap<u64, UnderWay>,
    next_id: u64,
}

impl Reading {
    fn begin(&mut self, desk: &mut Desk, io: &mut dyn Driver, op: HostOp, what: UnderWay) {
        self.next_id += 1;
        let (volume, id) = (self.view, self.next_id);
        self.under_way.insert(id, what);
        let request = HostRequest { volume, id, op };
        if let Err(refused) = desk.volumes.submit(io, request) {
            self.end(id, Err(refused.why.to_string()), HostBuffer::None);
        }
    }

    /// Tells who asked; one that does not listen any more has given up.
    fn end(&mut self, id: u64, result: Result<(), String>, buffer: HostBuffer) {
        let what = self.under_way.remove(&id).expect("it ends once");
        match (what, buffer) {
            (UnderWay::Changes(tell), HostBuffer::Changes(found)) => {
                drop(tell.send(result.map(|()| found)));
            }
            (UnderWay::Changes(tell), _) => {
                drop(tell.send(result.map(|()| unreachable!("an answer has blocks"))));
            }
            (UnderWay::Read(tell), HostBuffer::Read(data)) => {
                drop(tell.send(result.map(|()| data.bytes().to_vec())));
            }
            (UnderWay::Read(tell), _) => {
                drop(tell.send(result.map(|()| unreachable!("an answer has data"))));
            }
        }
    }
}

impl Clerk for Reading {
    type Order = Order;

    fn on_order(&mut self, desk: &mut Desk, io: &mut dyn Driver, order: Order) {
        match order {
            Order::Changes(from, after, tell) => {
                let op = HostOp::Changes { from, after };
                self.begin(desk, io, op, UnderWay::Changes(tell));
            }
            Order::Read(range, tell) => self.starved.push_back((range, tell)),
            Order::End => {
                // Reads that still wait for a buffer could only fail.
                self.starved.clear();
                if !desk.volumes.detach(io, self.view) {
                    desk.over = true;
                }
            }
        }
    }

    fn feed(&mut self, desk: &mut Desk, io: &mut dyn Driver) {
        while let Some((range, _)) = self.starved.front() {
            let range = *range;
            let Some(into): Option<BufMut> = io.arena().take(range.blocks().0 * BLOCK_BYTES) else {
                return;
            };
            let (_, tell) = self.starved.pop_front().expect("just seen");
            let op = HostOp::Read { range, into };
            self.begin(desk, io, op, UnderWay::Read(tell));
        }
    }

    fn on_event(&mut self, desk: &mut Desk, event: VolumeEvent) {
        match event {
            VolumeEvent::Attached { .. } => {
                if let Some(tell) = self.opened.take() {
                    drop(tell.send(Ok(())));
                }
            }
            VolumeEvent::AttachFailed {
                why, stores_needed, ..
            } => {
                let stores: Vec<String> = stores_needed.iter().map(ToString::to_string).collect();
                let needed = if stores.is_empty() {
                    why.to_string()
                } else {
                    format!(
                        "no store of some shard has it; one of these is needed: {}",
                        stores.join(", ")
                    )
                };
                if let Some(tell) = self.opened.take() {
                    drop(tell.send(Err(needed)));
                }
                desk.over = true;
            }
            VolumeEvent::HostDone {
                id, result, buffer, ..
            } => self.end(id, result.map_err(|fault| fault.to_string()), buffer),
            VolumeEvent::Detached { .. } => desk.over = true,
            VolumeEvent::Transition { .. } => {} // which stores are read
            VolumeEvent::AskMetad(_)
            | VolumeEvent::Remember { .. }
            | VolumeEvent::Snapshot(_)
            | VolumeEvent::Failed { .. }
            | VolumeEvent::Progress { .. }
            | VolumeEvent::Resilvered { .. } => unreachable!("not of a view"),
        }
    }
}
