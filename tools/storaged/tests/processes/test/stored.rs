//! Format compatibility: the data that earlier releases stored (`tests/stored`) opens intact and remains usable.

mod contents;
mod make;
mod packed;
mod secure;
mod with_bucket;

use super::client::{Client, content};
use super::false_health::{copy_metad, recover, revert};
use contents::{Content, Contents, Stores, digest, known, recorded};
use control_api::{Filter, VolumeView};
use control_state::Phase;
use shardmap::level::Level;
use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, Lba};
use std::path::{Path, PathBuf};
use std::process::Command;
use testcluster::programs::{Programs, SERVERS};
use testcluster::{run_in_dir, until_async};

/// The compressed archive with all files of a release, in that release's directory.
const ARCHIVE: &str = "cluster.tar.xz";
/// The clusters in the archive: one was killed while a host was writing, and one was stopped cleanly. Each has a list
/// of its contents next to the archive.
const STATES: [&str; 2] = ["killed", "stopped"];
/// The snapshot streams in the archive: a full one, and an incremental one on top of it.
const EXPORTS: [(&str, &str); 2] = [("mon.ubs", "data@mon"), ("tue.ubs", "data@tue")];

/// Returns whether every replica is in sync and no storaged is working on the volume.
fn is_idle(v: &VolumeView) -> bool {
    let whole = v.slices.iter().all(|s| s.in_sync && s.confirmed);
    whole
        && v.phase == Phase::Ready
        && v.pending_snapshot.is_empty()
        && v.resilver_server.is_empty()
}

/// Returns the directories of all releases that have stored data.
fn releases() -> Vec<PathBuf> {
    let all = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/stored");
    let entries = std::fs::read_dir(all).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    let releases: Vec<PathBuf> = paths.filter(|path| path.is_dir()).collect();
    assert!(!releases.is_empty());
    releases
}

/// Unpacks parts of a release's archive into a new directory.
fn unpack(release: &Path, parts: &[&str], dir: &Path) -> PathBuf {
    unpack_archive(release, ARCHIVE, parts, dir)
}

/// Unpacks the whole archive if `parts` is empty.
fn unpack_archive(release: &Path, archive: &str, parts: &[&str], dir: &Path) -> PathBuf {
    let into = dir.join(release.file_name().unwrap());
    std::fs::create_dir(&into).unwrap();
    let mut tar = Command::new("tar");
    let tar = tar.arg("-xJf").arg(release.join(archive)).args(parts);
    let done = tar.current_dir(&into).status().unwrap();
    assert!(done.success(), "{release:?}");
    into
}

/// Runs `ubsctl store fsck` on all stores, which must be closed.
async fn check_stores(it: &Programs) {
    for number in SERVERS {
        let store = it.store(number).display().to_string();
        it.ctl(&format!("store fsck {store} --data")).await;
    }
}

/// Returns the contents of a snapshot, exported through the running stores.
async fn exported(it: &Programs, snapshot: &str) -> Vec<u8> {
    let [stream, image] = ["stream", "image"].map(|name| it.path(name));
    let (from, to) = (stream.display(), image.display());
    it.ctl(&format!("snapshot export {snapshot} --to {from}"))
        .await;
    it.ctl(&format!("snapshot import --from {from} --to {to}"))
        .await;
    let bytes = std::fs::read(&image).unwrap();
    std::fs::remove_file(stream).unwrap();
    std::fs::remove_file(image).unwrap();
    bytes
}

/// Checks that a volume remains usable: writes to old and new blocks, then checks that a new snapshot has both those
/// writes and the previous contents.
async fn check_usable(it: &Programs, volume: &Content, mut held: Vec<u8>) {
    let name = &volume.name;
    if !it
        .metad
        .one_until(name, "there", |_| true)
        .await
        .held_by
        .is_empty()
    {
        // The holder is a host that was killed.
        it.ctl(&format!("volume force-detach {name} --yes")).await;
    }
    it.metad
        .one_until(name, "fully replicated and idle", is_idle)
        .await;
    let mut host = Client::attach(&it.metad, volume.volume, &format!("for-{name}")).await;
    host.follow_snapshots();
    for lba in [0, 2, 300, 1024] {
        let range = BlockRange::new(Lba(lba), Blocks(1)).unwrap();
        host.write_range(range, 100).await;
        let at = usize::try_from(lba * u64::from(BLOCK_BYTES)).unwrap();
        held[at..][..BLOCK_BYTES as usize].copy_from_slice(&content(lba, 100));
    }
    host.flush().await;
    it.ctl(&format!("snapshot create {name}@today")).await;
    host.detach().await;
    let today = exported(it, &format!("{name}@today")).await;
    assert!(today == held, "{name}@today");
    it.ctl(&format!("snapshot compare {name}@today")).await;
}

/// Removes the clientd hosts. They no longer run, and metad would wait for their reports.
async fn remove_hosts(it: &Programs) {
    let hosts = it.metad.client.hosts(Filter::default()).await.unwrap();
    for host in hosts.list.iter().filter(|host| !host.standard) {
        it.ctl(&format!("host rm {}", host.name)).await;
    }
}

/// Finishes the upgrade of a cluster whose hosts no longer run.
async fn finish_upgrade(it: &Programs) {
    remove_hosts(it).await;
    raise_level(it).await;
}

/// Raises the cluster to the newest level with one `upgrade finish`.
async fn raise_level(it: &Programs) {
    until_async("the cluster is ready to upgrade", async || {
        let check = it.json("upgrade check").await;
        check["ready"] == true || check["level"] == Level::NEWEST.0
    })
    .await;
    assert_eq!(it.json("upgrade finish").await["level"], Level::NEWEST.0);
    it.ctl("meta fsck").await;
    until_async("every store has the checksum journal", async || {
        let mut stores = SERVERS.map(|number| it.store(number));
        stores.all(|path| store::Store::inspect(&path).unwrap().checksum_journal)
    })
    .await;
}

/// Opens one stored cluster of one of the [`releases`], verifies its contents, writes to it and upgrades it.
async fn opens_and_is_usable(release: &Path, state: &str, dir: &Path) {
    let dir = unpack(release, &[state], dir);
    let expected = recorded(&release.join(state));
    let mut it = Programs::new(&dir.join(state));
    check_stores(&it).await;
    let stores = Stores::open(&it);
    assert_eq!(stores.digests(expected.0.keys().cloned()), expected);
    let heads = expected.0.keys().filter(|of| of.generation.0 == 0);
    let heads: Vec<(&Content, Vec<u8>)> = heads.map(|of| (of, stores.read(of))).collect();
    drop(stores);

    it.start().await;
    it.ctl("meta fsck").await;
    let mut all = known(&it).await;
    all.sort();
    assert!(all.iter().eq(expected.0.keys()), "metad knows {all:#?}");
    for (of, expected) in expected.0.iter().filter(|(of, _)| of.generation.0 > 0) {
        assert_eq!(
            digest(&exported(&it, &of.name).await),
            *expected,
            "{}",
            of.name
        );
    }
    for (head, held) in heads {
        // The volume `plain` is for standard hosts.
        if head.name != "plain" {
            check_usable(&it, head, held).await;
        }
    }
    finish_upgrade(&it).await;
    it.stop_all();
    check_stores(&it).await;
    let snapshots = expected.0.into_iter().filter(|(of, _)| of.generation.0 > 0);
    let snapshots = Contents(snapshots.collect());
    let now = Stores::open(&it).digests(snapshots.0.keys().cloned());
    assert_eq!(now, snapshots, "snapshots stay as they are");
}

#[test]
fn a_killed_cluster_opens_and_remains_usable() {
    run_in_dir(async |dir| {
        for release in releases() {
            opens_and_is_usable(&release, "killed", dir).await;
        }
    });
}

#[test]
fn a_stopped_cluster_opens_and_remains_usable() {
    run_in_dir(async |dir| {
        for release in releases() {
            opens_and_is_usable(&release, "stopped", dir).await;
        }
    });
}

#[test]
fn exported_snapshots_are_imported() {
    run_in_dir(async |dir| {
        for release in releases() {
            let dir = unpack(&release, &EXPORTS.map(|(name, _)| name), dir);
            let contents = recorded(&release.join(STATES[0]));
            let it = Programs::new(&dir);
            let image = it.path("image");
            for (file, snapshot) in EXPORTS {
                let (from, to) = (it.path(file), image.display());
                it.ctl(&format!(
                    "snapshot import --from {} --to {to}",
                    from.display()
                ))
                .await;
                let of = contents.0.iter().find(|(of, _)| of.name == snapshot);
                let (_, expected) = of.unwrap();
                assert_eq!(digest(&std::fs::read(&image).unwrap()), *expected, "{file}");
            }
            std::fs::remove_file(image).unwrap();
        }
    });
}

#[test]
fn a_metad_that_is_recovered_from_before_the_upgrade_finishes_it_again() {
    run_in_dir(async |dir| {
        let oldest = releases().into_iter().min().unwrap();
        let mut it = Programs::new(&unpack(&oldest, &["stopped"], dir).join("stopped"));
        it.start().await;
        remove_hosts(&it).await;
        copy_metad(&mut it);
        raise_level(&it).await;
        // A server that has created a slice has also received the level.
        it.ctl("volume create new --size 4MiB --shard 4MiB --replicas 1 --wait")
            .await;
        SERVERS.for_each(|number| it.stop(&format!("s{number}")));
        revert(&mut it);
        recover(&mut it);
        assert_eq!(it.metad.client.cluster().await.unwrap().level, Level::FIRST);
        SERVERS.for_each(|number| it.start_server(number));
        it.metad
            .one_until("data", "verified", |v| v.unverified.is_none())
            .await;
        assert_eq!(
            it.metad.client.cluster().await.unwrap().level,
            Level::NEWEST
        );
        it.ctl("meta fsck").await;
    });
}
