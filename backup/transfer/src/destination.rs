//! Writes an exported image to a sparse file, a block device or a stream.

use crate::file_io::{cannot, is_same_file};
use crate::observer::Observer;
use crate::partial_file::PartialFile;
use crate::target::Target;
use crate::target_name::refuse_missing_device;
use backup::jobs::JobError;
use rustix::fs::{Mode, OFlags, SeekFrom, seek};
use rustix::io::Errno;
use shardmap::units::BLOCK_BYTES;
use shardmap::zeroes::is_zero;
use std::fs::File;
use std::io::{ErrorKind, IsTerminal as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use tokio::sync::mpsc;

const BLOCK: usize = BLOCK_BYTES as usize;
/// The start of a device, which holds its partition table or superblock and is written last.
const DEVICE_HEAD_BYTES: u64 = 1 << 20;
static ZEROES: [u8; 128 << 10] = [0; 128 << 10];

/// A part of the image. Everything between the previous piece and this one is zero.
pub(crate) struct Piece {
    pub(crate) offset: u64,
    pub(crate) bytes: Vec<u8>,
}

pub(crate) async fn send(queue: &mpsc::Sender<Piece>, offset: u64, bytes: Vec<u8>) {
    if queue.send(Piece { offset, bytes }).await.is_err() {
        // The writer has failed. Its error ends the export, and must not be masked by one from here.
        std::future::pending::<()>().await;
    }
}

/// Yields pieces up to the empty one at `size_bytes`, or an error if the reader stops before it.
pub(crate) fn receive(
    mut queue: mpsc::Receiver<Piece>,
    size_bytes: u64,
) -> impl Iterator<Item = Result<Piece, JobError>> {
    let mut finished = false;
    std::iter::from_fn(move || {
        if finished {
            return None;
        }
        let piece = queue.blocking_recv();
        finished = piece
            .as_ref()
            .is_none_or(|piece| piece.offset == size_bytes);
        Some(piece.ok_or_else(|| JobError::Failed("the export was cancelled".into())))
    })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    File,
    Device,
    Stream,
}

pub(crate) struct Destination {
    file: File,
    /// The name of the destination, for messages.
    path: PathBuf,
    kind: Kind,
}

/// What [`open`] returns.
pub(crate) struct Opened {
    pub(crate) destination: Destination,
    /// Set if the destination is a file.
    pub(crate) partial: Option<PartialFile>,
    pub(crate) is_stdout: bool,
}

/// Checks and opens `--to`. A device is not modified yet.
pub(crate) fn open(
    to: &Path,
    size_bytes: u64,
    confirmed: bool,
    observer: &'static dyn Observer,
) -> Result<Opened, JobError> {
    let name = Path::new("standard output");
    let stdout = std::io::stdout().as_fd().try_clone_to_owned();
    let stdout = File::from(stdout.map_err(|e| cannot("open", name, e))?);
    let (mut partial, mut is_stdout) = (None, false);
    let (file, path, kind) = match std::fs::metadata(to) {
        _ if to == Path::new("-") => {
            is_stdout = true;
            (stdout, name, Kind::Stream)
        }
        Ok(found) if found.file_type().is_block_device() => {
            (open_device(to, confirmed)?, to, Kind::Device)
        }
        // For example /dev/stdout.
        Ok(found) if found.len() == 0 && is_same_file(&stdout, &found) => {
            is_stdout = true;
            (stdout, name, Kind::Stream)
        }
        Ok(found) if found.is_dir() => {
            let to = to.display();
            return Err(JobError::Usage(format!(
                "{to} is a directory; name a file in it"
            )));
        }
        Ok(found) if !found.is_file() => {
            let file = File::options().write(true).open(to);
            (file.map_err(|e| cannot("open", to, e))?, to, Kind::Stream)
        }
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(cannot("open", to, error)),
        Ok(_) | Err(_) => {
            refuse_missing_device(to)?;
            let (created, file) = PartialFile::create(to, observer)?;
            partial = Some(created);
            (file, to, Kind::File)
        }
    };
    if file.is_terminal() {
        return Err(JobError::Usage(format!(
            "{} is a terminal, and the image is binary data; redirect it, or name a file with --to",
            path.display()
        )));
    }
    let path = path.to_owned();
    let destination = Destination { file, path, kind };
    destination.reserve(size_bytes)?;
    Ok(Opened {
        destination,
        partial,
        is_stdout,
    })
}

fn open_device(path: &Path, confirmed: bool) -> Result<File, JobError> {
    let shown = path.display();
    if !confirmed {
        return Err(JobError::Unsafe(format!(
            "exporting to {shown} overwrites the data on that device; add --yes to confirm"
        )));
    }
    let flags = OFlags::WRONLY | OFlags::EXCL | OFlags::CLOEXEC;
    match rustix::fs::open(path, flags, Mode::empty()) {
        Ok(device) => Ok(device.into()),
        Err(Errno::BUSY) => Err(JobError::Unsafe(format!(
            "{shown} is in use; unmount it, or stop the program or RAID or LVM device that holds it"
        ))),
        Err(error) => Err(cannot("open", path, error)),
    }
}

impl Destination {
    /// Makes sure that an image of this size fits.
    fn reserve(&self, size_bytes: u64) -> Result<(), JobError> {
        let path = &self.path;
        match self.kind {
            Kind::Stream => Ok(()),
            Kind::File => self
                .file
                .set_len(size_bytes)
                .map_err(|e| cannot("extend", path, e)),
            Kind::Device => {
                let length = seek(&self.file, SeekFrom::End(0));
                let length = length.map_err(|e| cannot("examine", path, e))?;
                if length >= size_bytes {
                    return Ok(());
                }
                Err(JobError::Usage(format!(
                    "{} has {length} bytes, but the volume has {size_bytes}; use a larger device",
                    path.display()
                )))
            }
        }
    }

    /// Writes the pieces, which are in ascending order and end at `size_bytes`, and syncs them.
    pub(crate) fn write(
        self,
        size_bytes: u64,
        pieces: impl Iterator<Item = Result<Piece, JobError>>,
    ) -> Result<(), JobError> {
        // The volume may have grown since the destination was opened.
        self.reserve(size_bytes)?;
        let Self { file, path, kind } = self;
        match kind {
            Kind::File => write_file(&Target::new(file, &path), pieces),
            Kind::Device => write_device(&Target::new(file, &path), size_bytes, pieces),
            Kind::Stream => write_stream(&file, &path, pieces),
        }
    }
}

/// Writes the pieces to a file, and leaves a hole for every zero block.
fn write_file(
    file: &Target,
    pieces: impl Iterator<Item = Result<Piece, JobError>>,
) -> Result<(), JobError> {
    for piece in pieces {
        let Piece { offset, bytes } = piece?;
        let zero: Vec<bool> = bytes.chunks(BLOCK).map(is_zero).collect();
        let mut start = 0;
        for run in zero.chunk_by(|a, b| a == b) {
            let end = start + run.len() * BLOCK;
            if !run[0] {
                file.write(&bytes[start..end], offset + start as u64)?;
            }
            start = end;
        }
    }
    file.sync()
}

/// Erases the head of the device first and writes it last, so that an interrupted export leaves
/// neither the old nor the new partition table in front of incomplete data.
fn write_device(
    device: &Target,
    size_bytes: u64,
    pieces: impl Iterator<Item = Result<Piece, JobError>>,
) -> Result<(), JobError> {
    let mut position = DEVICE_HEAD_BYTES.min(size_bytes);
    device.zero(0, position)?;
    device.sync()?;
    let mut head = Vec::new();
    for piece in pieces {
        let piece = piece?;
        device.zero(position, piece.offset.saturating_sub(position))?;
        position = position.max(piece.offset + piece.bytes.len() as u64);
        if piece.offset < DEVICE_HEAD_BYTES {
            head.push(piece);
        } else {
            device.write(&piece.bytes, piece.offset)?;
        }
    }
    device.sync()?;
    for piece in head {
        device.write(&piece.bytes, piece.offset)?;
    }
    device.sync()
}

fn write_stream(
    mut stream: &File,
    path: &Path,
    pieces: impl Iterator<Item = Result<Piece, JobError>>,
) -> Result<(), JobError> {
    let failed = |error| cannot("write to", path, error);
    let mut position = 0;
    for piece in pieces {
        let Piece { offset, bytes } = piece?;
        while position < offset {
            let gap = usize::try_from(offset - position).unwrap_or(usize::MAX);
            let zeroes = &ZEROES[..gap.min(ZEROES.len())];
            stream.write_all(zeroes).map_err(failed)?;
            position += zeroes.len() as u64;
        }
        stream.write_all(&bytes).map_err(failed)?;
        position += bytes.len() as u64;
    }
    // Standard output may be redirected to a file or a device. A pipe cannot be synced.
    let kind = stream.metadata().map_err(failed)?.file_type();
    if kind.is_file() || kind.is_block_device() {
        stream.sync_all().map_err(failed)?;
    }
    Ok(())
}

#[cfg(test)]
mod test {
    use super::*;

    const MIB: usize = 1 << 20;

    fn piece(offset: usize, fill: u8, length: usize) -> Result<Piece, JobError> {
        Ok(Piece {
            offset: offset as u64,
            bytes: vec![fill; length],
        })
    }

    /// Exports a 3 MiB volume to a file of 4 MiB that stands in for a device with old data.
    fn device_after(last: Result<Piece, JobError>) -> (Result<(), JobError>, Vec<u8>) {
        let device = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&device, vec![9; 4 * MIB]).unwrap();
        let target = Target::new(device.reopen().unwrap(), device.path());
        let pieces = [piece(0, 1, BLOCK), piece(2 * MIB, 2, BLOCK), last];
        let result = write_device(&target, 3 << 20, pieces.into_iter());
        (result, std::fs::read(&device).unwrap())
    }

    #[test]
    fn a_device_gets_zeroes_for_holes_and_keeps_what_lies_beyond_the_volume() {
        let (result, content) = device_after(piece(3 * MIB, 0, 0));
        result.unwrap();
        let mut expected = vec![0; 4 * MIB];
        expected[..BLOCK].fill(1);
        expected[2 * MIB..][..BLOCK].fill(2);
        expected[3 * MIB..].fill(9);
        assert!(content == expected);
    }

    #[test]
    fn a_failed_export_leaves_the_start_of_a_device_blank() {
        let (result, content) = device_after(Err(JobError::Failed("cancelled".into())));
        assert!(result.is_err());
        assert!(is_zero(&content[..MIB]));
    }
}
