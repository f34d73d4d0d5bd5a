//! A test harness that connects the replication core to fake stores and a fake metad. They answer at once, except for
//! the commands that a test holds back.

use super::script::{MS, Script, at, config, grant, members, range, write};
use super::store::{FakeStore, Message, Rng, blocks};
use crate::core::{
    Command, CommandId, Config, CopyId, Effect, Event, Fault, Grant, HostFault, HostOpKind,
    Members, OpId, Payload, Verdict,
};
use shardmap::generations::SnapshotStep;
use shardmap::units::{Generation, MembershipSeq};
use slice::recovery::BlockState;
use std::collections::{BTreeMap, VecDeque};

/// The value that [`Cluster::filled`] writes, and two later ones.
pub(super) const OLD: u64 = 1;
pub(super) const NEW: u64 = 2;
pub(super) const NEWER: u64 = 3;
/// The volume has this many regions, and the first blocks of each are filled.
pub(super) const REGIONS: u64 = 3;
pub(super) const FILLED_BLOCKS: u32 = 32;
/// A bound that detects a client which never comes to rest.
const STEPS_MAX: usize = 100_000;

type Filter = fn(usize, &Command) -> bool;

pub(super) struct Cluster {
    pub(super) client: Script,
    pub(super) stores: Vec<FakeStore>,
    /// What metad has recorded.
    pub(super) metad: Grant,
    pub(super) config: Config,
    pub(super) is_running: bool,
    /// Whether the storage servers learn of deleted snapshots, and drop them.
    pub(super) drops_snapshots: bool,
    is_held: Filter,
    pub(super) held: Vec<(CommandId, usize, Command)>,
    effects: VecDeque<Effect>,
    /// The value that each request writes, or has read from its first block.
    values: Vec<u64>,
    results: BTreeMap<OpId, Result<(), HostFault>>,
    copies: BTreeMap<(CopyId, u64), u64>,
    /// The value of each retained buffer.
    retained: Vec<u64>,
    rng: Rng,
}

impl Cluster {
    pub(super) fn with(mut metad: Grant, stores: Vec<FakeStore>) -> Self {
        metad.seq = MembershipSeq(1);
        // A command that is held back must not make its store slow.
        let config = Config {
            slow_ms: 0,
            ..config(1)
        };
        let mut cluster = Self {
            client: Script::with(config, metad.clone()),
            stores,
            metad,
            config,
            is_running: false,
            drops_snapshots: true,
            is_held: |_, _| false,
            held: Vec::new(),
            effects: VecDeque::new(),
            values: Vec::new(),
            results: BTreeMap::new(),
            copies: BTreeMap::new(),
            retained: Vec::new(),
            rng: Rng::new(1),
        };
        cluster.attach();
        cluster
    }

    /// Returns an attached volume whose data is settled, and whose write-intent bits stay set.
    pub(super) fn filled(stores: u16) -> Self {
        Self::with(
            grant(stores, REGIONS),
            (0..stores).map(|_| FakeStore::new()).collect(),
        )
        .fill()
    }

    pub(super) fn fill(mut self) -> Self {
        for start in (0..self.metad.map.size_blocks).step_by(1024) {
            let range = range(start, FILLED_BLOCKS);
            self.submit(HostOpKind::Write { range, fua: true }, OLD);
        }
        self.pass_ms(3_000);
        self.client.sent.clear();
        self
    }

    /// Starts a new client, and lets it wait for the members that are offline.
    pub(super) fn attach(&mut self) {
        assert!(!std::mem::replace(&mut self.is_running, true));
        self.metad.epoch.0 += 1;
        self.client = Script::with(self.config, self.metad.clone());
        self.metad.equal = None;
        self.retained.clear();
        self.step(Event::Start);
        if !self.client.machine.is_serving() {
            self.pass_ms(self.config.attach_wait_ms);
        }
        assert!(self.client.machine.is_serving());
    }

    /// Kills the client. The commands that are held back never arrive.
    pub(super) fn crash_host(&mut self) {
        self.is_running = false;
        self.held.clear();
        self.release();
    }

    pub(super) fn crash(&mut self, stores: &[usize]) {
        stores
            .iter()
            .for_each(|store| self.stores[*store].crash(&mut self.rng));
        self.disconnect(stores);
    }

    pub(super) fn stop(&mut self, store: usize) {
        self.stores[store].clean_stop();
        self.disconnect(&[store]);
    }

    pub(super) fn disconnect(&mut self, stores: &[usize]) {
        self.held.retain(|(_, to, _)| !stores.contains(to));
        self.step(Event::PathLost(members(stores)));
    }

    pub(super) fn start(&mut self, stores: &[usize]) {
        for store in stores {
            self.stores[*store].up = true;
            self.step(Event::PathUp(at(*store)));
        }
    }

    pub(super) fn crash_and_start(&mut self, stores: &[usize]) {
        self.crash(stores);
        self.start(stores);
    }

    /// Crashes the host and every store, and starts these stores again.
    pub(super) fn cut_power(&mut self, restarted: &[usize]) {
        self.crash_host();
        self.crash(&Vec::from_iter(0..self.stores.len()));
        self.start(restarted);
    }

    /// Corrupts the copy of a block that the head shows.
    pub(super) fn corrupt(&mut self, store: usize, block: u64) {
        let head = self.stores[store].generations.head;
        assert!(self.stores[store].corrupt(block, head, store as u64 + 1));
    }

    pub(super) fn snapshot(&mut self) -> Generation {
        let snapshot = self.metad.generations.head;
        self.metad.generations.begin(Generation(snapshot.0 + 1));
        self.step(Event::Generations(self.metad.generations.clone()));
        snapshot
    }

    /// Holds back the commands that match, and delivers those that no longer do.
    pub(super) fn hold(&mut self, is_held: Filter) {
        self.is_held = is_held;
        for (command, to, what) in std::mem::take(&mut self.held) {
            self.effects.push_back(Effect::Send {
                command,
                to: at(to),
                what,
            });
        }
        self.run();
    }

    pub(super) fn release(&mut self) {
        self.hold(|_, _| false);
    }

    /// Fails the commands that are held back, and holds back no more.
    pub(super) fn fail_held(&mut self, fault: Fault) {
        assert!(!self.held.is_empty());
        for (command, ..) in std::mem::take(&mut self.held) {
            self.effects.extend(self.client.fault(command, fault));
        }
        self.release();
    }

    pub(super) fn submit(&mut self, what: HostOpKind, value: u64) -> OpId {
        let op = OpId(self.values.len() as u64);
        self.values.push(value);
        self.step(Event::Host { op, what });
        op
    }

    fn value_mut(&mut self, op: OpId) -> &mut u64 {
        &mut self.values[usize::try_from(op.0).unwrap()]
    }

    /// Returns the value of a request, or `None` while it waits.
    pub(super) fn result(&mut self, op: OpId) -> Option<Result<u64, HostFault>> {
        let value = *self.value_mut(op);
        self.results.get(&op).map(|result| result.map(|()| value))
    }

    /// Writes a block with FUA, which must succeed at once.
    #[track_caller]
    pub(super) fn write(&mut self, block: u64, value: u64) {
        let op = self.submit(write(block, true), value);
        assert_eq!(self.result(op), Some(Ok(value)));
    }

    pub(super) fn begin_read(&mut self, block: u64) -> OpId {
        self.submit(HostOpKind::Read(range(block, 1)), u64::MAX)
    }

    #[track_caller]
    pub(super) fn read(&mut self, block: u64) -> Result<u64, HostFault> {
        let op = self.begin_read(block);
        self.result(op).expect("the read does not wait")
    }

    pub(super) fn pass_ms(&mut self, ms: u64) {
        let end = self.client.now + ms * MS;
        for _ in 0..STEPS_MAX {
            let next = self
                .client
                .armed
                .iter()
                .map(|(timer, due)| (due.0, *timer))
                .min();
            let Some((due, timer)) = next.filter(|(due, _)| *due <= end) else {
                self.client.now = end;
                return;
            };
            self.client.now = self.client.now.max(due);
            self.client.armed.remove(&timer);
            self.step(Event::Timer(timer));
        }
        panic!("time does not pass");
    }

    pub(super) fn step(&mut self, event: Event) {
        if self.is_running {
            self.effects.extend(self.client.step(event));
            self.run();
        }
    }

    fn run(&mut self) {
        for _ in 0..STEPS_MAX {
            let Some(effect) = self.effects.pop_front() else {
                return;
            };
            if let Some(event) = self.carry_out(effect) {
                self.effects.extend(self.client.step(event));
            }
        }
        panic!("the client does not come to rest");
    }

    fn carry_out(&mut self, effect: Effect) -> Option<Event> {
        match effect {
            Effect::Connect(to) if self.stores[to.index()].up => return Some(Event::PathUp(to)),
            Effect::Send { command, to, what } if (self.is_held)(to.index(), &what) => {
                self.held.push((command, to.index(), what))
            }
            Effect::Send { command, to, what } => {
                return Some(self.perform(command, to.index(), what));
            }
            Effect::Complete { op, result } => assert!(self.results.insert(op, result).is_none()),
            Effect::Retain { op, .. } => {
                let value = *self.value_mut(op);
                self.retained.push(value);
            }
            Effect::AskMetad { request, seq, isr } => {
                assert_eq!(seq, self.metad.seq);
                let seq = MembershipSeq(seq.0 + 1);
                (self.metad.seq, self.metad.isr) = (seq, isr);
                let verdict = Verdict::Committed { seq, isr };
                return Some(Event::Metad { request, verdict });
            }
            Effect::AskVerify {
                request,
                found,
                isr,
                ..
            } => {
                let seq = MembershipSeq(self.metad.epoch.lineage() << 48);
                (self.metad.seq, self.metad.isr, self.metad.verified) = (seq, isr, true);
                self.metad.generations = self.metad.generations.merge_found(&found.generations);
                let verdict = Verdict::Committed { seq, isr };
                return Some(Event::Metad { request, verdict });
            }
            Effect::Snapshot(snapshot, SnapshotStep::Deleted) => {
                self.metad.generations.snapshots.remove(&snapshot);
                return Some(Event::Generations(self.metad.generations.clone()));
            }
            Effect::Snapshot(snapshot, SnapshotStep::Complete { .. }) => {
                self.metad.generations.set_complete(snapshot)
            }
            Effect::Released(equal) => (self.is_running, self.metad.equal) = (false, equal),
            Effect::Failed(_) | Effect::AttachFailed(_) => panic!("{effect:?}"),
            _ => {}
        }
        None
    }

    fn perform(&mut self, command: CommandId, to: usize, what: Command) -> Event {
        if self.client.machine.revert_claim(at(to)).is_some() {
            let result = Err(Fault::Transient); // storaged closes the store
            return Event::Done { command, result };
        }
        let data = match what {
            Command::Write {
                range,
                from: Payload::Copy(copy),
                ..
            } => blocks(range)
                .map(|block| self.copies[&(copy, block)])
                .collect(),
            Command::Write {
                range,
                from: Payload::Host { op, .. },
                ..
            } => vec![*self.value_mut(op); range.blocks().0 as usize],
            Command::Write {
                range,
                from: Payload::Retained { buffer, .. },
                ..
            } => vec![self.retained[usize::try_from(buffer).unwrap()]; range.blocks().0 as usize],
            _ => Vec::new(),
        };
        let message = Message { what, data };
        let result =
            self.stores[to].perform(self.metad.epoch.0, &message, self.metad.map.size_blocks);
        if self.drops_snapshots && matches!(message.what, Command::CompleteSlice(_)) {
            self.stores[to].drop_deleted(&self.metad.generations); // as storaged does
        }
        if let (Command::Read { range, into, .. }, Ok((_, data))) = (message.what, &result) {
            match into {
                Payload::Copy(copy) => self.copies.extend(
                    blocks(range)
                        .zip(data)
                        .map(|(block, value)| ((copy, block), *value)),
                ),
                Payload::Host { op, first_block: 0 } => *self.value_mut(op) = data[0],
                _ => {}
            }
        }
        let result = result.map(|(answer, _)| answer);
        Event::Done { command, result }
    }

    pub(super) fn sent_to(&self, store: usize) -> impl Iterator<Item = &Command> {
        let sent = self.client.sent.iter();
        sent.filter(move |(to, _)| *to == store)
            .map(|(_, what)| what)
    }

    /// Returns the blocks whose digests a store was asked for.
    pub(super) fn compared(&self, store: usize) -> Vec<u64> {
        let compared = self.sent_to(store).flat_map(|what| match what {
            Command::Inspect(range, _) | Command::Hash(range, _) => blocks(*range),
            _ => 0..0,
        });
        compared.collect()
    }

    /// Returns the blocks that were copied to a store, in ascending order.
    pub(super) fn copied(&self, store: usize) -> Vec<u64> {
        let copied = self.sent_to(store).flat_map(|what| match what {
            Command::Write {
                range,
                from: Payload::Copy(_),
                ..
            } => blocks(*range),
            _ => 0..0,
        });
        let mut copied: Vec<_> = copied.collect();
        copied.sort_unstable();
        copied
    }

    /// Returns the blocks that any store has recorded as a guess.
    pub(super) fn guessed(&self) -> Vec<u64> {
        self.stores
            .iter()
            .flat_map(|store| &store.guesses)
            .map(|(block, _)| *block)
            .collect()
    }

    /// Checks that every store has a proven copy of this value, which a crash would not change.
    #[track_caller]
    pub(super) fn assert_proven(&mut self, block: u64, generation: Generation, value: u64) {
        for (index, store) in self.stores.iter_mut().enumerate() {
            assert_eq!(
                store.state_in(block, generation),
                BlockState::Proven,
                "store {index}"
            );
            assert_eq!(
                store.read(range(block, 1), generation),
                Ok(vec![value]),
                "store {index}"
            );
            assert_eq!(store.survivors(block, generation), [value], "store {index}");
        }
    }

    /// Lets the recovery finish. Checks that every store is in sync and has this value, and that the client sleeps.
    #[track_caller]
    pub(super) fn assert_recovers(&mut self, block: u64, value: u64) {
        self.release();
        self.pass_ms(15_000);
        assert_eq!(
            self.metad.isr,
            (0..self.stores.len()).map(at).collect::<Members>()
        );
        assert_eq!(self.metad.generations.pending(), None);
        assert!(!self.stores.iter().any(FakeStore::is_unchecked));
        assert_eq!(self.client.armed, BTreeMap::new());
        self.assert_proven(block, self.metad.generations.head, value);
        assert_eq!(self.read(block), Ok(value));
    }
}
