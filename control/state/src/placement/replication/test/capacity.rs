//! Tests that a move's target has capacity for the volume and for the clones that follow it.

use super::{cloned, cloned_as, copies, lab_of, settle, settle_for};
use crate::placement::moves::{MoveStatus, PlanInput, Usage, moves};
use crate::test::{TestCluster, VOL, server, store, stores, volume};
use crate::{AdminState, Command, Domain, NewSpaceLimits, NewVolume, Reply, VolumeChange};
use shardmap::units::{ReplicaId, ServerId, StoreId, VolumeId};
use std::collections::BTreeSet;

/// Store 4 has capacity only for the parent, and store 5 is busy with other moves.
#[test]
fn a_volume_goes_where_its_clones_can_follow() {
    let mut it = lab_of(
        3,
        NewVolume {
            size_bytes: 40 << 30,
            ..volume("v")
        },
    );
    let clone = cloned(&mut it);
    for id in [4, 5] {
        it.run(server(id));
        it.run(store(id, id));
    }
    for (n, on, gibibytes) in [(20, 4, 90), (21, 1, 1), (22, 1, 1)] {
        let id = VolumeId([n; 16]);
        it.run(Command::CreateVolume(NewVolume {
            id,
            size_bytes: gibibytes << 30,
            replicas: 1,
            stride: Some(1),
            avoid: &stores(&[1, 2, 3, 4, 5]) - &stores(&[on]),
            ..volume(&format!("w{n}"))
        }));
    }
    it.confirm_all();
    for volume in [21, 22].map(|n| VolumeId([n; 16])) {
        let (from, to) = (ReplicaId(1), ReplicaId(5));
        let change = VolumeChange::Move { from, to };
        assert_eq!(
            it.run(Command::ChangeVolume { volume, change }),
            Reply::Done
        );
    }
    it.run(Command::SetServerAdminState {
        server: ServerId(2),
        admin_state: AdminState::Draining,
    });
    let step = |it: &TestCluster| {
        let planned = moves(&it.state, &PlanInput::default());
        let ours = planned.into_iter().find(|m| m.volume == VOL);
        ours.expect("it leaves store 2").step
    };
    assert_eq!(step(&it), MoveStatus::Waits);
    it.delete(clone);
    assert_eq!(step(&it), MoveStatus::Next(ReplicaId(4)));
}

/// Another volume leaves the same server, and would fit into the capacity that the clone needs.
#[test]
fn capacity_next_to_the_parent_is_reserved_for_its_clone() {
    let mut it = lab_of(
        3,
        NewVolume {
            size_bytes: 30 << 30,
            ..volume("v")
        },
    );
    let clone = cloned(&mut it);
    let other = VolumeId([8; 16]);
    it.run(Command::CreateVolume(NewVolume {
        id: other,
        size_bytes: 10 << 30,
        replicas: 1,
        stride: Some(1),
        avoid: stores(&[1, 3]),
        ..volume("w")
    }));
    it.confirm_all();
    it.run(server(4));
    it.run(store(4, 4));
    it.run(Command::SetSpaceLimits(NewSpaceLimits {
        overcommit_percent: Some(100),
        ..NewSpaceLimits::default()
    }));
    it.run(Command::SetServerAdminState {
        server: ServerId(2),
        admin_state: AdminState::Draining,
    });
    let steps = |it: &TestCluster| {
        let planned = moves(&it.state, &PlanInput::default());
        [VOL, clone, other].map(|id| {
            let ours = planned.iter().find(|m| m.volume == id);
            ours.expect("all leave store 2").step.clone()
        })
    };
    let to = ReplicaId(4);
    let change = VolumeChange::Move {
        from: ReplicaId(2),
        to,
    };
    it.run(Command::ChangeVolume {
        volume: VOL,
        change,
    });
    it.confirm_all();
    let [_, waits, stuck] = steps(&it);
    assert_eq!(waits, MoveStatus::Waits);
    assert!(matches!(stuck, MoveStatus::Stuck(_)), "{stuck:?}");
    it.run_offline_resilver(VOL, |isr| isr.insert(to));
    assert_eq!(steps(&it)[1], MoveStatus::Next(to));
}

/// The drain is cancelled after the volume and some of its clones have moved.
#[test]
fn clones_end_up_together_after_a_move_is_cancelled() {
    let clones = [1, 9].map(|n| VolumeId([n; 16]));
    for moved in 0..=2 {
        let mut it = lab_of(3, volume("v"));
        cloned_as(&mut it, &clones);
        it.run(server(4));
        it.run(store(4, 4));
        let (from, to) = (ReplicaId(2), ReplicaId(4));
        for volume in [VOL].iter().chain(&clones[..moved]) {
            let change = VolumeChange::Move { from, to };
            let volume = *volume;
            it.run(Command::ChangeVolume { volume, change });
            it.confirm_all();
            it.run_offline_resilver(volume, |isr| isr.insert(to));
        }
        settle(&mut it);
        let stays = if moved == 0 { from } else { to };
        for id in [VOL].iter().chain(&clones) {
            let disks = it.state.volumes[id].isr.iter().map(|s| s.real_id());
            let mut wanted = stores(&[1, 3]);
            wanted.insert(stays.real_id());
            assert_eq!(
                disks.collect::<BTreeSet<_>>(),
                wanted,
                "{moved} clones had moved"
            );
        }
    }
}

/// One server and then the other is drained and uncordoned, after any number of steps.
#[test]
fn a_clone_does_not_move_back_and_forth() {
    let admin_state = |server, admin_state| Command::SetServerAdminState {
        server: ServerId(server),
        admin_state,
    };
    for rounds in 0..40 {
        let mut it = lab_of(3, volume("v"));
        cloned(&mut it);
        it.run(server(4));
        it.run(store(4, 4));
        for emptied in [2, 4] {
            it.run(admin_state(emptied, AdminState::Draining));
            settle_for(&mut it, rounds);
            it.run(admin_state(emptied, AdminState::Active));
        }
        assert!(settle(&mut it) <= 4, "after {rounds} steps");
        assert!(
            it.state
                .volumes
                .values()
                .all(|v| v.map.has_one_store_per_group())
        );
    }
}

/// The clone's ID sorts before the parent's in one case, and after it in the other.
#[test]
fn a_volume_with_a_clone_moves_to_other_failure_domains_and_stays_there() {
    for clone in [1, 9].map(|n| VolumeId([n; 16])) {
        let new = NewVolume {
            replicas: 2,
            domain: Domain::Store,
            stride: Some(2),
            avoid: stores(&[3]),
            ..volume("v")
        };
        let mut it = TestCluster::with_servers(1);
        it.run(store(2, 1));
        it.run(server(2));
        it.run(store(3, 2));
        assert_eq!(it.run(Command::CreateVolume(new)), Reply::Volume(VOL));
        it.confirm_all();
        cloned_as(&mut it, &[clone]);
        it.run(copies(2, Domain::Server));
        assert_eq!(settle(&mut it), 2, "each is copied once");
        for id in [VOL, clone] {
            let isr = &it.state.volumes[&id].isr;
            assert!(isr.iter().any(|s| s.real_id() == StoreId(3)), "{isr:?}");
        }
    }
}

/// A store has received a volume, and has not reported its usage since.
#[test]
fn recently_used_capacity_is_not_assigned_again() {
    let mut it = lab_of(3, volume("v"));
    let other = it.second_volume();
    it.confirm_all();
    it.run(server(4));
    it.run(store(4, 4));
    let (from, to) = (ReplicaId(2), ReplicaId(4));
    let go = || Command::ChangeVolume {
        volume: VOL,
        change: VolumeChange::Move { from, to },
    };
    it.run(go());
    it.confirm_all();
    it.run_offline_resilver(VOL, |isr| isr.insert(to));
    it.run(go());
    it.run_offline_resilver(VOL, |isr| isr.remove(&from));
    it.run(Command::SetServerAdminState {
        server: ServerId(2),
        admin_state: AdminState::Draining,
    });
    let slices = it.state.slices.iter();
    let on_first = slices.filter(|(_, slice)| slice.store == ReplicaId(1));
    let held: Vec<_> = on_first.map(|(nsid, _)| (*nsid, 1 << 30)).collect();
    let fill = |used, free, held| Usage {
        used,
        free,
        held,
        ..Usage::default()
    };
    let input = |moved: &[VolumeId]| PlanInput {
        usage: [
            (StoreId(1), fill(2 << 30, 0, held.clone())),
            (to.real_id(), fill(0, 3 << 29, Vec::new())),
        ]
        .into(),
        moved: moved.iter().copied().collect(),
        ..PlanInput::default()
    };
    let step = |input: PlanInput| {
        let planned = moves(&it.state, &input);
        let ours = planned.into_iter().find(|m| m.volume == other);
        ours.expect("it leaves store 2").step
    };
    assert_eq!(step(input(&[])), MoveStatus::Next(to), "as far as is known");
    assert!(matches!(step(input(&[VOL])), MoveStatus::Stuck(_)));
}

/// The target's capacity has shrunk since the volume began to move there.
#[test]
fn clones_that_fit_follow_their_volume_although_not_all_do() {
    let new = NewVolume {
        size_bytes: 20 << 30,
        ..volume("v")
    };
    let mut it = lab_of(3, new);
    let clones = [1, 9].map(|n| VolumeId([n; 16]));
    cloned_as(&mut it, &clones);
    it.run(server(4));
    it.run(store(4, 4));
    it.run(Command::SetServerAdminState {
        server: ServerId(2),
        admin_state: AdminState::Draining,
    });
    let (from, to) = (ReplicaId(2), ReplicaId(4));
    let (volume, change) = (VOL, VolumeChange::Move { from, to });
    it.run(Command::ChangeVolume { volume, change });
    it.confirm_all();
    it.run_offline_resilver(VOL, |isr| isr.insert(to));
    let usage = |free| Usage {
        used: 60 << 30,
        free,
        ..Usage::default()
    };
    let mut input = PlanInput::default();
    input
        .usage
        .extend([(from.real_id(), usage(0)), (to.real_id(), usage(25 << 30))]);
    let planned = moves(&it.state, &input);
    let step = |id| {
        &planned
            .iter()
            .find(|m| m.volume == id)
            .expect("leaves")
            .step
    };
    assert_eq!(*step(clones[0]), MoveStatus::Next(to));
    assert!(
        matches!(step(clones[1]), MoveStatus::Stuck(_)),
        "{planned:?}"
    );
}
