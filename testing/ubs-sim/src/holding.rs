//! Simulates clientd's control thread. The real [`host::Host`] makes the decisions, and this module carries out its
//! effects on metad, the simulated client and the simulated device.

use crate::faults::{Ease, Prey};
use crate::metad::{Ask, VOLUME, Why, host_index};
use crate::rare::Rare;
use crate::sim::{Party, Sim, Task};
use control_state::desire::attachments_of_host;
use control_state::{Command, Reply};
use host::{Effect, Event, Request, VolumeEvent};
use shardmap::grant::AttachGrant;
use shardmap::units::{Epoch, Incarnation, Moment, StoreId, VolumeId};
use std::collections::{BTreeMap, VecDeque};

/// How long the operator waits for a detach before restarting clientd.
const STUCK_NS: u64 = 60_000_000_000;

/// An attach within this time after a detach finds the stores still processing the detach.
pub(crate) const SOON_NS: u64 = 100_000_000;

impl Sim {
    /// Passes a volume's event to the host's state machine.
    pub(crate) fn host_hears(&mut self, index: usize, volume: VolumeId, event: VolumeEvent) {
        self.host_steps(index, Event::Volume(volume, event));
    }

    fn host_steps(&mut self, index: usize, event: Event) {
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            let now = Moment(self.world.now_ns());
            let mut effects = Vec::new();
            self.hosts[index].control.step(now, event, &mut effects);
            for effect in effects {
                let answer = self.carry_out(index, effect);
                events.extend(answer);
            }
        }
        self.report_soon(Party::Host(index));
        self.await_due(index);
    }

    /// Schedules the next deadline of the host's state machine.
    fn await_due(&mut self, index: usize) {
        let host = &mut self.hosts[index];
        let Some(due) = host.control.next_due() else {
            return;
        };
        if host.due_ns.is_none_or(|earlier| due.0 < earlier) {
            host.due_ns = Some(due.0);
            let task = Task::Due(Party::Host(index), host.life);
            let pause_ns = due.since_ns(Moment(self.world.now_ns()));
            self.schedule(pause_ns, task);
        }
    }

    pub(crate) fn on_host_due(&mut self, index: usize) {
        self.hosts[index].due_ns = None;
        self.host_steps(index, Event::Due);
    }

    /// Delivers the host's current desired state from metad.
    pub(crate) fn on_host_look(&mut self, index: usize) {
        let host = &mut self.hosts[index];
        let Some(id) = host.id else { return };
        host.looking = false;
        let state = &self.metad.state;
        host.seen = host_index(state, id);
        let desired = attachments_of_host(state, id);
        host.desired = desired.iter().find(|d| d.volume == VOLUME).cloned();
        let ended = host.attached().filter(|epoch| host.has_ended(*epoch));
        if ended.is_some() && host.left_at_ns.is_none() && host.desired.iter().any(|d| d.wanted) {
            self.rare.note(Rare::EndedAndWanted);
        }
        self.host_steps(index, Event::Desired(desired));
    }

    /// Handles metad's reply to an attach or a detach.
    pub(crate) fn on_holding_reply(&mut self, index: usize, ask: &Ask, reply: Reply) {
        let (Command::Attach { volume, .. } | Command::Detach { volume, .. }) = ask.command else {
            unreachable!("the request is an attach or a detach")
        };
        let event = match (ask.why, reply) {
            (Why::Attach, Reply::Granted(grant)) => {
                if volume == VOLUME && self.hosts[index].has_ended(grant.epoch) {
                    let epoch = grant.epoch;
                    self.say(format_args!(
                        "host {index}: granted {epoch:?}, which has already ended"
                    ));
                    self.rare.note(Rare::GrantLate);
                }
                VolumeEvent::Granted(grant)
            }
            (Why::Attach, Reply::Refused(refusal)) => {
                self.say(format_args!("host {index}: {refusal}"));
                VolumeEvent::NotGranted(refusal.to_string())
            }
            (Why::Detach(_), _) => VolumeEvent::Released,
            (why, reply) => {
                return self.find(format!("host {index}: {why:?} answered by {reply:?}"));
            }
        };
        self.host_hears(index, volume, event);
    }

    fn carry_out(&mut self, index: usize, effect: Effect) -> Option<Event> {
        let party = Party::Host(index);
        match effect {
            Effect::Ask(volume) => {
                let host = self.hosts[index].id?;
                self.ask(party, Why::Attach, Command::Attach { volume, host });
            }
            Effect::Release(volume, epoch) => {
                let command = Command::Detach { volume, epoch };
                self.ask(party, Why::Detach(epoch), command);
            }
            Effect::Clear(volume) => {
                if volume == VOLUME {
                    self.remove_device(index);
                }
                return Some(Event::Volume(volume, VolumeEvent::Cleared(Ok(()))));
            }
            Effect::Request(volume, request) => self.ask_front(index, volume, request),
        }
        None
    }

    /// Carries out a request of the host's state machine for a volume.
    fn ask_front(&mut self, index: usize, volume: VolumeId, request: Request) {
        let mut survived = None;
        match (&request, volume) {
            (Request::Attach(grant), VOLUME) => survived = self.is_granted(index, grant),
            (Request::Attach(grant), _) => self.is_granted_beside(index, grant),
            (Request::Detach, VOLUME) => self.is_to_detach(index),
            (Request::Grow(size_blocks), _) => self.beside_has_grown(volume, *size_blocks),
            (Request::Slices(_), _) => self.rare.note(Rare::SlicesMoved),
            (Request::Detach | Request::Generations(_), _) => {}
        }
        let attaches = matches!(&request, Request::Attach(_));
        let is_here = self.request(index, volume, request, survived);
        if attaches && !is_here && self.hosts[index].is_up() {
            self.find(format!("host {index}: the client did not accept {volume}"));
        }
    }

    /// Handles the grant of the main volume. If a device has survived, returns the incarnations that may be trusted.
    fn is_granted(
        &mut self,
        index: usize,
        grant: &AttachGrant,
    ) -> Option<BTreeMap<StoreId, Incarnation>> {
        let now_ns = self.world.now_ns();
        let host = &mut self.hosts[index];
        if host.device.is_none() {
            host.granted_at_ns = now_ns;
        }
        host.isr.clone_from(&grant.isr);
        host.forget_attachment();
        if self.the_upkeeper().is_some() {
            self.rare.note(Rare::MaintenanceTakenOver);
        }
        if self.hosts[index].device.is_some() {
            self.record_take_over();
        } else {
            self.record_grant(index, &grant.isr);
        }
        let soon = |at_ns: u64| now_ns < at_ns + SOON_NS;
        if self.detached_at_ns.is_some_and(soon) {
            self.rare.note(Rare::AttachedAgainSoon);
        }
        let epoch = grant.epoch;
        self.say(format_args!("host {index}: granted epoch {epoch:?}"));
        self.pass(Prey::Attach);
        self.recall(index, grant.held_since)
    }

    /// Notes the start of a detach. The request is repeated whenever the desired state changes in the meantime.
    fn is_to_detach(&mut self, index: usize) {
        let now_ns = self.world.now_ns();
        let host = &mut self.hosts[index];
        if host.left_at_ns.is_none() {
            host.left_at_ns = Some(now_ns);
            let replug = Task::Replug(Party::Host(index), host.life);
            self.say(format_args!("host {index}: detach requested"));
            self.schedule(STUCK_NS, replug);
        }
    }

    /// Handles a clean detach that metad has recorded. If the volume is to be attached again later, this may happen at
    /// once.
    pub(crate) fn on_detached_in_order(&mut self) {
        self.detached_at_ns = Some(self.world.now_ns());
        if self.operator.idle && !self.calm && self.haste.chance(1, 2) {
            let soon = self.haste.within(0, SOON_NS / 2);
            self.schedule(soon, Task::Ease(Ease::Wanted));
        }
    }

    /// Returns whether a detach has been stuck for too long. Requests that wait for a store to rejoin can wait forever
    /// once metad has ended the attachment, because metad no longer changes its membership.
    pub(crate) fn is_stuck(&self, index: usize) -> bool {
        let host = &self.hosts[index];
        let late = |since_ns| self.world.now_ns() >= since_ns + STUCK_NS;
        let ended = |epoch: Epoch| host.has_ended(epoch);
        host.left_at_ns.is_some_and(late) && host.attached().is_some_and(ended)
    }
}
