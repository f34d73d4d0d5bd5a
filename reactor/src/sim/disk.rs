//! A simulated disk with a volatile write cache, power loss, torn writes and fault injection.

use super::prng::Prng;
use crate::driver::{FileInfo, FileKind};
use crate::error::Errno;
use crate::slab::Key;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

const PAGE_BYTES: usize = 4096;
/// The default unit of atomic writes, in bytes. A power cut tears a write only at sector boundaries.
pub const SECTOR_BYTES: usize = 512;

/// A sparse byte array in which unwritten ranges read as zero. Clones share pages copy-on-write.
#[derive(Clone, Default)]
struct Pages(BTreeMap<u64, Rc<[u8; PAGE_BYTES]>>);

impl Pages {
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

    fn read(&self, offset: u64, into: &mut [u8]) {
        for (page, inner, outer) in Self::pieces(offset, into.len()) {
            match self.0.get(&page) {
                Some(bytes) => into[outer].copy_from_slice(&bytes[inner]),
                None => into[outer].fill(0),
            }
        }
    }

    fn write(&mut self, offset: u64, from: &[u8]) {
        for (page, inner, outer) in Self::pieces(offset, from.len()) {
            let bytes = self.0.entry(page);
            let bytes = bytes.or_insert_with(|| Rc::new([0; PAGE_BYTES]));
            Rc::make_mut(bytes)[inner].copy_from_slice(&from[outer]);
        }
    }

    fn zero(&mut self, offset: u64, len: u64) {
        let len = usize::try_from(len).expect("64-bit host");
        for (page, inner, _) in Self::pieces(offset, len) {
            if inner.len() == PAGE_BYTES {
                self.0.remove(&page);
            } else if let Some(bytes) = self.0.get_mut(&page) {
                Rc::make_mut(bytes)[inner].fill(0);
            }
        }
    }
}

/// A point-in-time copy of a disk's content.
#[derive(Clone)]
pub struct Image(Pages);

impl std::fmt::Debug for Image {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Image({} pages)", self.0.0.len())
    }
}

/// A change that no flush has covered yet.
enum Change {
    /// The written bytes, and whether the write had to be durable on completion.
    Write {
        bytes: Vec<u8>,
        durable: bool,
    },
    Zero {
        len_bytes: u64,
    },
}

struct Entry {
    sequence: u64,
    offset_bytes: u64,
    change: Change,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// Reads that touch the range.
    Read,
    /// Writes and discards that touch the range.
    Write,
    /// Flushes, whatever the range.
    Flush,
}

/// An injected IO error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    pub kind: FaultKind,
    pub range_bytes: Range<u64>,
    pub errno: Errno,
    /// The number of ops that it will still fail.
    pub times: u32,
}

/// A page that a failed write left torn.
struct Tear {
    offset_bytes: u64,
    /// The page's content before the write: as reads saw it, and as it would have survived a power cut.
    before: [Vec<u8>; 2],
}

impl Tear {
    /// Records that part of the page's earlier content has become durable.
    fn flushed(&mut self, offset_bytes: u64, bytes: &[u8]) {
        let durable = &mut self.before[1];
        let end = self.offset_bytes + durable.len() as u64;
        let from = offset_bytes.max(self.offset_bytes);
        let to = (offset_bytes + bytes.len() as u64).min(end);
        if from < to {
            let at = |start: u64| {
                let at = |position: u64| usize::try_from(position - start).expect("inside");
                at(from)..at(to)
            };
            durable[at(self.offset_bytes)].copy_from_slice(&bytes[at(offset_bytes)]);
        }
    }
}

/// Receives the time and the data of a write.
type WriteObserver = Box<dyn FnMut(u64, &[u8])>;

/// A backing file or block device of a node. It outlives the node's processes.
pub struct Disk {
    kind: FileKind,
    size_bytes: u64,
    /// Completed writes may be lost without a flush.
    volatile_cache: bool,
    sector_bytes: usize,
    /// Whether a failed write may be partly applied.
    tears_failed_writes: bool,
    tears: Vec<Tear>,
    now: Pages,
    durable: Pages,
    log: Vec<Entry>,
    next_sequence: u64,
    faults: Vec<Fault>,
    /// While this is set, ops on the disk do not complete.
    pub(super) stuck: bool,
    /// The ops that wait on the stuck disk, each with the incarnation of the node that submitted it.
    pub(super) waiting: Vec<(u32, Key)>,
    /// The latency range of an op, if it differs from the default.
    pub(super) delay_ns: Option<(u64, u64)>,
    /// `(n, latency range)`: one op in `n` has this latency instead, and later ops overtake it.
    pub(super) latency_outliers: Option<(u64, (u64, u64))>,
    /// The latency range of writes, if they are slowed down. Other ops overtake them.
    pub(super) slow_writes_ns: Option<(u64, u64)>,
    /// The latency that is added to every op.
    extra_latency_ns: u64,
    bytes_per_s: Option<u64>,
    /// When the disk will have transferred the data of all submitted ops.
    busy_until_ns: u64,
    pub(super) write_observer: Option<WriteObserver>,
    /// Whether the disk is open exclusively.
    pub(super) locked: bool,
}

impl std::fmt::Debug for Disk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Disk")
            .field("kind", &self.kind)
            .field("size_bytes", &self.size_bytes)
            .field("unflushed", &self.log.len())
            .field("faults", &self.faults)
            .finish_non_exhaustive()
    }
}

impl Disk {
    pub fn new(kind: FileKind, size_bytes: u64, volatile_cache: bool) -> Self {
        Self {
            kind,
            size_bytes,
            volatile_cache,
            sector_bytes: SECTOR_BYTES,
            tears_failed_writes: false,
            tears: Vec::new(),
            now: Pages::default(),
            durable: Pages::default(),
            log: Vec::new(),
            next_sequence: 1,
            faults: Vec::new(),
            stuck: false,
            waiting: Vec::new(),
            delay_ns: None,
            latency_outliers: None,
            slow_writes_ns: None,
            extra_latency_ns: 0,
            bytes_per_s: None,
            busy_until_ns: 0,
            write_observer: None,
            locked: false,
        }
    }

    pub(super) fn info(&self, direct: bool) -> FileInfo {
        FileInfo {
            kind: self.kind,
            size_bytes: self.size_bytes,
            volatile_cache: self.volatile_cache,
            device_number: 0,
            can_discard: true,
            discard_may_write: false,
            direct,
        }
    }

    pub const fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Grows the disk durably, as an operator would.
    pub fn grow(&mut self, size_bytes: u64) {
        assert!(size_bytes >= self.size_bytes);
        self.size_bytes = size_bytes;
    }

    /// Sets the unit of atomic writes, in bytes.
    pub fn set_sector_bytes(&mut self, sector_bytes: usize) {
        assert!(sector_bytes > 0);
        self.sector_bytes = sector_bytes;
    }

    /// Adds a fixed latency to every op, whatever other latency is set.
    pub fn set_extra_latency(&mut self, latency_ns: u64) {
        self.extra_latency_ns = latency_ns;
    }

    /// Limits the bandwidth that reads and writes share. Ops then queue in the order of their submission.
    pub fn set_bandwidth(&mut self, bytes_per_s: Option<u64>) {
        assert!(bytes_per_s != Some(0));
        self.bytes_per_s = bytes_per_s;
    }

    /// Calls `observer` with the time and the data of every write that completes from now on, even with an error.
    pub fn observe_writes(&mut self, observer: impl FnMut(u64, &[u8]) + 'static) {
        self.write_observer = Some(Box::new(observer));
    }

    /// Queues an op that transfers `bytes`. Returns when it would complete without its random latency.
    pub(super) fn enqueue(&mut self, now_ns: u64, bytes: u32) -> u64 {
        let transfer_ns = |rate| u64::from(bytes) * 1_000_000_000 / rate;
        self.busy_until_ns =
            self.busy_until_ns.max(now_ns) + self.bytes_per_s.map_or(0, transfer_ns);
        self.busy_until_ns + self.extra_latency_ns
    }

    /// Allows failed writes to be partly applied from now on, torn at 512-byte sector boundaries.
    pub fn tear_failed_writes(&mut self) {
        self.tears_failed_writes = true;
    }

    /// Writes immediately and durably, ignoring injected faults. Tests use it to set a disk's initial content.
    pub fn preload(&mut self, offset_bytes: u64, bytes: &[u8]) {
        assert!(offset_bytes + bytes.len() as u64 <= self.size_bytes);
        self.clear_tears(offset_bytes, bytes.len() as u64);
        self.now.write(offset_bytes, bytes);
        self.durable.write(offset_bytes, bytes);
    }

    /// Returns a copy of the content that reads currently see.
    pub fn image(&self) -> Image {
        Image(self.now.clone())
    }

    /// Reverts the disk to an image taken earlier from this or another disk.
    pub fn revert_to(&mut self, image: &Image) {
        (self.now, self.durable) = (image.0.clone(), image.0.clone());
        self.log.clear();
        self.tears.clear();
    }

    /// Clears all pending injected faults.
    pub fn clear_faults(&mut self) {
        self.faults.clear();
    }

    pub fn has_pending_fault(&self, kind: FaultKind) -> bool {
        self.faults.iter().any(|f| f.kind == kind && f.times > 0)
    }

    pub fn inject(&mut self, fault: Fault) {
        self.faults.push(fault);
    }

    /// Flips one bit of a stored byte, to simulate silent corruption (bit rot).
    pub fn flip_bit(&mut self, offset_bytes: u64) {
        for pages in [&mut self.now, &mut self.durable] {
            let mut byte = [0];
            pages.read(offset_bytes, &mut byte);
            pages.write(offset_bytes, &[byte[0] ^ 0x10]);
        }
    }

    /// Reads the current content, ignoring injected faults.
    pub fn peek(&self, offset_bytes: u64, into: &mut [u8]) {
        self.now.read(offset_bytes, into);
    }

    /// Reads the content that would remain if a power cut lost all unflushed changes.
    pub fn peek_durable(&self, offset_bytes: u64, into: &mut [u8]) {
        self.durable.read(offset_bytes, into);
    }

    /// Returns the number of changes that no flush has covered yet.
    pub fn unflushed_count(&self) -> usize {
        self.log.len()
    }

    fn check_fault(&mut self, kind: FaultKind, offset: u64, len: u64) -> Result<(), Errno> {
        let hit = self.faults.iter_mut().find(|fault| {
            let range = &fault.range_bytes;
            let touched = offset < range.end && range.start < offset + len.max(1);
            fault.kind == kind && fault.times > 0 && (touched || kind == FaultKind::Flush)
        });
        match hit {
            None => Ok(()),
            Some(fault) => {
                fault.times -= 1;
                Err(fault.errno)
            }
        }
    }

    /// Reads into `into` and returns the byte count, which is short at the end of the disk.
    pub(super) fn read(&mut self, offset: u64, into: &mut [u8]) -> Result<u32, Errno> {
        self.check_fault(FaultKind::Read, offset, into.len() as u64)?;
        let left = self.size_bytes.saturating_sub(offset);
        let count = usize::try_from(left).unwrap_or(usize::MAX).min(into.len());
        self.now.read(offset, &mut into[..count]);
        Ok(u32::try_from(count).expect("windows are smaller than 4 GiB"))
    }

    pub(super) fn write(
        &mut self,
        offset: u64,
        from: &[u8],
        durable: bool,
        prng: &mut Prng,
    ) -> Result<(), Errno> {
        let injected = self.check_fault(FaultKind::Write, offset, from.len() as u64);
        if injected.is_err() && self.tears_failed_writes && prng.chance(2, 3) {
            self.tear(offset, from, prng);
        }
        injected?;
        if offset + from.len() as u64 > self.size_bytes {
            if self.kind == FileKind::BlockDevice {
                return Err(Errno::NO_SPACE);
            }
            self.size_bytes = offset + from.len() as u64;
        }
        self.put(offset, from, durable);
        Ok(())
    }

    /// Applies a random subset of a failed write's sectors, durably.
    fn tear(&mut self, offset: u64, from: &[u8], prng: &mut Prng) {
        for (page, at) in from.chunks(PAGE_BYTES).zip((offset..).step_by(PAGE_BYTES)) {
            let content = |pages: &Pages| {
                let mut bytes = vec![0; page.len()];
                pages.read(at, &mut bytes);
                bytes
            };
            let before = [content(&self.now), content(&self.durable)];
            for (sector, at) in page.chunks(SECTOR_BYTES).zip((at..).step_by(SECTOR_BYTES)) {
                if prng.chance(1, 2) {
                    self.now.write(at, sector);
                    self.durable.write(at, sector);
                }
            }
            self.tears.push(Tear {
                offset_bytes: at,
                before,
            });
        }
    }

    /// Returns whether a failed write left this page torn and it has not been overwritten since.
    pub fn is_torn(&self, offset_bytes: u64) -> bool {
        self.tears.iter().any(|t| t.offset_bytes == offset_bytes)
    }

    /// Undoes the partial effects of failed writes. Pages for whose byte offset `keep` returns true stay torn, and
    /// pages that were overwritten since are not changed.
    pub fn undo_torn_writes(&mut self, mut keep: impl FnMut(u64) -> bool) {
        let tears = std::mem::take(&mut self.tears).into_iter();
        let (kept, gone): (_, Vec<Tear>) = tears.partition(|tear| keep(tear.offset_bytes));
        // A page may have been torn more than once, so undo in reverse order.
        for tear in gone.into_iter().rev() {
            let [now, durable] = &tear.before;
            self.now.write(tear.offset_bytes, now);
            self.durable.write(tear.offset_bytes, durable);
        }
        self.tears = kept;
    }

    /// Removes the tear records of a range that is being overwritten, even if the new bytes are identical.
    fn clear_tears(&mut self, offset: u64, len: u64) {
        let apart = |t: &Tear| {
            let end = t.offset_bytes + t.before[0].len() as u64;
            end <= offset || offset + len <= t.offset_bytes
        };
        self.tears.retain(apart);
    }

    /// Writes without checking for injected faults or the end of the disk.
    fn put(&mut self, offset: u64, from: &[u8], durable: bool) {
        self.clear_tears(offset, from.len() as u64);
        self.now.write(offset, from);
        if durable || !self.volatile_cache {
            self.durable.write(offset, from);
        }
        // Durable writes are logged too. Otherwise, replaying an older volatile write to the same range would bring
        // back the older bytes.
        if self.volatile_cache {
            self.log(
                offset,
                Change::Write {
                    bytes: from.to_vec(),
                    durable,
                },
            );
        }
    }

    fn log(&mut self, offset_bytes: u64, change: Change) {
        self.log.push(Entry {
            sequence: self.next_sequence,
            offset_bytes,
            change,
        });
        self.next_sequence += 1;
    }

    /// Zeroes the range or leaves it unchanged, because the content of a discarded range is undefined.
    pub(super) fn discard(&mut self, at: u64, len: u64, prng: &mut Prng) -> Result<(), Errno> {
        self.check_fault(FaultKind::Write, at, len)?;
        let end = at
            .checked_add(len)
            .filter(|end| *end <= self.size_bytes)
            .ok_or(Errno::IO)?;
        if self.kind == FileKind::BlockDevice && prng.chance(1, 2) {
            return Ok(());
        }
        self.clear_tears(at, len);
        self.now.zero(at, end - at);
        if self.volatile_cache {
            self.log(at, Change::Zero { len_bytes: len });
        } else {
            self.durable.zero(at, len);
        }
        Ok(())
    }

    /// Returns the log position up to which a flush submitted now must make changes durable.
    pub(super) fn flush_position(&self) -> u64 {
        self.next_sequence
    }

    /// Makes durable exactly the changes that had completed before `flush_position`.
    pub(super) fn flush(&mut self, flush_position: u64) -> Result<(), Errno> {
        self.check_fault(FaultKind::Flush, 0, 0)?;
        let covered = self
            .log
            .partition_point(|entry| entry.sequence < flush_position);
        for entry in self.log.drain(..covered) {
            match entry.change {
                Change::Write { bytes, .. } => {
                    self.durable.write(entry.offset_bytes, &bytes);
                    // This entry is older than the tear, because a later write would have removed the tear record.
                    let tears = self.tears.iter_mut();
                    tears.for_each(|tear| tear.flushed(entry.offset_bytes, &bytes));
                }
                Change::Zero { len_bytes } => {
                    self.durable.zero(entry.offset_bytes, len_bytes);
                    for tear in &mut self.tears {
                        let from = entry.offset_bytes.max(tear.offset_bytes);
                        let end = (entry.offset_bytes + len_bytes).min(from + PAGE_BYTES as u64);
                        let zeroes = usize::try_from(end.saturating_sub(from)).expect("a page");
                        tear.flushed(from, &[0; PAGE_BYTES][..zeroes]);
                    }
                }
            }
        }
        Ok(())
    }

    /// Handles a write that was in flight when its process died: it is applied completely or not at all.
    pub(super) fn apply_orphaned_write(&mut self, at: u64, from: &[u8], prng: &mut Prng) {
        if prng.chance(1, 2) && at + from.len() as u64 <= self.size_bytes {
            self.put(at, from, false);
        }
    }

    /// Simulates a power cut: each change that is not yet durable is kept, lost or torn at sector boundaries.
    pub(super) fn power_cut(&mut self, prng: &mut Prng) {
        for entry in std::mem::take(&mut self.log) {
            let outcome = prng.below(4);
            match entry.change {
                Change::Write { bytes, durable } if durable || outcome == 0 => {
                    self.durable.write(entry.offset_bytes, &bytes);
                }
                Change::Write { bytes, .. } if outcome == 1 => {
                    for (sector, index) in bytes.chunks(self.sector_bytes).zip(0u64..) {
                        if prng.chance(1, 2) {
                            let at = entry.offset_bytes + index * self.sector_bytes as u64;
                            self.durable.write(at, sector);
                        }
                    }
                }
                Change::Zero { len_bytes } if outcome == 0 => {
                    self.durable.zero(entry.offset_bytes, len_bytes);
                }
                Change::Write { .. } | Change::Zero { .. } => {}
            }
        }
        self.now = self.durable.clone();
        self.locked = false;
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn disk() -> Disk {
        Disk::new(FileKind::BlockDevice, 1 << 20, true)
    }

    fn at(disk: &Disk, offset: u64, len: usize) -> Vec<u8> {
        let mut bytes = vec![0xee; len];
        disk.peek(offset, &mut bytes);
        bytes
    }

    #[test]
    fn writes_span_pages_and_unwritten_bytes_read_as_zero() {
        let mut disk = disk();
        let bytes: Vec<u8> = (0..=255).cycle().take(10_000).collect();
        disk.write(100, &bytes, false, &mut Prng::new(1)).unwrap();
        assert_eq!(at(&disk, 100, 10_000), bytes);
        assert_eq!(at(&disk, 0, 100), [0; 100]);
        assert_eq!(at(&disk, 10_100, 50), [0; 50]);
    }

    #[test]
    fn ops_share_the_bandwidth_but_overlap_in_their_extra_latency() {
        let mut disk = disk();
        assert_eq!(disk.enqueue(5, 4096), 5);
        disk.set_bandwidth(Some(1_000_000_000));
        disk.set_extra_latency(7);
        assert_eq!(disk.enqueue(10, 100), 117);
        assert_eq!(disk.enqueue(10, 100), 217);
        assert_eq!(disk.enqueue(1000, 100), 1107);
    }

    #[test]
    fn flushed_data_survives_every_power_cut() {
        for seed in 0..50 {
            let mut prng = Prng::new(seed);
            let mut disk = disk();
            disk.write(0, &[1; 8192], false, &mut Prng::new(1)).unwrap();
            let flush_position = disk.flush_position();
            disk.write(8192, &[2; 4096], false, &mut Prng::new(1))
                .unwrap();
            disk.flush(flush_position).unwrap();
            assert_eq!(disk.unflushed_count(), 1);
            disk.power_cut(&mut prng);
            assert_eq!(at(&disk, 0, 8192), [1; 8192]);
            assert!(
                at(&disk, 8192, 4096)
                    .chunks(512)
                    .all(|s| s == [2; 512] || s == [0; 512])
            );
        }
    }

    #[test]
    fn an_unflushed_write_is_kept_lost_or_torn_by_a_power_cut() {
        let mut outcomes = [0u32; 3];
        for seed in 0..200 {
            let mut disk = disk();
            disk.write(0, &[1; 4096], false, &mut Prng::new(1)).unwrap();
            disk.power_cut(&mut Prng::new(seed));
            let sum: u32 = at(&disk, 0, 4096).iter().map(|b| u32::from(*b)).sum();
            outcomes[match sum {
                0 => 0,
                4096 => 1,
                _ => 2,
            }] += 1;
        }
        assert!(outcomes.iter().all(|n| *n > 10), "{outcomes:?}");
    }

    #[test]
    fn a_durable_write_wins_over_older_volatile_ones() {
        for seed in 0..50 {
            let mut disk = disk();
            disk.write(0, &[1; 4096], false, &mut Prng::new(1)).unwrap();
            disk.write(0, &[2; 4096], true, &mut Prng::new(1)).unwrap();
            if seed % 2 == 0 {
                disk.flush(disk.flush_position()).unwrap();
            }
            disk.power_cut(&mut Prng::new(seed));
            assert_eq!(at(&disk, 0, 4096), [2; 4096], "seed {seed}");
        }
    }

    #[test]
    fn an_injected_fault_applies_only_to_its_range_kind_and_count() {
        let mut disk = disk();
        let fault = |kind| Fault {
            kind,
            range_bytes: 4096..8192,
            errno: Errno::IO,
            times: 1,
        };
        disk.inject(fault(FaultKind::Read));
        disk.inject(fault(FaultKind::Flush));
        let mut into = [0; 4096];
        assert_eq!(disk.read(0, &mut into), Ok(4096));
        assert_eq!(disk.write(4096, &into, false, &mut Prng::new(1)), Ok(()));
        assert_eq!(disk.read(8192, &mut into), Ok(4096));
        assert_eq!(disk.read(7000, &mut into), Err(Errno::IO));
        assert_eq!(disk.read(7000, &mut into), Ok(4096));
        assert_eq!(disk.flush(disk.flush_position()), Err(Errno::IO));
        assert_eq!(disk.flush(disk.flush_position()), Ok(()));
    }

    #[test]
    fn io_beyond_the_end_of_a_device_is_short_or_fails() {
        let mut disk = disk();
        assert_eq!(
            disk.write((1 << 20) - 512, &[1; 1024], false, &mut Prng::new(1)),
            Err(Errno::NO_SPACE)
        );
        assert_eq!(disk.read((1 << 20) - 512, &mut [0; 1024]), Ok(512));
        assert_eq!(disk.read(1 << 21, &mut [0; 1024]), Ok(0));
        assert_eq!(
            disk.discard(1 << 19, 1 << 20, &mut Prng::new(0)),
            Err(Errno::IO)
        );
    }

    #[test]
    fn a_failed_write_is_partly_applied_only_if_tearing_is_enabled() {
        let fault = Fault {
            kind: FaultKind::Write,
            range_bytes: 0..8192,
            errno: Errno::IO,
            times: 1,
        };
        let mut torn = 0;
        for seed in 0..40 {
            let mut disk = disk();
            if seed >= 20 {
                disk.tear_failed_writes();
            }
            disk.inject(fault.clone());
            let failed = disk.write(0, &[1; 8192], false, &mut Prng::new(seed));
            assert_eq!(failed, Err(Errno::IO));
            let left = at(&disk, 0, 8192);
            assert!(seed >= 20 || left == [0; 8192]);
            torn += u32::from(left != [0; 8192] && left != [1; 8192]);
            assert!(disk.is_torn(0) || left == [0; 8192]);
            disk.undo_torn_writes(|offset| offset == 4096);
            assert_eq!(at(&disk, 0, 4096), [0; 4096]);
            assert_eq!(at(&disk, 4096, 4096), left[4096..]);
        }
        assert!((8..20).contains(&torn), "{torn}");
    }

    #[test]
    fn undoing_a_torn_write_keeps_the_flushed_data_beneath_it() {
        for seed in 0..20 {
            let mut disk = disk();
            disk.tear_failed_writes();
            disk.write(4096, &[1; 8192], false, &mut Prng::new(0))
                .unwrap();
            disk.inject(Fault {
                kind: FaultKind::Write,
                range_bytes: 0..16384,
                errno: Errno::IO,
                times: 1,
            });
            let failed = disk.write(0, &[2; 12288], false, &mut Prng::new(seed));
            assert_eq!(failed, Err(Errno::IO));
            disk.flush(disk.flush_position()).unwrap();
            disk.undo_torn_writes(|_| false);
            disk.power_cut(&mut Prng::new(seed));
            assert_eq!(at(&disk, 4096, 8192), [1; 8192]);
        }
    }
}
