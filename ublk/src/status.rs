//! Maps a volume's errors to the result codes that the kernel's ublk driver expects.

use reactor::Errno;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// No replica could serve the request, or the data is corrupt. The application sees an IO
    /// error.
    Io,
    /// The stores are full. This is reported as `ENOSPC`, as is usual for thin-provisioned volumes,
    /// and file systems recognize it.
    NoSpace,
    /// The volume does not support this kind of request. The kernel uses a fallback if it has one.
    NotSupported,
}

impl Fault {
    /// Returns the error number for the driver, whose `errno_to_blk_status` converts it to a block
    /// status.
    pub const fn errno(self) -> Errno {
        match self {
            Self::Io => Errno(libc::EIO),
            Self::NoSpace => Errno(libc::ENOSPC),
            Self::NotSupported => Errno(libc::EOPNOTSUPP),
        }
    }
}

/// Returns the result field of a commit: a byte count or a negative error number. The driver uses
/// the count only for reads and writes.
pub(crate) fn commit_result(outcome: Result<u32, Fault>) -> i32 {
    match outcome {
        Ok(len_bytes) => i32::try_from(len_bytes).expect("an IO is far below 2 GiB"),
        Err(fault) => -fault.errno().0,
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn each_outcome_maps_to_its_commit_result() {
        let table = [
            (Ok(0), 0),
            (Ok(131_072), 131_072),
            (Err(Fault::Io), -libc::EIO),
            (Err(Fault::NoSpace), -libc::ENOSPC),
            (Err(Fault::NotSupported), -libc::EOPNOTSUPP),
        ];
        for (outcome, result) in table {
            assert_eq!(commit_result(outcome), result, "{outcome:?}");
        }
    }
}
