//! Adds imports and exports to the development cluster, and provides helper functions for image files.

use serde_json::Value;
use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::process::Output;
use testcluster::dev::DevCluster;
use testcluster::until;

pub(super) const MIB: usize = 1 << 20;

pub(super) struct Cluster(DevCluster);

impl Cluster {
    pub(super) fn start() -> Self {
        Self::start_with("--storageds 3 --store-bytes 256MiB --no-clientd")
    }

    pub(super) fn start_with(options: &str) -> Self {
        Self(DevCluster::start(&format!("--metads 1 {options}")))
    }

    pub(super) fn run_with_input(&self, line: &str, input: &[u8]) -> Output {
        let mut child = self.spawn(line);
        // ubsctl closes the pipe early when it rejects the input.
        if let Err(error) = child.stdin.take().unwrap().write_all(input) {
            assert_eq!(error.kind(), std::io::ErrorKind::BrokenPipe);
        }
        child.wait_with_output().unwrap()
    }

    /// Returns the output of `ubsctl NOUN ls -o name`, sorted.
    pub(super) fn names(&self, noun: &str) -> Vec<String> {
        let listing = self.ok(&format!("{noun} ls -o name"));
        let mut names: Vec<String> = listing.lines().map(str::to_owned).collect();
        names.sort();
        names
    }

    #[track_caller]
    pub(super) fn import(&self, name: &str, image: &[u8]) -> Value {
        std::fs::write(self.path("input.raw"), image).unwrap();
        self.json(&format!("volume import {name} --from input.raw"))
    }

    #[track_caller]
    pub(super) fn content(&self, source: &str) -> Vec<u8> {
        let output = self.run(&format!("volume export {source} --to -"));
        expect(&output, 0, "");
        output.stdout
    }

    /// Checks that exactly these volumes remain, and no snapshot, host or partial file.
    #[track_caller]
    pub(super) fn assert_only(&self, volumes: &[&str]) {
        until("deleted volumes are gone", || {
            self.names("volume") == volumes
        });
        assert_eq!(self.names("snapshot"), [""; 0]);
        assert_eq!(self.names("host"), [""; 0]);
        for entry in std::fs::read_dir(self.path(".")).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            assert!(!name.ends_with("-partial"), "{name}");
        }
    }
}

impl std::ops::Deref for Cluster {
    type Target = DevCluster;

    fn deref(&self) -> &DevCluster {
        &self.0
    }
}

/// Checks the exit code, and that standard error contains `message`.
#[track_caller]
pub(super) fn expect(output: &Output, code: i32, message: &str) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{stderr}");
    assert!(stderr.contains(message), "{stderr}");
}

/// Returns non-zero bytes in which every block differs from the others and from those of other seeds.
pub(super) fn pattern(seed: u64, length: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(length + 4096);
    for block in 0..length.div_ceil(4096) {
        bytes.extend(format!("{seed:>15}:{block:>15}\n").repeat(128).bytes());
    }
    bytes.truncate(length);
    bytes
}

pub(super) fn allocated_bytes(file: &File) -> u64 {
    file.metadata().unwrap().blocks() * 512
}

pub(super) fn read_at(file: &File, offset: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    file.read_exact_at(&mut bytes, offset).unwrap();
    bytes
}
