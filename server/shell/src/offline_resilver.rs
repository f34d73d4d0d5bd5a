//! Runs offline resilvers on the reactor (ADR 0006). storaged attaches a volume that no host uses and acts as its
//! replication client, to resilver it, complete a snapshot or roll it back. It reaches its own slices over the network,
//! like all others.

use crate::rollback::{self, RollbackEvent, RollbackRunner};
use crate::tokens::{OWNER_INITIATOR, OWNER_VOLUMES};
use control_state::{Rollback, SecurityMode, WireMode, storaged_host_nqn};
use nvmf::initiator;
use reactor::{Completion, Driver};
use shardmap::dirty::BlockSet;
use shardmap::generations::{SnapshotReport, VolumeGenerations};
use shardmap::grant::MembershipRequest;
use shardmap::level::Level;
use shardmap::units::{Epoch, ReplicaId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use storaged_core::access::AccessUpdate;
use storaged_core::offline_resilver::{
    AttachmentEnd, RETRIED_AT_A_TIME, SMALL_AT_A_TIME, SNAPSHOTS_AT_A_TIME,
};
use storaged_core::rollback::RollbackProgress;
use uuid::Uuid;
use volume::PathPolicy;
use volume::limits::{COPY_WINDOW_BYTES_MAX, RECONCILE_COPIES_MAX, S3_COPIES_MAX};
use volume::{
    AttachFault, AttachGrant, FailReason, Intent, MetadAnswer, Progress, Resilvered, TraceEvent,
    VolumeEvent, VolumeOptions, VolumeStatus, Volumes, VolumesConfig, explain_attach,
};

/// The large arena slots that copies for these volumes may hold. They are added to the arena so that hosts lack none.
pub const COPY_SLOTS: usize = (COPY_WINDOW_BYTES_MAX / (128 << 10)) as usize
    + (1 + SMALL_AT_A_TIME + RETRIED_AT_A_TIME) * S3_COPIES_MAX as usize
    + (2 + SMALL_AT_A_TIME + SNAPSHOTS_AT_A_TIME) * RECONCILE_COPIES_MAX
    + rollback::SLOTS;

/// How long a storaged waits for the members of a volume when it opens it, in milliseconds.
const ATTACH_WAIT_MS: u64 = 10_000;

/// Returns the options of a volume that no host uses: offline members are waited for, and copies are rate-limited. A
/// rollback continues without offline members. So does a pending snapshot, after the same wait as on a host (rule H3).
pub fn options(resilver_bytes_per_s_max: u64, grant: &control_state::AttachGrant) -> VolumeOptions {
    let is_for_snapshot =
        grant.verified && grant.rollback.is_none() && grant.generations.pending().is_some();
    let attach_wait_ms = if is_for_snapshot {
        VolumeOptions::default().attach_wait_ms
    } else {
        ATTACH_WAIT_MS
    };
    VolumeOptions {
        intent: grant
            .rollback
            .map_or(Intent::Repair, |rollback| Intent::Rewrite(rollback.into())),
        attach_wait_ms,
        slow_ms: 0,
        may_shrink: grant.rollback.is_some(),
        resilver_bytes_per_s_max,
        ..VolumeOptions::default()
    }
}

/// An event of a volume that is attached for an offline resilver.
#[derive(Debug)]
pub enum OfflineResilverEvent {
    /// The volume's status has changed.
    Changed {
        volume: VolumeId,
        /// The state transition, if there was one, for the log.
        what: Option<TraceEvent>,
    },
    /// Asks metad to change the in-sync set. The answer returns as
    /// [`ReactorRequest::Metad`](crate::ReactorRequest::Metad).
    AskMetad(MembershipRequest),
    /// The progress of a snapshot, which metad must record under the given epoch.
    Snapshot(SnapshotReport),
    Progress {
        volume: VolumeId,
        progress: Progress,
    },
    Resilvered {
        volume: VolumeId,
        record: Resilvered,
    },
    RollbackProgress {
        volume: VolumeId,
        progress: RollbackProgress,
    },
    /// The rollback is durable, and metad must record it under this epoch.
    RolledBack {
        volume: VolumeId,
        epoch: Epoch,
        rollback: Rollback,
        /// The blocks that no replica could read, and that are now lost in the volume too.
        lost: BlockSet,
    },
    Ended {
        volume: VolumeId,
        how: AttachmentEnd,
    },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OfflineResilverCounters {
    pub begun: u64,
    pub detached: u64,
    /// Volumes that another holder took over.
    pub fenced: u64,
    pub failed: u64,
    /// Replicas that were resilvered.
    pub resilvers: u64,
    pub resilvered_bytes: u64,
    pub rollbacks: u64,
}

/// The volumes that this server has attached for an offline resilver, a snapshot or a rollback.
#[derive(Debug)]
pub struct OfflineVolumes {
    volumes: Volumes,
    events: Vec<VolumeEvent>,
    outbox: Vec<OfflineResilverEvent>,
    rollback_runner: RollbackRunner,
    /// The failure to report for each volume that is being detached after an error.
    failed: BTreeMap<VolumeId, AttachmentEnd>,
    counters: OfflineResilverCounters,
    /// `None` until the server has a certificate and a policy.
    path_policy: Option<PathPolicy>,
}

impl OfflineVolumes {
    /// Creates the client with no volumes. `server` is the identity with which this server connects to the stores.
    pub fn new(server: Uuid) -> Self {
        let host_nqn = storaged_host_nqn(server);
        let (seed, _) = server.as_u64_pair();
        let volumes = Volumes::new(VolumesConfig {
            owner: OWNER_VOLUMES,
            initiator: initiator::Config::new(OWNER_INITIATOR, host_nqn, *server.as_bytes()),
            seed,
        });
        Self {
            volumes,
            events: Vec::new(),
            outbox: Vec::new(),
            rollback_runner: RollbackRunner::default(),
            failed: BTreeMap::new(),
            counters: OfflineResilverCounters::default(),
            path_policy: None,
        }
    }

    pub fn counters(&self) -> OfflineResilverCounters {
        self.counters
    }

    /// Lists the attached volumes, without the snapshot views that rollbacks use.
    pub fn list(&self) -> impl Iterator<Item = VolumeId> + '_ {
        self.volumes
            .list()
            .filter(|id| !self.rollback_runner.has_view(*id))
    }

    pub fn status(&self, volume: VolumeId) -> Option<VolumeStatus> {
        self.volumes.status(volume)
    }

    pub(crate) fn attach(
        &mut self,
        io: &mut dyn Driver,
        grant: &AttachGrant,
        rollback: Option<Rollback>,
        level: Level,
    ) {
        self.counters.begun += 1;
        if let Err(fault) = self.volumes.attach(io, grant) {
            return self.ended(grant.volume, AttachmentEnd::Failed(fault.to_string()));
        }
        if let Some(rollback) = rollback {
            self.rollback_runner.begin(grant, rollback, level);
        }
    }

    /// Detaches a volume. One with an unfinished rollback is abandoned at once, because its writes may be held for as
    /// long as a store is offline.
    pub(crate) fn detach(&mut self, io: &mut dyn Driver, volume: VolumeId) {
        if let Some(reason) = self.rollback_runner.end(io, &mut self.volumes, volume) {
            return self.abandon(io, volume, reason);
        }
        if !self.volumes.detach(io, volume) {
            self.ended(volume, AttachmentEnd::Detached);
        }
    }

    pub(crate) fn abandon(&mut self, io: &mut dyn Driver, volume: VolumeId, reason: String) {
        if self.volumes.abandon(io, volume) {
            let failed = self.failed.entry(volume);
            failed.or_insert(AttachmentEnd::Failed(reason));
        }
    }

    /// Passes metad's generations to a volume, if it is still attached. A volume that is being rolled back is not told
    /// of a snapshot that was taken for another rollback, because it would complete that snapshot and continue writing.
    pub(crate) fn set_generations(
        &mut self,
        io: &mut dyn Driver,
        volume: VolumeId,
        generations: VolumeGenerations,
    ) {
        if self.rollback_runner.stops_for(volume, &generations) {
            return;
        }
        self.volumes.set_generations(io, volume, generations);
        self.rollback_runner.advance(io, &mut self.volumes);
    }

    /// Replaces the ticket of a volume, if it is still attached.
    pub(crate) fn set_ticket(&mut self, io: &mut dyn Driver, volume: VolumeId, ticket: Vec<u8>) {
        for id in self
            .rollback_runner
            .set_ticket(volume, &ticket)
            .into_iter()
            .flatten()
        {
            self.volumes.set_ticket(io, id, ticket.clone());
        }
        self.volumes.set_ticket(io, volume, ticket);
    }

    /// Renews the associations that no longer match the policy or the server's certificate. Returns whether either has
    /// changed.
    pub(crate) fn update_path_policy(
        &mut self,
        io: &mut dyn Driver,
        update: &AccessUpdate,
    ) -> bool {
        let Some(rules) = update.rules.as_ref().filter(|_| update.verifier.is_some()) else {
            return false;
        };
        let revoked = rules.policy.revoked.iter();
        let policy = PathPolicy {
            required: rules.policy.mode == SecurityMode::Required,
            encrypt: rules.policy.wire == WireMode::Encrypted,
            certificate: update.certificate,
            revoked: revoked
                .map(|one| (one.uuid.into_bytes(), one.up_to_serial))
                .collect(),
        };
        let has_changed = self.path_policy.as_ref() != Some(&policy);
        if has_changed {
            self.volumes.set_path_policy(io, policy.clone());
            self.path_policy = Some(policy);
        }
        has_changed
    }

    pub(crate) fn on_metad(&mut self, io: &mut dyn Driver, answer: MetadAnswer) {
        self.volumes.on_metad(io, answer);
    }

    pub(crate) fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        self.volumes.on_completion(io, completion, &mut self.events);
        self.process_events(io);
    }

    pub(crate) fn on_rollback_timer(&mut self) {
        self.rollback_runner.on_timer();
    }

    pub(crate) fn on_turn_end(&mut self, io: &mut dyn Driver) {
        self.rollback_runner.retry(io, &mut self.volumes);
        // Handling an event may give the volumes more to send, and nothing may be left unsent.
        loop {
            self.volumes.on_iteration_end(io, &mut self.events);
            if self.events.is_empty() {
                return;
            }
            self.process_events(io);
        }
    }

    pub(crate) fn take_outbox(&mut self) -> Vec<OfflineResilverEvent> {
        std::mem::take(&mut self.outbox)
    }

    fn process_events(&mut self, io: &mut dyn Driver) {
        for event in std::mem::take(&mut self.events) {
            self.on_event(io, event);
        }
        self.rollback_runner.advance(io, &mut self.volumes);
        for (volume, rollback_event) in self.rollback_runner.take_events() {
            self.on_rollback_event(io, volume, rollback_event);
        }
    }

    fn on_rollback_event(
        &mut self,
        io: &mut dyn Driver,
        volume: VolumeId,
        rollback_event: RollbackEvent,
    ) {
        match rollback_event {
            RollbackEvent::Progress(progress) => {
                let event = OfflineResilverEvent::RollbackProgress { volume, progress };
                self.outbox.push(event);
            }
            RollbackEvent::Done(epoch, rollback, lost) => {
                self.counters.rollbacks += 1;
                self.outbox.push(OfflineResilverEvent::RolledBack {
                    volume,
                    epoch,
                    rollback,
                    lost,
                });
            }
            RollbackEvent::Failed(reason) => {
                self.abandon(io, volume, format!("not rolled back: {reason}"))
            }
        }
    }

    fn ended(&mut self, volume: VolumeId, how: AttachmentEnd) {
        match &how {
            AttachmentEnd::Detached => self.counters.detached += 1,
            AttachmentEnd::Fenced => self.counters.fenced += 1,
            AttachmentEnd::Failed(_) => self.counters.failed += 1,
        }
        self.outbox
            .push(OfflineResilverEvent::Ended { volume, how });
    }

    fn on_event(&mut self, io: &mut dyn Driver, event: VolumeEvent) {
        let Some(event) = self.rollback_runner.on_event(io, &mut self.volumes, event) else {
            return;
        };
        match event {
            VolumeEvent::HostDone { .. } => {
                unreachable!("only a rollback submits requests to these volumes")
            }
            VolumeEvent::SaveTakeoverState { .. } => {} // there is no device to take over
            VolumeEvent::Attached { volume } => {
                self.outbox
                    .push(OfflineResilverEvent::Changed { volume, what: None });
            }
            VolumeEvent::Transition { volume, what } => {
                let what = Some(what);
                self.outbox
                    .push(OfflineResilverEvent::Changed { volume, what });
            }
            VolumeEvent::AttachFailed {
                volume,
                reason,
                stores_needed,
            } => {
                self.rollback_runner.end(io, &mut self.volumes, volume);
                self.ended(volume, end_of_attach(volume, reason, &stores_needed));
            }
            VolumeEvent::Failed { volume, reason } => {
                let how = match reason {
                    FailReason::Fenced => AttachmentEnd::Fenced,
                    FailReason::DataLost | FailReason::Membership => {
                        AttachmentEnd::Failed(reason.to_string())
                    }
                };
                self.failed.insert(volume, how);
                self.rollback_runner.end(io, &mut self.volumes, volume);
                self.volumes.detach(io, volume);
            }
            VolumeEvent::Detached { volume } => {
                self.rollback_runner.end(io, &mut self.volumes, volume);
                let how = self.failed.remove(&volume);
                self.ended(volume, how.unwrap_or(AttachmentEnd::Detached));
            }
            VolumeEvent::WaitsForSpace { .. } => unreachable!("a rollback's writes do not wait"),
            VolumeEvent::Released { .. } | VolumeEvent::Reachability { .. } => {
                unreachable!("only hosts switch over")
            }
            VolumeEvent::Progress { volume, progress } => {
                self.outbox
                    .push(OfflineResilverEvent::Progress { volume, progress });
            }
            VolumeEvent::Resilvered { volume, record } => {
                self.counters.resilvers += 1;
                self.counters.resilvered_bytes += record.bytes_moved;
                self.outbox
                    .push(OfflineResilverEvent::Resilvered { volume, record });
            }
            VolumeEvent::Snapshot(report) => {
                self.outbox.push(OfflineResilverEvent::Snapshot(report))
            }
            VolumeEvent::AskMetad(ask) => self.outbox.push(OfflineResilverEvent::AskMetad(ask)),
        }
    }
}

fn end_of_attach(
    volume: VolumeId,
    reason: AttachFault,
    stores_needed: &BTreeSet<ReplicaId>,
) -> AttachmentEnd {
    match reason {
        AttachFault::Fenced => AttachmentEnd::Fenced,
        AttachFault::Detached => AttachmentEnd::Detached,
        AttachFault::StoresNeeded(_)
        | AttachFault::Outdated(_)
        | AttachFault::UnknownStores(_)
        | AttachFault::MembersOffline(_)
        | AttachFault::Membership
        | AttachFault::MetadBehind
        | AttachFault::Grown(_)
        | AttachFault::Unfinished
        | AttachFault::DataLost => {
            AttachmentEnd::Failed(explain_attach(volume, reason, stores_needed))
        }
    }
}
