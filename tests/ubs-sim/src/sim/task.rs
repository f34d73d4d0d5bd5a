//! The events that the simulator schedules in virtual time (`Task`), such as message arrivals, timeouts and faults. A
//! `Party` identifies the server, host or operator that an event concerns.

use crate::sim::bay::Bay;
use crate::sim::metad::MetadRequest;
use control_state::{Command, Reply};
use shardmap::units::VolumeId;
use uuid::Uuid;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Party {
    Server(usize),
    Host(usize),
    Operator,
}

/// A task on the agenda, which is due at a point in virtual time.
#[derive(Clone, Debug)]
pub(crate) enum Task {
    RequestArrives(u64, Box<MetadRequest>),
    ReplyArrives(u64, Box<Reply>),
    /// A request to metad has timed out.
    RequestTimeout(u64),
    /// A party's watch fires.
    DesiredState(Party, u32),
    Boot(Party),
    Work(Party, u32),
    /// The deadline of a control thread's state machine is reached.
    Due(Party, u32),
    Reattach(Party, u32),
    /// clientd exits at the end of a planned stop.
    Exit(Party, u32),
    /// The kernel reissues the requests that a killed clientd had not answered.
    Reissue(Party, u32),
    /// The deadline of a storaged's offline resilver scheduler is reached.
    ResilverDue(Party, u32),
    /// A storaged receives more data of an instant restore.
    RestoreData(Party, u32),
    /// A storaged tries the full mailbox of this reactor again.
    FillMailbox(Party, u32, usize),
    /// A storaged looks up a store in metad.
    FindStore(Party, u32, Uuid),
    /// A daemon may send a health report.
    Report(Party, u32),
    /// metad's leader runs its duties, or one of its commands is committed.
    Leader,
    /// The operator tries again.
    Operate,
    Fault,
    /// A fault strikes at the critical moment that it was waiting for.
    TimedFault(CriticalMoment),
    EndFault(FaultEnd),
    /// The user plans the next action on snapshots.
    User,
    UserActs,
    /// A disk or the network corrupts data.
    Corrupt,
    /// The operator turns the durable checksums of a volume on or off.
    ChangeChecksums,
    ClockJump,
    FailDisk,
    /// A host overwrites a corrupt block.
    Overwrite(u64),
    /// metad answers a lookup of a volume's replicas.
    Replicas(Party, u32, VolumeId),
    Backup,
    Restore,
    /// The operator checks on a cluster whose metad was restored.
    AfterRestore,
    /// A disk may be reverted to an older image.
    RevertDisk,
    TakeImage,
    Grow,
    Move,
    ChangePool,
    /// The load exceeds the rate limits, and the operator may change them.
    ChangeLimits,
    /// A server loses power while its store grows.
    CutDuringGrowth(usize),
    RollBack,
    /// The visitor's attachment of a clone ends.
    EndVisit(u32),
    /// An action on one of the neighbour volumes is due.
    Neighbours,
    /// A group snapshot of neighbours is taken or deleted.
    Groups,
    /// The guest and its operator act.
    Guest,
    /// A fault strikes after this host has reached a step of a migration.
    GuestFault(usize, GuestFault),
    /// A neighbour is requested on its previous host again.
    ReattachNeighbour(Box<Command>),
    /// A script continues, unless the step that scheduled this task has ended.
    Script(u64),
    Loss(LossTask),
    S3(S3Task),
    Security(SecurityTask),
    /// The health that the leader reports is compared with the truth.
    CheckHealth,
}

/// A critical moment that a fault can wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CriticalMoment {
    Write,
    /// The client is changing the membership, resilvering a store or joining it.
    Change,
    /// The client has just cleared write-intent bits, so all unmarked data must be durable on every replica.
    Clean,
    /// A client is about to open the stores and to compare the marked regions.
    Attach,
    /// A client is reconciling regions.
    Reconcile,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FaultEnd {
    /// Packet delays return to normal.
    Net,
    /// A network partition between two machines ends.
    Partition(usize, usize),
    /// A slow disk returns to normal speed.
    SlowDisk(Bay),
    /// A hanging disk responds again.
    StuckDisk(Bay),
    /// A disk stops delaying individual operations.
    DelayedOps(Bay),
    /// A failed disk works again, unless its store has noticed the failure.
    DiskFailure(Bay),
    Suspension(usize),
    /// metad returns after an outage.
    Metad,
    /// metad's replies are no longer lost.
    LostReplies,
    /// A party can reach metad again.
    MetadPartition(Party),
    /// The operator requests the detached volume on a host again.
    Detached,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum GuestFault {
    /// clientd dies on this host, or on the other host of the pair.
    Crash {
        on_peer: bool,
        loses_power: bool,
    },
    Suspend,
    ChangeLeader,
    StopMetad,
    /// metad is restored, if the seed has a backup.
    RestoreMetad,
    /// All servers lose power.
    CutServers,
    /// clientd is killed, and all servers lose power.
    CrashWithServers,
    /// The host cannot write or delete its "released" record for a few times.
    FailRecord,
    /// The host writes while it is cut off from one server.
    BeginUnequalWrite,
    /// The host loses power before that write reaches this server.
    EndUnequalWrite(usize),
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum LossTask {
    /// Choose the next server to lose, and the circumstances.
    Choose,
    /// Lose this server, if that is still allowed.
    Lose(usize),
    /// Cut the power of this server for a while.
    Interrupt(usize),
    ChangeLeader,
    /// Start this lost server for a moment.
    Flap(usize),
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum S3Task {
    /// A timer of an asynchronous task expires.
    Timer,
    Fault,
    /// One machine, or every machine, can reach the bucket again.
    EndOutage(Option<BucketUser>),
    EndBucketErrors,
    /// The process that runs the backups is killed, or is started again.
    KillRunner,
    StartRunner,
    /// The user reads a snapshot.
    ReadSnapshot,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum SecurityTask {
    /// The operator may change the security of the cluster.
    Operate,
    /// The machines may fetch or renew their certificates.
    Renew,
    /// The intruder sends its next commands.
    Intrude,
}

/// A client of the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum BucketUser {
    Server(usize),
    BackupMachine,
    /// The oracle's requests have no delays and no faults.
    Oracle,
}
