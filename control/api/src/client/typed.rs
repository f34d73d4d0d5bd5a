//! Typed methods for metad's commands and queries.
//!
//! [`MetadClient::run`] sends any command and [`MetadClient::query`] sends any query. Both convert the answer to the
//! type that the caller expects. Commonly used requests have their own methods.

use super::{MetadClient, MetadError};
use crate::{
    Answer, ClusterView, Filter, HostView, Listing, MemberAddress, MemberView, MoveView, PlanView,
    Question, Resilvers, ServerView, SnapshotView, StoreView, UpgradeView, Versioned, VolumeView,
};
use control_state::limits::STRIDE_WIDEST;
use control_state::{
    AdminState, AttachGrant, Command, Content, EventRecord, HostId, NewHost, NewServer,
    NewSpaceLimits, NewStore, NewVolume, Origin, Pool, RefusalCode, Replication, Reply,
    VolumeChange,
};
use shardmap::generations::{SnapshotReport, SnapshotStep};
use shardmap::grant::{IsrResponse, MembershipRequest};
use shardmap::level::Level;
use shardmap::units::{
    Epoch, Generation, MembershipSeq, Nsid, OpenId, ReplicaId, ServerId, StoreId, VolumeId,
};
use std::collections::BTreeSet;
use std::time::Duration;

/// The number of items that are requested per page of a listing.
const PAGE: u32 = 500;
/// The delay before a registration is retried while another process has the same identity.
const DUPLICATE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// A type that the reply to a command can be converted to.
pub trait Outcome: Sized {
    /// Converts a reply, or returns `None` if it is of an unexpected kind.
    fn of(reply: Reply) -> Option<Self>;
}

macro_rules! outcomes {
    ($($(#[$doc:meta])* $of:ty: $($reply:pat => $value:expr),+;)*) => {$(
        $(#[$doc])*
        impl Outcome for $of {
            fn of(reply: Reply) -> Option<Self> {
                $(if let $reply = reply { return Some($value); })+
                None
            }
        }
    )*};
}
outcomes! {
    (): Reply::Done | Reply::Volume(_) => ();
    ServerId: Reply::Server(id) => id;
    StoreId: Reply::Store(id) => id;
    HostId: Reply::Host(id) => id;
    VolumeId: Reply::Volume(id) => id;
    AttachGrant: Reply::Granted(grant) => *grant;
    BTreeSet<Nsid>: Reply::Kept(slices) => slices;
    /// True if the command was recorded, now or earlier. False if the sender was fenced by a newer holder.
    bool: Reply::Done => true, Reply::Fenced { .. } => false;
    IsrResponse:
        Reply::IsrSet(seq) => IsrResponse::Set(seq),
        Reply::Fenced { epoch } => IsrResponse::Fenced { epoch },
        Reply::Stale { seq, isr } => IsrResponse::Stale { seq, isr };
}

/// Returns the command that records a change of an in-sync set, or verifies a membership that was found on the stores.
pub fn membership_command(wanted: &MembershipRequest) -> Command {
    let (volume, epoch, seq) = (wanted.volume, wanted.epoch, wanted.seq);
    let isr = wanted.new_isr.clone();
    match wanted.found.clone() {
        None => Command::SetIsr {
            volume,
            epoch,
            seq,
            new_isr: isr,
        },
        Some(found) => Command::VerifyMembership {
            volume,
            epoch,
            seq,
            found,
            isr,
        },
    }
}

impl MetadClient {
    /// Lists the leftover slices of one volume, or of all.
    pub async fn leftovers(
        &self,
        volume: Option<uuid::Uuid>,
    ) -> Result<crate::Leftovers, MetadError> {
        self.query(crate::Question::Leftovers(volume)).await
    }

    /// Applies a command exactly once. After [`MetadError::Unreachable`], it is unknown whether the command was
    /// applied.
    pub async fn run<T: Outcome>(&self, command: Command) -> Result<T, MetadError> {
        let asked = format!("{command:?}");
        let reply = self.command(command).await?;
        let got = format!("{reply:?}");
        T::of(reply).ok_or(MetadError::Unexpected { asked, got })
    }

    /// Sends a query and returns its answer. A query that waits for a change has no timeout.
    pub async fn query<T>(&self, question: Question) -> Result<T, MetadError>
    where
        T: TryFrom<Answer, Error = String>,
    {
        let answer = if question.waits() {
            self.watch(&question).await?
        } else {
            self.ask(&question).await?
        };
        T::try_from(answer).map_err(|got| MetadError::unexpected(&question, &format_args!("{got}")))
    }

    /// Asks about the placement of a new volume. An earlier metad would ignore its pool and its server.
    async fn placement<T>(
        &self,
        new: NewVolume,
        ask: fn(NewVolume) -> Question,
    ) -> Result<T, MetadError>
    where
        T: TryFrom<Answer, Error = String>,
    {
        if !new.pool.is_default() || !new.server.is_empty() || new.stride == Some(STRIDE_WIDEST) {
            self.require_level(Level(14)).await?;
        }
        self.query(ask(new)).await
    }

    /// Lists the moves that a change of a volume's replicas would cause. It is refused in the same cases as
    /// [`VolumeChange::Replication`]. With `pool`, a [`VolumeChange::Pool`] precedes the change.
    pub async fn moves_for(
        &self,
        copies: Replication,
        pool: Option<Pool>,
    ) -> Result<Vec<MoveView>, MetadError> {
        if copies.stride == STRIDE_WIDEST || pool.is_some() {
            self.require_level(Level(14)).await?;
        }
        self.query(Question::Moves {
            empty: BTreeSet::new(),
            even: false,
            copies: Some(copies),
            pool,
        })
        .await
    }

    /// Fetches a whole listing page by page, so that metad can serve other clients in between.
    async fn pages<T>(
        &self,
        filter: Filter,
        ask: fn(Listing) -> Question,
    ) -> Result<Versioned<T>, MetadError>
    where
        Versioned<T>: TryFrom<Answer, Error = String>,
    {
        let mut listing = Listing {
            filter,
            after: String::new(),
            limit: PAGE,
        };
        let mut all: Versioned<T> = self.query(ask(listing.clone())).await?;
        while !all.next.is_empty() {
            listing.after = std::mem::take(&mut all.next);
            listing.filter.version = 0;
            let more: Versioned<T> = self.query(ask(listing.clone())).await?;
            all.list.extend(more.list);
            all.next = more.next;
        }
        Ok(all)
    }

    /// Registers this process, and retries while another process with the same identity is alive. A restarted daemon
    /// waits only briefly, whereas one on a copied machine waits forever.
    async fn register<T: Outcome>(&self, command: Command) -> Result<T, MetadError> {
        loop {
            match self.run(command.clone()).await {
                Err(MetadError::Refused(refusal)) if refusal.code == RefusalCode::StillUsed => {
                    tracing::warn!(%refusal, "registration was refused; retrying");
                    tokio::time::sleep(DUPLICATE_RETRY_DELAY).await;
                }
                registered => return registered,
            }
        }
    }

    /// Like [`Self::set_isr`], but can also verify a membership that was found on the stores. The request is refused if
    /// a shard would lose its last in-sync replica.
    pub async fn change_membership(
        &self,
        wanted: &MembershipRequest,
    ) -> Result<IsrResponse, MetadError> {
        self.run(membership_command(wanted)).await
    }

    /// Reports a snapshot's progress to metad, and retries until metad answers. Returns false if nothing was recorded,
    /// for example because the sender was fenced or the volume is gone.
    pub async fn record_snapshot(&self, event: SnapshotReport) -> bool {
        let SnapshotReport {
            volume,
            generation,
            step,
            ..
        } = event;
        let command = Command::from(event);
        let what = match step {
            SnapshotStep::Held => {
                "writes are held until the other volumes of the group snapshot are ready"
            }
            SnapshotStep::Complete { .. } => "a snapshot is complete",
            SnapshotStep::Deleted => "deleted a snapshot again that had been deleted before",
            SnapshotStep::Missing(_) => "reported a snapshot that an out-of-sync store lacks",
        };
        let holder_repeats = matches!(step, SnapshotStep::Deleted | SnapshotStep::Missing(_));
        loop {
            match self.run::<bool>(command.clone()).await {
                Err(error @ MetadError::Unreachable { .. }) if !holder_repeats => {
                    tracing::warn!(%volume, %generation, %error, "cannot report a snapshot to metad; retrying");
                }
                Err(error) => {
                    tracing::warn!(%volume, %generation, %error, "metad did not record a snapshot");
                    return false;
                }
                Ok(ours) => {
                    tracing::info!(%volume, %generation, ours, ?step, "{what}");
                    return ours;
                }
            }
        }
    }
}

/// Defines client methods. The syntax is `method(arguments) -> outcome = helper(request);`.
macro_rules! methods {
    ($(
        $(#[$doc:meta])*
        $method:ident($($name:ident: $of:ty),*) -> $outcome:ty = $how:ident($($asked:tt)*);
    )*) => {
        impl MetadClient {$(
            $(#[$doc])*
            pub async fn $method(&self, $($name: $of),*) -> Result<$outcome, MetadError> {
                self.$how($($asked)*).await
            }
        )*}
    };
}

methods! {
    /// Registers a server, or updates its address.
    register_server(new: NewServer) -> ServerId = register(Command::RegisterServer(new));
    register_host(new: NewHost) -> HostId = register(Command::RegisterHost(new));
    register_store(new: NewStore) -> StoreId = run(Command::RegisterStore(new));
    /// Lets a standard NVMe host use open-access volumes.
    add_host(new: NewHost) -> HostId = run(Command::AddHost(new));
    /// Removes a host that has no volumes.
    remove_host(host: HostId) -> () = run(Command::RemoveHost { host });
    /// Removes a store that no volume needs.
    remove_store(store: StoreId) -> () = run(Command::RemoveStore { store });
    remove_server(server: ServerId) -> () = run(Command::RemoveServer { server });
    /// Declares a store permanently lost, so that volumes no longer wait for it.
    declare_store_lost(store: StoreId) -> () = run(Command::DeclareStoreLost { store });
    set_server_admin_state(server: ServerId, admin_state: AdminState) -> () =
        run(Command::SetServerAdminState { server, admin_state });
    /// Puts a server in maintenance mode until this time, in milliseconds since 1970. 0 ends maintenance mode.
    set_maintenance_mode(server: ServerId, until_unix_ms: u64) -> () =
        // The leader fills in the two sets.
        run(Command::SetMaintenanceMode {
            server, until_unix_ms, silent: BTreeSet::new(), unreadable: BTreeSet::new()
        });
    set_store_admin_state(store: StoreId, admin_state: AdminState) -> () =
        run(Command::SetStoreAdminState { store, admin_state });
    /// Changes the cluster's space limits.
    set_space_limits(new: NewSpaceLimits) -> () = run(Command::SetSpaceLimits(new));
    /// Adds a metad member at this address. An empty address removes the member.
    set_member(member: u64, address: String) -> () =
        // The leader fills in the incarnation.
        run(Command::SetMember { member, address, last_incarnation: 0, if_not_exists: false });
    /// Raises the cluster's level, even if the listed servers and metad members do not support it.
    set_level(level: Level, without: BTreeSet<ServerId>, without_members: BTreeSet<u64>) -> () =
        run(Command::SetLevel { level, without, without_members });

    /// Creates a volume. It becomes ready when its storageds have created the slices.
    create_volume(new: NewVolume) -> VolumeId = run(Command::CreateVolume(new));
    /// Starts an instant restore: creates a volume whose data the storageds fetch from a backup while it is in use.
    restore_volume(new: NewVolume, backup: String) -> VolumeId =
        run(Command::RestoreVolume { new, backup });
    /// Starts deleting a volume permanently. A volume with snapshots is deleted only if `with_snapshots` is set.
    delete_volume(volume: VolumeId, with_snapshots: bool) -> () =
        run(Command::DeleteVolume { volume, with_snapshots });
    /// Changes a volume's record, for example to rename it, move it to the trash or restore it.
    change_volume(volume: VolumeId, change: VolumeChange) -> () =
        run(Command::ChangeVolume { volume, change });
    /// Grows a volume. It gets the new size when its storageds have grown the slices.
    grow_volume(volume: VolumeId, size_bytes: u64) -> () =
        run(Command::GrowVolume { volume, size_bytes });
    /// Starts a snapshot of each of these volumes. The volume's host, or else a storaged, completes it.
    create_snapshot(volumes: BTreeSet<VolumeId>, name: String) -> () =
        run(Command::CreateSnapshot { volumes, name });
    /// Deletes a snapshot. Its space is freed in the background.
    delete_snapshot(volume: VolumeId, generation: Generation) -> () =
        run(Command::DeleteSnapshot { volume, generation });
    /// Creates a view of a complete snapshot.
    create_view(id: VolumeId, name: String, origin: Origin) -> () =
        run(Command::CreateView { id, name, origin });
    /// Creates a clone: a writable volume that starts with the contents of a complete snapshot.
    create_clone(id: VolumeId, name: String, origin: Origin) -> () =
        run(Command::CreateClone { id, name, origin, avoid: BTreeSet::new() }); // filled in by the leader
    /// Starts making a clone independent of its parent. Does nothing if the volume is not a clone.
    flatten_volume(volume: VolumeId) -> () =
        run(Command::ChangeVolume { volume, change: VolumeChange::Flatten });
    /// Rolls a detached volume back to a complete snapshot, and preserves its current contents as the snapshot
    /// `keep_as`. No host can attach the volume until the rollback is complete.
    roll_back(volume: VolumeId, to: Generation, keep_as: String) -> () =
        run(Command::RollBack { volume, to, keep_as });

    /// Asks a host to attach a volume.
    request_attach(volume: VolumeId, host: HostId) -> () =
        run(Command::SetDesiredAttachment { volume, host });
    /// Asks the host that has the volume to detach it.
    request_detach(volume: VolumeId) -> () = run(Command::ClearDesiredAttachment { volume });
    /// Detaches a volume from a host that does not respond.
    force_detach(volume: VolumeId) -> () = run(Command::ForceDetach { volume });
    /// For clientd: attaches a volume, which fences every earlier holder.
    attach(volume: VolumeId, host: HostId) -> AttachGrant = run(Command::Attach { volume, host });
    /// For storaged: attaches a detached volume for an offline resilver.
    begin_offline_resilver(volume: VolumeId, server: ServerId) -> AttachGrant =
        run(Command::BeginOfflineResilver { volume, server, without: BTreeSet::new() });
    /// For the holder: requests another in-sync set. After [`MetadError::Unreachable`], it is unknown whether the set
    /// changed, so the caller must retry with the same arguments.
    set_isr(volume: VolumeId, epoch: Epoch, seq: MembershipSeq, new_isr: BTreeSet<ReplicaId>) -> IsrResponse =
        run(Command::SetIsr { volume, epoch, seq, new_isr });
    /// For the holder: reports that it has stopped using the volume. Returns false if it was fenced.
    detach(volume: VolumeId, epoch: Epoch) -> bool = run(Command::Detach { volume, epoch });
    /// For the holder: records what the volume will contain from now on. Returns false if it was fenced.
    record_content(volume: VolumeId, epoch: Epoch, content: Content) -> bool =
        run(Command::ChangeVolume { volume, change: VolumeChange::Content { epoch, content } });
    /// For the holder: reports that a snapshot is complete. `held` says whether writes were held until the cut of its
    /// group. Returns false if the holder was fenced.
    complete_snapshot(volume: VolumeId, epoch: Epoch, generation: Generation, held: bool) -> bool =
        run(Command::CompleteSnapshot { volume, epoch, generation, held });
    /// For the holder: reports that it starts no write until the group snapshot is cut or aborted. Returns false if it
    /// was fenced.
    hold_snapshot(volume: VolumeId, epoch: Epoch, generation: Generation) -> bool =
        run(Command::HoldSnapshot { volume, epoch, generation });

    /// For storaged: reports that a slice exists.
    confirm_slice(store: StoreId, nsid: Nsid, size_blocks: u64) -> () =
        run(Command::ConfirmSlice { store, nsid, size_blocks });
    /// For storaged: reports that a slice was removed.
    confirm_slice_gone(store: StoreId, nsid: Nsid) -> () =
        run(Command::ConfirmSliceGone { store, nsid });
    /// For storaged: reports that a confirmed slice is blank, or was blank and is still incomplete.
    report_blank_slice(store: StoreId, nsid: Nsid) -> () =
        run(Command::ReportBlankSlice { store, nsid });
    /// For storaged: reports a store's current open ID.
    record_open_id(store: StoreId, open_id: OpenId) -> () = run(Command::RecordOpenId { store, open_id });
    cluster() -> ClusterView = query(Question::Cluster);
    /// Returns the members of metad, as the leader sees them. Older releases do not support this query.
    members() -> Vec<MemberView> = query(Question::Members);
    /// Transfers leadership from member `from` to member `to`, or to any suitable member if `to` is 0. Returns the new
    /// leader.
    transfer_leadership(from: u64, to: u64) -> MemberAddress = query(Question::HandOver { from, to });
    /// Returns the level that each daemon supports. A leader that supports only the first level does not have this
    /// query.
    upgrade() -> UpgradeView = query(Question::Upgrade);
    servers(filter: Filter) -> Versioned<ServerView> = pages(filter, Question::Servers);
    stores(filter: Filter) -> Versioned<StoreView> = pages(filter, Question::Stores);
    hosts(filter: Filter) -> Versioned<HostView> = pages(filter, Question::Hosts);
    volumes(filter: Filter) -> Versioned<VolumeView> = pages(filter, Question::Volumes);
    /// Lists all snapshots, those of one volume, or a single one (`VOLUME@NAME`).
    snapshots(filter: Filter) -> Versioned<SnapshotView> = pages(filter, Question::Snapshots);
    resilvers(filter: Filter) -> Resilvers = query(Question::Resilvers(filter.into()));
    /// Returns where a new volume would be placed. It is refused in the same cases as [`Self::create_volume`].
    plan_volume(new: NewVolume) -> PlanView = placement(new, Question::Plan);
    /// Returns the largest possible size of a volume with these settings, in bytes. The name, ID and size are ignored.
    largest_volume_bytes(new: NewVolume) -> u64 = placement(new, Question::Room);
    /// Lists the current moves, plus those that draining the stores in `empty` or a rebalance (`even`) would add.
    moves(empty: BTreeSet<StoreId>, even: bool) -> Vec<MoveView> =
        query(Question::Moves { empty, even, copies: None, pool: None });
    /// Returns the inconsistencies of the replicated state, which are normally none.
    fsck() -> Vec<String> = query(Question::Fsck);
    /// Returns the events after an index, oldest first. With `wait`, waits until there is one.
    events(after: u64, wait: bool) -> Vec<EventRecord> = query(Question::Events { after, wait });
}
