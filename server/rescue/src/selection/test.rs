//! Tests of the choice of replicas.

use super::*;
use crate::catalog::group;
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::map::{Layout, Shape};
use shardmap::unfinished::Unfinished;
use shardmap::units::{Incarnation, MembershipSeq, OpenId, WriteTick};
use slice::{Members, Stamp};
use store::{Parent, SliceSpec, SliceState};

const VOLUME: VolumeId = VolumeId([7; 16]);
const HEAD: Target = Target {
    volume: VOLUME,
    snapshot: None,
};
const SNAPSHOT: Target = Target {
    volume: VOLUME,
    snapshot: Some(Generation(1)),
};

/// Returns the replica in slot `slot` of a volume with 7 shards and one snapshot. It is on disk `slot`.
fn replica(slot: u16, (stride, replicas): (u16, u8), (seq, isr): (u64, u64)) -> Replica {
    let spec = SliceSpec {
        nsid: Nsid(10 + u32::from(slot)),
        volume: VOLUME,
        size_blocks: 7 * 1024,
        shape: Shape {
            shard_blocks: 1024,
            stride,
            replicas,
            layout: Layout::Ring,
        },
        position: slot,
        open_access: false,
        parent: None,
        restoring: false,
        s3: false,
        durable_checksums: false,
    };
    let slice = SliceState {
        spec,
        epoch: Epoch(1),
        stamp: Stamp {
            seq: MembershipSeq(seq),
            isr: Members(isr),
            members: Members(isr),
            unfinished: Unfinished::Nothing,
        },
        incomplete: false,
        head: Generation(2),
        snapshot_count: 1,
        mark_count: 0,
        tick: WriteTick(0),
        incarnation: Incarnation(1),
        lost_at: Incarnation(0),
        clean: true,
        open_id: OpenId(0),
        reserved_bytes: 0,
        used_blocks: 0,
        offloaded: None,
        changed: false,
        unchecked: false,
        crash_peers: Members::EMPTY,
        earlier_peers: Members::EMPTY,
        space: slice::StoreSpace::Ample,
        guesses_recorded_index: None,
        held: false,
    };
    Replica {
        disk: slot.into(),
        path: disk(slot),
        has_checksums: true,
        has_lost_write: false,
        slice,
        generations: VolumeGenerations::of(2, [(1, SnapshotState::Complete)]),
    }
}

/// Returns a replica of a volume that is mirrored on three stores.
fn mirror(slot: u16, seq: u64, isr: u64) -> Replica {
    replica(slot, (3, 3), (seq, isr))
}

fn disk(number: u16) -> PathBuf {
    format!("/dev/disk{number}").into()
}

fn select(replicas: &[Replica], target: Target) -> Selection {
    Selection::of(&group(replicas), target).unwrap()
}

/// Returns the disks of a shard in order of preference.
fn disks_of(selection: &Selection, shard: u64) -> Vec<usize> {
    let sources = selection.sources(Lba(shard * 1024)).iter();
    sources.map(|source| source.disk).collect()
}

fn unconfirmed(selection: &Selection) -> Option<(u32, u32)> {
    match selection.staleness {
        None => None,
        Some(Staleness::Unconfirmed {
            doubt: Doubt::AbsentMembers { present, in_sync },
            ..
        }) => Some((present, in_sync)),
        Some(_) => panic!("{selection:?}"),
    }
}

#[test]
fn a_head_is_current_only_if_the_whole_in_sync_set_is_present() {
    let all = [0, 1, 2].map(|slot| mirror(slot, 1, 0b111));
    assert_eq!(unconfirmed(&select(&all, HEAD)), None);
    assert_eq!(unconfirmed(&select(&all[..2], HEAD)), Some((2, 3)));
    assert_eq!(unconfirmed(&select(&all[..1], HEAD)), Some((1, 3)));
}

#[test]
fn one_disk_is_enough_if_it_was_the_only_one_in_sync() {
    assert_eq!(unconfirmed(&select(&[mirror(1, 3, 0b010)], HEAD)), None);
}

#[test]
fn a_stale_replica_is_not_even_a_fallback() {
    let replicas = [
        mirror(0, 1, 0b111),
        mirror(1, 2, 0b110),
        mirror(2, 2, 0b110),
    ];
    let selection = select(&replicas, HEAD);
    assert_eq!(disks_of(&selection, 0), [1, 2]);
    assert_eq!(
        (selection.staleness, selection.ignored),
        (None, vec![disk(0)])
    );
}

#[test]
fn a_shard_with_only_a_stale_replica_names_it_and_the_evidence() {
    let replicas = [
        replica(0, (3, 2), (1, 0b111)),
        replica(1, (3, 2), (2, 0b110)),
    ];
    let selection = select(&replicas, HEAD);
    let disks: Vec<_> = (0..3).map(|shard| disks_of(&selection, shard)).collect();
    assert_eq!(disks, [[1], [1], [0]]);
    let (disks, witness) = (vec![disk(0)], disk(1));
    assert_eq!(
        selection.staleness,
        Some(Staleness::Stale { disks, witness })
    );
}

#[test]
fn an_incomplete_replica_is_evidence_but_neither_a_source_nor_a_confirmation() {
    let mut incomplete = mirror(1, 2, 0b010);
    incomplete.slice.incomplete = true;
    let selection = select(&[mirror(0, 1, 0b111), incomplete.clone()], HEAD);
    assert_eq!(disks_of(&selection, 0), [0]);
    assert!(matches!(selection.staleness, Some(Staleness::Stale { .. })));

    incomplete.slice.stamp.isr = Members(0b011);
    let selection = select(&[mirror(0, 2, 0b011), incomplete.clone()], HEAD);
    assert_eq!(unconfirmed(&selection), Some((1, 2)));
    for target in [HEAD, SNAPSHOT] {
        let refusal = Selection::of(&group(std::slice::from_ref(&incomplete)), target);
        let disks = vec![disk(1)];
        assert_eq!(refusal, Err(SelectError::Incomplete { target, disks }));
    }
}

#[test]
fn a_joining_replica_is_stale_by_its_own_stamp() {
    let joining = mirror(2, 2, 0b011);
    let selection = select(std::slice::from_ref(&joining), HEAD);
    assert!(matches!(selection.staleness, Some(Staleness::Stale { .. })));
    assert_eq!(
        disks_of(&select(&[joining, mirror(0, 2, 0b011)], HEAD), 0),
        [0]
    );
}

#[test]
fn a_former_occupant_of_a_slot_does_not_confirm_the_newest_stamp() {
    let selection = select(&[mirror(0, 1, 0b111), mirror(1, 9, 0b011)], HEAD);
    assert_eq!(disks_of(&selection, 0), [1]);
    assert_eq!(unconfirmed(&selection), Some((1, 2)));
}

#[test]
fn conflicting_stamps_are_never_current() {
    let selection = select(&[mirror(0, 2, 0b001), mirror(1, 2, 0b010)], HEAD);
    assert!(matches!(
        selection.staleness,
        Some(Staleness::Conflict { .. })
    ));
    assert_eq!(selection.disks().len(), 1);
}

#[test]
fn a_clone_without_a_stamp_is_unconfirmed_and_names_its_origin() {
    // The parent began with one replica and has gained a second.
    let mut parent = replica(0, (1, 1), (4, 0b11));
    (parent.slice.spec.volume, parent.slice.spec.nsid) = (VolumeId([1; 16]), Nsid(1));
    let mut clone = replica(0, (1, 1), (0, 0));
    let (nsid, generation) = (Nsid(1), Generation(1));
    clone.slice.spec.parent = Some(Parent { nsid, generation });
    let replicas = [parent, clone];
    assert!(doubt(&replicas).contains("never used"));
    let origin = group(&replicas)[1].origin.unwrap();
    assert_eq!(
        (origin.volume, origin.generation),
        (VolumeId([1; 16]), generation)
    );
}

#[test]
fn a_complete_snapshot_is_read_from_any_replica_without_doubt() {
    let mut pending = mirror(2, 2, 0b110);
    pending.generations = VolumeGenerations::of(2, [(1, SnapshotState::Pending)]);
    let replicas = [mirror(0, 1, 0b111), mirror(1, 2, 0b110), pending];
    let selection = select(&replicas, SNAPSHOT);
    assert_eq!(
        (disks_of(&selection, 0), selection.staleness),
        (vec![0, 1], None)
    );
    assert_eq!(select(&replicas[..1], SNAPSHOT).staleness, None);
    let (target, disks) = (SNAPSHOT, vec![disk(2)]);
    let refusal = Selection::of(&group(&replicas[2..]), SNAPSHOT);
    assert_eq!(refusal, Err(SelectError::Pending { target, disks }));
}

#[test]
fn an_unknown_volume_or_snapshot_is_not_found() {
    let volumes = group(&[mirror(0, 1, 0b111)]);
    let (volume, snapshot) = (VolumeId([8; 16]), Some(Generation(2)));
    for target in [Target { volume, ..HEAD }, Target { snapshot, ..HEAD }] {
        assert_eq!(
            Selection::of(&volumes, target),
            Err(SelectError::NotFound(target))
        );
    }
}

#[test]
fn missing_shards_are_counted_across_different_strides() {
    let narrow = replica(0, (2, 1), (1, 0b1111));
    assert_eq!(
        select(std::slice::from_ref(&narrow), HEAD)
            .coverage()
            .missing,
        3
    );
    // Slot 3 of a replica set with stride 4 adds shard 3.
    let selection = select(&[narrow, replica(3, (4, 1), (1, 0b1111))], HEAD);
    let missing = (0..7).filter(|shard| disks_of(&selection, *shard).is_empty());
    assert_eq!(missing.collect::<Vec<_>>(), [1, 5]);
    assert_eq!(
        (
            selection.coverage().missing,
            selection.coverage().complete()
        ),
        (2, 5)
    );
}

#[test]
fn a_replica_with_blocks_in_a_bucket_comes_last_and_does_not_complete_a_shard() {
    let mut replicas = [0, 1, 2].map(|slot| mirror(slot, 1, 0b111));
    (replicas[0].slice.spec.s3, replicas[1].slice.spec.restoring) = (true, true);
    let selection = select(&replicas, HEAD);
    assert_eq!(disks_of(&selection, 0), [2, 0, 1]);
    assert!(selection.coverage().is_complete());
    assert_eq!(select(&replicas[..2], HEAD).coverage().in_bucket, 7);
}

#[test]
fn the_newest_epoch_is_preferred_and_then_a_clean_stop() {
    let mut replicas = [0, 1, 2].map(|slot| mirror(slot, 1, 0b111));
    replicas[0].slice.clean = false;
    (replicas[2].slice.clean, replicas[2].slice.epoch) = (false, Epoch(2));
    assert_eq!(disks_of(&select(&replicas, HEAD), 0), [2, 1, 0]);
}

#[test]
fn the_size_is_that_of_the_smallest_replica_with_the_newest_stamp() {
    let mut replicas = [
        mirror(0, 1, 0b111),
        mirror(1, 2, 0b110),
        mirror(2, 2, 0b110),
    ];
    (
        replicas[0].slice.spec.size_blocks,
        replicas[1].slice.spec.size_blocks,
    ) = (100, 9000);
    assert_eq!(select(&replicas, HEAD).size_blocks, 7 * 1024);
}

#[test]
fn a_target_is_a_uuid_with_an_optional_generation() {
    for target in [HEAD, SNAPSHOT] {
        assert_eq!(target.to_string().parse(), Ok(target));
    }
    for suffix in ["@", "@0", "@mon", "@1@2", "0"] {
        assert!(
            format!("{VOLUME}{suffix}").parse::<Target>().is_err(),
            "{suffix}"
        );
    }
}

/// Returns the message that explains why the head is not current.
fn doubt(replicas: &[Replica]) -> String {
    let staleness = select(replicas, HEAD).staleness;
    assert!(matches!(staleness, Some(Staleness::Unconfirmed { .. })));
    staleness.unwrap().to_string()
}

#[test]
fn a_volume_without_a_stamp_is_never_current() {
    let abandoned = replica(0, (1, 1), (0, 0));
    assert!(doubt(&[abandoned]).contains("never used"));
    assert!(doubt(&[0, 1, 2].map(|slot| mirror(slot, 0, 0))).contains("never used"));
    let selection = select(&[mirror(0, 0, 0), mirror(1, 1, 0b010)], HEAD);
    assert_eq!(
        (disks_of(&selection, 0), selection.staleness),
        (vec![1], None)
    );
}

#[test]
fn an_open_access_volume_is_read_from_its_last_slice() {
    let [mut abandoned, mut used] = [0, 1].map(|slot| replica(slot, (1, 1), (0, 0)));
    (
        abandoned.slice.spec.open_access,
        used.slice.spec.open_access,
    ) = (true, true);
    used.slice.used_blocks = 256;
    let selection = select(&[abandoned.clone(), used.clone()], HEAD);
    assert_eq!(disks_of(&selection, 0), [1]);
    assert_eq!(
        (selection.staleness, selection.ignored),
        (None, vec![disk(0)])
    );
    assert_eq!(select(&[used], HEAD).staleness, None);
    assert!(doubt(&[abandoned]).contains("never used"));
}

#[test]
fn a_member_that_missed_the_last_attachment_does_not_confirm_the_stamp() {
    let mut replicas = [0, 1].map(|slot| replica(slot, (2, 1), (1, 0b11)));
    replicas[0].slice.epoch = Epoch(9);
    assert!(doubt(&replicas).contains("missed the last attachment"));
}

#[test]
fn an_unfinished_operation_affects_the_head_and_the_snapshots_taken_during_it() {
    let rollback = Unfinished::Rollback {
        to: Generation(1),
        before: Generation(1),
    };
    for operation in [
        Unfinished::Import,
        Unfinished::Restore,
        Unfinished::Resilver,
        rollback,
    ] {
        let mut replicas = [mirror(0, 1, 0b011), mirror(1, 1, 0b011)];
        replicas[1].slice.stamp.unfinished = operation;
        assert_eq!(select(&replicas, HEAD).unfinished, operation);
        assert_eq!(
            select(&replicas, SNAPSHOT).unfinished.is_nothing(),
            operation == rollback || operation == Unfinished::Resilver
        );

        // The operation has finished without the second replica.
        replicas[0] = mirror(0, 2, 0b001);
        for target in [HEAD, SNAPSHOT] {
            assert_eq!(select(&replicas, target).describe_unfinished(), None);
        }
        assert_eq!(select(&replicas[1..], HEAD).unfinished, operation);
    }
}
