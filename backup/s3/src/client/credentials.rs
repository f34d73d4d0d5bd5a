//! The only source of credentials: the keys in the bucket file, or the web identity that the file names.
//!
//! Nothing here reads the environment, a profile or an instance metadata service.

use super::errors::{ErrorResponse, element, without_response};
use super::sdk::RESERVED;
use super::transport::Transport;
use aws_credential_types::Credentials;
use aws_credential_types::provider::error::CredentialsError;
use aws_credential_types::provider::{ProvideCredentials, future};
use aws_smithy_runtime_api::client::orchestrator::{HttpRequest, HttpResponse};
use aws_smithy_types::body::SdkBody;
use aws_smithy_types::date_time::{DateTime, Format};
use bucket::Fault;
use bucket::config::{self, BucketConfig, read_limited};
use percent_encoding::utf8_percent_encode;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::Mutex;

const TOKEN_BYTES_MAX: u64 = 64 << 10;
/// The pause after a failed refresh, while the previous credentials are still valid.
const REFRESH_RETRY: Duration = Duration::from_secs(30);

#[derive(Clone, Debug)]
pub(super) enum Provider {
    Keys(Credentials),
    WebIdentity(Arc<WebIdentity>),
}

impl Provider {
    pub(super) fn new(config: &BucketConfig, transport: &Transport) -> io::Result<Self> {
        let credentials = config.credentials();
        Ok(
            match credentials
                .map_err(|(key, remedy)| io::Error::other(format!("{key}: {remedy}")))?
            {
                config::Credentials::Keys {
                    id,
                    secret,
                    session_token,
                } => {
                    let token = session_token.map(|token| token.reveal().to_owned());
                    Self::Keys(Credentials::new(
                        id,
                        secret.reveal(),
                        token,
                        None,
                        "bucket file",
                    ))
                }
                config::Credentials::WebIdentity {
                    token_file,
                    role_arn,
                    sts_endpoint,
                } => Self::WebIdentity(Arc::new(WebIdentity {
                    token_file: token_file.to_owned(),
                    role_arn: role_arn.to_owned(),
                    sts_endpoint: sts_endpoint.to_owned(),
                    transport: transport.clone(),
                    session: Mutex::default(),
                })),
            },
        )
    }

    /// Discards credentials that the server reports as expired. Returns whether new ones can be obtained.
    pub(super) async fn discard(&self) -> bool {
        let Self::WebIdentity(identity) = self else {
            return false;
        };
        *identity.session.lock().await = None;
        true
    }
}

impl ProvideCredentials for Provider {
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        match self {
            Self::Keys(credentials) => future::ProvideCredentials::ready(Ok(credentials.clone())),
            Self::WebIdentity(identity) => future::ProvideCredentials::new(async {
                let credentials = identity.credentials(SystemTime::now()).await;
                credentials.map_err(CredentialsError::provider_error)
            }),
        }
    }
}

/// Exchanges a token for temporary credentials with `AssumeRoleWithWebIdentity`.
#[derive(Debug)]
pub(super) struct WebIdentity {
    token_file: PathBuf,
    role_arn: String,
    sts_endpoint: String,
    transport: Transport,
    /// Locked during a refresh, so that concurrent requests cause only one.
    session: Mutex<Option<Session>>,
}

#[derive(Debug)]
struct Session {
    credentials: Credentials,
    refresh_at: SystemTime,
    expires_at: SystemTime,
}

impl WebIdentity {
    /// Refreshes the credentials after half of their lifetime. If that fails, they are used until they expire.
    pub(super) async fn credentials(&self, now: SystemTime) -> Result<Credentials, Fault> {
        let mut session = self.session.lock().await;
        if let Some(session) = session.as_ref().filter(|session| now < session.refresh_at) {
            return Ok(session.credentials.clone());
        }
        let fault = match self.assume_role(now).await {
            Ok(new) => return Ok(session.insert(new).credentials.clone()),
            Err(fault) => fault,
        };
        let Some(session) = session.as_mut().filter(|session| now < session.expires_at) else {
            return Err(fault);
        };
        tracing::warn!("{fault}; the previous credentials are used until they expire");
        session.refresh_at = session.expires_at.min(now + REFRESH_RETRY);
        Ok(session.credentials.clone())
    }

    async fn assume_role(&self, now: SystemTime) -> Result<Session, Fault> {
        let what = format!("assuming role {} at {}", self.role_arn, self.sts_endpoint);
        let response = self.transport.exchange(self.request()?).await;
        let response = response.map_err(|error| without_response(&what, &error))?;
        if response.status().is_success() {
            return session(&response, now).ok_or_else(|| {
                Fault::Transient(format!(
                    "{what}: the response has no credentials; check `sts_endpoint` in the \
                 bucket file"
                ))
            });
        }
        let error = ErrorResponse::read(&response);
        let message = format!("{what}: {error}");
        if error.is_transient() || response.status().as_u16() == 404 {
            return Err(Fault::Transient(message));
        }
        let remedy = "check `web_identity_token_file`, `role_arn` and `sts_endpoint` in the bucket file, and the trust \
                      policy of the role";
        Err(Fault::refused(message, remedy))
    }

    /// Builds the STS request. The token is read each time, because its issuer replaces the file before the token
    /// expires.
    fn request(&self) -> Result<HttpRequest, Fault> {
        let (token, _) = read_limited(&self.token_file, TOKEN_BYTES_MAX).map_err(|error| {
            let message = format!("cannot read {}: {error}", self.token_file.display());
            Fault::refused(
                message,
                "correct `web_identity_token_file` in the bucket file",
            )
        })?;
        let form = format!(
            "Action=AssumeRoleWithWebIdentity&Version=2011-06-15&RoleSessionName=ublkstor&RoleArn={}&WebIdentityToken={}",
            utf8_percent_encode(&self.role_arn, RESERVED),
            utf8_percent_encode(token.trim(), RESERVED),
        );
        let request = http::Request::post(&self.sts_endpoint)
            .header("content-type", "application/x-www-form-urlencoded")
            .body(SdkBody::from(form));
        let request = request
            .ok()
            .and_then(|request| HttpRequest::try_from(request).ok());
        request.ok_or_else(|| {
            Fault::refused(
                format!("{} is not a valid URL", self.sts_endpoint),
                "correct `sts_endpoint` in the bucket file",
            )
        })
    }
}

fn session(response: &HttpResponse, now: SystemTime) -> Option<Session> {
    let text = |name| element(response, name).filter(|text| !text.is_empty());
    let expires_at = DateTime::from_str(&text("Expiration")?, Format::DateTimeWithOffset).ok()?;
    let expires_at = SystemTime::try_from(expires_at).ok()?;
    let token = Some(text("SessionToken")?);
    Some(Session {
        credentials: Credentials::new(
            text("AccessKeyId")?,
            text("SecretAccessKey")?,
            token,
            None,
            "web identity",
        ),
        refresh_at: now + expires_at.duration_since(now).unwrap_or_default() / 2,
        expires_at,
    })
}
