//! Tests the code that reads a snapshot from the storage servers for backups and exports, while servers stop, restart
//! and are drained.

use super::client::{CHUNK_BLOCKS, Client, content};
use super::healing::{corrupt, flipped};
use super::offline_resilver::{Cluster, VOLUME, in_sync};
use backup::snapshot_reader::{ChangedBlocks, SnapshotReader, runs};
use control_api::{Filter, Liveness, StoreView, VolumeView};
use control_state::NewVolume;
use futures::stream::TryStreamExt as _;
use shardmap::units::{BlockRange, Blocks, Generation, Lba, VolumeId};
use std::path::Path;
use testcluster::{TIMEOUT, run_in_dir};

const SINGLE: VolumeId = VolumeId([8; 16]);

async fn ubsctl(it: &Cluster, args: &[&str]) {
    let done = it.metad.ubsctl(args).await.unwrap();
    assert_eq!(done.status.code(), Some(0), "{args:?}: {done:?}");
}

async fn create(it: &Cluster, new: NewVolume) {
    let name = new.name.clone();
    it.metad.client.create_volume(new).await.unwrap();
    let is_ready = |v: &VolumeView| v.slices.iter().all(|slice| slice.confirmed);
    it.metad.one_until(&name, "ready", is_ready).await;
}

async fn write(it: &mut Cluster, volume: VolumeId, chunks: &[u64]) {
    let host = format!("writer-of-{}", chunks[0]);
    let mut client = Client::attach(&it.metad, volume, &host).await;
    it.write(&mut client, chunks.iter().copied(), 1).await;
    client.detach().await;
}

/// Takes a snapshot of a detached volume and opens it.
async fn open(it: &Cluster, volume: &str, snapshot: &str) -> (SnapshotReader, VolumeView) {
    ubsctl(
        it,
        &["snapshot", "create", volume, snapshot, "--timeout", "60"],
    )
    .await;
    let filter = Filter {
        name: format!("{volume}@{snapshot}"),
        version: 0,
    };
    let snapshots = it.metad.client.snapshots(filter).await.unwrap().list;
    let volume = it.metad.one_until(volume, "listed", |_| true).await;
    let reader = SnapshotReader::open(&it.metad.client, TIMEOUT, &volume, &snapshots[0]).await;
    (reader.unwrap(), volume)
}

/// Creates a volume with one replica and data in its first chunk. Returns the reader and the number of the volume's
/// server.
async fn single_replica(dir: &Path) -> (Cluster, SnapshotReader, usize) {
    let mut it = Cluster::begin(dir, "").await;
    ubsctl(&it, &["volume", "delete", "v", "--yes", "--wait"]).await;
    let new = NewVolume {
        replicas: 1,
        ..NewVolume::new(SINGLE, "single", 8 << 20)
    };
    create(&it, new).await;
    write(&mut it, SINGLE, &[0]).await;
    let (reader, volume) = open(&it, "single", "s").await;
    let [server] = in_sync(&volume)[..] else {
        panic!("expected one slice: {volume:?}")
    };
    (it, reader, usize::try_from(server).unwrap())
}

fn first_block() -> BlockRange {
    BlockRange::new(Lba(0), Blocks(1)).unwrap()
}

async fn changes(reader: &SnapshotReader, after: u32) -> Vec<ChangedBlocks> {
    let changes = reader.changed_blocks(Generation(after), Lba(0));
    changes.try_collect().await.unwrap()
}

fn all_runs(changes: &[ChangedBlocks]) -> Vec<(Lba, u32)> {
    changes.iter().flat_map(|item| runs(&item.blocks)).collect()
}

async fn check_contents(reader: &SnapshotReader) {
    let (changes, data) = tokio::join!(changes(reader, 0), reader.read(first_block()));
    assert_eq!(all_runs(&changes), [(Lba(0), CHUNK_BLOCKS)]);
    assert_eq!(data.unwrap(), content(0, 1));
}

#[test]
fn the_reader_follows_a_volume_that_is_drained_twice() {
    run_in_dir(async |dir| {
        let (it, reader, _) = single_replica(dir).await;
        for _ in 0..2 {
            let volume = it.metad.one_until("single", "listed", |_| true).await;
            let server = &volume.slices[0].server_name;
            ubsctl(&it, &["server", "drain", server, "--wait"]).await;
            check_contents(&reader).await;
        }
    });
}

#[test]
fn the_reader_gets_a_corrupt_block_from_a_replica_that_was_added_after_it_was_opened() {
    run_in_dir(async |dir| {
        let (it, reader, server) = single_replica(dir).await;
        let add = ["volume", "set", "single", "--replicas", "2", "--wait"];
        ubsctl(&it, &add).await;
        corrupt(dir, server, (0, 1), &flipped(0, 1));
        check_contents(&reader).await;
    });
}

#[test]
fn the_reader_waits_for_a_server_that_restarts_at_another_address() {
    run_in_dir(async |dir| {
        let (mut it, reader, server) = single_replica(dir).await;
        it.kill(server);
        it.change_address(server);
        tokio::join!(check_contents(&reader), async { it.start(server) });
    });
}

#[test]
fn a_stalled_request_fails_as_soon_as_its_snapshot_is_deleted() {
    run_in_dir(async |dir| {
        let (mut it, first, server) = single_replica(dir).await;
        let (second, _) = open(&it, "single", "t").await;
        it.kill(server);
        let deleted = it.metad.client.delete_snapshot(SINGLE, Generation(1));
        deleted.await.unwrap();
        let error = first.read(first_block()).await.unwrap_err().to_string();
        assert!(
            error.starts_with("snapshot single@s was deleted"),
            "{error}"
        );
        let since = second
            .changed_blocks(Generation(1), Lba(0))
            .try_collect::<Vec<_>>();
        let error = since.await.unwrap_err().to_string();
        assert!(error.starts_with("the earlier snapshot"), "{error}");
    });
}

#[test]
fn the_changes_of_a_thin_volume_on_several_stores_skip_its_empty_ranges() {
    const THIN: VolumeId = VolumeId([9; 16]);
    const SIZE_BYTES: u64 = 8 << 30;
    run_in_dir(async |dir| {
        let mut it = Cluster::begin(dir, "").await;
        ubsctl(&it, &["cluster", "limits", "--overcommit-percent", "10000"]).await;
        let new = NewVolume {
            replicas: 1,
            stride: Some(3),
            ..NewVolume::new(THIN, "thin", SIZE_BYTES)
        };
        create(&it, new).await;
        let last = SIZE_BYTES / 4096 / u64::from(CHUNK_BLOCKS) - 1;
        let run_of = |chunk: u64| (Lba(chunk * u64::from(CHUNK_BLOCKS)), CHUNK_BLOCKS);
        write(&mut it, THIN, &[3, last]).await;
        open(&it, "thin", "s").await;
        write(&mut it, THIN, &[last / 2]).await;
        let (reader, _) = open(&it, "thin", "t").await;

        // There is one item per request. The volume has 128 windows, and a skip follows within two batches of eight.
        let all = changes(&reader, 0).await;
        assert_eq!(all_runs(&all), [3, last / 2, last].map(run_of));
        assert!(all.len() <= 48, "{} requests", all.len());
        let since = changes(&reader, 1).await;
        assert_eq!(all_runs(&since), [run_of(last / 2)]);
        assert!(since.len() <= 32, "{} requests", since.len());
    });
}

/// Each server is offline once, so one round has to move the work away from the offline server.
#[test]
fn a_detached_volume_gets_a_snapshot_while_any_one_server_is_offline() {
    run_in_dir(async |dir| {
        let mut it = Cluster::begin(dir, "").await;
        write(&mut it, VOLUME, &[0]).await;
        for server in 1..=3 {
            it.stop_one(server);
            let (reader, volume) = open(&it, "v", &format!("without-{server}")).await;
            assert_eq!(in_sync(&volume).len(), 2);
            check_contents(&reader).await;
            it.start(server);
            let is_done = |v: &VolumeView| in_sync(v).len() == 3 && v.resilver_server.is_empty();
            it.metad.volume_until("resilvered", is_done).await;
        }
    });
}

#[test]
fn a_snapshot_waits_for_an_offline_server_that_the_minimum_of_the_volume_requires() {
    const STRICT: VolumeId = VolumeId([9; 16]);
    run_in_dir(async |dir| {
        let mut it = Cluster::begin(dir, "").await;
        let new = NewVolume {
            replicas: 3,
            min_in_sync: 3,
            ..NewVolume::new(STRICT, "strict", 8 << 20)
        };
        create(&it, new).await;
        it.stop_one(3);
        let is_noticed = |stores: &[StoreView]| stores[2].liveness >= Liveness::Suspect;
        it.metad.stores_until(is_noticed).await;
        let snapshot = it.metad.client.create_snapshot([STRICT].into(), "s".into());
        snapshot.await.unwrap();
        let is_refused = |v: &VolumeView| {
            let report = v.report.as_ref();
            report.is_some_and(|report| report.note.contains("does not report"))
        };
        let waiting = it.metad.one_until("strict", "refused", is_refused).await;
        assert_eq!(in_sync(&waiting).len(), 3);
        it.start(3);
        let is_complete = |v: &VolumeView| v.pending_snapshot.is_empty();
        it.metad.one_until("strict", "complete", is_complete).await;
    });
}
