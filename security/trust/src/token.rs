//! Join tokens. A token is self-contained, so any member can verify it without stored state.
//!
//! The bytes are the role (1), the ID (16), the issue time, the expiry time and the member ID (8 each, big-endian),
//! the name, the addresses, the authorities, and an HMAC-SHA256 of all of these. A string or a list begins with a
//! length of one byte.

use crate::certificate::Authority;
use crate::{Error, KeyId, Role, text};
use ring::hmac;
use uuid::Uuid;

const PREFIX: &str = "ubs1";
const ADDRESSES_MAX: usize = 16;

/// What a token permits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claims {
    /// A random number that identifies the token.
    pub id: Uuid,
    pub role: Role,
    /// In milliseconds since the Unix epoch, like the serial numbers with which metad compares it.
    pub issued_unix_ms: u64,
    /// In seconds since the Unix epoch.
    pub expires_at: u64,
    /// The addresses of metad.
    pub members: Vec<String>,
    /// The only name that may join with the token, or empty for any unused name.
    pub name: String,
    /// The only member of metad that may join with the token, or 0 for the other roles.
    pub member: u64,
}

impl Claims {
    pub const fn is_expired(&self, now_seconds: u64) -> bool {
        now_seconds >= self.expires_at
    }
}

/// A secret that lets its holder obtain a certificate. It also holds the authorities with which to verify metad.
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "a secret must not be logged")]
pub struct Token {
    claims: Claims,
    /// One or two. The key of the last one signed the token.
    pub(crate) authorities: Vec<Authority>,
    signed: Vec<u8>,
    mac: [u8; 32],
}

fn encode_fields(claims: &Claims, authorities: &[Authority]) -> Option<Vec<u8>> {
    let string = |text: &str| Some([&[u8::try_from(text.len()).ok()?], text.as_bytes()].concat());
    if claims.members.len() > ADDRESSES_MAX {
        return None;
    }
    let mut bytes = vec![claims.role as u8];
    bytes.extend(claims.id.as_bytes());
    for number in [claims.issued_unix_ms, claims.expires_at, claims.member] {
        bytes.extend(number.to_be_bytes());
    }
    bytes.extend(string(&claims.name)?);
    bytes.push(u8::try_from(claims.members.len()).ok()?);
    for address in &claims.members {
        bytes.extend(string(address)?);
    }
    bytes.push(u8::try_from(authorities.len()).ok()?);
    bytes.extend(authorities.iter().flat_map(|authority| authority.0));
    Some(bytes)
}

struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.0.split_off(..N)?.try_into().ok()
    }

    fn number(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    fn string(&mut self) -> Option<String> {
        let [length] = self.array()?;
        String::from_utf8(self.0.split_off(..usize::from(length))?.to_vec()).ok()
    }

    fn list<T>(&mut self, max: usize, item: fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let [length] = self
            .array()
            .filter(|[length]| usize::from(*length) <= max)?;
        (0..length).map(|_| item(self)).collect()
    }
}

impl Token {
    pub(crate) fn sign(
        claims: Claims,
        authorities: Vec<Authority>,
        key: &hmac::Key,
    ) -> Result<Self, Error> {
        let signed = encode_fields(&claims, &authorities).ok_or(Error::TokenTooLarge)?;
        let mac = hmac::sign(key, &signed).as_ref().try_into();
        Ok(Self {
            claims,
            authorities,
            signed,
            mac: mac.expect("HMAC-SHA256 has 32 bytes"),
        })
    }

    pub(crate) fn verify(&self, key: &hmac::Key) -> Result<(), Error> {
        hmac::verify(key, &self.signed, &self.mac).map_err(|_| Error::TokenAltered)
    }

    /// Parses a token without verifying it. Ignores white space and comments.
    pub fn parse(token: &str) -> Result<Self, Error> {
        let bytes = text::decode(PREFIX, token).map_err(Error::MalformedToken)?;
        Self::from_bytes(&bytes).ok_or(Error::MalformedToken("its fields are invalid"))
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (signed, mac) = bytes.split_last_chunk()?;
        let mut reader = Reader(signed);
        let [role] = reader.array()?;
        // The fields are listed in the order of the encoding.
        let claims = Claims {
            role: Role::ALL.into_iter().find(|known| *known as u8 == role)?,
            id: Uuid::from_bytes(reader.array()?),
            issued_unix_ms: reader.number()?,
            expires_at: reader.number()?,
            member: reader.number()?,
            name: reader.string()?,
            members: reader.list(ADDRESSES_MAX, Reader::string)?,
        };
        let authorities = reader.list(2, |reader| reader.array().map(Authority))?;
        (reader.0.is_empty() && !authorities.is_empty()).then(|| Self {
            claims,
            authorities,
            signed: signed.to_vec(),
            mac: *mac,
        })
    }

    pub fn encode(&self) -> String {
        text::encode(PREFIX, &[self.signed.as_slice(), &self.mac].concat())
    }

    /// Returns the claims. They are trustworthy only after [`crate::KeyRing::verify_token`].
    pub const fn claims(&self) -> &Claims {
        &self.claims
    }

    /// Returns the cluster key that the token claims to be signed with.
    pub fn key_id(&self) -> KeyId {
        let newest = self.authorities.last();
        newest.expect("a token has an authority").id()
    }
}
