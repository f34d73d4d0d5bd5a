//! Detects sequential reads of a backup (*streams*), and chooses the frames to fetch ahead of them. This module
//! performs no IO.
//!
//! A stream is sequential with respect to the stored data, not to the addresses. It follows only the frames that are at
//! least as new as the oldest one that it has read. A scan of the volume therefore follows all frames, while a resilver
//! that copies the changes of one snapshot follows only the frames that were uploaded after the previous snapshot.
//!
//! The window is twice the data that the stream has read, less the data that it has skipped. That bounds the bytes
//! that are fetched in vain.

use super::backups::{BackupKey, page_of};
use crate::format::{Job, Page, StoredBlocks};
use shardmap::units::Lba;
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use storaged_core::offload::OffloadedSlice;

/// The window of all streams together (32 MiB, half the cache).
const WINDOW_BLOCKS_MAX: u64 = 8192;
/// The largest download (4 MiB).
const CHUNK_BLOCKS: u64 = 1024;
/// A read that skips more of a stream's data does not belong to the stream.
const SKIP_BLOCKS_MAX: u64 = 256;
/// A read this far behind a stream's position was merely overtaken by later ones.
const REORDER_BLOCKS_MAX: u64 = 1024;
/// Read-ahead starts with this read of a stream.
const READS_MIN: u64 = 3;
/// How far read-ahead searches for data, in pages of 64 MiB.
const PAGES_AHEAD_MAX: u32 = 8;
const STREAMS_MAX: usize = 32;
/// A stream loses its share of the window when the gateway has served this many other reads.
const IDLE_READS: u64 = 256;

/// Returns a page of the stream's backup if it is cached.
pub(super) type CachedPages<'a> = &'a dyn Fn(u32) -> Option<Rc<Page>>;

#[derive(Debug)]
pub(super) struct Stream {
    backup: BackupKey,
    slice: OffloadedSlice,
    /// The end of the furthest read.
    position: u64,
    /// The oldest job that has supplied a read.
    oldest: Job,
    reads: u64,
    read_blocks: u64,
    skipped_blocks: u64,
    /// Read-ahead has covered the blocks before this one.
    ahead: u64,
    /// The end and the size of each chunk that the stream has not passed yet.
    chunks: VecDeque<(u64, u64)>,
    /// The window, in blocks.
    window: u64,
    /// The number of reads that the gateway had served at the stream's last read.
    used_at: u64,
}

/// A read that needs stored blocks.
pub(super) struct Observed<'a> {
    pub(super) backup: BackupKey,
    pub(super) slice: &'a OffloadedSlice,
    pub(super) lbas: Range<u64>,
    /// The oldest job among the frames that it needs.
    pub(super) oldest: Job,
    /// The number of stored blocks that it needs.
    pub(super) blocks: u64,
}

#[derive(Debug, Default)]
pub(super) struct Streams {
    streams: Vec<Stream>,
    reads: u64,
}

impl Streams {
    /// Assigns a read to a stream, and returns that stream if it should read ahead.
    pub(super) fn observe(
        &mut self,
        read: &Observed<'_>,
        pages: CachedPages<'_>,
    ) -> Option<&mut Stream> {
        self.reads += 1;
        let now = self.reads;
        let is_active = |s: &Stream| s.reads >= READS_MIN && now - s.used_at < IDLE_READS;
        let streams = self.streams.iter().enumerate();
        let matches = streams.filter_map(|(index, s)| Some((s.skipped_by(read, pages)?, index)));
        let best = matches.min_by_key(|(skipped, i)| (*skipped, u64::MAX - self.streams[*i].reads));
        let Some((skipped, index)) = best else {
            if self.streams.len() == STREAMS_MAX {
                let rank = |index: &usize| {
                    (
                        is_active(&self.streams[*index]),
                        self.streams[*index].used_at,
                    )
                };
                self.streams.swap_remove((0..STREAMS_MAX).min_by_key(rank)?);
            }
            self.streams.push(Stream::new(read, now));
            return None;
        };
        self.streams[index].advance(read, skipped, now);
        // Streams with a small window leave the rest to the others.
        let is_large = |s: &&Stream| is_active(s) && s.earned_window() >= CHUNK_BLOCKS / 2;
        let share = WINDOW_BLOCKS_MAX / self.streams.iter().filter(is_large).count().max(1) as u64;
        let stream = &mut self.streams[index];
        stream.window = stream.earned_window().min(share);
        (stream.reads >= READS_MIN && stream.window > 0).then_some(stream)
    }
}

impl Stream {
    fn new(read: &Observed<'_>, now: u64) -> Self {
        Self {
            backup: read.backup,
            slice: *read.slice,
            position: read.lbas.end,
            oldest: read.oldest,
            reads: 1,
            read_blocks: read.blocks,
            skipped_blocks: 0,
            ahead: read.lbas.end,
            chunks: VecDeque::new(),
            window: 0,
            used_at: now,
        }
    }

    const fn earned_window(&self) -> u64 {
        2 * self.read_blocks.saturating_sub(self.skipped_blocks)
    }

    fn follows(&self, frame: &StoredBlocks, oldest: Job) -> bool {
        frame.job() >= oldest && self.slice.holds(Lba(frame.extent().start))
    }

    /// Returns how many blocks of the stream a read skips, or `None` if the read does not continue the stream.
    fn skipped_by(&self, read: &Observed<'_>, pages: CachedPages<'_>) -> Option<u64> {
        let start = read.lbas.start;
        if (self.backup, self.slice.nsid) != (read.backup, read.slice.nsid)
            || start + REORDER_BLOCKS_MAX < self.position
            || page_of(start) > page_of(self.ahead) + 1
        {
            return None;
        }
        let (gap, oldest) = (self.position..start, self.oldest.min(read.oldest));
        let mut skipped = 0;
        for page in (page_of(gap.start)..=page_of(gap.end)).filter_map(pages) {
            for frame in page.stored(gap.clone()).filter(|f| self.follows(f, oldest)) {
                skipped += frame.lbas().filter(|lba| gap.contains(lba)).count() as u64;
                if skipped > SKIP_BLOCKS_MAX {
                    return None;
                }
            }
        }
        Some(skipped)
    }

    fn advance(&mut self, read: &Observed<'_>, skipped: u64, now: u64) {
        self.used_at = now;
        self.oldest = self.oldest.min(read.oldest);
        if read.lbas.end <= self.position {
            // A late read makes up for a skip. A repeated read earns nothing.
            let late = read.blocks.min(self.skipped_blocks);
            self.skipped_blocks -= late;
            self.read_blocks += late;
            return;
        }
        self.reads += 1;
        self.read_blocks += read.blocks;
        self.skipped_blocks += skipped;
        if self.read_blocks + self.skipped_blocks > 2 * WINDOW_BLOCKS_MAX {
            // Recent reads count most, so that the window follows a change of the pattern.
            self.read_blocks /= 2;
            self.skipped_blocks /= 2;
        }
        self.position = read.lbas.end;
        self.ahead = self.ahead.max(self.position);
        self.chunks.retain(|(end, _)| *end > read.lbas.end);
    }

    /// Returns the number of blocks for the next download, or `None` while the window is too full for one.
    fn room(&self) -> Option<u64> {
        let outstanding: u64 = self.chunks.iter().map(|(_, blocks)| blocks).sum();
        let room = self.window.saturating_sub(outstanding);
        (room >= (self.window / 2).clamp(1, CHUNK_BLOCKS)).then_some(room.min(CHUNK_BLOCKS))
    }

    fn last_page(&self) -> u32 {
        page_of(self.position) + PAGES_AHEAD_MAX
    }

    /// Returns the frames of the next download, if the window has room and the cached pages have more data.
    pub(super) fn next_chunk(&mut self, pages: CachedPages<'_>) -> Option<Vec<StoredBlocks>> {
        let room = self.room()?;
        let (mut frames, mut blocks) = (Vec::<StoredBlocks>::new(), 0);
        'pages: while page_of(self.ahead) <= self.last_page()
            && let Some(page) = pages(page_of(self.ahead))
        {
            let page_end = (u64::from(page.number()) + 1) * Page::BLOCKS;
            for frame in page.stored(self.ahead..page_end) {
                if blocks >= room
                    && frames
                        .last()
                        .is_some_and(|last| last.extent() != frame.extent())
                {
                    self.ahead = frame.extent().start;
                    break 'pages;
                }
                if self.follows(&frame, self.oldest) {
                    blocks += frame.frame_blocks();
                    frames.push(frame);
                }
            }
            self.ahead = page_end;
        }
        self.chunks.push_back((frames.last()?.extent().end, blocks));
        Some(frames)
    }

    /// Returns the pages that read-ahead will need next.
    pub(super) fn next_pages(&self, pages: CachedPages<'_>) -> Range<u32> {
        let first = page_of(self.ahead);
        let count = if pages(first).is_none() {
            PAGES_AHEAD_MAX / 2
        } else if self.window >= CHUNK_BLOCKS {
            2
        } else {
            0
        };
        first..(first + count).min(self.last_page() + 1)
    }
}
