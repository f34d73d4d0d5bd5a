//! Maps store errors to NVMe status codes. The match is exhaustive, so a new error does not compile until it is listed
//! here.

use nvmf::proto::controller::limits::DEALLOCATE_BLOCKS_MAX;
use nvmf::proto::status::Status;
use slice::wire::Malformed;
use storaged_core::access::Refusal;
use store::StoreFault;

// The limit that the target advertises to hosts must be the one that a store accepts.
const _: () = assert!(DEALLOCATE_BLOCKS_MAX == store::limits::ZERO_BLOCKS_MAX);

pub(crate) fn status_of(fault: &StoreFault) -> Status {
    match fault {
        StoreFault::UnknownSlice { .. } => Status::INVALID_NAMESPACE,
        StoreFault::SliceExists { .. }
        | StoreFault::HasClones { .. }
        | StoreFault::ParentNotComplete { .. }
        | StoreFault::BadSpec { .. }
        | StoreFault::TooLong { .. }
        | StoreFault::WrongGeneration { .. }
        | StoreFault::UnknownGeneration { .. }
        | StoreFault::SnapshotOffloaded { .. }
        | StoreFault::OffloadRefused(_)
        | StoreFault::UnknownTick { .. } => Status::INVALID_FIELD,
        StoreFault::Fenced { .. } | StoreFault::SessionRevoked { .. } => Status::SESSION_REVOKED,
        StoreFault::NotOpen { .. } => Status::NOT_OPEN,
        StoreFault::OutOfRange { .. } => Status::LBA_OUT_OF_RANGE,
        StoreFault::ShardNotHere { .. } => Status::SHARD_NOT_HERE,
        StoreFault::Incomplete { .. } => Status::SLICE_INCOMPLETE,
        StoreFault::NoSpace { .. }
        | StoreFault::ReserveReached { .. }
        | StoreFault::NoSpaceToFlatten { .. }
        | StoreFault::NoSpaceToReserve { .. }
        | StoreFault::HighWaterMark { .. }
        | StoreFault::NoPages { .. }
        | StoreFault::TooManyLost { .. }
        | StoreFault::TooManySnapshots { .. } => Status::CAPACITY_EXCEEDED,
        StoreFault::Lost { .. } => Status::BLOCK_LOST,
        // After a read error the client reads another replica and rewrites this one. Corrupt blocks need the same.
        StoreFault::Medium { what: "read", .. }
        | StoreFault::Corrupt { .. }
        | StoreFault::Doubtful { .. }
        | StoreFault::ChecksumLost { .. }
        | StoreFault::ParentUnreadable { .. } => Status::UNRECOVERED_READ,
        // A hash never waits for the bucket. The client copies the range instead of comparing it.
        StoreFault::BlockOffloaded { .. } => Status::UNRECOVERED_READ,
        StoreFault::NotRestoredYet { .. } | StoreFault::NotOffloadedYet { .. } => {
            Status::BLOCK_NOT_RESTORED
        }
        StoreFault::Medium { .. } | StoreFault::CannotUnpack { .. } => Status::WRITE_FAULT,
        // The reply to a growth request carries the details of this error.
        StoreFault::Growth(_) => Status::INVALID_FIELD,
        StoreFault::Busy { .. } | StoreFault::NoBuffer => Status::COMMAND_INTERRUPTED,
        StoreFault::Open(_) => Status::STORE_FAULTED,
        // The store will return. Until then its path is down, as if the server were offline.
        StoreFault::Stopping | StoreFault::Poisoned { .. } | StoreFault::Held { .. } => {
            Status::PATH_INACCESSIBLE
        }
    }
}

/// Returns the NVMe status for a command that the host may not send. A slice that a host may not use looks like one
/// that does not exist.
pub(crate) const fn status_of_refusal(refusal: Refusal) -> Status {
    match refusal {
        Refusal::NoRules
        | Refusal::UnknownHost
        | Refusal::Plaintext
        | Refusal::WrongName
        | Refusal::Revoked
        | Refusal::Role
        | Refusal::NoTicket => Status::INVALID_NAMESPACE,
        Refusal::ReservedCommand => Status::NOT_OPEN,
        Refusal::InvalidTicket | Refusal::ForeignTicket | Refusal::ExpiredTicket => {
            Status::TICKET_REFUSED
        }
        Refusal::Fenced => Status::SESSION_REVOKED,
        Refusal::TooManyTickets => Status::COMMAND_INTERRUPTED,
        Refusal::FalseOpenId => Status::PATH_INACCESSIBLE,
    }
}

/// Returns the NVMe status for a vendor command that cannot be decoded.
pub(crate) const fn status_of_malformed(malformed: Malformed) -> Status {
    match malformed {
        Malformed::Version => Status::PROTOCOL_VERSION,
        Malformed::Opcode => Status::INVALID_OPCODE,
        Malformed::Field => Status::INVALID_FIELD,
        Malformed::Length => Status::SGL_LENGTH_INVALID,
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use shardmap::units::{Epoch, Lba, Nsid};

    #[test]
    fn a_fenced_client_learns_that_it_is_fenced_and_not_that_the_path_is_bad() {
        let fault = StoreFault::Fenced {
            nsid: Nsid(1),
            current: Epoch(2),
            requested: Epoch(1),
        };
        assert_eq!(status_of(&fault), Status::SESSION_REVOKED);
        assert_eq!(
            status_of(&StoreFault::NotOpen { nsid: Nsid(1) }),
            Status::NOT_OPEN
        );
    }

    #[test]
    fn media_faults_distinguish_reads_from_writes() {
        let medium = |what| StoreFault::Medium {
            what,
            nsid: Nsid(1),
            lba: Lba(0),
            errno: libc_eio(),
        };
        assert_eq!(status_of(&medium("read")), Status::UNRECOVERED_READ);
        assert_eq!(status_of(&medium("write")), Status::WRITE_FAULT);
        let corrupt = StoreFault::Corrupt {
            nsid: Nsid(1),
            lba: Lba(7),
            written: 1,
            read: 2,
        };
        assert_eq!(status_of(&corrupt), Status::UNRECOVERED_READ);
    }

    const fn libc_eio() -> i32 {
        5
    }

    #[test]
    fn a_blank_s3_slice_differs_from_a_busy_store() {
        let blank = StoreFault::NotOffloadedYet { nsid: Nsid(1) };
        assert_eq!(status_of(&blank), Status::BLOCK_NOT_RESTORED);
    }

    #[test]
    fn only_transient_faults_are_retryable() {
        assert!(!status_of(&StoreFault::Busy { max: 1 }).dnr);
        assert!(status_of(&StoreFault::NoSpace { needed: 1, free: 0 }).dnr);
    }
}
