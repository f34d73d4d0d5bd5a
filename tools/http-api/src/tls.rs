//! Loads the server's certificate, and loads it again when it is renewed.

use control_api::key_files::read_secret;
use operations::Failure;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;
use tokio_rustls::TlsAcceptor;

#[derive(Debug)]
pub struct Tls {
    files: Files,
    /// When the files were modified, as of the last attempt to load them.
    modified: [Option<SystemTime>; 2],
    config: Arc<ServerConfig>,
}

#[derive(Debug)]
struct Files {
    certificate: PathBuf,
    key: PathBuf,
}

impl Tls {
    pub fn load(certificate: PathBuf, key: PathBuf) -> Result<Self, Failure> {
        let files = Files { certificate, key };
        Ok(Self {
            modified: files.modified(),
            config: files.load()?,
            files,
        })
    }

    /// Keeps the previous certificate while the files are invalid, as they are halfway through a renewal.
    pub(crate) fn acceptor(&mut self) -> TlsAcceptor {
        let modified = self.files.modified();
        if std::mem::replace(&mut self.modified, modified) != modified {
            match self.files.load() {
                Ok(config) => self.config = config,
                Err(error) => tracing::warn!(%error, "the previous certificate stays in use"),
            }
        }
        TlsAcceptor::from(Arc::clone(&self.config))
    }
}

impl Files {
    fn modified(&self) -> [Option<SystemTime>; 2] {
        [&self.certificate, &self.key].map(|path| path.metadata().and_then(|it| it.modified()).ok())
    }

    #[expect(
        deprecated,
        reason = "rustls prefers aws-lc for its post-quantum key exchange; the workspace uses only ring"
    )]
    fn load(&self) -> Result<Arc<ServerConfig>, Failure> {
        let (certificate, key) = (self.certificate.display(), self.key.display());
        let chain = CertificateDer::pem_file_iter(&self.certificate)
            .and_then(Iterator::collect::<Result<Vec<_>, _>>);
        let chain = chain.map_err(|error| {
            Failure::usage(format!(
                "cannot read the certificate {certificate}: {error}; name a PEM file"
            ))
        })?;
        let text = read_secret(&self.key)?
            .ok_or_else(|| Failure::usage(format!("the TLS key {key} does not exist")))?;
        let secret = PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| {
            Failure::usage(format!(
                "cannot read the TLS key {key}: {error}; name a PEM file without a passphrase"
            ))
        })?;
        let config =
            ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
                .with_safe_default_protocol_versions()
                .and_then(|builder| {
                    builder
                        .with_no_client_auth()
                        .with_single_cert(chain, secret)
                });
        config.map(Arc::new).map_err(|error| {
            Failure::usage(format!(
                "cannot use {certificate} with the key {key}: {error}; name a PEM certificate and its own key"
            ))
        })
    }
}
