//! The messages about identities, join tokens and the security mode.

use crate::MemberAddress;
use control_state::{KeyId, RevokedCertificate, Role, SecurityMode, WireMode};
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
    pub wire: WireMode,
    /// The connections to storageds that `security require` would close.
    pub data_path_peers: Vec<PlaintextDataPeer>,
    /// The names of the standard NVMe hosts, which authenticate with secrets instead of certificates.
    pub standard_hosts: Vec<String>,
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

/// What a storaged reports about the security of its data path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Wire)]
pub struct DataPathReport {
    /// See [`control_state::DataPathPolicy::revocations_to_report`].
    #[wire(name = revocations, flag = is_reported)]
    pub revoked: Option<Vec<RevokedCertificate>>,
    /// The peers whose associations `security require` would close. At most [`Self::PEERS_MAX`].
    pub plaintext_peers: Vec<DataPathPeer>,
}

impl DataPathReport {
    pub const PEERS_MAX: usize = 64;
}

/// An unauthenticated peer of a storaged.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Wire)]
pub struct DataPathPeer {
    pub host_nqn: String,
    /// The IP address without a port, or empty if it is not known.
    pub address: String,
}

/// An unauthenticated peer of a storaged, with the names that metad knows.
#[derive(Clone, Debug, PartialEq, Eq, Wire)]
pub struct PlaintextDataPeer {
    /// The name of the server that it is connected to.
    pub server: String,
    /// The name of the host or server that has its NQN, or empty.
    pub name: String,
    pub host_nqn: String,
    pub address: String,
    /// It is a standard NVMe host, which needs the secrets from `ubsctl host secret`.
    pub standard: bool,
}

/// The DH-HMAC-CHAP secrets of a standard NVMe host under one cluster key, as DHHC-1 text.
#[derive(Clone, Debug, PartialEq, Eq, Wire)]
pub struct HostSecrets {
    pub host_nqn: String,
    pub key: KeyId,
    /// Authenticates the host.
    pub host: Secret,
    /// Authenticates the storaged to the host.
    pub controller: Secret,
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
    /// Whether metad refuses the join while a daemon of this role and name is online.
    pub only_if_offline: bool,
}

/// The certificates that metad has issued for a public key.
#[derive(Clone, Debug, PartialEq, Eq, Wire)]
pub struct Issued {
    pub uuid: Uuid,
    pub name: String,
    /// PEM text for [`trust::Identity::new`].
    pub certificates: String,
}

/// A join token, a secret of a standard host, or the text of `cluster.key`. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Wire)]
pub struct Secret {
    pub text: String,
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}
