//! Moves the disks of virtual machines between the stages `Attached` and `Standby`, and out of their pairs. See
//! `docs/internals/switchover.md`.

use super::{Host, STALL_TIMEOUT_MS};
use crate::core::device::DeviceDescription;
use crate::core::event::{Associations, Effect, PairCall, Request, VolumeEvent};
use crate::core::switchover::GiveWay;
use crate::core::vm_disk::{VmDisk, role_of};
use crate::core::volume_state::{Attachment, Stage, VolumeState};
use control_api::VolumeHealth;
use control_state::{DesiredAttachment, PairRole};
use shardmap::units::{Moment, VolumeId};

impl Host {
    /// Asks metad for a volume, or prepares its device if this host is the standby.
    pub(super) fn acquire(&mut self, volume: VolumeId, out: &mut Vec<Effect>) {
        let device = self
            .desired
            .get(&volume)
            .and_then(DeviceDescription::of_standby);
        let disk = device
            .as_ref()
            .map(|device| VmDisk::new(device, self.least_loaded()));
        let new = || VolumeState::new(Stage::Requesting, VolumeHealth::Attaching);
        let state = self.volumes.entry(volume).or_insert_with(new);
        if let Some(device) = device {
            state.enter(Stage::Standby, None);
            state.disk = disk.map(Box::new);
            out.push(Effect::Request(volume, Request::StandBy(Box::new(device))));
        } else {
            state.enter(Stage::Requesting, None);
            out.push(Effect::RequestAttach(volume));
        }
    }

    /// Returns the host's assignment number if it must leave a pair in which it has no epoch to detach.
    pub(super) fn pair_to_leave(&self, volume: VolumeId) -> Option<u64> {
        let desired = self.desired.get(&volume)?;
        let leaves =
            !desired.wanted && desired.epoch.is_none() && role_of(desired) != PairRole::Sole;
        desired
            .vm
            .as_ref()
            .filter(|_| leaves)
            .map(|vm| vm.assignment)
    }

    /// Handles an event if the volume is a disk on a reactor. Returns the event to handle as for any volume.
    #[allow(
        clippy::wildcard_enum_match_arm,
        reason = "`on_volume` lists all events"
    )]
    pub(super) fn on_disk_event(
        &mut self,
        now: Moment,
        volume: VolumeId,
        event: VolumeEvent,
    ) -> Option<VolumeEvent> {
        let state = self.volumes.get_mut(&volume)?;
        let Some(disk) = &mut state.disk else {
            return Some(event);
        };
        if event.keeps_only_the_device()
            && let Stage::Attached(ended) = std::mem::replace(&mut state.stage, Stage::Standby)
        {
            disk.previous = Some((ended.epoch, ended.ticket));
            state.note.clear();
        }
        match event {
            VolumeEvent::Granted(grant) => {
                if let Stage::Attached(old) = &mut state.stage {
                    // Its stores may only just have returned, so it gets the full time for its flush.
                    old.stall_check = Some(now.plus_ms(STALL_TIMEOUT_MS));
                }
                disk.on_granted(now, grant);
            }
            VolumeEvent::Refused(_) if disk.call == Some(PairCall::Reclaim) => {
                (disk.previous, disk.is_refused) = (None, true);
                disk.on_reply(now, false);
            }
            VolumeEvent::NotGranted(reason) | VolumeEvent::Refused(reason) => {
                if disk.call == Some(PairCall::Attach) && !disk.has_failed {
                    (state.note, disk.has_attach_failed) = (reason, true);
                }
                disk.on_reply(now, false);
            }
            VolumeEvent::PairReply(_, result) => disk.on_reply(now, result.is_ok()),
            VolumeEvent::NeedsVolume(is_needed) => disk.needed_since = is_needed.then_some(now),
            VolumeEvent::RepairUnfinished => disk.has_unfinished_repair = true,
            VolumeEvent::Resumed => disk.on_resumed(),
            VolumeEvent::GaveWay(equal) => disk.on_released(equal),
            VolumeEvent::NotRecorded(reason) => disk.on_not_recorded(now, reason),
            VolumeEvent::NotResumed(reason) => {
                state.note = reason;
                disk.on_not_resumed(now, self.desired.get(&volume));
            }
            VolumeEvent::Interrupted(reason) => {
                state.note = reason;
                disk.on_interrupted(now);
            }
            VolumeEvent::Unreachable(reason) => state.note = reason,
            // A switchover does not change the health of a live device.
            VolumeEvent::Status { serving: false, .. } if !state.device.is_empty() => {}
            VolumeEvent::DeviceLost(reason) => {
                (state.is_closed, state.no_device) = (true, Some(reason.clone()));
                disk.final_event = Some(VolumeEvent::DeviceLost(reason));
            }
            VolumeEvent::Detached
            | VolumeEvent::AttachFailed(_)
            | VolumeEvent::TakeoverRefused(_) => {
                disk.final_event = Some(event);
            }
            _ => return Some(event),
        }
        // The reply to a call must not reach a later device.
        let is_over = disk.final_event.is_some() && disk.call.is_none();
        state.disk.take_if(|_| is_over)?.final_event
    }

    /// Takes the next step if the volume is a disk.
    pub(super) fn advance_disk(&mut self, now: Moment, volume: VolumeId, out: &mut Vec<Effect>) {
        if self.disk_of(volume).is_none() {
            return;
        }
        let stays = self.device_stays(volume);
        let state = self.volumes.get_mut(&volume).expect("it has a disk");
        if advance(now, volume, state, self.desired.get(&volume), stays, out) {
            if !stays {
                self.pass_changes(volume, out); // the device may have grown since the grant
            }
            self.converge(now, volume, out);
        }
    }
}

/// Returns the stall check for the ended attachment of a disk in use, if the host has a new epoch or may still get one.
pub(super) fn reclaim_check(
    state: &VolumeState,
    desired: Option<&DesiredAttachment>,
) -> Option<Request> {
    let (disk, epoch) = (state.disk.as_ref()?, state.stage.attachment()?.epoch);
    if state.refusal.is_none() || !disk.may_reclaim() {
        return None;
    }
    let interrupt = match desired.filter(|d| disk.is_assigned(d)) {
        Some(desired) if desired.epoch > Some(epoch) => Some(epoch),
        Some(_) => return None,
        None => None,
    };
    Some(Request::CheckReclaim {
        timeout_ms: STALL_TIMEOUT_MS,
        interrupt,
    })
}

/// Takes the next step for one disk. Returns true if an attachment has begun.
fn advance(
    now: Moment,
    volume: VolumeId,
    state: &mut VolumeState,
    desired: Option<&DesiredAttachment>,
    stays: bool,
    out: &mut Vec<Effect>,
) -> bool {
    let disk = state
        .disk
        .as_deref_mut()
        .expect("the caller has checked it");
    disk.refresh(now, desired);
    if disk.has_failed || disk.final_event.is_some() {
        return false;
    }
    let is_in_use = state.refusal.is_some() || disk.needed_since.is_some();
    let Some(desired) = desired.filter(|d| disk.is_assigned(d)) else {
        let held = match state.stage.attachment() {
            Some(attachment) => Some((attachment.epoch, attachment.ticket.clone())),
            None if disk.is_view && disk.has_waited(now, STALL_TIMEOUT_MS) => None, // it cannot reclaim
            None => disk.previous.clone(),
        };
        pass_give_way(volume, disk, GiveWay::Never, out);
        match held {
            Some((epoch, ticket)) if is_in_use => out.extend(disk.reclaim(epoch, &ticket)),
            Some(_) => {}
            None => {
                disk.has_failed = true;
                out.push(Effect::Request(volume, Request::FailStandby));
            }
        }
        return false;
    };
    disk.is_found_in_use = false;
    let mut has_begun = false;
    if matches!(state.stage, Stage::Standby) {
        if let Some(grant) = disk.take_confirmed_grant() {
            state.stage = Stage::Attached(Attachment::new(&grant, disk.reactor));
            let request = if disk.is_ordinary() {
                Request::TakeOver(grant)
            } else {
                Request::Resume(grant, disk.assignment)
            };
            out.push(Effect::Request(volume, request));
            has_begun = true;
        } else {
            out.extend(disk.next_call(desired, stays || is_in_use));
            state.health = if state.device.is_empty() || disk.has_attach_failed {
                VolumeHealth::Attaching
            } else {
                VolumeHealth::Online
            };
        }
    }
    pass_settings(disk, desired, state.stage.attachment(), out);
    if let Some(attachment) = state.stage.attachment() {
        state
            .disk
            .take_if(|disk| disk.is_reclaimed(desired, attachment.epoch));
    }
    has_begun
}

/// Passes the changes of a pair to the disk's reactor.
fn pass_settings(
    disk: &mut VmDisk,
    desired: &DesiredAttachment,
    attachment: Option<&Attachment>,
    out: &mut Vec<Effect>,
) {
    let volume = desired.volume;
    let pair = desired.vm.as_ref().filter(|vm| vm.role != PairRole::Sole);
    let associations = pair.map(|vm| Associations {
        slices: desired.slices.clone(),
        required: desired.is_standby().then(|| vm.required_stores.clone()),
    });
    // The last host of a pair needs the associations until it attaches.
    if disk.associations != associations && (pair.is_some() || attachment.is_some()) {
        disk.associations.clone_from(&associations);
        out.push(Effect::Request(
            volume,
            Request::KeepAssociations(associations),
        ));
    }
    let give_way = attachment.map_or(GiveWay::Never, |a| disk.when_to_give_way(desired, a.epoch));
    pass_give_way(volume, disk, give_way, out);
    if attachment.is_none() && disk.size_blocks < desired.size_blocks {
        disk.size_blocks = desired.size_blocks;
        out.push(Effect::Request(volume, Request::Grow(desired.size_blocks)));
    }
}

fn pass_give_way(volume: VolumeId, disk: &mut VmDisk, give_way: GiveWay, out: &mut Vec<Effect>) {
    if std::mem::replace(&mut disk.give_way, give_way) != give_way {
        out.push(Effect::Request(volume, Request::GiveWay(give_way)));
    }
}
