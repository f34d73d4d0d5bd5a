//! Resolves the DNS names of metad's members, and keeps their last addresses, so that a slow or dead name server
//! prevents neither an election nor the search for the new leader.
//!
//! Every connection to a name starts a lookup. If the answer is late or is an error, the last addresses are dialled
//! while the lookup continues. A process has one resolver, which all its clients and Raft connections share.

mod address_file;

use address_file::AddressFile;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::Path;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

/// How long a connection waits for a lookup before it uses the last addresses. A working name server therefore
/// decides, even if another program now listens at an old address.
const HEAD_START: Duration = Duration::from_millis(100);
/// How long an address may stay silent before the next one is dialled too.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(50);
/// The age at which [`Resolver::refresh`] repeats a lookup that succeeded.
const REFRESH_AFTER: Duration = Duration::from_secs(60);
/// The age at which it repeats one that failed.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// The maximum number of names. A further name replaces the one with the oldest lookup.
const NAMES_MAX: usize = 64;
/// The maximum number of addresses that are kept for a name.
const ADDRESSES_MAX: usize = 16;

pub(crate) static RESOLVER: LazyLock<Arc<Resolver>> =
    LazyLock::new(|| Resolver::new(HEAD_START, |name| Ok(name.to_socket_addrs()?.collect())));

/// Reads the addresses that an earlier process saved in a daemon's data directory, and saves all changes there.
pub fn save_addresses_in(data_dir: &Path) {
    RESOLVER.save_addresses_in(data_dir);
}

/// Returns the addresses of a `host:port`. If its lookup fails or times out, returns the last known ones, if any.
pub async fn resolve(address: &str, timeout: Duration) -> Vec<SocketAddr> {
    if let Ok(socket) = address.parse() {
        return vec![socket];
    }
    let (mut answers, last, asked_at) = RESOLVER.start_lookup(address, Instant::now());
    match timeout_at(asked_at + timeout, answers.changed()).await {
        Ok(_) => answers.borrow().sockets.clone(),
        Err(_) => last.sockets,
    }
}

/// What the finished lookups of a name have found.
#[derive(Clone, Debug, Default)]
struct Answer {
    /// The result of the last lookup that succeeded.
    sockets: Vec<SocketAddr>,
    /// Why the last lookup failed, if it did.
    error: Option<String>,
    /// The last lookup outlasted its head start, so the next one gets none.
    was_slow: bool,
}

#[derive(Default)]
struct Name {
    /// Changes at the end of each lookup.
    answer: watch::Sender<Answer>,
    /// When the last lookup began.
    asked_at: Option<Instant>,
    is_pending: bool,
}

type Lookup = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

pub(crate) struct Resolver {
    lookup: Box<Lookup>,
    head_start: Duration,
    /// The keys have the form `host:port`.
    names: Mutex<BTreeMap<String, Name>>,
    /// Locked before `names`, and during a write, for which no connection waits.
    file: Mutex<Option<AddressFile>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Resolver {
    fn new(
        head_start: Duration,
        lookup: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            lookup: Box::new(lookup),
            head_start,
            names: Mutex::default(),
            file: Mutex::default(),
        })
    }

    fn save_addresses_in(&self, data_dir: &Path) {
        let file = AddressFile::open(data_dir);
        for (name, sockets) in file.saved().iter().take(NAMES_MAX) {
            let answer = watch::Sender::new(Answer {
                sockets: sockets.iter().copied().take(ADDRESSES_MAX).collect(),
                ..Answer::default()
            });
            lock(&self.names).entry(name.clone()).or_insert(Name {
                answer,
                ..Name::default()
            });
        }
        *lock(&self.file) = Some(file);
    }

    /// Connects to a `host:port`. The caller sets the timeout; a lookup outlives it, and serves the next attempt.
    pub(crate) async fn connect(self: &Arc<Self>, address: &str) -> io::Result<TcpStream> {
        if let Ok(socket) = address.parse::<SocketAddr>() {
            return TcpStream::connect(socket).await;
        }
        let (mut answers, last, asked_at) = self.start_lookup(address, Instant::now());
        if last.sockets.is_empty() {
            answers.changed().await.map_err(io::Error::other)?;
        } else if !last.was_slow
            && timeout_at(asked_at + self.head_start, answers.changed())
                .await
                .is_err()
        {
            tracing::debug!(address, "DNS is slow; dialling the last known addresses");
        }
        let known = answers.borrow_and_update().clone();
        let at_new_address = async {
            answers.changed().await.ok()?;
            let mut new = answers.borrow().sockets.clone();
            new.retain(|socket| !known.sockets.contains(socket));
            connect_to_any(&new).await.ok()
        };
        let connected = tokio::select! {
            connected = connect_to_any(&known.sockets) => connected,
            Some(stream) = at_new_address => Ok(stream),
        };
        connected.map_err(|error| self.explain(address, error))
    }

    /// Adds the state of DNS to the error of a connection, unless the last lookup has succeeded.
    pub(crate) fn explain(&self, address: &str, error: io::Error) -> io::Error {
        let names = lock(&self.names);
        // Callers recognize a firewall's rejection by its OS error, which a new message would lose.
        let is_rejected = error.kind() == io::ErrorKind::PermissionDenied;
        let Some(name) = names.get(address).filter(|_| !is_rejected) else {
            return error;
        };
        let answer = name.answer.borrow();
        let dns = match &answer.error {
            Some(reason) => format!("DNS does not resolve the name ({reason})"),
            None if name.is_pending => "DNS has not answered".to_owned(),
            None => return error,
        };
        let text = match answer.sockets.first() {
            Some(socket) => format!("{error} at its last known address {socket}, and {dns}"),
            None => format!("{dns}; check the name, and the name servers in /etc/resolv.conf"),
        };
        io::Error::new(error.kind(), text)
    }

    /// Looks a name up in the background unless that was done recently, so that its addresses are known before they
    /// are needed.
    pub(crate) fn refresh(self: &Arc<Self>, address: &str, now: Instant) {
        let is_recent = |name: &Name| {
            let has_failed = name.answer.borrow().error.is_some();
            let age_max = if has_failed {
                RETRY_AFTER
            } else {
                REFRESH_AFTER
            };
            name.asked_at.is_some_and(|at| now < at + age_max)
        };
        if address.parse::<SocketAddr>().is_err()
            && !lock(&self.names).get(address).is_some_and(is_recent)
        {
            self.start_lookup(address, now);
        }
    }

    /// Starts a lookup unless one is running. Returns a channel that changes when it ends, the answer before it, and
    /// when it began.
    fn start_lookup(
        self: &Arc<Self>,
        address: &str,
        now: Instant,
    ) -> (watch::Receiver<Answer>, Answer, Instant) {
        let mut names = lock(&self.names);
        if names.len() >= NAMES_MAX && !names.contains_key(address) {
            let oldest = names.iter().min_by_key(|(_, name)| name.asked_at);
            let oldest = oldest.expect("the table is full").0.clone();
            names.remove(&oldest);
        }
        let name = names.entry(address.to_owned()).or_default();
        let (answers, last) = (name.answer.subscribe(), name.answer.borrow().clone());
        if name.is_pending {
            return (answers, last, name.asked_at.unwrap_or(now));
        }
        (name.is_pending, name.asked_at) = (true, Some(now));
        drop(names);
        // A lookup cannot be cancelled. On tokio's blocking pool, it would delay the exit of the process.
        let (this, owned) = (Arc::clone(self), address.to_owned());
        let thread = std::thread::Builder::new()
            .name("dns".into())
            .spawn(move || {
                this.record(&owned, (this.lookup)(&owned));
                this.save();
            });
        if let Err(error) = thread {
            self.record(address, Err(error));
        }
        (answers, last, now)
    }

    fn record(&self, address: &str, found: io::Result<Vec<SocketAddr>>) {
        let mut names = lock(&self.names);
        let Some(name) = names.get_mut(address) else {
            return;
        };
        let mut answer = name.answer.borrow().clone();
        answer.was_slow = name
            .asked_at
            .is_some_and(|at| at.elapsed() > self.head_start);
        match found {
            Ok(mut sockets) => {
                sockets.truncate(ADDRESSES_MAX);
                (answer.sockets, answer.error) = (sockets, None);
            }
            Err(error) => {
                if answer.error.is_none() && !answer.sockets.is_empty() {
                    tracing::warn!(address, %error, "DNS does not resolve a member of metad; using its last known address");
                }
                answer.error = Some(error.to_string());
            }
        }
        name.is_pending = false;
        name.answer.send_replace(answer);
    }

    fn save(&self) {
        if let Some(file) = &mut *lock(&self.file) {
            let sockets = |name: &Name| name.answer.borrow().sockets.iter().copied().collect();
            let all = lock(&self.names)
                .iter()
                .map(|(address, name)| (address.clone(), sockets(name)))
                .collect();
            file.save(all);
        }
    }
}

/// Dials the addresses in order, without waiting for a silent one. Returns the first connection, or the last error.
async fn connect_to_any(sockets: &[SocketAddr]) -> io::Result<TcpStream> {
    let mut error = io::Error::other("the name has no address");
    let mut attempts = FuturesUnordered::new();
    let mut untried = sockets.iter().copied();
    loop {
        attempts.extend(untried.next().map(TcpStream::connect));
        tokio::select! {
            ended = attempts.next() => match ended {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(failure)) => error = failure,
                None => return Err(error),
            },
            () = sleep(NEXT_ADDRESS_DELAY), if untried.len() > 0 => {}
        }
    }
}

#[cfg(test)]
mod test;
