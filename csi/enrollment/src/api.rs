//! A client of the Kubernetes API for the pod's service account. Each request has its own connection.

use anyhow::{Context as _, Result, anyhow, bail};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use serde_json::Value;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

const TIMEOUT: Duration = Duration::from_secs(30);
/// A watch ends after this many seconds without a change.
const WATCH_SECONDS: u32 = 10;
const RESPONSE_BYTES_MAX: usize = 32 << 20;

pub(crate) struct Api {
    account: PathBuf,
    host: String,
    port: u16,
}

impl Api {
    pub(crate) fn new(account: PathBuf) -> Result<Self> {
        let variable = |name| {
            std::env::var(name).with_context(|| format!("{name} is not set; run this in a pod"))
        };
        let (host, port) = (
            variable("KUBERNETES_SERVICE_HOST")?,
            variable("KUBERNETES_SERVICE_PORT")?,
        );
        let port = port
            .parse()
            .with_context(|| format!("KUBERNETES_SERVICE_PORT is {port}"))?;
        Ok(Self {
            account,
            host,
            port,
        })
    }

    /// The files are read for every request, because kubelet replaces them.
    fn account_file(&self, name: &str) -> Result<String> {
        let path = self.account.join(name);
        let text = std::fs::read_to_string(&path)
            .with_context(|| format!("cannot read {}", path.display()))?;
        Ok(text.trim().to_owned())
    }

    pub(crate) fn namespace(&self) -> Result<String> {
        self.account_file("namespace")
    }

    #[expect(
        deprecated,
        reason = "rustls prefers aws-lc for its post-quantum key exchange; the workspace uses only ring"
    )]
    fn connector(&self) -> Result<TlsConnector> {
        let mut roots = rustls::RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(self.account_file("ca.crt")?.as_bytes()) {
            roots.add(certificate.context("ca.crt is not valid PEM")?)?;
        }
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?;
        Ok(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()).into())
    }

    async fn send(
        &self,
        method: &Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Response<Incoming>> {
        let authority = match self.host.contains(':') {
            true => format!("[{}]:{}", self.host, self.port),
            false => format!("{}:{}", self.host, self.port),
        };
        let media_type = match *method == Method::PATCH {
            true => "application/merge-patch+json",
            false => "application/json",
        };
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, &authority)
            .header(
                AUTHORIZATION,
                format!("Bearer {}", self.account_file("token")?),
            )
            .header(CONTENT_TYPE, media_type)
            .body(Full::new(Bytes::from(
                body.map(Value::to_string).unwrap_or_default(),
            )))?;
        let (connector, name) = (self.connector()?, ServerName::try_from(self.host.clone())?);
        let connect = async {
            connector
                .connect(name, TcpStream::connect(&authority).await?)
                .await
        };
        let stream = connect
            .await
            .with_context(|| format!("cannot connect to {authority}"))?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        // The task ends when the response is dropped. Its errors are also reported through the response.
        tokio::task::spawn_local(connection);
        Ok(sender.send_request(request).await?)
    }

    /// Returns the resulting object, or `None` if it does not exist.
    pub(crate) async fn request(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Option<Value>> {
        bounded(&method, path, async {
            read(self.send(&method, path, body).await?).await
        })
        .await
    }

    pub(crate) async fn write(&self, method: Method, path: &str, body: &Value) -> Result<Value> {
        let written = self.request(method, path, Some(body)).await?;
        written.with_context(|| format!("Kubernetes has no object {path}"))
    }

    /// Returns when the list at `path`, which has a query, has changed since `version`, or else after a few seconds.
    pub(crate) async fn wait_for_change(&self, path: &str, version: &str) -> Result<()> {
        let watch =
            format!("{path}&watch=true&resourceVersion={version}&timeoutSeconds={WATCH_SECONDS}");
        let wait = async {
            let mut response = self.send(&Method::GET, &watch, None).await?;
            if response.status().is_success() {
                response.frame().await.transpose()?;
            } else {
                read(response)
                    .await?
                    .context("the resource does not exist")?;
            }
            Ok(())
        };
        bounded(&Method::GET, path, wait).await
    }
}

async fn bounded<T>(
    method: &Method,
    path: &str,
    request: impl Future<Output = Result<T>>,
) -> Result<T> {
    let ended = tokio::time::timeout(TIMEOUT, request).await;
    let ended = ended.unwrap_or_else(|_| Err(anyhow!("timeout after {} s", TIMEOUT.as_secs())));
    ended.with_context(|| format!("the Kubernetes request {method} {path} failed"))
}

async fn read(response: Response<Incoming>) -> Result<Option<Value>> {
    let status = response.status();
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX)
        .collect()
        .await;
    let body = body.map_err(|error| anyhow!(error))?.to_bytes();
    let object = serde_json::from_slice::<Value>(&body);
    if status == StatusCode::NOT_FOUND {
        return Ok(None);
    }
    if !status.is_success() {
        bail!("{status}: {}", text(&object.unwrap_or_default()["message"]));
    }
    Ok(Some(object?))
}

/// Returns a string of an object, or an empty one if the field is absent.
pub(crate) fn text(field: &Value) -> &str {
    field.as_str().unwrap_or_default()
}
