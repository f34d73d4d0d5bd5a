//! The ways in which a request to a bucket can fail, grouped by what the caller does next.

/// Why a request failed. After a transient fault, the server may have executed it anyway.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// The server is busy, or the connection broke or stalled. The caller retries.
    #[error("{0}")]
    Transient(String),
    /// Retries have failed for so long that the operator should know. A later retry may still succeed.
    #[error("the bucket is unreachable: {0}")]
    Unreachable(String),
    /// The request fails until the operator changes something.
    #[error("{what}; {remedy}")]
    Refused {
        /// The request, and the server's response.
        what: String,
        remedy: String,
    },
    /// A write exceeded the bucket's quota, or the server's disks are full. Reads and deletes still work.
    #[error("{0}; the bucket is full: raise its quota, or delete objects from it")]
    Full(String),
    /// The named object is in an archive storage class and cannot be read.
    #[error(
        "{0} is in an archive storage class; restore it with the provider's tools, and exclude the prefix from \
         lifecycle rules"
    )]
    Archived(String),
    /// The object is shorter than the requested range.
    #[error("{0}: it is truncated, or was replaced")]
    TooShort(String),
    #[error("{0} is not in the bucket")]
    NotFound(String),
    /// An object of this name already exists. An earlier attempt of the same request may have created it.
    #[error("{0} already exists in the bucket")]
    AlreadyExists(String),
}

impl Fault {
    pub fn refused(what: impl Into<String>, remedy: impl Into<String>) -> Self {
        let (what, remedy) = (what.into(), remedy.into());
        Self::Refused { what, remedy }
    }
}
