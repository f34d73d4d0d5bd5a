//! A cluster of `ubsctl dev up` in a temporary directory, which is also the home directory of ubsctl.

use serde_json::Value;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// The cluster key of the first member.
pub(super) const KEY: &str = "c/metad1/cluster.key";

pub(super) struct Cluster {
    dir: TempDir,
    pub(super) metad: String,
}

impl Cluster {
    pub(super) fn start(options: &str) -> Self {
        // Not in /tmp, which may be too small for the stores.
        let dir = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let metad = String::new();
        let mut cluster = Self { dir, metad };
        let up = cluster.ok(&format!("dev up --dir c --store-bytes 64MiB {options}"));
        let mut lines = up.lines();
        let metad = lines.find_map(|line| line.strip_prefix("export UBS_METAD="));
        cluster.metad = metad.unwrap().to_owned();
        let identity = lines.find_map(|line| line.strip_prefix("export UBS_IDENTITY="));
        let has_key = identity.is_some_and(|path| path.ends_with(KEY));
        assert_eq!(has_key, options.contains("--secure"), "{up}");
        cluster
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap()
    }

    /// Runs ubsctl with the cluster key once it exists, unless the line has `--identity` or `--config`. With
    /// `--config`, ubsctl looks for an identity in the default locations.
    pub(super) fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_ubsctl"));
        command.args(line.split_whitespace()).stdin(Stdio::null());
        command.current_dir(&self.dir).env("HOME", self.dir.path());
        command
            .env("UBS_METAD", &self.metad)
            .env_remove("XDG_CONFIG_HOME");
        let identity = match (line.contains("--config "), self.path(KEY).exists()) {
            (true, _) => "",
            (false, true) => KEY,
            (false, false) => "none",
        };
        command.env("UBS_IDENTITY", identity);
        command
    }

    #[track_caller]
    pub(super) fn ok(&self, line: &str) -> String {
        let output = self.run(line);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "ubsctl {line}: {stderr}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    /// Checks the exit code, and that standard error contains `message`.
    #[track_caller]
    pub(super) fn fails(&self, line: &str, code: i32, message: &str) {
        let output = self.run(line);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "ubsctl {line}: {stderr}");
        assert!(stderr.contains(message), "ubsctl {line}: {stderr}");
    }

    #[track_caller]
    pub(super) fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} -o json"))).unwrap()
    }

    /// Creates the identity `NAME.pem`.
    #[track_caller]
    pub(super) fn join(&self, role: &str, name: &str) {
        let token = self.ok(&format!("token {role} --for {name}"));
        self.ok(&format!("join {token} --identity {name}.pem"));
    }

    /// Returns a field of each item of a list in a document, by the item's name.
    pub(super) fn column(&self, line: &str, list: &str, key: &str) -> BTreeMap<String, Value> {
        let document = self.json(line);
        let items = document[list].as_array().unwrap().iter();
        let pair = |item: &Value| (item["name"].as_str().unwrap().to_owned(), item[key].clone());
        items.map(pair).collect()
    }

    /// Returns the names of the identities that are in this state.
    pub(super) fn identities(&self, state: &str) -> Vec<String> {
        let states = self.column("security", "identities", "state").into_iter();
        let matching = states.filter(|(_, found)| found == state);
        matching.map(|(name, _)| name).collect()
    }

    pub(super) fn pids(&self) -> BTreeMap<String, Value> {
        self.column("dev status --dir c", "items", "pid")
    }

    /// Restarts all daemons, and checks that they serve a new volume.
    pub(super) fn restart(&self) {
        self.ok("dev down --dir c");
        self.ok("dev up --dir c");
        self.ok("volume create restarted --size 4MiB --replicas 1 --wait");
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for name in ["metad1", "metad2", "metad3", "storaged1", "clientd"] {
                let log = std::fs::read_to_string(self.path(&format!("c/{name}.log")));
                let log = log.unwrap_or_default();
                let last: Vec<&str> = log.lines().rev().take(6).collect();
                last.iter()
                    .rev()
                    .for_each(|line| println!("{name}: {line}"));
            }
        }
        let output = self.run("dev down --dir c --wipe");
        assert!(
            output.status.success() || std::thread::panicking(),
            "{output:?}"
        );
    }
}

#[track_caller]
pub(super) fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(200));
    }
}
