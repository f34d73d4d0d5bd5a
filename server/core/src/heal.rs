//! Decides which corrupt block of this server's stores is repaired next, and from which replica (ADR 0011). This module
//! performs no IO; `server/shell/src/heal.rs` does.
//!
//! One block is healed at a time, which limits the reads in flight. A pause after each block limits the rate.
//!
//! ```text
//! idle --> reread locally --corrupt--> look up replicas --> fetch a copy --received--> verify and rewrite
//!             |                           | no answer          | refused: next replica    | mismatch: next replica
//!             | intact or freed           |                    | no replica left          | healed or freed
//!             v                           v                    v                          v
//!          removed                     retry later          retry later                removed
//! ```
//!
//! A *finding* is a block that is known to be corrupt. It is removed only when the block is intact again or
//! no longer in use. A block that cannot be healed is retried with exponential backoff.

use shardmap::map::Shape;
use shardmap::units::{Generation, Lba, Moment, Nsid, VolumeId};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use store::{BadBlock, HealOutcome};

/// The maximum number of corrupt blocks that are remembered per store. The next scrub finds any others again.
pub const FINDINGS_MAX: usize = 1024;
/// How long healing waits after a host's read has found a corrupt block, because the host rewrites the block if it can.
pub const LEFT_TO_HOST_MS: u64 = 10_000;
/// The first and the longest delay before a failed repair is retried.
const BACKOFF_MS: (u64, u64) = (5_000, 300_000);
/// The pause between two blocks, which limits healing to 200 blocks per second.
const PACE_MS: u64 = 5;
/// The timeout for the control thread's lookup of a volume's replicas.
const LOOKUP_TIMEOUT_MS: u64 = 60_000;
/// How long the list of a volume's replicas is cached.
const REPLICAS_AGE_MS: u64 = 30_000;

/// The location of a block on this server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockLocation {
    /// The index of the store in the configuration.
    pub store_index: usize,
    pub nsid: Nsid,
    /// The generation that wrote the block, or one in which it is visible.
    pub generation: Generation,
    pub lba: Lba,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replica {
    pub nsid: Nsid,
    /// The position of the slice, which determines the shards that it holds.
    pub position: u16,
    /// The shard layout of its replica set.
    pub shape: Shape,
    /// It belongs to the S3 replica, so reading it may need the bucket.
    pub s3: bool,
    /// The address of its storaged.
    pub address: SocketAddr,
    pub subsystem_nqn: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replicas {
    pub shape: Shape,
    /// All slices of the volume, in the order in which they are tried. S3 slices are tried last in any case.
    pub slices: Vec<Replica>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Reread the local block, then call [`Healing::on_reread`].
    Reread(BlockLocation),
    /// Ask metad for the volume's slices, then call [`Healing::on_replicas`].
    FindReplicas(VolumeId),
    /// Read the block from this replica, then call [`Healing::on_fetched`].
    Fetch(BlockLocation, Replica),
    /// Pass the fetched block to the local store, then call [`Healing::on_rewritten`].
    Rewrite(BlockLocation),
}

/// The result of rereading the local block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RereadResult {
    /// The block matches its checksum, or has no known checksum.
    Intact,
    /// The block is corrupt or unreadable.
    Corrupt,
    /// The slice or the block no longer exists.
    Freed,
    /// The block cannot be read now, because there is no buffer or the store is stopping or busy.
    Busy,
}

/// The result of reading the block from another replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FetchResult {
    /// The data was received.
    Received,
    /// The replica cannot supply the block.
    Refused,
    /// The replica does not respond.
    Unreachable,
}

/// The outcome for a corrupt block, for the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The block was rewritten from another replica.
    Healed,
    /// Another write has already replaced the corrupt data.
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
    /// Fetches that a replica refused or did not answer.
    pub fetches_failed: u64,
    /// Failed attempts to heal a block.
    pub failed: u64,
}

#[derive(Debug)]
struct Finding {
    volume: VolumeId,
    not_before: Moment,
    backoff_ms: u64,
    reason: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Rereading,
    FindingReplicas,
    Fetching,
    Rewriting,
}

#[derive(Debug)]
struct Repair {
    location: BlockLocation,
    stage: Stage,
    since: Moment,
    /// The number of slices that were tried or skipped. `answered` says whether any of them returned data.
    tried: usize,
    answered: bool,
}

#[derive(Debug)]
struct CachedReplicas {
    volume: VolumeId,
    at: Moment,
    replicas: Replicas,
}

#[derive(Debug, Default)]
pub struct Healing {
    findings: BTreeMap<BlockLocation, Finding>,
    /// The number of findings on each store.
    counts: BTreeMap<usize, usize>,
    /// When the earliest finding may be tried. It is cached so that most reactor iterations only compare the time.
    due: Option<Moment>,
    repair: Option<Repair>,
    cached: Option<CachedReplicas>,
    not_before: Moment,
    outcomes: Vec<(BlockLocation, VolumeId, Outcome)>,
    counters: HealCounters,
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
        let location = BlockLocation {
            store_index,
            nsid: rot.nsid,
            generation: rot.generation,
            lba: rot.lba,
        };
        if self.findings.contains_key(&location) {
            return false;
        }
        if self.findings_of(store_index) >= FINDINGS_MAX {
            self.counters.not_remembered += 1;
            return false;
        }
        self.counters.found += 1;
        let wait_ms = match by {
            FoundBy::Scrub => 0,
            FoundBy::Read => LEFT_TO_HOST_MS,
        };
        let finding = Finding {
            volume: rot.volume,
            not_before: now.plus_ms(wait_ms),
            backoff_ms: BACKOFF_MS.0,
            reason: "",
        };
        self.findings.insert(location, finding);
        *self.counts.entry(store_index).or_default() += 1;
        self.refresh();
        true
    }

    /// Returns the number of blocks of a store that are known to be corrupt.
    pub fn findings_of(&self, store_index: usize) -> usize {
        self.counts.get(&store_index).copied().unwrap_or(0)
    }

    fn refresh(&mut self) {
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

    /// Returns whether a repair is in progress.
    pub const fn is_repairing(&self) -> bool {
        self.repair.is_some()
    }

    /// Starts the next repair that is due, or times out the lookup of replicas. Call it after a new finding too.
    pub fn on_time(&mut self, now: Moment) -> Option<Step> {
        match &self.repair {
            None => self.next(now),
            Some(repair)
                if repair.stage == Stage::FindingReplicas
                    && now >= repair.since.plus_ms(LOOKUP_TIMEOUT_MS) =>
            {
                self.postpone(now, "cannot get the volume's replicas from metad")
            }
            Some(_) => None,
        }
    }

    /// Returns when [`Self::on_time`] must be called next.
    pub fn next_deadline(&self) -> Option<Moment> {
        match &self.repair {
            None => self.due,
            Some(repair) if repair.stage == Stage::FindingReplicas => {
                Some(repair.since.plus_ms(LOOKUP_TIMEOUT_MS))
            }
            Some(_) => None,
        }
    }

    /// Handles the result of rereading the local block.
    pub fn on_reread(&mut self, now: Moment, result: RereadResult) -> Option<Step> {
        let location = self.location_in_stage(Stage::Rereading)?;
        match result {
            RereadResult::Intact => self.remove_finding(now, Outcome::Intact),
            RereadResult::Freed => self.remove_finding(now, Outcome::Freed),
            RereadResult::Busy => self.postpone(now, "its store is busy"),
            RereadResult::Corrupt => {
                let volume = self.findings[&location].volume;
                let fresh = self.cached.as_ref().is_some_and(|cached| {
                    cached.volume == volume && now < cached.at.plus_ms(REPLICAS_AGE_MS)
                });
                if fresh {
                    return self.fetch(now);
                }
                self.enter_stage(now, Stage::FindingReplicas);
                Some(Step::FindReplicas(volume))
            }
        }
    }

    /// Handles metad's list of replicas. `None` means that the volume does not exist or that metad did not answer.
    pub fn on_replicas(
        &mut self,
        now: Moment,
        volume: VolumeId,
        replicas: Option<Replicas>,
    ) -> Option<Step> {
        let location = self.location_in_stage(Stage::FindingReplicas)?;
        if self.findings[&location].volume != volume {
            return None; // the answer to a lookup that has timed out
        }
        let Some(mut replicas) = replicas else {
            return self.postpone(now, "cannot get the volume's replicas from metad");
        };
        replicas.slices.sort_by_key(|replica| replica.s3);
        self.cached = Some(CachedReplicas {
            volume,
            at: now,
            replicas,
        });
        self.fetch(now)
    }

    /// Handles the result of reading another replica.
    pub fn on_fetched(&mut self, now: Moment, fetched: FetchResult) -> Option<Step> {
        let location = self.location_in_stage(Stage::Fetching)?;
        match fetched {
            FetchResult::Received => {
                self.enter_stage(now, Stage::Rewriting);
                Some(Step::Rewrite(location))
            }
            FetchResult::Refused | FetchResult::Unreachable => {
                self.counters.fetches_failed += 1;
                self.fetch(now)
            }
        }
    }

    /// Handles the store's verdict on the fetched data. `None` means that the store could not check or write it.
    pub fn on_rewritten(&mut self, now: Moment, healed: Option<HealOutcome>) -> Option<Step> {
        self.location_in_stage(Stage::Rewriting)?;
        match healed {
            Some(HealOutcome::Written) => self.remove_finding(now, Outcome::Healed),
            Some(HealOutcome::Unmapped) => self.remove_finding(now, Outcome::Freed),
            Some(HealOutcome::ChecksumUnknown) => {
                self.postpone(now, "the block has no known checksum")
            }
            None => self.postpone(now, "its store could not write it"),
            Some(HealOutcome::Mismatch) => {
                self.counters.checksum_mismatches += 1;
                if let Some(repair) = &mut self.repair {
                    repair.answered = true;
                }
                self.fetch(now)
            }
        }
    }

    fn location_in_stage(&self, stage: Stage) -> Option<BlockLocation> {
        let repair = self
            .repair
            .as_ref()
            .filter(|repair| repair.stage == stage)?;
        Some(repair.location)
    }

    fn enter_stage(&mut self, now: Moment, stage: Stage) {
        let repair = self.repair.as_mut().expect("a repair is in progress");
        (repair.stage, repair.since) = (stage, now);
    }

    /// Fetches from the next replica that holds the block's shard, or postpones the repair if none is left.
    fn fetch(&mut self, now: Moment) -> Option<Step> {
        let (repair, cached) = (self.repair.as_mut()?, self.cached.as_ref()?);
        let location = repair.location;
        let shape = cached.replicas.shape;
        let shard = shape.shard_of(location.lba);
        let has = |r: &Replica| r.nsid != location.nsid && r.shape.holds(r.position, shard);
        let mut left = cached.replicas.slices.iter().enumerate().skip(repair.tried);
        if let Some((nth, replica)) = left.find(|(_, replica)| has(replica)) {
            repair.tried = nth + 1;
            let step = Step::Fetch(location, replica.clone());
            self.enter_stage(now, Stage::Fetching);
            return Some(step);
        }
        let reason = match repair.answered {
            true => "no other replica has data with the expected checksum",
            false => "no other replica can be read",
        };
        self.postpone(now, reason)
    }

    fn remove_finding(&mut self, now: Moment, outcome: Outcome) -> Option<Step> {
        let repair = self.repair.take().expect("a repair is in progress");
        let finding = self
            .findings
            .remove(&repair.location)
            .expect("a repair has a finding");
        match outcome {
            Outcome::Healed => self.counters.healed += 1,
            Outcome::Intact | Outcome::Freed | Outcome::Postponed(_) => {
                self.counters.no_longer_needed += 1
            }
        }
        self.outcomes
            .push((repair.location, finding.volume, outcome));
        let count = self.counts.get_mut(&repair.location.store_index);
        *count.expect("it was counted") -= 1;
        self.pause_and_continue(now)
    }

    /// Keeps the finding and schedules a retry with backoff.
    fn postpone(&mut self, now: Moment, reason: &'static str) -> Option<Step> {
        let repair = self.repair.take().expect("a repair is in progress");
        let finding = self
            .findings
            .get_mut(&repair.location)
            .expect("a repair has a finding");
        self.counters.failed += 1;
        finding.not_before = now.plus_ms(finding.backoff_ms);
        finding.backoff_ms = (finding.backoff_ms * 2).min(BACKOFF_MS.1);
        if finding.reason != reason {
            finding.reason = reason;
            self.outcomes
                .push((repair.location, finding.volume, Outcome::Postponed(reason)));
        }
        self.pause_and_continue(now)
    }

    fn pause_and_continue(&mut self, now: Moment) -> Option<Step> {
        self.not_before = now.plus_ms(PACE_MS);
        self.refresh();
        self.next(now)
    }

    /// Starts the repair of the block that has waited longest, unless a repair is in progress.
    fn next(&mut self, now: Moment) -> Option<Step> {
        if self.repair.is_some() || self.due.is_none_or(|due| now < due) {
            return None;
        }
        let ready = self.findings.iter().filter(|(_, f)| f.not_before <= now);
        let (location, _) = ready.min_by_key(|(location, f)| (f.not_before, **location))?;
        let location = *location;
        self.repair = Some(Repair {
            location,
            stage: Stage::Rereading,
            since: now,
            tried: 0,
            answered: false,
        });
        Some(Step::Reread(location))
    }
}

#[cfg(test)]
mod test;
