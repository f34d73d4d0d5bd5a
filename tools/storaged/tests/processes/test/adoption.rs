//! Tests that a metad that was recovered from an old copy adopts what the running stores hold.

use super::false_health::{copy_metad, recover, revert};
use super::rebuild::{content, create, lose_metad, rebuild, recovered, settled, write};
use control_api::{LeftoverState, Leftovers, Liveness, StoreView};
use shardmap::units::VolumeId;
use std::path::Path;
use testcluster::programs::Programs;
use testcluster::{run_in_dir, until_async};

async fn leftovers_until(it: &Programs, done: impl Fn(&Leftovers) -> bool) {
    until_async("the leftovers are as expected", async || {
        it.metad
            .client
            .leftovers(None)
            .await
            .is_ok_and(|found| done(&found))
    })
    .await;
}

fn are_gone(found: &Leftovers) -> bool {
    found.list.is_empty() && found.silent.is_empty()
}

async fn create_clone(it: &Programs, of: &str, name: &str) -> VolumeId {
    it.ctl(&format!("snapshot create {of}@{name}")).await;
    it.ctl(&format!("snapshot clone {of}@{name} {name}")).await;
    settled(it, name).await.id
}

#[test]
fn a_volume_that_left_all_its_stores_is_adopted_with_its_old_and_new_clones() {
    run_in_dir(async |dir| {
        let mut it = Programs::new(dir);
        it.start().await;
        let data = create(&it, "data", "--replicas 1 --stride 1").await;
        let old = create_clone(&it, "data", "old").await;
        copy_metad(&mut it);
        let server = settled(&it, "data").await.slices.remove(0).server_name;
        it.ctl(&format!("server drain {server} --wait")).await;
        write(&it, data, 1).await;
        write(&it, old, 2).await;
        let new = create_clone(&it, "data", "new").await;
        write(&it, new, 3).await;
        let expected = [
            ("data".to_owned(), content(&it, "data").await),
            ("old".to_owned(), content(&it, "old").await),
            (recovered(new), content(&it, "new").await),
        ];
        revert(&mut it);
        recover(&mut it);
        leftovers_until(&it, are_gone).await;
        for (name, before) in expected {
            assert_eq!(settled(&it, &name).await.map.replicas(), 1);
            assert!(content(&it, &name).await == before, "{name}");
        }
        assert_eq!(it.metad.client.fsck().await.unwrap(), Vec::<String>::new());
    });
}

#[test]
fn an_added_replica_and_a_new_volume_are_adopted_when_the_last_server_returns() {
    run_in_dir(async |dir| {
        let mut it = Programs::new(dir);
        it.start().await;
        let data = create(&it, "data", "--replicas 2 --stride 2").await;
        copy_metad(&mut it);
        it.metad
            .stores_until(|all| all.iter().all(|store| store.report.is_some()))
            .await;
        it.ctl("volume set data --replicas 3 --wait").await;
        let new = create(&it, "new", "--replicas 3").await;
        write(&it, data, 1).await;
        write(&it, new, 2).await;
        let expected = [
            ("data".to_owned(), content(&it, "data").await),
            (recovered(new), content(&it, "new").await),
        ];
        it.stop("s3");
        revert(&mut it);
        recover(&mut it);
        leftovers_until(&it, |found| {
            found.silent.len() == 1 && !found.list.is_empty()
        })
        .await;
        let refused = it.try_ctl(&format!("store adopt {new}")).await;
        assert_eq!(refused.status.code(), Some(3), "{refused:?}");
        it.start_server(3);
        leftovers_until(&it, are_gone).await;
        for (name, before) in expected {
            assert_eq!(settled(&it, &name).await.map.replicas(), 3);
            assert!(content(&it, &name).await == before, "{name}");
        }
    });
}

/// Recovers a metad that does not know the volume `new`, while the third server is stopped.
pub(super) async fn with_pending_adoption(dir: &Path) -> Programs {
    let mut it = Programs::new(dir);
    it.start().await;
    copy_metad(&mut it);
    it.metad
        .stores_until(|all| all.iter().all(|store| store.report.is_some()))
        .await;
    create(&it, "new", "--replicas 1 --stride 3").await;
    it.stop("s3"); // the adoption waits for it
    revert(&mut it);
    recover(&mut it);
    it.metad
        .stores_until(|all| {
            all.iter()
                .filter(|store| store.pending_adoptions > 0)
                .count()
                == 2
        })
        .await;
    it
}

#[test]
fn a_store_with_leftovers_is_not_discarded_without_confirmation() {
    run_in_dir(async |dir| {
        let mut it = with_pending_adoption(dir).await;
        let has_leftovers = |store: &StoreView| {
            store.server_name == "s1" && store.report.as_ref().is_some_and(|r| r.unknown_slices > 0)
        };
        let stores = it
            .metad
            .stores_until(|all| all.iter().any(has_leftovers))
            .await;
        let id = stores.into_iter().find(has_leftovers).unwrap().id;
        let refused = it.try_ctl("server can-stop s1").await;
        let has_reason = String::from_utf8_lossy(&refused.stderr).contains("not adopted yet");
        assert!(
            refused.status.code() == Some(3) && has_reason,
            "{refused:?}"
        );
        it.stop("s1");
        let is_offline = |store: &StoreView| store.id == id && store.liveness == Liveness::Offline;
        it.metad
            .stores_until(|all| all.iter().any(is_offline))
            .await;
        for (line, code) in [
            (format!("store prepare --wipe {}", it.store(1).display()), 3),
            (
                format!("store replace {id} {}", it.path("new.img").display()),
                3,
            ),
            (format!("store give-up {id}"), 3),
            (format!("store delete-leftovers {}", VolumeId([0; 16])), 2),
        ] {
            let output = it.try_ctl(&line).await;
            let has_remedy = String::from_utf8_lossy(&output.stderr).contains("store leftovers");
            assert!(
                output.status.code() == Some(code) && has_remedy,
                "{line}: {output:?}"
            );
        }
        it.ctl(&format!("store give-up {id} --yes")).await;
    });
}

#[test]
fn the_leftovers_of_a_partial_rebuild_can_be_adopted_and_deleted() {
    run_in_dir(async |dir| {
        let mut it = Programs::new(dir);
        it.start().await;
        let striped = create(&it, "striped", "--replicas 1 --stride 3").await;
        let mirrored = create(&it, "mirrored", "--replicas 3").await;
        write(&it, striped, 1).await;
        write(&it, mirrored, 2).await;
        let before = [
            content(&it, "striped").await,
            content(&it, "mirrored").await,
        ];
        it.stop_all();
        lose_metad(&it);
        rebuild(&it, "s1.json s2.json --partial --accept-stale", 0);
        it.start().await;
        leftovers_until(&it, |found| {
            found
                .list
                .iter()
                .any(|view| view.state == LeftoverState::Unused)
        })
        .await;
        assert_eq!(
            it.json("store leftovers").await["items"]
                .as_array()
                .unwrap()
                .len(),
            2
        );
        for (line, code) in [
            (format!("store adopt {mirrored}"), 3),
            (format!("store delete-leftovers {mirrored}"), 3),
            (format!("store delete-leftovers {mirrored} --yes"), 0),
            (format!("store adopt {striped}"), 0),
            (format!("store delete-leftovers {striped} --yes"), 5),
        ] {
            let output = it.try_ctl(&line).await;
            assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        }
        leftovers_until(&it, are_gone).await;
        let is_clean =
            |store: &StoreView| store.report.as_ref().is_some_and(|r| r.unknown_slices == 0);
        it.metad.stores_until(|all| all.iter().all(is_clean)).await;
        for (volume, before) in [striped, mirrored].into_iter().zip(before) {
            settled(&it, &recovered(volume)).await;
            assert!(content(&it, &recovered(volume)).await == before);
        }
    });
}

#[test]
fn a_new_clone_keeps_its_data_although_its_snapshot_is_deleted_before_the_adoption() {
    run_in_dir(async |dir| {
        let mut it = Programs::new(dir);
        it.start().await;
        let data = create(&it, "data", "--replicas 1 --stride 1").await;
        let server = settled(&it, "data").await.slices.remove(0).server_name;
        copy_metad(&mut it);
        write(&it, data, 1).await;
        let clone = create_clone(&it, "data", "new").await;
        write(&it, clone, 2).await;
        let before = content(&it, "new").await;
        let other = if server == "s3" { 2 } else { 3 };
        it.stop(&format!("s{other}")); // the adoption waits for it
        revert(&mut it);
        recover(&mut it);
        it.ctl("volume delete data --now --with-snapshots --yes")
            .await;
        it.start_server(other);
        leftovers_until(&it, |found| {
            found.list.iter().any(|view| view.note.contains("flatten"))
        })
        .await;
        it.ctl(&format!("store adopt {clone}")).await;
        // The store removes the parent only after it has flattened the clone.
        it.metad
            .stores_until(|all| all.iter().map(|store| store.slices).sum::<u32>() == 1)
            .await;
        settled(&it, &recovered(clone)).await;
        assert!(content(&it, &recovered(clone)).await == before);
    });
}
