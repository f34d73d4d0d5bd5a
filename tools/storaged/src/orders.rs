//! What control and the reactor thread say to each other.

use crate::healing::{Healing, Replicas};
use crate::hosting::Hosting;
use crate::maintenance::Ending;
use crate::namespaces::Slices;
use crate::performed::Performed;
use bytes::Bytes;
use control_state::Rollback;
use nvmf::target::Target;
use server::{Request, SliceNews, StoreNews, reactor_of};
use shardmap::dirty::BlockSet;
use shardmap::generations::{SnapshotNews, VolumeGenerations};
use shardmap::grant::MembershipRequest;
use shardmap::units::{BlockRange, Epoch, Lba, Nsid, VolumeId};
use std::fmt;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use store::{ScrubCounters, StoreFault, StoreUsage};
use volume::{AttachGrant, MetadAnswer, Progress, Resilvered, TraceEvent};

#[derive(Debug)]
pub enum Order {
    /// What the server's core wants of it.
    Request(Request),
    /// Bring a volume up to date, and roll it back. Answered by [`MaintenanceNews::Ended`] when that is over.
    Maintain(Box<AttachGrant>, Option<Rollback>),
    /// Detach a volume that was to be brought up to date.
    LetGo(VolumeId),
    /// Let go at once of a volume whose detach does not end.
    Abandon(VolumeId),
    /// Head and snapshots of a volume that is brought up to date, as metad has them now.
    Generations(VolumeId, VolumeGenerations),
    /// metad has answered [`MaintenanceNews::AskMetad`].
    Metad(MetadAnswer),
    /// The slices of a volume, as metad has them; `None`: it does not answer, or has no such volume.
    Replicas(VolumeId, Option<Replicas>),
    /// Something of the backup that the volume of a slice is restored from.
    Bring(Brought),
    /// Let somebody look at the figures.
    Look(Look),
    /// Stop in order: nothing new, stores flushed and marked clean.
    Stop,
}

impl Order {
    /// Who is to have it of a server's reactors: the one that has its store; the first one, which brings volumes up to
    /// date; or all.
    pub fn deal(self, reactors: usize) -> Vec<(usize, Self)> {
        let all = |one: &dyn Fn() -> Self| (0..reactors).map(|reactor| (reactor, one())).collect();
        match self {
            Self::Request(request) => match request.store_index() {
                Some(store) => vec![(reactor_of(store, reactors), Self::Request(request))],
                None => all(&|| Self::Request(request.clone())),
            },
            // Who has not asked does not mind.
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

/// What a slice is given of the backup that its volume is restored from.
#[derive(Debug)]
pub struct Brought {
    /// Its store, by its place.
    pub store_index: usize,
    /// The slice.
    pub nsid: Nsid,
    /// What it is given.
    pub part: Part,
    /// Hears what became of it.
    pub told: Told,
}

/// One step of what is brought.
#[derive(Clone, Debug)]
pub enum Part {
    /// [`store::LocalOp::Expect`]: the answer lists the blocks that are still missing. The empty range at block 0
    /// begins an attempt, and makes the slice announce the reads that are waiting again.
    Expect {
        /// The range that is known from now on.
        range: std::ops::Range<Lba>,
        /// What the backup has there.
        blocks: BlockSet,
    },
    /// Some blocks, at most 32.
    Blocks {
        /// Where.
        range: BlockRange,
        /// What they hold.
        data: Bytes,
    },
    /// That was all.
    End,
    /// Nothing can be had for a while: a slice that is gone needs nothing more.
    Nothing,
}

type Hearer = dyn FnOnce(Result<BlockSet, StoreFault>) + Send;

/// Hears an answer, on the reactor's thread.
pub struct Told(pub Box<Hearer>);

impl fmt::Debug for Told {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Told")
    }
}

/// What there is to look at.
#[derive(Clone, Copy, Debug)]
pub struct Figures<'a> {
    pub slices: &'a Slices,
    pub target: &'a Target,
    /// Volumes that are brought up to date.
    pub hosting: &'a Hosting,
    /// Spoiled blocks.
    pub healing: Option<&'a Healing>,
    pub reactor: reactor::Counters,
}

type Looker = dyn FnOnce(Figures<'_>) + Send;

/// Somebody who looks at the figures, once, on the reactor's thread.
pub struct Look(pub Box<Looker>);

impl fmt::Debug for Look {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Look")
    }
}

#[derive(Debug)]
pub enum News {
    /// Of a store, by its place in the configuration.
    Store(usize, StoreNews),
    Slice(Nsid, SliceNews),
    Listening {
        address: std::net::SocketAddr,
    },
    /// A block is to be healed: metad is to name the slices of its volume. Answered by
    /// [`Order::Replicas`]; one at a time, and again if no answer comes.
    FindReplicas(VolumeId),
    /// Somebody waits for blocks of the backup that a slice's volume is restored from.
    Awaited(Nsid, BlockRange),
    /// Of a volume that is brought up to date. What is lost of it on the way is made good for: the
    /// volume repeats what it asks for, and is looked at.
    Maintenance(MaintenanceNews),
    /// A store has done a command; only where [`Storaged::recording_commands`](crate::Storaged::recording_commands) asks for it.
    Performed(Performed),
}

/// News of a volume that is brought up to date.
#[derive(Debug)]
pub enum MaintenanceNews {
    /// It changed in a way that its status shows.
    Changed {
        volume: VolumeId,
        /// The transition, if it was one; for logs.
        what: Option<TraceEvent>,
    },
    /// Ask metad for another in-sync set; the answer goes back as [`Order::Metad`].
    AskMetad(MembershipRequest),
    /// How far a snapshot is: metad is to record it, under this epoch.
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
        /// How far it is, in hundredths.
        percent: u64,
    },
    /// It is rolled back, durably: metad is to record it, under this epoch.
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

/// Takes news to control; false if control is gone.
pub type Tell = Box<dyn FnMut(News) -> bool>;

/// A store's fill, published by the reactor whenever it changes and read by control when it reports:
/// reporting wakes nobody.
#[derive(Debug, Default)]
pub struct Fill {
    used_bytes: AtomicU64,
    capacity_bytes: AtomicU64,
    metadata_percent: AtomicU8,
    spoiled_blocks: AtomicU64,
    scrub: ScrubFigures,
}

/// What a store's scrub has done, as far as it is reported.
#[derive(Debug, Default)]
struct ScrubFigures {
    passes: AtomicU64,
    pass_blocks: AtomicU64,
    bad_blocks: AtomicU64,
}

impl Fill {
    /// The reactor's side.
    pub(crate) fn publish(&self, usage: StoreUsage) {
        // Two figures for a report: each is right by itself, they need no order between them.
        self.used_bytes
            .store(usage.capacity_bytes - usage.free_bytes, Ordering::Relaxed);
        self.capacity_bytes
            .store(usage.capacity_bytes, Ordering::Relaxed);
        let percent = u64::from(usage.pages_used) * 100 / u64::from(usage.pages.max(1));
        let percent = u8::try_from(percent).unwrap_or(100);
        self.metadata_percent.store(percent, Ordering::Relaxed);
    }

    /// The reactor's side: blocks of the store that are not what was written, and not healed yet.
    pub(crate) fn publish_spoiled(&self, blocks: u64) {
        self.spoiled_blocks.store(blocks, Ordering::Relaxed);
    }

    /// The reactor's side.
    pub(crate) fn publish_scrub(&self, scrub: ScrubCounters) {
        let bad = scrub.unreadable + scrub.rotten;
        self.scrub.passes.store(scrub.passes, Ordering::Relaxed);
        self.scrub
            .pass_blocks
            .store(scrub.pass_blocks, Ordering::Relaxed);
        self.scrub.bad_blocks.store(bad, Ordering::Relaxed);
    }

    /// Passes of the scrub that have ended, blocks read in the one that is under way, and blocks found bad.
    pub fn scrub(&self) -> (u64, u64, u64) {
        let read = |figure: &AtomicU64| figure.load(Ordering::Relaxed);
        let scrub = &self.scrub;
        (
            read(&scrub.passes),
            read(&scrub.pass_blocks),
            read(&scrub.bad_blocks),
        )
    }

    /// Blocks that are not what was written, and not healed yet.
    pub fn spoiled_blocks(&self) -> u64 {
        self.spoiled_blocks.load(Ordering::Relaxed)
    }

    /// Of the store's metadata pages that are in use.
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
