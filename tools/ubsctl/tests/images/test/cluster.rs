//! Starts a test cluster with `ubsctl dev up` in a temporary directory, and provides helper functions for image files.

use serde_json::Value;
use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

pub(super) const MIB: usize = 1 << 20;

pub(super) struct Cluster {
    dir: TempDir,
    metad: String,
}

impl Cluster {
    pub(super) fn start() -> Self {
        Self::start_with("--storageds 3 --store-bytes 256MiB --no-clientd")
    }

    pub(super) fn start_with(options: &str) -> Self {
        // Not in /tmp, which may be too small for the stores.
        let dir = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let metad = String::new();
        let mut cluster = Self { dir, metad };
        let up = cluster.ok(&format!("dev up --dir cluster --metads 1 {options}"));
        let metad = up
            .lines()
            .find_map(|line| line.strip_prefix("export UBS_METAD="));
        cluster.metad = metad.unwrap().to_owned();
        cluster
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Starts ubsctl in the temporary directory, with pipes for all three streams.
    pub(super) fn spawn(&self, line: &str) -> Child {
        self.command(line).spawn().unwrap()
    }

    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_ubsctl"));
        command.args(line.split_whitespace());
        command.env("UBS_METAD", &self.metad).current_dir(&self.dir);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }

    pub(super) fn run(&self, line: &str) -> Output {
        self.spawn(line).wait_with_output().unwrap()
    }

    pub(super) fn run_with_input(&self, line: &str, input: &[u8]) -> Output {
        let mut child = self.spawn(line);
        // ubsctl closes the pipe early when it rejects the input.
        if let Err(error) = child.stdin.take().unwrap().write_all(input) {
            assert_eq!(error.kind(), std::io::ErrorKind::BrokenPipe);
        }
        child.wait_with_output().unwrap()
    }

    #[track_caller]
    pub(super) fn ok(&self, line: &str) -> String {
        let output = self.run(line);
        expect(&output, 0, "");
        String::from_utf8(output.stdout).unwrap()
    }

    #[track_caller]
    pub(super) fn fails(&self, line: &str, code: i32, message: &str) {
        expect(&self.run(line), code, message);
    }

    #[track_caller]
    pub(super) fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} -o json"))).unwrap()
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
        wait_until("deleted volumes are gone", || {
            self.names("volume") == volumes
        });
        assert_eq!(self.names("snapshot"), [""; 0]);
        assert_eq!(self.names("host"), [""; 0]);
        for entry in std::fs::read_dir(&self.dir).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            assert!(!name.ends_with("-partial"), "{name}");
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let output = self.run("dev down --dir cluster --wipe");
        if !std::thread::panicking() {
            expect(&output, 0, "");
        }
    }
}

/// Checks the exit code, and that standard error contains `message`.
#[track_caller]
pub(super) fn expect(output: &Output, code: i32, message: &str) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{stderr}");
    assert!(stderr.contains(message), "{stderr}");
}

#[track_caller]
pub(super) fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(120);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(100));
    }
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
