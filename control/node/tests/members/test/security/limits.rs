//! Tests of the bounds on connections.

use super::*;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

#[test]
fn unfinished_handshakes_neither_stay_nor_keep_members_out() {
    run(async {
        // A member's connections must come from its address, and those on loopback come from 127.0.0.1.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (cluster, ring, root) = begin_secure_at(vec![listener]).await;
        let (address, began) = (&cluster.addresses[0], Instant::now());
        let mut stalled = vec![TcpStream::connect(address).await.unwrap()];
        for _ in 0..32 {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(&[tls::FIRST_BYTE]).await.unwrap();
            stalled.push(stream);
        }
        let member = Credentials::of_member(&ring.identity(Name::METAD), false);
        ask_as_member(address, Some(&member)).await.unwrap();
        let admin = credentials(&ring.identity(Name::ROOT));
        let further = Link::connect(address, Some(&admin), Duration::from_secs(1)).await;
        assert_eq!(further.unwrap_err().kind(), std::io::ErrorKind::TimedOut);
        register_server(&root, 1).await;

        for stream in &mut stalled {
            assert_eq!(stream.read(&mut [0]).await.unwrap_or(0), 0);
        }
        assert!(
            (10..15).contains(&began.elapsed().as_secs()),
            "{:?}",
            began.elapsed()
        );
        Link::connect(address, Some(&admin), TIMEOUT).await.unwrap();
        cluster.stop_all().await;
    });
}

#[test]
fn hundreds_of_clients_can_connect_at_once() {
    run(async {
        let (cluster, ring, _) = begin_secure(1).await;
        let admin = credentials(&ring.identity(Name::ROOT));
        let all = (0..200).map(|_| links(&cluster, Some(&admin)));
        let all = futures::future::join_all(all).await;
        assert!(all.iter().flatten().all(Link::is_open));
        cluster.stop_all().await;
    });
}

#[test]
fn one_daemon_cannot_take_all_connections() {
    run(async {
        let (cluster, _, root) = begin_secure(1).await;
        let host = credentials(&join(&root, Role::Client, "h1").await);
        let mut open = Vec::new();
        for _ in 0..16 {
            open.extend(links(&cluster, Some(&host)).await);
        }
        let further = Link::connect(&cluster.addresses[0], Some(&host), TIMEOUT).await;
        assert_closed_within_2_s(&[further.unwrap()]).await;
        assert!(open.iter().all(Link::is_open));
        cluster.stop_all().await;
    });
}
