//! The lifecycle of an op in the `poll` driver: submission, completion and cancellation, and the ops on files.

use super::PollDriver;
use super::file_call::{FileCall, FileTarget};
use super::handles::{File, Kind, OpState};
use super::workers::Workers;
use crate::driver::{Completion, Done, Event, FileInfo, Handle, Op};
use crate::error::Errno;
use crate::file;
use crate::slab::Key;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

impl PollDriver {
    /// Starts a new op. If this returns an error, the op completes with that error.
    pub(super) fn start(&mut self, key: Key) -> Result<(), Errno> {
        match self.ops.get(key).expect("just inserted").op {
            Op::Close { handle, reset } => self.start_close(key, handle, reset),
            _ if self.draining => Err(Errno::CANCELED),
            Op::Connect { to } => self.start_connect(key, to),
            Op::Accept { listener: socket } | Op::Recv { socket, .. } => {
                self.start_reader(key, socket)
            }
            Op::Send { socket, .. } => self.start_send(key, socket),
            Op::Read { file, .. }
            | Op::Write { file, .. }
            | Op::Flush { file }
            | Op::Discard { file, .. } => self.start_call(key, file),
            Op::Secure { .. } | Op::Command { .. } => Err(Errno::NOT_SUPPORTED),
        }
    }

    /// Queues the result of an op that no socket and no worker thread refers to any longer.
    pub(super) fn set_result(&mut self, key: Key, result: Result<Done, Errno>) {
        self.set_state(key, OpState::Ready);
        self.ready.push_back((key, result));
    }

    pub(super) fn set_state(&mut self, key: Key, state: OpState) {
        self.ops.get_mut(key).expect("in flight").state = state;
    }

    /// Removes an op from the slab and builds its completion.
    pub(super) fn retire(&mut self, key: Key, result: Result<Done, Errno>) -> Completion {
        let in_flight = self.ops.remove(key).expect("an op is retired once");
        assert_eq!(in_flight.state, OpState::Ready);
        if let Op::Send { socket, .. } = in_flight.op
            && in_flight.is_current_send
            && let Ok(socket) = self.handles.socket(socket)
        {
            socket.sending = false;
        }
        Completion {
            token: in_flight.token,
            event: Event::Op {
                op: in_flight.op,
                result,
            },
        }
    }

    pub(super) fn cancel_key(&mut self, key: Key) {
        match self.ops.get(key).map(|in_flight| in_flight.state) {
            Some(OpState::OnSocket(handle)) => self.cancel_on_socket(key, handle),
            Some(OpState::OnFile(handle)) => {
                let file = self.handles.file(handle).expect("open while it has calls");
                // A running call cannot be interrupted. It completes with its own result.
                if file.workers.withdraw(key) {
                    self.finish_call(key, Err(Errno::CANCELED));
                }
            }
            Some(OpState::Closing | OpState::Ready) | None => {}
        }
    }

    fn start_close(&mut self, key: Key, handle: Handle, reset: bool) -> Result<(), Errno> {
        if self.handles.socket(handle).is_ok() {
            self.close_socket(handle, reset);
            self.set_result(key, Ok(Done::Nothing));
            return Ok(());
        }
        let file = self.handles.file(handle)?;
        if file.closing.is_some() {
            return Err(Errno::BAD_HANDLE);
        }
        for queued in file.workers.withdraw_all() {
            self.finish_call(queued, Err(Errno::CANCELED));
        }
        self.handles.file(handle).expect("just found").closing = Some(key);
        self.set_state(key, OpState::Closing);
        self.close_file_if_unused(handle);
        Ok(())
    }

    pub(super) fn add_file(&mut self, fd: OwnedFd, info: &FileInfo) -> Result<Handle, Errno> {
        let file = File {
            target: FileTarget {
                fd: fd.as_raw_fd(),
                kind: info.kind,
                direct: info.direct,
            },
            is_in_memory: file::is_on_tmpfs(fd.as_fd(), info.kind)?,
            workers: Workers::start(self.call_results.clone())?,
            calls: 0,
            closing: None,
        };
        self.handles.insert(fd, Kind::File(file))
    }

    fn start_call(&mut self, key: Key, handle: Handle) -> Result<(), Errno> {
        let file = self.handles.file(handle)?;
        if file.closing.is_some() {
            return Err(Errno::BAD_HANDLE);
        }
        let in_flight = self.ops.get_mut(key).expect("just inserted");
        // SAFETY: the call is made or withdrawn before `finish_call` or `set_result` runs for this op. Until then the
        // slab keeps the op and never touches its window, and `calls` keeps the file open. If the driver is dropped
        // first, it leaks both (see `shutdown`).
        let call = unsafe { FileCall::new(file.target, &mut in_flight.op) };
        if file.is_in_memory && !matches!(in_flight.op, Op::Discard { .. }) {
            self.set_result(key, call.run());
        } else {
            in_flight.state = OpState::OnFile(handle);
            file.calls += 1;
            file.workers.push(key, call);
        }
        Ok(())
    }

    /// Records the result of a call that has returned or was withdrawn, and finishes a close that was waiting for it.
    pub(super) fn finish_call(&mut self, key: Key, result: Result<Done, Errno>) {
        let Some(OpState::OnFile(handle)) = self.ops.get(key).map(|op| op.state) else {
            unreachable!("a call ends once")
        };
        self.set_result(key, result);
        let file = self.handles.file(handle).expect("open while it has calls");
        file.calls -= 1;
        self.close_file_if_unused(handle);
    }

    fn close_file_if_unused(&mut self, handle: Handle) {
        let file = self.handles.file(handle).expect("open until now");
        if let (Some(close), 0) = (file.closing, file.calls) {
            drop(self.handles.remove(handle));
            self.set_result(close, Ok(Done::Nothing));
        }
    }
}
