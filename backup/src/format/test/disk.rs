//! A model of a volume and its snapshots, which stands in for a cluster.

use super::PREFIX;
use crate::format::{
    BackupBase, BackupError, BackupSource, Cipher, Lease, SizeLimits, Snapshot, UploadPlan, Volume,
    VolumeOptions, upload,
};
use bucket::Bucket;
use futures::stream::{self, Stream};
use shardmap::device::SectorSize;
use shardmap::dirty::BlockSet;
use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, Generation, Lba};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The volume spans three map pages.
const SIZE_BLOCKS: u64 = 3 * 16 * 1024 - 5;
/// Small enough that short tests have several packs, maps and layers.
pub(super) const SMALL: SizeLimits = SizeLimits {
    pack_bytes: 160 << 10,
    map_entries: 4,
    layers: 3,
    uploads_max: 2,
};

/// The fill value of each nonzero block.
type Contents = BTreeMap<u64, u32>;

pub(super) fn block(fill: u32) -> Vec<u8> {
    // One in three cannot be compressed.
    if fill.is_multiple_of(3) {
        let mut random = fastrand::Rng::with_seed(fill.into());
        return std::iter::repeat_with(|| random.u8(..))
            .take(BLOCK_BYTES as usize)
            .collect();
    }
    fill.to_le_bytes().repeat(BLOCK_BYTES as usize / 4)
}

pub(super) fn volume_and_snapshot(generation: u32) -> (Volume, Snapshot) {
    let volume = Volume {
        id: PREFIX.volume,
        name: "data".into(),
        size_blocks: SIZE_BLOCKS,
        replicas: 3,
        shard_bytes: 64 << 20,
        sector_size: SectorSize::default(),
        options: VolumeOptions::default(),
    };
    let (name, created_unix_ms) = (format!("s{generation}"), 5);
    (
        volume,
        Snapshot {
            name,
            generation,
            created_unix_ms,
        },
    )
}

#[derive(Debug)]
pub(super) struct Disk(Mutex<State>);

#[derive(Debug)]
struct State {
    random: fastrand::Rng,
    now: Contents,
    fill: u32,
    generation: u32,
    /// The contents of each snapshot, by generation.
    snapshots: BTreeMap<u32, Contents>,
    /// Blocks that were written in a generation.
    written: BTreeMap<u32, BTreeSet<u64>>,
}

impl Disk {
    pub(super) fn new(seed: u64) -> Self {
        Self(Mutex::new(State {
            random: fastrand::Rng::with_seed(seed),
            now: Contents::new(),
            fill: 0,
            generation: 1,
            snapshots: BTreeMap::new(),
            written: BTreeMap::new(),
        }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn write(&self) {
        self.state().write();
    }

    /// Returns the blocks of a snapshot.
    pub(super) fn contents_of(&self, generation: u32) -> BTreeMap<u64, Vec<u8>> {
        let state = self.state();
        let contents_of = state.snapshots[&generation].iter();
        contents_of
            .map(|(lba, fill)| (*lba, block(*fill)))
            .collect()
    }

    /// Takes a snapshot and backs it up. Returns whether the backup was compacted.
    pub(super) async fn back_up<B: Bucket>(
        &self,
        lease: &Lease<'_, B>,
        cipher: &Cipher,
    ) -> Result<bool, BackupError> {
        let start = match lease.complete_jobs().pop() {
            Some(job) => BackupBase::Incremental(lease.read_record(job, cipher).await?),
            None => BackupBase::Full,
        };
        let generation = self.state().snap();
        let (volume, snapshot) = volume_and_snapshot(generation);
        let plan = UploadPlan {
            skip_unreadable: false,
            compaction: crate::format::CompactionPolicy::ORDINARY,
            volume,
            snapshot,
            base: start,
            sizes: SMALL,
        };
        let source = DiskSnapshot(self, generation);
        let (uploaded, report) = upload(lease, cipher, plan, &source, &|_, _| {}).await?;
        uploaded.commit().await?;
        Ok(report.compacted)
    }
}

struct DiskSnapshot<'a>(&'a Disk, u32);

impl BackupSource for DiskSnapshot<'_> {
    type Error = BackupError;

    fn changed_blocks(
        &self,
        after: Generation,
        _: Lba,
    ) -> impl Stream<Item = Result<BlockSet, BackupError>> {
        let mut set = BlockSet::new();
        for lba in self
            .0
            .state()
            .changes(Some(after.0).filter(|after| *after > 0), self.1)
        {
            set.insert(BlockRange::new(Lba(lba), Blocks(1)).unwrap());
        }
        stream::iter([Ok(set)])
    }

    async fn read(&self, range: BlockRange) -> Result<Vec<u8>, BackupError> {
        let blocks = Vec::from_iter(range.start().0..range.end().0);
        Ok(self.0.state().read(self.1, &blocks))
    }
}

impl State {
    fn write(&mut self) {
        for _ in 0..self.random.u32(..6) {
            let start = match self.random.u8(..3) {
                0 => self.random.u64(..SIZE_BLOCKS),
                _ => self.random.u64(..64),
            };
            let end = (start + self.random.u64(1..20)).min(SIZE_BLOCKS);
            let zero = self.random.u8(..4) == 0;
            for lba in start..end {
                self.fill += 1;
                self.written.entry(self.generation).or_default().insert(lba);
                if zero {
                    self.now.remove(&lba);
                } else {
                    self.now.insert(lba, self.fill);
                }
            }
        }
    }

    fn snap(&mut self) -> u32 {
        let of = self.generation;
        self.snapshots.insert(of, self.now.clone());
        self.generation += 1;
        of
    }

    /// Returns a superset of the blocks that differ between two snapshots.
    fn changes(&self, after: Option<u32>, of: u32) -> BTreeSet<u64> {
        match after {
            None => self.snapshots[&of].keys().copied().collect(),
            Some(after) => {
                let written = self.written.range(after + 1..=of);
                written
                    .flat_map(|(_, blocks)| blocks.iter().copied())
                    .collect()
            }
        }
    }

    fn read(&self, of: u32, blocks: &[u64]) -> Vec<u8> {
        let snapshot = &self.snapshots[&of];
        let data = blocks
            .iter()
            .map(|lba| snapshot.get(lba).map_or(vec![0; 4096], |fill| block(*fill)));
        data.flatten().collect()
    }
}
