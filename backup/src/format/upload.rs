//! Uploads a full or incremental backup of a snapshot, and checks that the bucket has every object that it needs.

use super::checkpoint::Checkpoint;
use super::compact::{CompactionPlan, CompactionPolicy};
use super::inventory::{Audit, Inventory, LossKind, LostObject};
use super::listing::ConfirmingBucket;
use super::map::PAGE_EXTENTS;
use super::merge::{has_small_upper_layers, merge_upper_layers};
use super::record::Usage;
use super::source::{BackupSource, extents, read_blocks};
use super::{
    BackupError, BackupReader, BackupRecord, BackupWriter, Cipher, Lease, SizeLimits, Snapshot,
    SnapshotBackup, UnreadableBlocks, UnreadablePolicy, Volume,
};
use crate::mechanism::{Mechanism, enabled};
use crate::snapshot_reader::READS_MAX;
use bucket::{Bucket, Fault};
use futures::future::ready;
use futures::stream::{self, TryStreamExt as _};
use shardmap::units::{EXTENT_BLOCKS, Generation, Lba};
use std::ops::Range;
use std::pin::pin;
use std::time::Duration;

/// The maximum number of repair rounds before a backup fails.
const REPAIRS_MAX: u32 = 4;
/// The shortest time between two checkpoints.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(30);
/// In a long backup the interval grows to this fraction of the elapsed time, because the checkpoints grow too.
const CHECKPOINT_FRACTION: u32 = 32;

/// What a backup builds on.
#[derive(Debug)]
pub enum BackupBase {
    Full,
    /// An earlier backup with the same key, whose snapshot still exists.
    Incremental(BackupRecord),
    /// A checkpoint with the same key, whose snapshot still exists.
    Resume(Checkpoint),
}

#[derive(Debug)]
pub struct UploadPlan {
    pub volume: Volume,
    pub snapshot: Snapshot,
    pub base: BackupBase,
    pub sizes: SizeLimits,
    pub compaction: CompactionPolicy,
    /// Continues without the blocks that no replica can read, and lists them in [`BackupRecord::unreadable`].
    pub skip_unreadable: bool,
}

/// What an upload had to do besides sending the changes.
#[derive(Debug, Default)]
pub struct UploadReport {
    /// The first object that the bucket was found to have lost.
    pub loss: Option<LostObject>,
    /// A map was lost, so all data was sent again.
    pub restarted: bool,
    pub compacted: bool,
}

/// A backup whose data is in the bucket. It does not exist until it is committed.
#[derive(Debug)]
pub struct Uploaded<'a, B> {
    writer: BackupWriter<'a, B>,
    volume: Volume,
    snapshot: Snapshot,
}

impl<B: Bucket> Uploaded<'_, B> {
    /// Sets [`BackupRecord::schedule`].
    #[must_use]
    pub fn with_schedule(mut self, schedule: Option<String>) -> Self {
        self.writer.schedule = schedule;
        self
    }

    /// Sets [`BackupRecord::older_snapshots`].
    #[must_use]
    pub fn with_older_snapshots(mut self, older: Option<Vec<SnapshotBackup>>) -> Self {
        self.writer.older_snapshots = older;
        self
    }

    /// Sets [`BackupRecord::late`].
    #[must_use]
    pub const fn with_late(mut self, late: bool) -> Self {
        self.writer.late = late;
        self
    }

    /// Writes the backup record. The caller then calls [`Lease::finish`].
    pub async fn commit(self) -> Result<BackupRecord, BackupError> {
        self.writer.finish(self.volume, self.snapshot).await
    }
}

/// Uploads a snapshot. `progress` receives the current block and the number of bytes sent.
pub async fn upload<'a, B: Bucket, S: BackupSource>(
    lease: &'a Lease<'a, B>,
    cipher: &Cipher,
    plan: UploadPlan,
    source: &S,
    progress: &dyn Fn(u64, u64),
) -> Result<(Uploaded<'a, B>, UploadReport), S::Error> {
    let size_blocks = plan.volume.size_blocks;
    // Below `base_end` only the changes since the base are sent, and from there on all data.
    let (base, base_end) = match plan.base {
        BackupBase::Full => (None, 0),
        BackupBase::Incremental(record) => (Some(record), size_blocks),
        BackupBase::Resume(checkpoint) => (Some(checkpoint.record), checkpoint.end_block),
    };
    let mut writer = BackupWriter::begin(lease, cipher, plan.sizes, base.as_ref()).await?;
    writer.layers_end_block = writer.layers_end_block.min(base_end);
    let missing_from_base = std::mem::take(&mut writer.unreadable);
    let since = base.map(|record| Generation(record.snapshot.generation));
    let mut upload = Upload {
        backup: Uploaded {
            writer,
            volume: plan.volume,
            snapshot: plan.snapshot,
        },
        source,
        unreadable: &UnreadablePolicy::new(plan.skip_unreadable),
        progress,
        compaction: plan.compaction,
        report: UploadReport::default(),
    };
    // A late backup may resume from a checkpoint of its own snapshot.
    if since.is_some_and(|since| since.0 != upload.backup.snapshot.generation) {
        upload.send(since, 0..base_end).await?;
    }
    upload.send(None, base_end..size_blocks).await?;
    upload.send_again(&missing_from_base).await?;
    upload.repair().await?;
    upload.backup.writer.unreadable = upload.unreadable.skipped();
    Ok((upload.backup, upload.report))
}

struct Upload<'a, 'b, B, S> {
    backup: Uploaded<'a, B>,
    source: &'b S,
    unreadable: &'b UnreadablePolicy,
    progress: &'b dyn Fn(u64, u64),
    compaction: CompactionPolicy,
    report: UploadReport,
}

impl<B: Bucket, S: BackupSource> Upload<'_, '_, B, S> {
    /// Sends the changes since a generation. Without one, it sends all data and saves checkpoints.
    async fn send(&mut self, since: Option<Generation>, range: Range<u64>) -> Result<(), S::Error> {
        if range.is_empty() {
            return Ok(());
        }
        let (source, unit) = (self.source, u64::from(EXTENT_BLOCKS));
        let (start, end, unreadable) = (range.start, range.end, self.unreadable);
        let reads = source
            .changed_blocks(since.unwrap_or(Generation(0)), Lba(start))
            .map_ok(|set| stream::iter(extents(set).map(Ok::<_, S::Error>)))
            .try_flatten()
            .try_skip_while(|(extent, _)| ready(Ok(extent * unit < start)))
            .try_take_while(|(extent, _)| ready(Ok(extent * unit < end)))
            .map_ok(|(extent, blocks)| async move {
                let data = read_blocks(source, unreadable, extent, blocks).await?;
                Ok::<_, S::Error>((extent, blocks, data))
            });
        let mut reads = pin!(reads.try_buffered(READS_MAX));
        let Uploaded {
            writer,
            volume,
            snapshot,
        } = &mut self.backup;
        let clock = writer.lease.clock;
        let began = clock.now().0;
        let mut checkpoint_due = CHECKPOINT_INTERVAL;
        let mut last_page = None;
        while let Some((extent, blocks, data)) = writer.uploads.during(reads.try_next()).await?? {
            let page = extent / PAGE_EXTENTS;
            let starts_page = last_page.replace(page).is_some_and(|last| last != page);
            // A job that resumes from a checkpoint relies on all data below it.
            let is_resumable = since.is_none() && !unreadable.has_skipped();
            if is_resumable && starts_page && clock.now().0 - began >= checkpoint_due {
                let end_block = page * PAGE_EXTENTS * unit;
                writer.checkpoint(volume, snapshot, end_block).await?;
                let elapsed = clock.now().0 - began;
                checkpoint_due = elapsed + CHECKPOINT_INTERVAL.max(elapsed / CHECKPOINT_FRACTION);
            }
            writer.add(extent, blocks, &data).await?;
            (self.progress)(extent * unit, writer.sent_bytes());
        }
        Ok(())
    }

    /// Sends the blocks that the base lacks in a layer of their own, whether or not they have changed.
    async fn send_again(&mut self, missing: &UnreadableBlocks) -> Result<(), S::Error> {
        let unit = u64::from(EXTENT_BLOCKS);
        let writer = &mut self.backup.writer;
        writer.end_layer().await?;
        for lbas in Vec::from_iter(missing.iter()).chunk_by(|a, b| a.0 / unit == b.0 / unit) {
            let extent = lbas[0].0 / unit;
            let blocks = lbas
                .iter()
                .fold(0, |all, lba| all | 1_u16 << (lba.0 % unit));
            let read = read_blocks(self.source, self.unreadable, extent, blocks);
            let data = writer.uploads.during(pin!(read)).await??;
            writer.add(extent, blocks, &data).await?;
        }
        Ok(())
    }

    /// Compares the backup with a listing, and sends data again until nothing is lost and the packs are dense enough.
    async fn repair(&mut self) -> Result<(), S::Error> {
        for repairs in 0..=REPAIRS_MAX {
            let writer = &mut self.backup.writer;
            writer.end_layer().await?;
            let inventory = Inventory::list(writer.lease.bucket, &writer.lease.prefix).await;
            let inventory = inventory.map_err(BackupError::from)?;
            let audit = inventory.audit(&writer.layers);
            let is_intact = is_intact(&audit, writer.usage);
            let is_sparse = writer
                .usage
                .is_none_or(|usage| usage.needs_compaction(self.compaction));
            let is_sparse = is_sparse && enabled(Mechanism::Compaction);
            let is_wasteful = is_sparse || writer.layers.len() > writer.sizes.layers;
            if is_intact && (self.report.compacted || !is_wasteful) {
                return Ok(());
            }
            if repairs == REPAIRS_MAX {
                break;
            }
            let lost_map = match audit.lost_map {
                Some(loss) if !is_intact => Some(loss),
                None if is_intact && !is_sparse && has_small_upper_layers(&writer.layers) => {
                    self.merge(&inventory).await?
                }
                Some(_) | None => self.compact(inventory).await?,
            };
            self.report.loss = self.report.loss.take().or(audit.lost_pack);
            if let Some(loss) = lost_map {
                self.restart(loss).await?;
            }
        }
        let loss = self.report.loss.as_ref();
        let loss = loss.map_or("the sizes of packs change".into(), ToString::to_string);
        let reason = format!("the bucket keeps losing objects while the backup runs: {loss}");
        let remedy = "check its lifecycle rules and the server's disks, and run the backup again";
        Err(BackupError::from(Fault::refused(reason, remedy)).into())
    }

    /// Returns the map that could not be read, if there is one.
    async fn compact(&mut self, inventory: Inventory) -> Result<Option<LostObject>, S::Error> {
        let Uploaded {
            writer,
            volume,
            snapshot,
        } = &mut self.backup;
        let (lease, record) = (writer.lease, writer.record(volume, snapshot));
        let cipher = writer.cipher.clone();
        let bucket = ConfirmingBucket(lease.bucket);
        let planned = async {
            let reader = BackupReader::from_record(&bucket, lease.prefix, record, cipher).await?;
            let plan = CompactionPlan::scan(&reader, inventory, self.compaction).await?;
            Ok::<_, BackupError>((reader, plan))
        };
        let result = match planned.await {
            Ok((reader, mut plan)) => {
                self.report.loss = self.report.loss.take().or(plan.loss.take());
                plan.rewrite(&reader, writer, self.source, self.unreadable, self.progress)
                    .await?
            }
            Err(error) => Err(error),
        };
        self.report.compacted |= result.is_ok();
        Ok(unreadable_map(result)?)
    }

    /// Merges the upper layers. Returns the map that could not be read, if there is one.
    async fn merge(&mut self, inventory: &Inventory) -> Result<Option<LostObject>, BackupError> {
        let Uploaded {
            writer,
            volume,
            snapshot,
        } = &mut self.backup;
        let (lease, mut record) = (writer.lease, writer.record(volume, snapshot));
        record.layers.pop();
        let (bucket, cipher) = (ConfirmingBucket(lease.bucket), writer.cipher.clone());
        let upper = BackupReader::from_record(&bucket, lease.prefix, record, cipher).await?;
        unreadable_map(merge_upper_layers(&upper, writer, inventory).await)
    }

    /// Sends all data. Without a map it is unknown which blocks its layer had.
    async fn restart(&mut self, loss: LostObject) -> Result<(), S::Error> {
        self.report.loss.get_or_insert(loss);
        self.report.restarted = true;
        self.backup.writer.end_layer().await?;
        self.backup.writer.replace_layers(Usage::default());
        self.send(None, 0..self.backup.volume.size_blocks).await
    }
}

/// Separates the failure to read one map, which a full upload repairs, from other errors.
fn unreadable_map(result: Result<(), BackupError>) -> Result<Option<LostObject>, BackupError> {
    let (object, kind) = match result {
        Ok(()) => return Ok(None),
        Err(BackupError::Corrupt { object, .. }) => (object, LossKind::Corrupt),
        Err(BackupError::Bucket(Fault::Archived(object))) => (object, LossKind::Archived),
        Err(error) => return Err(error),
    };
    Ok(Some(LostObject { object, kind }))
}

/// Returns whether all objects are readable and the packs have the recorded size. A base of release 0.2 records none.
fn is_intact(audit: &Audit, usage: Option<Usage>) -> bool {
    let has_size = usage.is_some_and(|usage| usage.pack_bytes == audit.pack_bytes);
    let is_listed = audit.lost_map.is_none() && audit.lost_pack.is_none();
    is_listed && (has_size || !enabled(Mechanism::SizeCheck)) || !enabled(Mechanism::InventoryCheck)
}
