//! The files of an export. The data goes to `FILE.partial`, and `FILE.partial.json` records what it has. The image
//! gets the name `FILE` only when it is complete, because a gap in a file reads as zeroes.

use super::record::Record;
use crate::disks::Disks;
use rustix::fs::{FallocateFlags, fallocate};
use shardmap::zeroes::is_zero;
use std::fs::{self, File, TryLockError};
use std::io::{self, BufReader, Read as _, Write as _};
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

const RECORD_BYTES_MAX: u64 = 1 << 30;
/// The size of the reads with which a range is cleared on a file system that cannot punch holes.
const CLEAR_BYTES: usize = 1 << 20;

/// The reason why an image cannot be written.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error("{path} is the disk {disk}, from which the volume is read; export to a new file")]
    SourceDisk { path: PathBuf, disk: PathBuf },
    #[error("{path} already exists and is not overwritten; export to a new file")]
    Exists { path: PathBuf },
    #[error("{path} is being written by another export; wait until that has finished")]
    Locked { path: PathBuf },
    #[error(
        "{image} cannot be continued: {reason}; export to another file, or delete {image} and {record} to start again"
    )]
    Foreign {
        image: PathBuf,
        record: PathBuf,
        reason: String,
    },
    #[error("cannot {action} {path}: {source}")]
    Io {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> ImageError {
    move |source| ImageError::Io {
        action,
        path: path.to_owned(),
        source,
    }
}

/// Returns the type of a directory entry, or `None` if it does not exist. Symbolic links are not followed.
fn entry(path: &Path) -> Result<Option<fs::FileType>, ImageError> {
    match path.symlink_metadata() {
        Ok(metadata) => Ok(Some(metadata.file_type())),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(io_error("examine", path)(e)),
    }
}

/// Creates a file that only its owner can read, because it holds the data of a volume.
fn create_private(path: &Path) -> Result<File, ImageError> {
    let mut options = File::options();
    let options = options.read(true).write(true).create_new(true).mode(0o600);
    options.open(path).map_err(io_error("create", path))
}

#[derive(Clone, Debug)]
pub(super) struct Paths {
    pub(super) complete: PathBuf,
    pub(super) partial: PathBuf,
    record: PathBuf,
    /// The next record, until it is renamed.
    new_record: PathBuf,
}

impl Paths {
    /// Fails if the image exists already, or if one of its files is a source disk.
    pub(super) fn checked(complete: &Path, disks: &Disks) -> Result<Self, ImageError> {
        let paths = Self::of(complete);
        for path in [complete, &paths.partial, &paths.record, &paths.new_record] {
            if let Some(disk) = disks.at(path) {
                let (path, disk) = (path.to_owned(), disk.path.clone());
                return Err(ImageError::SourceDisk { path, disk });
            }
        }
        paths.check_name_is_free()?;
        Ok(paths)
    }

    fn of(complete: &Path) -> Self {
        let with = |suffix: &str| {
            let mut name = complete.as_os_str().to_owned();
            name.push(suffix);
            PathBuf::from(name)
        };
        Self {
            complete: complete.to_owned(),
            partial: with(".partial"),
            record: with(".partial.json"),
            new_record: with(".partial.json.new"),
        }
    }

    fn check_name_is_free(&self) -> Result<(), ImageError> {
        let path = self.complete.clone();
        entry(&path)?.map_or(Ok(()), |_| Err(ImageError::Exists { path }))
    }

    pub(super) fn foreign(&self, reason: impl Into<String>) -> ImageError {
        ImageError::Foreign {
            image: self.partial.clone(),
            record: self.record.clone(),
            reason: reason.into(),
        }
    }

    fn sync_directory(&self) -> Result<(), ImageError> {
        let parent = self.complete.parent().filter(|p| !p.as_os_str().is_empty());
        let parent = parent.unwrap_or(Path::new("."));
        let synced = File::open(parent).and_then(|directory| directory.sync_all());
        synced.map_err(io_error("flush", parent))
    }

    /// Reads the record, and checks that it describes the same image as `new`.
    fn read_record(&self, new: &Record) -> Result<Record, ImageError> {
        let file = File::open(&self.record).map_err(io_error("open", &self.record))?;
        let record = serde_json::from_reader(BufReader::new(file.take(RECORD_BYTES_MAX)));
        let record: Record =
            record.map_err(|e| self.foreign(format!("its record is invalid ({e})")))?;
        if !record.is_valid() {
            Err(self.foreign("its record is inconsistent, or was written by another release"))
        } else if (record.cluster, &record.target) != (new.cluster, &new.target) {
            let (target, cluster) = (&record.target, record.cluster);
            Err(self.foreign(format!("it is an image of {target} in cluster {cluster}")))
        } else if record.size_blocks != new.size_blocks {
            let (then, now) = (record.size_blocks, new.size_blocks);
            Err(self.foreign(format!(
                "it has {then} blocks, but the volume has {now} on these disks, because it was grown"
            )))
        } else {
            Ok(record)
        }
    }
}

/// An unfinished image, which this process has locked.
#[derive(Debug)]
pub(super) struct Image {
    paths: Paths,
    file: File,
}

impl Image {
    /// Opens the unfinished image of an earlier run and returns its record, if there is one. `new` is the record that
    /// a new image would get. Nothing is changed.
    pub(super) fn open(paths: &Paths, new: &Record) -> Result<Option<(Self, Record)>, ImageError> {
        let (image, record) = (entry(&paths.partial)?, entry(&paths.record)?);
        if image.into_iter().chain(record).any(|kind| !kind.is_file()) {
            return Err(paths.foreign("it or its record is not a regular file"));
        }
        if image.is_none() {
            let orphan = || paths.foreign("it is missing, although its record exists");
            return record.map_or(Ok(None), |_| Err(orphan()));
        }
        let file = File::options().read(true).write(true).open(&paths.partial);
        let image = Self::lock(paths, file.map_err(io_error("open", &paths.partial))?)?;
        let metadata = image.file.metadata();
        let bytes = metadata.map_err(io_error("examine", &paths.partial))?.len();
        let record = match record {
            Some(_) => paths.read_record(new)?,
            // An export was interrupted before it wrote its first record.
            None if bytes == 0 => new.clone(),
            None => return Err(paths.foreign("it has no record of an earlier export")),
        };
        if bytes != super::bytes(record.size_blocks) && !(bytes == 0 && record.is_empty()) {
            return Err(paths.foreign(format!("its size has changed to {bytes} bytes")));
        }
        Ok(Some((image, record)))
    }

    pub(super) fn create(paths: &Paths) -> Result<Self, ImageError> {
        Self::lock(paths, create_private(&paths.partial)?)
    }

    fn lock(paths: &Paths, file: File) -> Result<Self, ImageError> {
        let paths = paths.clone();
        match file.try_lock() {
            Ok(()) => Ok(Self { paths, file }),
            Err(TryLockError::WouldBlock) => Err(ImageError::Locked {
                path: paths.partial,
            }),
            Err(TryLockError::Error(e)) => Err(io_error("lock", &paths.partial)(e)),
        }
    }

    pub(super) fn set_size(&self, bytes: u64) -> Result<(), ImageError> {
        let result = self.file.set_len(bytes);
        result.map_err(io_error("set the size of", &self.paths.partial))
    }

    pub(super) fn write(&self, offset: u64, data: &[u8]) -> Result<(), ImageError> {
        let result = self.file.write_all_at(data, offset);
        result.map_err(io_error("write", &self.paths.partial))
    }

    /// Makes a range of bytes read as zeroes.
    pub(super) fn clear(&self, bytes: Range<u64>) -> Result<(), ImageError> {
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let result = match fallocate(&self.file, punch, bytes.start, bytes.end - bytes.start) {
            Err(rustix::io::Errno::OPNOTSUPP) => overwrite_with_zeroes(&self.file, bytes),
            result => result.map_err(io::Error::from),
        };
        result.map_err(io_error("clear a part of", &self.paths.partial))
    }

    /// Flushes the image and then replaces the record, so that the record never lists data that a power cut can undo.
    pub(super) fn save(&self, record: &Record) -> Result<(), ImageError> {
        let paths = &self.paths;
        self.file
            .sync_all()
            .map_err(io_error("flush", &paths.partial))?;
        if entry(&paths.new_record)?.is_some() {
            fs::remove_file(&paths.new_record).map_err(io_error("delete", &paths.new_record))?;
        }
        let mut file = create_private(&paths.new_record)?;
        let text = serde_json::to_vec(record).map_err(io::Error::from);
        let written = text.and_then(|text| file.write_all(&text));
        let written = written.and_then(|()| file.sync_all());
        written.map_err(io_error("write", &paths.new_record))?;
        fs::rename(&paths.new_record, &paths.record).map_err(io_error("replace", &paths.record))?;
        paths.sync_directory()
    }

    /// Gives a complete image its final name, after it was saved.
    pub(super) fn finish(self) -> Result<(), ImageError> {
        let paths = &self.paths;
        paths.check_name_is_free()?;
        fs::rename(&paths.partial, &paths.complete).map_err(io_error("rename", &paths.partial))?;
        fs::remove_file(&paths.record).map_err(io_error("delete", &paths.record))?;
        paths.sync_directory()
    }
}

/// Writes zeroes over the parts of a range that have data, which keeps the holes of the file.
fn overwrite_with_zeroes(file: &File, bytes: Range<u64>) -> io::Result<()> {
    let mut buffer = vec![0; CLEAR_BYTES];
    for offset in bytes.clone().step_by(CLEAR_BYTES) {
        let left = usize::try_from(bytes.end - offset).unwrap_or(usize::MAX);
        let part = &mut buffer[..left.min(CLEAR_BYTES)];
        file.read_exact_at(part, offset)?;
        if !is_zero(part) {
            part.fill(0);
            file.write_all_at(part, offset)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::freshness::Version;
    use uuid::Uuid;

    fn record(target: &str, size_blocks: u64) -> Record {
        Record::new(Uuid::nil(), target.into(), size_blocks)
    }

    #[test]
    fn a_range_is_cleared_without_punching_holes() {
        let file = tempfile::tempfile().unwrap();
        let mut expected = vec![7; 3 << 20];
        file.write_all_at(&expected, 0).unwrap();
        overwrite_with_zeroes(&file, 4096..(2 << 20) + 8192).unwrap();
        expected[4096..(2 << 20) + 8192].fill(0);
        let mut found = vec![1; 3 << 20];
        file.read_exact_at(&mut found, 0).unwrap();
        assert!(found == expected);
    }

    #[test]
    fn only_an_unfinished_image_of_the_same_volume_is_continued() {
        let dir = tempfile::tempdir().unwrap();
        let paths = Paths::of(&dir.path().join("image"));
        let refusal = |new: &Record| Image::open(&paths, new).unwrap_err().to_string();
        let new = record("a", 2);
        assert!(Image::open(&paths, &new).unwrap().is_none());
        let mut saved = new.clone();
        saved.insert(0..1, Version::default());
        let image = Image::create(&paths).unwrap();
        image.set_size(8192).unwrap();
        image.save(&saved).unwrap();
        assert!(refusal(&new).contains("is being written by another export"));
        drop(image);

        assert!(refusal(&record("b", 2)).contains("it is an image of a"));
        assert!(refusal(&record("a", 3)).contains("because it was grown"));
        let (image, found) = Image::open(&paths, &new).unwrap().unwrap();
        assert_eq!(found, saved);
        image.set_size(4096).unwrap();
        drop(image);
        assert!(refusal(&new).contains("its size has changed"));
        fs::write(&paths.record, "{").unwrap();
        assert!(refusal(&new).contains("its record is invalid"));
        fs::rename(&paths.record, &paths.new_record).unwrap();
        assert!(refusal(&new).contains("it has no record"));
        fs::rename(&paths.partial, &paths.record).unwrap();
        assert!(refusal(&new).contains("it is missing"));
        std::os::unix::fs::symlink(&paths.new_record, &paths.partial).unwrap();
        assert!(refusal(&new).contains("not a regular file"));
    }
}
