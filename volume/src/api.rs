//! What a program (clientd, ubs-bench) and this crate say to each other.

use crate::core::{
    AttachFault, FailReason, HostFault, PresentBlocks, Progress, Resilvered, StoreState, TraceEvent,
};
use reactor::{Buf, BufMut};
use shardmap::generations::{SnapshotNews, VolumeGenerations};
use shardmap::grant::{AttachGrant as Granted, IsrAnswer, MembershipRequest, SliceAddress};
use shardmap::map::VolumeMap;
use shardmap::units::{
    BlockRange, Epoch, Generation, Incarnation, Life, MembershipSeq, Nsid, RegionIndex, StoreId,
    VolumeId,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// How to reach one slice of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlicePath {
    pub nsid: Nsid,
    pub address: SocketAddr,
    /// Its storaged's subsystem. Slices with the same address and subsystem share an association.
    pub subsystem_nqn: String,
    /// The last life that metad was told of its store; zero: none.
    pub life: Life,
    pub leaving: bool,
}

impl From<SliceAddress> for SlicePath {
    fn from(slice: SliceAddress) -> Self {
        Self {
            nsid: slice.nsid,
            address: slice.address,
            subsystem_nqn: slice.subsystem_nqn,
            life: Life::default(),
            leaving: slice.leaving,
        }
    }
}

#[derive(Clone, Debug)]
pub struct AttachGrant {
    pub volume: VolumeId,
    pub map: VolumeMap,
    pub epoch: Epoch,
    /// Version of the membership.
    pub seq: MembershipSeq,
    pub isr: BTreeSet<StoreId>,
    /// False after a disaster restore of metad: the stores' stamps decide what is in sync.
    pub verified: bool,
    /// Stores that will never answer, and are not asked for their stamps.
    pub given_up: BTreeSet<StoreId>,
    /// `Some` if what uses the volume has outlived the client before us: what that one was told by
    /// [`VolumeEvent::Remember`] last. Only stores with these incarnations are trusted then.
    pub survived: Option<BTreeMap<StoreId, Incarnation>>,
    pub generations: VolumeGenerations,
    /// Proof for the stores that metad minted the epoch.
    pub ticket: [u8; 32],
    /// One entry per store of the map.
    pub slices: BTreeMap<StoreId, SlicePath>,
    pub options: VolumeOptions,
    /// Not the volume is attached but this snapshot of it opened, as [`ViewGrant`] does.
    pub view: Option<Generation>,
}

impl AttachGrant {
    /// What metad granted, with the knobs of this program; the least number of in-sync stores is
    /// metad's.
    pub fn new(granted: Granted, options: VolumeOptions) -> Self {
        let lives = granted.lives;
        let path = |slice: SliceAddress| {
            let store = slice.store;
            let mut path = SlicePath::from(slice);
            path.life = lives.get(&store).copied().unwrap_or_default();
            (store, path)
        };
        Self {
            volume: granted.volume,
            map: granted.map,
            epoch: granted.epoch,
            seq: granted.seq,
            isr: granted.isr,
            verified: granted.verified,
            given_up: granted.given_up,
            survived: None,
            generations: granted.generations,
            ticket: [0; 32],
            slices: granted.slices.into_iter().map(path).collect(),
            options: VolumeOptions {
                min_in_sync: granted.min_in_sync,
                ..options
            },
            view: granted.view,
        }
    }
}

#[derive(Clone, Debug)]
pub struct ViewGrant {
    /// The view's own identity, chosen by who opens it: other than that of any volume or view here.
    pub id: VolumeId,
    /// Shape and stores of the snapshot's volume.
    pub map: VolumeMap,
    /// The snapshot, which metad knows to be complete.
    pub generation: Generation,
    /// One entry per store of the map.
    pub slices: BTreeMap<StoreId, SlicePath>,
    /// How long to wait until every shard has a store that answers, in milliseconds.
    pub attach_wait_ms: u64,
}

impl ViewGrant {
    /// The view that an attachment stands for; `None`: it attaches the volume itself.
    pub fn of(grant: &AttachGrant) -> Option<Self> {
        let generation = grant.view?;
        Some(Self {
            id: grant.volume,
            map: grant.map.clone(),
            generation,
            slices: grant.slices.clone(),
            attach_wait_ms: grant.options.attach_wait_ms,
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeOptions {
    /// IO to a shard is held while fewer in-sync stores than this hold it. At least 1.
    pub min_in_sync: u8,
    /// How long a member may be without a session before it is removed, in milliseconds.
    pub degrade_grace_ms: u64,
    /// How long an attach waits for members to answer, in milliseconds.
    pub attach_wait_ms: u64,
    /// How long a member may keep a write or flush waiting that others have done before it is
    /// removed, in milliseconds; zero is for ever.
    pub slow_ms: u64,
    /// Whether members that do not answer are always removed from the in-sync set. False for a volume that no host
    /// uses: they are then removed only to complete a pending snapshot (rule H3).
    pub may_shrink: bool,
    /// Resilver speed limit in bytes per second; zero is none.
    pub resilver_bytes_per_s_max: u64,
    /// How long after a write marks are cleaned, in milliseconds; zero is never.
    pub stable_period_ms: u64,
}

impl Default for VolumeOptions {
    fn default() -> Self {
        Self {
            min_in_sync: 1,
            degrade_grace_ms: 300,
            attach_wait_ms: 3_000,
            slow_ms: 3_000,
            may_shrink: true,
            resilver_bytes_per_s_max: 0,
            stable_period_ms: 45_000,
        }
    }
}

/// A request of the host. `id` is the caller's, unique per volume while the request is outstanding.
#[derive(Debug)]
pub struct HostRequest {
    pub volume: VolumeId,
    pub id: u64,
    pub op: HostOp,
}

/// What a host can ask for. Reads and writes: at most [`crate::limits::IO_BLOCKS_MAX`] blocks;
/// discard and zero: at most [`crate::limits::ZERO_BLOCKS_MAX`].
#[derive(Debug)]
pub enum HostOp {
    /// Read into a window of exactly the range's length.
    Read { range: BlockRange, into: BufMut },
    /// Write a window of exactly the range's length. Its bytes are stable: they are sent to every
    /// replica from here.
    Write {
        range: BlockRange,
        data: Buf,
        fua: bool,
    },
    /// Everything completed before is durable on completion.
    Flush,
    /// The range reads as zeroes from now on; space is given back.
    Discard { range: BlockRange },
    /// The range reads as zeroes from now on.
    Zero {
        range: BlockRange,
        no_unmap: bool,
        fua: bool,
    },
    /// Which blocks of 16 regions (64 MiB) may differ from an earlier snapshot, according to the maps; no data is
    /// read. The answer is [`HostBuffer::Changes`]. Of an attached volume `after` must be zero, which asks for its
    /// allocated blocks.
    Changes {
        from: RegionIndex,
        /// The earlier snapshot; zero: one in which everything reads as zeroes.
        after: Generation,
    },
}

/// A request that was not taken, with the request.
#[derive(Debug, thiserror::Error)]
#[error("host request not taken: {why}")]
pub struct NotTaken {
    pub request: HostRequest,
    pub why: NotTakenWhy,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotTakenWhy {
    #[error("the volume is not attached here")]
    UnknownVolume,
    /// [`crate::limits::HOST_OPS_MAX`] requests are outstanding: come again when one ended.
    #[error("too many requests are outstanding")]
    Full,
    #[error("the buffer's length differs from the range's")]
    BufferLength,
    #[error("the volume is not a view of a snapshot")]
    NotAView,
}

#[derive(Debug)]
pub enum HostBuffer {
    Read(BufMut),
    /// Of a write. Other windows of it may still be in flight to a replica that was removed.
    Write(Buf),
    /// The answer to a request for changes, if it ended well.
    Changes(PresentBlocks),
    None,
}

/// metad's answer to [`VolumeEvent::AskMetad`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetadAnswer {
    pub volume: VolumeId,
    /// The attachment that asked: each counts its requests from the same number on, and an answer may
    /// come after the next has begun.
    pub epoch: Epoch,
    pub request: u64,
    pub verdict: MetadVerdict,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MetadVerdict {
    /// Recorded (now, or already by an earlier sending of the same request).
    Committed {
        seq: MembershipSeq,
        isr: BTreeSet<StoreId>,
    },
    /// Not recorded: our version was not the current one.
    Stale {
        seq: MembershipSeq,
        isr: BTreeSet<StoreId>,
    },
    Fenced,
    /// metad could not be asked or did not answer. The same request is asked again later.
    Unknown,
}

impl MetadAnswer {
    /// What metad has answered to the request; `None`: nothing.
    pub fn of(ask: MembershipRequest, answer: Option<IsrAnswer>) -> Self {
        let verdict = match answer {
            Some(IsrAnswer::Set(seq)) => MetadVerdict::Committed {
                seq,
                isr: ask.new_isr,
            },
            Some(IsrAnswer::Stale { seq, isr }) => MetadVerdict::Stale { seq, isr },
            Some(IsrAnswer::Fenced { .. }) => MetadVerdict::Fenced,
            None => MetadVerdict::Unknown,
        };
        Self {
            volume: ask.volume,
            epoch: ask.epoch,
            request: ask.request,
            verdict,
        }
    }
}

/// Why an attach has failed, for people, and what would help. `stores`: see [`VolumeEvent::AttachFailed`].
pub fn explain_attach(volume: VolumeId, why: AttachFault, stores: &BTreeSet<StoreId>) -> String {
    if stores.is_empty() {
        return why.to_string();
    }
    if let AttachFault::Forgotten(_) = why {
        let stores: Vec<String> = stores.iter().map(|s| s.disk().to_string()).collect();
        let stores = stores.join(" ");
        return format!(
            "{why}; if they are lost, `ubsctl store give-up {stores} --volume {volume}` lets it open with those that answer"
        );
    }
    let stores: Vec<String> = stores.iter().map(ToString::to_string).collect();
    format!("{why}; bring back one of: {}", stores.join(", "))
}

#[derive(Debug)]
pub enum VolumeEvent {
    HostDone {
        volume: VolumeId,
        id: u64,
        result: Result<(), HostFault>,
        /// Its buffer; a read's is filled if the result is `Ok`.
        buffer: HostBuffer,
    },
    /// The volume serves: the block device may appear.
    Attached { volume: VolumeId },
    AttachFailed {
        volume: VolumeId,
        why: AttachFault,
        /// The stores of which one is needed, if that is why, or that are to be given up.
        stores_needed: BTreeSet<StoreId>,
    },
    /// Ask metad to record another in-sync set for this epoch, or as verified what the stores have confirmed. Answer by
    /// `Volumes::on_metad`. A repetition keeps its number.
    AskMetad(MembershipRequest),
    /// Keep this where it outlives the process and not the machine, for [`AttachGrant::survived`];
    /// the first one before the device appears.
    Remember {
        volume: VolumeId,
        epoch: Epoch,
        /// Stores that hold all that was acknowledged, while their incarnation is this one.
        stores: BTreeMap<StoreId, Incarnation>,
    },
    /// Tell metad how far the snapshot is, until it has answered, under this epoch. Told again where metad is
    /// seen not to know, so a repetition must do no harm.
    Snapshot(SnapshotNews),
    /// A clean detach is done and the volume forgotten: tell metad.
    Detached { volume: VolumeId },
    /// The device must fail. Requests end with errors until `Volumes::detach`.
    Failed { volume: VolumeId, why: FailReason },
    Progress {
        volume: VolumeId,
        progress: Progress,
    },
    Resilvered {
        volume: VolumeId,
        record: Resilvered,
    },
    /// A transition, for logs and health reports.
    Transition { volume: VolumeId, what: TraceEvent },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeStatus {
    pub epoch: Epoch,
    /// Version of the membership.
    pub seq: MembershipSeq,
    pub isr: BTreeSet<StoreId>,
    pub generations: VolumeGenerations,
    pub serving: bool,
    pub regions_to_reconcile: u64,
    /// Grows as long as whatever brings stores up to date moves, be it copying or looking for what to copy.
    pub moves: u64,
    /// Attempts to bring a store up to date that were given up, in a row: nothing of them is left.
    pub vain_attempts: u32,
    /// In-sync stores that the volume moves away from.
    pub leavers: u32,
    pub stores: BTreeMap<StoreId, StoreStatus>,
    pub counters: VolumeCounters,
}

/// What one store of a volume looks like now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreStatus {
    pub state: StoreState,
    pub incarnation: Option<Incarnation>,
    /// Blocks it is known to have missed.
    pub dirty_blocks: u64,
    pub outstanding: u32,
}

/// Counters of a volume since its attach.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VolumeCounters {
    pub reads: u64,
    pub writes: u64,
    /// Host discards and zeroes that ended well.
    pub zeroes: u64,
    pub flushes: u64,
    pub faults: u64,
    pub read_bytes: u64,
    pub written_bytes: u64,
    /// Reads that were asked of another replica after a failure.
    pub read_failovers: u64,
    pub degrades: u64,
    pub resilvered_bytes: u64,
    pub metad_requests: u64,
    /// Commands to stores that were not data or flush.
    pub admin_commands: u64,
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::core::Members;

    #[test]
    fn stores_that_metad_has_forgotten_are_given_up_by_a_command_that_is_named() {
        let stores = [StoreId(1), StoreId(3)].into();
        let why = AttachFault::Forgotten(Members::EMPTY);
        let said = explain_attach(VolumeId([0; 16]), why, &stores);
        let command =
            "`ubsctl store give-up store-1 store-3 --volume 00000000-0000-0000-0000-000000000000`";
        assert!(said.contains(command), "{said}");
    }
}
