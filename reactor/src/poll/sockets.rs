//! The `poll` driver's ops on sockets: accept, connect, receive, send and close, with non-blocking calls.

use super::PollDriver;
use super::handles::{InFlightOp, Kind, OpState, Socket, token_of};
use crate::arena::{Buf, BufMut};
use crate::driver::{Done, Handle, Op, SEND_PARTS_MAX, total_bytes};
use crate::error::Errno;
use crate::slab::Key;
use crate::socket;
use mio::Interest;
use mio::unix::SourceFd;
use rustix::io::{Errno as Os, ioctl_fionbio, retry_on_intr};
use rustix::net::{self, SendAncillaryBuffer, SendFlags, SocketFlags, sockopt};
use smallvec::SmallVec;
use std::io::{IoSlice, IoSliceMut};
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

/// The result of an attempt at an op whose socket is not ready.
const NOT_READY: Result<Done, Errno> = Err(Errno(libc::EAGAIN));

impl PollDriver {
    /// Makes a socket non-blocking and gives it a handle. epoll reports the state that the socket already has.
    pub(super) fn add_socket(&mut self, fd: OwnedFd) -> Result<Handle, Errno> {
        ioctl_fionbio(&fd, true)?;
        let raw = fd.as_raw_fd();
        let handle = self.handles.insert(fd, Kind::Socket(Socket::default()))?;
        let (registry, interests) = (
            self.poll.registry(),
            Interest::READABLE | Interest::WRITABLE,
        );
        if let Err(error) = registry.register(&mut SourceFd(&raw), token_of(handle), interests) {
            drop(self.handles.remove(handle));
            return Err(Errno::of(&error));
        }
        Ok(handle)
    }

    /// Cancels the ops that wait for a socket, and closes it.
    pub(super) fn close_socket(&mut self, handle: Handle, reset: bool) {
        let open = self.handles.remove(handle);
        let Kind::Socket(socket) = open.kind else {
            unreachable!("only sockets are closed here")
        };
        for key in socket.readers.into_iter().chain(socket.writer) {
            self.set_result(key, Err(Errno::CANCELED));
        }
        // Closing the descriptor would leave the socket in the epoll set for as long as a duplicate is open.
        let source = &mut SourceFd(&open.fd.as_raw_fd());
        let removed = self.poll.registry().deregister(source);
        debug_assert!(removed.is_ok(), "remove a socket from epoll: {removed:?}");
        if reset {
            socket::reset_on_close(open.fd.as_fd());
        }
    }

    pub(super) fn start_connect(&mut self, key: Key, to: SocketAddr) -> Result<(), Errno> {
        let fd = socket::for_connect(&to)?;
        ioctl_fionbio(&fd, true)?;
        match net::connect(&fd, &to) {
            Ok(()) | Err(Os::INPROGRESS) => {}
            Err(errno) => return Err(errno.into()),
        }
        // The app learns the handle only if the connect succeeds.
        let handle = self.add_socket(fd)?;
        self.handles.socket(handle).expect("just added").writer = Some(key);
        self.set_state(key, OpState::OnSocket(handle));
        Ok(())
    }

    /// Queues an accept or a receive. The next iteration attempts it, when more data may have arrived.
    pub(super) fn start_reader(&mut self, key: Key, handle: Handle) -> Result<(), Errno> {
        let op = &self.ops.get(key).expect("just inserted").op;
        let is_accept = matches!(op, Op::Accept { .. });
        assert!(is_accept || total_bytes(op) > 0, "an empty receive");
        let socket = self.handles.socket(handle)?;
        socket.readers.push_back(key);
        if socket.readable {
            self.runnable.push(handle);
        }
        self.set_state(key, OpState::OnSocket(handle));
        Ok(())
    }

    /// Attempts a send at once, so that a close which follows it in the same iteration does not cancel it.
    pub(super) fn start_send(&mut self, key: Key, handle: Handle) -> Result<(), Errno> {
        let in_flight = self.ops.get_mut(key).expect("just inserted");
        if let Op::Send { parts, .. } = &in_flight.op {
            assert!((1..=SEND_PARTS_MAX).contains(&parts.len()));
        }
        let socket = self.handles.socket(handle)?;
        assert!(
            !socket.sending,
            "reactor: two sends in flight on one socket"
        );
        (socket.sending, socket.writable, socket.writer) = (true, true, Some(key));
        (in_flight.is_current_send, in_flight.state) = (true, OpState::OnSocket(handle));
        self.serve_writer(handle);
        Ok(())
    }

    pub(super) fn cancel_on_socket(&mut self, key: Key, handle: Handle) {
        let socket = self.handles.socket(handle).expect("open while ops wait");
        if socket.writer == Some(key) {
            self.finish_writer(handle, Err(Errno::CANCELED));
        } else {
            socket.readers.retain(|reader| *reader != key);
            self.set_result(key, Err(Errno::CANCELED));
        }
    }

    /// Attempts the ops of the runnable sockets. No handler runs meanwhile, so the ops that are already queued bound the
    /// work for each socket.
    pub(super) fn serve_sockets(&mut self) {
        for index in 0..self.runnable.len() {
            let handle = self.runnable[index];
            self.serve_writer(handle);
            self.serve_readers(handle);
        }
        self.runnable.clear();
    }

    fn serve_readers(&mut self, handle: Handle) {
        while let Ok(socket) = self.handles.socket(handle)
            && socket.readable
            && let Some(&key) = socket.readers.front()
        {
            let fd = self.handles.get(handle).expect("just found").fd.as_fd();
            let result =
                if let Op::Recv { into, .. } = &mut self.ops.get_mut(key).expect("in flight").op {
                    receive(fd, into)
                } else {
                    let accepted = retry_on_intr(|| net::accept_with(fd, SocketFlags::CLOEXEC));
                    accepted.map_err(Errno::from).and_then(|fd| {
                        let peer = socket::accepted(fd.as_fd());
                        let handle = self.add_socket(fd)?;
                        Ok(Done::Socket { handle, peer })
                    })
                };
            let socket = self.handles.socket(handle).expect("just found");
            if result == NOT_READY {
                socket.readable = false;
            } else {
                socket.readers.pop_front();
                self.set_result(key, result);
            }
        }
    }

    fn serve_writer(&mut self, handle: Handle) {
        let Ok(&mut Socket {
            writable: true,
            writer: Some(key),
            ..
        }) = self.handles.socket(handle)
        else {
            return;
        };
        let fd = self.handles.get(handle).expect("just found").fd.as_fd();
        let in_flight = self.ops.get_mut(key).expect("in flight");
        self.counters.continued += u64::from(in_flight.sent_bytes > 0);
        let result = if let Op::Connect { to: peer } = in_flight.op {
            check_connected(fd).map(|()| Done::Socket { handle, peer })
        } else {
            send(fd, in_flight)
        };
        if result == NOT_READY {
            self.handles.socket(handle).expect("just found").writable = false;
        } else {
            self.finish_writer(handle, result);
        }
    }

    /// Ends the send or connect that waits for a socket. A connect that has failed closes its socket.
    fn finish_writer(&mut self, handle: Handle, result: Result<Done, Errno>) {
        let socket = self.handles.socket(handle).expect("open while ops wait");
        let key = socket.writer.take().expect("the caller has found it");
        let op = &self.ops.get(key).expect("in flight").op;
        if matches!(op, Op::Connect { .. }) && result.is_err() {
            self.close_socket(handle, false);
        }
        self.set_result(key, result);
    }
}

/// Returns the outcome of a connect after an event. An event can be spurious, so only a peer address proves success.
fn check_connected(fd: BorrowedFd<'_>) -> Result<(), Errno> {
    sockopt::socket_error(fd)??;
    match net::getpeername(fd) {
        Ok(_) => Ok(()),
        Err(Os::NOTCONN) => Err(Os::AGAIN.into()),
        Err(errno) => Err(errno.into()),
    }
}

fn receive(
    fd: BorrowedFd<'_>,
    (first, second): &mut (BufMut, Option<BufMut>),
) -> Result<Done, Errno> {
    let second = second.as_mut().map_or(&mut [][..], BufMut::bytes_mut);
    let mut slices = [IoSliceMut::new(first.bytes_mut()), IoSliceMut::new(second)];
    let count = retry_on_intr(|| rustix::io::readv(fd, &mut slices))?;
    Ok(Done::Bytes(u32::try_from(count).expect("two windows")))
}

/// Sends the rest of an op's parts, until all are sent or the socket's buffer is full.
fn send(fd: BorrowedFd<'_>, in_flight: &mut InFlightOp) -> Result<Done, Errno> {
    let Op::Send { parts, .. } = &in_flight.op else {
        unreachable!("a writer is a connect or a send")
    };
    let slices = parts.iter().map(Buf::bytes).map(IoSlice::new);
    let mut slices: SmallVec<IoSlice<'_>, SEND_PARTS_MAX> = slices.collect();
    let mut unsent = &mut slices[..];
    IoSlice::advance_slices(&mut unsent, in_flight.sent_bytes as usize);
    while !unsent.is_empty() {
        let control = &mut SendAncillaryBuffer::default();
        let count = retry_on_intr(|| net::sendmsg(fd, unsent, control, SendFlags::NOSIGNAL))?;
        if count == 0 {
            return Err(Errno::IO);
        }
        in_flight.sent_bytes += u32::try_from(count).expect("at most the parts' length");
        IoSlice::advance_slices(&mut unsent, count);
    }
    Ok(Done::Bytes(in_flight.sent_bytes))
}
