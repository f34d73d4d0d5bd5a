//! Defines `Node`, the state that all tasks of a running metad member share, including its storage and its Raft
//! instance. Also reports the member's status and shuts it down.

use super::config::{NodeConfig, StartError};
use super::desired_state::SentStates;
use super::election_state::Elections;
use super::gate::Gate;
use super::keys::Keys;
use super::marker::Marker;
use super::member_tokens::MemberTokens;
use super::plaintext_peers::PlaintextPeers;
use super::progress::progress;
use super::proposals::Proposals;
use super::read_index::ReadIndex;
use super::removal::Removal;
use crate::raft::Raft;
use crate::raft::acknowledgements::{Acknowledgements, Progress};
use crate::raft::clock::Clock;
use crate::raft::links::Links;
use crate::raft::log::LogStore;
use crate::raft::machine::Machine;
use crate::raft::network::Network;
use control_api::{BackupView, DirectoryState, MemberAddress, MemberInfo, MemberStatus, Stage};
use control_leader::members::{MemberIdentity, id_of, member_of};
use control_leader::{HistoryCheck, Leader, backup_view};
use control_state::ClientId;
use openraft::{ServerState, SnapshotPolicy};
use shardmap::units::Moment;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;
use tokio::sync::{Mutex, Notify, RwLock, Semaphore, watch};
use tokio::task::JoinSet;
use uuid::Uuid;

/// The timeout for a member to receive one chunk of a snapshot, and to install the snapshot after the last chunk. It is
/// raised if the election timeout is long.
const SNAPSHOT_PART_MS: u64 = 6_000;

/// A running member. Lives on a tokio `LocalSet`.
#[derive(Debug)]
pub struct Node {
    pub(super) config: NodeConfig,
    pub(super) machine: Machine,
    /// The leader's policy and memory. It is replaced whenever this member starts to lead.
    pub(super) policy: RefCell<Leader>,
    pub(super) history_check: RefCell<HistoryCheck>,
    /// Permits for connections from programs other than daemons.
    pub(super) tools: Arc<Semaphore>,
    pub(super) keys: Keys,
    /// Authenticates new connections.
    pub(super) gate: Gate,
    pub(super) member_tokens: MemberTokens,
    pub(super) plaintext_peers: PlaintextPeers,
    /// The desired states that the leader has sent to the daemons.
    pub(super) sent_states: RefCell<SentStates>,
    /// Increases whenever the leader's memory changes.
    pub(super) reported: watch::Sender<u64>,
    /// Wakes the task that runs the leader's duties.
    pub(super) deadline_moved: Notify,
    pub(super) proposals: Semaphore,
    pub(super) waiting: Proposals,
    pub(super) read_index: ReadIndex,
    /// The client ID of the leader's own commands.
    pub(super) own_client: ClientId,
    pub(super) own_sequence: Cell<u64>,
    /// A message for the operator: what the member is waiting for, or what is wrong.
    pub(super) note: RefCell<String>,
    pub(super) metadata_backups: Cell<MetadataBackupState>,
    /// Set if this member was removed from the cluster.
    pub(super) removal: RefCell<Option<Removal>>,
    /// Whether the member may bootstrap a cluster, or the reason why not.
    pub(super) may_bootstrap: RefCell<Result<(), String>>,
    /// Notified when the operator has requested a membership change.
    pub(super) member_wanted: Notify,
    /// Serializes membership changes and leadership transfers.
    pub(super) changing: Mutex<()>,
    /// Writers of log entries hold this lock shared. A leadership transfer holds it exclusively to block commands.
    pub(super) writing: RwLock<()>,
    pub(super) elections: Elections,
    #[cfg(test)]
    pub(super) cuts: crate::raft::link_cuts::Cuts,
    /// What the other members have acknowledged to this one.
    pub(super) acknowledgements: Acknowledgements,
    /// The highest commit index that a leader has sent to this process.
    pub(super) leader_commit_index: Cell<Option<u64>>,
    pub(super) directory_state: Cell<DirectoryState>,
    /// Set when the directory turns out to be reverted, which stops the member.
    pub(super) is_reverted: watch::Sender<bool>,
    pub(super) log: LogStore,
    pub(super) identity: Rc<Cell<MemberIdentity>>,
    pub(super) raft: RefCell<Option<RaftHandle>>,
    pub(super) raft_started: watch::Sender<bool>,
    pub(super) clock: Clock,
    pub(super) tasks: RefCell<JoinSet<()>>,
}

pub(super) struct RaftHandle(Raft);

impl std::fmt::Debug for RaftHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Raft")
    }
}

impl Node {
    pub(super) async fn start_raft(&self) -> Result<(), StartError> {
        let c = &self.config;
        let raft_config = openraft::Config {
            cluster_name: c.cluster_name.clone(),
            heartbeat_interval: c.heartbeat_ms,
            election_timeout_min: c.election_min_ms,
            election_timeout_max: c.election_max_ms,
            // `election` decides when to stand.
            enable_elect: false,
            install_snapshot_timeout: SNAPSHOT_PART_MS.max(c.election_max_ms * 2),
            max_payload_entries: 64,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(c.snapshot_entries),
            max_in_snapshot_log_to_keep: c.snapshot_entries / 2,
            snapshot_max_chunk_size: 1 << 20,
            ..openraft::Config::default()
        };
        let raft_config = raft_config
            .validate()
            .map_err(|e| StartError::Raft(e.to_string()))?;
        let network = Network {
            identity: Rc::clone(&self.identity),
            machine: self.machine.clone(),
            levels: c.levels.clone(),
            links: Links::new(self.keys.dialer.clone(), c.election_min_ms),
            acknowledgements: self.acknowledgements.clone(),
            election: Rc::clone(&self.elections.core),
            clock: self.clock,
            #[cfg(test)]
            cuts: self.cuts.clone(),
        };
        let log = self.log.clone().for_member(self.raft_id());
        let machine = self.machine.clone();
        let raft = Raft::new(self.raft_id(), Arc::new(raft_config), network, log, machine)
            .await
            .map_err(|e| StartError::Raft(e.to_string()))?;
        *self.raft.borrow_mut() = Some(RaftHandle(raft));
        self.raft_started.send_replace(true);
        Ok(())
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        let mut tasks = self.tasks.borrow_mut();
        while tasks.try_join_next().is_some() {}
        tasks.spawn_local(task);
    }

    /// Returns the Raft instance, which exists once the member belongs to a cluster.
    pub(super) fn raft(&self) -> Option<Raft> {
        self.raft.borrow().as_ref().map(|r| r.0.clone())
    }

    /// Like [`Self::raft`], but waits until Raft has started.
    pub(super) async fn raft_when_started(&self) -> Raft {
        let mut started = self.raft_started.subscribe();
        loop {
            if let Some(raft) = self.raft() {
                return raft;
            }
            // The node owns the sender, so the channel cannot close.
            drop(started.changed().await);
        }
    }

    pub(super) fn now(&self) -> Moment {
        self.clock.now()
    }

    /// Converts a moment on the member's clock to an `Instant`.
    pub(super) fn instant(&self, at: Moment) -> Instant {
        self.clock.instant(at)
    }

    /// Returns this member's Raft id.
    pub(super) fn raft_id(&self) -> u64 {
        id_of(self.config.id, self.identity().incarnation)
    }

    pub(super) fn identity(&self) -> MemberIdentity {
        self.identity.get()
    }

    /// Returns the last entry that this member knows to be committed.
    pub(super) fn committed(&self) -> Progress {
        self.log.committed().map(Progress::from).unwrap_or_default()
    }

    /// Returns the cluster that this member belongs to, or nil if there is none.
    pub(super) fn cluster(&self) -> Uuid {
        self.identity().cluster
    }

    /// Durably assigns the data directory to a cluster, and starts Raft.
    pub(super) async fn adopt(
        &self,
        at: MemberIdentity,
        members: &[MemberAddress],
    ) -> Result<(), StartError> {
        let now = self.identity();
        let is_in = now.cluster == at.cluster || self.info().stage == Stage::Running;
        if is_in && now != at {
            return Err(StartError::Raft(format!(
                "member {} already belongs to cluster {}, in lineage {}, incarnation {}",
                self.config.id, now.cluster, now.lineage, now.incarnation
            )));
        }
        if now != at {
            let dir = &self.config.data_dir;
            let marker = Marker::new(at, self.config.id, members);
            marker.write(dir).map_err(|source| StartError::Data {
                dir: dir.display().to_string(),
                source,
            })?;
            self.identity.set(at);
        }
        if self.raft.borrow().is_none() {
            self.start_raft().await?;
        }
        Ok(())
    }

    pub fn info(&self) -> MemberInfo {
        let MemberIdentity {
            cluster,
            lineage,
            incarnation,
        } = self.identity();
        let stage = if cluster == Uuid::nil() {
            Stage::Blank
        } else if self.log.is_untouched() {
            Stage::Fresh
        } else {
            Stage::Running
        };
        MemberInfo {
            id: self.config.id,
            stage,
            cluster,
            incarnation,
            lineage,
            start: self.own_client.0.as_u64_pair().0,
            last_index: progress(&self.log, &self.machine).index,
            directory_state: self.directory_state.get(),
        }
    }

    /// Returns the member's local status, without contacting other members.
    pub fn status(&self) -> MemberStatus {
        let backups = self.metadata_backups.get();
        let mut status = MemberStatus {
            info: self.info(),
            role: "waiting".into(),
            members: self.config.members.clone(),
            version: env!("CARGO_PKG_VERSION").into(),
            note: self
                .lost_history()
                .or_else(|| self.missing_key_note())
                .unwrap_or_else(|| self.note.borrow().clone()),
            applied_index: self.machine.state().applied_index,
            log_fill_percent: self.log_fill_percent(),
            max_level: *self.config.levels.end(),
            boot_id: control_api::machine::boot_id(),
            unix_ms: control_api::wall_clock::unix_ms(),
            is_relax_pending: self.is_relax_pending(),
            makes_metadata_backups: backups.is_on,
            metadata_backup_lag_s: backups
                .behind_since
                .map_or(0, |since| since.elapsed().as_secs()),
            ..MemberStatus::default()
        };
        let Some(raft) = self.raft() else {
            return status;
        };
        let metrics = raft.metrics().borrow().clone();
        status.role = role(metrics.state, self.is_leader()).into();
        if status.note.is_empty() {
            status.note = self.quorum_note().unwrap_or_default();
        }
        status.term = metrics.current_term;
        status.leader = self.current_leader().map_or(0, member_of);
        status.committed_index = metrics.last_applied.map_or(0, |id| id.index);
        let membership = metrics.membership_config.membership();
        if membership.nodes().next().is_some() {
            // While a member is being admitted again, the membership has two of its incarnations.
            let nodes = membership.nodes();
            let nodes: BTreeMap<u64, &str> = nodes
                .map(|(id, node)| (member_of(*id), node.addr.as_str()))
                .collect();
            let nodes = nodes.into_iter();
            status.members = nodes
                .map(|(id, address)| MemberAddress {
                    id,
                    address: address.to_owned(),
                })
                .collect();
            // An incarnation that replaces an earlier one counts as a voter only when the change is complete.
            let configs = membership.get_joint_config();
            let voters = membership.voter_ids();
            let voters = voters.filter(|id| configs.iter().all(|config| config.contains(id)));
            let voters: BTreeSet<u64> = voters.map(member_of).collect();
            status.voters = voters.into_iter().collect();
        }
        status
    }

    /// Returns the backup records that have a schedule, each with the name of its volume.
    pub fn scheduled_backups(&self) -> Vec<(String, BackupView)> {
        let state = self.machine.state();
        let volumes = state.volumes.values().filter(|volume| !volume.is_deleted());
        let all = volumes.flat_map(|volume| {
            let backups = volume.backups.iter().map(backup_view);
            backups.map(|view| (volume.name.clone(), view))
        });
        all.filter(|(_, view)| view.every_s > 0).collect()
    }

    /// Returns the progress of each named schedule that is not paused, with the name of the volume.
    pub fn scheduled_runs(&self) -> Vec<(String, control_state::Timing, control_state::RunRecord)> {
        let state = self.machine.state();
        let volumes = state.volumes.values().filter(|volume| !volume.is_deleted());
        let records = volumes.flat_map(|v| v.runs.values().map(move |record| (v, record)));
        let active = records.filter_map(|(volume, record)| {
            let schedule = state.schedule(&record.schedule).filter(|s| !s.paused)?;
            Some((volume.name.clone(), schedule.timing, record.clone()))
        });
        active.collect()
    }

    /// Returns how full the log's LMDB map is, in percent.
    pub fn log_fill_percent(&self) -> u8 {
        self.log.fill_gauge().load(Ordering::Relaxed)
    }

    /// Sets the status note to a problem, and logs it once.
    pub(super) fn warn_once(&self, what: &str) {
        if *self.note.borrow() != what {
            if !what.is_empty() {
                tracing::warn!("{what}");
            }
            what.clone_into(&mut self.note.borrow_mut());
        }
    }

    /// Waits until Raft has stopped permanently, and returns the reason. The process should then exit, because the
    /// contents of the disk are uncertain.
    pub async fn failed(&self) -> String {
        let raft = self.raft_when_started().await;
        let mut metrics = raft.metrics();
        let mut is_reverted = self.is_reverted.subscribe();
        loop {
            if let Err(fatal) = &metrics.borrow_and_update().running_state {
                return fatal.to_string();
            }
            let changed = tokio::select! {
                changed = metrics.changed() => changed,
                Ok(_) = is_reverted.wait_for(|has| *has) => return self.note.borrow().clone(),
            };
            if changed.is_err() {
                return "Raft has stopped".into();
            }
        }
    }

    /// Waits for a change of the member's status that should be reported to `sd_notify` or logged.
    pub async fn status_changed(&self) {
        let raft = self.raft_when_started().await;
        let mut metrics = raft.server_metrics();
        metrics.mark_unchanged();
        let mut leadership = self.elections.leadership.subscribe();
        // This also returns when Raft has stopped, which should be reported too.
        tokio::select! {
            _ = metrics.changed() => {}
            _ = leadership.changed() => {}
        }
    }

    /// Closes the connections, stops Raft and unlocks the data directory. Acknowledged entries are durable even without
    /// this call.
    pub async fn stop(&self) {
        let mut tasks = std::mem::take(&mut *self.tasks.borrow_mut());
        tasks.shutdown().await;
        let raft = self.raft.borrow_mut().take();
        if let Some(RaftHandle(raft)) = raft
            && let Err(e) = raft.shutdown().await
        {
            tracing::warn!(error = %e, "Raft did not shut down cleanly");
        }
        self.log.close();
        self.machine.close();
    }
}

/// Returns the name of a member's role. A leader that no majority confirms is reported as a candidate.
const fn role(state: ServerState, serves: bool) -> &'static str {
    match state {
        ServerState::Learner => "learner",
        ServerState::Follower => "follower",
        ServerState::Leader if serves => "leader",
        ServerState::Leader | ServerState::Candidate => "candidate",
        ServerState::Shutdown => "stopped",
    }
}

/// What the program around this member has said about its metadata backups.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct MetadataBackupState {
    pub(super) is_on: bool,
    pub(super) behind_since: Option<Instant>,
}
