//! The sidecar of metad that issues identities. Only the sidecar of the leader is active.

use crate::api::Api;
use crate::cluster_key::Member;
use crate::policy::{self, Applicant, Maintenance, NameState};
use crate::retry::{self, ErrorLog};
use crate::secret::SecretEntry;
use crate::signing_request::SigningRequest;
use anyhow::{Context as _, Result};
use control_api::client::{ClientConfig, Credentials, MetadClient, MetadError};
use control_api::key_files::IDENTITY_FILE;
use control_api::{Filter, NewToken, SecurityView};
use control_state::Role;
use std::convert::Infallible;
use trust::{CertificateRequest, Identity, KeyId, KeyRing, Name, PrivateKey, tls};

/// The name of the identities that the pods of a Deployment share.
const SHARED_NAME: &str = "kubernetes";
/// The issuer redeems its tokens itself. The lifetime only has to cover a change of the leader.
const TOKEN_VALID_S: u64 = 600;
const METAD_TIMEOUT_MS: u64 = 5_000;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    member: Member,
    /// The name of this pod, which is the first label of its member's address.
    #[arg(long, env = "POD_NAME", value_name = "NAME")]
    pod: String,
    /// Keep an identity of the role csi in this Secret.
    #[arg(long, value_name = "NAME")]
    csi_secret: Option<String>,
    /// Keep an identity of the role backup in this Secret.
    #[arg(long, value_name = "NAME")]
    backup_secret: Option<String>,
    /// Let a node take over the offline host of its name without `kubectl certificate approve`.
    #[arg(long)]
    replace_offline_hosts: bool,
}

/// A client of metad, and the cluster keys with which it authenticates.
type Connection = (Vec<KeyId>, MetadClient);

pub(crate) async fn run(api: &Api, options: &Options) -> Infallible {
    let mut connection = None;
    let [
        mut leader_log,
        mut key_log,
        mut csi_log,
        mut backup_log,
        mut nodes_log,
    ] = <[ErrorLog; 5]>::default();
    loop {
        let issuer = Issuer::if_leader(api, options, &mut connection).await;
        if let Some(issuer) = leader_log.check(issuer).flatten() {
            key_log.check(options.member.update_secret(api, &issuer.ring).await);
            if let Some(secret) = &options.csi_secret {
                csi_log.check(issuer.maintain(secret, Role::Csi).await);
            }
            if let Some(secret) = &options.backup_secret {
                backup_log.check(issuer.maintain(secret, Role::Backup).await);
            }
            nodes_log.check(issuer.serve_nodes().await);
        }
        tokio::time::sleep(retry::INTERVAL).await;
    }
}

fn connect(member: &Member, ring: &KeyRing) -> Connection {
    let mut config = ClientConfig::new(
        member.metad.clone(),
        concat!("ubs-enroll/", env!("CARGO_PKG_VERSION")),
    );
    config.deadline_ms = METAD_TIMEOUT_MS;
    config.credentials = Some(Credentials::new(tls::client_config(
        &ring.identity(Name::ROOT),
    )));
    (ring.ids(), MetadClient::new(config))
}

/// One round of work, based on one view of metad's security state.
struct Issuer<'a> {
    api: &'a Api,
    options: &'a Options,
    client: MetadClient,
    view: SecurityView,
    /// Exactly the keys that the cluster uses.
    ring: KeyRing,
}

impl<'a> Issuer<'a> {
    async fn if_leader(
        api: &'a Api,
        options: &'a Options,
        connection: &mut Option<Connection>,
    ) -> Result<Option<Self>> {
        let member = &options.member;
        let ring = member
            .key()?
            .context("this member has no cluster key; delete the pod")?;
        connection.take_if(|(keys, _)| *keys != ring.ids());
        let client = connection
            .get_or_insert_with(|| connect(member, &ring))
            .1
            .clone();
        let cluster = client.cluster().await;
        if cluster.is_err() && !member.has_data()? {
            member.follow_secret(api).await?;
        }
        if cluster?.leader.address.split('.').next() != Some(&options.pod) {
            return Ok(None);
        }
        let view = client.security().await?;
        let keys: Vec<_> = view.keys.iter().map(|id| KeyId(id.0)).collect();
        let ring = ring.only(&keys).filter(|ring| ring.ids() == keys);
        let ring = ring.context(
            "the key file does not hold the keys that the cluster uses; see `ubsctl security`",
        )?;
        Ok(Some(Self {
            api,
            options,
            client,
            view,
            ring,
        }))
    }

    /// Returns the certificates. Earlier certificates of the name are revoked, and it keeps its UUID.
    async fn join(
        &self,
        role: Role,
        name: &str,
        public_key: CertificateRequest,
    ) -> Result<String, MetadError> {
        let new = NewToken {
            role,
            name: name.to_owned(),
            member: 0,
            valid_s: TOKEN_VALID_S,
            only_if_offline: false, // Kubernetes has authenticated the node
        };
        let token = self.client.token(new).await?;
        let issued = self
            .client
            .join(&token.text, name, public_key.as_bytes().to_vec())
            .await?;
        tracing::info!(%role, name, uuid = %issued.uuid, "issued an identity");
        Ok(issued.certificates)
    }

    /// Keeps a valid identity in a Secret. Its pods cannot renew it, because they cannot write the file.
    async fn maintain(&self, name: &str, role: Role) -> Result<()> {
        let secret = SecretEntry::read(self.api, name, IDENTITY_FILE).await?;
        let stored = Identity::parse(&secret.value).ok().map(|stored| {
            let maintenance = policy::maintenance(&stored, &self.view.keys, &self.view.identities);
            (maintenance, stored)
        });
        let (key, certificates) = match stored {
            Some((Maintenance::Keep, _)) => return Ok(()),
            Some((Maintenance::Renew, stored)) => {
                let key = stored.private_key().clone();
                let certificates = self
                    .ring
                    .issue(&key.request(), stored.name(), stored.serial());
                (key, certificates)
            }
            Some((Maintenance::Replace, _)) | None => {
                let key = PrivateKey::generate();
                let certificates = self.join(role, SHARED_NAME, key.request()).await?;
                (key, certificates)
            }
        };
        secret
            .replace(self.api, &Identity::new(key, &certificates)?.encode())
            .await?;
        tracing::info!("updated the identity in the Secret {name}");
        Ok(())
    }

    /// Answers the open requests, and waits for new ones. A failed request does not delay the others.
    async fn serve_nodes(&self) -> Result<()> {
        let (all, version) = SigningRequest::list(self.api).await?;
        let open = policy::open_requests(all, &self.api.namespace()?);
        if open.is_empty() {
            return SigningRequest::wait_for_change(self.api, &version).await;
        }
        let mut result = Ok(());
        for (mut request, verdict) in open {
            let answered = match verdict {
                Ok(applicant) => self.answer(&mut request, &applicant).await,
                Err(reason) => {
                    tracing::warn!(request = request.name(), "refused: {reason}");
                    request.refuse(self.api, &reason).await
                }
            };
            result = result.and(
                answered.with_context(|| format!("cannot answer the request {}", request.name())),
            );
        }
        result
    }

    async fn answer(&self, request: &mut SigningRequest, applicant: &Applicant) -> Result<()> {
        let Applicant {
            role,
            name,
            public_key,
        } = applicant;
        let may_replace = *role == Role::Storage || self.options.replace_offline_hosts;
        let state = self.name_state(*role, name).await?;
        if let Some(obstacle) =
            policy::obstacle(state, may_replace, request.is_approved_by_operator())
        {
            return request
                .postpone(self.api, &format!("{role} {name}: {obstacle}"))
                .await;
        }
        request.approve(self.api).await?;
        match self.join(*role, name, *public_key).await {
            Ok(certificates) => request.complete(self.api, certificates).await,
            Err(error) if error.refusal().is_some() => {
                request.postpone(self.api, &error.to_string()).await
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn name_state(&self, role: Role, name: &str) -> Result<NameState> {
        let filter = Filter {
            name: name.to_owned(),
            ..Filter::default()
        };
        let (liveness, is_standard_host) = if role == Role::Storage {
            let servers = self.client.servers(filter).await?.list;
            (
                servers
                    .iter()
                    .find(|server| server.name == name)
                    .map(|server| server.liveness),
                false,
            )
        } else {
            let hosts = self.client.hosts(filter).await?.list;
            let host = hosts.iter().find(|host| host.name == name);
            (
                host.map(|host| host.liveness),
                host.is_some_and(|host| host.standard),
            )
        };
        let mut identities = self.view.identities.iter();
        let is_revoked =
            identities.any(|known| known.role == role && known.name == name && known.revoked);
        Ok(NameState {
            liveness,
            is_revoked,
            is_standard_host,
        })
    }
}
