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
use store::{Healed, Rot};

/// The maximum number of corrupt blocks that are remembered per store. The next scrub finds any others again.
pub const FINDINGS_MAX: usize = 1024;
/// How long healing waits after a host's read has found a corrupt block, because the host rewrites the block if it can.
pub const LEFT_TO_HOST_MS: u64 = 10_000;
/// The first and the longest delay before a failed repair is retried.
const PAUSE_MS: (u64, u64) = (5_000, 300_000);
/// The pause between two blocks, which limits healing to 200 blocks per second.
const PACE_MS: u64 = 5;
/// The timeout for the control thread's lookup of a volume's replicas.
const ANSWER_MS: u64 = 60_000;
/// How long the list of a volume's replicas is cached.
const REPLICAS_AGE_MS: u64 = 30_000;

/// The location of a block on this server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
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
    /// The address of its storaged.
    pub address: SocketAddr,
    pub subsystem_nqn: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replicas {
    pub shape: Shape,
    /// All slices of the volume, in the order in which they are tried.
    pub slices: Vec<Replica>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Reread the local block, then call [`Healing::on_looked`].
    Look(Place),
    /// Ask metad for the volume's slices, then call [`Healing::on_replicas`].
    Ask(VolumeId),
    /// Read the block from this replica, then call [`Healing::on_fetched`].
    Fetch(Place, Replica),
    /// Pass the fetched block to the local store, then call [`Healing::on_offered`].
    Offer(Place),
}

/// The result of rereading the local block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Looked {
    /// The block matches its checksum, or has no known checksum.
    Sound,
    /// The block is corrupt or unreadable.
    Spoiled,
    /// The slice or the block no longer exists.
    Gone,
    /// The block cannot be read now, because there is no buffer or the store is stopping or busy.
    Later,
}

/// The result of reading the block from another replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fetched {
    /// The data was received.
    Here,
    /// The replica cannot supply the block.
    Refused,
    /// The replica does not respond.
    Away,
}

/// The outcome for a corrupt block, for the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The block was rewritten from another replica.
    Healed,
    /// Another write has already replaced the corrupt data.
    Sound,
    /// The block is no longer in use.
    Gone,
    /// The block remains corrupt, for this reason.
    Stays(&'static str),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finder {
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
    pub moot: u64,
    /// Fetched copies that did not match the local checksum.
    pub other_content: u64,
    /// Fetches that a replica refused or did not answer.
    pub unread: u64,
    /// Failed attempts to heal a block.
    pub failed: u64,
}

#[derive(Debug)]
struct Finding {
    volume: VolumeId,
    not_before: Moment,
    pause_ms: u64,
    why: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Looking,
    Asking,
    Fetching,
    Offering,
}

#[derive(Debug)]
struct Work {
    place: Place,
    stage: Stage,
    since: Moment,
    /// The number of slices that were tried or skipped. `answered` says whether any of them returned data.
    asked: usize,
    answered: bool,
}

#[derive(Debug)]
struct Known {
    volume: VolumeId,
    at: Moment,
    replicas: Replicas,
}

#[derive(Debug, Default)]
pub struct Healing {
    findings: BTreeMap<Place, Finding>,
    /// The number of findings on each store.
    counts: BTreeMap<usize, usize>,
    /// When the earliest finding may be tried. It is cached so that most reactor iterations only compare the time.
    due: Option<Moment>,
    work: Option<Work>,
    known: Option<Known>,
    not_before: Moment,
    ends: Vec<(Place, VolumeId, End)>,
    counters: HealCounters,
}

impl Healing {
    /// Records a corrupt block. Returns true if it was added, and false if it was known or the limit is reached.
    pub fn on_found(&mut self, now: Moment, store_index: usize, rot: &Rot, by: Finder) -> bool {
        let place = Place {
            store_index,
            nsid: rot.nsid,
            generation: rot.generation,
            lba: rot.lba,
        };
        if self.findings.contains_key(&place) {
            return false;
        }
        if self.findings_of(store_index) >= FINDINGS_MAX {
            self.counters.not_remembered += 1;
            return false;
        }
        self.counters.found += 1;
        let wait_ms = match by {
            Finder::Scrub => 0,
            Finder::Read => LEFT_TO_HOST_MS,
        };
        let finding = Finding {
            volume: rot.volume,
            not_before: now.plus_ms(wait_ms),
            pause_ms: PAUSE_MS.0,
            why: "",
        };
        self.findings.insert(place, finding);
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
    pub fn take_ends(&mut self) -> Vec<(Place, VolumeId, End)> {
        std::mem::take(&mut self.ends)
    }

    /// Returns whether a repair is in progress.
    pub const fn is_working(&self) -> bool {
        self.work.is_some()
    }

    /// Starts the next repair that is due, or times out the lookup of replicas. Call it after a new finding too.
    pub fn on_time(&mut self, now: Moment) -> Option<Step> {
        match &self.work {
            None => self.next(now),
            Some(work) if work.stage == Stage::Asking && now >= work.since.plus_ms(ANSWER_MS) => {
                self.postpone(now, "cannot get the volume's replicas from metad")
            }
            Some(_) => None,
        }
    }

    /// Returns when [`Self::on_time`] must be called next.
    pub fn next_deadline(&self) -> Option<Moment> {
        match &self.work {
            None => self.due,
            Some(work) if work.stage == Stage::Asking => Some(work.since.plus_ms(ANSWER_MS)),
            Some(_) => None,
        }
    }

    /// Handles the result of rereading the local block.
    pub fn on_looked(&mut self, now: Moment, looked: Looked) -> Option<Step> {
        let place = self.at(Stage::Looking)?;
        match looked {
            Looked::Sound => self.strike(now, End::Sound),
            Looked::Gone => self.strike(now, End::Gone),
            Looked::Later => self.postpone(now, "its store is busy"),
            Looked::Spoiled => {
                let volume = self.findings[&place].volume;
                let fresh = self.known.as_ref().is_some_and(|known| {
                    known.volume == volume && now < known.at.plus_ms(REPLICAS_AGE_MS)
                });
                if fresh {
                    return self.fetch(now);
                }
                self.go(now, Stage::Asking);
                Some(Step::Ask(volume))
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
        let place = self.at(Stage::Asking)?;
        if self.findings[&place].volume != volume {
            return None; // the answer to a lookup that has timed out
        }
        let Some(replicas) = replicas else {
            return self.postpone(now, "cannot get the volume's replicas from metad");
        };
        self.known = Some(Known {
            volume,
            at: now,
            replicas,
        });
        self.fetch(now)
    }

    /// Handles the result of reading another replica.
    pub fn on_fetched(&mut self, now: Moment, fetched: Fetched) -> Option<Step> {
        let place = self.at(Stage::Fetching)?;
        match fetched {
            Fetched::Here => {
                self.go(now, Stage::Offering);
                Some(Step::Offer(place))
            }
            Fetched::Refused | Fetched::Away => {
                self.counters.unread += 1;
                self.fetch(now)
            }
        }
    }

    /// Handles the store's verdict on the fetched data. `None` means that the store could not check or write it.
    pub fn on_offered(&mut self, now: Moment, healed: Option<Healed>) -> Option<Step> {
        self.at(Stage::Offering)?;
        match healed {
            Some(Healed::Written) => self.strike(now, End::Healed),
            Some(Healed::Gone) => self.strike(now, End::Gone),
            Some(Healed::Unknown) => self.postpone(now, "the block has no known checksum"),
            None => self.postpone(now, "its store could not write it"),
            Some(Healed::Other) => {
                self.counters.other_content += 1;
                if let Some(work) = &mut self.work {
                    work.answered = true;
                }
                self.fetch(now)
            }
        }
    }

    fn at(&self, stage: Stage) -> Option<Place> {
        let work = self.work.as_ref().filter(|work| work.stage == stage)?;
        Some(work.place)
    }

    fn go(&mut self, now: Moment, stage: Stage) {
        let work = self.work.as_mut().expect("a repair is in progress");
        (work.stage, work.since) = (stage, now);
    }

    /// Fetches from the next replica that holds the block's shard, or postpones the repair if none is left.
    fn fetch(&mut self, now: Moment) -> Option<Step> {
        let (work, known) = (self.work.as_mut()?, self.known.as_ref()?);
        let place = work.place;
        let shape = known.replicas.shape;
        let shard = shape.shard_of(place.lba);
        let has = |r: &Replica| r.nsid != place.nsid && r.shape.holds(r.position, shard);
        let mut left = known.replicas.slices.iter().enumerate().skip(work.asked);
        if let Some((nth, replica)) = left.find(|(_, replica)| has(replica)) {
            work.asked = nth + 1;
            let step = Step::Fetch(place, replica.clone());
            self.go(now, Stage::Fetching);
            return Some(step);
        }
        let why = match work.answered {
            true => "no other replica has data with the expected checksum",
            false => "no other replica can be read",
        };
        self.postpone(now, why)
    }

    fn strike(&mut self, now: Moment, end: End) -> Option<Step> {
        let work = self.work.take().expect("a repair is in progress");
        let finding = self
            .findings
            .remove(&work.place)
            .expect("a repair has a finding");
        match end {
            End::Healed => self.counters.healed += 1,
            End::Sound | End::Gone | End::Stays(_) => self.counters.moot += 1,
        }
        self.ends.push((work.place, finding.volume, end));
        let count = self.counts.get_mut(&work.place.store_index);
        *count.expect("it was counted") -= 1;
        self.rest(now)
    }

    /// Keeps the finding and schedules a retry with backoff.
    fn postpone(&mut self, now: Moment, why: &'static str) -> Option<Step> {
        let work = self.work.take().expect("a repair is in progress");
        let finding = self
            .findings
            .get_mut(&work.place)
            .expect("a repair has a finding");
        self.counters.failed += 1;
        finding.not_before = now.plus_ms(finding.pause_ms);
        finding.pause_ms = (finding.pause_ms * 2).min(PAUSE_MS.1);
        if finding.why != why {
            finding.why = why;
            self.ends
                .push((work.place, finding.volume, End::Stays(why)));
        }
        self.rest(now)
    }

    fn rest(&mut self, now: Moment) -> Option<Step> {
        self.not_before = now.plus_ms(PACE_MS);
        self.refresh();
        self.next(now)
    }

    /// Starts the repair of the block that has waited longest, unless a repair is in progress.
    fn next(&mut self, now: Moment) -> Option<Step> {
        if self.work.is_some() || self.due.is_none_or(|due| now < due) {
            return None;
        }
        let ready = self.findings.iter().filter(|(_, f)| f.not_before <= now);
        let (place, _) = ready.min_by_key(|(place, f)| (f.not_before, **place))?;
        let place = *place;
        self.work = Some(Work {
            place,
            stage: Stage::Looking,
            since: now,
            asked: 0,
            answered: false,
        });
        Some(Step::Look(place))
    }
}

#[cfg(test)]
mod test;
