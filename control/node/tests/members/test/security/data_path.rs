//! Tests of the tickets, policies and secrets that the leader sends to the daemons.

use super::backups::restore;
use super::*;
use control_api::{DataPathReport, Liveness, Reporter};
use control_node::MetadataBackup;
use control_state::{HostId, NewServer, NewStore, WireMode};
use shardmap::units::ServerId;
use trust::TicketKind;

/// Joins and registers a server without stores.
async fn storaged(cluster: &Cluster, root: &MetadClient, name: &str) -> (MetadClient, ServerId) {
    let identity = join(root, Role::Storage, name).await;
    let (uuid, client) = (identity.name().uuid, client_as(cluster, &identity));
    let new = NewServer {
        cluster: None,
        uuid,
        name: name.into(),
        address: ([127, 0, 0, 1], 4499).into(),
        subsystem_nqn: format!("nqn.2026-01.io.ublkstor:storaged:{uuid}"),
        labels: [].into(),
    };
    let id = client.register_server(new).await.unwrap();
    (client, id)
}

async fn ready_volume_for(root: &MetadClient, host: HostId) {
    let (server, _) = register_server(root, 1).await;
    root.create_volume(volume(1)).await.unwrap();
    confirm_all(root, server).await;
    root.request_attach(VOLUME, host).await.unwrap();
}

#[test]
fn a_volume_that_was_attached_before_security_gets_its_ticket_over_tls() {
    run(async {
        let (cluster, ring) = (Cluster::begin(1).await, new_ring());
        let (daemon, uuid) = (client_with(&cluster.addresses, None), Uuid::new_v4());
        let host = daemon.register_host(new_host(uuid, "h1")).await.unwrap();
        ready_volume_for(&daemon, host).await;
        let grant = daemon.attach(VOLUME, host).await.unwrap();
        give_key(&cluster, 0, &ring);
        let key = KeyId(ring.newest().0);
        daemon
            .change_security(SecurityChange::Begin { key })
            .await
            .unwrap();
        daemon.wait_for_keys(Vec::new()).await.unwrap();
        let plain = daemon.watch_attachments(host, 0).await.unwrap();
        assert_eq!(plain.policy.mode, SecurityMode::Optional);
        assert!(grant.ticket.is_empty() && plain.volumes[0].ticket.is_empty());

        let key = PrivateKey::generate();
        let issued = daemon.certificate(uuid, public_key(&key)).await.unwrap();
        daemon.set_credentials(credentials(
            &Identity::new(key, &issued.certificates).unwrap(),
        ));
        let proved = daemon.watch_attachments(host, plain.index).await.unwrap();
        let claims = ring
            .ticket_verifier()
            .verify(&proved.volumes[0].ticket)
            .unwrap();
        let epoch = grant.epoch.0;
        assert_eq!(
            (claims.kind, claims.bearer.uuid),
            (TicketKind::Hold { epoch }, uuid)
        );
        assert_eq!((proved.index, proved.policy), (plain.index, plain.policy));
        cluster.stop_all().await;
    });
}

#[test]
fn a_daemon_that_started_below_level_13_learns_of_security_from_its_watch() {
    run(async {
        let ((mut cluster, mut listeners), ring) = (Cluster::prepare(1), new_ring());
        cluster.members[0].config.levels = Level::FIRST..=Level(12);
        cluster.start(0, listeners.remove(0)).await;
        let daemon = client_with(&cluster.addresses, None);
        let host = daemon
            .register_host(new_host(Uuid::new_v4(), "h1"))
            .await
            .unwrap();
        let _reports = daemon.reporter(Reporter::Host(host));
        let waiter = daemon.clone();
        let woken = tokio::task::spawn_local(async move { waiter.wait_for_keys(Vec::new()).await });
        let index = daemon.watch_attachments(host, 0).await.unwrap().index;

        cluster.stop(0).await;
        cluster.members[0].config.levels = Level::FIRST..=Level::NEWEST;
        cluster.restart(0).await;
        while daemon.hosts(Filter::default()).await.unwrap().list[0].liveness != Liveness::Online {
            tokio::task::yield_now().await;
        }
        daemon
            .set_level(Level(13), [].into(), [].into())
            .await
            .unwrap();
        give_key(&cluster, 0, &ring);
        let key = KeyId(ring.newest().0);
        daemon
            .change_security(SecurityChange::Begin { key })
            .await
            .unwrap();
        assert!(!woken.is_finished());
        daemon.watch_attachments(host, index).await.unwrap();
        woken.await.unwrap().unwrap();
        cluster.stop_all().await;
    });
}

#[test]
fn a_rotation_does_not_end_before_a_holder_has_its_new_ticket() {
    run(async {
        let (cluster, old, root) = begin_secure(1).await;
        let identity = join(&root, Role::Client, "h1").await;
        let (uuid, h1) = (identity.name().uuid, client_as(&cluster, &identity));
        let host = h1.register_host(new_host(uuid, "h1")).await.unwrap();
        ready_volume_for(&root, host).await;
        let grant = h1.attach(VOLUME, host).await.unwrap();
        let before = h1.watch_attachments(host, 0).await.unwrap();
        assert_eq!(before.volumes[0].ticket, grant.ticket);
        old.ticket_verifier().verify(&grant.ticket).unwrap();
        let of_admin = root.watch_attachments(host, 0).await.unwrap();
        assert!(of_admin.volumes[0].ticket.is_empty());

        root.rekey().await.unwrap();
        let (both, key) = (stored_key(&cluster, 0), identity.private_key());
        let issued = h1.certificate(uuid, public_key(key)).await.unwrap();
        h1.set_credentials(credentials(
            &Identity::new(key.clone(), &issued.certificates).unwrap(),
        ));
        h1.cluster().await.unwrap();
        let root = client_as(&cluster, &both.identity(Name::ROOT));
        let change = async |change| root.change_security(change).await;
        // The test only plays this server, so it has no certificate to renew.
        let uuid = Uuid::from_u128(1);
        change(SecurityChange::Revoke { uuid }).await.unwrap();
        let finish = SecurityChange::FinishRekey { force: false };
        assert_refused(change(finish).await, RefusalCode::StillUsed, "new tickets");

        let during = h1.watch_attachments(host, before.index).await.unwrap();
        let verifier = both.newest_only().ticket_verifier();
        verifier.verify(&during.volumes[0].ticket).unwrap();
        // The next watch confirms the ticket. Its answer has only the policy.
        change(SecurityChange::SetWire(WireMode::Clear))
            .await
            .unwrap();
        let after = h1.watch_attachments(host, during.index).await.unwrap();
        assert_eq!(
            (after.policy.wire, after.volumes),
            (WireMode::Clear, during.volumes)
        );
        change(SecurityChange::FinishRekey { force: false })
            .await
            .unwrap();
        cluster.stop_all().await;
    });
}

#[test]
fn a_storaged_gets_the_secrets_that_the_operator_gets() {
    run(async {
        let (cluster, _, root) = begin_secure(1).await;
        let (s1, server) = storaged(&cluster, &root, "s1").await;
        let before = s1.watch_slices(server, 0).await.unwrap();
        assert_eq!(before.policy, root.data_path_policy().await.unwrap());
        let new = NewHost {
            host_nqn: "nqn.2014-08.org.nvmexpress:uuid:1".into(),
            ..new_host(Uuid::new_v4(), "standard")
        };
        let host = root.add_host(new).await.unwrap();
        let secrets = root.host_secrets(host).await.unwrap();
        assert!(secrets[0].host.text.starts_with("DHHC-1:"));
        assert_forbidden(s1.host_secrets(host).await, "HostSecrets");
        let added = s1.watch_slices(server, before.index).await.unwrap();
        assert_eq!(added.host_secrets, secrets);
        let backup = cluster.node(0).metadata_backup().await.unwrap().bytes;
        assert!(!backup.windows(6).any(|bytes| bytes == b"DHHC-1"));

        root.rekey().await.unwrap();
        let rotating = s1.watch_slices(server, added.index).await.unwrap();
        assert_eq!(
            (rotating.host_secrets.len(), &rotating.host_secrets[0]),
            (2, &secrets[0])
        );
        root.remove_host(host).await.unwrap();
        let removed = s1.watch_slices(server, rotating.index).await.unwrap();
        assert_eq!(removed.host_secrets, []);
        cluster.stop_all().await;
    });
}

#[test]
fn a_revocation_that_a_restore_has_lost_is_recovered_from_a_storaged() {
    run(async {
        let (mut cluster, ring, root) = begin_secure(1).await;
        let (s1, server) = storaged(&cluster, &root, "s1").await;
        let thief = join(&root, Role::Client, "stolen").await;
        let bytes = cluster.node(0).metadata_backup().await.unwrap().bytes;
        let uuid = thief.name().uuid;
        root.change_security(SecurityChange::Revoke { uuid })
            .await
            .unwrap();
        let known = s1.watch_slices(server, 0).await.unwrap().policy;

        let backup = MetadataBackup::open_verified(&bytes, Some(&ring)).unwrap();
        restore(&mut cluster, backup, &ring).await;
        let restored = s1.watch_slices(server, 0).await.unwrap();
        assert!(restored.policy.incomplete && restored.policy.revoked.is_empty());
        let data_path = DataPathReport {
            revoked: restored.policy.succeeding(&known).revocations_to_report(),
            plaintext_peers: Vec::new(),
        };
        let reports = s1.reporter(Reporter::Server(server));
        reports.change(|contents| contents.data_path = data_path);
        let recovered = s1.watch_slices(server, restored.index).await.unwrap();
        assert_eq!(recovered.policy, known);
        assert_forbidden(client_as(&cluster, &thief).cluster().await, "revoked");
        cluster.stop_all().await;
    });
}

#[test]
fn after_a_restore_older_identities_change_nothing_until_a_server_has_reported_the_revocations() {
    run(async {
        let (mut cluster, ring, root) = begin_secure(1).await;
        let (s1, server) = storaged(&cluster, &root, "s1").await;
        register_server(&root, 2).await; // it never returns
        let former = join(&root, Role::Admin, "former").await;
        let alice = client_as(&cluster, &join(&root, Role::Admin, "alice").await);
        let bytes = cluster.node(0).metadata_backup().await.unwrap().bytes;
        let uuid = former.name().uuid;
        root.change_security(SecurityChange::Revoke { uuid })
            .await
            .unwrap();
        let known = s1.watch_slices(server, 0).await.unwrap().policy;
        let backup = MetadataBackup::open_verified(&bytes, Some(&ring)).unwrap();
        restore(&mut cluster, backup, &ring).await;

        let reports = s1.reporter(Reporter::Server(server));
        let is_online = async || {
            root.servers(Filter::default()).await.unwrap().list[0].liveness == Liveness::Online
        };
        testcluster::until_async("s1 reports", is_online).await;
        let bob = client_as(&cluster, &join(&root, Role::Admin, "bob").await);
        token(&bob, Role::Client, "", 0).await.unwrap();
        alice.volumes(Filter::default()).await.unwrap();
        let link = links(&cluster, Some(&credentials(&former))).await.remove(0);
        let change = Question::Command {
            client: control_state::ClientId(Uuid::new_v4()),
            sequence: 1,
            command: control_state::Command::CreateVolume(volume(1)),
        };
        for question in [change, Question::Rekey] {
            let answer = ask_on_link(&link, &question, "test", Level::NEWEST).await;
            let waits = matches!(&answer, Ok(Answer::Unavailable(reason)) if reason.contains("revoked identities"));
            assert!(waits, "{answer:?}");
        }

        let restored = s1.watch_slices(server, 0).await.unwrap().policy;
        reports.change(|contents| {
            contents.data_path.revoked = restored.succeeding(&known).revocations_to_report()
        });
        token(&alice, Role::Client, "", 0).await.unwrap();
        assert_forbidden(client_as(&cluster, &former).cluster().await, "revoked");
        cluster.stop_all().await;
    });
}

#[test]
fn a_server_gets_the_store_of_another_only_after_the_operator_has_allowed_it() {
    run(async {
        let (cluster, _, root) = begin_secure(1).await;
        let (first, store) = register_server(&root, 1).await;
        let (s2, server) = storaged(&cluster, &root, "s2").await;
        let new = NewStore {
            cluster: root.cluster().await.unwrap().uuid,
            server,
            uuid: Uuid::from_u128(101),
            size_bytes: 1 << 36,
            address: None,
            pool: control_state::Pool::default(),
        };
        assert_refused(
            s2.register_store(new.clone()).await,
            RefusalCode::StillUsed,
            "allow-move",
        );
        let allow = SecurityChange::AllowStoreMove { store, server };
        assert_forbidden(s2.change_security(allow.clone()).await, "AllowStoreMove");
        root.change_security(allow).await.unwrap();
        assert_eq!(s2.register_store(new.clone()).await.unwrap(), store);

        let back = NewStore {
            server: first,
            ..new.clone()
        };
        root.register_store(back).await.unwrap();
        assert_refused(
            s2.register_store(new).await,
            RefusalCode::StillUsed,
            "allow-move",
        );
        cluster.stop_all().await;
    });
}
