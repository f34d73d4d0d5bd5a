//! Tests of holds: backups that are deleted while they are being read.

use super::{InstantClock, Link, PREFIX, World, claim, contents, generation};
use crate::format::{
    BackupError, BackupReader, Claim, Clock, Hold, Job, Lease, LeaseClock, list_backups,
};
use bucket::{Bucket, Fault, Page, Part};
use bytes::Bytes;
use futures::executor::block_on;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant, SystemTime};

const READER_ID: u64 = 7;

/// A clock that is ahead by the given duration. Its sleeps return immediately.
#[derive(Debug)]
pub(super) struct AdvancedClock(pub(super) Duration);

impl Clock for AdvancedClock {
    fn now(&self) -> (Instant, SystemTime) {
        (Instant::now() + self.0, SystemTime::now() + self.0)
    }
}

impl LeaseClock for AdvancedClock {
    async fn sleep_for(&self, _: Duration) {}

    fn is_dead(&self, _: &Claim) -> bool {
        false
    }

    fn report_waiting_for(&self, _: &Claim) {}
}

/// Keeps only the newest backup, as a schedule does.
pub(super) async fn prune(world: &World, clock: &AdvancedClock) -> usize {
    let link = Link::new(&world.memory, u64::MAX);
    let lease = Lease::take(&link, PREFIX, &claim(), 0, clock)
        .await
        .unwrap();
    let all = lease.complete_jobs();
    lease
        .mark_deleted(all[..all.len() - 1].iter().copied())
        .await
        .unwrap();
    let swept = lease.sweep(&world.cipher, clock).await.unwrap();
    lease.release().await.unwrap();
    swept.active_readers.len()
}

#[test]
fn a_durable_hold_protects_a_backup_for_days_without_heartbeats() {
    let mut world = World::new(3);
    block_on(async {
        for _ in 0..3 {
            world.disk.write();
            world.back_up(u64::MAX).await.unwrap();
        }
        let link = Link::new(&world.memory, u64::MAX);
        let all = list_backups(&link, &PREFIX, &world.cipher).await.unwrap();
        let first = &all[0];
        let take = || Hold::take_durable(&link, PREFIX, first.job, claim(), READER_ID);
        // The reader sends no more heartbeats.
        drop(take().await.unwrap());
        let [day, days] = [1, 4].map(|days| AdvancedClock(Duration::from_secs(days * 86_400)));
        assert_eq!(prune(&world, &day).await, 1);
        assert_eq!(world.check().await.len(), 1, "deleted");

        let hold = take().await.unwrap();
        let reader = BackupReader::open(&link, PREFIX, first.job, &world.cipher);
        let read = contents(&reader.await.unwrap()).await.unwrap();
        assert!(read == world.disk.contents_of(generation(first)));
        let late = Hold::take(&link, PREFIX, first.job, claim()).await;
        assert!(matches!(late, Err(BackupError::Deleted)));
        hold.release().await.unwrap();
        assert_eq!(prune(&world, &AdvancedClock(Duration::ZERO)).await, 0);
        let gone = take().await;
        assert!(matches!(gone, Err(BackupError::Deleted)), "{gone:?}");

        // The hold of a reader that never returns expires.
        let last = list_backups(&link, &PREFIX, &world.cipher).await.unwrap();
        drop(Hold::take_durable(&link, PREFIX, last[0].job, claim(), READER_ID).await);
        world.disk.write();
        world.back_up(u64::MAX).await.unwrap();
        assert_eq!(prune(&world, &day).await, 1);
        assert_eq!(prune(&world, &days).await, 0);
        let link = Link::new(&world.memory, u64::MAX);
        let lease = Lease::take(&link, PREFIX, &claim(), 0, &InstantClock)
            .await
            .unwrap();
        assert!(!lease.has_leftovers());
        lease.release().await.unwrap();
    });
}

/// Creates a volume with two backups. Also returns the job of the first backup.
pub(super) async fn two_backups(seed: u64) -> (World, Job) {
    let mut world = World::new(seed);
    for _ in 0..2 {
        world.disk.write();
        world.back_up(u64::MAX).await.unwrap();
    }
    let all = list_backups(&Link::new(&world.memory, u64::MAX), &PREFIX, &world.cipher).await;
    let first = all.unwrap()[0].job;
    (world, first)
}

/// A sweep may be deleting the backup's maps and packs while its record still exists.
#[test]
fn a_restore_cannot_start_from_a_backup_that_is_being_deleted() {
    block_on(async {
        let (world, first) = two_backups(3).await;
        let link = Link::new(&world.memory, u64::MAX);
        let retry =
            async |reader_id| Hold::take_durable(&link, PREFIX, first, claim(), reader_id).await;
        let others = retry(READER_ID).await.unwrap();
        let lease = Lease::take(&link, PREFIX, &claim(), 0, &InstantClock)
            .await
            .unwrap();
        lease.mark_deleted([first]).await.unwrap();
        let kept = retry(READER_ID + 1)
            .await
            .expect("it stays for the other one");
        others.release().await.unwrap();
        kept.release().await.unwrap();
        for _ in 0..2 {
            let late = retry(READER_ID).await;
            assert!(matches!(late, Err(BackupError::Deleted)));
        }
        lease.sweep(&world.cipher, &InstantClock).await.unwrap();
        lease.release().await.unwrap();
    });
}

/// A bucket in which a reader renews its durable hold while a sweep lists the objects.
#[derive(Debug)]
struct RenewsHold {
    link: Link,
    job: Job,
    /// The number of listings of the whole volume that remain until the reader renews its hold.
    listings: AtomicU32,
}

impl Bucket for RenewsHold {
    async fn put(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        self.link.put(name, content).await
    }

    async fn put_if_absent(&self, _: &str, _: Bytes) -> Result<(), Fault> {
        unreachable!("nothing depends on it")
    }

    async fn get(&self, name: &str, part: Part) -> Result<Bytes, Fault> {
        self.link.get(name, part).await
    }

    async fn list(&self, prefix: &str, after: &str) -> Result<Page, Fault> {
        if prefix == PREFIX.path() && after.is_empty() {
            let left = self.listings.load(Ordering::Relaxed);
            self.listings.store(left.wrapping_sub(1), Ordering::Relaxed);
            if left == 1 {
                let hold = Hold::take_durable(&self.link, PREFIX, self.job, claim(), READER_ID);
                drop(hold.await.unwrap());
            }
        }
        self.link.list(prefix, after).await
    }

    async fn delete(&self, name: &str) -> Result<(), Fault> {
        self.link.delete(name).await
    }
}

#[test]
fn a_hold_that_is_renewed_during_a_sweep_protects_the_whole_backup() {
    block_on(async {
        let (world, first) = two_backups(5).await;
        let link = Link::new(&world.memory, u64::MAX);
        let retry = || Hold::take_durable(&link, PREFIX, first, claim(), READER_ID);
        drop(retry().await.unwrap());
        let bucket = RenewsHold {
            link: Link::new(&world.memory, u64::MAX),
            job: first,
            listings: AtomicU32::new(0),
        };
        let late = AdvancedClock(Duration::from_secs(4 * 86_400));
        let lease = Lease::take(&bucket, PREFIX, &claim(), 0, &late).await;
        let lease = lease.unwrap();
        lease.mark_deleted([first]).await.unwrap();
        // The sweep's first listing finds the jobs, and its second builds the inventory.
        bucket.listings.store(2, Ordering::Relaxed);
        let swept = lease.sweep(&world.cipher, &late).await.unwrap();
        assert_eq!((swept.objects, swept.active_readers.len()), (0, 1));
        lease.release().await.unwrap();

        let hold = retry().await.unwrap();
        let reader = BackupReader::open(&link, PREFIX, first, &world.cipher).await;
        contents(&reader.unwrap()).await.unwrap();
        hold.release().await.unwrap();
        assert_eq!(prune(&world, &late).await, 0);
    });
}
