//! Tests that a storaged rolls a volume back to a snapshot, even if a store is offline or the storaged is killed
//! (ADR 0015).

use super::client::{CHUNK_BLOCKS, Client, content};
use super::offline_resilver::{CHUNKS, Cluster, VOLUME};
use control_api::VolumeView;
use control_state::Phase;
use shardmap::units::{BlockRange, Blocks, Generation, Lba};
use std::collections::BTreeMap;
use testcluster::run_in_dir;

const MON: Generation = Generation(1);

/// Starts a cluster with a detached volume and its snapshot [`MON`], and returns the snapshot's contents too. Since the
/// snapshot, some chunks were overwritten and others were written for the first time.
async fn written_since(dir: &std::path::Path) -> (Cluster, BTreeMap<u64, u64>) {
    let mut it = Cluster::begin(dir, "").await;
    let mut host = Client::attach(&it.metad, VOLUME, "h1").await;
    it.write(&mut host, 0..CHUNKS / 2, 1).await;
    host.detach().await;
    let monday = it.written.clone();
    let metad = it.metad.client.clone();
    metad
        .create_snapshot([VOLUME].into(), "mon".into())
        .await
        .unwrap();
    it.metad.one_until("v", "complete", is_idle).await;
    let mut host = Client::attach(&it.metad, VOLUME, "h2").await;
    it.write(&mut host, (0..CHUNKS).step_by(3), 2).await;
    host.detach().await;
    it.metad.one_until("v", "whole", is_idle).await;
    (it, monday)
}

/// Checks that the host reads these versions of the chunks, and zeroes in all others.
async fn check_reads(host: &mut Client, written: &BTreeMap<u64, u64>) {
    for chunk in 0..CHUNKS {
        let first = chunk * u64::from(CHUNK_BLOCKS);
        let range = BlockRange::new(Lba(first), Blocks(CHUNK_BLOCKS)).unwrap();
        let data = host.read(range).await;
        for (block, lba) in data.chunks(4096).zip(first..) {
            let expected = written
                .get(&chunk)
                .map_or([0; 4096], |version| content(lba, *version));
            assert!(block == expected, "block {lba}");
        }
    }
}

fn is_idle(v: &VolumeView) -> bool {
    let whole = v.slices.iter().all(|s| s.in_sync);
    whole && v.pending_snapshot.is_empty() && v.resilver_server.is_empty()
}

fn is_rolled_back(v: &VolumeView) -> bool {
    v.phase == Phase::Ready && v.rolls_back_to.is_empty()
}

/// Starts the rollback, and keeps the current contents as a snapshot.
async fn roll_back(it: &Cluster) -> VolumeView {
    let metad = it.metad.client.clone();
    metad.roll_back(VOLUME, MON, "bad".into()).await.unwrap();
    let begun = |v: &VolumeView| v.rolls_back_to == "mon" || is_rolled_back(v);
    it.metad.one_until("v", "rolled back", begun).await
}

#[test]
fn a_rollback_also_reaches_a_store_that_was_offline() {
    run_in_dir(async |dir| {
        let (mut it, monday) = written_since(dir).await;
        let bad = it.written.clone();
        it.kill(3);
        roll_back(&it).await;
        let view = it.metad.one_until("v", "ready", is_rolled_back).await;
        assert_eq!(view.snapshots, 2);
        it.start(3);
        it.metad.one_until("v", "whole", is_idle).await;
        it.check_generations(&[(0, monday.clone()), (1, monday), (2, bad)]);
    });
}

#[test]
fn a_rollback_completes_after_its_storaged_is_killed() {
    run_in_dir(async |dir| {
        let (mut it, monday) = written_since(dir).await;
        let bad = it.written.clone();
        let is_resilvering = roll_back(&it).await.resilver_server;
        let number = is_resilvering.strip_prefix('s').map(|n| n.parse().unwrap());
        if let Some(number) = number {
            it.kill(number);
            it.start(number);
        }
        it.metad.one_until("v", "ready", is_rolled_back).await;
        let mut host = Client::attach(&it.metad, VOLUME, "h3").await;
        // The reads also finish the comparison after the crash, without which the detach would keep the bits.
        check_reads(&mut host, &monday).await;
        it.written.clone_from(&monday);
        it.write(&mut host, 5..9, 3).await;
        host.detach().await;
        it.metad.one_until("v", "whole", is_idle).await;
        let now = it.written.clone();
        it.check_generations(&[(0, now), (1, monday), (2, bad)]);
    });
}
