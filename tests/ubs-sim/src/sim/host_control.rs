//! Simulates clientd's control thread. The real [`host::Host`] makes the decisions, and this module carries out its
//! effects on metad, the simulated client and the simulated device.

use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::guest::GUEST_DISK;
use crate::sim::metad::{MetadRequest, Purpose, VOLUME, host_index};
use crate::sim::task::{CriticalMoment, FaultEnd, Party, Task};
use control_state::desired_state::{attachments_of_host, lineage_of, policy_of_host};
use control_state::{Command, Reply, VolumeChange};
use host::{Effect, Event, PairCall, Request, VolumeEvent};
use shardmap::grant::AttachGrant;
use shardmap::units::{Moment, VolumeId};
use std::collections::VecDeque;
use volume::TrustedReplicas;

/// How long a host must try to detach an ended attachment before it may fail the device (rule E3).
const STALL_NS: u64 = 120_000_000_000;
/// The virtual seconds within which it must have detached. That timeout can apply to a request and then to the detach.
const DETACHED_S: u64 = 300;

/// An attach within this time after a detach finds the stores still processing the detach.
pub(crate) const SOON_NS: u64 = 100_000_000;

impl Sim {
    /// Passes a volume's event to the host's state machine.
    pub(crate) fn step_host_volume(&mut self, index: usize, volume: VolumeId, event: VolumeEvent) {
        self.step_host(index, Event::Volume(volume, event));
    }

    pub(crate) fn step_host(&mut self, index: usize, event: Event) {
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            let now = Moment(self.world.now_ns());
            let mut effects = Vec::new();
            self.hosts[index].control.step(now, event, &mut effects);
            for effect in effects {
                let answer = self.run_host_effect(index, effect);
                events.extend(answer);
            }
        }
        self.report_soon(Party::Host(index));
        self.schedule_host_deadline(index);
    }

    /// Schedules the next deadline of the host's state machine.
    fn schedule_host_deadline(&mut self, index: usize) {
        let host = &mut self.hosts[index];
        let Some(due) = host.control.next_due() else {
            return;
        };
        if host.due_ns.is_none_or(|earlier| due.0 < earlier) {
            host.due_ns = Some(due.0);
            let task = Task::Due(Party::Host(index), host.boot_id);
            let pause_ns = due.since_ns(Moment(self.world.now_ns()));
            self.schedule(pause_ns, task);
        }
    }

    pub(crate) fn on_host_due(&mut self, index: usize) {
        self.hosts[index].due_ns = None;
        self.step_host(index, Event::Due);
    }

    /// Delivers the host's current desired state from metad.
    pub(crate) fn on_host_desired_state(&mut self, index: usize) {
        let Some(id) = self.hosts[index].id else {
            return;
        };
        if self.security.is_some() {
            self.step_host(index, Event::Policy(policy_of_host(&self.metad.state)));
        }
        let state = &self.metad.state;
        let mut desired = attachments_of_host(state, id);
        self.issuer(self.hosts[index].uuid)
            .sign_attachments(&mut desired);
        let host = &mut self.hosts[index];
        host.update_due = false;
        host.seen_index = host_index(state, id);
        host.desired = desired.iter().find(|d| d.volume == VOLUME).cloned();
        let ended = host.attached().filter(|epoch| host.has_ended(*epoch));
        if ended.is_some()
            && host.detaching_since_ns.is_none()
            && host.desired.iter().any(|d| d.wanted)
        {
            self.rare.note(Rare::EndedAndWanted);
        }
        let lineage = lineage_of(self.hosts[index].seen_index);
        self.step_host(index, Event::Lineage(lineage));
        self.step_host(index, Event::Desired(desired));
    }

    /// Handles metad's reply to an attach or a detach.
    pub(crate) fn on_attachment_reply(
        &mut self,
        index: usize,
        request: &MetadRequest,
        reply: Reply,
    ) {
        let (Command::Attach { volume, .. } | Command::Detach { volume, .. }) = request.command
        else {
            unreachable!("the request is an attach or a detach")
        };
        let event = match (request.purpose, reply) {
            (Purpose::Attach, Reply::Granted(grant)) => {
                if volume == VOLUME && self.hosts[index].has_ended(grant.epoch) {
                    let epoch = grant.epoch;
                    self.log(format_args!(
                        "host {index}: granted {epoch:?}, which has already ended"
                    ));
                    self.rare.note(Rare::GrantLate);
                }
                VolumeEvent::Granted(grant)
            }
            (Purpose::Attach, Reply::Refused(refusal)) => {
                self.log(format_args!("host {index}: {refusal}"));
                VolumeEvent::NotGranted(refusal.to_string())
            }
            (Purpose::Detach(_), _) => VolumeEvent::Released,
            (purpose, reply) => {
                return self.fail(format!("host {index}: {purpose:?} answered by {reply:?}"));
            }
        };
        self.step_host_volume(index, volume, event);
    }

    fn run_host_effect(&mut self, index: usize, effect: Effect) -> Option<Event> {
        let party = Party::Host(index);
        match effect {
            Effect::RequestAttach(volume) => {
                let host = self.hosts[index].id?;
                let purpose = if volume == GUEST_DISK {
                    Purpose::Pair(PairCall::Attach)
                } else {
                    Purpose::Attach
                };
                self.send_to_metad(party, purpose, Command::Attach { volume, host });
            }
            Effect::Reclaim {
                volume,
                epoch,
                via,
                ticket,
                held_since,
            } => {
                let host = self.hosts[index].id?;
                let change = VolumeChange::Reclaim {
                    host,
                    epoch,
                    via,
                    ticket,
                    held_since,
                };
                self.send_reclaim(index, volume, change);
            }
            Effect::RequestSwitchover(_, assignment) => {
                let host = self.hosts[index].id?;
                let change = VolumeChange::RequestSwitchover { host, assignment };
                self.send_pair_call(index, PairCall::RequestSwitchover, change);
            }
            Effect::SwitchOver(_, epoch, equal) => {
                let change = VolumeChange::SwitchOver {
                    epoch,
                    equal,
                    stay: false,
                };
                self.send_pair_call(index, PairCall::SwitchOver, change);
            }
            Effect::LeavePair(_, assignment) => {
                let host = self.hosts[index].id?;
                let change = VolumeChange::LeavePair { host, assignment };
                self.send_pair_call(index, PairCall::LeavePair, change);
            }
            Effect::Release(volume, epoch) => {
                let command = Command::Detach { volume, epoch };
                self.send_to_metad(party, Purpose::Detach(epoch), command);
            }
            Effect::Clear(volume) => {
                if volume == VOLUME {
                    self.on_device_lost(index);
                    self.remove_device(index);
                } else if volume == GUEST_DISK {
                    self.clear_guest_device(index);
                }
                return Some(Event::Volume(volume, VolumeEvent::Cleared(Ok(()))));
            }
            Effect::Request(volume, request) => self.run_volume_request(index, volume, request),
            Effect::Secure(policy) => self.secure_host(index, &policy),
            Effect::Exit { timed_out } => self.schedule_host_exit(index, &timed_out),
        }
        None
    }

    fn send_reclaim(&mut self, index: usize, volume: VolumeId, change: VolumeChange) {
        if volume == GUEST_DISK {
            return self.send_pair_call(index, PairCall::Reclaim, change);
        }
        let command = Command::ChangeVolume { volume, change };
        self.send_to_metad(Party::Host(index), Purpose::Reclaim, command);
    }

    /// Carries out a request of the host's state machine for a volume.
    fn run_volume_request(&mut self, index: usize, volume: VolumeId, request: Request) {
        if let Request::Guesses(listed) = &request {
            self.note_tracked_guesses(volume, listed);
        }
        if volume == VOLUME {
            self.on_device_request(index, &request);
        }
        let mut takeover = None;
        match (&request, volume) {
            (_, GUEST_DISK) => self.on_guest_request(index, &request),
            (Request::GiveWay(_) | Request::TakeOver(_) | Request::FailStandby, VOLUME) => {}
            (
                Request::AttachForVm(..)
                | Request::StandBy(_)
                | Request::Resume(..)
                | Request::TakeOver(_)
                | Request::KeepAssociations(_)
                | Request::GiveWay(_)
                | Request::FailStandby,
                _,
            ) => self.fail(format!(
                "host {index} treats {volume} as the disk of a guest"
            )),
            (Request::Attach(grant), VOLUME) => takeover = self.on_granted(index, grant),
            (Request::Attach(grant), _) => self.on_neighbour_granted(index, grant),
            (Request::Detach, VOLUME) => self.on_detach_requested(index),
            (Request::Grow(size_blocks), _) => self.on_neighbour_grown(volume, *size_blocks),
            (Request::Slices(_), _) => self.rare.note(Rare::SlicesMoved),
            (
                Request::Detach
                | Request::PrepareExit
                | Request::Generations(_)
                | Request::KeepSlowReplicas(_)
                | Request::Guesses(_)
                | Request::CheckMembers
                | Request::Limits(_)
                | Request::Fence
                | Request::FenceIfStalled { .. }
                | Request::CheckReclaim { .. }
                | Request::Ticket(_),
                _,
            ) => {}
        }
        let attaches = matches!(&request, Request::Attach(_));
        self.submit_to_client(index, volume, request, takeover);
        if attaches {
            self.check_placement(index, volume);
        }
    }

    /// Handles the grant of the main volume. If a device has survived, returns the incarnations that may be trusted.
    fn on_granted(&mut self, index: usize, grant: &AttachGrant) -> Option<TrustedReplicas> {
        let now_ns = self.world.now_ns();
        let host = &mut self.hosts[index];
        let origin = host.origins.entry(VOLUME).or_default();
        origin.is_takeover = host.device.is_some();
        if !origin.is_takeover {
            origin.since_ns = now_ns;
        }
        host.isr.clone_from(&grant.isr);
        host.forget_attachment();
        if self.resilvering_server().is_some() {
            self.rare.note(Rare::OfflineTakenOver);
        }
        if self.hosts[index].device.is_some() {
            self.record_take_over();
        } else {
            self.record_grant(index, &grant.isr);
        }
        let soon = |at_ns: u64| now_ns < at_ns + SOON_NS;
        if self.detached_at_ns.is_some_and(soon) {
            self.rare.note(Rare::ReattachedSoon);
        }
        let epoch = grant.epoch;
        self.log(format_args!("host {index}: granted epoch {epoch:?}"));
        self.on_moment(CriticalMoment::Attach);
        self.trusted_incarnations(index, grant.held_since)
    }

    /// Notes the start of a detach. The request is repeated whenever the desired state changes in the meantime.
    fn on_detach_requested(&mut self, index: usize) {
        let now_ns = self.world.now_ns();
        let host = &mut self.hosts[index];
        if host.detaching_since_ns.is_none() {
            host.detaching_since_ns = Some(now_ns);
            self.log(format_args!("host {index}: detach requested"));
        }
    }

    /// Handles a clean detach that metad has recorded. If the volume is to be attached again later, this may happen at
    /// once.
    pub(crate) fn on_clean_detach(&mut self) {
        self.detached_at_ns = Some(self.world.now_ns());
        if self.operator.idle && !self.faults_ended && self.reattach_prng.chance(1, 2) {
            let soon = self.reattach_prng.within(0, SOON_NS / 2);
            self.schedule(soon, Task::EndFault(FaultEnd::Detached));
        }
    }

    /// Returns whether a host has tried for long enough to detach the main volume.
    pub(crate) fn has_detach_timed_out(&self, index: usize) -> bool {
        let since_ns = self.hosts[index].detaching_since_ns;
        since_ns.is_some_and(|since_ns| self.world.now_ns() >= since_ns + STALL_NS)
    }

    /// Checks that the hosts leave all attachments that metad has ended, even if their stores never answer.
    pub(crate) fn check_ended_attachments_detach(&mut self) {
        self.wait_for(DETACHED_S, "no host has an ended attachment", |sim| {
            !(0..sim.hosts.len()).any(|index| sim.has_ended_attachment(index))
        });
    }

    fn has_ended_attachment(&self, index: usize) -> bool {
        let host = &self.hosts[index];
        let has_ended = |id: VolumeId| {
            let record = self.metad.state.volumes.get(&id);
            let epoch = host.control.attached(id);
            epoch.is_some_and(|epoch| record.is_none_or(|it| !it.is_held_under(epoch)))
        };
        host.is_up() && host.control.reports().iter().any(|it| has_ended(it.volume))
    }
}
