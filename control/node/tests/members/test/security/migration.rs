//! Tests of members that get the cluster key while they run.

use super::*;
use control_api::{Liveness, Reporter};
use futures::FutureExt as _;

/// Fetches the key for member `i` as `ubsctl join` does, and checks that the token then is used up.
async fn join_member(cluster: &Cluster, root: &MetadClient, i: usize) {
    let id = cluster.members[i].config.id;
    let token = token(root, Role::Metad, "", id).await.unwrap();
    let client = anonymous(&token);
    assert_forbidden(client.join_member(&token, id + 1).await, "not for member");
    let secret = client.join_member(&token, id).await.unwrap();
    assert!(
        client.join_member(&token, id).await.unwrap() == secret,
        "a retry is answered"
    );
    assert_forbidden(
        anonymous(&token).join_member(&token, id).await,
        "already used",
    );
    give_key(cluster, i, &KeyRing::parse(&secret.text).unwrap());
}

fn root_of(cluster: &Cluster, ring: &KeyRing) -> MetadClient {
    let credentials = credentials(&ring.identity(Name::ROOT)).or_plaintext();
    client_with(&cluster.addresses, Some(credentials))
}

#[test]
fn a_running_cluster_changes_to_tls() {
    run(async {
        let (cluster, ring) = (Cluster::begin(3).await, new_ring());
        let (daemon, uuid) = (client_with(&cluster.addresses, None), Uuid::new_v4());
        let host = daemon.register_host(new_host(uuid, "h1")).await.unwrap();
        let _reports = daemon.reporter(Reporter::Host(host));
        let waiter = daemon.clone();
        let mut woken =
            tokio::task::spawn_local(async move { waiter.wait_for_keys(Vec::new()).await });

        // The key is created on a follower, so the leader learns of it in plaintext.
        let leader = cluster.leader(&daemon).await;
        give_key(&cluster, (leader + 1) % 3, &ring);
        let (root, key) = (root_of(&cluster, &ring), KeyId(ring.newest().0));
        root.change_security(SecurityChange::Begin { key })
            .await
            .unwrap();
        assert_eq!(root.security().await.unwrap().members_without_key.len(), 2);
        join_member(&cluster, &root, leader).await;
        let root = root_of(&cluster, &ring);
        let require = async |force| {
            root.change_security(SecurityChange::Require { force })
                .await
        };
        assert_refused(require(true).await, RefusalCode::StillUsed, "lacks it");
        let key = PrivateKey::generate();
        let early = daemon.certificate(uuid, public_key(&key)).await;
        assert_refused(early, RefusalCode::NotReady, "not every member");
        assert!((&mut woken).now_or_never().is_none());

        join_member(&cluster, &root, (leader + 2) % 3).await;
        woken.await.unwrap().unwrap();
        let issued = daemon.certificate(uuid, public_key(&key)).await.unwrap();
        assert_forbidden(
            daemon.certificate(uuid, vec![1; 32]).await,
            "already issued",
        );
        assert_refused(
            require(false).await,
            RefusalCode::StillUsed,
            "test at 127.0.0.1",
        );
        daemon.set_credentials(credentials(
            &Identity::new(key, &issued.certificates).unwrap(),
        ));
        while root
            .security()
            .await
            .unwrap()
            .plaintext_peers
            .iter()
            .any(|p| p.connections > 0)
        {
            tokio::task::yield_now().await;
        }
        let open = links(&cluster, None).await;
        require(false).await.unwrap();
        assert_closed_within_2_s(&open).await;
        let plain = client_with(&cluster.addresses, None);
        assert_forbidden(plain.cluster().await, "accepts only TLS");
        register_server(&root, 1).await;
        while root.hosts(Filter::default()).await.unwrap().list[0].liveness != Liveness::Online {
            tokio::task::yield_now().await;
        }

        root.change_security(SecurityChange::Relax).await.unwrap();
        until(|| (0..3).all(|i| cluster.node(i).accepts_plaintext())).await;
        plain.cluster().await.unwrap();
        cluster.stop_all().await;
    });
}

#[test]
fn the_members_of_a_new_cluster_wait_for_the_key_and_say_so() {
    run(async {
        let ((mut cluster, listeners), ring) = (Cluster::prepare(3), new_ring());
        give_key(&cluster, 0, &ring);
        give_key(&cluster, 2, &new_ring());
        for (i, listener) in listeners.into_iter().enumerate() {
            cluster.start(i, listener).await;
        }
        let says = |i, part| cluster.node(i).status().note.contains(part);
        until(|| says(0, "ubsctl token metad") && says(1, "ubsctl token metad --for 2")).await;
        let root = client_with(
            &cluster.addresses[..1],
            Some(credentials(&ring.identity(Name::ROOT))),
        );
        join_member(&cluster, &root, 1).await;
        until(|| says(0, "no cluster key in common")).await;
        join_member(&cluster, &root, 2).await;
        let view = root.security().await.unwrap();
        assert_eq!(
            (view.mode, view.members_without_key),
            (SecurityMode::Required, Vec::new())
        );
        cluster.stop_all().await;
    });
}
