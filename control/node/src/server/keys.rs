//! A member's cluster keys, and what follows from them and from the replicated state: its TLS configurations, and
//! whether it accepts plaintext.

use super::config::{NodeConfig, StartError};
use crate::raft::dialer::Dialer;
use control_api::client::Credentials;
use control_api::key_files::{KeyFileError, read_key_ring, write_key_ring};
use control_state::{KeyId, SecurityMode, State};
use std::cell::{Cell, RefCell};
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::{Mutex, watch};
use trust::{KeyRing, Name, tls};
use uuid::Uuid;

/// The name under which the member's dashboard reads listings.
const DASHBOARD: Name = Name {
    role: trust::Role::Viewer,
    uuid: Uuid::nil(),
};

pub(super) fn ids_of(ring: &KeyRing) -> Vec<KeyId> {
    ring.ids().into_iter().map(|id| KeyId(id.0)).collect()
}

/// Returns a dialer that only asks whether other members are running, before a recovery or a restore.
pub(super) fn offline_dialer(config: &NodeConfig) -> Result<Dialer, StartError> {
    let ring = read_key_ring(&config.cluster_key_path())?;
    Ok(ring.map_or_else(Dialer::default, |ring| dialer_of(&ring, true)))
}

pub(super) fn dialer_of(ring: &KeyRing, accepts_plaintext: bool) -> Dialer {
    let (dialer, identity) = (Dialer::default(), ring.identity(Name::METAD));
    dialer.set(Credentials::of_member(&identity, accepts_plaintext));
    dialer
}

/// Returns whether a member accepts plaintext. A member that has a key but no state yet either creates a cluster that
/// requires TLS, or does not know yet what its cluster requires.
fn is_plaintext_acceptable(has_key: bool, state: &State) -> bool {
    state.security().mode != SecurityMode::Required && (!has_key || state.cluster.is_some())
}

/// The keys that are in use: those of the file, except the old key of a finished rotation.
struct Active {
    ring: KeyRing,
    server: Arc<rustls::ServerConfig>,
    dashboard: Credentials,
}

pub(super) struct Keys {
    path: PathBuf,
    allows_plaintext: bool,
    /// The last valid contents of the file. They are kept if the file disappears, so that TLS never stops.
    stored: RefCell<Option<KeyRing>>,
    /// Serializes reading and writing the file.
    file_lock: Mutex<()>,
    active: RefCell<Option<Active>>,
    accepts_plaintext: Cell<bool>,
    pub(super) dialer: Dialer,
    /// Signals that a connection may no longer be acceptable, or that daemons may need new certificates.
    pub(super) changed: watch::Sender<u64>,
    /// The key that this member, as the leader, has found on every member.
    pub(super) on_all_members: Cell<Option<KeyId>>,
    /// The last term in which this member, as the leader, has confirmed that it knows all earlier revocations.
    pub(super) confirmed_term: Cell<Option<u64>>,
    /// Set when another member has tried to connect over TLS.
    pub(super) is_wanted: Cell<bool>,
    /// Serializes the beginning of rotations.
    pub(super) rotating: Mutex<()>,
    /// The last error about the file, which has been logged.
    problem: RefCell<String>,
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} in {}", self.ids(), self.path.display())
    }
}

impl Keys {
    /// Reads the file, if there is one. The keys are used after the first [`Self::refresh`].
    pub(super) fn open(config: &NodeConfig) -> Result<Self, KeyFileError> {
        let path = config.cluster_key_path();
        Ok(Self {
            stored: RefCell::new(read_key_ring(&path)?),
            path,
            allows_plaintext: config.allows_plaintext,
            file_lock: Mutex::new(()),
            active: RefCell::default(),
            accepts_plaintext: Cell::new(false),
            dialer: Dialer::default(),
            changed: watch::Sender::new(0),
            on_all_members: Cell::new(None),
            confirmed_term: Cell::new(None),
            is_wanted: Cell::new(false),
            rotating: Mutex::new(()),
            problem: RefCell::default(),
        })
    }

    /// Brings the configurations up to date. A member that `is_behind` the leader does not begin to accept plaintext,
    /// because it may be replaying the entries from before TLS was required.
    pub(super) fn refresh(&self, state: &State, is_behind: bool) {
        let ring = self.stored.borrow().clone().map(|ring| {
            match state.security().keys == [KeyId(ring.newest().0)] {
                true => ring.newest_only(),
                false => ring,
            }
        });
        let accepted = self.accepts_plaintext.get();
        let accepts = self.allows_plaintext
            && is_plaintext_acceptable(ring.is_some(), state)
            && (accepted || !is_behind);
        if accepts == accepted && ring.as_ref().map(ids_of).unwrap_or_default() == self.ids() {
            return;
        }
        self.accepts_plaintext.set(accepts);
        if let Some(ring) = ring {
            let keys: Vec<String> = ring.ids().iter().map(ToString::to_string).collect();
            tracing::info!(
                keys = keys.join(","),
                accepts_plaintext = accepts,
                "accepting TLS"
            );
            let member = ring.identity(Name::METAD);
            self.dialer.set(Credentials::of_member(&member, accepts));
            let dashboard = Credentials::new(tls::client_config(&ring.identity(DASHBOARD)));
            self.active.replace(Some(Active {
                server: tls::server_config(&ring),
                dashboard: if accepts {
                    dashboard.or_plaintext()
                } else {
                    dashboard
                },
                ring,
            }));
        }
        self.notify();
    }

    pub(super) fn notify(&self) {
        self.changed.send_modify(|version| *version += 1);
    }

    pub(super) const fn accepts_plaintext(&self) -> bool {
        self.accepts_plaintext.get()
    }

    pub(super) fn exist(&self) -> bool {
        self.active.borrow().is_some()
    }

    fn with_active<T>(&self, read: impl FnOnce(&Active) -> T) -> Option<T> {
        self.active.borrow().as_ref().map(read)
    }

    /// Returns the IDs of the keys in use, oldest first.
    pub(super) fn ids(&self) -> Vec<KeyId> {
        self.with_active(|active| ids_of(&active.ring))
            .unwrap_or_default()
    }

    pub(super) fn ring(&self) -> Option<KeyRing> {
        self.with_active(|active| active.ring.clone())
    }

    /// Returns exactly the keys that the state lists, or `None` if this member lacks one. A new key signs nothing until
    /// every member has it and the rotation has begun.
    pub(super) fn signing_ring(&self, state: &State) -> Option<KeyRing> {
        let listed = &state.security().keys;
        let ids: Vec<_> = listed.iter().map(|id| trust::KeyId(id.0)).collect();
        self.ring()?.only(&ids).filter(|ring| ring.ids() == ids)
    }

    pub(super) fn server_config(&self) -> Option<Arc<rustls::ServerConfig>> {
        self.with_active(|active| Arc::clone(&active.server))
    }

    pub(super) fn dashboard_credentials(&self) -> Option<Credentials> {
        self.with_active(|active| active.dashboard.clone())
    }

    /// Reads the file again, on another thread because the disk may hang. An error is logged once.
    pub(super) async fn reload(&self) {
        let _alone = self.file_lock.lock().await;
        let path = self.path.clone();
        let problem = match on_thread(move || read_key_ring(&path)).await {
            Ok(None) if self.stored.borrow().is_some() => format!(
                "{} has disappeared; restore it before this member restarts",
                self.path.display()
            ),
            Ok(ring) => {
                self.stored.replace(ring);
                String::new()
            }
            Err(problem) => problem,
        };
        if self.problem.replace(problem.clone()) != problem && !problem.is_empty() {
            tracing::error!("{problem}");
        }
    }

    /// Writes the file durably, unless it has these keys already.
    pub(super) async fn store(&self, ring: KeyRing) -> Result<(), String> {
        let _alone = self.file_lock.lock().await;
        self.write(ring).await
    }

    /// Deletes the old key of a finished rotation from the file.
    pub(super) async fn delete_old_key(&self, current: KeyId) -> Result<(), String> {
        let _alone = self.file_lock.lock().await;
        let stored = self.stored.borrow().clone();
        match stored.filter(|ring| ring.newest().0 == current.0) {
            Some(ring) => self.write(ring.newest_only()).await,
            None => Ok(()),
        }
    }

    async fn write(&self, ring: KeyRing) -> Result<(), String> {
        if self.stored.borrow().as_ref().map(KeyRing::ids) != Some(ring.ids()) {
            let path = self.path.clone();
            let written = on_thread(move || write_key_ring(&path, &ring).map(|()| ring)).await?;
            self.stored.replace(Some(written));
        }
        Ok(())
    }
}

async fn on_thread<T: Send + 'static>(
    io: impl FnOnce() -> Result<T, KeyFileError> + Send + 'static,
) -> Result<T, String> {
    let done = tokio::task::spawn_blocking(io).await;
    done.map_err(|e| e.to_string())?.map_err(|e| e.to_string())
}
