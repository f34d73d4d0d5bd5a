//! Backup encryption with AES-256-GCM.
//!
//! Each object has its own key, derived from the key file and the object's name, and the nonce is the offset in the
//! object. Object names are never reused, so a pair of key and nonce is never reused either.

use super::BackupError;
use bucket::frame::{Header, Kind};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Prk, Salt};
use std::fmt;
use std::sync::Arc;
use trust::BackupKey;
use uuid::Uuid;

/// The encryption key of a bucket, or no encryption.
#[derive(Clone, Default)]
pub struct Cipher {
    key: Option<Key>,
    /// The keys that an existing object may have: `key`, and [`BackupKey::other_forms`].
    forms: Arc<[Key]>,
}

#[derive(Clone)]
struct Key {
    prk: Prk,
    /// Identifies the key in the header of each object.
    key_id: [u8; 32],
}

impl Key {
    fn derive(bytes: &[u8]) -> Self {
        // Both strings are part of the stored format. Changing one makes all encrypted backups unreadable.
        let prk = Salt::new(HKDF_SHA256, b"ublkstor backups").extract(bytes);
        let mut key_id = [0; 32];
        expand(&prk, b"mark", &mut key_id);
        Self { prk, key_id }
    }
}

impl fmt::Debug for Cipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.key.is_some() {
            "Cipher(key)"
        } else {
            "Cipher"
        })
    }
}

impl From<&BackupKey> for Cipher {
    fn from(file: &BackupKey) -> Self {
        let forms = file.other_forms.iter().chain([&file.bytes]);
        Self {
            key: Some(Key::derive(&file.bytes)),
            forms: forms.map(|form| Key::derive(form)).collect(),
        }
    }
}

impl Cipher {
    pub fn with_key(key: &[u8]) -> Self {
        let key = Key::derive(key);
        Self {
            key: Some(key.clone()),
            forms: Arc::new([key]),
        }
    }

    /// Returns the cipher that encrypts with the form of the key file that has this identifier.
    pub(super) fn with_key_id(&self, key_id: [u8; 32]) -> Option<Self> {
        let key = self.forms.iter().find(|form| form.key_id == key_id)?;
        Some(Self {
            key: Some(key.clone()),
            forms: Arc::clone(&self.forms),
        })
    }

    /// Returns the identifier of the key, or zeroes without a key.
    pub fn key_id(&self) -> [u8; 32] {
        self.key.as_ref().map_or([0; 32], |key| key.key_id)
    }

    pub const fn has_key(&self) -> bool {
        self.key.is_some()
    }

    /// Returns the header for a new object. Release 0.2 cannot read encrypted frame headers, so encrypted objects have
    /// version 2.
    pub(super) fn header(&self, kind: Kind, cluster: Uuid) -> Header {
        Header {
            version: if self.has_key() { 2 } else { 1 },
            key_id: self.key_id(),
            ..Header::plain(kind, cluster)
        }
    }

    /// Returns the cipher for an existing object and for all objects that it refers to.
    pub(super) fn for_header(&self, name: &str, header: &Header) -> Result<Self, BackupError> {
        if header.key_id == [0; 32] {
            return Ok(Self::default());
        }
        self.with_key_id(header.key_id)
            .ok_or_else(|| BackupError::Key {
                object: name.to_owned(),
                problem: match self.key {
                    None => "and the bucket file names no key; set `key_file`",
                    Some(_) => {
                        "but not with the key in `key_file`; set the right key in the bucket file"
                    }
                },
            })
    }

    /// Derives the key for one object.
    pub(super) fn for_object(&self, name: &str) -> ObjectCipher {
        ObjectCipher(self.key.as_ref().map(|key| {
            let mut bytes = [0; 32];
            expand(&key.prk, name.as_bytes(), &mut bytes);
            LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &bytes).expect("32 bytes"))
        }))
    }
}

fn expand(prk: &Prk, what: &[u8], into: &mut [u8; 32]) {
    let what = [what];
    let okm = prk
        .expand(&what, HKDF_SHA256)
        .expect("the output is as long as the digest");
    okm.fill(into).expect("the output is as long as the digest");
}

/// Encrypts and decrypts the pieces of one object. See [`Cipher::for_object`].
pub(super) struct ObjectCipher(Option<LessSafeKey>);

impl ObjectCipher {
    pub(super) const fn has_key(&self) -> bool {
        self.0.is_some()
    }

    /// Encrypts the piece that begins at offset `at`, and appends its tag.
    pub(super) fn encrypt(&self, at: u64, piece: &mut Vec<u8>) {
        if let Some(key) = &self.0 {
            let sealed = key.seal_in_place_append_tag(nonce(at), Aad::empty(), piece);
            sealed.expect("an object is smaller than 64 GiB");
        }
    }

    /// Encrypts an object in place from offset `at` to its end, and appends the tag.
    pub(super) fn encrypt_tail(&self, object: &mut Vec<u8>, at: usize) {
        if let Some(key) = &self.0 {
            let tag =
                key.seal_in_place_separate_tag(nonce(at as u64), Aad::empty(), &mut object[at..]);
            object.extend_from_slice(tag.expect("an object is smaller than 64 GiB").as_ref());
        }
    }

    /// Decrypts a piece. Returns `None` if it fails authentication.
    pub(super) fn decrypt(&self, at: u64, piece: &[u8]) -> Option<Vec<u8>> {
        let mut piece = piece.to_vec();
        if let Some(key) = &self.0 {
            let opened = key.open_in_place(nonce(at), Aad::empty(), &mut piece);
            let bytes = opened.ok()?.len();
            piece.truncate(bytes);
        }
        Some(piece)
    }
}

fn nonce(at: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[..8].copy_from_slice(&at.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn decryption_needs_the_same_key_name_and_offset() {
        let cipher = Cipher::with_key(&[7; 32]);
        let mut piece = b"hush".to_vec();
        cipher.for_object("a").encrypt(64, &mut piece);
        assert_eq!(piece.len(), 4 + 16);
        assert_ne!(&piece[..4], b"hush");
        assert_eq!(cipher.for_object("a").decrypt(64, &piece).unwrap(), b"hush");
        assert_eq!(cipher.for_object("b").decrypt(64, &piece), None);
        assert_eq!(cipher.for_object("a").decrypt(65, &piece), None);
        assert_eq!(
            Cipher::with_key(&[8; 32])
                .for_object("a")
                .decrypt(64, &piece),
            None
        );
        piece[0] ^= 1;
        assert_eq!(cipher.for_object("a").decrypt(64, &piece), None);
        let mut plain = b"hush".to_vec();
        Cipher::default().for_object("a").encrypt(64, &mut plain);
        assert_eq!(plain, b"hush");
    }

    #[test]
    fn a_wrong_or_missing_key_is_reported() {
        let of = |cipher: &Cipher| Header {
            key_id: cipher.key_id(),
            ..Header::plain(Kind::Pack, Uuid::nil())
        };
        let (none, one, two) = (
            Cipher::default(),
            Cipher::with_key(&[1; 32]),
            Cipher::with_key(&[2; 32]),
        );
        for (cipher, header, part) in [
            (&none, of(&one), "names no key"),
            (&two, of(&one), "not with the key"),
        ] {
            let message = cipher.for_header("x", &header).unwrap_err().to_string();
            assert!(message.contains(part), "{message}");
        }
        for (cipher, written) in [(&none, &none), (&one, &one), (&one, &none)] {
            let found = cipher.for_header("x", &of(written)).unwrap();
            assert_eq!(found.key_id(), written.key_id());
        }
    }
}
