//! Tests that a reverted store always opens, and that each of its volumes recovers on its own (rules B20 to B26).

use super::client::Client;
use super::false_health::{copy_metad, recover, revert};
use super::rebuild::{content, create, recovered, settled, write};
use control_api::{LeftoverState, StoreHealth, StoreView, VolumeView};
use control_health::held_slices::in_state;
use control_state::HoldState;
use std::path::Path;
use store::{PrepareOptions, Store};
use testcluster::programs::Programs;
use testcluster::{run_in_dir, until_async};

async fn start(dir: &Path) -> Programs {
    let mut it = Programs::new(dir);
    it.start().await;
    it
}

async fn servers_of(it: &Programs, name: &str) -> Vec<u16> {
    let slices = settled(it, name).await.slices;
    slices
        .iter()
        .map(|it| it.server.0.try_into().unwrap())
        .collect()
}

fn stop(it: &mut Programs, servers: &[u16]) {
    servers
        .iter()
        .for_each(|number| it.stop(&format!("s{number}")));
}

/// Returns when each store has opened again, so that its image is outdated.
async fn take_images(it: &mut Programs, servers: &[u16]) {
    for &number in servers {
        let index = usize::from(number) - 1;
        stop(it, &[number]);
        let before = it.metad.stores_until(|_| true).await[index].open_id;
        std::fs::copy(it.store(number), it.store(number).with_extension("old")).unwrap();
        it.start_server(number);
        it.metad
            .stores_until(|all| all[index].open_id != before && is_open(&all[index]))
            .await;
    }
}

fn is_open(store: &StoreView) -> bool {
    store
        .report
        .as_ref()
        .is_some_and(|it| it.health == StoreHealth::Online)
}

/// Starts stopped servers on their images.
fn start_on_images(it: &mut Programs, servers: &[u16]) {
    for &number in servers {
        std::fs::rename(it.store(number).with_extension("old"), it.store(number)).unwrap();
        it.start_server(number);
    }
}

async fn until_held(it: &Programs, name: &str, state: HoldState) {
    let is_reached = |v: &VolumeView| in_state(v, state).next().is_some();
    it.metad
        .one_until(name, &format!("{state:?}"), is_reached)
        .await;
}

pub(super) async fn output(it: &Programs, command: &str) -> (i32, String) {
    let output = it.try_ctl(command).await;
    let text = String::from_utf8([output.stdout, output.stderr].concat());
    (output.status.code().unwrap(), text.unwrap())
}

/// Accepts the old data of a volume, and returns it.
async fn accept(it: &Programs, name: &str) -> Vec<u8> {
    until_held(it, name, HoldState::Kept).await;
    let command = format!("volume accept-reverted {name}");
    let (_, explained) = output(it, &format!("volume explain {name}")).await;
    assert!(explained.contains(&command), "{explained}");
    it.metad
        .one_until(name, "verified", |v| v.unverified.is_none())
        .await;
    it.ctl(&format!("{command} --yes")).await;
    content(it, name).await
}

#[test]
fn a_volume_that_waits_for_an_offline_store_does_not_block_the_others() {
    run_in_dir(async |dir| {
        let mut it = start(dir).await;
        let pair = create(&it, "pair", "--replicas 2 --stride 2").await;
        let triple = create(&it, "triple", "--replicas 3").await;
        let servers = servers_of(&it, "pair").await;
        write(&it, pair, 1).await;
        let old = content(&it, "pair").await;
        take_images(&mut it, &servers[..1]).await;
        write(&it, pair, 2).await;
        write(&it, triple, 3).await;
        let new = content(&it, "triple").await;
        stop(&mut it, &servers);
        start_on_images(&mut it, &servers[..1]);
        until_held(&it, "pair", HoldState::NewerCopy).await;
        let is_decided = |v: &VolumeView| v.slices.iter().all(|s| s.hold.is_none());
        it.metad.one_until("triple", "decided", is_decided).await;

        let declare_lost = format!("store give-up store-{}", servers[1]);
        let is_lost = |s: &StoreView| s.liveness == control_api::Liveness::Offline;
        it.metad.stores_until(|all| all.iter().any(is_lost)).await;
        let (_, explained) = output(&it, "volume explain pair").await;
        assert!(explained.contains(&declare_lost), "{explained}");
        assert_eq!(output(&it, &declare_lost).await.0, 3);
        it.ctl(&format!("{declare_lost} --yes")).await;
        until_held(&it, "pair", HoldState::Kept).await;
        let is_reported = async || {
            output(&it, "doctor --cluster-only")
                .await
                .1
                .contains("had the last copy")
        };
        assert!(is_reported().await);
        assert!(accept(&it, "pair").await == old);
        assert!(!is_reported().await);
        assert!(content(&it, "triple").await == new);
    });
}

#[test]
fn a_wide_volume_recovers_after_a_revert_of_all_or_most_stores() {
    for servers in [&[1, 2, 3][..], &[1, 2]] {
        run_in_dir(async |dir| {
            let mut it = start(dir).await;
            let wide = create(&it, "wide", "--replicas 2 --stride 3").await;
            write(&it, wide, 1).await;
            it.ctl("snapshot create wide@old").await;
            let old = content(&it, "wide@old").await;
            take_images(&mut it, servers).await;
            write(&it, wide, 2).await;
            it.ctl("snapshot create wide@lost").await;
            let new = content(&it, "wide@lost").await;
            settled(&it, "wide").await;
            stop(&mut it, servers);
            start_on_images(&mut it, servers);
            let is_waiting =
                |v: &VolumeView| in_state(v, HoldState::Operator).count() == servers.len() - 1;
            it.metad
                .one_until("wide", "waiting for the operator", is_waiting)
                .await;
            let (code, text) = output(&it, "volume accept-reverted wide").await;
            assert!(code == 3 && text.contains("deleted: lost."), "{text}");
            assert!(text.contains("can replace newer data"), "{text}");
            it.ctl("volume accept-reverted wide --yes").await;
            settled(&it, "wide").await;
            it.ctl("snapshot create wide@end").await;
            it.ctl("snapshot compare wide@end").await;
            assert!(content(&it, "wide@old").await == old);
            let end = content(&it, "wide@end").await;
            for ((end, old), new) in end.chunks(4096).zip(old.chunks(4096)).zip(new.chunks(4096)) {
                assert!(end == old || end == new && servers.len() < 3);
            }
        });
    }
}

#[test]
fn the_only_replica_of_a_clone_survives_whether_or_not_it_was_flattened_since() {
    for is_flattened in [false, true] {
        run_in_dir(async |dir| {
            let mut it = start(dir).await;
            let parent = create(&it, "parent", "--replicas 3").await;
            write(&it, parent, 1).await;
            it.ctl("snapshot create parent@base").await;
            it.ctl("snapshot clone parent@base deleted").await;
            it.ctl("snapshot clone parent@base clone").await;
            let clone = settled(&it, "clone").await.id;
            it.ctl("volume set clone --replicas 1 --min-in-sync 1 --wait")
                .await;
            write(&it, clone, 2).await;
            let (old, servers) = (content(&it, "clone").await, servers_of(&it, "clone").await);
            take_images(&mut it, &servers).await;
            it.ctl("volume delete deleted --now --yes --wait").await;
            if is_flattened {
                it.ctl("volume flatten clone --wait").await;
            }
            write(&it, parent, 3).await;
            let new = content(&it, "parent").await;
            stop(&mut it, &servers);
            start_on_images(&mut it, &servers);
            assert!(accept(&it, "clone").await == old);
            assert!(content(&it, "parent").await == new);
            if !is_flattened {
                until_held(&it, "parent", HoldState::Clones).await;
                it.ctl("volume flatten clone --wait").await;
            }
            settled(&it, "parent").await;
            it.ctl("snapshot create parent@end").await;
            it.ctl("snapshot compare parent@end").await;
            assert!(content(&it, "clone").await == old);
        });
    }
}

#[test]
fn an_image_does_not_overwrite_a_replica_that_has_left_since() {
    for accepts_image in [false, true] {
        run_in_dir(async |dir| {
            let mut it = start(dir).await;
            let pair = create(&it, "pair", "--replicas 2 --stride 2").await;
            write(&it, pair, 1).await;
            let (old, servers) = (content(&it, "pair").await, servers_of(&it, "pair").await);
            take_images(&mut it, &servers[..1]).await;
            write(&it, pair, 2).await;
            let newer = content(&it, "pair").await;
            settled(&it, "pair").await;
            stop(&mut it, &servers[1..]);
            write(&it, pair, 3).await;
            stop(&mut it, &servers[..1]);
            start_on_images(&mut it, &servers[..1]);
            until_held(&it, "pair", HoldState::Operator).await;
            let is_offline = |s: &StoreView| s.liveness == control_api::Liveness::Offline;
            it.metad
                .stores_until(|all| all.iter().any(is_offline))
                .await;
            let (code, text) = output(&it, "volume accept-stale pair --yes").await;
            assert!(code == 1 && text.contains("may have the newest"), "{text}");
            it.start_server(servers[1]);
            // A replica is online only after its server has reported the store.
            let are_online = |v: &VolumeView| {
                v.slices
                    .iter()
                    .all(|s| s.liveness == control_api::Liveness::Online)
            };
            it.metad.one_until("pair", "online", are_online).await;
            let (code, text) = output(&it, "volume accept-reverted pair").await;
            assert!(code == 3 && text.contains("accept-stale pair"), "{text}");
            let (verb, expected) = match accepts_image {
                true => ("accept-reverted", old),
                false => ("accept-stale", newer),
            };
            it.ctl(&format!("volume {verb} pair --yes")).await;
            settled(&it, "pair").await;
            assert!(content(&it, "pair").await == expected);
            let (_, text) = output(&it, "volume accept-stale pair --yes --json").await;
            let repeated: serde_json::Value = serde_json::from_str(&text).unwrap();
            assert_eq!(repeated["changed"], false);
            it.ctl("snapshot create pair@end").await;
            it.ctl("snapshot compare pair@end").await;
        });
    }
}

#[test]
fn an_image_wins_against_a_replaced_disk() {
    run_in_dir(async |dir| {
        let mut it = start(dir).await;
        let pair = create(&it, "pair", "--replicas 2 --stride 2").await;
        write(&it, pair, 1).await;
        let (old, servers) = (content(&it, "pair").await, servers_of(&it, "pair").await);
        take_images(&mut it, &servers[..1]).await;
        drop(Client::attach(&it.metad, pair, "dead").await);
        stop(&mut it, &servers);
        let path = it.store(servers[1]);
        let was = Store::inspect(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        let options = PrepareOptions {
            size_bytes: Some(was.device_bytes),
            ..PrepareOptions::new(was.cluster, was.store)
        };
        Store::prepare(&path, &options).unwrap();
        it.start_server(servers[1]);
        start_on_images(&mut it, &servers[..1]);
        until_held(&it, "pair", HoldState::Kept).await;
        it.metad.client.force_detach(pair).await.unwrap();
        assert!(accept(&it, "pair").await == old);
        settled(&it, "pair").await;
    });
}

#[test]
fn a_revert_survives_two_restores_of_metad_and_a_lost_growth() {
    run_in_dir(async |dir| {
        let mut it = start(dir).await;
        let pair = create(&it, "pair", "--replicas 2 --stride 2").await;
        write(&it, pair, 1).await;
        let servers = servers_of(&it, "pair").await;
        take_images(&mut it, &servers[..1]).await;
        it.ctl("host rm h1").await; // a verification would wait for its report
        copy_metad(&mut it);
        it.ctl("volume grow pair --size 16MiB --wait").await;
        write(&it, pair, 2).await;
        write(&it, pair, 1500).await; // this reaches beyond the old size
        let new = content(&it, "pair").await;
        stop(&mut it, &servers);
        revert(&mut it);
        recover(&mut it);
        it.serving(6 - servers[0] - servers[1]).await;
        copy_metad(&mut it);
        start_on_images(&mut it, &servers[..1]);
        let index = usize::from(servers[0]) - 1;
        it.metad.stores_until(|all| is_open(&all[index])).await;
        stop(&mut it, &servers[..1]);
        revert(&mut it);
        recover(&mut it);
        servers.iter().for_each(|number| it.start_server(*number));
        settled(&it, "pair").await;
        assert!(content(&it, "pair").await == new);
        it.ctl("snapshot create pair@end").await;
        it.ctl("snapshot compare pair@end").await;
    });
}

#[test]
fn a_volume_that_a_restored_metad_does_not_know_can_be_adopted_from_an_image() {
    run_in_dir(async |dir| {
        let mut it = start(dir).await;
        copy_metad(&mut it);
        it.metad.stores_until(|all| all.iter().all(is_open)).await;
        let new = create(&it, "new", "--replicas 1 --stride 1").await;
        write(&it, new, 1).await;
        let (old, servers) = (content(&it, "new").await, servers_of(&it, "new").await);
        take_images(&mut it, &servers).await;
        write(&it, new, 2).await;
        stop(&mut it, &servers);
        revert(&mut it);
        recover(&mut it);
        start_on_images(&mut it, &servers);
        until_async("the leftover waits for the operator", async || {
            let found = it.metad.client.leftovers(None).await;
            found.is_ok_and(|it| it.list.iter().any(|it| it.state == LeftoverState::Blocked))
        })
        .await;
        assert_eq!(output(&it, &format!("store adopt {new}")).await.0, 3);
        it.ctl(&format!("store adopt {new} --accept-stale")).await;
        assert!(accept(&it, &recovered(new)).await == old);
    });
}
