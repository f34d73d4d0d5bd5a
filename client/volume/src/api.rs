//! The public interface of the replication client: the grants, requests and events that a program such as clientd or
//! ubs-bench exchanges with this crate.

use crate::TrustedReplicas;
use crate::core::{
    AttachFault, FailReason, HostFault, Intent, PresentBlocks, Progress, Resilvered, StoreState,
    TraceEvent,
};
use reactor::{Buf, BufMut};
use shardmap::generations::{SnapshotReport, VolumeGenerations};
use shardmap::grant::{
    AttachGrant as Granted, Equal, IsrResponse, MembershipRequest, SliceAddress,
};
use shardmap::map::VolumeMap;
use shardmap::units::{
    BlockRange, Epoch, Generation, Incarnation, MembershipSeq, Nsid, OpenId, RegionIndex,
    ReplicaId, VolumeId,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// How to reach one slice of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlicePath {
    pub nsid: Nsid,
    pub address: SocketAddr,
    /// The NVMe subsystem of the slice's storaged. Slices with the same address and subsystem share an association.
    pub subsystem_nqn: String,
    /// The store's last open ID that metad has recorded, or zero if there is none.
    pub open_id: OpenId,
    pub leaving: bool,
}

impl From<SliceAddress> for SlicePath {
    fn from(slice: SliceAddress) -> Self {
        Self {
            nsid: slice.nsid,
            address: slice.address,
            subsystem_nqn: slice.subsystem_nqn,
            open_id: OpenId::default(),
            leaving: slice.leaving,
        }
    }
}

#[derive(Clone, Debug)]
pub struct AttachGrant {
    pub volume: VolumeId,
    pub map: VolumeMap,
    pub epoch: Epoch,
    /// The version of the membership.
    pub seq: MembershipSeq,
    pub isr: BTreeSet<ReplicaId>,
    /// False after a disaster restore of metad. The membership stamps on the stores then decide which stores are in
    /// sync.
    pub verified: bool,
    /// Stores that were declared lost. The attach does not wait for their stamps.
    pub declared_lost: BTreeSet<ReplicaId>,
    /// `Some` if the application or device outlived the previous client. Holds the last
    /// [`VolumeEvent::SaveTakeoverState`] of that client; a store is trusted only if it still has the incarnation
    /// listed here.
    pub takeover: Option<TrustedReplicas>,
    /// The report of the previous holder's [`VolumeEvent::Released`], if this is the first grant since.
    pub equal: Option<Equal>,
    /// The device has outlived a release. It must not continue on a store that was reverted after this grant (rule B6).
    pub resumes_device: bool,
    pub generations: VolumeGenerations,
    /// metad's signed permission to use the volume under this epoch. Empty if the program has none or needs none.
    pub ticket: Vec<u8>,
    /// One entry per store of the map.
    pub slices: BTreeMap<ReplicaId, SlicePath>,
    pub options: VolumeOptions,
    /// If set, this snapshot is opened as a read-only view, as with [`ViewGrant`], and the volume itself is not
    /// attached.
    pub view: Option<Generation>,
}

impl AttachGrant {
    /// Combines metad's grant with the program's options. The minimum number of in-sync stores always comes from metad.
    pub fn new(granted: Granted, options: VolumeOptions) -> Self {
        let open_ids = granted.open_ids;
        let path = |slice: SliceAddress| {
            let store = slice.store;
            let mut path = SlicePath::from(slice);
            path.open_id = open_ids.get(&store).copied().unwrap_or_default();
            (store, path)
        };
        Self {
            volume: granted.volume,
            map: granted.map,
            epoch: granted.epoch,
            seq: granted.seq,
            isr: granted.isr,
            verified: granted.verified,
            declared_lost: granted.declared_lost,
            takeover: None,
            resumes_device: false,
            equal: granted.equal,
            generations: granted.generations,
            ticket: granted.ticket,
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
    /// The ID of the view, chosen by the caller. It must differ from that of every volume and view that is open here.
    pub id: VolumeId,
    /// The shape and the stores of the snapshot's volume.
    pub map: VolumeMap,
    /// The snapshot to read. metad must have recorded it as complete.
    pub generation: Generation,
    /// One entry per store of the map.
    pub slices: BTreeMap<ReplicaId, SlicePath>,
    /// How long to wait until every shard has a store that answers, in milliseconds.
    pub attach_wait_ms: u64,
    /// metad's signed permission to read the volume. Empty if the program has none or needs none.
    pub ticket: Vec<u8>,
}

impl ViewGrant {
    /// Returns the view that an attach grant asks for, or `None` if the grant attaches the volume itself.
    pub fn of(grant: &AttachGrant) -> Option<Self> {
        let generation = grant.view?;
        Some(Self {
            id: grant.volume,
            map: grant.map.clone(),
            generation,
            slices: grant.slices.clone(),
            attach_wait_ms: grant.options.attach_wait_ms,
            ticket: grant.ticket.clone(),
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeOptions {
    pub intent: Intent,
    /// IO to a shard is held while the shard has fewer in-sync replicas than this. At least 1.
    pub min_in_sync: u8,
    /// How long a member may be without a session before it is removed, in milliseconds.
    pub degrade_grace_ms: u64,
    /// How long a write waits for a full store before it fails with [`HostFault::NoSpace`], in milliseconds.
    pub space_wait_ms: u64,
    /// How long an attach waits for members to answer, in milliseconds.
    pub attach_wait_ms: u64,
    /// How long a member may take for a write or flush that the other members have completed before it is removed, in
    /// milliseconds. Zero disables the timeout.
    pub slow_ms: u64,
    /// Whether a store that persistently delays writes is reported as slow, and removed if enough replicas remain.
    /// False suits a volume with a deliberately distant replica. It has no effect if `slow_ms` is zero.
    pub remove_slow: bool,
    /// Whether members that do not answer are always removed from the in-sync set. False for a volume that no host
    /// uses: they are then removed only to complete a pending snapshot (rule H3).
    pub may_shrink: bool,
    /// The resilver speed limit in bytes per second. Zero means unlimited.
    pub resilver_bytes_per_s_max: u64,
    /// The share of the time in which a resilver runs beside a host that is always busy.
    pub resilver_share_percent: u8,
    /// How long after a write the write-intent bits are cleared, in milliseconds. Zero disables periodic clearing.
    pub stable_period_ms: u64,
    /// How much of the volume may keep its write-intent bits, in bytes. Beyond this, bits are cleared early.
    pub write_intent_bytes_max: u64,
    /// How much unflushed data is retained, in bytes, to be sent again to a store that loses its cache. With zero, the
    /// device fails if every replica of a shard does so.
    pub resend_bytes_max: u64,
}

impl Default for VolumeOptions {
    fn default() -> Self {
        Self {
            intent: Intent::Use,
            min_in_sync: 1,
            degrade_grace_ms: 300,
            space_wait_ms: 0,
            attach_wait_ms: 3_000,
            slow_ms: 3_000,
            remove_slow: true,
            may_shrink: true,
            resilver_bytes_per_s_max: 0,
            resilver_share_percent: crate::limits::RESILVER_SHARE_PERCENT_DEFAULT,
            stable_period_ms: 45_000,
            write_intent_bytes_max: crate::limits::WRITE_INTENT_BYTES_DEFAULT,
            resend_bytes_max: 0,
        }
    }
}

/// An IO request from the host. The caller chooses `id`, which must be unique among the volume's outstanding requests.
#[derive(Debug)]
pub struct HostRequest {
    pub volume: VolumeId,
    pub id: u64,
    pub op: HostOp,
}

/// The operations that a host can request. A read or write covers at most [`crate::limits::IO_BLOCKS_MAX`] blocks, and
/// a discard or write-zeroes at most [`crate::limits::ZERO_BLOCKS_MAX`].
#[derive(Debug)]
pub enum HostOp {
    /// Reads into a buffer that has exactly the length of the range.
    Read { range: BlockRange, into: BufMut },
    /// Writes a buffer that has exactly the length of the range. The buffer is immutable, so every replica receives the
    /// same bytes.
    Write {
        range: BlockRange,
        data: Buf,
        fua: bool,
    },
    /// Makes all previously completed writes durable.
    Flush,
    /// Makes the range read as zeroes and frees its space.
    Discard { range: BlockRange },
    /// Makes the range read as zeroes. With `no_unmap`, it also allocates the space.
    Zero {
        range: BlockRange,
        no_unmap: bool,
        fua: bool,
    },
    /// Makes reads of one block fail on every replica until it is overwritten. It is durable on completion.
    MarkLost { block: BlockRange },
    /// Finds the blocks in 16 regions (64 MiB) that may differ from an earlier snapshot, for example for an incremental
    /// backup. Only the extent maps are read, not the data. The result is [`HostBuffer::Changes`]. For an attached
    /// volume `after` must be zero, which returns the blocks that hold data.
    Changes {
        from: RegionIndex,
        /// The earlier snapshot. Zero stands for an empty volume, in which every block reads as zeroes.
        after: Generation,
    },
}

/// The error for a rejected request. It returns the request to the caller.
#[derive(Debug, thiserror::Error)]
#[error("the host request was rejected: {}", .reason)]
pub struct Rejected {
    pub request: HostRequest,
    pub reason: RejectReason,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RejectReason {
    #[error("the volume is not attached on this host")]
    UnknownVolume,
    /// [`crate::limits::HOST_OPS_MAX`] requests are outstanding. Retry after one has completed.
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
    /// The buffer of a write. Clones of it may be retained until a flush, or still be in flight to a replica that was
    /// removed. A write that has failed while it waited for space has none.
    Write(Buf),
    /// The result of a successful request for changed blocks.
    Changes(PresentBlocks),
    None,
}

/// metad's answer to [`VolumeEvent::AskMetad`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetadAnswer {
    pub volume: VolumeId,
    /// The epoch of the attachment that sent the request. Every attachment numbers its requests from the same start,
    /// and an answer can arrive after the next attachment has begun.
    pub epoch: Epoch,
    pub request: u64,
    pub verdict: MetadVerdict,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MetadVerdict {
    /// metad has recorded the change, now or when the same request was sent before.
    Committed {
        seq: MembershipSeq,
        isr: BTreeSet<ReplicaId>,
    },
    /// metad rejected the change, because the request was based on an outdated version.
    Stale {
        seq: MembershipSeq,
        isr: BTreeSet<ReplicaId>,
    },
    Fenced,
    /// metad was unreachable or did not answer. The same request is retried later.
    Unknown,
}

impl MetadAnswer {
    /// Converts metad's reply to a membership request. `None` means that metad did not answer.
    pub fn of(ask: MembershipRequest, answer: Option<IsrResponse>) -> Self {
        let verdict = match answer {
            Some(IsrResponse::Set(seq)) => MetadVerdict::Committed {
                seq,
                isr: ask.new_isr,
            },
            Some(IsrResponse::Stale { seq, isr }) => MetadVerdict::Stale { seq, isr },
            Some(IsrResponse::Fenced { .. }) => MetadVerdict::Fenced,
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

/// Returns a message for the operator that says why an attach failed and how to fix it. For `stores`, see
/// [`VolumeEvent::AttachFailed`].
pub fn explain_attach(
    volume: VolumeId,
    reason: AttachFault,
    stores: &BTreeSet<ReplicaId>,
) -> String {
    if stores.is_empty() {
        return reason.to_string();
    }
    if let AttachFault::UnknownStores(_) = reason {
        let stores: Vec<String> = stores.iter().map(|s| s.real_id().to_string()).collect();
        let stores = stores.join(" ");
        return format!(
            "{reason}; if they are lost, `ubsctl store give-up {stores} --volume {volume}` lets the volume attach \
             with the remaining stores"
        );
    }
    let stores: Vec<String> = stores.iter().map(ToString::to_string).collect();
    if let AttachFault::Outdated(_) = reason {
        return format!(
            "{reason} ({}); if a disk was reverted to an image, run `ubsctl volume accept-reverted {volume}`",
            stores.join(", ")
        );
    }
    format!(
        "{reason}; bring at least one of these stores online: {}",
        stores.join(", ")
    )
}

#[derive(Debug)]
pub enum VolumeEvent {
    HostDone {
        volume: VolumeId,
        id: u64,
        result: Result<(), HostFault>,
        /// The request's buffer. For a read, it holds the data if the result is `Ok`.
        buffer: HostBuffer,
    },
    /// A store has refused this write, which now waits for space without a buffer of the arena. The event is repeated
    /// after each retry that fails. `Volumes::cancel_wait` ends the wait.
    WaitsForSpace { volume: VolumeId, id: u64 },
    /// The volume serves IO, so the block device can be created.
    Attached { volume: VolumeId },
    AttachFailed {
        volume: VolumeId,
        reason: AttachFault,
        /// Depending on `reason`: the stores of which at least one must come back, or the stores to declare lost.
        stores_needed: BTreeSet<ReplicaId>,
    },
    /// The caller must ask metad to record a new in-sync set under this epoch, or to record as verified the membership
    /// found on the stores. The answer goes to `Volumes::on_metad`. A retry has the same request number.
    AskMetad(MembershipRequest),
    /// The takeover state for [`AttachGrant::takeover`]. The caller must save it where it survives a restart of the
    /// process but not a reboot, and must save the first one before it creates the device.
    SaveTakeoverState {
        volume: VolumeId,
        epoch: Epoch,
        /// The stores that hold every acknowledged write, for as long as they keep these incarnations.
        stores: TrustedReplicas,
    },
    /// The caller must report the progress of a snapshot to metad under this epoch, and retry until metad answers. The
    /// event is repeated if metad turns out not to have recorded it, so the report must be idempotent.
    Snapshot(SnapshotReport),
    /// A clean detach has finished and the volume is removed from this client. The caller must report that to metad.
    Detached { volume: VolumeId },
    /// `Volumes::release` has finished: every acknowledged write is durable, and the volume is removed from this
    /// client. The caller passes `equal` to metad.
    Released {
        volume: VolumeId,
        equal: Option<Equal>,
    },
    /// The stores of `Volumes::keep_associations` whose servers have no ready association. It follows each such call,
    /// and each change of the set.
    Reachability {
        volume: VolumeId,
        unreachable: BTreeSet<ReplicaId>,
    },
    /// The device must fail. All requests return errors until `Volumes::detach` is called.
    Failed {
        volume: VolumeId,
        reason: FailReason,
    },
    Progress {
        volume: VolumeId,
        progress: Progress,
    },
    Resilvered {
        volume: VolumeId,
        record: Resilvered,
    },
    /// A state transition, for logs and health reports.
    Transition { volume: VolumeId, what: TraceEvent },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeStatus {
    pub epoch: Epoch,
    /// The version of the membership.
    pub seq: MembershipSeq,
    pub isr: BTreeSet<ReplicaId>,
    pub generations: VolumeGenerations,
    pub serving: bool,
    pub regions_to_reconcile: u64,
    /// A progress counter for resilvers. It increases with every copy and with every range that is scanned for blocks
    /// to copy.
    pub resilver_steps: u64,
    /// The number of consecutive resilver attempts that were aborted without lasting progress.
    pub failed_attempts: u32,
    /// The number of in-sync stores that the volume is moving away from.
    pub leaving_stores: u32,
    /// The number of writes that wait for space.
    pub waiting_writes: usize,
    pub stores: BTreeMap<ReplicaId, StoreStatus>,
    pub counters: VolumeCounters,
}

/// The current status of one store of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreStatus {
    pub state: StoreState,
    pub incarnation: Option<Incarnation>,
    /// The number of blocks that the store is known to have missed.
    pub dirty_blocks: u64,
    pub outstanding: u32,
    /// The store has delayed writes, and has not been fast for long enough since. It may be in any state, because the
    /// volume keeps a slow store that it needs.
    pub slow: bool,
    /// The store is a member that has refused a write for lack of space, and has not had space since.
    pub full: bool,
    /// The client has asked metad to remove this member, and no longer reads from it.
    pub removal_requested: bool,
}

/// How the associations of one reactor are protected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SecurityStatus {
    /// The number of associations without authentication.
    pub plaintext: u32,
    /// The number of associations that are authenticated but not encrypted.
    pub clear: u32,
    pub encrypted: u32,
    /// How often an association was replaced because the policy or the certificate had changed.
    pub renewals: u64,
    pub tickets_refused: u64,
}

/// Counters of a volume since its attach.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VolumeCounters {
    pub reads: u64,
    pub writes: u64,
    /// Successful discards and write-zeroes of the host.
    pub zeroes: u64,
    pub flushes: u64,
    pub faults: u64,
    pub read_bytes: u64,
    pub written_bytes: u64,
    /// Reads that failed on one replica. Each is retried on another replica, if there is one.
    pub read_failovers: u64,
    /// Reads that were repeated on another replica, because the first one did not answer in time.
    pub reads_repeated: u64,
    pub degrades: u64,
    pub resilvered_bytes: u64,
    /// How often a store that had lost its cache was sent the unflushed writes again, and the size of those writes.
    pub resends: u64,
    pub resent_bytes: u64,
    /// The unflushed data that is retained now. Unlike the other counters, it also falls.
    pub retained_bytes: u64,
    pub metad_requests: u64,
    /// Commands to stores other than reads, writes and flushes.
    pub admin_commands: u64,
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::core::Members;

    #[test]
    fn the_error_for_stores_unknown_to_metad_names_the_command_that_declares_them_lost() {
        let stores = [ReplicaId(1), ReplicaId(3)].into();
        let reason = AttachFault::UnknownStores(Members::EMPTY);
        let message = explain_attach(VolumeId([0; 16]), reason, &stores);
        let command =
            "`ubsctl store give-up store-1 store-3 --volume 00000000-0000-0000-0000-000000000000`";
        assert!(message.contains(command), "{message}");
    }
}
