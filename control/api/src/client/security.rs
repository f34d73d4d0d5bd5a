//! Client methods that obtain certificates, and that show and change the cluster's security. They need level 13.

use super::{Credentials, MetadClient, MetadError};
use crate::{Answer, HostSecrets, Issued, NewToken, Question, Secret, SecurityView};
use control_state::{Command, DataPathPolicy, HostId, KeyId, Refusal, Role, SecurityChange};
use shardmap::level::Level;
use std::sync::Arc;
use trust::Identity;
use uuid::Uuid;

/// The first level at which metad understands these requests. An earlier release fails them with an RPC error, which
/// closes the connection that all requests share.
const SECURITY_SINCE: Level = Level(13);

impl MetadClient {
    pub(super) fn credentials(&self) -> Option<Credentials> {
        self.0.credentials.borrow().clone()
    }

    /// Returns the identity that this client uses now, which the program also needs for the data path.
    pub fn identity(&self) -> Option<Arc<Identity>> {
        self.0.credentials.borrow().as_ref()?.identity()
    }

    /// Waits until the client has an identity other than `known`, and returns it. It is safe to cancel.
    pub async fn next_identity(&self, known: Option<Arc<Identity>>) -> Arc<Identity> {
        let is_new = |now: &Arc<Identity>| known.as_ref().is_none_or(|k| !Arc::ptr_eq(k, now));
        loop {
            if let Some(identity) = self.identity().filter(is_new) {
                return identity;
            }
            self.0.credentials_changed.notified().await;
        }
    }

    /// Uses other credentials from now on. Pending requests stay on the current connection until the leader has
    /// answered on a new one, so that a daemon does not appear to be disconnected in between.
    pub fn set_credentials(&self, credentials: Credentials) {
        if self.credentials().as_ref() == Some(&credentials) {
            return;
        }
        self.0.credentials.replace(Some(credentials));
        self.0.credentials_changed.notify_waiters();
        if let Some(link) = self.0.link.take() {
            self.0.routes.borrow_mut().set_next(link.route.clone());
            self.0.relinked.notify_waiters();
        }
    }

    async fn check_security_level(&self) -> Result<(), MetadError> {
        let level = self.cluster().await?.level;
        if level < SECURITY_SINCE {
            let refusal = Refusal::needs_level(SECURITY_SINCE, level);
            return Err(MetadError::Refused(refusal));
        }
        Ok(())
    }

    /// Returns whether the cluster is at the required level. It has no timeout.
    async fn supports_security(&self) -> Result<bool, MetadError> {
        let answer = self.watch(&Question::Cluster).await?;
        let Answer::Cluster(cluster) = answer else {
            return Err(MetadError::unexpected(&Question::Cluster, &answer));
        };
        Ok(cluster.level >= SECURITY_SINCE)
    }

    pub async fn security(&self) -> Result<SecurityView, MetadError> {
        self.check_security_level().await?;
        self.query(Question::Security).await
    }

    /// Returns the policy for connections to storageds. Below level 13, security is off.
    pub async fn data_path_policy(&self) -> Result<DataPathPolicy, MetadError> {
        if self.cluster().await?.level < SECURITY_SINCE {
            return Ok(DataPathPolicy::default());
        }
        self.query(Question::DataPathPolicy).await
    }

    /// Returns the secrets of a standard host, for the oldest cluster key first. The caller must be an administrator.
    pub async fn host_secrets(&self, host: HostId) -> Result<Vec<HostSecrets>, MetadError> {
        self.check_security_level().await?;
        self.query(Question::HostSecrets(host)).await
    }

    pub async fn change_security(&self, change: SecurityChange) -> Result<(), MetadError> {
        self.run(Command::Security(change)).await
    }

    /// Begins a rotation of the cluster key. During a rotation, it only sends the new key to the members again.
    pub async fn rekey(&self) -> Result<(), MetadError> {
        self.check_security_level().await?;
        self.query::<Vec<KeyId>>(Question::Rekey).await.map(drop)
    }

    /// Creates a join token. A token for a member of metad needs no leader, but the caller must have the cluster key.
    pub async fn token(&self, new: NewToken) -> Result<Secret, MetadError> {
        if new.role != Role::Metad {
            self.check_security_level().await?;
        }
        self.query(Question::Token(new)).await
    }

    /// Exchanges a token for certificates. The request can be repeated with the same public key.
    pub async fn join(
        &self,
        token: &str,
        name: &str,
        public_key: Vec<u8>,
    ) -> Result<Issued, MetadError> {
        self.query(Question::Join {
            token: Secret { text: token.into() },
            name: name.into(),
            public_key,
        })
        .await
    }

    /// Exchanges a member's token for the text of `cluster.key`. Only this client can repeat the request.
    pub async fn join_member(&self, token: &str, member: u64) -> Result<Secret, MetadError> {
        self.query(Question::JoinMember {
            token: Secret { text: token.into() },
            member,
            client: self.0.id,
        })
        .await
    }

    /// Over plaintext, requests the first certificate of a registered daemon. Over TLS, renews the caller's
    /// certificates for the cluster's current keys.
    pub async fn certificate(&self, uuid: Uuid, public_key: Vec<u8>) -> Result<Issued, MetadError> {
        self.query(Question::Certificate { uuid, public_key }).await
    }

    /// Waits until the caller should request a [`Self::certificate`], because the cluster's keys differ from `known`.
    /// If `known` is empty, it also waits until every member has the key. It has no timeout.
    ///
    /// Below level 13 metad does not understand the request, so the caller must also watch its desired state with this
    /// client. That watch reveals when security begins.
    pub async fn wait_for_keys(&self, known: Vec<KeyId>) -> Result<(), MetadError> {
        if known.is_empty() && !self.supports_security().await? {
            self.until_security_begins().await;
        }
        let changed = self.query::<Vec<KeyId>>(Question::WatchKeys(known));
        changed.await.map(drop)
    }
}
