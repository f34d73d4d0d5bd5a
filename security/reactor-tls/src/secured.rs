//! The wrapper around an app, and the driver that the app sees.

use crate::credentials::Credentials;
use crate::output::Offload;
use crate::sockets::Sockets;
use crate::token::{OWNER, WAKE_UP};
use reactor::offload::Workers;
use reactor::{
    App, Arena, Completion, Counters, Doorbell, Driver, Errno, Event, FileInfo, Handle, Hangup, Op,
    OpId, OpenFile, SetupError, TimerId, Token,
};
use std::fmt;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::Path;

/// How many completions one delivery may add to itself. The rest wait, so that an app that retries every failure cannot
/// starve the event loop.
const FOLLOW_UPS_MAX: usize = 64;

/// An app whose driver implements [`Op::Secure`]. Run it in place of the app.
///
/// The app must reach the driver only through this wrapper. An op that bypasses it is not encrypted.
pub struct Secured<A> {
    app: A,
    pub(crate) sockets: Sockets,
}

impl<A: App> Secured<A> {
    pub fn new(app: A, credentials: Credentials) -> Self {
        Self {
            app,
            sockets: Sockets::new(credentials),
        }
    }

    /// Wraps an app that needs the driver in its constructor.
    pub fn start(
        io: &mut dyn Driver,
        credentials: Credentials,
        make: impl FnOnce(&mut dyn Driver) -> A,
    ) -> Self {
        let mut sockets = Sockets::new(credentials);
        let app = make(&mut SecuredDriver::new(io, &mut sockets));
        sockets.prepare_to_sleep(io);
        Self { app, sockets }
    }

    /// Lets worker threads encrypt the long sends.
    pub fn encrypt_on(&mut self, io: &mut dyn Driver, workers: Workers) -> Result<(), SetupError> {
        let doorbell = io.doorbell(WAKE_UP)?;
        self.sockets.shared.offload = Some(Offload { workers, doorbell });
        Ok(())
    }

    /// Calls the app with its driver from outside of the event loop.
    pub fn with_io<R>(
        &mut self,
        io: &mut dyn Driver,
        call: impl FnOnce(&mut A, &mut dyn Driver) -> R,
    ) -> R {
        let result = call(
            &mut self.app,
            &mut SecuredDriver::new(io, &mut self.sockets),
        );
        self.sockets.prepare_to_sleep(io);
        result
    }

    pub const fn app(&self) -> &A {
        &self.app
    }

    pub const fn app_mut(&mut self) -> &mut A {
        &mut self.app
    }

    pub fn into_app(self) -> A {
        self.app
    }

    /// Delivers the wrapper's completions, and those that the app causes meanwhile, such as a receive of buffered
    /// plaintext.
    fn deliver(&mut self, io: &mut dyn Driver) {
        for _ in 0..self.sockets.shared.ready.len() + FOLLOW_UPS_MAX {
            let Some(completion) = self.sockets.shared.ready.pop_front() else {
                break;
            };
            let mut io = SecuredDriver::new(io, &mut self.sockets);
            self.app.on_completion(&mut io, completion);
        }
    }
}

impl<A: App> App for Secured<A> {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        if completion.token.owner == OWNER {
            self.sockets.on_completion(io, completion);
        } else if let Event::Op {
            op: Op::Close { .. },
            ..
        } = completion.event
        {
            // A close completes after the other ops on its handle, which may still be queued.
            self.sockets.shared.ready.push_back(completion);
        } else {
            let mut io = SecuredDriver::new(io, &mut self.sockets);
            self.app.on_completion(&mut io, completion);
        }
        self.deliver(io);
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver) {
        self.sockets.run_handshakes(io);
        self.deliver(io);
        self.with_io(io, A::on_iteration_end);
        if self.sockets.has_waiting_ops() && self.app.is_finished() {
            self.sockets.cancel_waiting_ops(io);
            self.sockets.prepare_to_sleep(io);
        }
    }

    fn is_finished(&self) -> bool {
        self.app.is_finished() && !self.sockets.has_waiting_ops()
    }
}

impl<A: fmt::Debug> fmt::Debug for Secured<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secured")
            .field("app", &self.app)
            .finish_non_exhaustive()
    }
}

struct SecuredDriver<'a> {
    inner: &'a mut dyn Driver,
    sockets: &'a mut Sockets,
}

impl<'a> SecuredDriver<'a> {
    #[inline]
    fn new(inner: &'a mut dyn Driver, sockets: &'a mut Sockets) -> Self {
        Self { inner, sockets }
    }
}

impl Driver for SecuredDriver<'_> {
    fn submit(&mut self, token: Token, op: Op) -> OpId {
        self.sockets.submit(self.inner, token, op)
    }

    fn cancel(&mut self, op: OpId) {
        self.sockets.cancel(self.inner, op);
    }

    fn secures(&self) -> bool {
        self.sockets.shared.credentials.has_identity()
    }

    fn duplicate(&self, socket: Handle) -> Result<OwnedFd, Errno> {
        match self.sockets.find(socket) {
            // The keys and the buffered bytes would not move with the descriptor.
            Some(_) => Err(Errno::NOT_SUPPORTED),
            None => self.inner.duplicate(socket),
        }
    }

    fn now_ns(&self) -> u64 {
        self.inner.now_ns()
    }

    fn counters(&self) -> Counters {
        self.inner.counters()
    }

    fn arena(&self) -> &Arena {
        self.inner.arena()
    }

    fn arm(&mut self, token: Token, at_ns: u64) -> TimerId {
        self.inner.arm(token, at_ns)
    }

    fn disarm(&mut self, timer: TimerId) {
        self.inner.disarm(timer);
    }

    fn listen(&mut self, at: SocketAddr) -> Result<Handle, SetupError> {
        self.inner.listen(at)
    }

    fn local_addr(&self, handle: Handle) -> Option<SocketAddr> {
        self.inner.local_addr(handle)
    }

    fn peer_addr(&self, socket: Handle) -> Option<SocketAddr> {
        self.inner.peer_addr(socket)
    }

    fn open(&mut self, path: &Path, how: OpenFile) -> Result<(Handle, FileInfo), SetupError> {
        self.inner.open(path, how)
    }

    fn size_bytes(&self, file: Handle) -> Result<u64, Errno> {
        self.inner.size_bytes(file)
    }

    fn adopt(&mut self, fd: OwnedFd) -> Result<Handle, SetupError> {
        self.inner.adopt(fd)
    }

    fn peer_pid(&self, socket: Handle) -> Option<u32> {
        self.inner.peer_pid(socket)
    }

    fn peer_hangup(&self, socket: Handle) -> Hangup {
        self.inner.peer_hangup(socket)
    }

    fn doorbell(&mut self, token: Token) -> Result<Doorbell, SetupError> {
        self.inner.doorbell(token)
    }
}
