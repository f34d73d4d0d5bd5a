//! Seeded fuzzing of the parsers. Damaged input must be refused, or have the same meaning as the original.
//!
//! `UBS_FUZZ_SEED` sets the first seed. `UBS_FUZZ_ROUNDS` multiplies the number of cases.

use super::{HOST, claims, ring};
use crate::{Identity, KeyRing, PrivateKey, Token, saved_text, text};
use fastrand::Rng;

const CASES: u64 = 3000;

fn run_cases(case: impl Fn(&mut Rng)) {
    let setting = |name: &str| {
        std::env::var(name)
            .ok()
            .map(|value| value.parse::<u64>().expect(name))
    };
    let first = setting("UBS_FUZZ_SEED").unwrap_or(1);
    let cases = CASES * setting("UBS_FUZZ_ROUNDS").unwrap_or(1);
    for seed in first..first + cases {
        let run = std::panic::AssertUnwindSafe(|| case(&mut Rng::with_seed(seed)));
        assert!(
            std::panic::catch_unwind(run).is_ok(),
            "again: UBS_FUZZ_SEED={seed} cargo test -p trust --lib fuzz"
        );
    }
}

fn damage(rng: &mut Rng, original: &[u8]) -> Vec<u8> {
    let mut bytes = original.to_vec();
    for _ in 0..rng.usize(1..4) {
        if bytes.is_empty() {
            break;
        }
        let at = rng.usize(..bytes.len());
        let end = rng.usize(at..=bytes.len());
        match rng.u8(..8) {
            0 => bytes.truncate(at),
            1 => bytes.insert(at, rng.u8(..)),
            2 => drop(bytes.drain(at..end)),
            3 => bytes.extend_from_within(at..end),
            4 => bytes[at] = [0, 1, 0x7f, 0xff][rng.usize(..4)],
            _ => bytes[at] ^= 1 << rng.u8(..8),
        }
    }
    bytes
}

/// Damages either the text, or the bytes under a correct checksum.
fn damage_text(rng: &mut Rng, prefix: &str, original: &str) -> String {
    if rng.u8(..4) == 0 {
        return String::from_utf8_lossy(&damage(rng, original.as_bytes())).into_owned();
    }
    text::encode(
        prefix,
        &damage(rng, &text::decode(prefix, original).unwrap()),
    )
}

#[test]
fn fuzz_tokens() {
    let ring = ring(&[1, 2]);
    let original = ring.token(claims()).unwrap().encode();
    run_cases(|rng| {
        if let Ok(token) = Token::parse(&damage_text(rng, "ubs1", &original)) {
            assert_eq!(
                ring.verify_token(&token).is_ok(),
                token.encode() == original
            );
        }
    });
}

#[test]
fn fuzz_cluster_keys() {
    let original = ring(&[1, 2]).encode();
    run_cases(|rng| {
        let damaged = damage_text(rng, "ubskey1", &original);
        if let Ok(ring) = KeyRing::parse(&damaged) {
            assert_eq!(ring.encode(), saved_text::compact(&damaged));
        }
    });
}

#[test]
fn fuzz_identities() {
    // A fixed private key, so that a seed reproduces its case.
    let pem = "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEI".to_owned() + &"A".repeat(43);
    let key = PrivateKey::parse(&(pem + "\n-----END PRIVATE KEY-----\n")).unwrap();
    let issued = ring(&[1, 2]).issue(&key.request(), HOST, 5);
    let original = Identity::new(key, &issued).unwrap();
    run_cases(|rng| {
        let damaged = if rng.bool() {
            damage(rng, original.encode().as_bytes())
        } else {
            let mut identity = original.clone();
            let certificate = &mut identity.credentials[rng.usize(..2)].certificate;
            *certificate = damage(rng, certificate).into();
            identity.encode().into_bytes()
        };
        if let Ok(identity) = Identity::parse(&String::from_utf8_lossy(&damaged)) {
            assert_eq!((identity.name(), identity.serial()), (HOST, 5));
            assert_eq!(
                identity.private_key().request(),
                original.private_key().request()
            );
            assert!(
                identity
                    .key_ids()
                    .iter()
                    .all(|id| original.key_ids().contains(id))
            );
        }
    });
}

#[test]
fn fuzz_tickets() {
    let ring = ring(&[1, 2]);
    let (verifier, original) = (ring.ticket_verifier(), ring.ticket(super::tickets::HOLD));
    run_cases(|rng| {
        if let Ok(claims) = verifier.verify(&damage(rng, original.as_bytes())) {
            assert_eq!(claims, super::tickets::HOLD);
        }
    });
}
