//! Translates between the NBD server's exports and pieces, and volumes and their requests.

use host::{Cost, DeviceDescription, DeviceOp, Gate};
use nbd::{Demand, ExportSpec, Fault, Outcome, Piece, PieceId, Server, Transport};
use reactor::Driver;
use shardmap::dirty::BlockSet;
use shardmap::units::{BLOCK_BYTES, Lba, REGION_BLOCKS, RegionIndex, VolumeId};
use std::ops::Range;
use volume::limits::{HOST_OPS_MAX, IO_BLOCKS_MAX, PRESENCE_REGIONS, ZERO_BLOCKS_MAX};
use volume::{HostBuffer, HostFault};

// Each piece is one request to the gate, and the pieces of an export plus one flush must fit in a volume.
const _: () = assert!(nbd::limits::PIECE_BYTES_MAX == IO_BLOCKS_MAX * BLOCK_BYTES);
const _: () = assert!(nbd::limits::RANGE_BYTES_MAX == ZERO_BLOCKS_MAX * BLOCK_BYTES);
const _: () =
    assert!(nbd::limits::RANGE_BYTES_MAX == PRESENCE_REGIONS * REGION_BLOCKS * BLOCK_BYTES);
const _: () = assert!((nbd::limits::EXPORT_PIECES_MAX as usize) < HOST_OPS_MAX);

pub(crate) const BLOCK: u64 = BLOCK_BYTES as u64;

pub(crate) fn export_spec(
    device: &DeviceDescription,
    name: String,
    transport: Transport,
) -> ExportSpec {
    ExportSpec {
        name,
        aliases: vec![device.volume.to_string()],
        transport,
        size_bytes: device.size_blocks * BLOCK,
        sector_bytes: device.sector_size.bytes(),
        read_only: device.read_only,
    }
}

pub(crate) fn admit(
    io: &mut dyn Driver,
    gate: &mut Gate,
    volume: VolumeId,
    connection: u32,
    demand: Demand,
) -> bool {
    let cost = match demand {
        Demand::Transfer(bytes) => Cost::Transfer(bytes),
        Demand::Zero => Cost::Discard,
        Demand::Other => Cost::Free,
    };
    gate.admit(io, volume, connection.into(), cost)
}

pub(crate) fn submit(
    io: &mut dyn Driver,
    gate: &mut Gate,
    volume: VolumeId,
    id: u64,
    piece: Piece,
) -> Result<(), Fault> {
    gate.submit(io, volume, id, device_op(piece))
        .map_err(fault_of)
}

pub(crate) fn complete(
    server: &mut Server,
    id: PieceId,
    result: Result<(), HostFault>,
    buffer: HostBuffer,
) {
    match (result, buffer) {
        (Err(fault), _) => server.complete(id, Err(fault_of(fault))),
        (Ok(()), HostBuffer::Read(data)) => server.complete(id, Ok(Outcome::Read(data))),
        (Ok(()), HostBuffer::Changes(found)) => {
            let next_data = |offset_bytes| next_data(&found.blocks, offset_bytes);
            server.complete(id, Ok(Outcome::Allocation(&next_data)));
        }
        (Ok(()), HostBuffer::Write(_) | HostBuffer::None) => server.complete(id, Ok(Outcome::Done)),
    }
}

fn device_op(piece: Piece) -> DeviceOp {
    match piece {
        Piece::Read { offset_bytes, into } => DeviceOp::Read { offset_bytes, into },
        Piece::Write {
            offset_bytes,
            data,
            fua,
        } => DeviceOp::Write {
            offset_bytes,
            data,
            fua,
        },
        Piece::Flush => DeviceOp::Flush,
        Piece::Zero {
            offset_bytes,
            len_bytes,
            no_hole,
            fua,
        } => DeviceOp::Zero {
            offset_bytes,
            len_bytes,
            no_unmap: no_hole,
            fua,
        },
        Piece::Allocation { offset_bytes } => {
            let region = offset_bytes / BLOCK / u64::from(REGION_BLOCKS);
            let from = RegionIndex(u32::try_from(region).expect("within the volume"));
            DeviceOp::Allocation { from }
        }
    }
}

/// Returns the first run of allocated bytes that ends after an offset.
fn next_data(blocks: &BlockSet, offset_bytes: u64) -> Option<Range<u64>> {
    let run = blocks.first_run(Lba(offset_bytes / BLOCK), u32::MAX)?;
    Some(run.offset_bytes()..run.offset_bytes() + run.len_bytes())
}

const fn fault_of(fault: HostFault) -> Fault {
    match fault {
        HostFault::NoSpace => Fault::NoSpace,
        HostFault::ReadOnly => Fault::ReadOnly,
        HostFault::Range => Fault::Invalid,
        HostFault::Medium | HostFault::Failed | HostFault::NotAttached => Fault::Io,
    }
}
