//! Interleaves the commit of a silent job with the takeover of its lease.

use super::disk::{SMALL, volume_and_snapshot};
use super::{InstantClock, PREFIX, claim};
use crate::format::{BackupError, BackupWriter, Cipher, Lease, LeaseClock, Object, list_backups};
use crate::test_backups::VirtualClock;
use crate::virtual_time::Time;
use bucket::memory::MemoryBucket;
use bucket::{Bucket, Fault, Page, Part};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::time::Duration;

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

/// Commits a backup after the given pauses, with a heartbeat between each two. With `is_voided`, the marker of an
/// unannounced takeover arrives 30 s later. Returns the seconds that the confirmation took.
fn commit_after(pauses_s: &[u64], is_voided: bool) -> Result<u64, BackupError> {
    let (memory, clock) = (MemoryBucket::default(), VirtualClock::new());
    let (cipher, claim) = (Cipher::default(), claim());
    let lease = clock
        .run(Lease::take(&memory, PREFIX, &claim, 0, &clock))
        .unwrap();
    for (index, pause_s) in pauses_s.iter().enumerate() {
        if index > 0 {
            clock.run(lease.heartbeat()).unwrap();
        }
        clock.run(clock.sleep_for(Duration::from_secs(*pause_s)));
    }
    let writer = clock.run(BackupWriter::begin(&lease, &cipher, SMALL, None));
    let (volume, snapshot) = volume_and_snapshot(1);
    clock.run(writer.unwrap().finish(volume, snapshot)).unwrap();
    let committed_s = clock.elapsed().as_secs();
    let takeover = async {
        if is_voided {
            clock.sleep_for(Duration::from_secs(30)).await;
            let name = PREFIX.name(lease.job(), Object::Void);
            memory
                .put(&name, Bytes::from_static(b"void"))
                .await
                .unwrap();
        }
    };
    let (confirmed, ()) = clock.run(futures::future::join(
        lease.confirm_commit(&clock),
        takeover,
    ));
    confirmed.map(|()| clock.elapsed().as_secs() - committed_s)
}

#[test]
fn only_a_job_that_was_silent_waits_for_an_unannounced_takeover() {
    assert_eq!(commit_after(&[50, 50, 50], false).unwrap(), 0);
    for pauses_s in [[0, 0, 60], [60, 1, 1]] {
        assert_eq!(commit_after(&pauses_s, false).unwrap(), 60);
        let result = commit_after(&pauses_s, true);
        assert!(matches!(result, Err(BackupError::Deleted)), "{result:?}");
    }
}
