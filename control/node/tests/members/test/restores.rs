//! Tests of restoring from a metadata backup after all members are lost.

use super::members::begin_with_short_rejoin;
use control_api::{Filter, Stage};
use control_node::{MetadataBackup, Restore, RestoreError};
use shardmap::level::Level;
use testcluster::members::Cluster;
use testcluster::mock::register_server;
use testcluster::run;

/// Destroys all members, and returns the last metadata backup of their state.
async fn lose_all(cluster: &mut Cluster) -> MetadataBackup {
    let leader = cluster.leader(&cluster.client()).await;
    let image = cluster.node(leader).metadata_backup().await.unwrap();
    assert_eq!((image.lineage, image.level), (1, Level::NEWEST.0));
    for i in 0..3 {
        cluster.stop(i).await;
        std::fs::remove_dir_all(&cluster.members[i].config.data_dir).unwrap();
    }
    MetadataBackup::open(&image.bytes).unwrap()
}

#[test]
fn an_empty_member_is_restored_from_a_backup_and_admits_the_others() {
    run(async {
        let (mut cluster, client, uuid) = begin_with_short_rejoin().await;
        let (server, _) = register_server(&client, 1).await;
        let image = lose_all(&mut cluster).await;
        assert_eq!(
            (image.summary().cluster, image.summary().volumes),
            (uuid, 0)
        );

        // An empty member that is waiting does not prevent the restore.
        cluster.members[0].config.bootstrap_needs_permission = true;
        cluster.restart(0).await;
        let config = cluster.members[2].config.clone();
        let restore = Restore::prepare(&config, image.clone()).await.unwrap();
        let lineage = restore.lineage(9).unwrap();
        assert!(lineage > 9 + 64 && lineage % 8 == 2, "{lineage}");
        restore.begin(lineage).await.unwrap();
        let again = Restore::prepare(&config, image.clone()).await.unwrap_err();
        assert!(matches!(again, RestoreError::OwnData(_)), "{again}");

        cluster.restart(2).await;
        let restored = client.cluster().await.unwrap();
        assert_eq!((restored.uuid, restored.lineage), (uuid, lineage));
        let known = client.servers(Filter::default()).await.unwrap().list;
        assert_eq!(known[0].id, server);
        let other = cluster.members[1].config.clone();
        let second = Restore::prepare(&other, image).await.unwrap_err();
        assert!(
            matches!(second, RestoreError::NotBlank { id: 3, .. }),
            "{second}"
        );

        cluster.restart(1).await;
        while client.cluster().await.unwrap().members.len() < 3 {
            tokio::task::yield_now().await;
        }
        assert_eq!(client.fsck().await.unwrap(), Vec::<String>::new());
        cluster.stop_all().await;
    });
}

#[test]
fn a_cluster_is_not_bootstrapped_until_that_is_allowed() {
    run(async {
        let (mut cluster, listeners) = Cluster::prepare(1);
        cluster.members[0].config.bootstrap_needs_permission = true;
        for listener in listeners {
            cluster.start(0, listener).await;
        }
        let client = cluster.client();
        cluster
            .node(0)
            .allow_bootstrap(Err("there are images".into()));
        loop {
            let status = client.member_statuses().await.swap_remove(0).1.unwrap();
            assert_eq!(status.info.stage, Stage::Blank);
            if status.note == "there are images" {
                break;
            }
            tokio::task::yield_now().await;
        }
        cluster.node(0).allow_bootstrap(Ok(()));
        assert_eq!(client.cluster().await.unwrap().members.len(), 1);
        cluster.stop_all().await;
    });
}
