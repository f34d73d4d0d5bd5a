//! The errors of setting up the front ends.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// A message does not repeat its source, so print the whole chain.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot {action} {}", path.display())]
    File {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("cannot listen for NBD clients at {} (nbd.socket)", path.display())]
    UnixListener { path: PathBuf, source: Box<Self> },
    #[error("cannot listen for NBD clients on {address} (nbd.listen)")]
    TcpListener {
        address: SocketAddr,
        source: Box<Self>,
    },
    #[error("the path of a socket may have 107 bytes at most")]
    SocketPath(#[source] rustix::io::Errno),
    #[error("it exists and is not a socket; choose another path")]
    NotASocket,
    #[error("nbd.group = {0:?} is not in /etc/group; create the group, or give its number")]
    UnknownGroup(String),
    #[error(
        "cannot give the socket to group {group}; clientd must be a member \
         (SupplementaryGroups={group} in its unit)"
    )]
    SocketGroup { group: String, source: io::Error },
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    SystemCall(#[from] rustix::io::Errno),
    #[error(transparent)]
    Reactor(#[from] reactor::SetupError),
    #[error(transparent)]
    NbdDriver(#[from] nbd::kernel::Error),
}

/// Returns a function that adds the action and the path to the error of a file operation.
pub(crate) fn cannot(
    action: &'static str,
    path: impl AsRef<Path>,
) -> impl FnOnce(io::Error) -> Error {
    move |source| Error::File {
        action,
        path: path.as_ref().to_owned(),
        source,
    }
}
