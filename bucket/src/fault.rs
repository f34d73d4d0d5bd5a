//! What a request to a bucket can end with, by what is to be done about it.

/// Why a request was not carried out, or not as far as anybody knows.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// Busy, cut off, too slow: the same request again, later. It may have been carried out.
    #[error("{0}")]
    Again(String),
    /// No answer for so long that somebody should be told. Asking again is still right.
    #[error("the bucket is away: {0}")]
    Away(String),
    /// The same request fails until somebody mends something.
    #[error("{what}; {remedy}")]
    Refused {
        /// What the server said, of which object.
        what: String,
        remedy: String,
    },
    /// A write exceeded the bucket's quota, or the server's disks are full. Reads and deletes still work.
    #[error("{0}; the bucket is full: raise its quota, or delete objects from it")]
    Full(String),
    /// The named object is in an archive storage class and cannot be read.
    #[error(
        "{0} is in an archive storage class; restore it with the provider's tools, and exclude the prefix from lifecycle rules"
    )]
    Archived(String),
    /// An object ends before what was asked of it.
    #[error("{0}: it was cut off, or is another one than was meant")]
    TooShort(String),
    #[error("{0} is not in the bucket")]
    NotThere(String),
    /// An object of this name is there, perhaps by an earlier try of the same request.
    #[error("{0} is in the bucket already")]
    AlreadyThere(String),
}

impl Fault {
    pub fn refused(what: impl Into<String>, remedy: impl Into<String>) -> Self {
        let (what, remedy) = (what.into(), remedy.into());
        Self::Refused { what, remedy }
    }
}
