//! What a host hears, and what it wants done.

use control_state::DesiredAttachment;
use shardmap::generations::VolumeGenerations;
use shardmap::grant::{AttachGrant, SliceAddress};
use shardmap::units::{Epoch, StoreId, VolumeId};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// metad has said which volumes the host should have, and which it should let go: all of them.
    Desired(Vec<DesiredAttachment>),
    /// The moment of [`crate::Host::next_due`] has come.
    Due,
    Volume(VolumeId, VolumeEvent),
}

/// What happened to a volume. The texts are sentences for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeEvent {
    /// metad grants it: ends [`Effect::Ask`].
    Granted(Box<AttachGrant>),
    /// metad does not, or could not be asked: ends [`Effect::Ask`].
    NotGranted(String),
    /// metad knows that it is not here any more: ends [`Effect::Release`].
    Released,
    /// The device of an earlier process is gone, or stays for now: ends [`Effect::Clear`].
    Cleared(Result<(), String>),
    /// The front end serves it; under which path, if it has one.
    Live(String),
    /// It could not be attached and is not here any more: ends [`Request::Attach`].
    AttachFailed(String),
    /// The same, because stores lost what the device of an earlier process was told: that device has to
    /// go.
    DeviceLost(String),
    /// There is no device; [`Self::Detached`] follows.
    NoDevice(String),
    /// It is in use and serves on: ends [`Request::Detach`].
    DetachRefused(String),
    /// It is not here any more: ends [`Request::Detach`].
    Detached,
    /// It has grown, and its device keeps its size.
    NotGrown(String),
    /// Its device answers with errors from now on.
    Failed(String),
    Status {
        serving: bool,
        out_of_sync: Vec<StoreId>,
        /// Regions that are to be compared before stores are brought up to date.
        to_compare: u64,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Ask metad for the volume. Ends in [`VolumeEvent::Granted`] or [`VolumeEvent::NotGranted`].
    Ask(VolumeId),
    /// Tell metad that the volume is not here any more, until it has heard. Ends in
    /// [`VolumeEvent::Released`].
    Release(VolumeId, Epoch),
    /// Remove the device that an earlier process left of the volume, if there is one: whoever has it open
    /// would wait for ever. Ends in [`VolumeEvent::Cleared`].
    Clear(VolumeId),
    /// Ask the volume's front end for something.
    Request(VolumeId, Request),
}

/// What is asked of a front end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Attach the volume and serve it. Ends in [`VolumeEvent::Live`], [`VolumeEvent::AttachFailed`],
    /// [`VolumeEvent::DeviceLost`] or [`VolumeEvent::NoDevice`].
    Attach(Box<AttachGrant>),
    /// Serve it no more and detach it, if it is not in use. Ends in [`VolumeEvent::Detached`],
    /// [`VolumeEvent::DetachRefused`] or, of one that was not attached yet, as [`Self::Attach`] does. May be
    /// repeated before that.
    Detach,
    /// Head and snapshots, as metad has them now.
    Generations(VolumeGenerations),
    Grow(u64),
    /// Where its slices are reached now: a server came back under another address, or a disk was moved.
    Slices(Vec<SliceAddress>),
}
