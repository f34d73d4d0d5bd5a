//! What a run did to one block, event by event, for the models in `tla/`.
//!
//! Stores and membership are those of the block's shard. A run is followed from the first attach to
//! the first thing that the model does not have, or to as many events as were asked for.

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

/// Why a run ends where a store cannot be looked into.
const HIDDEN: &str = "what a store holds cannot be seen";

/// Which model is to follow a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Model {
    /// `ResilverRecovery`: what the clients see, one after the other
    Resilver,
    /// `ReplicatedShard`: what the stores do, also for clients that were superseded
    Shard,
}

/// What a client has done, of which the models speak, with the stores of the block's shard.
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

/// Writes a run down, for one of the models.
#[derive(Debug)]
pub(crate) enum Recorder {
    Resilver(ResilverRecorder),
    Shard(ShardRecorder),
}

/// What is written down, and what both recorders need for it.
#[derive(Debug)]
struct Story {
    block: u64,
    events_max: usize,
    /// Records without their last bracket.
    lines: Vec<String>,
    /// Of the block's shard.
    stores: Vec<StoreId>,
    /// Writes in the order in which they were first sent.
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
            write!(line, ", {fields}").expect("a string takes all");
        }
        self.lines.push(line);
        if self.lines.len() >= self.events_max {
            self.ended = Some("long enough");
        }
    }

    fn end(&mut self, why: &'static str) {
        self.ended.get_or_insert(why);
    }

    fn name(&self, store: StoreId) -> String {
        let at = self.stores.iter().position(|s| *s == store);
        format!("\"s{}\"", at.expect("of the shard"))
    }

    fn store(&mut self, action: &str, store: StoreId) {
        let name = self.name(store);
        self.log(action, &format!("s |-> {name}"));
    }

    fn set(&self, members: &BTreeSet<StoreId>) -> String {
        let names: Vec<_> = members.iter().map(|s| self.name(*s)).collect();
        format!("m |-> {{{}}}", names.join(", "))
    }

    /// The number of a write; zero was never written.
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

    /// It wants to know what stores do.
    pub(crate) const fn needs_stores(&self) -> bool {
        matches!(self, Self::Shard(_))
    }

    pub(crate) const fn has_ended(&self) -> bool {
        self.story().ended.is_some()
    }

    /// The run, and why it ends.
    pub(crate) fn into_lines(mut self) -> (Vec<String>, &'static str) {
        if let Self::Shard(shard) = &mut self {
            shard.complete();
        }
        let story = self.story_mut();
        let lines = std::mem::take(&mut story.lines).into_iter();
        let why = story.ended.unwrap_or("all is told");
        (lines.map(|line| line + "]").collect(), why)
    }
}

/// What the program tells.
impl Sim {
    fn story(&mut self) -> Option<&mut Story> {
        let story = self.recorder.as_deref_mut().map(Recorder::story_mut);
        story.filter(|s| s.ended.is_none())
    }

    /// A host has the volume from now on.
    pub(crate) fn record_grant(&mut self, host: usize, isr: &BTreeSet<StoreId>) {
        self.resilver_grant(host, isr);
        self.shard_grant(host, isr);
    }

    /// What metad is restored from is no state of the models.
    pub(crate) fn record_restore(&mut self) {
        self.end_story("metad was restored from a backup");
    }

    /// A client of the models trusts nothing that was not flushed.
    pub(crate) fn record_take_over(&mut self) {
        self.end_story("a clientd takes over the device of another");
    }

    /// The models have one kind of client.
    pub(crate) fn record_upkeep(&mut self) {
        self.end_story("a storaged brings the volume up to date");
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

    /// A store begins a new life after one that did not end in order; what it has kept.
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

    /// A volume's event, before anybody else has seen it.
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

    /// `None`: about other shards, or told by other events.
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

    /// The number of the write that a store holds of the block, if it can be looked into.
    fn value_on(&mut self, store: Option<StoreId>) -> Option<usize> {
        let (story, store) = (self.recorder.as_ref()?.story(), store?);
        let volume = self.recorded();
        let (.., nsid) = volume.parts().find(|(_, other, _)| *other == store)?;
        let block = story.block;
        if self.with_store(store, |it| it.slice(nsid).is_none()) == Some(true) {
            return Some(story.number(0)); // not made anew yet
        }
        let value = self.peek(store, nsid, block, Generation(0)).ok()?; // it may be down
        Some(story.number(value))
    }

    /// A session of a host with a store of the shard began: whether it counts as suspect.
    fn suspects(&self, host: usize, store: StoreId) -> &'static str {
        let status = self.hosts[host].app.as_ref();
        let status = status.and_then(|app| app.borrow().volumes().status(crate::metad::VOLUME));
        let suspect = status.is_some_and(|s| s.stores[&store].state == StoreState::Suspect);
        if suspect { "TRUE" } else { "FALSE" }
    }
}
