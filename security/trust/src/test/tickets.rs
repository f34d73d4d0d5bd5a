//! Tests of signing and verifying tickets.

use super::{HOST, issue, ring};
use crate::{Error, Name, Role, TICKET_BYTES_MAX, TicketClaims, TicketKind, TicketVerifier};

pub(super) const HOLD: TicketClaims = TicketClaims {
    kind: TicketKind::Hold { epoch: 0x0102 },
    volume: [7; 16],
    bearer: HOST,
};

#[test]
fn a_ticket_returns_its_claims_even_if_it_is_padded() {
    let ring = ring(&[1]);
    let verifier = TicketVerifier::new(&issue(&ring, HOST, 1));
    assert_eq!(verifier, ring.ticket_verifier());
    let read = TicketClaims {
        kind: TicketKind::Read {
            number: u64::MAX,
            generation: 3,
        },
        bearer: Name {
            role: Role::Storage,
            ..HOST
        },
        ..HOLD
    };
    for claims in [HOLD, read] {
        let mut bytes = ring.ticket(claims).into_bytes();
        assert_eq!(verifier.verify(&bytes), Ok(claims));
        bytes.resize(1024, 0);
        assert_eq!(verifier.verify(&bytes), Ok(claims));
        bytes.push(1);
        assert!(verifier.verify(&bytes).is_err());
    }
}

#[test]
fn the_claims_have_the_documented_layout() {
    let ring = ring(&[1]);
    let bytes = ring.ticket(HOLD).into_bytes();
    assert_eq!(
        bytes[..16],
        [1, 1, 3, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 2]
    );
    assert_eq!(bytes[16..48], [[7; 16], HOST.uuid.into_bytes()].concat());
    assert_eq!(bytes[48..56], ring.newest().0.to_be_bytes());
    assert_eq!(bytes.len(), 120);
}

#[test]
fn every_changed_byte_and_every_truncation_is_refused() {
    let ring = ring(&[1]);
    let (verifier, bytes) = (ring.ticket_verifier(), ring.ticket(HOLD).into_bytes());
    for at in 0..bytes.len() {
        let mut altered = bytes.clone();
        altered[at] ^= 1;
        assert!(verifier.verify(&altered).is_err(), "byte {at}");
        assert!(verifier.verify(&bytes[..at]).is_err(), "{at} bytes");
    }
}

#[test]
fn a_ticket_from_a_rotation_is_valid_under_either_key() {
    let accepts = |signers: &[u8], known: &[u8]| {
        let ticket = ring(signers).ticket(HOLD);
        ring(known).ticket_verifier().verify(ticket.as_bytes())
    };
    for (signers, known) in [
        (&[1, 2][..], &[1][..]),
        (&[1, 2], &[2]),
        (&[1], &[1, 2]),
        (&[2], &[1, 2]),
    ] {
        assert_eq!(accepts(signers, known), Ok(HOLD));
    }
    assert!(matches!(accepts(&[1], &[2]), Err(Error::InvalidTicket(_))));
    assert_eq!(
        ring(&[1, 2]).ticket(HOLD).as_bytes().len(),
        TICKET_BYTES_MAX
    );
}
