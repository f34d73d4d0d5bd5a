//! Tracks one volume in the host's state machine: how far attaching or detaching it has come, when a failed step is
//! retried, and the health that is reported to metad.

use super::backoff::{ATTACH_BACKOFF, Backoff, DETACH_BACKOFF};
use super::device::DeviceDescription;
use super::rate_limit::RateLimits;
use super::takeover::LastGrant;
use super::vm_disk::VmDisk;
use control_api::{ExportClient, VolumeHealth, VolumeRates};
use control_state::limits::NOTE_BYTES_MAX;
use shardmap::generations::VolumeGenerations;
use shardmap::grant::{AttachGrant, SliceAddress};
use shardmap::units::{Epoch, Moment, ReplicaId, StoreId};
use std::collections::BTreeSet;

const UNFINISHED_REPAIR: &str = "switchovers keep interrupting the repair of its replicas, which may not finish until you \
     detach the volume from the host that does not run the guest";

/// The stage of a volume on this host, which says what the host is waiting for.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "nearly every volume is attached")]
pub(crate) enum Stage {
    /// The host has asked metad for the volume and waits for the grant.
    Requesting,
    /// The grant for a virtual machine's disk waits for the desired state that names its assignment number.
    Confirming(Box<AttachGrant>),
    /// The host asks a restored metad for the volume of a device that an earlier process left. `due` is set once
    /// metad has answered.
    Reclaiming {
        last: LastGrant,
        is_refused: bool,
        granted: Option<Epoch>,
    },
    Attached(Attachment),
    /// A reactor has the disk of a virtual machine or a device that is being reclaimed, but no attachment.
    Standby,
    /// The device is gone, which is being reported to metad. `due` is set once metad has answered.
    LeavingPair,
    /// The device of an earlier process is being removed. If metad has this host attached under an epoch, the detach is
    /// reported afterwards.
    Clearing(Option<Epoch>),
    /// The detach is being reported to metad.
    Releasing(Epoch),
    /// The host waits for a backoff before it retries the attach.
    BackingOff,
    /// The host has as many volumes as it takes. The attach waits for a desired state with fewer.
    AtLimit,
}

impl Stage {
    pub(crate) const fn attachment(&self) -> Option<&Attachment> {
        if let Self::Attached(attachment) = self {
            return Some(attachment);
        }
        None
    }
}

/// An attachment, and the state that was last passed to its front end.
#[derive(Clone, Debug)]
pub(crate) struct Attachment {
    pub(crate) epoch: Epoch,
    /// The device as it is without `--vm`.
    pub(crate) device: DeviceDescription,
    /// The index of the reactor that serves the volume.
    pub(crate) reactor: usize,
    pub(crate) generations: Option<VolumeGenerations>,
    pub(crate) size_blocks: u64,
    pub(crate) slices: Vec<SliceAddress>,
    /// Empty if there is none.
    pub(crate) ticket: Vec<u8>,
    pub(crate) keep_slow_replicas: bool,
    /// The version of the guessed blocks that the volume tracks, if it tracks any.
    pub(crate) guesses_version: Option<u64>,
    /// The reverted stores for which the volume has checked its members.
    pub(crate) reverted_stores: BTreeSet<ReplicaId>,
    pub(crate) limits: RateLimits,
    /// `None` while the volume is idle.
    pub(crate) rates: Option<VolumeRates>,
    /// The stores that the volume currently finds slow.
    pub(crate) slow_stores: BTreeSet<StoreId>,
    /// The in-sync stores that currently refuse the volume's writes for lack of space.
    pub(crate) full_stores: BTreeSet<ReplicaId>,
    /// The device returns errors, regardless of the state of the stores.
    pub(crate) failed: bool,
    /// metad has ended the attachment on purpose, and not by a restore.
    pub(crate) is_force_detached: bool,
    /// When the host next checks for stalled requests, once metad has ended the attachment.
    pub(crate) stall_check: Option<Moment>,
}

impl Attachment {
    pub(crate) fn new(granted: &AttachGrant, reactor: usize) -> Self {
        Self {
            epoch: granted.epoch,
            device: DeviceDescription::of(granted, None),
            reactor,
            generations: None,
            size_blocks: granted.map.size_blocks,
            slices: granted.slices.clone(),
            ticket: granted.ticket.clone(),
            keep_slow_replicas: false,
            guesses_version: None,
            reverted_stores: BTreeSet::new(),
            limits: RateLimits::default(),
            rates: None,
            slow_stores: BTreeSet::new(),
            full_stores: BTreeSet::new(),
            failed: false,
            is_force_detached: false,
            stall_check: None,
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
    /// Why the detach was refused, for as long as it is still wanted.
    pub(crate) refusal: Option<String>,
    /// Why the device could not be resized. It is reported when there is no other note.
    pub(crate) not_grown: Option<String>,
    pub(crate) clients: Vec<ExportClient>,
    /// The device of an earlier process could not be taken over, and there is no new one yet.
    pub(crate) is_closed: bool,
    /// Set for the disk of a virtual machine and for a device that is being reclaimed, in the stages `Attached` and
    /// `Standby`.
    pub(crate) disk: Option<Box<VmDisk>>,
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
            refusal: None,
            not_grown: None,
            clients: Vec::new(),
            is_closed: false,
            disk: None,
        }
    }

    /// Enters a stage that lasts until its answer arrives, or until `due`. The previous device is forgotten.
    pub(crate) fn enter(&mut self, stage: Stage, due: Option<Moment>) {
        (self.stage, self.due) = (stage, due);
        (self.refusal, self.not_grown) = (None, None);
        self.clients.clear();
    }

    pub(crate) fn attachment(&mut self) -> Option<&mut Attachment> {
        if let Stage::Attached(attachment) = &mut self.stage {
            return Some(attachment);
        }
        None
    }

    /// Returns the earliest of the volume's timers.
    pub(crate) fn next_due(&self) -> Option<Moment> {
        let stall_check = self.stage.attachment().and_then(|a| a.stall_check);
        let of_disk = self.disk.as_ref().and_then(|disk| disk.next_due());
        [self.due, stall_check, of_disk].into_iter().flatten().min()
    }

    pub(crate) fn reactor(&self) -> Option<usize> {
        let of_disk = self.disk.as_ref().map(|disk| disk.reactor);
        of_disk.or_else(|| Some(self.stage.attachment()?.reactor))
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.stage.attachment().is_some_and(|a| a.failed)
            || self.disk.as_ref().is_some_and(|disk| disk.has_failed)
    }

    pub(crate) fn on_failed(&mut self, reason: String) {
        (self.health, self.note) = (VolumeHealth::Failed, reason);
        if let Some(attachment) = self.attachment() {
            attachment.failed = true;
        }
        if let Some(disk) = &mut self.disk {
            disk.has_failed = true;
        }
    }

    pub(crate) fn reported_health(&self) -> VolumeHealth {
        match &self.disk {
            Some(disk) if disk.has_failed => VolumeHealth::Failed,
            Some(disk) if disk.is_stalled => VolumeHealth::Stalled,
            _ if self.is_closed && self.health == VolumeHealth::Attaching => VolumeHealth::Failed,
            Some(_) | None => self.health,
        }
    }

    pub(crate) fn on_live(&mut self, device: String) {
        if matches!(self.stage, Stage::Standby) && !self.has_failed() {
            self.note.clear();
        }
        (self.device, self.is_closed) = (device, false);
        self.attach_backoff = ATTACH_BACKOFF;
    }

    /// Forgets a refused detach and resets its backoff.
    pub(crate) fn forget_refusal(&mut self) {
        self.refusal = None;
        (self.detach_backoff, self.due) = (DETACH_BACKOFF, None);
    }

    pub(crate) fn full_stores(&self) -> BTreeSet<ReplicaId> {
        if let Stage::Attached(attachment) = &self.stage {
            return attachment.full_stores.clone();
        }
        BTreeSet::new()
    }

    /// Only a working holder reports an unfinished repair, because a standby does not learn of its end.
    fn reports_unfinished_repair(&self) -> bool {
        self.disk
            .as_ref()
            .is_some_and(|disk| disk.has_unfinished_repair)
            && self.stage.attachment().is_some()
            && !self.has_failed()
    }

    pub(crate) fn note(&self) -> String {
        if let Some(reason) = self
            .disk
            .as_ref()
            .and_then(|disk| disk.record_error.as_ref())
        {
            return format!("this host cannot release the volume: {reason}");
        }
        match (&self.refusal, &self.not_grown) {
            (Some(reason), _) => reason.clone(),
            (None, _) if self.reports_unfinished_repair() => with_unfinished_repair(&self.note),
            (None, Some(reason)) if self.note.is_empty() => {
                format!("its device keeps its old size: {reason}")
            }
            (None, _) => self.note.clone(),
        }
    }
}

/// Appends the remedy for an unfinished repair, in place of the last parts of a full note. The first part must stay
/// first, because `ubsctl` recognizes a reconciliation by it.
fn with_unfinished_repair(note: &str) -> String {
    let mut parts: Vec<&str> = note.split_terminator("; ").collect();
    parts.push(UNFINISHED_REPAIR);
    while parts.join("; ").len() > NOTE_BYTES_MAX {
        parts.remove(parts.len() - 2);
    }
    parts.join("; ")
}
