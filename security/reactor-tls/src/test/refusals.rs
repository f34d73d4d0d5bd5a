//! Peers that must be refused, and changes of identity and policy.

use super::*;

const DENIED: Handshaken = Err(Errno::ACCESS_DENIED);

#[track_caller]
fn assert_reported(credentials: &Credentials, words: &[&str]) {
    let text = credentials.last_failure().unwrap();
    let mut words = words.iter().chain(&["127.0.0.1:", "ubsctl"]);
    assert!(words.all(|word| text.contains(word)), "{text}");
}

#[test]
fn a_server_with_another_name_is_refused() {
    let other_uuid = Name {
        uuid: Uuid::from_u128(7),
        ..SERVER
    };
    let other_role = Name {
        role: Role::Client,
        ..SERVER
    };
    for kind in DRIVERS {
        for name in [other_uuid, other_role] {
            let ends = [&credentials(name, true), &credentials(HOST, true)];
            assert_eq!(handshake(kind, ends), (DENIED, DENIED));
            assert_reported(ends[0], &["another server"]);
            assert_reported(ends[1], &[&SERVER.to_string(), &name.to_string()]);
        }
    }
}

#[test]
fn both_ends_name_both_clusters_if_they_differ() {
    for kind in DRIVERS {
        let ends = [&credentials_of(&[1], SERVER), &credentials_of(&[2], HOST)];
        // A policy that allows plaintext does not apply to a peer that speaks TLS.
        ends[1].set_policy(Policy {
            required: false,
            encrypt: false,
        });
        assert_eq!(handshake(kind, ends), (DENIED, DENIED));
        let keys = [1, 2].map(|key| ring(&[key]).newest().to_string());
        for end in ends {
            assert_reported(end, &[&keys[0], &keys[1]]);
            assert_eq!(end.counters().failures, 1);
        }
    }
}

#[test]
fn a_revoked_certificate_is_refused_at_either_end() {
    for kind in DRIVERS {
        let ends = [&credentials(SERVER, true), &credentials(HOST, true)];
        let revoke = |serial| [SERVER, HOST].map(|name| (name.uuid.into_bytes(), serial));
        ends[0].set_revoked(revoke(SERIAL));
        assert_eq!(handshake(kind, ends), (DENIED, DENIED));
        assert_reported(ends[0], &["revoked", &HOST.to_string()]);
        assert_reported(ends[1], &["this machine's certificate is revoked"]);

        ends[0].set_revoked(revoke(SERIAL - 1));
        ends[1].set_revoked(revoke(SERIAL));
        let (server, client) = handshake(kind, ends);
        assert!(server.is_err() && client == DENIED);
        assert_reported(ends[1], &["revoked", &SERVER.to_string()]);

        ends[1].set_revoked(revoke(SERIAL - 1));
        assert_eq!(handshake(kind, ends).1, Ok(proved(SERVER, true)));
    }
}

#[test]
fn handshakes_succeed_at_every_stage_of_a_key_rotation() {
    let ends = [&credentials(SERVER, true), &credentials(HOST, true)];
    let stages: [[&[u8]; 2]; 6] = [
        [&[1, 2], &[1]],
        [&[1], &[1, 2]],
        [&[1, 2], &[1, 2]],
        [&[2], &[1, 2]],
        [&[1, 2], &[2]],
        [&[2], &[1]],
    ];
    for kind in DRIVERS {
        for [server, client] in stages {
            ends[0].set_identity(&identity(server, SERVER));
            ends[1].set_identity(&identity(client, HOST));
            let share_a_key = server.iter().any(|key| client.contains(key));
            let (server, client) = handshake(kind, ends);
            assert_eq!([server.is_ok(), client.is_ok()], [share_a_key; 2]);
        }
    }
}

#[test]
fn an_established_connection_outlives_its_identity_and_policy() {
    for kind in DRIVERS {
        let (mut end, [server, client]) = streams::secured_pair(kind, true);
        let credentials = &end.secured.sockets.shared.credentials;
        credentials.set_identity(&identity(&[2], SERVER));
        credentials.set_policy(Policy {
            required: false,
            encrypt: false,
        });
        end.send(client, b"data").unwrap();
        assert_eq!(end.receive_all(server, 4, 4), b"data");
    }
}

#[test]
fn a_plaintext_server_is_reported_according_to_the_policy() {
    for kind in DRIVERS {
        for (required, errno) in [(true, Errno::ACCESS_DENIED), (false, Errno::PLAINTEXT_PEER)] {
            let ends = [&Credentials::new(), &credentials(HOST, true)];
            let encrypt = true;
            ends[1].set_policy(Policy { required, encrypt });
            let serve = |end: &mut End, socket| {
                end.receive(socket, 4096).unwrap();
                end.send(socket, &[3, 0, 24, 0]).unwrap();
            };
            let call = |end: &mut End, socket| {
                assert_eq!(end.secure(socket, TO_SERVER), Err(errno));
                // Nothing leaves the socket in plaintext.
                assert_eq!(end.send(socket, b"secret"), Err(errno));
                assert_eq!(end.receive(socket, 4), Err(errno));
            };
            connect(kind, ends, Relay::None, serve, call);
            assert_eq!(ends[1].counters().fallbacks, u64::from(!required));
        }
    }
}

#[test]
fn no_byte_of_an_altered_record_or_a_later_one_reaches_the_app() {
    // The handshake is shorter than 2000 bytes, so these offsets lie in the first, second and third record.
    for (kind, at, intact) in DRIVERS
        .into_iter()
        .flat_map(|kind| [0, 1, 2].map(|n| (kind, 5000 + n * 16_384, n * 16_362)))
    {
        let ends = [&credentials(SERVER, true), &credentials(HOST, true)];
        let sent = random_bytes(1, 60_000);
        let serve = |end: &mut End, socket| {
            end.secure(socket, Side::Server).unwrap();
            assert!(end.receive_all(socket, intact, 60_000) == sent[..intact]);
            for _ in 0..2 {
                assert_eq!(end.receive(socket, 60_000), Err(Errno::BAD_MESSAGE));
            }
            assert_eq!(end.send(socket, b"reply"), Err(Errno::BAD_MESSAGE));
        };
        let call = |end: &mut End, socket| {
            end.secure(socket, TO_SERVER).unwrap();
            end.send(socket, &sent).unwrap();
            assert_eq!(end.receive(socket, 5).unwrap_or_default(), b"");
        };
        connect(kind, ends, Relay::Flip(at), serve, call);
        assert_eq!(ends[0].counters().corrupt_records, 1);
    }
}

#[test]
fn an_oversized_hello_is_refused_and_a_health_check_is_not_reported() {
    for kind in DRIVERS {
        let hello: &[u8] = &[0x16, 3, 1, 0x20, 0];
        for (sent, errno) in [(hello, Errno::BAD_MESSAGE), (&[], Errno::CONNECTION_RESET)] {
            let ends = [&credentials(SERVER, true), &Credentials::new()];
            let serve = |end: &mut End, socket| end.secure(socket, Side::Server);
            let call = |end: &mut End, socket| {
                if !sent.is_empty() {
                    end.send(socket, sent).unwrap();
                }
            };
            assert_eq!(connect(kind, ends, Relay::None, serve, call).0, Err(errno));
            assert_eq!(ends[0].counters().failures, u64::from(!sent.is_empty()));
        }
    }
}
