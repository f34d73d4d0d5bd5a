//! The file from which a program takes its credentials, and the renewal of the certificates in it.

use crate::client::{Credentials, MetadClient, MetadError};
use crate::key_files::{self, IDENTITY_FILE, KeyFileError, KeyOrIdentity};
use control_state::KeyId;
use std::convert::Infallible;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use trust::{Identity, KeyRing, Name};

/// The delay after the first failed renewal. It doubles with each further failure.
const RETRY_MIN: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub enum IdentityFileError {
    #[error(transparent)]
    File(#[from] KeyFileError),
    #[error("the identity {0} does not exist; create it with `ubsctl token` and `ubsctl join`")]
    Missing(PathBuf),
    #[error(
        "{path} is the identity of {found}, but this program is {expected}; restore the right file, or replace it with \
         `ubsctl join --again` and restart the program"
    )]
    WrongName {
        path: PathBuf,
        found: Name,
        expected: Name,
    },
    #[error(transparent)]
    Metad(#[from] MetadError),
    #[error("metad issued an invalid certificate: {0}")]
    Issued(trust::Error),
}

/// An identity file or a cluster key, and its contents when it was last read.
#[derive(Clone)]
pub struct IdentityFile {
    path: PathBuf,
    name: Name,
    /// `None` for a daemon that has no certificate yet.
    contents: Option<KeyOrIdentity>,
    /// Whether a member that has no key is contacted in plaintext.
    allows_plaintext: bool,
}

impl fmt::Debug for IdentityFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.path.display(), self.name)
    }
}

impl IdentityFile {
    /// Reads an identity, or a cluster key, which makes its reader an administrator. Only a cluster key falls back to
    /// plaintext, because the operator needs it while the other members do not have the key yet.
    pub fn open(path: &Path) -> Result<Self, IdentityFileError> {
        let path = path.to_owned();
        let Some(contents) = key_files::read_key_or_identity(&path)? else {
            return Err(IdentityFileError::Missing(path));
        };
        Ok(Self {
            path,
            name: contents.name(),
            allows_plaintext: matches!(contents, KeyOrIdentity::Key(_)),
            contents: Some(contents),
        })
    }

    /// Disables the fallback of a cluster key to plaintext.
    pub const fn forbid_plaintext(&mut self) {
        self.allows_plaintext = false;
    }

    /// Reads the identity in the data directory of a daemon. It is absent if the cluster has no key.
    pub fn of_daemon(data_dir: &Path, name: Name) -> Result<Self, IdentityFileError> {
        let mut file = Self {
            path: data_dir.join(IDENTITY_FILE),
            name,
            contents: None,
            allows_plaintext: false,
        };
        file.contents = file.read()?;
        Ok(file)
    }

    fn read(&self) -> Result<Option<KeyOrIdentity>, IdentityFileError> {
        match key_files::read_key_or_identity(&self.path)? {
            Some(contents) if contents.name() != self.name => Err(IdentityFileError::WrongName {
                path: self.path.clone(),
                found: contents.name(),
                expected: self.name,
            }),
            contents => Ok(contents),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub const fn name(&self) -> Name {
        self.name
    }

    /// Returns the cluster key, if the file is one.
    pub const fn key_ring(&self) -> Option<&KeyRing> {
        match &self.contents {
            Some(KeyOrIdentity::Key(ring)) => Some(ring),
            Some(KeyOrIdentity::Identity(_)) | None => None,
        }
    }

    /// Returns the cluster keys under which the file is valid, the oldest first.
    pub fn key_ids(&self) -> Vec<KeyId> {
        let ids = match &self.contents {
            Some(KeyOrIdentity::Key(ring)) => ring.ids(),
            Some(KeyOrIdentity::Identity(identity)) => identity.key_ids(),
            None => Vec::new(),
        };
        ids.into_iter().map(|id| KeyId(id.0)).collect()
    }

    /// Returns the credentials for [`crate::client::ClientConfig`].
    pub fn credentials(&self) -> Option<Credentials> {
        let credentials = Credentials::of_identity(match self.contents.as_ref()? {
            KeyOrIdentity::Key(ring) => ring.identity(Name::ROOT),
            KeyOrIdentity::Identity(identity) => identity.clone(),
        });
        Some(match self.allows_plaintext {
            true => credentials.or_plaintext(),
            false => credentials,
        })
    }

    /// Fetches certificates for the cluster's current keys, stores them, and makes the client use them.
    ///
    /// If another process has updated the file, that version is used instead. Certificates that cannot be stored are
    /// not used, so that metad keeps listing this identity as a user of the old key.
    pub async fn renew(&mut self, client: &MetadClient) -> Result<(), IdentityFileError> {
        let stored = self.on_thread(Self::read).await?;
        let known = self.key_ids();
        if stored.is_some() {
            self.contents = stored;
        }
        if self.key_ids() == known && self.key_ring().is_none() {
            self.contents = Some(KeyOrIdentity::Identity(self.fetch(client).await?));
        }
        client.set_credentials(self.credentials().expect("the file has contents"));
        Ok(())
    }

    async fn fetch(&self, client: &MetadClient) -> Result<Identity, IdentityFileError> {
        let key = match &self.contents {
            Some(KeyOrIdentity::Identity(identity)) => identity.private_key().clone(),
            Some(KeyOrIdentity::Key(_)) | None => {
                let pending = self.on_thread(|file| key_files::pending_key(&file.path));
                pending.await?
            }
        };
        let public_key = key.request().as_bytes().to_vec();
        let issued = client.certificate(self.name.uuid, public_key).await?;
        let identity = Identity::new(key, &issued.certificates);
        let identity = identity.map_err(IdentityFileError::Issued)?;
        let write =
            |file: &Self| key_files::write_identity(&file.path, &identity).map(|()| identity);
        Ok(self.on_thread(write).await?)
    }

    /// Performs file IO on another thread, because the IO of volumes may be waiting for a daemon's control thread.
    async fn on_thread<T: Send + 'static>(
        &self,
        io: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let file = self.clone();
        let result = tokio::task::spawn_blocking(move || io(&file)).await;
        result.expect("file IO does not panic")
    }

    /// Renews the certificates whenever the cluster's keys change, and fetches a daemon's first one when security
    /// begins. It waits for metad without a timer. A failure is passed to `warn`, and the renewal is repeated.
    pub async fn keep_current(mut self, client: MetadClient, warn: impl Fn(&str)) -> Infallible {
        let mut pause = RETRY_MIN;
        loop {
            let known = self.key_ids();
            let renewed = async {
                client.wait_for_keys(known.clone()).await?;
                self.renew(&client).await
            };
            if let Err(error) = renewed.await {
                let path = self.path.display();
                warn(&format!("cannot renew the certificate in {path}: {error}"));
            }
            if self.key_ids() == known {
                tokio::time::sleep(pause).await;
                pause = RETRY_MAX.min(pause * 2);
            } else {
                tracing::info!(path = %self.path.display(), "using a new certificate");
                pause = RETRY_MIN;
            }
        }
    }

    /// Runs [`Self::keep_current`] as a task of the current `LocalSet`, and logs its failures.
    pub fn spawn_renewal(self, client: &MetadClient) {
        let warn = |text: &str| tracing::warn!("{text}");
        tokio::task::spawn_local(self.keep_current(client.clone(), warn));
    }
}
