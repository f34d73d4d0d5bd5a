//! Validates NVM command set IO commands before a buffer is allocated for them.

use super::super::identify::BLOCK_BYTES;
use super::super::sqe::{CDW11_DEALLOCATE, DSM_RANGES_MAX, NSID_ALL, Sqe, admin, io};
use super::super::status::Status;
use super::commands::Data;
use super::slots::Dispatch;
use super::{BackendOp, Core, limits};

impl Core {
    pub(super) fn validate_io(
        &self,
        association: usize,
        sqe: &Sqe,
    ) -> Result<(Dispatch, Data), Status> {
        if sqe.opcode == admin::FABRICS || !self.association(association).is_ready() {
            return Err(Status::COMMAND_SEQUENCE);
        }
        let nsid = sqe.nsid.get();
        if nsid == 0 || nsid == NSID_ALL {
            return Err(Status::INVALID_NAMESPACE);
        }
        match sqe.opcode {
            io::READ => {
                check_range(sqe, true)?;
                Ok((Dispatch::Backend(BackendOp::Read), Data::Out))
            }
            io::WRITE => {
                check_range(sqe, true)?;
                Ok((Dispatch::Backend(BackendOp::Write), Data::In))
            }
            io::FLUSH => Ok((Dispatch::Backend(BackendOp::Flush), Data::None)),
            io::WRITE_ZEROES => {
                check_range(sqe, false)?;
                Ok((Dispatch::Backend(BackendOp::WriteZeroes), Data::None))
            }
            io::DATASET_MANAGEMENT => {
                let ranges = sqe.cdw(10) & 0xff;
                let len_bytes = sqe.sgl.length.get();
                // Linux always transfers a page, however few ranges there are.
                let limit = u32::try_from(DSM_RANGES_MAX * 16).expect("4096");
                if !((ranges + 1) * 16..=limit).contains(&len_bytes) {
                    return Err(Status::SGL_LENGTH_INVALID);
                }
                // Without the deallocate bit, the command is only a hint and does nothing.
                let deallocate = sqe.cdw(11) & CDW11_DEALLOCATE != 0;
                let dispatch = if deallocate {
                    Dispatch::Backend(BackendOp::Deallocate)
                } else {
                    Dispatch::Local
                };
                Ok((dispatch, Data::In))
            }
            _ => Err(Status::INVALID_OPCODE),
        }
    }
}

/// Checks a block range and, if the command transfers data, that the transfer length matches it.
fn check_range(sqe: &Sqe, moves_data: bool) -> Result<(), Status> {
    if sqe.slba().checked_add(u64::from(sqe.blocks())).is_none() {
        return Err(Status::LBA_OUT_OF_RANGE);
    }
    if !moves_data {
        return Ok(());
    }
    if sqe.blocks() > limits::TRANSFER_BYTES_MAX / BLOCK_BYTES {
        return Err(Status::INVALID_FIELD);
    }
    if sqe.sgl.length.get() != sqe.blocks() * BLOCK_BYTES {
        return Err(Status::SGL_LENGTH_INVALID);
    }
    Ok(())
}
