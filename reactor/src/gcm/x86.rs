//! AES-128-GCM on x86-64 processors with VAES and VPCLMULQDQ. A vector holds two blocks.
//!
//! Branches and addresses depend only on lengths and offsets, never on keys or data. GHASH is computed as POLYVAL
//! of the byte-reversed blocks (RFC 8452, appendix A), which needs no reversal of bits.

use super::{Nonce, Tag};
use std::arch::x86_64::{
    __m128i, __m256i, _mm_aeskeygenassist_si128, _mm_and_si128, _mm_loadu_si128, _mm_set_epi64x,
    _mm_set1_epi32, _mm_setzero_si128, _mm_shuffle_epi32, _mm_slli_epi64, _mm_slli_si128,
    _mm_srai_epi32, _mm_srli_epi64, _mm_storeu_si128, _mm_testz_si128, _mm_xor_si128,
    _mm256_add_epi32, _mm256_aesenc_epi128, _mm256_aesenclast_epi128, _mm256_broadcastsi128_si256,
    _mm256_castsi256_si128, _mm256_clmulepi64_epi128, _mm256_extracti128_si256, _mm256_loadu_si256,
    _mm256_set_epi64x, _mm256_set1_epi64x, _mm256_setzero_si256, _mm256_shuffle_epi8,
    _mm256_shuffle_epi32, _mm256_storeu_si256, _mm256_xor_si256, _mm256_zextsi128_si256,
};
use std::fmt;

const BLOCK_BYTES: usize = 16;
const VECTOR_BYTES: usize = 32;
/// A batch is encrypted in parallel, and hashed with one reduction.
const BATCH_VECTORS: usize = 8;
const BATCH_BLOCKS: usize = 2 * BATCH_VECTORS;
const BATCH_BYTES: usize = BATCH_VECTORS * VECTOR_BYTES;

type Block = [u8; BLOCK_BYTES];
type Vector = [u8; VECTOR_BYTES];

const ROUND_CONSTANTS: [i32; 10] = [1, 2, 4, 8, 0x10, 0x20, 0x40, 0x80, 0x1b, 0x36];
/// The counters of the block that masks the tag, and of the first block of a message.
const TAG_COUNTER: u32 = 1;
const FIRST_COUNTER: u32 = 2;
/// The terms x^127, x^126 and x^121 of POLYVAL's polynomial, divided by x^64.
const POLYNOMIAL: i64 = 0xc2 << 56;

/// An expanded key. It exists only if the processor has the instructions.
pub struct Key {
    rounds: [__m256i; 11],
    /// The powers of the hash key from 16 down to 1, and a zero that completes the last vector of an odd batch.
    powers: [Block; BATCH_BLOCKS + 1],
    /// [`add_halves`] of each power.
    power_sums: [Block; BATCH_BLOCKS + 1],
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Key").finish_non_exhaustive()
    }
}

impl Key {
    /// Returns `None` if the processor lacks the instructions.
    pub fn new(key: &[u8; 16]) -> Option<Self> {
        let is_supported = is_x86_feature_detected!("avx2")
            && is_x86_feature_detected!("aes")
            && is_x86_feature_detected!("pclmulqdq")
            && is_x86_feature_detected!("vaes")
            && is_x86_feature_detected!("vpclmulqdq");
        if !is_supported {
            return None;
        }
        // SAFETY: the processor has the features that the function needs.
        Some(unsafe { expand(key) })
    }

    /// Encrypts or decrypts the part of a message that begins at `offset`. Call [`Self::verify`] before decrypting.
    ///
    /// Panics if the lengths differ, or if the part ends at or beyond 4 GiB.
    pub fn apply_keystream(&self, nonce: &Nonce, offset: usize, from: &[u8], into: &mut [u8]) {
        assert_eq!(from.len(), into.len());
        assert!(u32::try_from(offset.saturating_add(from.len())).is_ok());
        // SAFETY: `new` has checked the processor's features.
        unsafe { apply_keystream(self, nonce, offset, from, into) }
    }

    /// Returns the tag of a complete message with the associated data `aad`.
    pub fn tag(&self, nonce: &Nonce, aad: &[u8], ciphertext: &[u8]) -> Tag {
        // SAFETY: `new` has checked the processor's features.
        unsafe { tag(self, nonce, aad, ciphertext) }
    }

    /// Returns whether a complete message is authentic. The comparison takes constant time.
    #[must_use]
    pub fn verify(&self, nonce: &Nonce, aad: &[u8], ciphertext: &[u8], tag: &Tag) -> bool {
        let expected = self.tag(nonce, aad, ciphertext);
        // SAFETY: `new` has checked the processor's features.
        unsafe { are_equal(&expected, tag) }
    }
}

#[target_feature(enable = "avx2,aes,vaes,vpclmulqdq")]
fn expand(secret: &Block) -> Key {
    let mut words = load_block(secret);
    let mut key = Key {
        rounds: [_mm256_broadcastsi128_si256(words); 11],
        powers: Default::default(),
        power_sums: Default::default(),
    };
    for (round, constant) in key.rounds[1..].iter_mut().zip(ROUND_CONSTANTS) {
        // Each new word is the sum of the old words up to it, the constant, and the rotated and substituted last word.
        let last = _mm_shuffle_epi32::<0xff>(_mm_aeskeygenassist_si128::<0>(words));
        words = _mm_xor_si128(words, _mm_slli_si128::<4>(words));
        words = _mm_xor_si128(words, _mm_slli_si128::<8>(words));
        words = _mm_xor_si128(words, _mm_xor_si128(last, _mm_set1_epi32(constant)));
        *round = _mm256_broadcastsi128_si256(words);
    }
    let [encrypted_zero] = keystream(&key, &mut _mm256_setzero_si256());
    let hash_key = times_x(_mm256_castsi256_si128(reverse(encrypted_zero)));
    let hash_key = _mm256_zextsi128_si256(hash_key);
    let mut power = hash_key;
    for index in (0..BATCH_BLOCKS).rev() {
        key.powers[index] = first_block(power);
        key.power_sums[index] = first_block(add_halves(power));
        power = reduce(multiply(power, hash_key, add_halves(hash_key)));
    }
    key
}

/// Returns the counter blocks `first` and `first + 1`. Their bytes are reversed, so that an addition advances them.
#[inline]
#[target_feature(enable = "avx2")]
fn counter_blocks(nonce: &Nonce, first: u32) -> __m256i {
    let mut block = [0; BLOCK_BYTES];
    block[..nonce.len()].copy_from_slice(nonce);
    let blocks = reverse(_mm256_broadcastsi128_si256(load_block(&block)));
    let first = i64::from(first);
    _mm256_add_epi32(blocks, _mm256_set_epi64x(0, first + 1, 0, first))
}

/// Returns the next `N` vectors of the keystream, and advances the counters.
#[inline]
#[target_feature(enable = "avx2,vaes")]
fn keystream<const N: usize>(key: &Key, counters: &mut __m256i) -> [__m256i; N] {
    let [first, middle @ .., last] = &key.rounds;
    let mut states = [*first; N];
    for state in &mut states {
        *state = _mm256_xor_si256(*state, reverse(*counters));
        *counters = _mm256_add_epi32(*counters, _mm256_set_epi64x(0, 2, 0, 2));
    }
    for round in middle {
        for state in &mut states {
            *state = _mm256_aesenc_epi128(*state, *round);
        }
    }
    for state in &mut states {
        *state = _mm256_aesenclast_epi128(*state, *last);
    }
    states
}

#[target_feature(enable = "avx2,vaes")]
fn apply_keystream(key: &Key, nonce: &Nonce, offset: usize, from: &[u8], into: &mut [u8]) {
    let vector = u32::try_from(offset / VECTOR_BYTES).expect("the caller has checked the offset");
    let counters = &mut counter_blocks(nonce, FIRST_COUNTER + 2 * vector);
    let head_len = (offset.next_multiple_of(VECTOR_BYTES) - offset).min(from.len());
    let (from_head, from) = from.split_at(head_len);
    let (into_head, into) = into.split_at_mut(head_len);
    let (from, from_tail) = from.as_chunks::<VECTOR_BYTES>();
    let (into, into_tail) = into.as_chunks_mut::<VECTOR_BYTES>();
    let (from_batches, from_vectors) = from.as_chunks::<BATCH_VECTORS>();
    let (into_batches, into_vectors) = into.as_chunks_mut::<BATCH_VECTORS>();

    apply_to_bytes(key, counters, offset % VECTOR_BYTES, from_head, into_head);
    for (from, into) in from_batches.iter().zip(into_batches) {
        let masks = keystream::<BATCH_VECTORS>(key, counters);
        for (index, mask) in masks.iter().enumerate() {
            store(
                &mut into[index],
                _mm256_xor_si256(load(&from[index]), *mask),
            );
        }
    }
    for (from, into) in from_vectors.iter().zip(into_vectors) {
        let [mask] = keystream(key, counters);
        store(into, _mm256_xor_si256(load(from), mask));
    }
    apply_to_bytes(key, counters, 0, from_tail, into_tail);
}

/// Applies the next vector of the keystream without its first `skip` bytes. An empty input consumes no keystream.
#[inline]
#[target_feature(enable = "avx2,vaes")]
fn apply_to_bytes(key: &Key, counters: &mut __m256i, skip: usize, from: &[u8], into: &mut [u8]) {
    if from.is_empty() {
        return;
    }
    let [vector] = keystream(key, counters);
    let mut masks = [0; VECTOR_BYTES];
    store(&mut masks, vector);
    for ((into, from), mask) in into.iter_mut().zip(from).zip(&masks[skip..]) {
        *into = from ^ mask;
    }
}

#[target_feature(enable = "avx2,vaes,vpclmulqdq")]
fn tag(key: &Key, nonce: &Nonce, aad: &[u8], ciphertext: &[u8]) -> Tag {
    let [mask] = keystream(key, &mut counter_blocks(nonce, TAG_COUNTER));
    let lengths = [aad, ciphertext].map(|bytes| (bytes.len() as u64 * 8).to_be_bytes());
    let mut hash = _mm_setzero_si128();
    for bytes in [aad, ciphertext, lengths.as_flattened()] {
        let (batches, rest) = bytes.as_chunks::<BATCH_BYTES>();
        for batch in batches {
            hash = hash_batch(key, hash, batch, BATCH_BLOCKS);
        }
        if !rest.is_empty() {
            let mut padded = [0; BATCH_BYTES];
            padded[..rest.len()].copy_from_slice(rest);
            hash = hash_batch(key, hash, &padded, rest.len().div_ceil(BLOCK_BYTES));
        }
    }
    first_block(_mm256_xor_si256(
        reverse(_mm256_zextsi128_si256(hash)),
        mask,
    ))
}

/// Continues `hash` with the first `blocks` blocks of a batch, which must be at least one.
#[inline]
#[target_feature(enable = "avx2,vpclmulqdq")]
fn hash_batch(key: &Key, hash: __m128i, batch: &[u8; BATCH_BYTES], blocks: usize) -> __m128i {
    let vectors = batch.as_chunks().0;
    let first = BATCH_BLOCKS - blocks;
    let powers = key.powers[first..].as_flattened().as_chunks().0;
    let power_sums = key.power_sums[first..].as_flattened().as_chunks().0;
    let mut carried = _mm256_zextsi128_si256(hash);
    let mut sums = [_mm256_setzero_si256(); 3];
    for ((vector, power), power_sum) in vectors.iter().zip(powers).zip(power_sums) {
        let vector = _mm256_xor_si256(reverse(load(vector)), carried);
        carried = _mm256_setzero_si256();
        let [low, middle, high] = multiply(vector, load(power), load(power_sum));
        sums = [
            _mm256_xor_si256(sums[0], low),
            _mm256_xor_si256(sums[1], middle),
            _mm256_xor_si256(sums[2], high),
        ];
    }
    let both = reduce(sums);
    _mm_xor_si128(
        _mm256_castsi256_si128(both),
        _mm256_extracti128_si256::<1>(both),
    )
}

/// Returns Karatsuba's three products for each block: of the low halves, the sums of the halves, and the high halves.
#[inline]
#[target_feature(enable = "avx2,vpclmulqdq")]
fn multiply(blocks: __m256i, factors: __m256i, factor_sums: __m256i) -> [__m256i; 3] {
    [
        _mm256_clmulepi64_epi128::<0x00>(blocks, factors),
        _mm256_clmulepi64_epi128::<0x00>(add_halves(blocks), factor_sums),
        _mm256_clmulepi64_epi128::<0x11>(blocks, factors),
    ]
}

/// Combines the results of [`multiply`], and divides by x^128 modulo the polynomial.
#[inline]
#[target_feature(enable = "avx2,vpclmulqdq")]
fn reduce([low, middle, high]: [__m256i; 3]) -> __m256i {
    let divide_by_x64 = |blocks| {
        let product = _mm256_clmulepi64_epi128::<0x00>(blocks, _mm256_set1_epi64x(POLYNOMIAL));
        _mm256_xor_si256(swap_halves(blocks), product)
    };
    let middle = _mm256_xor_si256(middle, _mm256_xor_si256(low, high));
    let middle = _mm256_xor_si256(middle, divide_by_x64(low));
    _mm256_xor_si256(high, divide_by_x64(middle))
}

/// Multiplies by x modulo the polynomial.
#[target_feature(enable = "avx2")]
fn times_x(block: __m128i) -> __m128i {
    let carry = _mm_slli_si128::<8>(_mm_srli_epi64::<63>(block));
    let shifted = _mm_xor_si128(_mm_slli_epi64::<1>(block), carry);
    let overflow = _mm_srai_epi32::<31>(_mm_shuffle_epi32::<0xff>(block));
    _mm_xor_si128(
        shifted,
        _mm_and_si128(overflow, _mm_set_epi64x(POLYNOMIAL, 1)),
    )
}

#[target_feature(enable = "avx2")]
fn are_equal(left: &Block, right: &Block) -> bool {
    let difference = _mm_xor_si128(load_block(left), load_block(right));
    _mm_testz_si128(difference, difference) == 1
}

#[inline]
#[target_feature(enable = "avx2")]
fn swap_halves(blocks: __m256i) -> __m256i {
    _mm256_shuffle_epi32::<0x4e>(blocks)
}

/// Replaces both halves of each block with their sum.
#[inline]
#[target_feature(enable = "avx2")]
fn add_halves(blocks: __m256i) -> __m256i {
    _mm256_xor_si256(blocks, swap_halves(blocks))
}

/// Reverses the bytes of each block.
#[inline]
#[target_feature(enable = "avx2")]
fn reverse(blocks: __m256i) -> __m256i {
    let (high, low) = (0x0001_0203_0405_0607, 0x0809_0a0b_0c0d_0e0f);
    _mm256_shuffle_epi8(blocks, _mm256_set_epi64x(high, low, high, low))
}

#[inline]
#[target_feature(enable = "avx2")]
fn load(bytes: &Vector) -> __m256i {
    // SAFETY: the load reads the 32 bytes of the array, and needs no alignment.
    unsafe { _mm256_loadu_si256(bytes.as_ptr().cast()) }
}

#[inline]
#[target_feature(enable = "avx2")]
fn store(bytes: &mut Vector, vector: __m256i) {
    // SAFETY: the store writes the 32 bytes of the array, and needs no alignment.
    unsafe { _mm256_storeu_si256(bytes.as_mut_ptr().cast(), vector) }
}

#[inline]
fn load_block(bytes: &Block) -> __m128i {
    // SAFETY: the load reads the 16 bytes of the array, and needs no alignment.
    unsafe { _mm_loadu_si128(bytes.as_ptr().cast()) }
}

#[inline]
#[target_feature(enable = "avx2")]
fn first_block(blocks: __m256i) -> Block {
    let (mut bytes, block) = ([0; BLOCK_BYTES], _mm256_castsi256_si128(blocks));
    // SAFETY: the store writes the 16 bytes of the array, and needs no alignment.
    unsafe { _mm_storeu_si128(bytes.as_mut_ptr().cast(), block) };
    bytes
}
