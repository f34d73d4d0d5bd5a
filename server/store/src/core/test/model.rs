//! The reference model of what a read may return. For each slice, generation and block it keeps the legal values, from
//! the last one known to be durable to the newest. A block that a generation has not touched comes from the previous
//! generation, from the clone's parent, or from the backup of an offloaded snapshot.

use super::device::Content;
use crate::core::status::SliceSpec;
use shardmap::units::{BlockRange, Generation};
use std::collections::{BTreeMap, BTreeSet};

/// One value a block may have in a generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum What {
    /// The block comes from the previous generation, or from the clone's parent.
    Absent,
    Data,
    /// A flatten has copied the data that this slice wrote with this version.
    Copied(u32, u64),
    Zero,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Version {
    /// The version of the command that wrote the value, or zero if none did.
    number: u64,
    what: What,
}

/// The version of data that is restored from a backup.
pub(super) const SEED: u64 = 1;

const UNTOUCHED: Version = Version {
    number: 0,
    what: What::Absent,
};

/// The values that a block may hold, oldest first.
#[derive(Clone, Debug)]
struct History {
    versions: Vec<Version>,
    /// The version that completed last.
    current: u64,
}

impl Default for History {
    fn default() -> Self {
        Self {
            versions: vec![UNTOUCHED],
            current: 0,
        }
    }
}

impl History {
    fn forget_before(&mut self, number: u64) {
        self.versions.retain(|v| v.number >= number);
    }

    fn current(&self) -> Version {
        let current = self.versions.iter().find(|v| v.number == self.current);
        *current.expect("the current version is always legal")
    }
}

type Layer = BTreeMap<u64, History>;

#[derive(Clone, Debug, Default)]
struct Generated {
    pending: bool,
    layer: Layer,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Model {
    /// Indexed by slice and generation. The last generation of a slice is its head.
    layers: BTreeMap<(u32, u32), Generated>,
    /// The parent slice and snapshot of each clone.
    parents: BTreeMap<u32, (u32, u32)>,
    /// The offloaded snapshot of each S3 slice.
    offloaded: BTreeMap<u32, u32>,
    /// The generation and range of each write or zero in flight, indexed by version.
    in_flight: BTreeMap<u64, (u32, BlockRange)>,
}

pub(super) fn data(nsid: u32, lba: u64, version: u64) -> Content {
    let mut content = nsid.to_le_bytes().to_vec();
    content.extend(lba.to_le_bytes());
    content.extend(version.to_le_bytes());
    content
}

/// Returns a block of the backup of a snapshot. It differs from everything that a test writes.
pub(super) fn backup(nsid: u32, snapshot: u32, lba: u64) -> Content {
    data(nsid, lba, u64::MAX - u64::from(snapshot))
}

/// Decodes the slice, block and version from a block's content.
pub(super) fn written(content: &Content) -> (u32, u64, u64) {
    let number = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().expect("eight bytes"));
    let nsid = u32::from_le_bytes(content[..4].try_into().expect("four bytes"));
    (nsid, number(&content[4..12]), number(&content[12..]))
}

impl Model {
    fn of(&self, nsid: u32) -> impl DoubleEndedIterator<Item = (u32, &Generated)> {
        let all = self.layers.range((nsid, 0)..=(nsid, u32::MAX));
        all.map(|((_, generation), generated)| (*generation, generated))
    }

    pub(super) fn head(&self, nsid: u32) -> u32 {
        self.of(nsid).next_back().map_or(1, |(head, _)| head)
    }

    pub(super) fn pending(&self, nsid: u32) -> Option<u32> {
        self.of(nsid).find(|(_, g)| g.pending).map(|(g, _)| g)
    }

    /// Returns the complete snapshots of a slice.
    pub(super) fn snapshots(&self, nsid: u32) -> Vec<u32> {
        let head = self.head(nsid);
        let snapshots = self.of(nsid).filter(|(g, s)| *g != head && !s.pending);
        snapshots.map(|(g, _)| g).collect()
    }

    pub(super) fn generations(&self, nsid: u32) -> BTreeMap<u32, bool> {
        let mut all: BTreeMap<_, _> = self.of(nsid).map(|(g, s)| (g, s.pending)).collect();
        all.entry(self.head(nsid)).or_insert(false);
        all
    }

    pub(super) fn resolve(&self, nsid: u32, generation: Generation) -> u32 {
        if generation.0 == 0 {
            self.head(nsid)
        } else {
            generation.0
        }
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    pub(super) fn keep_slices(&mut self, nsids: &BTreeSet<u32>) {
        self.layers.retain(|(nsid, _), _| nsids.contains(nsid));
        self.parents.retain(|nsid, _| nsids.contains(nsid));
        self.in_flight.clear();
    }

    pub(super) fn slices(&self) -> BTreeSet<u32> {
        let touched = self.layers.keys().map(|(nsid, _)| *nsid);
        touched.chain(self.parents.keys().copied()).collect()
    }

    /// Records a new slice, which may be a clone.
    pub(super) fn create(&mut self, spec: &SliceSpec) {
        if self.of(spec.nsid.0).next().is_none() {
            self.layers.entry((spec.nsid.0, 1)).or_default();
        }
        if spec.restoring {
            self.layers.entry((spec.nsid.0, 2)).or_default();
        }
        if let Some(parent) = spec.parent {
            let parent = (parent.nsid.0, parent.generation.0);
            self.parents.insert(spec.nsid.0, parent);
        }
    }

    /// Records that the first snapshot contains the block, whether or not it has been restored yet.
    pub(super) fn seed(&mut self, nsid: u32, lba: u64) {
        let (number, what) = (SEED, What::Data);
        *self.history((nsid, 1), lba) = History {
            versions: vec![Version { number, what }],
            current: number,
        };
    }

    /// Records that a clone has lost its parent, whose data now belongs to its oldest generation.
    pub(super) fn flatten(&mut self, nsid: u32) {
        let Some((parent, generation)) = self.parents.remove(&nsid) else {
            return;
        };
        let oldest = self.of(nsid).next().map_or(1, |(oldest, _)| oldest);
        for lba in self.known_blocks(parent) {
            let content = self.content(parent, generation, lba);
            let versions = self.history((nsid, oldest), lba).versions.iter_mut();
            for version in versions.filter(|v| **v == UNTOUCHED && !content.is_empty()) {
                let (writer, _, number) = written(&content);
                version.what = What::Copied(writer, number);
            }
        }
    }

    pub(super) fn remove(&mut self, nsid: u32) {
        self.layers.retain(|(n, _), _| *n != nsid);
        self.parents.remove(&nsid);
        self.offloaded.remove(&nsid);
    }

    /// Returns the offloaded snapshot of a slice, or zero.
    pub(super) fn offloaded(&self, nsid: u32) -> u32 {
        self.offloaded.get(&nsid).copied().unwrap_or(0)
    }

    /// Replaces the generations up to the last of `snapshots` with backups.
    pub(super) fn offload(&mut self, nsid: u32, snapshots: &[Generation]) {
        let upto = snapshots[snapshots.len() - 1].0;
        let head = self.head(nsid).max(upto + 1);
        self.layers.retain(|(n, g), _| *n != nsid || *g > upto);
        for generation in snapshots.iter().map(|g| g.0).chain([head]) {
            self.layers.entry((nsid, generation)).or_default();
        }
        self.offloaded.insert(nsid, upto);
    }

    /// Returns whether a clone depends on the generation or, if none is given, on the slice.
    pub(super) fn has_clones(&self, nsid: u32, generation: Option<u32>) -> bool {
        let depends =
            |(n, g): &(u32, u32)| *n == nsid && generation.is_none_or(|wanted| wanted == *g);
        self.parents.values().any(depends)
    }

    pub(super) fn begin(&mut self, nsid: u32, head: u32) {
        let before = self.head(nsid);
        if head > before {
            self.layers.entry((nsid, before)).or_default().pending = true;
            self.layers.entry((nsid, head)).or_default();
        }
    }

    /// Completes a snapshot if it still exists. The response may arrive after that of the snapshot's deletion.
    pub(super) fn complete(&mut self, nsid: u32, generation: u32) {
        if let Some(completed) = self.layers.get_mut(&(nsid, generation)) {
            completed.pending = false;
        }
    }

    /// Deletes a generation. The next generation inherits the blocks that it has not written itself.
    pub(super) fn drop(&mut self, nsid: u32, generation: u32) {
        let Some(dropped) = self.layers.remove(&(nsid, generation)) else {
            return;
        };
        let next = self.layers.range_mut((nsid, generation)..).next();
        let successor = &mut next.expect("there is a head").1.layer;
        for (lba, older) in dropped.layer {
            let history = successor.entry(lba).or_default();
            if let Some(at) = history.versions.iter().position(|v| *v == UNTOUCHED) {
                history.versions.splice(at..=at, older.versions);
            }
            if history.current == 0 {
                history.current = older.current;
            }
        }
    }

    fn history(&mut self, (nsid, generation): (u32, u32), lba: u64) -> &mut History {
        let generated = self.layers.entry((nsid, generation)).or_default();
        generated.layer.entry(lba).or_default()
    }

    pub(super) fn submitted(
        &mut self,
        key: (u32, u32),
        range: BlockRange,
        number: u64,
        zero: bool,
    ) {
        self.in_flight.insert(number, (key.1, range));
        if key.1 <= self.offloaded(key.0) {
            return;
        }
        let what = if zero { What::Zero } else { What::Data };
        for lba in range.start().0..range.end().0 {
            self.history(key, lba)
                .versions
                .push(Version { number, what });
        }
    }

    pub(super) fn refused(&mut self, nsid: u32, number: u64) {
        let Some((generation, range)) = self.in_flight.remove(&number) else {
            return;
        };
        if generation <= self.offloaded(nsid) {
            return;
        }
        for lba in range.start().0..range.end().0 {
            let history = self.history((nsid, generation), lba);
            history.versions.retain(|v| v.number != number);
        }
    }

    pub(super) fn done(&mut self, nsid: u32, number: u64, fua: bool) {
        let (generation, range) = self.in_flight.remove(&number).expect("submitted");
        if generation <= self.offloaded(nsid) {
            return;
        }
        for lba in range.start().0..range.end().0 {
            let history = self.history((nsid, generation), lba);
            history.current = number;
            if fua {
                history.forget_before(number);
            }
        }
    }

    /// Returns the version of the last completed write or zero of a block.
    pub(super) fn newest(&self, key: (u32, u32), lba: u64) -> u64 {
        let generated = self.layers.get(&key);
        let history = generated.and_then(|g| g.layer.get(&lba));
        history.map_or(0, |history| history.current)
    }

    /// Returns the last completed version of every block.
    pub(super) fn completed(&self, nsid: u32) -> BTreeMap<(u32, u64), u64> {
        let layers = self.of(nsid);
        layers
            .flat_map(|(g, s)| s.layer.iter().map(move |(lba, h)| ((g, *lba), h.current)))
            .collect()
    }

    pub(super) fn flushed(&mut self, nsid: u32, covers: &BTreeMap<(u32, u64), u64>) {
        let offloaded = self.offloaded(nsid);
        for ((generation, lba), number) in covers.iter().filter(|((g, _), _)| *g > offloaded) {
            // If the generation was deleted in the meantime, its blocks belong to the next one, for which nothing is
            // assumed.
            if let Some(generated) = self.layers.get_mut(&(nsid, *generation)) {
                let history = generated.layer.get_mut(lba).expect("never forgotten");
                history.forget_before(*number);
            }
        }
    }

    /// Records that all acknowledged writes are durable.
    pub(super) fn all_flushed(&mut self) {
        for generated in self.layers.values_mut() {
            for history in generated.layer.values_mut() {
                let current = history.current;
                history.forget_before(current);
            }
        }
    }

    fn content_of(&self, nsid: u32, generation: u32, lba: u64, version: Version) -> Content {
        match version.what {
            What::Data => data(nsid, lba, version.number),
            What::Copied(writer, number) => data(writer, lba, number),
            What::Zero => Vec::new(),
            What::Absent if generation <= self.offloaded(nsid) => backup(nsid, generation, lba),
            What::Absent => {
                let before = self.layers.range((nsid, 0)..(nsid, generation)).next_back();
                let before = before.map(|(key, _)| *key);
                let parent = before.or_else(|| self.parents.get(&nsid).copied());
                parent.map_or(Vec::new(), |(nsid, generation)| {
                    self.content(nsid, generation, lba)
                })
            }
        }
    }

    /// Returns whether a later generation has written to the range.
    pub(super) fn is_touched_after(&self, nsid: u32, generation: u32, range: BlockRange) -> bool {
        let later = self.of(nsid).filter(|(g, _)| *g > generation);
        let mut own = later.flat_map(|(_, later)| &later.layer);
        own.any(|(lba, history)| {
            let inside = (range.start().0..range.end().0).contains(lba);
            inside && history.versions.iter().any(|v| *v != UNTOUCHED)
        })
    }

    /// Returns what a read of the block must return.
    pub(super) fn content(&self, nsid: u32, generation: u32, lba: u64) -> Content {
        let generated = self.layers.get(&(nsid, generation));
        let history = generated.and_then(|g| g.layer.get(&lba));
        let current = history.map_or(UNTOUCHED, History::current);
        self.content_of(nsid, generation, lba, current)
    }

    pub(super) fn may_be(&self, key: (u32, u32), lba: u64, content: &Content) -> bool {
        let generated = self.layers.get(&key);
        let history = generated.and_then(|g| g.layer.get(&lba));
        history.is_some_and(|history| {
            let mut versions = history.versions.iter();
            versions.any(|v| self.content_of(key.0, key.1, lba, *v) == *content)
        })
    }

    pub(super) fn known_blocks(&self, nsid: u32) -> BTreeSet<u64> {
        let own = self.of(nsid).flat_map(|(_, g)| g.layer.keys().copied());
        let parent = self.parents.get(&nsid);
        let parents = parent.map(|(parent, _)| self.known_blocks(*parent));
        own.chain(parents.into_iter().flatten()).collect()
    }

    /// Checks that the observed content of a block is legal, and makes it the only legal value. Earlier generations
    /// must already be pinned.
    pub(super) fn pin(&mut self, nsid: u32, generation: u32, lba: u64, content: &Content) {
        let history = self.history((nsid, generation), lba).clone();
        let legal = |v: &&Version| self.content_of(nsid, generation, lba, **v) == *content;
        let found = history.versions.iter().rev().find(legal).copied();
        let found = found.unwrap_or_else(|| {
            let versions = &history.versions;
            panic!(
                "nsid {nsid} generation {generation} lba {lba}: {content:?} is none of {versions:?}"
            )
        });
        *self.history((nsid, generation), lba) = History {
            versions: vec![found],
            current: found.number,
        };
    }

    /// Discards the legal values that disagree about whether the generation itself wrote or zeroed the block. A lost
    /// zero reads like an inherited one, but only until an offload replaces the older generation.
    pub(super) fn pin_origin(&mut self, key: (u32, u32), lba: u64, is_own: bool) {
        let versions = &mut self.history(key, lba).versions;
        versions.retain(|v| (v.what != What::Absent) == is_own);
    }

    /// Counts the extents to which a rollback to snapshot `to` writes data.
    pub(super) fn extents_written_back(&self, nsid: u32, to: u32) -> u64 {
        let later = self.of(nsid).filter(|(g, _)| *g > to);
        let written = later.flat_map(|(_, generated)| &generated.layer);
        let written = written.filter(|(_, history)| history.current().what != What::Absent);
        let has_data = |lba: &u64| !self.content(nsid, to, *lba).is_empty();
        let copied = written.map(|(lba, _)| *lba).filter(has_data);
        let extents: BTreeSet<u64> = copied.map(|lba| lba / 16).collect();
        extents.len() as u64
    }

    /// Counts the blocks in which the generations of a slice have their own data.
    pub(super) fn blocks_written(&self, nsid: u32) -> u64 {
        let blocks = self
            .of(nsid)
            .flat_map(|(_, generated)| generated.layer.values());
        let data = blocks
            .filter(|history| matches!(history.current().what, What::Data | What::Copied(..)));
        data.count() as u64
    }

    /// Counts the physical extents that a slice needs: one per generation and extent in which that generation has data.
    pub(super) fn extents_needed(&self, nsid: u32) -> u64 {
        let layers = self.of(nsid).map(|(_, generated)| {
            let own = generated.layer.iter();
            let own = own.filter(|(_, history)| {
                matches!(history.current().what, What::Data | What::Copied(..))
            });
            let extents: BTreeSet<u64> = own.map(|(lba, _)| lba / 16).collect();
            extents.len() as u64
        });
        layers.sum()
    }
}
