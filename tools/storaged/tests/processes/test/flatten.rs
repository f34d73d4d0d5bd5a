//! Tests `ubsctl volume flatten` on three storage servers: under writes, with a store that is offline or blank, in a
//! chain of clones that is longer than the depth limit, and with a metad that is restored from before the flatten.

use super::client::Client;
use super::clones::{CLONE, with_clone, write};
use super::offline_resilver::{CHUNKS, Cluster, VOLUME, check_chunks};
use super::rebuild::{content, settled};
use control_api::{StoreView, VolumeView};
use shardmap::units::{Generation, ReplicaId, VolumeId};
use std::collections::BTreeMap;
use testcluster::programs::Programs;
use testcluster::run_in_dir;

/// Runs `ubsctl`, expects this exit code, and returns all its output.
async fn ctl(it: &Cluster, line: &str, code: i32) -> String {
    let args: Vec<&str> = line.split(' ').collect();
    let output = it.metad.ubsctl(&args).await.unwrap();
    assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

/// Waits until each store has one slice left, stops the servers, and checks the generations of that slice.
async fn check_alone(it: &mut Cluster, volume: VolumeId, all: &[(u32, &BTreeMap<u64, u64>)]) {
    let is_alone = |stores: &[StoreView]| stores.iter().all(|store| store.slices == 1);
    it.metad.stores_until(is_alone).await;
    for (number, examined) in it.stop() {
        let slices: Vec<_> = examined.slices().collect();
        let [slice] = &slices[..] else {
            panic!("{slices:?}")
        };
        assert_eq!((slice.spec.volume, slice.spec.parent), (volume, None));
        assert!(!slice.incomplete, "store {number}");
        for (generation, written) in all {
            check_chunks(&examined, slice.spec.nsid, (number, *generation), written);
        }
    }
}

#[test]
fn a_clone_is_flattened_under_writes_and_outlives_its_source() {
    run_in_dir(async |dir| {
        let mut it = with_clone(dir).await;
        let mut cloned = it.written.clone();
        let mut host = Client::attach(&it.metad, CLONE, "h2").await;
        write(&mut host, &mut cloned, (0..CHUNKS).step_by(5), 2).await;
        host.detach().await;
        ctl(&it, "snapshot create c@own", 0).await;
        let snapshot = cloned.clone();
        let refused = ctl(&it, "volume delete v --with-snapshots --yes", 3).await;
        assert!(refused.contains("volume flatten c"), "{refused}");

        let mut host = Client::attach(&it.metad, CLONE, "h3").await;
        let flatten = it.metad.ubsctl(&["volume", "flatten", "c", "--wait"]);
        for version in 3.. {
            let chunks = (version % 7..CHUNKS).step_by(7);
            write(&mut host, &mut cloned, chunks, version).await;
            if flatten.is_finished() {
                break; // at the latest when the timeout of ubsctl expires
            }
        }
        let output = flatten.await.unwrap();
        assert!(output.status.success(), "{output:?}");
        host.detach().await;
        let again = ctl(&it, "volume flatten c --wait", 0).await;
        assert!(again.contains("is not a clone"), "{again}");
        ctl(&it, "volume delete v --with-snapshots --yes", 0).await;
        check_alone(&mut it, CLONE, &[(0, &cloned), (1, &snapshot)]).await;
    });
}

/// Store 3 returns with a slice that still has its parent, and store 2 returns blank.
#[test]
fn stores_that_missed_a_flatten_get_all_data_after_the_source_is_deleted() {
    run_in_dir(async |dir| {
        let mut it = with_clone(dir).await;
        let mut cloned = it.written.clone();
        let mut host = Client::attach(&it.metad, CLONE, "h2").await;
        it.kill(3);
        write(&mut host, &mut cloned, 4..12, 2).await;
        let metad = it.metad.client.clone();
        metad.delete_snapshot(VOLUME, Generation(1)).await.unwrap();
        host.meanwhile(ctl(&it, "volume flatten c --wait", 0)).await;
        metad.delete_volume(VOLUME, false).await.unwrap();
        it.start(3);
        host.resilvered(ReplicaId(3)).await;
        it.kill(2);
        write(&mut host, &mut cloned, 20..24, 3).await;
        it.blank(2);
        it.start(2);
        host.resilvered(ReplicaId(2)).await;
        host.detach().await;
        check_alone(&mut it, CLONE, &[(0, &cloned)]).await;
    });
}

#[test]
fn a_flatten_waits_for_an_offline_store_and_explains_that() {
    run_in_dir(async |dir| {
        let mut it = with_clone(dir).await;
        it.kill(3);
        ctl(&it, "volume flatten c", 0).await;
        let is_stalled = |v: &VolumeView| {
            let flatten = v.flatten.as_ref().expect("it cannot end");
            flatten.replicas_done == 2
                && flatten.copied_bytes == 32 << 20
                && !flatten.problem.is_empty()
        };
        it.metad.one_until("c", "stalled", is_stalled).await;
        let output = it.metad.ubsctl(&["volume", "explain", "c"]).await.unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(
            text.contains("2 of 3 stores finished") && text.contains("flatten is stalled"),
            "{text}"
        );
        let status = it.metad.ubsctl(&["status"]).await.unwrap();
        let status = String::from_utf8(status.stdout).unwrap();
        assert!(status.contains("its flatten is stalled"), "{status}");
        it.start(3);
        ctl(&it, "volume flatten c --wait", 0).await;
    });
}

#[test]
fn a_chain_of_ten_clones_is_possible_with_a_flatten() {
    run_in_dir(async |dir| {
        let mut it = with_clone(dir).await;
        ctl(&it, "cluster limits --overcommit-percent 1000", 0).await;
        let mut cloned = it.written.clone();
        let (mut names, mut id) = (vec!["v".to_owned(), "c".to_owned()], CLONE);
        for depth in 2..=10 {
            let last = names.last().unwrap().clone();
            let mut host = Client::attach(&it.metad, id, &format!("h{depth}")).await;
            write(&mut host, &mut cloned, (depth..CHUNKS).step_by(50), depth).await;
            host.detach().await;
            ctl(&it, &format!("snapshot create {last}@s"), 0).await;
            let clone = format!("snapshot clone {last}@s c{depth} --wait");
            if depth == 9 {
                let refused = it.metad.ubsctl(&clone.split(' ').collect::<Vec<_>>());
                let refused = String::from_utf8(refused.await.unwrap().stderr).unwrap();
                assert!(refused.contains("volume flatten c8"), "{refused}");
                ctl(&it, "volume flatten c5 --wait", 0).await;
            }
            ctl(&it, &clone, 0).await;
            names.push(format!("c{depth}"));
            let view = it
                .metad
                .one_until(&format!("c{depth}"), "listed", |_| true)
                .await;
            let expected = if depth < 9 { depth } else { depth - 5 };
            assert_eq!(u64::from(view.clone_depth), expected);
            id = view.id;
        }
        ctl(&it, "volume flatten c10 --wait", 0).await;
        let others = names[..10].join(" ");
        ctl(
            &it,
            &format!("volume delete {others} --with-snapshots --yes"),
            0,
        )
        .await;
        check_alone(&mut it, id, &[(0, &cloned)]).await;
    });
}

/// The snapshot of clone `a` still exists after the flatten, and that of clone `b` does not.
#[test]
fn a_metad_that_is_restored_from_before_a_flatten_keeps_the_volume() {
    run_in_dir(async |dir| {
        let mut it = Programs::new(dir);
        it.write_bucket_file("site", it.start_s3_server(), None);
        it.metad_bucket = Some("site");
        it.start().await;
        let data: Vec<u8> = (1..=251).cycle().take(8 << 20).collect();
        std::fs::write(it.path("image"), &data).unwrap();
        it.ctl(&format!(
            "volume import v --from {}",
            it.path("image").display()
        ))
        .await;
        for name in ["a", "b"] {
            it.ctl(&format!("snapshot create v@{name}")).await;
            it.ctl(&format!("snapshot clone v@{name} {name} --wait"))
                .await;
        }
        it.wait_for_metadata_backup().await;
        it.stop("metad");
        it.metad_bucket = None;
        it.start_metad();
        it.ctl("volume flatten a --wait").await;
        it.ctl("volume flatten b --wait").await;
        it.ctl("snapshot rm v@b --yes").await;
        it.ctl("snapshot create v@later").await;
        it.stop_all();

        std::fs::remove_dir_all(it.path("metad")).unwrap();
        it.metad_bucket = Some("site");
        it.restore_metad();
        it.start().await;
        assert_eq!(settled(&it, "v").await.snapshots, 2);
        for name in ["a", "b"] {
            it.metad
                .one_until(name, "independent", |v| v.clone_of.is_empty())
                .await;
            settled(&it, name).await;
        }
        it.ctl("volume delete v --with-snapshots --yes").await;
        for name in ["a", "b"] {
            assert!(content(&it, name).await == data, "{name}");
        }
    });
}
