//! A [`Bucket`] whose implementation the program chooses.

use crate::config::BucketConfig;
use crate::{Bucket, Fault, Page, Part};
use bytes::Bytes;
use futures::future::BoxFuture;
use std::fmt::Debug;
use std::io;

/// Creates the client of a configured bucket. Programs use `bucket_s3::connect`.
pub type Connect = fn(&BucketConfig) -> io::Result<BucketClient>;

/// The client of one bucket. Its futures are boxed, so they are compiled only in the crate that creates it.
#[derive(Debug)]
pub struct BucketClient(Box<dyn DynBucket>);

impl BucketClient {
    pub fn new(bucket: impl Bucket + Debug + 'static) -> Self {
        Self(Box::new(bucket))
    }
}

impl Bucket for BucketClient {
    async fn put(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        self.0.boxed_put(name, content).await
    }

    async fn put_if_absent(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        self.0.boxed_put_if_absent(name, content).await
    }

    async fn get(&self, name: &str, part: Part) -> Result<Bytes, Fault> {
        self.0.boxed_get(name, part).await
    }

    async fn list(&self, prefix: &str, after: &str) -> Result<Page, Fault> {
        self.0.boxed_list(prefix, after).await
    }

    async fn delete(&self, name: &str) -> Result<(), Fault> {
        self.0.boxed_delete(name).await
    }
}

type Request<'a, T> = BoxFuture<'a, Result<T, Fault>>;

/// The form of [`Bucket`] that can be a trait object.
trait DynBucket: Debug + Send + Sync {
    fn boxed_put<'a>(&'a self, name: &'a str, content: Bytes) -> Request<'a, ()>;
    fn boxed_put_if_absent<'a>(&'a self, name: &'a str, content: Bytes) -> Request<'a, ()>;
    fn boxed_get<'a>(&'a self, name: &'a str, part: Part) -> Request<'a, Bytes>;
    fn boxed_list<'a>(&'a self, prefix: &'a str, after: &'a str) -> Request<'a, Page>;
    fn boxed_delete<'a>(&'a self, name: &'a str) -> Request<'a, ()>;
}

impl<B: Bucket + Debug> DynBucket for B {
    fn boxed_put<'a>(&'a self, name: &'a str, content: Bytes) -> Request<'a, ()> {
        Box::pin(self.put(name, content))
    }

    fn boxed_put_if_absent<'a>(&'a self, name: &'a str, content: Bytes) -> Request<'a, ()> {
        Box::pin(self.put_if_absent(name, content))
    }

    fn boxed_get<'a>(&'a self, name: &'a str, part: Part) -> Request<'a, Bytes> {
        Box::pin(self.get(name, part))
    }

    fn boxed_list<'a>(&'a self, prefix: &'a str, after: &'a str) -> Request<'a, Page> {
        Box::pin(self.list(prefix, after))
    }

    fn boxed_delete<'a>(&'a self, name: &'a str) -> Request<'a, ()> {
        Box::pin(self.delete(name))
    }
}
