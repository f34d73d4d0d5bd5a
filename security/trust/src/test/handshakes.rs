//! Handshakes in memory.

use super::{HOST, claims, issue, ring};
use crate::tls::{DataPathConfig, PeerKeys};
use crate::{Identity, Name, Peer, tls};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::kx_group;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ClientConnection, Connection, ServerConfig, ServerConnection};
use std::io;
use std::sync::Arc;

fn transfer(from: &mut Connection, to: &mut Connection) -> io::Result<()> {
    let mut bytes = Vec::new();
    while from.wants_write() {
        from.write_tls(&mut bytes)?;
    }
    let mut unread = bytes.as_slice();
    while !unread.is_empty() {
        to.read_tls(&mut unread)?;
        to.process_new_packets().map_err(io::Error::other)?;
    }
    Ok(())
}

/// Returns the client as the server sees it.
fn handshake(
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    expected: Name,
) -> io::Result<Option<Peer>> {
    let mut client = ClientConnection::new(client, tls::server_name(expected))
        .unwrap()
        .into();
    let mut server: Connection = ServerConnection::new(server).unwrap().into();
    assert!(tls::peer(&server).is_err());
    for _ in 0..2 {
        transfer(&mut client, &mut server)?;
        transfer(&mut server, &mut client)?;
    }
    assert_eq!(tls::peer(&client).unwrap().unwrap().name, expected);
    Ok(tls::peer(&server).unwrap())
}

#[test]
fn the_server_learns_the_name_the_serial_and_the_key() {
    let ring = ring(&[1]);
    for (name, serial) in [(HOST, 1), (HOST, 128), (HOST, u64::MAX), (Name::ROOT, 0)] {
        let client = tls::client_config(&issue(&ring, name, serial));
        let peer = handshake(client, tls::server_config(&ring), Name::METAD).unwrap();
        let key = ring.newest();
        assert_eq!(peer, Some(Peer { name, serial, key }));
    }
}

#[test]
fn both_ends_use_the_newest_key_that_they_share() {
    let rings: [&[u8]; 4] = [&[1], &[1, 2], &[2], &[2, 3]];
    for ours in rings {
        for theirs in rings {
            let client = tls::client_config(&issue(&ring(ours), HOST, 1));
            let result = handshake(client, tls::server_config(&ring(theirs)), Name::METAD);
            match ours.iter().rfind(|key| theirs.contains(key)) {
                Some(key) => assert_eq!(result.unwrap().unwrap().key, ring(&[*key]).newest()),
                None => assert!(tls::explain(&result.unwrap_err()).is_some()),
            }
        }
    }
}

#[test]
fn the_server_refuses_a_certificate_of_another_cluster() {
    // This client trusts the server, so that the refusal is the server's.
    let mut client = (*tls::client_config(&issue(&ring(&[1]), HOST, 1))).clone();
    let foreign = tls::client_config(&issue(&ring(&[9]), HOST, 1));
    client.client_auth_cert_resolver = Arc::clone(&foreign.client_auth_cert_resolver);
    let result = handshake(client.into(), tls::server_config(&ring(&[1])), Name::METAD);
    assert!(tls::explain(&result.unwrap_err()).is_some());
}

#[test]
fn the_client_refuses_a_server_with_another_name() {
    let client = tls::client_config(&issue(&ring(&[1]), HOST, 1));
    let error = handshake(client, tls::server_config(&ring(&[1])), HOST).unwrap_err();
    assert!(error.to_string().contains("not valid for name"), "{error}");
}

#[test]
fn a_joining_machine_verifies_metad_and_is_anonymous() {
    let client = || tls::join_config(&ring(&[1]).token(claims()).unwrap());
    let join = |keys: &[u8]| handshake(client(), tls::server_config(&ring(keys)), Name::METAD);
    assert_eq!(join(&[1]).unwrap(), None);
    assert_eq!(join(&[1, 2]).unwrap(), None);
    assert!(join(&[2]).is_err());
}

/// Returns the configurations of the control plane and of the data path, for a server with the name of metad.
fn both_paths() -> [(Arc<ClientConfig>, Arc<ServerConfig>); 2] {
    let ring = ring(&[1]);
    let (host, keys) = (issue(&ring, HOST, 1), PeerKeys::default());
    let server = DataPathConfig::new(&issue(&ring, Name::METAD, 1)).server(&keys);
    [
        (tls::client_config(&host), tls::server_config(&ring)),
        (DataPathConfig::new(&host).client(&keys), server),
    ]
}

/// Presents the identity's valid certificate, followed by a copy of it as an intermediate certificate.
fn with_intermediate(identity: &Identity, provider: &CryptoProvider) -> Arc<SingleCertAndKey> {
    let chain = vec![identity.credentials[0].certificate.clone(); 2];
    let key = CertifiedKey::from_der(chain, identity.private_key().der(), provider);
    Arc::new(key.unwrap().into())
}

#[test]
fn both_ends_refuse_intermediate_certificates() {
    for (client, server) in both_paths() {
        let chain =
            |name| with_intermediate(&issue(&ring(&[1]), name, 1), client.crypto_provider());
        let (mut bad_client, mut bad_server) = ((*client).clone(), (*server).clone());
        bad_client.client_auth_cert_resolver = chain(HOST);
        bad_server.cert_resolver = chain(Name::METAD);
        for (client, server) in [(bad_client.into(), server), (client, bad_server.into())] {
            let error = handshake(client, server, Name::METAD).unwrap_err();
            assert!(tls::explain(&error).is_some(), "{error}");
        }
    }
}

#[test]
fn the_server_refuses_expensive_key_exchange_groups() {
    for (client, server) in both_paths() {
        for group in [kx_group::SECP256R1, kx_group::SECP384R1] {
            let provider = CryptoProvider {
                kx_groups: vec![group],
                ..(**client.crypto_provider()).clone()
            };
            let client = ClientConfig::builder_with_provider(provider.into())
                .with_protocol_versions(&[&rustls::version::TLS13])
                .unwrap()
                .with_root_certificates(rustls::RootCertStore::empty())
                .with_no_client_auth();
            let error = handshake(client.into(), Arc::clone(&server), Name::METAD).unwrap_err();
            assert!(error.to_string().contains("NoKxGroupsInCommon"), "{error}");
        }
    }
}
