//! The sizes and the random block numbers that the store benchmarks share.

pub(super) const GIB: u64 = 1 << 30;
pub(super) const BLOCK: u64 = 4096;
/// The slice that is read and snapshotted.
pub(super) const SLICE: u32 = 1;
pub(super) const SLICE_BLOCKS: u64 = GIB / 4 / BLOCK;
/// The number of snapshots that are taken before the slice is read.
pub(super) const SNAPSHOTS: u32 = 1000;
/// The number of random blocks that are written between two snapshots.
pub(super) const WRITES_BETWEEN: u64 = 64;

/// A pseudo-random generator of block numbers, which gives the same sequence in every run.
pub(super) struct RandomBlocks(pub(super) u64);
impl RandomBlocks {
    pub(super) fn next(&mut self, below: u64) -> u64 {
        self.0 = self.0.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        (self.0 >> 33) % below
    }
}
