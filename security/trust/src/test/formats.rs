//! The text forms of keys, tokens and identities, and the signatures of tokens and metadata backups.

use super::{HOST, claims, issue, ring};
use crate::{Claims, ClusterKey, Error, Identity, KeyRing, Name, PrivateKey, Role, Token};

/// A change of the derivation would invalidate every stored certificate and metadata backup.
#[test]
fn the_derived_keys_are_stable() {
    let ring = ring(&[1]);
    assert_eq!(
        ring.encode(),
        "ubskey1AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQFyzW6E"
    );
    assert_eq!(ring.newest().to_string(), "00399e37853f7b13");
    assert_eq!(ring.sign_image(b"image")[8..12], [203, 61, 8, 34]);
}

#[test]
fn a_ring_holds_one_or_two_keys() {
    let rotating = ring(&[1, 2]);
    let parsed = KeyRing::parse(&format!("{}\n", rotating.encode())).unwrap();
    assert_eq!(parsed.ids(), [ring(&[1]).newest(), ring(&[2]).newest()]);
    assert_eq!(parsed.newest_only().encode(), ring(&[2]).encode());
    let third = parsed.with_key(ClusterKey::generate());
    assert_eq!(third.err(), Some(Error::RotationInProgress));
    assert_ne!(ClusterKey::generate().id(), ClusterKey::generate().id());
}

#[test]
fn a_name_has_one_spelling() {
    for role in Role::ALL {
        let name = Name { role, ..HOST };
        assert_eq!(Name::parse(&name.to_string()), Some(name));
    }
    assert_eq!(Name::parse("metad.ublkstor.internal"), Some(Name::METAD));
    let nil = "00000000-0000-0000-0000-000000000000.admin.ublkstor.internal";
    for text in [
        nil,
        "root.ublkstor.internal",
        "x.admin.ublkstor.internal",
        "admin",
    ] {
        assert_eq!(Name::parse(text), None, "{text}");
    }
}

#[test]
fn a_token_is_valid_while_its_key_is_in_the_ring() {
    let token = Token::parse(&ring(&[1]).token(claims()).unwrap().encode()).unwrap();
    assert_eq!(*token.claims(), claims());
    assert!(!claims().is_expired(4599) && claims().is_expired(4600));
    assert_eq!(ring(&[1, 2]).verify_token(&token), Ok(()));
    let error = ring(&[2]).verify_token(&token).unwrap_err().to_string();
    for id in ring(&[1, 2]).ids() {
        assert!(error.contains(&id.to_string()), "{error}");
    }
}

#[test]
fn every_truncation_of_a_token_or_a_key_is_refused() {
    let (token, key) = (
        ring(&[1]).token(claims()).unwrap().encode(),
        ring(&[1, 2]).encode(),
    );
    assert!((0..token.len()).all(|end| Token::parse(&token[..end]).is_err()));
    assert!((0..key.len()).all(|end| KeyRing::parse(&key[..end]).is_err()));
}

#[test]
fn the_largest_token_can_be_parsed() {
    let sized = |addresses, bytes| Claims {
        members: vec!["a".repeat(bytes); addresses],
        name: "n".repeat(bytes),
        ..claims()
    };
    let ring = ring(&[1, 2]);
    assert!(Token::parse(&ring.token(sized(16, 255)).unwrap().encode()).is_ok());
    assert_eq!(ring.token(sized(17, 1)).err(), Some(Error::TokenTooLarge));
    assert_eq!(ring.token(sized(1, 256)).err(), Some(Error::TokenTooLarge));
}

#[test]
fn an_altered_metadata_backup_is_refused() {
    let mac = ring(&[1]).sign_image(b"image");
    assert_eq!(ring(&[1, 2]).verify_image(b"image", &mac), Ok(()));
    assert_eq!(
        ring(&[1]).verify_image(b"Image", &mac),
        Err(Error::ImageAltered)
    );
    for length in 0..mac.len() {
        assert!(ring(&[1]).verify_image(b"image", &mac[..length]).is_err());
    }
    let foreign = ring(&[2]).verify_image(b"image", &mac);
    assert!(matches!(foreign, Err(Error::UnknownKey { .. })));
}

#[test]
fn an_identity_survives_its_file_format() {
    let ring = ring(&[1, 2]);
    let parsed = Identity::parse(&issue(&ring, HOST, 5).encode()).unwrap();
    assert_eq!(
        (parsed.name(), parsed.serial(), parsed.key_ids()),
        (HOST, 5, ring.ids())
    );
    let key = PrivateKey::parse(&parsed.private_key().encode()).unwrap();
    assert_eq!(key.request(), parsed.private_key().request());
}

#[test]
fn an_identity_needs_certificates_for_its_own_key_and_one_name() {
    let key = PrivateKey::generate();
    let issued = |byte, name| ring(&[byte]).issue(&key.request(), name, 1);
    assert!(Identity::new(PrivateKey::generate(), &issued(1, HOST)).is_err());
    assert!(Identity::new(key.clone(), &(issued(1, HOST) + &issued(2, HOST))).is_ok());
    assert!(Identity::new(key.clone(), &(issued(1, HOST) + &issued(2, Name::ROOT))).is_err());
    assert!(Identity::new(key, "").is_err());
}
