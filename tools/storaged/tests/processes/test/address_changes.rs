//! Tests that replicas are resilvered when a server restarts at another network address, or a disk is moved to another
//! server, for attached and detached volumes.

use super::client::Client;
use super::offline_resilver::{Cluster, VOLUME, in_sync};
use shardmap::units::ReplicaId;
use testcluster::run_in_dir;

#[test]
fn a_server_that_returns_at_another_address_is_resilvered() {
    for attached in [true, false] {
        run_in_dir(async |dir| {
            let mut it = Cluster::begin(dir, "").await;
            let mut client = Client::attach(&it.metad, VOLUME, "h1").await;
            client.follow_snapshots();
            it.kill(3);
            it.write(&mut client, 0..8, 1).await;
            it.change_address(3);
            if attached {
                it.start(3);
                client.resilvered(ReplicaId(3)).await;
                client.detach().await;
            } else {
                client.detach().await;
                it.start(3);
            }
            let whole = |v: &_| in_sync(v).len() == 3;
            it.metad.volume_until("whole", whole).await;
        });
    }
}

#[test]
fn a_disk_that_returns_in_another_server_is_resilvered() {
    run_in_dir(async |dir| {
        let mut it = Cluster::begin(dir, "").await;
        let mut client = Client::attach(&it.metad, VOLUME, "h1").await;
        client.follow_snapshots();
        it.kill(3);
        it.write(&mut client, 0..8, 1).await;
        it.kill(2);
        it.write(&mut client, 4..12, 2).await;
        it.start_with(2, &[2, 3]);
        client.resilvered(ReplicaId(2)).await;
        client.resilvered(ReplicaId(3)).await;
        client.detach().await;
        let whole = |v: &_| in_sync(v).len() == 3;
        it.metad.volume_until("whole", whole).await;
    });
}
