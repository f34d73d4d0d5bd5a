//! Records the history of one block, event by event, for trace validation against the TLA+ models in `tla/`.
//!
//! Only the stores and the membership of the block's shard are recorded. A trace starts at the first attach. It ends at
//! the first event that the model lacks, or at the requested number of events.

mod resilver;
mod shard;
mod trace;
mod view;

use self::resilver::ResilverRecorder;
use self::shard::ShardRecorder;
use self::trace::{ClientEvent, Trace, UNREADABLE};
use self::view::Request;
use crate::sim::Sim;
use crate::sim::bay::Bay;
use clap::ValueEnum;
use shardmap::units::{Generation, Lba, ReplicaId, StoreId};
use std::collections::BTreeSet;
use volume::{StoreState, TraceEvent, VolumeEvent};

/// The model against which a run is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Model {
    /// Record for `ResilverRecovery` what successive clients see
    Resilver,
    /// Record for `ReplicatedShard` what the stores do, including for superseded clients
    Shard,
}

/// Records a run for one of the models.
#[derive(Debug)]
pub(crate) enum Recorder {
    Resilver(ResilverRecorder),
    Shard(ShardRecorder),
}

impl Recorder {
    pub(crate) fn new(model: Model, block: u64, events_max: usize) -> Self {
        let trace = Trace {
            block,
            events_max,
            lines: Vec::new(),
            stores: Vec::new(),
            sent: Vec::new(),
            ended: None,
        };
        match model {
            Model::Resilver => Self::Resilver(ResilverRecorder::new(trace)),
            Model::Shard => Self::Shard(ShardRecorder::new(trace)),
        }
    }

    const fn trace(&self) -> &Trace {
        match self {
            Self::Resilver(it) => &it.trace,
            Self::Shard(it) => &it.trace,
        }
    }

    const fn trace_mut(&mut self) -> &mut Trace {
        match self {
            Self::Resilver(it) => &mut it.trace,
            Self::Shard(it) => &mut it.trace,
        }
    }

    /// Returns whether the stores must report the commands that they execute.
    pub(crate) const fn needs_stores(&self) -> bool {
        matches!(self, Self::Shard(_))
    }

    pub(crate) const fn has_ended(&self) -> bool {
        self.trace().ended.is_some()
    }

    /// Returns the trace and the reason why it ends.
    pub(crate) fn into_lines(mut self) -> (Vec<String>, &'static str) {
        if let Self::Shard(shard) = &mut self {
            shard.complete();
        }
        let trace = self.trace_mut();
        let lines = std::mem::take(&mut trace.lines).into_iter();
        let reason = trace.ended.unwrap_or("the run has ended");
        (lines.map(|line| line + "]").collect(), reason)
    }
}

/// The hooks through which the simulation reports events to the recorder.
impl Sim {
    fn trace(&mut self) -> Option<&mut Trace> {
        let trace = self.recorder.as_deref_mut().map(Recorder::trace_mut);
        trace.filter(|s| s.ended.is_none())
    }

    /// Records that a host was granted the volume.
    pub(crate) fn record_grant(&mut self, host: usize, isr: &BTreeSet<ReplicaId>) {
        self.resilver_grant(host, isr);
        self.shard_grant(host, isr);
    }

    /// Ends the trace, because a restore of metad is not a step of the models.
    pub(crate) fn record_restore(&mut self) {
        self.end_trace("metad was restored from a backup");
    }

    /// Ends the trace, because the models' clients trust no unflushed data, as a takeover does.
    pub(crate) fn record_take_over(&mut self) {
        self.end_trace("a clientd takes over the device of another");
    }

    /// Ends the trace, because the models have no offline resilver.
    pub(crate) fn record_offline_resilver(&mut self) {
        self.end_trace("a storaged runs an offline resilver");
    }

    fn end_trace(&mut self, reason: &'static str) {
        if let Some(trace) = self.trace() {
            trace.end(reason);
        }
    }

    pub(crate) fn record_client_gone(&mut self, host: usize) {
        self.resilver_gone(host);
        self.shard_gone(host);
    }

    /// Records the value that a store has kept, when it reopens after an unclean stop.
    pub(crate) fn record_crash(&mut self, bay: Bay) {
        let store = self.disk(bay).store.map(StoreId::first_replica);
        let value = self.value_on(store);
        let of_shard = |s: &ReplicaId| self.trace().is_some_and(|trace| trace.stores.contains(s));
        if let Some(store) = store.filter(of_shard) {
            match value {
                Some(value) => {
                    self.resilver_crash(store, value);
                    self.shard_crash(store, value);
                }
                None => self.end_trace(UNREADABLE),
            }
        }
    }

    pub(crate) fn record_loss(&mut self, bay: Bay) {
        let store = self.disk(bay).store.map(StoreId::first_replica);
        let of_shard = |s: &ReplicaId| self.trace().is_some_and(|trace| trace.stores.contains(s));
        if let Some(store) = store.filter(of_shard) {
            self.resilver_loss(store);
            self.shard_loss(store);
        }
    }

    /// Records a volume's event. Must be called before any other handler sees the event.
    pub(crate) fn record_event(&mut self, host: usize, event: &VolumeEvent) {
        if self.trace().is_none() {
            return;
        }
        match event {
            VolumeEvent::HostDone {
                id, result, buffer, ..
            } => {
                let op = self.hosts[host].ops.get(id).copied();
                let Some(op) = op else { return };
                let request = Request {
                    id: *id,
                    op,
                    next_op: self.next_op,
                    data: result.is_ok().then_some(buffer),
                };
                self.resilver_done(host, &request);
                self.shard_done(host, &request);
            }
            VolumeEvent::Transition { what, .. } => {
                if let Some(seen) = self.client_event_of(*what) {
                    self.resilver_on_event(host, &seen);
                    self.shard_on_event(host, &seen);
                }
            }
            VolumeEvent::Detached { .. }
            | VolumeEvent::AttachFailed { .. }
            | VolumeEvent::Failed { .. } => self.record_client_gone(host),
            VolumeEvent::Attached { .. }
            | VolumeEvent::AskMetad(_)
            | VolumeEvent::SaveTakeoverState { .. }
            | VolumeEvent::Snapshot(_)
            | VolumeEvent::Progress { .. }
            | VolumeEvent::Released { .. }
            | VolumeEvent::Reachability { .. }
            | VolumeEvent::WaitsForSpace { .. }
            | VolumeEvent::Resilvered { .. } => {}
        }
    }

    /// Converts a trace event. Returns `None` if it concerns other shards or is covered by other events.
    fn client_event_of(&self, what: TraceEvent) -> Option<ClientEvent> {
        let ours = &self.recorder.as_ref()?.trace().stores;
        let all = &self.main_volume().map.stores;
        let among = |members: volume::core::Members| -> BTreeSet<ReplicaId> {
            let stores = members.iter().filter_map(|at| all.get(at.index()).copied());
            stores.filter(|s| ours.contains(s)).collect()
        };
        let (store, seen) = match what {
            TraceEvent::Open { store, .. } => (store, ClientEvent::Opened(store)),
            TraceEvent::ConnBreak { store } => (store, ClientEvent::Disconnected(store)),
            TraceEvent::StartRs { store } => (store, ClientEvent::StartsResilver(store)),
            TraceEvent::Planned { store, .. } => (store, ClientEvent::Planned(store)),
            TraceEvent::DropRs { store } => (store, ClientEvent::DropsTarget(store)),
            TraceEvent::Sent(command) => (command.store, ClientEvent::Sent(command)),
            TraceEvent::Answered(command) => (command.store, ClientEvent::Answered(command)),
            TraceEvent::Propose { isr } => return Some(ClientEvent::Proposes(among(isr))),
            TraceEvent::Join { store, isr } => {
                return Some(ClientEvent::ProposesJoin(store, among(isr)));
            }
            TraceEvent::Learn { isr, .. } => return Some(ClientEvent::Learned(among(isr))),
            TraceEvent::Establish { regions: 0 } | TraceEvent::Reconciled => {
                return Some(ClientEvent::Serves);
            }
            TraceEvent::Establish { .. } => return Some(ClientEvent::Reconciles),
            TraceEvent::Stable => return Some(ClientEvent::Stable),
            TraceEvent::Suspect { .. }
            | TraceEvent::Verify { .. }
            | TraceEvent::Slow { .. }
            | TraceEvent::NoLongerSlow { .. }
            | TraceEvent::Full { .. }
            | TraceEvent::NoLongerFull { .. }
            | TraceEvent::Differed { .. }
            | TraceEvent::LeftUndecided { .. }
            | TraceEvent::AwaitsStore { .. }
            | TraceEvent::Resent { .. }
            | TraceEvent::ResendFailed { .. }
            | TraceEvent::Repaired { .. }
            | TraceEvent::ReadyToExit { .. }
            | TraceEvent::Synced(_)
            | TraceEvent::Lost { .. }
            | TraceEvent::Stamp { .. }
            | TraceEvent::RsFlush { .. }
            | TraceEvent::Resilvered(_)
            | TraceEvent::HeadBegun { .. }
            | TraceEvent::SnapshotDurable { .. }
            | TraceEvent::CatchUp { .. }
            | TraceEvent::DropCatchUp { .. }
            | TraceEvent::CaughtUp { .. }
            | TraceEvent::ViewSource { .. } => return None,
        };
        ours.contains(&store).then_some(seen)
    }

    fn stores_of_block(&self) -> Vec<ReplicaId> {
        let block = self.recorder.as_ref().map_or(0, |r| r.trace().block);
        let map = &self.main_volume().map;
        map.stores_of(map.shape.shard_of(Lba(block))).collect()
    }

    /// Returns the number of the write that a store holds for the block, if the store can be read.
    fn value_on(&mut self, store: Option<ReplicaId>) -> Option<usize> {
        let (trace, store) = (self.recorder.as_ref()?.trace(), store?);
        let volume = self.main_volume();
        let (.., nsid) = volume
            .slices_by_slot()
            .find(|(_, other, _)| *other == store)?;
        let block = trace.block;
        if self.with_store(store.real_id(), |it| it.slice(nsid).is_none()) == Some(true) {
            return Some(trace.number(0)); // the slice is not recreated yet
        }
        let value = self.peek(store, nsid, block, Generation(0)).ok()??; // offline, or torn
        Some(trace.number(value))
    }

    /// Returns, as a TLA+ boolean, whether a host considers a store suspect after opening a session with it.
    /// Returns `None` if the volume has failed in the same step, so that its state is gone.
    fn suspects(&self, host: usize, store: ReplicaId) -> Option<&'static str> {
        let suspect = self.status_of(host)?.stores[&store].state == StoreState::Suspect;
        Some(if suspect { "TRUE" } else { "FALSE" })
    }
}
