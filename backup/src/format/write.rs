//! Writes the objects of a backup to the bucket: first the data (*packs*) and the block index (*maps*), and last the
//! backup record, which commits the backup.

use super::checkpoint::Checkpoint;
use super::lease::is_valid_job;
use super::map::{Entry, Piece};
use super::record::{BackupRecord, Layer, Snapshot, SnapshotBackup, Usage, Volume};
use super::upload_queue::{LayerWriter, UploadQueue, put};
use super::{BackupError, Cipher, Lease, Object, UnreadableBlocks, pack};
use bucket::frame::{self, Kind};
use bucket::{Bucket, Fault};
use shardmap::units::{BLOCK_BYTES, EXTENT_BLOCKS};

/// Size limits. Only tests use other values than the default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SizeLimits {
    /// The maximum size of a pack.
    pub pack_bytes: usize,
    /// A map ends with the page in which it reaches this many entries.
    pub map_entries: usize,
    /// If a backup has more layers, they are merged.
    pub layers: usize,
    /// The maximum number of concurrent uploads.
    pub uploads_max: usize,
}

impl Default for SizeLimits {
    fn default() -> Self {
        Self {
            pack_bytes: 8 << 20,
            map_entries: 1 << 17,
            layers: 16,
            uploads_max: 4,
        }
    }
}

/// A backup that is being written. It adds a layer on top of existing ones.
pub struct BackupWriter<'a, B> {
    pub(super) lease: &'a Lease<'a, B>,
    pub(super) cipher: Cipher,
    pub(super) sizes: SizeLimits,
    /// The layers below the one that is being written, newest first.
    pub(super) layers: Vec<Layer>,
    /// These layers have no data at or after this block.
    pub(super) layers_end_block: u64,
    /// The pack usage, including the layer that is being written.
    pub(super) usage: Option<Usage>,
    pub(super) schedule: Option<String>,
    /// See [`BackupRecord::older_snapshots`].
    pub older_snapshots: Option<Vec<SnapshotBackup>>,
    pub(super) late: bool,
    pub(super) unreadable: UnreadableBlocks,
    pub(super) uploads: UploadQueue<'a, B>,
    pack: Vec<u8>,
    packs: u32,
    maps: LayerWriter,
}

impl<B> std::fmt::Debug for BackupWriter<'_, B> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Writer({} packs)", self.packs)
    }
}

impl<'a, B: Bucket> BackupWriter<'a, B> {
    /// Begins a full backup, or an incremental backup on top of `base`, which must have the same key.
    pub async fn begin(
        lease: &'a Lease<'a, B>,
        cipher: &Cipher,
        sizes: SizeLimits,
        base: Option<&BackupRecord>,
    ) -> Result<Self, BackupError> {
        lease.confirm_if_stale().await?;
        lease.state().has_written = true;
        Ok(Self {
            lease,
            cipher: cipher.clone(),
            sizes,
            layers: base.map_or(Vec::new(), |record| record.layers.clone()),
            layers_end_block: base.map_or(0, |record| record.volume.size_blocks),
            usage: base.map_or(Some(Usage::default()), |record| record.usage),
            schedule: None,
            older_snapshots: None,
            late: false,
            unreadable: base
                .map(|record| record.unreadable.clone())
                .unwrap_or_default(),
            uploads: UploadQueue::new(lease.bucket, sizes.uploads_max),
            pack: Vec::new(),
            packs: 0,
            maps: LayerWriter::new(lease.prefix, lease.job, cipher.clone(), sizes.map_entries),
        })
    }

    /// Adds blocks of an extent. Bit i of `blocks` is block i. Extents must come in ascending order.
    pub async fn add(&mut self, extent: u64, blocks: u16, data: &[u8]) -> Result<(), BackupError> {
        const ZERO: [u8; BLOCK_BYTES as usize] = [0; BLOCK_BYTES as usize];
        assert_eq!(data.len(), blocks.count_ones() as usize * ZERO.len());
        let each = (0..16).filter(|block| blocks >> block & 1 == 1);
        let each = each.zip(data.chunks(ZERO.len()));
        let zero = each.filter(|(_, bytes)| *bytes == ZERO);
        let zero = zero.fold(0, |all, (block, _)| all | 1_u16 << block);
        let piece = match blocks & !zero {
            0 => None,
            stored if zero == 0 => Some(self.pack(extent, stored, data).await?),
            stored => {
                let data = pack::select_blocks(&data.to_vec().into(), blocks, stored);
                Some(self.pack(extent, stored, &data).await?)
            }
        };
        let hides_data = extent * u64::from(EXTENT_BLOCKS) < self.layers_end_block;
        if hides_data && let Some(usage) = &mut self.usage {
            usage.garbage_bytes_max += u64::from(blocks.count_ones()) * pack::BLOCK_BYTES_MAX;
        }
        // A zero block needs an entry only to hide older data.
        let zero = if hides_data { zero } else { 0 };
        self.push(&Entry {
            extent,
            zero,
            piece,
        })
        .await
    }

    pub(super) async fn push(&mut self, entry: &Entry) -> Result<(), BackupError> {
        if entry.covered() != 0
            && let Some(map) = self.maps.push(entry)
        {
            self.uploads.send(map).await?;
        }
        self.uploads.poll()
    }

    fn pack_name(&self) -> String {
        let object = Object::Pack(self.packs);
        self.lease.prefix.name(self.lease.job, object)
    }

    async fn pack(&mut self, extent: u64, blocks: u16, data: &[u8]) -> Result<Piece, BackupError> {
        if pack::is_full(&self.pack, self.sizes.pack_bytes) {
            self.end_pack().await?;
        }
        if self.pack.is_empty() {
            let header = self.cipher.header(Kind::Pack, self.lease.prefix.cluster);
            self.pack = frame::begin(&header);
            self.pack.reserve_exact(self.sizes.pack_bytes);
        }
        let object_cipher = self.cipher.for_object(&self.pack_name());
        Ok(Piece {
            job: self.lease.job,
            pack: self.packs,
            frame: pack::append(&mut self.pack, &object_cipher, extent, blocks, data),
            blocks,
        })
    }

    async fn end_pack(&mut self) -> Result<(), BackupError> {
        if self.pack.is_empty() {
            return Ok(());
        }
        let name = self.pack_name();
        self.packs += 1;
        let object = frame::finish(std::mem::take(&mut self.pack));
        if let Some(usage) = &mut self.usage {
            usage.pack_bytes += object.len() as u64;
        }
        self.uploads.send((name, object)).await
    }

    pub fn sent_bytes(&self) -> u64 {
        self.uploads.sent_bytes
    }

    /// Uploads everything that has been added.
    async fn flush(&mut self) -> Result<(), BackupError> {
        self.end_pack().await?;
        if let Some(map) = self.maps.end() {
            self.uploads.send(map).await?;
        }
        self.uploads.finish().await
    }

    /// Completes the current layer, and puts it on top of the others.
    pub(super) async fn end_layer(&mut self) -> Result<(), BackupError> {
        self.flush().await?;
        let maps = std::mem::take(&mut self.maps.done);
        if !maps.is_empty() {
            self.layers.insert(0, Layer { maps });
        }
        Ok(())
    }

    /// Drops all layers. The next layer becomes the only one; `usage` describes the existing packs that it needs.
    pub(super) fn replace_layers(&mut self, usage: Usage) {
        assert!(self.maps.done.is_empty(), "the last layer has ended");
        self.layers.clear();
        self.layers_end_block = 0;
        self.usage = Some(usage);
    }

    /// Builds the backup record from the completed layers.
    pub(super) fn record(&self, volume: &Volume, snapshot: &Snapshot) -> BackupRecord {
        BackupRecord {
            volume: volume.clone(),
            snapshot: snapshot.clone(),
            sent_bytes: self.uploads.sent_bytes,
            layers: self.layers.clone(),
            usage: self.usage,
            schedule: self.schedule.clone(),
            older_snapshots: self.older_snapshots.clone(),
            late: self.late,
            unreadable: self.unreadable.clone(),
        }
    }

    /// Saves the progress. All blocks below `end_block` have been added, and no others.
    pub(super) async fn checkpoint(
        &mut self,
        volume: &Volume,
        snapshot: &Snapshot,
        end_block: u64,
    ) -> Result<(), BackupError> {
        self.flush().await?;
        let mut record = self.record(volume, snapshot);
        let maps = self.maps.done.clone();
        record.layers.insert(0, Layer { maps });
        record.layers.retain(|layer| !layer.maps.is_empty());
        let checkpoint = Checkpoint { record, end_block };
        self.lease.save_checkpoint(&checkpoint, &self.cipher).await
    }

    /// Commits the backup without checking the base. Jobs use [`super::upload()`], which does check it.
    /// When this returns, the backup exists; the caller then calls [`Lease::confirm_commit`] and [`Lease::finish`].
    pub async fn finish(
        mut self,
        volume: Volume,
        snapshot: Snapshot,
    ) -> Result<BackupRecord, BackupError> {
        self.end_layer().await?;
        let (lease, record) = (self.lease, self.record(&volume, &snapshot));
        lease.confirm().await?;
        let name = lease.prefix.name(lease.job, Object::Record);
        let cluster = lease.prefix.cluster;
        let object = record.encode(cluster, &name, &self.cipher);
        // Once the record is written the lease has ended, and another job may delete the backup.
        lease.state().may_have_committed = true;
        let written = put(lease.bucket, name, object).await;
        // After a timeout the record may exist. Any other error means that it is absent or unusable.
        lease.state().may_have_committed = matches!(
            written,
            Ok(()) | Err(BackupError::Bucket(Fault::Unreachable(_)))
        );
        match lease.confirm().await {
            Err(BackupError::TakenOver)
                if !is_valid_job(lease.bucket, &lease.prefix, lease.job).await? =>
            {
                Err(BackupError::Deleted)
            }
            confirmed => written.and(confirmed).map(|()| record),
        }
    }
}
