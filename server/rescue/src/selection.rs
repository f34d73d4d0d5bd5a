//! Chooses the replicas from which each shard of a volume or snapshot is read. This module performs no IO.

#[cfg(test)]
mod test;

use crate::catalog::{Replica, Volume};
use crate::freshness::{Doubt, Membership, Proof, Version};
use shardmap::unfinished::Unfinished;
use shardmap::units::{Epoch, Generation, Lba, Nsid, OpenId, ShardIndex, VolumeId};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::path::PathBuf;
use std::str::FromStr;
use uuid::Uuid;

/// The head of a volume, or one of its snapshots. It is written `UUID` or `UUID@GENERATION`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    pub volume: VolumeId,
    pub snapshot: Option<Generation>,
}

impl Target {
    /// Returns the generation as a store expects it: zero for the head.
    pub(crate) fn generation(self) -> Generation {
        self.snapshot.unwrap_or(Generation(0))
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.snapshot {
            None => write!(f, "{}", self.volume),
            Some(generation) => write!(f, "{}@{}", self.volume, generation.0),
        }
    }
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || {
            format!(
                "{text:?} is not UUID or UUID@GENERATION; the disks do not store names, so use a name that \
                 `ubs-rescue ls` prints"
            )
        };
        let (volume, snapshot) = match text.split_once('@') {
            None => (text, None),
            Some((volume, number)) => {
                let number = number.parse().ok().filter(|number| *number > 0);
                (volume, Some(Generation(number.ok_or_else(invalid)?)))
            }
        };
        let volume = VolumeId(Uuid::parse_str(volume).map_err(|_| invalid())?.into_bytes());
        Ok(Self { volume, snapshot })
    }
}

/// The reason why nothing can be read of a volume or snapshot.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SelectError {
    #[error("these disks have no part of {0}; `ubs-rescue ls` lists what they have")]
    NotFound(Target),
    #[error(
        "{target} is incomplete on {}: a resilver had not finished, or the store was reverted to an older image; use \
         the disks of another server",
        list(.disks)
    )]
    Incomplete { target: Target, disks: Vec<PathBuf> },
    #[error(
        "the snapshot {target} is pending on {}: it was never completed there; use an earlier snapshot, the volume \
         itself, or the disks of another server",
        list(.disks)
    )]
    Pending { target: Target, disks: Vec<PathBuf> },
}

/// The reason why the selected replicas of a head may lack flushed writes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Staleness {
    #[error(
        "the data on {} is stale: the record on {witness} shows that it was not in sync, and no other disk here has \
         the same shards",
        list(.disks)
    )]
    Stale {
        disks: Vec<PathBuf>,
        witness: PathBuf,
    },
    #[error("the data on {} may be stale: {doubt}", list(.disks))]
    Unconfirmed { disks: Vec<PathBuf>, doubt: Doubt },
    #[error(
        "the data on {} may be stale: the disks have conflicting records of which replicas were in sync",
        list(.disks)
    )]
    Conflict { disks: Vec<PathBuf> },
}

fn list(paths: &[PathBuf]) -> String {
    let names: Vec<String> = paths.iter().map(|p| p.display().to_string()).collect();
    names.join(", ")
}

fn paths<'a>(replicas: impl IntoIterator<Item = &'a Replica>) -> Vec<PathBuf> {
    let paths: BTreeSet<&PathBuf> = replicas.into_iter().map(|r| &r.path).collect();
    paths.into_iter().cloned().collect()
}

/// A replica from which a shard is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Source {
    pub(crate) disk: usize,
    pub(crate) nsid: Nsid,
    pub(crate) version: Version,
    pub(crate) epoch: Epoch,
    pub(crate) open_id: OpenId,
    pub(crate) has_checksums: bool,
    pub(crate) has_lost_write: bool,
    /// False if blocks without an entry in the extent map are in a bucket instead of being zero.
    pub(crate) has_all_blocks: bool,
}

const fn has_all_blocks(replica: &Replica) -> bool {
    !replica.slice.spec.s3 && !replica.slice.spec.restoring
}

/// How many shards of a volume a set of disks has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    pub shards: u64,
    /// Shards without a usable replica.
    pub missing: u64,
    /// Shards that have only an S3 replica or an unfinished instant restore, and so lack the blocks in the bucket.
    pub in_bucket: u64,
}

impl Coverage {
    pub const fn complete(&self) -> u64 {
        self.shards - self.missing - self.in_bucket
    }

    pub const fn is_complete(&self) -> bool {
        self.complete() == self.shards
    }

    /// Counts `shards` shards that have these sources as lacking, unless the sources have all blocks.
    pub(crate) fn count(&mut self, sources: &[Source], shards: u64) {
        match sources.first() {
            None => self.missing += shards,
            Some(source) if !source.has_all_blocks => self.in_bucket += shards,
            Some(_) => {}
        }
    }
}

/// Describes what is lacking.
impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "of its {} shards, ", self.shards)?;
        let missing = format!("{} are not on these disks", self.missing);
        let in_bucket = format!(
            "{} are partly in a bucket (S3 replica or unfinished instant restore)",
            self.in_bucket
        );
        match (self.missing, self.in_bucket) {
            (_, 0) => f.write_str(&missing),
            (0, _) => f.write_str(&in_bucket),
            _ => write!(f, "{missing} and {in_bucket}"),
        }
    }
}

/// The replicas from which a volume or snapshot is read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selection {
    pub target: Target,
    pub size_blocks: u64,
    /// Always `None` for a snapshot.
    pub staleness: Option<Staleness>,
    /// The operation that may have left the target with partial contents.
    pub unfinished: Unfinished,
    /// The disks that are not used although they have a replica, because it is stale or incomplete.
    pub ignored: Vec<PathBuf>,
    shard_blocks: u64,
    /// The sources of the first shards, in order of preference. The pattern repeats for the other shards.
    period: Vec<Vec<Source>>,
}

impl Selection {
    /// Chooses the sources of each shard. All sources of one shard have the same version, so that a read never falls
    /// back to older data.
    pub fn of(volumes: &[Volume], target: Target) -> Result<Self, SelectError> {
        let volume = volumes.iter().find(|volume| volume.id == target.volume);
        let volume = volume.ok_or(SelectError::NotFound(target))?;
        let membership = Membership::newest(volume);
        let version = |replica: &Replica| match target.snapshot {
            None => membership.version_of(replica),
            Some(_) => Version::default(),
        };
        let mut usable = usable_replicas(volume, target)?;
        usable.sort_by_key(|r| {
            let slice = &r.slice;
            let age = (slice.epoch, slice.head);
            let trust = (!r.has_lost_write, r.has_checksums, slice.clean);
            Reverse((version(r), has_all_blocks(r), age, trust))
        });
        // A volume gets a new size only after all its in-sync slices have grown (rule T12).
        let newest = usable.iter().filter(|r| version(r) == version(usable[0]));
        let size_blocks = newest.map(|r| r.slice.spec.size_blocks).min();
        let size_blocks = size_blocks.expect("a usable replica");
        let shard_blocks = usable[0].slice.spec.shape.shard_blocks;
        usable.retain(|r| {
            let spec = r.slice.spec;
            spec.size_blocks >= size_blocks && spec.shape.shard_blocks == shard_blocks
        });
        let shard_blocks = u64::from(shard_blocks);
        let shards = period_of(&usable, size_blocks.div_ceil(shard_blocks));
        let chosen: Vec<_> = shards.map(|s| holders(&usable, s, version)).collect();
        let used: Vec<&Replica> = chosen.iter().flatten().copied().collect();
        let unused = volume.replicas.iter().filter(|r| !used.contains(r));
        let is_head = target.snapshot.is_none();
        let is_stale = |r: &&Replica| r.slice.incomplete || is_head && !membership.includes(r);
        let source = |replica: &&Replica| Source {
            disk: replica.disk,
            nsid: replica.slice.spec.nsid,
            version: version(replica),
            epoch: replica.slice.epoch,
            open_id: replica.slice.open_id,
            has_checksums: replica.has_checksums,
            has_lost_write: replica.has_lost_write,
            has_all_blocks: has_all_blocks(replica),
        };
        let sources = |replicas: &Vec<&Replica>| replicas.iter().map(source).collect();
        Ok(Self {
            target,
            size_blocks,
            staleness: staleness(volume, &membership, &used).filter(|_| is_head),
            unfinished: unfinished(target, &membership, &used),
            ignored: paths(unused.filter(is_stale)),
            shard_blocks,
            period: chosen.iter().map(sources).collect(),
        })
    }

    /// Explains why the target may have partial contents, and what to use instead.
    pub fn describe_unfinished(&self) -> Option<String> {
        let (operation, volume) = (self.unfinished.operation()?, self.target.volume);
        let remedy = if let Unfinished::Rollback { to, before } = self.unfinished {
            format!(
                "use its target {volume}@{} or the previous contents {volume}@{}",
                to.0, before.0
            )
        } else if self.unfinished == Unfinished::Resilver {
            "use a snapshot or another replica".to_owned()
        } else {
            format!("use the source of the {operation}")
        };
        Some(format!(
            "the contents may be partial, because the {operation} did not finish; {remedy}"
        ))
    }

    /// Returns whether some shard is read from a disk that has lost a write of its metadata.
    pub fn has_lost_write(&self) -> bool {
        self.all_sources().any(|source| source.has_lost_write)
    }

    pub const fn shard_count(&self) -> u64 {
        self.size_blocks.div_ceil(self.shard_blocks)
    }

    pub fn coverage(&self) -> Coverage {
        let mut coverage = Coverage {
            shards: self.shard_count(),
            ..Coverage::default()
        };
        for (first, sources) in (0..).zip(&self.period) {
            let shards = (coverage.shards - first).div_ceil(self.period.len() as u64);
            coverage.count(sources, shards);
        }
        coverage
    }

    /// Returns the disks from which data is read, as indexes of [`Disks::all`](crate::Disks::all).
    pub fn disks(&self) -> BTreeSet<usize> {
        self.all_sources().map(|source| source.disk).collect()
    }

    /// Iterates over the sources of all shards. A source may occur several times.
    pub(crate) fn all_sources(&self) -> impl Iterator<Item = &Source> {
        self.period.iter().flatten()
    }

    /// Iterates over the blocks of each shard.
    pub(crate) fn shards(&self) -> impl Iterator<Item = Range<u64>> + use<> {
        let (blocks, size) = (self.shard_blocks, self.size_blocks);
        (0..self.shard_count()).map(move |shard| shard * blocks..size.min((shard + 1) * blocks))
    }

    /// Returns the end of the shard that contains a block, without regard to the size of the volume.
    pub(crate) const fn shard_end(&self, lba: Lba) -> u64 {
        (lba.0 / self.shard_blocks + 1) * self.shard_blocks
    }

    /// Returns the sources of the shard that contains a block, in order of preference.
    pub(crate) fn sources(&self, lba: Lba) -> &[Source] {
        let index = lba.0 / self.shard_blocks % self.period.len() as u64;
        &self.period[usize::try_from(index).expect("below the length")]
    }

    pub(crate) fn newest_version(&self) -> Version {
        let versions = self.all_sources().map(|source| source.version);
        versions.max().unwrap_or_default()
    }
}

/// Returns the replicas that have the target, of which there is at least one.
fn usable_replicas(volume: &Volume, target: Target) -> Result<Vec<&Replica>, SelectError> {
    let lists = |r: &&Replica| {
        let snapshots = &r.generations.snapshots;
        target.snapshot.is_none_or(|g| snapshots.contains_key(&g))
    };
    let listed: Vec<&Replica> = volume.replicas.iter().filter(lists).collect();
    let complete = listed.iter().copied().filter(|r| !r.slice.incomplete);
    let has_target = |r: &&Replica| target.snapshot.is_none_or(|g| r.has_snapshot(g));
    let usable: Vec<&Replica> = complete.clone().filter(has_target).collect();
    if !usable.is_empty() {
        Ok(usable)
    } else if listed.is_empty() {
        Err(SelectError::NotFound(target))
    } else if complete.clone().next().is_some() {
        let disks = paths(complete);
        Err(SelectError::Pending { target, disks })
    } else {
        let disks = paths(listed);
        Err(SelectError::Incomplete { target, disks })
    }
}

/// Returns the shards after which the placement on these replicas repeats. The replicas have different strides while a
/// volume is being spread over more stores (rule V11).
fn period_of(replicas: &[&Replica], shards: u64) -> impl Iterator<Item = ShardIndex> + use<> {
    let strides = replicas
        .iter()
        .map(|r| u64::from(r.slice.spec.shape.stride));
    let period = strides.fold(1, |period: u64, stride| {
        let multiples = (1..=stride).map(|factor| period * factor);
        let mut common = multiples.filter(|multiple| multiple.is_multiple_of(stride));
        common.next().expect("the last one is").min(shards)
    });
    (0..period).map(|shard| ShardIndex(u32::try_from(shard).expect("at most 2^32 shards")))
}

/// Returns the replicas of a shard that have its newest version. `usable` is sorted from the newest to the oldest.
fn holders<'a>(
    usable: &[&'a Replica],
    shard: ShardIndex,
    version: impl Fn(&Replica) -> Version,
) -> Vec<&'a Replica> {
    let holds = |r: &&Replica| r.slice.spec.shape.holds(r.slice.spec.position, shard);
    let mut holders: Vec<&Replica> = usable.iter().copied().filter(holds).collect();
    let newest = holders.first().map(|r| version(r));
    holders.retain(|r| Some(version(r)) == newest);
    // A wrong block from a disk that has lost a write can pass its checksum, so it must not complete an intact replica.
    if holders.first().is_some_and(|r| !r.has_lost_write) {
        holders.retain(|r| !r.has_lost_write);
    }
    holders
}

/// Returns the unfinished operation that affects the target. For a snapshot only the newest stamps count, because a
/// stale replica receives later snapshots before its record is cleared.
fn unfinished(target: Target, membership: &Membership<'_>, used: &[&Replica]) -> Unfinished {
    let newest = used.iter().map(|r| membership.version_of(r)).max();
    let is_affected = |replica: &&&Replica| {
        target.snapshot.is_none_or(|snapshot| {
            let record = replica.slice.stamp.unfinished;
            // A resilver completes a snapshot only when it is correct.
            record != Unfinished::Resilver
                && Some(membership.version_of(replica)) == newest
                && record.affects(snapshot)
        })
    };
    Unfinished::among(
        used.iter()
            .filter(is_affected)
            .map(|r| r.slice.stamp.unfinished),
    )
}

fn staleness(volume: &Volume, membership: &Membership<'_>, used: &[&Replica]) -> Option<Staleness> {
    let disks = paths(used.iter().copied());
    let stale = paths(used.iter().copied().filter(|r| !membership.includes(r)));
    match membership.proof(volume) {
        Proof::Conflict => Some(Staleness::Conflict { disks }),
        Proof::Current | Proof::Unconfirmed(_) if !stale.is_empty() => Some(Staleness::Stale {
            disks: stale,
            witness: membership.witness.path.clone(),
        }),
        Proof::Unconfirmed(doubt) => Some(Staleness::Unconfirmed { disks, doubt }),
        Proof::Current => None,
    }
}
