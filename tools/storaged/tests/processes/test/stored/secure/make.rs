//! Generates the secure cluster of a release, for `tests/stored/make.sh VERSION`. The expected digests of data are
//! computed from what the test writes, not from what the programs return.

use super::super::super::s3_replica::is_offloaded;
use super::super::super::secure_cluster::{BUCKET, BUCKET_KEY, SecureCluster};
use super::super::contents::{digest, known};
use super::super::make::{crash_under_writes, empty_directory, idle, output_directory, pack};
use super::{
    ACKNOWLEDGED, ARCHIVE, BLOCK, BUSY, DIGESTS, IDENTITIES, REVOKED, STANDARD_HOST, VOLUME_BLOCKS,
    busy_write, secrets_digest,
};
use std::collections::BTreeMap;
use std::path::Path;
use testcluster::programs::{HOST, OBJECTS, Programs};
use testcluster::run_in_dir;

/// The path is recorded in the stored data, so it must be a generic one.
const DIRECTORY: &str = "/var/tmp/ublkstor-stored-secure";
const WRITES_BEFORE_CRASH: usize = 100;

struct Recorder {
    cluster: SecureCluster,
    /// The expected content of each volume and snapshot.
    contents: BTreeMap<String, Vec<u8>>,
    /// The text of the digest list.
    digests: String,
    writes: u8,
}

impl Recorder {
    /// Runs `ubsctl`. Each snapshot that it creates must have the current content of its volume.
    async fn ctl(&mut self, line: &str) {
        self.cluster.programs.ctl(line).await;
        for of in known(&self.cluster.programs).await {
            if let Some((volume, _)) = of.name.split_once('@') {
                let content = self.contents[volume].clone();
                self.contents.entry(of.name).or_insert(content);
            }
        }
    }

    async fn create(&mut self, name: &str, options: &str) {
        let bytes = VOLUME_BLOCKS * BLOCK;
        self.contents.insert(name.into(), vec![0; bytes]);
        self.ctl(&format!(
            "volume create {name} --size {bytes} --shard 4MiB {options}"
        ))
        .await;
        idle(&self.cluster.programs, name).await;
    }

    async fn write(&mut self, name: &str, ranges: &[(usize, usize)]) {
        self.writes += 1;
        let content = self.contents.get_mut(name).unwrap();
        self.cluster.fill(name, ranges, self.writes, content).await;
    }

    /// Records that `name` has the content of the volume or snapshot `source`.
    fn record(&mut self, kind: &str, name: &str, source: &str) {
        self.digests += &format!("{kind} {name} {:032x}\n", digest(&self.contents[source]));
    }

    /// Creates a volume with 512-byte sectors, of which a schedule makes a full and an incremental backup.
    async fn small_sectors(&mut self) {
        self.create("sectors", "--sector-size 512 --label tier=gold")
            .await;
        self.ctl(&format!(
            "schedule create nightly --selector tier=gold --bucket {BUCKET} --at 02:30 --days mon-fri \
             --time-zone UTC --keep-last 5 --keep-weekly 4"
        )).await;
        for (number, offset) in [(1, 512), (2, 3584)] {
            self.write("sectors", &[(offset, 1024), ((4 << 20) - offset, 4608)])
                .await;
            self.ctl("schedule run nightly").await;
            self.record("backup", &format!("sectors@{number}"), "sectors");
        }
        self.write("sectors", &[(1024, 512)]).await;
    }

    /// Flattens a clone that has a scheduled snapshot, and deletes its origin.
    async fn flattened_clone(&mut self) {
        self.create("origin", "--replicas 3").await;
        self.write("origin", &[(0, 40 * BLOCK), (5 << 20, BLOCK)])
            .await;
        self.ctl("snapshot create origin@base").await;
        self.contents
            .insert("flat".into(), self.contents["origin"].clone());
        self.ctl("snapshot clone origin@base flat --wait").await;
        self.write("flat", &[(BLOCK, BLOCK), (6 << 20, BLOCK)])
            .await;
        self.ctl("schedule create hourly --volume flat --snapshots --every 1h --time-zone UTC --keep-last 24").await;
        self.ctl("schedule run hourly").await;
        self.ctl("schedule pause hourly").await;
        self.write("flat", &[(17 * BLOCK, BLOCK)]).await;
        self.ctl("volume flatten flat --wait").await;
        self.ctl("volume delete origin --with-snapshots --yes --wait")
            .await;
    }

    /// Creates a volume whose S3 replica has some data only in the bucket, and some only on the gateway's store.
    async fn s3_replica(&mut self) {
        self.create("offloaded", &format!("--replicas 1 --s3-replica {BUCKET}"))
            .await;
        self.write("offloaded", &[(0, 64 * BLOCK), (5 << 20, 3 * BLOCK)])
            .await;
        self.ctl("snapshot create offloaded@old").await;
        self.write("offloaded", &[(2 * BLOCK, BLOCK), (6 << 20, BLOCK)])
            .await;
        self.ctl(&format!("backup create offloaded --bucket {BUCKET}"))
            .await;
        self.record("backup", "offloaded@1", "offloaded@old");
        self.record("backup", "offloaded@2", "offloaded");
        self.cluster
            .programs
            .metad
            .one_until("offloaded", "offloaded", is_offloaded)
            .await;
        self.write("offloaded", &[(3 * BLOCK, BLOCK), (3 << 20, BLOCK)])
            .await;
    }

    async fn identities(&mut self) {
        for (role, name) in IDENTITIES {
            self.cluster.join(role, name, "--identity").await;
        }
        self.ctl(&format!("security revoke {REVOKED}")).await;
        self.ctl("security give-to-csi flat").await;
        let nqn = "nqn.2014-08.org.nvmexpress:uuid:00000000-0000-4000-8000-000000000001";
        self.ctl(&format!("host add {STANDARD_HOST} --nqn {nqn}"))
            .await;
        self.ctl("security rekey").await;
        let secrets = secrets_digest(&self.cluster.programs).await;
        self.digests += &format!("secret {STANDARD_HOST} {secrets:032x}\n");
    }

    /// Kills all daemons while qemu-io writes with FUA, one block at a time.
    async fn crash_under_writes(&mut self) {
        self.create(BUSY, "--replicas 3 --min-in-sync 3").await;
        let command = self.cluster.attach(BUSY).await;
        let it = &mut self.cluster.programs;
        let uuid = it.metad.one_until(BUSY, "listed", |_| true).await.id;
        it.wait_for_metadata_backup().await;
        let writes = (0..VOLUME_BLOCKS).map(busy_write);
        let acknowledged = crash_under_writes(it, command, writes, WRITES_BEFORE_CRASH);
        std::fs::write(it.path(ACKNOWLEDGED), format!("{uuid} {acknowledged}")).unwrap();
    }
}

#[test]
#[ignore = "makes the data of a release"]
fn stored_data() {
    let into = output_directory();
    empty_directory(DIRECTORY);
    run_in_dir(async |_| {
        let mut recorder = Recorder {
            cluster: SecureCluster::create(Path::new(DIRECTORY)).await,
            contents: BTreeMap::new(),
            digests: String::new(),
            writes: 0,
        };
        recorder.small_sectors().await;
        recorder.flattened_clone().await;
        recorder.s3_replica().await;
        recorder.identities().await;
        for of in known(&recorder.cluster.programs).await {
            let kind = if of.generation.0 == 0 {
                "volume"
            } else {
                "snapshot"
            };
            recorder.record(kind, &of.name, &of.name);
        }
        recorder.crash_under_writes().await;
        std::fs::write(into.join(DIGESTS), &recorder.digests).unwrap();
    });
    let mut names = Programs::persistent_files();
    names.extend([HOST, OBJECTS, BUCKET_KEY, ACKNOWLEDGED].map(str::to_owned));
    names.extend(IDENTITIES.map(|(_, name)| name.to_owned()));
    pack(DIRECTORY, &names, &into.join(ARCHIVE));
}
