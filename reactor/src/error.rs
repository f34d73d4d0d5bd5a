//! Error types for failed system calls and for reactor setup.

use std::fmt;

/// A Linux error number, positive (`errno(3)`).
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Errno(pub i32);

impl Errno {
    /// The op was cancelled before it did anything (`ECANCELED`).
    pub const CANCELED: Self = Self(libc::ECANCELED);
    pub const CONNECTION_RESET: Self = Self(libc::ECONNRESET);
    pub const CONNECTION_REFUSED: Self = Self(libc::ECONNREFUSED);
    /// The peer could not prove an acceptable identity, or it has refused ours (`EACCES`).
    pub const ACCESS_DENIED: Self = Self(libc::EACCES);
    /// The peer has sent bytes that are not valid TLS, or they were altered in transit (`EBADMSG`).
    pub const BAD_MESSAGE: Self = Self(libc::EBADMSG);
    /// The server does not speak TLS, and the policy allows a new connection without it (`EPROTONOSUPPORT`).
    pub const PLAINTEXT_PEER: Self = Self(libc::EPROTONOSUPPORT);
    pub const NO_MEMORY: Self = Self(libc::ENOMEM);
    pub const TIMED_OUT: Self = Self(libc::ETIMEDOUT);
    /// An IO error of the storage medium (`EIO`).
    pub const IO: Self = Self(libc::EIO);
    /// The file system or device is full.
    pub const NO_SPACE: Self = Self(libc::ENOSPC);
    /// The operation is not supported by this file or driver.
    pub const NOT_SUPPORTED: Self = Self(libc::EOPNOTSUPP);
    /// The handle is not open, or has been closed.
    pub const BAD_HANDLE: Self = Self(libc::EBADF);
    /// The driver's limit on handles or the process's limit on descriptors was reached.
    pub const TOO_MANY_HANDLES: Self = Self(libc::EMFILE);

    /// Returns the error number of this thread's last failed libc call.
    pub(crate) fn last() -> Self {
        Self::of(&std::io::Error::last_os_error())
    }

    /// Returns the error number of an OS error, or `EIO` if it has none.
    pub(crate) fn of(error: &std::io::Error) -> Self {
        Self(error.raw_os_error().unwrap_or(libc::EIO))
    }
}

impl From<rustix::io::Errno> for Errno {
    fn from(errno: rustix::io::Errno) -> Self {
        Self(errno.raw_os_error())
    }
}

impl fmt::Display for Errno {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", std::io::Error::from_raw_os_error(self.0))
    }
}

impl fmt::Debug for Errno {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Errno({}: {self})", self.0)
    }
}

impl std::error::Error for Errno {}

/// The remedy for every host on which io_uring cannot be used.
const USE_POLL: &str = "or set io = \"poll\" in the daemon's configuration, which is slower";

/// An error in setting up a reactor, a listener or a file. Each message names the value that was
/// found and what the operator can do about it.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    #[error(
        "io_uring is disabled on this host (kernel.io_uring_disabled = {value}); set it to 0 with \
         `sysctl -w kernel.io_uring_disabled=0`, {USE_POLL}"
    )]
    Disabled { value: String },
    /// The sysctl allows io_uring, but the system call is still refused.
    #[error(
        "io_uring is refused ({errno}) although kernel.io_uring_disabled = 0: a seccomp filter of \
         the container or unit forbids it; allow io_uring_setup, io_uring_enter and \
         io_uring_register there, {USE_POLL}"
    )]
    Forbidden { errno: Errno },
    #[error(
        "the kernel is too old: {missing} needs Linux {needed}, but this host runs {found}; upgrade the kernel, \
         {USE_POLL}"
    )]
    KernelTooOld {
        missing: &'static str,
        needed: &'static str,
        found: String,
    },
    #[error(
        "the locked-memory limit is {limit_bytes} bytes for all processes of this user together, the \
         buffer arena needs {needed_bytes}; set LimitMEMLOCK=infinity in the unit or run \
         `ulimit -l unlimited`, {USE_POLL}"
    )]
    MemlockTooLow {
        /// `RLIMIT_MEMLOCK`.
        limit_bytes: u64,
        needed_bytes: u64,
    },
    /// The kernel cannot create a ring. Recent kernels count its queues as locked memory.
    #[error(
        "cannot set up an io_uring: {errno}; raise the limit on locked memory with LimitMEMLOCK=infinity in \
         the unit or with `ulimit -l unlimited`, {USE_POLL}"
    )]
    NoRingMemory { errno: Errno },
    #[error("{what}: {errno}")]
    Call {
        /// The operation that failed, with its argument ("listen on 127.0.0.1:4420", "open
        /// /dev/sdb").
        what: String,
        errno: Errno,
    },
    #[error("{what} is not available with driver = \"{driver}\"")]
    NotWithThisDriver {
        what: &'static str,
        driver: &'static str,
    },
}
