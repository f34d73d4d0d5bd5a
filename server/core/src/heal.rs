//! Decides which blocks of this server's stores are repaired next (ADR 0011). This module performs no IO;
//! `server/shell/src/heal.rs` does.
//!
//! One repair runs at a time, which limits the reads in flight. A pause after each limits the rate.
//!
//! ```text
//! idle --> inspect locally --> look up replicas --> inspect replicas, fetch and rewrite --> set checksums --> removed
//!             | intact or freed     | no answer        | no suitable copy
//!             v                     v                  v
//!          removed               retry later        retry later
//! ```
//!
//! A *finding* is a block that cannot be read, or a window that has blocks without a checksum. A finding that cannot be
//! repaired is retried with exponential backoff.

mod evidence;
mod repair;
mod replicas;
mod steps;

pub use self::evidence::PeerAnswer;
pub use self::replicas::{BlockLocation, Replica, Replicas};
pub use self::steps::{FetchResult, Inspection, Step};

use self::evidence::{BLANK_S3, BUSY, OTHER_GUESSES, OTHER_HEALS, UNREADABLE, UNSETTLED, Waited};
use self::repair::{Repair, Results};
use control_state::CorruptSlice;
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::{Blocks, Generation, Lba, Moment, Nsid, VolumeId};
use slice::recovery::{BlockState, INSPECT_BLOCKS_MAX};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use store::{BadBlock, HealOutcome, HealSource};
use volume::limits::UNREADABLE_WAIT_MS;

/// The maximum number of bad blocks, and of windows, that are remembered per store. The next scrub finds the others.
pub const FINDINGS_MAX: usize = 1024;
/// The age at which an irreparable block may be evicted from a full list. A flatten has had time to record it as lost.
const EVICTION_AGE_MS: u64 = 2 * UNREADABLE_WAIT_MS.1;
/// How long healing waits after a host's read has found a corrupt block, because the host rewrites the block if it can.
pub const LEFT_TO_HOST_MS: u64 = 10_000;
/// The first and the longest delay before a failed repair is retried.
const BACKOFF_MS: (u64, u64) = (5_000, 300_000);
/// The longest delay of a block that waits for the disk of another replica, or for its healer and that healer's backoff.
const OTHER_HEALER_WAIT_MS: u64 = 60_000;
/// How often a bad block is inspected between two repairs. Its volume is degraded until the healer sees that the block
/// was overwritten or freed.
const RECHECK_MS: u64 = 40_000;
/// The pause between two repairs, which limits healing to 200 blocks or windows per second.
const PACE_MS: u64 = 5;
/// The timeout for the control thread's lookup of a volume's replicas.
const LOOKUP_TIMEOUT_MS: u64 = 60_000;
/// How long the list of a volume's replicas is cached.
const REPLICAS_AGE_MS: u64 = 30_000;
/// How long a bad block waits for an in-sync replica before a stale copy may be used.
const IN_SYNC_WAIT_MS: u64 = 60_000;
/// How long a guess waits for a blank S3 slice to open its backup. The guess must come before a resilver or a rollback
/// records the block as lost, because a move would then delete the only copy.
const BACKUP_WAIT_MS: u64 = UNREADABLE_WAIT_MS.0 / 2;
/// How long a bad block waits for its last write to be settled. An offline resilver does that for a detached volume.
const SETTLE_WAIT_MS: u64 = 300_000;
/// How long a bad block waits for an offline, out-of-sync replica before it is reported as lost. Until then no replica
/// with that block is usable, which holds up the moves that would replace the offline one.
const STALE_WAIT_MS: u64 = 1_200_000;
const NO_LOOKUP: &str = "cannot get the volume's replicas from metad";

/// The outcome for a corrupt block, for the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The block was rewritten from another replica.
    Healed,
    /// The same, but that replica may have an older version with the same checksum.
    HealedFromStale,
    /// This many blocks without a checksum keep their content, although no replica confirms it.
    Guessed(u64),
    /// The store has crashed, so the client decides on the block (rule I2).
    Doubtful,
    /// The block can be read again.
    Intact,
    /// The block is no longer in use.
    Freed,
    /// The block remains corrupt, for this reason.
    Postponed(&'static str),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FoundBy {
    Scrub,
    /// A client's read.
    Read,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HealCounters {
    pub found: u64,
    /// Corrupt blocks that exceeded the limit and must be found again.
    pub not_remembered: u64,
    /// Blocks healed from another replica.
    pub healed: u64,
    /// Corrupt blocks that needed no repair, because they had been overwritten or freed.
    pub no_longer_needed: u64,
    /// Fetched copies that did not match the local checksum.
    pub checksum_mismatches: u64,
    /// Requests that a replica refused or did not answer.
    pub fetches_failed: u64,
    /// Failed attempts to heal a block.
    pub failed: u64,
    /// Blocks that kept their content and got a checksum.
    pub confirmed: u64,
    /// Healed or confirmed blocks whose content is a guess.
    pub guessed: u64,
}

/// What a finding covers, in order of priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    Block,
    /// The blocks without a checksum in an aligned window of 1 MiB.
    Window,
}

impl Scope {
    fn includes(self, state: BlockState) -> bool {
        match state {
            BlockState::Unwritten | BlockState::Proven => false,
            BlockState::Unverified => self == Self::Window,
            BlockState::ChecksumLost => true,
            BlockState::Doubtful => self == Self::Block && !enabled(Mechanism::DoubtfulHeal),
            BlockState::Corrupt | BlockState::Unreadable | BlockState::Lost => self == Self::Block,
        }
    }
}

type Key = (Scope, BlockLocation);

#[derive(Debug)]
struct Finding {
    volume: VolumeId,
    found_at: Moment,
    /// When the block is inspected next.
    not_before: Moment,
    /// When the other replicas may be asked again.
    retry_at: Moment,
    /// The disk has failed to read the block. Such a read can be slow, so only a repair repeats it.
    is_unreadable: bool,
    /// Since when every attempt has found that another replica cannot read the block, but may soon.
    peer_unreadable_since: Option<Moment>,
    backoff_ms: u64,
    reason: &'static str,
    /// The last attempt has shown that no replica can supply the block.
    has_no_source: bool,
    /// No in-sync or online replica could supply the block, and none has shown since that it may have it.
    is_lost: bool,
    /// A client has found no source for the block. It counts as lost until a read or the scrub finds it, so that
    /// it does not hold up the move that copied it.
    is_marked_lost: bool,
    /// A block of this window whose checksum is lost. It counts as corrupt until the first repair ends, which adds a
    /// finding for a block that it could not repair.
    lost_checksum: Option<Lba>,
    /// Other replicas may still need blocks of this window, whose checksums were lost. The finding then outlasts the
    /// repair, and metad keeps the slice (rule V27).
    has_needed_blocks: bool,
}

impl Finding {
    fn schedule(&mut self, now: Moment, scope: Scope) {
        self.not_before = match scope == Scope::Block && !self.is_unreadable {
            true => self.retry_at.min(now.plus_ms(RECHECK_MS)),
            false => self.retry_at,
        };
    }

    const fn counts_as_lost(&self) -> bool {
        self.is_lost || self.is_marked_lost
    }

    fn is_irreparable(&self, now: Moment) -> bool {
        let since = self.peer_unreadable_since.unwrap_or(self.found_at);
        self.has_no_source && now >= since.plus_ms(UNREADABLE_WAIT_MS.1)
    }

    fn waited(&self, now: Moment) -> Waited {
        let peer_has_failed_for = |wait_ms| {
            self.peer_unreadable_since
                .is_some_and(|since| now >= since.plus_ms(wait_ms))
        };
        Waited {
            for_in_sync: now >= self.found_at.plus_ms(IN_SYNC_WAIT_MS),
            for_settle: now >= self.found_at.plus_ms(SETTLE_WAIT_MS),
            for_disk: peer_has_failed_for(UNREADABLE_WAIT_MS.1),
            for_backup: peer_has_failed_for(BACKUP_WAIT_MS),
        }
    }
}

#[derive(Debug)]
struct Attempt {
    key: Key,
    /// The attempt ends after the local inspection, and does not count as a repair.
    is_recheck: bool,
    /// Set once the local blocks have been inspected.
    repair: Option<Repair>,
    /// Set while metad is being asked for the replicas.
    lookup_deadline: Option<Moment>,
}

#[derive(Debug)]
struct CachedReplicas {
    volume: VolumeId,
    at: Moment,
    replicas: Replicas,
}

#[derive(Debug, Default)]
pub struct Healing {
    findings: BTreeMap<Key, Finding>,
    /// The number of findings on each store.
    counts: BTreeMap<(Scope, usize), usize>,
    /// The number of blocks of each store that had no checksum, and whose content lost against another replica.
    outvoted: BTreeMap<usize, u64>,
    /// When the earliest finding may be tried. It is cached so that most reactor iterations only compare the time.
    due: Option<Moment>,
    attempt: Option<Attempt>,
    cached: Option<CachedReplicas>,
    not_before: Moment,
    outcomes: Vec<(BlockLocation, VolumeId, Outcome)>,
    counters: HealCounters,
    revision: u64,
}

const fn location_of(store_index: usize, block: &BadBlock) -> BlockLocation {
    BlockLocation {
        store_index,
        nsid: block.nsid,
        generation: block.generation,
        lba: block.lba,
    }
}

fn window_of(store_index: usize, block: &BadBlock) -> Key {
    let mut window = location_of(store_index, block);
    window.lba.0 -= window.lba.0 % u64::from(INSPECT_BLOCKS_MAX);
    (Scope::Window, window)
}

impl Healing {
    /// Records a corrupt block. Returns true if it was added, and false if it was known or the limit is reached.
    pub fn on_found(
        &mut self,
        now: Moment,
        store_index: usize,
        rot: &BadBlock,
        by: FoundBy,
    ) -> bool {
        let wait_ms = match by {
            FoundBy::Scrub => 0,
            FoundBy::Read => LEFT_TO_HOST_MS,
        };
        let key = (Scope::Block, location_of(store_index, rot));
        if let Some(finding) = self.findings.get_mut(&key)
            && std::mem::take(&mut finding.is_marked_lost)
        {
            self.refresh();
        }
        self.add(now, key, rot.volume, wait_ms)
    }

    /// Records a block that a client has marked as lost. Such blocks leave half of the list to those that a replica is
    /// more likely to supply.
    pub fn on_marked_lost(&mut self, now: Moment, store_index: usize, block: &BadBlock) {
        let key = (Scope::Block, location_of(store_index, block));
        if self.findings_of(store_index) < FINDINGS_MAX / 2
            && self.add(now, key, block.volume, LEFT_TO_HOST_MS)
        {
            let finding = self.findings.get_mut(&key).expect("just added");
            finding.is_marked_lost = true;
        }
    }

    /// Records a block without a checksum. It is repaired together with the others of its window.
    pub fn on_no_checksum(&mut self, now: Moment, store_index: usize, block: &BadBlock) {
        self.add(now, window_of(store_index, block), block.volume, 0);
    }

    /// Like [`Self::on_no_checksum`], for a store that refuses to read such a block.
    pub fn on_lost_checksum(&mut self, now: Moment, store_index: usize, block: &BadBlock) {
        let key = window_of(store_index, block);
        let is_new = self.add(now, key, block.volume, 0);
        let Some(finding) = self.findings.get_mut(&key) else {
            return;
        };
        if is_new {
            finding.lost_checksum = Some(block.lba);
        }
        if !std::mem::replace(&mut finding.has_needed_blocks, true) {
            self.refresh();
        }
    }

    fn add(&mut self, now: Moment, key: Key, volume: VolumeId, wait_ms: u64) -> bool {
        if self.findings.contains_key(&key) {
            return false;
        }
        let (scope, location) = key;
        if scope == Scope::Block && self.findings_of(location.store_index) >= FINDINGS_MAX {
            self.evict_irreparable(now, location.store_index);
        }
        let count = self
            .counts
            .entry((scope, location.store_index))
            .or_default();
        if *count >= FINDINGS_MAX {
            self.counters.not_remembered += u64::from(scope == Scope::Block);
            return false;
        }
        *count += 1;
        self.counters.found += u64::from(scope == Scope::Block);
        let mut finding = Finding {
            volume,
            found_at: now,
            not_before: now,
            retry_at: now.plus_ms(wait_ms),
            is_unreadable: false,
            peer_unreadable_since: None,
            backoff_ms: BACKOFF_MS.0,
            reason: "",
            has_no_source: false,
            is_lost: false,
            is_marked_lost: false,
            lost_checksum: None,
            has_needed_blocks: false,
        };
        finding.schedule(now, scope);
        self.findings.insert(key, finding);
        self.refresh();
        true
    }

    /// Forgets the oldest block of a store that has long been irreparable, if there is one.
    fn evict_irreparable(&mut self, now: Moment, store_index: usize) {
        let in_repair = self.attempt.as_ref().map(|attempt| attempt.key);
        let candidates = self.findings.iter().filter(|((scope, at), finding)| {
            (*scope, at.store_index) == (Scope::Block, store_index)
                && finding.has_no_source
                && now >= finding.found_at.plus_ms(EVICTION_AGE_MS)
                && in_repair != Some((*scope, *at))
        });
        let oldest = candidates.min_by_key(|(_, finding)| finding.found_at);
        if let Some((&key, _)) = oldest {
            self.forget(key);
            self.counters.not_remembered += 1;
        }
    }

    fn forget(&mut self, key: Key) {
        let (scope, location) = key;
        self.findings.remove(&key);
        let count = self.counts.get_mut(&(scope, location.store_index));
        *count.expect("it was counted") -= 1;
    }

    /// Returns the number of blocks of a store that are known to be corrupt.
    pub fn findings_of(&self, store_index: usize) -> usize {
        self.counts
            .get(&(Scope::Block, store_index))
            .copied()
            .unwrap_or(0)
    }

    /// Returns the blocks of a store that no replica can supply, and that have outlasted a passing outage of a disk.
    pub fn irreparable_blocks(&self, now: Moment, store_index: usize) -> Vec<BadBlock> {
        let irreparable = self.findings.iter().filter(|((scope, at), finding)| {
            (*scope, at.store_index) == (Scope::Block, store_index) && finding.is_irreparable(now)
        });
        let blocks = irreparable.map(|((_, at), finding)| BadBlock {
            nsid: at.nsid,
            volume: finding.volume,
            generation: at.generation,
            lba: at.lba,
        });
        blocks.collect()
    }

    /// Returns the number of corrupt blocks of a store that only the comparison with other replicas has revealed.
    pub fn outvoted_blocks(&self, store_index: usize) -> u64 {
        self.outvoted.get(&store_index).copied().unwrap_or(0)
    }

    /// Returns the slices of a store that have corrupt or needed blocks, in the order of their NSIDs.
    pub fn damage_of(&self, store_index: usize) -> Vec<CorruptSlice> {
        let here = self
            .findings
            .iter()
            .filter(|((_, at), _)| at.store_index == store_index);
        let blocks: BTreeSet<_> = here
            .clone()
            .filter_map(|((scope, at), finding)| match scope {
                Scope::Block => Some((at.nsid, at.lba, finding.counts_as_lost())),
                Scope::Window => finding.lost_checksum.map(|lba| (at.nsid, lba, false)),
            })
            .collect();
        let mut slices = BTreeMap::new();
        for (nsid, _, is_lost) in blocks {
            let damage = slices.entry(nsid).or_insert(CorruptSlice::intact(nsid));
            damage.lost_blocks += u32::from(is_lost);
            damage.corrupt_blocks += u32::from(!is_lost);
        }
        for ((_, at), _) in here.filter(|(_, finding)| finding.has_needed_blocks) {
            let intact = CorruptSlice::intact(at.nsid);
            slices.entry(at.nsid).or_insert(intact).has_needed_blocks = true;
        }
        slices.into_values().collect()
    }

    /// Returns the blocks of a store that no replica can supply at present.
    pub fn blocks_without_source(&self, store_index: usize) -> BTreeSet<(Nsid, Generation, Lba)> {
        let lost = self.findings.iter().filter(|((scope, at), finding)| {
            (*scope, at.store_index) == (Scope::Block, store_index)
                && (finding.has_no_source || finding.counts_as_lost())
        });
        lost.map(|((_, at), _)| (at.nsid, at.generation, at.lba))
            .collect()
    }

    /// Returns a number that changes whenever the result of [`Self::damage_of`] may have changed.
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    fn refresh(&mut self) {
        self.revision += 1;
        let first = self.findings.values().map(|f| f.not_before).min();
        self.due = first.map(|at| at.max(self.not_before));
    }

    pub const fn counters(&self) -> HealCounters {
        self.counters
    }

    /// Takes the outcomes since the last call.
    pub fn take_outcomes(&mut self) -> Vec<(BlockLocation, VolumeId, Outcome)> {
        std::mem::take(&mut self.outcomes)
    }

    /// Returns whether no repair is in progress or scheduled, and all outcomes have been taken.
    pub const fn is_idle(&self) -> bool {
        self.attempt.is_none() && self.due.is_none() && self.outcomes.is_empty()
    }

    /// Returns whether a repair is in progress.
    pub const fn is_repairing(&self) -> bool {
        self.attempt.is_some()
    }

    /// Starts the next repair that is due, or times out the lookup of replicas. Call it after a new finding too.
    pub fn on_time(&mut self, now: Moment) -> Option<Step> {
        if now < self.next_deadline()? {
            return None;
        }
        if self.is_repairing() {
            return self.postpone(now, NO_LOOKUP);
        }
        let ready = self
            .findings
            .iter_mut()
            .filter(|(_, f)| f.not_before <= now);
        // Findings that have failed before come last, so that their timeouts do not delay new ones. They take turns
        // whatever their scope is, because some block may always be due.
        let (&key, finding) = ready.min_by_key(|((scope, _), f)| {
            let has_failed = !f.reason.is_empty();
            (has_failed, (!has_failed).then_some(*scope), f.not_before)
        })?;
        let is_recheck = now < finding.retry_at;
        finding.has_no_source &= is_recheck;
        self.attempt = Some(Attempt {
            key,
            is_recheck,
            repair: None,
            lookup_deadline: None,
        });
        Some(match key {
            (Scope::Block, location) => Step::Inspect(location, Blocks(1)),
            (Scope::Window, start) => Step::Inspect(start, Blocks(INSPECT_BLOCKS_MAX)),
        })
    }

    /// Returns when [`Self::on_time`] must be called next.
    pub fn next_deadline(&self) -> Option<Moment> {
        self.attempt
            .as_ref()
            .map_or(self.due, |attempt| attempt.lookup_deadline)
    }

    pub fn on_inspected(&mut self, now: Moment, inspection: Inspection) -> Option<Step> {
        let attempt = self.attempt.as_mut()?;
        if let Some(repair) = &mut attempt.repair {
            repair.on_inherited_inspected(inspection);
            return self.advance(now);
        }
        let local = match inspection {
            Inspection::Report(report) => report,
            Inspection::Freed => return self.dismiss(now, Outcome::Freed),
            Inspection::Busy if attempt.is_recheck => return self.keep_finding(now),
            Inspection::Busy => return self.postpone(now, BUSY),
        };
        let (scope, start) = attempt.key;
        let state = |nth: usize| local.blocks[nth].content.state;
        let has_needed_blocks = self.findings[&attempt.key].has_needed_blocks;
        let mut open: VecDeque<_> = (0..local.blocks.len())
            .filter(|nth| scope.includes(state(*nth)))
            .collect();
        if open.is_empty() && has_needed_blocks {
            open.extend((0..local.blocks.len()).find(|nth| state(*nth) == BlockState::Proven));
        }
        if open.is_empty() {
            let outcome = if state(0) == BlockState::Unwritten {
                Outcome::Freed
            } else if state(0) == BlockState::Doubtful {
                Outcome::Doubtful
            } else {
                Outcome::Intact
            };
            return self.dismiss(now, outcome);
        }
        let finding = self
            .findings
            .get_mut(&attempt.key)
            .expect("a repair has a finding");
        finding.is_unreadable = state(0) == BlockState::Unreadable;
        if attempt.is_recheck {
            return self.keep_finding(now);
        }
        let repair = attempt
            .repair
            .insert(Repair::new(start, local, open, finding.waited(now)));
        if let Some(cached) = &self.cached
            && cached.volume == finding.volume
            && now < cached.at.plus_ms(REPLICAS_AGE_MS)
        {
            repair.set_replicas(&cached.replicas);
            return self.advance(now);
        }
        attempt.lookup_deadline = Some(now.plus_ms(LOOKUP_TIMEOUT_MS));
        Some(Step::FindReplicas(finding.volume))
    }

    /// Handles metad's list of replicas. `None` means that the volume does not exist or that metad did not answer.
    pub fn on_replicas(
        &mut self,
        now: Moment,
        volume: VolumeId,
        replicas: Option<Replicas>,
    ) -> Option<Step> {
        let attempt = self.attempt.as_mut()?;
        if self.findings[&attempt.key].volume != volume {
            return None; // the answer to a lookup that has timed out
        }
        attempt.lookup_deadline.take()?;
        let Some(replicas) = replicas else {
            return self.postpone(now, NO_LOOKUP);
        };
        self.repair()?.set_replicas(&replicas);
        self.cached = Some(CachedReplicas {
            volume,
            at: now,
            replicas,
        });
        self.advance(now)
    }

    pub fn on_peer_inspected(&mut self, now: Moment, answer: PeerAnswer) -> Option<Step> {
        self.counters.fetches_failed += u64::from(answer == PeerAnswer::Offline);
        let repair = self.attempt.as_mut()?.repair.as_mut()?;
        repair.on_peer_inspected(answer);
        if let Some(cached) = &mut self.cached {
            repair.move_offline_last(&mut cached.replicas);
        }
        self.advance(now)
    }

    pub fn on_fetched(&mut self, now: Moment, fetched: FetchResult) -> Option<Step> {
        self.counters.fetches_failed += u64::from(!matches!(fetched, FetchResult::Received { .. }));
        self.repair()?.on_fetched(fetched);
        self.advance(now)
    }

    /// Handles the store's verdict on the fetched data. `None` means that the store could not check or write it.
    pub fn on_rewritten(&mut self, now: Moment, outcome: Option<HealOutcome>) -> Option<Step> {
        self.counters.checksum_mismatches += u64::from(outcome == Some(HealOutcome::Mismatch));
        self.repair()?.on_rewritten(outcome);
        self.advance(now)
    }

    /// Abandons the attempt, because a client has written the block. The next inspection shows what is left to do.
    pub fn on_overwritten(&mut self, now: Moment) -> Option<Step> {
        let results = std::mem::take(&mut self.repair()?.results);
        self.report(&results.without_checksums());
        let key = self.attempt.as_ref()?.key;
        self.findings.get_mut(&key)?.not_before = now.plus_ms(BACKOFF_MS.0);
        self.end_attempt(now)
    }

    pub fn on_checksums_set(&mut self, now: Moment, succeeded: bool) -> Option<Step> {
        let results = std::mem::take(&mut self.repair()?.results);
        if succeeded {
            return self.finish(now, &results);
        }
        self.report(&results.without_checksums());
        self.postpone(now, "its store could not write its checksum")
    }

    fn repair(&mut self) -> Option<&mut Repair> {
        self.attempt.as_mut()?.repair.as_mut()
    }

    fn advance(&mut self, now: Moment) -> Option<Step> {
        let Attempt { key, repair, .. } = self.attempt.as_mut()?;
        let ((scope, start), repair) = (*key, repair.as_mut()?);
        if let Some(step) = repair.next_step() {
            return Some(step);
        }
        let finding = self.findings.get_mut(key).expect("a repair has a finding");
        finding.has_needed_blocks = scope == Scope::Window && repair.results.has_needed_blocks;
        let checksums = [&repair.results.kept[..], &repair.results.adopted].concat();
        if !checksums.is_empty() {
            return Some(Step::SetChecksums(start, checksums));
        }
        let results = std::mem::take(&mut repair.results);
        self.finish(now, &results)
    }

    fn key(&self) -> Key {
        self.attempt.as_ref().expect("a repair is in progress").key
    }

    fn log(&mut self, lba: Lba, outcome: Outcome) {
        let key @ (_, start) = self.key();
        self.outcomes.push((
            BlockLocation { lba, ..start },
            self.findings[&key].volume,
            outcome,
        ));
    }

    /// Counts and logs the blocks that an attempt has changed.
    fn report(&mut self, results: &Results) {
        if let (Scope::Window, start) = self.key() {
            let blocks = results.healed.len() + results.adopted.len();
            *self.outvoted.entry(start.store_index).or_default() += blocks as u64;
        }
        for &(lba, source) in &results.healed {
            let is_guess = source == HealSource::MaybeStale;
            self.counters.healed += 1;
            self.counters.guessed += u64::from(is_guess);
            self.log(
                lba,
                if is_guess {
                    Outcome::HealedFromStale
                } else {
                    Outcome::Healed
                },
            );
        }
        self.counters.confirmed += results.kept.len() as u64;
        self.counters.guessed += results
            .adopted
            .iter()
            .filter(|block| block.is_guess)
            .count() as u64;
        let mut guesses = results.kept.iter().filter(|block| block.is_guess);
        if let Some(first) = guesses.next() {
            let blocks = 1 + guesses.count() as u64;
            self.counters.guessed += blocks;
            self.log(first.lba, Outcome::Guessed(blocks));
        }
    }

    fn finish(&mut self, now: Moment, results: &Results) -> Option<Step> {
        self.report(results);
        let key @ (scope, start) = self.key();
        let finding = self.findings.get_mut(&key).expect("a repair has a finding");
        finding.lost_checksum = None;
        let has_needed_blocks = finding.has_needed_blocks;
        let Some((lba, state, reason)) = results.postponed else {
            return match results.healed.is_empty() && results.kept.is_empty() {
                _ if has_needed_blocks => self.postpone(now, OTHER_HEALS),
                true => self.dismiss(now, Outcome::Freed),
                false => self.remove_finding(now),
            };
        };
        finding.has_no_source = results.has_no_source;
        let since = finding.peer_unreadable_since.unwrap_or(now);
        finding.peer_unreadable_since = results.has_unreadable_peer.then_some(since);
        let has_waited =
            !results.has_offline_member && now >= finding.found_at.plus_ms(STALE_WAIT_MS);
        finding.is_lost = finding.is_irreparable(now)
            || (finding.is_lost || has_waited) && results.has_no_online_source;
        let (volume, backoff_ms) = (finding.volume, finding.backoff_ms);
        for lba in results.adopted.iter().map(|block| block.lba) {
            self.add(
                now,
                (Scope::Block, BlockLocation { lba, ..start }),
                volume,
                0,
            );
        }
        if scope == Scope::Window && state == BlockState::ChecksumLost {
            // The operator must see that the store has blocks that cannot be read.
            self.add(
                now,
                (Scope::Block, BlockLocation { lba, ..start }),
                volume,
                backoff_ms,
            );
        } else if scope == Scope::Window
            && backoff_ms == BACKOFF_MS.1
            && reason != UNREADABLE
            && !has_needed_blocks
        {
            // These blocks can be read. They wait for the next scrub, and leave the list to other volumes.
            return self.remove_finding(now);
        }
        self.postpone(now, reason)
    }

    /// Removes a finding that needs no repair.
    fn dismiss(&mut self, now: Moment, outcome: Outcome) -> Option<Step> {
        if let (Scope::Block, location) = self.key() {
            self.counters.no_longer_needed += 1;
            self.log(location.lba, outcome);
        }
        self.remove_finding(now)
    }

    fn remove_finding(&mut self, now: Moment) -> Option<Step> {
        self.forget(self.key());
        self.end_attempt(now)
    }

    /// Keeps the finding and schedules a retry with backoff.
    fn postpone(&mut self, now: Moment, reason: &'static str) -> Option<Step> {
        let key @ (scope, location) = self.key();
        let finding = self.findings.get_mut(&key).expect("a repair has a finding");
        let awaits_other = matches!(reason, OTHER_GUESSES | OTHER_HEALS | UNREADABLE | BLANK_S3);
        finding.retry_at = now.plus_ms(match awaits_other {
            true => finding.backoff_ms.min(OTHER_HEALER_WAIT_MS),
            false => finding.backoff_ms,
        });
        // A write is normally settled before the first retry, so that wait is no error.
        let is_expected = reason == UNSETTLED && finding.backoff_ms == BACKOFF_MS.0;
        finding.backoff_ms = (finding.backoff_ms * 2).min(BACKOFF_MS.1);
        self.counters.failed += u64::from(scope == Scope::Block);
        if !is_expected
            && std::mem::replace(&mut finding.reason, reason) != reason
            && scope == Scope::Block
        {
            self.log(location.lba, Outcome::Postponed(reason));
        }
        self.keep_finding(now)
    }

    fn keep_finding(&mut self, now: Moment) -> Option<Step> {
        let key @ (scope, _) = self.key();
        let finding = self.findings.get_mut(&key).expect("a repair has a finding");
        finding.schedule(now, scope);
        self.end_attempt(now)
    }

    fn end_attempt(&mut self, now: Moment) -> Option<Step> {
        self.attempt = None;
        self.not_before = now.plus_ms(PACE_MS);
        self.refresh();
        self.on_time(now)
    }
}

#[cfg(test)]
mod test;
