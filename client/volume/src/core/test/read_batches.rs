//! Tests that small reads which arrive together go to the same store (rule R1).

use super::script::{MS, Script, range, sends};
use crate::core::{Effect, Fault, HostOpKind};

const FAST: u64 = MS / 10;

/// Returns a volume that has measured these read latencies.
fn measured(latencies: [u64; 3]) -> Script {
    let mut script = Script::attached(3);
    for op in 100..103 {
        let sent = read(&mut script, op, 1);
        script.now += latencies[receiver(&sent)];
        script.serve(sent);
    }
    script
}

fn read(script: &mut Script, op: u64, blocks: u32) -> Vec<Effect> {
    script.host(op, HostOpKind::Read(range(8 * op, blocks)))
}

fn receiver(effects: &[Effect]) -> usize {
    let [(_, to, _)] = sends(effects)[..] else {
        panic!("{effects:?}")
    };
    to
}

/// Starts reads at an interval, and returns how many each store gets, in ascending order.
fn shares(latencies: [u64; 3], reads: u64, blocks: u32, interval_ns: u64) -> [u32; 3] {
    let mut script = measured(latencies);
    let mut shares = [0; 3];
    for op in 0..reads {
        shares[receiver(&read(&mut script, op, blocks))] += 1;
        script.now += interval_ns;
    }
    shares.sort_unstable();
    shares
}

#[test]
fn simultaneous_small_reads_go_to_a_store_in_batches_of_eight() {
    assert_eq!(shares([FAST; 3], 6, 1, 0), [0, 0, 6]);
    assert_eq!(shares([FAST; 3], 20, 4, 0), [4, 8, 8]);
}

#[test]
fn large_reads_separate_reads_and_reads_of_hard_disks_are_spread() {
    assert_eq!(shares([FAST; 3], 6, 5, 0), [2; 3]);
    assert_eq!(shares([FAST; 3], 6, 1, 1), [2; 3]);
    assert_eq!(shares([5 * MS; 3], 6, 1, 0), [2; 3]);
}

#[test]
fn the_batch_of_a_slower_store_is_not_filled() {
    assert_eq!(shares([FAST, FAST, 3 * FAST], 24, 1, 0), [3, 8, 13]);
}

#[test]
fn a_failed_read_does_not_rejoin_the_batch_of_its_store() {
    let mut script = measured([FAST; 3]);
    let sent = read(&mut script, 1, 1);
    let retried = script.fault(sends(&sent)[0].0, Fault::Medium);
    assert_ne!(receiver(&retried), receiver(&sent));
}
