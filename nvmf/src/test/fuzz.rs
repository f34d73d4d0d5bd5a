//! The parts that the fuzz tests share: the loop over seeds, and the mutation of PDUs.
//!
//! `UBS_FUZZ_ROUNDS` multiplies the number of cases. `UBS_FUZZ_SEED` sets the first seed.

use crate::proto::pdu::{FLAG_DDGST, FLAG_HDGST, digest};
use reactor::sim::Prng;
use std::panic::{AssertUnwindSafe, catch_unwind};

const CASES: u64 = 200;
/// Values at the edges of the protocol's lengths, counts and identifiers.
const EDGES: [u32; 20] = [
    0,
    1,
    2,
    3,
    4,
    17,
    24,
    31,
    72,
    127,
    128,
    255,
    1024,
    4096,
    8193,
    0xffff,
    0x2_0000,
    0x2_0001,
    1 << 31,
    u32::MAX,
];

pub(super) fn below(prng: &mut Prng, limit: usize) -> usize {
    prng.below(limit as u64).try_into().unwrap()
}

pub(super) fn pick<T: Clone>(prng: &mut Prng, among: &[T]) -> T {
    among[below(prng, among.len())].clone()
}

/// Runs a case for each seed. Returns true if these were the default seeds, whose coverage the caller then checks.
pub(super) fn for_each_seed(test: &str, mut run_case: impl FnMut(u64)) -> bool {
    let setting = |name| {
        std::env::var(name)
            .ok()
            .map(|value| value.parse::<u64>().expect(name))
    };
    let cases = CASES * setting("UBS_FUZZ_ROUNDS").unwrap_or(1);
    let first = setting("UBS_FUZZ_SEED").unwrap_or(1);
    for seed in first..first + cases {
        let ran = catch_unwind(AssertUnwindSafe(|| run_case(seed)));
        assert!(
            ran.is_ok(),
            "again: UBS_FUZZ_SEED={seed} cargo test -p nvmf --lib {test}"
        );
    }
    println!("{test}: {cases} cases from seed {first}");
    first == 1
}

/// Corrupts some of the PDUs of one stream.
#[derive(Debug)]
pub(super) struct Mutator {
    prng: Prng,
    /// One PDU in this many is corrupted.
    one_in: u64,
    /// Whether a corrupted PDU gets correct digests, as from a faulty peer and not from a faulty network.
    fixes_digests: bool,
    /// An earlier PDU, which may be repeated.
    earlier: Vec<u8>,
}

impl Mutator {
    pub(super) fn new(prng: &mut Prng, fixes_digests: bool) -> Self {
        Self {
            one_in: pick(prng, &[8, 30, 100, 300, 10_000]),
            prng: prng.fork(),
            fixes_digests,
            earlier: Vec::new(),
        }
    }

    /// Returns the bytes to send instead of a valid PDU.
    pub(super) fn mutate(&mut self, mut pdu: Vec<u8>) -> Vec<u8> {
        let prng = &mut self.prng;
        if prng.chance(1, 8) {
            self.earlier.clone_from(&pdu);
        }
        if !prng.chance(1, self.one_in) {
            return pdu;
        }
        let (flags, header_len, data_offset) = (pdu[1], usize::from(pdu[2]), usize::from(pdu[3]));
        // The data of Connect and Identify has its fields in the first 2 KiB.
        let span = pick(
            prng,
            &[header_len, header_len, header_len, 8, 128, 2048, usize::MAX],
        )
        .min(pdu.len());
        let (at, len) = (below(prng, span), pdu.len());
        match prng.below(12) {
            0 => return Vec::new(),
            1 => return pdu.repeat(2),
            2 => return [&self.earlier[..], &pdu].concat(),
            3 => return pdu[..at].to_vec(),
            4 => return [&pdu[..at], &[pick(prng, &[0, 1, 0xff])], &pdu[at..]].concat(),
            5..8 => pdu[at] ^= 1 << prng.below(8),
            _ => {
                let width = pick(prng, &[1, 2, 4, 4]);
                let field = pdu.iter_mut().skip(at / width * width).take(width);
                field
                    .zip(pick(prng, &EDGES).to_le_bytes())
                    .for_each(|(byte, value)| *byte = value);
            }
        }
        let mut fix_digest = |start: usize, end: usize| {
            let value = digest(&pdu[start..end]);
            pdu[end..end + 4].copy_from_slice(&value.to_le_bytes());
        };
        if self.fixes_digests && flags & FLAG_HDGST != 0 {
            fix_digest(0, header_len);
        }
        if self.fixes_digests && flags & FLAG_DDGST != 0 {
            fix_digest(data_offset, len - 4);
        }
        pdu
    }
}
