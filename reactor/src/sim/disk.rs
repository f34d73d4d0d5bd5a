//! A simulated disk with a volatile write cache, power loss, torn writes and fault injection.

use super::pages::{PageHistory, PageWrite, Pages};
use super::prng::Prng;
use crate::driver::{FileInfo, FileKind};
use crate::error::Errno;
use crate::slab::Key;
use std::collections::BTreeMap;
use std::ops::Range;

/// The default unit of atomic writes, in bytes. A power cut tears a write only at sector boundaries.
pub const SECTOR_BYTES: usize = 512;

/// A point-in-time copy of a disk's content.
#[derive(Clone)]
pub struct Image(Pages);

impl std::fmt::Debug for Image {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Image({} pages)", self.0.histories(0..u64::MAX).count())
    }
}

/// A change that no flush has covered yet.
enum Change {
    /// The written pages, and whether the write had to be durable on completion.
    Write {
        pages: Vec<PageWrite>,
        durable: bool,
    },
    Zero {
        offset_bytes: u64,
        len_bytes: u64,
    },
}

struct Entry {
    sequence: u64,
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

/// What a disk has done since it was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskCounters {
    pub read_bytes: u64,
    pub written_bytes: u64,
    /// The flushes, and the writes that had to be durable on completion.
    pub syncs: u64,
    /// The writes that have left a page torn.
    pub torn_writes: u64,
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
    counters: DiskCounters,
    /// When a read last failed, by its offset.
    failed_reads: BTreeMap<u64, u64>,
    /// When any other op last failed.
    write_failed_ns: Option<u64>,
    /// For each page that has lost writes in a power cut, the time of the first that it lost in the last such cut.
    undone_writes: BTreeMap<u64, u64>,
    /// When an op was last submitted or completed.
    pub(super) now_ns: u64,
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
            counters: DiskCounters::default(),
            failed_reads: BTreeMap::new(),
            write_failed_ns: None,
            undone_writes: BTreeMap::new(),
            now_ns: 0,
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
        self.now_ns = now_ns;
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
        let pages = self.now.prepare(offset_bytes, bytes, self.now_ns);
        self.now.apply(&pages);
        self.durable.apply(&pages);
    }

    /// Replaces the content of whole pages silently and durably, and records them as damaged until they are written.
    pub fn damage(&mut self, offset_bytes: u64, bytes: &[u8]) {
        let written_ns = self.history(offset_bytes).written_ns;
        let mut pages = self.now.prepare(offset_bytes, bytes, written_ns);
        pages.iter_mut().for_each(PageWrite::set_damaged);
        self.put(pages, true);
    }

    /// Returns the history of the page that contains an offset.
    pub fn history(&self, offset_bytes: u64) -> PageHistory {
        self.now.history(offset_bytes)
    }

    /// Lists the offset and the history of each page that has been written in a range of whole pages.
    pub fn histories(&self, range_bytes: Range<u64>) -> impl Iterator<Item = (u64, PageHistory)> {
        self.now.histories(range_bytes)
    }

    /// Returns when a read that began in this range last failed.
    pub fn read_failed_ns(&self, range_bytes: Range<u64>) -> Option<u64> {
        self.failed_reads
            .range(range_bytes)
            .map(|(_, at_ns)| *at_ns)
            .max()
    }

    /// Returns when a write, a discard or a flush last failed.
    pub const fn write_failed_ns(&self) -> Option<u64> {
        self.write_failed_ns
    }

    /// Returns the time of a write to a page that a power cut has undone, unless the page was written since.
    pub fn undone_write_ns(&self, offset_bytes: u64) -> Option<u64> {
        let undone_ns = *self.undone_writes.get(&offset_bytes)?;
        (undone_ns > self.history(offset_bytes).written_ns).then_some(undone_ns)
    }

    pub const fn counters(&self) -> DiskCounters {
        self.counters
    }

    /// Returns a copy of the content that reads currently see.
    pub fn image(&self) -> Image {
        Image(self.now.clone())
    }

    /// Reverts the disk to an image taken earlier from this or another disk.
    pub fn revert_to(&mut self, image: &Image) {
        (self.now, self.durable) = (image.0.clone(), image.0.clone());
        self.log.clear();
    }

    /// Clears all pending injected faults.
    pub fn clear_faults(&mut self) {
        self.faults.clear();
    }

    pub fn inject(&mut self, fault: Fault) {
        self.faults.push(fault);
    }

    /// Flips one bit of a stored byte, to simulate silent corruption (bit rot).
    pub fn flip_bit(&mut self, offset_bytes: u64) {
        for pages in [&mut self.now, &mut self.durable] {
            let mut byte = [0];
            pages.read(offset_bytes, &mut byte);
            pages.apply(&pages.prepare(offset_bytes, &[byte[0] ^ 0x10], self.now_ns));
        }
    }

    /// Reads the current content, ignoring injected faults.
    pub fn peek(&self, offset_bytes: u64, into: &mut [u8]) {
        self.now.read(offset_bytes, into);
    }

    /// Returns whether a page is damaged, or would be if a power cut lost all unflushed changes.
    pub fn may_be_damaged(&self, offset_bytes: u64) -> bool {
        let is_damaged = |pages: &Pages| pages.history(offset_bytes).is_damaged;
        is_damaged(&self.now) || is_damaged(&self.durable)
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
                if kind != FaultKind::Read {
                    self.write_failed_ns = Some(self.now_ns);
                }
                Err(fault.errno)
            }
        }
    }

    /// Reads into `into` and returns the byte count, which is short at the end of the disk.
    pub(super) fn read(&mut self, offset: u64, into: &mut [u8]) -> Result<u32, Errno> {
        self.check_fault(FaultKind::Read, offset, into.len() as u64)
            .inspect_err(|_| _ = self.failed_reads.insert(offset, self.now_ns))?;
        self.counters.read_bytes += into.len() as u64;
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
        let mut pages = self.now.prepare(offset, from, self.now_ns);
        if injected.is_err() && self.tears_failed_writes && prng.chance(2, 3) {
            self.counters.torn_writes += u64::from(self.now.tear(&mut pages, SECTOR_BYTES, prng));
            self.put(pages, true);
            return injected;
        }
        injected?;
        if offset + from.len() as u64 > self.size_bytes {
            if self.kind == FileKind::BlockDevice {
                return Err(Errno::NO_SPACE);
            }
            self.size_bytes = offset + from.len() as u64;
        }
        self.counters.written_bytes += from.len() as u64;
        self.counters.syncs += u64::from(durable);
        self.put(pages, durable);
        Ok(())
    }

    /// Writes without checking for injected faults or the end of the disk.
    fn put(&mut self, pages: Vec<PageWrite>, durable: bool) {
        self.now.apply(&pages);
        if durable || !self.volatile_cache {
            self.durable.apply(&pages);
        }
        // Durable writes are logged too. Otherwise, replaying an older volatile write to the same range would bring
        // back the older bytes.
        if self.volatile_cache {
            self.log(Change::Write { pages, durable });
        }
    }

    fn log(&mut self, change: Change) {
        self.log.push(Entry {
            sequence: self.next_sequence,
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
        self.now.zero(at, end - at);
        if self.volatile_cache {
            self.log(Change::Zero {
                offset_bytes: at,
                len_bytes: len,
            });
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
        self.counters.syncs += 1;
        let covered = self
            .log
            .partition_point(|entry| entry.sequence < flush_position);
        for entry in self.log.drain(..covered) {
            match entry.change {
                Change::Write { pages, .. } => self.durable.apply(&pages),
                Change::Zero {
                    offset_bytes,
                    len_bytes,
                } => self.durable.zero(offset_bytes, len_bytes),
            }
        }
        Ok(())
    }

    /// Handles a write that was in flight when its process died: it is applied completely or not at all.
    pub(super) fn apply_orphaned_write(&mut self, at: u64, from: &[u8], prng: &mut Prng) {
        if prng.chance(1, 2) && at + from.len() as u64 <= self.size_bytes {
            self.put(self.now.prepare(at, from, self.now_ns), false);
        }
    }

    /// Simulates a power cut: each change that is not yet durable is kept, lost or torn at sector boundaries.
    pub(super) fn power_cut(&mut self, prng: &mut Prng) {
        let mut writes = Vec::new();
        for entry in std::mem::take(&mut self.log) {
            if let Change::Write { pages, .. } = &entry.change {
                writes.extend(pages.iter().map(PageWrite::offset_and_time));
            }
            let outcome = prng.below(4);
            match entry.change {
                Change::Write { pages, durable } if durable || outcome == 0 => {
                    self.durable.apply(&pages)
                }
                Change::Write { mut pages, .. } if outcome == 1 => {
                    let is_torn = self.durable.tear(&mut pages, self.sector_bytes, prng);
                    self.counters.torn_writes += u64::from(is_torn);
                    self.durable.apply(&pages);
                }
                Change::Zero {
                    offset_bytes,
                    len_bytes,
                } if outcome == 0 => self.durable.zero(offset_bytes, len_bytes),
                Change::Write { .. } | Change::Zero { .. } => {}
            }
        }
        self.now = self.durable.clone();
        writes.retain(|&(at, written_ns)| written_ns > self.history(at).written_ns);
        self.undone_writes.extend(writes.into_iter().rev());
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
            assert_ne!(disk.history(0).is_damaged, sum.is_multiple_of(4096));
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
            let is_whole = left[..4096].iter().all(|byte| *byte == left[0]);
            assert_ne!(disk.history(0).is_damaged, is_whole);
            disk.power_cut(&mut Prng::new(seed));
            assert_eq!(at(&disk, 0, 8192), left);
        }
        assert!((8..20).contains(&torn), "{torn}");
    }

    #[test]
    fn damage_lasts_exactly_as_long_as_the_damaged_content() {
        for seed in 0..20 {
            let (mut disk, prng) = (disk(), &mut Prng::new(seed));
            disk.set_sector_bytes(4096);
            disk.write(0, &[1; 4096], false, prng).unwrap();
            disk.damage(0, &[2; 4096]);
            disk.flush(disk.flush_position()).unwrap();
            let image = disk.image();
            disk.write(0, &[3; 4096], false, prng).unwrap();
            assert!(!disk.history(0).is_damaged);
            assert!(disk.may_be_damaged(0) && disk.history(0).was_damaged_since(0));
            assert!(!disk.history(0).was_damaged_since(1));
            disk.power_cut(prng);
            let byte = if disk.history(0).is_damaged { 2 } else { 3 };
            assert_eq!(at(&disk, 0, 4096), [byte; 4096]);
            disk.revert_to(&image);
            assert!(disk.history(0).is_damaged);
        }
    }
}
