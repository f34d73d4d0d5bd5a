//! Defines the JSON records that a backup job stores in the bucket. The backup record (the object named `point`)
//! describes one backup: its volume, its snapshot, and the layers of index objects (*maps*) that locate its blocks.

use super::cipher::Cipher;
use super::claim::Claim;
use super::map::Map;
use super::pack::{Codec, compress, decompress};
use super::{BackupError, Job, UnreadableBlocks};
use bucket::frame::{self, Kind};
use bytes::Bytes;
use control_state::Pool;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use shardmap::device::SectorSize;
use shardmap::map::Layout;
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// The maximum size of a record after decompression.
const RECORD_BYTES_MAX: usize = 256 << 20;

/// The record of a backup. Later releases only add fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupRecord {
    pub volume: Volume,
    /// The snapshot that was backed up.
    pub snapshot: Snapshot,
    pub sent_bytes: u64,
    /// Newest first. A block comes from the first layer that covers it, and is zero if none does.
    #[serde(alias = "incompleteLayers")]
    pub layers: Vec<Layer>,
    /// Absent in backups of release 0.2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<Usage>,
    /// The named schedule that made the backup. Only that schedule's retention deletes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// For an S3 replica: the backups of all older snapshots that the volume had, oldest first. This includes deleted
    /// snapshots that were retained for clones or resilvers. `None` in late and ordinary backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub older_snapshots: Option<Vec<SnapshotBackup>>,
    /// The backup was made for an S3 replica from a snapshot that already existed. It never counts as the newest
    /// backup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub late: bool,
    /// The blocks that no replica could read. The layers have zeroes in their place.
    #[serde(default, skip_serializing_if = "UnreadableBlocks::is_empty")]
    pub unreadable: UnreadableBlocks,
}

impl BackupRecord {
    pub fn is_incomplete(&self) -> bool {
        !self.unreadable.is_empty()
    }

    /// Encodes the record as an object. Releases up to 0.3 ignore `unreadable`, and would take the zeroes for data. An
    /// incomplete backup therefore has its layers under another key, so that they cannot read the record.
    pub(super) fn encode(&self, cluster: Uuid, name: &str, cipher: &Cipher) -> Bytes {
        if !self.is_incomplete() {
            return write(Kind::BackupRecord, cluster, name, cipher, self);
        }
        let mut json = serde_json::to_value(self).expect("a record is always valid JSON");
        let layers = json.as_object_mut().and_then(|keys| keys.remove("layers"));
        json["incompleteLayers"] = layers.expect("a record has layers");
        write(Kind::BackupRecord, cluster, name, cipher, &json)
    }
}

/// The backup of one snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotBackup {
    pub generation: u32,
    pub job: Job,
}

/// Totals over the packs that a backup needs. With them, the next backup can tell from a listing whether a pack was
/// truncated, and whether compaction may be due, without reading the maps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Usage {
    pub pack_bytes: u64,
    /// An upper bound on the part of `pack_bytes` that newer blocks have replaced.
    pub garbage_bytes_max: u64,
}

/// What a restore needs to create the volume again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Volume {
    pub id: Uuid,
    pub name: String,
    pub size_blocks: u64,
    pub replicas: u8,
    pub shard_bytes: u64,
    /// The sector size of the snapshot. It is omitted if it is 4096, so such a record is the same as in release 0.2.
    #[serde(
        default,
        with = "sector_size",
        skip_serializing_if = "sector_size::is_default"
    )]
    pub sector_size: SectorSize,
    #[serde(default, skip_serializing_if = "VolumeOptions::is_empty")]
    pub options: VolumeOptions,
}

/// The other options of `volume create`. Backups of release 0.2 have none of them, and release 0.3 ignores the pool
/// and the limits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct VolumeOptions {
    /// The failure domain: `store`, `server` or `label:KEY`.
    pub domain: Option<String>,
    pub stride: Option<u16>,
    pub min_in_sync: Option<u8>,
    pub layout: Option<Layout>,
    pub labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Pool::is_default")]
    pub pool: Pool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub iops_max: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_s_max: Option<u64>,
}

impl VolumeOptions {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Stores a sector size as its number of bytes.
mod sector_size {
    use super::SectorSize;
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(super) fn is_default(size: &SectorSize) -> bool {
        *size == SectorSize::default()
    }

    pub(super) fn serialize<S: Serializer>(size: &SectorSize, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u32(size.bytes())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<SectorSize, D::Error> {
        let bytes = u32::deserialize(from)?;
        let size = SectorSize::from_bytes(bytes);
        size.ok_or_else(|| D::Error::custom(format!("unsupported sector size {bytes}")))
    }
}

/// The snapshot from which a backup was made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Snapshot {
    pub name: String,
    pub generation: u32,
    /// When it was requested, by metad's clock.
    pub created_unix_ms: u64,
}

/// Maps that cover disjoint pages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Layer {
    /// Ordered by their pages.
    pub maps: Vec<Map>,
}

/// The content of a `claim` object. It is not encrypted, so retention can read it if it cannot read the backup record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimRecord {
    #[serde(flatten)]
    pub claim: Claim,
    /// The same as [`BackupRecord::schedule`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
}

/// Encodes a record as an object.
pub(super) fn write(
    kind: Kind,
    cluster: Uuid,
    name: &str,
    cipher: &Cipher,
    value: &impl Serialize,
) -> Bytes {
    let header = cipher.header(kind, cluster);
    let json = serde_json::to_vec(value).expect("a record is always valid JSON");
    let length = u32::try_from(json.len()).expect("shorter than 4 GiB");
    let (codec, mut body) = compress(&json);
    cipher
        .for_object(name)
        .encrypt(frame::HEADER_BYTES as u64, &mut body);
    let mut object = frame::begin(&header);
    object.extend_from_slice(&length.to_le_bytes());
    object.extend_from_slice(&(codec as u32).to_le_bytes());
    object.extend_from_slice(&body);
    frame::finish(object)
}

/// Decodes a record. Also returns the cipher of the record and of all objects that it refers to.
pub(super) fn read<T: DeserializeOwned>(
    kind: Kind,
    cluster: Uuid,
    name: &str,
    cipher: &Cipher,
    object: &Bytes,
) -> Result<(T, Cipher), BackupError> {
    let corrupt = |what: &str| BackupError::corrupt(name, what);
    let opened = frame::open(object, kind, cluster);
    let (header, content) = opened.map_err(|error| BackupError::corrupt(name, error))?;
    let cipher = cipher.for_header(name, &header)?;
    let (length, rest) = content
        .split_first_chunk::<4>()
        .ok_or_else(|| corrupt("it is too short"))?;
    let (codec, body) = rest
        .split_first_chunk::<4>()
        .ok_or_else(|| corrupt("it is too short"))?;
    let length = u32::from_le_bytes(*length) as usize;
    let codec = u16::try_from(u32::from_le_bytes(*codec))
        .ok()
        .and_then(Codec::read);
    let codec = codec.filter(|_| length <= RECORD_BYTES_MAX);
    let codec = codec.ok_or_else(|| corrupt("it has an unknown compression or is too long"))?;
    let body = cipher
        .for_object(name)
        .decrypt(frame::HEADER_BYTES as u64, body);
    let body = body.ok_or_else(|| corrupt("it fails authentication"))?;
    let json =
        decompress(codec, &body, length).ok_or_else(|| corrupt("it cannot be decompressed"))?;
    let value = serde_json::from_slice(&json);
    Ok((value.map_err(|e| BackupError::corrupt(name, e))?, cipher))
}

/// The maps and packs that some backups need.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ReferencedObjects {
    maps: BTreeSet<(Job, u32)>,
    packs: BTreeMap<Job, BTreeSet<u32>>,
}

impl ReferencedObjects {
    pub(super) fn add(&mut self, layers: &[Layer]) {
        for map in layers.iter().flat_map(|layer| &layer.maps) {
            // The backups of a volume have most of their maps in common.
            if !self.maps.insert((map.job, map.number)) {
                continue;
            }
            for run in &map.packs {
                let packs = self.packs.entry(run.job).or_default();
                packs.extend(run.first..run.first.saturating_add(run.count));
            }
        }
    }

    pub(super) fn packs(&self) -> impl Iterator<Item = (Job, u32)> {
        let jobs = self.packs.iter();
        jobs.flat_map(|(job, packs)| packs.iter().map(move |number| (*job, *number)))
    }

    pub(super) fn has_map(&self, job: Job, number: u32) -> bool {
        self.maps.contains(&(job, number))
    }

    pub(super) fn has_pack(&self, job: Job, number: u32) -> bool {
        self.packs
            .get(&job)
            .is_some_and(|packs| packs.contains(&number))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const RELEASE_0_2_JSON: &str = r#"{"id":"00000000-0000-0000-0000-000000000001","name":"v","sizeBlocks":8,"replicas":3,"shardBytes":4096}"#;

    fn with_sector_size(bytes: u32) -> String {
        RELEASE_0_2_JSON.replace('}', &format!(r#","sectorSize":{bytes}}}"#))
    }

    #[test]
    fn the_sector_size_is_stored_only_if_it_is_not_4096() {
        for (json, size) in [
            (RELEASE_0_2_JSON.to_owned(), SectorSize::Bytes4096),
            (with_sector_size(512), SectorSize::Bytes512),
        ] {
            let volume: Volume = serde_json::from_str(&json).unwrap();
            assert_eq!(volume.sector_size, size);
            assert_eq!(serde_json::to_string(&volume).unwrap(), json);
        }
    }

    #[test]
    fn an_incomplete_backup_lacks_a_key_that_earlier_releases_require() {
        let json = format!(
            r#"{{"volume":{RELEASE_0_2_JSON},"snapshot":{{"name":"s","generation":1,"createdUnixMs":1}},
                "sentBytes":0,"layers":[{{"maps":[]}}],"unreadable":[5]}}"#
        );
        let record: BackupRecord = serde_json::from_str(&json).unwrap();
        let (cluster, cipher) = (Uuid::nil(), &Cipher::default());
        let object = record.encode(cluster, "point", cipher);
        let (stored, _) =
            read::<serde_json::Value>(Kind::BackupRecord, cluster, "point", cipher, &object)
                .unwrap();
        assert_eq!(stored.get("layers"), None);
        assert_eq!(
            serde_json::from_str::<BackupRecord>(&stored.to_string()).unwrap(),
            record
        );
    }

    #[test]
    fn an_unknown_sector_size_is_an_error() {
        let error = serde_json::from_str::<Volume>(&with_sector_size(520)).unwrap_err();
        assert!(error.to_string().contains("sector size 520"), "{error}");
    }
}
