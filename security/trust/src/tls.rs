//! rustls configurations: TLS 1.3 with rustls's own verifiers, without session resumption and without a clock.
//!
//! During a key rotation, the two ends may have different sets of keys. Each presents its certificate of the newest
//! key that the other has too. The server lists its authorities in its certificate request, as TLS specifies. rustls
//! sends no such list from the client, so the client lists its keys as ALPN protocols, which the server never selects.

use crate::certificate::Authority;
use crate::identity::VERIFICATION_TIME;
use crate::leaf_only::LeafOnly;
use crate::{Error, Identity, KeyId, KeyRing, Name, Peer, Token};
use rustls::client::{ResolvesClientCert, Resumption, WantsClientCert, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{ServerName, UnixTime};
use rustls::server::{
    ClientCertVerifierBuilder, ClientHello, NoServerSessionStorage, ResolvesServerCert,
    WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use rustls::time_provider::TimeProvider;
use rustls::{
    AlertDescription, CertificateError, ClientConfig, CommonState, ConfigBuilder, RootCertStore,
    ServerConfig, SignatureScheme,
};
use std::io;
use std::sync::{Arc, OnceLock};

/// The first byte that a TLS client sends.
pub const FIRST_BYTE: u8 = 0x16;

/// The ALPN protocol of the data path.
pub const DATA_PATH_PROTOCOL: &[u8] = b"ublkstor-nvme/1";
const KEY_PROTOCOL_PREFIX: &str = "ublkstor-key/";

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
    Arc::new(CryptoProvider {
        // The client chooses the group before it is authenticated, and P-384 costs many times as much as X25519.
        kx_groups: vec![rustls::crypto::ring::kx_group::X25519],
        ..rustls::crypto::ring::default_provider()
    })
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
    format!("{KEY_PROTOCOL_PREFIX}{id}").into_bytes()
}

fn key_of_protocol(protocol: &[u8]) -> Option<KeyId> {
    let digits = str::from_utf8(protocol)
        .ok()?
        .strip_prefix(KEY_PROTOCOL_PREFIX)?;
    u64::from_str_radix(digits, 16).ok().map(KeyId)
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
    Arc::new(server(
        provider(),
        &identity,
        ClientCertVerifierBuilder::allow_unauthenticated,
    ))
}

fn server(
    provider: Arc<CryptoProvider>,
    identity: &Identity,
    adjust: impl FnOnce(ClientCertVerifierBuilder) -> ClientCertVerifierBuilder,
) -> ServerConfig {
    let roots = Arc::new(roots(&authorities(identity)));
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&provider));
    let verifier = adjust(verifier)
        .build()
        .expect("an identity has an authority");
    let mut config = ServerConfig::builder_with_details(provider, Arc::new(FixedTime))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring supports TLS 1.3")
        .with_client_cert_verifier(Arc::new(LeafOnly(verifier)))
        .with_cert_resolver(Certificates::of(identity));
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config
}

fn client(
    provider: Arc<CryptoProvider>,
    authorities: &[Authority],
    finish: impl FnOnce(ConfigBuilder<ClientConfig, WantsClientCert>) -> ClientConfig,
) -> ClientConfig {
    let roots = Arc::new(roots(authorities));
    let verifier = WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(&provider))
        .build()
        .expect("an identity or a token has an authority");
    let builder = ClientConfig::builder_with_details(provider, Arc::new(FixedTime))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring supports TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(LeafOnly(verifier)));
    let mut config = finish(builder);
    config.resumption = Resumption::disabled();
    config.alpn_protocols = authorities
        .iter()
        .map(|one| key_protocol(one.id()))
        .collect();
    config
}

/// Returns the configuration of a client that presents `identity`. Callers may append to its ALPN protocols.
pub fn client_config(identity: &Identity) -> Arc<ClientConfig> {
    Arc::new(client(provider(), &authorities(identity), |builder| {
        builder.with_client_cert_resolver(Certificates::of(identity))
    }))
}

/// Returns the configuration of a joining machine, which verifies metad and presents no certificate.
pub fn join_config(token: &Token) -> Arc<ClientConfig> {
    Arc::new(client(provider(), &token.authorities, |builder| {
        builder.with_no_client_auth()
    }))
}

/// The cluster keys that the peer of one handshake claims to have. They are not verified, and serve only to explain a
/// failure.
#[derive(Clone, Debug, Default)]
pub struct PeerKeys(Arc<OnceLock<Vec<KeyId>>>);

impl PeerKeys {
    pub fn get(&self) -> &[KeyId] {
        self.0.get().map_or(&[], Vec::as_slice)
    }

    fn record(&self, keys: impl Iterator<Item = KeyId>) {
        // A key ring has at most two keys.
        self.0.get_or_init(|| keys.take(2).collect());
    }
}

/// Selects a certificate and records the peer's keys.
#[derive(Debug)]
struct RecordingResolver(Arc<Certificates>, PeerKeys);

impl ResolvesServerCert for RecordingResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.1.record(
            hello
                .alpn()
                .into_iter()
                .flatten()
                .filter_map(key_of_protocol),
        );
        ResolvesServerCert::resolve(&*self.0, hello)
    }
}

impl ResolvesClientCert for RecordingResolver {
    fn resolve(
        &self,
        subjects: &[&[u8]],
        schemes: &[SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        // A subject in a certificate request includes the tag and the length of its SEQUENCE.
        let keys = subjects
            .iter()
            .filter_map(|one| KeyId::of_subject(one.get(2..)?));
        self.1.record(keys);
        ResolvesClientCert::resolve(&*self.0, subjects, schemes)
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// The configurations for both ends of a data path connection. Both ends must present a certificate. The only cipher is
/// AES-128-GCM, and its keys can be extracted for the record layer of the data path.
#[expect(missing_debug_implementations, reason = "a secret must not be logged")]
pub struct DataPathConfig {
    server: ServerConfig,
    client: ClientConfig,
    certificates: Arc<Certificates>,
    key_ids: Vec<KeyId>,
}

impl DataPathConfig {
    pub fn new(identity: &Identity) -> Self {
        let provider = Arc::new(CryptoProvider {
            cipher_suites: vec![rustls::crypto::ring::cipher_suite::TLS13_AES_128_GCM_SHA256],
            ..Arc::unwrap_or_clone(provider())
        });
        let certificates = Certificates::of(identity);
        let mut server = server(Arc::clone(&provider), identity, |verifier| verifier);
        server.alpn_protocols.push(DATA_PATH_PROTOCOL.to_vec());
        server.enable_secret_extraction = true;
        let mut client = client(provider, &authorities(identity), |builder| {
            builder.with_client_cert_resolver(certificates.clone())
        });
        client.alpn_protocols.push(DATA_PATH_PROTOCOL.to_vec());
        client.enable_secret_extraction = true;
        // The server has only one name, and the network need not learn it.
        client.enable_sni = false;
        Self {
            server,
            client,
            certificates,
            key_ids: identity.key_ids(),
        }
    }

    /// Returns the cluster keys of the identity, the oldest first.
    pub fn key_ids(&self) -> &[KeyId] {
        &self.key_ids
    }

    /// Returns the configuration for one accepted connection, which records the client's keys in `peer_keys`.
    pub fn server(&self, peer_keys: &PeerKeys) -> Arc<ServerConfig> {
        let mut config = self.server.clone();
        config.cert_resolver = self.resolver(peer_keys);
        Arc::new(config)
    }

    /// Returns the configuration for one outgoing connection, which records the server's keys in `peer_keys`.
    pub fn client(&self, peer_keys: &PeerKeys) -> Arc<ClientConfig> {
        let mut config = self.client.clone();
        config.client_auth_cert_resolver = self.resolver(peer_keys);
        Arc::new(config)
    }

    fn resolver(&self, peer_keys: &PeerKeys) -> Arc<RecordingResolver> {
        Arc::new(RecordingResolver(
            Arc::clone(&self.certificates),
            peer_keys.clone(),
        ))
    }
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
