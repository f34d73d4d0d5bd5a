//! A snapshot is deleted before a resilver has copied it, and a restore of metad then undoes the deletion (rules N11 and
//! T8).

use super::cluster::{Cluster, NEW, NEWER, OLD};
use super::script::{grant, members, write};
use super::store::FakeStore;
use crate::core::{Command, Grant};
use shardmap::units::{Epoch, Generation};

const BLOCK: u64 = 5;
const DELETED: Generation = Generation(1);

#[derive(Clone, Copy, Debug)]
struct Case {
    /// Store 1 is reverted to an image. Otherwise it is offline from the time of the image.
    is_reverted: bool,
    /// The image is taken after the snapshot that is deleted later.
    image_has_snapshot: bool,
    has_later_snapshot: bool,
    /// The resilver completes the slice before metad is restored.
    is_slice_completed: bool,
}

/// Returns the state of store 1, and stops that store unless it is reverted later.
fn take_image(cluster: &mut Cluster, case: Case) -> FakeStore {
    let image = cluster.stores[1].clone();
    if !case.is_reverted {
        cluster.stop(1);
        let op = cluster.submit(write(0, true), NEW);
        cluster.pass_ms(30_000);
        assert_eq!(cluster.result(op), Some(Ok(NEW)));
    }
    image
}

/// Returns a detached volume whose store 1 has old data. The block is `NEW` in the first snapshot, and `NEWER` after it.
fn with_outdated_store(case: Case) -> Cluster {
    let stores = vec![FakeStore::new(), FakeStore::new()];
    let mut cluster = Cluster::with(grant(2, 1), stores).fill();
    assert_eq!(cluster.read(BLOCK), Ok(OLD));
    let early = (!case.image_has_snapshot).then(|| take_image(&mut cluster, case));
    cluster.write(BLOCK, NEW);
    assert_eq!(cluster.snapshot(), DELETED);
    let mut image = early.unwrap_or_else(|| take_image(&mut cluster, case));
    cluster.write(BLOCK, NEWER);
    if case.has_later_snapshot {
        cluster.snapshot();
    }
    assert_eq!(cluster.metad.generations.pending(), None);
    cluster.crash_host();
    if case.is_reverted {
        // A discarded slice keeps its blocks and snapshots (rules B4 and B22).
        image.incomplete = true;
        cluster.stores[1] = image;
        cluster.crash(&[1]);
    }
    cluster.start(&[1]);
    cluster
}

/// Checks that both stores end in sync, and that the snapshot is either correct on both or deleted on both.
fn assert_correct_or_deleted(case: Case) {
    let mut cluster = with_outdated_store(case);
    let backup = cluster.metad.clone();
    cluster.metad.generations.snapshots.remove(&DELETED);
    cluster.drops_snapshots = false;
    if !case.is_slice_completed {
        cluster.hold(|to, what| to == 1 && matches!(what, Command::CompleteSlice(_)));
    }
    cluster.attach();
    cluster.pass_ms(15_000);
    assert_eq!(cluster.stores[1].value(BLOCK), NEWER, "{case:?}");

    cluster.crash_host();
    cluster.metad = Grant {
        epoch: Epoch::new(2, 1).unwrap(),
        verified: false,
        ..backup
    };
    cluster.drops_snapshots = true;
    cluster.attach();
    cluster.pass_ms(15_000);

    assert_eq!(cluster.metad.isr, members(&[0, 1]), "{case:?}");
    let listed = cluster.metad.generations.clone();
    let is_listed = listed.snapshots.contains_key(&DELETED);
    for (index, store) in cluster.stores.iter_mut().enumerate() {
        store.drop_deleted(&listed);
        assert_eq!(store.generations, listed, "store {index}, {case:?}");
        for generation in listed.complete().chain([listed.head]) {
            let expected = if generation == DELETED { NEW } else { NEWER };
            let found = store.value_in(BLOCK, generation);
            assert_eq!(found, expected, "store {index}, {generation}, {case:?}");
        }
    }
    let was_skipped = case.has_later_snapshot && !case.image_has_snapshot;
    assert!(is_listed || was_skipped, "deleted needlessly: {case:?}");
    let later = listed.snapshots.contains_key(&Generation(2));
    assert_eq!(later, case.has_later_snapshot, "{case:?}");
}

fn assert_all_cases(is_reverted: bool) {
    for image_has_snapshot in [true, false] {
        for has_later_snapshot in [false, true] {
            for is_slice_completed in [false, true] {
                assert_correct_or_deleted(Case {
                    is_reverted,
                    image_has_snapshot,
                    has_later_snapshot,
                    is_slice_completed,
                });
            }
        }
    }
}

#[test]
fn a_deleted_snapshot_does_not_return_with_the_old_data_of_a_reverted_store() {
    assert_all_cases(true);
}

#[test]
fn a_deleted_snapshot_does_not_return_with_the_old_data_of_a_store_that_was_offline() {
    assert_all_cases(false);
}
