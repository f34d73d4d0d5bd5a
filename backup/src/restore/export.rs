//! Reads a backup as a raw disk image.

use super::Progress;
use crate::format::{BackupError, BackupReader, Blocks};
use bucket::Bucket;
use bytes::Bytes;

/// Passes all data to `write` with its offset in bytes, in ascending order. The rest of the image is zero. Returns the
/// number of bytes of data.
///
/// # Errors
/// Returns the first error from `write` or from reading the backup. The image is then incomplete.
pub async fn export<E: From<BackupError>>(
    reader: &BackupReader<'_, impl Bucket>,
    mut write: impl AsyncFnMut(u64, Bytes) -> Result<(), E>,
    mut on_progress: impl FnMut(Progress),
) -> Result<u64, E> {
    let mut progress = Progress::default();
    let write_batch = async |batch: Result<Vec<Blocks>, BackupError>| {
        let batch = batch?;
        for (range, data) in batch.iter().flat_map(Blocks::runs) {
            write(range.offset_bytes(), data).await?;
        }
        progress.advance(&batch);
        on_progress(progress);
        Ok::<_, E>(())
    };
    reader.read_all(write_batch).await?;
    Ok(progress.data_bytes)
}
