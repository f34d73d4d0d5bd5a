//! The host's state machine. It compares metad's desired state with the volumes that are attached, and decides when to
//! attach, retry, take over and detach.

mod forced_detach;
mod reclaim;
mod vm_disks;
mod volume_limit;

use super::capacity::{VOLUMES_MAX, VolumeLimit};
use super::device::DeviceDescription;
use super::event::{Effect, Event, OutOfSync, Request, VolumeEvent};
use super::placement;
use super::planned_stop::PlannedStop;
use super::rate_limit::RateLimits;
use super::security::Security;
use super::takeover::LastGrant;
use super::timers::Timers;
use super::vm_disk::{REPEAT_MS, VmDisk, role_of};
use super::volume_state::{Attachment, Stage, VolumeState};
use control_api::{ExportClient, SlowReplica, VolumeHealth, VolumeReport, connection_errors};
use control_state::{DesiredAttachment, PairRole};
use shardmap::grant::AttachGrant;
use shardmap::units::{Epoch, Moment, ReplicaId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;

/// How long an IO request may wait after metad has ended the attachment.
const STALL_TIMEOUT_MS: u64 = 120_000;
/// The interval at which the host checks that timeout.
const STALL_CHECK_MS: u64 = 10_000;

/// The state of a client host since its process started.
#[derive(Clone, Debug)]
pub struct Host {
    reactors: NonZeroUsize,
    limit: VolumeLimit,
    desired: BTreeMap<VolumeId, DesiredAttachment>,
    /// The lineage of metad that `desired` belongs to.
    lineage: Option<u64>,
    volumes: BTreeMap<VolumeId, VolumeState>,
    /// The earliest timer of each of `volumes`, as of the last step.
    timers: Timers,
    /// Volumes that may have a device of an earlier process. The list is kept until metad has sent the desired state.
    leftovers: Vec<VolumeId>,
    /// The leftovers that a program uses, until their takeover has ended.
    in_use: BTreeSet<VolumeId>,
    /// The newest grants of the leftovers. Only those of the volumes in `in_use` count.
    last_grants: BTreeMap<VolumeId, LastGrant>,
    /// The leftovers with a "released" record, until a reactor has them or they are gone.
    released: BTreeSet<VolumeId>,
    stop: Option<PlannedStop>,
    security: Security,
}

impl Default for Host {
    /// Creates a host with one reactor and no devices of earlier processes.
    fn default() -> Self {
        Self::new(NonZeroUsize::MIN, Vec::new())
    }
}

impl Host {
    /// Creates a host without attachments. `leftovers` lists the volumes for which earlier processes may have left
    /// devices.
    pub fn new(reactors: NonZeroUsize, leftovers: Vec<VolumeId>) -> Self {
        Self {
            reactors,
            limit: VolumeLimit::configured(VOLUMES_MAX),
            desired: BTreeMap::new(),
            lineage: None,
            volumes: BTreeMap::new(),
            timers: Timers::default(),
            leftovers,
            in_use: BTreeSet::new(),
            last_grants: BTreeMap::new(),
            released: BTreeSet::new(),
            stop: None,
            security: Security::default(),
        }
    }

    /// Assigns new attachments only to the first `count` reactors, which must exist. Attached volumes do not move.
    pub const fn use_reactors(&mut self, count: NonZeroUsize) {
        self.reactors = count;
    }

    /// Names the leftovers that a program may use. The host takes them over even if their detach is pending. Call it
    /// before the first desired state.
    pub fn keep_in_use(&mut self, volumes: BTreeSet<VolumeId>) {
        self.in_use = volumes;
    }

    /// Finds the leftovers with a "released" record, which are reported as standbys. Call it before the first report.
    pub fn find_released(&mut self, has_record: impl Fn(&VolumeId) -> bool) {
        self.released = self.leftovers.iter().copied().filter(has_record).collect();
    }

    /// Returns whether a detach would wait for the takeover of a leftover. [`VolumeEvent::InUse`] can end that.
    pub fn keeps_leftover(&self, volume: VolumeId) -> bool {
        self.in_use.contains(&volume)
    }

    /// Handles one event and appends its effects to `out`.
    pub fn step(&mut self, now: Moment, event: Event, out: &mut Vec<Effect>) {
        // The event of one volume changes no other, and must cost the same however many there are.
        let only = if let Event::Volume(volume, _) = &event {
            Some(*volume)
        } else {
            None
        };
        match event {
            Event::Desired(desired) => {
                self.on_desired(now, desired, out);
                self.check_stalls(now, out);
            }
            Event::Lineage(lineage) => self.lineage = Some(lineage),
            Event::Policy(policy) => self.security.on_policy(policy),
            Event::Certificate(certificate) => self.security.on_certificate(certificate),
            Event::Due => self.on_due(now, out),
            Event::Stop => self.on_stop(now, out),
            Event::Volume(volume, VolumeEvent::ReadyToExit) => {
                if let Some(stop) = &mut self.stop {
                    stop.on_ready(volume);
                }
            }
            Event::Volume(volume, event) => self.dispatch(now, volume, event, out),
            Event::Rates(all) => {
                for (volume, rates) in all {
                    let state = self.volumes.get_mut(&volume);
                    if let Some(attachment) = state.and_then(VolumeState::attachment) {
                        attachment.rates = rates;
                    }
                }
            }
        }
        if let Some(volume) = only {
            self.finish_step(now, volume, out);
        } else {
            self.timers = Timers::default();
            for volume in &BTreeSet::from_iter(self.volumes.keys().copied()) | &self.released {
                self.finish_step(now, volume, out);
            }
        }
        let mut security = std::mem::take(&mut self.security);
        out.extend(security.advance(|| self.have_tickets()).map(Effect::Secure));
        self.security = security;
        if let Some(stop) = &mut self.stop {
            stop.advance(now, out);
        }
    }

    /// Does what follows each event that may have changed a volume.
    fn finish_step(&mut self, now: Moment, volume: VolumeId, out: &mut Vec<Effect>) {
        self.advance_disk(now, volume, out);
        let state = self.volumes.get(&volume);
        self.timers
            .set(volume, state.and_then(VolumeState::next_due));
        let stays_released = || match state {
            Some(state) => !matches!(state.stage, Stage::Attached(_) | Stage::Standby),
            None => self.leftovers.contains(&volume),
        };
        if self.released.contains(&volume) && !stays_released() {
            self.released.remove(&volume);
        }
    }

    /// Returns whether every attachment has a ticket, except those that have ended and will never get one.
    fn have_tickets(&self) -> bool {
        let lacks_ticket = |volume: &VolumeId| {
            let attachment = self.attachment_of(*volume);
            attachment.is_some_and(|a| a.ticket.is_empty() && !self.has_ended(*volume, a.epoch))
        };
        !self.volumes.keys().any(lacks_ticket)
    }

    /// Returns when the caller must next deliver [`Event::Due`].
    pub fn next_due(&self) -> Option<Moment> {
        let stop = self.stop.as_ref().and_then(PlannedStop::deadline);
        self.timers.next_due().into_iter().chain(stop).min()
    }

    /// Describes every volume that may have a device. That includes the leftovers, because a restored metad lets a
    /// storaged fence a volume that no host reports.
    pub fn reports(&self) -> Vec<VolumeReport> {
        let report = |(volume, state): (&VolumeId, &VolumeState)| VolumeReport {
            volume: *volume,
            health: state.reported_health(),
            device: state.device.clone(),
            note: state.note(),
            full_stores: state.full_stores(),
            rates: self.attachment_of(*volume).and_then(|a| a.rates),
            standby: self.released.contains(volume)
                || matches!(state.stage, Stage::Standby)
                    && !state.disk.as_ref().is_some_and(|disk| disk.is_interrupted),
            clients: state
                .clients
                .iter()
                .take(ExportClient::REPORTED_MAX)
                .cloned()
                .collect(),
        };
        let present = self
            .volumes
            .iter()
            .filter(|(_, state)| !matches!(state.stage, Stage::LeavingPair));
        let undecided = VolumeState::new(Stage::Requesting, VolumeHealth::Attaching);
        let leftovers = self.leftovers.iter().map(|volume| (volume, &undecided));
        present.chain(leftovers).map(report).collect()
    }

    /// Returns the slow replicas of the attached volumes, for the report to metad.
    pub fn slow_replicas(&self) -> Vec<SlowReplica> {
        let all = self.volumes.keys().flat_map(|&volume| {
            let working = self.attachment_of(volume).filter(|a| !a.failed);
            let stores = working.into_iter().flat_map(|a| &a.slow_stores);
            stores.map(move |&store| SlowReplica { volume, store })
        });
        all.take(SlowReplica::REPORTED_MAX).collect()
    }

    pub fn attached(&self, volume: VolumeId) -> Option<Epoch> {
        Some(self.attachment_of(volume)?.epoch)
    }

    /// Returns the index of the reactor that serves a volume. It stays the same from the first request
    /// until the reactor reports that it no longer has the volume.
    pub fn reactor_of(&self, volume: VolumeId) -> Option<usize> {
        self.volumes.get(&volume)?.reactor()
    }

    fn attachment_of(&self, volume: VolumeId) -> Option<&Attachment> {
        self.volumes.get(&volume)?.stage.attachment()
    }

    fn disk_of(&self, volume: VolumeId) -> Option<&VmDisk> {
        self.volumes.get(&volume)?.disk.as_deref()
    }

    fn least_loaded(&self) -> usize {
        let in_use = self.volumes.values().filter_map(|state| {
            let rates = state.stage.attachment().and_then(|it| it.rates);
            Some((state.reactor()?, rates))
        });
        placement::least_loaded(self.reactors, in_use)
    }

    /// Returns whether the device may stay: it is wanted, and metad has ended neither its attachment nor a standby's
    /// assignment. An ended attachment is detached even if the host is to attach the volume again under a new epoch.
    fn device_stays(&self, volume: VolumeId) -> bool {
        self.is_wanted(volume)
            && match (self.attached(volume), self.disk_of(volume)) {
                // A request with `--vm` has overtaken an ordinary attach, whose device could never give way.
                (Some(_), None) if self.desired[&volume].vm.is_some() => false,
                (Some(epoch), _) => !self.has_ended(volume, epoch),
                (None, Some(disk)) => !disk.has_failed && disk.is_assigned(&self.desired[&volume]),
                (None, None) => true,
            }
    }

    /// Returns whether the volume stays attached as it is. If its attachment was ended, it is detached first even if it
    /// is to be attached again, and no program should start to use it meanwhile.
    pub fn stays_attached(&self, volume: VolumeId) -> bool {
        self.device_stays(volume) && self.desired[&volume].wanted
    }

    /// Returns whether the volume should have a device. A pending detach waits for the takeover of one that is in use.
    fn is_wanted(&self, volume: VolumeId) -> bool {
        let desired = self.desired.get(&volume);
        desired.is_some_and(|d| d.wanted || self.in_use.contains(&volume) && is_held(d))
    }

    /// Returns whether metad has ended the attachment. A volume that is missing from the desired state counts as given
    /// to another host.
    fn has_ended(&self, volume: VolumeId, epoch: Epoch) -> bool {
        let desired = self.desired.get(&volume);
        desired.is_none_or(|d| d.has_ended(epoch))
    }

    /// Asks every attached volume to prepare for the exit. All other work continues until the process exits.
    fn on_stop(&mut self, now: Moment, out: &mut Vec<Effect>) {
        if self.stop.is_some() {
            return;
        }
        let volumes = self.volumes.keys().copied();
        let attached: BTreeSet<_> = volumes.filter(|v| self.attached(*v).is_some()).collect();
        for volume in &attached {
            out.push(Effect::Request(*volume, Request::PrepareExit));
        }
        self.stop = Some(PlannedStop::new(now, attached));
    }

    fn on_desired(&mut self, now: Moment, desired: Vec<DesiredAttachment>, out: &mut Vec<Effect>) {
        let desired = desired.into_iter().map(|d| (d.volume, d)).collect();
        let previous = std::mem::replace(&mut self.desired, desired);
        self.find_forced_detaches(&previous);
        for volume in std::mem::take(&mut self.leftovers) {
            if !self.begin_reclaim(volume, out) {
                self.clear_unless_listed(volume, out);
            }
        }
        let volumes = self.volumes.keys().chain(self.desired.keys());
        let volumes: BTreeSet<VolumeId> = volumes.copied().collect();
        for volume in volumes {
            self.converge(now, volume, out);
        }
    }

    /// Removes a leftover device. If metad lists its volume for this host, the device is instead taken over, or removed
    /// before the detach is reported.
    fn clear_unless_listed(&mut self, volume: VolumeId, out: &mut Vec<Effect>) {
        let ours = |d: &DesiredAttachment| d.wanted || is_held(d);
        if !self.desired.get(&volume).is_some_and(ours) {
            self.clear(volume, None, out);
        }
    }

    /// Takes the next step towards the volume's desired state, unless an operation is in progress.
    fn converge(&mut self, now: Moment, volume: VolumeId, out: &mut Vec<Effect>) {
        match self.volumes.get(&volume).map(|state| &state.stage) {
            None => self.begin(volume, out),
            Some(Stage::Attached(_) | Stage::Standby) => {
                if self.device_stays(volume) {
                    self.stay(volume, out);
                } else {
                    self.leave(volume, out);
                }
            }
            Some(Stage::Confirming(grant)) if self.desired.contains_key(&volume) => {
                let grant = AttachGrant::clone(grant);
                self.on_granted(now, grant, out);
            }
            Some(Stage::Confirming(_)) => self.clear(volume, None, out),
            Some(Stage::Reclaiming { .. }) => self.advance_reclaim(now, volume, out),
            Some(Stage::LeavingPair) => {
                if self.volumes[&volume].due.is_some() && self.pair_to_leave(volume).is_none() {
                    self.volumes.remove(&volume);
                    self.begin(volume, out);
                }
            }
            Some(Stage::BackingOff) if !self.is_wanted(volume) => self.retry(volume, out),
            Some(Stage::AtLimit) => {
                self.volumes.remove(&volume);
                self.begin(volume, out);
            }
            // These stages end by an answer or a timer.
            Some(
                Stage::Requesting | Stage::Clearing(_) | Stage::Releasing(_) | Stage::BackingOff,
            ) => {}
        }
    }

    fn begin(&mut self, volume: VolumeId, out: &mut Vec<Effect>) {
        let Some(desired) = self.desired.get(&volume) else {
            return;
        };
        if !self.is_wanted(volume) {
            // metad may still have the volume attached here, from an earlier process.
            if is_held(desired) {
                let epoch = desired.epoch;
                self.clear(volume, epoch, out);
            }
        } else if let Some(reason) = self.lacks_capacity_for(volume) {
            let mut state = VolumeState::new(Stage::AtLimit, VolumeHealth::Attaching);
            state.note = reason;
            self.volumes.insert(volume, state);
        } else if desired.ready {
            self.acquire(volume, out);
        }
    }

    fn stay(&mut self, volume: VolumeId, out: &mut Vec<Effect>) {
        if let Some(state) = self.volumes.get_mut(&volume) {
            state.forget_refusal();
        }
        self.pass_changes(volume, out);
    }

    fn leave(&mut self, volume: VolumeId, out: &mut Vec<Effect>) {
        let Some(state) = self.volumes.get_mut(&volume) else {
            return;
        };
        state.health = VolumeHealth::Detaching;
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
        self.pass_ticket(volume, out);
        self.pass_limits(volume, out); // a device that is in use continues to serve IO
    }

    /// Passes metad's changes of snapshots, slices, ticket, settings and size to an attached volume.
    fn pass_changes(&mut self, volume: VolumeId, out: &mut Vec<Effect>) {
        self.pass_generations(volume, out);
        self.pass_slices(volume, out);
        self.pass_ticket(volume, out);
        self.pass_limits(volume, out);
        self.pass_reverted_stores(volume, out);
        let Some((desired, attachment)) = self.attachment(volume) else {
            return;
        };
        let keep = desired.keep_slow_replicas;
        if std::mem::replace(&mut attachment.keep_slow_replicas, keep) != keep {
            out.push(Effect::Request(volume, Request::KeepSlowReplicas(keep)));
        }
        let version = (!desired.guesses.ranges.is_empty()).then_some(desired.guesses.version);
        if std::mem::replace(&mut attachment.guesses_version, version) != version {
            out.push(Effect::Request(
                volume,
                Request::Guesses(desired.guesses.clone()),
            ));
        }
        if attachment.size_blocks < desired.size_blocks && !predates_restore(desired, attachment) {
            attachment.size_blocks = desired.size_blocks;
            out.push(Effect::Request(volume, Request::Grow(desired.size_blocks)));
            let state = self.volumes.get_mut(&volume).expect("it is attached");
            state.not_grown = None;
        }
    }

    /// Passes metad's generations to the volume, which ignores outdated ones. While a snapshot is pending they are
    /// passed every time, because the report of its completion may have been lost.
    fn pass_generations(&mut self, volume: VolumeId, out: &mut Vec<Effect>) {
        let Some((desired, attachment)) = self.attachment(volume) else {
            return;
        };
        if predates_restore(desired, attachment) {
            return;
        }
        if desired.unverified {
            return; // the stores may have newer ones, which the volume may know already
        }
        let now = &desired.generations;
        if now.pending().is_some() || attachment.generations.as_ref() != Some(now) {
            attachment.generations = Some(now.clone());
            out.push(Effect::Request(volume, Request::Generations(now.clone())));
        }
    }

    /// Passes the addresses of the slices to the volume if they have changed.
    fn pass_slices(&mut self, volume: VolumeId, out: &mut Vec<Effect>) {
        let Some((desired, attachment)) = self.attachment(volume) else {
            return;
        };
        // A desired state that predates the grant has older addresses than the grant.
        if desired.newest >= attachment.epoch && attachment.slices != desired.slices {
            attachment.slices.clone_from(&desired.slices);
            let slices = desired.slices.clone();
            out.push(Effect::Request(volume, Request::Slices(slices)));
        }
    }

    /// Makes the volume check its members when metad reports a further reverted store (rule B9).
    fn pass_reverted_stores(&mut self, volume: VolumeId, out: &mut Vec<Effect>) {
        let Some((desired, attachment)) = self.attachment(volume) else {
            return;
        };
        let reported = &desired.reverted_stores;
        if !reported.is_subset(&attachment.reverted_stores) {
            out.push(Effect::Request(volume, Request::CheckMembers));
        }
        attachment.reverted_stores.clone_from(reported);
    }

    /// Passes a new ticket to the volume. A ticket is valid only for the epoch for which metad issued it.
    fn pass_ticket(&mut self, volume: VolumeId, out: &mut Vec<Effect>) {
        let Some((desired, attachment)) = self.attachment(volume) else {
            return;
        };
        let is_valid = desired.epoch == Some(attachment.epoch) && !desired.ticket.is_empty();
        if is_valid && attachment.ticket != desired.ticket {
            attachment.ticket.clone_from(&desired.ticket);
            out.push(Effect::Request(
                volume,
                Request::Ticket(desired.ticket.clone()),
            ));
        }
    }

    /// Passes changed limits to the volume. A failed volume has dropped its limits, and gets no new ones.
    fn pass_limits(&mut self, volume: VolumeId, out: &mut Vec<Effect>) {
        let Some((desired, attachment)) = self.attachment(volume) else {
            return;
        };
        let limits = RateLimits {
            iops_max: desired.iops_max,
            bytes_per_s_max: desired.bytes_per_s_max,
        };
        if !attachment.failed && std::mem::replace(&mut attachment.limits, limits) != limits {
            out.push(Effect::Request(volume, Request::Limits(limits)));
        }
    }

    /// Returns the desired state and the attachment of a volume that the front end has.
    fn attachment(&mut self, volume: VolumeId) -> Option<(&DesiredAttachment, &mut Attachment)> {
        let desired = self.desired.get(&volume)?;
        Some((desired, self.volumes.get_mut(&volume)?.attachment()?))
    }

    /// Removes the device that an earlier process left, so that programs that have it open do not hang. If `epoch` is
    /// set, the detach is then reported to metad.
    fn clear(&mut self, volume: VolumeId, epoch: Option<Epoch>, out: &mut Vec<Effect>) {
        self.in_use.remove(&volume);
        let stage = Stage::Clearing(epoch);
        if let Some(state) = self.volumes.get_mut(&volume) {
            state.enter(stage, None);
        } else {
            let state = VolumeState::new(stage, VolumeHealth::Detaching);
            self.volumes.insert(volume, state);
        }
        out.push(Effect::Clear(volume));
    }

    fn release(&mut self, volume: VolumeId, epoch: Epoch, out: &mut Vec<Effect>) {
        if let Some(state) = self.volumes.get_mut(&volume) {
            state.enter(Stage::Releasing(epoch), None);
            out.push(Effect::Release(volume, epoch));
        }
    }

    /// Schedules another attach after a backoff.
    fn back_off(&mut self, now: Moment, volume: VolumeId, reason: String) {
        if let Some(state) = self.volumes.get_mut(&volume) {
            let due = state.attach_backoff.end_of_next(now);
            state.enter(Stage::BackingOff, Some(due));
            state.health = VolumeHealth::Attaching;
            state.note = reason;
            state.device.clear();
        }
    }

    /// Handles a failed attach: retries it if the volume is still wanted, and cleans up otherwise.
    fn on_not_attached(
        &mut self,
        now: Moment,
        volume: VolumeId,
        reason: String,
        out: &mut Vec<Effect>,
    ) {
        if self.is_wanted(volume) || self.may_reclaim_leftover(volume) {
            return self.back_off(now, volume, reason);
        }
        let known = self.desired.get(&volume).and_then(|d| d.epoch);
        let epoch = self.attached(volume).or(known);
        self.clear(volume, epoch, out);
    }

    fn on_due(&mut self, now: Moment, out: &mut Vec<Effect>) {
        let due = |state: &VolumeState| state.due.is_some_and(|due| due <= now);
        let volumes = self.volumes.iter_mut().filter(|(_, state)| due(state));
        let volumes: Vec<VolumeId> = volumes
            .map(|(volume, state)| {
                state.due = None;
                *volume
            })
            .collect();
        for volume in volumes {
            self.retry(volume, out);
        }
        self.check_stalls(now, out);
    }

    /// Limits the wait of requests after a forced detach or a restore of metad. metad refuses the membership changes of
    /// an ended attachment, so its requests could wait forever, and would keep the device open.
    fn check_stalls(&mut self, now: Moment, out: &mut Vec<Effect>) {
        for (volume, state) in &mut self.volumes {
            // A disk can fail while its attachment works, and its detach then still waits for a flush.
            let may_wait = !state.has_failed() || state.disk.is_some();
            let check = vm_disks::reclaim_check(state, self.desired.get(volume));
            let Some(attachment) = state.attachment() else {
                continue;
            };
            let epoch = attachment.epoch;
            let has_ended = self.desired.get(volume).is_none_or(|d| d.has_ended(epoch));
            attachment.stall_check = match attachment.stall_check {
                _ if !has_ended || !may_wait => None,
                None => Some(now.plus_ms(STALL_TIMEOUT_MS)),
                Some(due) if now < due => Some(due),
                Some(_) => {
                    let timeout_ms = STALL_TIMEOUT_MS;
                    out.push(Effect::Request(
                        *volume,
                        check.unwrap_or(Request::FenceIfStalled { timeout_ms }),
                    ));
                    Some(now.plus_ms(STALL_CHECK_MS))
                }
            };
        }
    }

    /// Retries the current stage after its backoff has expired.
    fn retry(&mut self, volume: VolumeId, out: &mut Vec<Effect>) {
        let stage = self.volumes.get(&volume).map(|state| &state.stage);
        if matches!(stage, Some(Stage::BackingOff)) && self.begin_reclaim(volume, out) {
            return;
        }
        let stays = self.device_stays(volume);
        let wanted = self.is_wanted(volume);
        let Some(state) = self.volumes.get_mut(&volume) else {
            return;
        };
        match &state.stage {
            Stage::BackingOff if wanted => self.acquire(volume, out),
            Stage::LeavingPair => {
                self.volumes.remove(&volume);
                self.begin(volume, out);
            }
            Stage::BackingOff => {
                let epoch = self.desired.get(&volume).and_then(|d| d.epoch);
                self.clear(volume, epoch, out);
            }
            Stage::Reclaiming { last, .. } => out.push(reclaim::effect(volume, last)),
            Stage::Clearing(_) => out.push(Effect::Clear(volume)),
            Stage::Attached(_) | Stage::Standby if !stays => {
                out.push(Effect::Request(volume, Request::Detach))
            }
            Stage::Attached(_)
            | Stage::Standby
            | Stage::Requesting
            | Stage::Confirming(_)
            | Stage::Releasing(_)
            | Stage::AtLimit => {}
        }
    }

    fn dispatch(
        &mut self,
        now: Moment,
        volume: VolumeId,
        event: VolumeEvent,
        out: &mut Vec<Effect>,
    ) {
        if self.on_reclaim_reply(now, volume, &event, out) {
            return;
        }
        let Some(event) = self.on_disk_event(now, volume, event) else {
            return;
        };
        // In a pair, a refusal can also mean that the roles have changed.
        let is_sole = self
            .desired
            .get(&volume)
            .is_none_or(|d| role_of(d) == PairRole::Sole);
        let ends_takeover = is_sole && matches!(event, VolumeEvent::Refused(_))
            || matches!(
                event,
                VolumeEvent::Live(_)
                    | VolumeEvent::NoDevice(_)
                    | VolumeEvent::TakeoverRefused(_)
                    | VolumeEvent::InUse(false)
            );
        let was_kept = ends_takeover && self.in_use.remove(&volume);
        self.on_volume(now, volume, event, out);
        if was_kept {
            self.converge(now, volume, out);
        }
    }

    fn on_volume(
        &mut self,
        now: Moment,
        volume: VolumeId,
        event: VolumeEvent,
        out: &mut Vec<Effect>,
    ) {
        let Some(state) = self.volumes.get_mut(&volume) else {
            return;
        };
        state.is_closed |= matches!(event, VolumeEvent::TakeoverRefused(_));
        match event {
            VolumeEvent::Granted(grant) => self.on_granted(now, *grant, out),
            VolumeEvent::NotGranted(reason)
            | VolumeEvent::Refused(reason)
            | VolumeEvent::AttachFailed(reason)
            | VolumeEvent::TakeoverRefused(reason) => {
                self.on_not_attached(now, volume, reason, out);
            }
            VolumeEvent::ReadyToExit
            | VolumeEvent::InUse(_)
            | VolumeEvent::NeedsVolume(_)
            | VolumeEvent::RepairUnfinished
            | VolumeEvent::GaveWay(_)
            | VolumeEvent::NotResumed(_)
            | VolumeEvent::NotRecorded(_)
            | VolumeEvent::Interrupted(_)
            | VolumeEvent::Resumed
            | VolumeEvent::Unreachable(_) => {} // handled by the callers
            VolumeEvent::PairReply(..) => {
                state.due = Some(now.plus_ms(REPEAT_MS));
                self.converge(now, volume, out);
            }
            VolumeEvent::Released => self.on_released(now, volume, out),
            VolumeEvent::Cleared(result) => self.on_cleared(now, volume, result, out),
            VolumeEvent::Live(device) => state.on_live(device),
            VolumeEvent::DeviceLost(reason) => {
                (state.health, state.note) = (VolumeHealth::Failed, reason);
                let epoch = self.attached(volume);
                self.clear(volume, epoch, out);
            }
            VolumeEvent::NoDevice(reason) => {
                state.note.clone_from(&reason);
                state.no_device = Some(reason);
            }
            VolumeEvent::DetachRefused(reason) => {
                self.on_detach_refused(now, volume, reason);
                self.fence_if_force_detached(volume, out);
                self.reclaim_if_restored(volume);
            }
            VolumeEvent::Detached if matches!(state.stage, Stage::Standby) => {
                self.on_gone(now, volume, out);
            }
            VolumeEvent::Detached => {
                if let Some(epoch) = self.attached(volume) {
                    self.release(volume, epoch, out);
                }
            }
            VolumeEvent::Clients(clients) => state.clients = clients,
            VolumeEvent::Grown => state.not_grown = None,
            VolumeEvent::NotGrown(reason) => state.not_grown = Some(reason),
            VolumeEvent::Failed(reason) => state.on_failed(reason),
            VolumeEvent::Status {
                serving,
                out_of_sync,
                slow,
                full,
                to_reconcile,
            } => {
                if let Some(attachment) = state.attachment() {
                    (attachment.slow_stores, attachment.full_stores) = (slow, full);
                }
                self.on_status(volume, serving, out_of_sync, to_reconcile);
            }
        }
    }

    fn on_status(
        &mut self,
        volume: VolumeId,
        serving: bool,
        out_of_sync: Vec<OutOfSync>,
        to_reconcile: u64,
    ) {
        let state = self
            .volumes
            .get_mut(&volume)
            .expect("the caller has checked it");
        if let Some(disk) = &mut state.disk {
            disk.has_unfinished_repair &= !out_of_sync.is_empty() || to_reconcile > 0;
        }
        // While the host retries an attach, the note keeps the reason of the last failure.
        let is_attaching = !serving && state.health == VolumeHealth::Attaching;
        if !state.has_failed() && !is_attaching {
            // A joining replica that replaces another store does not make the volume degraded.
            let slices = self.desired.get(&volume).map(|d| &d.slices[..]);
            let slices = slices.unwrap_or_default();
            let joins = |store: &ReplicaId| slices.iter().any(|s| s.store == *store && s.joining);
            let missing: Vec<OutOfSync> = out_of_sync
                .into_iter()
                .filter(|s| !joins(&s.store))
                .collect();
            (state.health, state.note) = health_of(serving, &missing);
            if serving && to_reconcile > 0 {
                state.note = format!(
                    "comparing the replicas in the background: {} MiB remain",
                    to_reconcile * 4
                );
            }
        }
    }

    fn on_granted(&mut self, now: Moment, grant: AttachGrant, out: &mut Vec<Effect>) {
        let (volume, epoch) = (grant.volume, grant.epoch);
        // A newer desired state may have arrived since the grant. It may end the attachment, which the stores need not
        // know, or say that the volume is no longer wanted here.
        let desired = self.desired.get(&volume);
        if desired.is_some_and(|d| d.has_ended(epoch)) {
            let reason = "it was detached by force before the grant arrived";
            return self.back_off(now, volume, reason.to_owned());
        }
        let assignment = desired.and_then(|d| Some(d.vm.as_ref()?.assignment));
        let is_confirmed = desired.is_some_and(|d| d.epoch == Some(epoch));
        let reactor = self.least_loaded();
        let Some(state) = self.volumes.get_mut(&volume) else {
            return;
        };
        let grant = Box::new(grant);
        if assignment.is_some() && !is_confirmed {
            return state.enter(Stage::Confirming(grant), None);
        }
        if let Some(last) = LastGrant::of(&grant, assignment.is_some()) {
            self.last_grants.entry(volume).and_modify(|it| *it = last);
        }
        state.enter(Stage::Attached(Attachment::new(&grant, reactor)), None);
        let request = if let Some(number) = assignment {
            let device = DeviceDescription::of(&grant, assignment);
            state.disk = Some(Box::new(VmDisk::new(&device, reactor)));
            Request::AttachForVm(grant, number)
        } else {
            Request::Attach(grant)
        };
        out.push(Effect::Request(volume, request));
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
        let Some(state) = self.volumes.get_mut(&volume) else {
            return;
        };
        let Stage::Clearing(epoch) = state.stage else {
            return;
        };
        match (result, epoch) {
            (Err(reason), _) => {
                state.note = reason;
                state.due = Some(state.detach_backoff.end_of_next(now));
            }
            (Ok(()), Some(epoch)) => self.release(volume, epoch, out),
            (Ok(()), None) => self.on_gone(now, volume, out),
        }
    }

    /// Handles metad's confirmation of a detach. The stored desired state is older, so its epoch is cleared.
    fn on_released(&mut self, now: Moment, volume: VolumeId, out: &mut Vec<Effect>) {
        let Some(Stage::Releasing(epoch)) = self.volumes.get(&volume).map(|state| &state.stage)
        else {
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
            let reason = self
                .volumes
                .get_mut(&volume)
                .and_then(|state| state.no_device.take());
            return self.back_off(
                now,
                volume,
                reason.unwrap_or_else(|| "it was detached".to_owned()),
            );
        }
        if let Some(assignment) = self.pair_to_leave(volume) {
            let state = VolumeState::new(Stage::LeavingPair, VolumeHealth::Detaching);
            self.volumes.insert(volume, state);
            return out.push(Effect::LeavePair(volume, assignment));
        }
        self.volumes.remove(&volume);
        self.converge(now, volume, out);
    }

    /// Records why a detach was refused, and retries it after a backoff.
    fn on_detach_refused(&mut self, now: Moment, volume: VolumeId, reason: String) {
        if self.reactor_of(volume).is_none() {
            return;
        }
        let stays = self.device_stays(volume);
        let Some(state) = self.volumes.get_mut(&volume) else {
            return;
        };
        state.health = if state.has_failed() {
            VolumeHealth::Failed
        } else {
            VolumeHealth::Online
        };
        if stays {
            return;
        }
        if state.due.is_none() {
            state.due = Some(state.detach_backoff.end_of_next(now));
        }
        state.refusal = Some(reason);
    }
}

/// Returns whether metad waits for this host to report that its device is gone.
fn is_held(desired: &DesiredAttachment) -> bool {
    desired.epoch.is_some() || role_of(desired) != PairRole::Sole
}

/// Returns the health and the note to report for a volume.
fn health_of(serving: bool, out_of_sync: &[OutOfSync]) -> (VolumeHealth, String) {
    if !serving {
        return (VolumeHealth::Attaching, String::new());
    }
    if out_of_sync.is_empty() {
        return (VolumeHealth::Online, String::new());
    }
    let out: Vec<String> = out_of_sync.iter().map(|s| s.store.to_string()).collect();
    let mut note = format!("not in sync: {}", out.join(", "));
    for (server, error) in out_of_sync.iter().flat_map(|s| &s.connection_error) {
        connection_errors::append(&mut note, *server, error);
    }
    (VolumeHealth::Degraded, note)
}

/// Returns whether metad was restored between this desired state and the grant. The restored metad may know neither its
/// snapshots nor its size, and the attach must find both on the stores.
const fn predates_restore(desired: &DesiredAttachment, attachment: &Attachment) -> bool {
    desired.newest.lineage() < attachment.epoch.lineage()
}
