//! Access control: decides whether the caller of a connection may send a request.
//!
//! [`may`] matches every question, command and volume change without a wildcard, so a new one does not compile until it
//! has a rule.

use control_api::{Question, Report, Reporter};
use control_state::{
    AdminState, CLIENTD_NQN_PREFIX, Certificate, Command, DISCOVERED_SNAPSHOT_PREFIX, HostId,
    RecoveryChange, Refusal, RefusalCode, Role, SecurityChange, SecurityMode, Snapshot,
    SnapshotOwner, State, Volume, VolumeChange,
};
use shardmap::device::Via;
use shardmap::units::{Epoch, Generation, Nsid, ServerId, StoreId, VolumeId};
use uuid::Uuid;

/// What a connection has proved about its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    /// The connection does not use TLS. While a member accepts that, the caller is trusted like an administrator,
    /// except that it cannot manage identities and keys.
    Plaintext,
    /// The caller uses TLS without a certificate. It may only present a join token.
    Anonymous,
    Certified(Certificate),
}

/// Why a request is not served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Denial {
    Refused(Refusal),
    /// The command names an epoch that has not been issued. The reply is that the volume has this epoch. A holder from
    /// before a restore of metad expects that reply.
    Fenced(Epoch),
}

/// Decides whether a caller may send a request. The member has already checked that it accepts the connection.
pub fn may(who: Caller, state: &State, question: &Question) -> Result<(), Denial> {
    let rules = Rules::new(who, state);
    if let Caller::Certified(certificate) = who
        && state
            .security()
            .is_revoked(certificate.uuid, certificate.serial)
    {
        return Err(Denial::Refused(revoked(state, &certificate)));
    }
    match rules.question(question) {
        Verdict::Allowed => Ok(()),
        Verdict::Forbidden => Err(Denial::Refused(rules.refusal(question))),
        Verdict::Fenced(epoch) => Err(Denial::Fenced(epoch)),
    }
}

/// Decides whether a caller gets the secrets of a bucket. A server gets them only while it must read that bucket, and not
/// while plaintext is accepted, because any machine could then become a server.
pub fn may_read_bucket(who: Caller, state: &State, bucket: &str) -> bool {
    let rules = Rules::new(who, state);
    let server = || state.servers.keys().find(|id| rules.is_server(**id));
    let is_chosen = || server().is_some_and(|id| state.server_reads_bucket(*id, bucket));
    rules.has(Role::Admin)
        || rules.has(Role::Backup)
        || state.security().mode == SecurityMode::Required && is_chosen()
}

/// Returns the refusal for a revoked certificate.
pub fn revoked(state: &State, certificate: &Certificate) -> Refusal {
    let (role, name) = (certificate.role, name_of(state, certificate));
    Refusal::new(
        RefusalCode::Forbidden,
        format!("the certificate of {role} {name} is revoked"),
        format!(
            "join again with `ubsctl join --again` and a token from `ubsctl token {role} --for {name}`"
        ),
    )
}

/// Returns the name under which the holder of a certificate appears in messages and in the audit log.
pub fn name_of(state: &State, certificate: &Certificate) -> String {
    if certificate.uuid.is_nil() {
        return "root".into();
    }
    let name = state.identity_name(certificate.uuid);
    name.map_or_else(|| certificate.uuid.to_string(), str::to_owned)
}

/// Returns the name of a request's variant. For a command, it is that of the command or of the change in it.
pub fn request_name(question: &Question) -> String {
    let text = if let Question::Command {
        client, command, ..
    } = question
    {
        if let Command::ChangeVolume {
            volume,
            change: VolumeChange::IfRevision { change, .. },
        } = command
        {
            let command = change.clone().into_command(*volume);
            return request_name(&Question::Command {
                client: *client,
                sequence: 0,
                command,
            });
        } else if let Command::ChangeVolume { change, .. } = command {
            format!("{change:?}")
        } else if let Command::Security(change) = command {
            format!("{change:?}")
        } else {
            format!("{command:?}")
        }
    } else {
        format!("{question:?}")
    };
    text.chars()
        .take_while(char::is_ascii_alphanumeric)
        .collect()
}

/// Returns the volume that the CSI driver is about to create. The leader gives it to the driver first.
pub fn new_csi_volume(who: Caller, state: &State, command: &Command) -> Option<VolumeId> {
    let id = if let Command::CreateVolume(new) = command {
        new.id
    } else if let Command::CreateClone { id, .. } | Command::CreateView { id, .. } = command {
        *id
    } else {
        return None;
    };
    let is_new = !state.volumes.contains_key(&id);
    (Rules::new(who, state).has(Role::Csi) && is_new).then_some(id)
}

/// Refuses an authenticated server the store of another server, unless the operator has allowed that move. Any server
/// can read a store's UUID from the listings, so naming it does not prove that the server has the disk.
pub fn check_store_move(who: Caller, state: &State, command: &Command) -> Result<(), Refusal> {
    let Command::RegisterStore(new) = command else {
        return Ok(());
    };
    let mut stores = state.stores.iter();
    let Some((id, known)) = stores.find(|(_, store)| store.uuid == new.uuid) else {
        return Ok(());
    };
    let is_allowed = state.security().allowed_store_moves.get(id) == Some(&new.server);
    if known.server == new.server || is_allowed || Rules::new(who, state).is_admin() {
        return Ok(());
    }
    Err(move_refusal(state, *id, known.server, new.server))
}

/// Returns the event that tells the operator about a refusal of [`check_store_move`]. The server repeats its request
/// until the move is allowed, so this returns `None` while the event log still has that event.
pub fn refused_move_event(state: &State, refusal: &Refusal) -> Option<String> {
    let text = refusal.to_string();
    state
        .events
        .iter()
        .all(|event| event.text != text)
        .then_some(text)
}

fn move_refusal(state: &State, id: StoreId, from: ServerId, to: ServerId) -> Refusal {
    let (from, to) = (state.server_name(from), state.server_name(to));
    Refusal::new(
        RefusalCode::StillUsed,
        format!("{id} belongs to {from}, not to {to}"),
        format!(
            "if you moved its disk, confirm that with `ubsctl security allow-move {id} --to {to}`"
        ),
    )
}

/// Drops the parts of an authenticated daemon's report that describe the stores of other servers. A server may still
/// list a disk that was moved, so this is no reason to refuse the report.
pub fn drop_foreign_stores(who: Caller, state: &State, report: &mut Report) {
    let (from, is_trusted) = (report.from, Rules::new(who, state).is_admin());
    if let Some(contents) = report.contents.as_mut().filter(|_| !is_trusted) {
        contents.stores.retain(|reported| {
            let server = state.store(reported.store).map(|store| store.server);
            matches!(from, Reporter::Server(own) if server.is_none_or(|server| server == own))
        });
    }
}

const fn is_operator_request(change: &RecoveryChange) -> bool {
    matches!(
        change,
        RecoveryChange::AdoptLeftovers { .. } | RecoveryChange::DeleteLeftovers { .. }
    )
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Allowed,
    Forbidden,
    Fenced(Epoch),
}

impl From<bool> for Verdict {
    fn from(is_allowed: bool) -> Self {
        if is_allowed {
            Self::Allowed
        } else {
            Self::Forbidden
        }
    }
}

struct Rules<'a> {
    who: Caller,
    state: &'a State,
    /// Decides as if the CSI driver had been given every volume. Only the choice of a remedy sets this.
    csi_owns_all: bool,
}

impl<'a> Rules<'a> {
    const fn new(who: Caller, state: &'a State) -> Self {
        Self {
            who,
            state,
            csi_owns_all: false,
        }
    }

    fn question(&self, question: &Question) -> Verdict {
        let is_admin = self.is_admin();
        let is_allowed = match question {
            Question::Command { command, .. } => return self.command(command),
            // The member also authorizes each of the commands.
            Question::Commands(_) => is_admin || self.has(Role::Client),
            Question::DryRun(planned) => {
                let is_allowed = |command| self.command(command) == Verdict::Allowed;
                self.who != Caller::Anonymous && planned.iter().all(|p| is_allowed(&p.command))
            }
            Question::MemberStatus
            | Question::Cluster
            | Question::Servers(_)
            | Question::Stores(_)
            | Question::Hosts(_)
            | Question::Volumes(_)
            | Question::Snapshots(_)
            | Question::Resilvers(_)
            | Question::Plan(_)
            | Question::Room(_)
            | Question::Moves { .. }
            | Question::Events { .. }
            | Question::Upgrade
            | Question::Members
            | Question::Schedules
            | Question::Health
            | Question::Buckets
            | Question::DataPathPolicy
            | Question::WatchKeys(_) => self.who != Caller::Anonymous,
            Question::Fsck | Question::Security | Question::Leftovers(_) => {
                is_admin || self.has(Role::Viewer)
            }
            // A daemon that metad does not know gets the answer NotFound, and then registers again.
            Question::WatchSlices { server, .. } => {
                let is_unknown = !self.state.servers.contains_key(server);
                is_admin || self.is_server(*server) || self.has(Role::Storage) && is_unknown
            }
            Question::WatchAttachments { host, .. } => {
                let is_unknown = !self.state.hosts.contains_key(host);
                is_admin || self.is_host(*host) || self.has(Role::Client) && is_unknown
            }
            Question::Report(report) => match report.from {
                Reporter::Server(server) => is_admin || self.is_server(server),
                Reporter::Host(host) => is_admin || self.is_host(host),
            },
            Question::HandOver { .. } => is_admin,
            // A member's token yields the cluster key, which cannot be revoked as an administrator's certificate can.
            Question::Token(new) if new.role == Role::Metad => self.is(Role::Admin, Uuid::nil()),
            // `may_read_bucket` selects the buckets.
            Question::BucketSecrets { .. } => [Role::Admin, Role::Backup, Role::Storage]
                .into_iter()
                .any(|role| self.has(role)),
            Question::Token(_)
            | Question::Rekey
            | Question::HostSecrets(_)
            | Question::SetBucket(_) => self.has(Role::Admin),
            Question::Join { .. } | Question::JoinMember { .. } => self.who != Caller::Plaintext,
            Question::Certificate { uuid, public_key } => {
                self.who == Caller::Plaintext || self.may_renew(*uuid, public_key)
            }
        };
        is_allowed.into()
    }

    fn may_register_host(&self, new: &control_state::NewHost) -> bool {
        let own_nqn = format!("{CLIENTD_NQN_PREFIX}{}", new.uuid);
        self.is(Role::Client, new.uuid) && new.host_nqn == own_nqn
    }

    #[allow(clippy::too_many_lines, reason = "one arm per command")]
    fn command(&self, command: &Command) -> Verdict {
        let others_may = match command {
            Command::Security(change) => return self.security_change(change).into(),
            Command::ChangeVolume { volume, change } => return self.volume_change(*volume, change),
            Command::Detach { volume, epoch }
            | Command::SetIsr { volume, epoch, .. }
            | Command::VerifyMembership { volume, epoch, .. }
            | Command::CompleteSnapshot { volume, epoch, .. }
            | Command::HoldSnapshot { volume, epoch, .. }
            | Command::CompleteRollback { volume, epoch, .. } => {
                return self.under_epoch(*volume, *epoch);
            }
            Command::Recovery(change) if is_operator_request(change) => false,
            // Only the leader proposes these.
            Command::InitSecureCluster { .. }
            | Command::Recovery(_)
            | Command::CountRetention { .. } => return Verdict::Forbidden,
            Command::RegisterServer(new) => self.is(Role::Storage, new.uuid),
            Command::RegisterHost(new) => self.may_register_host(new),
            Command::RegisterStore(new) => self.is_server(new.server),
            Command::BeginOfflineResilver { server, .. } => self.is_server(*server),
            Command::Attach { host, .. } => self.is_host(*host),
            Command::ConfirmSlice { store, .. }
            | Command::ReportBlankSlice { store, .. }
            | Command::ConfirmSliceGone { store, .. }
            | Command::RecordOpenId { store, .. }
            | Command::SliceRestored { store, .. } => self.serves_store(*store),
            // Root on a server replaces and wipes its disks with the server's identity.
            Command::SetStoreAdminState { store, admin_state } => {
                self.may_restrict_store(*store, *admin_state)
            }
            Command::DeclareStoreLost { store } => self.serves_store(*store),
            // A client repeats the request if the answer was lost.
            Command::RemoveStore { store } => {
                self.serves_store(*store) || self.has(Role::Storage) && self.was_removed(*store)
            }
            Command::DecideHeldSlice(report) => self.serves_store(report.store),
            // A reverted store opens, and is registered, only after this report.
            Command::ReportReverted { store } => {
                self.serves_store(*store) || self.may_take_store(*store)
            }
            Command::Note { .. } => self.has(Role::Storage) || self.has(Role::Backup),
            Command::CreateVolume(new) => self.is_csi_of(new.id),
            Command::CreateClone { id, origin, .. } | Command::CreateView { id, origin, .. } => {
                self.is_csi_of(*id) && self.is_csi_of(origin.volume)
            }
            Command::DeleteVolume { volume, .. } | Command::RollBack { volume, .. } => {
                self.is_csi_of(*volume)
            }
            Command::CreateSnapshot { volumes, .. } => {
                self.has(Role::Csi) && volumes.iter().all(|volume| self.is_csi_of(*volume))
            }
            // A storaged repeats a growth that a restore of metad has lost.
            Command::GrowVolume { volume, .. } => {
                self.is_csi_of(*volume) || self.is_restored() && self.serves_volume(*volume)
            }
            Command::DeleteSnapshot { volume, generation } => {
                self.is_csi_of(*volume) || self.may_delete_snapshot(*volume, *generation)
            }
            Command::InitCluster { .. }
            | Command::SetDesiredAttachment { .. }
            | Command::ClearDesiredAttachment { .. }
            | Command::ForceDetach { .. }
            | Command::SetServerAdminState { .. }
            | Command::AddHost(_)
            | Command::RemoveHost { .. }
            | Command::RemoveServer { .. }
            | Command::BeginLineage { .. }
            | Command::AssignOfflineResilver { .. }
            | Command::SetSpaceLimits(_)
            | Command::SetLevel { .. }
            | Command::EvacuateSlowStore { .. }
            | Command::SetMember { .. }
            | Command::SetMaintenanceMode { .. }
            | Command::RestoreVolume { .. }
            | Command::SetSchedule { .. }
            | Command::DeleteSchedule { .. }
            | Command::HoldSlices { .. }
            | Command::ReportRevertedWithGateways { .. } => false,
        };
        (self.is_admin() || others_may).into()
    }

    fn volume_change(&self, volume: VolumeId, change: &VolumeChange) -> Verdict {
        let others_may = match change {
            VolumeChange::Content { epoch, .. }
            | VolumeChange::SwitchOver { epoch, .. }
            | VolumeChange::GuessesOverwritten { epoch, .. }
            | VolumeChange::RecreateReplica { epoch, .. }
            | VolumeChange::RolledBackWithLoss { epoch, .. } => {
                return self.under_epoch(volume, *epoch);
            }
            VolumeChange::SliceFlattened(nsid)
            | VolumeChange::SliceFlattenedWithLoss { nsid, .. }
            | VolumeChange::SliceReverted(nsid)
            | VolumeChange::SliceStamped { nsid, .. }
            | VolumeChange::ReportGuesses { nsid, .. } => self.serves_slice(*nsid),
            // `Issuer::check_reclaim` checks the ticket.
            VolumeChange::Reclaim { host, .. }
            | VolumeChange::RequestSwitchover { host, .. }
            | VolumeChange::LeavePair { host, .. } => self.is_host(*host),
            VolumeChange::AttachForVm(new) => self.is_csi_of(volume) && new.via != Via::NbdTcp,
            VolumeChange::Label(_)
            | VolumeChange::Rename(_)
            | VolumeChange::Trash { .. }
            | VolumeChange::Retire
            | VolumeChange::RetireWithoutTrash
            | VolumeChange::MinInSync(_)
            | VolumeChange::Publish(_)
            | VolumeChange::Release { .. }
            | VolumeChange::Replication { .. }
            | VolumeChange::Reserve(_)
            | VolumeChange::DurableChecksums(_)
            | VolumeChange::Pool(_)
            | VolumeChange::Limits { .. }
            | VolumeChange::Flatten => self.is_csi_of(volume),
            VolumeChange::OwnedSnapshot { owner, .. } => self.may_take_snapshot_for(owner),
            VolumeChange::BackedUp { .. }
            | VolumeChange::S3BackedUp { .. }
            | VolumeChange::S3Checked { .. }
            | VolumeChange::BeginRun { .. }
            | VolumeChange::RenewRun { .. }
            | VolumeChange::EndRun { .. } => self.has(Role::Backup),
            VolumeChange::ForceRelease(_)
            | VolumeChange::Restore(_)
            | VolumeChange::Move { .. }
            | VolumeChange::AddReplica { .. }
            | VolumeChange::RemoveReplica(_)
            | VolumeChange::Schedule { .. }
            | VolumeChange::DeclareLost(_)
            | VolumeChange::DeleteAndRetain(_)
            | VolumeChange::DropRetained(_)
            | VolumeChange::Split { .. }
            | VolumeChange::AttachVia { .. }
            | VolumeChange::SectorSize(_)
            | VolumeChange::SnapshotOwner { .. }
            | VolumeChange::AcceptReverted(_)
            | VolumeChange::EndRevert
            | VolumeChange::KeepHeld
            | VolumeChange::AutoStride
            | VolumeChange::IfRevision { .. }
            | VolumeChange::SetDestination(_)
            | VolumeChange::Widen(_)
            | VolumeChange::AttachForRecovery(_)
            | VolumeChange::AcceptStale(_)
            | VolumeChange::KeepSlowReplicas(_)
            | VolumeChange::AcceptUnfinished
            | VolumeChange::ClearGuesses(_)
            | VolumeChange::CheckAfterCrash
            | VolumeChange::TrashUsage { .. }
            | VolumeChange::S3Replica { .. }
            | VolumeChange::ReplicationWithS3 { .. }
            | VolumeChange::S3Status { .. } => false,
        };
        (self.is_admin() || others_may).into()
    }

    fn may_take_snapshot_for(&self, owner: &SnapshotOwner) -> bool {
        self.has(Role::Backup) && *owner != SnapshotOwner::User
    }

    fn security_change(&self, change: &SecurityChange) -> bool {
        match change {
            // The leader may not have the key yet.
            SecurityChange::Begin { .. } => self.is_admin(),
            SecurityChange::Require { .. }
            | SecurityChange::Relax
            | SecurityChange::SetWire(_)
            | SecurityChange::AllowStoreMove { .. }
            | SecurityChange::Revoke { .. }
            | SecurityChange::RevokeToken { .. }
            | SecurityChange::FinishRekey { .. }
            | SecurityChange::RemoveBucket(_)
            | SecurityChange::GiveToCsi { .. } => self.has(Role::Admin),
            // Only a holder of the cluster key can write that file.
            SecurityChange::RecoveryFileSaved(_) => self.is(Role::Admin, Uuid::nil()),
            // Only the leader proposes these, after checking a token, a certificate, a report or the members' keys.
            SecurityChange::AddKey { .. }
            | SecurityChange::Join(_)
            | SecurityChange::Claim { .. }
            | SecurityChange::RecoverRevocations { .. }
            | SecurityChange::SetBucket { .. }
            | SecurityChange::ResealBucket { .. }
            | SecurityChange::Observe(_) => false,
        }
    }

    /// Checks a command of a volume's holder. An epoch that has ended never becomes valid again, so any daemon may name
    /// it and gets the state machine's reply. A future epoch could become valid before the command is applied.
    fn under_epoch(&self, volume: VolumeId, epoch: Epoch) -> Verdict {
        if self.is_admin() {
            return Verdict::Allowed;
        }
        let is_daemon = self.has(Role::Storage) || self.has(Role::Client);
        match self.state.volumes.get(&volume).filter(|_| is_daemon) {
            Some(volume) if epoch > volume.epoch => Verdict::Fenced(volume.epoch),
            Some(volume) if volume.is_held_under(epoch) => self.holds(volume).into(),
            Some(_) | None => is_daemon.into(),
        }
    }

    /// A backup machine may delete the snapshots of backups and schedules. A holder repeats a deletion that a restore
    /// of metad has lost.
    fn may_delete_snapshot(&self, volume: VolumeId, generation: Generation) -> bool {
        let Some(volume) = self.state.volumes.get(&volume) else {
            return self.has(Role::Backup);
        };
        let is_automatic = match volume.snapshots.get(&generation) {
            Some(snapshot) => snapshot.owner != SnapshotOwner::User,
            // The head could become a user's snapshot before the command is applied.
            None => generation < volume.head,
        };
        // A snapshot that metad found on the stores has the time of its discovery.
        let is_old = |snapshot: &Snapshot| {
            snapshot.created_unix_ms <= self.state.restored_unix_ms()
                || snapshot.name.starts_with(DISCOVERED_SNAPSHOT_PREFIX)
        };
        let snapshot = volume.snapshots.get(&generation);
        let snapshot = snapshot.or(volume.retained.get(&generation));
        let may_be_lost = self.is_restored() && snapshot.map_or(generation < volume.head, is_old);
        self.has(Role::Backup) && is_automatic || may_be_lost && self.holds(volume)
    }

    /// A renewal keeps the name and the public key, so that it gives nothing to a forger who has only the old key.
    fn may_renew(&self, uuid: Uuid, public_key: &[u8]) -> bool {
        let recorded = self.state.security().identities.get(&uuid);
        let is_same_key =
            recorded.is_none_or(|r| r.public_key.is_empty() || r.public_key == public_key);
        let is_own = self.certificate().is_some_and(|own| own.uuid == uuid);
        is_own && !uuid.is_nil() && is_same_key
    }

    const fn certificate(&self) -> Option<Certificate> {
        match self.who {
            Caller::Certified(certificate) => Some(certificate),
            Caller::Plaintext | Caller::Anonymous => None,
        }
    }

    fn has(&self, role: Role) -> bool {
        self.certificate().is_some_and(|own| own.role == role)
    }

    fn is(&self, role: Role, uuid: Uuid) -> bool {
        self.certificate()
            .is_some_and(|own| (own.role, own.uuid) == (role, uuid))
    }

    fn is_admin(&self) -> bool {
        self.who == Caller::Plaintext || self.has(Role::Admin)
    }

    fn is_server(&self, id: ServerId) -> bool {
        let server = self.state.servers.get(&id);
        server.is_some_and(|server| self.is(Role::Storage, server.uuid))
    }

    fn is_host(&self, id: HostId) -> bool {
        let host = self.state.hosts.get(&id);
        host.is_some_and(|host| self.is(Role::Client, host.uuid))
    }

    fn serves_store(&self, id: StoreId) -> bool {
        let store = self.state.store(id);
        store.is_some_and(|store| self.is_server(store.server))
    }

    /// A server may cordon and drain its stores. Only an administrator ends a cordon or an evacuation.
    fn may_restrict_store(&self, id: StoreId, to: AdminState) -> bool {
        let from = self.state.store(id).map(|store| store.admin_state);
        let is_restriction = match to {
            AdminState::Active => false,
            AdminState::Cordoned => from != Some(AdminState::Draining),
            AdminState::Draining => true,
        };
        is_restriction && self.serves_store(id)
    }

    /// An ID that has not been assigned yet could name another server's store before the command is applied.
    fn was_removed(&self, id: StoreId) -> bool {
        id.0 <= self.state.last_ids.store && self.state.store(id).is_none()
    }

    /// Returns whether the operator has allowed the store's disk to move to the caller.
    fn may_take_store(&self, id: StoreId) -> bool {
        let to = self.state.security().allowed_store_moves.get(&id);
        to.is_some_and(|to| self.is_server(*to))
    }

    /// The state machine ignores or refuses a late report about a slice that no longer exists.
    fn serves_slice(&self, nsid: Nsid) -> bool {
        match self.state.slices.get(&nsid) {
            Some(slice) => self.serves_store(slice.store.real_id()),
            None => self.has(Role::Storage),
        }
    }

    fn serves_volume(&self, id: VolumeId) -> bool {
        let volume = self.state.volumes.get(&id);
        volume.is_some_and(|volume| volume.slices.iter().any(|nsid| self.serves_slice(*nsid)))
    }

    fn holds(&self, volume: &Volume) -> bool {
        match (volume.attachment, volume.offline_resilver) {
            (Some(held), _) => self.is_host(held.host),
            (None, Some(resilver)) => resilver.epoch.is_some() && self.is_server(resilver.server),
            (None, None) => false,
        }
    }

    /// Returns whether the caller is the CSI driver, and the volume is its own or does not exist.
    fn is_csi_of(&self, id: VolumeId) -> bool {
        let is_own = self.csi_owns_all || self.state.security().csi_volumes.contains_key(&id);
        self.has(Role::Csi) && (is_own || !self.state.volumes.contains_key(&id))
    }

    /// Returns whether `ubsctl security give-to-csi` would permit the request.
    fn needs_only_ownership(&self, question: &Question) -> bool {
        let as_owner = Self {
            csi_owns_all: true,
            ..*self
        };
        as_owner.question(question) == Verdict::Allowed
    }

    fn is_restored(&self) -> bool {
        self.state.cluster.as_ref().is_some_and(|c| c.lineage > 1)
    }

    /// Returns the refusal for a server that reports the revert of a disk that was moved to it without permission.
    fn moved_disk_refusal(&self, question: &Question) -> Option<Refusal> {
        let Question::Command {
            command: Command::ReportReverted { store },
            ..
        } = question
        else {
            return None;
        };
        let from = self.state.store(*store)?.server;
        let to = self.state.servers.keys().find(|id| self.is_server(**id))?;
        Some(move_refusal(self.state, *store, from, *to))
    }

    fn refusal(&self, question: &Question) -> Refusal {
        if let Some(refusal) = self.moved_disk_refusal(question) {
            return refusal;
        }
        let request = request_name(question);
        let (sentence, remedy) = match self.who {
            Caller::Plaintext if self.state.security().mode == SecurityMode::Off => {
                return Refusal::security_is_off();
            }
            Caller::Plaintext | Caller::Anonymous => (
                format!("the request {request} needs a certificate"),
                "run it as root on a member of metad, or use an identity from `ubsctl token admin`; every member \
                 must have the cluster key (`ubsctl security`)",
            ),
            Caller::Certified(own) => {
                let (role, name) = (own.role, name_of(self.state, &own));
                let remedy = match role {
                    Role::Admin if matches!(question, Question::Token(_)) => {
                        "only root on a member of metad may create a member's token"
                    }
                    Role::Admin => "no client may send it with these values",
                    Role::Csi if self.needs_only_ownership(question) => {
                        "the CSI driver manages only the volumes that it created, or that an administrator gave it \
                         with `ubsctl security give-to-csi`"
                    }
                    Role::Storage | Role::Client => {
                        "a daemon may act only for itself and for its own volumes"
                    }
                    Role::Metad | Role::Backup | Role::Viewer | Role::Csi => {
                        "use the identity of an administrator"
                    }
                };
                (
                    format!("{role} {name} may not send the request {request}"),
                    remedy,
                )
            }
        };
        Refusal::new(RefusalCode::Forbidden, sentence, remedy)
    }
}

#[cfg(test)]
mod test;
