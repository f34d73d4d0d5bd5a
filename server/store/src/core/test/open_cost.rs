//! Counts the device operations for which the open of a crashed store waits.

use super::device::BLOCK;
use super::world::{Pending, World, create, spec, write};
use crate::core::checkpoint::Repair;
use crate::core::format::checksums::CHECKSUMS;
use crate::core::format::page::PAGE_BYTES;
use crate::core::format::parity::PARITY_BYTES;
use crate::core::io::{Command, Event};
use crate::core::mirrored::Role;
use crate::limits::META_READ_BYTES_MAX;

/// Returns a crashed store without mirrors, whose journal changes `scale` checksum blocks. It has more pages than that.
fn crashed(scale: u32) -> World {
    let blocks = u64::from(scale) * CHECKSUMS as u64;
    let mut world = World::with(256 << 20, blocks, Some(64));
    for nsid in 3..3 + scale {
        world.ok(nsid, create(spec(nsid, 4096)));
    }
    for lba in (0..blocks).step_by(16) {
        world.ok(1, write(lba, 1, false));
    }
    world.ok(1, Command::Flush);
    world.core.repairs.insert(Repair::Plain);
    world.step(Event::Timer);
    world.settle();
    for lba in (0..blocks).step_by(CHECKSUMS) {
        world.ok(1, write(lba, 1, false));
    }
    world.now = world.core.deadline().unwrap();
    world.step(Event::Timer);
    world.settle();
    for structure in world.core.stored_structures() {
        let offset = world.core.copy_offset(structure, Role::Mirror).unwrap();
        world.device.write(offset / BLOCK, Vec::new(), true);
    }
    world.lose_power(|| false);
    world
}

#[test]
fn an_open_after_a_crash_waits_for_no_checksum_block_and_no_mirror() {
    for scale in [1, 30] {
        let mut world = crashed(scale);
        world.start();
        let (mut reads, mut read_bytes, mut others) = (0, 0, 0);
        while world.opened.is_none() {
            if let Pending::MetaRead { blocks, .. } = world.pending[&world.order[0]] {
                reads += 1;
                read_bytes += blocks * BLOCK;
            } else {
                others += 1;
            }
            world.complete(0);
        }
        let pages = world.opened.as_ref().unwrap().pages;
        let ring_bytes = world.core.sb.geometry.journal_bytes;
        assert!(pages > scale.into());
        // Three superblocks, three open histories, one directory page and the parity.
        let (fixed_reads, fixed_bytes) = (8, 7 * BLOCK + u64::from(PARITY_BYTES));
        assert_eq!(
            read_bytes,
            fixed_bytes + pages * u64::from(PAGE_BYTES) + ring_bytes
        );
        // The end of the ring may split one read.
        let ring_reads = ring_bytes / u64::from(META_READ_BYTES_MAX) + 1;
        assert!(reads <= fixed_reads + pages + ring_reads, "{reads}");
        assert_eq!(
            others, 7,
            "a flush, three open histories and three superblocks"
        );
        world.settle();
        assert_eq!(world.core.counts().checksum_blocks_read, u64::from(scale));
        assert!(world.core.has_redundant_metadata());
    }
}
