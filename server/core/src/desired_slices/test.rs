//! Tests the reconciliation of a server's slices with metad's desired state.

mod departed_replicas;

use super::*;
use control_state::SliceParent;
use shardmap::generations::SnapshotState;
use shardmap::map::Shape;
use shardmap::units::Generation;
use uuid::Uuid;

const COMPLETE: SliceOutcome = created(false);

const fn created(incomplete: bool) -> SliceOutcome {
    let restoring = false;
    SliceOutcome::Created {
        incomplete,
        restoring,
        has_parent: false,
        lost_bytes: 0,
        size_blocks: 4096,
    }
}

fn desired(nsid: u32, confirmed: bool) -> DesiredSlice {
    DesiredSlice {
        store: StoreId(4),
        store_uuid: Uuid::from_u128(2),
        nsid: Nsid(nsid),
        volume: VolumeId([3; 16]),
        size_blocks: 4096,
        has_blocks: if confirmed { 4096 } else { 0 },
        shape: Shape::single(1024),
        position: 0,
        open_access: false,
        parent: None,
        confirmed,
        remove: false,
        generations: Some(VolumeGenerations::default()),
        backup: String::new(),
        s3: None,
        independent: true,
        awaits_inventory: false,
        awaited_stamp: MembershipSeq(0),
        durable_checksums: false,
        guesses_cleared_index: 0,
        held: false,
        access: control_state::SliceAccess::default(),
        reserved_bytes: 0,
        reservation_excludes_snapshots: false,
    }
}

fn desired_slices() -> DesiredSlices {
    let mut desired_slices = DesiredSlices::default();
    desired_slices.registered(1, StoreId(4));
    desired_slices
}

impl DesiredSlices {
    fn due_requests(&mut self) -> Vec<Request> {
        std::iter::from_fn(|| self.next_request()).collect()
    }

    fn requests(&mut self, slices: Vec<DesiredSlice>) -> Vec<Request> {
        self.set_desired(slices);
        self.due_requests()
    }
}

#[test]
fn thousands_of_slices_are_requested_in_bounded_batches() {
    let mut desired_slices = desired_slices();
    desired_slices.set_desired((1..=5000).map(|nsid| desired(nsid, true)).collect());
    let mut in_flight = 0;
    loop {
        let requests = desired_slices.due_requests();
        if requests.is_empty() {
            break;
        }
        assert!(requests.len() <= IN_FLIGHT_MAX);
        for request in requests {
            let Request::Create { spec, .. } = request else {
                panic!("{request:?}")
            };
            assert_eq!(desired_slices.done(spec.nsid, &COMPLETE), []);
            in_flight += 1;
        }
    }
    assert_eq!(in_flight, 5000);
}

#[test]
fn the_slices_of_a_reopened_store_are_checked_again() {
    let mut desired_slices = desired_slices();
    assert_eq!(desired_slices.requests(vec![desired(5, true)]).len(), 1);
    desired_slices.done(Nsid(5), &COMPLETE);
    desired_slices.on_store_closed(1);
    let more = vec![desired(5, true), desired(6, false)];
    assert_eq!(
        desired_slices.requests(more).len(),
        0,
        "the store is out of service"
    );
    desired_slices.registered(1, StoreId(4));
    assert_eq!(
        desired_slices.due_requests().len(),
        2,
        "it may have lost the first"
    );
    desired_slices.registered(1, StoreId(4));
    assert_eq!(
        desired_slices.due_requests().len(),
        0,
        "a repeated registration changes nothing"
    );
}

#[test]
fn a_confirmed_slice_is_not_requested_as_a_new_one() {
    let requests = desired_slices().requests(vec![desired(5, true), desired(6, false)]);
    let in_flight: Vec<_> = requests
        .into_iter()
        .map(|request| {
            let Request::Create {
                store_index,
                spec,
                confirmed,
            } = request
            else {
                panic!("{request:?}")
            };
            (store_index, spec.nsid.0, confirmed)
        })
        .collect();
    assert_eq!(in_flight, [(1, 5, true), (1, 6, false)]);
}

#[test]
fn a_slice_is_requested_again_only_to_grow() {
    let mut desired_slices = desired_slices();
    assert_eq!(desired_slices.requests(vec![desired(5, false)]).len(), 1);
    assert_eq!(
        desired_slices.requests(vec![desired(5, false)]).len(),
        0,
        "the request is in flight"
    );
    let commands = desired_slices.done(Nsid(5), &COMPLETE);
    assert_eq!(commands, [confirm_created(StoreId(4), Nsid(5), 4096)]);
    assert_eq!(
        desired_slices.requests(vec![desired(5, true)]).len(),
        0,
        "there"
    );
    let larger = DesiredSlice {
        size_blocks: 8192,
        ..desired(5, true)
    };
    assert_eq!(desired_slices.requests(vec![larger]).len(), 1);
    let commands = desired_slices.done(Nsid(5), &COMPLETE);
    assert_eq!(
        commands,
        [confirm_created(StoreId(4), Nsid(5), 8192)],
        "grown"
    );
}

/// The backup is from before the confirmations. The second slice is still being created when metad is restored.
#[test]
fn every_slice_is_confirmed_again_in_a_new_lineage() {
    let mut desired_slices = desired_slices();
    let first = vec![desired(5, false), desired(6, true)];
    assert_eq!(desired_slices.requests(first).len(), 2);
    desired_slices.done(Nsid(5), &COMPLETE);
    desired_slices.on_confirmed(Nsid(5), 4096);
    desired_slices.begin_lineage();
    let restored = [5, 6].map(|nsid| DesiredSlice {
        has_blocks: 0,
        ..desired(nsid, true)
    });
    assert_eq!(desired_slices.requests(restored.into()).len(), 1);
    assert_eq!(desired_slices.done(Nsid(6), &COMPLETE), []);
    assert_eq!(desired_slices.due_requests().len(), 1);
    for nsid in [Nsid(5), Nsid(6)] {
        assert_eq!(
            desired_slices.done(nsid, &COMPLETE),
            [confirm_created(StoreId(4), nsid, 4096)]
        );
    }
    assert_eq!(desired_slices.due_requests().len(), 0);
}

#[test]
fn a_slice_that_is_larger_than_its_volume_makes_metad_grow_the_volume() {
    let mut desired_slices = desired_slices();
    let larger = SliceOutcome::Created {
        incomplete: false,
        restoring: false,
        has_parent: false,
        lost_bytes: 0,
        size_blocks: 8192,
    };
    let slice = desired(5, true);
    desired_slices.requests(vec![slice.clone()]);
    assert_eq!(
        desired_slices.done(Nsid(5), &larger),
        [grow(slice.volume, 8192)]
    );
    assert_eq!(desired_slices.due_requests().len(), 0);
    desired_slices.requests(vec![DesiredSlice {
        size_blocks: 8192,
        ..slice
    }]);
    let commands = desired_slices.done(Nsid(5), &larger);
    assert_eq!(commands, [confirm_created(StoreId(4), Nsid(5), 8192)]);
}

/// metad sends the list again only when the desired state has changed.
#[test]
fn a_lost_slice_is_not_mistaken_for_a_new_one() {
    let mut desired_slices = desired_slices();
    desired_slices.requests(vec![desired(5, false)]);
    desired_slices.done(Nsid(5), &COMPLETE);
    desired_slices.on_confirmed(Nsid(5), 4096);
    desired_slices.on_store_closed(1);
    desired_slices.registered(1, StoreId(4));
    let requests = desired_slices.due_requests();
    assert!(
        matches!(
            &requests[..],
            [Request::Create {
                confirmed: true,
                ..
            }]
        ),
        "{requests:?}"
    );
    let commands = desired_slices.done(Nsid(5), &created(true));
    assert_eq!(commands, [report_blank(StoreId(4), Nsid(5))]);
}

#[test]
fn a_blank_slice_is_reported_as_lost_only_if_it_existed_before() {
    let mut desired_slices = desired_slices();
    let (lost, larger) = (desired(5, true), desired(6, true));
    let larger = DesiredSlice {
        size_blocks: 8192,
        ..larger
    };
    let late = DesiredSlice {
        has_blocks: 0,
        ..desired(7, true)
    };
    desired_slices.requests(vec![lost, larger, late, desired(8, true)]);
    let confirm_created = |nsid, blocks| super::confirm_created(StoreId(4), Nsid(nsid), blocks);
    let report_blank = |nsid| super::report_blank(StoreId(4), Nsid(nsid));
    let mut done = |nsid, incomplete| desired_slices.done(Nsid(nsid), &created(incomplete));
    assert_eq!(done(5, true), [report_blank(5)]);
    assert_eq!(done(6, true), [confirm_created(6, 8192), report_blank(6)]);
    assert_eq!(
        done(7, true),
        [confirm_created(7, 4096)],
        "a clone's slice that never existed"
    );
    assert_eq!(done(8, false), [], "whole");
}

fn with_generations(head: u32, snapshots: &[u32]) -> DesiredSlice {
    let snapshots = snapshots.iter().map(|g| (*g, SnapshotState::Complete));
    DesiredSlice {
        generations: Some(VolumeGenerations::of(head, snapshots)),
        ..desired(5, true)
    }
}

fn drops(requests: Vec<Request>) -> usize {
    let is_drop = |o: &&Request| matches!(o, Request::KeepGenerations { .. });
    requests.iter().filter(is_drop).count()
}

#[test]
fn generations_are_sent_to_a_store_only_after_a_deletion() {
    let mut desired_slices = desired_slices();
    let steps: [(u32, &[u32], usize); 7] = [
        (1, &[], 0),
        (2, &[1], 0),
        (4, &[1, 2, 3], 0),
        (4, &[1, 3], 1),
        (4, &[1, 3], 0),
        // Generation 4 was created, completed and deleted since the last check.
        (6, &[1, 3, 5], 1),
        (7, &[1, 3, 5, 6], 0),
    ];
    for (head, snapshots, commands) in steps {
        let requests = desired_slices.requests(vec![with_generations(head, snapshots)]);
        assert_eq!(drops(requests), commands, "{head} {snapshots:?}");
    }
    let unsure = DesiredSlice {
        generations: None,
        ..with_generations(7, &[])
    };
    assert_eq!(drops(desired_slices.requests(vec![unsure])), 0);
    // After a restart the history is unknown, so deleted generations may still be on the store.
    let mut again = super::test::desired_slices();
    assert_eq!(drops(again.requests(vec![with_generations(7, &[1])])), 1);
}

#[test]
fn an_instant_restore_is_started_and_its_end_is_reported_to_metad() {
    let mut desired_slices = desired_slices();
    let restored = |confirmed| DesiredSlice {
        backup: "site/12".into(),
        ..desired(5, confirmed)
    };
    let requests = desired_slices.requests(vec![restored(false)]);
    assert!(
        matches!(&requests[..], [Request::Create { spec, .. }] if spec.restoring),
        "{requests:?}"
    );
    let restoring = SliceOutcome::Created {
        incomplete: false,
        restoring: true,
        has_parent: false,
        lost_bytes: 0,
        size_blocks: 4096,
    };
    assert_eq!(desired_slices.done(Nsid(5), &restoring).len(), 1);
    let restores = desired_slices.take_restores();
    assert_eq!((restores.len(), restores[0].store_index), (1, 1));
    let commands = report_restored(StoreId(4), Nsid(5));
    assert_eq!(
        desired_slices.restored_command(Nsid(5)),
        Some(commands.clone())
    );
    // A lost slice is resilvered from other replicas instead, and a restore may have finished before a restart.
    let mut again = super::test::desired_slices();
    again.requests(vec![restored(true)]);
    assert_eq!(again.done(Nsid(5), &COMPLETE), [commands]);
    assert_eq!(again.take_restores(), []);
}

#[test]
fn a_clone_waits_for_its_parent() {
    let mut desired_slices = desired_slices();
    let clone = DesiredSlice {
        parent: Some(SliceParent {
            nsid: Nsid(5),
            generation: Generation(2),
        }),
        ..desired(6, false)
    };
    let requests = desired_slices.requests(vec![desired(5, true), clone.clone()]);
    let Request::Create { spec, .. } = &requests[1] else {
        panic!("{requests:?}")
    };
    let parent = Parent {
        nsid: Nsid(5),
        generation: Generation(2),
    };
    assert_eq!(spec.parent, Some(parent));
    desired_slices.done(Nsid(5), &COMPLETE);
    desired_slices.wait_for_parent(Nsid(6));
    let mut after = |parent| {
        desired_slices.parent_changed(Nsid(parent));
        desired_slices.due_requests().len()
    };
    assert_eq!(after(4), 0);
    assert_eq!(after(5), 1);
    assert_eq!(after(5), 0, "the request is in flight");
    desired_slices.wait_for_parent(Nsid(6));
    let gone = DesiredSlice {
        remove: true,
        ..clone
    };
    let requests = desired_slices.requests(vec![gone]);
    assert!(matches!(
        requests[..],
        [Request::Remove { nsid: Nsid(6), .. }]
    ));
    desired_slices.parent_changed(Nsid(5));
    assert_eq!(
        desired_slices.due_requests().len(),
        0,
        "not wanted any more"
    );
}

#[test]
fn a_refused_request_is_retried() {
    let mut desired_slices = desired_slices();
    assert_eq!(desired_slices.requests(vec![desired(5, false)]).len(), 1);
    assert_eq!(
        desired_slices.done(Nsid(5), &SliceOutcome::Refused("no room".into())),
        []
    );
    assert_eq!(desired_slices.refusal_on(StoreId(4)), Some("no room"));
    assert_eq!(desired_slices.refusal_on(StoreId(5)), None);
    assert_eq!(desired_slices.due_requests().len(), 0);
    desired_slices.retry();
    assert_eq!(desired_slices.due_requests().len(), 1);
    assert_eq!(desired_slices.done(Nsid(5), &COMPLETE).len(), 1);
    assert_eq!(desired_slices.refusal_on(StoreId(4)), None);
    desired_slices.retry();
    assert_eq!(desired_slices.due_requests().len(), 0);
    let gone = DesiredSlice {
        remove: true,
        ..desired(6, true)
    };
    assert_eq!(desired_slices.requests(vec![gone.clone()]).len(), 1);
    desired_slices.done(Nsid(6), &SliceOutcome::Refused("it has clones".into()));
    assert_eq!(desired_slices.requests(vec![]).len(), 0);
    assert_eq!(
        desired_slices.refusal_on(StoreId(4)),
        None,
        "not wanted any more"
    );
    assert_eq!(desired_slices.requests(vec![gone]).len(), 1);
    let commands = desired_slices.done(Nsid(6), &SliceOutcome::Removed);
    assert_eq!(commands, [super::gone(StoreId(4), Nsid(6))]);
}

fn reserving(reserved_bytes: u64) -> Vec<DesiredSlice> {
    vec![DesiredSlice {
        reserved_bytes,
        ..desired(5, true)
    }]
}

const fn reserve(bytes: u64) -> [Request; 1] {
    [Request::Reserve {
        store_index: 1,
        nsid: Nsid(5),
        bytes,
        excludes_snapshots: false,
    }]
}

#[test]
fn a_reservation_follows_the_creation_and_every_change() {
    let mut slices = desired_slices();
    assert!(matches!(
        slices.requests(reserving(7))[..],
        [Request::Create { .. }]
    ));
    slices.done(Nsid(5), &COMPLETE);
    assert_eq!(slices.due_requests(), reserve(7));
    assert_eq!(slices.reservations(1).count(), 0, "it is not durable yet");
    assert_eq!(slices.requests(reserving(0)), [], "one request at a time");
    assert_eq!(slices.done(Nsid(5), &SliceOutcome::Reserved(7)), []);
    assert_eq!(Vec::from_iter(slices.reservations(1)), [(Nsid(5), 7)]);
    assert_eq!(slices.due_requests(), reserve(0));
    slices.done(Nsid(5), &SliceOutcome::Reserved(0));
    assert_eq!(
        (slices.due_requests(), slices.reservations(1).count()),
        (vec![], 0)
    );
}

#[test]
fn a_store_that_reopens_without_a_reservation_gets_it_again() {
    let mut slices = desired_slices();
    for _ in 0..2 {
        slices.requests(reserving(7));
        slices.done(Nsid(5), &COMPLETE);
        assert_eq!(slices.due_requests(), reserve(7));
        slices.done(Nsid(5), &SliceOutcome::Reserved(7));
        slices.on_store_closed(1);
        slices.opened(1, &[]);
        slices.registered(1, StoreId(4));
    }
}

#[test]
fn a_refused_reservation_is_retried_until_it_is_withdrawn() {
    let mut slices = desired_slices();
    slices.requests(reserving(7));
    slices.done(Nsid(5), &COMPLETE);
    for _ in 0..2 {
        assert_eq!(slices.due_requests(), reserve(7));
        slices.done(Nsid(5), &SliceOutcome::Refused("it is busy".into()));
        assert_eq!(slices.refusal_on(StoreId(4)), Some("it is busy"));
        slices.retry();
    }
    assert_eq!(slices.requests(reserving(0)), []);
    assert!(!slices.has_refusals());
}

#[test]
fn each_change_of_durable_checksums_reaches_the_store_once() {
    let mut slices = desired_slices();
    for durable_checksums in [true, false, true] {
        let requests = slices.requests(vec![DesiredSlice {
            durable_checksums,
            ..desired(5, true)
        }]);
        let [Request::Create { spec, .. }] = requests[..] else {
            panic!("{requests:?}")
        };
        assert_eq!(spec.durable_checksums, durable_checksums);
        slices.done(Nsid(5), &COMPLETE);
        assert_eq!(slices.due_requests(), []);
    }
}
