//! Tests that this release can use the secure cluster that each release since 0.3 stored (`tests/stored`). It has
//! identities, an unfinished key rotation, an S3 replica, encrypted backups, schedules, a volume with 512-byte sectors
//! and a flattened clone. All its daemons were killed while a host was writing.
//!
//! Nothing in it expires: certificates have no expiry date, and it has neither tokens nor a volume in the trash.

mod make;

use super::super::secure_cluster::{BUCKET, CLUSTER_KEY, SecureCluster};
use super::contents::{Digests, digest, known};
use super::with_bucket::{read_backup, read_volume};
use super::{check_stores, exported, raise_level, releases, unpack_archive};
use control_api::Filter;
use control_state::{
    Retention, ScheduleAction, SecurityMode, Selector, SnapshotOwner, Timing, WireMode,
};
use shardmap::device::SectorSize;
use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, Generation, Lba};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use store::OfflineStore;
use testcluster::programs::{HOST, Programs, SERVERS};
use testcluster::run_in_dir;

const ARCHIVE: &str = "secure.tar.xz";
/// Lists the expected digests. The kinds are `volume`, `snapshot`, `backup` and `secret`.
const DIGESTS: &str = "secure";
/// The volume that was being written during the crash.
const BUSY: &str = "busy";
/// The file in the archive with the UUID of [`BUSY`] and the number of its acknowledged writes.
const ACKNOWLEDGED: &str = "acknowledged";
const BLOCK: usize = BLOCK_BYTES as usize;
const VOLUME_BLOCKS: usize = 2048;
/// The roles and names of the identities that belong to no daemon. Each is in a file of that name.
const IDENTITIES: [(&str, &str); 5] = [
    ("admin", "alice"),
    ("viewer", "bob"),
    ("admin", REVOKED),
    ("backup", "scheduler"),
    ("csi", "kubernetes"),
];
const REVOKED: &str = "carol";
const STANDARD_HOST: &str = "web1";

/// Returns the block that a write to [`BUSY`] fills, and its byte. Each block is written once.
fn busy_write(number: usize) -> (usize, u8) {
    (
        number * 37 % VOLUME_BLOCKS,
        u8::try_from(1 + number % 251).unwrap(),
    )
}

/// Returns a digest of the DH-HMAC-CHAP secrets of the standard host.
async fn secrets_digest(it: &Programs) -> u128 {
    let text = it
        .ctl(&format!("host secret {STANDARD_HOST} -o json"))
        .await;
    let secrets: BTreeSet<&str> = text
        .split('"')
        .filter(|s| s.starts_with("DHHC-1:"))
        .collect();
    assert!(!secrets.is_empty(), "{text}");
    digest(String::from_iter(secrets).as_bytes())
}

struct Stored {
    cluster: SecureCluster,
    digests: Digests,
    busy_uuid: String,
    acknowledged: usize,
}

impl Stored {
    fn unpack(release: &Path, dir: &Path) -> Self {
        let dir = unpack_archive(release, ARCHIVE, &[], dir);
        let text = std::fs::read_to_string(dir.join(ACKNOWLEDGED)).unwrap();
        let (uuid, count) = text.split_once(' ').unwrap();
        Self {
            cluster: SecureCluster::open(&dir),
            digests: Digests::load(&release.join(DIGESTS)),
            busy_uuid: uuid.to_owned(),
            acknowledged: count.parse().unwrap(),
        }
    }

    /// Checks that the content of [`BUSY`] has every acknowledged write. The write in flight may be present or absent.
    fn check_busy(&self, content: &[u8], source: &str) {
        for number in 0..VOLUME_BLOCKS {
            let (block, byte) = busy_write(number);
            let found = &content[block * BLOCK..][..BLOCK];
            let is_written = number <= self.acknowledged && found == [byte; BLOCK];
            let is_blank = number >= self.acknowledged && found == [0; BLOCK];
            assert!(is_written || is_blank, "write {number} on {source}");
        }
    }

    /// Reads each crashed store by itself, so that no other replica can supply what it has lost.
    fn check_crashed_stores(&self) {
        for number in SERVERS {
            let store = OfflineStore::open(&self.cluster.programs.store(number)).unwrap();
            let slice = store
                .slices()
                .find(|s| s.spec.volume.to_string() == self.busy_uuid);
            let nsid = slice.unwrap().spec.nsid;
            let mut content = vec![0; VOLUME_BLOCKS * BLOCK];
            for (lba, block) in (0..).zip(content.chunks_mut(BLOCK)) {
                let range = BlockRange::new(Lba(lba), Blocks(1)).unwrap();
                store.read_in(nsid, Generation(0), range, block).unwrap();
            }
            self.check_busy(&content, &format!("store {number}"));
        }
    }

    /// Checks the contents of all volumes and snapshots, and writes to each volume.
    async fn check_volumes(&self) {
        let it = &self.cluster.programs;
        let (volumes, snapshots) = (self.digests.of("volume"), self.digests.of("snapshot"));
        let listed = known(it).await;
        let recorded = volumes.iter().chain(&snapshots).map(|(name, _)| *name);
        assert_eq!(
            listed
                .iter()
                .map(|of| of.name.as_str())
                .collect::<BTreeSet<_>>(),
            recorded.chain([BUSY]).collect()
        );
        self.check_busy(&read_volume(it, BUSY).await, "the cluster");
        for (name, expected) in volumes {
            let mut content = read_volume(it, name).await;
            assert_eq!(digest(&content), expected, "{name}");
            self.cluster
                .fill(name, &[(512, 512), (7 << 20, BLOCK)], 200, &mut content)
                .await;
            it.ctl(&format!("snapshot create {name}@today")).await;
            assert!(
                exported(it, &format!("{name}@today")).await == content,
                "{name}"
            );
        }
        for (name, expected) in snapshots {
            assert_eq!(digest(&exported(it, name).await), expected, "{name}");
        }
        assert_eq!(sector_size(it, "sectors").await, SectorSize::Bytes512);
        let flat = it.metad.one_until("flat", "listed", |_| true).await;
        assert!(
            flat.clone_of.is_empty() && flat.flatten.is_none(),
            "{flat:#?}"
        );
    }

    async fn check_identities(&self) {
        let it = &self.cluster.programs;
        let security = it.metad.client.security().await.unwrap();
        assert_eq!(
            (security.mode, security.wire, security.keys.len()),
            (SecurityMode::Required, WireMode::Encrypted, 2)
        );
        for (role, name) in IDENTITIES {
            let record = security
                .identities
                .iter()
                .find(|i| i.name == name)
                .expect(name);
            assert_eq!(
                (record.role.to_string().as_str(), record.revoked),
                (role, name == REVOKED)
            );
            let output = it
                .try_ctl(&format!("volume ls --identity {}", it.path(name).display()))
                .await;
            assert_eq!(
                output.status.success(),
                name != REVOKED,
                "{name}: {output:?}"
            );
        }
        for (name, may_change) in [("alice", true), ("bob", false)] {
            let label = format!(
                "volume label flat by={name} --identity {}",
                it.path(name).display()
            );
            assert_eq!(
                it.try_ctl(&label).await.status.success(),
                may_change,
                "{name}"
            );
        }
        assert_eq!(
            self.digests.of("secret"),
            [(STANDARD_HOST, secrets_digest(it).await)]
        );
    }

    async fn check_schedules(&self) {
        let it = &self.cluster.programs;
        let schedules = it.metad.client.schedules().await.unwrap().list;
        let [hourly, nightly] = &schedules[..] else {
            panic!("{schedules:#?}")
        };
        assert_eq!(hourly.action, ScheduleAction::Snapshot);
        assert_eq!(
            (hourly.timing, hourly.retention.last, hourly.paused),
            (Timing::Every(3_600), 24, true)
        );
        assert_eq!(nightly.action, ScheduleAction::Backup(BUCKET.into()));
        assert_eq!(
            nightly.selector,
            Selector::Labels([("tier".into(), "gold".into())].into())
        );
        assert_eq!(
            nightly.timing,
            Timing::Daily {
                minute: 150,
                weekdays: 0x1f
            }
        );
        assert_eq!(
            nightly.retention,
            Retention {
                last: 5,
                weekly: 4,
                ..Retention::default()
            }
        );
        let snapshots = it
            .metad
            .client
            .snapshots(Filter::default())
            .await
            .unwrap()
            .list;
        assert!(
            snapshots
                .iter()
                .any(|s| s.owner == SnapshotOwner::Schedule("hourly".into()))
        );
        let identity = it.path("scheduler");
        it.ctl(&format!(
            "schedule run nightly --identity {}",
            identity.display()
        ))
        .await;
        assert!(read_backup(it, BUCKET, "sectors").await == exported(it, "sectors@today").await);
    }

    async fn check_and_upgrade(mut self) {
        self.cluster.start().await;
        self.check_volumes().await;
        raise_level(&self.cluster.programs).await;
        self.check_identities().await;
        self.check_schedules().await;
        let it = &mut self.cluster.programs;
        it.ctl(&format!("volume detach {BUSY} --wait")).await;
        it.stop(HOST);
        it.stop_all();
        check_stores(it).await;
    }
}

async fn sector_size(it: &Programs, volume: &str) -> SectorSize {
    it.metad
        .one_until(volume, "listed", |_| true)
        .await
        .sector_size
}

fn secure_releases() -> Vec<PathBuf> {
    let mut all = releases();
    all.retain(|release| !release.ends_with("0.1") && !release.ends_with("0.2"));
    assert!(!all.is_empty());
    all
}

#[test]
fn a_cluster_that_crashed_under_writes_opens_and_remains_usable() {
    run_in_dir(async |dir| {
        for release in secure_releases() {
            let stored = Stored::unpack(&release, dir);
            check_stores(&stored.cluster.programs).await;
            stored.check_crashed_stores();
            stored.check_and_upgrade().await;
        }
    });
}

#[test]
fn metad_is_restored_from_its_signed_backup() {
    run_in_dir(async |dir| {
        for release in secure_releases() {
            let stored = Stored::unpack(&release, dir);
            let it = &stored.cluster.programs;
            let key = std::fs::read_to_string(it.path(CLUSTER_KEY)).unwrap();
            std::fs::remove_dir_all(it.path("metad")).unwrap();
            std::fs::create_dir(it.path("metad")).unwrap();
            it.write_private(CLUSTER_KEY, &key);
            // Only in the metadata of release 0.3 does a key rotation continue without the option.
            let option = (!release.ends_with("0.3")).then_some("--keep-previous-key");
            let output = it.try_restore_metad(option.as_slice());
            assert!(output.status.success(), "{output:?}");
            stored.check_and_upgrade().await;
        }
    });
}

#[test]
fn encrypted_backups_are_exported_and_restored() {
    run_in_dir(async |dir| {
        for release in secure_releases() {
            let mut stored = Stored::unpack(&release, dir);
            stored.cluster.start().await;
            let it = &stored.cluster.programs;
            for (backup, expected) in stored.digests.of("backup") {
                assert_eq!(
                    digest(&read_backup(it, BUCKET, backup).await),
                    expected,
                    "{backup}"
                );
                let name = backup.replace('@', "-");
                it.ctl(&format!(
                    "backup restore {backup} --bucket {BUCKET} --to {name}"
                ))
                .await;
                assert_eq!(digest(&read_volume(it, &name).await), expected, "{name}");
            }
            assert_eq!(sector_size(it, "sectors-2").await, SectorSize::Bytes512);
        }
    });
}

#[test]
fn the_s3_replica_alone_has_all_data_of_its_volume() {
    run_in_dir(async |dir| {
        for release in secure_releases() {
            let mut stored = Stored::unpack(&release, dir);
            stored.cluster.start().await;
            let it = &mut stored.cluster.programs;
            let view = it.metad.one_until("offloaded", "listed", |_| true).await;
            let full = view.slices.iter().find(|slice| !slice.layer.is_s3());
            it.kill(&full.unwrap().server_name);
            let mut all = [stored.digests.of("volume"), stored.digests.of("snapshot")].concat();
            all.retain(|(name, _)| name.starts_with("offloaded"));
            assert!(all.len() > 1);
            for (name, expected) in all {
                let output = it.try_ctl(&format!("volume export {name} --to -")).await;
                let message = String::from_utf8_lossy(&output.stderr);
                assert_eq!(digest(&output.stdout), expected, "{name}: {message}");
            }
        }
    });
}
