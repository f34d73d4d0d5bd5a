//! The state that the `poll` driver keeps for each open socket and file, and for each op in flight.

use super::file_call::FileTarget;
use super::workers::Workers;
use crate::driver::{Handle, Op, Token};
use crate::error::Errno;
use crate::slab::{Key, Slab};
use std::collections::VecDeque;
use std::os::fd::OwnedFd;

/// The epoll tokens of the doorbells' eventfd and of the timerfd. A socket's token is its handle, whose index is never
/// `u32::MAX`.
pub(super) const WAKER_TOKEN: mio::Token = mio::Token(usize::MAX);
pub(super) const TIMER_TOKEN: mio::Token = mio::Token(u32::MAX as usize);

pub(super) fn token_of(handle: Handle) -> mio::Token {
    mio::Token(usize::try_from(key_of(handle).to_u64()).expect("64-bit host"))
}

pub(super) const fn handle_of_token(token: mio::Token) -> Handle {
    handle_of_key(Key::from_u64(token.0 as u64))
}

const fn key_of(handle: Handle) -> Key {
    Key {
        index: handle.index,
        generation: handle.generation,
    }
}

const fn handle_of_key(key: Key) -> Handle {
    Handle {
        index: key.index,
        generation: key.generation,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OpState {
    /// The op waits for this socket to become ready.
    OnSocket(Handle),
    /// The op is queued for a worker thread of this file, or the thread is using its buffer.
    OnFile(Handle),
    /// A close that waits for the running calls on its file.
    Closing,
    /// Nothing uses the op. It is being submitted, or its result waits for delivery.
    Ready,
}

pub(super) struct InFlightOp {
    pub(super) token: Token,
    pub(super) op: Op,
    pub(super) state: OpState,
    /// Whether the op has set its socket's `sending`.
    pub(super) is_current_send: bool,
    /// The bytes of a send that the kernel has accepted so far.
    pub(super) sent_bytes: u32,
}

/// A connected socket, a connecting socket or a listener.
///
/// epoll reports only changes, so `readable` and `writable` remember an event until a call returns `EAGAIN`.
#[derive(Default)]
pub(super) struct Socket {
    pub(super) readable: bool,
    pub(super) writable: bool,
    /// The receives or accepts that wait, oldest first.
    pub(super) readers: VecDeque<Key>,
    /// The send or connect that waits.
    pub(super) writer: Option<Key>,
    /// Whether a send is in flight, from its submission until its completion is delivered.
    pub(super) sending: bool,
}

pub(super) struct File {
    pub(super) target: FileTarget,
    /// On tmpfs, a read or write is a memory copy, which takes less time than a handover to a worker thread.
    pub(super) is_in_memory: bool,
    pub(super) workers: Workers,
    /// The number of ops in the state `OnFile`.
    pub(super) calls: u32,
    /// The `Op::Close` that completes after the last call.
    pub(super) closing: Option<Key>,
}

pub(super) enum Kind {
    Socket(Socket),
    File(File),
}

pub(super) struct Open {
    pub(super) fd: OwnedFd,
    pub(super) kind: Kind,
}

pub(super) struct Handles(pub(super) Slab<Open>);

impl Handles {
    pub(super) fn insert(&mut self, fd: OwnedFd, kind: Kind) -> Result<Handle, Errno> {
        let key = self.0.insert(Open { fd, kind });
        key.map(handle_of_key).map_err(|_| Errno::TOO_MANY_HANDLES)
    }

    pub(super) fn remove(&mut self, handle: Handle) -> Open {
        self.0.remove(key_of(handle)).expect("open until now")
    }

    pub(super) fn get(&self, handle: Handle) -> Option<&Open> {
        self.0.get(key_of(handle))
    }

    pub(super) fn socket(&mut self, handle: Handle) -> Result<&mut Socket, Errno> {
        match self.0.get_mut(key_of(handle)).map(|open| &mut open.kind) {
            Some(Kind::Socket(socket)) => Ok(socket),
            Some(Kind::File(_)) => Err(Errno(libc::ENOTSOCK)),
            None => Err(Errno::BAD_HANDLE),
        }
    }

    pub(super) fn file(&mut self, handle: Handle) -> Result<&mut File, Errno> {
        match self.0.get_mut(key_of(handle)).map(|open| &mut open.kind) {
            Some(Kind::File(file)) => Ok(file),
            Some(Kind::Socket(_)) => Err(Errno(libc::ESPIPE)),
            None => Err(Errno::BAD_HANDLE),
        }
    }
}
