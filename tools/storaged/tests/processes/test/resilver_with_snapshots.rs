//! Tests that the resilver of a blank disk finishes although snapshots are continually created and deleted, as they are
//! by scheduled backups.

use super::client::Client;
use super::offline_resilver::{CHUNKS, Cluster, VOLUME, in_sync};
use control_api::{Filter, VolumeView};
use testcluster::{TIMEOUT, run_in_dir};

async fn ubsctl(it: &Cluster, args: &[&str]) {
    let done = it.metad.ubsctl(args).await.unwrap();
    assert_eq!(done.status.code(), Some(0), "{args:?}: {done:?}");
}

/// Comparing all of the volume's data takes far longer than any one snapshot exists.
#[test]
fn a_copy_ends_although_each_snapshot_is_deleted_as_soon_as_there_is_the_next() {
    run_in_dir(async |dir| {
        let mut it = Cluster::begin(dir, "resilver_bytes_per_s_max = 2097152").await;
        let mut client = Client::attach(&it.metad, VOLUME, "h1").await;
        it.write(&mut client, 0..CHUNKS / 2, 1).await;
        client.detach().await;
        ubsctl(&it, &["snapshot", "create", "v@0"]).await;
        it.kill(2);
        it.blank(2);
        it.start(2);
        it.resilvering().await;

        let rotate = async {
            for number in 1.. {
                ubsctl(&it, &["snapshot", "create", &format!("v@{number}")]).await;
                ubsctl(&it, &["snapshot", "rm", &format!("v@{}", number - 1)]).await;
                let volumes = it.metad.client.volumes(Filter::default()).await.unwrap();
                let has_all = |status: &control_api::Resilvers| {
                    status.running.iter().any(|r| r.report.generation.0 > 1)
                };
                let status = it.metad.client.resilvers(Filter::default()).await.unwrap();
                if has_all(&status) || in_sync(&volumes.list[0]).len() == 3 {
                    break;
                }
            }
        };
        let rotated = tokio::time::timeout(TIMEOUT, rotate).await;
        rotated.expect("the first snapshot is copied in time");
        let is_fully_replicated =
            |v: &VolumeView| in_sync(v).len() == 3 && v.resilver_server.is_empty();
        it.metad.volume_until("whole", is_fully_replicated).await;
        it.wait_for_event("SnapshotReleased").await;
        let written = it.written.clone();
        it.check_generations(&[(0, written)]);
    });
}
