//! Tests a volume with one full replica and an S3 replica, with real servers and an S3 bucket.

use super::client::{CHUNK_BLOCKS, Client, content};
use super::false_health::{copy_metad, recover, revert};
use super::rebuild;
use control_api::{S3ReplicaState, S3ReplicaView, VolumeView};
use shardmap::units::{BlockRange, Blocks, Lba, VolumeId};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use store::{PrepareOptions, Store};
use testcluster::programs::{OBJECTS, Programs, SERVERS};
use testcluster::s3::READ_ONLY_KEY;
use testcluster::{run_in_dir, until_async};

const SIZE_BLOCKS: u64 = 4096;
const KEY: &str = "key";

/// The version of each block that has been written.
type Contents = BTreeMap<u64, u64>;

struct Cluster {
    programs: Programs,
    s3_server: SocketAddr,
    volume: VolumeId,
    hosts: u32,
    head: Contents,
    /// The contents of the snapshot `old`.
    old: Contents,
}

fn s3(view: &VolumeView) -> &S3ReplicaView {
    view.s3_replica.as_ref().expect("it has an S3 replica")
}

fn is_idle(view: &VolumeView) -> bool {
    let all_in_sync = view.slices.iter().all(|slice| slice.in_sync);
    all_in_sync && view.pending_snapshot.is_empty() && view.resilver_server.is_empty()
}

pub(super) fn is_offloaded(view: &VolumeView) -> bool {
    let s3 = s3(view);
    let is_current = s3.state == S3ReplicaState::InSync && s3.offloaded == s3.generation;
    is_idle(view) && is_current && s3.problem.is_empty()
}

fn range(start: u64, blocks: u32) -> BlockRange {
    BlockRange::new(Lba(start), Blocks(blocks)).unwrap()
}

fn chunks(lbas: std::ops::Range<u64>) -> impl Iterator<Item = BlockRange> {
    lbas.step_by(CHUNK_BLOCKS as usize)
        .map(|lba| range(lba, CHUNK_BLOCKS))
}

fn image(contents: &Contents, lbas: std::ops::Range<u64>) -> Vec<u8> {
    let block = |lba| {
        contents
            .get(&lba)
            .map_or([0; 4096], |version| content(lba, *version))
    };
    lbas.map(block).collect::<Vec<_>>().concat()
}

/// Returns the files below `dir` whose names begin with `prefix`.
fn objects(dir: &Path, prefix: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
        if entry.path().is_dir() {
            found.extend(objects(&entry.path(), prefix));
        } else if entry.file_name().to_str().unwrap().starts_with(prefix) {
            found.push(entry.path());
        }
    }
    found.sort();
    found
}

impl Cluster {
    /// Starts a cluster whose volume `data` has the snapshot `old` and later changes. All of it is offloaded.
    async fn offloaded(dir: &Path) -> Self {
        let mut programs = Programs::new(dir);
        let s3_server = programs.start_s3_server();
        programs.write_private(KEY, &"k".repeat(32));
        programs.write_bucket_file("site", s3_server, Some(&programs.path(KEY)));
        programs.start().await;
        let create = "volume create data --size 16MiB --shard 4MiB --replicas 1 --s3-replica site";
        programs.ctl(create).await;
        let volume = programs
            .metad
            .one_until("data", "created", is_idle)
            .await
            .id;
        let mut it = Self {
            programs,
            s3_server,
            volume,
            hosts: 0,
            head: Contents::new(),
            old: Contents::new(),
        };
        it.write(chunks(0..3072), 1).await;
        it.programs.ctl("snapshot create data@old").await;
        it.old = it.head.clone();
        it.write((2000..4000).step_by(37).map(|lba| range(lba, 3)), 2)
            .await;
        it.back_up().await;
        it
    }

    async fn until(&self, what: &str, done: impl Fn(&VolumeView) -> bool) -> VolumeView {
        self.programs.metad.one_until("data", what, done).await
    }

    async fn attach(&mut self) -> Client {
        self.hosts += 1;
        Client::attach(
            &self.programs.metad,
            self.volume,
            &format!("h{}", self.hosts),
        )
        .await
    }

    async fn write(&mut self, ranges: impl Iterator<Item = BlockRange>, version: u64) {
        let mut host = self.attach().await;
        for range in ranges {
            host.write_range(range, version).await;
            self.head
                .extend((range.start().0..range.end().0).map(|lba| (lba, version)));
        }
        host.flush().await;
        host.detach().await;
    }

    async fn back_up(&self) -> VolumeView {
        let before = s3(&self.until("listed", |_| true).await).generation;
        self.programs.ctl("backup create data --bucket site").await;
        let is_done = |view: &VolumeView| is_offloaded(view) && s3(view).generation > before;
        self.until("offloaded", is_done).await
    }

    /// Returns the numbers of the server with the full replica and of the gateway.
    async fn servers(&self) -> (u16, u16) {
        let view = self.until("listed", |_| true).await;
        let server = |is_s3| {
            let mut slices = view
                .slices
                .iter()
                .filter(|slice| slice.layer.is_s3() == is_s3);
            let (slice, other) = (slices.next().unwrap(), slices.next());
            assert!(other.is_none(), "{view:#?}");
            u16::try_from(slice.store.0).unwrap()
        };
        (server(false), server(true))
    }

    fn kill(&mut self, server: u16) {
        self.programs.kill(&format!("s{server}"));
    }

    /// Replaces the disk of a stopped server with a blank one, and starts the server.
    fn start_blank(&mut self, server: u16) {
        let path = self.programs.store(server);
        let was = Store::inspect(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        let options = PrepareOptions {
            size_bytes: Some(was.device_bytes),
            ..PrepareOptions::new(was.cluster, was.store)
        };
        Store::prepare(&path, &options).unwrap();
        self.programs.start_server(server);
    }

    /// Wipes a server's disk, and waits until its replica has been rebuilt.
    async fn wipe_and_resilver(&mut self, server: u16) {
        self.kill(server);
        self.start_blank(server);
        self.until("degraded", |view| !is_idle(view)).await;
        self.until("resilvered", is_offloaded).await;
    }

    async fn check_export(&self, name: &str, contents: &Contents) {
        let path = self.programs.path("export.img");
        self.programs
            .ctl(&format!("volume export {name} --to {}", path.display()))
            .await;
        let exported = std::fs::read(&path).unwrap();
        std::fs::remove_file(path).unwrap();
        assert!(
            exported == image(contents, 0..SIZE_BLOCKS),
            "{name} differs"
        );
    }

    async fn check_head(&self, host: &mut Client) {
        for range in chunks(0..SIZE_BLOCKS) {
            let expected = image(&self.head, range.start().0..range.end().0);
            assert!(host.read(range).await == expected, "{range:?} differs");
        }
    }

    async fn metric(&self, server: u16, name: &str) -> u64 {
        let metrics = self.programs.metrics(server).await;
        let value = metrics.lines().find_map(|line| line.strip_prefix(name));
        value.expect(name).trim().parse().unwrap()
    }

    /// Returns the numbers of the backups that `backup ls` shows as pinned.
    async fn pinned(&self) -> Vec<u64> {
        let listed = self.programs.json("backup ls data --bucket site").await;
        let backups = listed["items"].as_array().unwrap().iter();
        let pinned = backups.filter(|backup| backup["pinned"] == true);
        pinned.map(|b| b["point"].as_u64().unwrap()).collect()
    }

    async fn until_pinned(&self, expected: &[u64]) {
        let what = format!("exactly {expected:?} are pinned");
        until_async(&what, async || self.pinned().await == expected).await;
    }

    /// Runs `ubsctl`, which must exit with code 3, and returns its message.
    async fn refused(&self, line: &str) -> String {
        let output = self.programs.try_ctl(line).await;
        assert_eq!(output.status.code(), Some(3), "{line}: {output:?}");
        String::from_utf8(output.stderr).unwrap()
    }
}

const READS: &str = "ubs_s3_events_total{kind=\"reads\"}";

#[test]
fn a_wiped_full_replica_is_rebuilt_from_the_s3_replica_with_its_snapshots() {
    run_in_dir(async |dir| {
        let mut it = Cluster::offloaded(dir).await;
        let (full, gateway) = it.servers().await;
        // These writes are only on the disks, between blocks that are only in the bucket.
        it.write((5..4000).step_by(101).map(|lba| range(lba, 2)), 3)
            .await;
        it.until("changed", |view| is_idle(view) && s3(view).changed)
            .await;
        it.check_export("data@old", &it.old).await;
        assert_eq!(
            it.metric(gateway, READS).await,
            0,
            "the full replica is in sync"
        );

        it.wipe_and_resilver(full).await;
        assert!(
            it.metric(gateway, "ubs_s3_requests_total{kind=\"get\"}")
                .await
                > 0
        );
        assert!(it.metric(gateway, READS).await > 0);
        it.kill(gateway);
        it.check_export("data@old", &it.old).await;
        let mut host = it.attach().await;
        it.check_head(&mut host).await;
    });
}

#[test]
fn the_s3_replica_alone_serves_the_volume_even_after_a_restart_without_metad() {
    run_in_dir(async |dir| {
        let mut it = Cluster::offloaded(dir).await;
        let (full, gateway) = it.servers().await;
        it.kill(full);
        it.write((5..4000).step_by(101).map(|lba| range(lba, 2)), 3)
            .await;
        it.check_export("data@old", &it.old).await;
        it.check_export("data", &it.head).await;
        let mut host = it.attach().await;
        it.check_head(&mut host).await;

        it.programs.stop("metad");
        it.programs.stop(&format!("s{gateway}"));
        it.programs.start_server(gateway);
        it.check_head(&mut host).await;
    });
}

#[test]
fn an_offload_frees_the_local_data_and_the_pins_go_with_the_replica() {
    run_in_dir(async |dir| {
        let mut it = Cluster::offloaded(dir).await;
        assert_eq!(it.pinned().await, [1, 2]);
        it.write(chunks(0..1024), 3).await;
        it.until("used", |view| s3(view).local_bytes >= 4 << 20)
            .await;
        it.back_up().await;
        it.until("freed", |view| {
            s3(view).local_bytes == 0 && !s3(view).changed
        })
        .await;
        // The previous backup's snapshot still exists during an offload, so it stays pinned until the next one.
        let is_dropped = |view: &VolumeView| s3(view).retained.is_empty();
        it.until("dropped", is_dropped).await;
        assert_eq!(it.pinned().await, [1, 2, 3]);
        it.back_up().await;
        it.until_pinned(&[1, 3, 4]).await;
        it.until("dropped", is_dropped).await;
        assert_eq!(it.pinned().await, [1, 3, 4]);

        let (_, gateway) = it.servers().await;
        it.wipe_and_resilver(gateway).await;
        it.until("empty", |view| s3(view).local_bytes == 0).await;
        it.programs
            .ctl("volume set data --replicas 2 --no-s3-replica")
            .await;
        it.until("removed", |view| view.s3_replica.is_none() && is_idle(view))
            .await;
        it.until_pinned(&[]).await;
        it.check_export("data", &it.head).await;
    });
}

#[test]
fn a_rollback_reads_its_snapshot_from_the_s3_replica() {
    run_in_dir(async |dir| {
        let mut it = Cluster::offloaded(dir).await;
        let (full, _) = it.servers().await;
        it.kill(full);
        it.programs.ctl("snapshot rollback data@old --yes").await;
        it.until("rolled back", |view| view.rolls_back_to.is_empty())
            .await;
        it.check_export("data", &it.old).await;
    });
}

#[test]
fn a_missing_bucket_file_or_a_wrong_key_is_reported_until_it_is_corrected() {
    run_in_dir(async |dir| {
        let mut it = Cluster::offloaded(dir).await;
        let (_, gateway) = it.servers().await;
        std::fs::remove_file(it.programs.path("buckets/site.toml")).unwrap();
        let lacks_file = |view: &VolumeView| s3(view).problem.contains("buckets/site.toml");
        it.until("no file", lacks_file).await;
        for line in ["volume explain data", "doctor --cluster-only"] {
            let text = String::from_utf8(it.programs.try_ctl(line).await.stdout).unwrap();
            let cause = format!("on s{gateway}: the server has no bucket file");
            assert!(text.contains(&cause), "{text}");
        }
        it.kill(gateway);
        it.programs.start_server(gateway);
        it.until("no file at the start", |view| {
            lacks_file(view) && s3(view).problem.contains("needs a working")
        })
        .await;
        it.programs.write_private("other", &"o".repeat(32));
        let write = |key| {
            it.programs
                .write_bucket_file("site", it.s3_server, Some(&it.programs.path(key)))
        };
        write("other");
        it.until("wrong key", |view| s3(view).problem.contains("key_file"))
            .await;
        write(KEY);
        it.until("corrected", is_offloaded).await;
        for server in SERVERS.filter(|server| *server != gateway) {
            assert_eq!(
                it.metric(server, "ubs_s3_requests_total{kind=\"get\"}")
                    .await,
                0
            );
        }
    });
}

#[test]
fn a_gateway_with_a_read_only_key_offloads_nothing_and_says_why() {
    run_in_dir(async |dir| {
        let mut it = Cluster::offloaded(dir).await;
        let (_, gateway) = it.servers().await;
        // ubsctl shares the bucket file, so it makes the backup before the key is changed.
        it.kill(gateway);
        it.programs.ctl("backup create data --bucket site").await;
        let file = "buckets/site.toml";
        let writable = std::fs::read_to_string(it.programs.path(file)).unwrap();
        let key = |id| format!("access_key_id = \"{id}\"");
        let read_only = writable.replace(&key("test"), &key(READ_ONLY_KEY));
        it.programs.write_private(file, &read_only);
        it.programs.start_server(gateway);
        let is_refused = |view: &VolumeView| s3(view).problem.contains("may write and delete");
        let view = it.until("refused", is_refused).await;
        assert!(s3(&view).offloaded < s3(&view).generation, "{view:#?}");
        assert_eq!(it.pinned().await, [1, 2]);

        it.programs.write_private(file, &writable);
        it.until("corrected", is_offloaded).await;
    });
}

#[test]
fn pinned_backups_are_marked_and_only_those_of_a_lost_cluster_can_be_unpinned() {
    run_in_dir(async |dir| {
        let mut it = Cluster::offloaded(dir).await;
        let table = it.programs.ctl("backup ls data --bucket site").await;
        let notes = table.lines().map(|line| line.split_whitespace().last());
        assert_eq!(
            Vec::from_iter(notes.flatten()),
            ["NOTE", "pinned,late", "pinned"],
            "{table}"
        );
        let delete = "backup delete data@2 --bucket site --yes";
        for line in [delete.to_owned(), format!("{delete} --unpin")] {
            let message = it.refused(&line).await;
            assert!(message.contains("--no-s3-replica"), "{message}");
            assert!(!message.contains("--unpin"), "{message}");
        }

        it.programs.stop_all();
        let delete = format!("{delete} --timeout 3");
        let message = it.refused(&delete).await;
        assert!(
            message.contains("--unpin if its cluster is lost"),
            "{message}"
        );
        assert_eq!(it.pinned().await, [1, 2]);
        it.programs.ctl(&format!("{delete} --unpin")).await;
        let left = it
            .programs
            .ctl("backup ls data --bucket site -o name")
            .await;
        assert_eq!((left.as_str(), it.pinned().await), ("data@1\n", vec![1]));
    });
}

#[test]
fn a_lost_object_fails_the_read_and_the_next_backup_repairs_it() {
    run_in_dir(async |dir| {
        let mut it = Cluster::offloaded(dir).await;
        let (full, _) = it.servers().await;
        std::fs::remove_file(&objects(&it.programs.path(OBJECTS), "p0")[0]).unwrap();
        it.kill(full);
        let mut host = it.attach().await;
        assert_eq!(host.failed_read(range(0, 1)).await, "Err(Medium)");
        host.detach().await;
        let view = it.until("damaged", |view| s3(view).damaged).await;
        assert!(s3(&view).problem.contains("p00000000"), "{view:#?}");

        it.programs.start_server(full);
        it.until("in sync", is_idle).await;
        assert!(!s3(&it.back_up().await).damaged);
        it.kill(full);
        it.check_export("data@old", &it.old).await;
        it.check_export("data", &it.head).await;
    });
}

#[test]
fn damage_that_verify_finds_protects_the_full_replica_until_the_scheduler_has_repaired_it() {
    run_in_dir(async |dir| {
        let it = Cluster::offloaded(dir).await;
        let (full, _) = it.servers().await;
        let pack = &objects(&it.programs.path(OBJECTS), "p0")[0];
        let mut bytes = std::fs::read(pack).unwrap();
        bytes.iter_mut().skip(64).for_each(|byte| *byte ^= 1);
        std::fs::write(pack, bytes).unwrap();
        let verify = "backup verify data --bucket site";
        assert_eq!(it.programs.try_ctl(verify).await.status.code(), Some(1));
        let can_stop = format!("server can-stop s{full} --assume-separate-metad");
        assert!(
            it.refused(&can_stop)
                .await
                .contains("cannot read its backups")
        );

        until_async("the scheduler has made a full backup", async || {
            it.programs.ctl("backup run --once").await;
            !s3(&it.until("listed", |_| true).await).awaits_full_backup
        })
        .await;
        it.until("repaired", is_offloaded).await;
        it.programs.ctl(verify).await;
        it.programs.ctl(&can_stop).await;
    });
}

#[test]
fn a_bucket_that_fails_the_scheduler_is_recorded_until_a_check_succeeds() {
    run_in_dir(async |dir| {
        let it = Cluster::offloaded(dir).await;
        let (full, _) = it.servers().await;
        let file = "buckets/site.toml";
        let working = std::fs::read_to_string(it.programs.path(file)).unwrap();
        let closed = std::net::TcpListener::bind((it.s3_server.ip(), 0))
            .unwrap()
            .local_addr()
            .unwrap();
        it.programs
            .write_bucket_file("site", closed, Some(&it.programs.path(KEY)));
        assert!(
            !it.programs
                .try_ctl("backup run --once --timeout 2")
                .await
                .status
                .success()
        );
        let maintenance = format!("server maintenance s{full} --for 1h --assume-separate-metad");
        assert!(it.refused(&maintenance).await.contains("volume data"));
        it.programs.write_private(file, &working);
        it.programs.ctl("backup run --once").await;
        until_async("maintenance is granted", async || {
            it.programs.try_ctl(&maintenance).await.status.success()
        })
        .await;
    });
}

#[test]
fn a_rebuild_of_metad_recovers_the_last_writes_from_the_s3_replica_alone() {
    run_in_dir(async |dir| {
        let mut it = Cluster::offloaded(dir).await;
        let (full, _) = it.servers().await;
        it.write((5..4000).step_by(101).map(|lba| range(lba, 2)), 3)
            .await;
        it.programs.stop_all();
        rebuild::lose_metad(&it.programs);
        let others = || SERVERS.filter(|number| *number != full);
        let files = Vec::from_iter(others().map(|number| format!("s{number}.json"))).join(" ");
        let report = rebuild::rebuild(
            &it.programs,
            &format!("{files} --partial --accept-stale"),
            0,
        );
        assert!(report.contains("S3 replica in bucket site"), "{report}");
        it.programs.start_metad();
        others().for_each(|number| it.programs.start_server(number));
        it.programs
            .ctl(&format!("volume rename {} data", it.volume))
            .await;
        it.until("resilvered", |view| {
            view.unverified.is_none() && is_idle(view)
        })
        .await;
        it.check_export("data", &it.head).await;
        it.check_export("data@restored-1", &it.old).await;
        it.back_up().await;
        it.programs.ctl("meta fsck").await;
    });
}

#[test]
fn a_restored_metad_adopts_a_new_volume_with_its_s3_replica() {
    run_in_dir(async |dir| {
        let mut it = Programs::new(dir);
        it.write_bucket_file("site", it.start_s3_server(), None);
        it.start().await;
        copy_metad(&mut it);
        let volume = rebuild::create(&it, "v", "--replicas 1").await;
        rebuild::write(&it, volume, 1).await;
        it.ctl("volume set v --replicas 1 --s3-replica site").await;
        it.ctl("backup create v --bucket site").await;
        it.metad.one_until("v", "offloaded", is_offloaded).await;
        revert(&mut it);
        recover(&mut it);
        let name = rebuild::recovered(volume);
        until_async("the volume is adopted", async || {
            it.ctl("volume ls -o name").await.contains(&name)
        })
        .await;
        it.metad
            .one_until(&name, "verified", |v| {
                v.unverified.is_none() && is_offloaded(v)
            })
            .await;
    });
}
