//! Tests `ubs-rescue inventory` and `metad --rebuild` against real daemons, after metad has lost all its data.

use super::client::Client;
use control_api::{Filter, Liveness, StoreView, VolumeView};
use control_health::assessment::{Health, assess};
use control_state::{Command as MetadCommand, Content, VolumeChange};
use shardmap::units::{BlockRange, Blocks, Lba, ReplicaId, VolumeId};
use std::process::{Command, Output};
use store::OfflineStore;
use testcluster::programs::{Programs, SERVERS};
use testcluster::{program, run_in_dir};

/// Runs a program in the cluster's directory, and checks its exit code.
pub(super) fn execute(it: &Programs, name: &str, arguments: &str, code: i32) -> Output {
    let mut command = Command::new(program(name));
    command.current_dir(it.path("")).args(arguments.split(' '));
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{arguments}: {output:?}");
    output
}

pub(super) fn text_of(output: Output) -> String {
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

/// Deletes the data of the stopped metad, and takes the inventories of the stopped servers.
pub(super) fn lose_metad(it: &Programs) {
    std::fs::remove_dir_all(it.path("metad")).unwrap();
    for number in SERVERS {
        let before = std::fs::read(it.store(number)).unwrap();
        let arguments = format!("inventory --config s{number}.toml");
        let inventory = execute(it, "ubs-rescue", &arguments, 0).stdout;
        std::fs::write(it.path(&format!("s{number}.json")), inventory).unwrap();
        assert!(std::fs::read(it.store(number)).unwrap() == before);
    }
}

pub(super) fn rebuild(it: &Programs, arguments: &str, code: i32) -> String {
    let arguments = format!("--config metad.toml --rebuild {arguments}");
    text_of(execute(it, "metad", &arguments, code))
}

/// Stops the first server, and waits until the leader has noticed.
async fn stop_first(it: &mut Programs) {
    it.stop("s1");
    let is_down = |all: &[StoreView]| all[0].liveness != Liveness::Online;
    it.metad.stores_until(is_down).await;
}

/// Starts the first server again, and waits until its store can get new slices.
async fn start_first(it: &mut Programs) {
    it.start_server(1);
    let is_up = |all: &[StoreView]| all[0].liveness == Liveness::Online && all[0].report.is_some();
    it.metad.stores_until(is_up).await;
}

pub(super) async fn create(it: &Programs, name: &str, options: &str) -> VolumeId {
    it.ctl(&format!(
        "volume create {name} --size 12MiB --shard 4MiB {options}"
    ))
    .await;
    let is_created = |v: &VolumeView| v.slices.iter().all(|slice| slice.confirmed);
    it.metad.one_until(name, "created", is_created).await;
    settled(it, name).await.id
}

pub(super) async fn settled(it: &Programs, name: &str) -> VolumeView {
    let is_settled = |v: &VolumeView| {
        assess(v).is_some_and(|it| it.health() == Health::Healthy)
            && v.unverified.is_none()
            && v.resilver_server.is_empty()
            && v.slices.iter().all(|slice| slice.in_sync)
    };
    it.metad.one_until(name, "healthy", is_settled).await
}

/// Writes to each shard of a volume. `version` is unique within a test.
pub(super) async fn write(it: &Programs, volume: VolumeId, version: u64) {
    let mut client = Client::attach(&it.metad, volume, &format!("h{version}")).await;
    for lba in [0, 1024, 2048]
        .into_iter()
        .flat_map(|at| [at, at + version])
    {
        let range = BlockRange::new(Lba(lba), Blocks(1)).unwrap();
        client.write_range(range, version).await;
    }
    client.flush().await;
    client.detach().await;
}

pub(super) async fn content(it: &Programs, name: &str) -> Vec<u8> {
    let output = it.try_ctl(&format!("volume export {name} --to -")).await;
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{name}: {message}");
    assert!(output.stdout.iter().any(|byte| *byte != 0), "{name}");
    output.stdout
}

pub(super) fn recovered(volume: VolumeId) -> String {
    format!("recovered-{volume}")
}

/// Creates a volume that has moved to another store, and one that was widened and given a second replica.
async fn moved_and_widened(it: &Programs) -> [VolumeId; 2] {
    let moved = create(it, "moved", "--replicas 1 --stride 1").await;
    write(it, moved, 1).await;
    let from = settled(it, "moved").await.slices[0].store;
    let to = ReplicaId(from.0 % 3 + 1);
    let (volume, change) = (moved, VolumeChange::Move { from, to });
    let command = MetadCommand::ChangeVolume { volume, change };
    it.metad.client.command(command).await.unwrap();
    let has_moved = |v: &VolumeView| v.slices.len() == 1 && v.slices[0].store == to;
    it.metad.one_until("moved", "moved", has_moved).await;
    write(it, moved, 2).await;

    let wide = create(it, "wide", "--replicas 1 --stride 1").await;
    write(it, wide, 3).await;
    it.ctl("volume set wide --stride 3 --replicas 2 --wait")
        .await;
    write(it, wide, 4).await;
    [moved, wide]
}

/// Checks that a store has this content of a volume with one slice there.
fn check_replica(it: &Programs, number: u16, volume: VolumeId, expected: &[u8]) {
    let store = OfflineStore::open(&it.store(number)).unwrap();
    let slice = store.slices().find(|s| s.spec.volume == volume).unwrap();
    let mut found = vec![0; 4096];
    for (lba, block) in (0..).zip(expected.chunks(4096)) {
        let range = BlockRange::new(Lba(lba), Blocks(1)).unwrap();
        store.read(slice.spec.nsid, range, &mut found).unwrap();
        assert!(found == block, "block {lba} on store {number}");
    }
}

#[test]
fn a_rebuilt_cluster_has_all_data_and_works_normally() {
    run_in_dir(async |dir| {
        let mut it = Programs::new(dir);
        it.start().await;
        let [moved, wide] = moved_and_widened(&it).await;
        let data = create(&it, "data", "--replicas 3").await;
        write(&it, data, 5).await;
        it.ctl("snapshot create data@first").await;
        it.ctl("snapshot clone data@first copy").await;
        let copy = settled(&it, "copy").await.id;
        let mut expected = vec![
            (recovered(moved), content(&it, "moved").await),
            (recovered(wide), content(&it, "wide").await),
            (
                recovered(data) + "@restored-1",
                content(&it, "data@first").await,
            ),
        ];
        // The first server misses the last writes.
        it.kill("s1");
        write(&it, data, 6).await;
        write(&it, copy, 7).await;
        let [of_data, of_copy] = [content(&it, "data").await, content(&it, "copy").await];
        expected.push((recovered(data), of_data.clone()));
        expected.push((recovered(copy), of_copy.clone()));
        ["metad", "s2", "s3"]
            .into_iter()
            .for_each(|name| it.kill(name));

        lose_metad(&it);
        let stale = rebuild(&it, "s1.json --dry-run", 1);
        assert!(
            stale.contains(&format!("  {data} (slices that stay")),
            "{stale}"
        );
        let report = rebuild(&it, "s3.json s1.json s2.json", 0);
        assert!(report.contains("volumes recovered: 4"), "{report}");
        assert_eq!(
            report.matches("slices in sync: 2, stale: 1").count(),
            2,
            "{report}"
        );
        it.start().await;
        for (volume, replicas, stride) in [(moved, 1, 1), (wide, 2, 3), (data, 3, 3), (copy, 3, 3)]
        {
            let view = settled(&it, &recovered(volume)).await;
            assert_eq!((view.map.replicas(), view.map.stride()), (replicas, stride));
            assert_eq!(view.content, Content::Unknown);
        }
        for (name, before) in &expected {
            assert!(content(&it, name).await == *before, "{name}");
        }
        stop_first(&mut it).await;
        check_replica(&it, 1, data, &of_data);
        check_replica(&it, 1, copy, &of_copy);
        start_first(&mut it).await;

        let new = create(&it, "new", "--replicas 3").await;
        for (volume, version) in [moved, wide, data, copy, new].into_iter().zip(10..) {
            write(&it, volume, version).await;
            let written = content(&it, &volume.to_string()).await;
            assert!(written[..4096] == super::client::content(0, version));
        }
        assert_eq!(it.metad.client.fsck().await.unwrap(), Vec::<String>::new());
    });
}

#[test]
fn a_volume_that_was_left_out_keeps_its_slices_for_a_second_rebuild() {
    run_in_dir(async |dir| {
        let mut it = Programs::new(dir);
        it.start().await;
        let striped = create(&it, "striped", "--replicas 1 --stride 3").await;
        let mirrored = create(&it, "mirrored", "--replicas 3").await;
        write(&it, striped, 1).await;
        write(&it, mirrored, 2).await;
        let before = content(&it, "striped").await;
        it.stop_all();

        lose_metad(&it);
        let refused = rebuild(&it, "s1.json s2.json", 1);
        assert!(refused.contains("has no inventory"), "{refused}");
        let report = rebuild(&it, "s1.json s2.json --partial --accept-stale", 0);
        assert!(
            report.contains(&format!("left out: 1\n  {striped}")),
            "{report}"
        );
        // The third server returns after all, and gets a new replica beside its old one.
        it.start().await;
        let view = settled(&it, &recovered(mirrored)).await;
        assert_eq!(view.map.replicas(), 3);
        write(&it, mirrored, 3).await;
        let newer = content(&it, &recovered(mirrored)).await;
        let unknown = |s: &StoreView| s.report.as_ref().map_or(0, |r| r.unknown_slices);
        it.metad
            .stores_until(|all| all.iter().map(unknown).eq([1, 1, 2]))
            .await;
        it.stop_all();

        lose_metad(&it);
        rebuild(&it, "s1.json s2.json s3.json", 0);
        it.start().await;
        for (volume, expected) in [(striped, before), (mirrored, newer)] {
            settled(&it, &recovered(volume)).await;
            assert!(content(&it, &recovered(volume)).await == expected);
        }
        let volumes = it.metad.client.volumes(Filter::default()).await.unwrap();
        assert_eq!(volumes.list.len(), 2);
    });
}

#[test]
fn an_inventory_refuses_running_reverted_foreign_and_missing_disks() {
    run_in_dir(async |dir| {
        let mut it = Programs::new(dir);
        it.start().await;
        let refused = |it: &Programs, more: &str, code: i32, part: &str| {
            let output = execute(
                it,
                "ubs-rescue",
                &format!("inventory --config s1.toml{more}"),
                code,
            );
            assert!(output.stdout.is_empty());
            let message = text_of(output);
            assert!(message.contains(part), "{message}");
        };
        refused(&it, "", 3, "s1.img");
        stop_first(&mut it).await;
        let image = std::fs::read(it.store(1)).unwrap();
        start_first(&mut it).await;
        create(&it, "v", "--replicas 3").await;
        it.stop_all();

        let identity = std::fs::read_to_string(it.path("s1/identity.toml")).unwrap();
        let other = format!("uuid = \"{0}\"\ncluster = \"{0}\"\n", VolumeId([1; 16]));
        std::fs::write(it.path("s1/identity.toml"), other).unwrap();
        refused(&it, "", 3, "s1.img belongs to cluster");
        std::fs::remove_file(it.path("s1/identity.toml")).unwrap();
        refused(&it, "", 5, "start storaged once");
        std::fs::write(it.path("s1/identity.toml"), identity).unwrap();
        std::fs::write(it.store(1), image).unwrap();
        refused(&it, "", 3, "s1.img was reverted");
        std::fs::remove_file(it.store(1)).unwrap();
        refused(&it, "", 3, "--exclude");
        refused(&it, " --exclude other.img", 2, "names no store");
        let config = std::fs::read_to_string(it.path("s1.toml")).unwrap();
        std::fs::write(
            it.path("s1.toml"),
            format!("{config}[[server]]\nname = \"s1\"\n"),
        )
        .unwrap();
        refused(&it, "", 2, "--print-config");
        std::fs::write(it.path("s1.toml"), config).unwrap();

        let arguments = format!(
            "inventory --config s1.toml --exclude {}",
            it.store(1).display()
        );
        let inventory = execute(&it, "ubs-rescue", &arguments, 0).stdout;
        std::fs::write(it.path("s1.json"), inventory).unwrap();
        let report = rebuild(&it, "s1.json --dry-run", 1);
        assert!(report.contains("s1.img on s1 was excluded"), "{report}");
    });
}
