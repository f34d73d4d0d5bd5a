//! Plans the range requests that download a backup's compressed chunks (*frames*), and decodes the responses into
//! blocks. Frames are grouped into batches, and nearby frames share one request. This module performs no IO.

use crate::format::cipher::ObjectCipher;
use crate::format::map::Piece;
use crate::format::{BackupError, pack};
use bucket::frame::HEADER_BYTES;
use bytes::Bytes;
use shardmap::units::{self, BLOCK_BYTES, BlockRange, EXTENT_BLOCKS, Lba};
use std::borrow::Cow;
use std::ops::Range;

/// The longest gap between two frames that is fetched and discarded to save a request.
const GAP_BYTES_MAX: u32 = 128 << 10;
/// The limit for all gaps of a batch together.
const BATCH_GAP_BYTES_MAX: u32 = 4 << 20;
/// Less data than this is decoded faster than it is handed to another thread.
const THREAD_BYTES_MIN: u64 = 256 << 10;

/// Returns the runs of neighbouring blocks that `mask` selects in an extent.
pub(super) fn block_runs(extent: u64, mask: u16) -> impl Iterator<Item = BlockRange> {
    let mut rest = u32::from(mask);
    std::iter::from_fn(move || {
        let first = (rest != 0).then(|| rest.trailing_zeros())?;
        let count = (rest >> first).trailing_ones();
        rest &= !(((1 << count) - 1) << first);
        let start = extent * u64::from(EXTENT_BLOCKS) + u64::from(first);
        BlockRange::new(Lba(start), units::Blocks(count))
    })
}

/// Blocks of one extent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blocks {
    pub extent: u64,
    /// Bit i is set if block i of the extent is included.
    pub blocks: u16,
    /// The content of these blocks, in ascending order.
    pub data: Bytes,
}

impl Blocks {
    /// Returns the runs of neighbouring blocks, with their content.
    pub fn runs(&self) -> impl Iterator<Item = (BlockRange, Bytes)> + use<> {
        let mut rest = self.data.clone();
        block_runs(self.extent, self.blocks).map(move |range| {
            let length = range.blocks().0 as usize * BLOCK_BYTES as usize;
            (range, rest.split_to(length))
        })
    }

    /// Combines parts of one extent that come from different frames.
    fn join(parts: &[Self]) -> Self {
        if let [only] = parts {
            return only.clone();
        }
        let mut runs: Vec<_> = parts.iter().flat_map(Self::runs).collect();
        runs.sort_by_key(|(range, _)| range.start().0);
        let data: Vec<Bytes> = runs.into_iter().map(|(_, data)| data).collect();
        Self {
            extent: parts[0].extent,
            blocks: parts.iter().fold(0, |all, part| all | part.blocks),
            data: data.concat().into(),
        }
    }
}

/// Frames that are read together, ordered by extent.
#[derive(Debug)]
pub struct Batch(Vec<Piece>);

fn decoded_bytes(pieces: &[Piece]) -> u64 {
    let blocks = pieces.iter().map(|piece| piece.frame.blocks.count_ones());
    blocks.map(u64::from).sum::<u64>() * u64::from(BLOCK_BYTES)
}

impl Batch {
    pub(super) const fn new(pieces: Vec<Piece>) -> Self {
        Self(pieces)
    }

    /// Joins batches that are in ascending order.
    pub fn concat(batches: impl Iterator<Item = Self>) -> Self {
        Self(batches.flat_map(|batch| batch.0).collect())
    }

    /// Splits the batch between extents, into batches with at most `bytes_max` of data. A batch that is half full also
    /// ends where a pack begins, so that a full backup is read with one request per pack.
    pub fn split(self, bytes_max: u64) -> Vec<Self> {
        let (mut batches, mut bytes) = (Vec::<Self>::new(), 0);
        for extent in self.0.chunk_by(|a, b| a.frame.extent == b.frame.extent) {
            let added = decoded_bytes(extent);
            let begins_pack = extent[0].frame.offset as usize == HEADER_BYTES;
            let is_full = bytes + added > bytes_max || (begins_pack && bytes >= bytes_max / 2);
            match batches.last_mut() {
                Some(last) if !is_full => {
                    last.0.extend_from_slice(extent);
                    bytes += added;
                }
                Some(_) | None => {
                    batches.push(Self(extent.to_vec()));
                    bytes = added;
                }
            }
        }
        batches
    }

    /// Returns the bytes that reading the batch downloads, including the gaps between its frames.
    pub fn download_bytes(&self) -> u64 {
        let runs = Self(self.0.clone()).into_runs();
        let ranges = runs.iter().map(|run| byte_range(run));
        ranges.map(|range| range.end - range.start).sum()
    }

    /// Groups the frames by request: frames of one pack that are close to each other.
    pub(super) fn into_runs(mut self) -> Vec<Vec<Piece>> {
        self.0
            .sort_by_key(|piece| (piece.job, piece.pack, piece.frame.offset));
        let mut gaps_left = BATCH_GAP_BYTES_MAX;
        let is_close = |a: &Piece, b: &Piece| {
            let end = a.frame.offset + a.frame.length;
            let gap = b.frame.offset.saturating_sub(end);
            let is_close =
                (a.job, a.pack) == (b.job, b.pack) && gap <= GAP_BYTES_MAX.min(gaps_left);
            if is_close {
                gaps_left -= gap;
            }
            is_close
        };
        self.0.chunk_by(is_close).map(<[Piece]>::to_vec).collect()
    }
}

/// Returns the part of its pack that a run covers.
pub(super) fn byte_range(run: &[Piece]) -> Range<u64> {
    let ends = run.iter().map(|piece| piece.frame);
    let end = ends.map(|frame| frame.offset + frame.length).max();
    u64::from(run[0].frame.offset)..end.expect("a run is not empty").into()
}

pub(super) fn is_worth_a_thread(run: &[Piece]) -> bool {
    decoded_bytes(run) >= THREAD_BYTES_MIN
}

/// The result of one request.
#[derive(Debug, Default)]
pub(super) struct Decoded {
    parts: Vec<Blocks>,
    object_error: Option<BackupError>,
}

impl Decoded {
    pub(super) const fn failed(error: BackupError) -> Self {
        Self {
            parts: Vec::new(),
            object_error: Some(error),
        }
    }
}

/// Checks, decrypts and decompresses the frames of a run. `bytes` is its [`byte_range`] of the pack `name`.
pub(super) fn decode(
    name: &str,
    object_cipher: &ObjectCipher,
    run: &[Piece],
    bytes: &Bytes,
) -> Decoded {
    let mut decoded = Decoded::default();
    for piece in run {
        let start = (piece.frame.offset - run[0].frame.offset) as usize;
        let frame = bytes.slice(start..start + piece.frame.length as usize);
        match pack::read(&frame, object_cipher, &piece.frame) {
            Ok(data) => {
                let data = match data {
                    Cow::Borrowed(stored) => frame.slice_ref(stored),
                    Cow::Owned(data) => data.into(),
                };
                decoded.parts.push(Blocks {
                    extent: piece.frame.extent,
                    blocks: piece.blocks,
                    data: pack::select_blocks(&data, piece.frame.blocks, piece.blocks),
                });
            }
            Err(what) => decoded.object_error = Some(BackupError::corrupt(name, what)),
        }
    }
    decoded
}

/// The result of reading a batch.
#[derive(Debug)]
pub struct Fetched {
    /// The blocks that were read and found correct, ordered by extent.
    pub blocks: Vec<Blocks>,
    /// Set if some blocks of the batch are missing from `blocks`.
    pub object_error: Option<BackupError>,
}

impl Fetched {
    pub(super) fn merge(requests: Vec<Decoded>) -> Self {
        let (mut parts, mut object_error) = (Vec::new(), None);
        for decoded in requests {
            parts.extend(decoded.parts);
            object_error = object_error.or(decoded.object_error);
        }
        parts.sort_by_key(|part| part.extent);
        let extents = parts.chunk_by(|a, b| a.extent == b.extent);
        let blocks = extents.map(Blocks::join).collect();
        Self {
            blocks,
            object_error,
        }
    }

    /// Returns the blocks if none is missing.
    pub fn complete(self) -> Result<Vec<Blocks>, BackupError> {
        self.object_error.map_or(Ok(self.blocks), Err)
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::format::Job;

    fn piece(extent: u64, pack: u32, offset: usize) -> Piece {
        Piece {
            job: Job {
                number: 1,
                random: 1,
            },
            pack,
            frame: pack::Frame {
                extent,
                blocks: 0xffff,
                offset: offset.try_into().unwrap(),
                length: 65_600,
                digest: 0,
            },
            blocks: 0xffff,
        }
    }

    #[test]
    fn neighbouring_blocks_form_one_run() {
        let data: Vec<u8> = (1..=4).flat_map(|fill| [fill; 4096]).collect();
        let blocks = Blocks {
            extent: 2,
            blocks: 0b1000_0000_0000_0111,
            data: data.into(),
        };
        let runs = blocks.runs();
        let runs: Vec<_> = runs
            .map(|(r, b)| (r.start().0, r.blocks().0, b[0], b.len()))
            .collect();
        assert_eq!(runs, [(32, 3, 1, 12288), (47, 1, 4, 4096)]);
    }

    #[test]
    fn a_full_backup_is_read_with_one_request_per_pack() {
        let pieces = (0..127 * 5_u32).map(|n| {
            let offset = HEADER_BYTES + (n % 127) as usize * 65_600;
            piece(n.into(), n / 127, offset)
        });
        let batches = Batch(pieces.collect()).split(8 << 20);
        let requests: Vec<_> = batches.into_iter().flat_map(Batch::into_runs).collect();
        assert_eq!(requests.iter().map(Vec::len).collect::<Vec<_>>(), [127; 5]);
    }

    #[test]
    fn the_gaps_that_a_batch_fetches_are_limited() {
        let pieces = (0..128_u32).map(|n| piece(n.into(), 0, n as usize * 190_000));
        let runs = Batch(pieces.collect()).into_runs();
        let ranges = runs.iter().map(|run| byte_range(run));
        let fetched: u64 = ranges.map(|range| range.end - range.start).sum();
        assert!(fetched <= 128 * 65_600 + u64::from(BATCH_GAP_BYTES_MAX));
        assert!(runs.len() < 128, "some gaps are fetched");
    }
}
