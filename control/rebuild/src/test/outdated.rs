//! Tests of slices and server lists that are outdated or absent.

use super::*;

/// The third server continued alone, metad was rebuilt without it, and both histories took a snapshot 3.
#[test]
fn a_slice_from_before_an_earlier_rebuild_is_not_recorded() {
    let mut slices = mirrors();
    for slice in &mut slices {
        with_generations(slice, 4, &[3], &[]);
        slice.stamp = stamp(65 << 48, &[0, 1], &[0, 1]);
        slice.epoch = Epoch::new(65, 1).unwrap();
    }
    slices[2].epoch = Epoch::new(1, 5).unwrap();
    for old_stamp in [stamp(5, &[2], &[0, 1, 2]), Stamp::default()] {
        slices[2].stamp = old_stamp;
        let files = spread(slices.clone());
        let Rebuilt { report, state } = rebuild(&files, &options(false, false)).unwrap();
        assert!(!state.unwrap().slices.contains_key(&Nsid(3)));
        let volume = &report.recovered[0];
        assert_eq!((volume.unused_slices, volume.replicas), (1, 3));
    }
    // A slice that became stale after that rebuild has the same history, and one that is new has none.
    slices[0].stamp.seq.0 += 1;
    slices[1].stamp.seq.0 += 1;
    let stale = (stamp(65 << 48, &[0, 1, 2], &[0, 1, 2]), slices[0].epoch);
    for history in [stale, Default::default()] {
        (slices[2].stamp, slices[2].epoch) = history;
        let state = state_of(&spread(slices.clone()));
        assert_eq!(state.volumes[&VOL].out_of_sync().count(), 1);
    }
}

#[test]
fn inventories_without_a_server_list_may_be_incomplete() {
    let never_attached = slice(1, shape(1, 1), 0, Stamp::default());
    let mut files = spread(mirrors());
    for file in &mut files {
        file.inventory.known_servers.clear();
    }
    let Rebuilt { report, state } = rebuild(&files, &options(false, true)).unwrap();
    assert!(state.unwrap_err().to_string().contains("--partial"));
    assert!(
        report
            .to_string()
            .contains("no inventory lists the servers")
    );
    let partial = rebuild(&files, &options(true, false)).unwrap();
    assert_eq!(in_sync(&partial.state.unwrap()), [1, 2, 3]);

    *slices_of(&mut files[0]) = vec![never_attached];
    let doubt = Obstacle::MayBeStale(Doubt::NeverStamped);
    assert_eq!(obstacle(&files[..1], false), doubt);
}

#[test]
fn only_the_lagging_members_that_are_needed_are_in_sync_and_the_report_warns() {
    let mut slices = mirrors();
    for slice in &mut slices {
        slice.shape = shape(3, 2);
    }
    let report_of = |files: &[InventoryFile]| {
        let rebuilt = rebuild(files, &options(false, false)).unwrap();
        rebuilt.report.to_string()
    };
    slices[1].epoch.0 -= 2;
    assert!(!report_of(&spread(slices.clone())).contains("WARNING"));
    // Either of the other two has the shards that slot 0 lacks, so the more recent one is enough.
    slices[2].epoch.0 -= 1;
    let files = spread(slices);
    assert_eq!(in_sync(&state_of(&files)), [1, 3]);
    let report = report_of(&files);
    assert!(
        report.contains("WARNING: the replicas in slots {2}"),
        "{report}"
    );
}

#[test]
fn a_last_copy_that_no_holder_has_opened_is_used_if_the_operator_accepts_it() {
    for seq in [1, 2] {
        let mut slices = mirrors();
        for slice in &mut slices {
            (slice.shape, slice.stamp) = (shape(3, 1), stamp(seq, &[0, 1, 2], &[0, 1, 2]));
        }
        (slices[1].stamp, slices[1].epoch) = Default::default();
        let files = spread(slices);
        let doubt = Doubt::MissingMembers([1].into());
        assert_eq!(obstacle(&files, false), Obstacle::MayBeStale(doubt));
        assert_eq!(in_sync(&accepted(&files)), [1, 2, 3]);
    }
}

#[test]
fn a_last_copy_that_missed_the_first_stamp_after_a_restore_is_used_if_the_operator_accepts_it() {
    let mut slices = mirrors();
    for slice in &mut slices {
        (slice.shape, slice.epoch) = (shape(3, 1), Epoch::new(65, 1).unwrap());
        slice.stamp = stamp(65 << 48, &[0, 1, 2], &[0, 1, 2]);
    }
    slices[1].stamp.seq.0 = 1;
    let files = spread(slices.clone());
    assert_eq!(obstacle(&files, false), missing_members(&[1]));
    let state = rebuild(&files, &options(false, true)).unwrap().state;
    assert_eq!(in_sync(&state.unwrap()), [1, 2, 3]);

    // The verification has not seen this slice, so the member may be another one.
    slices[1].epoch = Epoch::new(1, 5).unwrap();
    let left_out = obstacle(&spread(slices), true);
    assert!(
        matches!(left_out, Obstacle::MissingShard(_)),
        "{left_out:?}"
    );
}

#[test]
fn a_slice_that_was_replaced_after_an_earlier_rebuild_adds_no_replica() {
    for (replicas, stride) in [(2, 2), (2, 3), (3, 3)] {
        let mut model = model::Model::new(replicas, stride);
        model.write(0);
        let mut files = model.inventories();
        let has_slices = |file: &InventoryFile| file.inventory.slices().next().is_some();
        files.remove(files.iter().position(has_slices).unwrap());
        model.restore(accepted(&files));
        model.verify_volumes();
        assert!(model.settle(500));
        let Rebuilt { report, .. } = rebuild(&model.inventories(), &options(false, false)).unwrap();
        let volume = &report.recovered[0];
        assert_eq!((volume.unused_slices, volume.replicas), (1, replicas));
    }
}
