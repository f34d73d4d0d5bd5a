//! Copies a volume or snapshot into a sparse image file. Only blocks that are in an extent map are read, so the cost
//! follows the data and not the size. Several runs can complete one image, each with other disks.

mod image;
mod record;

pub use image::ImageError;

use crate::freshness::Version;
use crate::guesses::Guesses;
use crate::reader::{BLOCK, Block, READ_BLOCKS_MAX, Unavailable, VolumeReader};
use crate::selection::{Coverage, Selection};
use image::{Image, Paths};
use record::{Record, StoreState};
use shardmap::units::{BLOCK_BYTES, Lba};
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// The record is saved each time this much data was written. An interrupted export repeats at most this much.
const CHECKPOINT_BYTES: u64 = 1 << 30;

const fn bytes(blocks: u64) -> u64 {
    blocks * BLOCK_BYTES as u64
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The offset in the volume that the export has reached.
    pub offset: u64,
    /// The data that this run has written.
    pub written_bytes: u64,
}

/// The state of an image after a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The requested file if the image is complete, and otherwise the unfinished one.
    pub path: PathBuf,
    /// The data that this run has written.
    pub written_bytes: u64,
    /// The blocks of the image that had no checksum, without the stale ones.
    pub unverified_blocks: u64,
    /// The guessed blocks among them.
    pub guesses: Guesses,
    /// The byte ranges in which a store has guessed some more blocks without recording which.
    pub approximate_guesses: Vec<Range<u64>>,
    /// Some of the unverified blocks come from a disk that has lost a write of its metadata.
    pub has_lost_write: bool,
    /// The byte ranges that the image lacks. They read as zeroes.
    pub missing: Vec<Range<u64>>,
    /// The number of bytes that this run could not copy, by reason.
    pub reasons: BTreeMap<Unavailable, u64>,
    /// The bytes that come from a replica that is older than the replicas of the rest.
    pub stale_bytes: u64,
}

impl Report {
    pub const fn is_complete(&self) -> bool {
        self.missing.is_empty() && self.stale_bytes == 0
    }

    pub fn missing_bytes(&self) -> u64 {
        self.missing.iter().map(|gap| gap.end - gap.start).sum()
    }
}

/// An export that has not changed any file yet.
#[derive(Debug)]
pub struct Export<'a> {
    reader: &'a mut VolumeReader,
    paths: Paths,
    /// The image of an earlier run.
    earlier: Option<Image>,
    record: Record,
}

impl<'a> Export<'a> {
    /// Checks that `to` does not exist, and loads the unfinished image of an earlier run if there is one. Refuses
    /// that image if the volume may have been written since.
    pub fn prepare(reader: &'a mut VolumeReader, to: &Path) -> Result<Self, ImageError> {
        let (disks, selection) = (reader.disks(), reader.selection());
        let paths = Paths::checked(to, disks)?;
        let target = selection.target.to_string();
        let new = Record::new(disks.cluster(), target, selection.size_blocks);
        let (earlier, record) = Image::open(&paths, &new)?.unzip();
        let mut record = record.unwrap_or(new);
        record.observe(selection.newest_version());
        record.add_approximate_guesses(reader.approximate_guesses());
        if selection.target.snapshot.is_none() {
            let newest = selection
                .all_sources()
                .filter(|s| s.version == record.newest);
            let stores = newest.map(|source| {
                let (epoch, open_id) = (source.epoch.0, source.open_id.0);
                (
                    disks.all()[source.disk].uuid(),
                    StoreState { epoch, open_id },
                )
            });
            let observed = record.observe_stores(stores.collect());
            observed.map_err(|outdated| paths.foreign(outdated.to_string()))?;
        }
        for shard in selection.shards() {
            if let Some(source) = selection.sources(Lba(shard.start)).first() {
                record.discard_older(&shard, source.version);
            }
        }
        Ok(Self {
            reader,
            paths,
            earlier,
            record,
        })
    }

    pub const fn selection(&self) -> &Selection {
        self.reader.selection()
    }

    /// Returns how many shards neither the disks nor the image of an earlier run have completely.
    pub fn coverage(&self) -> Coverage {
        let selection = self.reader.selection();
        let mut coverage = Coverage {
            shards: selection.shard_count(),
            ..Coverage::default()
        };
        for shard in selection.shards() {
            if !self.record.gaps(&shard).is_empty() {
                coverage.count(selection.sources(Lba(shard.start)), 1);
            }
        }
        coverage
    }

    /// Copies everything that the disks have and the image lacks. A block that cannot be read stays a gap.
    pub fn run(self, progress: &mut dyn FnMut(Progress)) -> Result<Report, ImageError> {
        let is_new = self.earlier.is_none();
        let image = self
            .earlier
            .map_or_else(|| Image::create(&self.paths), Ok)?;
        // The record must stop listing the stale ranges before they are overwritten.
        image.save(&self.record)?;
        image.set_size(bytes(self.record.size_blocks))?;
        let shards = self.reader.selection().shards();
        let mut copier = Copier {
            reader: self.reader,
            image,
            record: self.record,
            buffer: vec![0; READ_BLOCKS_MAX as usize * BLOCK],
            reasons: BTreeMap::new(),
            written_bytes: 0,
            saved_bytes: 0,
        };
        for shard in shards {
            for gap in copier.record.gaps(&shard) {
                copier.copy_gap(gap, is_new, progress)?;
            }
        }
        copier.finish(self.paths)
    }
}

struct Copier<'a> {
    reader: &'a mut VolumeReader,
    image: Image,
    record: Record,
    buffer: Vec<u8>,
    reasons: BTreeMap<Unavailable, u64>,
    written_bytes: u64,
    /// The value of `written_bytes` when the record was last saved.
    saved_bytes: u64,
}

fn version_at(selection: &Selection, lba: u64) -> Option<Version> {
    let sources = selection.sources(Lba(lba));
    sources.first().map(|source| source.version)
}

impl Copier<'_> {
    /// Copies a part of one shard.
    fn copy_gap(
        &mut self,
        mut gap: Range<u64>,
        is_new_image: bool,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<(), ImageError> {
        let Some(version) = version_at(self.reader.selection(), gap.start) else {
            self.note(
                gap,
                Block::Unavailable(Unavailable::NoReplica),
                Version::default(),
            );
            return Ok(());
        };
        if !is_new_image {
            // The gap may have stale data, and holes are not written.
            self.image.clear(bytes(gap.start)..bytes(gap.end))?;
        }
        while !gap.is_empty() {
            let mapped = self.reader.first_mapped(&gap);
            if mapped > gap.start {
                // The first block stands for all: they are zero, or they are in a bucket.
                let first = self
                    .reader
                    .read_blocks(Lba(gap.start), &mut self.buffer[..BLOCK]);
                self.note(gap.start..mapped, first[0], version);
                gap.start = mapped;
                continue;
            }
            let end = gap.end.min(gap.start + u64::from(READ_BLOCKS_MAX));
            self.copy_blocks(gap.start..end, version)?;
            gap.start = end;
            progress(Progress {
                offset: bytes(end),
                written_bytes: self.written_bytes,
            });
            if self.written_bytes - self.saved_bytes >= CHECKPOINT_BYTES {
                self.image.save(&self.record)?;
                self.saved_bytes = self.written_bytes;
            }
        }
        Ok(())
    }

    fn copy_blocks(&mut self, blocks: Range<u64>, version: Version) -> Result<(), ImageError> {
        let count = usize::try_from(blocks.end - blocks.start).expect("a small read");
        let buffer = &mut self.buffer[..count * BLOCK];
        let results = self.reader.read_blocks(Lba(blocks.start), buffer);
        let has_data = |(result, data): (Block, &[u8])| {
            let is_available = !matches!(result, Block::Unavailable(_));
            (result, is_available && data != [0; BLOCK])
        };
        let all = results.into_iter().zip(buffer.chunks(BLOCK));
        let all: Vec<(Block, bool)> = all.map(has_data).collect();
        let mut first = 0;
        for run in all.chunk_by(|a, b| a == b) {
            let (result, has_data) = run[0];
            let start = blocks.start + first as u64;
            if has_data {
                let data = &self.buffer[first * BLOCK..][..run.len() * BLOCK];
                self.image.write(bytes(start), data)?;
                self.written_bytes += data.len() as u64;
            }
            self.note(start..start + run.len() as u64, result, version);
            first += run.len();
        }
        Ok(())
    }

    fn note(&mut self, blocks: Range<u64>, result: Block, version: Version) {
        let count = blocks.end - blocks.start;
        if let Block::Unavailable(reason) = result {
            *self.reasons.entry(reason).or_default() += bytes(count);
            return;
        }
        if result != Block::Verified && version == self.record.newest {
            self.record.unverified_blocks += count;
            let sources = self.reader.selection().sources(Lba(blocks.start));
            self.record.has_lost_write |= sources.iter().any(|source| source.has_lost_write);
            if result == Block::Guessed {
                self.record.guesses.0.extend(blocks.clone());
            }
        }
        self.record.insert(blocks, version);
    }

    fn finish(self, paths: Paths) -> Result<Report, ImageError> {
        self.image.save(&self.record)?;
        let gaps = self.record.gaps(&(0..self.record.size_blocks)).into_iter();
        let mut report = Report {
            path: paths.partial,
            written_bytes: self.written_bytes,
            unverified_blocks: self.record.unverified_blocks,
            guesses: self.record.guesses.clone(),
            approximate_guesses: self.record.approximate_guesses.clone(),
            has_lost_write: self.record.has_lost_write,
            missing: gaps.map(|gap| bytes(gap.start)..bytes(gap.end)).collect(),
            reasons: self.reasons,
            stale_bytes: bytes(self.record.stale_blocks()),
        };
        if report.is_complete() {
            self.image.finish()?;
            report.path = paths.complete;
        }
        Ok(report)
    }
}
