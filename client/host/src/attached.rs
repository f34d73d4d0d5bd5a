//! Manages the volumes that are attached on a host. For each one, it connects the replication client, which performs IO
//! on the stores, to the device that applications use, such as a ublk block device.
//!
//! ```text
//! Attaching ──sessions open──► Device ──detach──► Leaving ──device removed──► Detaching ──► detached
//! ```
//!
//! A device that is still in use returns to `Device`. A device that is lost, or was never created, goes on to
//! `Detaching`. The disk of a virtual machine stays in `Device` while its volume is on another host, and so does
//! any device while it changes to a new attachment after a restore of metad.

mod guess_reports;
mod reclaim;
mod vm_disks;

use crate::core::rate_limit::RateLimits;
use crate::core::switchover::Action;
use crate::core::{
    DeviceDescription, OutOfSync, Request, TakeoverState, VolumeEvent as HostEvent, is_released,
};
use crate::front_end::{DeviceEvent, FrontEnd};
use crate::gate::Gate;
use crate::rate_sampler::RateSampler;
use control_api::VolumeRates;
use control_state::VolumeChange;
use reactor::{Completion, Driver};
use shardmap::device::SectorSize;
use shardmap::generations::SnapshotReport;
use shardmap::grant::{AttachGrant as Granted, MembershipRequest};
use shardmap::units::{ReplicaId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use vm_disks::Disk;
use volume::{
    AttachFault, AttachGrant, MetadAnswer, MetadVerdict, Progress, Resilvered, StoreState,
    TraceEvent, VolumeEvent, VolumeOptions, Volumes, VolumesConfig, explain_attach,
};

/// The indexes of the timers, for [`Volumes::caller_token`].
const ADMISSION_TIMER: u32 = 0;
const RATES_TIMER: u32 = 1;
const GUESSES_TIMER: u32 = 2;

/// The stage of a volume's attachment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Attaching,
    /// The device is being created or serves IO.
    Device,
    /// The device is being removed. The volume is detached afterwards.
    Leaving,
    /// The device is gone, and the volume is closing its sessions.
    Detaching,
}

#[derive(Debug)]
struct Attached {
    stage: Stage,
    size_blocks: u64,
    is_live: bool,
    /// The last report about the device's size was [`HostEvent::NotGrown`].
    has_old_size: bool,
    request_unit: SectorSize,
    takeover_state: Option<TakeoverState>,
    /// metad's answer that the attachment has ended, which the volume has not got yet.
    fenced: Option<MetadAnswer>,
    disk: Option<Disk>,
}

impl Attached {
    const fn new(size_blocks: u64, request_unit: SectorSize, disk: Option<Disk>) -> Self {
        Self {
            stage: Stage::Attaching,
            size_blocks,
            is_live: false,
            has_old_size: false,
            request_unit,
            takeover_state: None,
            fenced: None,
            disk,
        }
    }
}

/// A message from the data path to the control thread.
#[derive(Debug)]
pub enum Notice<S = Infallible> {
    /// An event of a volume, for the host's state machine.
    Volume(VolumeId, HostEvent),
    /// Ask metad for a new in-sync set. The answer goes to [`AttachedVolumes::on_metad`].
    Membership(MembershipRequest),
    /// The progress of a snapshot, which metad must record under this epoch.
    Snapshot(SnapshotReport),
    /// A report for metad, which replaces earlier ones of this volume. metad accepts it only before the detach.
    GuessesOverwritten(VolumeId, Box<VolumeChange>),
    Progress(VolumeId, Progress),
    /// The volume's resilver was aborted. It restarts as soon as possible.
    ResilverAborted(VolumeId),
    Resilvered(VolumeId, Resilvered),
    /// The rates of all volumes of this reactor, for [`crate::Event::Rates`].
    Rates(Vec<(VolumeId, Option<VolumeRates>)>),
    /// A value that [`FrontEnd::on_event`] has returned. It precedes the notices that the same event causes.
    Observed(S),
}

#[derive(Debug)]
pub struct AttachedVolumes<F: FrontEnd> {
    gate: Gate,
    sampler: RateSampler,
    is_guesses_timer_armed: bool,
    options: VolumeOptions,
    front_end: F,
    attached: BTreeMap<VolumeId, Attached>,
    events: Vec<VolumeEvent>,
    notices: Vec<Notice<F::Observed>>,
}

impl<F: FrontEnd> AttachedVolumes<F> {
    pub fn new(config: VolumesConfig, options: VolumeOptions, front_end: F) -> Self {
        let mut volumes = Volumes::new(config);
        volumes.prefer_local_stores();
        let admission_token = volumes.caller_token(ADMISSION_TIMER);
        Self {
            sampler: RateSampler::new(volumes.caller_token(RATES_TIMER)),
            is_guesses_timer_armed: false,
            gate: Gate::new(volumes, admission_token),
            options,
            front_end,
            attached: BTreeMap::new(),
            events: Vec::new(),
            notices: Vec::new(),
        }
    }

    /// Requests a [`Notice::Rates`] at this interval, for as long as a volume has IO.
    pub const fn report_rates_every(&mut self, interval_ms: u64) {
        self.sampler.interval_ms = Some(interval_ms);
    }

    pub const fn volumes(&self) -> &Volumes {
        self.gate.volumes()
    }

    pub const fn volumes_mut(&mut self) -> &mut Volumes {
        self.gate.volumes_mut()
    }

    pub const fn gate(&self) -> &Gate {
        &self.gate
    }

    pub const fn gate_mut(&mut self) -> &mut Gate {
        &mut self.gate
    }

    pub const fn front_end_mut(&mut self) -> &mut F {
        &mut self.front_end
    }

    /// Carries out a request of the host's state machine.
    pub fn request(&mut self, io: &mut dyn Driver, volume: VolumeId, request: Request) {
        match request {
            Request::Attach(granted) => self.attach(io, *granted, None),
            Request::AttachForVm(granted, number) => self.attach(io, *granted, Some(number)),
            Request::StandBy(device) => self.stand_by(io, &device),
            Request::Resume(granted, number) => self.resume(io, *granted, Some(number)),
            Request::TakeOver(granted) => self.take_over(io, *granted),
            Request::KeepAssociations(wanted) => self.keep_associations(io, volume, wanted),
            Request::GiveWay(give_way) => self.set_give_way(io, volume, give_way),
            Request::FailStandby => {
                if self.is_disk(volume) {
                    let reason = "a forced detach, a restore of metad or a reverted store has taken the volume from \
                                  this host; stop the program that uses the device";
                    self.fail(io, volume, reason.to_owned());
                }
            }
            Request::Detach => self.detach(io, volume),
            Request::PrepareExit => {
                if !self.volumes_mut().prepare_exit(io, volume) {
                    self.notify(volume, HostEvent::ReadyToExit);
                }
            }
            Request::Generations(generations) => {
                // The update is ignored if the volume was detached meanwhile.
                self.volumes_mut().set_generations(io, volume, generations);
            }
            Request::Grow(size_blocks) => self.grow(io, volume, size_blocks),
            Request::Slices(slices) => {
                self.volumes_mut().set_slices(io, volume, slices);
            }
            Request::Ticket(ticket) => {
                self.volumes_mut().set_ticket(io, volume, ticket);
            }
            Request::Fence => self.volumes_mut().fence(io, volume),
            Request::FenceIfStalled { timeout_ms } => self.fence_if_stalled(io, volume, timeout_ms),
            Request::CheckReclaim {
                timeout_ms,
                interrupt,
            } => self.check_reclaim(io, volume, timeout_ms, interrupt),
            Request::Limits(limits) => {
                if self.has_attachment(volume) {
                    self.gate.set_limits(io, volume, limits);
                }
            }
            Request::Guesses(listed) => self.track_guesses(volume, &listed),
            Request::KeepSlowReplicas(keep) => {
                self.volumes_mut().set_remove_slow(io, volume, !keep);
            }
            Request::CheckMembers => self.volumes_mut().check_members(io, volume),
        }
        self.process_events(io);
    }

    /// Passes on metad's answer to [`Notice::Membership`].
    pub fn on_metad(&mut self, io: &mut dyn Driver, answer: MetadAnswer) {
        if answer.verdict == MetadVerdict::Fenced {
            self.on_fenced(io, answer);
        } else {
            self.volumes_mut().on_metad(io, answer);
        }
    }

    pub fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        if self.volumes().is_caller_token(completion.token) {
            return self.on_timer(io, completion.token.index);
        }
        self.gate.on_completion(io, completion, &mut self.events);
        self.process_events(io);
    }

    fn on_timer(&mut self, io: &mut dyn Driver, timer: u32) {
        if timer == ADMISSION_TIMER {
            return self.gate.on_admission_timer(io);
        }
        if timer == GUESSES_TIMER {
            return self.on_guesses_timer(io);
        }
        let totals = |volume: &VolumeId| Some((*volume, self.gate.totals(*volume)?));
        let totals = self.attached.keys().filter_map(totals).collect();
        let rates = self.sampler.on_timer(io, totals);
        self.notices.push(Notice::Rates(rates));
    }

    pub fn on_device_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        self.front_end.on_completion(io, &mut self.gate, completion);
        self.process_events(io);
    }

    /// Ends a reactor iteration, after all of its completions were handled.
    pub fn on_iteration_end(&mut self, io: &mut dyn Driver) {
        // Events of the volumes may cause more commands, and none may be left unsent.
        loop {
            self.front_end.on_iteration_end(io, &mut self.gate);
            self.process_events(io);
            self.gate.on_iteration_end(io, &mut self.events);
            if self.events.is_empty() {
                match self.gate.advance_switchovers(io) {
                    Some((volume, Action::Report(waits))) => {
                        self.notify(volume, HostEvent::NeedsVolume(waits))
                    }
                    Some((volume, Action::ReportUnfinishedRepair)) => {
                        self.notify(volume, HostEvent::RepairUnfinished)
                    }
                    Some(_) => {}
                    None => return self.notify_connection_errors(),
                }
            }
            self.process_events(io);
        }
    }

    /// Removes and returns the pending notices, in order.
    pub fn take_notices(&mut self) -> Vec<Notice<F::Observed>> {
        std::mem::take(&mut self.notices)
    }

    fn notify(&mut self, volume: VolumeId, event: HostEvent) {
        self.notices.push(Notice::Volume(volume, event));
    }

    fn is_disk(&self, volume: VolumeId) -> bool {
        self.attached.get(&volume).is_some_and(|a| a.disk.is_some())
    }

    fn has_attachment(&self, volume: VolumeId) -> bool {
        let attached = self.attached.get(&volume);
        attached.is_some_and(|a| a.disk.as_ref().is_none_or(|disk| disk.has_attachment))
    }

    /// Reserves a device. Returns false after it has reported a failure.
    fn reserve(&mut self, device: &DeviceDescription) -> bool {
        let volume = device.volume;
        assert!(
            !self.attached.contains_key(&volume),
            "{volume} is already attached"
        );
        let Err(reason) = self.front_end.reserve(device) else {
            return true;
        };
        self.cancel_reservation(volume, HostEvent::AttachFailed(reason));
        false
    }

    fn cancel_reservation(&mut self, volume: VolumeId, event: HostEvent) {
        self.front_end.release(volume, true);
        self.notify(volume, event);
    }

    fn attach(&mut self, io: &mut dyn Driver, granted: Granted, assignment: Option<u64>) {
        let (volume, device) = (granted.volume, DeviceDescription::of(&granted, assignment));
        if !self.reserve(&device) {
            return;
        }
        if assignment.is_some() && is_released(self.front_end.released(volume), assignment) {
            self.add_disk(&device, true);
            return self.resume(io, granted, assignment);
        }
        let takeover = match self.front_end.trusted_stores(&granted) {
            Ok(takeover) => takeover,
            Err(reason) => {
                return self.cancel_reservation(volume, HostEvent::TakeoverRefused(reason));
            }
        };
        let mut grant = AttachGrant::new(granted, self.options);
        grant.takeover = takeover;
        let sector_size = self.front_end.request_unit(&device);
        if let Err(reason) = self.gate.attach(io, &grant, sector_size) {
            return self.cancel_reservation(volume, HostEvent::AttachFailed(reason));
        }
        if device.is_vm() {
            self.add_disk(&device, false);
            self.renew_takeover_state(io, &grant);
        } else {
            self.attached
                .insert(volume, Attached::new(device.size_blocks, sector_size, None));
        }
        self.sampler.reset(volume);
    }

    fn detach(&mut self, io: &mut dyn Driver, volume: VolumeId) {
        let Some(attached) = self.attached.get_mut(&volume) else {
            return; // its final event is already on its way to the control thread
        };
        attached.stage = Stage::Leaving;
        if !self.front_end.stop(io, &mut self.gate, volume) {
            self.leave(io, volume);
        }
    }

    /// Grows a volume and its device. A device that does not exist yet is created with the new size. One that is not
    /// live yet is grown when it becomes live.
    fn grow(&mut self, io: &mut dyn Driver, volume: VolumeId, size_blocks: u64) {
        let Some(attached) = self.attached.get_mut(&volume) else {
            return;
        };
        if !self.gate.volumes_mut().grow(io, volume, size_blocks) && attached.disk.is_none() {
            return;
        }
        attached.size_blocks = attached.size_blocks.max(size_blocks);
        if attached.stage == Stage::Device && attached.is_live {
            self.grow_device(volume, size_blocks);
        }
    }

    fn grow_device(&mut self, volume: VolumeId, size_blocks: u64) {
        if let Err(reason) = self.front_end.grow(volume, size_blocks) {
            self.notify_size(volume, Err(reason));
        }
    }

    /// Handles a finished resize. The device may have refused a larger size meanwhile, which is then requested again.
    fn on_device_grown(&mut self, volume: VolumeId) {
        let attached = self.attached.get(&volume);
        let refused = attached.filter(|a| a.has_old_size && a.stage == Stage::Device);
        let refused_blocks = refused.map(|a| a.size_blocks);
        self.notify_size(volume, Ok(()));
        self.notify_status(volume);
        if let Some(size_blocks) = refused_blocks {
            self.grow_device(volume, size_blocks);
        }
    }

    fn notify_size(&mut self, volume: VolumeId, grown: Result<(), String>) {
        let Some(attached) = self.attached.get_mut(&volume) else {
            return;
        };
        let had_old_size = std::mem::replace(&mut attached.has_old_size, grown.is_err());
        match grown {
            Err(reason) => self.notify(volume, HostEvent::NotGrown(reason)),
            Ok(()) if had_old_size => self.notify(volume, HostEvent::Grown),
            Ok(()) => {}
        }
    }

    /// Handles all pending events, including those that they cause, in the order in which they occurred.
    fn process_events(&mut self, io: &mut dyn Driver) {
        self.poll_devices(io);
        while !self.events.is_empty() {
            for event in std::mem::take(&mut self.events) {
                if let VolumeEvent::AskMetad(ask) = event {
                    self.notices.push(Notice::Membership(ask));
                } else {
                    self.on_event(io, event);
                }
                self.poll_devices(io);
            }
        }
    }

    fn on_event(&mut self, io: &mut dyn Driver, event: VolumeEvent) {
        let before = self.notices.len();
        self.track_event(io, &event);
        if let Some(observed) = self.front_end.on_event(io, event) {
            // Put it before the notices that the event has caused.
            self.notices.insert(before, Notice::Observed(observed));
        }
    }

    /// Updates the attachment and queues notices for an event. The front end handles the completions of IO requests.
    fn track_event(&mut self, io: &mut dyn Driver, event: &VolumeEvent) {
        match event {
            VolumeEvent::HostDone {
                volume, id, result, ..
            } => {
                self.sampler.on_activity(io);
                self.note_overwrite(io, *volume, *id, result.is_ok());
            }
            VolumeEvent::WaitsForSpace { .. } => {}
            VolumeEvent::SaveTakeoverState {
                volume,
                epoch,
                stores,
            } => {
                if let Some(attached) = self.attached.get_mut(volume) {
                    let (epoch, stores) = (*epoch, stores.clone());
                    attached.takeover_state = Some(TakeoverState { epoch, stores });
                }
            }
            VolumeEvent::AskMetad(_) => unreachable!("passed on as a notice"),
            VolumeEvent::Attached { volume } if self.is_disk(*volume) => {
                self.on_disk_attached(io, *volume)
            }
            VolumeEvent::Attached { volume } => self.create_device(io, *volume),
            VolumeEvent::AttachFailed {
                volume,
                reason,
                stores_needed,
            } => self.attach_failed(io, *volume, *reason, stores_needed),
            VolumeEvent::Detached { volume } if self.is_disk(*volume) => {
                self.on_attachment_ended(io, *volume, HostEvent::Detached);
            }
            VolumeEvent::Detached { volume } => {
                self.attached.remove(volume);
                self.front_end.release(*volume, false);
                self.notify(*volume, HostEvent::Detached);
            }
            VolumeEvent::Released { volume, equal } => self.on_released(io, *volume, equal.clone()),
            VolumeEvent::Reachability {
                volume,
                unreachable,
            } => self.on_reachability(io, *volume, unreachable),
            VolumeEvent::Failed { volume, reason } => self.fail(io, *volume, reason.to_string()),
            VolumeEvent::Transition { volume, what } => self.on_transition(io, *volume, *what),
            VolumeEvent::Progress { volume, progress } => {
                self.notices.push(Notice::Progress(*volume, *progress));
            }
            VolumeEvent::Resilvered { volume, record } => {
                tracing::info!(%volume, store = %record.store, missed = record.bytes_missed,
                    moved = record.bytes_moved, ms = record.duration_ms, "resilvered");
                self.notices.push(Notice::Resilvered(*volume, *record));
            }
            VolumeEvent::Snapshot(report) => self.notices.push(Notice::Snapshot(*report)),
        }
    }

    fn on_transition(&mut self, io: &mut dyn Driver, volume: VolumeId, what: TraceEvent) {
        if let TraceEvent::Synced(number) = what {
            return self.report_overwrites(io, volume, number);
        }
        if matches!(
            what,
            TraceEvent::DropRs { .. } | TraceEvent::DropCatchUp { .. }
        ) {
            self.notices.push(Notice::ResilverAborted(volume));
        }
        if matches!(what, TraceEvent::ReadyToExit { .. }) {
            self.notify(volume, HostEvent::ReadyToExit);
        }
        self.notify_status(volume);
    }

    fn fail(&mut self, io: &mut dyn Driver, volume: VolumeId, reason: String) {
        tracing::error!(%volume, why = %reason, "the device returns IO errors from now on");
        self.front_end.forbid_takeover(volume); // no later process may take the device over
        if self.is_disk(volume) {
            self.delete_released_record(volume);
            self.gate.fail_disk(io, volume);
        }
        self.gate.set_limits(io, volume, RateLimits::default()); // errors need not wait
        self.notify(volume, HostEvent::Failed(reason));
    }

    fn attach_failed(
        &mut self,
        io: &mut dyn Driver,
        volume: VolumeId,
        reason: AttachFault,
        stores_needed: &BTreeSet<ReplicaId>,
    ) {
        let is_lost = reason == AttachFault::DataLost;
        let reason = explain_attach(volume, reason, stores_needed);
        let event = if is_lost {
            tracing::error!(
                %volume,
                why = reason,
                "the device of the previous process cannot be taken over and must fail"
            );
            self.front_end.forbid_takeover(volume);
            HostEvent::DeviceLost(reason)
        } else {
            HostEvent::AttachFailed(reason)
        };
        if self.is_disk(volume) {
            return self.on_attachment_ended(io, volume, event);
        }
        self.attached.remove(&volume);
        self.cancel_reservation(volume, event);
    }

    fn create_device(&mut self, io: &mut dyn Driver, volume: VolumeId) {
        let Some(attached) = self.attached.get_mut(&volume) else {
            return;
        };
        if attached.stage != Stage::Attaching {
            return;
        }
        attached.stage = Stage::Device;
        if let Some(disk) = &mut attached.disk {
            disk.is_opened = true;
        }
        let made = self.front_end.open(io, volume, attached.size_blocks);
        if let Err(reason) = made {
            self.on_no_device(io, volume, reason);
        }
    }

    fn on_no_device(&mut self, io: &mut dyn Driver, volume: VolumeId, reason: String) {
        tracing::error!(%volume, why = reason, "the volume has no device");
        self.notify(volume, HostEvent::NoDevice(reason));
        self.leave(io, volume);
    }

    /// Detaches a volume whose device is gone.
    fn leave(&mut self, io: &mut dyn Driver, volume: VolumeId) {
        if let Some(attached) = self.attached.get_mut(&volume) {
            attached.stage = Stage::Detaching;
            if self.has_attachment(volume) {
                self.gate.fail_disk(io, volume);
                self.flush_overwrites(io, volume);
                self.volumes_mut().detach(io, volume);
                self.deliver_fenced(io, volume);
            } else {
                self.finish_detach(io, volume);
            }
        }
    }

    fn poll_devices(&mut self, io: &mut dyn Driver) {
        let events = self.front_end.take_events();
        if events.is_empty() {
            return; // this runs about eight times for each request
        }
        for event in events {
            self.on_device(io, event);
        }
    }

    fn on_device(&mut self, io: &mut dyn Driver, event: DeviceEvent) {
        match event {
            DeviceEvent::Live(volume, device) => {
                tracing::info!(%volume, device, "live");
                self.notify(volume, HostEvent::Live(device));
                self.notify_status(volume);
                // The volume may have grown while the device was being created, or while no process served it.
                if let Some(attached) = self.attached.get_mut(&volume) {
                    attached.is_live = true;
                    let size_blocks = attached.size_blocks;
                    self.grow_device(volume, size_blocks);
                }
            }
            DeviceEvent::StopRefused(volume, reason) => {
                self.notify(volume, HostEvent::DetachRefused(reason));
                // The volume may have grown meanwhile.
                if let Some(attached) = self.attached.get_mut(&volume) {
                    attached.stage = Stage::Device;
                    let size_blocks = attached.size_blocks;
                    self.grow_device(volume, size_blocks);
                }
            }
            DeviceEvent::Gone(volume) => self.leave(io, volume),
            DeviceEvent::Grown(volume) => self.on_device_grown(volume),
            DeviceEvent::NotGrown(volume, reason) => self.notify_size(volume, Err(reason)),
            DeviceEvent::Clients(volume, clients) => {
                self.notify(volume, HostEvent::Clients(clients))
            }
            DeviceEvent::Failed(volume, reason) => self.on_no_device(io, volume, reason),
        }
    }

    /// Reports the status of the degraded volumes again if the errors of their connections may have changed.
    fn notify_connection_errors(&mut self) {
        if !self.volumes_mut().take_connection_errors_changed() {
            return;
        }
        let is_degraded = |volume: &VolumeId| {
            let status = self.volumes().status(*volume);
            status.is_some_and(|s| s.stores.values().any(|s| s.state != StoreState::InSync))
        };
        let live = self
            .attached
            .iter()
            .filter(|(_, a)| a.stage == Stage::Device && a.is_live);
        let degraded: Vec<VolumeId> = live.map(|(id, _)| *id).filter(is_degraded).collect();
        for volume in degraded {
            self.notify_status(volume);
        }
    }

    fn notify_status(&mut self, volume: VolumeId) {
        let Some(status) = self.volumes().status(volume) else {
            return;
        };
        let is_resilvering = status
            .stores
            .values()
            .any(|s| s.state == StoreState::Resilvering);
        self.gate
            .set_repairing(volume, is_resilvering || status.regions_to_reconcile > 0);
        let stores = status.stores.iter();
        let out = stores.filter(|(_, store)| store.state != StoreState::InSync);
        let out = out.map(|(&store, _)| {
            let error = self.volumes().connection_error(volume, store);
            OutOfSync {
                store,
                connection_error: error.map(|(server, reason)| (server, reason.to_string())),
            }
        });
        let slow = status.stores.iter().filter(|(_, store)| store.slow);
        let full = status.stores.iter().filter(|(_, store)| store.full);
        let event = HostEvent::Status {
            serving: status.serving,
            out_of_sync: out.collect(),
            slow: slow.map(|(store, _)| store.real_id()).collect(),
            full: full.map(|(store, _)| *store).collect(),
            to_reconcile: status.regions_to_reconcile,
        };
        self.notify(volume, event);
    }
}

#[cfg(test)]
mod test;
