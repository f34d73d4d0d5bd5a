//! CRC32C of exactly 4 KiB with AVX2 and VPCLMULQDQ.
//!
//! The vector unit folds the first half of the block while the `crc32` instruction runs through the four quarters of
//! the second half. The length is fixed, so the constants that combine the five results are computed at compile time.

use std::arch::x86_64::{
    __m128i, __m256i, _mm_clmulepi64_si128, _mm_crc32_u64, _mm_cvtsi64_si128, _mm_cvtsi128_si64,
    _mm_extract_epi64, _mm_xor_si128, _mm256_castsi256_si128, _mm256_clmulepi64_epi128,
    _mm256_extracti128_si256, _mm256_loadu_si256, _mm256_set_epi64x, _mm256_xor_si256,
};

type Block = [u8; 4096];

/// The Castagnoli polynomial, with its bits reflected.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// Returns `None` if the processor lacks the instructions, or has AVX-512, for which `crc-fast` is faster.
#[inline]
pub(super) fn crc32c(block: &Block) -> Option<u32> {
    let is_best = is_supported() && !is_x86_feature_detected!("avx512vl");
    // SAFETY: the processor has the features that the function needs.
    is_best.then(|| unsafe { with_wide_multiplication(block) })
}

#[inline]
fn is_supported() -> bool {
    is_x86_feature_detected!("vpclmulqdq") && is_x86_feature_detected!("avx2")
}

#[target_feature(enable = "avx2,vpclmulqdq")]
fn with_wide_multiplication(block: &Block) -> u32 {
    compute(block, |lanes, factors| {
        _mm256_xor_si256(
            _mm256_clmulepi64_epi128::<0x00>(lanes, factors),
            _mm256_clmulepi64_epi128::<0x11>(lanes, factors),
        )
    })
}

/// Computes the CRC. In each 128-bit lane, `multiply` must add the carry-less products of the low and the high halves
/// of its arguments. It is a parameter so that the tests also run on processors without VPCLMULQDQ.
#[inline]
#[target_feature(enable = "avx2,pclmulqdq")]
fn compute(block: &Block, multiply: impl Fn(__m256i, __m256i) -> __m256i) -> u32 {
    let fold =
        |lanes, [low, high]: [i64; 2]| multiply(lanes, _mm256_set_epi64x(high, low, high, low));
    let (vectors, words) = (block.as_chunks::<32>().0, block.as_chunks::<8>().0);
    // SAFETY: the load reads the 32 bytes of the array, and needs no alignment.
    let load = |index: usize| unsafe { _mm256_loadu_si256(vectors[index].as_ptr().cast()) };

    let initial = _mm256_set_epi64x(0, 0, 0, u32::MAX.into());
    let mut sums = [
        _mm256_xor_si256(load(0), initial),
        load(1),
        load(2),
        load(3),
    ];
    let mut quarters = [0; 4];
    for round in 0..16 {
        for (index, sum) in sums.iter_mut().enumerate() {
            if round > 0 {
                let folded = fold(*sum, const { fold_factors(128) });
                *sum = _mm256_xor_si256(folded, load(round * 4 + index));
            }
            for (quarter, crc) in quarters.iter_mut().enumerate() {
                let word = words[256 + quarter * 64 + round * 4 + index];
                *crc = _mm_crc32_u64(*crc, u64::from_le_bytes(word));
            }
        }
    }

    let mut sum = sums[3];
    sum = _mm256_xor_si256(sum, fold(sums[2], const { fold_factors(32) }));
    sum = _mm256_xor_si256(sum, fold(sums[1], const { fold_factors(64) }));
    sum = _mm256_xor_si256(sum, fold(sums[0], const { fold_factors(96) }));
    let low_lane = _mm256_castsi256_si128(fold(sum, const { fold_factors(16) }));
    let first_half = reduce(_mm_xor_si128(low_lane, _mm256_extracti128_si256::<1>(sum)));

    let shifted = shift(first_half, const { shift_factor(2048) })
        ^ shift(quarters[0], const { shift_factor(1536) })
        ^ shift(quarters[1], const { shift_factor(1024) })
        ^ shift(quarters[2], const { shift_factor(512) });
    let crc = _mm_crc32_u64(0, shifted) ^ quarters[3];
    !u32::try_from(crc).expect("the crc32 instruction returns 32 bits")
}

/// Reduces a folded lane to a CRC.
#[inline]
#[target_feature(enable = "sse4.2")]
fn reduce(lane: __m128i) -> u64 {
    let low = _mm_crc32_u64(0, _mm_cvtsi128_si64(lane).cast_unsigned());
    _mm_crc32_u64(low, _mm_extract_epi64::<1>(lane).cast_unsigned())
}

/// Multiplies a CRC by a [`shift_factor`]. The result still has to pass through the `crc32` instruction.
#[inline]
#[target_feature(enable = "pclmulqdq")]
fn shift(crc: u64, factor: i64) -> u64 {
    let crc = _mm_cvtsi64_si128(crc.cast_signed());
    let product = _mm_clmulepi64_si128::<0>(crc, _mm_cvtsi64_si128(factor));
    _mm_cvtsi128_si64(product).cast_unsigned()
}

/// Returns the factors that move the low and the high half of a lane `bytes` towards the end of the block.
const fn fold_factors(bytes: u32) -> [i64; 2] {
    [power_of_x(bytes * 8 + 31), shift_factor(bytes)]
}

/// Returns the factor that moves a value `bytes` towards the end of the block. The multiplication of reflected values
/// adds 1 to the exponent, and the `crc32` instruction adds 32.
const fn shift_factor(bytes: u32) -> i64 {
    power_of_x(bytes * 8 - 33)
}

/// Returns x to the power of `exponent`, modulo the polynomial, with its bits reflected.
const fn power_of_x(mut exponent: u32) -> i64 {
    let mut remainder: u32 = 1 << 31;
    while exponent > 0 {
        remainder = (remainder >> 1) ^ if remainder & 1 == 1 { POLYNOMIAL } else { 0 };
        exponent -= 1;
    }
    remainder as i64
}

#[cfg(test)]
mod test {
    use super::*;
    use std::arch::x86_64::_mm256_set_m128i;

    #[target_feature(enable = "avx2,pclmulqdq")]
    fn with_narrow_multiplication(block: &Block) -> u32 {
        let lane = |lane, factors| {
            _mm_xor_si128(
                _mm_clmulepi64_si128::<0x00>(lane, factors),
                _mm_clmulepi64_si128::<0x11>(lane, factors),
            )
        };
        compute(block, |lanes, factors| {
            let high = _mm256_extracti128_si256::<1>;
            _mm256_set_m128i(
                lane(high(lanes), high(factors)),
                lane(
                    _mm256_castsi256_si128(lanes),
                    _mm256_castsi256_si128(factors),
                ),
            )
        })
    }

    fn check(block: &Block) {
        let expected = crc_fast::crc32_iscsi(block);
        assert_eq!(crate::crc::crc32c(block), expected);
        if is_x86_feature_detected!("avx2") && is_x86_feature_detected!("pclmulqdq") {
            // SAFETY: the processor has the features that the function needs.
            assert_eq!(unsafe { with_narrow_multiplication(block) }, expected);
        }
        if is_supported() {
            // SAFETY: as above.
            assert_eq!(unsafe { with_wide_multiplication(block) }, expected);
        }
    }

    /// A CRC is an affine function, so these blocks determine its value for all others.
    #[test]
    fn the_zero_block_and_every_single_bit_match_the_library() {
        let mut block = [0; 4096];
        check(&block);
        for bit in 0..4096 * 8 {
            block[bit / 8] = 1 << (bit % 8);
            check(&block);
            block[bit / 8] = 0;
        }
    }

    proptest::proptest! {
        #[test]
        fn random_blocks_match_the_library(bytes in proptest::collection::vec(0..=u8::MAX, 4096)) {
            check(bytes.as_slice().try_into().unwrap());
        }
    }
}
