//! Tests of a backup as a block source, against the in-memory bucket.

use super::*;
use backup::format::{
    BackupWriter, Cipher, Claim, Clock, Job, Lease, LeaseClock, SizeLimits, Snapshot, SweepResult,
    Volume, VolumeOptions, VolumePrefix,
};
use bucket::memory::{Faults, MemoryBucket};
use shardmap::device::SectorSize;
use uuid::Uuid;

const PREFIX: VolumePrefix = VolumePrefix {
    cluster: Uuid::from_u128(1),
    volume: Uuid::from_u128(2),
};
const EXTENT_BYTES: usize = 64 << 10;
const EXTENTS: usize = 8;
/// A reader renews its hold every 10 ms.
const READER: FastProcess = FastProcess(Duration::from_millis(10));
/// A prune considers a hold expired after six pauses without a renewal.
const PRUNER: FastProcess = FastProcess(Duration::from_secs(1));

/// A process whose pauses all have this length.
#[derive(Debug)]
struct FastProcess(Duration);

impl Clock for FastProcess {}

impl LeaseClock for FastProcess {
    async fn sleep_for(&self, _: Duration) {
        tokio::time::sleep(self.0).await;
    }

    fn is_dead(&self, _: &Claim) -> bool {
        false
    }

    fn report_waiting_for(&self, _: &Claim) {}
}

impl Observer for FastProcess {
    fn warning(&self, text: &str) {
        Terminal.warning(text);
    }
}

impl Runtime for FastProcess {
    fn claim(&self, command: &str) -> Claim {
        Process(Terminal).claim(command)
    }
}

/// Returns an image in which the even extents have data that depends on `seed`, and the odd ones are zero.
fn image(seed: u8) -> Vec<u8> {
    let byte = |at: usize| match (at / EXTENT_BYTES).is_multiple_of(2) {
        true => u8::try_from(at % 251).unwrap() ^ seed,
        false => 0,
    };
    (0..EXTENTS * EXTENT_BYTES).map(byte).collect()
}

/// Makes a full backup of the volume `data`.
fn back_up(bucket: &MemoryBucket, image: &[u8]) -> Job {
    new_runtime().unwrap().block_on(async {
        let (claim, cipher) = (PRUNER.claim("test"), Cipher::default());
        let lease = Lease::take(bucket, PREFIX, &claim, 0, &PRUNER)
            .await
            .unwrap();
        let mut writer = BackupWriter::begin(&lease, &cipher, SizeLimits::default(), None)
            .await
            .unwrap();
        for (number, extent) in (0..).zip(image.chunks(EXTENT_BYTES)) {
            writer.add(number, u16::MAX, extent).await.unwrap();
        }
        let volume = Volume {
            id: PREFIX.volume,
            name: "data".into(),
            size_blocks: image.len() as u64 / 4096,
            replicas: 1,
            shard_bytes: 64 << 20,
            sector_size: SectorSize::Bytes512,
            options: VolumeOptions::default(),
        };
        let snapshot = Snapshot {
            name: "s".into(),
            generation: lease.number(),
            created_unix_ms: 0,
        };
        writer.finish(volume, snapshot).await.unwrap();
        lease.job()
    })
}

fn prune(bucket: &MemoryBucket, deleted: &[Job]) -> SweepResult {
    new_runtime().unwrap().block_on(async {
        let lease = Lease::take(bucket, PREFIX, &PRUNER.claim("test"), 0, &PRUNER)
            .await
            .unwrap();
        lease.mark_deleted(deleted.iter().copied()).await.unwrap();
        let result = lease.sweep(&Cipher::default(), &PRUNER).await.unwrap();
        lease.release().await.unwrap();
        result
    })
}

fn open(bucket: &MemoryBucket, name: &str) -> Result<BackupSource, Failure> {
    let repository = Repository {
        name: "site".into(),
        bucket: bucket.clone(),
        cipher: Cipher::default(),
    };
    BackupSource::open(repository, READER, name.parse().unwrap())
}

fn read_all(source: &mut BackupSource) -> Result<Vec<u8>, ReadError> {
    let mut data = vec![0xff; usize::try_from(source.size()).unwrap()];
    source.read_at(0, &mut data).map(|()| data)
}

/// Returns the names of the packs (`'p'`), maps (`'m'`) or holds (`'r'`).
fn objects(bucket: &MemoryBucket, kind: char) -> Vec<String> {
    let is_of_kind = |name: &String| {
        let file = name.rsplit('/').next().unwrap();
        file.starts_with(kind) && file != "point"
    };
    bucket.objects().into_keys().filter(is_of_kind).collect()
}

#[test]
fn the_named_or_the_newest_backup_is_read() {
    let bucket = MemoryBucket::new(1, Faults::default());
    let first = back_up(&bucket, &image(1));
    back_up(&bucket, &image(2));
    let mut named = open(&bucket, &format!("data@{}", first.number)).unwrap();
    assert_eq!(named.sector_size(), 512);
    assert!(read_all(&mut named).unwrap() == image(1));
    assert!(named.read_at(named.size(), &mut [0; 4096]).is_err());
    assert!(read_all(&mut open(&bucket, "data").unwrap()).unwrap() == image(2));
    for missing in ["data@99", "other"] {
        assert!(
            matches!(open(&bucket, missing), Err(Failure::NotFound(_))),
            "{missing}"
        );
    }
}

#[test]
fn a_prune_keeps_the_data_of_an_idle_source_until_it_is_dropped() {
    let bucket = MemoryBucket::new(1, Faults::default());
    let first = back_up(&bucket, &image(1));
    let mut source = open(&bucket, "data").unwrap();
    back_up(&bucket, &image(2));
    assert_eq!(prune(&bucket, &[first]).active_readers.len(), 1);
    assert!(read_all(&mut source).unwrap() == image(1));
    assert_eq!(objects(&bucket, 'p').len(), 2);
    drop(source);
    assert!(
        objects(&bucket, 'r').is_empty(),
        "the hold was not released"
    );
    assert!(prune(&bucket, &[]).active_readers.is_empty());
    assert_eq!(objects(&bucket, 'p').len(), 1);
}

#[test]
fn a_lost_object_causes_an_error_and_never_zeroes() {
    for kind in ['p', 'm'] {
        let bucket = MemoryBucket::new(1, Faults::default());
        back_up(&bucket, &image(1));
        let mut source = open(&bucket, "data").unwrap();
        let lost = &objects(&bucket, kind)[0];
        let content = bucket.objects()[lost].clone();
        bucket.tamper(lost, None);
        let error = read_all(&mut source).unwrap_err();
        assert!(error.offset == 0 && error.reason.contains(lost), "{error}");
        // Only the map proves that a block is zero.
        assert_eq!(
            source.read_at(EXTENT_BYTES as u64, &mut [0; 4096]).is_ok(),
            kind == 'p'
        );
        bucket.tamper(lost, Some(content));
        assert!(read_all(&mut source).unwrap() == image(1));
    }
}

#[test]
fn reads_fail_while_the_bucket_is_offline_and_then_recover() {
    let bucket = MemoryBucket::new(1, Faults::default());
    back_up(&bucket, &image(1));
    let mut source = open(&bucket, "data").unwrap();
    bucket.set_offline(true);
    assert!(read_all(&mut source).is_err());
    bucket.set_offline(false);
    assert!(read_all(&mut source).unwrap() == image(1));
}
