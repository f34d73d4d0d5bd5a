//! Copies the cluster key between its Secret and the data directory of a member.
//!
//! metad uses the file, because a key rotation must write it. The Secret supplies the key to members that have no data.

use crate::api::Api;
use crate::policy::{KeySource, KeyState, key_source};
use crate::retry;
use crate::secret::SecretEntry;
use anyhow::{Context as _, Result, bail};
use control_api::key_files::{CLUSTER_KEY_FILE, read_key_ring, write_key_ring};
use std::fs::{DirBuilder, Permissions};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::PathBuf;
use std::time::Duration;
use tokio::net::TcpStream;
use trust::{ClusterKey, KeyRing};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A member of metad, and the Secret with its key.
#[derive(Debug, clap::Args)]
pub(crate) struct Member {
    /// The member's data directory.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// The Secret that holds the entry cluster.key.
    #[arg(long, value_name = "NAME")]
    secret: String,
    /// Never write that Secret, because the operator maintains it.
    #[arg(long)]
    read_only: bool,
    /// The addresses of all members (host:port, separated by commas).
    #[arg(long, env = "UBS_METAD", value_delimiter = ',', required = true)]
    pub(crate) metad: Vec<String>,
}

impl Member {
    fn key_path(&self) -> PathBuf {
        self.data_dir.join(CLUSTER_KEY_FILE)
    }

    pub(crate) fn key(&self) -> Result<Option<KeyRing>> {
        Ok(read_key_ring(&self.key_path())?)
    }

    /// Returns whether the data directory belongs to a cluster.
    pub(crate) fn has_data(&self) -> Result<bool> {
        let path = self.data_dir.join("member.toml");
        path.try_exists()
            .with_context(|| format!("cannot examine {}", path.display()))
    }

    async fn read_secret(&self, api: &Api) -> Result<SecretEntry> {
        SecretEntry::read(api, &self.secret, CLUSTER_KEY_FILE).await
    }

    async fn is_any_member_running(&self) -> bool {
        for address in &self.metad {
            if let Ok(Ok(_)) =
                tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await
            {
                return true;
            }
        }
        false
    }

    /// Returns when the member has its key. A member that has data and a key does not depend on the Kubernetes API.
    pub(crate) async fn prepare(&self, api: &Api) -> Result<()> {
        let (dir, path) = (&self.data_dir, self.key_path());
        let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
        created.with_context(|| format!("cannot create {}", dir.display()))?;
        // For `fsGroup`, kubelet makes the files of a volume writable by the group, and metad refuses such a key.
        if path.exists() {
            let changed = std::fs::set_permissions(&path, Permissions::from_mode(0o600));
            changed.with_context(|| format!("cannot change the mode of {}", path.display()))?;
        }
        if self.key()?.is_none() || !self.has_data()? {
            retry::until_success(async || self.obtain_key(api).await).await;
        }
        Ok(())
    }

    async fn obtain_key(&self, api: &Api) -> Result<()> {
        let (secret, name) = (self.read_secret(api).await?, &self.secret);
        let state = KeyState {
            secret_has_key: !secret.value.is_empty(),
            secret_is_writable: !self.read_only,
            member_has_data: self.has_data()?,
            is_any_member_running: secret.value.is_empty() && self.is_any_member_running().await,
        };
        match key_source(state) {
            KeySource::Secret => self.install(&secret),
            KeySource::New => {
                let ring = self
                    .key()?
                    .unwrap_or_else(|| KeyRing::new(ClusterKey::generate()));
                secret.replace(api, &ring.encode()).await?;
                tracing::info!(key = %ring.newest(), "stored the key of a new cluster in the Secret {name}");
                Ok(write_key_ring(&self.key_path(), &ring)?)
            }
            KeySource::Operator => bail!(
                "waiting for the entry {CLUSTER_KEY_FILE} in the Secret {name}; put the cluster's key there, or set \
                 security.enabled to false if the existing cluster has no key"
            ),
        }
    }

    fn install(&self, secret: &SecretEntry) -> Result<()> {
        let name = &self.secret;
        let ring = KeyRing::parse(&secret.value);
        let ring = ring.with_context(|| {
            format!("the entry {CLUSTER_KEY_FILE} of the Secret {name} is invalid")
        })?;
        if self.key()?.is_none_or(|own| own.ids() != ring.ids()) {
            write_key_ring(&self.key_path(), &ring)?;
            tracing::info!(key = %ring.newest(), "installed the cluster key from the Secret {name}");
        }
        Ok(())
    }

    /// Lets a running member without data use the key that the operator has put into the Secret, as before a restore.
    pub(crate) async fn follow_secret(&self, api: &Api) -> Result<()> {
        self.install(&self.read_secret(api).await?)
    }

    /// Updates the Secret after a rotation, or after it was deleted. `ring` must be the keys that the cluster uses.
    pub(crate) async fn update_secret(&self, api: &Api, ring: &KeyRing) -> Result<()> {
        let (secret, name) = (self.read_secret(api).await?, &self.secret);
        if KeyRing::parse(&secret.value).is_ok_and(|stored| stored.ids() == ring.ids()) {
            return Ok(());
        }
        if self.read_only {
            bail!(
                "the Secret {name} is outdated; set its entry {CLUSTER_KEY_FILE} to the output of `ubsctl security key`"
            );
        }
        secret.replace(api, &ring.encode()).await?;
        tracing::info!(key = %ring.newest(), "stored the cluster key in the Secret {name}");
        Ok(())
    }
}
