//! A test cluster that has required certificates and encryption since its creation. It has an encrypted bucket, and a
//! clientd through which qemu-io uses the volumes.

use control_api::identity_file::IdentityFile;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;
use testcluster::programs::{HOST, Programs, SERVERS};

pub(super) const BUCKET: &str = "site";
pub(super) const BUCKET_KEY: &str = "backups.key";
pub(super) const CLUSTER_KEY: &str = "metad/cluster.key";

pub(super) struct SecureCluster {
    pub(super) programs: Programs,
    /// clientd's runtime directory. The cluster's directory may be too long for the path of a socket.
    runtime_dir: TempDir,
}

impl SecureCluster {
    /// Creates and starts a cluster whose daemons join with tokens.
    pub(super) async fn create(dir: &Path) -> Self {
        let empty = Programs::new(dir);
        std::fs::create_dir(empty.path("metad")).unwrap();
        empty.write_private(CLUSTER_KEY, &empty.ctl("security key --new").await);
        empty.write_private(
            BUCKET_KEY,
            "This key encrypts test data and is not a secret.\n",
        );
        let mut it = Self::open(dir);
        it.programs.start_metad();
        it.programs.metad.client.cluster().await.unwrap();
        for number in SERVERS {
            it.join("storage", &format!("s{number}"), "--data-dir")
                .await;
            it.programs.start_server(number);
            it.programs.serving(number).await;
        }
        it.join("client", HOST, "--data-dir").await;
        it.programs.start_clientd(it.runtime_dir.path()).await;
        it
    }

    /// Uses a directory that has the keys. Starts only the S3 server.
    pub(super) fn open(dir: &Path) -> Self {
        let mut programs = Programs::new(dir);
        let server = programs.start_s3_server();
        programs.write_bucket_file(BUCKET, server, Some(&programs.path(BUCKET_KEY)));
        programs.metad_bucket = Some(BUCKET);
        let key = IdentityFile::open(&programs.path(CLUSTER_KEY)).unwrap();
        programs
            .metad
            .client
            .set_credentials(key.credentials().unwrap());
        Self {
            programs,
            runtime_dir: TempDir::new().unwrap(),
        }
    }

    pub(super) async fn start(&mut self) {
        self.programs.start().await;
        self.programs.start_clientd(self.runtime_dir.path()).await;
    }

    /// Issues an identity. `option` of `ubsctl join` stores it at `name` in the cluster's directory.
    pub(super) async fn join(&self, role: &str, name: &str, option: &str) {
        let it = &self.programs;
        let token = it.ctl(&format!("token {role} --for {name}")).await;
        let path = it.path(name);
        it.ctl(&format!(
            "join {} {option} {}",
            token.trim(),
            path.display()
        ))
        .await;
    }

    /// Attaches a volume, and returns a qemu-io command for it.
    pub(super) async fn attach(&self, volume: &str) -> Command {
        let attach = format!("volume attach {volume} --on {HOST} --via nbd --wait");
        let mut command = Command::new("qemu-io");
        command.args(["-f", "raw", self.programs.ctl(&attach).await.trim()]);
        command
    }

    /// Fills ranges of a detached volume, each given as offset and length, with `byte`. Does the same to `expected`.
    pub(super) async fn fill(
        &self,
        volume: &str,
        ranges: &[(usize, usize)],
        byte: u8,
        expected: &mut [u8],
    ) {
        let mut command = self.attach(volume).await;
        for &(offset, length) in ranges {
            command.args(["-c", &format!("write -P {byte} {offset} {length}")]);
            expected[offset..][..length].fill(byte);
        }
        let output = tokio::task::spawn_blocking(move || command.output()).await;
        let output = output.unwrap().expect("`apt install qemu-utils`");
        assert!(output.status.success(), "{volume}: {output:?}");
        self.programs
            .ctl(&format!("volume detach {volume} --wait"))
            .await;
    }
}
