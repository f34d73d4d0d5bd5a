//! The content of a simulated disk, and the record of its damage. The record belongs to the content, so it follows
//! that through flushes, power cuts and images.

use super::prng::Prng;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

pub(super) const PAGE_BYTES: usize = 4096;

/// What has happened to a page of 4 KiB.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PageHistory {
    /// The page is corrupt, or a failed write or a power cut has left sectors of different writes in it.
    pub is_damaged: bool,
    pub written_ns: u64,
    /// When a write last replaced damaged content.
    repaired_ns: Option<u64>,
}

impl PageHistory {
    /// Returns whether the page was damaged at any time from `since_ns` until now.
    pub fn was_damaged_since(&self, since_ns: u64) -> bool {
        self.is_damaged || self.repaired_ns >= Some(since_ns)
    }
}

#[derive(Clone)]
struct Page {
    bytes: Rc<[u8]>,
    history: PageHistory,
}

impl Default for Page {
    fn default() -> Self {
        Self {
            bytes: Rc::new([0; PAGE_BYTES]),
            history: PageHistory::default(),
        }
    }
}

/// The part of a write that lies in one page.
pub(super) struct PageWrite {
    number: u64,
    range: Range<usize>,
    /// The whole page after the write.
    page: Page,
}

impl PageWrite {
    /// Returns the offset of the page and the time of the write.
    pub(super) const fn offset_and_time(&self) -> (u64, u64) {
        (
            self.number * PAGE_BYTES as u64,
            self.page.history.written_ns,
        )
    }

    pub(super) const fn set_damaged(&mut self) {
        self.page.history.is_damaged = true;
    }
}

/// Yields `(page, range in the page, range in the buffer)` for each page that the range touches.
fn pieces(offset: u64, len: usize) -> impl Iterator<Item = (u64, Range<usize>, Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        if done == len {
            return None;
        }
        let at = offset + done as u64;
        let page = at / PAGE_BYTES as u64;
        let start = usize::try_from(at % PAGE_BYTES as u64).expect("below a page");
        let count = (PAGE_BYTES - start).min(len - done);
        let piece = (page, start..start + count, done..done + count);
        done += count;
        Some(piece)
    })
}

/// A sparse byte array in which unwritten ranges read as zero. Clones share pages copy-on-write.
#[derive(Clone, Default)]
pub(super) struct Pages(BTreeMap<u64, Page>);

impl Pages {
    pub(super) fn read(&self, offset: u64, into: &mut [u8]) {
        for (page, inner, outer) in pieces(offset, into.len()) {
            match self.0.get(&page) {
                Some(page) => into[outer].copy_from_slice(&page.bytes[inner]),
                None => into[outer].fill(0),
            }
        }
    }

    pub(super) fn history(&self, offset: u64) -> PageHistory {
        let page = self.0.get(&(offset / PAGE_BYTES as u64));
        page.map(|page| page.history).unwrap_or_default()
    }

    /// Lists the offset and the history of each page that has been written in a range of whole pages.
    pub(super) fn histories(&self, range: Range<u64>) -> impl Iterator<Item = (u64, PageHistory)> {
        let size = PAGE_BYTES as u64;
        let pages = self.0.range(range.start / size..range.end / size);
        pages.map(move |(number, page)| (number * size, page.history))
    }

    /// Splits a write into pages, without applying it.
    pub(super) fn prepare(&self, offset: u64, from: &[u8], now_ns: u64) -> Vec<PageWrite> {
        let writes = pieces(offset, from.len()).map(|(number, range, outer)| {
            let old = self.0.get(&number);
            let mut history = old.map(|old| old.history).unwrap_or_default();
            history.written_ns = now_ns;
            let bytes = if range.len() == PAGE_BYTES {
                if std::mem::take(&mut history.is_damaged) {
                    history.repaired_ns = Some(now_ns);
                }
                Rc::from(&from[outer])
            } else {
                let mut bytes = old.cloned().unwrap_or_default().bytes;
                Rc::make_mut(&mut bytes)[range.clone()].copy_from_slice(&from[outer]);
                bytes
            };
            let page = Page { bytes, history };
            PageWrite {
                number,
                range,
                page,
            }
        });
        writes.collect()
    }

    pub(super) fn apply(&mut self, writes: &[PageWrite]) {
        for PageWrite {
            number,
            range,
            page,
        } in writes
        {
            if range.len() == PAGE_BYTES {
                self.0.insert(*number, page.clone());
            } else {
                let own = self.0.entry(*number).or_default();
                Rc::make_mut(&mut own.bytes)[range.clone()]
                    .copy_from_slice(&page.bytes[range.clone()]);
                own.history = page.history;
            }
        }
    }

    /// Reduces a write to a random subset of its sectors. Returns whether that damages a page.
    pub(super) fn tear(
        &self,
        writes: &mut Vec<PageWrite>,
        sector_bytes: usize,
        prng: &mut Prng,
    ) -> bool {
        writes.retain_mut(|write| {
            let old = self.0.get(&write.number).cloned().unwrap_or_default();
            let mut is_partial = false;
            let sectors =
                Rc::make_mut(&mut write.page.bytes)[write.range.clone()].chunks_mut(sector_bytes);
            for (new, old) in sectors.zip(old.bytes[write.range.clone()].chunks(sector_bytes)) {
                if !prng.chance(1, 2) && new != old {
                    new.copy_from_slice(old);
                    is_partial = true;
                }
            }
            if is_partial {
                write.set_damaged();
            }
            write.page.bytes != old.bytes
        });
        writes.iter().any(|it| it.page.history.is_damaged)
    }

    pub(super) fn zero(&mut self, offset: u64, len: u64) {
        let size = PAGE_BYTES as u64;
        let end = offset + len;
        let is_covered = |number: &u64, page: &mut Page| {
            let within = |at: u64| {
                usize::try_from(at.saturating_sub(number * size).min(size)).expect("a page")
            };
            let range = within(offset)..within(end);
            if range.len() < PAGE_BYTES {
                Rc::make_mut(&mut page.bytes)[range.clone()].fill(0);
            }
            range.len() == PAGE_BYTES
        };
        self.0
            .extract_if(offset / size..end.div_ceil(size), is_covered)
            .for_each(drop);
    }
}
