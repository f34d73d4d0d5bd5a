//! Tests how the members of a cluster that does not allow plaintext get their first key.

use super::{anonymous, client_with, credentials, give_key, stored_key, token, until};
use control_state::{Role, SecurityMode};
use testcluster::members::Cluster;
use testcluster::run;
use trust::{KeyRing, Name};

fn has_key(cluster: &Cluster, i: usize) -> bool {
    cluster.members[i].config.cluster_key_path().exists()
}

async fn until_note(cluster: &Cluster, i: usize, part: &str) {
    until(|| cluster.node(i).status().note.contains(part)).await;
}

/// Restarts the first member with an empty data directory, and without permission for plaintext.
async fn replace_first_disk(cluster: &mut Cluster) {
    cluster.stop(0).await;
    let config = &mut cluster.members[0].config;
    config.data_dir.set_extension("replaced");
    config.allows_plaintext = false;
    cluster.restart(0).await;
}

#[test]
fn the_lowest_member_creates_the_key_of_a_new_cluster_and_never_a_second_one() {
    run(async {
        let (mut cluster, listeners) = Cluster::prepare(3);
        drop(listeners);
        for i in 0..3 {
            until(|| {
                i == 0
                    || cluster
                        .node(0)
                        .status()
                        .note
                        .contains(&cluster.addresses[i])
            })
            .await;
            assert!(!has_key(&cluster, 0));
            cluster.members[i].config.allows_plaintext = false;
            cluster.restart(i).await;
            assert!(!cluster.node(i).accepts_plaintext());
        }
        until(|| has_key(&cluster, 0)).await;
        let root = credentials(&stored_key(&cluster, 0).identity(Name::ROOT));
        let root = client_with(&cluster.addresses[..1], Some(root));
        for (i, id) in [(1, 2), (2, 3)] {
            let place = format!("on member 1 ({})", cluster.addresses[0]);
            until_note(&cluster, i, &place).await;
            assert!(!has_key(&cluster, i));
            let token = token(&root, Role::Metad, "", id).await.unwrap();
            let secret = anonymous(&token).join_member(&token, id).await.unwrap();
            give_key(&cluster, i, &KeyRing::parse(&secret.text).unwrap());
        }
        root.cluster().await.unwrap();
        assert_eq!(root.security().await.unwrap().mode, SecurityMode::Required);

        replace_first_disk(&mut cluster).await;
        until_note(&cluster, 0, "ubsctl token metad --for 1").await;
        cluster.stop(1).await;
        cluster.stop(2).await;
        cluster.stop(0).await;
        cluster.restart(0).await;
        until_note(&cluster, 0, "waits for member 2").await;
        assert!(!has_key(&cluster, 0));
        cluster.stop_all().await;
    });
}

#[test]
fn no_key_is_created_beside_a_plaintext_cluster() {
    run(async {
        let mut cluster = Cluster::begin(3).await;
        cluster.client().cluster().await.unwrap();
        until(|| cluster.node(1).applied_index() > 0).await;
        replace_first_disk(&mut cluster).await;
        until_note(&cluster, 0, "allow_plaintext_network").await;
        assert!(!has_key(&cluster, 0));
        cluster.stop_all().await;
    });
}
