//! Replaces the S3 client in a build without the cargo feature `s3`, such as that of `make demo`.

use crate::config::BucketConfig;
use crate::{Bucket, Fault, Page, Part};
use bytes::Bytes;
use std::convert::Infallible;
use std::io;

/// A client that cannot be created.
#[derive(Debug)]
pub struct S3(Infallible);

impl S3 {
    /// Always fails, and tells the operator how to get a program that has the client.
    pub fn new(_: &BucketConfig) -> io::Result<Self> {
        Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "this program was built without S3 support (cargo feature `s3`); use the programs of `make build` or \
             of the packages",
        ))
    }
}

impl Bucket for S3 {
    async fn put(&self, _: &str, _: Bytes) -> Result<(), Fault> {
        match self.0 {}
    }

    async fn put_if_absent(&self, _: &str, _: Bytes) -> Result<(), Fault> {
        match self.0 {}
    }

    async fn get(&self, _: &str, _: Part) -> Result<Bytes, Fault> {
        match self.0 {}
    }

    async fn list(&self, _: &str, _: &str) -> Result<Page, Fault> {
        match self.0 {}
    }

    async fn delete(&self, _: &str) -> Result<(), Fault> {
        match self.0 {}
    }
}
