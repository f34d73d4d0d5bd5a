//! The name and the credentials with which a tool connects to the storage servers.
//!
//! A tool authenticates with the identity that it uses for metad, and follows the cluster's policy for the data path.
//! Without an identity, or while security is off, it connects in plaintext.

use control_api::client::{MetadClient, MetadError};
use control_state::{SecurityMode, WireMode, reader_host_nqn};
use nvmf::initiator::OneShotError;
use nvmf::proto::host::LostReason;
use nvmf::proto::status::Status;
use reactor::{App, Driver};
use reactor_tls::{Credentials, Policy, Secured};
use volume::Volumes;

/// Clones share the credentials, also across threads.
#[derive(Clone, Debug)]
pub struct Connector {
    host_nqn: String,
    credentials: Credentials,
    /// The role of the identity, if the connections are authenticated.
    role: Option<String>,
}

impl Connector {
    /// Returns a connector that never authenticates.
    pub fn plaintext(host_nqn: String) -> Self {
        Self {
            host_nqn,
            credentials: Credentials::new(),
            role: None,
        }
    }

    /// Returns the connector for commands that do not attach a volume.
    pub async fn for_reader(client: &MetadClient) -> Result<Self, MetadError> {
        Self::for_host(client, reader_host_nqn(client.cluster().await?.uuid)).await
    }

    /// Returns the connector for a temporary host that the tool has registered with metad.
    pub async fn for_host(client: &MetadClient, host_nqn: String) -> Result<Self, MetadError> {
        let mut connector = Self::plaintext(host_nqn);
        connector.refresh(client).await?;
        if connector.credentials.has_identity() {
            connector.role = client.identity().map(|own| own.name().role.to_string());
        }
        Ok(connector)
    }

    /// Applies the client's current identity and the cluster's current policy to later connections.
    pub async fn refresh(&self, client: &MetadClient) -> Result<(), MetadError> {
        let Some(identity) = client.identity() else {
            return Ok(());
        };
        let policy = client.data_path_policy().await?;
        self.credentials.set_policy(Policy {
            required: policy.mode == SecurityMode::Required,
            encrypt: policy.wire == WireMode::Encrypted,
        });
        let revoked = policy.revoked.iter();
        self.credentials
            .set_revoked(revoked.map(|entry| (entry.uuid.into_bytes(), entry.up_to_serial)));
        if policy.mode != SecurityMode::Off {
            self.credentials.set_identity(&identity);
        }
        Ok(())
    }

    pub fn host_nqn(&self) -> &str {
        &self.host_nqn
    }

    /// Builds a reactor app whose connections use these credentials. `make` must use the driver that it is given.
    pub fn start<A: App>(
        &self,
        io: &mut dyn Driver,
        make: impl FnOnce(&mut dyn Driver) -> A,
    ) -> Secured<A> {
        Secured::start(io, self.credentials.clone(), make)
    }

    /// Describes a failed request, as the predicate of a sentence about the server.
    pub fn explain(&self, error: OneShotError) -> String {
        match (error, &self.role) {
            (OneShotError::Lost(reason), _) => {
                self.refusal(reason).unwrap_or_else(|| error.to_string())
            }
            (OneShotError::Refused(Status::INVALID_NAMESPACE), Some(role)) if role != "admin" => {
                format!("{error}: the slice does not exist, or the role {role} may not use it")
            }
            (OneShotError::Refused(Status::NOT_OPEN), Some(role)) if role != "admin" => {
                format!("refused it, because the role {role} may only read (use an admin identity)")
            }
            (OneShotError::Refused(_), _) => error.to_string(),
        }
    }

    /// Returns a clause that says why servers refuse this tool, or an empty string if no reason is known.
    pub(crate) fn refusal_by_any(&self, volumes: &Volumes) -> String {
        let mut failures = volumes.connect_failures();
        let refusal = failures.find_map(|(address, reason)| {
            Some(format!("; storaged at {address} {}", self.refusal(reason)?))
        });
        match (refusal, self.role.as_deref()) {
            (Some(refusal), _) => refusal,
            (None, Some("csi")) => {
                "; the role csi may read only its own volumes (`ubsctl security give-to-csi`)"
                    .into()
            }
            (None, _) => String::new(),
        }
    }

    /// Describes a connection that failed because one end did not accept the other.
    fn refusal(&self, reason: LostReason) -> Option<String> {
        if matches!(reason, LostReason::HandshakeFailed { .. }) {
            let cause = self.credentials.last_failure();
            let cause = cause.unwrap_or_else(|| reason.to_string());
            return Some(format!("failed the TLS handshake ({cause})"));
        }
        let LostReason::Refused { status, .. } = reason else {
            return None;
        };
        Some(match &self.role {
            Some(role) => format!(
                "refused the connection of the role {role} ({status}): use an admin or backup identity that is not \
                 revoked, and check with `ubsctl server ls` that the server reaches metad"
            ),
            None => format!(
                "refused the connection ({status}): if the cluster requires security, use an identity (`ubsctl \
                 token`); otherwise check with `ubsctl server ls` that the server reaches metad"
            ),
        })
    }
}
