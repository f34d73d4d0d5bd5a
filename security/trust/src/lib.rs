//! The identities of a cluster: its key, certificates, join tokens, tickets and TLS configurations. This crate
//! performs no IO and reads no clock.
//!
//! A cluster has one secret, the [`ClusterKey`]. The certificate authority, the key of join tokens and the key of
//! metadata backups are derived from it. Every metad holds it in a [`KeyRing`], which has a second key during a
//! rotation. Every other program holds an [`Identity`]: a private key, and one certificate for each key of the ring.
//!
//! Backups of volumes have their own secret, the [`BackupKey`]. All readers of secrets use [`saved_text`].
//!
//! ring provides the cryptography, rcgen writes the certificates, and rustls verifies them.

mod backup_key;
mod certificate;
mod error;
mod host_secret;
mod identity;
mod key;
mod key_ring;
mod leaf_only;
mod name;
pub mod saved_text;
mod sealed;
mod text;
mod ticket;
pub mod tls;
mod token;

pub use backup_key::BackupKey;
pub use certificate::{CertificateRequest, KeyId, Peer};
pub use error::Error;
pub use host_secret::HostSecret;
pub use identity::{Identity, PrivateKey};
pub use key::ClusterKey;
pub use key_ring::{IMAGE_MAC_BYTES, KeyRing};
pub use name::{Name, Role};
pub use ticket::{TICKET_BYTES_MAX, Ticket, TicketClaims, TicketKind, TicketVerifier};
pub use token::{Claims, Token};

#[cfg(test)]
mod test;

use workspace_features as _;
