//! A cluster of `ubsctl dev up` in a temporary directory, which is also the home directory of ubsctl.

use crate::process::print_log_on_failure;
use crate::{program, reserve_ip, temp_dir};
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use tempfile::TempDir;

pub use devcluster::LOOPBACK_VARIABLE;

/// The cluster key of the first member.
pub const KEY: &str = "c/metad1/cluster.key";

#[derive(Debug)]
pub struct DevCluster {
    dir: TempDir,
    ip: String,
    pub metad: String,
}

impl DevCluster {
    /// Runs `ubsctl dev up` with these options, in the subdirectory `c`. Stores have 64 MiB by default.
    pub fn start(options: &str) -> Self {
        let mut cluster = Self {
            dir: temp_dir(),
            ip: reserve_ip().to_string(),
            metad: String::new(),
        };
        let size = if options.contains("--store-bytes") {
            ""
        } else {
            "--store-bytes 64MiB"
        };
        let up = cluster.ok(&format!("dev up --dir c {size} {options}"));
        let mut lines = up.lines();
        let metad = lines.find_map(|line| line.strip_prefix("export UBS_METAD="));
        cluster.metad = metad.unwrap().to_owned();
        let identity = lines.find_map(|line| line.strip_prefix("export UBS_IDENTITY="));
        let has_key = identity.is_some_and(|path| path.ends_with(KEY));
        assert_eq!(has_key, options.contains("--secure"), "{up}");
        cluster
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap()
    }

    /// Runs ubsctl with the cluster key once it exists, unless the line has `--identity` or `--config`. With
    /// `--config`, ubsctl looks for an identity in the default locations.
    pub fn run(&self, line: &str) -> Output {
        self.spawn(line).wait_with_output().unwrap()
    }

    /// Starts ubsctl in the temporary directory, with pipes for all three streams.
    pub fn spawn(&self, line: &str) -> Child {
        self.command(line).spawn().unwrap()
    }

    pub fn command(&self, line: &str) -> Command {
        let mut command = Command::new(program("ubsctl"));
        command.args(line.split_whitespace()).stdin(Stdio::piped());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command.current_dir(&self.dir).env("HOME", self.dir.path());
        command
            .env("UBS_METAD", &self.metad)
            .env(LOOPBACK_VARIABLE, &self.ip)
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
    pub fn ok(&self, line: &str) -> String {
        let output = self.run(line);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "ubsctl {line}: {stderr}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    /// Checks the exit code, and that standard error contains `message`.
    #[track_caller]
    pub fn fails(&self, line: &str, code: i32, message: &str) {
        let output = self.run(line);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "ubsctl {line}: {stderr}");
        assert!(stderr.contains(message), "ubsctl {line}: {stderr}");
    }

    #[track_caller]
    pub fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} -o json"))).unwrap()
    }

    /// Creates the identity `NAME.pem`.
    #[track_caller]
    pub fn join(&self, role: &str, name: &str) {
        let token = self.ok(&format!("token {role} --for {name}"));
        self.ok(&format!("join {token} --identity {name}.pem"));
    }

    /// Returns a field of each item of a list in a document, by the item's name.
    pub fn column(&self, line: &str, list: &str, key: &str) -> BTreeMap<String, Value> {
        let document = self.json(line);
        let items = document[list].as_array().unwrap().iter();
        let pair = |item: &Value| (item["name"].as_str().unwrap().to_owned(), item[key].clone());
        items.map(pair).collect()
    }

    /// Returns the names of the identities that are in this state.
    pub fn identities(&self, state: &str) -> Vec<String> {
        let states = self.column("security", "identities", "state").into_iter();
        let matching = states.filter(|(_, found)| found == state);
        matching.map(|(name, _)| name).collect()
    }

    pub fn pids(&self) -> BTreeMap<String, Value> {
        self.column("dev status --dir c", "items", "pid")
    }

    /// Restarts all daemons, and checks that they serve a new volume.
    pub fn restart(&self) {
        self.ok("dev down --dir c");
        self.ok("dev up --dir c");
        self.ok("volume create restarted --size 4MiB --replicas 1 --wait");
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        let open = || devcluster::Cluster::open(&self.path("c"));
        let daemons = open()
            .map(|cluster| cluster.daemons().to_vec())
            .unwrap_or_default();
        for daemon in &daemons {
            print_log_on_failure(&daemon.log);
        }
        let output = self.run("dev down --dir c --wipe");
        if !output.status.success() {
            for daemon in &daemons {
                if let Err(error) = open().and_then(|mut cluster| cluster.kill(&daemon.name)) {
                    eprintln!("{error}");
                }
            }
            assert!(std::thread::panicking(), "{output:?}");
        }
    }
}
