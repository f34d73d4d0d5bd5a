//! Tests when a slice reports that other replicas need its blocks, so that no move deletes it (rule V27).

use super::*;

/// Runs enough attempts to reach the longest backoff, unless the healer becomes idle.
fn is_needed_after_retries(it: &mut Rig) -> bool {
    for _ in 0..50 {
        let Some(due) = it.healing.next_deadline() else {
            break;
        };
        it.steps = 0;
        if it.run(due.0 / ms(1).0) == Guessed {
            it.slices[0].blocks[0].content.state = Proven;
        }
    }
    it.has_needed_blocks()
}

#[test]
fn a_slice_with_lost_checksums_is_needed_until_the_other_replicas_have_fetched_its_guess() {
    let mut it = Rig::new([(ChecksumLost, 10), (Proven, 10), (Lost, 0)]).degraded(0b101);
    it.answers.insert(1, PeerAnswer::Offline);
    assert!(it.has_needed_blocks());
    assert!(is_needed_after_retries(&mut it));
    it.replicas.slices.remove(1);
    assert!(is_needed_after_retries(&mut it));
    assert_eq!(it.slices[0].blocks[0].content.state, Proven);
    it.answers.insert(2, PeerAnswer::Offline);
    assert!(is_needed_after_retries(&mut it));
    it.answers.clear();
    it.slices[2].blocks[0].content = it.slices[0].blocks[0].content;
    assert!(!is_needed_after_retries(&mut it));
    assert_eq!(it.healing.next_deadline(), None);
}

#[test]
fn a_slice_is_not_needed_for_blocks_that_it_serves_or_that_a_member_has() {
    for blocks in [
        [(Unverified, 10), (Proven, 20), (Lost, 0)],
        [(ChecksumLost, 10), (Proven, 20), (Proven, 20)],
    ] {
        let mut it = Rig::new(blocks);
        it.slices[1].blocks[0].is_recent = true;
        it.slices[2].blocks[0].is_recent = true;
        assert_eq!((it.run(0), it.has_needed_blocks()), (Nothing, false));
        it.healing.on_lost_checksum(ms(1), 0, &rot(5));
        assert!(
            it.has_needed_blocks(),
            "the failed read may be a resilver's"
        );
    }
}

#[test]
fn slow_retries_of_bad_blocks_do_not_starve_a_window() {
    let mut it = Rig::new([(ChecksumLost, 10), (Proven, 10), (Proven, 10)]);
    it.answers
        .extend([1, 2].map(|at| (at, PeerAnswer::Offline)));
    (1000..1020).for_each(|lba| _ = it.healing.on_found(ms(0), 0, &rot(lba), FoundBy::Scrub));
    (0..300).for_each(|attempt| _ = it.run(attempt * 10_000));
    let window = &it.healing.findings[&window_of(0, &rot(5))];
    assert!(window.retry_at > ms(2_000_000), "{window:?}");
}
