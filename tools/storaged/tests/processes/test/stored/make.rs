//! Generates the fixtures in `tests/stored` for the format compatibility tests, by running the programs of one release
//! and saving the data that they write. `tests/stored/make.sh VERSION` runs it.

use super::super::client::Client;
use super::contents::{Content, Stores, known};
use super::{ARCHIVE, EXPORTS, STATES, is_idle};
use control_api::{Filter, VolumeView};
use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, Lba, VolumeId};
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use testcluster::programs::{HOST, Programs, SERVERS, STORE_BYTES};
use testcluster::run_in_dir;

/// The environment variable that names the output directory.
const INTO: &str = "UBS_STORED_INTO";
/// The path is recorded in the stored data, so it must be a generic one.
const DIRECTORY: &str = "/var/tmp/ublkstor-stored";
const MIB: u64 = 1 << 20;

/// Writes single blocks, because their contents hardly compress.
pub(super) async fn write(client: &mut Client, lbas: impl IntoIterator<Item = u64>, version: u64) {
    for lba in lbas {
        let range = BlockRange::new(Lba(lba), Blocks(1)).unwrap();
        client.write_range(range, version).await;
    }
    client.flush().await;
}

async fn volume(it: &Programs, name: &str) -> VolumeId {
    it.metad.one_until(name, "there", |_| true).await.id
}

pub(super) async fn idle(it: &Programs, name: &str) {
    it.metad
        .one_until(name, "fully replicated and idle", is_idle)
        .await;
}

pub(super) async fn attach(it: &Programs, name: &str, host: &str) -> Client {
    let mut client = Client::attach(&it.metad, volume(it, name).await, host).await;
    client.follow_snapshots();
    client
}

/// Takes snapshots while a host writes, deletes one of them, and exports the others.
async fn snapshots(it: &Programs) {
    let mut host = attach(it, "data", "h1").await;
    write(&mut host, (0..8).chain([700, 1023, 1024, 2047]), 1).await;
    it.ctl("snapshot create data@mon").await;
    write(&mut host, [1, 2, 17, 1500], 2).await;
    it.ctl("snapshot create data@between").await;
    write(&mut host, [2, 3, 33], 3).await;
    it.ctl("snapshot create data@tue").await;
    write(&mut host, [3, 4, 1501], 4).await;
    host.detach().await;
    it.ctl("snapshot rm data@between").await;
    let [whole, changes] = EXPORTS.map(|(name, _)| it.path(name).display().to_string());
    it.ctl(&format!("snapshot export data@mon --to {whole}"))
        .await;
    it.ctl(&format!(
        "snapshot export data@tue --since mon --to {changes}"
    ))
    .await;
}

/// Creates a clone and writes to it, creates a view, and rolls back while keeping the previous contents.
async fn derived(it: &Programs) {
    it.ctl("snapshot clone data@mon copy --wait").await;
    let mut host = attach(it, "copy", "h2").await;
    write(&mut host, [0, 40, 2000], 5).await;
    it.ctl("snapshot create copy@own").await;
    write(&mut host, [0, 41], 6).await;
    host.detach().await;
    it.ctl("snapshot view data@tue look").await;
    idle(it, "data").await;
    it.ctl("snapshot rollback data@mon --keep-as bad --yes --wait")
        .await;
}

/// Creates other kinds of volumes, grows a store, and exercises metad's remaining commands.
async fn others(it: &Programs) {
    it.ctl(
        "volume create pair --size 8MiB --shard 4MiB --replicas 2 --stride 2 --layout block --wait",
    )
    .await;
    let mut host = attach(it, "pair", "h3").await;
    write(&mut host, [5, 1030], 7).await;
    host.detach().await;
    it.ctl("volume grow pair --size 12MiB --wait").await;
    it.ctl(
        "volume create plain --size 4MiB --shard 4MiB --replicas 1 --stride 1 --open-access --wait",
    )
    .await;
    it.ctl(
        "host add web1 --nqn nqn.2014-08.org.nvmexpress:uuid:00000000-0000-4000-8000-000000000001",
    )
    .await;
    it.ctl("volume create brief --size 4MiB --shard 4MiB --wait")
        .await;
    it.ctl("volume delete brief --yes --wait").await;
    let file = std::fs::File::options().write(true).open(it.store(1));
    file.unwrap().set_len(STORE_BYTES + 32 * MIB).unwrap();
    it.ctl("store grow store-1").await;
    it.ctl("cluster limits --overcommit-percent 300").await;
    it.ctl("server cordon s2").await;
    it.ctl("server uncordon s2").await;
}

/// Kills all daemons while a host has the volume attached. The host's writes are flushed.
async fn kill_all(it: &mut Programs) {
    idle(it, "data").await;
    let mut host = attach(it, "data", "h4").await;
    write(&mut host, [6, 1025, 1502], 8).await;
    it.kill("metad");
    SERVERS.for_each(|number| it.kill(&format!("s{number}")));
}

/// Kills all daemons while qemu-io fills one block after the other with its byte, with FUA. Returns the number of
/// acknowledged writes.
pub(super) fn crash_under_writes(
    it: &mut Programs,
    mut qemu_io: Command,
    writes: impl Iterator<Item = (usize, u8)>,
    writes_before_crash: usize,
) -> usize {
    let script: Vec<_> = writes
        .map(|(block, byte)| {
            format!(
                "write -f -P {byte} {} {BLOCK_BYTES}\n",
                block * BLOCK_BYTES as usize
            )
        })
        .collect();
    std::fs::write(it.path("script"), script.concat()).unwrap();
    qemu_io.stdin(std::fs::File::open(it.path("script")).unwrap());
    let mut writer = qemu_io.stdout(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(writer.stdout.take().unwrap()).lines();
    let mut written = lines
        .map(Result::unwrap)
        .filter(|line| line.contains("wrote "));
    written.nth(writes_before_crash - 1).unwrap();
    it.kill("metad");
    SERVERS.for_each(|number| it.kill(&format!("s{number}")));
    it.kill(HOST);
    let acknowledged = writes_before_crash + written.count();
    writer.wait().unwrap();
    assert!(
        acknowledged < script.len(),
        "the writes ended before the crash"
    );
    acknowledged
}

/// Restarts the killed cluster with frequent Raft snapshots, uses it and stops it cleanly. Returns its volumes and
/// snapshots.
async fn continue_and_stop(it: &mut Programs) -> Vec<Content> {
    it.snapshot_entries = 10;
    it.start().await;
    it.ctl("volume force-detach data --yes").await;
    idle(it, "data").await;
    it.ctl("snapshot create data@late").await;
    let mut host = attach(it, "data", "h5").await;
    write(&mut host, [7, 1026], 9).await;
    host.detach().await;
    for volume in it
        .metad
        .client
        .volumes(Filter::default())
        .await
        .unwrap()
        .list
    {
        let whole = |v: &VolumeView| !v.shows.is_empty() || is_idle(v);
        it.metad
            .one_until(&volume.name, "fully replicated and idle", whole)
            .await;
    }
    let known = known(it).await;
    it.stop_all();
    known
}

/// Writes the list of digests, and copies the daemons' files for the archive.
fn keep(it: &Programs, known: Vec<Content>, state: &str, into: &Path) {
    let contents = Stores::open(it).digests(known);
    std::fs::write(into.join(state), contents.to_string()).unwrap();
    let kept = Path::new(DIRECTORY).join(state);
    std::fs::create_dir(&kept).unwrap();
    for name in Programs::persistent_files() {
        let mut copy = Command::new("cp");
        let copy = copy.args(["-a", "--sparse=always"]).arg(it.path(&name));
        assert!(copy.arg(&kept).status().unwrap().success(), "{name}");
    }
}

/// Returns the directory of the release in `tests/stored`.
pub(super) fn output_directory() -> PathBuf {
    let into = std::env::var_os(INTO).map(PathBuf::from);
    let into = into.unwrap_or_else(|| panic!("set {INTO} to a directory for the data"));
    std::fs::create_dir_all(&into).unwrap();
    into
}

pub(super) fn empty_directory(path: &str) {
    if Path::new(path).exists() {
        std::fs::remove_dir_all(path).unwrap();
    }
    std::fs::create_dir_all(path).unwrap();
}

/// Writes the named entries of `directory` to an archive, and removes the directory.
pub(super) fn pack(directory: &str, names: &[String], archive: &Path) {
    let mut tar = Command::new("tar");
    tar.args(["--sparse", "--owner=0", "--group=0", "--numeric-owner"]);
    tar.arg("--hole-detection=raw"); // also omits zeroes that the file system has allocated
    tar.args(["-C", directory, "-I", "xz -9e", "-cf"]);
    assert!(
        tar.arg(archive).args(names).status().unwrap().success(),
        "tar"
    );
    std::fs::remove_dir_all(directory).unwrap();
}

#[test]
#[ignore = "makes the data of a release"]
fn stored_data() {
    let into = output_directory();
    empty_directory(DIRECTORY);
    let place = Path::new(DIRECTORY).join("cluster");
    std::fs::create_dir_all(&place).unwrap();
    run_in_dir(async |_| {
        let mut it = Programs::new(&place);
        it.start().await;
        it.ctl("volume create data --size 8MiB --shard 4MiB --wait")
            .await;
        snapshots(&it).await;
        derived(&it).await;
        others(&it).await;
        let before = known(&it).await;
        kill_all(&mut it).await;
        keep(&it, before, STATES[0], &into);
        let after = continue_and_stop(&mut it).await;
        keep(&it, after, STATES[1], &into);
        for (name, _) in EXPORTS {
            std::fs::copy(it.path(name), Path::new(DIRECTORY).join(name)).unwrap();
        }
    });
    let names = STATES.into_iter().chain(EXPORTS.map(|(name, _)| name));
    let names: Vec<String> = names.map(str::to_owned).collect();
    pack(DIRECTORY, &names, &into.join(ARCHIVE));
}
