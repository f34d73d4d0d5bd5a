//! The credentials with which a program connects to metad, and the client's side of the TLS handshake.

use std::fmt;
use std::io;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use trust::{Identity, Name, tls};

/// The ALPN protocol with which a member of metad asks for its handshake to be served first. It grants no rights.
pub const MEMBER_HINT: &[u8] = b"ublkstor-member";

/// When a failed handshake is followed by a plaintext connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fallback {
    Never,
    /// If the member does not speak TLS.
    WithoutKey,
    /// Also if the member has a different key.
    Always,
}

/// A TLS configuration for connections to metad. Two values are equal if one is a clone of the other.
#[derive(Clone)]
pub struct Credentials {
    config: Arc<rustls::ClientConfig>,
    fallback: Fallback,
    /// The identity with which the program also connects to storage servers.
    identity: Option<Arc<Identity>>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("name", &self.identity.as_deref().map(Identity::name))
            .field("fallback", &self.fallback)
            .finish_non_exhaustive()
    }
}

impl PartialEq for Credentials {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.config, &other.config) && self.fallback == other.fallback
    }
}

impl Eq for Credentials {}

impl Credentials {
    pub const fn new(config: Arc<rustls::ClientConfig>) -> Self {
        Self {
            config,
            fallback: Fallback::Never,
            identity: None,
        }
    }

    /// Returns the credentials of an identity, which [`crate::client::MetadClient::identity`] returns again.
    pub fn of_identity(identity: Identity) -> Self {
        Self {
            config: tls::client_config(&identity),
            fallback: Fallback::Never,
            identity: Some(Arc::new(identity)),
        }
    }

    pub fn identity(&self) -> Option<Arc<Identity>> {
        self.identity.clone()
    }

    /// Allows plaintext connections to a member that has no cluster key. Such a member is not authenticated.
    #[must_use]
    pub fn or_plaintext(self) -> Self {
        let fallback = Fallback::WithoutKey;
        Self { fallback, ..self }
    }

    /// Returns the credentials with which a member of metad connects to the others. While the cluster accepts
    /// plaintext, a missing or different key on one member must not cost the quorum.
    pub fn of_member(identity: &Identity, accepts_plaintext: bool) -> Self {
        let mut config = Arc::unwrap_or_clone(tls::client_config(identity));
        config.alpn_protocols.push(MEMBER_HINT.to_vec());
        Self {
            config: Arc::new(config),
            fallback: match accepts_plaintext {
                true => Fallback::Always,
                false => Fallback::Never,
            },
            identity: None,
        }
    }

    pub(crate) async fn handshake(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let connector = TlsConnector::from(Arc::clone(&self.config));
        let connected = connector.connect(tls::server_name(Name::METAD), stream);
        connected.await.map_err(|error| match tls::explain(&error) {
            Some(remedy) => io::Error::new(io::ErrorKind::PermissionDenied, remedy),
            None => io::Error::other(format!(
                "the TLS handshake failed ({error}); if that member has no cluster key, run `ubsctl token metad \
                 --for ID` as root on a member that has it, and `ubsctl join` on the one that does not"
            )),
        })
    }

    /// Returns whether to try plaintext after this error of [`Self::handshake`].
    pub(crate) fn falls_back_after(&self, error: &io::Error) -> bool {
        match self.fallback {
            Fallback::Never => false,
            Fallback::WithoutKey => error.kind() != io::ErrorKind::PermissionDenied,
            Fallback::Always => true,
        }
    }
}
