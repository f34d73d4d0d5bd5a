//! Handshakes without IO, and seeded fuzzing of their input.
//!
//! `UBS_FUZZ_SEED` sets the first seed. `UBS_FUZZ_ROUNDS` multiplies the number of cases. A seed determines the
//! damage and the segmentation. The keys of each handshake are random.

use super::*;
use crate::failure::Failure;
use crate::handshake::{Handshake, Outcome, Progress, is_same_machine};
use crate::input::Input;
use crate::pool::Pool;
use fastrand::Rng;

const CASES: u64 = 600;

struct Party<'a> {
    credentials: &'a Credentials,
    handshake: Handshake,
    input: Input,
    result: Option<Result<Outcome, Failure>>,
}

impl<'a> Party<'a> {
    fn new(side: Side, credentials: &'a Credentials, same_machine: bool) -> Self {
        let mut party = Self {
            credentials,
            handshake: Handshake::new(side, credentials.settings().unwrap(), same_machine),
            input: Input::default(),
            result: None,
        };
        party.advance();
        party
    }

    fn advance(&mut self) {
        let progress = self
            .handshake
            .advance(&mut self.input, self.credentials, true);
        self.result = match progress {
            Ok(Progress::NeedsInput) => None,
            Ok(Progress::NeedsStep) => panic!("the step was allowed"),
            Ok(Progress::Done(outcome)) => Some(Ok(outcome)),
            Err(failure) => Some(Err(failure)),
        };
    }

    /// Passes the bytes to the handshake in segments of random lengths.
    fn feed(&mut self, rng: &mut Rng, pool: &mut Pool, mut bytes: &[u8]) {
        while !bytes.is_empty() && self.result.is_none() {
            let mut window = self.input.lend_for_handshake(pool).unwrap();
            let limit = [8, 200, 5000][rng.usize(..3)];
            let len = rng.usize(1..limit).min(bytes.len());
            let len = len.min(window.bytes().len());
            assert!(len > 0, "the handshake waits with a full buffer");
            window.bytes_mut()[..len].copy_from_slice(&bytes[..len]);
            self.input.take_back(window, u32::try_from(len).unwrap());
            bytes = &bytes[len..];
            self.advance();
        }
    }

    fn peer(&self) -> Option<PeerIdentity> {
        match self.result.as_ref()?.as_ref().ok()? {
            Outcome::Plaintext => None,
            Outcome::Clear(peer) | Outcome::Encrypted(peer, _) => Some(*peer),
        }
    }
}

/// Runs a handshake, in which `alter` may change each of the four flights. Returns the peers that the server and the
/// client have accepted.
fn run(
    rng: &mut Rng,
    ends: [&Credentials; 2],
    same_machine: [bool; 2],
    mut alter: impl FnMut(&mut Rng, usize, &mut Vec<u8>),
) -> [Option<PeerIdentity>; 2] {
    let mut pool = Pool::default();
    let mut parties = [
        Party::new(Side::Server, ends[0], same_machine[0]),
        Party::new(TO_SERVER, ends[1], same_machine[1]),
    ];
    for flight in 0..4 {
        let mut bytes = std::mem::take(&mut parties[1 - flight % 2].handshake.output);
        alter(rng, flight, &mut bytes);
        parties[flight % 2].feed(rng, &mut pool, &bytes);
    }
    parties.map(|party| party.peer())
}

fn damage(rng: &mut Rng, bytes: &mut Vec<u8>) {
    for _ in 0..rng.usize(1..4) {
        if bytes.is_empty() {
            return;
        }
        let at = rng.usize(..bytes.len());
        let end = rng.usize(at..=bytes.len());
        match rng.u8(..10) {
            0 => bytes.truncate(at),
            1 => bytes.insert(at, rng.u8(..)),
            2 => drop(bytes.drain(at..end)),
            3 => bytes.extend_from_within(at..end),
            4 => bytes[at] = [0, 1, 0x7f, 0xff][rng.usize(..4)],
            5 => bytes[at % 9] = rng.u8(..),
            6 => {
                // Prepend records with valid framing, which may hold a fragment of a long message.
                let len = rng.u16(..3000);
                let mut record = vec![rng.u8(20..24), 3, 3];
                record.extend(len.to_be_bytes());
                record.extend([1, 0, rng.u8(..)].into_iter().cycle().take(len.into()));
                bytes.splice(..0, record.repeat(rng.usize(1..4)));
            }
            _ => bytes[at] ^= 1 << rng.u8(..8),
        }
    }
}

#[test]
fn a_damaged_handshake_fails_or_has_the_same_result() {
    let setting = |name: &str| {
        let value = std::env::var(name).ok()?;
        Some(value.parse::<u64>().expect(name))
    };
    let first = setting("UBS_FUZZ_SEED").unwrap_or(1);
    let cases = CASES * setting("UBS_FUZZ_ROUNDS").unwrap_or(1);
    let ends = [[true, false], [false, true]]
        .map(|asks| [credentials(SERVER, asks[0]), credentials(HOST, asks[1])]);
    let mut refused = 0;
    for seed in first..first + cases {
        let case = std::panic::AssertUnwindSafe(|| {
            let mut rng = Rng::with_seed(seed);
            let (ends, damaged) = (ends[rng.usize(..2)].each_ref(), rng.usize(..4));
            let [host, server] = run(&mut rng, ends, [false; 2], |rng, flight, bytes| {
                if flight == damaged && bytes.len() >= 9 {
                    damage(rng, bytes);
                }
            });
            assert!(host.is_none() || host == proved(HOST, true));
            assert!(server.is_none() || (server == proved(SERVER, true) && host.is_some()));
            server.is_none()
        });
        let Ok(was_refused) = std::panic::catch_unwind(case) else {
            panic!("again: UBS_FUZZ_SEED={seed} cargo test -p reactor-tls --lib fuzz")
        };
        refused += u64::from(was_refused);
    }
    assert!(refused > CASES / 2, "{refused}");
}

#[test]
fn every_altered_byte_of_an_offer_fails_the_handshake() {
    const OFFER_RECORD_BYTES: usize = 23;
    let ends = [&credentials(SERVER, true), &credentials(HOST, true)];
    for (altered, from_end) in [2, 3]
        .into_iter()
        .flat_map(|flight| (1..=OFFER_RECORD_BYTES).map(move |at| (flight, at)))
    {
        let peers = run(
            &mut Rng::with_seed(1),
            ends,
            [false; 2],
            |_, flight, bytes| {
                if flight == altered {
                    let at = bytes.len() - from_end;
                    bytes[at] ^= 1;
                }
            },
        );
        assert_eq!(peers[altered % 2], None);
    }
}

#[test]
fn a_hello_may_span_several_records() {
    let ends = [&credentials(SERVER, true), &credentials(HOST, true)];
    let peers = run(
        &mut Rng::with_seed(1),
        ends,
        [false; 2],
        |_, flight, bytes| {
            if flight == 0 {
                let record = |part: &[u8]| {
                    [&bytes[..3], &[0, u8::try_from(part.len()).unwrap()], part].concat()
                };
                *bytes = bytes[5..].chunks(50).flat_map(record).collect();
            }
        },
    );
    assert_eq!(peers, [proved(HOST, true), proved(SERVER, true)]);
}

#[test]
fn a_connection_is_clear_if_both_ends_see_the_same_machine() {
    let ends = [&credentials(SERVER, true), &credentials(HOST, true)];
    for same in [[false, false], [false, true], [true, false], [true, true]] {
        let peers = run(&mut Rng::with_seed(1), ends, same, |_, _, _| {});
        let encrypted = same != [true, true];
        assert_eq!(peers, [proved(HOST, encrypted), proved(SERVER, encrypted)]);
    }
    let same = |a: &str, b: &str| is_same_machine(a.parse().unwrap(), b.parse().unwrap());
    assert!(same("192.0.2.1:1", "192.0.2.1:2"));
    assert!(!same("192.0.2.1:1", "192.0.2.2:1"));
    assert!(!same("127.0.0.1:1", "127.0.0.1:2"));
    assert!(!same("[::ffff:127.0.0.1]:1", "[::ffff:127.0.0.1]:2"));
    assert!(!same("[::1]:1", "[::1]:2"));
}
