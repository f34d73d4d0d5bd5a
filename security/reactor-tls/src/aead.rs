//! AES-128-GCM between the app's buffers and a record, by the fastest method that the processor supports.
//!
//! A sender calls [`Aead::transfer`] for each part of a message, and then [`Aead::seal`]. A receiver calls
//! [`Aead::open`], and then [`Aead::transfer`] for each part. Between these calls, the record holds ciphertext or
//! plaintext, depending on the method.

use reactor::gcm::{self, Nonce, Tag};
use ring::aead::{self, AES_128_GCM, Aad, LessSafeKey, UnboundKey};

pub(crate) enum Aead {
    /// `transfer` encrypts and decrypts, so no byte is copied.
    OutOfPlace(Box<gcm::Key>),
    /// `transfer` copies, and ring encrypts and decrypts within the record.
    InPlace(Box<LessSafeKey>),
}

impl Aead {
    pub(crate) fn new(key: &[u8; 16]) -> Self {
        match gcm::Key::new(key) {
            Some(key) => Self::OutOfPlace(Box::new(key)),
            None => Self::in_place(key),
        }
    }

    fn in_place(key: &[u8; 16]) -> Self {
        let key = UnboundKey::new(&AES_128_GCM, key).expect("the key is for this cipher");
        Self::InPlace(Box::new(LessSafeKey::new(key)))
    }

    /// Moves the part of a message that begins at `offset` into or out of its record.
    pub(crate) fn transfer(&self, nonce: &Nonce, offset: usize, from: &[u8], into: &mut [u8]) {
        match self {
            Self::OutOfPlace(key) => key.apply_keystream(nonce, offset, from, into),
            Self::InPlace(_) => into.copy_from_slice(from),
        }
    }

    /// Completes the encryption of a message, every byte of which [`Self::transfer`] must have written.
    pub(crate) fn seal(&self, nonce: &Nonce, aad: &[u8], message: &mut [u8]) -> Tag {
        match self {
            Self::OutOfPlace(key) => key.tag(nonce, aad, message),
            Self::InPlace(key) => {
                let nonce = aead::Nonce::assume_unique_for_key(*nonce);
                let tag = key.seal_in_place_separate_tag(nonce, Aad::from(aad), message);
                let tag = tag.expect("a record is short enough");
                tag.as_ref().try_into().expect("the tag is of this cipher")
            }
        }
    }

    /// Returns whether a message is authentic. Only then may [`Self::transfer`] read it.
    #[must_use]
    pub(crate) fn open(&self, nonce: &Nonce, aad: &[u8], message: &mut [u8], tag: &Tag) -> bool {
        match self {
            Self::OutOfPlace(key) => key.verify(nonce, aad, message, tag),
            Self::InPlace(key) => {
                let nonce = aead::Nonce::assume_unique_for_key(*nonce);
                key.open_in_place_separate_tag(nonce, Aad::from(aad), (*tag).into(), message, 0..)
                    .is_ok()
            }
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use fastrand::Rng;

    fn methods(key: &[u8; 16]) -> [Aead; 2] {
        [Aead::new(key), Aead::in_place(key)]
    }

    fn random(rng: &mut Rng, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        rng.fill(&mut bytes);
        bytes
    }

    /// Transfers a message in parts of random lengths, some of which are empty.
    fn transfer(rng: &mut Rng, aead: &Aead, nonce: &Nonce, from: &[u8]) -> Vec<u8> {
        let mut ends: Vec<_> = (0..rng.u8(..6)).map(|_| rng.usize(..=from.len())).collect();
        ends.push(from.len());
        ends.sort_unstable();
        let (mut into, mut start) = (vec![0; from.len()], 0);
        for end in ends {
            aead.transfer(nonce, start, &from[start..end], &mut into[start..end]);
            start = end;
        }
        into
    }

    #[test]
    fn a_block_of_zeroes_has_the_known_ciphertext_and_tag() {
        for aead in methods(&[0; 16]) {
            let mut message = [0; 16];
            aead.transfer(&[0; 12], 0, &[0; 16], &mut message);
            let tag = aead.seal(&[0; 12], &[], &mut message);
            let expected = [
                0x0388_dace_60b6_a392_f328_c2b9_71b2_fe78,
                0xab6e_47d4_2cec_13bd_f53a_67b2_1257_bddf,
            ];
            assert_eq!([message, tag].map(u128::from_be_bytes), expected);
        }
    }

    #[test]
    fn both_methods_agree_for_every_length_of_a_record() {
        let rng = &mut Rng::with_seed(1);
        let source = random(rng, (1 << 14) + 256);
        for len in 0..=source.len() {
            let plaintext = &source[source.len() - len..];
            let nonce: Nonce = random(rng, 12).try_into().unwrap();
            let aad = random(rng, len % 301);
            let [fastest, of_ring] = methods(&rng.u128(..).to_le_bytes()).map(|aead| {
                let mut sealed = transfer(rng, &aead, &nonce, plaintext);
                let tag = aead.seal(&nonce, &aad, &mut sealed);
                let mut opened = sealed.clone();
                assert!(aead.open(&nonce, &aad, &mut opened, &tag), "{len}");
                assert!(transfer(rng, &aead, &nonce, &opened) == plaintext, "{len}");
                (sealed, tag)
            });
            assert!(fastest == of_ring, "{len}");
        }
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        let rng = &mut Rng::with_seed(2);
        for aead in methods(&[7; 16]) {
            let (nonce, aad) = ([3; 12], [4; 5]);
            let mut message = transfer(rng, &aead, &nonce, &[5; 555]);
            let tag = aead.seal(&nonce, &aad, &mut message);
            let intact = [&nonce[..], &aad, &tag, &message].concat();
            let is_authentic = |mut bytes: Vec<u8>| {
                let (nonce, rest) = bytes.split_first_chunk_mut::<12>().unwrap();
                let (aad, rest) = rest.split_at_mut(aad.len());
                let (tag, message) = rest.split_first_chunk_mut::<16>().unwrap();
                aead.open(nonce, aad, message, tag)
            };
            for bit in 0..intact.len() * 8 {
                let mut bytes = intact.clone();
                bytes[bit / 8] ^= 1 << (bit % 8);
                assert!(!is_authentic(bytes), "{bit}");
            }
            assert!(is_authentic(intact));
        }
    }

    #[test]
    #[cfg(target_arch = "x86_64")]
    fn plaintext_is_copied_only_on_a_processor_without_vaes() {
        let has_vaes = is_x86_feature_detected!("vaes") && is_x86_feature_detected!("vpclmulqdq");
        let (aead, nonce, plaintext) = (Aead::new(&[7; 16]), [3; 12], [5; 4096]);
        let mut record = [0; 4096];
        aead.transfer(&nonce, 0, &plaintext, &mut record);
        let mut copies = u32::from(record == plaintext);
        let tag = aead.seal(&nonce, &[], &mut record);
        assert!(aead.open(&nonce, &[], &mut record, &tag));
        copies += u32::from(record == plaintext);
        assert_eq!(copies, if has_vaes { 0 } else { 2 });
    }
}
