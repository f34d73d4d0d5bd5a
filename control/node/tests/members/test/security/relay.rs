//! Tests that a follower relays the connection of a caller that cannot reach the leader, and that the caller keeps
//! exactly its rights.

use super::*;
use control_api::link::MEMBER_HINT;
use control_api::relay::{Preamble, Relay, Route};
use control_api::{Liveness, Reporter};
use control_state::{Command, HostId};
use std::cell::Cell;
use std::rc::Rc;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// Stands in front of a member. While it is cut, it passes only the connections of members and relays.
#[derive(Default)]
struct Firewall {
    is_cut: watch::Sender<bool>,
    /// The number of open relayed connections.
    relayed: Cell<usize>,
}

impl Firewall {
    async fn serve(self: Rc<Self>, listener: TcpListener, member: String) {
        while let Ok((outer, _)) = listener.accept().await {
            tokio::task::spawn_local(Rc::clone(&self).pass(outer, member.clone()));
        }
    }

    async fn pass(self: Rc<Self>, mut outer: TcpStream, member: String) -> std::io::Result<()> {
        let mut hello = [0; 1024];
        outer.peek(&mut hello).await?;
        let is_relayed = hello.starts_with(b"FORWARDS");
        let is_exempt = is_relayed || hello.windows(MEMBER_HINT.len()).any(|w| w == MEMBER_HINT);
        let mut inner = TcpStream::connect(member).await?;
        outer.set_nodelay(true).and(inner.set_nodelay(true))?;
        let mut is_cut = self.is_cut.subscribe();
        self.relayed.update(|open| open + usize::from(is_relayed));
        let is_dropped = tokio::select! {
            biased;
            _ = is_cut.wait_for(|is_cut| *is_cut && !is_exempt) => true,
            _ = tokio::io::copy_bidirectional(&mut outer, &mut inner) => false,
        };
        self.relayed.update(|open| open - usize::from(is_relayed));
        if is_dropped {
            std::future::pending::<()>().await; // neither end is told
        }
        Ok(())
    }
}

async fn begin_behind_firewalls() -> (Cluster, MetadClient, Vec<Rc<Firewall>>) {
    let ((mut cluster, listeners), ring) = (Cluster::prepare(3), new_ring());
    let mut firewalls = Vec::new();
    for (i, outer) in listeners.into_iter().enumerate() {
        let (inner, firewall) = (testcluster::listen(), Rc::new(Firewall::default()));
        let member = inner.local_addr().unwrap().to_string();
        tokio::task::spawn_local(Rc::clone(&firewall).serve(outer, member));
        firewalls.push(firewall);
        give_key(&cluster, i, &ring);
        tolerate_delays(&mut cluster, i);
        cluster.start(i, inner).await;
    }
    let root = client_as(&cluster, &ring.identity(Name::ROOT));
    (cluster, root, firewalls)
}

/// The tests need a leader that stays, and a server that counts as usable without reports, also on a busy machine.
fn tolerate_delays(cluster: &mut Cluster, i: usize) {
    let config = &mut cluster.members[i].config;
    (config.election_min_ms, config.election_max_ms) = (1_500, 2_000);
    (config.suspect_after_ms, config.offline_after_ms) = (60_000, 120_000);
}

/// Returns the route to the leader through a follower.
async fn relayed_route(cluster: &Cluster, client: &MetadClient) -> Route {
    let leader = cluster.leader(client).await;
    let (id, follower) = (cluster.members[leader].config.id, (leader + 1) % 3);
    until(|| cluster.node(follower).status().leader == id).await;
    let relay = Relay {
        address: cluster.addresses[follower].clone(),
        leader: id,
    };
    Route {
        address: cluster.addresses[leader].clone(),
        relay: Some(relay),
    }
}

/// Returns the answer, or the text of the error.
async fn ask_by(route: &Route, credentials: Option<&Credentials>, question: &Question) -> String {
    match Link::connect_by(route, credentials, TIMEOUT).await {
        Ok(link) => format!(
            "{:?}",
            ask_on_link(&link, question, "test", Level::NEWEST).await
        ),
        Err(error) => error.to_string(),
    }
}

async fn register(root: &MetadClient, name: &str) -> (Identity, HostId) {
    let identity = join(root, Role::Client, name).await;
    let host = root.register_host(new_host(identity.name().uuid, name));
    (identity, host.await.unwrap())
}

#[test]
fn a_host_that_cannot_reach_the_leader_uses_a_follower_until_the_path_returns() {
    run(async {
        let (cluster, root, firewalls) = begin_behind_firewalls().await;
        let (identity, id) = register(&root, "h1").await;
        let (server, _) = register_server(&root, 1).await;
        root.create_volume(volume(1)).await.unwrap();
        confirm_all(&root, server).await;
        let host = MetadClient::new(ClientConfig {
            credentials: Some(credentials(&identity)),
            connect_timeout_ms: 1_000,
            answer_timeout_ms: 1_500,
            heartbeat_ms: 100,
            ..ClientConfig::new(cluster.addresses.clone(), "clientd/test")
        });
        let index = host.watch_attachments(id, 0).await.unwrap().index;
        let firewall = &firewalls[cluster.leader(&root).await];
        let request = Command::SetDesiredAttachment {
            volume: VOLUME,
            host: id,
        };
        root.command(request).await.unwrap();

        firewall.is_cut.send_replace(true);
        let _reporter = host.reporter(Reporter::Host(id));
        let (desired, grant) =
            tokio::join!(host.watch_attachments(id, index), host.attach(VOLUME, id));
        assert_eq!(desired.unwrap().volumes[0].volume, VOLUME);
        assert!(
            !grant.unwrap().ticket.is_empty(),
            "the leader knows the host"
        );
        testcluster::mock::until_host_is_online(&host, "h1").await;
        assert!(firewall.relayed.get() > 0);

        let before = host.cluster().await.unwrap().applied_index;
        firewall.is_cut.send_replace(false);
        until(|| firewall.relayed.get() == 0).await;
        let hosts = host.hosts(Filter::default()).await.unwrap().list;
        assert_eq!(hosts[0].liveness, Liveness::Online);
        let events = host.events(before, false).await.unwrap();
        assert!(
            events.iter().all(|e| !e.text.contains("suspect")),
            "{events:?}"
        );
        cluster.stop_all().await;
    });
}

#[test]
fn a_relayed_caller_gains_no_right() {
    run(async {
        let (cluster, root, _) = begin_behind_firewalls().await;
        let route = relayed_route(&cluster, &root).await;
        let viewer = credentials(&join(&root, Role::Viewer, "eve").await);
        let ((h1, own), (_, other)) = (register(&root, "h1").await, register(&root, "h2").await);
        let host = credentials(&h1);
        let token = token(&root, Role::Viewer, "", 0).await.unwrap();
        let anonymous = Credentials::new(tls::join_config(&Token::parse(&token).unwrap()));
        let foreign = credentials(&new_ring().identity(Name::ROOT));
        let watch = |host| Question::WatchAttachments {
            host,
            after: 0,
            known: 0,
        };
        let client = control_state::ClientId(Uuid::from_u128(1));
        let (sequence, command) = (1, Command::RemoveHost { host: other });
        let removal = Question::Command {
            client,
            sequence,
            command: command.clone(),
        };
        let batch = Question::Commands(vec![control_api::PlannedCommand {
            client,
            sequence,
            command,
        }]);
        for (who, question, expected) in [
            (Some(&viewer), &Question::Cluster, "Ok(Cluster("),
            (Some(&viewer), &removal, "Forbidden"),
            (Some(&viewer), &batch, "Forbidden"),
            (Some(&host), &watch(own), "Ok(Attachments("),
            (Some(&host), &watch(other), "Forbidden"),
            (Some(&host), &removal, "Forbidden"),
            (
                Some(&host),
                &batch,
                "Replies([Refused(Refusal { code: Forbidden",
            ),
            (Some(&anonymous), &Question::Cluster, "needs a certificate"),
            (
                Some(&foreign),
                &Question::Cluster,
                "no cluster key in common",
            ),
            (None, &Question::Cluster, "accepts only TLS"),
        ] {
            let answer = ask_by(&route, who, question).await;
            assert!(answer.contains(expected), "{question:?}: {answer}");
        }
        assert_eq!(root.hosts(Filter::default()).await.unwrap().list.len(), 2);

        let open = Link::connect_by(&route, Some(&host), TIMEOUT)
            .await
            .unwrap();
        ask_on_link(&open, &Question::Cluster, "test", Level::NEWEST)
            .await
            .unwrap();
        let uuid = h1.name().uuid;
        root.change_security(SecurityChange::Revoke { uuid })
            .await
            .unwrap();
        assert_closed_within_2_s(&[open]).await;
        let answer = ask_by(&route, Some(&host), &Question::Cluster).await;
        assert!(answer.contains("revoked"), "{answer}");
        cluster.stop_all().await;
    });
}

/// Starts members without a key at 127.0.0.1, from which their connections come too.
async fn begin_at_the_source_address() -> Cluster {
    let mut listeners = Vec::new();
    for _ in 0..3 {
        listeners.push(TcpListener::bind("127.0.0.1:0").await.unwrap());
    }
    let (mut cluster, listeners) = Cluster::prepare_at(listeners);
    for (i, listener) in listeners.into_iter().enumerate() {
        tolerate_delays(&mut cluster, i);
        cluster.start(i, listener).await;
    }
    cluster
}

#[test]
fn a_follower_relays_a_limited_number_of_clients_and_only_to_the_leader() {
    run(async {
        let cluster = begin_at_the_source_address().await;
        let route = relayed_route(&cluster, &cluster.client()).await;
        let relay = route.relay.clone().unwrap();
        for leader in (1..=4).filter(|id| *id != relay.leader) {
            let refused =
                Link::open_stream(&relay.address, Some(Preamble::Request { leader })).await;
            assert!(refused.unwrap_err().to_string().contains("does not follow"));
        }
        let mut open = Vec::new();
        for _ in 0..64 {
            open.push(Link::connect_by(&route, None, TIMEOUT).await.unwrap());
        }
        let further = ask_by(&route, None, &Question::Cluster).await;
        assert!(further.contains("too many"), "{further}");
        let mut enter = open[0].entrance().member_request();
        enter.get().set_protocol(ubs_capnp::PROTOCOL);
        let refused = enter.send().promise.await.map(drop).unwrap_err();
        assert!(refused.extra.contains("only a member"), "{refused}");
        open.pop();
        testcluster::until_async("the follower relays again", async || {
            let answer = ask_by(&route, None, &Question::Cluster).await;
            answer.starts_with("Ok(Cluster(")
        })
        .await;
        cluster.stop_all().await;
    });
}

/// Connects from another loopback address with a preamble, and returns a local address that continues the connection.
async fn connect_from(source: &str, to: &str, preamble: Preamble) -> String {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(format!("{source}:0").parse().unwrap()).unwrap();
    let mut far = socket.connect(to.parse().unwrap()).await.unwrap();
    preamble.send(&mut far).await.unwrap();
    let listener = testcluster::listen();
    let address = listener.local_addr().unwrap().to_string();
    tokio::task::spawn_local(async move {
        let (mut near, _) = listener.accept().await?;
        tokio::io::copy_bidirectional(&mut near, &mut far).await
    });
    address
}

#[test]
fn the_leader_believes_only_a_member_about_the_address_of_a_caller() {
    run(async {
        let cluster = begin_at_the_source_address().await;
        let client = cluster.client();
        let route = relayed_route(&cluster, &client).await;
        let (leader, caller) = (
            route.relay.as_ref().unwrap().leader,
            ([127, 0, 0, 9], 1).into(),
        );
        for (source, to, preamble) in [
            ("127.0.0.2", route.first_hop(), Preamble::Request { leader }),
            ("127.0.0.3", &route.address, Preamble::Forwarded { caller }),
        ] {
            let near = Route::direct(connect_from(source, to, preamble).await);
            let answer = ask_by(&near, None, &Question::Cluster).await;
            assert!(answer.starts_with("Ok(Cluster("), "{answer}");
        }
        let peers = client.security().await.unwrap().plaintext_peers;
        let addresses: Vec<&str> = peers.iter().map(|peer| peer.address.as_str()).collect();
        assert_eq!(addresses, ["127.0.0.1", "127.0.0.2", "127.0.0.3"]);
        cluster.stop_all().await;
    });
}
