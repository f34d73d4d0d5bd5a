//! The messages between the control thread and a reactor thread: an `Order` goes to the reactor, and `News` comes back.

use crate::command_trace::Performed;
use crate::namespaces::Slices;
use crate::offline_resilver::Hosting;
use bytes::Bytes;
use control_state::Rollback;
use nvmf::target::Target;
use shardmap::dirty::BlockSet;
use shardmap::generations::{SnapshotNews, VolumeGenerations};
use shardmap::grant::MembershipRequest;
use shardmap::units::{BlockRange, Epoch, Lba, Nsid, VolumeId};
use std::fmt;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use storaged_core::heal::{Healing, Replicas};
use storaged_core::offline_resilver::Ending;
use storaged_core::{Request, SliceNews, StoreNews, reactor_of};
use store::{ScrubCounters, StoreFault, StoreUsage};
use volume::{AttachGrant, MetadAnswer, Progress, Resilvered, TraceEvent};

#[derive(Debug)]
pub enum Order {
    /// A request of the server's state machine.
    Request(Request),
    /// Attach a volume for an offline resilver, and perform the rollback if there is one. [`MaintenanceNews::Ended`]
    /// reports the end of the attachment.
    Maintain(Box<AttachGrant>, Option<Rollback>),
    /// Detach a volume that was attached for an offline resilver.
    LetGo(VolumeId),
    /// Drop at once a volume whose detach does not finish.
    Abandon(VolumeId),
    /// metad's current head and snapshots of a volume that is attached for an offline resilver.
    Generations(VolumeId, VolumeGenerations),
    /// metad's answer to [`MaintenanceNews::AskMetad`].
    Metad(MetadAnswer),
    /// A volume's slices according to metad. `None` means that metad did not answer or has no such volume.
    Replicas(VolumeId, Option<Replicas>),
    /// One step of the instant restore of a slice.
    Bring(Brought),
    /// Run a callback that inspects the reactor's state.
    Look(Look),
    /// Stop cleanly: accept no new commands, flush the stores and mark them clean.
    Stop,
}

impl Order {
    /// Routes the message to the reactors that need it: the one that owns its store, the first one (which runs the
    /// offline resilvers), or all of them.
    pub fn deal(self, reactors: usize) -> Vec<(usize, Self)> {
        let all = |one: &dyn Fn() -> Self| (0..reactors).map(|reactor| (reactor, one())).collect();
        match self {
            Self::Request(request) => match request.store_index() {
                Some(store) => vec![(reactor_of(store, reactors), Self::Request(request))],
                None => all(&|| Self::Request(request.clone())),
            },
            // A reactor that did not ask ignores the answer.
            Self::Replicas(volume, replicas) => all(&|| Self::Replicas(volume, replicas.clone())),
            Self::Bring(brought) => {
                vec![(
                    reactor_of(brought.store_index, reactors),
                    Self::Bring(brought),
                )]
            }
            Self::Stop => all(&|| Self::Stop),
            Self::Maintain(..)
            | Self::LetGo(_)
            | Self::Abandon(_)
            | Self::Generations(..)
            | Self::Metad(_)
            | Self::Look(_) => vec![(0, self)],
        }
    }
}

/// One step of an instant restore, addressed to a slice.
#[derive(Debug)]
pub struct Brought {
    /// The index of the slice's store.
    pub store_index: usize,
    /// The slice.
    pub nsid: Nsid,
    /// The step to perform.
    pub part: Part,
    /// The callback that receives the result.
    pub told: Told,
}

/// The steps of an instant restore.
#[derive(Clone, Debug)]
pub enum Part {
    /// Declares the contents of a range with [`store::LocalOp::Expect`]. The answer lists the blocks that are still
    /// missing. The empty range at block 0 begins an attempt, and makes the slice announce its waiting reads again.
    Expect {
        /// The range that is being declared.
        range: std::ops::Range<Lba>,
        /// The blocks that the backup has in that range.
        blocks: BlockSet,
    },
    /// Writes up to 32 blocks from the backup.
    Blocks {
        /// The blocks to write.
        range: BlockRange,
        /// Their contents.
        data: Bytes,
    },
    /// Finishes the restore.
    End,
    /// Checks that the slice still exists, while the backup is unavailable. A deleted slice needs no restore.
    Nothing,
}

type Hearer = dyn FnOnce(Result<BlockSet, StoreFault>) + Send;

/// A callback that receives the result of a restore step, on the reactor's thread.
pub struct Told(pub Box<Hearer>);

impl fmt::Debug for Told {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Told")
    }
}

/// The reactor's state that a callback can inspect, for metrics and status.
#[derive(Clone, Copy, Debug)]
pub struct Figures<'a> {
    pub slices: &'a Slices,
    pub target: &'a Target,
    /// The volumes that are attached for an offline resilver.
    pub hosting: &'a Hosting,
    /// The state of the healing of corrupt blocks.
    pub healing: Option<&'a Healing>,
    pub reactor: reactor::Counters,
}

type Looker = dyn FnOnce(Figures<'_>) + Send;

/// A callback that inspects the reactor's state once, on the reactor's thread.
pub struct Look(pub Box<Looker>);

impl fmt::Debug for Look {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Look")
    }
}

#[derive(Debug)]
pub enum News {
    /// An event of the store with this index in the configuration.
    Store(usize, StoreNews),
    Slice(Nsid, SliceNews),
    Listening {
        address: std::net::SocketAddr,
    },
    /// Asks for the slices of a volume, to heal one of its blocks. Answered by [`Order::Replicas`]. Only one lookup is
    /// pending at a time, and it is repeated if no answer arrives.
    FindReplicas(VolumeId),
    /// A request is waiting for these blocks of an instant restore.
    Awaited(Nsid, BlockRange),
    /// An event of an offline resilver. Losing one is harmless, because the volume repeats its requests and its status
    /// is polled.
    Maintenance(MaintenanceNews),
    /// A store has executed a command. Sent only if
    /// [`Storaged::recording_commands`](crate::Storaged::recording_commands) enabled it.
    Performed(Performed),
}

/// An event of a volume that is attached for an offline resilver.
#[derive(Debug)]
pub enum MaintenanceNews {
    /// The volume's status has changed.
    Changed {
        volume: VolumeId,
        /// The state transition, if there was one, for the log.
        what: Option<TraceEvent>,
    },
    /// Asks metad to change the in-sync set. The answer returns as [`Order::Metad`].
    AskMetad(MembershipRequest),
    /// The progress of a snapshot, which metad must record under the given epoch.
    Snapshot(SnapshotNews),
    Progress {
        volume: VolumeId,
        progress: Progress,
    },
    Resilvered {
        volume: VolumeId,
        record: Resilvered,
    },
    Rolling {
        volume: VolumeId,
        /// The progress of the rollback, in percent.
        percent: u64,
    },
    /// The rollback is durable, and metad must record it under this epoch.
    RolledBack {
        volume: VolumeId,
        epoch: Epoch,
        rollback: Rollback,
    },
    Ended {
        volume: VolumeId,
        how: Ending,
    },
}

/// Sends an event to the control thread. Returns false if that thread is gone.
pub type Tell = Box<dyn FnMut(News) -> bool>;

/// A store's usage statistics. The reactor publishes them as they change, and the control thread reads them for its
/// reports without waking the reactor.
#[derive(Debug, Default)]
pub struct Fill {
    used_bytes: AtomicU64,
    capacity_bytes: AtomicU64,
    metadata_percent: AtomicU8,
    spoiled_blocks: AtomicU64,
    scrub: ScrubFigures,
}

/// The scrub statistics that are reported to metad.
#[derive(Debug, Default)]
struct ScrubFigures {
    passes: AtomicU64,
    pass_blocks: AtomicU64,
    bad_blocks: AtomicU64,
}

impl Fill {
    /// Publishes the space usage. Called by the reactor.
    pub(crate) fn publish(&self, usage: StoreUsage) {
        // The values are only reported, and each is valid by itself, so they need no ordering.
        self.used_bytes
            .store(usage.capacity_bytes - usage.free_bytes, Ordering::Relaxed);
        self.capacity_bytes
            .store(usage.capacity_bytes, Ordering::Relaxed);
        let percent = u64::from(usage.pages_used) * 100 / u64::from(usage.pages.max(1));
        let percent = u8::try_from(percent).unwrap_or(100);
        self.metadata_percent.store(percent, Ordering::Relaxed);
    }

    /// Publishes the number of corrupt blocks that are not healed yet. Called by the reactor.
    pub(crate) fn publish_spoiled(&self, blocks: u64) {
        self.spoiled_blocks.store(blocks, Ordering::Relaxed);
    }

    /// Publishes the scrub statistics. Called by the reactor.
    pub(crate) fn publish_scrub(&self, scrub: ScrubCounters) {
        let bad = scrub.unreadable + scrub.rotten;
        self.scrub.passes.store(scrub.passes, Ordering::Relaxed);
        self.scrub
            .pass_blocks
            .store(scrub.pass_blocks, Ordering::Relaxed);
        self.scrub.bad_blocks.store(bad, Ordering::Relaxed);
    }

    /// Returns the number of completed scrub passes, of blocks read in the current pass, and of bad blocks found.
    pub fn scrub(&self) -> (u64, u64, u64) {
        let read = |figure: &AtomicU64| figure.load(Ordering::Relaxed);
        let scrub = &self.scrub;
        (
            read(&scrub.passes),
            read(&scrub.pass_blocks),
            read(&scrub.bad_blocks),
        )
    }

    /// Returns the number of corrupt blocks that are not healed yet.
    pub fn spoiled_blocks(&self) -> u64 {
        self.spoiled_blocks.load(Ordering::Relaxed)
    }

    /// Returns the percentage of the store's metadata pages that are in use.
    pub fn metadata_percent(&self) -> u8 {
        self.metadata_percent.load(Ordering::Relaxed)
    }

    pub fn read(&self) -> (u64, u64) {
        (
            self.used_bytes.load(Ordering::Relaxed),
            self.capacity_bytes.load(Ordering::Relaxed),
        )
    }
}
