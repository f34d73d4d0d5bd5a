//! An in-memory model of a cluster with one volume and its snapshots. It replaces metad and the storage servers in the
//! tests of backup jobs.

use crate::format::{BackupAddress, BackupError, BackupSource, Snapshot, Volume, VolumeOptions};
use crate::jobs::{Cluster, JobError, Owner, SnapshotInfo, VolumeInfo};
use crate::virtual_time::Time;
use futures::stream::{self, Stream};
use shardmap::device::SectorSize;
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Blocks, Generation, Lba, Nsid};
use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use uuid::Uuid;

/// The number of blocks in one map page.
pub(super) const PAGE: u64 = 16 * 1024;

/// The blocks that are not zero, each with the seed of its data.
pub(super) type Contents = BTreeMap<u64, u64>;

/// Returns the data of a block. It is incompressible, so that the stored size of the live data is known.
pub(super) fn block(seed: u64) -> Vec<u8> {
    reactor::sim::Prng::new(seed).block()
}

#[derive(Clone)]
pub(super) struct Model {
    time: Time,
    pub(super) uuid: Uuid,
    state: Rc<RefCell<State>>,
}

pub(super) struct State {
    pub(super) info: VolumeInfo,
    /// Whether metad records the owners of snapshots, as it does from level 13 on.
    pub(super) has_owners: bool,
    pub(super) contents: Contents,
    writes: u64,
    /// The generation that takes writes.
    head: u32,
    /// The generation and the block of each write.
    written: Vec<(u32, u64)>,
    pub(super) snapshots: Vec<SnapshotInfo>,
    /// Deleted snapshots that the stores still have.
    pub(super) retained: Vec<SnapshotInfo>,
    /// `None` after a restore of metad.
    pub(super) slices: Option<BTreeSet<Nsid>>,
    /// The newest backup that was recorded for the S3 replica.
    pub(super) s3_backup: Option<BackupAddress>,
    /// The time between two snapshots by metad's clock.
    pub(super) snapshot_interval_ms: u64,
    /// The contents of all snapshots, including deleted ones.
    pub(super) history: BTreeMap<u32, Contents>,
    /// Reads wait until this time, because the volume is moving to other stores.
    pub(super) moving_until_ms: u64,
    pub(super) reads_fail: bool,
    /// The seeds of the blocks that no replica can read.
    pub(super) unreadable: BTreeSet<u64>,
    pub(super) reads_in_flight: u32,
    pub(super) events: Vec<String>,
}

impl State {
    pub(super) fn write(&mut self, lba: u64) {
        self.writes += 1;
        self.set(lba, Some(self.writes));
    }

    pub(super) fn set(&mut self, lba: u64, seed: Option<u64>) {
        self.written.push((self.head, lba));
        match seed {
            Some(seed) => self.contents.insert(lba, seed),
            None => self.contents.remove(&lba),
        };
    }

    pub(super) fn snapshot(&mut self, name: &str, owner: Owner) -> SnapshotInfo {
        let snapshot = SnapshotInfo {
            record: Snapshot {
                name: name.to_owned(),
                generation: self.head,
                created_unix_ms: self.snapshot_interval_ms * u64::from(self.head),
            },
            pending: false,
            owner,
            sector_size: SectorSize::default(),
        };
        self.history.insert(self.head, self.contents.clone());
        self.snapshots.push(snapshot.clone());
        self.head += 1;
        snapshot
    }

    /// Rolls back by writing the difference, as the storage servers do.
    pub(super) fn roll_back(&mut self, generation: u32) {
        let old = self.history[&generation].clone();
        for lba in Vec::from_iter(old.keys().chain(self.contents.keys()).copied()) {
            if old.get(&lba) != self.contents.get(&lba) {
                self.set(lba, old.get(&lba).copied());
            }
        }
    }

    pub(super) fn snapshot_names(&self) -> Vec<String> {
        let all = self.snapshots.iter();
        all.map(|snapshot| snapshot.record.name.clone()).collect()
    }
}

impl Model {
    /// Creates a model cluster. The UUIDs of the cluster and of its volume are derived from `number`.
    pub(super) fn new(time: &Time, number: u128, volume: &str) -> Self {
        let record = Volume {
            id: Uuid::from_u128(number << 8),
            name: volume.to_owned(),
            size_blocks: 3 * PAGE - 5,
            replicas: 3,
            shard_bytes: 64 << 20,
            sector_size: SectorSize::default(),
            options: VolumeOptions::default(),
        };
        let state = State {
            info: VolumeInfo {
                record,
                deleted: false,
                unsupported: None,
                restores_from: None,
                last_backups: Default::default(),
                s3_replica: None,
            },
            has_owners: true,
            contents: Contents::new(),
            writes: 0,
            head: 1,
            written: Vec::new(),
            snapshots: Vec::new(),
            retained: Vec::new(),
            slices: Some(BTreeSet::new()),
            s3_backup: None,
            snapshot_interval_ms: 1_000,
            history: BTreeMap::new(),
            moving_until_ms: 0,
            reads_fail: false,
            unreadable: BTreeSet::new(),
            reads_in_flight: 0,
            events: Vec::new(),
        };
        Self {
            time: time.clone(),
            uuid: Uuid::from_u128(number),
            state: Rc::new(RefCell::new(state)),
        }
    }

    pub(super) fn state(&self) -> RefMut<'_, State> {
        self.state.borrow_mut()
    }

    pub(super) fn id(&self) -> Uuid {
        self.state().info.record.id
    }

    pub(super) fn write(&self, blocks: impl IntoIterator<Item = u64>) {
        blocks.into_iter().for_each(|lba| self.state().write(lba));
    }
}

impl Cluster for Model {
    type Source = ModelSnapshot;

    async fn uuid(&self) -> Result<Uuid, JobError> {
        Ok(self.uuid)
    }

    async fn volumes(&self) -> Result<Vec<VolumeInfo>, JobError> {
        Ok(vec![self.state().info.clone()])
    }

    async fn volume(&self, _: Uuid) -> Result<VolumeInfo, JobError> {
        Ok(self.state().info.clone())
    }

    async fn snapshots(&self, _: Uuid) -> Result<Vec<SnapshotInfo>, JobError> {
        self.time.sleep(5).await;
        Ok(self.state().snapshots.clone())
    }

    async fn retained_snapshots(&self, _: Uuid) -> Result<Vec<SnapshotInfo>, JobError> {
        Ok(self.state().retained.clone())
    }

    async fn slices(&self, _: Uuid) -> Result<Option<BTreeSet<Nsid>>, JobError> {
        Ok(self.state().slices.clone())
    }

    async fn record_s3_backup(
        &self,
        _: Uuid,
        address: &BackupAddress,
        generation: u32,
    ) -> Result<(), JobError> {
        let mut state = self.state();
        state.s3_backup = Some(address.clone());
        state.info.s3_replica.as_mut().unwrap().generation = generation;
        Ok(())
    }

    async fn create_snapshot(
        &self,
        _: Uuid,
        name: &str,
        bucket: &str,
    ) -> Result<SnapshotInfo, JobError> {
        let mut state = self.state();
        if state
            .snapshots
            .iter()
            .any(|other| other.record.name == name)
        {
            return Err(JobError::Failed(format!("snapshot {name} exists")));
        }
        let owner = match state.has_owners {
            true => Owner::Backup(bucket.to_owned()),
            false => Owner::Unrecorded,
        };
        Ok(state.snapshot(name, owner))
    }

    async fn open_snapshot(
        &self,
        _: Uuid,
        snapshot: &Snapshot,
    ) -> Result<(Volume, ModelSnapshot), JobError> {
        self.time.sleep(200).await;
        let source = ModelSnapshot {
            model: self.clone(),
            generation: snapshot.generation,
        };
        Ok((self.state().info.record.clone(), source))
    }

    async fn delete_snapshot(&self, _: Uuid, snapshot: &Snapshot) -> Result<(), JobError> {
        self.time.sleep(5).await;
        self.state()
            .snapshots
            .retain(|other| other.record != *snapshot);
        Ok(())
    }

    async fn record_backup(&self, _: Uuid, _: &str, _: u32, _: u64) -> Result<(), JobError> {
        Ok(())
    }

    async fn raise_event(&self, _: Uuid, text: &str) -> Result<(), JobError> {
        self.state().events.push(text.to_owned());
        Ok(())
    }
}

pub(super) struct ModelSnapshot {
    model: Model,
    generation: u32,
}

impl BackupSource for ModelSnapshot {
    type Error = JobError;

    fn changed_blocks(
        &self,
        after: Generation,
        from: Lba,
    ) -> impl Stream<Item = Result<BlockSet, JobError>> {
        let mut pages: BTreeMap<u64, BlockSet> = BTreeMap::new();
        for (generation, lba) in &self.model.state().written {
            if (after.0 + 1..=self.generation).contains(generation) && *lba >= from.0 {
                let one = BlockRange::new(Lba(*lba), Blocks(1)).unwrap();
                pages.entry(lba / PAGE).or_default().insert(one);
            }
        }
        stream::iter(pages.into_values().map(Ok))
    }

    async fn read(&self, range: BlockRange) -> Result<Vec<u8>, JobError> {
        let time = &self.model.time;
        let until_ms = self.model.state().moving_until_ms.max(time.now_ms() + 300);
        self.model.state().reads_in_flight += 1;
        time.until(until_ms).await;
        let mut state = self.model.state();
        state.reads_in_flight -= 1;
        if state.reads_fail {
            return Err(JobError::Failed("no store answers".into()));
        }
        // The stores have reclaimed the blocks of a deleted snapshot.
        let exists = state
            .snapshots
            .iter()
            .chain(&state.retained)
            .any(|s| s.record.generation == self.generation);
        let contents = exists.then(|| &state.history[&self.generation]);
        let mut blocks = contents
            .into_iter()
            .flat_map(|all| all.range(range.start().0..range.end().0));
        if blocks.any(|(_, seed)| state.unreadable.contains(seed)) {
            let offset_bytes = range.offset_bytes();
            return Err(BackupError::Unreadable { offset_bytes }.into());
        }
        let read = |lba| {
            contents
                .and_then(|all| all.get(&lba))
                .map_or(vec![0; 4096], |seed| block(*seed))
        };
        Ok(Vec::from_iter((range.start().0..range.end().0).map(read)).concat())
    }
}
