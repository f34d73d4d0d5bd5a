//! Generates histories that control when a checkpoint starts, captures each page, and commits.
//!
//! They check the invariant of recovery: *whenever all changes are journaled, an open finds exactly the slices,
//! generations and cells that are in memory*. At other moments, a power cut must leave what the reference model allows.
//!
//! A history uses few blocks and a random subset of the operations, so that pages and extents are often reused.
//! `UBS_HISTORY=seed` runs one history and prints its operations.

use super::commands::{preallocate, reserve};
use super::device::Coin;
use super::offload_histories;
use super::ops::{self, At, BLOCKS, Op, Stalled};
use super::world::{World, create, spec};
use crate::core::io::Command;
use crate::core::{Core, CoreCounts};
use proptest::prelude::ProptestConfig;
use proptest::test_runner::RngSeed;
use std::collections::BTreeSet;

const ROUNDS: u32 = 10;

#[derive(Clone, Copy, Debug)]
enum Kind {
    Write,
    Zero,
    Snapshot,
    Drop,
    Clone,
    Flatten,
    Create,
    Remove,
    Capture,
    Timer,
    Other,
    S3,
}

/// The kinds of operations of every history. A repetition makes one more likely.
const KINDS: [Kind; 16] = [
    Kind::Write,
    Kind::Write,
    Kind::Write,
    Kind::Zero,
    Kind::Snapshot,
    Kind::Snapshot,
    Kind::Drop,
    Kind::Drop,
    Kind::Clone,
    Kind::Flatten,
    Kind::Create,
    Kind::Remove,
    Kind::Remove,
    Kind::Capture,
    Kind::Timer,
    Kind::Other,
];

/// The life of a volume. Random operations seldom get this far, so histories also contain parts of this sequence.
const LIFE_CYCLE: [Kind; 10] = [
    Kind::Create,
    Kind::Write,
    Kind::Snapshot,
    Kind::Snapshot,
    Kind::Write,
    Kind::Clone,
    Kind::Flatten,
    Kind::Flatten,
    Kind::Drop,
    Kind::Remove,
];

/// Describes what an open must reproduce, with one line for each slice and each cell.
fn durable_state(core: &Core) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for (nsid, it) in &core.slices {
        let reserved = core.has_checksum_journal().then_some(it.reserved_bytes);
        let slice = (
            it.spec,
            it.epoch,
            it.stamp,
            it.incomplete,
            it.held,
            reserved,
        );
        lines.insert(format!("{slice:?} {:?} {:?}", it.generations, it.marks));
        for (number, leaf) in &it.leaves {
            for index in 0..leaf.extents() {
                let (extent, cells) = (
                    it.extent_number(*number, index),
                    leaf.cells(index, u32::MAX),
                );
                lines.extend(cells.map(|cell| format!("slice {nsid} extent {extent}: {cell:?}")));
            }
        }
    }
    lines
}

/// Checks the invariant of recovery on an idle store.
fn check_recovery(world: &World) {
    assert!(world.core.flusher.is_settled() && world.core.journal.is_idle());
    let mut copy = world.fork();
    copy.lose_power(|| false);
    copy.open_read_only();
    assert_eq!(copy.failed, None);
    let (memory, disk) = (durable_state(&world.core), durable_state(&copy.core));
    assert!(
        memory == disk,
        "only in memory: {:#?}\nonly on the disk: {:#?}",
        Vec::from_iter(memory.difference(&disk)),
        Vec::from_iter(disk.difference(&memory))
    );
}

/// Gives all but a few extents to a slice that the model does not know.
fn fill_except(world: &mut World, free: u32) {
    let (nsid, blocks) = (world.new_nsid(), (world.core.space.free() - free) * 16);
    world.ok(nsid, create(spec(nsid, blocks.into())));
    world.open_session(nsid);
    world.ok(nsid, preallocate(0, blocks, true));
    world.model.remove(nsid);
}

struct History {
    seed: u64,
    world: World,
    coin: Coin,
    /// The kinds of operations that this history uses.
    kinds: Vec<Kind>,
    /// The next step of [`LIFE_CYCLE`].
    stage: usize,
    /// Requests go to this many extents, and to this many blocks of each.
    spread: u32,
    /// The slice that most operations address.
    focus: u32,
    is_traced: bool,
}

impl Drop for History {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("to repeat this history, set UBS_HISTORY={}", self.seed);
        }
    }
}

impl History {
    fn new(seed: u64, is_traced: bool) -> Self {
        let mut coin = Coin(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
        let mut one_in = |count: u64| (coin.next() >> 32).is_multiple_of(count);
        let new = if one_in(8) {
            World::without_journal
        } else {
            World::with
        };
        let mut world = new(32 << 20, BLOCKS, (!one_in(5)).then_some(2));
        if one_in(5) {
            world.disable_cache();
        }
        if seed.is_multiple_of(3) && world.core.has_checksum_journal() {
            (1..3).for_each(|nsid| world.set_durable_checksums(nsid, true));
        }
        while world.new_nsid() < offload_histories::SLICE {}
        let mut kinds = Vec::from_iter(
            KINDS
                .into_iter()
                .filter(|_| !one_in(3))
                .chain([Kind::Write]),
        );
        if one_in(8) {
            offload_histories::prepare(&mut world, &mut |_| {});
            kinds.extend([Kind::S3; 12]);
        } else if one_in(6) {
            fill_except(&mut world, 3);
        }
        let spread = if one_in(2) { 2 } else { 5 };
        Self {
            seed,
            world,
            coin,
            kinds,
            spread,
            focus: 0,
            stage: 0,
            is_traced,
        }
    }

    fn below(&mut self, limit: u32) -> u32 {
        u32::try_from(self.coin.next() >> 32).unwrap() % limit
    }

    fn apply(&mut self, op: Op) {
        if self.is_traced {
            println!("{op:?}");
        }
        ops::apply(&mut self.world, op);
    }

    fn choose(&mut self, kind: Kind) -> Op {
        let (nsid, nth) = (self.focus, self.below(420) as usize);
        let extent = [0, 1, 64, 2, 3][self.below(self.spread) as usize];
        let start = u64::from(extent * 16 + self.below(self.spread));
        let at = At {
            nsid,
            start,
            blocks: 1 + self.below(4) / 3,
        };
        let (fua, pending) = (self.below(2) == 0, self.below(2) == 0);
        let submit = |world: &World, command| Op::Submit(ops::slice(world, nsid), command);
        match kind {
            Kind::Write => Op::Write { at, fua, pending },
            Kind::Zero => Op::Zero { at, fua, pending },
            Kind::Snapshot
                if self
                    .world
                    .model
                    .pending(ops::slice(&self.world, nsid))
                    .is_some() =>
            {
                Op::EndPending { nsid }
            }
            Kind::Snapshot => Op::Begin { nsid },
            Kind::Drop => Op::Drop { nsid, nth },
            Kind::Clone => Op::Clone { nsid, nth },
            Kind::Flatten => Op::Flatten { nth },
            Kind::Create => Op::Create,
            Kind::Remove => Op::Remove { nsid },
            Kind::Capture => Op::CapturePage { nth },
            Kind::Timer => Op::Timer,
            Kind::Other => match self.below(8) {
                0 => submit(&self.world, preallocate(start, 1, fua)),
                1 => submit(&self.world, reserve(extent.into())),
                2 => Op::GrowSlice { nsid },
                3 => Op::GrowStore,
                4 => Op::EnableJournal,
                5 => Op::ScrubMetadata,
                6 => Op::Flush { nsid },
                _ => Op::Read { at, nth },
            },
            Kind::S3 => Op::S3 {
                random: self.coin.next() >> 16,
            },
        }
    }

    fn advance(&mut self, stalled: Stalled, count: usize) {
        let nth = self.below(420) as usize;
        self.apply(Op::Advance {
            stalled,
            nth,
            count,
        });
    }

    fn next_in_cycle(&mut self) -> Kind {
        self.stage += 1;
        let kind = LIFE_CYCLE[(self.stage - 1) % LIFE_CYCLE.len()];
        let is_omitted = matches!(kind, Kind::Write | Kind::Clone) && self.below(3) == 0;
        if is_omitted { Kind::Timer } else { kind }
    }

    fn random_kind(&mut self) -> Kind {
        if self.below(6) == 0 {
            self.focus = self.below(420);
        }
        let nth = self.below(1 << 16) as usize;
        self.kinds[nth % self.kinds.len()]
    }

    /// Runs fewer than `limit` operations. Most of them proceed as far as they can before the next one.
    fn run_ops(&mut self, limit: u32, stalled: Stalled) {
        let follows_cycle = self.below(2) == 0;
        for _ in 0..self.below(if follows_cycle { 6 } else { limit }) {
            let kind = if follows_cycle {
                self.next_in_cycle()
            } else {
                self.random_kind()
            };
            let op = self.choose(kind);
            self.apply(op);
            if matches!(kind, Kind::Create) {
                self.focus = u32::try_from(ops::slices(&self.world).len() - 1).unwrap();
            }
            let count = [0, 1, 3].get(self.below(10) as usize).copied();
            self.advance(stalled, count.unwrap_or(usize::MAX));
        }
    }

    /// Runs operations before and during one checkpoint, which usually commits before their last records are durable.
    fn run_checkpoint(&mut self) {
        self.run_ops(16, Stalled::Nothing);
        if self.below(4) == 0 {
            self.run_ops(6, Stalled::Journal);
        }
        if self.below(2) == 0 {
            // Any subset of the pages can be part of a checkpoint.
            self.apply(Op::StartCheckpoint);
            self.advance(Stalled::Nothing, usize::MAX);
            let mask = self.coin.next();
            self.apply(Op::DirtyPages { mask });
        }
        self.apply(Op::StartCheckpoint);
        // An open can repair the checkpoint of an old release only if the journal has kept up with it.
        if self.below(4) == 0 {
            self.apply(Op::UseOldCaptureRules);
            self.run_ops(16, Stalled::Checkpoint);
            self.run_ops(16, Stalled::Checkpoint);
            self.advance(Stalled::Checkpoint, usize::MAX);
        } else {
            self.run_ops(16, Stalled::Checkpoint);
            self.run_ops(16, Stalled::Both);
        }
        let count = if self.below(6) == 0 {
            self.below(30) as usize
        } else {
            usize::MAX
        };
        self.advance(Stalled::Journal, count);
    }

    fn run_round(&mut self) -> CoreCounts {
        self.run_checkpoint();
        let counts = std::mem::take(&mut self.world.core.counts);
        let (kill, seed) = (self.below(4) == 0, self.coin.next());
        match self.below(6) {
            0 => self.apply(Op::Crash { kill, seed }),
            1 => self.world.fork().crash(kill, seed),
            _ => self.world.fork().cut(|| false),
        }
        self.world.settle();
        match self.below(12) {
            0 => self.apply(Op::Stop),
            1 => self.apply(Op::Clean { nsid: 0 }),
            _ => {}
        }
        while !self.world.core.flusher.is_settled() {
            self.world.ok(1, Command::Flush);
        }
        check_recovery(&self.world);
        counts
    }
}

#[test]
fn an_open_finds_the_state_in_memory_wherever_a_checkpoint_captures_each_page() {
    let run = |seed, is_traced| {
        let mut history = History::new(seed, is_traced);
        Vec::from_iter((0..ROUNDS).map(|_| history.run_round()))
    };
    if let Ok(seed) = std::env::var("UBS_HISTORY") {
        run(seed.parse().expect("UBS_HISTORY is a number"), true);
        return;
    }
    let config = ProptestConfig::default();
    let first = match config.rng_seed {
        RngSeed::Fixed(seed) => seed << 20,
        RngSeed::Random => 0,
    };
    let seeds = first..first + 2 * u64::from(config.cases.max(64));
    let counts = Vec::from_iter(seeds.flat_map(|seed| run(seed, false)));
    let sum = |of: fn(&CoreCounts) -> u64| counts.iter().map(of).sum::<u64>();
    let reached = [
        sum(|it| it.checkpoints),
        sum(|it| it.cells_moved),
        sum(|it| it.cells_copied),
        sum(|it| it.cells_relocated),
        sum(|it| it.extents_recycled),
    ];
    println!("{reached:?}");
    assert!(!reached.contains(&0), "{reached:?}");
}
