//! Simulates additional volumes (*neighbours*) with 512-byte sectors. Their requests go through clientd's real
//! conversion from sectors to 4 KiB blocks (the *gate*), and the consistency checker tracks each sector.
//!
//! Requests come in bursts on a few blocks, so that partial writes overlap with each other and with writes of whole
//! blocks.

use super::state::Served;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::corruption::Guesses;
use crate::sim::metad::replicas_of;
use crate::sim::workload::{InFlight, Kind};
use control_state::Volume;
use host::DeviceOp;
use reactor::Driver;
use shardmap::units::{Generation, Lba, REGION_BLOCKS, RegionIndex, VolumeId};
use ubs_verify::Oracle;
use volume::HostBuffer;

/// Seeds with such neighbours, modulo 16.
pub(super) const SECTOR_SEED: u64 = 14;
const SECTOR_BYTES: u32 = 512;
/// Sectors in a block.
pub(crate) const SECTORS: u64 = 8;
/// The number of requests in a burst. `AREA` is the number of sectors in which they begin.
const BURST: (u64, u64) = (1, 8);
const AREA: u64 = 4 * SECTORS;

/// Returns the contents of a sector: its number and the ID of the write, repeated.
fn stamp(sector: u64, write: u64) -> Vec<u8> {
    let unit = [sector.to_le_bytes(), write.to_le_bytes()].concat();
    unit.repeat(SECTOR_BYTES as usize / unit.len())
}

/// Returns the ID of the write that produced a sector, or zero if it reads as zeroes.
fn write_of(bytes: &[u8], sector: u64) -> Result<u64, String> {
    let write = u64::from_le_bytes(bytes[8..16].try_into().expect("eight bytes"));
    if shardmap::zeroes::is_zero(bytes) || bytes == stamp(sector, write) {
        return Ok(write);
    }
    Err(format!("sector {sector} is torn or belongs elsewhere"))
}

/// Builds the request as a front end would submit it. Returns `None` if the arena has no free buffer.
pub(crate) fn device_op(
    io: &dyn Driver,
    id: u64,
    op: &InFlight,
    asks_for_holes: bool,
) -> Option<DeviceOp> {
    let offset_bytes = op.start * u64::from(SECTOR_BYTES);
    let len_bytes = u32::try_from(op.end - op.start).expect("small") * SECTOR_BYTES;
    let zero = |no_unmap, fua| DeviceOp::Zero {
        offset_bytes,
        len_bytes,
        no_unmap,
        fua,
    };
    Some(match op.kind {
        Kind::Flush => DeviceOp::Flush,
        Kind::Read if asks_for_holes => {
            let region = op.start / SECTORS / u64::from(REGION_BLOCKS);
            DeviceOp::Allocation {
                from: RegionIndex(u32::try_from(region).expect("small")),
            }
        }
        Kind::Read => DeviceOp::Read {
            offset_bytes,
            into: io.arena().take_unreserved(len_bytes)?,
        },
        Kind::Write { fua } => {
            let mut data = io.arena().take_unreserved(len_bytes)?;
            for (sector, bytes) in
                (op.start..).zip(data.bytes_mut().chunks_mut(SECTOR_BYTES as usize))
            {
                bytes.copy_from_slice(&stamp(sector, id));
            }
            DeviceOp::Write {
                offset_bytes,
                data: data.freeze(),
                fua,
            }
        }
        Kind::Discard => zero(false, false),
        Kind::Zero { fua } => zero(op.no_unmap, fua),
    })
}

/// Checks a read that succeeded. A hole in the answer to an allocation query counts as a read of zeroes.
pub(crate) fn check_read(
    oracle: &mut Oracle,
    guesses: &Guesses,
    op: &InFlight,
    buffer: &HostBuffer,
) -> Result<(), String> {
    for (nth, sector) in (op.start..op.end).enumerate() {
        let value = match buffer {
            HostBuffer::Read(data) => {
                let bytes = data.bytes().chunks(SECTOR_BYTES as usize).nth(nth);
                let bytes = bytes.ok_or("the buffer is too short")?;
                if guesses.has_sector(sector, bytes) {
                    continue;
                }
                write_of(bytes, sector)?
            }
            HostBuffer::Changes(allocated) => {
                let block = Lba(sector / SECTORS);
                if allocated
                    .blocks
                    .first_run(block, 1)
                    .is_some_and(|run| run.start() == block)
                {
                    continue;
                }
                0
            }
            HostBuffer::Write(_) | HostBuffer::None => {
                return Err("the read completed without its buffer".into());
            }
        };
        oracle
            .read(sector, value, op.issued)
            .map_err(|illegal| format!("in sectors: {illegal}"))?;
    }
    Ok(())
}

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

    /// Submits a request to the gate of a host. Returns whether it was accepted.
    pub(super) fn submit_sectors(
        &mut self,
        host: usize,
        volume: VolumeId,
        id: u64,
        op: &InFlight,
    ) -> bool {
        let asks_for_holes = !self.faults_ended && self.neighbours.prng.chance(1, 4);
        let taken = self.on_reactor_of(host, volume, |io, client| {
            let op = device_op(io, id, op, asks_for_holes)?;
            client.gate_mut().submit(io, volume, id, op).ok()
        });
        let taken = taken.flatten();
        let is_partial = !op.start.is_multiple_of(SECTORS) || !op.end.is_multiple_of(SECTORS);
        if taken.is_some() && is_partial && op.written_value(id).is_some() {
            self.rare.note(Rare::PartialWrite);
        }
        taken.is_some()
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
