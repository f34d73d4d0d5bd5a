//! The certificates that the client trusts: those of the system, and those in `ca_file`.

use aws_smithy_http_client::tls::{TlsContext, TrustStore};
use bucket::config::{BucketConfig, read_limited};
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use std::io;
use std::path::Path;

/// The maximum size of `ca_file`: several times the size of a distribution's whole bundle.
const CA_FILE_BYTES_MAX: u64 = 4 << 20;

pub(super) fn context(config: &BucketConfig) -> io::Result<TlsContext> {
    let mut trusted = TrustStore::empty();
    if let Some(path) = &config.ca_file {
        let pem = read_ca_file(path).map_err(|reason| {
            io::Error::other(format!(
                "cannot use ca_file {}: {reason}; it must hold certificates in PEM format",
                path.display()
            ))
        })?;
        trusted.add_pem_certificate(pem);
    }
    if config.uses_tls() {
        let has_system_roots = has_system_roots();
        if !has_system_roots && config.ca_file.is_none() {
            return Err(io::Error::other(
                "this machine has no trusted certificates; install the package ca-certificates, or set `ca_file` \
                 in the bucket file",
            ));
        }
        trusted = trusted.with_native_roots(has_system_roots);
    }
    TlsContext::builder()
        .with_trust_store(trusted)
        .build()
        .map_err(io::Error::other)
}

fn has_system_roots() -> bool {
    let mut certificates = rustls_native_certs::load_native_certs().certs.into_iter();
    certificates.any(|certificate| RootCertStore::empty().add(certificate).is_ok())
}

/// Reads and validates `ca_file`. It makes the same checks as the SDK, which panics if one fails.
fn read_ca_file(path: &Path) -> Result<String, String> {
    let (pem, _) = read_limited(path, CA_FILE_BYTES_MAX).map_err(|e| e.to_string())?;
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        let certificate = certificate.map_err(|e| e.to_string())?;
        roots.add(certificate).map_err(|e| e.to_string())?;
    }
    if roots.is_empty() {
        return Err("it has no certificate".into());
    }
    Ok(pem)
}
