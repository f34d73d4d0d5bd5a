//! Interleaves the commit of a silent job with the takeover of its lease.

use super::disk::{SMALL, volume_and_snapshot};
use super::{InstantClock, PREFIX, claim};
use crate::format::{BackupWriter, Cipher, Lease, list_backups};
use crate::virtual_time::Time;
use bucket::memory::MemoryBucket;
use bucket::{Bucket, Fault, Page, Part};
use bytes::Bytes;
use std::collections::BTreeSet;

/// A connection on which a listing takes 1 ms, and a write takes effect after `put_ms`.
#[derive(Debug)]
struct SlowLink<'a> {
    memory: &'a MemoryBucket,
    time: &'a Time,
    put_ms: u64,
}

impl Bucket for SlowLink<'_> {
    async fn put(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        self.time.sleep(self.put_ms).await;
        self.memory.put(name, content).await
    }

    async fn put_if_absent(&self, _: &str, _: Bytes) -> Result<(), Fault> {
        unreachable!("nothing depends on it")
    }

    async fn get(&self, name: &str, part: Part) -> Result<Bytes, Fault> {
        self.memory.get(name, part).await
    }

    async fn list(&self, prefix: &str, after: &str) -> Result<Page, Fault> {
        self.time.sleep(1).await;
        self.memory.list(prefix, after).await
    }

    async fn delete(&self, name: &str) -> Result<(), Fault> {
        self.memory.delete(name).await
    }
}

#[test]
fn a_takeover_never_deletes_a_backup_that_reported_success() {
    let mut outcomes = BTreeSet::new();
    for commit_ms in 0..60 {
        let (memory, time) = (&MemoryBucket::default(), &Time::new());
        let [first, second] = [commit_ms, 10].map(|put_ms| SlowLink {
            memory,
            time,
            put_ms,
        });
        let (cipher, claim) = (Cipher::default(), claim());
        let take = |link| Lease::take(link, PREFIX, &claim, 0, &InstantClock);
        let lease = time.run(take(&first)).unwrap();
        let writer = time.run(BackupWriter::begin(&lease, &cipher, SMALL, None));
        let (volume, snapshot) = volume_and_snapshot(1);
        let commit = writer.unwrap().finish(volume, snapshot);
        let (committed, taken) = time.run(futures::future::join(commit, take(&second)));
        taken.unwrap();
        let backups = time.run(list_backups(memory, &PREFIX, &cipher)).unwrap();
        assert!(
            committed.is_err() || backups.len() == 1,
            "after {commit_ms} ms"
        );
        outcomes.insert(committed.is_ok());
    }
    assert_eq!(outcomes.len(), 2, "each job must win sometimes");
}
