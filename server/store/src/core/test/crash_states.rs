//! Enumerates crash states. At every point of a generated history, each subset of the non-durable writes is tried as
//! the result of a power cut. If there are too many subsets, a sample of the most revealing ones is used. The store
//! must open in each state, with all flushed data and without any data that was never written. No block whose
//! checksum was journaled may be doubtful, and no block that was known to be corrupt may be readable.
//!
//! `make crash STATES=n FIRST=seed` runs this test and prints statistics.

use super::device::Coin;
use super::world::{World, write, zero};
use super::{doubtful_blocks, generations, offload_histories};
use std::fmt::Write as _;
use std::iter;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// All subsets are tried for up to this many writes.
const ALL_SUBSETS_UPTO: usize = 5;
/// With more writes, the sample has: none, all, the completed writes, this many prefixes, this many of the newest
/// writes alone and omitted, and twice this many random subsets.
const OF_A_KIND: usize = 8;
/// In one of this many states, the power is cut again while the store opens.
const CUT_AGAIN_EVERY: u64 = 7;
/// In one of this many states, the workload continues after the crash and everything is read back.
const CONTINUE_EVERY: u64 = 997;
const STEPS: u64 = 150;
const BLOCKS: u64 = 1100;

/// Runs a seeded history of some steps, and calls the closure at each point at which the power may be cut.
type Script = fn(&mut World, u64, u64, &mut dyn FnMut(&World));

/// A kind of history, and the check that reads all of its data.
#[derive(Clone, Copy)]
struct Workload {
    script: Script,
    read_all: fn(&mut World),
}

/// Selects which of the non-durable writes survive.
#[derive(Clone, Copy, Debug)]
enum Survivors {
    /// The writes whose bit is set.
    Set(u64),
    /// The first writes, in order of completion and then of submission.
    Prefix(usize),
    /// All writes except one.
    Without(usize),
    /// Only one write.
    Only(usize),
    /// A random subset from this seed.
    Random(u64),
}

impl Survivors {
    /// Returns the selections to try for `writes` writes, of which the device has acknowledged the first `completed`.
    fn of(writes: usize, completed: usize, salt: u64) -> Vec<Self> {
        if writes <= ALL_SUBSETS_UPTO {
            return (0..1 << writes).map(Self::Set).collect();
        }
        let prefixes = (0..=OF_A_KIND).map(|nth| Self::Prefix(writes * nth / OF_A_KIND));
        let newest = writes - OF_A_KIND.min(writes)..writes;
        let singles = newest.flat_map(|i| [Self::Without(i), Self::Only(i)]);
        let coins = OF_A_KIND as u64..3 * OF_A_KIND as u64;
        let random = coins.map(|i| Self::Random(salt << 8 | i));
        let exact = iter::once(Self::Prefix(completed));
        exact.chain(prefixes).chain(singles).chain(random).collect()
    }

    fn chooser(self) -> impl FnMut() -> bool {
        let (mut coin, mut at) = (Coin(0), 0);
        if let Self::Random(seed) = self {
            coin = Coin(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
        }
        move || {
            let i = at;
            at += 1;
            match self {
                Self::Set(bits) => bits >> i & 1 == 1,
                Self::Prefix(count) => i < count,
                Self::Without(one) => i != one,
                Self::Only(one) => i == one,
                Self::Random(_) => coin.flip(),
            }
        }
    }
}

/// Totals over all histories.
#[derive(Debug, Default)]
struct Totals {
    histories: AtomicU64,
    points: AtomicU64,
    exhaustive_points: AtomicU64,
    states: AtomicU64,
    cut_again: AtomicU64,
    checkpoints: AtomicU64,
    unmarked: AtomicU64,
    verified: AtomicU64,
    merges: AtomicU64,
    backward_merges: AtomicU64,
    clones: AtomicU64,
    growths: AtomicU64,
    /// Extents added by growths that were in use at the end of a history.
    grown_used: AtomicU64,
}

/// Prints how to reproduce the current crash state if it is dropped during a panic.
struct ReproductionHint {
    seed: u64,
    point: u64,
    survivors: Survivors,
}

impl Drop for ReproductionHint {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "crash: history {} point {} {:?}; again: make crash STATES=1 FIRST={}",
                self.seed, self.point, self.survivors, self.seed
            );
        }
    }
}

fn world_for(seed: u64) -> World {
    // Some stores keep no checksums.
    let checksums = (!seed.is_multiple_of(5)).then_some(2);
    // Some have no checksum journal.
    let create = if seed % 11 >= 9 {
        World::without_journal
    } else {
        World::with
    };
    let mut world = create(32 << 20, BLOCKS, checksums);
    // Some devices cannot trim.
    world.can_trim = !seed.is_multiple_of(3);
    if seed % 7 >= 5 {
        world.disable_cache();
    }
    if seed % 13 % 3 == 1 {
        (1..3).for_each(|nsid| world.set_durable_checksums(nsid, true));
    }
    if seed.is_multiple_of(2) {
        fill_journal_almost_to_checkpoint(&mut world);
    }
    world
}

fn history(Workload { script, read_all }: Workload, seed: u64, totals: &Totals, wanted: u64) {
    let mut world = world_for(seed);
    let mut point = 0;
    let mut changed = u64::MAX;
    script(&mut world, seed, STEPS, &mut |world| {
        point += 1;
        // Skip this point if neither the device nor the acknowledged state has changed since the last one.
        if std::mem::replace(&mut changed, world.fingerprint()) == world.fingerprint() {
            return;
        }
        if totals.states.load(Relaxed) >= wanted && wanted > 1 {
            return;
        }
        totals.points.fetch_add(1, Relaxed);
        let writes = world.volatile_blocks();
        if writes <= ALL_SUBSETS_UPTO {
            totals.exhaustive_points.fetch_add(1, Relaxed);
        }
        for survivors in Survivors::of(writes, world.device.unflushed(), point) {
            let _here = ReproductionHint {
                seed,
                point,
                survivors,
            };
            let number = totals.states.fetch_add(1, Relaxed) + 1;
            let mut crashed = world.fork();
            if number.is_multiple_of(CUT_AGAIN_EVERY) {
                totals.cut_again.fetch_add(1, Relaxed);
                let completions = number / CUT_AGAIN_EVERY % 9;
                crashed.lose_power(survivors.chooser());
                crashed.crash_while_opening(completions, number);
            } else {
                crashed.cut(survivors.chooser());
            }
            let counts = crashed.core.counts();
            totals.verified.fetch_add(counts.blocks_verified, Relaxed);
            if number.is_multiple_of(CONTINUE_EVERY) {
                script(&mut crashed, seed + 1, 26, &mut |_| {});
                read_all(&mut crashed);
            }
        }
    });
    totals.histories.fetch_add(1, Relaxed);
    let counts = world.core.counts();
    totals.checkpoints.fetch_add(counts.checkpoints, Relaxed);
    totals.unmarked.fetch_add(counts.unmarked, Relaxed);
    totals.clones.fetch_add(world.clones().into(), Relaxed);
    totals
        .growths
        .fetch_add(world.core.growths().into(), Relaxed);
    let used = world.core.extents_used_of_growths();
    totals.grown_used.fetch_add(used, Relaxed);
    totals
        .merges
        .fetch_add(counts.cells_moved + counts.cells_copied, Relaxed);
    let backward = counts.cells_copied_backward;
    totals.backward_merges.fetch_add(backward, Relaxed);
}

/// Fills the journal with the other slice's changes.
fn fill_journal_almost_to_checkpoint(world: &mut World) {
    while world.has_journal_for(12) {
        world.ok(2, write(40, 1, true));
        world.ok(2, zero(32, 16, true));
    }
}

fn number(name: &str, otherwise: u64) -> u64 {
    let Ok(text) = std::env::var(name) else {
        return otherwise;
    };
    let parsed = text.parse();
    parsed.unwrap_or_else(|_| panic!("{name}={text}: expected a number"))
}

/// Checks at least `wanted` crash states, and prints and returns the totals.
fn enumerate(workload: Workload, wanted: u64) -> Totals {
    let next = AtomicU64::new(number("UBS_CRASH_FIRST", 1));
    let totals = Totals::default();
    let failed = Mutex::new(String::new());
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while totals.states.load(Relaxed) < wanted {
                    let seed = next.fetch_add(1, Relaxed);
                    let run =
                        std::panic::AssertUnwindSafe(|| history(workload, seed, &totals, wanted));
                    if std::panic::catch_unwind(run).is_err() {
                        let mut failed = failed.lock().expect("never held over a panic");
                        write!(failed, " {seed}").expect("to memory");
                        return;
                    }
                }
            });
        }
    });
    println!(
        "crash: {} states at {} points of {} histories with {} checkpoints, {} merges ({} backward), \
         {} clones, {} growths ({} extents of them in use) and {} regions unmarked; \
         all subsets at {} of the points; cut again while opening {} times; {} blocks verified",
        count(&totals.states),
        count(&totals.points),
        count(&totals.histories),
        count(&totals.checkpoints),
        count(&totals.merges),
        count(&totals.backward_merges),
        count(&totals.clones),
        count(&totals.growths),
        count(&totals.grown_used),
        count(&totals.unmarked),
        count(&totals.exhaustive_points),
        count(&totals.cut_again),
        count(&totals.verified),
    );
    let failed = failed.into_inner().expect("never held over a panic");
    assert!(failed.is_empty(), "histories that failed:{failed}");
    assert!(count(&totals.states) >= wanted);
    totals
}

fn count(counter: &AtomicU64) -> u64 {
    counter.load(Relaxed)
}

#[test]
fn every_crash_state_of_an_s3_slice_opens_with_all_flushed_data() {
    let workload = Workload {
        script: offload_histories::script,
        read_all: offload_histories::read_all,
    };
    enumerate(workload, number("UBS_CRASH_STATES", 4_000).div_ceil(2));
}

#[test]
fn every_crash_state_keeps_corrupt_blocks_and_guesses() {
    let workload = Workload {
        script: doubtful_blocks::script,
        read_all: generations::read_all,
    };
    enumerate(workload, number("UBS_CRASH_STATES", 4_000).div_ceil(4));
}

#[test]
fn every_crash_state_opens_with_all_flushed_data() {
    let wanted = number("UBS_CRASH_STATES", 4_000);
    let workload = Workload {
        script: generations::script,
        read_all: generations::read_all,
    };
    let totals = enumerate(workload, wanted);
    // One history yields a few thousand states, so only larger runs are sure to cover every feature.
    if wanted >= 20_000 {
        assert!(count(&totals.checkpoints) > 0 && count(&totals.merges) > 0);
        assert!(count(&totals.clones) > 0 && count(&totals.backward_merges) > 0);
        assert!(count(&totals.growths) > 0 && count(&totals.grown_used) > 0);
        assert!(count(&totals.unmarked) > 0 && count(&totals.verified) > 0);
    }
}
