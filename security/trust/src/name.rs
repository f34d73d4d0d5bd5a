//! Roles, and the names that certificates carry. A name never contains an address, so a machine can change its address.

use crate::Error;
use std::fmt;
use std::str::FromStr;
use uuid::Uuid;

/// The suffix of the DNS name in every certificate. The name is never resolved.
const DOMAIN: &str = ".ublkstor.internal";

/// The kind of an identity, which determines its permissions. Tokens store the numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    Metad = 1,
    Storage = 2,
    Client = 3,
    Csi = 4,
    Backup = 5,
    Admin = 6,
    Viewer = 7,
}

impl Role {
    pub const ALL: [Self; 7] = [
        Self::Metad,
        Self::Storage,
        Self::Client,
        Self::Csi,
        Self::Backup,
        Self::Admin,
        Self::Viewer,
    ];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Metad => "metad",
            Self::Storage => "storage",
            Self::Client => "client",
            Self::Csi => "csi",
            Self::Backup => "backup",
            Self::Admin => "admin",
            Self::Viewer => "viewer",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Role {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let role = Self::ALL.into_iter().find(|role| role.name() == text);
        role.ok_or_else(|| Error::UnknownRole(text.to_owned()))
    }
}

/// The name in a certificate: `UUID.ROLE.ublkstor.internal`, or `ROLE.ublkstor.internal` if the UUID is nil.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name {
    pub role: Role,
    pub uuid: Uuid,
}

impl Name {
    /// The name that all members of metad share.
    pub const METAD: Self = Self {
        role: Role::Metad,
        uuid: Uuid::nil(),
    };
    /// The name of an operator who can read the cluster key, such as root on the machine of a metad.
    pub const ROOT: Self = Self {
        role: Role::Admin,
        uuid: Uuid::nil(),
    };

    /// The inverse of `Display`. Rejects every other spelling of a name.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let labels = text.strip_suffix(DOMAIN)?;
        let (uuid, role) = match labels.split_once('.') {
            Some((uuid, role)) => (uuid.parse().ok()?, role),
            None => (Uuid::nil(), labels),
        };
        let role = role.parse().ok()?;
        Some(Self { role, uuid }).filter(|name| name.to_string() == text)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.uuid.is_nil() {
            write!(f, "{}.", self.uuid)?;
        }
        write!(f, "{}{DOMAIN}", self.role)
    }
}
