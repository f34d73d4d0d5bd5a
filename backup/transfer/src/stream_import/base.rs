//! Checks that an incremental stream is applied to the snapshot that it was made from.
//!
//! An image file cannot say which snapshot it holds, so each import records that in `IMAGE.ubs-import`, together with
//! the size and the modification time of the image. A block device has no such proof, so it is compared with the
//! stream's samples of the base.

use crate::file_io::cannot;
use crate::observer::Observer;
use crate::stream::{BaseSample, Header};
use backup::jobs::JobError;
use serde::{Deserialize, Serialize};
use shardmap::units::BLOCK_BYTES;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use uuid::Uuid;

const RECORD_BYTES_MAX: u64 = 4096;

#[derive(Debug, Serialize, Deserialize)]
struct Record {
    volume: Uuid,
    /// The generation of the stream's base snapshot; 0 for a full stream.
    since: u32,
    generation: u32,
    /// `VOLUME@NAME`, for messages.
    snapshot: String,
    /// The image as the import left it. `None` while the import is incomplete.
    image: Option<Fingerprint>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Fingerprint {
    bytes: u64,
    modified_s: i64,
    modified_ns: i64,
}

impl Fingerprint {
    /// Returns `None` unless the path is a regular file.
    fn of(path: &Path) -> Option<Self> {
        let file = fs::metadata(path).ok().filter(fs::Metadata::is_file)?;
        Some(Self {
            bytes: file.len(),
            modified_s: file.mtime(),
            modified_ns: file.mtime_nsec(),
        })
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Base {
    Right,
    /// The target is known to hold this instead.
    Wrong(String),
    /// Why the contents of the target are not known.
    Unknown(&'static str),
}

fn compare(stream: &Header, record: Option<Record>, image: Option<Fingerprint>) -> Base {
    let Some(image) = image else {
        return Base::Unknown("it is not a file");
    };
    let Some(record) = record else {
        return Base::Unknown("there is no record of an earlier import beside it");
    };
    let has = |generation| (record.volume, record.generation) == (stream.volume, generation);
    match record.image {
        // Applying the same changes again is harmless, and completes an interrupted import.
        None if has(stream.generation) && record.since == stream.since => Base::Right,
        None => Base::Unknown("the last import into it did not finish"),
        Some(then) if then != image => Base::Unknown("it was modified after the last import"),
        Some(_) if has(stream.since) || has(stream.generation) => Base::Right,
        Some(_) if record.volume == stream.volume => Base::Wrong(record.snapshot),
        Some(_) => Base::Wrong(format!("{} of volume {}", record.snapshot, record.volume)),
    }
}

/// Returns the offset of a sampled block that the device does not have.
pub(super) fn first_difference(
    device: &Path,
    samples: &[BaseSample],
) -> Result<Option<u64>, JobError> {
    let file = File::open(device).map_err(|e| cannot("open", device, e))?;
    let mut block = [0; BLOCK_BYTES as usize];
    for sample in samples {
        let offset = sample.lba.0 * u64::from(BLOCK_BYTES);
        file.read_exact_at(&mut block, offset)
            .map_err(|e| cannot("read", device, e))?;
        if BaseSample::of(sample.lba, &block) != *sample {
            return Ok(Some(offset));
        }
    }
    Ok(None)
}

/// Refuses an incremental stream unless an image file is known to hold its base, or the operator vouches for it.
/// A device is refused only if it is known not to hold the base.
pub(super) fn check(
    target: &Path,
    stream: &Header,
    overwrite: bool,
    observer: &dyn Observer,
) -> Result<(), JobError> {
    let (shown, base) = (
        target.display(),
        format!("{}@{}", stream.volume_name, stream.since_name),
    );
    let image = Fingerprint::of(target);
    match compare(stream, read(target), image) {
        Base::Right => Ok(()),
        Base::Wrong(holds) => Err(JobError::Unsafe(format!(
            "{shown} holds {holds}, but the stream contains the changes since {base}; import the streams in order, \
             up to {base} first"
        ))),
        Base::Unknown(_) if image.is_none() && !stream.base_samples.is_empty() => {
            let Some(offset) = first_difference(target, &stream.base_samples)? else {
                observer.notice(&format!(
                    "assuming that {shown} holds {base}, because a sample of its blocks matches"
                ));
                return Ok(());
            };
            let problem = format!("{shown} does not hold {base}: it differs at offset {offset}");
            if overwrite {
                observer.notice(&format!("{problem}; continuing because of --overwrite"));
                return Ok(());
            }
            Err(JobError::Unsafe(format!(
                "{problem}; import the streams in order, up to {base} first, or add --overwrite to keep the difference"
            )))
        }
        // Nothing can verify this block device, and scripts written for release 0.2 pass no option.
        Base::Unknown(reason) if overwrite || image.is_none() => {
            observer.notice(&format!(
                "assuming that {shown} holds {base}; this cannot be verified, because {reason}"
            ));
            Ok(())
        }
        Base::Unknown(reason) => Err(JobError::Unsafe(format!(
            "cannot verify that {shown} holds {base}, because {reason}; if you are sure that it does, add --overwrite"
        ))),
    }
}

/// Records that an import has started. Call this before the first write. If the record cannot be written, an older one
/// no longer matches the image's modification time, so it does no harm.
pub(super) fn record_start(target: &Path, stream: &Header, observer: &dyn Observer) {
    if Fingerprint::of(target).is_some()
        && let Err(failure) = write(target, stream, None)
    {
        observer.notice(&format!(
            "{failure}; if this import is interrupted, repeating it needs --overwrite"
        ));
    }
}

/// Records that the import is complete. Call this after the target is synced.
pub(super) fn record_end(target: &Path, stream: &Header, observer: &dyn Observer) {
    if let Some(image) = Fingerprint::of(target)
        && let Err(failure) = write(target, stream, Some(image))
    {
        observer.notice(&format!(
            "{failure}; the next incremental import needs --overwrite"
        ));
    }
}

fn record_path(target: &Path) -> PathBuf {
    target.with_added_extension("ubs-import")
}

/// Reads the record of a target. If it is missing or corrupt, the contents of the target are unknown.
fn read(target: &Path) -> Option<Record> {
    let file = File::open(record_path(target)).ok()?;
    serde_json::from_reader(file.take(RECORD_BYTES_MAX)).ok()
}

fn write(target: &Path, stream: &Header, image: Option<Fingerprint>) -> Result<(), JobError> {
    let record = Record {
        volume: stream.volume,
        since: stream.since,
        generation: stream.generation,
        snapshot: format!("{}@{}", stream.volume_name, stream.name),
        image,
    };
    let path = record_path(target);
    let written = File::create(&path).and_then(|mut file| {
        file.write_all(&serde_json::to_vec(&record)?)?;
        file.sync_all()
    });
    written.map_err(|e| cannot("write", &path, e))
}
