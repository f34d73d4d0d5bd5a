//! Runs offline resilvers on the reactor (ADR 0006). storaged attaches a volume that no host uses and acts as its
//! replication client, to resilver it, complete a snapshot or roll it back. It reaches its own slices over the network,
//! like all others.

use crate::rollback::{self, Roller, Told};
use crate::tokens::{ROOM_INITIATOR, ROOM_VOLUMES};
use control_state::{Rollback, storaged_host_nqn};
use nvmf::initiator;
use reactor::{Completion, Driver};
use shardmap::generations::{SnapshotNews, VolumeGenerations};
use shardmap::grant::MembershipRequest;
use shardmap::units::{Epoch, VolumeId};
use std::collections::BTreeMap;
use storaged_core::offline_resilver::{Ending, RETRIED_AT_A_TIME, SNAPSHOTS_AT_A_TIME};
use uuid::Uuid;
use volume::limits::{COPIES_MAX, RECONCILE_COPIES_MAX};
use volume::{
    AttachFault, AttachGrant, FailReason, MetadAnswer, Progress, Resilvered, TraceEvent,
    VolumeEvent, VolumeOptions, VolumeStatus, Volumes, VolumesConfig, explain_attach,
};

/// The large arena slots that copies for these volumes may hold. They are added to the arena so that hosts lack none.
pub const COPY_SLOTS: usize = (1 + RETRIED_AT_A_TIME) * COPIES_MAX
    + (2 + SNAPSHOTS_AT_A_TIME) * RECONCILE_COPIES_MAX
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
        attach_wait_ms,
        slow_ms: 0,
        may_shrink: grant.rollback.is_some(),
        resilver_bytes_per_s_max,
        ..VolumeOptions::default()
    }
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
    /// Asks metad to change the in-sync set. The answer returns as [`Order::Metad`](crate::Order::Metad).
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

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MaintenanceCounters {
    pub begun: u64,
    pub let_go: u64,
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
pub struct Hosting {
    volumes: Volumes,
    events: Vec<VolumeEvent>,
    news: Vec<MaintenanceNews>,
    roller: Roller,
    /// The failure to report for each volume that is being detached after an error.
    failed: BTreeMap<VolumeId, Ending>,
    counters: MaintenanceCounters,
}

impl Hosting {
    /// Creates the client with no volumes. `server` is the identity with which this server connects to the stores.
    pub fn new(server: Uuid) -> Self {
        let host_nqn = storaged_host_nqn(server);
        let (seed, _) = server.as_u64_pair();
        let volumes = Volumes::new(VolumesConfig {
            room: ROOM_VOLUMES,
            initiator: initiator::Config::new(ROOM_INITIATOR, host_nqn, *server.as_bytes()),
            seed,
        });
        Self {
            volumes,
            events: Vec::new(),
            news: Vec::new(),
            roller: Roller::default(),
            failed: BTreeMap::new(),
            counters: MaintenanceCounters::default(),
        }
    }

    pub fn counters(&self) -> MaintenanceCounters {
        self.counters
    }

    /// Lists the attached volumes, without the snapshot views that rollbacks use.
    pub fn list(&self) -> impl Iterator<Item = VolumeId> + '_ {
        self.volumes.list().filter(|id| !self.roller.has_view(*id))
    }

    pub fn status(&self, volume: VolumeId) -> Option<VolumeStatus> {
        self.volumes.status(volume)
    }

    pub(crate) fn begin(
        &mut self,
        io: &mut dyn Driver,
        grant: &AttachGrant,
        rollback: Option<Rollback>,
    ) {
        self.counters.begun += 1;
        if let Err(fault) = self.volumes.attach(io, grant) {
            return self.ended(grant.volume, Ending::Failed(fault.to_string()));
        }
        if let Some(rollback) = rollback {
            self.roller.begin(grant, rollback);
        }
    }

    /// Detaches a volume. One with an unfinished rollback is abandoned at once, because its writes may be held for as
    /// long as a store is offline.
    pub(crate) fn let_go(&mut self, io: &mut dyn Driver, volume: VolumeId) {
        if self.roller.end(io, &mut self.volumes, volume) {
            return self.abandon(io, volume, "not rolled back yet".into());
        }
        if !self.volumes.detach(io, volume) {
            self.ended(volume, Ending::LetGo);
        }
    }

    pub(crate) fn abandon(&mut self, io: &mut dyn Driver, volume: VolumeId, why: String) {
        if self.volumes.abandon(io, volume) {
            let failed = self.failed.entry(volume);
            failed.or_insert(Ending::Failed(why));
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
        if self.roller.stops_for(volume, &generations) {
            return;
        }
        self.volumes.set_generations(io, volume, generations);
        self.roller.go_on(io, &mut self.volumes);
    }

    pub(crate) fn on_metad(&mut self, io: &mut dyn Driver, answer: MetadAnswer) {
        self.volumes.on_metad(io, answer);
    }

    pub(crate) fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        self.volumes.on_completion(io, completion, &mut self.events);
        self.settle(io);
    }

    pub(crate) fn on_turn_end(&mut self, io: &mut dyn Driver) {
        self.roller.retry(io, &mut self.volumes);
        // Handling an event may give the volumes more to send, and nothing may be left unsent.
        loop {
            self.volumes.on_turn_end(io, &mut self.events);
            if self.events.is_empty() {
                return;
            }
            self.settle(io);
        }
    }

    pub(crate) fn take_news(&mut self) -> Vec<MaintenanceNews> {
        std::mem::take(&mut self.news)
    }

    fn settle(&mut self, io: &mut dyn Driver) {
        for event in std::mem::take(&mut self.events) {
            self.on_event(io, event);
        }
        self.roller.go_on(io, &mut self.volumes);
        for (volume, told) in self.roller.take_told() {
            self.on_rolled(io, volume, told);
        }
    }

    fn on_rolled(&mut self, io: &mut dyn Driver, volume: VolumeId, told: Told) {
        match told {
            Told::Progress(percent) => {
                let news = MaintenanceNews::Rolling { volume, percent };
                self.news.push(news);
            }
            Told::Done(epoch, rollback) => {
                self.counters.rollbacks += 1;
                self.news.push(MaintenanceNews::RolledBack {
                    volume,
                    epoch,
                    rollback,
                });
            }
            Told::Failed(why) => self.abandon(io, volume, format!("not rolled back: {why}")),
        }
    }

    fn ended(&mut self, volume: VolumeId, how: Ending) {
        match &how {
            Ending::LetGo => self.counters.let_go += 1,
            Ending::Fenced => self.counters.fenced += 1,
            Ending::Failed(_) => self.counters.failed += 1,
        }
        self.news.push(MaintenanceNews::Ended { volume, how });
    }

    fn on_event(&mut self, io: &mut dyn Driver, event: VolumeEvent) {
        let Some(event) = self.roller.on_event(io, &mut self.volumes, event) else {
            return;
        };
        match event {
            VolumeEvent::HostDone { .. } => {
                unreachable!("only a rollback submits requests to these volumes")
            }
            VolumeEvent::Remember { .. } => {} // there is no device to take over
            VolumeEvent::Attached { volume } => {
                self.news
                    .push(MaintenanceNews::Changed { volume, what: None });
            }
            VolumeEvent::Transition { volume, what } => {
                let what = Some(what);
                self.news.push(MaintenanceNews::Changed { volume, what });
            }
            VolumeEvent::AttachFailed {
                volume,
                why,
                stores_needed,
            } => {
                self.roller.end(io, &mut self.volumes, volume);
                let how = match why {
                    AttachFault::Fenced => Ending::Fenced,
                    AttachFault::Detached => Ending::LetGo,
                    AttachFault::StoresNeeded(_)
                    | AttachFault::Forgotten(_)
                    | AttachFault::MembersAway(_)
                    | AttachFault::Membership
                    | AttachFault::MetadBehind
                    | AttachFault::Grown(_)
                    | AttachFault::DataLost => {
                        Ending::Failed(explain_attach(volume, why, &stores_needed))
                    }
                };
                self.ended(volume, how);
            }
            VolumeEvent::Failed { volume, why } => {
                let how = match why {
                    FailReason::Fenced => Ending::Fenced,
                    FailReason::DataLost | FailReason::Membership => {
                        Ending::Failed(why.to_string())
                    }
                };
                self.failed.insert(volume, how);
                self.roller.end(io, &mut self.volumes, volume);
                self.volumes.detach(io, volume);
            }
            VolumeEvent::Detached { volume } => {
                self.roller.end(io, &mut self.volumes, volume);
                let how = self.failed.remove(&volume);
                self.ended(volume, how.unwrap_or(Ending::LetGo));
            }
            VolumeEvent::Progress { volume, progress } => {
                self.news
                    .push(MaintenanceNews::Progress { volume, progress });
            }
            VolumeEvent::Resilvered { volume, record } => {
                self.counters.resilvers += 1;
                self.counters.resilvered_bytes += record.bytes_moved;
                self.news
                    .push(MaintenanceNews::Resilvered { volume, record });
            }
            VolumeEvent::Snapshot(news) => self.news.push(MaintenanceNews::Snapshot(news)),
            VolumeEvent::AskMetad(ask) => self.news.push(MaintenanceNews::AskMetad(ask)),
        }
    }
}
