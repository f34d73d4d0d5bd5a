//! Tests changing the number of replicas from two to three and back, for attached and detached volumes, and changing
//! the stride (the number of stores that a volume is spread over).

use super::client::{CHUNK_BLOCKS, Client};
use super::offline_resilver::{CHUNKS, Cluster, check_chunk};
use control_api::VolumeView;
use shardmap::units::{Lba, Nsid, ServerId, VolumeId};
use std::collections::BTreeSet;
use std::path::Path;
use testcluster::run_in_dir;

const VOLUME: VolumeId = VolumeId([8; 16]);

async fn set(it: &Cluster, replicas: &str, code: i32, more: &[&str]) {
    set_to(it, &["--replicas", replicas], code, more).await;
}

async fn set_to(it: &Cluster, what: &[&str], code: i32, more: &[&str]) {
    let args = [&["volume", "set", "w"], what, more].concat();
    let done = it.metad.ubsctl(&args).await.unwrap();
    assert_eq!(done.status.code(), Some(code), "{args:?}: {done:?}");
}

/// Starts a cluster with an attached volume of two replicas, so that each of the three servers holds two thirds of it.
async fn begin(dir: &Path) -> (Cluster, Client) {
    begin_with(dir, 2).await
}

async fn begin_with(dir: &Path, replicas: u8) -> (Cluster, Client) {
    let mut it = Cluster::begin(dir, "").await;
    it.create_with_replicas(VOLUME, "w", replicas).await;
    let mut client = Client::attach(&it.metad, VOLUME, "h1").await;
    client.follow_snapshots();
    it.write(&mut client, 0..CHUNKS / 2, 1).await;
    (it, client)
}

/// Checks that exactly `replicas` stores hold each chunk, with its latest contents.
async fn check(mut it: Cluster, replicas: usize) {
    let is_over = |v: &VolumeView| v.slices.iter().all(|s| s.in_sync && !s.leaving);
    let volume = it.metad.one_until("w", "at rest", is_over).await;
    let nsids: Vec<Nsid> = volume.slices.iter().map(|s| s.nsid).collect();
    let stores = it.stop();
    for chunk in 0..CHUNKS {
        let lba = Lba(chunk * u64::from(CHUNK_BLOCKS));
        let mut found = 0;
        for (number, examined) in &stores {
            let ours = examined.slices().filter(|s| nsids.contains(&s.spec.nsid));
            let mut ours = ours.filter(|s| {
                let shape = s.spec.shape;
                shape.holds(s.spec.position, shape.shard_of(lba))
            });
            if let Some(slice) = ours.next() {
                assert!(!slice.incomplete && ours.next().is_none(), "{slice:?}");
                let version = it.written.get(&chunk).copied();
                check_chunk(examined, slice.spec.nsid, (*number, 0), (chunk, version));
                found += 1;
            }
        }
        assert_eq!(found, replicas, "chunk {chunk}");
    }
}

#[test]
fn an_attached_volume_gains_a_third_replica() {
    run_in_dir(async |dir| {
        let (mut it, mut client) = begin(dir).await;
        set(&it, "4", 1, &[]).await;
        set(&it, "3", 0, &["--dry-run"]).await;
        set(&it, "3", 0, &[]).await;
        it.write(&mut client, 0..CHUNKS / 4, 2).await;
        client.meanwhile(set(&it, "3", 0, &["--wait"])).await;
        it.write(&mut client, CHUNKS / 8..CHUNKS / 3, 3).await;
        client.detach().await;
        check(it, 3).await;
    });
}

#[test]
fn an_attached_volume_drops_its_third_replica() {
    run_in_dir(async |dir| {
        let (mut it, mut client) = begin(dir).await;
        client.meanwhile(set(&it, "3", 0, &["--wait"])).await;
        it.write(&mut client, 0..CHUNKS / 4, 2).await;
        set(&it, "2", 0, &[]).await;
        it.write(&mut client, CHUNKS / 8..CHUNKS / 3, 3).await;
        client.meanwhile(set(&it, "2", 0, &["--wait"])).await;
        it.write(&mut client, 0..4, 4).await;
        client.detach().await;
        check(it, 2).await;
    });
}

#[test]
fn a_detached_volume_gains_and_drops_a_third_replica() {
    run_in_dir(async |dir| {
        let (mut it, mut client) = begin(dir).await;
        client.flush().await;
        client.detach().await;
        set(&it, "3", 0, &["--wait"]).await;
        let whole = |v: &VolumeView| v.slices.len() == 6 && v.slices.iter().all(|s| s.in_sync);
        it.metad.one_until("w", "copied", whole).await;
        set(&it, "2", 0, &["--wait"]).await;
        let mut client = Client::attach(&it.metad, VOLUME, "h2").await;
        it.write(&mut client, 0..4, 2).await;
        client.detach().await;
        check(it, 2).await;
    });
}

/// The volume starts with one replica on one server. During the change, that server also holds a slice of the new
/// replica.
#[test]
fn an_attached_volume_spreads_over_all_servers_and_back() {
    run_in_dir(async |dir| {
        let (mut it, mut client) = begin_with(dir, 1).await;
        set_to(&it, &["--stride", "4"], 1, &[]).await;
        let three = ["--stride", "3"];
        set_to(&it, &three, 0, &["--dry-run"]).await;
        set_to(&it, &three, 0, &[]).await;
        it.write(&mut client, 0..CHUNKS / 4, 2).await;
        client.meanwhile(set_to(&it, &three, 0, &["--wait"])).await;
        let spread = |v: &VolumeView| v.slices.len() == 3 && v.slices.iter().all(|s| s.in_sync);
        let volume = it.metad.one_until("w", "spread", spread).await;
        let servers: BTreeSet<ServerId> = volume.slices.iter().map(|s| s.server).collect();
        assert_eq!(servers.len(), 3, "{:?}", volume.slices);
        it.write(&mut client, CHUNKS / 8..CHUNKS / 3, 3).await;
        client
            .meanwhile(set_to(&it, &["--stride", "1"], 0, &["--wait"]))
            .await;
        it.write(&mut client, 0..4, 4).await;
        client.detach().await;
        check(it, 1).await;
    });
}
