//! The documents of a backup in a bucket, which their keys call a `point`.

use serde::Serialize;
use utoipa::ToSchema;

/// If the record of a backup cannot be read, it has `damage` instead of the keys that describe its contents.
#[derive(Debug, Default, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
#[schema(as = BackupContents)]
pub struct Backup {
    pub volume: String,
    pub volume_id: String,
    /// The UUID of the cluster that made it.
    pub cluster: String,
    /// Its number among the backups of the volume.
    pub point: u32,
    pub schedule: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub damage: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created_unix_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sector_size: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sent_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub late: Option<bool>,
    /// The ranges that no replica could read. The backup has zeroes there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unreadable: Option<Vec<ByteRange>>,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
#[schema(as = Backup)]
pub struct ListedBackup {
    #[serde(flatten)]
    pub backup: Backup,
    /// Null if that cannot be read.
    pub encrypted: Option<bool>,
    /// Whether an S3 replica depends on it.
    pub pinned: bool,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ByteRange {
    pub offset_bytes: u64,
    pub length_bytes: u64,
}
