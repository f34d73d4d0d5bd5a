mod formats;
mod fuzz;
mod handshakes;
mod saved_files;
mod tickets;

use crate::{Claims, ClusterKey, Identity, KeyRing, Name, PrivateKey, Role};
use uuid::Uuid;

const HOST: Name = Name {
    role: Role::Client,
    uuid: Uuid::from_u128(0x0123_4567_89ab_cdef),
};

/// Returns a ring of fixed keys, one for each byte.
fn ring(keys: &[u8]) -> KeyRing {
    let key = |byte: &u8| ClusterKey::from_secret([*byte; 32]);
    let first = KeyRing::new(key(&keys[0]));
    keys[1..]
        .iter()
        .fold(first, |ring, byte| ring.with_key(key(byte)).unwrap())
}

fn issue(ring: &KeyRing, name: Name, serial: u64) -> Identity {
    let key = PrivateKey::generate();
    let issued = ring.issue(&key.request(), name, serial);
    Identity::new(key, &issued).unwrap()
}

fn claims() -> Claims {
    Claims {
        id: Uuid::from_u128(7),
        role: Role::Storage,
        issued_unix_ms: 1000,
        expires_at: 4600,
        members: vec!["10.0.0.1:7400".into(), "[::1]:7400".into()],
        name: "server-1".into(),
        member: 0,
    }
}
