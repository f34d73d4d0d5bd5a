//! Tests of TLS, joins, roles, revocation and key rotation, with real connections to members in this process.

mod backups;
mod data_path;
mod first_key;
mod limits;
mod migration;
mod relay;

use super::lab::{VOLUME, confirm_all, volume};
use control_api::client::{ClientConfig, Credentials, MetadClient, MetadError, ask_on_link};
use control_api::key_files::{read_key_ring, write_key_ring};
use control_api::link::Link;
use control_api::{Answer, Filter, NewToken, Question};
use control_state::{
    CLIENTD_NQN_PREFIX, KeyId, NewHost, NewVolume, RefusalCode, Role, SecurityChange, SecurityMode,
};
use shardmap::level::Level;
use shardmap::units::VolumeId;
use std::time::{Duration, Instant};
use testcluster::members::Cluster;
use testcluster::mock::register_server;
use testcluster::run;
use trust::{Claims, ClusterKey, Identity, KeyRing, Name, PrivateKey, Token, tls};
use uuid::Uuid;

const TIMEOUT: Duration = Duration::from_secs(10);

fn new_ring() -> KeyRing {
    KeyRing::new(ClusterKey::generate())
}

fn give_key(cluster: &Cluster, i: usize, ring: &KeyRing) {
    let config = &cluster.members[i].config;
    std::fs::create_dir_all(&config.data_dir).unwrap();
    write_key_ring(&config.cluster_key_path(), ring).unwrap();
}

fn stored_key(cluster: &Cluster, i: usize) -> KeyRing {
    let path = cluster.members[i].config.cluster_key_path();
    read_key_ring(&path).unwrap().unwrap()
}

/// Starts a cluster whose members all have the key, and returns a client that has it too.
async fn begin_secure(count: u64) -> (Cluster, KeyRing, MetadClient) {
    begin_secure_at((0..count).map(|_| testcluster::listen()).collect()).await
}

async fn begin_secure_at(
    listeners: Vec<tokio::net::TcpListener>,
) -> (Cluster, KeyRing, MetadClient) {
    let ((mut cluster, listeners), ring) = (Cluster::prepare_at(listeners), new_ring());
    for (i, listener) in listeners.into_iter().enumerate() {
        give_key(&cluster, i, &ring);
        cluster.start(i, listener).await;
    }
    let root = client_as(&cluster, &ring.identity(Name::ROOT));
    root.cluster().await.unwrap();
    (cluster, ring, root)
}

fn credentials(identity: &Identity) -> Credentials {
    Credentials::new(tls::client_config(identity))
}

fn client_with(members: &[String], credentials: Option<Credentials>) -> MetadClient {
    MetadClient::new(ClientConfig {
        credentials,
        fail_when_denied: true,
        heartbeat_ms: 100,
        ..ClientConfig::new(members.to_vec(), "test")
    })
}

fn client_as(cluster: &Cluster, identity: &Identity) -> MetadClient {
    client_with(&cluster.addresses, Some(credentials(identity)))
}

/// Returns a client without a certificate, for the members that a token names.
fn anonymous(token: &str) -> MetadClient {
    let token = Token::parse(token).unwrap();
    let credentials = Credentials::new(tls::join_config(&token));
    client_with(&token.claims().members, Some(credentials))
}

async fn token(
    by: &MetadClient,
    role: Role,
    name: &str,
    member: u64,
) -> Result<String, MetadError> {
    let name = name.to_owned();
    let new = NewToken {
        role,
        name,
        member,
        valid_s: 3_600,
        only_if_offline: false,
    };
    Ok(by.token(new).await?.text)
}

async fn join_with(token: &str, name: &str) -> Result<Identity, MetadError> {
    let key = PrivateKey::generate();
    let issued = anonymous(token).join(token, name, public_key(&key)).await?;
    Ok(Identity::new(key, &issued.certificates).unwrap())
}

async fn join(root: &MetadClient, role: Role, name: &str) -> Identity {
    let token = token(root, role, name, 0).await.unwrap();
    join_with(&token, name).await.unwrap()
}

fn public_key(key: &PrivateKey) -> Vec<u8> {
    key.request().as_bytes().to_vec()
}

fn new_host(uuid: Uuid, name: &str) -> NewHost {
    let (name, host_nqn) = (name.to_owned(), format!("{CLIENTD_NQN_PREFIX}{uuid}"));
    NewHost {
        uuid,
        name,
        host_nqn,
    }
}

#[track_caller]
fn assert_refused<T>(result: Result<T, MetadError>, code: RefusalCode, part: &str) {
    let error = result.err().expect("it must be refused");
    assert!(
        error.refusal() == Some(code) && error.to_string().contains(part),
        "{error:?}"
    );
}

#[track_caller]
fn assert_forbidden<T>(result: Result<T, MetadError>, part: &str) {
    assert_refused(result, RefusalCode::Forbidden, part);
}

async fn until(is_done: impl Fn() -> bool) {
    testcluster::until_async("the members are in the expected state", async || is_done()).await;
}

/// Opens a connection to every member, and checks that each serves it.
async fn links(cluster: &Cluster, credentials: Option<&Credentials>) -> Vec<Link> {
    let mut links = Vec::new();
    for address in &cluster.addresses {
        let link = Link::connect(address, credentials, TIMEOUT).await.unwrap();
        let answer = ask_on_link(&link, &Question::MemberStatus, "metad", Level::NEWEST).await;
        assert!(matches!(answer, Ok(Answer::MemberStatus(_))), "{answer:?}");
        links.push(link);
    }
    links
}

async fn assert_closed_within_2_s(links: &[Link]) {
    let closed = until(|| !links.iter().any(Link::is_open));
    let closed = tokio::time::timeout(Duration::from_secs(2), closed).await;
    closed.expect("every member closes the connection");
}

/// Calls a method of the interface for members.
async fn ask_as_member(address: &str, credentials: Option<&Credentials>) -> Result<(), String> {
    let link = Link::connect(address, credentials, TIMEOUT).await.unwrap();
    let mut enter = link.entrance().member_request();
    enter.get().set_protocol(ubs_capnp::PROTOCOL);
    let facts = enter.send().pipeline.get_member().facts_request();
    facts.send().promise.await.map(drop).map_err(|e| e.extra)
}

#[test]
fn a_cluster_that_starts_with_a_key_serves_only_its_own_certificates() {
    run(async {
        let (mut cluster, ring, root) = begin_secure(3).await;
        assert_eq!(root.security().await.unwrap().mode, SecurityMode::Required);
        let plain = client_with(&cluster.addresses, None);
        assert_forbidden(plain.cluster().await, "accepts only TLS");
        let foreign = client_as(&cluster, &new_ring().identity(Name::ROOT));
        assert_forbidden(foreign.cluster().await, "no cluster key in common");
        let token = token(&root, Role::Viewer, "", 0).await.unwrap();
        let listed = anonymous(&token).volumes(Filter::default()).await;
        assert_forbidden(listed, "needs a certificate");

        let address = &cluster.addresses[0];
        let joining = Credentials::new(tls::join_config(&Token::parse(&token).unwrap()));
        for outsider in [
            None,
            Some(joining),
            Some(credentials(&ring.identity(Name::ROOT))),
        ] {
            let error = ask_as_member(address, outsider.as_ref()).await.unwrap_err();
            assert!(error.contains("access denied"), "{error}");
        }
        let member = credentials(&ring.identity(Name::METAD));
        ask_as_member(address, Some(&member)).await.unwrap();

        let leader = cluster.leader(&root).await;
        cluster.stop(leader).await;
        register_server(&root, 1).await;
        cluster.restart(leader).await;
        assert!(!cluster.node(leader).accepts_plaintext());
        cluster.stop_all().await;
    });
}

#[test]
fn a_token_does_not_replace_a_daemon_that_has_come_online_unless_it_was_forced() {
    run(async {
        let (cluster, _, root) = begin_secure(1).await;
        let cautious_token = async || {
            let new = NewToken {
                role: Role::Client,
                name: "h1".into(),
                member: 0,
                valid_s: 3_600,
                only_if_offline: true,
            };
            root.token(new).await.unwrap().text
        };
        let lost = join(&root, Role::Client, "h1").await;
        let host = root
            .register_host(new_host(lost.name().uuid, "h1"))
            .await
            .unwrap();
        let (used, key) = (cautious_token().await, PrivateKey::generate());
        let public = public_key(&key);
        let issued = anonymous(&used)
            .join(&used, "h1", public.clone())
            .await
            .unwrap();
        let daemon = client_as(&cluster, &Identity::new(key, &issued.certificates).unwrap());

        let spare = cautious_token().await;
        let _reports = daemon.reporter(control_api::Reporter::Host(host));
        testcluster::mock::until_host_is_online(&root, "h1").await;
        assert_refused(
            join_with(&spare, "h1").await,
            RefusalCode::NameTaken,
            "is online",
        );
        let repeated = anonymous(&used).join(&used, "h1", public).await;
        assert_eq!(repeated.unwrap(), issued);
        daemon.cluster().await.unwrap();
        join(&root, Role::Client, "h1").await;
        cluster.stop_all().await;
    });
}

#[test]
fn a_token_is_good_only_for_what_it_says() {
    run(async {
        let (cluster, ring, root) = begin_secure(1).await;
        let named = token(&root, Role::Admin, "alice", 0).await.unwrap();
        assert_forbidden(join_with(&named, "bob").await, "only for the name alice");
        let alice = client_as(&cluster, &join_with(&named, "alice").await.unwrap());
        let reused = join_with(&named, "alice").await;
        assert_refused(reused, RefusalCode::NameTaken, "has joined");
        assert_forbidden(token(&alice, Role::Metad, "", 2).await, "only root");
        assert_forbidden(
            anonymous(&named).join_member(&named, 0).await,
            "not for member",
        );
        let of_member = token(&root, Role::Metad, "", 2).await.unwrap();
        assert_forbidden(join_with(&of_member, "m").await, "for a member of metad");

        let claims = Token::parse(&named).unwrap().claims().clone();
        let foreign = new_ring().token(claims.clone()).unwrap().encode();
        let expired = ring
            .token(Claims {
                expires_at: 1,
                ..claims
            })
            .unwrap();
        for (bad, reason) in [
            (expired.encode().as_str(), "expired"),
            (&foreign, &ring.newest().to_string()),
            (&named[..named.len() - 9], "malformed"),
        ] {
            let joined = anonymous(&named).join(bad, "alice", vec![1; 32]).await;
            assert_forbidden(joined, reason);
        }

        let shared = token(&alice, Role::Client, "", 0).await.unwrap();
        let (key, client) = (PrivateKey::generate(), anonymous(&shared));
        let first = client.join(&shared, "h1", public_key(&key)).await.unwrap();
        let repeated = client.join(&shared, "h1", public_key(&key)).await.unwrap();
        assert_eq!(first, repeated);
        assert_refused(
            join_with(&shared, "h1").await,
            RefusalCode::NameTaken,
            "in use",
        );
        assert_refused(
            client.join(&shared, "h2", vec![1]).await,
            RefusalCode::Invalid,
            "32 bytes",
        );
        assert_ne!(
            join_with(&shared, "h2").await.unwrap().name().uuid,
            first.uuid
        );
        cluster.stop_all().await;
    });
}

#[test]
fn the_certificate_determines_the_rights() {
    run(async {
        let (cluster, _, root) = begin_secure(1).await;
        let (server, _) = register_server(&root, 1).await;
        root.create_volume(volume(1)).await.unwrap();
        let viewer = client_as(&cluster, &join(&root, Role::Viewer, "vera").await);
        assert_eq!(
            viewer.volumes(Filter::default()).await.unwrap().list.len(),
            1
        );
        assert_forbidden(
            viewer.delete_volume(VOLUME, false).await,
            "viewer vera may not",
        );

        let identity = join(&root, Role::Client, "h1").await;
        let (own, h1) = (identity.name().uuid, client_as(&cluster, &identity));
        assert_forbidden(
            h1.register_host(new_host(Uuid::new_v4(), "h2")).await,
            "only for itself",
        );
        let host = h1.register_host(new_host(own, "h1")).await.unwrap();
        assert_forbidden(h1.watch_slices(server, 0).await, "WatchSlices");
        assert_forbidden(
            h1.request_attach(VOLUME, host).await,
            "SetDesiredAttachment",
        );

        let csi = client_as(&cluster, &join(&root, Role::Csi, "kubernetes").await);
        let claim = NewVolume {
            id: VolumeId([8; 16]),
            name: "claim".into(),
            ..volume(1)
        };
        let claim = csi.create_volume(claim).await.unwrap();
        confirm_all(&root, server).await;
        csi.grow_volume(claim, 2 << 30).await.unwrap();
        assert_forbidden(csi.grow_volume(VOLUME, 2 << 30).await, "give-to-csi");
        root.change_security(SecurityChange::GiveToCsi { volume: VOLUME })
            .await
            .unwrap();
        csi.grow_volume(VOLUME, 2 << 30).await.unwrap();

        root.request_attach(VOLUME, host).await.unwrap();
        let epoch = h1.attach(VOLUME, host).await.unwrap().epoch;
        let h2 = client_as(&cluster, &join(&root, Role::Client, "h2").await);
        assert_forbidden(h2.detach(VOLUME, epoch).await, "client h2 may not");
        assert!(
            !h2.detach(VOLUME, epoch.next()).await.unwrap(),
            "it is fenced"
        );
        assert!(h1.detach(VOLUME, epoch).await.unwrap());
        cluster.stop_all().await;
    });
}

#[test]
fn a_revocation_closes_the_connections_to_every_member() {
    run(async {
        let (cluster, _, root) = begin_secure(3).await;
        let identity = join(&root, Role::Client, "h1").await;
        let (uuid, h1) = (identity.name().uuid, client_as(&cluster, &identity));
        let host = h1.register_host(new_host(uuid, "h1")).await.unwrap();
        let open = links(&cluster, Some(&credentials(&identity))).await;
        root.change_security(SecurityChange::Revoke { uuid })
            .await
            .unwrap();
        assert_closed_within_2_s(&open).await;
        assert_forbidden(h1.cluster().await, "client h1 is revoked");

        let again = join(&root, Role::Client, "h1").await;
        assert_eq!(again.name().uuid, uuid);
        assert_forbidden(h1.cluster().await, "revoked");
        let open = links(&cluster, Some(&credentials(&again))).await;
        root.remove_host(host).await.unwrap();
        assert_closed_within_2_s(&open).await;
        cluster.stop_all().await;
    });
}

#[test]
fn the_key_is_rotated_without_a_restart() {
    run(async {
        let (mut cluster, old, root) = begin_secure(3).await;
        let identity = join(&root, Role::Admin, "alice").await;
        let (alice, key) = (client_as(&cluster, &identity), identity.private_key());
        let follower = (cluster.leader(&root).await + 1) % 3;
        cluster.stop(follower).await;
        assert_refused(
            alice.rekey().await,
            RefusalCode::StillUsed,
            "does not answer",
        );
        cluster.restart(follower).await;

        let known = vec![KeyId(old.newest().0)];
        let (woken, rotated) = tokio::join!(alice.wait_for_keys(known), root.rekey());
        woken.and(rotated).unwrap();
        root.rekey().await.unwrap();
        let both = stored_key(&cluster, 0);
        assert!((0..3).all(|i| stored_key(&cluster, i).ids() == [old.newest(), both.newest()]));
        let root = client_as(&cluster, &both.identity(Name::ROOT));
        let finish = async || {
            root.change_security(SecurityChange::FinishRekey { force: false })
                .await
        };
        assert_refused(finish().await, RefusalCode::StillUsed, "admin alice");

        let uuid = identity.name().uuid;
        assert_forbidden(alice.certificate(uuid, vec![1; 32]).await, "Certificate");
        let issued = alice.certificate(uuid, public_key(key)).await.unwrap();
        let renewed = Identity::new(key.clone(), &issued.certificates).unwrap();
        assert_eq!(
            (renewed.key_ids(), renewed.serial()),
            (both.ids(), identity.serial())
        );
        alice.set_credentials(credentials(&renewed));
        alice.cluster().await.unwrap();
        let open = links(&cluster, Some(&credentials(&identity))).await;
        finish().await.unwrap();
        assert_closed_within_2_s(&open).await;
        assert_forbidden(
            client_as(&cluster, &identity).cluster().await,
            "no cluster key in common",
        );
        register_server(&alice, 1).await;
        until(|| (0..3).all(|i| stored_key(&cluster, i).ids() == [both.newest()])).await;
        assert_eq!(root.security().await.unwrap().members_without_key, []);
        cluster.stop_all().await;
    });
}

#[test]
fn a_forced_end_of_a_rotation_locks_out_a_renewal_that_was_never_used() {
    run(async {
        let (cluster, _, root) = begin_secure(1).await;
        let identity = join(&root, Role::Admin, "alice").await;
        let (alice, key) = (client_as(&cluster, &identity), identity.private_key());
        root.rekey().await.unwrap();
        let issued = alice
            .certificate(identity.name().uuid, public_key(key))
            .await
            .unwrap();
        let renewed = Identity::new(key.clone(), &issued.certificates).unwrap();
        let root = client_as(&cluster, &stored_key(&cluster, 0).identity(Name::ROOT));
        root.change_security(SecurityChange::FinishRekey { force: true })
            .await
            .unwrap();
        assert_forbidden(client_as(&cluster, &renewed).cluster().await, "revoked");
        cluster.stop_all().await;
    });
}

#[test]
fn a_member_without_the_key_is_not_recovered_beside_the_running_cluster() {
    run(async {
        let (mut cluster, _, _) = begin_secure(3).await;
        until(|| cluster.node(2).applied_index() >= 2).await;
        cluster.stop(2).await;
        let config = cluster.members[2].config.clone();
        std::fs::remove_file(config.cluster_key_path()).unwrap();
        let error = control_node::recover(&config, &config.cluster_name, true)
            .await
            .unwrap_err();
        assert!(
            error.to_string().contains("lacks its cluster key"),
            "{error}"
        );
        cluster.stop_all().await;
    });
}
