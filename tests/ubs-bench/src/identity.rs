//! The `--identity` option, and the credentials with which a load connects to metad and to the storage servers.

use anyhow::Result;
use control_api::client::{self, ClientConfig, MetadClient};
use control_api::identity_file::{IdentityFile, IdentityFileError};
use control_state::{SecurityMode, WireMode};
use reactor_tls::{Credentials, Policy};
use serde::{Deserialize, Serialize};
use std::path::Path;
use trust::{Name, Role};
use uuid::Uuid;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct IdentityOption {
    /// Authenticate with this identity of an administrator, or with the cluster key
    #[arg(long, value_name = "FILE", value_parser = open)]
    identity: Option<IdentityFile>,
}

fn open(path: &str) -> Result<IdentityFile, IdentityFileError> {
    IdentityFile::open(Path::new(path))
}

fn client_with(members: &[String], credentials: Option<client::Credentials>) -> MetadClient {
    let program = concat!("ubs-bench/", env!("CARGO_PKG_VERSION"));
    MetadClient::new(ClientConfig {
        credentials,
        fail_when_denied: true,
        ..ClientConfig::new(members.to_vec(), program)
    })
}

impl IdentityOption {
    fn metad_credentials(&self) -> Option<client::Credentials> {
        self.identity.as_ref().and_then(IdentityFile::credentials)
    }

    pub(crate) fn client(&self, members: &[String]) -> MetadClient {
        client_with(members, self.metad_credentials())
    }

    /// Returns a client with the certificate of the host `uuid`, if the identity is the cluster key. Such a host needs
    /// tickets as clientd does, while an administrator needs none.
    pub(crate) fn host_client(&self, members: &[String], uuid: Uuid) -> Option<MetadClient> {
        let role = Role::Client;
        let identity = self
            .identity
            .as_ref()?
            .key_ring()?
            .identity(Name { role, uuid });
        let credentials = client::Credentials::of_identity(identity).or_plaintext();
        Some(client_with(members, Some(credentials)))
    }

    /// Returns the credentials for a target without metad. With an identity, they require TLS and leave the choice of
    /// encryption to the target.
    pub(crate) fn for_target(&self) -> Credentials {
        let credentials = Credentials::new();
        if let Some(identity) = self.metad_credentials().and_then(|own| own.identity()) {
            credentials.set_identity(&identity);
            credentials.set_policy(Policy {
                required: true,
                encrypt: false,
            });
        }
        credentials
    }
}

/// Returns the credentials for the data path: the client's identity, and the cluster's policy.
pub(crate) async fn for_cluster(client: &MetadClient) -> Result<Credentials> {
    let credentials = Credentials::new();
    let Some(identity) = client.identity() else {
        return Ok(credentials);
    };
    let policy = client.data_path_policy().await?;
    if policy.mode != SecurityMode::Off {
        credentials.set_identity(&identity);
        credentials.set_policy(Policy {
            required: policy.mode == SecurityMode::Required,
            encrypt: policy.wire == WireMode::Encrypted,
        });
        let revoked = policy.revoked.iter();
        credentials.set_revoked(revoked.map(|one| (one.uuid.into_bytes(), one.up_to_serial)));
    }
    Ok(credentials)
}

/// How the connections of a run were protected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Protection {
    #[default]
    Plaintext,
    Clear,
    Encrypted,
    Mixed,
}

impl Protection {
    pub(crate) fn of(credentials: &Credentials) -> Self {
        let counters = credentials.counters();
        match (counters.fallbacks, counters.clear, counters.encrypted) {
            (_, 0, 0) => Self::Plaintext,
            (0, _, 0) => Self::Clear,
            (0, 0, _) => Self::Encrypted,
            _ => Self::Mixed,
        }
    }
}
