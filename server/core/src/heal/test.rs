//! Tests the healer's decisions against scripted replicas: which copy it takes, when it guesses, and when it waits.

mod needed_blocks;

use super::evidence::{NO_COPY, OFFLINE};
use super::*;
use BlockState::{
    ChecksumLost, Corrupt, Doubtful, Lost, Proven, Unreadable, Unverified, Unwritten,
};
use HealSource::{Current, InSync, MaybeStale};
use shardmap::map::{Layout, Shape};
use shardmap::units::{Generation, MembershipSeq, Nsid};
use slice::Members;
use slice::inspect_replica::{ReplicaBlock, ReplicaReport};
use slice::recovery::BlockReport;
use std::net::SocketAddr;

const VOLUME: VolumeId = VolumeId([7; 16]);
const SHAPE: Shape = Shape {
    shard_blocks: 1024,
    stride: 5,
    replicas: 3,
    layout: Layout::Ring,
};

fn ms(ms: u64) -> Moment {
    Moment(0).plus_ms(ms)
}

fn rot(lba: u64) -> BadBlock {
    BadBlock {
        nsid: Nsid(10),
        volume: VOLUME,
        generation: Generation(3),
        lba: Lba(lba),
    }
}

/// Returns five slices, of which the first three hold the first shard. The first is the local one.
fn replicas() -> Replicas {
    let replica = |position: u16| Replica {
        s3: false,
        nsid: Nsid(10 + u32::from(position)),
        position,
        shape: SHAPE,
        address: SocketAddr::from(([127, 0, 0, 1], 4420 + position)),
        subsystem_nqn: format!("s{position}"),
    };
    Replicas {
        shape: SHAPE,
        lineage: Some(0),
        slices: (0..5).map(replica).collect(),
    }
}

fn index_of(replica: &Replica) -> usize {
    replica.nsid.0 as usize - 10
}

/// Returns the report of a settled block in an in-sync slice. Contents 10 to 19 share a checksum, and so on.
fn report((state, content): (BlockState, u32)) -> ReplicaReport {
    let content = BlockReport {
        state,
        checksum: content / 10,
        digest: content.into(),
    };
    ReplicaReport {
        generation: Generation(3),
        is_snapshot: false,
        incomplete: false,
        unchecked: false,
        stamp_seq: MembershipSeq(1),
        stamp_isr: Members(0b111),
        blocks: vec![ReplicaBlock {
            content,
            is_recent: false,
            is_changed: false,
        }],
    }
}

#[derive(Debug, PartialEq)]
enum Done {
    Copied(usize, HealSource),
    Confirmed,
    Guessed,
    /// The block got this checksum, which its content does not have.
    Adopted {
        checksum: u32,
        is_guess: bool,
    },
    Nothing,
}
use Done::{Adopted, Confirmed, Copied, Guessed, Nothing};

/// A healer and three slices, each with identical blocks.
struct Rig {
    healing: Healing,
    slices: [ReplicaReport; 3],
    /// The same slices in a later generation that inherits the local block.
    later: Option<[ReplicaReport; 3]>,
    /// The local store's answer if there is no such generation.
    without_later: Inspection,
    replicas: Replicas,
    /// The answers that replace the reports of some slices.
    answers: BTreeMap<usize, PeerAnswer>,
    /// Changes a slice just before a block is fetched from it.
    before_fetch: fn(&mut ReplicaReport),
    /// The result of every fetch, if they fail.
    fetch_error: Option<FetchResult>,
    steps: usize,
}

impl Rig {
    fn new(blocks: [(BlockState, u32); 3]) -> Self {
        let mut healing = Healing::default();
        if blocks[0].0 == ChecksumLost {
            healing.on_lost_checksum(ms(0), 0, &rot(5));
        } else if blocks[0].0 == Unverified {
            healing.on_no_checksum(ms(0), 0, &rot(5));
        } else {
            healing.on_found(ms(0), 0, &rot(5), FoundBy::Scrub);
        }
        Self {
            healing,
            slices: blocks.map(report),
            later: None,
            without_later: Inspection::Freed,
            replicas: replicas(),
            answers: BTreeMap::new(),
            before_fetch: |_| {},
            fetch_error: None,
            steps: 0,
        }
    }

    /// Stamps a smaller in-sync set on its members, which then write the blocks.
    fn degraded(mut self, isr: u64) -> Self {
        for (slice, _) in self
            .slices
            .iter_mut()
            .zip(0..)
            .filter(|(_, at)| isr >> at & 1 == 1)
        {
            (slice.stamp_seq, slice.stamp_isr) = (MembershipSeq(2), Members(isr));
            slice.blocks[0].is_changed = true;
        }
        self
    }

    fn slice(&self, at: usize, generation: Generation) -> &ReplicaReport {
        let later = self
            .later
            .as_ref()
            .filter(|it| it[0].generation == generation);
        &later.unwrap_or(&self.slices)[at]
    }

    fn report(&self, at: usize, start: BlockLocation, blocks: Blocks) -> ReplicaReport {
        let slice = self.slice(at, start.generation);
        let blocks = slice.blocks.repeat(blocks.0 as usize);
        ReplicaReport {
            blocks,
            ..slice.clone()
        }
    }

    /// Runs one attempt, and returns its last change.
    fn run(&mut self, now_ms: u64) -> Done {
        let now = ms(now_ms);
        let (mut next, mut done, mut from) = (self.healing.on_time(now), Nothing, 0);
        let mut theirs = self.slices[0].blocks[0].content;
        assert!(next.is_some(), "nothing is due");
        while let Some(step) = next {
            self.steps += 1;
            assert!(self.steps < 10_000);
            next = match step {
                Step::Inspect(start, blocks) => self
                    .healing
                    .on_inspected(now, Inspection::Report(self.report(0, start, blocks))),
                Step::InspectInherited(_) => {
                    let local = match self.later.clone() {
                        Some([it, ..]) => Inspection::Report(it),
                        None => self.without_later.clone(),
                    };
                    self.healing.on_inspected(now, local)
                }
                Step::FindReplicas(volume) => {
                    self.healing
                        .on_replicas(now, volume, Some(self.replicas.clone()))
                }
                Step::InspectPeer(start, blocks, replica) => {
                    let at = index_of(&replica);
                    let report = PeerAnswer::Report(self.report(at, start, blocks));
                    let answer = self.answers.get(&at).cloned().unwrap_or(report);
                    self.healing.on_peer_inspected(now, answer)
                }
                Step::Fetch(location, replica) => {
                    from = index_of(&replica);
                    (self.before_fetch)(&mut self.slices[from]);
                    theirs = self.slice(from, location.generation).blocks[0].content;
                    let digest = theirs.digest;
                    let result = self.fetch_error.unwrap_or(FetchResult::Received { digest });
                    self.healing.on_fetched(now, result)
                }
                Step::Rewrite(_, source) => {
                    let ours = self.slices[0].blocks[0].content;
                    let has_checksum = matches!(ours.state, Corrupt | Unreadable);
                    let outcome = if has_checksum && ours.checksum != theirs.checksum {
                        HealOutcome::Mismatch
                    } else if !has_checksum && source != Current {
                        HealOutcome::ChecksumUnknown
                    } else {
                        done = Copied(from, source);
                        HealOutcome::Written
                    };
                    self.healing.on_rewritten(now, Some(outcome))
                }
                Step::SetChecksums(_, blocks) => {
                    let (checksum, is_guess) = (blocks[0].checksum, blocks[0].is_guess);
                    done = if checksum != self.slices[0].blocks[0].content.checksum {
                        Adopted { checksum, is_guess }
                    } else if is_guess {
                        Guessed
                    } else {
                        Confirmed
                    };
                    self.healing.on_checksums_set(now, true)
                }
            };
        }
        done
    }

    fn has_needed_blocks(&self) -> bool {
        let damage = self.healing.damage_of(0);
        damage.iter().any(|slice| slice.has_needed_blocks)
    }

    fn outcomes(&mut self) -> Vec<Outcome> {
        self.healing
            .take_outcomes()
            .into_iter()
            .map(|(.., outcome)| outcome)
            .collect()
    }
}

const ONE_CORRUPT: [(BlockState, u32); 3] = [(Corrupt, 10), (Proven, 10), (Proven, 10)];

#[test]
fn corrupt_blocks_are_healed_one_at_a_time_with_one_lookup() {
    let mut it = Rig::new(ONE_CORRUPT);
    assert!(it.healing.on_found(ms(0), 0, &rot(6), FoundBy::Scrub));
    assert_eq!((it.run(0), it.steps), (Copied(1, Current), 5));
    assert_eq!(
        it.healing.take_outcomes(),
        [(location_of(0, &rot(5)), VOLUME, Outcome::Healed)]
    );
    assert_eq!(it.healing.next_deadline(), Some(ms(PACE_MS)));
    assert_eq!((it.run(PACE_MS), it.steps), (Copied(1, Current), 9));
    assert_eq!(
        (it.healing.findings_of(0), it.healing.next_deadline()),
        (0, None)
    );
}

#[test]
fn blocks_without_a_checksum_count_as_corrupt_if_their_content_is_replaced() {
    let window = u64::from(INSPECT_BLOCKS_MAX);
    for (ours, outvoted) in [
        ((Unverified, 20), window),
        ((Unverified, 10), 0),
        ((Corrupt, 10), 0),
    ] {
        let mut it = Rig::new([ours, (Proven, 10), (Proven, 10)]);
        assert_ne!(it.run(0), Nothing);
        assert_eq!(
            [0, 1].map(|store| it.healing.outvoted_blocks(store)),
            [outvoted, 0]
        );
    }
}

#[test]
fn every_replica_of_the_shard_is_tried_and_the_repair_is_retried_with_backoff() {
    let mut it = Rig::new([(Corrupt, 10), (Proven, 20), (Proven, 30)]);
    let mut at = 0;
    for pause in [5_000, 10_000, 20_000, 40_000] {
        assert_eq!(it.run(at), Nothing);
        at += pause;
        assert_eq!(it.healing.next_deadline(), Some(ms(at)));
    }
    assert_eq!(it.outcomes(), [Outcome::Postponed(NO_COPY)], "logged once");
    let counters = it.healing.counters();
    assert_eq!((counters.checksum_mismatches, counters.failed), (8, 4));
}

#[test]
fn a_stale_copy_with_the_same_checksum_loses_to_an_in_sync_one() {
    let blocks = [(Corrupt, 11), (Proven, 10), (Proven, 11)];
    assert_eq!(Rig::new(blocks).degraded(0b101).run(0), Copied(2, Current));
    // The local slice is being resilvered, so its own stamp still names the stale replica.
    let mut it = Rig::new(blocks).degraded(0b100);
    it.slices[0].blocks[0].is_recent = true;
    it.slices[0].blocks[0].is_changed = true;
    assert_eq!([it.run(0), it.run(SETTLE_WAIT_MS)], [Nothing, Nothing]);
    let mut it = Rig::new(blocks).degraded(0b101);
    it.answers = [1, 2].map(|at| (at, PeerAnswer::Unsupported)).into();
    assert_eq!(it.run(0), Copied(2, InSync));
}

#[test]
fn a_block_is_not_healed_while_a_write_is_unsettled_on_either_replica() {
    for at in [0, 1] {
        let unsettled = || {
            let mut it = Rig::new([(Corrupt, 11), (Proven, 10), (Lost, 0)]);
            it.slices[at].blocks[0].is_recent = true;
            assert_eq!(
                (it.run(0), it.outcomes()),
                (Nothing, vec![]),
                "no error yet"
            );
            assert_eq!(it.run(IN_SYNC_WAIT_MS), Nothing);
            it
        };
        let mut it = unsettled();
        it.slices = [(Corrupt, 11), (Proven, 11), (Lost, 0)].map(report);
        assert_eq!(it.run(2 * IN_SYNC_WAIT_MS), Copied(1, Current));
        assert_eq!(unsettled().run(SETTLE_WAIT_MS), Copied(1, MaybeStale));
    }
}

#[test]
fn a_stale_copy_is_a_guess_unless_the_block_cannot_have_changed() {
    let source = |change: fn(&mut [ReplicaReport; 3])| {
        let mut it = Rig::new([(Corrupt, 11), (Proven, 10), (Corrupt, 11)]).degraded(0b101);
        it.slices[0].blocks[0].is_changed = false;
        change(&mut it.slices);
        it.run(0)
    };
    assert_eq!(source(|_| {}), Copied(1, Current));
    assert_eq!(
        source(|s| (s[0].blocks[0].is_changed, s[1].is_snapshot) = (true, true)),
        Copied(1, Current)
    );
    let guess = Copied(1, MaybeStale);
    assert_eq!(source(|s| s[0].blocks[0].is_changed = true), guess);
    assert_eq!(source(|s| s[1].blocks[0].is_changed = true), guess);
    assert_eq!(source(|s| s[1].incomplete = true), guess);
    assert_eq!(source(|s| s[1].generation = Generation(4)), guess);
    assert_eq!(source(|s| s[0].stamp_seq = MembershipSeq(1 << 48)), guess);
}

#[test]
fn a_removed_slice_that_a_restored_metad_lists_replaces_no_block() {
    let run = |lineage| {
        let mut it = Rig::new([(ChecksumLost, 10), (Proven, 20), (Lost, 0)]).degraded(0b001);
        it.slices[0].blocks[0].is_changed = false; // no bits are kept for a removed slice
        it.replicas.lineage = lineage;
        it.run(0)
    };
    assert_eq!(run(Some(0)), Copied(1, Current));
    assert_eq!([run(None), run(Some(1))], [Nothing, Nothing]);
}

#[test]
fn a_complete_snapshot_is_current_on_a_slice_that_has_missed_a_restore_of_metad() {
    let mut it = Rig::new([(ChecksumLost, 10), (Proven, 20), (Lost, 0)]).degraded(0b001);
    it.slices[0].stamp_seq = MembershipSeq(1 << 48);
    (it.slices[0].is_snapshot, it.slices[1].is_snapshot) = (true, true);
    assert_eq!(it.run(0), Copied(1, Current));
}

#[test]
fn a_snapshot_without_a_copy_is_healed_from_a_later_generation_that_cannot_differ() {
    let source = |change: fn(&mut [ReplicaReport; 3])| {
        let mut it = Rig::new([(Corrupt, 10); 3]);
        let mut later = [(Unwritten, 0), (Proven, 10), (Corrupt, 10)].map(report);
        for (snapshot, head) in it.slices.iter_mut().zip(&mut later) {
            (snapshot.is_snapshot, head.generation) = (true, Generation(4));
        }
        change(&mut later);
        it.later = Some(later);
        it.run(IN_SYNC_WAIT_MS)
    };
    assert_eq!(source(|_| {}), Copied(1, Current));
    assert_eq!(source(|s| s[0].blocks[0].content.state = Proven), Nothing);
    assert_eq!(source(|s| s[1].blocks[0].is_recent = true), Nothing);
    let after_missed_write = source(|s| {
        (s[1].stamp_seq, s[1].stamp_isr) = (MembershipSeq(2), Members(0b110));
        (s[1].is_snapshot, s[1].blocks[0].is_changed) = (true, true);
    });
    assert_eq!(after_missed_write, Nothing);
}

#[test]
fn a_lost_checksum_is_replaced_although_the_other_replica_inherits_a_bad_block() {
    let run = |content, error, load_checksum: fn(&mut ReplicaReport)| {
        let mut it = Rig::new([(ChecksumLost, content), (Unwritten, 0), (Lost, 0)]);
        (it.fetch_error, it.before_fetch) = (Some(error), load_checksum);
        it.run(0)
    };
    let known: fn(&mut ReplicaReport) = |it| it.blocks[0].content.checksum = 1;
    let adopted = Adopted {
        checksum: 1,
        is_guess: false,
    };
    assert_eq!(run(10, FetchResult::Refused, known), Confirmed);
    assert_eq!(run(20, FetchResult::Refused, known), adopted);
    assert_eq!(run(20, FetchResult::Lost, known), Guessed);
    // The other replica has lost its checksum too, and decides first.
    assert_eq!(run(10, FetchResult::Refused, |_| {}), Nothing);
}

#[test]
fn a_proven_copy_outranks_two_equal_ones_whose_checksums_are_lost() {
    let run = |third| Rig::new([(ChecksumLost, 10), (ChecksumLost, 10), third]).run(0);
    assert_eq!(run((Proven, 20)), Copied(2, Current));
    assert_eq!(run((Unwritten, 20)), Copied(2, Current));
    assert_eq!(run((Proven, 10)), Confirmed);
    assert_eq!(run((ChecksumLost, 20)), Confirmed);
}

#[test]
fn a_stale_copy_waits_for_an_in_sync_replica_that_is_offline() {
    let mut it = Rig::new(ONE_CORRUPT).degraded(0b101);
    it.answers.insert(2, PeerAnswer::Offline);
    assert_eq!(it.run(0), Nothing);
    assert_eq!(it.run(IN_SYNC_WAIT_MS), Copied(1, MaybeStale));
    assert_eq!(
        it.outcomes(),
        [Outcome::Postponed(OFFLINE), Outcome::HealedFromStale]
    );
}

#[test]
fn in_sync_replicas_decide_on_blocks_without_a_checksum() {
    for (blocks, done) in [
        (
            [(Unverified, 10), (Unverified, 20), (Unverified, 10)],
            Confirmed,
        ),
        ([(ChecksumLost, 10), (Corrupt, 10), (Lost, 0)], Confirmed),
        ([(ChecksumLost, 10), (Unwritten, 10), (Lost, 0)], Confirmed),
        (
            [(ChecksumLost, 10), (Unwritten, 20), (Lost, 0)],
            Copied(1, Current),
        ),
        (
            [(ChecksumLost, 10), (Unverified, 20), (Proven, 11)],
            Copied(2, Current),
        ),
        (
            [(Unverified, 10), (Unverified, 20), (Unverified, 20)],
            Copied(1, Current),
        ),
        (
            [(Unverified, 10), (Unverified, 20), (Unverified, 30)],
            Guessed,
        ),
    ] {
        let mut it = Rig::new(blocks);
        assert_eq!(it.run(0), done, "{blocks:?}");
        let is_needed = blocks[2].0 == Lost;
        assert_eq!(it.has_needed_blocks(), is_needed);
        assert_eq!(it.healing.next_deadline().is_some(), is_needed);
    }
}

#[test]
fn content_that_the_checksum_of_a_corrupt_replica_refutes_becomes_corrupt() {
    let (checksum, is_guess) = (2, false);
    for state in [ChecksumLost, Unverified] {
        let mut it = Rig::new([(state, 10), (Corrupt, 20), (Unverified, 20)]);
        assert_eq!(it.run(0), Adopted { checksum, is_guess });
        let counters = it.healing.counters();
        assert_eq!(
            (counters.confirmed, counters.guessed, counters.found),
            (0, 0, 256)
        );
        it.slices[0] = report((Corrupt, 20));
        assert_eq!(it.run(PACE_MS), Copied(2, Current));
    }
    // An outdated or unknown checksum refutes nothing.
    let with_corrupt = |content| Rig::new([(ChecksumLost, 10), (Corrupt, content), (Lost, 0)]);
    assert_eq!(with_corrupt(20).degraded(0b101).run(0), Guessed);
    assert_eq!(with_corrupt(0).run(0), Guessed);
}

#[test]
fn a_lost_checksum_is_not_guessed_beside_a_replica_that_cannot_read_the_block() {
    let beside = |content| Rig::new([(ChecksumLost, 10), (Unreadable, content), (Lost, 0)]);
    let (checksum, is_guess) = (2, false);
    assert_eq!(beside(20).run(0), Adopted { checksum, is_guess });
    assert_eq!(beside(10).run(0), Confirmed);

    // The wait for the disk starts at its first error, however old the finding is.
    let (first_ms, wait_ms) = (STALE_WAIT_MS, UNREADABLE_WAIT_MS.1);
    for mut it in [beside(0), beside(0).degraded(0b101)] {
        for after_ms in [0, BACKOFF_MS.0, wait_ms - 2 * BACKOFF_MS.0] {
            assert_eq!(it.run(first_ms + after_ms), Nothing);
        }
        assert_eq!(it.run(first_ms + BACKOFF_MS.0 + wait_ms), Guessed);
    }
}

#[test]
fn one_read_error_of_another_replica_does_not_make_an_old_finding_irreparable() {
    for is_snapshot in [false, true] {
        let mut it = Rig::new([(Corrupt, 10), (Unreadable, 0), (Lost, 0)]);
        let mut later = [(Unwritten, 0); 3].map(report);
        for (slice, head) in it.slices.iter_mut().zip(&mut later) {
            (slice.is_snapshot, head.generation) = (is_snapshot, Generation(4));
        }
        (it.later, it.fetch_error) = (Some(later), Some(FetchResult::Refused));
        assert_eq!(it.run(STALE_WAIT_MS), Nothing);
        let irreparable = |after_ms| {
            it.healing
                .irreparable_blocks(ms(STALE_WAIT_MS + after_ms), 0)
        };
        assert_eq!(irreparable(0), []);
        assert_eq!(irreparable(UNREADABLE_WAIT_MS.1), [rot(5)]);
    }
}

#[test]
fn a_busy_store_does_not_make_a_block_of_a_snapshot_irreparable() {
    for (answer, irreparable) in [(Inspection::Freed, 1), (Inspection::Busy, 0)] {
        let mut it = Rig::new([(Corrupt, 10); 3]);
        it.slices.iter_mut().for_each(|s| s.is_snapshot = true);
        it.without_later = answer;
        assert_eq!(it.run(STALE_WAIT_MS), Nothing);
        let blocks = it.healing.irreparable_blocks(ms(STALE_WAIT_MS), 0);
        assert_eq!(blocks.len(), irreparable);
    }
}

#[test]
fn a_block_that_never_had_a_checksum_is_kept_after_the_wait_for_the_disk_of_another_replica() {
    let mut it = Rig::new([(Unverified, 10), (Unreadable, 0), (Lost, 0)]);
    for now_ms in (0..UNREADABLE_WAIT_MS.1).step_by(60_000) {
        assert_eq!(it.run(now_ms), Nothing);
    }
    assert_eq!(it.run(UNREADABLE_WAIT_MS.1), Confirmed);
}

#[test]
fn a_checksum_outranks_two_equal_copies_that_have_lost_theirs() {
    let mut it = Rig::new([(ChecksumLost, 10), (ChecksumLost, 10), (Corrupt, 20)]);
    let (checksum, is_guess) = (2, false);
    assert_eq!(it.run(0), Adopted { checksum, is_guess });
}

#[test]
fn replicas_that_decide_at_the_same_moment_choose_the_same_copy() {
    let adopted = |checksum| Adopted {
        checksum,
        is_guess: true,
    };
    for (states, isr, expected) in [
        ([ChecksumLost; 2], 0b111, [Guessed, Nothing]),
        ([ChecksumLost; 2], 0b110, [Nothing, Guessed]),
        ([Unverified; 2], 0b111, [Guessed, adopted(1)]),
        ([ChecksumLost, Unverified], 0b111, [adopted(2), Guessed]),
    ] {
        let done = [0, 1].map(|local| {
            let mut it = Rig::new([(states[0], 10), (states[1], 20), (Lost, 0)]);
            it.slices
                .iter_mut()
                .for_each(|slice| slice.stamp_isr = Members(isr));
            it.slices.swap(0, usize::from(local));
            it.replicas.slices[0].position = local;
            it.replicas.slices[1].position = 1 - local;
            it.run(0)
        });
        assert_eq!(done, expected, "{states:?}");
    }
    let store_without_checksums = (Unverified, 1);
    assert_eq!(
        Rig::new([(ChecksumLost, 10), store_without_checksums, (Lost, 0)]).run(0),
        Guessed
    );
}

#[test]
fn a_slice_that_has_missed_a_snapshot_does_not_take_its_old_blocks_for_corrupt() {
    for (theirs, is_changed, done) in [
        ((Unverified, 20), true, Nothing),
        ((Proven, 20), true, Nothing),
        ((Corrupt, 20), true, Nothing),
        ((Corrupt, 10), true, Confirmed),
        ((Proven, 20), false, Copied(1, Current)),
    ] {
        let mut it = Rig::new([(Unverified, 10), theirs, (Lost, 0)]).degraded(0b010);
        it.slices[1].is_snapshot = true;
        it.slices[1].blocks[0].is_changed = is_changed;
        assert_eq!(it.run(0), done, "{theirs:?}");
    }
}

#[test]
fn a_guess_in_the_head_does_not_wait_for_a_blank_s3_slice() {
    for (is_s3, answer, done) in [
        (true, PeerAnswer::NotRestored, Guessed),
        (true, PeerAnswer::Offline, Nothing),
        (false, PeerAnswer::NotRestored, Nothing),
    ] {
        let mut it = Rig::new([(ChecksumLost, 10), (Lost, 0), (Lost, 0)]);
        it.replicas.slices[2].s3 = is_s3;
        it.answers.insert(2, answer);
        assert_eq!(it.run(0), done);
    }
}

/// Returns a block of a snapshot whose other replicas are a lost copy, and an S3 slice that has not opened its backup.
fn beside_blank_s3_slice(state: BlockState) -> Rig {
    let mut it = Rig::new([(state, 10), (Lost, 0), (Unwritten, 20)]);
    it.slices.iter_mut().for_each(|s| s.is_snapshot = true);
    it.slices[2].incomplete = true;
    it.replicas.slices[2].s3 = true;
    it.answers.insert(2, PeerAnswer::NotRestored);
    it
}

#[test]
fn a_block_of_a_snapshot_is_taken_from_the_backup_that_a_blank_s3_slice_opens() {
    let mut it = beside_blank_s3_slice(ChecksumLost);
    assert_eq!(it.run(0), Nothing);
    it.answers.clear();
    assert_eq!(it.run(60_000), Copied(2, Current));
}

#[test]
fn a_guess_beside_a_blank_s3_slice_comes_before_a_resilver_records_the_block_as_lost() {
    let mut it = beside_blank_s3_slice(ChecksumLost);
    let guessed_at_ms = (0..UNREADABLE_WAIT_MS.0).step_by(1_000).find(|now_ms| {
        let is_due = it.healing.next_deadline() <= Some(ms(*now_ms));
        is_due && it.run(*now_ms) == Guessed
    });
    assert!(guessed_at_ms >= Some(BACKUP_WAIT_MS), "{guessed_at_ms:?}");
}

#[test]
fn a_blank_s3_slice_does_not_make_an_old_finding_irreparable() {
    let mut it = beside_blank_s3_slice(Corrupt);
    assert_eq!(it.run(STALE_WAIT_MS), Nothing);
    let irreparable = |after_ms| {
        it.healing
            .irreparable_blocks(ms(STALE_WAIT_MS + after_ms), 0)
    };
    assert_eq!(irreparable(0), []);
    assert_eq!(irreparable(UNREADABLE_WAIT_MS.1), [rot(5)]);
}

#[test]
fn a_block_that_never_had_a_checksum_does_not_wait_for_a_blank_s3_slice() {
    assert_eq!(beside_blank_s3_slice(Unverified).run(0), Confirmed);
}

#[test]
fn a_window_is_confirmed_with_one_request_to_a_replica() {
    let mut it = Rig::new([(Unverified, 10); 3]);
    (0..256).for_each(|lba| it.healing.on_no_checksum(ms(0), 0, &rot(lba)));
    assert_eq!(it.healing.findings_of(0), 0, "the blocks are not corrupt");
    assert_eq!((it.run(0), it.steps), (Confirmed, 4));
    assert_eq!(
        (it.healing.counters().confirmed, it.healing.next_deadline()),
        (256, None)
    );
}

#[test]
fn a_single_replica_reports_only_the_checksums_that_it_has_lost() {
    for (state, done, logged) in [
        (Unverified, Confirmed, vec![]),
        (ChecksumLost, Guessed, vec![Outcome::Guessed(256)]),
    ] {
        let mut it = Rig::new([(state, 10); 3]);
        it.replicas.slices.truncate(1);
        assert_eq!((it.run(0), it.outcomes()), (done, logged));
    }
}

#[test]
fn a_lost_checksum_is_not_guessed_while_a_replica_is_offline() {
    let mut it = Rig::new([(ChecksumLost, 10), (Proven, 10), (Proven, 20)]).degraded(0b101);
    it.answers.insert(2, PeerAnswer::Offline);
    (0..20).for_each(|hour| assert_eq!(it.run(hour * 3_600_000), Nothing));
    assert_eq!(it.healing.findings_of(0), 1, "the operator sees it");
    it.answers.clear();
    assert_eq!(it.run(100_000_000), Copied(2, Current));
}

#[test]
fn a_lost_checksum_is_not_guessed_beside_a_target_that_has_deleted_the_snapshot_first() {
    let mut it = Rig::new([(ChecksumLost, 10), (Proven, 20), (Lost, 0)]).degraded(0b101);
    it.slices[1].generation.0 += 1;
    assert_eq!(it.run(0), Nothing);
}

#[test]
fn a_lost_checksum_in_a_snapshot_that_all_others_have_deleted_becomes_irreparable() {
    let mut it = Rig::new([(ChecksumLost, 10), (Proven, 20), (Proven, 20)]);
    it.slices[0].is_snapshot = true;
    for peer in &mut it.slices[1..] {
        peer.generation.0 += 1;
    }
    for now_ms in [0, 10_000, 400_000] {
        assert_eq!(it.run(now_ms), Nothing);
    }
    assert_eq!(it.healing.irreparable_blocks(ms(400_000), 0), [rot(0)]);
}

#[test]
fn a_lost_checksum_is_not_guessed_while_a_resilver_may_have_copied_the_right_content() {
    let blocks = [(ChecksumLost, 10), (Proven, 20), (Lost, 0)];
    for (after_resilver, done) in [((Proven, 20), Copied(1, Current)), ((Lost, 0), Guessed)] {
        let mut it = Rig::new(blocks).degraded(0b101);
        assert_eq!(it.run(0), Nothing);
        it.slices = [blocks[0], after_resilver, blocks[2]].map(report);
        assert_eq!(it.run(60_000), done);
    }
}

#[test]
fn a_block_without_a_checksum_is_not_replaced_while_a_write_is_unsettled() {
    for state in [Proven, Unwritten] {
        let blocks = [(ChecksumLost, 10), (state, 20), (Lost, 0)];
        for at in [0, 1] {
            let mut it = Rig::new(blocks);
            it.slices[at].blocks[0].is_recent = true;
            assert_eq!(it.run(0), Nothing);
        }
        let mut it = Rig::new(blocks);
        it.before_fetch = |slice| {
            *slice = report((Proven, 21));
            slice.blocks[0].is_recent = true;
        };
        assert_eq!(it.run(0), Nothing);
    }
}

#[test]
fn a_lost_block_is_restored_once_an_in_sync_replica_has_it() {
    let mut it = Rig::new([(Lost, 0), (Proven, 10), (Corrupt, 20)]).degraded(0b101);
    assert_eq!(it.run(IN_SYNC_WAIT_MS), Nothing);
    it.slices[2].blocks[0].content.state = Proven;
    assert_eq!(it.run(2 * IN_SYNC_WAIT_MS), Copied(2, Current));
}

#[test]
fn a_lost_block_is_restored_within_a_minute_of_the_guess_of_another_replica() {
    let mut it = Rig::new([(Lost, 0), (ChecksumLost, 10), (Lost, 0)]);
    (0..10).for_each(|minute| assert_eq!(it.run(minute * 60_000), Nothing));
    it.slices[1] = report((Proven, 10));
    assert_eq!(it.run(600_000), Copied(1, Current));
}

#[test]
fn a_finding_is_dropped_if_the_block_is_intact_freed_or_doubtful() {
    for (state, outcome) in [
        (Proven, Outcome::Intact),
        (Unwritten, Outcome::Freed),
        (Doubtful, Outcome::Doubtful),
    ] {
        let mut it = Rig::new([(state, 10), (Proven, 10), (Proven, 10)]);
        assert_eq!((it.run(0), it.outcomes()), (Nothing, vec![outcome]));
        assert_eq!(
            (it.healing.findings_of(0), it.healing.next_deadline()),
            (0, None)
        );
    }
}

#[test]
fn a_block_that_is_overwritten_or_freed_during_a_long_backoff_is_soon_forgotten() {
    let after_long_backoff = |state| {
        let mut it = Rig::new([(state, 10), (Lost, 0), (Lost, 0)]);
        (0..8).for_each(|nth| assert_eq!(it.run(nth * BACKOFF_MS.1), Nothing));
        it
    };
    let last_ms = 7 * BACKOFF_MS.1;
    for state in [Proven, Unwritten] {
        let mut it = after_long_backoff(Corrupt);
        let (steps, counters) = (it.steps, it.healing.counters());
        assert_eq!(it.run(last_ms + RECHECK_MS), Nothing);
        assert_eq!((it.steps, it.healing.counters()), (steps + 1, counters));
        let irreparable = it.healing.irreparable_blocks(ms(last_ms + RECHECK_MS), 0);
        assert_eq!(irreparable, [rot(5)]);
        it.slices[0] = report((state, 20));
        assert_eq!(it.run(last_ms + 2 * RECHECK_MS), Nothing);
        assert!(it.healing.damage_of(0).is_empty());
    }
    let next_read = after_long_backoff(Unreadable).healing.next_deadline();
    assert_eq!(next_read, Some(ms(last_ms + BACKOFF_MS.1)));
}

#[test]
fn a_finding_is_kept_if_the_repair_must_be_postponed() {
    let mut it = Rig::new(ONE_CORRUPT).healing;
    it.on_time(ms(0));
    assert_eq!(it.on_inspected(ms(1), Inspection::Busy), None);
    assert_eq!(it.next_deadline(), Some(ms(5_001)));
    let look_up = |it: &mut Healing| {
        let now = it.next_deadline().expect("the finding is kept");
        it.on_time(now);
        let step = it.on_inspected(now, Inspection::Report(report(ONE_CORRUPT[0])));
        assert_eq!(step, Some(Step::FindReplicas(VOLUME)));
        now
    };
    // metad does not answer, or does not know the volume.
    let deadline = look_up(&mut it).plus_ms(LOOKUP_TIMEOUT_MS);
    assert_eq!(it.next_deadline(), Some(deadline));
    assert_eq!(it.on_time(deadline), None);
    assert_eq!(
        it.on_replicas(deadline, VOLUME, Some(replicas())),
        None,
        "too late"
    );
    let now = look_up(&mut it);
    assert_eq!(it.on_replicas(now, VOLUME, None), None);
    // The store cannot write the block, or a client is writing it.
    for is_overwritten in [false, true] {
        let now = look_up(&mut it);
        it.on_replicas(now, VOLUME, Some(replicas()));
        it.on_peer_inspected(now, PeerAnswer::Report(report(ONE_CORRUPT[1])));
        it.on_fetched(now, FetchResult::Received { digest: 10 });
        let step = if is_overwritten {
            it.on_overwritten(now)
        } else {
            it.on_rewritten(now, None)
        };
        assert_eq!(
            (step, it.findings_of(0), it.is_repairing()),
            (None, 1, false)
        );
    }
}

#[test]
fn an_s3_slice_is_tried_after_the_full_replicas() {
    for (state, source) in [(Proven, 2), (Corrupt, 1)] {
        let mut it = Rig::new([(Corrupt, 10), (Unwritten, 10), (state, 10)]);
        it.replicas.slices[1].s3 = true;
        assert_eq!(it.run(0), Copied(source, Current));
    }
}

#[test]
fn a_block_found_by_a_read_is_first_left_to_the_host() {
    let mut it = Healing::default();
    assert!(it.on_found(ms(0), 0, &rot(5), FoundBy::Read));
    assert!(!it.on_found(ms(1), 0, &rot(5), FoundBy::Read));
    assert_eq!(it.on_time(ms(LEFT_TO_HOST_MS - 1)), None);
    let step = it.on_time(ms(LEFT_TO_HOST_MS));
    assert_eq!(
        step,
        Some(Step::Inspect(location_of(0, &rot(5)), Blocks(1)))
    );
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
fn a_block_is_irreparable_after_six_minutes_if_every_replica_has_answered() {
    let mut rig = Rig::new([(Corrupt, 10); 3]).degraded(0b011);
    assert_eq!(rig.run(0), Nothing);
    assert_eq!(rig.healing.irreparable_blocks(ms(359_999), 0), []);
    assert_eq!(rig.healing.irreparable_blocks(ms(360_000), 0), [rot(5)]);
    assert_eq!(rig.healing.irreparable_blocks(ms(360_000), 1), []);
    let unconfirmed = PeerAnswer::Report(report((ChecksumLost, 10)));
    for (now_ms, answer) in [(400_000, PeerAnswer::Offline), (500_000, unconfirmed)] {
        rig.answers.insert(2, answer);
        assert_eq!(rig.run(now_ms), Nothing);
        assert_eq!(rig.healing.irreparable_blocks(ms(now_ms), 0), []);
    }
}

#[test]
fn a_full_list_evicts_only_a_block_that_has_long_been_irreparable() {
    let mut rig = Rig::new([(Corrupt, 10); 3]).degraded(0b011);
    assert_eq!(rig.run(0), Nothing);
    let it = &mut rig.healing;
    let mut others = 1..FINDINGS_MAX as u64;
    assert!(others.all(|nth| it.on_found(ms(0), 0, &rot(5 + nth), FoundBy::Scrub)));
    let now = ms(EVICTION_AGE_MS);
    assert!(!it.on_found(ms(EVICTION_AGE_MS - 1), 0, &rot(0), FoundBy::Scrub));
    assert!(it.on_found(now, 0, &rot(0), FoundBy::Scrub));
    assert!(!it.on_found(now, 0, &rot(1), FoundBy::Scrub));
    assert_eq!(it.irreparable_blocks(now, 0), []);
    assert_eq!(it.findings_of(0), FINDINGS_MAX);
}

#[test]
fn a_block_is_lost_only_after_six_minutes_and_stays_lost_while_a_replica_is_offline() {
    let mut rig = Rig::new([(Corrupt, 10); 3]).degraded(0b011);
    let unconfirmed = PeerAnswer::Report(report((ChecksumLost, 10)));
    for (now_ms, answer, lost) in [
        (0, None, 0),
        (360_000, Some(PeerAnswer::Offline), 0),
        (400_000, None, 1),
        (500_000, Some(PeerAnswer::Offline), 1),
        (600_000, Some(unconfirmed), 0),
    ] {
        rig.answers = answer.into_iter().map(|answer| (2, answer)).collect();
        assert_eq!(rig.run(now_ms), Nothing);
        let damage = rig.healing.damage_of(0)[0];
        assert_eq!(damage.nsid, Nsid(10));
        assert_eq!(
            (damage.lost_blocks, damage.corrupt_blocks),
            (lost, 1 - lost),
            "at {now_ms} ms"
        );
    }
}

#[test]
fn only_an_in_sync_replica_that_is_offline_keeps_a_block_from_being_reported_as_lost() {
    for (offline, lost) in [(1, 0), (2, 1)] {
        let mut rig = Rig::new([(Corrupt, 10); 3]).degraded(0b011);
        for now_ms in [0, STALE_WAIT_MS] {
            rig.answers = [(offline, PeerAnswer::Offline)].into_iter().collect();
            assert_eq!(rig.run(now_ms), Nothing);
        }
        assert_eq!(rig.healing.damage_of(0)[0].lost_blocks, lost);
        assert_eq!(rig.healing.irreparable_blocks(ms(STALE_WAIT_MS), 0), []);
    }
}

#[test]
fn a_lost_checksum_counts_as_corrupt_from_its_discovery_until_its_repair() {
    let corrupt = |it: &Rig| it.healing.damage_of(0).first().map(|it| it.corrupt_blocks);
    assert_eq!(corrupt(&Rig::new([(Unverified, 10); 3])), None);
    for (is_offline, afterwards) in [(false, None), (true, Some(1))] {
        let mut it = Rig::new([(ChecksumLost, 10), (Proven, 10), (Proven, 10)]);
        if is_offline {
            it.answers
                .extend([1, 2].map(|at| (at, PeerAnswer::Offline)));
        }
        assert_eq!(corrupt(&it), Some(1));
        it.run(0);
        assert_eq!(corrupt(&it), afterwards);
    }
}

#[test]
fn blocks_that_a_client_marks_as_lost_are_reported_at_once_and_take_half_of_the_list() {
    let (mut healing, now) = (Healing::default(), Moment::default());
    let counts = |healing: &Healing| {
        let damage = &healing.damage_of(0)[0];
        (damage.corrupt_blocks, damage.lost_blocks)
    };
    (0..2000).for_each(|lba| healing.on_marked_lost(now, 0, &rot(lba)));
    assert_eq!(counts(&healing), (0, 512));
    assert!(healing.on_found(now, 0, &rot(5000), FoundBy::Scrub));
    assert!(!healing.on_found(now, 0, &rot(7), FoundBy::Read));
    assert_eq!(counts(&healing), (2, 511));
}
