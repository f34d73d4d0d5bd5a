//! Reads a snapshot, and lists its changes, directly from the storage servers.
//!
//! The reader does not attach the volume, so the host that uses it is not disturbed and may even be offline. When a
//! request stalls or gets a medium error, the reader asks metad where the volume is now and reconnects if its replicas
//! have changed. A request fails only if it gets no answer for the whole timeout, if no replica can read its data, or
//! if the snapshot is deleted.

mod connector;
mod incremental_set;
mod location;
pub mod ring;
mod session;
pub mod volume_thread;

pub use connector::Connector;
pub use incremental_set::{ChangedBlocks, list_changed_blocks, runs};
pub use location::{map_for_reads, path_for_reads};

use control_api::client::{MetadClient, MetadError};
use control_api::{SnapshotView, VolumeView};
use futures::stream::Stream;
use location::Location;
use session::{OpenError, Reply, Request, Session};
use shardmap::dirty::BlockSet;
use shardmap::units::{BLOCK_BYTES, BlockRange, Generation, Lba, RegionIndex, VolumeId};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use volume::limits::VIEW_TIMEOUT_MS;
use volume::{HostFault, PresentBlocks};

/// The maximum number of reads that a caller may have outstanding.
pub const READS_MAX: usize = 16;
/// How long a request waits before the reader asks metad, and the minimum time between two such lookups.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(1);
/// How long one attempt to connect may take. The volume may have moved by then.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a lookup may take, including the attempt to connect.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum Fault {
    #[error(transparent)]
    Metad(#[from] MetadError),
    /// The snapshot cannot be read from the storage servers.
    #[error("{0}")]
    StorageServers(String),
    #[error("no replica can read all of the {} bytes at offset {}", .0.len_bytes(), .0.offset_bytes())]
    Unreadable(BlockRange),
}

/// A snapshot that is open for reading.
#[derive(Debug)]
pub struct SnapshotReader {
    client: MetadClient,
    volume: VolumeId,
    volume_name: String,
    snapshot_name: String,
    generation: Generation,
    size_blocks: u64,
    connector: Connector,
    stall_timeout: Duration,
    /// Replaced when the volume has moved. Outstanding requests are then sent again.
    session: watch::Sender<Rc<Session>>,
    /// Stalled requests share their lookups through this time, not through a lock: a request in a buffered stream may
    /// not be polled for a long time, and must not block the others meanwhile.
    next_lookup: Cell<Instant>,
    /// Until this time, a medium error needs no new lookup. A snapshot may have many unreadable blocks.
    replicas_known_until: Cell<Instant>,
    /// The volume's snapshots at the last lookup.
    snapshots: RefCell<Option<BTreeSet<Generation>>>,
    /// The changed blocks that were listed as discarded or zeroed, and so need not be read.
    zeroed: RefCell<BlockSet>,
}

impl SnapshotReader {
    /// Opens a complete snapshot. Waits up to `timeout` for a store of every shard. Later requests wait for the same
    /// time, and for at least 30 seconds.
    pub async fn open(
        client: &MetadClient,
        timeout: Duration,
        volume: &VolumeView,
        snapshot: &SnapshotView,
    ) -> Result<Self, Fault> {
        if volume.unfinished.affects(snapshot.generation) {
            return Err(Fault::StorageServers(format!(
                "snapshot {0}@{1} may have partial contents, because a rollback, import or restore did not finish; \
                 see `ubsctl volume explain {0}`",
                volume.name, snapshot.name
            )));
        }
        let connector = Connector::for_reader(client).await?;
        let session = connect(client, timeout, volume, snapshot, &connector).await?;
        Ok(Self {
            client: client.clone(),
            volume: volume.id,
            volume_name: volume.name.clone(),
            snapshot_name: snapshot.name.clone(),
            generation: snapshot.generation,
            size_blocks: snapshot.blocks(volume),
            connector,
            stall_timeout: timeout.max(Duration::from_millis(VIEW_TIMEOUT_MS)),
            session: watch::Sender::new(Rc::new(session)),
            next_lookup: Cell::new(Instant::now()),
            replicas_known_until: Cell::new(Instant::now()),
            snapshots: RefCell::new(None),
            zeroed: RefCell::default(),
        })
    }

    /// Returns the blocks that may differ from the earlier snapshot `after`, in ascending order. Generation zero stands
    /// for a snapshot of zeroes. The list starts up to 64 MiB before `from`. Empty ranges cost no requests.
    pub fn changed_blocks(
        &self,
        after: Generation,
        from: Lba,
    ) -> impl Stream<Item = Result<ChangedBlocks, Fault>> {
        let ask = move |from| async move {
            let found = self.request_window(after, from).await?;
            self.zeroed.borrow_mut().merge(&found.zeroed);
            Ok(found)
        };
        incremental_set::list_changed_blocks(from, Lba(self.size_blocks), ask)
    }

    /// Returns a block from which the snapshot has only zeroes. This reads the stores' extent maps, but no data.
    pub async fn data_end(&self) -> Result<Lba, Fault> {
        let ask = move |from| self.request_window(Generation(0), from);
        incremental_set::find_data_end(Lba(self.size_blocks), ask).await
    }

    async fn request_window(
        &self,
        after: Generation,
        from: RegionIndex,
    ) -> Result<PresentBlocks, Fault> {
        let answer = self.request(after, move |reply| Request::Changes(from, after, reply));
        let unreadable = || Fault::StorageServers(HostFault::Medium.to_string());
        answer.await?.ok_or_else(unreadable)
    }

    /// Reads at most 32 blocks.
    pub async fn read(&self, range: BlockRange) -> Result<Vec<u8>, Fault> {
        if self.zeroed.borrow().contains_all(range) {
            return Ok(vec![0; (range.blocks().0 * BLOCK_BYTES) as usize]);
        }
        let request = |reply| Request::Read(range, reply);
        self.request(Generation(0), request)
            .await?
            .ok_or(Fault::Unreadable(range))
    }

    /// Sends a request until it is answered. It needs the snapshot `base` as well, unless that is zero. Returns
    /// `None` after a medium error on every replica.
    async fn request<T>(
        &self,
        base: Generation,
        request: impl Fn(Reply<T>) -> Request,
    ) -> Result<Option<T>, Fault> {
        let mut sessions = self.session.subscribe();
        let mut stalled = Duration::ZERO;
        loop {
            let session = Rc::clone(&sessions.borrow_and_update());
            let answer = tokio::select! {
                biased;
                answer = session.send(&request) => answer?,
                _ = sessions.changed() => continue,
                // Boxed, because the future of a lookup is large and that of a request is moved around.
                fault = async { Box::pin(self.watch_stall(base, &mut stalled)).await } => return Err(fault),
            };
            match answer {
                Ok(answer) => return Ok(Some(answer)),
                Err(HostFault::Medium) => {
                    if Box::pin(self.has_all_replicas(&session)).await {
                        return Ok(None);
                    }
                }
                // The session has timed out waiting for a store; send the request again.
                Err(HostFault::Failed) => {}
                Err(fault) => return Err(Fault::StorageServers(fault.to_string())),
            }
        }
    }

    /// Returns whether a session still has the volume's replicas. One that was added since may have the data.
    async fn has_all_replicas(&self, session: &Rc<Session>) -> bool {
        if Instant::now() >= self.replicas_known_until.get() {
            if let Err(why) = self.try_to_follow_volume().await {
                tracing::warn!(volume = self.volume_name, %why, "cannot look for new replicas of unreadable blocks");
            }
            self.replicas_known_until
                .set(Instant::now() + LOOKUP_INTERVAL);
        }
        Rc::ptr_eq(session, &self.session.borrow())
    }

    /// Tracks the volume's location while a request is unanswered. Returns when the request must fail.
    async fn watch_stall(&self, base: Generation, stalled: &mut Duration) -> Fault {
        let mut lookup_error = String::new();
        while *stalled < self.stall_timeout {
            let started = Instant::now();
            sleep(LOOKUP_INTERVAL).await;
            if Instant::now() >= self.next_lookup.get() {
                self.next_lookup.set(Instant::now() + LOOKUP_INTERVAL);
                let fault = self.try_to_follow_volume().await.err();
                lookup_error = fault.map_or_else(String::new, |fault| format!(" ({fault})"));
            }
            if let Some(fault) = self.check_deleted(base) {
                return fault;
            }
            // The caller may have stopped polling, for example on a full pipe. That time is not a stall of the stores.
            *stalled += started.elapsed().min(LOOKUP_INTERVAL + LOOKUP_TIMEOUT);
        }
        Fault::StorageServers(format!(
            "no store of {0}@{1} has answered for {2} s{lookup_error}; see `ubsctl volume explain {0}`",
            self.volume_name,
            self.snapshot_name,
            self.stall_timeout.as_secs()
        ))
    }

    async fn try_to_follow_volume(&self) -> Result<(), Fault> {
        let silent = |_| Fault::StorageServers("metad does not answer".to_owned());
        let lookup = timeout(LOOKUP_TIMEOUT, self.follow_volume());
        lookup.await.map_err(silent)?
    }

    /// Asks metad where the volume is, and replaces the session if the volume has moved. The stall may also come from a
    /// rotation of the cluster key, so the credentials are refreshed too.
    async fn follow_volume(&self) -> Result<(), Fault> {
        self.connector.refresh(&self.client).await?;
        let snapshots = location::snapshots(&self.client, self.volume).await?;
        self.snapshots.replace(Some(snapshots));
        let location = Location::look_up(&self.client, self.volume).await?;
        let is_current = |location: &Location| self.session.borrow().location() == location;
        if is_current(&location) {
            return Ok(());
        }
        let session = Session::open(location, self.generation, &self.connector, CONNECT_TIMEOUT);
        let session = session
            .await
            .map_err(|reason| Fault::StorageServers(reason.to_string()))?;
        // Another request may have reconnected meanwhile.
        if !is_current(session.location()) {
            self.session.send_replace(Rc::new(session));
        }
        Ok(())
    }

    fn check_deleted(&self, base: Generation) -> Option<Fault> {
        let snapshots = self.snapshots.borrow();
        let snapshots = snapshots.as_ref()?;
        let name = format!("{}@{}", self.volume_name, self.snapshot_name);
        let deleted = if !snapshots.contains(&self.generation) {
            format!("snapshot {name}")
        } else if base != Generation(0) && !snapshots.contains(&base) {
            format!("the earlier snapshot that {name} is compared with")
        } else {
            return None;
        };
        let reason = format!("{deleted} was deleted while it was being read");
        Some(Fault::StorageServers(reason))
    }
}

/// Opens the first session. The volume may move between two attempts.
async fn connect(
    client: &MetadClient,
    timeout: Duration,
    volume: &VolumeView,
    snapshot: &SnapshotView,
    connector: &Connector,
) -> Result<Session, Fault> {
    let mut location = Location::of(client, volume).await?;
    let mut left = timeout;
    loop {
        let wait = left.min(CONNECT_TIMEOUT);
        left -= wait;
        match Session::open(location, snapshot.generation, connector, wait).await {
            Ok(session) => return Ok(session),
            Err(OpenError::StoresOffline(_)) if !left.is_zero() => {
                location = Location::look_up(client, volume.id).await?;
            }
            Err(reason) => {
                return Err(Fault::StorageServers(format!(
                    "cannot open {0}@{1}: {reason}; see `ubsctl volume explain {0}`",
                    volume.name, snapshot.name
                )));
            }
        }
    }
}
