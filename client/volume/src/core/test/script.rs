//! A test harness that drives the replication core step by step, so that tests can check its exact effects.

use crate::core::{
    Answer, Command, CommandId, Config, Effect, Event, Fault, Grant, HostFault, HostOpKind,
    Members, OpId, Outbox, Position, PresentBlocks, Replicator, RequestId, SliceStatus, Timer,
    TraceEvent, Verdict,
};
use shardmap::dirty::{BlockSet, RegionSet};
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::map::{Layout, Shape, VolumeMap};
use shardmap::replica_set::ReplicaSet;
use shardmap::units::{
    BlockRange, Blocks, EXTENT_BLOCKS, Epoch, Generation, Incarnation, Lba, MembershipSeq, Moment,
    RegionIndex, ReplicaId, WriteTick,
};
use slice::recovery::{BlockReport, BlockState, WrittenSet};
use std::collections::BTreeMap;

pub(super) const MS: u64 = 1_000_000;

/// The state that a scripted store reports.
#[derive(Clone, Debug)]
pub(super) struct ScriptedStore {
    pub(super) incarnation: u64,
    pub(super) stamp: (u64, Members),
    pub(super) incomplete: bool,
    pub(super) has_parent: Option<bool>,
    /// 0: the store does not report it.
    pub(super) size_blocks: u64,
    pub(super) marks: Vec<u32>,
    /// The blocks that presence queries report.
    pub(super) present: Vec<BlockRange>,
    /// Those of them that it reports as zeroed.
    pub(super) zeroed: Vec<BlockRange>,
    pub(super) space: slice::StoreSpace,
    pub(super) generations: VolumeGenerations,
    /// The numbers of the 64 KiB chunks whose digests differ from those of the other stores.
    pub(super) differs: Vec<u64>,
    pub(super) offloaded: Generation,
    /// False for a store of release 0.3. Otherwise its recent and changed blocks are its marked regions.
    pub(super) tracks_blocks: bool,
    /// The state of the blocks whose reads fail with a medium error.
    pub(super) bad_state: BlockState,
}

/// A replication core with scripted stores. Each step returns its effects, except traces, timers and takeover state,
/// which are collected in fields.
pub(super) struct Script {
    pub(super) machine: Replicator,
    pub(super) now: u64,
    pub(super) stores: Vec<ScriptedStore>,
    pub(super) traced: Vec<TraceEvent>,
    pub(super) takeover_state: BTreeMap<Position, Incarnation>,
    /// Every command sent so far, with its receiver.
    pub(super) sent: Vec<(usize, Command)>,
    pub(super) armed: BTreeMap<Timer, Moment>,
}

pub(super) fn at(index: usize) -> Position {
    Position::new(index)
}

pub(super) fn members(of: &[usize]) -> Members {
    of.iter().copied().map(at).collect()
}

pub(super) fn range(start: u64, blocks: u32) -> BlockRange {
    BlockRange::new(Lba(start), Blocks(blocks)).unwrap()
}

/// Returns the answer of a store with these blocks to a presence query.
pub(super) fn presence(present: &[BlockRange], from: RegionIndex, regions: u32) -> PresentBlocks {
    let mut all = BlockSet::new();
    present.iter().for_each(|range| all.insert(*range));
    let window = range(u64::from(from.0) * 1024, regions * 1024);
    let later = all.first_run(window.end(), 1);
    PresentBlocks {
        blocks: all.take(window),
        next: later.and_then(|run| run.regions().next()),
        zeroed: BlockSet::new(),
    }
}

pub(super) fn write(start: u64, fua: bool) -> HostOpKind {
    HostOpKind::Write {
        range: range(start, 1),
        fua,
    }
}

pub(super) fn discard(start: u64, blocks: u32) -> HostOpKind {
    HostOpKind::Zero {
        range: range(start, blocks),
        deallocate: true,
        fua: false,
    }
}

pub(super) fn done(op: u64) -> Effect {
    let (op, result) = (OpId(op), Ok(()));
    Effect::Complete { op, result }
}

pub(super) fn failed(op: u64, reason: HostFault) -> Effect {
    let (op, result) = (OpId(op), Err(reason));
    Effect::Complete { op, result }
}

/// Builds the effect that asks metad for this in-sync set, based on version `seq`.
pub(super) fn ask(request: u64, seq: u64, isr: &[usize]) -> Effect {
    Effect::AskMetad {
        request: RequestId(request),
        seq: MembershipSeq(seq),
        isr: members(isr),
    }
}

pub(super) fn any(_: &Command) -> bool {
    true
}

pub(super) fn is_write(what: &Command) -> bool {
    matches!(what, Command::Write { .. })
}

pub(super) fn is_read(what: &Command) -> bool {
    matches!(what, Command::Read { .. })
}

pub(super) fn is_inspect(what: &Command) -> bool {
    matches!(what, Command::Inspect(..))
}

/// Returns the commands among the effects.
pub(super) fn sends(effects: &[Effect]) -> Vec<(CommandId, usize, &Command)> {
    let sent = |e| {
        if let &Effect::Send {
            command,
            to,
            ref what,
        } = e
        {
            Some((command, to.index(), what))
        } else {
            None
        }
    };
    effects.iter().filter_map(sent).collect()
}

/// Returns the generation tags of the writes and write-zeroes among the effects.
pub(super) fn tags(effects: &[Effect]) -> Vec<u32> {
    let tag = |(_, _, what): (CommandId, usize, &Command)| {
        if let Command::Write { generation, .. } | Command::Zero { generation, .. } = what {
            Some(generation.0)
        } else {
            None
        }
    };
    sends(effects).into_iter().filter_map(tag).collect()
}

/// Returns the ID of the only command to a store that matches `fits`.
pub(super) fn command_to(
    effects: &[Effect],
    store: usize,
    fits: impl Fn(&Command) -> bool,
) -> CommandId {
    let fitting = sends(effects)
        .into_iter()
        .filter(|(_, to, what)| *to == store && fits(what));
    let ids: Vec<_> = fitting.map(|(id, _, _)| id).collect();
    let [id] = ids[..] else {
        panic!("{} such commands to {store} in {effects:?}", ids.len())
    };
    id
}

/// Returns a grant for a volume in which every store holds every shard.
pub(super) fn grant(stores: u16, shards: u64) -> Grant {
    let map = VolumeMap {
        size_blocks: shards * 1024,
        shape: Shape {
            shard_blocks: 1024,
            stride: stores,
            replicas: u8::try_from(stores).unwrap(),
            layout: Layout::Ring,
        },
        stores: (1..=u32::from(stores)).map(ReplicaId).collect(),
        replica_sets: Vec::new(),
        desired_replicas: 0,
        desired_stride_factor: 0,
        strides_apart: false,
    };
    Grant {
        map,
        epoch: Epoch(4),
        seq: MembershipSeq(0),
        isr: (0..usize::from(stores)).map(at).collect(),
        verified: true,
        declared_lost: Members::EMPTY,
        takeover: None,
        equal: None,
        generations: VolumeGenerations::default(),
    }
}

/// Returns generations with these complete snapshots, and the next number as the head.
pub(super) fn complete_snapshots(snapshots: &[u32]) -> VolumeGenerations {
    let head = snapshots.last().map_or(1, |newest| newest + 1);
    VolumeGenerations::of(
        head,
        snapshots.iter().map(|s| (*s, SnapshotState::Complete)),
    )
}

/// Returns a grant for a volume with `full` full replicas and an S3 slice in the next slot. All are in sync.
pub(super) fn grant_with_s3(full: u16, snapshots: &[u32]) -> Grant {
    let mut granted = grant(full, 1);
    granted
        .map
        .assign_slot(full, ReplicaId(u32::from(full) + 1), ReplicaSet::S3);
    granted.isr.insert(at(full.into()));
    granted.generations = complete_snapshots(snapshots);
    granted
}

/// Returns a configuration that disables the periodic clearing of write-intent bits.
pub(super) fn config(min_in_sync: u32) -> Config {
    Config {
        min_in_sync,
        stable_period_ms: 0,
        ..Config::default()
    }
}

impl Script {
    pub(super) fn new(stores: u16) -> Self {
        Self::sized(stores, 1)
    }

    pub(super) fn sized(stores: u16, shards: u64) -> Self {
        Self::with(config(1), grant(stores, shards))
    }

    pub(super) fn with(config: Config, grant: Grant) -> Self {
        let scripted = ScriptedStore {
            incarnation: 1,
            stamp: (0, Members::EMPTY),
            incomplete: false,
            has_parent: Some(false),
            size_blocks: 0,
            marks: Vec::new(),
            present: Vec::new(),
            zeroed: Vec::new(),
            space: slice::StoreSpace::Ample,
            generations: VolumeGenerations::default(),
            differs: Vec::new(),
            offloaded: Generation(0),
            tracks_blocks: true,
            bad_state: BlockState::Corrupt,
        };
        Self {
            stores: vec![scripted; grant.map.stores.len()],
            machine: Replicator::new(config, grant),
            now: 0,
            traced: Vec::new(),
            takeover_state: BTreeMap::new(),
            sent: Vec::new(),
            armed: BTreeMap::new(),
        }
    }

    /// Returns a script for [`grant_with_s3`]. The S3 slice has offloaded the first snapshot.
    pub(super) fn with_s3(config: Config, full: u16, snapshots: &[u32]) -> Self {
        let mut script = Self::with(config, grant_with_s3(full, snapshots));
        for store in &mut script.stores {
            store.generations = complete_snapshots(snapshots);
        }
        script.stores[usize::from(full)].offloaded = Generation(snapshots[0]);
        script
    }

    /// Returns an attached volume with a session on every store.
    pub(super) fn attached(stores: u16) -> Self {
        Self::new(stores).attach()
    }

    pub(super) fn attach(self) -> Self {
        let mut script = self;
        script.step(Event::Start);
        let mut last = Vec::new();
        for store in 0..script.stores.len() {
            last = script.open(store);
        }
        assert_eq!(last, [Effect::Attached]);
        script
    }

    pub(super) fn step(&mut self, event: Event) -> Vec<Effect> {
        let mut out = Outbox::default();
        self.machine.step(Moment(self.now), event, &mut out);
        let mut effects = Vec::new();
        for effect in out.drain() {
            if let Effect::Send { to, what, .. } = &effect {
                self.sent.push((to.index(), what.clone()));
            }
            if let Effect::Trace(event) = effect {
                self.traced.push(event);
            } else if let Effect::Arm { timer, at } = effect {
                self.armed.insert(timer, at);
            } else if let Effect::SaveTakeoverState(map) = effect {
                self.takeover_state = map;
            } else {
                effects.push(effect);
            }
        }
        effects
    }

    pub(super) fn host(&mut self, op: u64, what: HostOpKind) -> Vec<Effect> {
        self.step(Event::Host { op: OpId(op), what })
    }

    pub(super) fn timer(&mut self, timer: Timer) -> Vec<Effect> {
        self.step(Event::Timer(timer))
    }

    pub(super) fn answer(&mut self, command: CommandId, answer: Answer) -> Vec<Effect> {
        self.step(Event::Done {
            command,
            result: Ok(answer),
        })
    }

    pub(super) fn fault(&mut self, command: CommandId, fault: Fault) -> Vec<Effect> {
        self.step(Event::Done {
            command,
            result: Err(fault),
        })
    }

    pub(super) fn committed(&mut self, request: u64, seq: u64, isr: &[usize]) -> Vec<Effect> {
        self.step(Event::Metad {
            request: RequestId(request),
            verdict: Verdict::Committed {
                seq: MembershipSeq(seq),
                isr: members(isr),
            },
        })
    }

    /// Connects a store and answers the commands that open its session. Returns the effects of the last answer.
    pub(super) fn open(&mut self, store: usize) -> Vec<Effect> {
        let sent = self.step(Event::PathUp(at(store)));
        self.answer_opening(store, &sent)
    }

    pub(super) fn answer_opening(&mut self, store: usize, sent: &[Effect]) -> Vec<Effect> {
        let open = command_to(sent, store, |c| matches!(c, Command::OpenSlice { .. }));
        let incarnation = Incarnation(self.stores[store].incarnation);
        let sent = self.answer(open, Answer::Opened(incarnation));
        let state = command_to(&sent, store, |c| matches!(c, Command::SliceState));
        let status = self.stores[store].status();
        let mut sent = self.answer(state, Answer::Status(status));
        if let [(id, _, Command::ReadGenerations)] = sends(&sent)[..] {
            let generations = self.stores[store].generations.clone();
            sent = self.answer(id, Answer::Generations(generations));
        }
        if self.stores[store].marks.is_empty() {
            return sent;
        }
        while let [
            (
                id,
                to,
                what @ (Command::ReadMarks { .. }
                | Command::ReadWritten {
                    set: WrittenSet::Recent,
                    ..
                }),
            ),
        ] = sends(&sent)[..]
            && to == store
        {
            sent = self.answer(id, self.stores[store].reply(what));
        }
        sent
    }

    /// Answers every command with success until no more are sent. Returns all other effects, except the release of copy
    /// buffers.
    pub(super) fn serve(&mut self, effects: Vec<Effect>) -> Vec<Effect> {
        self.serve_except(effects, |_, _| false)
    }

    /// Like `serve`, but leaves the commands that match `is_held` unanswered, and returns them with the other effects.
    pub(super) fn serve_except(
        &mut self,
        effects: Vec<Effect>,
        is_held: impl Fn(usize, &Command) -> bool,
    ) -> Vec<Effect> {
        let (mut todo, mut rest) = (effects, Vec::new());
        while !todo.is_empty() {
            let mut next = Vec::new();
            for effect in todo {
                if let Effect::Send { command, to, what } = &effect
                    && !is_held(to.index(), what)
                {
                    let answer = self.stores[to.index()].reply(what);
                    next.extend(self.answer(*command, answer));
                } else if !matches!(effect, Effect::DropCopy(_)) {
                    rest.push(effect);
                }
            }
            todo = next;
        }
        rest
    }

    /// Answers the pings and returns all other effects.
    pub(super) fn answer_pings(&mut self, effects: Vec<Effect>) -> Vec<Effect> {
        let mut rest = Vec::new();
        for effect in effects {
            if let Effect::Send { command, to, what } = &effect
                && *what == Command::SliceState
            {
                let status = self.stores[to.index()].status();
                rest.extend(self.answer(*command, Answer::Status(status)));
            } else {
                rest.push(effect);
            }
        }
        rest
    }

    /// Runs a host request while all stores answer with success. Returns the remaining effects, such as its completion.
    pub(super) fn run(&mut self, op: u64, what: HostOpKind) -> Vec<Effect> {
        let effects = self.host(op, what);
        self.serve(effects)
    }

    /// Disconnects a member, lets its grace period expire, and has metad commit its removal.
    pub(super) fn lose(&mut self, store: usize, (request, seq): (u64, u64), isr: &[usize]) {
        self.step(Event::PathLost(Members::one(at(store))));
        self.now += 300 * MS;
        let ping = self.timer(Timer::Grace(at(store)));
        let asked = self.answer_pings(ping);
        assert!(matches!(asked[..], [Effect::AskMetad { .. }]), "{asked:?}");
        let stamps = self.committed(request, seq, isr);
        self.serve(stamps);
    }
}

impl ScriptedStore {
    pub(super) fn status(&self) -> SliceStatus {
        SliceStatus {
            incarnation: Incarnation(self.incarnation),
            incomplete: self.incomplete,
            has_parent: self.has_parent,
            stamp_seq: MembershipSeq(self.stamp.0),
            stamp_isr: self.stamp.1,
            mark_count: u32::try_from(self.marks.len()).unwrap(),
            head: self.generations.head,
            snapshot_count: u32::try_from(self.generations.snapshots.len()).unwrap(),
            size_blocks: self.size_blocks,
            offloaded: self.offloaded,
            tracks_blocks: self.tracks_blocks,
            space: self.space,
            ..SliceStatus::default()
        }
    }

    pub(super) fn mark_set(&self) -> RegionSet {
        self.marks.iter().copied().map(RegionIndex).collect()
    }

    fn digest(&self, range: BlockRange) -> u64 {
        let chunk = range.start().0 / u64::from(EXTENT_BLOCKS);
        u64::from(self.differs.contains(&chunk))
    }

    /// Returns the successful answer to a command.
    pub(super) fn reply(&self, what: &Command) -> Answer {
        match what {
            Command::Read { into, .. } => match into {
                crate::core::Payload::Host { .. }
                | crate::core::Payload::Retained { .. }
                | crate::core::Payload::Discard => Answer::Done,
                crate::core::Payload::Copy(_) => Answer::Copied { zero_blocks: 0 },
            },
            Command::ReadGenerations => Answer::Generations(self.generations.clone()),
            Command::OpenSlice { .. } => Answer::Opened(Incarnation(self.incarnation)),
            Command::SliceState => Answer::Status(self.status()),
            Command::Tick => Answer::Tick(WriteTick(1)),
            Command::ClearMarks { .. } => Answer::MarksLeft(0),
            Command::ReadMarks { .. } => Answer::Marks(self.mark_set(), None),
            Command::ReadPresence { from, regions, .. } => Answer::Presence(PresentBlocks {
                zeroed: presence(&self.zeroed, *from, *regions).blocks,
                ..presence(&self.present, *from, *regions)
            }),
            Command::Hash(range, _) => {
                let chunks = range.split_at_multiples(EXTENT_BLOCKS);
                Answer::Hashes(chunks.map(|chunk| self.digest(chunk)).collect())
            }
            Command::Inspect(range, _) => {
                let report = |block| BlockReport {
                    state: BlockState::Proven,
                    checksum: 1,
                    digest: self.digest(block),
                };
                Answer::Inspected(range.split_at_multiples(1).map(report).collect())
            }
            Command::ReadWritten { .. } => {
                let mut blocks = BlockSet::new();
                self.mark_set()
                    .iter()
                    .for_each(|region| blocks.insert_region(region, u64::MAX));
                Answer::Presence(PresentBlocks {
                    blocks,
                    next: None,
                    zeroed: BlockSet::new(),
                })
            }
            _ => Answer::Done,
        }
    }
}
