//! Tests snapshots on three storage servers: they must be identical on all replicas, including one that was offline,
//! and must be found again after metad is restored.

use super::client::Client;
use super::offline_resilver::{CHUNKS, Cluster, VOLUME};
use control_api::{Filter, Reporter, VolumeView};
use control_state::Command;
use shardmap::units::ReplicaId;
use testcluster::run_in_dir;

#[test]
fn snapshots_are_identical_on_all_stores_including_one_that_was_offline() {
    run_in_dir(async |dir| {
        let mut it = Cluster::begin(dir, "").await;
        let mut client = Client::attach(&it.metad, VOLUME, "h1").await;
        it.write(&mut client, 0..CHUNKS / 2, 1).await;
        let first = it.written.clone();
        client.snapshot(1).await;
        it.write(&mut client, CHUNKS / 4..CHUNKS / 4 * 3, 2).await;
        it.kill(3);
        it.write(&mut client, 0..8, 3).await;
        let second = it.written.clone();
        client.snapshot(2).await;
        it.write(&mut client, (0..CHUNKS).step_by(5), 4).await;
        it.start(3);
        client.resilvered(ReplicaId(3)).await;
        it.write(&mut client, (0..CHUNKS).step_by(7), 5).await;
        client.detach().await;
        let head = it.written.clone();
        it.check_generations(&[(1, first), (2, second), (0, head)]);
    });
}

/// metad is restored from a backup that lacks the first snapshot, and no host attaches the volume.
#[test]
fn after_a_restore_a_storaged_finds_the_snapshots_and_makes_the_next_one() {
    run_in_dir(async |dir| {
        let mut it = Cluster::begin(dir, "").await;
        let mut client = Client::attach(&it.metad, VOLUME, "h1").await;
        it.write(&mut client, 0..CHUNKS / 2, 1).await;
        let first = it.written.clone();
        client.snapshot(1).await;
        it.write(&mut client, 0..8, 2).await;
        client.detach().await;
        let metad = it.metad.client.clone();
        let restored = Command::BeginLineage { lineage: 2 };
        metad.command(restored).await.unwrap();

        // The host may use the volume under an attachment that metad has forgotten.
        let waits = |v: &VolumeView| {
            let report = v.report.as_ref();
            report.is_some_and(|r| r.note.contains("host h1"))
        };
        let waiting = it.metad.volume_until("waiting for its host", waits).await;
        assert_eq!(waiting.snapshots, 0);
        let hosts = metad.hosts(Filter::default()).await.unwrap().list;
        let _says_that_it_has_nothing = metad.reporter(Reporter::Host(hosts[0].id));
        let has = |snapshots: u32| {
            move |v: &VolumeView| {
                let done = v.pending_snapshot.is_empty() && v.resilver_server.is_empty();
                v.snapshots == snapshots && done
            }
        };
        it.metad.volume_until("asked for", has(1)).await;
        let next = Command::CreateSnapshot {
            volumes: [VOLUME].into(),
            name: "next".into(),
        };
        metad.command(next).await.unwrap();
        it.metad.volume_until("cut", has(2)).await;
        let now = it.written.clone();
        it.check_generations(&[(1, first), (2, now.clone()), (0, now)]);
    });
}
