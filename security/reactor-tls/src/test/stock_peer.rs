//! The record layer against a server that uses the ordinary connection type of rustls.

use super::*;
use rustls::{ServerConnection, StreamOwned};
use trust::tls::{DataPathConfig, PeerKeys};

type Stream = StreamOwned<ServerConnection, TcpStream>;

/// Runs a rustls server, which has read the client's offer when it calls `serve`.
fn with_stock_server(
    kind: DriverKind,
    client: &Credentials,
    serve: impl FnOnce(Stream) + Send,
    call: impl FnOnce(&mut End, Handle),
) {
    let listener = TcpListener::bind(LOOPBACK).unwrap();
    let to = listener.local_addr().unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let config = DataPathConfig::new(&identity(&[1], SERVER)).server(&PeerKeys::default());
            let connection = ServerConnection::new(config).unwrap();
            let mut stream = StreamOwned::new(connection, listener.accept().unwrap().0);
            stream.read_exact(&mut [0]).unwrap();
            serve(stream);
        });
        let mut end = End::new(kind, client);
        let socket = end.open(Op::Connect { to });
        call(&mut end, socket);
    });
}

#[test]
fn full_records_key_updates_and_the_end_of_the_stream_are_understood_by_both() {
    const ROUNDS: u64 = 4;
    let data = random_bytes(1, 100_000);
    let serve = |mut stream: Stream| {
        stream.write_all(&[1]).unwrap();
        for _ in 0..ROUNDS {
            stream.conn.refresh_traffic_keys().unwrap();
            stream.write_all(&data).unwrap();
            let mut echo = vec![0; data.len()];
            stream.read_exact(&mut echo).unwrap();
            assert!(echo == data);
        }
        stream.conn.send_close_notify();
        stream.flush().unwrap();
    };
    let call = |end: &mut End, socket| {
        assert_eq!(end.secure(socket, TO_SERVER), Ok(proved(SERVER, true)));
        for _ in 0..ROUNDS {
            let bytes = end.receive_all(socket, data.len(), 5000);
            end.send(socket, &bytes).unwrap();
        }
        assert_eq!(end.receive(socket, 1), Ok(Vec::new()));
    };
    for kind in DRIVERS {
        let client = credentials(HOST, true);
        with_stock_server(kind, &client, serve, call);
        assert_eq!(client.counters().key_updates, ROUNDS, "as requested");
        client.set_records_per_key(2);
        with_stock_server(kind, &client, serve, call);
        assert!(client.counters().key_updates > 3 * ROUNDS);
    }
}

#[test]
fn clear_bytes_in_the_segment_of_the_last_record_reach_the_app() {
    let serve = |mut stream: Stream| {
        let mut segment = Vec::new();
        stream.conn.writer().write_all(&[0]).unwrap();
        stream.conn.write_tls(&mut segment).unwrap();
        // These bytes look like the start of a record.
        segment.extend(b"\x17\x03\x03\x00\x01clear");
        stream.sock.write_all(&segment).unwrap();
        let mut reply = [0; 5];
        stream.sock.read_exact(&mut reply).unwrap();
        assert_eq!(&reply, b"reply");
    };
    let call = |end: &mut End, socket| {
        assert_eq!(end.secure(socket, TO_SERVER), Ok(proved(SERVER, false)));
        assert_eq!(end.secured.sockets.connections_and_timer(), (1, false));
        end.send(socket, b"reply").unwrap();
        assert_eq!(end.receive_all(socket, 10, 3), b"\x17\x03\x03\x00\x01clear");
        end.assert_empty();
    };
    for kind in DRIVERS {
        with_stock_server(kind, &credentials(HOST, false), serve, call);
    }
}

#[test]
fn a_client_without_a_certificate_is_refused() {
    let claims = trust::Claims {
        id: Uuid::from_u128(7),
        role: Role::Client,
        issued_unix_ms: 0,
        expires_at: 1,
        members: vec!["127.0.0.1:1".into()],
        name: String::new(),
        member: 0,
    };
    let mut config = (*trust::tls::join_config(&ring(&[1]).token(claims).unwrap())).clone();
    let protocol = trust::tls::DATA_PATH_PROTOCOL;
    config.alpn_protocols.push(protocol.to_vec());
    let config = std::sync::Arc::new(config);
    for kind in DRIVERS {
        let credentials = credentials(SERVER, true);
        let mut end = End::new(kind, &credentials);
        let (listener, to) = end.listen();
        let name = trust::tls::server_name(SERVER);
        let connection = rustls::ClientConnection::new(config.clone(), name).unwrap();
        let mut stream = StreamOwned::new(connection, TcpStream::connect(to).unwrap());
        let client = std::thread::spawn(move || stream.read(&mut [0]).is_err());
        let socket = end.open(Op::Accept { listener });
        assert_eq!(end.secure(socket, Side::Server), Err(Errno::BAD_MESSAGE));
        assert!(client.join().unwrap());
        assert!(credentials.last_failure().unwrap().contains("certificate"));
    }
}
