//! Generates the cluster with packed snapshots, for `tests/stored/make.sh VERSION`. The expected digests are computed
//! from what the test writes, not from what the programs return.

use super::super::super::client::content;
use super::super::super::healing::{corrupt, flipped};
use super::super::super::rebuild::execute;
use super::super::super::secure_cluster::{self, SecureCluster};
use super::super::super::unfinished::{kill_writer, spawn};
use super::super::super::unreadable_blocks::{LOST, fails, lists_the_block};
use super::super::contents::digest;
use super::super::make::{crash_under_writes, empty_directory, idle, output_directory, pack};
use super::{
    ACKNOWLEDGED, ARCHIVE, BLOCK, BUCKET, BUCKET_KEY, CHANGED_EXTENTS, DIGESTS, POOL,
    RESERVED_BYTES, SNAPSHOTS, SNAPSHOTS_BEFORE_STOP, SPARSE_PARTS, STOPPED_STORE, STREAM,
    VOLUME_BLOCKS, configure, load, run_io, run_qemu_io, snapshot_writes, sparse_write, view,
};
use control_api::{Filter, StoreView};
use shardmap::units::EXTENT_BYTES;
use std::collections::BTreeSet;
use std::io::Write as _;
use std::ops::RangeInclusive;
use std::path::Path;
use std::process::Command;
use store::core::format::entry::Entry;
use store::core::format::geometry::{JOURNAL_OFFSET, SUPERBLOCK_OFFSETS};
use store::core::format::superblock::Superblock;
use store::core::format::{journal, overflow};
use testcluster::programs::{HOST, OBJECTS, Programs, SERVERS};
use testcluster::{run_in_dir, until_async};

/// The path is recorded in the stored data, so it must be a generic one.
const DIRECTORY: &str = "/var/tmp/ublkstor-stored-packed";
/// More writes would start a checkpoint, which empties the journal.
const WRITES_BEFORE_CRASH: usize = 24;

async fn create(it: &Programs, name: &str, options: &str) {
    it.ctl(&format!("volume create {name} --pool {POOL} {options}"))
        .await;
    idle(it, name).await;
}

/// Writes the block [`LOST`] of a new volume with one replica, and the block before it. Returns the volume's blocks.
async fn single_replica(cluster: &SecureCluster, name: &str, server: &str) -> Vec<[u8; BLOCK]> {
    let it = &cluster.programs;
    create(
        it,
        name,
        &format!("--size 4MiB --shard 4MiB --replicas 1 --server {server} --iops-max 5000"),
    )
    .await;
    let mut blocks = vec![[0; BLOCK]; VOLUME_BLOCKS];
    for lba in [LOST, LOST - 1] {
        blocks[usize::try_from(lba).unwrap()] = content(lba, 1);
        std::fs::write(it.path("block"), content(lba, 1)).unwrap();
        let write = format!("write -s {DIRECTORY}/block {} {BLOCK}", lba * 4096);
        run_qemu_io(cluster, name, vec![write]).await;
    }
    blocks
}

/// Changes a recently written block during a crash, so that the store guesses it. Returns the volume's digest.
async fn guessed_block(cluster: &mut SecureCluster) -> u128 {
    let mut blocks = single_replica(cluster, "guessed", "s3").await;
    for name in [HOST, "metad", "s1", "s2", "s3"] {
        cluster.programs.kill(name);
    }
    corrupt(Path::new(DIRECTORY), 3, (LOST, 1), &flipped(LOST, 1));
    blocks[usize::try_from(LOST).unwrap()] = flipped(LOST, 1);
    cluster.start().await;
    let it = &cluster.programs;
    it.ctl("volume detach guessed --wait").await;
    it.metad
        .one_until("guessed", "guessed", |v| v.guesses.bytes > 0)
        .await;
    digest(&blocks.concat())
}

/// Exports, backs up and flattens a snapshot with a corrupt block. Returns its digest with zeroes for that block.
async fn unreadable_block(cluster: &SecureCluster) -> u128 {
    let it = &cluster.programs;
    let mut blocks = single_replica(cluster, "damaged", "s2").await;
    it.ctl("snapshot create damaged@s").await;
    it.ctl("volume detach damaged --wait").await;
    it.ctl("snapshot clone damaged@s flattened --wait").await;
    corrupt(Path::new(DIRECTORY), 2, (LOST, 1), &flipped(LOST, 1));
    blocks[usize::try_from(LOST).unwrap()].fill(0);
    for line in [
        format!("snapshot export damaged@s --to {DIRECTORY}/{STREAM}"),
        format!("backup create damaged --bucket {BUCKET}"),
    ] {
        lists_the_block(it, &format!("{line} --skip-unreadable")).await;
    }
    // The flatten retries the block for six minutes before it records the loss.
    fails(it, "volume flatten flattened --wait --timeout 900", &[]).await;
    assert_eq!(view(it, "flattened").await.clone_of, "");
    digest(&blocks.concat())
}

async fn unfinished_import(it: &Programs) {
    let options = format!("--size 12MiB --shard 4MiB --replicas 1 --server s3 --pool {POOL}");
    let mut writer = spawn(it, &format!("volume import a --from - {options}"));
    // The input exceeds all buffers, so the import has begun to write.
    writer
        .stdin
        .as_mut()
        .unwrap()
        .write_all(&vec![1; 8 << 20])
        .unwrap();
    kill_writer(it, writer, "importing-a").await;
    // `upgrade finish` would wait for the host of the import.
    let hosts = it.metad.client.hosts(Filter::default()).await.unwrap().list;
    for host in hosts.iter().filter(|host| host.name != HOST) {
        it.metad.client.remove_host(host.id).await.unwrap();
    }
}

/// Takes snapshots of `db`, and waits until packing has halved the space of its three replicas.
async fn packed_snapshots(cluster: &SecureCluster, snapshots: RangeInclusive<u8>) {
    let it = &cluster.programs;
    let extents_max = 3 * CHANGED_EXTENTS as u64 * u64::from(*snapshots.end()) / 2;
    for snapshot in snapshots {
        run_io(cluster, "db", "write", snapshot_writes(snapshot)).await;
        it.ctl(&format!("snapshot create db@s{snapshot}")).await;
    }
    until_async("the snapshots are packed", async || {
        let space = it.json("volume space db").await;
        space["missingSlices"] == 0
            && space["allocatedBytes"].as_u64().unwrap() <= extents_max * u64::from(EXTENT_BYTES)
    })
    .await;
}

/// Packs snapshots and adds overflow pages both before and after a checkpoint, so that pages and the journal have them.
async fn fill_stores(cluster: &mut SecureCluster) {
    let it = &cluster.programs;
    let limits = "--iops-max 100 --bytes-per-s-max 64MiB --slow-replicas keep";
    create(
        it,
        "db",
        &format!("--size 4MiB --shard 4MiB --min-in-sync 3 --reserve {RESERVED_BYTES} {limits}"),
    )
    .await;
    create(it, "sparse", "--size 16GiB --replicas 1 --server s1").await;
    run_io(
        cluster,
        "sparse",
        "write",
        (0..SPARSE_PARTS - 10).map(sparse_write),
    )
    .await;
    it.ctl("volume detach sparse --wait").await;
    packed_snapshots(cluster, 1..=SNAPSHOTS_BEFORE_STOP).await;
    run_io(
        cluster,
        "db",
        "write",
        snapshot_writes(SNAPSHOTS_BEFORE_STOP + 1),
    )
    .await;

    let it = &mut cluster.programs;
    it.kill(HOST);
    it.stop_all();
    let mut copy = Command::new("cp");
    copy.arg("--sparse=always")
        .args([it.store(1), it.path(STOPPED_STORE)]);
    assert!(copy.status().unwrap().success());
    cluster.start().await;

    let it = &cluster.programs;
    it.ctl("volume detach db --wait").await; // the crash of clientd may have closed the export
    it.ctl("volume set sparse --reserve 1MiB").await;
    run_io(
        cluster,
        "sparse",
        "write",
        (SPARSE_PARTS - 10..SPARSE_PARTS).map(sparse_write),
    )
    .await;
    run_qemu_io(cluster, "sparse", vec!["discard 0 64k".into()]).await;
    it.ctl("volume detach sparse --wait").await;
    packed_snapshots(cluster, SNAPSHOTS_BEFORE_STOP + 1..=SNAPSHOTS).await;
    it.ctl("volume detach db --wait").await;
}

/// Returns the tags of the journal entries that the next open replays. `docs/internals/formats.md` lists them.
fn unreplayed_tags(image: &[u8]) -> BTreeSet<u8> {
    let from = |offset: u64| &image[usize::try_from(offset).unwrap()..];
    let [a, b] = SUPERBLOCK_OFFSETS.map(|offset| &from(offset)[..BLOCK]);
    let (superblock, _) = Superblock::choose(a, b).unwrap();
    let mut tags = BTreeSet::new();
    for offset in (0..superblock.geometry.journal_bytes).step_by(BLOCK) {
        let bytes = from(JOURNAL_OFFSET + offset);
        if let Some(length) = journal::claimed_bytes(bytes, superblock.store)
            && let Ok((head, entries)) =
                journal::decode(&bytes[..length as usize], superblock.store)
            && head.sequence >= superblock.tail_sequence
        {
            let mut rest = &entries[..];
            while let Some(tag) = rest.first() {
                tags.insert(*tag);
                Entry::decode(&mut rest).unwrap();
            }
        }
    }
    tags
}

/// Checks that the stores have the structures for which they are recorded.
fn check_structures(it: &Programs) {
    let stopped = std::fs::read(it.path(STOPPED_STORE)).unwrap();
    assert!(stopped.chunks(BLOCK).any(overflow::is_directory));
    for (name, expected) in [
        ("s1.img", &[24, 26, 27, 28, 32][..]),
        ("s2.img", &[24, 25, 32]),
        ("s3.img", &[24, 32]),
        (STOPPED_STORE, &[30, 31]),
    ] {
        let tags = unreplayed_tags(&std::fs::read(it.path(name)).unwrap());
        assert!(
            expected.iter().all(|tag| tags.contains(tag)),
            "{name} has the entries {tags:?}"
        );
    }
}

async fn start_cluster() -> SecureCluster {
    let mut cluster = SecureCluster::create(Path::new(DIRECTORY)).await;
    let it = &mut cluster.programs;
    it.ctl(&format!("backup new-key {DIRECTORY}/{BUCKET_KEY}"))
        .await;
    configure(it);
    // metad then keeps most of its state in a snapshot, and the rest in its log.
    it.snapshot_entries = 20;
    it.stop_all();
    it.start().await;
    let is_in_pool = |all: &[StoreView]| all.iter().all(|store| store.pool.name() == POOL);
    it.metad.stores_until(is_in_pool).await;
    // The volume `sparse` needs both a larger store and the highest limit.
    let file = std::fs::File::options().write(true).open(it.store(1));
    file.unwrap().set_len(192 << 20).unwrap();
    it.ctl("store grow store-1").await;
    it.ctl("cluster limits --overcommit-percent 10000").await;
    let token = it.ctl("token viewer --for revoked").await;
    it.ctl(&format!("security revoke-token {}", token.trim()))
        .await;
    cluster
}

#[test]
#[ignore = "makes the data of a release"]
fn stored_data() {
    let into = output_directory();
    empty_directory(DIRECTORY);
    run_in_dir(async |_| {
        let mut cluster = start_cluster().await;
        let guessed = guessed_block(&mut cluster).await;
        unfinished_import(&cluster.programs).await;
        fill_stores(&mut cluster).await;
        let damaged = unreadable_block(&cluster).await;
        let digests = format!("volume guessed {guessed:032x}\nincomplete damaged {damaged:032x}\n");
        std::fs::write(into.join(DIGESTS), digests).unwrap();

        idle(&cluster.programs, "db").await;
        let qemu_io = cluster.attach("db --vm").await;
        let it = &mut cluster.programs;
        let acknowledged = crash_under_writes(it, qemu_io, load(), WRITES_BEFORE_CRASH);
        std::fs::write(it.path(ACKNOWLEDGED), acknowledged.to_string()).unwrap();
        check_structures(it);
        for number in SERVERS {
            let inventory = execute(
                it,
                "ubs-rescue",
                &format!("inventory --config s{number}.toml"),
                0,
            );
            std::fs::write(it.path(&format!("s{number}.json")), inventory.stdout).unwrap();
        }
    });
    let mut names = Programs::persistent_files();
    names.extend([HOST, OBJECTS, ACKNOWLEDGED, STOPPED_STORE, STREAM].map(str::to_owned));
    names.extend([BUCKET_KEY, secure_cluster::BUCKET_KEY].map(str::to_owned));
    names.extend(SERVERS.map(|number| format!("s{number}.json")));
    pack(DIRECTORY, &names, &into.join(ARCHIVE));
}
