//! The messages about identities, join tokens and the security mode.

use crate::MemberAddress;
use control_state::{KeyId, Role, SecurityMode};
use std::fmt;
use ubs_capnp::Wire;
use uuid::Uuid;

/// The security state of the cluster, as the leader sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Wire)]
pub struct SecurityView {
    pub mode: SecurityMode,
    /// The cluster keys, oldest first. There are two during a rotation.
    pub keys: Vec<KeyId>,
    pub identities: Vec<IdentityView>,
    /// The servers and hosts that are not known to have a certificate.
    pub without_certificate: Vec<DaemonView>,
    /// The programs that have connected to the leader in plaintext.
    pub plaintext_peers: Vec<PlaintextPeer>,
    /// The members that lack the newest key, or do not answer.
    pub members_without_key: Vec<MemberAddress>,
    /// The number of UUIDs that have revoked certificates.
    pub revocations: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Wire)]
pub struct IdentityView {
    pub uuid: Uuid,
    pub role: Role,
    pub name: String,
    pub serial: u64,
    /// The newest cluster key under which it is known to have a certificate.
    pub key: KeyId,
    pub revoked: bool,
}

/// A registered storaged or clientd.
#[derive(Clone, Debug, PartialEq, Eq, Wire)]
pub struct DaemonView {
    pub uuid: Uuid,
    pub role: Role,
    pub name: String,
}

/// The plaintext connections of one program from one address.
#[derive(Clone, Debug, PartialEq, Eq, Wire)]
pub struct PlaintextPeer {
    /// The IP address, without a port.
    pub address: String,
    /// The name that the program gave, which is not verified.
    pub program: String,
    /// The number of connections that are open now.
    pub connections: u32,
    /// When it last opened or closed a connection, in milliseconds since 1970.
    pub last_unix_ms: u64,
}

/// A request for a join token.
#[derive(Clone, Debug, PartialEq, Eq, Wire)]
pub struct NewToken {
    pub role: Role,
    /// The only name that may join with the token, or empty for any unused name.
    pub name: String,
    /// For the role metad, the ID of the joining member. Otherwise 0.
    pub member: u64,
    /// The lifetime in seconds. For the role metad, it is shortened to 10 minutes.
    pub valid_s: u64,
}

/// The certificates that metad has issued for a public key.
#[derive(Clone, Debug, PartialEq, Eq, Wire)]
pub struct Issued {
    pub uuid: Uuid,
    pub name: String,
    /// PEM text for [`trust::Identity::new`].
    pub certificates: String,
}

/// A join token, or the text of `cluster.key`. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Wire)]
pub struct Secret {
    pub text: String,
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}
