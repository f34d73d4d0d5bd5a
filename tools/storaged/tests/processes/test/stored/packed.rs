//! Tests that this release can use the secure cluster with packed snapshots that each release since 0.4 stored
//! (`tests/stored`). All its daemons were killed while a host was writing, so each store must replay its journal.
//!
//! The cluster also has a pool, a reservation, IO limits, overflow pages, guessed, corrupt and lost blocks, an
//! unfinished import, and an incomplete backup whose key is text.

mod make;

use super::super::rebuild::{content, rebuild};
use super::super::secure_cluster::{CLUSTER_KEY, SecureCluster};
use super::super::unreadable_blocks::{LOST, LOST_OFFSET, fails, lists_the_block};
use super::contents::{Digests, digest};
use super::with_bucket::read_volume;
use super::{exported, raise_level, releases, unpack_archive};
use control_api::VolumeView;
use control_state::Reservation;
use shardmap::unfinished::Unfinished;
use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, Generation, Lba};
use std::path::{Path, PathBuf};
use store::{BlockState, OfflineStore, SliceState};
use testcluster::programs::{HOST, Programs, SERVERS};
use testcluster::run_in_dir;

const ARCHIVE: &str = "packed.tar.xz";
/// Lists the expected digests. The kinds are `volume` and `incomplete`.
const DIGESTS: &str = "packed";
/// The file in the archive with the number of writes that were acknowledged before the crash.
const ACKNOWLEDGED: &str = "acknowledged";
/// An earlier image of the first store, which was stopped cleanly while `db` had recent writes.
const STOPPED_STORE: &str = "stopped.img";
/// An exported snapshot with an unreadable block.
const STREAM: &str = "damaged.ubs";
const BUCKET: &str = "offsite";
const BUCKET_KEY: &str = "offsite.key";
const POOL: &str = "ssd";
const BLOCK: usize = BLOCK_BYTES as usize;
const VOLUME_BLOCKS: usize = 1024;
const RESERVED_BYTES: u64 = 2 << 20;
/// The volume `db` has the snapshots `s1` to `s8`, whose numbers are their generations.
const SNAPSHOTS: u8 = 8;
const SNAPSHOTS_BEFORE_STOP: u8 = 5;
/// The number of extents in which each snapshot changes one block.
const CHANGED_EXTENTS: usize = 8;
/// The volume `sparse` has one block in each of this many parts, and each part needs a metadata page.
const SPARSE_PARTS: u8 = 250;

/// A block, and the byte that fills it.
type Write = (usize, u8);

/// Returns the writes that precede a snapshot of `db`. Their positions in the extents differ, so they can be packed.
fn snapshot_writes(snapshot: u8) -> impl Iterator<Item = Write> {
    let write =
        move |(extent, byte): Write| (extent * 16 + (extent + usize::from(snapshot)) % 16, byte);
    (0..CHANGED_EXTENTS).zip(snapshot * 16..).map(write)
}

/// Returns the load on `db` during the crash. Every fourth write is an overwrite, and the others are first writes.
fn load() -> impl Iterator<Item = Write> {
    let first_write = |number: usize| if number % 4 == 3 { number - 3 } else { number };
    (0..VOLUME_BLOCKS)
        .map(move |number| first_write(number) * 5 % VOLUME_BLOCKS)
        .zip((150..=250).cycle())
}

fn sparse_write(part: u8) -> Write {
    (usize::from(part) * (64 << 20) / BLOCK, part + 1)
}

/// Returns the content of `db` at a snapshot, followed by this many writes of the load.
fn expected_db(snapshot: u8, writes: usize) -> Vec<u8> {
    let mut bytes = vec![0; VOLUME_BLOCKS * BLOCK];
    for (block, byte) in (1..=snapshot)
        .flat_map(snapshot_writes)
        .chain(load().take(writes))
    {
        bytes[block * BLOCK..][..BLOCK].fill(byte);
    }
    bytes
}

/// Attaches a volume, and runs `read` or `write` of qemu-io for each block. A read fails on any other content.
async fn run_io(
    cluster: &SecureCluster,
    volume: &str,
    verb: &str,
    blocks: impl IntoIterator<Item = Write>,
) {
    let line = |(block, byte): Write| format!("{verb} -P {byte} {} {BLOCK}", block * BLOCK);
    run_qemu_io(cluster, volume, blocks.into_iter().map(line).collect()).await;
}

async fn run_qemu_io(cluster: &SecureCluster, volume: &str, lines: Vec<String>) {
    let mut command = cluster.attach(volume).await;
    command.args(["-t", "writeback", "-d", "unmap"]);
    command.args(lines.iter().flat_map(|line| ["-c", line]));
    let output = tokio::task::spawn_blocking(move || command.output()).await;
    let output = output.unwrap().unwrap();
    assert!(output.status.success(), "{volume}: {output:?}");
}

/// Adds the pool and the bucket to the configuration.
fn configure(it: &mut Programs) {
    it.pools = SERVERS.map(|number| (number, POOL)).collect();
    it.write_bucket_file(BUCKET, it.start_s3_server(), Some(&it.path(BUCKET_KEY)));
}

async fn view(it: &Programs, volume: &str) -> VolumeView {
    it.metad.one_until(volume, "listed", |_| true).await
}

fn slice_of_db(store: &OfflineStore) -> SliceState {
    store
        .slices()
        .find(|slice| slice.reserved_bytes == RESERVED_BYTES)
        .expect("only db has a reservation")
}

fn read_db(store: &mut OfflineStore, generation: u8) -> (Vec<u8>, Vec<BlockState>) {
    let mut bytes = vec![0; VOLUME_BLOCKS * BLOCK];
    let range = BlockRange::new(Lba(0), Blocks(VOLUME_BLOCKS.try_into().unwrap())).unwrap();
    let nsid = slice_of_db(store).spec.nsid;
    let states = store.read_checked(nsid, Generation(generation.into()), range, &mut bytes);
    (bytes, states.unwrap())
}

fn is_intact(state: &BlockState) -> bool {
    matches!(state, BlockState::Verified | BlockState::Zero)
}

fn check_snapshots(store: &mut OfflineStore, count: u8) {
    for snapshot in 1..=count {
        let (bytes, states) = read_db(store, snapshot);
        assert!(bytes == expected_db(snapshot, 0), "db@s{snapshot}");
        assert!(states.iter().all(is_intact), "db@s{snapshot}: {states:?}");
    }
}

struct Stored {
    cluster: SecureCluster,
    digests: Digests,
    acknowledged: usize,
}

impl Stored {
    fn unpack(release: &Path, dir: &Path) -> Self {
        let dir = unpack_archive(release, ARCHIVE, &[], dir);
        let mut cluster = SecureCluster::open(&dir);
        configure(&mut cluster.programs);
        let acknowledged = std::fs::read_to_string(dir.join(ACKNOWLEDGED)).unwrap();
        Self {
            cluster,
            digests: Digests::load(&release.join(DIGESTS)),
            acknowledged: acknowledged.parse().unwrap(),
        }
    }

    /// The write that was in flight may be present or absent.
    fn has_acknowledged_writes(&self, head: &[u8]) -> bool {
        (0..=1).any(|in_flight| head == expected_db(SNAPSHOTS, self.acknowledged + in_flight))
    }

    fn check_crashed_store(&self, number: u16) {
        let mut store = OfflineStore::open(&self.cluster.programs.store(number)).unwrap();
        assert!(!store.status().clean && store.status().replayed > 0);
        check_snapshots(&mut store, SNAPSHOTS);
        let (head, states) = read_db(&mut store, 0);
        assert!(self.has_acknowledged_writes(&head), "store {number}");
        // Only the checksum of an overwrite can be missing from the journal.
        let overwrites = load().take(self.acknowledged + 1).skip(3).step_by(4);
        let overwritten: Vec<usize> = overwrites.map(|(block, _)| block).collect();
        for (block, state) in states.iter().enumerate() {
            let is_recent = *state == BlockState::Doubtful && overwritten.contains(&block);
            assert!(
                is_intact(state) || is_recent,
                "store {number}, block {block}: {state:?}"
            );
        }
        let is_import = |slice: SliceState| slice.stamp.unfinished == Unfinished::Import;
        assert_eq!(store.slices().any(is_import), number == 3);
    }

    async fn check_db(&self) {
        let it = &self.cluster.programs;
        let db = view(it, "db").await;
        assert!(db.vm && db.keep_slow_replicas, "{db:#?}");
        assert_eq!(
            (db.pool.name(), db.reservation),
            (POOL, Reservation::Bytes(RESERVED_BYTES))
        );
        assert_eq!((db.iops_max, db.bytes_per_s_max), (100, 64 << 20));
        assert!(self.has_acknowledged_writes(&read_volume(it, "db").await));
        it.ctl("volume detach db --wait").await;
        for snapshot in 1..=SNAPSHOTS {
            let name = format!("db@s{snapshot}");
            assert!(
                exported(it, &name).await == expected_db(snapshot, 0),
                "{name}"
            );
        }
    }

    /// Deletes all snapshots except the first two, so that the head inherits packed cells, and writes to those cells.
    async fn merge_and_write(&self) {
        let it = &self.cluster.programs;
        let mut expected = exported(it, "db@read").await;
        it.ctl("snapshot rm db@read").await;
        for snapshot in 3..=SNAPSHOTS {
            it.ctl(&format!("snapshot rm db@s{snapshot}")).await;
        }
        self.cluster
            .fill("db", &[(14 * BLOCK, 4 * BLOCK)], 255, &mut expected)
            .await;
        assert!(read_volume(it, "db").await == expected);
    }

    async fn check_other_volumes(&self) {
        let it = &self.cluster.programs;
        // The first part was discarded.
        let blocks = (1..SPARSE_PARTS).map(sparse_write).chain([(0, 0)]);
        run_io(&self.cluster, "sparse", "read", blocks).await;
        it.ctl("volume detach sparse --wait").await;
        assert_eq!(
            self.digests.of("volume"),
            [("guessed", digest(&content(it, "guessed").await))]
        );
        let guesses = it.json("volume guesses guessed").await;
        assert_eq!(
            guesses["ranges"][0]["offsetBytes"],
            LOST * 4096,
            "{guesses}"
        );
        for volume in ["damaged@s", "flattened"] {
            self.check_incomplete(&format!("volume export {volume} --skip-unreadable"))
                .await;
        }
        let restore =
            format!("backup restore damaged --bucket {BUCKET} --to restored --skip-unreadable");
        fails(it, &restore, &[LOST_OFFSET]).await;
        let restored = view(it, "restored").await;
        assert_eq!((restored.pool.name(), restored.iops_max), (POOL, 5000));
    }

    /// Checks that a command reports the unreadable block of `damaged`, and writes all other blocks to an image.
    async fn check_incomplete(&self, line: &str) {
        let it = &self.cluster.programs;
        let image = it.path("incomplete.img");
        lists_the_block(it, &format!("{line} --to {}", image.display())).await;
        let found = digest(&std::fs::read(&image).unwrap());
        assert_eq!(
            self.digests.of("incomplete"),
            [("damaged", found)],
            "{line}"
        );
        std::fs::remove_file(image).unwrap();
    }
}

/// Replaces the data of the stopped metad with a rebuild from the stored inventories.
fn check_inventories(it: &Programs) {
    let key = std::fs::read_to_string(it.path(CLUSTER_KEY)).unwrap();
    std::fs::remove_dir_all(it.path("metad")).unwrap();
    std::fs::create_dir(it.path("metad")).unwrap();
    it.write_private(CLUSTER_KEY, &key);
    let report = rebuild(it, "s1.json s2.json s3.json", 0);
    assert_eq!(report.matches("did not finish").count(), 1, "{report}");
}

fn packed_releases() -> Vec<PathBuf> {
    let mut all = releases();
    all.retain(|release| {
        !["0.1", "0.2", "0.3"]
            .iter()
            .any(|old| release.ends_with(old))
    });
    assert!(!all.is_empty());
    all
}

#[test]
fn each_store_alone_has_the_snapshots_and_the_acknowledged_writes_with_their_checksums() {
    run_in_dir(async |dir| {
        for release in packed_releases() {
            let stored = Stored::unpack(&release, dir);
            SERVERS.for_each(|number| stored.check_crashed_store(number));
            let mut stopped =
                OfflineStore::open(&stored.cluster.programs.path(STOPPED_STORE)).unwrap();
            assert!(stopped.status().clean);
            assert_eq!(stopped.verify_metadata().damage().next(), None);
            check_snapshots(&mut stopped, SNAPSHOTS_BEFORE_STOP);
        }
    });
}

#[test]
fn a_cluster_that_crashed_with_packed_snapshots_opens_and_remains_usable() {
    run_in_dir(async |dir| {
        for release in packed_releases() {
            let mut stored = Stored::unpack(&release, dir);
            stored.cluster.start().await;
            stored.check_db().await;
            raise_level(&stored.cluster.programs).await;
            stored.merge_and_write().await;
            stored.check_other_volumes().await;
            let it = &mut stored.cluster.programs;
            it.stop(HOST);
            it.stop_all();
            for number in SERVERS {
                let mut store = OfflineStore::open(&it.store(number)).unwrap();
                check_snapshots(&mut store, 2);
                // The second store has the volumes `damaged` and `flattened`.
                let bad = store.verify(&mut |_| {}).bad_blocks;
                assert_eq!(bad.len(), if number == 2 { 2 } else { 0 }, "{bad:?}");
            }
            check_inventories(it);
        }
    });
}

#[test]
fn an_incomplete_backup_and_an_incomplete_stream_report_their_unreadable_block() {
    run_in_dir(async |dir| {
        for release in packed_releases() {
            let stored = Stored::unpack(&release, dir);
            let stream = stored.cluster.programs.path(STREAM);
            for line in [
                format!("backup export damaged --bucket {BUCKET} --skip-unreadable"),
                format!("snapshot import --from {}", stream.display()),
            ] {
                stored.check_incomplete(&line).await;
            }
        }
    });
}
