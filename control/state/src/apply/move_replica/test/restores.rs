//! Tests which replicas may leave after a restore of metad.

use super::*;

/// In the metadata backup, the store has been replaced and only a clone keeps it. Since then it may have rejoined, and
/// its replacement may have been lost.
#[test]
fn no_replica_of_a_restored_volume_is_removed_before_it_is_verified() {
    for (isr, after) in [([1, 2, 3], [1, 2, 3, 0, 4]), ([1, 3, 4], [1, 0, 3, 0, 4])] {
        let (mut it, epoch) = lab();
        with_snapshot(&mut it, epoch);
        let clone = VolumeId([9; 16]);
        it.run(create(clone, "c", VOL, 1));
        it.confirm_all();
        it.run(move_to(2, 4));
        set_isr(&mut it, epoch, &[1, 2, 3, 4]);
        set_isr(&mut it, epoch, &[1, 3, 4]);
        it.run(Command::BeginLineage { lineage: 2 });
        it.run(crate::test::requests::delete(clone, true));
        it.delete(clone);
        assert_eq!(slots(&it), [1, 2, 3, 0, 4]);
        it.verify(VOL, &isr);
        assert_eq!(slots(&it), after);
    }
}

/// An adoption forgets which replicas were leaving. The planner compares stores, and would keep both.
#[test]
fn the_older_of_two_adopted_replicas_on_one_store_leaves_once_no_clone_is_there() {
    for has_clone in [false, true] {
        let (mut it, epoch) = lab();
        with_snapshot(&mut it, epoch);
        it.run(move_to(2, 4));
        set_isr(&mut it, epoch, &[1, 2, 3, 4]);
        it.run(move_to(2, 4));
        it.run(move_to(4, 2));
        assert_eq!(slots(&it), [1, 2, 3, 0, 4, 0, 0, 2]);
        let newer = it.state.volumes[&VOL].map.stores[7];
        let set_members = |it: &mut TestCluster, members: &[u32]| {
            let Volume { epoch, seq, .. } = it.state.volumes[&VOL];
            let (volume, new_isr) = (VOL, replicas(members));
            it.run(Command::SetIsr {
                volume,
                epoch,
                seq,
                new_isr,
            });
        };
        set_members(&mut it, &[1, 2, 3, 4, newer.0]);
        it.run(move_to(4, 2));
        set_members(&mut it, &[1, 2, 3, newer.0]);
        let clone = VolumeId([9; 16]);
        if has_clone {
            it.run(create(clone, "c", VOL, 1));
            it.confirm_all();
        }

        it.run(Command::BeginLineage { lineage: 2 });
        assert_eq!(it.run(adopt_as_recorded(&it)), Reply::Done);
        assert_eq!(it.state.volumes[&VOL].leaving, replicas(&[]));
        verify_as_recorded(&mut it);
        if has_clone {
            assert_eq!(it.state.volumes[&VOL].leaving, replicas(&[]));
            it.run(crate::test::requests::delete(clone, true));
            it.delete(clone);
            let epoch = it.state.volumes[&VOL].epoch;
            it.run(Command::Detach { volume: VOL, epoch });
            it.attach(1);
        }
        assert_eq!(it.state.volumes[&VOL].leaving, replicas(&[2]));
        set_members(&mut it, &[1, 3, newer.0]);
        assert_eq!(slots(&it), [1, 0, 3, 0, 0, 0, 0, 2]);
    }
}

fn verify_as_recorded(it: &mut TestCluster) {
    let epoch = it.attach(1).epoch;
    let record = &it.state.volumes[&VOL];
    let found = StoreFindings {
        seq: record.seq,
        generations: record.generations(),
        size_blocks: 0,
        unfinished: record.unfinished,
    };
    let reply = it.run(Command::VerifyMembership {
        volume: VOL,
        epoch,
        seq: record.seq,
        found,
        isr: record.isr.clone(),
    });
    assert!(matches!(reply, Reply::IsrSet(_)), "{reply:?}");
}

fn adopt_as_recorded(it: &TestCluster) -> Command {
    let volume = &it.state.volumes[&VOL];
    let slices = volume.slices.iter().map(|nsid| AdoptedSlice {
        nsid: *nsid,
        size_blocks: volume.map.size_blocks,
        in_sync: true,
    });
    Command::Recovery(RecoveryChange::Adopt(Box::new(Adoption {
        volume: VOL,
        recorded_seq: volume.seq,
        epoch: volume.epoch,
        seq: volume.seq,
        map: volume.map.clone(),
        slices: slices.collect(),
        clone_of: None,
        may_be_stale: false,
        backups: AdoptedBackups::default(),
        generations: volume.generations(),
        open_access: false,
        unfinished: volume.unfinished,
        domain: Domain::Server,
    })))
}

/// The clone was moving to a store that its parent now leaves, and may have got in sync there after the backup.
#[test]
fn no_replica_of_an_unverified_clone_is_removed_with_that_of_its_parent() {
    let (mut it, epoch) = lab();
    with_snapshot(&mut it, epoch);
    let clone = VolumeId([9; 16]);
    it.run(create(clone, "c", VOL, 1));
    it.confirm_all();
    it.run(move_to(2, 4));
    set_isr(&mut it, epoch, &[1, 2, 3, 4]);
    let (from, to) = (ReplicaId(2), ReplicaId(4));
    let change = VolumeChange::Move { from, to };
    let volume = clone;
    it.run(Command::ChangeVolume { volume, change });
    it.run(Command::BeginLineage { lineage: 2 });
    it.verify(VOL, &[1, 3]);
    assert_eq!(it.run(move_to(2, 5)), Reply::Done);
    let stays = it.state.volumes[&clone].map.slot_of(ReplicaId(4));
    assert!(stays.is_some());
}
