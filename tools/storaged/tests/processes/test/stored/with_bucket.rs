//! Tests that this release can use the cluster data and the S3 objects that each release since 0.2 wrote
//! (`tests/stored`). They include a moved volume, a volume that gained a replica, a volume in the trash, backups of
//! volumes, and metadata backups.

mod make;

use super::contents::{Content, Digests, digest};
use super::{
    check_stores, check_usable, exported, finish_upgrade, is_idle, releases, remove_hosts,
    unpack_archive,
};
use control_api::VolumeView;
use shardmap::units::Generation;
use std::path::{Path, PathBuf};
use testcluster::programs::Programs;
use testcluster::run_in_dir;

const ARCHIVE: &str = "with-bucket.tar.xz";
/// Lists the expected digests, one `KIND NAME DIGEST` per line.
const DIGESTS: &str = "with-bucket";
/// The bucket file without encryption. Metadata backups go there too.
const PLAIN: &str = "plain";
/// The bucket file that names [`KEY_FILE`].
const ENCRYPTED: &str = "encrypted";
const KEY_FILE: &str = "backups.key";

/// A cluster unpacked from the archive of a release.
struct Stored {
    programs: Programs,
    /// The kind is `volume`, `snapshot`, or the bucket file of a backup.
    digests: Digests,
}

impl Stored {
    fn unpack(release: &Path, dir: &Path) -> Self {
        let mut programs = Programs::new(&unpack_archive(release, ARCHIVE, &[], dir));
        add_buckets(&programs);
        programs.metad_bucket = Some(PLAIN);
        let digests = Digests::load(&release.join(DIGESTS));
        Self { programs, digests }
    }

    /// Restores the volume in the trash, checks all volumes and snapshots, and writes to each volume.
    async fn check_volumes(&self) {
        let it = &self.programs;
        it.ctl("meta fsck").await;
        assert_eq!(it.ctl("volume ls --deleted -o name").await, "trashed\n");
        it.ctl("volume restore trashed").await;
        assert_eq!(it.ctl("volume ls --label app=web -o name").await, "moved\n");
        let moved = it.metad.one_until("moved", "listed", |_| true).await;
        let schedule = moved.backups.iter().find(|b| b.bucket == PLAIN).unwrap();
        assert_eq!((schedule.every_s, schedule.keep), (86_400, 7));
        for (name, expected) in self.digests.of("volume") {
            let held = read_volume(it, name).await;
            assert_eq!(digest(&held), expected, "{name}");
            let head = Content {
                name: name.to_owned(),
                volume: it.metad.one_until(name, "listed", |_| true).await.id,
                generation: Generation(0),
            };
            check_usable(it, &head, held).await;
        }
        for (name, expected) in self.digests.of("snapshot") {
            assert_eq!(digest(&exported(it, name).await), expected, "{name}");
            it.ctl(&format!("snapshot compare {name}")).await;
        }
    }

    async fn stop_and_check(mut self) {
        self.programs.ctl("meta fsck").await;
        self.programs.stop_all();
        check_stores(&self.programs).await;
    }
}

/// Starts an S3 server for the cluster's directory and writes both bucket files.
fn add_buckets(it: &Programs) {
    let server = it.start_s3_server();
    it.write_bucket_file(PLAIN, server, None);
    it.write_bucket_file(ENCRYPTED, server, Some(&it.path(KEY_FILE)));
}

fn releases_with_bucket() -> Vec<PathBuf> {
    let mut all = releases();
    all.retain(|release| !release.ends_with("0.1"));
    assert!(!all.is_empty());
    all
}

/// Returns the current content of a detached volume, after checking that its replicas are equal.
pub(super) async fn read_volume(it: &Programs, name: &str) -> Vec<u8> {
    let is_complete =
        |v: &VolumeView| is_idle(v) && v.restores_from.is_empty() && v.unverified.is_none();
    let view = it
        .metad
        .one_until(name, "complete and idle", is_complete)
        .await;
    it.ctl(&format!("snapshot create {name}@read")).await;
    if view.map.shape.replicas > 1 {
        it.ctl(&format!("snapshot compare {name}@read")).await;
    }
    exported(it, &format!("{name}@read")).await
}

/// Returns the content of a backup without using the cluster.
pub(super) async fn read_backup(it: &Programs, bucket: &str, backup: &str) -> Vec<u8> {
    let image = it.path("backup.img");
    let to = image.display();
    it.ctl(&format!(
        "backup export {backup} --bucket {bucket} --to {to}"
    ))
    .await;
    let bytes = std::fs::read(&image).unwrap();
    std::fs::remove_file(image).unwrap();
    bytes
}

#[test]
fn moved_and_trashed_volumes_open_and_get_incremental_backups() {
    run_in_dir(async |dir| {
        for release in releases_with_bucket() {
            let mut stored = Stored::unpack(&release, dir);
            check_stores(&stored.programs).await;
            stored.programs.start().await;
            stored.check_volumes().await;
            let it = &stored.programs;
            finish_upgrade(it).await;
            let today = exported(it, "moved@today").await;
            for bucket in [PLAIN, ENCRYPTED] {
                let made = it
                    .json(&format!("backup create moved --bucket {bucket}"))
                    .await;
                assert!(!made["since"].is_null(), "not incremental: {made}");
                assert!(read_backup(it, bucket, "moved").await == today, "{bucket}");
            }
            stored.stop_and_check().await;
        }
    });
}

#[test]
fn every_backup_is_exported_and_restored() {
    run_in_dir(async |dir| {
        for release in releases_with_bucket() {
            let mut stored = Stored::unpack(&release, dir);
            stored.programs.start().await;
            let it = &stored.programs;
            for (bucket, options) in [(PLAIN, ""), (ENCRYPTED, " --instant")] {
                for (backup, expected) in stored.digests.of(bucket) {
                    let name = format!("{bucket}-{}", backup.replace('@', "-"));
                    assert_eq!(
                        digest(&read_backup(it, bucket, backup).await),
                        expected,
                        "{name}"
                    );
                    it.ctl(&format!(
                        "backup restore {backup} --bucket {bucket} --to {name}{options}"
                    ))
                    .await;
                    assert_eq!(digest(&read_volume(it, &name).await), expected, "{name}");
                }
            }
            stored.stop_and_check().await;
        }
    });
}

#[test]
fn metad_is_restored_from_its_backup_in_the_bucket() {
    run_in_dir(async |dir| {
        for release in releases_with_bucket() {
            let mut stored = Stored::unpack(&release, dir);
            std::fs::remove_dir_all(stored.programs.path("metad")).unwrap();
            stored.programs.restore_metad();
            stored.programs.start().await;
            // A restored metad verifies a volume only when it knows that no host is using it.
            remove_hosts(&stored.programs).await;
            stored.check_volumes().await;
            finish_upgrade(&stored.programs).await;
            stored.stop_and_check().await;
        }
    });
}
