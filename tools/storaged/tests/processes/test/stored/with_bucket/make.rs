//! Generates the format compatibility fixture that consists of a cluster and its S3 backups, for
//! `tests/stored/make.sh VERSION`. The expected digests are computed from what the test writes, not from what the
//! programs return.

use super::super::super::client::content;
use super::super::contents::digest;
use super::super::make::{attach, empty_directory, idle, output_directory, pack, write};
use super::{ARCHIVE, DIGESTS, ENCRYPTED, KEY_FILE, PLAIN, add_buckets};
use control_api::VolumeView;
use shardmap::units::BLOCK_BYTES;
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use testcluster::programs::{OBJECTS, Programs, SERVERS};
use testcluster::run_in_dir;

/// The path is recorded in the stored data, so it must be a generic one.
const DIRECTORY: &str = "/var/tmp/ublkstor-stored-with-bucket";
const VOLUME_BYTES: usize = 8 << 20;

struct Recorder {
    it: Programs,
    /// The expected content of each volume.
    volumes: BTreeMap<&'static str, Vec<u8>>,
    /// The text of the digest list.
    digests: String,
    writes: u64,
}

impl Recorder {
    async fn create(&mut self, name: &'static str, replicas: u8) {
        let shape = format!("--shard 4MiB --replicas {replicas} --stride {replicas}");
        self.it
            .ctl(&format!(
                "volume create {name} --size {VOLUME_BYTES} {shape} --wait"
            ))
            .await;
        self.volumes.insert(name, vec![0; VOLUME_BYTES]);
    }

    async fn write(&mut self, name: &str, lbas: &[u64]) {
        self.writes += 1;
        idle(&self.it, name).await;
        let mut host = attach(&self.it, name, &format!("h{}", self.writes)).await;
        write(&mut host, lbas.iter().copied(), self.writes).await;
        host.detach().await;
        let bytes = self.volumes.get_mut(name).unwrap();
        for &lba in lbas {
            let at = usize::try_from(lba * u64::from(BLOCK_BYTES)).unwrap();
            bytes[at..][..BLOCK_BYTES as usize].copy_from_slice(&content(lba, self.writes));
        }
    }

    /// Records that `name` holds the current content of `volume`.
    fn record(&mut self, kind: &str, name: &str, volume: &str) {
        self.digests += &format!("{kind} {name} {:032x}\n", digest(&self.volumes[volume]));
    }

    async fn snapshot(&mut self, volume: &str) {
        let name = format!("{volume}@before");
        self.it.ctl(&format!("snapshot create {name}")).await;
        self.record("snapshot", &name, volume);
    }

    /// Creates a volume with a snapshot, and moves one of its replicas to another store.
    async fn moved_volume(&mut self) {
        self.create("moved", 2).await;
        self.write("moved", &[0, 1, 700, 1024, 2047]).await;
        self.snapshot("moved").await;
        self.write("moved", &[1, 1500]).await;
        let before = self.it.metad.one_until("moved", "listed", |_| true).await;
        let source = before.slices[0].store.real_id();
        self.it
            .ctl(&format!("store evacuate {source} --wait"))
            .await;
        let has_left =
            |v: &VolumeView| v.slices.iter().all(|slice| slice.store.real_id() != source);
        self.it
            .metad
            .one_until("moved", "on other stores", has_left)
            .await;
        self.it.ctl(&format!("store uncordon {source}")).await;
        self.it.ctl("volume label moved app=web").await;
    }

    /// Creates a volume with two replicas and adds a third.
    async fn volume_with_added_replica(&mut self) {
        self.create("replicated", 2).await;
        self.write("replicated", &[3, 1030]).await;
        self.snapshot("replicated").await;
        self.it
            .ctl("volume set replicated --replicas 3 --wait")
            .await;
        self.write("replicated", &[3, 4]).await;
    }

    /// The trash keeps a volume for at most ten years, by the leader's clock. The leader runs with its clock set
    /// ahead for the deletion, so that the stored volume does not expire while the tests are in use.
    async fn trashed_volume(&mut self) {
        self.create("trashed", 3).await;
        self.write("trashed", &[5, 1040]).await;
        self.snapshot("trashed").await;
        self.write("trashed", &[5, 6]).await;
        idle(&self.it, "trashed").await;
        self.restart_metad(clock_ahead()).await;
        self.it
            .ctl("volume delete trashed --with-snapshots --keep-for 7d --yes")
            .await;
    }

    async fn restart_metad(&mut self, environment: Vec<(&'static str, String)>) {
        self.it.stop("metad");
        self.it.start_metad_with(&environment);
        for number in SERVERS {
            self.it.serving(number).await;
        }
    }

    /// Makes a full and an incremental backup in each bucket.
    async fn backups(&mut self) {
        for (lbas, is_incremental) in [([2, 1025], false), ([0, 1800], true)] {
            self.write("moved", &lbas).await;
            for bucket in [PLAIN, ENCRYPTED] {
                let made = self
                    .it
                    .json(&format!("backup create moved --bucket {bucket}"))
                    .await;
                assert_eq!(!made["since"].is_null(), is_incremental, "{made}");
                self.record(bucket, &format!("moved@{}", made["point"]), "moved");
            }
        }
        self.it
            .ctl(&format!(
                "backup schedule moved --bucket {PLAIN} --every 1d --keep 7"
            ))
            .await;
    }
}

/// Returns the environment in which a program's wall clock is 100 years ahead.
fn clock_ahead() -> Vec<(&'static str, String)> {
    let mut faketime = Command::new("faketime");
    let printed = faketime
        .args(["-f", "+0", "printenv", "LD_PRELOAD"])
        .output();
    let library = String::from_utf8(printed.expect("`apt install faketime`").stdout).unwrap();
    vec![
        ("LD_PRELOAD", library.trim().to_owned()),
        ("FAKETIME", "+100y".to_owned()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
    ]
}

#[test]
#[ignore = "makes the data of a release"]
fn stored_data() {
    let into = output_directory();
    empty_directory(DIRECTORY);
    run_in_dir(async |_| {
        let mut recorder = Recorder {
            it: Programs::new(Path::new(DIRECTORY)),
            volumes: BTreeMap::new(),
            digests: String::new(),
            writes: 0,
        };
        let key = "This key encrypts test data and is not a secret.\n";
        recorder.it.write_private(KEY_FILE, key);
        add_buckets(&recorder.it);
        recorder.it.start().await;
        recorder.moved_volume().await;
        recorder.volume_with_added_replica().await;
        recorder.trashed_volume().await;
        recorder.it.metad_bucket = Some(PLAIN);
        recorder.restart_metad(Vec::new()).await;
        recorder.backups().await;
        for name in ["moved", "replicated", "trashed"] {
            idle(&recorder.it, name).await;
            recorder.record("volume", name, name);
        }
        recorder.it.wait_for_metadata_backup().await;
        recorder.it.stop_all();
        std::fs::write(into.join(DIGESTS), &recorder.digests).unwrap();
    });
    let mut names = Programs::persistent_files();
    names.extend([OBJECTS, KEY_FILE].map(str::to_owned));
    pack(DIRECTORY, &names, &into.join(ARCHIVE));
}
