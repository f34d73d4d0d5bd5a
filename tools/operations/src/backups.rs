//! Lists the buckets, and the backups in one of them.

use crate::{Failure, Session};
use backup::format::pin::list_pins;
use backup::format::{BackupRecord, Encryption, StoredBackup, UnreadableBlocks, list_backups};
use backup::jobs::Repository;
use backup::jobs::find::{BackupId, StoredVolume, volumes, volumes_named};
use bucket::BucketSources;
use documents::backup::{Backup, ByteRange, ListedBackup};
use shardmap::units::BLOCK_BYTES;
use std::collections::BTreeSet;

/// Returns the buckets of the cluster, and those for which this machine has a file.
pub async fn bucket_names(
    session: &Session,
    sources: &BucketSources,
) -> Result<BTreeSet<String>, Failure> {
    let mut names = sources.file_names();
    names.extend(
        session
            .client
            .buckets()
            .await?
            .list
            .into_iter()
            .map(|bucket| bucket.name),
    );
    Ok(names)
}

/// `option` is how the operator selects a bucket in this interface.
pub fn only_bucket(names: &BTreeSet<String>, option: &str) -> Result<String, Failure> {
    match &Vec::from_iter(names.iter().map(String::as_str))[..] {
        [only] => Ok((*only).to_owned()),
        [] => Err(Failure::usage(
            "there is no bucket; add one with `ubsctl bucket add`",
        )),
        several => Err(Failure::usage(format!(
            "there are several buckets; select one with {option}: {}",
            several.join(", ")
        ))),
    }
}

#[derive(Debug)]
pub struct Listed {
    pub volume: StoredVolume,
    /// The name of the volume, or its UUID if several volumes in the bucket have that name.
    pub unique_name: String,
    pub id: BackupId,
    pub stored: StoredBackup,
    pub is_pinned: bool,
}

/// Lists the backups of all volumes, or of those with this name or UUID.
pub async fn list(repository: &Repository, wanted: Option<&str>) -> Result<Vec<Listed>, Failure> {
    let of = match wanted {
        Some(wanted) => volumes_named(repository, wanted).await?,
        None => volumes(repository).await?,
    };
    list_of(repository, &of).await
}

pub async fn list_of(repository: &Repository, of: &[StoredVolume]) -> Result<Vec<Listed>, Failure> {
    let mut listed = Vec::new();
    for volume in of {
        let unique_name = volume.unique_name(of);
        let all = list_backups(&repository.bucket, &volume.prefix, &repository.cipher).await?;
        let pins = list_pins(&repository.bucket, &volume.prefix).await?;
        let jobs = Vec::from_iter(all.iter().map(|stored| stored.job));
        listed.extend(all.into_iter().map(|stored| Listed {
            volume: volume.clone(),
            unique_name: unique_name.clone(),
            id: BackupId::unique(stored.job, jobs.iter().copied()),
            is_pinned: pins.iter().any(|pin| pin.job == stored.job),
            stored,
        }));
    }
    Ok(listed)
}

impl Listed {
    pub fn document(&self) -> ListedBackup {
        let number = self.stored.job.number;
        let backup = match &self.stored.record {
            Ok(record) => document(&self.volume, number, record),
            Err(reason) => Backup {
                damage: Some(reason.to_string()),
                ..without_contents(&self.volume, number)
            },
        };
        ListedBackup {
            backup,
            encrypted: is_encrypted(self.stored.encryption),
            pinned: self.is_pinned,
        }
    }
}

/// Returns `None` if the backup's record is corrupt or archived.
pub fn is_encrypted(encryption: Option<Encryption>) -> Option<bool> {
    encryption.map(|encryption| encryption != Encryption::None)
}

pub fn size_bytes(record: &BackupRecord) -> u64 {
    record.volume.size_blocks * u64::from(BLOCK_BYTES)
}

fn without_contents(volume: &StoredVolume, number: u32) -> Backup {
    Backup {
        volume: volume.name.clone(),
        volume_id: volume.prefix.volume.to_string(),
        cluster: volume.prefix.cluster.to_string(),
        point: number,
        ..Backup::default()
    }
}

pub fn document(volume: &StoredVolume, number: u32, record: &BackupRecord) -> Backup {
    Backup {
        volume: record.volume.name.clone(),
        schedule: record.schedule.clone(),
        created_unix_ms: Some(record.snapshot.created_unix_ms),
        size_bytes: Some(size_bytes(record)),
        sector_size: Some(record.volume.sector_size.bytes()),
        sent_bytes: Some(record.sent_bytes),
        late: Some(record.late),
        unreadable: Some(byte_ranges(&record.unreadable)),
        ..without_contents(volume, number)
    }
}

pub fn byte_ranges(blocks: &UnreadableBlocks) -> Vec<ByteRange> {
    let ranges = blocks.byte_ranges().into_iter();
    ranges
        .map(|range| ByteRange {
            offset_bytes: range.start,
            length_bytes: range.end - range.start,
        })
        .collect()
}
