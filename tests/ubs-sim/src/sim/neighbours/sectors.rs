//! Simulates additional volumes (*neighbours*) with 512-byte sectors. Their requests go through clientd's real
//! conversion from sectors to 4 KiB blocks (the *gate*), and the consistency checker tracks each sector.
//!
//! Requests come in bursts on a few blocks, so that partial writes overlap with each other and with writes of whole
//! blocks.

use super::state::Served;
use crate::sim::Sim;
use crate::sim::in_flight::Kind;
use crate::sim::metad::replicas_of;
use crate::sim::sector_requests::{SECTOR_BYTES, SECTORS, write_of};
use control_state::Volume;
use shardmap::units::{Generation, VolumeId};

/// Seeds with such neighbours, modulo 16.
pub(super) const SECTOR_SEED: u64 = 14;
/// The number of requests in a burst. `AREA` is the number of sectors in which they begin.
const BURST: (u64, u64) = (1, 8);
const AREA: u64 = 4 * SECTORS;

impl Sim {
    pub(super) fn work_in_sectors(&mut self, volume: VolumeId, served: Served) {
        let size = self.neighbour(volume).size_blocks * SECTORS;
        let prng = &mut self.neighbours.prng;
        // At the start, at the end, or where two shards meet.
        let boundary = (self.plan.shard_bytes / u64::from(SECTOR_BYTES)).min(size - AREA);
        let first = [0, boundary - AREA / 2, size - AREA][crate::plan::index(prng, 3)];
        for _ in 0..prng.within(BURST.0, BURST.1) {
            let prng = &mut self.neighbours.prng;
            let start = first + prng.below(AREA);
            let most = if prng.chance(1, 3) { 3 * SECTORS } else { 2 };
            let end = (start + prng.within(1, most)).min(size);
            let (kind, range) = match prng.below(12) {
                0 => (Kind::Flush, (0, 0)),
                1..5 => (Kind::Read, (start, end)),
                5 => (Kind::Zero { fua: false }, (start, end)),
                6 => (Kind::Write { fua: true }, (start, end)),
                _ => (Kind::Write { fua: false }, (start, end)),
            };
            self.start_neighbour_io(volume, served, kind, range);
        }
    }

    /// Compares the copies of a block. A damaged copy, given as `None`, may remain only beside a wrong guess, which
    /// cannot heal it if it still has the right checksum.
    fn are_copies_equal(&self, block: u64, copies: &[Option<[u8; 4096]>]) -> bool {
        let mut readable = copies.iter().flatten();
        readable.next().is_none_or(|first| {
            readable.all(|copy| copy == first)
                && (!copies.contains(&None) || self.guesses.has_block(block, first))
        })
    }

    /// Checks that every replica holds the same bytes in these blocks.
    pub(crate) fn check_equal_bytes(&mut self, volume: &Volume, blocks: &[u64]) {
        for &block in blocks {
            let peek = |slice| self.peek_bytes(slice, block, Generation(0));
            match replicas_of(volume, block)
                .filter(|slice| !self.inherits_lost_block(volume, *slice, block, Generation(0)))
                .map(peek)
                .collect::<Result<Vec<_>, _>>()
            {
                Ok(copies) if self.are_copies_equal(block, &copies) => {}
                Ok(copies) => {
                    let writes = |copy: &[u8; 4096]| {
                        let sectors = copy.chunks(SECTOR_BYTES as usize).zip(block * SECTORS..);
                        Vec::from_iter(sectors.map(|(bytes, sector)| write_of(bytes, sector)))
                    };
                    let copies = copies.iter().map(|copy| copy.as_ref().map(writes));
                    return self.fail(format!(
                        "block {block} of {} differs between replicas: {:?}",
                        volume.name,
                        Vec::from_iter(replicas_of(volume, block).zip(copies))
                    ));
                }
                Err(reason) => return self.fail(reason),
            }
        }
    }
}
