//! Tests draining, replacing and rebalancing servers: attached and detached volumes move off a server that is drained
//! or lost.

use super::client::{CHUNK_BLOCKS, Client};
use super::offline_resilver::{CHUNKS, Cluster, VOLUME, check_chunk, check_chunks, in_sync, store};
use control_api::{Filter, Liveness, SliceView, StoreView, VolumeView};
use shardmap::units::{Lba, ReplicaId, StoreId, VolumeId};
use std::path::Path;
use store::OfflineStore;
use testcluster::run_in_dir;

async fn ubsctl(it: &Cluster, args: &[&str], code: i32) {
    let done = it.metad.ubsctl(args).await.unwrap();
    assert_eq!(done.status.code(), Some(code), "{args:?}: {done:?}");
}

/// Starts a cluster with a volume on three servers, and a fourth server that can replace the second.
async fn begin(dir: &Path) -> (Cluster, Client) {
    let mut it = Cluster::begin(dir, "").await;
    let mut client = Client::attach(&it.metad, VOLUME, "h1").await;
    client.follow_snapshots();
    it.write(&mut client, 0..CHUNKS / 2, 1).await;
    ubsctl(&it, &["server", "drain", "s2"], 3).await;
    it.start(4);
    it.metad.stores_until(|stores| stores.len() == 4).await;
    (it, client)
}

/// Waits until the volume has left the second server, then stops and removes that server.
async fn discard(it: &mut Cluster) {
    let has_moved = |v: &VolumeView| in_sync(v) == [1, 3, 4] && v.slices.len() == 3;
    it.metad.volume_until("elsewhere", has_moved).await;
    ubsctl(it, &["server", "drain", "s2", "--wait"], 0).await;
    it.stop_one(2);
    ubsctl(it, &["store", "rm", "store-2"], 0).await;
    ubsctl(it, &["server", "rm", "s2"], 0).await;
}

/// Stops the second server without draining it, and waits for its automatic replacement.
async fn lose(it: &mut Cluster) {
    ubsctl(it, &["cluster", "limits", "--replace-after", "2s"], 0).await;
    it.stop_one(2);
    let is_fully_replicated = |v: &VolumeView| in_sync(v) == [1, 3, 4] && v.slices.len() == 3;
    it.metad
        .volume_until("fully replicated elsewhere", is_fully_replicated)
        .await;
    ubsctl(it, &["store", "rm", "store-2"], 0).await;
}

#[test]
fn a_lost_server_is_replaced_automatically() {
    run_in_dir(async |dir| {
        let (mut it, mut client) = begin(dir).await;
        client.meanwhile(lose(&mut it)).await;
        it.write(&mut client, 0..4, 2).await;
        client.detach().await;
        check(it, dir);
    });
}

#[test]
fn a_lost_server_is_replaced_for_a_detached_volume() {
    run_in_dir(async |dir| {
        let (mut it, client) = begin(dir).await;
        client.detach().await;
        lose(&mut it).await;
        check(it, dir);
    });
}

#[test]
fn a_volume_grows_without_an_offline_store_that_cannot_be_replaced() {
    run_in_dir(async |dir| {
        let mut it = Cluster::begin(dir, "").await;
        it.stop_one(2);
        ubsctl(&it, &["volume", "grow", "v", "--size", "48MiB"], 0).await;
        let has_grown = |v: &VolumeView| v.growing_to == 0 && in_sync(v) == [1, 3];
        it.metad.volume_until("grown", has_grown).await;
        it.start(2);
        let has_returned = |v: &VolumeView| {
            in_sync(v) == [1, 2, 3] && v.slices.iter().all(|s| s.size_blocks == v.map.size_blocks)
        };
        it.metad
            .volume_until("fully replicated", has_returned)
            .await;
        it.stop();
    });
}

#[test]
fn a_rebalance_moves_slices_to_a_new_server() {
    run_in_dir(async |dir| {
        let mut it = Cluster::begin(dir, "").await;
        it.create_volume(VolumeId([8; 16]), "w").await;
        it.start(4);
        it.metad.stores_until(|stores| stores.len() == 4).await;
        ubsctl(&it, &["rebalance", "--wait"], 0).await;
        let stores = it.metad.client.stores(Filter::default()).await.unwrap();
        let mut slices: Vec<u32> = stores.list.iter().map(|s| s.slices).collect();
        slices.sort_unstable();
        assert_eq!(slices, [1, 1, 2, 2]);
        it.stop();
    });
}

fn check(mut it: Cluster, dir: &Path) {
    it.stop();
    for number in [1, 3, 4] {
        let examined = OfflineStore::open(&store(dir, number)).unwrap();
        let slice = examined.slices().next().unwrap();
        assert!(!slice.incomplete, "store {number}: {slice:?}");
        check_chunks(&examined, slice.spec.nsid, (number, 0), &it.written);
    }
}

#[test]
fn an_attached_volume_moves_off_a_draining_server() {
    run_in_dir(async |dir| {
        let (mut it, mut client) = begin(dir).await;
        ubsctl(&it, &["server", "drain", "s2"], 0).await;
        it.write(&mut client, 0..CHUNKS / 4, 2).await;
        client.resilvered(ReplicaId(4)).await;
        it.write(&mut client, CHUNKS / 8..CHUNKS / 3, 3).await;
        client.meanwhile(discard(&mut it)).await;
        it.write(&mut client, 0..4, 4).await;
        client.detach().await;
        check(it, dir);
    });
}

#[test]
fn a_detached_volume_moves_off_a_draining_server() {
    run_in_dir(async |dir| {
        let (mut it, client) = begin(dir).await;
        client.detach().await;
        ubsctl(&it, &["server", "drain", "s2", "--wait"], 0).await;
        discard(&mut it).await;
        check(it, dir);
    });
}

#[test]
fn store_replace_refuses_the_last_replica_and_a_disk_that_is_too_small() {
    run_in_dir(async |dir| {
        let mut it = Cluster::begin(dir, "").await;
        it.create_with_replicas(VolumeId([8; 16]), "single", 1)
            .await;
        let single = it.metad.one_until("single", "there", |_| true).await;
        let lost = single.slices[0].store;
        let number = usize::try_from(lost.0).unwrap();
        it.kill(number);
        let is_lost = |list: &[StoreView]| list[number - 1].liveness == Liveness::Offline;
        it.metad.stores_until(is_lost).await;
        let (new, lost) = (dir.join("new.img"), lost.to_string());
        let refused = async |size, words: &str| {
            let args = [
                "store",
                "replace",
                &lost,
                new.to_str().unwrap(),
                "--size",
                size,
            ];
            let done = it.metad.ubsctl(&args).await.unwrap();
            let message = String::from_utf8_lossy(&done.stderr);
            assert!(message.contains(words) && !new.exists(), "{done:?}");
            done.status.code()
        };
        let last = "the only in-sync replica of some data of single; reconnect the old disk";
        assert_eq!(refused("128MiB", last).await, Some(3));
        ubsctl(&it, &["volume", "delete", "single", "--yes"], 0).await;
        assert_eq!(
            refused("16MiB", "16.0 MiB is too small: the volumes of").await,
            Some(1)
        );
    });
}

/// Tests a volume that spans all four servers, so that no single server can take over the slice of the one that leaves.
fn leaves_in_pieces(leave: impl AsyncFnOnce(&mut Cluster)) {
    run_in_dir(async |dir| {
        let mut it = Cluster::begin(dir, "").await;
        it.start(4);
        it.metad.stores_until(|stores| stores.len() == 4).await;
        let wide = VolumeId([8; 16]);
        it.create_volume(wide, "wide").await;
        let mut client = Client::attach(&it.metad, wide, "h1").await;
        client.follow_snapshots();
        it.write(&mut client, 0..CHUNKS, 1).await;
        let before = it.metad.one_until("wide", "there", |_| true).await;
        assert_eq!(in_sync(&before).len(), 4);

        let has_left = |v: &VolumeView| {
            let stays = |s: &SliceView| s.in_sync && s.store.real_id() != StoreId(2);
            v.slices.len() == 6 && v.slices.iter().all(stays)
        };
        let moved = async {
            leave(&mut it).await;
            it.metad.one_until("wide", "in pieces", has_left).await
        };
        let after = client.meanwhile(moved).await;
        it.write(&mut client, (0..CHUNKS).step_by(3), 2).await;
        client.detach().await;
        let mut copies = 0;
        it.stop();
        for slice in &after.slices {
            let number = usize::try_from(slice.store.real_id().0).unwrap();
            let examined = OfflineStore::open(&store(dir, number)).unwrap();
            let place = after.map.shape.shard_group(slice.layer, slice.position);
            for (chunk, version) in &it.written {
                let shard = after
                    .map
                    .shape
                    .shard_of(Lba(chunk * u64::from(CHUNK_BLOCKS)));
                if after.map.holds(place, shard) {
                    check_chunk(&examined, slice.nsid, (number, 0), (*chunk, Some(*version)));
                    copies += 1;
                }
            }
        }
        assert_eq!(copies, 3 * CHUNKS);
    });
}

#[test]
fn one_server_of_four_is_drained_although_a_volume_spans_all() {
    leaves_in_pieces(async |it| ubsctl(it, &["server", "drain", "s2", "--wait"], 0).await);
}

#[test]
fn one_server_of_four_is_replaced_although_a_volume_spans_all() {
    leaves_in_pieces(async |it| {
        ubsctl(it, &["cluster", "limits", "--replace-after", "2s"], 0).await;
        it.stop_one(2);
    });
}
