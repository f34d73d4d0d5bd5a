//! Wraps the driver of a store, to count the disk operations that run in turn, and to present a file as a disk without
//! a volatile write cache.

use reactor::{
    Arena, Counters, Doorbell, Driver, Errno, FileInfo, Handle, Op, OpId, OpenFile, SetupError,
    TimerId, Token,
};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::Path;

pub(super) struct ObservedDisk {
    /// Without a cache, the store sends no flush, and a durable write is an ordinary one.
    has_cache: bool,
    /// The length of the longest chain of completed operations, of which each began after the previous one had ended.
    pub(super) steps: u64,
    /// The value of `steps` when each operation in flight began.
    in_flight: BTreeMap<Token, u64>,
}

impl ObservedDisk {
    pub(super) const fn new(has_cache: bool) -> Self {
        Self {
            has_cache,
            steps: 0,
            in_flight: BTreeMap::new(),
        }
    }

    pub(super) fn on_completion(&mut self, token: Token) {
        if let Some(began) = self.in_flight.remove(&token) {
            self.steps = self.steps.max(began + 1);
        }
    }
}

/// Calls `work` with a driver that reports to the disk, if there is one.
pub(super) fn observe<T>(
    disk: &mut Option<ObservedDisk>,
    io: &mut dyn Driver,
    work: impl FnOnce(&mut dyn Driver) -> T,
) -> T {
    match disk {
        Some(disk) => work(&mut Observer { disk, io }),
        None => work(io),
    }
}

struct Observer<'a> {
    disk: &'a mut ObservedDisk,
    io: &'a mut dyn Driver,
}

impl Driver for Observer<'_> {
    fn submit(&mut self, token: Token, mut op: Op) -> OpId {
        if let Op::Write { durable, .. } = &mut op {
            *durable &= self.disk.has_cache;
        }
        self.disk.in_flight.insert(token, self.disk.steps);
        self.io.submit(token, op)
    }

    fn open(&mut self, path: &Path, how: OpenFile) -> Result<(Handle, FileInfo), SetupError> {
        let (file, mut info) = self.io.open(path, how)?;
        info.volatile_cache = self.disk.has_cache;
        Ok((file, info))
    }

    fn now_ns(&self) -> u64 {
        self.io.now_ns()
    }

    fn counters(&self) -> Counters {
        self.io.counters()
    }

    fn arena(&self) -> &Arena {
        self.io.arena()
    }

    fn cancel(&mut self, op: OpId) {
        self.io.cancel(op);
    }

    fn arm(&mut self, token: Token, at_ns: u64) -> TimerId {
        self.io.arm(token, at_ns)
    }

    fn disarm(&mut self, timer: TimerId) {
        self.io.disarm(timer);
    }

    fn listen(&mut self, at: SocketAddr) -> Result<Handle, SetupError> {
        self.io.listen(at)
    }

    fn local_addr(&self, handle: Handle) -> Option<SocketAddr> {
        self.io.local_addr(handle)
    }

    fn size_bytes(&self, file: Handle) -> Result<u64, Errno> {
        self.io.size_bytes(file)
    }

    fn adopt(&mut self, fd: OwnedFd) -> Result<Handle, SetupError> {
        self.io.adopt(fd)
    }

    fn doorbell(&mut self, token: Token) -> Result<Doorbell, SetupError> {
        self.io.doorbell(token)
    }
}
