//! The errors of operations on the kernel's NBD driver.

use std::io;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "the kernel module nbd is not loaded, or is not reachable from this network namespace; run `modprobe nbd`, \
         and restart clientd in the host's network namespace"
    )]
    ModuleMissing,
    #[error(
        "the settings of block devices in /sys are not writable ({0}); restart clientd as root, with its packaged \
         unit or in a privileged container"
    )]
    SettingsReadOnly(io::Error),
    #[error(
        "/dev/nbd{0} is in use; unmount it, or stop the programs that use it (`lsblk /dev/nbd{0}` and \
         `fuser -vm /dev/nbd{0}` list them)"
    )]
    InUse(u32),
    #[error("/dev/nbd{0} was disconnected by another program")]
    Disconnected(u32),
    #[error("/dev/nbd{0} still has its previous connection")]
    StillConnected(u32),
    #[error("cannot enlarge the socket buffers of an NBD device ({0}); give clientd CAP_NET_ADMIN")]
    BufferRefused(io::Error),
    #[error(
        "Linux {0} cannot safely resize an NBD device that is attached; detach the volume and attach it again"
    )]
    UnsafeResize(String),
    #[error("cannot {what}: {cause}; the kernel log may give the reason")]
    Call { what: String, cause: io::Error },
}

impl Error {
    pub(super) fn call(what: impl Into<String>, cause: impl Into<io::Error>) -> Self {
        let (what, cause) = (what.into(), cause.into());
        Self::Call { what, cause }
    }
}
