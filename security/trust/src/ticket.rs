//! Tickets: metad's signed statement that one identity may hold or read one volume (ADR 0051).
//!
//! A ticket has 48 bytes of claims, followed by a key ID and an Ed25519 signature for each cluster key. Numbers are
//! big-endian.
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 1 | format version, 1 |
//! | 1 | 1 | kind: 1 hold, 2 read |
//! | 2 | 1 | the bearer's role |
//! | 3 | 1 | the number of signatures, 1 or 2 |
//! | 4 | 4 | the generation of a read ticket, otherwise 0 |
//! | 8 | 8 | the epoch, or the read number |
//! | 16 | 16 | the volume |
//! | 32 | 16 | the bearer's UUID |

use crate::certificate::Authority;
use crate::{ClusterKey, Error, Identity, KeyId, KeyRing, Name, Role};
use ring::signature::{ED25519, UnparsedPublicKey};
use uuid::Uuid;

/// Precedes the claims in the signed message. The same key signs certificates, whose DER begins with 30h instead.
const DOMAIN: &[u8] = b"ublkstor ticket\0";
const VERSION: u8 = 1;
const CLAIMS_BYTES: usize = 48;
/// A key ID and a signature.
const SIGNATURE_BYTES: usize = 8 + 64;
/// The size of a ticket during a key rotation, when it has two signatures.
pub const TICKET_BYTES_MAX: usize = CLAIMS_BYTES + 2 * SIGNATURE_BYTES;

/// What a ticket permits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TicketKind {
    /// Open the volume's slices under this epoch.
    Hold { epoch: u64 },
    /// Read one snapshot. The number identifies one attachment of a view, so that metad can end it.
    Read { number: u64, generation: u32 },
}

/// The contents of a ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TicketClaims {
    pub kind: TicketKind,
    /// The volume that owns the slices. For a view, this is the volume of its snapshot.
    pub volume: [u8; 16],
    /// The only identity that may use the ticket.
    pub bearer: Name,
}

impl TicketClaims {
    fn encode(&self, signatures: u8) -> Vec<u8> {
        let (kind, generation, number) = match self.kind {
            TicketKind::Hold { epoch } => (1, 0, epoch),
            TicketKind::Read { number, generation } => (2, generation, number),
        };
        [
            [VERSION, kind, self.bearer.role as u8, signatures].as_slice(),
            &generation.to_be_bytes(),
            &number.to_be_bytes(),
            &self.volume,
            self.bearer.uuid.as_bytes(),
        ]
        .concat()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (&[version, kind, role, _], rest) = bytes.split_first_chunk()?;
        let (generation, rest) = rest.split_first_chunk()?;
        let (number, rest) = rest.split_first_chunk()?;
        let (volume, uuid) = rest.split_first_chunk()?;
        let number = u64::from_be_bytes(*number);
        let kind = match (version, kind, u32::from_be_bytes(*generation)) {
            (VERSION, 1, 0) => TicketKind::Hold { epoch: number },
            (VERSION, 2, generation) => TicketKind::Read { number, generation },
            _ => return None,
        };
        let bearer = Name {
            role: Role::ALL.into_iter().find(|known| *known as u8 == role)?,
            uuid: Uuid::from_slice(uuid).ok()?,
        };
        Some(Self {
            kind,
            volume: *volume,
            bearer,
        })
    }
}

/// Signed claims. A ticket is not a secret, because only its bearer can use it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ticket(Vec<u8>);

impl Ticket {
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn into_bytes(self) -> Vec<u8> {
        self.0
    }
}

impl KeyRing {
    /// Signs the claims with every key, so that the ticket is valid before, during and after a rotation. The same
    /// claims always give the same ticket.
    pub fn ticket(&self, claims: TicketClaims) -> Ticket {
        let count = u8::try_from(self.keys().count()).expect("a ring has at most two keys");
        let mut bytes = claims.encode(count);
        let message = [DOMAIN, &bytes].concat();
        for key in self.keys() {
            bytes.extend(key.id().0.to_be_bytes());
            bytes.extend(key.sign_message(&message).as_ref());
        }
        Ticket(bytes)
    }

    /// Returns the verifier of an identity that this ring has issued.
    pub fn ticket_verifier(&self) -> TicketVerifier {
        TicketVerifier::of(self.keys().map(|key: &ClusterKey| key.authority))
    }
}

/// The public keys with which a storaged verifies tickets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TicketVerifier(Vec<(KeyId, Authority)>);

impl TicketVerifier {
    /// Accepts the authorities that signed the identity's certificates.
    pub fn new(identity: &Identity) -> Self {
        Self::of(identity.credentials.iter().map(|one| one.authority))
    }

    fn of(authorities: impl Iterator<Item = Authority>) -> Self {
        Self(authorities.map(|one| (one.id(), one)).collect())
    }

    /// Returns whether it accepts an old and a new cluster key.
    pub const fn is_in_rotation(&self) -> bool {
        self.0.len() > 1
    }

    /// Returns the claims of a genuine ticket, which may be padded with zeros. It verifies one signature: that of the
    /// newest key that both sides know. The caller must compare the bearer, the volume and the epoch or read number.
    pub fn verify(&self, ticket: &[u8]) -> Result<TicketClaims, Error> {
        let short = || Error::InvalidTicket("it is truncated");
        let (signed, rest) = ticket.split_at_checked(CLAIMS_BYTES).ok_or_else(short)?;
        let claims = TicketClaims::decode(signed).filter(|_| matches!(signed[3], 1 | 2));
        let claims = claims.ok_or(Error::InvalidTicket("its format is unknown"))?;
        let length = usize::from(signed[3]) * SIGNATURE_BYTES;
        let (signatures, padding) = rest.split_at_checked(length).ok_or_else(short)?;
        if padding.iter().any(|byte| *byte != 0) {
            return Err(Error::InvalidTicket("it is too long"));
        }
        let known = self.0.iter().rev().find_map(|(id, authority)| {
            let mut all = signatures.chunks(SIGNATURE_BYTES);
            let signature = all.find_map(|one| one.strip_prefix(&id.0.to_be_bytes()))?;
            Some((authority, signature))
        });
        let (authority, signature) =
            known.ok_or(Error::InvalidTicket("no current cluster key has signed it"))?;
        UnparsedPublicKey::new(&ED25519, &authority.0)
            .verify(&[DOMAIN, signed].concat(), signature)
            .map_err(|_| Error::InvalidTicket("it does not match its signature"))?;
        Ok(claims)
    }
}
