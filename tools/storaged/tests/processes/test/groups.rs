//! Tests that a group snapshot, which covers several volumes at one moment, is crash-consistent across them (ADR 0012).

use super::client::Client;
use super::offline_resilver::{Cluster, VOLUME};
use control_api::client::MetadClient;
use control_api::{Filter, SnapshotView};
use shardmap::units::{BlockRange, Blocks, Generation, Lba, VolumeId};
use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};
use store::OfflineStore;
use testcluster::{TIMEOUT, run_in_dir};
use ubs_verify::Content;

const SECOND: VolumeId = VolumeId([8; 16]);
/// A volume that stays detached.
const IDLE: VolumeId = VolumeId([9; 16]);
const GROUPS: u32 = 8;

async fn with_volumes(dir: &Path) -> Cluster {
    let it = Cluster::begin(dir, "").await;
    it.create_volume(SECOND, "w").await;
    it.create_volume(IDLE, "x").await;
    it
}

/// Watches the list of snapshots until `done` accepts it.
async fn snapshots_until(metad: &MetadClient, done: impl Fn(&[SnapshotView]) -> bool) {
    let follow = async {
        let mut filter = Filter::default();
        loop {
            let seen = metad.snapshots(filter.clone()).await.unwrap();
            if done(&seen.list) {
                return;
            }
            filter.version = seen.version;
        }
    };
    let followed = tokio::time::timeout(TIMEOUT, follow).await;
    followed.expect("the snapshots in time");
}

/// Returns the version of the first block in a generation of a volume, or zero if it was unwritten.
fn version_in(examined: &OfflineStore, volume: VolumeId, generation: u32) -> u64 {
    let slice = examined.slices().find(|s| s.spec.volume == volume).unwrap();
    let mut block = [0; 4096];
    let range = BlockRange::new(Lba(0), Blocks(1)).unwrap();
    let generation = Generation(generation);
    let read = examined.read_in(slice.spec.nsid, generation, range, &mut block);
    read.unwrap();
    match Content::of(&block) {
        Content::Zero => 0,
        Content::Stamped(stamp) => stamp.seq,
        other @ (Content::Torn(_) | Content::Foreign) => panic!("{other}"),
    }
}

/// The writes alternate between two volumes, and each starts only after the previous one was acknowledged.
#[test]
fn a_group_snapshot_preserves_the_order_of_writes_across_volumes() {
    run_in_dir(async |dir| {
        let mut it = with_volumes(dir).await;
        let metad = it.metad.client.clone();
        let mut first = Client::attach(&it.metad, VOLUME, "h1").await;
        let mut second = Client::attach(&it.metad, SECOND, "h2").await;
        first.follow_snapshots();
        second.follow_snapshots();
        let over = Rc::new(Cell::new(false));
        let ends = Rc::clone(&over);
        let user = tokio::task::spawn_local(async move {
            for number in 1..=GROUPS {
                // The last groups include a detached volume, which a storaged must attach.
                let mut volumes = vec![VOLUME, SECOND];
                volumes.extend((number + 2 > GROUPS).then_some(IDLE));
                let (count, name) = (volumes.len(), format!("s{number}"));
                let volumes = volumes.into_iter().collect();
                metad.create_snapshot(volumes, name.clone()).await.unwrap();
                let whole = |all: &[SnapshotView]| {
                    let ours = all.iter().filter(|s| s.name == name);
                    let (pending, whole): (Vec<_>, Vec<_>) = ours.partition(|s| s.pending);
                    assert!(pending.is_empty() || whole.is_empty(), "all or none");
                    assert_eq!(pending.len() + whole.len(), count, "{name} was aborted");
                    pending.is_empty()
                };
                snapshots_until(&metad, whole).await;
            }
            ends.set(true);
        });
        let (mut version, mut slowest) = (0, Duration::ZERO);
        while !over.get() {
            assert!(!user.is_finished(), "it has failed");
            version += 1;
            for client in [&mut first, &mut second] {
                let began = Instant::now();
                client.write(0, version).await;
                slowest = slowest.max(began.elapsed());
            }
        }
        user.await.unwrap();
        println!("{version} pairs of writes, the slowest took {slowest:?}");
        first.detach().await;
        second.detach().await;
        for (number, examined) in it.stop() {
            for generation in 1..=GROUPS {
                let [a, b] = [VOLUME, SECOND].map(|v| version_in(&examined, v, generation));
                assert!(
                    b <= a && a <= b + 1,
                    "store {number}, group {generation}: {a} and {b} of {version}"
                );
            }
        }
    });
}

#[test]
fn an_unresponsive_holder_delays_the_others_only_until_the_deadline() {
    run_in_dir(async |dir| {
        let mut it = with_volumes(dir).await;
        let metad = it.metad.client.clone();
        let mut first = Client::attach(&it.metad, VOLUME, "h1").await;
        let mut deaf = Client::attach(&it.metad, SECOND, "h2").await;
        first.follow_snapshots();
        first.write(0, 1).await;
        deaf.write(0, 1).await;
        let volumes = [VOLUME, SECOND].into();
        metad.create_snapshot(volumes, "s".into()).await.unwrap();
        let mut slowest = Duration::ZERO;
        let began = Instant::now();
        for version in 2.. {
            let asked = Instant::now();
            first.write(0, version).await;
            slowest = slowest.max(asked.elapsed());
            if metad
                .snapshots(Filter::default())
                .await
                .unwrap()
                .list
                .is_empty()
            {
                break;
            }
            assert!(began.elapsed() < TIMEOUT, "the snapshot is not aborted");
        }
        println!("the slowest write took {slowest:?}");
        assert!(
            slowest > Duration::from_secs(2),
            "{slowest:?}: nothing waited"
        );
        let events = metad.events(0, false).await.unwrap();
        let reason = events
            .iter()
            .find(|e| e.text.contains("waiting for [\"w\"]"));
        assert!(reason.is_some(), "{events:#?}");
        deaf.write(0, 2).await;
        deaf.detach().await; // a storaged finishes the aborted snapshot
        metad
            .create_snapshot([VOLUME, IDLE].into(), "s".into())
            .await
            .unwrap();
        let whole = |all: &[SnapshotView]| all.len() == 2 && all.iter().all(|s| !s.pending);
        snapshots_until(&metad, whole).await;
        first.detach().await;
        it.stop();
    });
}

/// With six volumes on three servers, some volumes are assigned to the same storaged.
#[test]
fn detached_volumes_of_a_group_do_not_block_each_other() {
    run_in_dir(async |dir| {
        let mut it = Cluster::begin(dir, "").await;
        let mut volumes = vec![VOLUME];
        for number in 10..15 {
            let volume = VolumeId([number; 16]);
            it.create_volume(volume, &format!("v{number}")).await;
            volumes.push(volume);
        }
        let metad = it.metad.client.clone();
        let (count, began) = (volumes.len(), Instant::now());
        let volumes = volumes.into_iter().collect();
        metad.create_snapshot(volumes, "s".into()).await.unwrap();
        let whole = |all: &[SnapshotView]| all.iter().filter(|s| !s.pending).count() == count;
        snapshots_until(&metad, whole).await;
        // A stalled volume would take longer: a storaged polls every 5 s, and releases it only after a minute.
        let took = began.elapsed();
        assert!(took < Duration::from_secs(20), "{took:?}");
        it.stop();
    });
}
