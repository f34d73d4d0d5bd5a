//! The choice between the two drivers that use the kernel, for programs that make it at run time.

use crate::app::App;
use crate::arena::Arena;
use crate::counters::Counters;
use crate::driver::{
    Doorbell, Driver, FileInfo, Handle, Hangup, Op, OpId, OpenFile, TimerId, Token,
};
use crate::error::{Errno, SetupError};
use crate::poll::{PollConfig, PollDriver};
use crate::uring::{UringConfig, UringDriver};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::Path;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DriverKind {
    Uring,
    Poll,
}

/// A `uring` or a `poll` driver. The event loop passes the driver inside to the app, so the choice costs nothing per op.
#[derive(Debug)]
pub enum AnyDriver {
    Uring(Box<UringDriver>),
    Poll(Box<PollDriver>),
}

/// Evaluates an expression for the driver inside.
macro_rules! with_driver {
    ($any:expr, $driver:ident => $expression:expr) => {
        match $any {
            AnyDriver::Uring($driver) => $expression,
            AnyDriver::Poll($driver) => $expression,
        }
    };
}

impl AnyDriver {
    /// Creates a driver. The `poll` driver uses the limits and the arena of `config`, and ignores the rest.
    pub fn new(kind: DriverKind, config: UringConfig) -> Result<Self, SetupError> {
        Ok(match kind {
            DriverKind::Uring => Self::Uring(Box::new(UringDriver::new(config)?)),
            DriverKind::Poll => Self::Poll(Box::new(PollDriver::new(PollConfig {
                ops_max: config.ops_max,
                handles_max: config.handles_max,
                timers_max: config.timers_max,
                arena: config.arena,
                drain_ms: config.drain_ms,
            })?)),
        })
    }

    /// Creates a `uring` driver if this process can, and a `poll` driver otherwise.
    pub fn uring_or_poll(config: UringConfig) -> Result<Self, SetupError> {
        Self::new(DriverKind::Uring, config).or_else(|error| {
            tracing::debug!(%error, "using the poll driver");
            Self::new(DriverKind::Poll, config)
        })
    }

    /// Describes the driver for the startup log.
    pub fn description(&self) -> String {
        match self {
            Self::Uring(driver) => driver.features().to_string(),
            Self::Poll(_) => {
                "io = \"poll\": using epoll and worker threads, which is slower than io_uring"
                    .to_owned()
            }
        }
    }

    /// Runs the event loop until the app is finished, then cancels the ops in flight and delivers their completions.
    pub fn run(&mut self, app: &mut (impl App + ?Sized)) {
        with_driver!(self, driver => driver.run(app));
    }

    /// Runs one iteration of the event loop: sleeps until there are events, then delivers them.
    pub fn run_once(&mut self, app: &mut (impl App + ?Sized)) {
        with_driver!(self, driver => driver.run_once(app));
    }

    /// Returns the numbers of ops in flight and of open handles.
    #[cfg(test)]
    pub(crate) fn ops_and_handles(&self) -> (usize, usize) {
        with_driver!(self, driver => driver.ops_and_handles())
    }
}

impl Driver for AnyDriver {
    fn now_ns(&self) -> u64 {
        with_driver!(self, driver => driver.now_ns())
    }

    fn counters(&self) -> Counters {
        with_driver!(self, driver => driver.counters())
    }

    fn arena(&self) -> &Arena {
        with_driver!(self, driver => driver.arena())
    }

    fn submit(&mut self, token: Token, op: Op) -> OpId {
        with_driver!(self, driver => driver.submit(token, op))
    }

    fn cancel(&mut self, op: OpId) {
        with_driver!(self, driver => driver.cancel(op));
    }

    fn arm(&mut self, token: Token, at_ns: u64) -> TimerId {
        with_driver!(self, driver => driver.arm(token, at_ns))
    }

    fn disarm(&mut self, timer: TimerId) {
        with_driver!(self, driver => driver.disarm(timer));
    }

    fn listen(&mut self, at: SocketAddr) -> Result<Handle, SetupError> {
        with_driver!(self, driver => driver.listen(at))
    }

    fn local_addr(&self, handle: Handle) -> Option<SocketAddr> {
        with_driver!(self, driver => driver.local_addr(handle))
    }

    fn peer_addr(&self, socket: Handle) -> Option<SocketAddr> {
        with_driver!(self, driver => driver.peer_addr(socket))
    }

    fn open(&mut self, path: &Path, how: OpenFile) -> Result<(Handle, FileInfo), SetupError> {
        with_driver!(self, driver => driver.open(path, how))
    }

    fn size_bytes(&self, file: Handle) -> Result<u64, Errno> {
        with_driver!(self, driver => driver.size_bytes(file))
    }

    fn adopt(&mut self, fd: OwnedFd) -> Result<Handle, SetupError> {
        with_driver!(self, driver => driver.adopt(fd))
    }

    fn peer_pid(&self, socket: Handle) -> Option<u32> {
        with_driver!(self, driver => driver.peer_pid(socket))
    }

    fn peer_hangup(&self, socket: Handle) -> Hangup {
        with_driver!(self, driver => driver.peer_hangup(socket))
    }

    fn doorbell(&mut self, token: Token) -> Result<Doorbell, SetupError> {
        with_driver!(self, driver => driver.doorbell(token))
    }

    fn duplicate(&self, socket: Handle) -> Result<OwnedFd, Errno> {
        with_driver!(self, driver => driver.duplicate(socket))
    }
}
