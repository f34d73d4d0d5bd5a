//! Tracks one volume in the host's state machine: how far attaching or detaching it has come, when a failed step is
//! retried, and the health that is reported to metad.

use super::rate_limit::RateLimits;
use control_api::{VolumeHealth, VolumeRates};
use shardmap::generations::VolumeGenerations;
use shardmap::grant::{AttachGrant, SliceAddress};
use shardmap::units::{Epoch, Moment, ReplicaId, StoreId};
use std::collections::BTreeSet;

/// The backoff before a failed attach is retried.
const ATTACH_BACKOFF: Backoff = Backoff::new(500, 30_000);
/// The backoff before the removal of a device is retried.
const DETACH_BACKOFF: Backoff = Backoff::new(2_000, 30_000);

/// An exponential backoff with an upper limit, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backoff {
    next_ms: u64,
    longest_ms: u64,
}

impl Backoff {
    const fn new(first_ms: u64, longest_ms: u64) -> Self {
        Self {
            next_ms: first_ms,
            longest_ms,
        }
    }

    /// Returns the end of a pause that begins now, and doubles the next one.
    pub(crate) fn end_of_next(&mut self, now: Moment) -> Moment {
        let end = now.plus_ms(self.next_ms);
        self.next_ms = (self.next_ms * 2).min(self.longest_ms);
        end
    }
}

/// The stage of a volume on this host, which says what the host is waiting for.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "nearly every volume is attached")]
pub(crate) enum Stage {
    /// The host has asked metad for the volume and waits for the grant.
    Requesting,
    Attached(Attachment),
    /// The device of an earlier process is being removed. If metad has this host attached under an epoch, the detach is
    /// reported afterwards.
    Clearing(Option<Epoch>),
    /// The detach is being reported to metad.
    Releasing(Epoch),
    /// The host waits for a backoff before it retries the attach.
    BackingOff,
}

/// An attachment, and the state that was last passed to its front end.
#[derive(Clone, Debug)]
pub(crate) struct Attachment {
    pub(crate) epoch: Epoch,
    /// The index of the reactor that serves the volume.
    pub(crate) reactor: usize,
    pub(crate) generations: Option<VolumeGenerations>,
    pub(crate) size_blocks: u64,
    pub(crate) slices: Vec<SliceAddress>,
    /// Empty if there is none.
    pub(crate) ticket: Vec<u8>,
    pub(crate) keep_slow_replicas: bool,
    pub(crate) limits: RateLimits,
    /// `None` while the volume is idle.
    pub(crate) rates: Option<VolumeRates>,
    /// The stores that the volume currently finds slow.
    pub(crate) slow_stores: BTreeSet<StoreId>,
    /// The in-sync stores that currently refuse the volume's writes for lack of space.
    pub(crate) full_stores: BTreeSet<ReplicaId>,
    /// The device returns errors, regardless of the state of the stores.
    pub(crate) failed: bool,
    /// When the host next checks for stalled requests, once metad has ended the attachment.
    pub(crate) stall_check: Option<Moment>,
    /// Why the detach was refused, for as long as it is still wanted.
    pub(crate) refusal: Option<String>,
    /// Why the device could not be resized. It is reported when there is no other note.
    pub(crate) not_grown: Option<String>,
}

impl Attachment {
    pub(crate) fn new(granted: &AttachGrant, reactor: usize) -> Self {
        Self {
            epoch: granted.epoch,
            reactor,
            generations: None,
            size_blocks: granted.map.size_blocks,
            slices: granted.slices.clone(),
            ticket: granted.ticket.clone(),
            keep_slow_replicas: false,
            limits: RateLimits::default(),
            rates: None,
            slow_stores: BTreeSet::new(),
            full_stores: BTreeSet::new(),
            failed: false,
            stall_check: None,
            refusal: None,
            not_grown: None,
        }
    }
}

/// A volume that is attached to this host, or is being attached or detached.
#[derive(Clone, Debug)]
pub(crate) struct VolumeState {
    pub(crate) stage: Stage,
    /// When the current stage is retried without an external event.
    pub(crate) due: Option<Moment>,
    pub(crate) attach_backoff: Backoff,
    pub(crate) detach_backoff: Backoff,
    pub(crate) health: VolumeHealth,
    pub(crate) device: String,
    pub(crate) note: String,
    /// Why there is no device. It is reported during the next backoff.
    pub(crate) no_device: Option<String>,
}

impl VolumeState {
    pub(crate) fn new(stage: Stage, health: VolumeHealth) -> Self {
        Self {
            stage,
            due: None,
            attach_backoff: ATTACH_BACKOFF,
            detach_backoff: DETACH_BACKOFF,
            health,
            device: String::new(),
            note: String::new(),
            no_device: None,
        }
    }

    /// Enters a stage that lasts until its answer arrives, or until `due`.
    pub(crate) fn enter(&mut self, stage: Stage, due: Option<Moment>) {
        (self.stage, self.due) = (stage, due);
    }

    pub(crate) fn attachment(&mut self) -> Option<&mut Attachment> {
        match &mut self.stage {
            Stage::Attached(attachment) => Some(attachment),
            Stage::Requesting | Stage::Clearing(_) | Stage::Releasing(_) | Stage::BackingOff => {
                None
            }
        }
    }

    pub(crate) fn has_failed(&mut self) -> bool {
        self.attachment()
            .is_some_and(|attachment| attachment.failed)
    }

    pub(crate) fn on_live(&mut self, device: String) {
        self.device = device;
        self.attach_backoff = ATTACH_BACKOFF;
    }

    /// Forgets a refused detach and resets its backoff.
    pub(crate) fn forget_refusal(&mut self) {
        if let Some(attachment) = self.attachment() {
            attachment.refusal = None;
        }
        (self.detach_backoff, self.due) = (DETACH_BACKOFF, None);
    }

    pub(crate) fn full_stores(&self) -> BTreeSet<ReplicaId> {
        if let Stage::Attached(attachment) = &self.stage {
            return attachment.full_stores.clone();
        }
        BTreeSet::new()
    }

    pub(crate) fn note(&self) -> String {
        let Stage::Attached(attachment) = &self.stage else {
            return self.note.clone();
        };
        match (&attachment.refusal, &attachment.not_grown) {
            (Some(reason), _) => reason.clone(),
            (None, Some(reason)) if self.note.is_empty() => {
                format!("its device keeps its old size: {reason}")
            }
            (None, _) => self.note.clone(),
        }
    }
}
