//! Tests the speed of sequential reads, and the bytes that each pattern of reads downloads.

use super::*;
use crate::format::{BackupError, BackupReader, Page};
use crate::s3_replica::block_cache::CACHE_BYTES_MAX;

fn scan(lbas: std::ops::Range<u64>) -> impl Iterator<Item = BlockRange> {
    lbas.step_by(32).map(|lba| range(lba, 32))
}

/// Returns how long `backup export` takes to read the newest backup.
fn export_time(chain: &Chain, latency_ms: u64) -> Duration {
    let network = Network::new(&chain.memory, latency_ms, FAST);
    network.clock.run(async {
        let reader = BackupReader::open(&network, PREFIX, chain.job(), &chain.cipher).await;
        let read = reader
            .unwrap()
            .read_all(async |blocks| blocks.map(drop))
            .await;
        read.map_err(|error: BackupError| error.to_string())
            .unwrap();
    });
    network.clock.elapsed()
}

/// The bandwidth is unlimited, which is the worst case for a reader that has less data in flight than an export.
#[test]
fn a_sequential_read_reaches_half_the_speed_of_an_export_within_the_memory_limit() {
    let size = 10 * Page::BLOCKS;
    let mut history = History::new(size);
    let slice = history.back_up((0..size).map(|lba| (lba, 2)));
    let export = export_time(&history.chain, 50);
    run(&history, 50, async |server| {
        let time = server.check_all(slice, 8, scan(0..size)).await;
        assert!(
            time <= 2 * export,
            "{time:?}, and {export:?} for the export"
        );
        let cached = usize::try_from(server.counters.cache_bytes.get()).unwrap();
        assert!((CACHE_BYTES_MAX / 2..=CACHE_BYTES_MAX).contains(&cached));
        let fetched_ahead = server.counters.read_ahead_blocks.get();
        assert!(
            (size * 99 / 100..=size).contains(&fetched_ahead),
            "{fetched_ahead}"
        );
    });
}

/// Returns a volume of 16 MiB that does not compress.
fn dense() -> (History, OffloadedSlice) {
    let mut history = History::new(4096);
    let slice = history.back_up((0..4096).map(|lba| (lba, 1)));
    (history, slice)
}

#[test]
fn two_sequential_readers_both_get_read_ahead() {
    let (history, slice) = dense();
    run(&history, 50, async |server| {
        let halves = [0..2048, 2048..4096].map(|half| server.check_all(slice, 1, scan(half)));
        for time in futures::future::join_all(halves).await {
            assert!(
                time < 16 * Duration::from_millis(50),
                "{time:?} for 64 reads"
            );
        }
        assert!(server.counters.fetched_bytes.get() < 17 << 20);
    });
}

#[test]
fn a_resilver_downloads_only_the_changes_of_its_snapshot_and_few_requests_suffice() {
    let (mut history, _) = dense();
    let changed: Vec<u64> = (0..4096).step_by(13).collect();
    // Two backups were made since the previous snapshot.
    history.back_up(changed.iter().step_by(2).map(|lba| (*lba, 3)));
    let slice = history.back_up(changed.iter().skip(1).step_by(2).map(|lba| (*lba, 5)));
    run(&history, 50, async |server| {
        server
            .check_all(slice, 2, changed.iter().map(|lba| range(*lba, 1)))
            .await;
        let (bytes, gets) = (
            server.counters.fetched_bytes.get(),
            server.counters.gets.get(),
        );
        assert!(bytes < changed.len() as u64 * 4096 * 11 / 10, "{bytes}");
        assert!(gets < changed.len() as u64 / 6, "{gets}");
    });
}

#[test]
fn random_and_strided_reads_download_little_more_than_their_own_frames() {
    let (history, slice) = dense();
    let mut random = fastrand::Rng::with_seed(1);
    let scattered: Vec<u64> = (0..40).map(|_| random.u64(..4096)).collect();
    for lbas in [scattered, (0..4096).step_by(100).collect()] {
        run(&history, 50, async |server| {
            server
                .check_all(slice, 4, lbas.iter().map(|lba| range(*lba, 1)))
                .await;
            let bytes = server.counters.fetched_bytes.get();
            assert!(bytes < lbas.len() as u64 * 65_536 * 11 / 10, "{bytes}");
        });
    }
}

#[test]
fn a_corrupt_frame_in_a_read_ahead_fails_only_the_read_that_needs_it() {
    let (history, slice) = dense();
    history
        .chain
        .corrupt(&history.chain.objects('p')[0], 100 * 65_560 + 1000);
    run(&history, 50, async |server| {
        server.check_all(slice, 1, scan(0..1600)).await;
        assert_eq!(server.read_problems.take(), []);
        let read = whole(slice.offloaded.generation, range(1600, 32));
        assert_eq!(server.ask(slice, read).await, Err(BackupReadFault::Damaged));
        server.check_all(slice, 1, scan(1632..4096)).await;
    });
}
