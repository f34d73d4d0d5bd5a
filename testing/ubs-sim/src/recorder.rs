//! Records the history of one block, event by event, for trace validation against the TLA+ models in `tla/`.
//!
//! Only the stores and the membership of the block's shard are recorded. A trace starts at the first attach. It ends at
//! the first event that the model lacks, or at the requested number of events.

mod resilver;
mod shard;
mod view;

use self::resilver::ResilverRecorder;
use self::shard::ShardRecorder;
use self::view::Request;
use crate::disks::Bay;
use crate::sim::Sim;
use clap::ValueEnum;
use shardmap::units::{BlockRange, Generation, Lba, StoreId};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use volume::{CommandFacts, StoreState, TraceEvent, VolumeEvent};

/// The reason for ending a trace when a store's contents cannot be read.
const HIDDEN: &str = "the contents of a store cannot be read";

/// The model against which a run is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Model {
    /// Record for `ResilverRecovery` what successive clients see
    Resilver,
    /// Record for `ReplicatedShard` what the stores do, including for superseded clients
    Shard,
}

/// A client event that the models represent, restricted to the stores of the block's shard.
#[derive(Debug)]
enum Seen {
    Opened(StoreId),
    Broke(StoreId),
    Asks(BTreeSet<StoreId>),
    AsksToJoin(StoreId, BTreeSet<StoreId>),
    Learnt(BTreeSet<StoreId>),
    /// All blocks are equal on all members.
    Serves,
    StartsResilver(StoreId),
    Planned(StoreId),
    DropsTarget(StoreId),
    Stable,
    Sent(CommandFacts),
    Heard(CommandFacts),
}

/// Records a run for one of the models.
#[derive(Debug)]
pub(crate) enum Recorder {
    Resilver(ResilverRecorder),
    Shard(ShardRecorder),
}

/// The trace so far, and the state that both recorders share.
#[derive(Debug)]
struct Story {
    block: u64,
    events_max: usize,
    /// The TLA+ records of the trace, without their closing bracket.
    lines: Vec<String>,
    /// The stores of the block's shard.
    stores: Vec<StoreId>,
    /// The writes, in the order in which they were first sent.
    sent: Vec<u64>,
    ended: Option<&'static str>,
}

impl Story {
    fn log(&mut self, action: &str, fields: &str) {
        if self.ended.is_some() {
            return;
        }
        let mut line = format!("[a |-> \"{action}\"");
        if !fields.is_empty() {
            write!(line, ", {fields}").expect("writing to a String cannot fail");
        }
        self.lines.push(line);
        if self.lines.len() >= self.events_max {
            self.ended = Some("the trace has the requested length");
        }
    }

    fn end(&mut self, why: &'static str) {
        self.ended.get_or_insert(why);
    }

    fn name(&self, store: StoreId) -> String {
        let at = self.stores.iter().position(|s| *s == store);
        format!("\"s{}\"", at.expect("the store holds the shard"))
    }

    fn store(&mut self, action: &str, store: StoreId) {
        let name = self.name(store);
        self.log(action, &format!("s |-> {name}"));
    }

    fn set(&self, members: &BTreeSet<StoreId>) -> String {
        let names: Vec<_> = members.iter().map(|s| self.name(*s)).collect();
        format!("m |-> {{{}}}", names.join(", "))
    }

    /// Returns the number of a write in the trace. Zero stands for an unwritten block.
    fn number(&self, value: u64) -> usize {
        let at = self.sent.iter().position(|v| *v == value);
        at.map_or(0, |n| n + 1)
    }

    fn is_hit(&self, range: Option<BlockRange>) -> bool {
        range.is_some_and(|r| (r.start().0..r.end().0).contains(&self.block))
    }
}

impl Recorder {
    pub(crate) fn new(model: Model, block: u64, events_max: usize) -> Self {
        let story = Story {
            block,
            events_max,
            lines: Vec::new(),
            stores: Vec::new(),
            sent: Vec::new(),
            ended: None,
        };
        match model {
            Model::Resilver => Self::Resilver(ResilverRecorder::new(story)),
            Model::Shard => Self::Shard(ShardRecorder::new(story)),
        }
    }

    const fn story(&self) -> &Story {
        match self {
            Self::Resilver(it) => &it.story,
            Self::Shard(it) => &it.story,
        }
    }

    const fn story_mut(&mut self) -> &mut Story {
        match self {
            Self::Resilver(it) => &mut it.story,
            Self::Shard(it) => &mut it.story,
        }
    }

    /// Returns whether the stores must report the commands that they execute.
    pub(crate) const fn needs_stores(&self) -> bool {
        matches!(self, Self::Shard(_))
    }

    pub(crate) const fn has_ended(&self) -> bool {
        self.story().ended.is_some()
    }

    /// Returns the trace and the reason why it ends.
    pub(crate) fn into_lines(mut self) -> (Vec<String>, &'static str) {
        if let Self::Shard(shard) = &mut self {
            shard.complete();
        }
        let story = self.story_mut();
        let lines = std::mem::take(&mut story.lines).into_iter();
        let why = story.ended.unwrap_or("the run has ended");
        (lines.map(|line| line + "]").collect(), why)
    }
}

/// The hooks through which the simulation reports events to the recorder.
impl Sim {
    fn story(&mut self) -> Option<&mut Story> {
        let story = self.recorder.as_deref_mut().map(Recorder::story_mut);
        story.filter(|s| s.ended.is_none())
    }

    /// Records that a host was granted the volume.
    pub(crate) fn record_grant(&mut self, host: usize, isr: &BTreeSet<StoreId>) {
        self.resilver_grant(host, isr);
        self.shard_grant(host, isr);
    }

    /// Ends the trace, because a restore of metad is not a step of the models.
    pub(crate) fn record_restore(&mut self) {
        self.end_story("metad was restored from a backup");
    }

    /// Ends the trace, because the models' clients trust no unflushed data, as a takeover does.
    pub(crate) fn record_take_over(&mut self) {
        self.end_story("a clientd takes over the device of another");
    }

    /// Ends the trace, because the models have no offline resilver.
    pub(crate) fn record_upkeep(&mut self) {
        self.end_story("a storaged runs an offline resilver");
    }

    fn end_story(&mut self, why: &'static str) {
        if let Some(story) = self.story() {
            story.end(why);
        }
    }

    pub(crate) fn record_gone(&mut self, host: usize) {
        self.resilver_gone(host);
        self.shard_gone(host);
    }

    /// Records the value that a store has kept, when it reopens after an unclean stop.
    pub(crate) fn record_crash(&mut self, bay: Bay) {
        let store = self.disk(bay).store;
        let value = self.value_on(store);
        let of_shard = |s: &StoreId| self.story().is_some_and(|story| story.stores.contains(s));
        if let Some(store) = store.filter(of_shard) {
            match value {
                Some(value) => {
                    self.resilver_crash(store, value);
                    self.shard_crash(store, value);
                }
                None => self.end_story(HIDDEN),
            }
        }
    }

    pub(crate) fn record_loss(&mut self, bay: Bay) {
        let store = self.disk(bay).store;
        let of_shard = |s: &StoreId| self.story().is_some_and(|story| story.stores.contains(s));
        if let Some(store) = store.filter(of_shard) {
            self.resilver_loss(store);
            self.shard_loss(store);
        }
    }

    /// Records a volume's event. Must be called before any other handler sees the event.
    pub(crate) fn record_event(&mut self, host: usize, event: &VolumeEvent) {
        if self.story().is_none() {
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
                if let Some(seen) = self.seen_of(*what) {
                    self.resilver_sees(host, &seen);
                    self.shard_sees(host, &seen);
                }
            }
            VolumeEvent::Detached { .. }
            | VolumeEvent::AttachFailed { .. }
            | VolumeEvent::Failed { .. } => self.record_gone(host),
            VolumeEvent::Attached { .. }
            | VolumeEvent::AskMetad(_)
            | VolumeEvent::Remember { .. }
            | VolumeEvent::Snapshot(_)
            | VolumeEvent::Progress { .. }
            | VolumeEvent::Resilvered { .. } => {}
        }
    }

    /// Converts a trace event. Returns `None` if it concerns other shards or is covered by other events.
    fn seen_of(&self, what: TraceEvent) -> Option<Seen> {
        let ours = &self.recorder.as_ref()?.story().stores;
        let all = &self.recorded().map.stores;
        let among = |members: volume::core::Members| -> BTreeSet<StoreId> {
            let stores = members.iter().filter_map(|at| all.get(at.index()).copied());
            stores.filter(|s| ours.contains(s)).collect()
        };
        let (store, seen) = match what {
            TraceEvent::Open { store, .. } => (store, Seen::Opened(store)),
            TraceEvent::ConnBreak { store } => (store, Seen::Broke(store)),
            TraceEvent::StartRs { store } => (store, Seen::StartsResilver(store)),
            TraceEvent::Planned { store, .. } => (store, Seen::Planned(store)),
            TraceEvent::DropRs { store } => (store, Seen::DropsTarget(store)),
            TraceEvent::Sent(facts) => (facts.store, Seen::Sent(facts)),
            TraceEvent::Heard(facts) => (facts.store, Seen::Heard(facts)),
            TraceEvent::Propose { isr } => return Some(Seen::Asks(among(isr))),
            TraceEvent::Join { store, isr } => return Some(Seen::AsksToJoin(store, among(isr))),
            TraceEvent::Learn { isr, .. } => return Some(Seen::Learnt(among(isr))),
            TraceEvent::Establish { regions: 0 } | TraceEvent::Reconciled => {
                return Some(Seen::Serves);
            }
            TraceEvent::Stable => return Some(Seen::Stable),
            TraceEvent::Suspect { .. }
            | TraceEvent::Verify { .. }
            | TraceEvent::Slow { .. }
            | TraceEvent::Repaired { .. }
            | TraceEvent::Lost { .. }
            | TraceEvent::Stamp { .. }
            | TraceEvent::Establish { .. }
            | TraceEvent::RsFlush { .. }
            | TraceEvent::Resilvered(_)
            | TraceEvent::Begun { .. }
            | TraceEvent::Sealed { .. }
            | TraceEvent::CatchUp { .. }
            | TraceEvent::DropCatchUp { .. }
            | TraceEvent::CaughtUp { .. }
            | TraceEvent::Shows { .. } => return None,
        };
        ours.contains(&store).then_some(seen)
    }

    fn stores_of_block(&self) -> Vec<StoreId> {
        let block = self.recorder.as_ref().map_or(0, |r| r.story().block);
        let map = &self.recorded().map;
        map.stores_of(map.shape.shard_of(Lba(block))).collect()
    }

    /// Returns the number of the write that a store holds for the block, if the store can be read.
    fn value_on(&mut self, store: Option<StoreId>) -> Option<usize> {
        let (story, store) = (self.recorder.as_ref()?.story(), store?);
        let volume = self.recorded();
        let (.., nsid) = volume.parts().find(|(_, other, _)| *other == store)?;
        let block = story.block;
        if self.with_store(store, |it| it.slice(nsid).is_none()) == Some(true) {
            return Some(story.number(0)); // the slice is not recreated yet
        }
        let value = self.peek(store, nsid, block, Generation(0)).ok()?; // the store may be offline
        Some(story.number(value))
    }

    /// Returns, as a TLA+ boolean, whether a host considers a store suspect after opening a session with it.
    fn suspects(&self, host: usize, store: StoreId) -> &'static str {
        let status = self.hosts[host].app.as_ref();
        let status = status.and_then(|app| app.borrow().volumes().status(crate::metad::VOLUME));
        let suspect = status.is_some_and(|s| s.stores[&store].state == StoreState::Suspect);
        if suspect { "TRUE" } else { "FALSE" }
    }
}
