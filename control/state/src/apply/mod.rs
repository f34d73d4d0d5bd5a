//! The only way to change the state: `apply(state, index, command) -> (reply, changes)`.
//!
//! Every handler makes all of its checks before its first change, so a refusal leaves no trace except the remembered
//! reply. Handlers access the state through `Step`, which collects the changes.

mod adoption;
mod attach;
mod auto_stride;
mod backups;
mod change_volume;
mod checks;
mod clone;
mod cluster;
mod countdowns;
mod creation;
mod data_path;
mod destination;
mod device;
mod divergent;
mod durable_checksums;
mod event;
mod flatten;
mod group_snapshot;
mod grow;
mod guesses;
mod held_slices;
mod identity;
mod instant_restore;
mod io_limits;
mod leftovers;
mod level;
mod lost_store;
mod maintenance_mode;
mod member;
mod metad_restore;
mod move_replica;
mod nsid_collision;
mod offline_resilver;
mod outdated_clones;
mod pool;
mod publish;
mod reclaim;
mod recreate;
mod remove;
mod reservation;
mod reverted_store;
mod revision;
mod rollback;
mod s3_replica;
mod schedule;
mod security;
mod shared_buckets;
mod slow_stores;
mod snapshot;
mod snapshot_owner;
mod stale_replica;
mod switchover;
mod trash_usage;
mod unfinished;
mod view;
mod vm;
mod volume;

pub use adoption::check_adoption;
pub use auto_stride::preview_widening;
pub use cluster::check_labels_of;
pub use divergent::recreation_obstacle;
pub use io_limits::check_io_limits;
pub use metad_restore::apply_restore;
pub use nsid_collision::check_slice_replacement;
pub use pool::preview_pool_change;
pub use security::list_names;
pub use unfinished::unfinished_remedy;
pub use volume::{place_volume, plan_volume};

use super::command::{Change, ClientId, Command, Envelope, Reply};
use super::desired_state::LOG_INDEX_BITS;
use super::limits;
use super::model::{ClientMemory, HostId, State};
use super::refusal::{Refusal, RefusalCode};
use super::wording;
pub use checks::check_name;
use checks::{check_limit, check_nqn};
use shardmap::level::Level;
use shardmap::units::{ServerId, StoreId, VolumeId};
use std::collections::BTreeSet;

/// The daemons whose desired state ([`super::desired_state`]) commands may have changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Woken {
    /// Servers whose slices or offline resilvers may have changed.
    pub servers: BTreeSet<ServerId>,
    /// Hosts whose attachments may have changed.
    pub hosts: BTreeSet<HostId>,
    /// Whether the admitted NQNs changed, which concerns all servers.
    pub admissions: bool,
    /// Whether the security mode, the cluster keys or the revocations changed.
    pub security: bool,
}

struct Step<'a> {
    state: &'a mut State,
    index: u64,
    at_unix_ms: u64,
    changes: Vec<Change>,
    woken: &'a mut Woken,
    /// Volumes that the command changed, to be reviewed when it ends.
    touched: BTreeSet<VolumeId>,
}

/// Applies one command of the log entry `index`.
///
/// The commands of one entry are applied in a row, and the state is not read between them. The next entry has a larger
/// index. A command whose `(client, sequence)` was answered before gets the same reply and changes nothing.
pub fn apply(state: &mut State, index: u64, envelope: Envelope) -> (Reply, Vec<Change>) {
    apply_and_wake(state, index, envelope, &mut Woken::default())
}

/// Like `apply`, and adds to `woken` the daemons whose desired state may have changed.
pub fn apply_and_wake(
    state: &mut State,
    index: u64,
    envelope: Envelope,
    woken: &mut Woken,
) -> (Reply, Vec<Change>) {
    assert!(
        index >= state.applied_index,
        "entry {index} after {}",
        state.applied_index
    );
    state.applied_index = index;
    let Envelope {
        level,
        client,
        sequence,
        at_unix_ms,
        command,
    } = envelope;
    match remembered(state, client, sequence) {
        Memory::Known(reply) => return (reply, Vec::new()),
        Memory::Forgotten(refusal) => return (Reply::Refused(refusal), Vec::new()),
        Memory::New => {}
    }
    let mut step = Step {
        state,
        index,
        at_unix_ms,
        changes: Vec::new(),
        woken,
        touched: BTreeSet::new(),
    };
    let outcome = wording::at(step.state.level(), || step.execute(level, command));
    let changes = step.changes;
    let reply = outcome.unwrap_or_else(|refusal| {
        assert!(
            changes.is_empty(),
            "a refused command changed something: {changes:?}"
        );
        Reply::Refused(refusal)
    });
    event::record(state, at_unix_ms, &changes);
    remember(state, client, sequence, index, reply.clone());
    state.reindex();
    (reply, changes)
}

enum Memory {
    New,
    Known(Reply),
    Forgotten(Refusal),
}

fn remembered(state: &State, client: ClientId, sequence: u64) -> Memory {
    let Some(memory) = state.clients.get(&client) else {
        return Memory::New;
    };
    if let Some((_, reply)) = memory.replies.get(&sequence) {
        return Memory::Known(reply.clone());
    }
    let full = memory.replies.len() >= limits::REPLIES_PER_CLIENT_MAX;
    match memory.replies.first_key_value() {
        Some((oldest, _)) if full && sequence < *oldest => Memory::Forgotten(Refusal::new(
            RefusalCode::TooOld,
            format!(
                "command {sequence} of client {} is older than what is remembered",
                client.0
            ),
            "ask for the current state and start again",
        )),
        Some(_) | None => Memory::New,
    }
}

fn remember(state: &mut State, client: ClientId, sequence: u64, index: u64, reply: Reply) {
    if !state.clients.contains_key(&client) {
        state.clients.insert(client, ClientMemory::default());
    }
    let memory = state.clients.get_mut(&client).expect("just added");
    memory.last_index = index;
    memory.replies.insert(sequence, (index, reply));
    while memory.replies.len() > limits::REPLIES_PER_CLIENT_MAX {
        memory.replies.pop_first();
    }
    if state.clients.len() > limits::CLIENTS_MAX {
        let oldest = state
            .clients
            .iter()
            .min_by_key(|(_, m)| m.last_index)
            .map(|(id, _)| *id);
        if let Some(oldest) = oldest {
            state.clients.remove(&oldest);
        }
    }
}

impl Step<'_> {
    /// Checks and applies a command. `level` is the level at which it was proposed, which is lower than the cluster's
    /// if the level was raised meanwhile.
    fn execute(&mut self, level: Level, command: Command) -> Result<Reply, Refusal> {
        if !matches!(
            command,
            Command::InitCluster { .. } | Command::InitSecureCluster { .. }
        ) {
            self.may_begin(level, &command)?;
        }
        let reply = self.dispatch(level, command)?;
        self.review_touched();
        Ok(reply)
    }

    fn may_begin(&self, level: Level, command: &Command) -> Result<(), Refusal> {
        if self.state.cluster.is_none() {
            return Err(Refusal::new(
                RefusalCode::NotInitialised,
                "the cluster has no identity yet",
                "wait until every member listed in metad.toml has started once",
            ));
        }
        let raises = matches!(command, Command::SetLevel { .. });
        if level > self.state.level() && !raises {
            return Err(Refusal::finish_upgrade(self.state.level()));
        }
        change_volume::check_not_deleted(self.state, command)
    }

    #[expect(clippy::too_many_lines, reason = "one arm for each command")]
    fn dispatch(&mut self, level: Level, command: Command) -> Result<Reply, Refusal> {
        match command {
            Command::InitCluster { uuid, name } => self.init_cluster(uuid, name, level),
            Command::RegisterServer(new) => self.register_server(new),
            Command::RegisterStore(new) => self.register_store(new),
            Command::RegisterHost(new) => self.register_host(new),
            Command::SetServerAdminState {
                server,
                admin_state,
            } => self.set_server_admin_state(server, admin_state),
            Command::SetStoreAdminState { store, admin_state } => {
                self.set_store_admin_state(store, admin_state)
            }
            Command::CreateVolume(new) => self.create_volume(new),
            Command::DeleteVolume {
                volume,
                with_snapshots,
            } => self.delete_volume(volume, with_snapshots),
            Command::ConfirmSlice {
                store,
                nsid,
                size_blocks,
            } => self.confirm_slice(store, nsid, size_blocks),
            Command::ConfirmSliceGone { store, nsid } => self.confirm_slice_gone(store, nsid),
            Command::ReportBlankSlice { store, nsid } => self.report_blank_slice(store, nsid),
            Command::SetDesiredAttachment { volume, host } => {
                self.attach_for_operator(volume, host)
            }
            Command::ClearDesiredAttachment { volume } => self.clear_desired(volume),
            Command::Attach { volume, host } => self.attach(volume, host),
            Command::Detach { volume, epoch } => self.detach(volume, epoch),
            Command::ForceDetach { volume } => self.force_detach(volume),
            Command::SetIsr {
                volume,
                epoch,
                seq,
                new_isr,
            } => self.set_isr(volume, epoch, seq, new_isr),
            Command::BeginOfflineResilver {
                volume,
                server,
                without,
            } => self.begin_offline_resilver(volume, server, without),
            Command::AssignOfflineResilver { volume, server } => {
                self.assign_offline_resilver(volume, server)
            }
            Command::CreateSnapshot { volumes, name } => self.create_snapshot(volumes, &name),
            Command::CompleteSnapshot {
                volume,
                epoch,
                generation,
                held,
            } => self.complete_snapshot(volume, generation, epoch, held),
            Command::HoldSnapshot {
                volume,
                epoch,
                generation,
            } => self.hold_snapshot(volume, epoch, generation),
            Command::DeleteSnapshot { volume, generation } => {
                self.delete_snapshot(volume, generation, false)
            }
            Command::CreateView { id, name, origin } => self.create_view(id, name, origin),
            Command::CreateClone {
                id,
                name,
                origin,
                avoid,
            } => self.create_clone(id, name, origin, &avoid),
            Command::RollBack {
                volume,
                to,
                keep_as,
            } => self.roll_back(volume, to, &keep_as),
            Command::CompleteRollback {
                volume,
                epoch,
                rollback,
            } => self.complete_rollback(volume, epoch, rollback, 0),
            Command::GrowVolume { volume, size_bytes } => self.grow_volume(volume, size_bytes),
            Command::SetSpaceLimits(new) => self.set_space_limits(new),
            Command::Note { subject, text } => self.note(subject, text),
            Command::AddHost(new) => self.add_host(new),
            Command::RemoveHost { host } => self.remove_host(host),
            Command::RemoveStore { store } => self.remove_store(store),
            Command::RemoveServer { server } => self.remove_server(server),
            Command::BeginLineage { lineage } => self.begin_lineage(lineage),
            Command::VerifyMembership {
                volume,
                epoch,
                seq,
                found,
                isr,
            } => self.verify_membership(volume, epoch, seq, found, isr),
            Command::SetLevel { level, without, .. } => self.set_level(level, without),
            Command::RecordOpenId { store, open_id } => self.record_open_id(store, open_id),
            Command::ReportReverted { store } => self.report_reverted(store, &BTreeSet::new()),
            Command::ReportRevertedWithGateways { store, gateways } => {
                self.report_reverted(store, &gateways)
            }
            Command::HoldSlices { store } => self.hold_slices(store),
            Command::DecideHeldSlice(report) => Ok(self.decide_held_slice(&report)),
            Command::DeclareStoreLost { store } => self.declare_store_lost(store),
            Command::ChangeVolume { volume, change } => self.change_volume(volume, change),
            Command::SetMember {
                member,
                address,
                last_incarnation,
                if_not_exists,
            } => self.set_member(member, address, last_incarnation, if_not_exists),
            Command::SetMaintenanceMode {
                server,
                until_unix_ms,
                silent: oldest,
                unreadable,
            } => self.set_maintenance_mode(server, until_unix_ms, oldest, &unreadable),
            Command::RestoreVolume { new, backup } => self.restore_volume(new, backup),
            Command::SliceRestored { store, nsid } => self.slice_restored(store, nsid),
            Command::SetSchedule { schedule, update } => self.set_schedule(schedule, update),
            Command::DeleteSchedule { name } => self.delete_schedule(name),
            Command::InitSecureCluster { uuid, name, key } => {
                self.init_secure_cluster(uuid, name, key, level)
            }
            Command::Security(change) => self.change_security(change),
            Command::EvacuateSlowStore { store } => self.evacuate_slow_store(store),
            Command::Recovery(change) => self.change_recovery(change),
            Command::CountRetention { elapsed_ms } => Ok(self.count_retention(elapsed_ms)),
        }
    }

    fn emit(&mut self, change: Change) {
        self.changes.push(change);
    }

    /// Returns the `desired_index` for a daemon that this entry wakes. It increases with the log index and with the
    /// lineage, because a new lineage's log may be shorter than what the daemons saw of the previous one.
    fn desired_index(&self) -> u64 {
        let lineage = self.state.cluster.as_ref().map_or(1, |c| c.lineage);
        (u64::from(lineage.saturating_sub(1)) << LOG_INDEX_BITS) + self.index
    }

    /// Records that the desired state of this store's storaged has changed.
    fn wake_store(&mut self, store: StoreId) {
        if let Some(server) = self.state.store(store).map(|s| s.server) {
            self.wake_server(server);
        }
    }

    /// Records that the desired state of this server's storaged has changed.
    fn wake_server(&mut self, server: ServerId) {
        let desired_index = self.desired_index();
        self.woken.servers.insert(server);
        if let Some(server) = self.state.servers.get_mut(&server) {
            server.desired_index = desired_index;
        }
    }

    /// Records that the desired state of this host's clientd has changed.
    fn wake_host(&mut self, host: HostId) {
        let desired_index = self.desired_index();
        self.woken.hosts.insert(host);
        if let Some(host) = self.state.hosts.get_mut(&host) {
            host.desired_index = desired_index;
        }
    }

    /// Gives the volume's storageds newer lists, which reveal a metad that has lost this command (rule T25). Every
    /// command that keeps a volume's data from being deleted automatically calls this.
    fn leave_evidence(&mut self, volume: VolumeId) {
        if self.state.level() >= Level(15) {
            self.wake_stores(volume);
        }
    }

    /// Wakes the storageds of all of the volume's stores, and of those that keep a dropped slice (rule V23).
    fn wake_stores(&mut self, volume: VolumeId) {
        let stores = self
            .state
            .volumes
            .get(&volume)
            .map(|v| v.map.stores.clone());
        for store in stores.unwrap_or_default() {
            self.wake_store(store.real_id());
        }
        let waiting = self.state.slices_awaiting_stamp(volume);
        let former: Vec<StoreId> = waiting.map(|(_, slice)| slice.store.real_id()).collect();
        for store in former {
            self.wake_store(store);
        }
    }

    /// Wakes each clientd that has the volume, or should attach it.
    fn wake_holders(&mut self, volume: VolumeId) {
        let Some(volume) = self.state.volumes.get(&volume) else {
            return;
        };
        let holder = volume.attachment.map(|a| a.host);
        for host in [volume.desired, holder, volume.standby()]
            .into_iter()
            .flatten()
        {
            self.wake_host(host);
        }
    }
}
