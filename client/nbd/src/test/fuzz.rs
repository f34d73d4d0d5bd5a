//! Seeded fuzzing. In each case two clients send damaged streams while a third one checks every reply that it gets.
//!
//! `UBS_FUZZ_ROUNDS` multiplies the number of cases. `UBS_FUZZ_SEED` sets the first seed.

use super::client::*;
use super::rig::{Rig, SIZE_BYTES};
use crate::{Fault, Transport};
use reactor::sim::Prng;
use reactor::{Arena, ArenaConfig};

const CASES: u64 = 300;
/// The offset from which the well-behaved client reads. Sectors that another client has overwritten are not compared.
const PATTERN_OFFSET: u64 = 1 << 20;

fn pick<T: Clone>(prng: &mut Prng, among: &[T]) -> T {
    among[below(prng, among.len())].clone()
}

fn below(prng: &mut Prng, limit: usize) -> usize {
    prng.below(limit as u64).try_into().unwrap()
}

fn any_option(prng: &mut Prng) -> Vec<u8> {
    let name = pick(prng, &["disk", "view", "large", "remote", ""]);
    let queries = pick(
        prng,
        &[vec![0; 4], [vec![0, 0, 0, 1], string("base:")].concat()],
    );
    let data = pick(
        prng,
        &[
            vec![],
            name.into(),
            [string(name), vec![0, 1, 0, 3]].concat(),
            [string(name), queries].concat(),
        ],
    );
    option(
        pick(prng, &[1, 2, 3, 3, 5, 6, 6, 7, 8, 9, 9, 10, 10, 11]),
        &data,
    )
}

fn any_request(prng: &mut Prng) -> Vec<u8> {
    let kind = pick(
        prng,
        &[
            READ,
            READ,
            WRITE,
            WRITE,
            FLUSH,
            TRIM,
            WRITE_ZEROES,
            BLOCK_STATUS,
            5,
            8,
        ],
    );
    let kind = if prng.chance(1, 100) { DISC } else { kind };
    let offset = pick(
        prng,
        &[
            0,
            0,
            512,
            4096,
            1,
            SIZE_BYTES - 4096,
            SIZE_BYTES,
            u64::MAX - 511,
            (64 << 20) - 512,
        ],
    );
    let large = if kind == WRITE {
        140 << 10
    } else {
        pick(prng, &[600 << 10, 150 << 20, u32::MAX])
    };
    let len = pick(prng, &[0, 1, 512, 512, 4096, 4096, 8704, large]);
    let header = request(
        kind,
        pick(prng, &[0, 0, 0, 0, 1, 2, 8, 0xffff]),
        prng.below(4),
        offset,
        len,
    );
    [
        header,
        vec![0xee; if kind == WRITE { len as usize } else { 0 }],
    ]
    .concat()
}

fn damaged_stream(prng: &mut Prng) -> Vec<u8> {
    let mut messages = vec![CLIENT_FLAGS.to_vec()];
    messages.extend((0..prng.below(3)).map(|_| any_option(prng)));
    let name = pick(prng, &["disk", "disk", "view", "large", "remote"]);
    messages.push(hello(name, prng.chance(1, 2)).split_off(4));
    messages.extend((0..prng.below(20)).map(|_| any_request(prng)));
    for _ in 0..prng.below(3) {
        let nth = below(prng, messages.len());
        let message = &mut messages[nth];
        let at = below(prng, message.len().min(48) + 1);
        match prng.below(4) {
            0 => message.truncate(at),
            1 => message.insert(at, pick(prng, &[0, 1, 0xff])),
            _ => message
                .iter_mut()
                .skip(at)
                .take(1)
                .for_each(|byte| *byte ^= 1 << prng.below(8)),
        }
    }
    messages.concat()
}

/// Lets the server, the backend and the bad clients act in a random order.
fn shake(rig: &mut Rig, prng: &mut Prng, bad: [usize; 2], may_fail: bool) {
    for _ in 0..prng.below(300) {
        rig.io.receive_bytes = pick(prng, &[1, 7, 29, 4000, usize::MAX, usize::MAX]);
        let socket = &mut rig.io.sockets[pick(prng, &bad)];
        match prng.below(200) {
            0 => socket.client_closed = true,
            1..10 => socket.is_stalled = !socket.is_stalled,
            10..100 if !rig.memory.pending.is_empty() => {
                let nth = below(prng, rig.memory.pending.len());
                let fails = may_fail && prng.chance(1, 10);
                rig.complete(nth, if fails { Err(Fault::Io) } else { Ok(()) });
            }
            _ => _ = rig.run_once(),
        }
    }
    rig.io.receive_bytes = usize::MAX;
}

fn run_case(seed: u64, arena: &Arena) {
    let prng = &mut Prng::new(seed);
    let mut rig = Rig::with(arena.clone());
    let structured = prng.chance(1, 2);
    let honest = rig.open("other", structured);
    let pattern = |sector: u64| vec![u8::try_from(sector % 251).unwrap() + 1; 512];
    let first = PATTERN_OFFSET / 512;
    rig.memory
        .sectors
        .extend((first..first + 1600).map(|sector| (sector, pattern(sector))));
    let reads: Vec<(u64, u32)> = (0..prng.below(12))
        .map(|_| (first + prng.below(16), pick(prng, &[1, 8, 33, 300, 1500])))
        .collect();
    for (cookie, (sector, count)) in (0..).zip(&reads) {
        rig.send(honest, &request(READ, 0, cookie, sector * 512, count * 512));
    }
    let bad = [
        Transport::Unix,
        pick(prng, &[Transport::Unix, Transport::Tcp]),
    ]
    .map(|transport| rig.dial(transport));
    bad.iter()
        .for_each(|socket| rig.send(*socket, &damaged_stream(prng)));
    shake(&mut rig, prng, bad, structured);
    bad.iter()
        .for_each(|socket| rig.io.sockets[*socket].is_stalled = false);
    rig.serve();

    let read_of = |cookie: u64| reads[usize::try_from(cookie).unwrap()];
    let replies = rig.replies(honest, |cookie| {
        Some((read_of(cookie).0 * 512, read_of(cookie).1 * 512))
    });
    assert_eq!(replies.len(), reads.len());
    for reply in replies
        .iter()
        .filter(|reply| reply.error == 0 || !structured)
    {
        let (start, count) = read_of(reply.cookie);
        assert_eq!(reply.data.len(), count as usize * 512);
        for (sector, found) in (start..).zip(reply.data.chunks(512)) {
            let is_untouched = rig.memory.sectors.get(&sector) == Some(&pattern(sector));
            assert!(found == pattern(sector) || !is_untouched, "sector {sector}");
        }
    }
    assert!(!rig.is_closed(honest));
    rig.finish();
}

#[test]
fn fuzzed_clients_cause_no_panic_no_leak_and_no_wrong_reply_to_others() {
    let setting = |name| {
        std::env::var(name)
            .ok()
            .map(|value| value.parse::<u64>().expect(name))
    };
    let cases = CASES * setting("UBS_FUZZ_ROUNDS").unwrap_or(1);
    let first = setting("UBS_FUZZ_SEED").unwrap_or(1);
    // In the small arena most large reads are streamed.
    let arenas =
        [[8, 16, 8], [256, 64, 64]].map(|slots| Arena::new(&ArenaConfig::of(slots)).unwrap());
    for seed in first..first + cases {
        let arena = &arenas[usize::from(seed % 2 == 0)];
        let ran = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| run_case(seed, arena)));
        assert!(
            ran.is_ok(),
            "again: UBS_FUZZ_SEED={seed} cargo test -p nbd --lib fuzz"
        );
    }
    println!("{cases} cases from seed {first}");
}
