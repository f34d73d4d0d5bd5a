//! Prevents a machine with a missing or wrong `key_file` from changing how a volume's backups are encrypted.

use super::{JobError, Repository};
use crate::format::{Encryption, StoredBackup, VolumePrefix, newest_backup};
use bucket::{Bucket, uuids};

/// How many other volumes are examined before the first backup of a volume.
const OTHER_VOLUMES_MAX: usize = 8;

/// Fails if a new backup would drop encryption or use another key. Turning encryption on is allowed.
/// `backups` are those of the volume, oldest first.
pub(super) async fn check_key_unchanged(
    repository: &Repository<impl Bucket>,
    prefix: VolumePrefix,
    backups: &[StoredBackup],
) -> Result<(), JobError> {
    let has_key = repository.cipher.has_key();
    let latest = backups.iter().rev().find_map(|backup| backup.encryption);
    let problem = match (latest, has_key) {
        (Some(Encryption::None | Encryption::ThisKey), _) | (None, true) => return Ok(()),
        (Some(Encryption::OtherKey), true) => {
            "the backups of this volume are encrypted with a different key than `key_file`"
        }
        (Some(Encryption::OtherKey), false) => {
            "the backups of this volume are encrypted, but `key_file` is not set"
        }
        (None, false) if !backups.is_empty() => {
            "the backups of this volume cannot be read and may be encrypted, but `key_file` is not set"
        }
        (None, false) if others_are_encrypted(repository, prefix).await? => {
            "the backups of this cluster's other volumes are encrypted, but `key_file` is not set"
        }
        (None, false) => return Ok(()),
    };
    let result = match has_key {
        true => "with the new key",
        false => "without encryption",
    };
    Err(JobError::Unsafe(format!(
        "{problem} in bucket file {}.toml; correct the file, or run `ubsctl backup create` once with \
         --allow-key-change to make a full backup {result}",
        repository.name
    )))
}

/// Fails if a new backup would be encrypted differently from those that an S3 replica has pinned. The gateway reads all
/// of them with one key.
pub(super) fn check_key_of_pinned(
    bucket: &str,
    volume: &str,
    backups: &[StoredBackup],
) -> Result<(), JobError> {
    let latest = backups.iter().rev().find(|b| b.encryption.is_some());
    if latest.is_none_or(|backup| backup.same_key) {
        return Ok(());
    }
    Err(JobError::Unsafe(format!(
        "`key_file` in bucket file {bucket}.toml does not match the backups that the S3 replica of volume {volume} \
         has pinned; correct the file, or remove the S3 replica before you change the key (`ubsctl volume set \
         {volume} --no-s3-replica`)"
    )))
}

/// Returns whether a sample of the cluster's other volumes has encrypted backups and no unencrypted ones.
async fn others_are_encrypted(
    repository: &Repository<impl Bucket>,
    prefix: VolumePrefix,
) -> Result<bool, JobError> {
    let Repository { bucket, cipher, .. } = repository;
    let volumes = uuids(bucket, &format!("{}/vol/", prefix.cluster)).await?;
    let others = volumes.into_iter().filter(|other| *other != prefix.volume);
    let mut encrypted = false;
    for volume in others.take(OTHER_VOLUMES_MAX) {
        let latest = newest_backup(bucket, &VolumePrefix { volume, ..prefix }, cipher).await?;
        match latest.and_then(|backup| backup.encryption) {
            Some(Encryption::None) => return Ok(false),
            Some(Encryption::ThisKey | Encryption::OtherKey) => encrypted = true,
            None => {}
        }
    }
    Ok(encrypted)
}
