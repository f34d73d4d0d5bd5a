//! Builds the requests to a volume whose oracle tracks 512-byte sectors, and checks the data that they read.

use crate::sim::corruption::Guesses;
use crate::sim::in_flight::{InFlight, Kind};
use host::DeviceOp;
use reactor::Driver;
use shardmap::units::{Lba, REGION_BLOCKS, RegionIndex};
use ubs_verify::Oracle;
use volume::HostBuffer;

pub(crate) const SECTOR_BYTES: u32 = 512;
/// Sectors in a block.
pub(crate) const SECTORS: u64 = 8;

/// Returns the contents of a sector: its number and the ID of the write, repeated.
fn stamp(sector: u64, write: u64) -> Vec<u8> {
    let unit = [sector.to_le_bytes(), write.to_le_bytes()].concat();
    unit.repeat(SECTOR_BYTES as usize / unit.len())
}

/// Returns the ID of the write that produced a sector, or zero if it reads as zeroes.
pub(crate) fn write_of(bytes: &[u8], sector: u64) -> Result<u64, String> {
    let write = u64::from_le_bytes(bytes[8..16].try_into().expect("eight bytes"));
    if shardmap::zeroes::is_zero(bytes) || bytes == stamp(sector, write) {
        return Ok(write);
    }
    Err(format!("sector {sector} is torn or belongs elsewhere"))
}

/// Builds the request as a front end would submit it. Returns `None` if the arena has no free buffer.
pub(crate) fn device_op(io: &dyn Driver, id: u64, op: &InFlight) -> Option<DeviceOp> {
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
        Kind::Read if op.asks_for_holes => {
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
        let bytes = match buffer {
            HostBuffer::Read(data) => {
                let bytes = data.bytes().chunks(SECTOR_BYTES as usize).nth(nth);
                bytes.ok_or("the buffer is too short")?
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
                &[0; SECTOR_BYTES as usize]
            }
            HostBuffer::Write(_) | HostBuffer::None => {
                return Err("the read completed without its buffer".into());
            }
        };
        if guesses.has_sector(sector, bytes) {
            continue;
        }
        oracle
            .read(sector, write_of(bytes, sector)?, op.issued)
            .map_err(|illegal| format!("in sectors: {illegal}"))?;
    }
    Ok(())
}
