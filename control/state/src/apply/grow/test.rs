//! Tests of growing a volume.

use crate::desired_state::{attachments_of_host, slices_of_server};
use crate::test::{TestCluster, VOL, replicas, requests, server, store};
use crate::{Command, HostId, NewSpaceLimits, RefusalCode, Reply, VolumeChange};
use shardmap::level::Level;
use shardmap::units::{MembershipSeq, Nsid, ReplicaId, ServerId, StoreId};
use std::collections::BTreeSet;

const MIB: u64 = 1 << 20;

const fn grow(size_bytes: u64) -> Command {
    Command::GrowVolume {
        volume: VOL,
        size_bytes,
    }
}

fn has(it: &mut TestCluster, nsid: Nsid, size_blocks: u64) {
    let store = it.state.slices[&nsid].store;
    let confirm = Command::ConfirmSlice {
        store: store.real_id(),
        nsid,
        size_blocks,
    };
    assert_eq!(it.run(confirm), Reply::Done);
}

#[test]
fn a_volume_has_its_new_size_when_every_slice_has_grown() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    it.attach(1);
    let before = it.state.volumes[&VOL].map.size_blocks;
    let to = before + 256;
    let size = |it: &TestCluster| {
        let offered = attachments_of_host(&it.state, HostId(1))[0].size_blocks;
        assert_eq!(offered, it.state.volumes[&VOL].map.size_blocks);
        offered
    };
    assert_eq!(it.run(grow(to * 4096)), Reply::Done);
    assert_eq!(it.run(grow(to * 4096)), Reply::Done, "again");
    let asked = &slices_of_server(&it.state, ServerId(1))[0];
    assert_eq!((asked.size_blocks, asked.has_blocks), (to, before));
    let slices = it.state.volumes[&VOL].slices.clone();
    for nsid in &slices[1..] {
        has(&mut it, *nsid, to);
        assert_eq!(size(&it), before);
    }
    has(&mut it, slices[0], before);
    assert_eq!(size(&it), before, "that is the old size");
    has(&mut it, slices[0], to);
    assert_eq!(size(&it), to);
    assert_eq!(it.state.volumes[&VOL].growing_to, None);
}

#[test]
fn a_volume_cannot_shrink_or_outgrow_its_stores() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    let now = it.state.volumes[&VOL].map.size_bytes();
    assert_eq!(it.run(grow(now)), Reply::Done);
    assert_eq!(it.refused(grow(now - MIB)), RefusalCode::Invalid);
    assert_eq!(it.refused(grow(now + 1)), RefusalCode::Invalid);
    assert_eq!(it.refused(grow(1 << 50)), RefusalCode::NoRoom);
    let limits = |overcommit_percent, high_water_percent| {
        Command::SetSpaceLimits(NewSpaceLimits {
            overcommit_percent,
            high_water_percent,
            keep_deleted_s: None,
            replace_after_s: None,
            even_out: None,
        })
    };
    for senseless in [limits(Some(9), None), limits(None, Some(101))] {
        assert_eq!(it.refused(senseless), RefusalCode::Invalid);
    }
    it.run(limits(None, Some(70)));
    assert_eq!(it.state.space_limits().overcommit_percent, 250);
    it.run(grow(now + 2 * MIB));
    assert_eq!(
        it.refused(grow(now + MIB)),
        RefusalCode::Invalid,
        "it is growing"
    );
    assert_eq!(it.run(grow(now + 3 * MIB)), Reply::Done, "further");
}

const OLD_BLOCKS: u64 = 1 << 18;
const NEW_BLOCKS: u64 = 2 * OLD_BLOCKS;

fn slice_on(it: &TestCluster, store: u32) -> Nsid {
    let mut slices = it.state.volumes[&VOL].slices_by_slot();
    slices.find(|(_, s, _)| s.0 == store).unwrap().2
}

fn confirm_on(it: &mut TestCluster, store: u32, size_blocks: u64) {
    let nsid = slice_on(it, store);
    has(it, nsid, size_blocks);
}

fn size_blocks(it: &TestCluster) -> u64 {
    it.state.volumes[&VOL].map.size_blocks
}

/// Builds a volume whose growth waits for store 3.
fn waiting_for_store_3(level: Level) -> TestCluster {
    let mut it = TestCluster::at_level(level, 3);
    it.ready_volume();
    it.run(grow(NEW_BLOCKS * 4096));
    confirm_on(&mut it, 1, NEW_BLOCKS);
    confirm_on(&mut it, 2, NEW_BLOCKS);
    assert_eq!(size_blocks(&it), OLD_BLOCKS);
    it
}

#[test]
fn from_level_14_a_growth_does_not_wait_for_an_out_of_sync_store() {
    for (level, expected) in [(13, OLD_BLOCKS), (14, NEW_BLOCKS)] {
        let mut it = waiting_for_store_3(Level(level));
        it.run(Command::DeclareStoreLost { store: StoreId(3) });
        assert_eq!(size_blocks(&it), expected);
        it.run(Command::SetLevel {
            level: Level(14),
            without: BTreeSet::new(),
            without_members: BTreeSet::new(),
        });
        assert_eq!(size_blocks(&it), NEW_BLOCKS);
    }
}

/// Store 3 has its old slice. Store 4 has created a new one, and its confirmation is late.
#[test]
fn a_growth_onto_unused_stores_waits_while_only_one_of_them_is_in_sync() {
    let mut it = TestCluster::with_servers(3);
    it.run(Command::CreateVolume(crate::NewVolume {
        replicas: 2,
        stride: Some(3),
        size_bytes: 4 * MIB,
        shard_bytes: 4 << 20,
        ..crate::test::volume("v")
    }));
    it.confirm_all();
    let grant = it.attach(1);
    let volume = it.state.volumes[&VOL].clone();
    it.run(grow(8 * MIB));
    let without_second = &volume.isr - &BTreeSet::from([volume.map.stores[1]]);
    it.run(requests::set_isr(
        VOL,
        grant.epoch,
        grant.seq.0,
        without_second,
    ));
    (1..=3).for_each(|store| confirm_on(&mut it, store, 2048));
    assert_eq!(size_blocks(&it), 1024);
    it.run(requests::set_isr(
        VOL,
        grant.epoch,
        grant.seq.0 + 1,
        volume.isr,
    ));
    assert_eq!(size_blocks(&it), 2048);
}

#[test]
fn a_slice_that_missed_a_growth_joins_only_after_it_has_grown() {
    for late in [3, 4] {
        let mut it = waiting_for_store_3(Level::NEWEST);
        it.run(server(4));
        it.run(store(4, 4));
        let change = VolumeChange::Move {
            from: ReplicaId(3),
            to: ReplicaId(4),
        };
        it.run(Command::ChangeVolume {
            volume: VOL,
            change,
        });
        let epoch = it.attach(1).epoch;
        it.run(requests::set_isr(VOL, epoch, 1, replicas(&[1, 2])));
        assert_eq!(size_blocks(&it), NEW_BLOCKS);

        let join = |seq| requests::set_isr(VOL, epoch, seq, replicas(&[1, 2, late]));
        let rejected = Reply::Stale {
            seq: MembershipSeq(3),
            isr: replicas(&[1, 2]),
        };
        confirm_on(&mut it, late, OLD_BLOCKS);
        assert_eq!(it.run(join(2)), rejected);
        confirm_on(&mut it, late, NEW_BLOCKS);
        assert_eq!(
            it.run(join(2)),
            rejected,
            "the holder has abandoned that request"
        );
        assert_eq!(it.run(join(3)), Reply::IsrSet(MembershipSeq(4)));
    }
}

/// The store may have become the only in-sync one after the metadata backup.
#[test]
fn after_a_restore_a_reverted_store_keeps_a_slice_that_missed_a_growth() {
    let (mut it, store) = (waiting_for_store_3(Level::NEWEST), StoreId(3));
    it.run(Command::DeclareStoreLost { store });
    it.run(Command::BeginLineage { lineage: 2 });
    let kept = Reply::Kept([slice_on(&it, 3)].into());
    assert_eq!(it.run(Command::ReportReverted { store }), kept);
}
