//! Counts the device operations for reading and merging extents that snapshots have fragmented.

use super::*;
use crate::limits::COPIES_MAX;
use reactor::sim::Prng;
use reactor::{Errno, Event, Op};
use std::os::unix::fs::FileExt;

/// A store, and the seed of each block that was written to its slice.
struct Fixture {
    rig: Rig,
    model: BTreeMap<u64, u64>,
    head: u32,
    path: PathBuf,
    _dir: tempfile::TempDir,
}

impl Fixture {
    fn filled(blocks: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = prepared(dir.path());
        let mut rig = opened(&path, 1);
        for start in (0..blocks).step_by(32) {
            let write = rig.write_op(start, 32, 1, false);
            rig.run(4, write).unwrap();
        }
        let model = (0..blocks).map(|lba| (lba, 1)).collect();
        Self {
            rig,
            model,
            head: 1,
            path,
            _dir: dir,
        }
    }

    /// The snapshot stays pending, so that the store does not pack it in the background.
    fn snapshot_and_rewrite(&mut self, lbas: impl IntoIterator<Item = u64>) {
        self.head += 1;
        let begin = StoreOp::BeginGeneration(Generation(self.head));
        self.rig.run(4, begin).unwrap();
        for lba in lbas {
            let write = self.rig.write_op(lba, 1, self.head.into(), false);
            self.rig.run(4, write).unwrap();
            self.model.insert(lba, self.head.into());
        }
        self.rig.run(4, StoreOp::Flush).unwrap();
        // This also loads the checksums, whose reads must not be counted.
        self.rig.check(4, &self.model);
    }

    fn offset(&self, lba: u64) -> u64 {
        let offset = self
            .rig
            .store
            .device_offset(Nsid(4), Lba(lba), Generation(0));
        offset.unwrap().expect("present")
    }

    /// Reads and verifies blocks while the device fails every read of the offset `bad`. Returns the number of device
    /// reads that the store has issued at first.
    fn read(&mut self, start: u64, blocks: u32, bad: Option<u64>) -> Result<u64, StoreFault> {
        let rig = &mut self.rig;
        let before = rig.store.counters().device.reads;
        let read = StoreOp::Read {
            generation: Generation(0),
            range: range(start, blocks),
            into: rig.buffer(blocks),
        };
        let id = rig.submit(4, read);
        let device_reads = rig.store.counters().device.reads - before;
        while !rig
            .events
            .iter()
            .any(|it| matches!(it, StoreEvent::Reply { .. }))
        {
            rig.io.run_once(&mut rig.inbox);
            while let Some(mut completion) = rig.inbox.0.pop_back() {
                if let Some(bad) = bad {
                    fail_read_of(bad, &mut completion.event);
                }
                rig.store
                    .on_completion(&mut rig.io, completion, &mut rig.events);
            }
        }
        let StoreReply::Read(buffer) = rig.reply(id)? else {
            panic!("a read answers with its buffer")
        };
        assert_eq!(buffer.len_bytes(), blocks * 4096);
        for (lba, block) in (start..).zip(buffer.bytes().chunks(4096)) {
            let seed = self.model.get(&lba);
            assert!(
                block == seed.map_or([0; 4096], |seed| pattern(lba, *seed)),
                "lba {lba}"
            );
        }
        Ok(device_reads)
    }

    /// Takes all free slots of the arena, except one for a read.
    fn exhaust_arena(&self) -> Vec<BufMut> {
        let _for_a_read = self.rig.buffer(32);
        std::iter::from_fn(|| self.rig.io.arena().take(1)).collect()
    }

    /// Deletes the first snapshot, and returns the most device operations that were in flight during its merge.
    fn merge(&mut self, extents: u64) -> usize {
        let rig = &mut self.rig;
        rig.run(4, StoreOp::CompleteGeneration(Generation(1)))
            .unwrap();
        let in_use_bytes = rig.io.arena().in_use_bytes();
        let delete = StoreOp::Local(LocalOp::DropGeneration(Generation(1)));
        rig.run(4, delete).unwrap();
        let mut most = 0;
        while rig.store.counters().core.cells_copied < extents {
            most = rig.store.in_flight.max(most);
            rig.run_once();
        }
        assert_eq!(rig.io.arena().in_use_bytes(), in_use_bytes);
        rig.check(4, &self.model);
        most
    }
}

fn fail_read_of(bad: u64, event: &mut Event) {
    if let Event::Op { op, result } = event
        && let Op::Read {
            offset_bytes, into, ..
        } = op
        && (*offset_bytes..*offset_bytes + u64::from(into.len_bytes())).contains(&bad)
    {
        into.bytes_mut().fill(0xee);
        *result = Err(Errno::IO);
    }
}

#[test]
fn a_large_read_costs_at_most_4_device_reads_after_one_snapshot_and_8_after_three() {
    let (mut it, mut prng) = (Fixture::filled(2048), Prng::new(1));
    let in_use_bytes = it.rig.io.arena().in_use_bytes();
    for limit in [4, 6, 8] {
        it.snapshot_and_rewrite((0..2048).filter(|_| prng.chance(1, 10)));
        let reads: u64 = (0..64)
            .map(|nth| it.read(nth * 32, 32, None).unwrap())
            .sum();
        assert!(reads <= 64 * limit, "{reads} device reads for 64 reads");
    }
    assert_eq!(it.rig.io.arena().in_use_bytes(), in_use_bytes);
}

#[test]
fn a_zeroed_block_in_a_gap_does_not_show_its_old_data() {
    let mut it = Fixture::filled(32);
    it.snapshot_and_rewrite([3]);
    let zero = StoreOp::Zero {
        range: range(8, 1),
        deallocate: true,
        fua: true,
        generation: Generation(0),
    };
    it.rig.run(4, zero).unwrap();
    it.model.remove(&8);
    assert_eq!(it.read(0, 16, None).unwrap(), 2);
    assert_eq!(it.read(5, 9, None).unwrap(), 1);
}

#[test]
fn a_bad_sector_in_a_gap_fails_no_read_and_is_then_avoided() {
    let mut it = Fixture::filled(32);
    let bad = Some(it.offset(3));
    it.snapshot_and_rewrite([3, 6]);
    assert_eq!(it.read(0, 16, bad).unwrap(), 2);
    assert_eq!(it.read(0, 16, bad).unwrap(), 5);
}

#[test]
fn a_bad_sector_with_data_fails_only_its_own_run() {
    for bad in [4, 6] {
        let mut it = Fixture::filled(32);
        it.snapshot_and_rewrite([3, 6]);
        let fault = it.read(0, 16, Some(it.offset(bad))).unwrap_err();
        assert!(
            matches!(fault, StoreFault::Medium { lba, .. } if lba.0 == bad),
            "{fault}"
        );
    }
}

#[test]
fn a_combined_read_verifies_its_blocks_but_not_its_gaps() {
    for bad in [4, 6] {
        let mut it = Fixture::filled(32);
        let gap = it.offset(3);
        it.snapshot_and_rewrite([3, 6]);
        let file = std::fs::File::options().write(true).open(&it.path).unwrap();
        let corrupt = |offset_bytes: u64| {
            file.write_all_at(&[0xee; 4096], offset_bytes).unwrap();
            file.sync_all().unwrap();
        };
        corrupt(gap);
        assert_eq!(it.read(0, 16, None).unwrap(), 2);
        corrupt(it.offset(bad));
        let fault = it.read(0, 16, None).unwrap_err();
        assert!(
            matches!(fault, StoreFault::Corrupt { lba, .. } if lba.0 == bad),
            "{fault}"
        );
    }
}

#[test]
fn a_merge_copies_in_parallel_up_to_the_limit() {
    // The first merge copies backward, and the second forward. A full batch of either has 32 runs.
    for rewritten in [0x0008u16, 0x7777] {
        let mut it = Fixture::filled(512);
        it.snapshot_and_rewrite((0..512u64).filter(|lba| rewritten >> (lba % 16) & 1 == 1));
        let most = it.merge(32);
        // The journal, flushes and trims add a few operations.
        assert!((COPIES_MAX..2 * COPIES_MAX).contains(&most), "{most}");
    }
}

#[test]
fn reads_and_merges_finish_without_spare_buffers() {
    let mut it = Fixture::filled(512);
    it.snapshot_and_rewrite((3..512).step_by(16));
    let _taken = it.exhaust_arena();
    assert_eq!(it.read(0, 16, None).unwrap(), 3);
    assert!(it.merge(32) < COPIES_MAX);
}
