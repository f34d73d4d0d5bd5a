use crate::apply::clone::test::create;
use crate::test::{TestCluster, VOL, replicas, requests};
use crate::{Command, HostId, RefusalCode, Reply, StaleAcceptance, VolumeChange};
use shardmap::level::Level;
use shardmap::unfinished::Unfinished;
use shardmap::units::{Epoch, Generation, Nsid, StoreId, VolumeId};

const RECOVERY_HOST: HostId = HostId(2);

fn change(change: VolumeChange) -> Command {
    let volume = VOL;
    Command::ChangeVolume { volume, change }
}

/// Returns a volume that host 1 has attached, and whose snapshot 2 only store 1 has.
fn on_one_store() -> (TestCluster, Epoch) {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    let epoch = it.attach(1).epoch;
    it.run(requests::snapshot(&[VOL], "old"));
    it.run(requests::complete(VOL, epoch, 1));
    it.run(requests::set_isr(VOL, epoch, 1, replicas(&[1])));
    it.run(requests::snapshot(&[VOL], "new"));
    it.run(requests::complete(VOL, epoch, 2));
    (it, epoch)
}

/// Attaches the volume, and returns the choice of store 2.
fn begin(it: &mut TestCluster) -> StaleAcceptance {
    let (volume, host) = (VOL, RECOVERY_HOST);
    assert_eq!(
        it.run(change(VolumeChange::AttachForRecovery(host))),
        Reply::Done
    );
    let grant = it.granted(Command::Attach { volume, host });
    StaleAcceptance {
        epoch: grant.epoch,
        seq: grant.seq,
        members: replicas(&[2]),
        older: replicas(&[3]),
        lost_snapshots: [Generation(2)].into(),
        unfinished: Unfinished::Nothing,
    }
}

fn slice_on(it: &TestCluster, store: u32) -> Nsid {
    let mut slices = it.state.volumes[&VOL].slices_by_slot();
    slices
        .find(|(_, on, _)| on.real_id() == StoreId(store))
        .unwrap()
        .2
}

#[test]
fn the_lost_replica_is_recreated_and_an_older_one_stays() {
    let (mut it, old_epoch) = on_one_store();
    it.run(requests::snapshot(&[VOL], "pending"));
    let before = [1, 2, 3].map(|store| slice_on(&it, store));
    let accept = change(VolumeChange::AcceptStale(begin(&mut it)));
    assert_eq!(accept.required_level(), Level(15));
    assert_eq!(it.run(accept), Reply::Done);
    let volume = &it.state.volumes[&VOL];
    assert_eq!(volume.isr, replicas(&[2]));
    assert_eq!(Vec::from_iter(volume.snapshots.keys()), [&Generation(1)]);
    assert_eq!(
        before.map(|nsid| it.state.slices[&nsid].dropped),
        [true, false, false]
    );
    let reply = it.run(requests::set_isr(VOL, old_epoch, 3, replicas(&[2, 3])));
    assert!(matches!(reply, Reply::Fenced { .. }), "{reply:?}");
}

#[test]
fn a_deleted_clone_that_waits_for_the_lost_store_is_no_obstacle() {
    const CLONE: VolumeId = VolumeId([9; 16]);
    for is_retained in [false, true] {
        let (mut it, _) = on_one_store();
        it.run(create(CLONE, "clone", VOL, 2));
        if is_retained {
            let (volume, generation) = (VOL, Generation(2));
            it.run(Command::DeleteSnapshot { volume, generation });
        }
        let accept = change(VolumeChange::AcceptStale(begin(&mut it)));
        assert_eq!(it.refused(accept.clone()), RefusalCode::StillUsed);
        it.run(Command::DeleteVolume {
            volume: CLONE,
            with_snapshots: false,
        });
        assert_eq!(it.run(accept), Reply::Done);
        assert!(it.state.volumes.contains_key(&CLONE));
        let kept = it.state.volumes[&VOL].generations();
        assert_eq!(Vec::from_iter(kept.complete()), [Generation(1)]);
    }
}

#[test]
fn an_outdated_or_incomplete_choice_changes_nothing() {
    let (mut it, old_epoch) = on_one_store();
    let choice = begin(&mut it);
    let edits: [&dyn Fn(&mut StaleAcceptance); 3] =
        [&|it| it.epoch = old_epoch, &|it| it.seq.0 -= 1, &|it| {
            it.members.clear()
        }];
    for edit in edits {
        let mut choice = choice.clone();
        edit(&mut choice);
        let code = it.refused(change(VolumeChange::AcceptStale(choice)));
        assert_eq!(code, RefusalCode::NotReady);
    }
    assert_eq!(it.state.volumes[&VOL].snapshots.len(), 2);
}

#[test]
fn an_interrupted_rollback_is_reported_as_unfinished() {
    let (mut it, epoch) = on_one_store();
    it.run(Command::ClearDesiredAttachment { volume: VOL });
    it.run(Command::Detach { volume: VOL, epoch });
    it.run(Command::RollBack {
        volume: VOL,
        to: Generation(1),
        keep_as: "before".into(),
    });
    assert!(it.state.volumes[&VOL].rollback.is_some());
    let choice = begin(&mut it);
    assert_eq!(
        it.run(change(VolumeChange::AcceptStale(choice))),
        Reply::Done
    );
    assert_eq!(
        it.state.volumes[&VOL].unfinished.operation(),
        Some("rollback")
    );
}

#[test]
fn the_refusal_to_declare_the_last_replica_lost_names_the_way_out() {
    let (mut it, _) = on_one_store();
    let reply = it.run(Command::DeclareStoreLost { store: StoreId(1) });
    let text = format!("{reply:?}");
    assert!(
        text.contains("volume accept-stale") && !text.contains("delete"),
        "{text}"
    );
}
