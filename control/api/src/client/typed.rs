//! What programs ask metad for.
//!
//! [`MetadClient::run`] carries out any command and [`MetadClient::look`] answers any question; what comes back has the
//! type that the caller wants. What is asked for in many places has a method of its own.

use super::{MetadClient, MetadError};
use crate::{
    Answer, ClusterView, Filter, HostView, Listing, MemberAddress, MemberView, MoveView, PlanView,
    Question, Resilvers, ServerView, SnapshotView, StoreView, UpgradeView, Versioned, VolumeView,
};
use control_state::{
    AttachGrant, Command, Content, Copies, EventRecord, HostId, NewHost, NewServer, NewSpaceLimits,
    NewStore, NewVolume, Origin, RefusalCode, Reply, Rollback, Standing, VolumeChange,
};
use shardmap::generations::{SnapshotNews, SnapshotStep};
use shardmap::grant::{IsrAnswer, MembershipRequest};
use shardmap::level::Level;
use shardmap::units::{Epoch, Generation, Life, MembershipSeq, Nsid, ServerId, StoreId, VolumeId};
use std::collections::BTreeSet;
use std::time::Duration;

/// Things that are asked for at a time.
const PAGE: u32 = 500;
/// Pause before a process registers again whose identity another one has.
const TWIN_PAUSE: Duration = Duration::from_secs(2);

/// What a command has led to.
pub trait Outcome: Sized {
    /// `None`: that is not what such a command leads to.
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
    /// Whether it is recorded, now or before; otherwise somebody newer has the volume.
    bool: Reply::Done => true, Reply::Fenced { .. } => false;
    IsrAnswer:
        Reply::IsrSet(seq) => IsrAnswer::Set(seq),
        Reply::Fenced { epoch } => IsrAnswer::Fenced { epoch },
        Reply::Stale { seq, isr } => IsrAnswer::Stale { seq, isr };
}

impl MetadClient {
    /// Carries out a command, once.
    /// [`MetadError::Unreachable`]: it is unknown whether it was carried out.
    pub async fn run<T: Outcome>(&self, command: Command) -> Result<T, MetadError> {
        let asked = format!("{command:?}");
        let reply = self.command(command).await?;
        let got = format!("{reply:?}");
        T::of(reply).ok_or(MetadError::Unexpected { asked, got })
    }

    /// Answers a question; one that waits for something, when that has come.
    pub async fn look<T>(&self, question: Question) -> Result<T, MetadError>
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

    /// All of a list, page by page: metad answers others in between.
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
            most: PAGE,
        };
        let mut all: Versioned<T> = self.look(ask(listing.clone())).await?;
        while !all.next.is_empty() {
            listing.after = std::mem::take(&mut all.next);
            listing.filter.version = 0;
            let more: Versioned<T> = self.look(ask(listing.clone())).await?;
            all.list.extend(more.list);
            all.next = more.next;
        }
        Ok(all)
    }

    /// Registers this process; waits as long as another one with the same identity is alive: a copy of its
    /// machine waits for ever, its successor for a moment.
    async fn run_alone<T: Outcome>(&self, command: Command) -> Result<T, MetadError> {
        loop {
            match self.run(command.clone()).await {
                Err(MetadError::Refused(refusal)) if refusal.code == RefusalCode::StillUsed => {
                    tracing::warn!(%refusal, "not registered; trying again");
                    tokio::time::sleep(TWIN_PAUSE).await;
                }
                registered => return registered,
            }
        }
    }

    /// The same as [`Self::set_isr`], also for a set that is not wanted but was found to be recorded.
    /// Refused where a shard would lose its last replica.
    pub async fn change_membership(
        &self,
        wanted: &MembershipRequest,
    ) -> Result<IsrAnswer, MetadError> {
        let (volume, epoch, seq) = (wanted.volume, wanted.epoch, wanted.seq);
        let isr = wanted.new_isr.clone();
        let Some(found) = wanted.found.clone() else {
            return self.set_isr(volume, epoch, seq, isr).await;
        };
        self.run(Command::VerifyMembership {
            volume,
            epoch,
            seq,
            found,
            isr,
        })
        .await
    }

    /// Tells metad how far a snapshot is, until it has answered. False: it has recorded nothing; somebody newer has the
    /// volume, or it is gone.
    pub async fn record_snapshot(&self, news: SnapshotNews) -> bool {
        let SnapshotNews {
            volume,
            generation,
            step,
            ..
        } = news;
        let command = Command::from(news);
        let what = match step {
            SnapshotStep::Held => "writes wait for other volumes",
            SnapshotStep::Complete { .. } => "a snapshot is complete",
            SnapshotStep::Deleted => "had been deleted, and is again",
        };
        loop {
            match self.run::<bool>(command.clone()).await {
                Err(error @ MetadError::Unreachable { .. }) => {
                    tracing::warn!(%volume, %generation, %error, "cannot tell metad of a snapshot yet");
                }
                Err(error) => {
                    tracing::warn!(%volume, %generation, %error, "a snapshot is not recorded");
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

/// `method(arguments) -> outcome = how(what is asked);`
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
    /// Announces a server, or its new address.
    register_server(new: NewServer) -> ServerId = run_alone(Command::RegisterServer(new));
    register_host(new: NewHost) -> HostId = run_alone(Command::RegisterHost(new));
    register_store(new: NewStore) -> StoreId = run(Command::RegisterStore(new));
    /// Lets a standard NVMe host use open-access volumes.
    add_host(new: NewHost) -> HostId = run(Command::AddHost(new));
    /// Forgets a host that has no volume.
    remove_host(host: HostId) -> () = run(Command::RemoveHost { host });
    /// Forgets a store that no volume needs.
    remove_store(store: StoreId) -> () = run(Command::RemoveStore { store });
    remove_server(server: ServerId) -> () = run(Command::RemoveServer { server });
    /// A store will never answer again: nobody waits for it any more.
    give_up_store(store: StoreId) -> () = run(Command::GiveUpStore { store });
    set_standing(server: ServerId, standing: Standing) -> () =
        run(Command::SetServerStanding { server, standing });
    /// Somebody works on a server until then, milliseconds since 1970; 0: nobody any more.
    pause_server(server: ServerId, until_unix_ms: u64) -> () =
        run(Command::PauseServer { server, until_unix_ms, silent: BTreeSet::new(), unreadable: BTreeSet::new() }); // filled in by the leader
    set_store_standing(store: StoreId, standing: Standing) -> () =
        run(Command::SetStoreStanding { store, standing });
    /// Says how far stores may be filled.
    set_space_limits(new: NewSpaceLimits) -> () = run(Command::SetSpaceLimits(new));
    /// A member of metad is to take part at this address; empty: nowhere.
    set_member(member: u64, address: String) -> () =
        run(Command::SetMember { member, address, over: 0 }); // filled in by the leader
    /// Raises the cluster's level, whatever these servers and members of metad know.
    set_level(level: Level, without: BTreeSet<ServerId>, without_members: BTreeSet<u64>) -> () =
        run(Command::SetLevel { level, without, without_members });

    /// Makes a volume; it is ready when its storageds have made the slices.
    create_volume(new: NewVolume) -> VolumeId = run(Command::CreateVolume(new));
    /// Makes a volume that shows a backup, which the storageds fetch while it is used.
    restore_volume(new: NewVolume, backup: String) -> VolumeId =
        run(Command::RestoreVolume { new, backup });
    /// Begins to remove a volume, its snapshots only if that is said.
    delete_volume(volume: VolumeId, with_snapshots: bool) -> () =
        run(Command::DeleteVolume { volume, with_snapshots });
    /// Changes what is noted of a volume, puts it into the trash or takes it back.
    change_volume(volume: VolumeId, change: VolumeChange) -> () =
        run(Command::ChangeVolume { volume, change });
    /// Makes a volume larger; it has the size when its storageds have grown its slices.
    grow_volume(volume: VolumeId, size_bytes: u64) -> () =
        run(Command::GrowVolume { volume, size_bytes });
    /// Begins a snapshot of each of these volumes; it is complete when who has the volume, or a storaged, has
    /// brought it to an end.
    create_snapshot(volumes: BTreeSet<VolumeId>, name: String) -> () =
        run(Command::CreateSnapshot { volumes, name });
    /// Gives up a snapshot; its space comes back in the background.
    delete_snapshot(volume: VolumeId, generation: Generation) -> () =
        run(Command::DeleteSnapshot { volume, generation });
    /// Makes a view of a complete snapshot.
    create_view(id: VolumeId, name: String, origin: Origin) -> () =
        run(Command::CreateView { id, name, origin });
    /// Makes a clone of a complete snapshot: a volume that begins with what it shows.
    create_clone(id: VolumeId, name: String, origin: Origin) -> () =
        run(Command::CreateClone { id, name, origin, avoid: BTreeSet::new() }); // filled in by the leader
    /// Lets a volume that nobody has show again what a complete snapshot of it shows; what it shows now is kept as a
    /// snapshot of this name. Nobody can attach it until that is done.
    roll_back(volume: VolumeId, to: Generation, keep_as: String) -> () =
        run(Command::RollBack { volume, to, keep_as });

    /// Asks a host to attach a volume.
    want_attached(volume: VolumeId, host: HostId) -> () =
        run(Command::SetDesiredAttachment { volume, host });
    /// Asks the host that has the volume to detach it.
    want_detached(volume: VolumeId) -> () = run(Command::ClearDesiredAttachment { volume });
    /// Takes a volume from a holder that does not answer.
    force_detach(volume: VolumeId) -> () = run(Command::ForceDetach { volume });
    /// clientd: takes a volume, fencing every earlier holder.
    attach(volume: VolumeId, host: HostId) -> AttachGrant = run(Command::Attach { volume, host });
    /// storaged: takes a volume that nobody has, to bring it up to date.
    maintain(volume: VolumeId, server: ServerId) -> AttachGrant =
        run(Command::Maintain { volume, server, without: BTreeSet::new() });
    /// Who has a volume: asks for another in-sync set. After [`MetadError::Unreachable`] it is unknown whether it
    /// changed: ask again with the same arguments.
    set_isr(volume: VolumeId, epoch: Epoch, seq: MembershipSeq, new_isr: BTreeSet<StoreId>) -> IsrAnswer =
        run(Command::SetIsr { volume, epoch, seq, new_isr });
    /// Who has a volume: stops using it. False: somebody newer has it.
    detach(volume: VolumeId, epoch: Epoch) -> bool = run(Command::Detach { volume, epoch });
    /// Who has a volume: it holds this from now on. False: somebody newer has it.
    record_content(volume: VolumeId, epoch: Epoch, content: Content) -> bool =
        run(Command::ChangeVolume { volume, change: VolumeChange::Content { epoch, content } });
    /// Who has a volume: it is rolled back, durably. False: somebody newer has it.
    complete_rollback(volume: VolumeId, epoch: Epoch, rollback: Rollback) -> bool =
        run(Command::CompleteRollback { volume, epoch, rollback });
    /// Who has a volume: a snapshot of it never changes any more. `held`: writes waited for those of its group. False:
    /// somebody newer has the volume.
    complete_snapshot(volume: VolumeId, epoch: Epoch, generation: Generation, held: bool) -> bool =
        run(Command::CompleteSnapshot { volume, epoch, generation, held });
    /// Who has a volume: no write of it begins until all volumes of the snapshot's group are cut, or the group is given
    /// up. False: somebody newer has the volume.
    hold_snapshot(volume: VolumeId, epoch: Epoch, generation: Generation) -> bool =
        run(Command::HoldSnapshot { volume, epoch, generation });

    /// storaged: a slice is there.
    confirm_slice(store: StoreId, nsid: Nsid, size_blocks: u64) -> () =
        run(Command::ConfirmSlice { store, nsid, size_blocks });
    /// storaged: a slice is gone.
    confirm_slice_gone(store: StoreId, nsid: Nsid) -> () =
        run(Command::ConfirmSliceGone { store, nsid });
    /// storaged: a slice that was confirmed is blank, or was and is not complete yet.
    report_blank_slice(store: StoreId, nsid: Nsid) -> () =
        run(Command::ReportBlankSlice { store, nsid });
    /// storaged: which life a store is in.
    witness_store(store: StoreId, life: Life) -> () = run(Command::WitnessStore { store, life });
    /// storaged: a store was set back to an older state. Which slices stay as they are; all others are lost.
    report_set_back(store: StoreId) -> BTreeSet<Nsid> = run(Command::ReportSetBack { store });

    cluster() -> ClusterView = look(Question::Cluster);
    /// The members of metad, as the leader sees them. Older releases do not understand the question.
    members() -> Vec<MemberView> = look(Question::Members);
    /// Lets another member of metad lead instead of `from`; 0: whoever is fit. Who leads then.
    hand_over(from: u64, to: u64) -> MemberAddress = look(Question::HandOver { from, to });
    /// Who knows which level. Only a leader that knows more than the first one understands the question.
    upgrade() -> UpgradeView = look(Question::Upgrade);
    servers(filter: Filter) -> Versioned<ServerView> = pages(filter, Question::Servers);
    stores(filter: Filter) -> Versioned<StoreView> = pages(filter, Question::Stores);
    hosts(filter: Filter) -> Versioned<HostView> = pages(filter, Question::Hosts);
    volumes(filter: Filter) -> Versioned<VolumeView> = pages(filter, Question::Volumes);
    /// Snapshots: all, of a volume, or one (`VOLUME@NAME`).
    snapshots(filter: Filter) -> Versioned<SnapshotView> = pages(filter, Question::Snapshots);
    resilvers(filter: Filter) -> Resilvers = look(Question::Resilvers(filter.into()));
    /// Where a volume would go; refused as [`Self::create_volume`] would be.
    plan_volume(new: NewVolume) -> PlanView = look(Question::Plan(new));
    /// How large a volume of this kind could be, in bytes; its name, identity and size do not count.
    room(new: NewVolume) -> u64 = look(Question::Room(new));
    /// What moves to other stores, and what would if these were to be empty, or all filled evenly.
    moves(empty: BTreeSet<StoreId>, even: bool) -> Vec<MoveView> =
        look(Question::Moves { empty, even, copies: None });
    /// What would move if a volume was to have these replicas; refused as [`VolumeChange::Copies`] would be.
    moves_for(copies: Copies) -> Vec<MoveView> =
        look(Question::Moves { empty: BTreeSet::new(), even: false, copies: Some(copies) });
    /// What is wrong with the replicated state; empty: nothing.
    fsck() -> Vec<String> = look(Question::Fsck);
    /// Events after an index, oldest first; with `wait` as soon as there is one.
    events(after: u64, wait: bool) -> Vec<EventRecord> = look(Question::Events { after, wait });
}
