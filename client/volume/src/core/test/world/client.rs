//! The client of the simulation: attaches the volume, performs the effects of its replication core, and simulates the
//! crashes and restarts of the client.

use super::{Client, MS, SimEvent, World};
use crate::core::{
    AttachFault, Config, Effect, Event, FailReason, Grant, Members, Outbox, Position, Replicator,
    TraceEvent,
};
use shardmap::units::{Epoch, MembershipSeq, Moment};
use std::collections::{BTreeMap, BTreeSet};

impl World {
    pub(super) fn attach(&mut self) -> Result<(), String> {
        if self.client.is_some() {
            return Ok(());
        }
        if self.metad.down_until > self.now {
            self.at(self.metad.down_until + MS, SimEvent::Attach);
            return Ok(());
        }
        self.metad.epoch += 1;
        self.on_new_holder();
        self.clients += 1;
        self.record_start();
        self.shard_attach();
        self.coverage.attaches += 1;
        let grant = Grant {
            map: self.map.clone(),
            epoch: Epoch(self.metad.epoch),
            seq: MembershipSeq(self.metad.seq),
            isr: self.metad.isr,
            verified: self.metad.verified,
            declared_lost: Members::EMPTY,
            takeover: self.surviving.as_ref().map(|_| self.takeover_state.clone()),
            equal: self.metad.equal.take(),
            generations: self.metad.generations.clone(),
        };
        self.coverage.resumed_snapshots += u64::from(grant.generations.pending().is_some());
        note!(
            self,
            "attach epoch {} isr {}",
            self.metad.epoch,
            self.metad.isr
        );
        let config = Config {
            seed: self.plan.seed,
            min_in_sync: self.plan.min_in_sync,
            stable_period_ms: if self.plan.settles { 10_000 } else { 400 },
            snapshot_hold_ms: 200,
            resend_bytes_max: self.plan.resend_bytes_max,
            snapshot_stuck_ms: if self.plan.seed.is_multiple_of(2) {
                20
            } else {
                2_000
            },
            resilver_bytes_per_s_max: if self.plan.seed.is_multiple_of(3) {
                4 << 20
            } else {
                0
            },
            ..Config::default()
        };
        self.client = Some(Client {
            epoch: grant.epoch,
            machine: Replicator::new(config, grant),
            client_no: self.clients,
            associations: BTreeMap::new(),
            inflight: BTreeMap::new(),
            cancelled: BTreeSet::new(),
            calls: BTreeMap::new(),
            copies: BTreeMap::new(),
            retained: Vec::new(),
            released: 0,
            has_inherited: self.surviving.is_some(),
            timers: BTreeMap::new(),
            attached: false,
            is_releasing: false,
        });
        self.step(Event::Start)?;
        if self.metad.leaving.is_empty() {
            return Ok(());
        }
        self.step(self.slots())
    }

    pub(super) fn step(&mut self, event: Event) -> Result<(), String> {
        let mut client = self.client.take().expect("a client steps");
        let mut out = Outbox::default();
        if !matches!(event, Event::Done { .. } | Event::Host { .. }) {
            note!(self, "event {event:?}");
        }
        client.machine.step(Moment(self.now), event, &mut out);
        self.client = Some(client);
        let effects: Vec<_> = out.drain().collect();
        effects
            .into_iter()
            .try_for_each(|effect| self.carry_out(effect))
    }

    fn carry_out(&mut self, effect: Effect) -> Result<(), String> {
        let Some(client) = self.client.as_mut() else {
            return Ok(());
        };
        let client_no = client.client_no;
        match effect {
            Effect::Connect(at) => {
                let delay = self.delay() + self.connect_pause();
                let client = client_no;
                self.after(delay, SimEvent::PathUp { client, at });
            }
            Effect::Disconnect(at) => client.leave(at),
            Effect::Send { command, to, what } => self.send(command, to, what),
            Effect::CancelRead(command) => self.cancel_read(command),
            Effect::Complete { op, result } => return self.complete(op, result),
            Effect::Found { .. } => unreachable!("views only"),
            Effect::DropCopy(copy) => {
                client.copies.remove(&copy);
            }
            Effect::Retain { op, .. } => client.retained.push(client.calls[&op].data.clone()),
            Effect::ReleaseRetained { before } => client.released = before,
            Effect::AskMetad { request, seq, isr } => {
                self.send_to_metad(request, seq, None, isr);
            }
            Effect::AskVerify {
                request,
                seq,
                found,
                isr,
            } => self.send_to_metad(request, seq, Some(found), isr),
            Effect::SaveTakeoverState(_) if self.zombies.steps() => {} // it runs on another host
            Effect::SaveTakeoverState(trusted) => self.takeover_state = trusted,
            Effect::Arm { timer, at } => {
                let no = client.timers.get(&timer).copied().unwrap_or(0) + 1;
                client.timers.insert(timer, no);
                let at = at.0.max(self.now);
                let client = client_no;
                self.at(at, SimEvent::Timer { client, timer, no });
            }
            Effect::Attached => {
                client.attached = true;
                note!(self, "attached");
                self.after(0, SimEvent::Reissue(client_no));
            }
            Effect::AttachFailed(reason) => {
                note!(self, "attach failed: {}", reason);
                self.shard_gone();
                self.client = None;
                self.attach_failed(reason);
                self.attach_again();
            }
            Effect::Detached => self.detached = true,
            Effect::Released(equal) => return self.on_released(equal),
            Effect::Failed(reason) => return self.device_failed(reason),
            Effect::Progress(_) => {}
            Effect::Snapshot(snapshot, step) => {
                let what = SimEvent::Snapshot {
                    client: client_no,
                    epoch: client.epoch,
                    snapshot,
                    step,
                };
                self.after_delay(what);
            }
            Effect::Trace(event) => self.trace(event),
        }
        Ok(())
    }

    fn device_failed(&mut self, reason: FailReason) -> Result<(), String> {
        self.coverage.device_failures += 1;
        note!(self, "device failed: {}", reason);
        if self.zombies.steps() {
            self.shard_gone();
            self.client = None;
            return Ok(());
        }
        let has_inherited = self.client.as_ref().is_some_and(|c| c.has_inherited);
        let may_lose = self.plan.resend_bytes_max == 0 || has_inherited || self.plan.disk_swaps;
        if reason == FailReason::DataLost && !may_lose {
            return Err("the device failed although the client retains its writes".into());
        }
        self.client_dies()
    }

    fn attach_failed(&mut self, reason: AttachFault) {
        match reason {
            // The device returns errors, which for the host is like a machine crash.
            AttachFault::DataLost => {
                self.coverage.lost_takeovers += 1;
                self.surviving = None;
                self.host_is_gone();
            }
            // A blank disk cannot supply what the restored metad does not know, so an operator must decide.
            AttachFault::StoresNeeded(needed) => {
                let blank = |at: Position| self.stores[at.index()].incomplete;
                self.lost_volume |=
                    self.faults_stopped && !self.metad.verified && needed.iter().any(blank);
            }
            AttachFault::Fenced
            | AttachFault::Outdated(_)
            | AttachFault::UnknownStores(_)
            | AttachFault::Membership
            | AttachFault::MetadBehind
            | AttachFault::Grown(_)
            | AttachFault::Unfinished
            | AttachFault::MembersOffline(_)
            | AttachFault::Detached => {}
        }
    }

    fn trace(&mut self, event: TraceEvent) {
        note!(self, "trace {event:?}");
        self.record_trace(event);
        self.shard_trace(event);
        match event {
            TraceEvent::Propose { .. } => self.coverage.degrades += 1,
            TraceEvent::Suspect { .. } => self.coverage.suspects += 1,
            TraceEvent::Resent { .. } => self.coverage.resends += 1,
            TraceEvent::ResendFailed { .. } => self.coverage.failed_resends += 1,
            TraceEvent::Resilvered(_) => self.coverage.resilvers += 1,
            TraceEvent::DropRs { .. } => self.coverage.dropped_resilvers += 1,
            TraceEvent::Planned { is_resumed, .. } => {
                self.coverage.resumed_resilvers += u64::from(is_resumed);
            }
            TraceEvent::Reconciled => self.coverage.reconciles += 1,
            TraceEvent::Stable => self.coverage.stables += 1,
            TraceEvent::Verify { .. } => self.coverage.verifies += 1,
            TraceEvent::Repaired { .. } => self.coverage.repairs += 1,
            TraceEvent::Lost { .. } => unreachable!("the fake stores lose no single blocks"),
            TraceEvent::CaughtUp { .. } => self.coverage.caught_up += 1,
            TraceEvent::StartRs { .. } => {
                let resilver = self
                    .client
                    .as_ref()
                    .and_then(|c| c.machine.resilver.as_ref());
                let pending = resilver.is_some_and(|r| r.snapshot.is_some());
                self.coverage.pending_copied += u64::from(pending);
            }
            TraceEvent::Slow { .. } => self.coverage.slow_stores += 1,
            TraceEvent::NoLongerSlow { .. }
            | TraceEvent::Full { .. }
            | TraceEvent::NoLongerFull { .. }
            | TraceEvent::Open { .. }
            | TraceEvent::ConnBreak { .. }
            | TraceEvent::ViewSource { .. }
            | TraceEvent::ReadyToExit { .. }
            | TraceEvent::Synced(_)
            | TraceEvent::Join { .. }
            | TraceEvent::Learn { .. }
            | TraceEvent::Stamp { .. }
            | TraceEvent::Establish { .. }
            | TraceEvent::Differed { .. }
            | TraceEvent::LeftUndecided { .. }
            | TraceEvent::AwaitsStore { .. }
            | TraceEvent::HeadBegun { .. }
            | TraceEvent::SnapshotDurable { .. }
            | TraceEvent::CatchUp { .. }
            | TraceEvent::DropCatchUp { .. }
            | TraceEvent::Sent(_)
            | TraceEvent::Answered(_)
            | TraceEvent::RsFlush { .. } => {}
        }
    }

    fn attach_again(&mut self) {
        let delay = 50 * MS + self.rng.below(500) * MS;
        self.after(delay, SimEvent::Attach);
    }

    pub(super) fn host_is_gone(&mut self) {
        self.oracle.crash();
        self.client_died_with_snapshots();
    }

    /// Simulates the loss of the client and its device, by kill -9 or after a device failure. Messages in flight are
    /// still delivered.
    pub(super) fn client_dies(&mut self) -> Result<(), String> {
        self.record_gone();
        self.shard_gone();
        self.client = None;
        self.surviving = None;
        self.host_is_gone();
        self.attach_again();
        self.check_survivors("when the client died")
    }

    /// Simulates kill -9 of clientd that the host does not notice, because its requests wait in the kernel.
    pub(super) fn client_restarts(&mut self) -> Result<(), String> {
        let client = self.client.take().expect("it is killed");
        if client.attached {
            let before = self.surviving.replace(client.calls);
            assert!(
                before.is_none_or(|calls| calls.is_empty()),
                "reissued when it attached"
            );
        } else if self.surviving.is_none() {
            self.host_is_gone(); // there was no device yet, so nothing survives it
        }
        self.attach_again();
        Ok(())
    }

    /// Reissues to the new client the requests that the old one did not complete, as the kernel does.
    pub(super) fn reissue(&mut self, client_no: u64) -> Result<(), String> {
        if self
            .client
            .as_ref()
            .is_none_or(|c| c.client_no != client_no)
        {
            return Ok(());
        }
        let Some(calls) = self.surviving.take() else {
            return Ok(());
        };
        self.coverage.takeovers += 1;
        for (op, call) in calls {
            note!(self, "again {op:?} {:?}", call.what);
            self.oracle.taken_over.insert(call.issued);
            let what = call.what;
            let Some(client) = self.client.as_mut().filter(|c| c.client_no == client_no) else {
                return Ok(()); // its device failed
            };
            client.calls.insert(op, call);
            self.step(Event::Host { op, what })?;
        }
        Ok(())
    }
}
