//! Performs the IO of the replication client. This *shell* sends the commands of the state machines in `core` to the
//! stores over NVMe/TCP and returns the answers. It makes no replication decisions.
//!
//! All volumes of one reactor share one association per storaged. A read lends each part of the host's buffer to one
//! request at a time. A write lends clones of one immutable buffer. Resilver copies take their buffers from the arena.
//! A read completes to the host only when all parts of its buffer have been returned.

mod address_changes;
mod associations;
mod effects;
mod failed_commands;
mod fair_queue;
mod interruption;
mod late_reads;
mod local_stores;
mod nvme_requests;
mod open_ids;
mod paths;
mod retained_buffers;
mod security;
mod stopping_servers;
mod switchover;
mod tickets;
mod views;
mod volume_state;
mod waiting_writes;

use crate::api::{
    AttachGrant, HostOp, HostRequest, MetadAnswer, MetadVerdict, RejectReason, Rejected, SlicePath,
    StoreStatus, ViewGrant, VolumeCounters, VolumeEvent, VolumeStatus,
};
use crate::core::latency::Latencies;
use crate::core::renewal::Renewal;
use crate::core::{
    Command, CommandId, Config, CopyId, Event, Grant, HostOpKind, MEMBERS_MAX, OpId, Outbox,
    Position, Replicator, RequestId, Timer, Verdict,
};
use crate::limits::{COPY_BLOCKS_MAX, FULL_GRACE_MS, HOST_OPS_MAX};
use associations::{KeptPaths, Link, Path, Server};
use nvmf::initiator::{self, AssociationId, Initiator, InitiatorEvent};
use reactor::{Arena, ArenaConfig, Completion, Done, Driver, Op, SetupError, TimerId, Token};
use retained_buffers::RetentionPool;
use security::Replacement;
use shardmap::generations::VolumeGenerations;
use shardmap::map::VolumeMap;
use shardmap::units::{BLOCK_BYTES, BlockRange, Generation, Moment, ReplicaId, VolumeId};
use slice::id_map::IdMap;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use volume_state::{Call, CallBuffer, Core, VolumeState};

/// The settings that all volumes of a reactor share.
#[derive(Clone, Debug)]
pub struct VolumesConfig {
    /// The completion owner of the shell's timers.
    pub owner: u8,
    /// The settings of the NVMe/TCP initiator. Its `owner` must be a different one.
    pub initiator: initiator::Config,
    /// The seed for the jitter of backoffs. Any number will do.
    pub seed: u64,
}

/// Why a grant cannot be attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GrantFault {
    #[error("volume {0} is already attached on this host")]
    AlreadyHere(VolumeId),
    #[error("the map of volume {0} has no stores or too many, or does not match its shape")]
    BadMap(VolumeId),
    #[error("{0} is in the volume's map, but the grant has no slice for it")]
    NoSlice(ReplicaId),
    #[error("the head and the snapshots of volume {0} contradict each other")]
    BadGenerations(VolumeId),
    #[error("the in-sync set of volume {0} is empty or names a store outside its map")]
    BadIsr(VolumeId),
    /// The arena is too small to reserve a buffer for the volume's own copies, which host requests cannot take.
    #[error(
        "volume {volume}: too few buffers to attach another volume; give the arena at least {slots} slots of \
         128 KiB (arena.slots_128k)"
    )]
    ArenaTooSmall {
        volume: VolumeId,
        /// The required number of slots of the largest size.
        slots: u32,
    },
}

/// A command in flight, looked up by the initiator's `user` value.
#[derive(Debug)]
struct PendingCommand {
    slot: u32,
    slot_gen: u32,
    path: Path,
    /// `None` for a ShowTicket, which the shell sends on its own.
    of_core: Option<(CommandId, Command)>,
}

/// The read of a copy: its buffer, its range and its generation.
type CopyRead = (CopyId, BlockRange, Generation);

#[derive(Debug, Default)]
struct Slot {
    slot_gen: u32,
    entry: Option<Box<VolumeState>>,
}

#[derive(Debug)]
pub struct Volumes {
    config: VolumesConfig,
    initiator: Initiator,
    servers: Vec<Server>,
    slots: Vec<Slot>,
    by_id: BTreeMap<VolumeId, u32>,
    kept: BTreeMap<VolumeId, KeptPaths>,
    /// Whether `kept` has an entry whose reachability has not been reported.
    has_unreported_paths: bool,
    interrupted: BTreeMap<VolumeId, Vec<HostRequest>>,
    commands: IdMap<u64, PendingCommand>,
    next_command: u64,
    /// Queued events for the cores, caused by the event that is being handled.
    work: VecDeque<(u32, u32, Event)>,
    /// An empty list of effects, kept so that a step does not allocate one.
    outbox: Outbox,
    /// Copy reads that wait for arena memory.
    waiting_copies: VecDeque<(u32, u32, CommandId, Position, CopyRead)>,
    /// Large buffers outside the reactor's arena, each of which replaces the one that a volume reserves there.
    copy_reserve: Option<Arena>,
    /// The slots of the volumes that may have writes waiting for space.
    short_of_space: BTreeSet<u32>,
    retention: RetentionPool,
    events: Vec<VolumeEvent>,
    from_initiator: Vec<InitiatorEvent>,
    /// The reads to cancel at the end of this reactor iteration, each with its volume's slot and slot generation.
    late_reads: BTreeSet<(u32, u32, CommandId)>,
    /// The associations whose servers have announced a stop and wait for the acknowledgement.
    stopping: Vec<AssociationId>,
    record_commands: bool,
    prefers_local_stores: bool,
    renewal: Renewal,
    renewal_timer: Option<TimerId>,
    replacement: Option<Replacement>,
    renewals: u64,
    tickets_refused: u64,
    connection_errors_changed: bool,
}

impl Volumes {
    /// Creates a shell without volumes.
    ///
    /// Panics if the shell and the initiator have the same `owner`.
    pub fn new(config: VolumesConfig) -> Self {
        assert_ne!(
            config.owner, config.initiator.owner,
            "the shell and the initiator need different completion owners"
        );
        Self {
            initiator: Initiator::new(initiator::Config {
                reports_stop: true,
                ..config.initiator.clone()
            }),
            config,
            servers: Vec::new(),
            slots: Vec::new(),
            by_id: BTreeMap::new(),
            kept: BTreeMap::new(),
            has_unreported_paths: false,
            interrupted: BTreeMap::new(),
            commands: IdMap::default(),
            next_command: 0,
            work: VecDeque::new(),
            outbox: Outbox::default(),
            waiting_copies: VecDeque::new(),
            copy_reserve: None,
            short_of_space: BTreeSet::new(),
            retention: RetentionPool::default(),
            events: Vec::new(),
            from_initiator: Vec::new(),
            late_reads: BTreeSet::new(),
            stopping: Vec::new(),
            record_commands: false,
            prefers_local_stores: false,
            renewal: Renewal::default(),
            renewal_timer: None,
            replacement: None,
            renewals: 0,
            connection_errors_changed: false,
            tickets_refused: 0,
        }
    }

    /// Makes volumes that are attached from now on trace every command ([`crate::TraceEvent::Sent`],
    /// [`crate::TraceEvent::Answered`]), for validation against the TLA+ models. This costs time on every IO.
    pub fn record_commands(&mut self) {
        self.record_commands = true;
    }

    /// Reserves the copy buffers of this many volumes outside the reactor's arena. Such a buffer takes memory only once
    /// a copy has found the arena exhausted. Call it before the first attach.
    pub fn reserve_copy_buffers(&mut self, volumes: u32) -> Result<(), SetupError> {
        self.copy_reserve = Some(Arena::on_demand(&ArenaConfig::of([0, 0, volumes]))?);
        Ok(())
    }

    /// Starts to attach a volume. The result is [`VolumeEvent::Attached`] or [`VolumeEvent::AttachFailed`]. If this
    /// call returns an error, nothing was started.
    pub fn attach(&mut self, io: &mut dyn Driver, grant: &AttachGrant) -> Result<(), GrantFault> {
        if let Some(view) = ViewGrant::of(grant) {
            return self.open_view(io, &view);
        }
        let (id, map) = (grant.volume, &grant.map);
        self.check_map(id, map, &grant.slices)?;
        if !grant.generations.is_valid() {
            return Err(GrantFault::BadGenerations(id));
        }
        let isr = VolumeState::members(map, &grant.isr).filter(|isr| !isr.is_empty());
        let isr = isr.ok_or(GrantFault::BadIsr(id))?;
        let paths = self.paths_of(map, &grant.slices);
        if grant.options.may_shrink {
            self.reserve_for(io, id, &paths)?;
        }
        let core_grant = Grant {
            map: map.clone(),
            epoch: grant.epoch,
            seq: grant.seq,
            isr,
            verified: grant.verified,
            declared_lost: VolumeState::members(map, &grant.declared_lost).unwrap_or_default(),
            takeover: grant
                .takeover
                .as_ref()
                .map(|trusted| VolumeState::trusted_positions(map, &paths, trusted)),
            equal: grant.equal.clone(),
            generations: grant.generations.clone(),
        };
        let core = Replicator::new(self.core_config(grant), core_grant);
        let core = Core::Volume(Box::new(core));
        let slot = self.free_slot();
        self.slots[slot as usize].entry = Some(Box::new(VolumeState::new(grant, core, paths)));
        self.by_id.insert(id, slot);
        tracing::info!(volume = %id, epoch = grant.epoch.0, seq = grant.seq.0, isr = %isr, "attaching");
        self.step(io, slot, Event::Start);
        if grant.slices.values().any(|slice| slice.leaving) {
            let leave = map.slots().filter(|(_, s)| grant.slices[s].leaving);
            let leaving = leave.map(|(replica_slot, _)| Position::new(usize::from(replica_slot)));
            let replica_slots = Event::ReplicaSlots {
                map: map.clone(),
                leaving: leaving.collect(),
                min_in_sync: 0,
            };
            self.step(io, slot, replica_slots);
        }
        Ok(())
    }

    /// Returns the number of volumes that this host uses, or may get in a switchover.
    fn host_volume_count(&self) -> usize {
        let entry = self.slots.iter().filter_map(|slot| slot.entry.as_ref());
        let others = entry.filter(|entry| entry.has_host && !self.kept.contains_key(&entry.volume));
        others.count() + self.kept.len()
    }

    /// Extends the reserve to a volume of this host, and to its `new` paths.
    fn reserve_for(
        &self,
        io: &dyn Driver,
        volume: VolumeId,
        new: &[Path],
    ) -> Result<(), GrantFault> {
        let is_counted = self.by_id.contains_key(&volume) || self.kept.contains_key(&volume);
        let volumes = self.host_volume_count() + usize::from(!is_counted);
        let reserved = self.reserve_buffers(io, volumes, new);
        reserved.map_err(|slots| GrantFault::ArenaTooSmall { volume, slots })
    }

    /// Reserves the buffers that recovery needs. Host requests keep their buffers while they wait for a reconciliation,
    /// a reconnect or a resilver, so they must not take all of them. The reserve is one copy buffer per volume, plus
    /// what the associations and their commands need. It counts one extra association, because a store may return at a
    /// new address. `new` lists paths that are not in use yet but soon will be.
    fn reserve_buffers(&self, io: &dyn Driver, volumes: usize, new: &[Path]) -> Result<(), u32> {
        let in_use = self.servers.len() - self.unused_servers(new).len();
        let [volumes, servers] = [volumes, in_use + 1].map(|n| u32::try_from(n).expect("few"));
        let [small, medium] = initiator::limits::BUFFERS_PER_ASSOCIATION.map(|n| n * servers);
        let reserve = self.copy_reserve.as_ref();
        let outside = reserve.map_or(0, |reserve| {
            reserve.slot_count(COPY_BLOCKS_MAX * BLOCK_BYTES)
        });
        io.arena()
            .reserve([small, medium, volumes.saturating_sub(outside)])
    }

    /// Checks that a volume or view is not already open here, that its map is valid, and that every store has a slice.
    fn check_map(
        &self,
        id: VolumeId,
        map: &VolumeMap,
        slices: &BTreeMap<ReplicaId, SlicePath>,
    ) -> Result<(), GrantFault> {
        if self.by_id.contains_key(&id) {
            return Err(GrantFault::AlreadyHere(id));
        }
        let (replica_slots, shape) = (map.stores.len(), map.shape);
        let fits = (1..=MEMBERS_MAX).contains(&replica_slots)
            && (1..=replica_slots).contains(&usize::from(shape.stride))
            && (1..=shape.stride).contains(&u16::from(shape.replicas))
            && shape
                .shard_blocks
                .is_multiple_of(shardmap::units::REGION_BLOCKS)
            && shape.shard_blocks > 0
            && map.size_blocks > 0;
        if !fits {
            return Err(GrantFault::BadMap(id));
        }
        let mut stores = map.slots().map(|(_, store)| store);
        match stores.find(|store| !slices.contains_key(store)) {
            Some(store) => Err(GrantFault::NoSlice(store)),
            None => Ok(()),
        }
    }

    fn core_config(&self, grant: &AttachGrant) -> Config {
        let options = grant.options;
        Config {
            min_in_sync: u32::from(options.min_in_sync),
            degrade_grace_ms: options.degrade_grace_ms,
            full_grace_ms: FULL_GRACE_MS.min(options.space_wait_ms / 2),
            attach_wait_ms: options.attach_wait_ms,
            slow_ms: options.slow_ms,
            remove_slow: options.remove_slow,
            may_shrink: options.may_shrink,
            intent: options.intent,
            resilver_bytes_per_s_max: options.resilver_bytes_per_s_max,
            resilver_share_percent: options.resilver_share_percent,
            stable_period_ms: options.stable_period_ms,
            write_intent_bytes_max: options.write_intent_bytes_max,
            resend_bytes_max: options.resend_bytes_max,
            seed: self.config.seed ^ grant.epoch.0,
            record_commands: self.record_commands,
            ..Config::default()
        }
    }

    fn free_slot(&mut self) -> u32 {
        let free = self.slots.iter().position(|s| s.entry.is_none());
        let index = free.unwrap_or_else(|| {
            self.slots.push(Slot::default());
            self.slots.len() - 1
        });
        u32::try_from(index).expect("few volumes")
    }

    /// Starts a host request, which ends in exactly one [`VolumeEvent::HostDone`]. If the request cannot be accepted
    /// now, it is returned in the error.
    pub fn submit(&mut self, io: &mut dyn Driver, request: HostRequest) -> Result<(), Rejected> {
        let Some(slot) = self.by_id.get(&request.volume).copied() else {
            return Err(Rejected {
                request,
                reason: RejectReason::UnknownVolume,
            });
        };
        let entry = self.slots[slot as usize]
            .entry
            .as_mut()
            .expect("listed in by_id");
        if entry.calls.len() >= HOST_OPS_MAX {
            return Err(Rejected {
                request,
                reason: RejectReason::Full,
            });
        }
        let len_bytes = match &request.op {
            HostOp::Read { range, into } => range.len_bytes() == u64::from(into.len_bytes()),
            HostOp::Write { range, data, .. } => range.len_bytes() == u64::from(data.len_bytes()),
            HostOp::Flush
            | HostOp::Discard { .. }
            | HostOp::Zero { .. }
            | HostOp::MarkLost { .. } => true,
            HostOp::Changes { after, .. }
                if after.0 != 0 && matches!(entry.core, Core::Volume(_)) =>
            {
                let reason = RejectReason::NotAView;
                return Err(Rejected { request, reason });
            }
            HostOp::Changes { .. } => true,
        };
        if !len_bytes {
            return Err(Rejected {
                request,
                reason: RejectReason::BufferLength,
            });
        }
        let (what, buffer) = call_of(request.op);
        entry.next_op += 1;
        let op = OpId(entry.next_op);
        entry.calls.insert(
            op,
            Call {
                id: request.id,
                what,
                submitted: Moment(io.now_ns()),
                buffer,
                found: None,
                result: None,
            },
        );
        self.step(io, slot, Event::Host { op, what });
        Ok(())
    }

    /// Passes on metad's answer to [`VolumeEvent::AskMetad`]. An answer for an unknown volume or an earlier attachment
    /// is ignored.
    pub fn on_metad(&mut self, io: &mut dyn Driver, answer: MetadAnswer) {
        let Some(slot) = self.by_id.get(&answer.volume).copied() else {
            return;
        };
        let entry = self.slots[slot as usize]
            .entry
            .as_ref()
            .expect("listed in by_id");
        if entry.epoch != answer.epoch {
            return;
        }
        let members = |isr| VolumeState::members(&entry.map, isr);
        let verdict = match &answer.verdict {
            MetadVerdict::Committed { seq, isr } => {
                members(isr).map(|isr| Verdict::Committed { seq: *seq, isr })
            }
            MetadVerdict::Stale { seq, isr } => {
                members(isr).map(|isr| Verdict::Stale { seq: *seq, isr })
            }
            MetadVerdict::Fenced => Some(Verdict::Fenced),
            MetadVerdict::Unknown => Some(Verdict::Unknown),
        };
        // A set with unknown stores cannot be one that this client requested, so retry.
        let verdict = verdict.unwrap_or(Verdict::Unknown);
        let request = RequestId(answer.request);
        self.step(io, slot, Event::Metad { request, verdict });
    }

    /// Passes on the volume's current head and snapshots after metad has created or deleted a snapshot. Outdated
    /// updates are ignored. A new snapshot ends in [`VolumeEvent::Snapshot`]. Returns false for an unknown volume or a
    /// view.
    pub fn set_generations(
        &mut self,
        io: &mut dyn Driver,
        volume: VolumeId,
        generations: VolumeGenerations,
    ) -> bool {
        let Some(slot) = self.by_id.get(&volume).copied() else {
            return false;
        };
        let entry = self.slots[slot as usize].entry.as_ref();
        if !matches!(entry.expect("listed in by_id").core, Core::Volume(_)) {
            return false;
        }
        self.step(io, slot, Event::Generations(generations));
        true
    }

    /// Makes the completed writes durable. The result is [`crate::TraceEvent::Synced`] with this number. Does nothing for
    /// an unknown volume or a view.
    pub fn sync(&mut self, io: &mut dyn Driver, volume: VolumeId, number: u64) {
        if self.replicator(volume).is_some() {
            self.step(io, self.by_id[&volume], Event::Sync(number));
        }
    }

    /// Changes [`crate::VolumeOptions::remove_slow`]. Returns false for an unknown volume or a view.
    pub fn set_remove_slow(&mut self, io: &mut dyn Driver, volume: VolumeId, remove: bool) -> bool {
        if self.replicator(volume).is_none() {
            return false;
        }
        self.step(io, self.by_id[&volume], Event::RemoveSlow(remove));
        true
    }

    /// Checks that the in-sync stores still have their data. Does nothing for an unknown volume or a view.
    pub fn check_members(&mut self, io: &mut dyn Driver, volume: VolumeId) {
        if self.replicator(volume).is_some() {
            self.step(io, self.by_id[&volume], Event::CheckMembers);
        }
    }

    /// Returns the state and the core of a volume, or `None` for an unknown volume or a view.
    fn replicator(&self, volume: VolumeId) -> Option<(&VolumeState, &Replicator)> {
        let entry = self.slots[*self.by_id.get(&volume)? as usize]
            .entry
            .as_deref()?;
        match &entry.core {
            Core::Volume(core) => Some((entry, core)),
            Core::View(_) => None,
        }
    }

    /// Grows a volume whose slices have already grown. Returns false for an unknown volume or a view.
    pub fn grow(&mut self, io: &mut dyn Driver, volume: VolumeId, size_blocks: u64) -> bool {
        let Some(slot) = self.by_id.get(&volume).copied() else {
            return false;
        };
        let entry = self.slots[slot as usize].entry.as_mut();
        let entry = entry.expect("listed in by_id");
        if !matches!(entry.core, Core::Volume(_)) {
            return false;
        }
        entry.map.size_blocks = entry.map.size_blocks.max(size_blocks);
        self.step(io, slot, Event::Grown { size_blocks });
        true
    }

    /// Ends the operation of [`crate::Intent::Rewrite`], whose last flush must have completed. Submit another flush to
    /// wait until the stores have recorded that. An unknown volume is ignored, because that flush is then rejected.
    pub fn finish_rewrite(&mut self, io: &mut dyn Driver, volume: VolumeId) {
        if let Some(slot) = self.by_id.get(&volume).copied() {
            self.step(io, slot, Event::Finished);
        }
    }

    /// Finishes the outstanding requests and detaches the volume. The result is [`VolumeEvent::Detached`], or
    /// [`VolumeEvent::AttachFailed`] if the volume was still attaching. Returns false for an unknown volume.
    pub fn detach(&mut self, io: &mut dyn Driver, volume: VolumeId) -> bool {
        let Some(slot) = self.by_id.get(&volume).copied() else {
            return false;
        };
        self.close_space_queue(io, slot);
        self.step(io, slot, Event::Detach);
        true
    }

    /// Releases the volume at once, as a crash would. The result is the same as for [`Self::detach`]. Returns false for
    /// an unknown volume.
    pub fn abandon(&mut self, io: &mut dyn Driver, volume: VolumeId) -> bool {
        let Some(slot) = self.by_id.get(&volume).copied() else {
            return false;
        };
        self.close_space_queue(io, slot);
        self.step(io, slot, Event::Abandon);
        true
    }

    /// Fails a volume whose attachment has ended, if a request or the detach has waited for `timeout_ms`. The result is
    /// then [`VolumeEvent::Failed`], which also ends the detach. Does nothing for an unknown volume or a view.
    pub fn fence_if_stalled(&mut self, io: &mut dyn Driver, volume: VolumeId, timeout_ms: u64) {
        let Some((entry, core)) = self.replicator(volume) else {
            return;
        };
        let now = Moment(io.now_ns());
        let is_stalled = entry
            .calls
            .values()
            .map(|call| call.submitted)
            .chain(core.detaching_since())
            .any(|since| since.plus_ms(timeout_ms) <= now);
        if is_stalled {
            tracing::error!(%volume, timeout_ms, "a request or the detach has timed out, and metad has ended the attachment");
            self.fence(io, volume);
        }
    }

    /// Fails a volume whose attachment has ended. Does nothing for an unknown volume, or for a view, whose data cannot
    /// become outdated.
    pub fn fence(&mut self, io: &mut dyn Driver, volume: VolumeId) {
        if self.replicator(volume).is_some() {
            let slot = self.by_id[&volume];
            self.close_space_queue(io, slot);
            self.step(io, slot, Event::Fence);
        }
    }

    /// Prepares a volume for a planned exit of the process: holds back new requests and clears the write-intent bits.
    /// The result is [`crate::TraceEvent::ReadyToExit`]. Returns false for an unknown volume.
    pub fn prepare_exit(&mut self, io: &mut dyn Driver, volume: VolumeId) -> bool {
        let Some(slot) = self.by_id.get(&volume).copied() else {
            return false;
        };
        self.step(io, slot, Event::PrepareExit);
        true
    }

    /// Returns a token with the shell's owner for a timer of the caller, which must handle that timer itself.
    pub const fn caller_token(&self, index: u32) -> Token {
        Token {
            owner: self.config.owner,
            index,
            value: CALLER_TIMER,
        }
    }

    #[inline]
    pub const fn is_caller_token(&self, token: Token) -> bool {
        token.value == CALLER_TIMER && token.owner == self.config.owner
    }

    /// Handles a completion of the shell or of its initiator, and appends the resulting events to `out`.
    pub fn on_completion(
        &mut self,
        io: &mut dyn Driver,
        completion: Completion,
        out: &mut Vec<VolumeEvent>,
    ) {
        if completion.token.owner == self.config.owner {
            match completion.event {
                reactor::Event::Timer(_) => self.on_timer(io, completion.token),
                reactor::Event::Op { .. } | reactor::Event::Rung => {
                    unreachable!("the volume shell submits no ops and has no doorbell")
                }
            }
        } else {
            if let reactor::Event::Op {
                op: Op::Connect { to },
                result: Ok(Done::Socket { handle, .. }),
            } = &completion.event
                && self.prefers_local_stores
            {
                self.note_connected(io, *handle, *to);
            }
            let mut events = std::mem::take(&mut self.from_initiator);
            self.initiator.on_completion(io, completion, &mut events);
            events
                .drain(..)
                .for_each(|event| self.on_initiator(io, event));
            self.from_initiator = events;
        }
        out.append(&mut self.events);
    }

    /// Sends the commands queued in this reactor iteration, and appends to `out` the events of the calls since the last
    /// one.
    pub fn on_iteration_end(&mut self, io: &mut dyn Driver, out: &mut Vec<VolumeEvent>) {
        self.cancel_late_reads(io);
        self.retention.resize(io.arena());
        self.acknowledge_stops(io);
        self.start_waiting_copies(io);
        self.retry_waiting_writes(io);
        self.report_reachability();
        for server in &mut self.servers {
            server.drain(io, &mut self.initiator);
        }
        self.initiator.on_iteration_end(io);
        out.append(&mut self.events);
    }

    /// Returns the current status of a volume. For a view, the stores that have the snapshot and answer count as in
    /// sync.
    pub fn status(&self, volume: VolumeId) -> Option<VolumeStatus> {
        let slot = self.by_id.get(&volume)?;
        let entry = self.slots[*slot as usize].entry.as_ref()?;
        let core = match &entry.core {
            Core::Volume(core) => core,
            Core::View(core) => return Some(Self::view_status(entry, core)),
        };
        let (seq, isr) = core.membership();
        let members = core
            .replica_slots()
            .iter()
            .filter(|at| !entry.is_replaced(*at, isr));
        let stores = members.map(|at| {
            let (incarnation, dirty_blocks, outstanding) = core.store_status(at);
            let state = core.store_state(at);
            let status = StoreStatus {
                state,
                incarnation,
                dirty_blocks,
                outstanding,
                slow: core.is_slow(at),
                full: core.is_full(at),
                removal_requested: core.is_removal_requested(at),
            };
            (entry.store(at), status)
        });
        Some(VolumeStatus {
            epoch: entry.epoch,
            seq,
            isr: entry.stores(isr),
            generations: core.known_generations().clone(),
            serving: core.is_serving(),
            regions_to_reconcile: core.regions_to_reconcile(),
            resilver_steps: core.resilver_steps(),
            failed_attempts: core.failed_attempts(),
            leaving_stores: core.leaving_stores().count(),
            waiting_writes: entry.space_queue.len(),
            stores: stores.collect(),
            counters: VolumeCounters {
                retained_bytes: core.retained_bytes(),
                ..entry.counters
            },
        })
    }

    pub fn latencies(&self, volume: VolumeId) -> Option<&Latencies> {
        let slot = &self.slots[*self.by_id.get(&volume)? as usize];
        slot.entry.as_ref().map(|entry| &entry.latencies)
    }

    /// Returns the latencies of the successful commands to each store of a volume. A view has none.
    pub fn store_latencies(
        &self,
        volume: VolumeId,
    ) -> impl Iterator<Item = (ReplicaId, &Latencies)> {
        self.replicator(volume)
            .into_iter()
            .flat_map(|(entry, core)| {
                let slots = core.replica_slots().iter();
                slots.map(move |at| (entry.store(at), core.store_latencies(at)))
            })
    }

    pub fn list(&self) -> impl Iterator<Item = VolumeId> + '_ {
        self.by_id.keys().copied()
    }

    /// Returns true once no volume is attached and every association is closed, so that the reactor may stop.
    pub fn is_idle(&self) -> bool {
        self.by_id.is_empty() && self.kept.is_empty() && self.initiator.is_idle()
    }

    pub fn initiator_counters(&self) -> &initiator::Counters {
        self.initiator.counters()
    }

    fn on_timer(&mut self, io: &mut dyn Driver, token: Token) {
        if token.value == RENEWAL_TIMER {
            self.renewal_timer = None;
            return self.advance_renewal(io);
        }
        if token.value == SERVER_TIMER {
            let server = &mut self.servers[token.index as usize];
            assert!(matches!(server.link, Link::Waiting(_)));
            server.link = Link::Down;
            if server.is_needed() {
                server.connect(io, &mut self.initiator, self.renewal.offer());
            }
            return;
        }
        let timer = timer_of(token.value);
        let entry = self.slots[token.index as usize].entry.as_mut();
        let entry = entry.expect("timers are disarmed before a volume is removed");
        assert!(entry.timers.remove(&timer).is_some());
        if timer == Timer::SpaceRetry {
            return self.on_retry_timer(io, token.index);
        }
        if timer == Timer::Retained {
            entry.retained.shrink_if_empty();
        }
        self.step(io, token.index, Event::Timer(timer));
    }

    fn slot_gen(&self, slot: u32) -> u32 {
        self.slots[slot as usize].slot_gen
    }

    fn entry(&mut self, slot: u32, slot_gen: u32) -> Option<&mut VolumeState> {
        let slot = self
            .slots
            .get_mut(slot as usize)
            .filter(|s| s.slot_gen == slot_gen)?;
        slot.entry.as_deref_mut()
    }
}

/// Splits a host operation into the description for the core and the buffer that the shell keeps.
fn call_of(op: HostOp) -> (HostOpKind, CallBuffer) {
    match op {
        HostOp::Read { range, into } => (HostOpKind::Read(range), CallBuffer::for_read(into)),
        HostOp::Write { range, data, fua } => {
            (HostOpKind::Write { range, fua }, CallBuffer::Write(data))
        }
        HostOp::Flush => (HostOpKind::Flush, CallBuffer::None),
        HostOp::Discard { range } => {
            let what = HostOpKind::Zero {
                range,
                deallocate: true,
                fua: false,
            };
            (what, CallBuffer::None)
        }
        HostOp::Zero {
            range,
            no_unmap,
            fua,
        } => {
            let what = HostOpKind::Zero {
                range,
                deallocate: !no_unmap,
                fua,
            };
            (what, CallBuffer::None)
        }
        HostOp::MarkLost { block } => (HostOpKind::MarkLost(block), CallBuffer::None),
        HostOp::Changes { from, after } => (HostOpKind::Changes { from, after }, CallBuffer::None),
    }
}

const SERVER_TIMER: u64 = u64::MAX;
const RENEWAL_TIMER: u64 = u64::MAX - 1;
const CALLER_TIMER: u64 = u64::MAX - 2;

/// Encodes a timer as a token value.
fn timer_value(timer: Timer) -> u64 {
    let at = |at: Position| (at.index() as u64) << 8;
    match timer {
        Timer::Attach => 1,
        Timer::Grace(position) => 2 | at(position),
        Timer::Reopen(position) => 3 | at(position),
        Timer::Metad => 4,
        Timer::Resilver => 5,
        Timer::Stable => 6,
        Timer::Slow => 7,
        Timer::Snapshot => 8,
        Timer::View => 9,
        Timer::Hold => 10,
        Timer::Dropped => 11,
        Timer::Probe => 12,
        Timer::LateReads => 13,
        Timer::Reconcile => 14,
        Timer::Settle => 15,
        Timer::History => 24,
        Timer::Retained => 25,
        Timer::Space => 16,
        Timer::SpaceRetry => 17,
        Timer::Release => 18,
    }
}

fn timer_of(value: u64) -> Timer {
    let at = || Position::new(usize::try_from(value >> 8).expect("a position"));
    match value & 0xff {
        1 => Timer::Attach,
        2 => Timer::Grace(at()),
        3 => Timer::Reopen(at()),
        4 => Timer::Metad,
        5 => Timer::Resilver,
        6 => Timer::Stable,
        7 => Timer::Slow,
        8 => Timer::Snapshot,
        9 => Timer::View,
        10 => Timer::Hold,
        11 => Timer::Dropped,
        12 => Timer::Probe,
        13 => Timer::LateReads,
        14 => Timer::Reconcile,
        15 => Timer::Settle,
        24 => Timer::History,
        25 => Timer::Retained,
        16 => Timer::Space,
        17 => Timer::SpaceRetry,
        18 => Timer::Release,
        other => unreachable!("timer {other}"),
    }
}

#[cfg(test)]
mod test;
