//! Lets the oracle see the offloaded blocks of an S3 slice. It reads the slice's backups from the bucket by itself,
//! without the gateway, its cache or any fault.

use super::bucket_client::SimBucket;
use super::s3_slices_of;
use crate::plan::CLUSTER;
use crate::sim::Sim;
use crate::sim::metad::VOLUME;
use crate::sim::task::BucketUser;
use backup::format::pin::{Pin, list_pins};
use backup::format::{BackupError, BackupReader, Job, VolumePrefix};
use bytes::Bytes;
use futures::executor::block_on;
use futures::stream::TryStreamExt as _;
use shardmap::units::{BLOCK_BYTES, EXTENT_BLOCKS, Generation, Lba, Nsid, ReplicaId, VolumeId};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use store::Offloaded;
use uuid::Uuid;

/// The cache of backups is emptied when it has this many.
const CACHED_MAX: usize = 64;

/// The contents of a backup.
#[derive(Debug)]
struct Backup {
    generation: Generation,
    older_snapshots: BTreeMap<Generation, Job>,
    /// The blocks that are not zero.
    blocks: BTreeMap<u64, Bytes>,
    /// The objects from which it was read.
    objects: BTreeSet<String>,
}

#[derive(Debug, Default)]
pub(super) struct OffloadedData {
    /// The backups that were read, as long as all their objects exist.
    cache: RefCell<BTreeMap<Job, Rc<Backup>>>,
    /// The last known state of each S3 slice. It stays valid while the slice's store is offline.
    slices: BTreeMap<Nsid, Offloaded>,
    /// The bucket has lost all backups of older generations.
    pub(super) erased_below: Generation,
}

impl OffloadedData {
    fn backup(&self, bucket: &SimBucket, volume: VolumeId, job: Job) -> Result<Rc<Backup>, String> {
        let mut cache = self.cache.borrow_mut();
        for name in bucket.take_deleted() {
            cache.retain(|_, backup| !backup.objects.contains(&name));
        }
        if let Some(backup) = cache.get(&job) {
            return Ok(Rc::clone(backup));
        }
        let backup = block_on(read_backup(bucket, volume, job));
        let backup = backup.map_err(|reason| format!("backup {job} cannot be read: {reason}"))?;
        if cache.len() == CACHED_MAX {
            cache.clear();
        }
        Ok(Rc::clone(cache.entry(job).or_insert(Rc::new(backup))))
    }

    /// Returns the backup from which an S3 slice reads a snapshot.
    fn backup_of(
        &self,
        bucket: &SimBucket,
        (volume, offloaded): (VolumeId, Offloaded),
        snapshot: Generation,
    ) -> Result<Rc<Backup>, String> {
        let (number, random) = (offloaded.job.number, offloaded.job.random);
        let newest = Job { number, random };
        let mut backup = self.backup(bucket, volume, newest)?;
        if snapshot != offloaded.generation {
            let job = backup.older_snapshots.get(&snapshot);
            let job =
                job.ok_or_else(|| format!("backup {newest} lists no backup of {snapshot}"))?;
            backup = self.backup(bucket, volume, *job)?;
        }
        if backup.generation != snapshot {
            return Err(format!("{snapshot} has a backup of {}", backup.generation));
        }
        Ok(backup)
    }
}

const fn prefix_of(volume: VolumeId) -> VolumePrefix {
    VolumePrefix {
        cluster: CLUSTER,
        volume: Uuid::from_bytes(volume.0),
    }
}

async fn read_backup(
    bucket: &SimBucket,
    volume: VolumeId,
    job: Job,
) -> Result<Backup, BackupError> {
    let client = bucket.client(BucketUser::Oracle);
    let reader = BackupReader::open(&client, prefix_of(volume), job, &bucket.cipher).await?;
    let mut blocks = BTreeMap::new();
    for extent in reader.blocks().try_concat().await? {
        let first = extent.extent * u64::from(EXTENT_BLOCKS);
        let present = (0..u64::from(EXTENT_BLOCKS)).filter(|nth| extent.blocks >> nth & 1 == 1);
        for (nth, data) in present.zip(extent.data.chunks(BLOCK_BYTES as usize)) {
            blocks.insert(first + nth, extent.data.slice_ref(data));
        }
    }
    let record = reader.record();
    let older = record.older_snapshots.iter().flatten();
    Ok(Backup {
        generation: Generation(record.snapshot.generation),
        older_snapshots: older
            .map(|it| (Generation(it.generation), it.job))
            .collect(),
        blocks,
        objects: bucket.take_oracle_reads(),
    })
}

impl Sim {
    /// Returns a block of an S3 slice from the bucket, or `None` if the store itself answers a read of it.
    pub(crate) fn peek_offloaded(
        &self,
        (store, nsid): (ReplicaId, Nsid),
        block: u64,
        generation: Generation,
    ) -> Option<Result<[u8; 4096], String>> {
        let s3 = self.s3.as_ref()?;
        let (snapshot, slice) = self.with_store(store.real_id(), |it| {
            let snapshot = it.offloaded_to(nsid, Lba(block), generation)?;
            let slice = it.slice(nsid)?;
            Some((snapshot, (slice.spec.volume, slice.offloaded?)))
        })??;
        let backup = s3.offloaded.backup_of(&s3.bucket, slice, snapshot);
        let backup = backup.map_err(|reason| format!("{nsid} on {store}: {reason}"));
        Some(backup.map(|backup| {
            let mut bytes = [0; 4096];
            if let Some(data) = backup.blocks.get(&block) {
                bytes.copy_from_slice(data);
            }
            bytes
        }))
    }

    /// Returns the offloaded snapshot of a slice whose store is open.
    pub(crate) fn offloaded_of(&self, store: ReplicaId, nsid: Nsid) -> Option<Offloaded> {
        self.with_store(store.real_id(), |it| it.slice(nsid))??
            .offloaded
    }

    /// Returns whether a slice still depends on backups that were lost with the whole bucket.
    pub(crate) fn has_erased_backups(&self, store: ReplicaId, nsid: Nsid) -> bool {
        let erased_below = self.s3.as_ref().map(|s3| s3.offloaded.erased_below);
        erased_below.is_some_and(|below| {
            below > Generation(0)
                && self
                    .offloaded_of(store, nsid)
                    .is_some_and(|it| it.generation < below)
        })
    }

    /// Returns the pins on the main volume's backups.
    pub(super) fn pins(&self) -> BTreeSet<Pin> {
        let client = self.s3().bucket.client(BucketUser::Oracle);
        block_on(list_pins(&client, &prefix_of(VOLUME))).expect("the oracle's requests do not fail")
    }

    /// Notes the offloaded snapshot of every S3 slice whose store is open. A reverted slice needs no backup while it is
    /// held or about to be (rule B20), and those of its image may have been pruned before the revert.
    pub(super) fn note_offloaded_slices(&mut self) {
        let slices = self.metad.state.volumes.values().flat_map(s3_slices_of);
        let open = slices.filter(|(store, _)| self.with_store(store.real_id(), |_| ()).is_some());
        let found = open.map(|(store, nsid)| {
            let is_image = self.disk(self.bay_of(store)).is_reverted || self.is_held(store, nsid);
            (nsid, self.offloaded_of(store, nsid).filter(|_| !is_image))
        });
        for (nsid, offloaded) in found.collect::<Vec<_>>() {
            let known = &mut self.s3_mut().offloaded.slices;
            match offloaded {
                Some(offloaded) => known.insert(nsid, offloaded),
                None => known.remove(&nsid),
            };
        }
    }

    /// Checks that the bucket has every backup that an in-sync S3 slice needs, even if its gateway is offline.
    pub(super) fn check_needed_backups_exist(&mut self) {
        self.note_offloaded_slices();
        if let Err(reason) = self.verify_needed_backups() {
            self.fail(reason);
        }
    }

    fn verify_needed_backups(&self) -> Result<(), String> {
        let s3 = self.s3();
        let volumes = self.metad.state.volumes.iter();
        for (id, volume) in volumes.filter(|(id, volume)| volume.verified && self.is_in_use(**id)) {
            for (store, nsid) in s3_slices_of(volume) {
                let is_valid =
                    volume.isr.contains(&store) && !self.is_revert_undetected(volume, store);
                let offloaded = s3.offloaded.slices.get(&nsid).filter(|_| is_valid);
                let Some(offloaded) =
                    offloaded.filter(|it| it.generation >= s3.offloaded.erased_below)
                else {
                    continue;
                };
                let generations = volume.generations();
                let older = generations.complete().filter(|g| *g < offloaded.generation);
                for snapshot in older.chain([offloaded.generation]) {
                    let backup = s3
                        .offloaded
                        .backup_of(&s3.bucket, (*id, *offloaded), snapshot);
                    backup.map_err(|reason| {
                        format!("{nsid} on {store} is in sync and has lost {snapshot}: {reason}")
                    })?;
                }
            }
        }
        Ok(())
    }
}
