//! Tests the decisions for repairing corrupt blocks: which replicas are tried, and when a repair is postponed or no
//! longer needed.

use super::*;
use shardmap::map::Layout;

fn ms(ms: u64) -> Moment {
    Moment(0).plus_ms(ms)
}

fn rot(lba: u64) -> BadBlock {
    BadBlock {
        nsid: Nsid(10),
        volume: VolumeId([7; 16]),
        generation: Generation(3),
        lba: Lba(lba),
    }
}

fn location(lba: u64) -> BlockLocation {
    BlockLocation {
        store_index: 0,
        nsid: Nsid(10),
        generation: Generation(3),
        lba: Lba(lba),
    }
}

const SHAPE: Shape = Shape {
    shard_blocks: 1024,
    stride: 5,
    replicas: 3,
    layout: Layout::Ring,
};

fn replica(position: u16) -> Replica {
    Replica {
        s3: false,
        nsid: Nsid(10 + u32::from(position)),
        position,
        shape: SHAPE,
        address: SocketAddr::from(([10, 0, 0, 1], 4420 + position)),
        subsystem_nqn: format!("s{position}"),
    }
}

/// Returns five slices with three replicas of each shard. The local slice has the first position.
fn replicas() -> Replicas {
    Replicas {
        shape: SHAPE,
        slices: (0..5).map(replica).collect(),
    }
}

/// Returns a state machine that is fetching a block from the first remote replica.
fn fetching() -> Healing {
    let mut it = Healing::default();
    assert!(it.on_found(ms(0), 0, &rot(5), FoundBy::Scrub));
    assert_eq!(it.on_time(ms(0)), Some(Step::Reread(location(5))));
    let step = it.on_reread(ms(1), RereadResult::Corrupt);
    assert_eq!(step, Some(Step::FindReplicas(rot(5).volume)));
    let step = it.on_replicas(ms(2), rot(5).volume, Some(replicas()));
    assert_eq!(step, Some(Step::Fetch(location(5), replica(1))));
    it
}

#[test]
fn a_corrupt_block_is_reread_fetched_rewritten_and_forgotten() {
    let mut it = fetching();
    assert!(it.on_found(ms(3), 0, &rot(6), FoundBy::Scrub));
    assert_eq!(it.on_time(ms(3)), None, "one at a time");
    let step = it.on_fetched(ms(4), FetchResult::Received);
    assert_eq!(step, Some(Step::Rewrite(location(5))));
    assert_eq!(it.findings_of(0), 2, "not before it is durable");
    assert_eq!(
        it.on_rewritten(ms(5), Some(HealOutcome::Written)),
        None,
        "a pause"
    );
    assert_eq!(it.findings_of(0), 1);
    let ends = it.take_outcomes();
    assert_eq!(ends, [(location(5), rot(5).volume, Outcome::Healed)]);
    assert_eq!(it.next_deadline(), Some(ms(5 + PACE_MS)));
    assert_eq!(it.on_time(ms(5 + PACE_MS)), Some(Step::Reread(location(6))));
    // The list of replicas is still cached.
    let step = it.on_reread(ms(11), RereadResult::Corrupt);
    assert_eq!(step, Some(Step::Fetch(location(6), replica(1))));
}

#[test]
fn every_replica_of_the_shard_is_tried_and_no_other_slice() {
    let mut it = fetching();
    it.on_fetched(ms(3), FetchResult::Received);
    let step = it.on_rewritten(ms(4), Some(HealOutcome::Mismatch));
    assert_eq!(step, Some(Step::Fetch(location(5), replica(2))));
    assert_eq!(it.on_fetched(ms(5), FetchResult::Refused), None);
    let reason = "no other replica has data with the expected checksum";
    let ends = it.take_outcomes();
    assert_eq!(
        ends,
        [(location(5), rot(5).volume, Outcome::Postponed(reason))]
    );
    let c = it.counters();
    assert_eq!(
        (c.checksum_mismatches, c.fetches_failed, c.failed),
        (1, 1, 1)
    );
    // The finding stays and is retried with backoff. The reason is logged only once.
    assert_eq!(it.findings_of(0), 1);
    assert!(
        !it.on_found(ms(6), 0, &rot(5), FoundBy::Scrub),
        "nothing has changed"
    );
    let mut at = 5;
    for pause in [5_000, 10_000, 20_000, 40_000] {
        at += pause;
        assert_eq!(it.next_deadline(), Some(ms(at)));
        assert_eq!(it.on_time(ms(at - 1)), None);
        assert_eq!(it.on_time(ms(at)), Some(Step::Reread(location(5))));
        let mut step = it.on_reread(ms(at), RereadResult::Corrupt);
        if let Some(Step::FindReplicas(volume)) = step {
            step = it.on_replicas(ms(at), volume, Some(replicas()));
        }
        assert!(matches!(step, Some(Step::Fetch(..))));
        it.on_fetched(ms(at), FetchResult::Received);
        it.on_rewritten(ms(at), Some(HealOutcome::Mismatch));
        it.on_fetched(ms(at), FetchResult::Unreachable);
    }
    assert_eq!(it.take_outcomes(), []);
}

#[test]
fn a_finding_is_dropped_if_the_block_is_intact_or_freed() {
    for (result, end) in [
        (RereadResult::Intact, Outcome::Intact),
        (RereadResult::Freed, Outcome::Freed),
    ] {
        let mut it = Healing::default();
        it.on_found(ms(0), 0, &rot(5), FoundBy::Scrub);
        it.on_time(ms(0));
        assert_eq!(it.on_reread(ms(1), result), None);
        assert_eq!(it.take_outcomes(), [(location(5), rot(5).volume, end)]);
        assert_eq!((it.findings_of(0), it.next_deadline()), (0, None));
    }
    let mut it = fetching();
    it.on_fetched(ms(3), FetchResult::Received);
    it.on_rewritten(ms(4), Some(HealOutcome::Unmapped));
    assert_eq!(it.findings_of(0), 0);
}

#[test]
fn a_finding_is_kept_if_the_repair_must_be_postponed() {
    let mut it = Healing::default();
    it.on_found(ms(0), 0, &rot(5), FoundBy::Scrub);
    it.on_time(ms(0));
    assert_eq!(it.on_reread(ms(1), RereadResult::Busy), None);
    assert_eq!(it.next_deadline(), Some(ms(5_001)));
    // metad does not answer, or does not know the volume.
    it.on_time(ms(5_001));
    let step = it.on_reread(ms(5_001), RereadResult::Corrupt);
    assert!(matches!(step, Some(Step::FindReplicas(_))));
    let deadline = it.next_deadline().unwrap();
    assert_eq!(deadline, ms(5_001 + LOOKUP_TIMEOUT_MS));
    assert_eq!(it.on_time(deadline), None);
    assert!(!it.is_repairing());
    assert_eq!(
        it.on_replicas(ms(90_000), rot(5).volume, Some(replicas())),
        None,
        "too late"
    );
    it.on_time(ms(90_000));
    it.on_reread(ms(90_000), RereadResult::Corrupt);
    assert_eq!(it.on_replicas(ms(90_001), rot(5).volume, None), None);
    // The store has no checksum to compare with, or cannot write the block.
    for healed in [Some(HealOutcome::ChecksumUnknown), None] {
        let mut it = fetching();
        it.on_fetched(ms(3), FetchResult::Received);
        assert_eq!(it.on_rewritten(ms(4), healed), None);
        assert_eq!(it.findings_of(0), 1);
    }
}

#[test]
fn a_block_found_by_a_read_is_first_left_to_the_host() {
    let mut it = Healing::default();
    assert!(it.on_found(ms(0), 0, &rot(5), FoundBy::Read));
    assert!(!it.on_found(ms(1), 0, &rot(5), FoundBy::Read));
    assert_eq!(it.on_time(ms(LEFT_TO_HOST_MS - 1)), None);
    let step = it.on_time(ms(LEFT_TO_HOST_MS));
    assert_eq!(step, Some(Step::Reread(location(5))));
}

#[test]
fn findings_are_limited_per_store() {
    let mut it = Healing::default();
    let all = FINDINGS_MAX as u64;
    assert!((0..all).all(|lba| it.on_found(ms(0), 0, &rot(lba), FoundBy::Scrub)));
    assert!(!it.on_found(ms(0), 0, &rot(all), FoundBy::Scrub));
    assert_eq!(it.counters().not_remembered, 1);
    assert!(it.on_found(ms(0), 1, &rot(all), FoundBy::Scrub));
    assert_eq!((it.findings_of(0), it.findings_of(1)), (FINDINGS_MAX, 1));
}

#[test]
fn an_s3_slice_is_tried_after_the_full_replicas() {
    let mut it = Healing::default();
    it.on_found(ms(0), 0, &rot(5), FoundBy::Scrub);
    it.on_time(ms(0));
    it.on_reread(ms(1), RereadResult::Corrupt);
    let mut replicas = replicas();
    replicas.slices[1].s3 = true;
    let s3 = replicas.slices[1].clone();
    let step = it.on_replicas(ms(2), rot(5).volume, Some(replicas));
    assert_eq!(step, Some(Step::Fetch(location(5), replica(2))));
    let step = it.on_fetched(ms(3), FetchResult::Refused);
    assert_eq!(step, Some(Step::Fetch(location(5), s3)));
}
