//! Tests of the explanations and remedies of `ubsctl volume explain`.

use super::*;
use crate::fixtures::{EMPTY_CLUSTER, rolling_back, volume};
use crate::guards::discard::has_last_copy;
use control_api::NotRestored;
use shardmap::units::VolumeId;

fn can_stop(v: &VolumeView, server: ServerId) -> bool {
    stop::objection(v, &[server]).is_none()
}

#[test]
fn a_volume_that_is_newer_than_all_images_is_not_promised_a_resilver() {
    let mut v = volume([true; 3]);
    v.slices.iter_mut().for_each(|s| s.in_sync = false);
    let problem = out_of_sync(&v, &v.slices[0], EMPTY_CLUSTER);
    assert!(problem.remedy.ends_with("from a backup"), "{problem:?}");
}

#[test]
fn an_unreachable_bucket_is_reported_with_the_time_and_the_remedy() {
    let mut v = volume([true; 3]);
    v.restores_from = "site:1/vol/2/3".into();
    let mut store = crate::fixtures::store(50, 0);
    let reason = "bucket site cannot be reached: refused; see that its server runs".into();
    let error = NotRestored {
        volume: v.id,
        since_unix_ms: 1_000,
        reason,
    };
    store.report.as_mut().unwrap().not_restored = vec![error];
    let cluster = ClusterContext {
        stores: &[store],
        ..EMPTY_CLUSTER
    };
    let message = lines(&v, cluster).join("\n");
    assert!(
        message.contains("since 1970-01-01")
            && message.contains("no backup comes to store-3 on s3: bucket site cannot be"),
        "{message}"
    );
    assert!(
        message.contains("; see that its server runs; the restore then continues automatically"),
        "{message}"
    );
}

#[test]
fn a_guests_host_that_died_before_its_attach_can_be_detached_by_force() {
    let mut v = volume([true; 3]);
    v.held_by.clear();
    (v.vm, v.holder_liveness) = (true, Liveness::Offline);
    let text = lines(&v, EMPTY_CLUSTER).join("\n");
    assert!(text.contains("force-detach v --from h "), "{text}");
}

#[test]
fn a_lost_server_is_named_and_the_last_replica_is_not_safe_to_stop() {
    let text = lines(&volume([true, false, false]), EMPTY_CLUSTER).join("\n");
    assert!(
        text.contains("store-2 on s2 is out of sync because s2 does not serve it"),
        "{text}"
    );
    assert!(!text.contains("one at a time"), "{text}");
    assert!(text.contains("not safe to stop: s1 "), "{text}");
    assert!(text.contains("currently not served by: s2, s3"), "{text}");
}

#[test]
fn a_detached_volume_whose_servers_are_offline_is_unavailable() {
    let mut v = volume([true; 3]);
    (v.held_by, v.desired_on) = (String::new(), String::new());
    v.slices
        .iter_mut()
        .for_each(|s| s.liveness = Liveness::Offline);
    let text = lines(&v, EMPTY_CLUSTER).join("\n");
    let first =
        "volume v is unavailable (state: detached), 0/3 replicas available: some data has no";
    assert!(text.starts_with(first), "{text}");
    assert!(
        text.contains("store-2 is unavailable; s2 does not serve it: start storaged"),
        "{text}"
    );
}

#[test]
fn a_reverted_volume_is_unavailable_unless_a_host_serves_it() {
    let mut v = volume([true; 3]);
    v.reverted = true;
    assert!(lines(&v, EMPTY_CLUSTER)[0].starts_with("volume v is healthy"));
    (v.held_by, v.desired_on) = (String::new(), String::new());
    let text = lines(&v, EMPTY_CLUSTER).join("\n");
    assert!(text.starts_with("volume v is unavailable"), "{text}");
    assert!(text.contains("`ubsctl volume accept-reverted v`"), "{text}");
}

#[test]
fn a_full_store_is_named_although_its_replica_is_in_sync() {
    let mut v = volume([true; 3]);
    v.slices[2].full = true;
    let stores = &[crate::fixtures::store(100, 0)];
    let message = lines(
        &v,
        ClusterContext {
            stores,
            ..EMPTY_CLUSTER
        },
    );
    assert!(
        message[0].starts_with("volume v is degraded"),
        "{message:?}"
    );
    assert!(
        message[1].starts_with("store-3 on s3 is full; choose one of these: discard"),
        "{message:?}"
    );
}

#[test]
fn only_a_missing_disk_may_have_been_moved() {
    let admission = Admission {
        is_secure: true,
        ..Admission::default()
    };
    let not_opened = control_api::StoreReport::NOT_OPENED;
    for (note, may_have_moved) in [(not_opened, true), ("Input/output error", false)] {
        let mut store = crate::fixtures::store(50, 0);
        let report = store.report.as_mut().unwrap();
        (report.health, report.note) = (StoreHealth::Faulted, note.to_owned());
        let cluster = ClusterContext {
            stores: std::slice::from_ref(&store),
            admission: &admission,
            ..EMPTY_CLUSTER
        };
        let text = lines(&volume([true, true, false]), cluster).join("\n");
        assert_eq!(text.contains("if you moved"), may_have_moved, "{text}");
    }
}

#[test]
fn the_remedy_for_a_failed_disk_of_a_running_server_is_replacement() {
    let mut store = crate::fixtures::store(50, 0);
    store.report.as_mut().unwrap().health = StoreHealth::Faulted;
    for (liveness, remedy) in [
        (Liveness::Online, "`ubsctl store replace store-3 DEVICE`"),
        (Liveness::Offline, "start storaged there"),
    ] {
        store.liveness = liveness;
        let stores = std::slice::from_ref(&store);
        let message = lines(
            &volume([true, true, false]),
            ClusterContext {
                stores,
                ..EMPTY_CLUSTER
            },
        );
        assert!(message[1].contains(remedy), "{message:?}");
    }
}

#[test]
fn a_store_with_several_slices_is_named_once_by_its_store_id() {
    let mut v = volume([true, false, false]);
    v.slices[2] = SliceView {
        store: StoreId(2).replica_ids().nth(1).unwrap(),
        position: 2,
        ..v.slices[1].clone()
    };
    let text = lines(&v, EMPTY_CLUSTER).join("\n");
    assert_eq!(
        text.matches("`ubsctl store show store-2`").count(),
        1,
        "{text}"
    );
    v.phase = Phase::Deleting;
    let text = lines(&v, EMPTY_CLUSTER).join("\n");
    assert_eq!(
        text.matches("`ubsctl store rm store-2`").count(),
        1,
        "{text}"
    );
    assert!(!text.contains("store-2/1"), "{text}");
}

#[test]
fn a_volume_that_gets_or_loses_replicas_points_to_its_moves() {
    let mut v = volume([true, true, false]);
    let says = |v: &VolumeView| {
        lines(v, EMPTY_CLUSTER)
            .join("\n")
            .contains("`ubsctl moves`")
    };
    assert!(!says(&v));
    v.slices[2].joining = true;
    assert!(says(&v));
    (v.slices[2].joining, v.slices[1].leaving) = (false, true);
    assert!(says(&v));
}

#[test]
fn a_store_has_the_last_copy_if_a_shard_is_in_sync_nowhere_else() {
    let has = |in_sync, store| has_last_copy(&volume(in_sync), StoreId(store));
    assert!(has([true, false, false], 1) && !has([true, false, false], 2));
    assert!(!has([true, true, false], 1) && !has([true; 3], 9));
}

#[test]
fn a_pending_snapshot_names_the_daemon_that_completes_it() {
    let mut v = volume([true; 3]);
    v.pending_snapshot = "nightly".into();
    let message = |v: &VolumeView| lines(v, EMPTY_CLUSTER).join("\n");
    let by_host = "snapshot nightly is not complete yet; clientd on h will complete it";
    assert!(message(&v).contains(by_host), "{}", message(&v));
    v.pending_for = "w, x".into();
    let of_group = "snapshot nightly is part of a group snapshot and is waiting for w, x; clientd on h will \
         complete it for this volume";
    assert!(message(&v).contains(of_group), "{}", message(&v));
    v.pending_for.clear();
    (v.held_by, v.desired_on, v.resilver_server) = (String::new(), String::new(), "s1".into());
    assert!(
        message(&v).contains("storaged on s1 will complete it"),
        "{}",
        message(&v)
    );
}

#[test]
fn a_rollback_names_its_server_its_progress_and_the_waiting_host() {
    let mut v = rolling_back([true; 3]);
    v.report.as_mut().unwrap().note = "rolling back, 40 %".into();
    let first = [
        "volume v is healthy (state: rolling-back), 3/3 replicas available",
        "it is being rolled back to good by storaged on s1; it cannot be attached until that is complete",
        "s1 reports: rolling back, 40 %",
    ];
    assert_eq!(lines(&v, EMPTY_CLUSTER), first);
    v.desired_on = "h".into();
    assert_eq!(problems(&v, EMPTY_CLUSTER), []);
    let second = format!("{}, and h is waiting to attach it", first[1]);
    assert_eq!(lines(&v, EMPTY_CLUSTER), [first[0], &second, first[2]]);
}

#[test]
fn a_rollback_first_completes_its_snapshot_and_continues_without_an_offline_store() {
    let mut v = rolling_back([true, true, false]);
    v.slices[1].liveness = Liveness::Offline;
    v.pending_snapshot = "bad".into();
    let text = lines(&v, EMPTY_CLUSTER).join("\n");
    let first =
        "snapshot bad is not complete yet; storaged on s1 will complete it before the rollback";
    assert!(text.contains(first), "{text}");
    let found: Vec<String> = problems(&v, EMPTY_CLUSTER)
        .into_iter()
        .map(|m| m.description)
        .collect();
    let out = "store-3 on s3 is out of sync because s3 does not serve it";
    assert_eq!(found, [out]);
}

#[test]
fn a_healthy_volume_can_spare_any_server() {
    let v = volume([true; 3]);
    assert!((1..=3).all(|s| can_stop(&v, ServerId(s))));
    assert!(headline(&v).contains("3/3"));
}

#[test]
fn a_detached_volume_names_the_server_that_resilvers_it_and_what_blocks_that() {
    let mut v = volume([true, true, false]);
    v.slices[2].liveness = Liveness::Online;
    (v.held_by, v.desired_on) = (String::new(), String::new());
    let text = lines(&v, EMPTY_CLUSTER).join("\n");
    assert!(
        text.contains("it is resilvered when the volume is attached"),
        "{text}"
    );
    v.resilver_server = "s1".into();
    v.report.as_mut().unwrap().note = "in-sync store-2 does not report".into();
    let text = lines(&v, EMPTY_CLUSTER).join("\n");
    for part in [
        "storaged on s1 is responsible for its offline resilver",
        "s1 should resilver it soon, without an attach",
        "s1 reports: in-sync store-2 does not report",
    ] {
        assert!(text.contains(part), "{text}");
    }
}

/// While a volume is detached, an offline server stays in its in-sync set.
#[test]
fn an_offline_server_does_not_make_another_one_safe_to_stop() {
    let mut v = volume([true; 3]);
    v.slices[1].liveness = Liveness::Offline;
    v.slices[2].liveness = Liveness::Suspect;
    let safe = [1, 2, 3].map(|s| can_stop(&v, ServerId(s)));
    assert_eq!(safe, [false, true, true]);
    assert_eq!(fewest_copies(&v, |_| true), 3);
    v.slices[2].liveness = Liveness::Online;
    let expected = [
        "safe to stop, one at a time: s1, s3",
        "currently not served by: s2",
    ];
    assert_eq!(safe_to_stop(&v), expected);
}

#[test]
fn the_remedy_for_a_failed_or_busy_volume_fits_its_front_end() {
    for (device, remedy) in [("/dev/ublkb0", "fuser"), ("nbd+unix:///v", "NBD clients")] {
        let mut v = volume([true; 3]);
        let report = v.report.as_mut().unwrap();
        (report.health, report.device) = (VolumeHealth::Failed, device.into());
        let failed = attachment(&v, EMPTY_CLUSTER.admission).unwrap().remedy;
        assert!(failed.contains("detach v --wait` and `ubsctl volume attach v --on h"));
        v.desired_on.clear();
        for text in [
            failed,
            attachment(&v, EMPTY_CLUSTER.admission).unwrap().remedy,
        ] {
            assert!(text.contains(remedy), "{text}");
            assert_eq!(text.contains("fuser"), remedy == "fuser", "{text}");
        }
    }
}

#[test]
fn a_blocked_resilver_names_the_in_sync_store_that_it_waits_for() {
    let mut v = volume([false, true, true]);
    (v.held_by, v.desired_on, v.resilver_server) = (String::new(), String::new(), "s2".into());
    (v.slices[0].liveness, v.slices[2].liveness) = (Liveness::Online, Liveness::Offline);
    let text = lines(&v, EMPTY_CLUSTER).join("\n");
    assert!(text.contains("`ubsctl store give-up store-3`"), "{text}");
    assert!(!text.contains("soon"), "{text}");
    let mut replaced = crate::fixtures::store(50, 0);
    replaced.replaced_in_s = Some(0);
    assert_eq!(resilver_waits_for(&v, &[replaced]), None);
    v.slices[1].liveness = Liveness::Offline;
    let text = resilver_waits_for(&v, &[]).unwrap();
    assert!(
        text.contains("store-2, store-3") && !text.contains("give-up"),
        "{text}"
    );
}

#[test]
fn the_host_of_an_import_is_not_taken_for_a_clientd() {
    let mut v = volume([true; 3]);
    v.desired_on = format!("import-0123abcd-{:032x}", 7);
    for held_by in [String::new(), v.desired_on.clone()] {
        for liveness in [Liveness::Online, Liveness::Offline] {
            (v.held_by, v.holder_liveness) = (held_by.clone(), liveness);
            let text = lines(&v, EMPTY_CLUSTER).join("\n");
            assert_eq!(text.matches("unfinished import").count(), 1, "{text}");
            assert!(!text.contains("clientd"), "{text}");
        }
    }
    assert!(!is_import_host("import-server-1"));
}

#[test]
fn a_blocked_growth_names_the_store_and_the_remedies() {
    let mut v = volume([true, true, false]);
    assert_eq!(blocked_growth(&v), []);
    v.growing_to = 2 << 20;
    assert_eq!(blocked_growth(&v), [], "the in-sync replicas may be enough");
    for slice in &mut v.slices[..2] {
        slice.size_blocks = v.growing_to;
    }
    let text = lines(&v, EMPTY_CLUSTER).join("\n");
    for expected in [
        "has not finished growing",
        "its growth waits for store-3 on s3, which does not answer",
        "`ubsctl upgrade finish`",
        "`ubsctl store evacuate store-3`",
        "`ubsctl volume set v --replicas 2`",
    ] {
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn an_unverified_volume_in_the_trash_names_the_command_that_deletes_it() {
    let mut v = volume([true; 3]);
    v.retired = true;
    v.unverified = Some(control_api::VerificationBlockers {
        absent: [].into(),
        adoption: String::new(),
        awaited: Vec::new(),
        users: Vec::new(),
    });
    let text = deletion(&v).unwrap();
    let command = format!(
        "`ubsctl volume delete {} --now --with-snapshots --yes`",
        v.id
    );
    assert!(
        text.contains("does not expire") && text.contains(&command),
        "{text}"
    );
}

#[test]
fn a_locked_out_server_or_host_is_not_reported_as_stopped() {
    let lockout = |role, name: &str, is_revoked| Lockout {
        role,
        name: name.into(),
        is_revoked,
    };
    let admission = Admission {
        is_secure: true,
        unchecked: Vec::new(),
        lockouts: vec![
            lockout(control_state::Role::Client, "h", true),
            lockout(control_state::Role::Storage, "s2", false),
        ],
    };
    let cluster = ClusterContext {
        admission: &admission,
        ..EMPTY_CLUSTER
    };
    let mut v = volume([true, false, false]);
    v.holder_liveness = Liveness::Offline;
    let text = lines(&v, cluster).join("\n");
    for expected in [
        "h has it attached, but its identity is revoked",
        "`ubsctl token client --for h`",
        "it has no valid certificate; to admit s2 again, run `ubsctl token storage --for s2`",
        "`ubsctl security allow-move store-3 --to SERVER`",
    ] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    assert!(!text.contains("can continue"), "{text}");
    assert!(!lines(&v, EMPTY_CLUSTER).join("\n").contains("allow-move"));
}

#[test]
fn a_caller_that_cannot_read_identities_learns_that_a_daemon_may_be_locked_out() {
    let admission = Admission {
        is_secure: true,
        lockouts: Vec::new(),
        unchecked: vec!["h".into(), "s3".into()],
    };
    let cluster = ClusterContext {
        admission: &admission,
        ..EMPTY_CLUSTER
    };
    let mut v = volume([true, true, false]);
    v.holder_liveness = Liveness::Offline;
    for (cluster, expected) in [(cluster, 2), (EMPTY_CLUSTER, 0)] {
        let text = lines(&v, cluster).join("\n");
        assert_eq!(
            text.matches("may refuse its certificate").count(),
            expected,
            "{text}"
        );
    }
}

#[test]
fn a_replica_that_no_store_can_take_is_reported_once() {
    let v = volume([true, true, false]);
    let stuck = |volume, note: &str| MoveView {
        volume,
        volume_name: "v".into(),
        from: StoreId(3),
        from_name: "store-3 on s3".into(),
        to: None,
        to_name: String::new(),
        bytes: 0,
        stage: MoveStage::Stuck,
        note: note.into(),
        copied_bytes: 0,
        total_bytes: 0,
        bytes_per_s: 0,
    };
    let own = stuck(v.id, "add a server");
    let moves = [own.clone(), stuck(VolumeId([2; 16]), "free space"), own];
    assert_eq!(
        stuck_moves(&v, &moves),
        ["a replica needs another store: add a server"]
    );
}

#[test]
fn the_cause_of_an_unverified_volume_is_stated_once() {
    let mut v = volume([true; 3]);
    v.unverified = Some(control_api::VerificationBlockers {
        absent: [].into(),
        adoption: String::new(),
        awaited: vec![StoreId(1), StoreId(2)],
        users: vec!["other".into()],
    });
    let text = lines(&v, EMPTY_CLUSTER).join("\n");
    assert!(text.matches("not been verified").count() <= 1, "{text}");
    assert!(text.contains("needs store-2 on s2"), "{text}");
    assert!(text.contains("an attach may wait or fail"), "{text}");
}

#[test]
fn an_online_store_that_the_host_cannot_use_points_at_the_network() {
    let mut v = volume([true, true, false]);
    connection_errors::append(
        &mut v.report.as_mut().unwrap().note,
        v.slices[2].address,
        "timeout",
    );
    let text = |v: &VolumeView| lines(v, EMPTY_CLUSTER).join("\n");
    assert!(!text(&v).contains("MTU"), "the server is offline");
    v.slices[2].liveness = Liveness::Online;
    let text = text(&v);
    assert!(
        text.contains("from h to 127.0.0.1:4420 has failed (timeout)"),
        "{text}"
    );
    assert!(text.contains("MTU") && !text.contains("soon"), "{text}");
}

#[test]
fn a_divergent_replica_is_explained_with_its_obstacle() {
    let mut v = volume([true, true, false]);
    v.slices[2].recreation_obstacle = "it waits for its parent p; see p".into();
    for joining in [false, true] {
        v.slices[2].joining = joining;
        let text = lines(&v, EMPTY_CLUSTER).join("\n");
        assert!(text.contains("must be recreated"), "{text}");
        assert!(text.contains("it waits for its parent p"), "{text}");
    }
}

#[test]
fn corrupt_and_lost_blocks_are_explained_and_only_corrupt_ones_keep_other_servers_running() {
    for (blocks, expected, may_stop) in [
        ((2, 0), "store-2 on s2 has 2 corrupt blocks", false),
        ((0, 1), "no replica can read at least 1 block", true),
    ] {
        let mut v = volume([true; 3]);
        for slice in &mut v.slices[1..] {
            (slice.corrupt_blocks, slice.lost_blocks) = blocks;
        }
        let text = lines(&v, EMPTY_CLUSTER).join("\n");
        assert!(
            text.starts_with("volume v is degraded") && text.contains(expected),
            "{text}"
        );
        assert_eq!(can_stop(&v, ServerId(1)), may_stop);
    }
}

#[test]
fn explain_does_not_advise_overwriting_blocks_whose_checksums_were_lost() {
    let mut v = volume([true; 3]);
    v.slices[1].lost_blocks = 1;
    let text = |v: &VolumeView| lines(v, EMPTY_CLUSTER).join("\n");
    assert!(text(&v).contains("overwrite them with"), "{}", text(&v));
    v.slices[0].has_needed_blocks = true;
    let text = text(&v);
    assert!(
        text.contains("store-1 has lost checksums") && !text.contains("overwrite them with"),
        "{text}"
    );
}

#[test]
fn a_replaced_or_leaving_store_is_awaited_while_no_other_replica_can_supply_its_data() {
    for leaving in [false, true] {
        let mut v = volume([false, true, true]);
        v.held_by.clear();
        (v.slices[2].liveness, v.slices[2].leaving) = (Liveness::Offline, leaving);
        let mut stores = [crate::fixtures::store(50, 0)];
        stores[0].replaced_in_s = (!leaving).then_some(0);
        assert_eq!(resilver_waits_for(&v, &stores), None);
        v.slices[1].restore_blocked = true;
        let text = resilver_waits_for(&v, &stores).unwrap();
        assert!(text.contains("store-2 on s2 cannot fetch"), "{text}");
        assert!(
            text.contains("`ubsctl store give-up store-3 --yes`"),
            "{text}"
        );
    }
}

#[test]
fn a_volume_whose_host_is_silent_or_whose_io_waits_is_not_healthy() {
    let mut v = volume([true; 3]);
    v.holder_liveness = Liveness::Suspect;
    let text = lines(&v, EMPTY_CLUSTER).join("\n");
    assert!(text.starts_with("volume v is degraded"), "{text}");
    assert!(text.contains("its IO may have stopped"), "{text}");
    v.holder_liveness = Liveness::Online;
    v.report.as_mut().unwrap().health = VolumeHealth::Stalled;
    let text = lines(&v, EMPTY_CLUSTER).join("\n");
    assert!(text.starts_with("volume v is unavailable"), "{text}");
    assert!(text.contains("its IO waits on h; check metad"), "{text}");
}
