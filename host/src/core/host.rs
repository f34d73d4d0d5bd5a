//! The host's state machine. It compares metad's desired state with the volumes that are attached, and decides when to
//! attach, retry, take over and detach.

use super::event::{Effect, Event, Request, VolumeEvent};
use super::held::{Attachment, Held, Stage};
use control_api::{VolumeHealth, VolumeReport};
use control_state::DesiredAttachment;
use shardmap::grant::AttachGrant;
use shardmap::units::{Epoch, Moment, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// The state of a client host since its process started.
#[derive(Clone, Debug, Default)]
pub struct Host {
    desired: BTreeMap<VolumeId, DesiredAttachment>,
    held: BTreeMap<VolumeId, Held>,
    /// Volumes that may have a device of an earlier process. The list is kept until metad has sent the desired state.
    left_behind: Vec<VolumeId>,
}

impl Host {
    /// Creates a host without attachments. `left_behind` lists the volumes for which earlier processes may have left
    /// devices.
    pub fn new(left_behind: Vec<VolumeId>) -> Self {
        Self {
            left_behind,
            ..Self::default()
        }
    }

    /// Handles one event and appends its effects to `out`.
    pub fn step(&mut self, now: Moment, event: Event, out: &mut Vec<Effect>) {
        match event {
            Event::Desired(desired) => self.on_desired(desired, out),
            Event::Due => self.on_due(now, out),
            Event::Volume(volume, event) => self.on_volume(now, volume, event, out),
        }
    }

    /// Returns when the caller must next deliver [`Event::Due`].
    pub fn next_due(&self) -> Option<Moment> {
        self.held.values().filter_map(|held| held.due).min()
    }

    pub fn reports(&self) -> Vec<VolumeReport> {
        let report = |(volume, held): (&VolumeId, &Held)| VolumeReport {
            volume: *volume,
            health: held.health,
            device: held.device.clone(),
            note: held.note(),
        };
        self.held.iter().map(report).collect()
    }

    pub fn attached(&self, volume: VolumeId) -> Option<Epoch> {
        match &self.held.get(&volume)?.stage {
            Stage::Here(attachment) => Some(attachment.epoch),
            Stage::Asking | Stage::Clearing(_) | Stage::Releasing(_) | Stage::Pausing => None,
        }
    }

    /// Returns whether the attachment under this epoch may continue: it is wanted, and metad has not ended it. An ended
    /// attachment is detached even if the host is to attach the volume again under a new epoch.
    fn may_stay(&self, volume: VolumeId, epoch: Epoch) -> bool {
        self.is_wanted(volume) && !self.has_ended(volume, epoch)
    }

    /// Returns whether the volume stays attached as it is. If its attachment was ended, it is detached first even if it
    /// is to be attached again, and no program should start to use it meanwhile.
    pub fn is_to_stay(&self, volume: VolumeId) -> bool {
        let attached = self.attached(volume);
        attached.map_or_else(
            || self.is_wanted(volume),
            |epoch| self.may_stay(volume, epoch),
        )
    }

    fn is_wanted(&self, volume: VolumeId) -> bool {
        self.desired.get(&volume).is_some_and(|d| d.wanted)
    }

    /// Returns whether metad has ended the attachment. A volume that is missing from the desired state counts as given
    /// to another host.
    fn has_ended(&self, volume: VolumeId, epoch: Epoch) -> bool {
        let desired = self.desired.get(&volume);
        desired.is_none_or(|d| d.has_ended(epoch))
    }

    fn on_desired(&mut self, desired: Vec<DesiredAttachment>, out: &mut Vec<Effect>) {
        self.desired = desired.into_iter().map(|d| (d.volume, d)).collect();
        for volume in std::mem::take(&mut self.left_behind) {
            // If metad lists the volume for this host, its device is taken over, or removed before the detach is
            // reported.
            let ours = |d: &DesiredAttachment| d.wanted || d.epoch.is_some();
            if !self.desired.get(&volume).is_some_and(ours) {
                self.clear(volume, None, out);
            }
        }
        let volumes = self.held.keys().chain(self.desired.keys());
        let volumes: BTreeSet<VolumeId> = volumes.copied().collect();
        for volume in volumes {
            self.pursue(volume, out);
        }
    }

    /// Takes the next step towards the volume's desired state, unless an operation is in progress.
    fn pursue(&mut self, volume: VolumeId, out: &mut Vec<Effect>) {
        match self.held.get(&volume).map(|held| &held.stage) {
            None => self.begin(volume, out),
            Some(Stage::Here(attachment)) => {
                let epoch = attachment.epoch;
                if self.may_stay(volume, epoch) {
                    self.stay(volume, out);
                } else {
                    self.leave(volume, out);
                }
            }
            // These stages end by an answer or a timer.
            Some(Stage::Asking | Stage::Clearing(_) | Stage::Releasing(_) | Stage::Pausing) => {}
        }
    }

    fn begin(&mut self, volume: VolumeId, out: &mut Vec<Effect>) {
        let Some(desired) = self.desired.get(&volume) else {
            return;
        };
        if !desired.wanted {
            // metad may still have the volume attached here, from an earlier process.
            if let Some(epoch) = desired.epoch {
                self.clear(volume, Some(epoch), out);
            }
        } else if desired.ready {
            let held = Held::new(Stage::Asking, VolumeHealth::Attaching);
            self.held.insert(volume, held);
            out.push(Effect::Ask(volume));
        }
    }

    fn stay(&mut self, volume: VolumeId, out: &mut Vec<Effect>) {
        if let Some(held) = self.held.get_mut(&volume) {
            held.forget_refusal();
        }
        self.pass_changes(volume, out);
    }

    fn leave(&mut self, volume: VolumeId, out: &mut Vec<Effect>) {
        let Some(held) = self.held.get_mut(&volume) else {
            return;
        };
        held.health = VolumeHealth::Detaching;
        out.push(Effect::Request(volume, Request::Detach));
        // The volume's outstanding requests may wait for a resilver, which can copy only snapshots that still exist.
        // But an ended attachment must not complete a snapshot, which may belong to a rollback.
        if self
            .attached(volume)
            .is_some_and(|epoch| !self.has_ended(volume, epoch))
        {
            self.pass_generations(volume, out);
        }
        self.pass_slices(volume, out);
    }

    /// Passes metad's changes of snapshots, slices and size to an attached volume.
    fn pass_changes(&mut self, volume: VolumeId, out: &mut Vec<Effect>) {
        self.pass_generations(volume, out);
        self.pass_slices(volume, out);
        let Some((desired, here)) = self.here(volume) else {
            return;
        };
        if here.size_blocks < desired.size_blocks {
            here.size_blocks = desired.size_blocks;
            here.not_grown = None;
            out.push(Effect::Request(volume, Request::Grow(here.size_blocks)));
        }
    }

    /// Passes metad's generations to the volume, which ignores outdated ones. While a snapshot is pending they are
    /// passed every time, because the report of its completion may have been lost.
    fn pass_generations(&mut self, volume: VolumeId, out: &mut Vec<Effect>) {
        let Some((desired, here)) = self.here(volume) else {
            return;
        };
        if desired.newest.lineage() < here.epoch.lineage() {
            return; // metad was restored since; these snapshots may not exist
        }
        if desired.unverified {
            return; // the stores may have newer ones, which the volume may know already
        }
        let now = &desired.generations;
        if now.pending().is_some() || here.generations.as_ref() != Some(now) {
            here.generations = Some(now.clone());
            out.push(Effect::Request(volume, Request::Generations(now.clone())));
        }
    }

    /// Passes the addresses of the slices to the volume if they have changed.
    fn pass_slices(&mut self, volume: VolumeId, out: &mut Vec<Effect>) {
        let Some((desired, here)) = self.here(volume) else {
            return;
        };
        // A desired state that predates the grant has older addresses than the grant.
        if desired.newest >= here.epoch && here.slices != desired.slices {
            here.slices.clone_from(&desired.slices);
            let slices = desired.slices.clone();
            out.push(Effect::Request(volume, Request::Slices(slices)));
        }
    }

    /// Returns the desired state and the attachment of a volume that the front end has.
    fn here(&mut self, volume: VolumeId) -> Option<(&DesiredAttachment, &mut Attachment)> {
        let desired = self.desired.get(&volume)?;
        Some((desired, self.held.get_mut(&volume)?.attachment()?))
    }

    /// Removes the device that an earlier process left, so that programs that have it open do not hang. If `epoch` is
    /// set, the detach is then reported to metad.
    fn clear(&mut self, volume: VolumeId, epoch: Option<Epoch>, out: &mut Vec<Effect>) {
        let stage = Stage::Clearing(epoch);
        if let Some(held) = self.held.get_mut(&volume) {
            held.enter(stage, None);
        } else {
            let held = Held::new(stage, VolumeHealth::Detaching);
            self.held.insert(volume, held);
        }
        out.push(Effect::Clear(volume));
    }

    fn release(&mut self, volume: VolumeId, epoch: Epoch, out: &mut Vec<Effect>) {
        if let Some(held) = self.held.get_mut(&volume) {
            held.enter(Stage::Releasing(epoch), None);
            out.push(Effect::Release(volume, epoch));
        }
    }

    /// Schedules another attach after a backoff.
    fn pause(&mut self, now: Moment, volume: VolumeId, why: String) {
        if let Some(held) = self.held.get_mut(&volume) {
            let due = held.attach_pauses.end_of_next(now);
            held.enter(Stage::Pausing, Some(due));
            held.health = VolumeHealth::Attaching;
            held.note = why;
            held.device.clear();
        }
    }

    /// Handles a failed attach: retries it if the volume is still wanted, and cleans up otherwise.
    fn on_not_attached(
        &mut self,
        now: Moment,
        volume: VolumeId,
        why: String,
        out: &mut Vec<Effect>,
    ) {
        if self.is_wanted(volume) {
            return self.pause(now, volume, why);
        }
        let known = self.desired.get(&volume).and_then(|d| d.epoch);
        let epoch = self.attached(volume).or(known);
        self.clear(volume, epoch, out);
    }

    fn on_due(&mut self, now: Moment, out: &mut Vec<Effect>) {
        let due = |held: &Held| held.due.is_some_and(|due| due <= now);
        let volumes = self.held.iter_mut().filter(|(_, held)| due(held));
        let volumes: Vec<VolumeId> = volumes
            .map(|(volume, held)| {
                held.due = None;
                *volume
            })
            .collect();
        for volume in volumes {
            self.go_on(volume, out);
        }
    }

    /// Retries the current stage after its backoff has expired.
    fn go_on(&mut self, volume: VolumeId, out: &mut Vec<Effect>) {
        let stays = self
            .attached(volume)
            .is_some_and(|epoch| self.may_stay(volume, epoch));
        let wanted = self.is_wanted(volume);
        let Some(held) = self.held.get_mut(&volume) else {
            return;
        };
        match &held.stage {
            Stage::Pausing if wanted => {
                held.enter(Stage::Asking, None);
                out.push(Effect::Ask(volume));
            }
            Stage::Pausing => {
                let epoch = self.desired.get(&volume).and_then(|d| d.epoch);
                self.clear(volume, epoch, out);
            }
            Stage::Clearing(_) => out.push(Effect::Clear(volume)),
            Stage::Here(_) if !stays => out.push(Effect::Request(volume, Request::Detach)),
            Stage::Here(_) | Stage::Asking | Stage::Releasing(_) => {}
        }
    }

    fn on_volume(
        &mut self,
        now: Moment,
        volume: VolumeId,
        event: VolumeEvent,
        out: &mut Vec<Effect>,
    ) {
        let Some(held) = self.held.get_mut(&volume) else {
            return;
        };
        match event {
            VolumeEvent::Granted(grant) => self.on_granted(now, *grant, out),
            VolumeEvent::NotGranted(why) | VolumeEvent::AttachFailed(why) => {
                self.on_not_attached(now, volume, why, out);
            }
            VolumeEvent::Released => self.on_released(now, volume, out),
            VolumeEvent::Cleared(result) => self.on_cleared(now, volume, result, out),
            VolumeEvent::Live(device) => held.on_live(device),
            VolumeEvent::DeviceLost(why) => {
                (held.health, held.note) = (VolumeHealth::Failed, why);
                let epoch = self.attached(volume);
                self.clear(volume, epoch, out);
            }
            VolumeEvent::NoDevice(why) => {
                held.note.clone_from(&why);
                held.no_device = Some(why);
            }
            VolumeEvent::DetachRefused(why) => self.on_detach_refused(now, volume, why),
            VolumeEvent::Detached => {
                if let Some(epoch) = self.attached(volume) {
                    self.release(volume, epoch, out);
                }
            }
            VolumeEvent::NotGrown(why) => {
                if let Some(here) = held.attachment() {
                    here.not_grown = Some(why);
                }
            }
            VolumeEvent::Failed(why) => {
                (held.health, held.note) = (VolumeHealth::Failed, why);
                if let Some(here) = held.attachment() {
                    here.failed = true;
                }
            }
            VolumeEvent::Status {
                serving,
                out_of_sync,
                to_compare,
            } => {
                // While the host retries an attach, the note keeps the reason of the last failure.
                let is_attaching = !serving && held.health == VolumeHealth::Attaching;
                if !held.has_failed() && !is_attaching {
                    // A joining replica that replaces another store does not make the volume degraded.
                    let slices = self.desired.get(&volume).map(|d| &d.slices[..]);
                    let slices = slices.unwrap_or_default();
                    let joins =
                        |store: &StoreId| slices.iter().any(|s| s.store == *store && s.joining);
                    let missing: Vec<StoreId> =
                        out_of_sync.into_iter().filter(|s| !joins(s)).collect();
                    (held.health, held.note) = health_of(serving, &missing);
                    if serving && to_compare > 0 {
                        held.note = format!(
                            "reconciling the replicas after an unclean detach: {to_compare} regions of 4 MiB remain"
                        );
                    }
                }
            }
        }
    }

    fn on_granted(&mut self, now: Moment, grant: AttachGrant, out: &mut Vec<Effect>) {
        let (volume, epoch) = (grant.volume, grant.epoch);
        // A newer desired state may have arrived since the grant. It may end the attachment, which the stores need not
        // know, or say that the volume is no longer wanted here.
        let desired = self.desired.get(&volume);
        if desired.is_some_and(|d| d.has_ended(epoch)) {
            let why = "it was detached by force before the grant arrived";
            return self.pause(now, volume, why.to_owned());
        }
        let Some(held) = self.held.get_mut(&volume) else {
            return;
        };
        held.enter(Stage::Here(Attachment::new(&grant)), None);
        out.push(Effect::Request(volume, Request::Attach(Box::new(grant))));
        if self.is_wanted(volume) {
            self.pass_changes(volume, out);
        } else {
            self.leave(volume, out);
        }
    }

    fn on_cleared(
        &mut self,
        now: Moment,
        volume: VolumeId,
        result: Result<(), String>,
        out: &mut Vec<Effect>,
    ) {
        let Some(held) = self.held.get_mut(&volume) else {
            return;
        };
        let Stage::Clearing(epoch) = held.stage else {
            return;
        };
        match (result, epoch) {
            (Err(why), _) => {
                held.note = why;
                held.due = Some(held.detach_pauses.end_of_next(now));
            }
            (Ok(()), Some(epoch)) => self.release(volume, epoch, out),
            (Ok(()), None) => self.on_gone(now, volume, out),
        }
    }

    /// Handles metad's confirmation of a detach. The stored desired state is older, so its epoch is cleared.
    fn on_released(&mut self, now: Moment, volume: VolumeId, out: &mut Vec<Effect>) {
        let Some(Stage::Releasing(epoch)) = self.held.get(&volume).map(|held| &held.stage) else {
            return;
        };
        if let Some(desired) = self
            .desired
            .get_mut(&volume)
            .filter(|d| d.epoch == Some(*epoch))
        {
            desired.epoch = None;
        }
        self.on_gone(now, volume, out);
    }

    fn on_gone(&mut self, now: Moment, volume: VolumeId, out: &mut Vec<Effect>) {
        if self.is_wanted(volume) {
            let why = self
                .held
                .get_mut(&volume)
                .and_then(|held| held.no_device.take());
            return self.pause(
                now,
                volume,
                why.unwrap_or_else(|| "it was detached".to_owned()),
            );
        }
        self.held.remove(&volume);
        self.pursue(volume, out);
    }

    /// Records why a detach was refused, and retries it after a backoff.
    fn on_detach_refused(&mut self, now: Moment, volume: VolumeId, why: String) {
        let Some(epoch) = self.attached(volume) else {
            return;
        };
        let stays = self.may_stay(volume, epoch);
        let Some(held) = self.held.get_mut(&volume) else {
            return;
        };
        held.health = if held.has_failed() {
            VolumeHealth::Failed
        } else {
            VolumeHealth::Online
        };
        if stays {
            return;
        }
        if held.due.is_none() {
            held.due = Some(held.detach_pauses.end_of_next(now));
        }
        if let Some(here) = held.attachment() {
            here.refusal = Some(why);
        }
    }
}

/// Returns the health and the note to report for a volume.
fn health_of(serving: bool, out_of_sync: &[StoreId]) -> (VolumeHealth, String) {
    if !serving {
        return (VolumeHealth::Attaching, String::new());
    }
    if out_of_sync.is_empty() {
        return (VolumeHealth::Online, String::new());
    }
    let out: Vec<String> = out_of_sync.iter().map(ToString::to_string).collect();
    (
        VolumeHealth::Degraded,
        format!("not in sync: {}", out.join(", ")),
    )
}
