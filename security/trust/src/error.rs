//! The errors of this crate. No message contains a secret.

/// Input that is malformed or does not belong to this cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error(
        "{0:?} is not a role; the roles are metad, storage, client, csi, backup, admin and viewer"
    )]
    UnknownRole(String),
    #[error(
        "the cluster key is malformed ({0}); restore the line that `ubsctl security key` printed"
    )]
    MalformedKey(&'static str),
    #[error(
        "the token is malformed ({0}); copy the whole token, or create a new one with `ubsctl token`"
    )]
    MalformedToken(&'static str),
    #[error(
        "the backup key is malformed ({0}); restore the line that `ubsctl backup new-key` wrote"
    )]
    MalformedBackupKey(&'static str),
    #[error(
        "a backup key must have 32 to 4096 bytes, including a final newline if it had one; restore it, or create a new \
         one with `ubsctl backup new-key FILE`"
    )]
    BackupKeyLength,
    #[error("the identity is malformed ({0})")]
    MalformedIdentity(&'static str),
    #[error("the certificate is malformed ({0})")]
    MalformedCertificate(&'static str),
    #[error("a public key has 32 bytes, not {0}")]
    MalformedRequest(usize),
    #[error("a token holds at most 16 addresses, and at most 255 bytes for a name or an address")]
    TokenTooLarge,
    #[error("the token was altered; create a new one with `ubsctl token`")]
    TokenAltered,
    #[error("the ticket is invalid ({0})")]
    InvalidTicket(&'static str),
    #[error("the metadata backup does not match its signature; it was altered or is corrupt")]
    ImageAltered,
    /// A token or a metadata backup of another cluster, or from before a key rotation.
    #[error("it was signed with cluster key {signed_with}, but the key in use is {available}")]
    UnknownKey {
        signed_with: String,
        available: String,
    },
    #[error("a key rotation is in progress; complete it with `ubsctl security rekey --finish`")]
    RotationInProgress,
}
