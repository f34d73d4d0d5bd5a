//! The client for buckets on S3 servers.
//!
//! Only programs depend on this crate. They pass [`connect`] to the libraries, so that the backup jobs and the simulator
//! compile without the AWS SDK.

#[cfg(feature = "sdk")]
mod client;

use bucket::BucketClient;
use bucket::config::BucketConfig;
use std::io;

/// Creates the client of a bucket. It reads the certificates, and sends no request.
#[cfg(feature = "sdk")]
pub fn connect(config: &BucketConfig) -> io::Result<BucketClient> {
    client::S3::new(config).map(BucketClient::new)
}

/// Always fails, and tells the operator how to get a program that has the client.
#[cfg(not(feature = "sdk"))]
pub fn connect(_: &BucketConfig) -> io::Result<BucketClient> {
    Err(io::Error::new(
        io::ErrorKind::Unsupported,
        "this program was built without S3 support (cargo feature `s3`); use the programs of `make build` or \
         of the packages",
    ))
}
