//! Verifies that a backup can be read: all of it, or a random sample.

use super::Progress;
use crate::format::{BackupError, BackupReader, Cipher, Job, VolumePrefix};
use bucket::Bucket;
use std::collections::BTreeMap;

/// The number of extents of 64 KiB that a scheduled run verifies: at most 4 MiB.
pub const SAMPLE_EXTENTS: usize = 64;
/// The maximum number of map pages that a sample is drawn from. Each costs one request per layer of the backup.
const SAMPLE_PAGES_MAX: usize = 16;

/// The result of a verification.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Verified {
    /// Bytes of volume data that were read and found correct.
    pub read_bytes: u64,
    /// Parts of the backup that are corrupt, missing or archived. Always zero for a sample.
    pub unreadable_parts: u64,
}

/// Reads up to `extents` randomly chosen extents of the backup `job`, and checks them as a restore does.
///
/// The sample covers everything that the backup depends on, including data that earlier backups uploaded. The number
/// of requests does not depend on the size of the volume. The same `seed` chooses the same extents.
///
/// # Errors
/// The first object that is corrupt or missing ([`BackupError::Corrupt`]), or a failure of the bucket.
pub async fn verify_sample(
    bucket: &impl Bucket,
    prefix: VolumePrefix,
    job: Job,
    cipher: &Cipher,
    extents: usize,
    seed: u64,
) -> Result<Verified, BackupError> {
    let reader = BackupReader::open(bucket, prefix, job, cipher).await?;
    let mut random = fastrand::Rng::with_seed(seed);
    let draws = extents.min(SAMPLE_PAGES_MAX);
    let mut extents_by_page: BTreeMap<u32, usize> = BTreeMap::new();
    for _ in 0..draws {
        if let Some(number) = reader.random_page(&mut random).await? {
            *extents_by_page.entry(number).or_default() += extents / draws;
        }
    }
    let mut verified = Verified::default();
    for (number, count) in extents_by_page {
        let page = reader.open_page(number).await?;
        let chosen = random.choose_multiple(page.extents(), count);
        let batch = page.batch(|extent, _| chosen.contains(&extent));
        for blocks in reader.read(batch).await?.complete()? {
            verified.read_bytes += blocks.data.len() as u64;
        }
    }
    Ok(verified)
}

/// Reads the whole backup. Each unreadable part is passed to `on_object_error`, and the verification continues.
///
/// # Errors
/// A failure of the bucket.
pub async fn verify_all(
    reader: &BackupReader<'_, impl Bucket>,
    mut on_progress: impl FnMut(Progress),
    mut on_object_error: impl FnMut(&BackupError),
) -> Result<Verified, BackupError> {
    let (mut progress, mut unreadable_parts) = (Progress::default(), 0);
    let check = async |batch: Result<Vec<_>, BackupError>| {
        match batch {
            Ok(blocks) => {
                progress.advance(&blocks);
                on_progress(progress);
            }
            Err(error) if error.is_object_error() => {
                unreadable_parts += 1;
                on_object_error(&error);
            }
            Err(error) => return Err(error),
        }
        Ok(())
    };
    reader.read_all(check).await?;
    Ok(Verified {
        read_bytes: progress.data_bytes,
        unreadable_parts,
    })
}
