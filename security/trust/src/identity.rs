//! An identity and its file format.
//!
//! `identity.pem` holds a `PRIVATE KEY`. For each cluster key, the oldest first, it then holds the authority's
//! `PUBLIC KEY` and a `CERTIFICATE`.

use crate::certificate::{Authority, public_key_der};
use crate::key::{private_key_der, public_key, random_bytes, seed_of_der};
use crate::{CertificateRequest, Error, KeyId, Name, Peer, saved_text};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::pem::{PemObject as _, SectionKind};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use std::time::Duration;

/// Several times the size of an identity with two certificates.
const PEM_BYTES_MAX: usize = 16 * 1024;
/// The time at which all certificates are verified, so that a wrong clock cannot fail a handshake.
pub(crate) const VERIFICATION_TIME: UnixTime =
    UnixTime::since_unix_epoch(Duration::from_secs(1_000_000_000));

type Section = (SectionKind, Vec<u8>);

/// An Ed25519 private key. It never leaves the machine that generated it.
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "a secret must not be logged")]
pub struct PrivateKey([u8; 32]);

impl PrivateKey {
    pub fn generate() -> Self {
        Self(random_bytes())
    }

    pub fn request(&self) -> CertificateRequest {
        CertificateRequest(public_key(&self.0))
    }

    /// Returns the key as PEM, so that it can be stored before its certificate is requested.
    pub fn encode(&self) -> String {
        encode_section("PRIVATE KEY", private_key_der(&self.0).secret_pkcs8_der())
    }

    pub fn parse(pem: &str) -> Result<Self, Error> {
        Self::of_section(parse_sections(pem)?.first())
    }

    fn of_section(section: Option<&Section>) -> Result<Self, Error> {
        let section = section.filter(|(kind, _)| *kind == SectionKind::PrivateKey);
        let seed = section.and_then(|(_, der)| seed_of_der(der));
        seed.map(Self).ok_or(Error::MalformedIdentity(
            "it does not begin with an Ed25519 private key",
        ))
    }

    pub(crate) fn der(&self) -> PrivateKeyDer<'static> {
        private_key_der(&self.0).into()
    }
}

/// A certificate, and the authority that signed it.
#[derive(Clone, Debug)]
pub(crate) struct Credential {
    pub(crate) authority: Authority,
    pub(crate) certificate: CertificateDer<'static>,
}

impl Credential {
    /// Verifies the certificate with webpki, so that a corrupt file is reported when it is read.
    fn verify(&self, key: &CertificateRequest) -> Result<Peer, Error> {
        let peer = Peer::of(&self.certificate)?;
        let invalid = |_| Error::MalformedIdentity("a certificate does not match its authority");
        let certificate = webpki::EndEntityCert::try_from(&self.certificate).map_err(invalid)?;
        let anchors = [self.authority.anchor()];
        let usage = webpki::KeyUsage::client_auth();
        let algorithms = [webpki::ring::ED25519];
        certificate
            .verify_for_usage(
                &algorithms,
                &anchors,
                &[],
                VERIFICATION_TIME,
                usage,
                None,
                None,
            )
            .map_err(invalid)?;
        if *certificate.subject_public_key_info() != *public_key_der(key.as_bytes()) {
            return Err(Error::MalformedIdentity(
                "a certificate does not match the private key",
            ));
        }
        Ok(peer)
    }
}

fn encode_section(label: &str, der: &[u8]) -> String {
    let lines: String = der
        .chunks(48)
        .map(|chunk| STANDARD.encode(chunk) + "\n")
        .collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}

pub(crate) fn encode_credentials(credentials: &[Credential]) -> String {
    let encode = |credential: &Credential| {
        encode_section("PUBLIC KEY", &public_key_der(&credential.authority.0))
            + &encode_section("CERTIFICATE", &credential.certificate)
    };
    credentials.iter().map(encode).collect()
}

fn parse_sections(pem: &str) -> Result<Vec<Section>, Error> {
    if pem.len() > PEM_BYTES_MAX {
        return Err(Error::MalformedIdentity("it is too long"));
    }
    // The parser's error is dropped because it can quote a line of the private key.
    Section::pem_slice_iter(pem.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|_| Error::MalformedIdentity("it is not valid PEM"))
}

/// Rebuilds the lines of PEM that was indented, quoted, wrapped or joined into one line.
fn restore_lines(saved: &str) -> String {
    let mut pem = saved_text::compact(saved);
    for label in ["PRIVATE KEY", "PUBLIC KEY", "CERTIFICATE"] {
        for boundary in ["BEGIN", "END"] {
            let line = format!("\n-----{boundary} {label}-----\n");
            pem = pem.replace(&saved_text::compact(&line), &line);
        }
    }
    pem
}

fn parse_credentials(sections: &[Section]) -> Result<Vec<Credential>, Error> {
    let credential = |pair: &[Section]| {
        let [
            (SectionKind::PublicKey, authority),
            (SectionKind::Certificate, der),
        ] = pair
        else {
            return None;
        };
        Some(Credential {
            authority: Authority::from_der(authority)?,
            certificate: der.clone().into(),
        })
    };
    let credentials: Option<_> = sections.chunks(2).map(credential).collect();
    credentials.ok_or(Error::MalformedIdentity(
        "a certificate or its authority is missing",
    ))
}

/// A private key, and one certificate for each key that the cluster had when they were issued.
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "a secret must not be logged")]
pub struct Identity {
    key: PrivateKey,
    /// One or two, the oldest first.
    pub(crate) credentials: Vec<Credential>,
    name: Name,
    serial: u64,
}

impl Identity {
    /// Combines a private key with the certificates that [`crate::KeyRing::issue`] returned for it.
    pub fn new(key: PrivateKey, issued: &str) -> Result<Self, Error> {
        Self::of(key, parse_credentials(&parse_sections(issued)?)?)
    }

    pub(crate) fn of(key: PrivateKey, credentials: Vec<Credential>) -> Result<Self, Error> {
        let request = key.request();
        let peers = credentials.iter().map(|one| one.verify(&request));
        let Peer { name, serial, .. } = match peers.collect::<Result<Vec<_>, _>>()?[..] {
            [only] => only,
            [old, new]
                if (old.name, old.serial) == (new.name, new.serial) && old.key != new.key =>
            {
                new
            }
            _ => {
                return Err(Error::MalformedIdentity(
                    "it must hold one or two certificates for one name",
                ));
            }
        };
        Ok(Self {
            key,
            credentials,
            name,
            serial,
        })
    }

    /// Parses and verifies the contents of an identity file.
    pub fn parse(pem: &str) -> Result<Self, Error> {
        // Valid PEM is read as it is, because the text between its sections may be anything.
        Self::parse_exact(pem).or_else(|_| Self::parse_exact(&restore_lines(pem)))
    }

    fn parse_exact(pem: &str) -> Result<Self, Error> {
        let sections = parse_sections(pem)?;
        let key = PrivateKey::of_section(sections.first())?;
        Self::of(key, parse_credentials(&sections[1..])?)
    }

    /// Returns the contents of an identity file, which include the private key.
    pub fn encode(&self) -> String {
        self.key.encode() + &encode_credentials(&self.credentials)
    }

    pub const fn name(&self) -> Name {
        self.name
    }

    pub const fn serial(&self) -> u64 {
        self.serial
    }

    /// Returns the cluster keys that signed its certificates, the oldest first.
    pub fn key_ids(&self) -> Vec<KeyId> {
        let ids = self.credentials.iter().map(|one| one.authority.id());
        ids.collect()
    }

    pub const fn private_key(&self) -> &PrivateKey {
        &self.key
    }
}
