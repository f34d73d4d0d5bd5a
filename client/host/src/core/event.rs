//! Defines the inputs (`Event`) and outputs (`Effect`) of the state machine that attaches and detaches a host's
//! volumes. The state machine performs no IO: its caller carries out the effects and reports the results as events.

use super::device::DeviceDescription;
use super::rate_limit::RateLimits;
use super::switchover::GiveWay;
use control_api::{ExportClient, VolumeRates};
use control_state::{DataPathPolicy, DesiredAttachment, HeadGuesses};
use shardmap::device::Via;
use shardmap::generations::VolumeGenerations;
use shardmap::grant::{AttachGrant, Equal, SliceAddress};
use shardmap::units::{Epoch, ReplicaId, StoreId, VolumeId};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use volume::PathPolicy;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The desired state from metad: the full list of volumes that the host should attach or detach.
    Desired(Vec<DesiredAttachment>),
    /// metad's policy for the data path. It precedes the desired state with which it arrives.
    Policy(DataPathPolicy),
    /// metad's lineage, as [`Epoch::lineage`] counts it. It precedes the desired state with which it arrives.
    Lineage(u64),
    /// The host has its first or a new certificate. The number differs from that of the previous one.
    Certificate(u64),
    /// The time that [`crate::Host::next_due`] returned has come.
    Due,
    /// The operator has asked the process to stop. Ends in [`Effect::Exit`]. A repeated request is ignored.
    Stop,
    Volume(VolumeId, VolumeEvent),
    /// The rates of one reactor's volumes in the last report interval. An idle volume has none.
    Rates(Vec<(VolumeId, Option<VolumeRates>)>),
}

/// An event of one volume. The texts are messages for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeEvent {
    /// metad has granted the attach. Answers [`Effect::RequestAttach`].
    Granted(Box<AttachGrant>),
    /// metad cannot grant the attach yet or was unreachable. Answers [`Effect::RequestAttach`].
    NotGranted(String),
    /// metad has refused the attach, and waiting will not help. Answers [`Effect::RequestAttach`].
    Refused(String),
    /// Whether metad has applied the effect of this name. After an error that is unknown.
    PairReply(PairCall, Result<(), String>),
    /// Whether a program still uses the device of an earlier process. See [`crate::Host::keep_in_use`].
    InUse(bool),
    /// Whether requests of a released device wait for the volume.
    NeedsVolume(bool),
    /// A switchover interrupts a resilver or reconciliation, although the holder has kept the volume for it.
    RepairUnfinished,
    /// The attachment has ended, and the device stays with a "released" record.
    GaveWay(Option<Equal>),
    /// The attach has failed, and the device stays with a "released" record.
    NotResumed(String),
    /// The attachment has ended and the device stays, but its "released" record could not be written.
    NotRecorded(String),
    /// The attachment has ended without a flush, or its takeover has failed. The device stays, and its requests wait.
    Interrupted(String),
    /// The disk of a virtual machine, or a reclaimed device, is attached and serves IO.
    Resumed,
    /// Why the device of a standby does not appear yet.
    Unreachable(String),
    /// All clients of the export.
    Clients(Vec<ExportClient>),
    /// The last [`Self::NotGrown`] no longer applies.
    Grown,
    /// Like [`Self::AttachFailed`], but the export stays closed until the operator detaches the volume.
    TakeoverRefused(String),
    /// metad has recorded the detach. Answers [`Effect::Release`].
    Released,
    /// The device of an earlier process was removed, or could not be removed yet. Answers [`Effect::Clear`].
    Cleared(Result<(), String>),
    /// The front end serves the volume. Holds the path of the device, if it has one.
    Live(String),
    /// The attach has failed, and the front end no longer has the volume. Answers [`Request::Attach`].
    AttachFailed(String),
    /// The attach has failed, because the stores lost writes that the device of an earlier process had acknowledged.
    /// That device must be removed.
    DeviceLost(String),
    /// The device could not be created or has failed. [`Self::Detached`] follows.
    NoDevice(String),
    /// The device is in use and continues to serve IO. Answers [`Request::Detach`].
    DetachRefused(String),
    /// The volume is detached. Answers [`Request::Detach`].
    Detached,
    /// The volume has cleared its write-intent bits, or cannot clear them now. Answers [`Request::PrepareExit`].
    ReadyToExit,
    /// The volume has grown, but its device could not be resized.
    NotGrown(String),
    /// The device returns errors from now on.
    Failed(String),
    Status {
        serving: bool,
        out_of_sync: Vec<OutOfSync>,
        /// The stores that are much slower than the others, whether they are in sync or not.
        slow: BTreeSet<StoreId>,
        /// The in-sync stores that have refused a write for lack of space, and have not had space since.
        full: BTreeSet<ReplicaId>,
        /// The data that remains to be reconciled, in units of 4 MiB, rounded up.
        to_reconcile: u64,
    },
}

impl VolumeEvent {
    /// Returns whether the event ends the attachment of a device that stays.
    pub const fn keeps_only_the_device(&self) -> bool {
        matches!(
            self,
            Self::GaveWay(_) | Self::NotResumed(_) | Self::NotRecorded(_) | Self::Interrupted(_)
        )
    }
}

/// A call to metad for the disk of a virtual machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PairCall {
    RequestSwitchover,
    SwitchOver,
    LeavePair,
    Attach,
    Reclaim,
}

/// The associations that a host of a pair keeps open, also without an attachment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Associations {
    pub slices: Vec<SliceAddress>,
    /// For a standby: the stores that it must reach before its device appears.
    pub required: Option<BTreeSet<ReplicaId>>,
}

/// A store whose replica is not in sync.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutOfSync {
    pub store: ReplicaId,
    /// The store's address and the last error of the connection to it, unless that works.
    pub connection_error: Option<(SocketAddr, String)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Ask metad to grant the attach. Ends in [`VolumeEvent::Granted`], [`VolumeEvent::NotGranted`] or
    /// [`VolumeEvent::Refused`].
    RequestAttach(VolumeId),
    /// Ask a restored metad for a new epoch for the device that had this one. Ends as [`Self::RequestAttach`] does.
    Reclaim {
        volume: VolumeId,
        epoch: Epoch,
        via: Via,
        ticket: Vec<u8>,
        /// The first epoch of the attachment, or 0 for the disk of a virtual machine.
        held_since: Epoch,
    },
    /// Ask for the volume as the standby with this assignment number. Ends in [`VolumeEvent::PairReply`].
    RequestSwitchover(VolumeId, u64),
    /// Report that the attachment is released. Ends in [`VolumeEvent::PairReply`].
    SwitchOver(VolumeId, Epoch, Option<Equal>),
    /// Report that the device with this assignment number is gone. Ends in [`VolumeEvent::PairReply`].
    LeavePair(VolumeId, u64),
    /// Report the detach to metad, and retry until it answers. Ends in [`VolumeEvent::Released`].
    Release(VolumeId, Epoch),
    /// Remove the volume's device if an earlier process left one, because programs that have it open would hang
    /// forever. Ends in [`VolumeEvent::Cleared`].
    Clear(VolumeId),
    /// Send a request to the volume's front end, on the reactor that [`crate::Host::reactor_of`] returns after this
    /// step.
    Request(VolumeId, Request),
    /// Make later handshakes use the newest certificate and this policy, and then pass the policy to
    /// `Volumes::set_path_policy` on every reactor. Until the first such effect, the host connects in plaintext.
    Secure(PathPolicy),
    /// Exit, and leave the devices and attachments to the next process. `timed_out` lists the volumes that were not
    /// ready in time.
    Exit { timed_out: Vec<VolumeId> },
}

/// A request to a front end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Attach the volume and serve it. Ends in [`VolumeEvent::Live`], [`VolumeEvent::AttachFailed`],
    /// [`VolumeEvent::DeviceLost`] or [`VolumeEvent::NoDevice`].
    Attach(Box<AttachGrant>),
    /// Like [`Self::Attach`], for the disk of a virtual machine with this assignment number. If an earlier process has
    /// released the device, a failure is reported as for [`Self::Resume`].
    AttachForVm(Box<AttachGrant>, u64),
    /// Create or take over a device without an attachment. Ends as [`Self::Attach`] does.
    StandBy(Box<DeviceDescription>),
    /// Attach the volume of a released device, with this assignment number. Ends in [`VolumeEvent::Resumed`],
    /// [`VolumeEvent::NotResumed`] or [`VolumeEvent::NotRecorded`], unless the device fails or is removed. After
    /// [`VolumeEvent::Interrupted`] it is a takeover, whose failure repeats that event.
    Resume(Box<AttachGrant>, u64),
    /// Like [`Self::Resume`] after [`VolumeEvent::Interrupted`], for a device that is not the disk of a virtual machine.
    TakeOver(Box<AttachGrant>),
    /// Replace the associations that stay open between attachments.
    KeepAssociations(Option<Associations>),
    /// When to release the volume. A release ends in [`VolumeEvent::GaveWay`] or [`VolumeEvent::NotRecorded`].
    /// For a device that is not the disk of a virtual machine, it ends in [`VolumeEvent::Interrupted`].
    GiveWay(GiveWay),
    /// Fail a released device, because the volume will not return.
    FailStandby,
    /// Remove the device and detach the volume, unless it is in use. Ends in [`VolumeEvent::Detached`] or
    /// [`VolumeEvent::DetachRefused`]. If the volume is still attaching, it ends as [`Self::Attach`] does. The request
    /// may be repeated before it ends.
    Detach,
    /// Hold back new IO requests and clear the write-intent bits, so that the next process has no region to compare.
    /// Ends in [`VolumeEvent::ReadyToExit`].
    PrepareExit,
    /// The head and the snapshots, as currently recorded by metad.
    Generations(VolumeGenerations),
    Grow(u64),
    /// The current addresses of the volume's slices, for example after a server has changed its address or a disk was
    /// moved.
    Slices(Vec<SliceAddress>),
    /// A ticket that replaces the one in the grant, after security has begun or the cluster key was rotated.
    Ticket(Vec<u8>),
    /// Whether to keep a replica that is much slower than the others. A new attachment does not.
    KeepSlowReplicas(bool),
    /// The guessed blocks whose overwrites metad wants to know. A new attachment has none.
    Guesses(HeadGuesses),
    /// Check that the in-sync stores still have their data, because metad knows of a reverted or replaced disk.
    CheckMembers,
    /// The limits on IOPS and bandwidth. A new attachment has none.
    Limits(RateLimits),
    /// Fail the device, which is still in use after a forced detach.
    Fence,
    /// Fail the device if an IO request or the detach has waited this long. metad has ended the attachment.
    FenceIfStalled {
        timeout_ms: u64,
    },
    /// Like `FenceIfStalled`, for a device that the host reclaims. While it works, its requests keep waiting.
    CheckReclaim {
        timeout_ms: u64,
        /// The attachment to interrupt, because it has not given way to the new epoch in time.
        interrupt: Option<Epoch>,
    },
}
