//! rustls configurations: TLS 1.3 with rustls's own verifiers, without session resumption and without a clock.
//!
//! During a key rotation, the two ends may have different sets of keys. Each presents its certificate of the newest
//! key that the other has too. The server lists its authorities in its certificate request, as TLS specifies. rustls
//! sends no such list from the client, so the client lists its keys as ALPN protocols, which the server never selects.

use crate::certificate::Authority;
use crate::identity::VERIFICATION_TIME;
use crate::{Error, Identity, KeyId, KeyRing, Name, Peer, Token};
use rustls::client::{ResolvesClientCert, Resumption, WantsClientCert};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{ServerName, UnixTime};
use rustls::server::{
    ClientHello, NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use rustls::time_provider::TimeProvider;
use rustls::{
    AlertDescription, CertificateError, ClientConfig, CommonState, ConfigBuilder, RootCertStore,
    ServerConfig, SignatureScheme,
};
use std::io;
use std::sync::Arc;

/// The first byte that a TLS client sends.
pub const FIRST_BYTE: u8 = 0x16;

#[derive(Debug)]
struct FixedTime;

impl TimeProvider for FixedTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(VERIFICATION_TIME)
    }
}

#[expect(
    deprecated,
    reason = "rustls prefers aws-lc for its post-quantum key exchange; the workspace uses only ring"
)]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn roots(authorities: &[Authority]) -> RootCertStore {
    authorities.iter().map(|one| one.anchor()).collect()
}

fn authorities(identity: &Identity) -> Vec<Authority> {
    identity
        .credentials
        .iter()
        .map(|one| one.authority)
        .collect()
}

fn key_protocol(id: KeyId) -> Vec<u8> {
    format!("ublkstor-key/{id}").into_bytes()
}

/// The certificates of an identity, the oldest first.
#[derive(Debug)]
struct Certificates(Vec<(KeyId, Arc<CertifiedKey>)>);

impl Certificates {
    fn of(identity: &Identity) -> Arc<Self> {
        let key = provider()
            .key_provider
            .load_private_key(identity.private_key().der());
        let key = key.expect("any 32 bytes are a seed");
        let certificates = identity.credentials.iter().map(|one| {
            let certified = CertifiedKey::new(vec![one.certificate.clone()], Arc::clone(&key));
            (one.authority.id(), Arc::new(certified))
        });
        Arc::new(Self(certificates.collect()))
    }

    /// If the peer has none of the keys, returns the newest certificate, so that the peer reports an unknown issuer.
    fn newest_shared(&self, peer_has: impl Fn(KeyId) -> bool) -> Option<Arc<CertifiedKey>> {
        let shared = self.0.iter().rfind(|(id, _)| peer_has(*id));
        shared.or(self.0.last()).map(|(_, key)| Arc::clone(key))
    }
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.newest_shared(|id| {
            let protocol = key_protocol(id);
            hello
                .alpn()
                .is_some_and(|mut offered| offered.any(|one| one == protocol))
        })
    }
}

impl ResolvesClientCert for Certificates {
    fn resolve(&self, subjects: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.newest_shared(|id| subjects.iter().any(|one| one.ends_with(&id.subject())))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Returns the configuration of a metad. It accepts a client without a certificate, because a joining machine has
/// none. The caller must check [`peer`].
pub fn server_config(ring: &KeyRing) -> Arc<ServerConfig> {
    let identity = ring.identity(Name::METAD);
    let roots = Arc::new(roots(&authorities(&identity)));
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider())
        .allow_unauthenticated()
        .build()
        .expect("a ring has a key");
    let mut config = ServerConfig::builder_with_details(provider(), Arc::new(FixedTime))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring supports TLS 1.3")
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Certificates::of(&identity));
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

fn client(
    authorities: &[Authority],
    finish: impl FnOnce(ConfigBuilder<ClientConfig, WantsClientCert>) -> ClientConfig,
) -> Arc<ClientConfig> {
    let builder = ClientConfig::builder_with_details(provider(), Arc::new(FixedTime))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring supports TLS 1.3")
        .with_root_certificates(roots(authorities));
    let mut config = finish(builder);
    config.resumption = Resumption::disabled();
    config.alpn_protocols = authorities
        .iter()
        .map(|one| key_protocol(one.id()))
        .collect();
    Arc::new(config)
}

/// Returns the configuration of a client that presents `identity`. Callers may append to its ALPN protocols.
pub fn client_config(identity: &Identity) -> Arc<ClientConfig> {
    client(&authorities(identity), |builder| {
        builder.with_client_cert_resolver(Certificates::of(identity))
    })
}

/// Returns the configuration of a joining machine, which verifies metad and presents no certificate.
pub fn join_config(token: &Token) -> Arc<ClientConfig> {
    client(&token.authorities, |builder| builder.with_no_client_auth())
}

/// Returns the name that a client requires in the server's certificate.
pub fn server_name(name: Name) -> ServerName<'static> {
    ServerName::try_from(name.to_string()).expect("a name is a valid DNS name")
}

/// Returns the peer of a connection whose handshake is complete, or `None` if it presented no certificate.
pub fn peer(connection: &CommonState) -> Result<Option<Peer>, Error> {
    if connection.is_handshaking() {
        return Err(Error::MalformedCertificate("the handshake is incomplete"));
    }
    let certificate = connection.peer_certificates().and_then(<[_]>::first);
    certificate.map(Peer::of).transpose()
}

/// Explains the error of a connection whose ends have no cluster key in common. Returns `None` for other errors.
pub fn explain(error: &io::Error) -> Option<&'static str> {
    let keys_differ = matches!(
        error.get_ref()?.downcast_ref()?,
        rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)
            | rustls::Error::AlertReceived(AlertDescription::UnknownCA)
    );
    keys_differ.then_some(
        "the two ends have no cluster key in common: the identity or token is from another cluster, or from before \
         a key rotation; join again with a new token from `ubsctl token`",
    )
}
