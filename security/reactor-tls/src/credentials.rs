//! The identity, policy and counters that all reactors of a process share.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use trust::tls::DataPathConfig;
use trust::{Identity, Peer};

/// What a process demands of its new connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Whether a client refuses a server that does not speak TLS. A server always reports a plaintext client to its
    /// app, which decides.
    pub required: bool,
    /// Whether this end asks for encryption. A connection is encrypted if either end asks for it.
    pub encrypt: bool,
}

/// Totals since the start of the process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Handshakes that led to an encrypted connection.
    pub encrypted: u64,
    /// Handshakes that led to an authenticated connection without encryption.
    pub clear: u64,
    /// Accepted connections whose client did not use TLS.
    pub plaintext: u64,
    /// Handshakes with a server that does not speak TLS, while the policy allowed that.
    pub fallbacks: u64,
    /// Handshakes that failed, other than by a timeout.
    pub failures: u64,
    pub timeouts: u64,
    /// Encrypted connections that ended with a corrupt or invalid record.
    pub corrupt_records: u64,
    /// Changes of the key for sending.
    pub key_updates: u64,
}

/// The settings for one handshake.
#[derive(Clone)]
pub(crate) struct Settings {
    pub(crate) config: Arc<DataPathConfig>,
    pub(crate) policy: Policy,
    pub(crate) records_per_key: u64,
}

struct State {
    config: Option<Arc<DataPathConfig>>,
    policy: Policy,
    /// The highest revoked serial number of each UUID.
    revoked: BTreeMap<[u8; 16], u64>,
    records_per_key: u64,
    counters: Counters,
    last_failure: Option<String>,
}

struct Shared {
    has_identity: AtomicBool,
    /// Locked for handshakes, key updates and failures, but never for an ordinary send or receive.
    state: Mutex<State>,
}

/// A handle to the identity and the policy of a process. Clones share them, also across threads. A change applies to
/// later handshakes and leaves established connections alone.
#[derive(Clone)]
pub struct Credentials(Arc<Shared>);

impl Credentials {
    /// Creates credentials without an identity. The initial policy requires TLS and encryption.
    pub fn new() -> Self {
        Self(Arc::new(Shared {
            has_identity: AtomicBool::new(false),
            state: Mutex::new(State {
                config: None,
                policy: Policy {
                    required: true,
                    encrypt: true,
                },
                revoked: BTreeMap::new(),
                records_per_key: u64::MAX,
                counters: Counters::default(),
                last_failure: None,
            }),
        }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets or replaces the identity. From then on, [`reactor::Driver::secures`] is true.
    pub fn set_identity(&self, identity: &Identity) {
        let config = Arc::new(DataPathConfig::new(identity));
        self.state().config = Some(config);
        self.0.has_identity.store(true, Ordering::Release);
    }

    pub fn has_identity(&self) -> bool {
        self.0.has_identity.load(Ordering::Acquire)
    }

    pub fn set_policy(&self, policy: Policy) {
        self.state().policy = policy;
    }

    pub fn policy(&self) -> Policy {
        self.state().policy
    }

    /// Replaces the revocation list. Each entry is a UUID and the highest revoked serial number of its certificates.
    pub fn set_revoked(&self, revoked: impl IntoIterator<Item = ([u8; 16], u64)>) {
        let mut highest = BTreeMap::new();
        for (uuid, serial) in revoked {
            let entry = highest.entry(uuid).or_insert(serial);
            *entry = serial.max(*entry);
        }
        self.state().revoked = highest;
    }

    /// Makes new connections change their key after `records` records, if that is below the limit of the cipher. Tests
    /// use this to force key updates.
    pub fn set_records_per_key(&self, records: u64) {
        self.state().records_per_key = records;
    }

    pub fn counters(&self) -> Counters {
        self.state().counters
    }

    /// Returns the peer's address, the cause and the remedy of the most recent failure.
    pub fn last_failure(&self) -> Option<String> {
        self.state().last_failure.clone()
    }

    /// Returns the current settings, or `None` without an identity.
    pub(crate) fn settings(&self) -> Option<Settings> {
        let state = self.state();
        Some(Settings {
            config: state.config.clone()?,
            policy: state.policy,
            records_per_key: state.records_per_key,
        })
    }

    pub(crate) fn is_revoked(&self, peer: &Peer) -> bool {
        let state = self.state();
        let highest = state.revoked.get(peer.name.uuid.as_bytes());
        highest.is_some_and(|highest| peer.serial <= *highest)
    }

    pub(crate) fn count(&self, add: impl FnOnce(&mut Counters)) {
        add(&mut self.state().counters);
    }

    pub(crate) fn set_last_failure(&self, text: String) {
        self.state().last_failure = Some(text);
    }
}

impl Default for Credentials {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("has_identity", &self.has_identity())
            .field("policy", &self.policy())
            .finish_non_exhaustive()
    }
}
