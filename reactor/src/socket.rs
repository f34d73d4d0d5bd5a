//! Socket calls that are made once per connection, synchronously.

use crate::driver::Hangup;
use crate::error::{Errno, SetupError};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, ipproto, sockopt};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd};
use std::time::Duration;

const BACKLOG: i32 = 1024;

fn tcp(address: &SocketAddr) -> Result<OwnedFd, rustix::io::Errno> {
    let family = if address.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };
    net::socket_with(
        family,
        SocketType::STREAM,
        SocketFlags::CLOEXEC,
        Some(ipproto::TCP),
    )
}

pub(crate) fn for_connect(to: &SocketAddr) -> Result<OwnedFd, Errno> {
    let fd = tcp(to)?;
    sockopt::set_tcp_nodelay(&fd, true)?;
    Ok(fd)
}

/// Configures an accepted socket and returns its peer's address. If the peer has already disconnected, the first
/// receive reports that.
pub(crate) fn accepted(fd: BorrowedFd<'_>) -> SocketAddr {
    let nodelay = sockopt::set_tcp_nodelay(fd, true);
    let is_unix = nodelay == Err(rustix::io::Errno::OPNOTSUPP);
    debug_assert!(nodelay.is_ok() || is_unix, "set TCP_NODELAY: {nodelay:?}");
    let peer = net::getpeername(fd)
        .ok()
        .flatten()
        .and_then(|any| SocketAddr::try_from(any).ok());
    peer.unwrap_or_else(|| SocketAddr::from(([0, 0, 0, 0], 0)))
}

pub(crate) fn listen(at: &SocketAddr) -> Result<OwnedFd, SetupError> {
    let listening = || {
        let fd = tcp(at)?;
        sockopt::set_socket_reuseaddr(&fd, true)?;
        net::bind(&fd, at)?;
        net::listen(&fd, BACKLOG)?;
        Ok(fd)
    };
    listening().map_err(|errno: rustix::io::Errno| SetupError::Call {
        what: format!("listen on {at}"),
        errno: errno.into(),
    })
}

pub(crate) fn local_addr(fd: BorrowedFd<'_>) -> Option<SocketAddr> {
    SocketAddr::try_from(net::getsockname(fd).ok()?).ok()
}

pub(crate) fn peer_addr(fd: BorrowedFd<'_>) -> Option<SocketAddr> {
    SocketAddr::try_from(net::getpeername(fd).ok()??).ok()
}

pub(crate) fn peer_pid(fd: BorrowedFd<'_>) -> Option<u32> {
    // Use libc, because rustix's result type cannot hold the pid 0 of a TCP peer or of a peer in another PID namespace.
    let mut peer = libc::ucred {
        pid: 0,
        uid: 0,
        gid: 0,
    };
    let mut len = libc::socklen_t::try_from(size_of::<libc::ucred>()).expect("12");
    let (level, name) = (libc::SOL_SOCKET, libc::SO_PEERCRED);
    // SAFETY: the kernel writes at most `len` bytes to `peer`, which has that size and outlives the call.
    let done = unsafe {
        libc::getsockopt(
            fd.as_raw_fd(),
            level,
            name,
            (&raw mut peer).cast(),
            &raw mut len,
        )
    };
    u32::try_from(peer.pid)
        .ok()
        .filter(|pid| done == 0 && *pid != 0)
}

pub(crate) fn peer_hangup(fd: BorrowedFd<'_>) -> Hangup {
    // Hang-ups and errors are always reported.
    let mut polled = [PollFd::from_borrowed_fd(fd, PollFlags::RDHUP)];
    let ready = rustix::io::retry_on_intr(|| poll(&mut polled, Some(&Timespec::default())));
    match (ready, polled[0].revents()) {
        (Ok(0), _) => Hangup::None,
        (Ok(_), PollFlags::RDHUP) => Hangup::Half,
        _ => Hangup::Full,
    }
}

/// Makes the next close abort the connection. A socket that never connected has nothing to abort.
pub(crate) fn reset_on_close(fd: BorrowedFd<'_>) {
    let linger = sockopt::set_socket_linger(fd, Some(Duration::ZERO));
    debug_assert!(linger.is_ok(), "set SO_LINGER: {linger:?}");
}

#[cfg(test)]
mod test {
    use super::*;
    use std::net::Shutdown;
    use std::os::fd::AsFd as _;
    use std::os::unix::net::UnixStream;

    #[test]
    fn a_hangup_is_seen_while_data_is_unread() {
        let (ours, mut peer) = UnixStream::pair().unwrap();
        std::io::Write::write_all(&mut peer, b"unread").unwrap();
        assert_eq!(peer_pid(ours.as_fd()), Some(std::process::id()));
        assert_eq!(peer_hangup(ours.as_fd()), Hangup::None);
        peer.shutdown(Shutdown::Write).unwrap();
        assert_eq!(peer_hangup(ours.as_fd()), Hangup::Half);
        peer.shutdown(Shutdown::Both).unwrap();
        assert_eq!(peer_hangup(ours.as_fd()), Hangup::Full);
    }
}
