//! Reads the image to import, and skips its holes and zero blocks.

use crate::file_io::{REQUEST_BLOCKS_MAX, cannot};
use backup::jobs::JobError;
use rustix::fs::{Mode, OFlags, SeekFrom, seek};
use rustix::io::Errno;
use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, Lba};
use shardmap::zeroes::is_zero;
use std::fs::File;
use std::io::{IsTerminal as _, Read as _};
use std::ops::Range;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileExt as _, FileTypeExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

const BLOCK: u64 = BLOCK_BYTES as u64;
/// The size of one read, which is at most one write to the volume.
const CHUNK_BYTES: u64 = REQUEST_BLOCKS_MAX as u64 * BLOCK;

/// Receives the image in ascending order.
pub(super) trait Sink {
    /// Receives whole blocks, none of which is zero.
    fn data(&mut self, range: BlockRange, bytes: &[u8]) -> Result<(), JobError>;
    /// Reports that the input has been read up to this byte.
    fn progress(&mut self, offset: u64);
}

#[derive(Debug)]
pub(super) struct Source {
    file: File,
    /// The name of the input, for messages.
    path: PathBuf,
    is_stdin: bool,
    kind: Kind,
    /// The length of the image in bytes. For a stream, the length that the operator announced.
    length: u64,
    /// The first chunk, which is read before the volume is created.
    head: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    File { modified: SystemTime },
    Device,
    Stream { allow_short: bool },
}

impl Source {
    /// Opens a file, a block device, a pipe, or `-` for standard input. `size` is `--size`.
    pub(super) fn open(
        from: &Path,
        size: Option<u64>,
        allow_short: bool,
    ) -> Result<Self, JobError> {
        let stream = Kind::Stream { allow_short };
        let is_stdin = from == Path::new("-");
        let (file, path, kind) = if is_stdin {
            let path = Path::new("standard input");
            let stdin = std::io::stdin().as_fd().try_clone_to_owned();
            let file = File::from(stdin.map_err(|e| cannot("open", path, e))?);
            let kind = redirected_file(&file).map_err(|e| cannot("examine", path, e))?;
            (file, path, kind.unwrap_or(stream))
        } else {
            let (file, kind) = open_path(from, size)?;
            (file, from, kind.unwrap_or(stream))
        };
        if file.is_terminal() {
            return Err(JobError::Usage(format!(
                "{} is a terminal; pipe the image into ubsctl, or name a file with --from",
                path.display()
            )));
        }
        let length = match kind {
            Kind::Stream { .. } => size.ok_or_else(|| size_needed(path))?,
            Kind::File { .. } | Kind::Device => seekable_length(&file, path, size)?,
        };
        let mut source = Self {
            file,
            path: path.to_owned(),
            is_stdin,
            kind,
            length,
            head: Vec::new(),
        };
        source.head = source.read_next_chunk()?;
        if source.head.is_empty() {
            let path = path.display();
            return Err(JobError::Usage(format!(
                "{path} is empty; there is nothing to import"
            )));
        }
        Ok(source)
    }

    pub(super) fn head(&self) -> &[u8] {
        &self.head
    }

    pub(super) const fn length(&self) -> u64 {
        self.length
    }

    /// Names the origin of [`Self::length`], for messages.
    pub(super) fn length_origin(&self) -> String {
        match self.kind {
            Kind::Stream { .. } => "the input, according to --size,".to_owned(),
            Kind::File { .. } | Kind::Device => self.path.display().to_string(),
        }
    }

    /// Returns the path, if the input can be read a second time.
    pub(super) fn seekable_path(&self) -> Option<&Path> {
        (!self.is_stdin && !matches!(self.kind, Kind::Stream { .. })).then_some(&self.path)
    }

    /// Passes all non-zero blocks to `sink`, and returns the length of the image in bytes.
    pub(super) fn copy_to(mut self, sink: &mut impl Sink) -> Result<u64, JobError> {
        match self.kind {
            Kind::Stream { allow_short } => return self.copy_stream(allow_short, sink),
            Kind::Device => self.copy_extent(0..self.length, sink)?,
            Kind::File { modified } => {
                let mut offset = 0;
                while let Some(extent) = self.next_extent(offset)? {
                    offset = extent.end;
                    self.copy_extent(extent, sink)?;
                }
                self.check_unchanged(modified)?;
            }
        }
        Ok(self.length)
    }

    /// Returns a full chunk unless the input ends.
    fn read_next_chunk(&self) -> Result<Vec<u8>, JobError> {
        let mut chunk = Vec::with_capacity(as_index(CHUNK_BYTES));
        let read = (&self.file).take(CHUNK_BYTES).read_to_end(&mut chunk);
        read.map_err(|e| cannot("read", &self.path, e))?;
        Ok(chunk)
    }

    fn copy_stream(&mut self, allow_short: bool, sink: &mut impl Sink) -> Result<u64, JobError> {
        let mut chunk = std::mem::take(&mut self.head);
        let (path, expected) = (self.path.display(), self.length);
        let mut offset = 0;
        loop {
            let length = chunk.len() as u64;
            if offset + length > expected {
                return Err(JobError::Failed(format!(
                    "{path} is longer than --size ({expected} bytes); give the size of the image"
                )));
            }
            emit(offset, chunk, sink)?;
            offset += length;
            if length < CHUNK_BYTES {
                break;
            }
            chunk = self.read_next_chunk()?;
        }
        if offset < expected && !allow_short {
            return Err(JobError::Failed(format!(
                "{path} ended after {offset} of {expected} bytes, so the image may be truncated; \
                 if it is complete, use --size {offset} or --allow-short-input"
            )));
        }
        Ok(offset)
    }

    /// Returns the next range at or after `offset` that is not a hole, widened to block boundaries.
    fn next_extent(&self, offset: u64) -> Result<Option<Range<u64>>, JobError> {
        if offset >= self.length {
            return Ok(None);
        }
        let start = match seek(&self.file, SeekFrom::Data(offset)) {
            Ok(start) if start < self.length => start,
            Ok(_) | Err(Errno::NXIO) => return Ok(None),
            // The file system cannot report holes.
            Err(Errno::INVAL | Errno::OPNOTSUPP) => return Ok(Some(offset..self.length)),
            Err(error) => return Err(cannot("read", &self.path, error)),
        };
        let end = seek(&self.file, SeekFrom::Hole(start));
        let end = end.map_err(|e| cannot("read", &self.path, e))?;
        let end = end.max(start + 1).next_multiple_of(BLOCK).min(self.length);
        Ok(Some(start / BLOCK * BLOCK..end))
    }

    fn copy_extent(&self, extent: Range<u64>, sink: &mut impl Sink) -> Result<(), JobError> {
        let mut offset = extent.start;
        while offset < extent.end {
            let end = (offset + 1).next_multiple_of(CHUNK_BYTES).min(extent.end);
            let mut chunk = vec![0; as_index(end - offset)];
            let read = self.file.read_exact_at(&mut chunk, offset);
            read.map_err(|e| cannot("read", &self.path, e))?;
            emit(offset, chunk, sink)?;
            offset = end;
        }
        Ok(())
    }

    /// Fails if the file was modified during the import, for example by a running VM, because the copy would be
    /// inconsistent.
    fn check_unchanged(&self, modified: SystemTime) -> Result<(), JobError> {
        let now = self
            .file
            .metadata()
            .and_then(|m| Ok((m.len(), m.modified()?)));
        if now.map_err(|e| cannot("examine", &self.path, e))? == (self.length, modified) {
            return Ok(());
        }
        Err(JobError::Failed(format!(
            "{} was modified during the import; stop the program that writes to it and try again",
            self.path.display()
        )))
    }
}

/// Returns the kind of standard input if it is a regular file. A file that another program has
/// partly read is a stream, because the image begins at the current position.
fn redirected_file(file: &File) -> std::io::Result<Option<Kind>> {
    let metadata = file.metadata()?;
    if !metadata.is_file() || seek(file, SeekFrom::Current(0))? != 0 {
        return Ok(None);
    }
    Ok(Some(Kind::File {
        modified: metadata.modified()?,
    }))
}

/// Returns the kind of a file or block device, and `None` for a stream.
fn open_path(path: &Path, size: Option<u64>) -> Result<(File, Option<Kind>), JobError> {
    let metadata = std::fs::metadata(path).map_err(|e| cannot("open", path, e))?;
    let (flags, kind) = if metadata.is_dir() {
        let path = path.display();
        return Err(JobError::Usage(format!(
            "{path} is a directory; name an image file, a block device or a pipe"
        )));
    } else if metadata.is_file() {
        let modified = metadata
            .modified()
            .map_err(|e| cannot("examine", path, e))?;
        (OFlags::empty(), Some(Kind::File { modified }))
    } else if metadata.file_type().is_block_device() {
        (OFlags::EXCL, Some(Kind::Device))
    } else if size.is_none() {
        // Checked now, because opening a named pipe waits for its writer.
        return Err(size_needed(path));
    } else {
        (OFlags::empty(), None)
    };
    match rustix::fs::open(
        path,
        flags | OFlags::RDONLY | OFlags::CLOEXEC,
        Mode::empty(),
    ) {
        Ok(file) => Ok((file.into(), kind)),
        Err(Errno::BUSY) => Err(JobError::Unsafe(format!(
            "{} is in use, so a copy of it would be inconsistent; unmount it first",
            path.display()
        ))),
        Err(error) => Err(cannot("open", path, error)),
    }
}

fn size_needed(path: &Path) -> JobError {
    JobError::Usage(format!(
        "the length of {} is not known in advance; give the size of the image with --size",
        path.display()
    ))
}

fn seekable_length(file: &File, path: &Path, size: Option<u64>) -> Result<u64, JobError> {
    let length = seek(file, SeekFrom::End(0)).map_err(|e| cannot("examine", path, e))?;
    seek(file, SeekFrom::Start(0)).map_err(|e| cannot("examine", path, e))?;
    match size {
        Some(size) if size < length => Err(JobError::Usage(format!(
            "{} has {length} bytes, more than --size ({size} bytes); raise --size or omit it",
            path.display()
        ))),
        _ => Ok(length),
    }
}

fn as_index(bytes: u64) -> usize {
    usize::try_from(bytes).expect("at most one chunk")
}

/// Passes the runs of non-zero blocks of a chunk to `sink`. A partial last block is padded.
fn emit(offset: u64, mut chunk: Vec<u8>, sink: &mut impl Sink) -> Result<(), JobError> {
    assert!(offset.is_multiple_of(BLOCK));
    let (end, block) = (offset + chunk.len() as u64, as_index(BLOCK));
    chunk.resize(chunk.len().next_multiple_of(block), 0);
    let zero: Vec<bool> = chunk.chunks(block).map(is_zero).collect();
    let mut first = 0;
    for run in zero.chunk_by(|a, b| a == b) {
        if !run[0] {
            let blocks = Blocks(u32::try_from(run.len()).expect("at most one chunk"));
            let range = BlockRange::new(Lba(offset / BLOCK + first as u64), blocks);
            let bytes = &chunk[first * block..][..run.len() * block];
            sink.data(range.expect("a run is not empty"), bytes)?;
        }
        first += run.len();
    }
    sink.progress(end);
    Ok(())
}

#[cfg(test)]
mod test {
    use super::*;

    /// Records the first block and the length in blocks of each run, and counts the chunks read.
    #[derive(Default)]
    struct Recorder {
        runs: Vec<(u64, u32)>,
        chunks: usize,
    }

    impl Sink for Recorder {
        fn data(&mut self, range: BlockRange, bytes: &[u8]) -> Result<(), JobError> {
            assert_eq!(range.len_bytes(), bytes.len() as u64);
            self.runs.push((range.start().0, range.blocks().0));
            Ok(())
        }

        fn progress(&mut self, _: u64) {
            self.chunks += 1;
        }
    }

    #[test]
    fn holes_are_not_read_and_zero_blocks_are_not_written() {
        let image = tempfile::NamedTempFile::new().unwrap();
        let write = |bytes: &[u8], offset| image.as_file().write_all_at(bytes, offset).unwrap();
        write(&[0; 5 * 4096], 0);
        write(&[1; 2], 2 * BLOCK - 1);
        write(&[1], 4 * BLOCK);
        write(&[1; 2 * 4096], 31 * BLOCK);
        write(&[1; 3], 1 << 30);
        let mut recorder = Recorder::default();
        let source = Source::open(image.path(), None, false).unwrap();
        assert_eq!(source.copy_to(&mut recorder).unwrap(), (1 << 30) + 3);
        assert_eq!(
            recorder.runs,
            [(1, 2), (4, 1), (31, 1), (32, 1), (1 << 18, 1)]
        );
        assert!(recorder.chunks < 100, "{} chunks", recorder.chunks);
    }

    #[test]
    fn a_file_that_changes_during_the_import_is_an_error() {
        let changes: [fn(&File) -> std::io::Result<()>; 3] = [
            |file| file.set_len(BLOCK),
            |file| file.set_len(9 * BLOCK),
            |file| file.set_modified(SystemTime::UNIX_EPOCH),
        ];
        for change in changes {
            let image = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&image, [1; 8192]).unwrap();
            let source = Source::open(image.path(), None, false).unwrap();
            change(image.as_file()).unwrap();
            let error = source.copy_to(&mut Recorder::default()).unwrap_err();
            assert!(error.to_string().contains("was modified"), "{error}");
        }
    }
}
