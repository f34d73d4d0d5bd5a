//! The reasons for which a server refuses a host or a command.

/// Why a connection, a ticket or a command was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Refusal {
    /// The server has no saved rules, and metad has not answered yet.
    NoRules,
    UnknownHost,
    Plaintext,
    /// The host NQN does not belong to the name in the certificate.
    WrongName,
    Revoked,
    /// The peer's role does not allow the connection or the command.
    Role,
    /// The command is reserved for storage servers or for administrators.
    ReservedCommand,
    NoTicket,
    /// The ticket is malformed, or no key of the cluster has signed it.
    InvalidTicket,
    /// The ticket is genuine, but names another bearer or volume.
    ForeignTicket,
    /// The ticket that was shown is genuine, but its attachment has ended.
    ExpiredTicket,
    /// The command belongs to an attachment that has ended.
    Fenced,
    /// The peer has used up its budget of signature checks.
    TooManyTickets,
    /// The peer claims that the store was reverted, with an open ID that is impossible or lacks a required proof.
    FalseOpenId,
}

impl Refusal {
    pub const ALL: [Self; 14] = [
        Self::NoRules,
        Self::UnknownHost,
        Self::Plaintext,
        Self::WrongName,
        Self::Revoked,
        Self::Role,
        Self::ReservedCommand,
        Self::NoTicket,
        Self::InvalidTicket,
        Self::ForeignTicket,
        Self::ExpiredTicket,
        Self::Fenced,
        Self::TooManyTickets,
        Self::FalseOpenId,
    ];

    /// Returns the label of this reason in metrics and logs.
    pub const fn name(self) -> &'static str {
        match self {
            Self::NoRules => "no_rules",
            Self::UnknownHost => "unknown_host",
            Self::Plaintext => "plaintext",
            Self::WrongName => "wrong_name",
            Self::Revoked => "revoked",
            Self::Role => "role",
            Self::ReservedCommand => "reserved_command",
            Self::NoTicket => "no_ticket",
            Self::InvalidTicket => "invalid_ticket",
            Self::ForeignTicket => "foreign_ticket",
            Self::ExpiredTicket => "expired_ticket",
            Self::Fenced => "fenced",
            Self::TooManyTickets => "too_many_tickets",
            Self::FalseOpenId => "false_open_id",
        }
    }

    /// Describes the refusal and its remedy, for the log.
    pub const fn explanation(self) -> &'static str {
        match self {
            Self::NoRules => {
                "refused a host, because this server has no saved access rules; it gets them when metad is reachable"
            }
            Self::UnknownHost => {
                "refused a host that is not registered; start its clientd, or add it with `ubsctl host add`"
            }
            Self::Plaintext => {
                "refused a plaintext connection, because the cluster requires TLS; give the machine a certificate \
                 with `ubsctl token` and `ubsctl join`"
            }
            Self::WrongName => {
                "refused a host whose NQN does not belong to its certificate; if the certificate was stolen, run \
                 `ubsctl security revoke`"
            }
            Self::Revoked => {
                "refused a revoked certificate; to admit the machine again, use `ubsctl token` and \
                 `ubsctl join --again`"
            }
            Self::Role | Self::ReservedCommand => {
                "refused a request that the peer's role does not allow; use an identity with another role"
            }
            Self::NoTicket => {
                "refused a command without a ticket for the volume; attach the volume with `ubsctl volume attach`"
            }
            Self::InvalidTicket => {
                "refused a ticket with an invalid signature; during a key rotation, check with `ubsctl security` \
                 that this server has the new key"
            }
            Self::ForeignTicket => {
                "refused a ticket that was issued for another host or volume; if the host is compromised, run \
                 `ubsctl security revoke`"
            }
            Self::ExpiredTicket | Self::Fenced => {
                "refused a host whose attachment has ended; attach the volume again if the host still needs it"
            }
            Self::TooManyTickets => {
                "delayed a host that shows too many tickets; if this continues, check the log of its clientd"
            }
            Self::FalseOpenId => {
                "refused a host that presents an impossible or unproved open ID; if the disk was reverted to an old \
                 image, replace the store, because its other volumes may be stale; otherwise detach and attach the \
                 volume, or run `ubsctl security revoke` if the host is compromised"
            }
        }
    }
}
