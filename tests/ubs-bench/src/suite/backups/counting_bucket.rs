//! A client for the bucket under test, which counts PUT and LIST requests.

use anyhow::{Context, Result};
use bucket::config::BucketConfig;
use bucket::{Bucket, BucketClient, Fault, Page, Part, Retrying};
use bytes::Bytes;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Requests {
    pub(super) puts: u64,
    pub(super) lists: u64,
}

/// A bucket that counts its requests.
pub(super) struct CountingBucket {
    inner: Retrying<BucketClient>,
    puts: AtomicU64,
    lists: AtomicU64,
}

impl CountingBucket {
    pub(super) fn open(file: &Path) -> Result<Self> {
        let name = file.file_stem().and_then(|name| name.to_str());
        let name = name.with_context(|| format!("{} has no file name", file.display()))?;
        let config = BucketConfig::load(file.parent().unwrap_or(Path::new(".")), name)?;
        Ok(Self {
            inner: Retrying::new(bucket_s3::connect(&config)?, TIMEOUT),
            puts: AtomicU64::new(0),
            lists: AtomicU64::new(0),
        })
    }

    pub(super) fn requests(&self) -> Requests {
        Requests {
            puts: self.puts.load(Ordering::Relaxed),
            lists: self.lists.load(Ordering::Relaxed),
        }
    }
}

impl Bucket for CountingBucket {
    async fn put(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        self.puts.fetch_add(1, Ordering::Relaxed);
        self.inner.put(name, content).await
    }

    async fn put_if_absent(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        self.puts.fetch_add(1, Ordering::Relaxed);
        self.inner.put_if_absent(name, content).await
    }

    async fn get(&self, name: &str, part: Part) -> Result<Bytes, Fault> {
        self.inner.get(name, part).await
    }

    async fn list(&self, prefix: &str, after: &str) -> Result<Page, Fault> {
        self.lists.fetch_add(1, Ordering::Relaxed);
        self.inner.list(prefix, after).await
    }

    async fn delete(&self, name: &str) -> Result<(), Fault> {
        self.inner.delete(name).await
    }
}
