//! Test fixtures: a single-member metad in the test's process, and storageds as child processes.

use super::programs::{io_setting, program};
use control_api::client::{ClientConfig, MetadClient};
use control_api::{Filter, MemberAddress, StoreView, VolumeView};
use control_node::{Node, NodeConfig};
use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn command() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_storaged"));
    command.stdin(Stdio::null());
    command
}

/// A single-member metad in the test's process.
pub(super) struct Metad {
    pub(super) address: String,
    pub(super) client: MetadClient,
}

impl Metad {
    pub(super) async fn begin(dir: &Path) -> Self {
        Self::with(dir, |_| {}).await
    }

    /// Starts metad with a configuration that `change` has modified.
    pub(super) async fn with(dir: &Path, change: impl FnOnce(&mut NodeConfig)) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let members = vec![MemberAddress {
            id: 1,
            address: address.clone(),
        }];
        let mut config = NodeConfig {
            heartbeat_ms: 50,
            election_min_ms: 150,
            election_max_ms: 300,
            log_map_bytes: 64 << 20,
            state_map_bytes: 64 << 20,
            ..NodeConfig::new(1, dir.join("metad"), members)
        };
        change(&mut config);
        let node = Node::start(config, listener).await.unwrap();
        // Runs until the process ends.
        tokio::task::spawn_local(async move {
            std::future::pending::<()>().await;
            drop(node);
        });
        let client = MetadClient::new(ClientConfig::new(vec![address.clone()], "test"));
        Self { address, client }
    }

    /// Runs `ubsctl` in the background.
    pub(super) fn ubsctl(&self, args: &[&str]) -> JoinHandle<Output> {
        let mut command = Command::new(program("ubsctl"));
        command.args(args).args(["--metad", &self.address]);
        tokio::task::spawn_blocking(move || command.output().unwrap())
    }

    /// Watches the list of stores until `done` accepts it.
    pub(super) async fn stores_until(&self, done: impl Fn(&[StoreView]) -> bool) -> Vec<StoreView> {
        let follow = async {
            let mut filter = Filter::default();
            loop {
                let seen = self.client.stores(filter.clone()).await.unwrap();
                if done(&seen.list) {
                    return seen.list;
                }
                filter.version = seen.version;
            }
        };
        tokio::time::timeout(TIMEOUT, follow)
            .await
            .expect("the stores in time")
    }

    /// Watches the only volume until `done` accepts it.
    pub(super) async fn volume_until(
        &self,
        what: &str,
        done: impl Fn(&VolumeView) -> bool,
    ) -> VolumeView {
        self.one_until("", what, done).await
    }

    /// Watches the volume with this name until `done` accepts it.
    pub(super) async fn one_until(
        &self,
        name: &str,
        what: &str,
        done: impl Fn(&VolumeView) -> bool,
    ) -> VolumeView {
        let mut last = None;
        let follow = async {
            let mut filter = Filter {
                name: name.into(),
                version: 0,
            };
            loop {
                let seen = self.client.volumes(filter.clone()).await.unwrap();
                let volume = seen.list.into_iter().next().expect("there is one");
                if done(&volume) {
                    return volume;
                }
                last = Some(volume);
                filter.version = seen.version;
            }
        };
        let followed = tokio::time::timeout(TIMEOUT, follow).await;
        followed.unwrap_or_else(|_| panic!("{what}: not in time: {last:#?}"))
    }
}

pub(super) struct Setup<'a> {
    pub(super) name: &'a str,
    pub(super) listen: &'a str,
    /// Additional top-level lines of the configuration.
    pub(super) more: &'a str,
    /// The configuration tables of the stores.
    pub(super) tables: &'a str,
}

/// A storaged process, which is killed when this is dropped.
pub(super) struct Storaged {
    child: Child,
    log: PathBuf,
}

impl Storaged {
    pub(super) fn start(dir: &Path, metad: &str, stores: &[&Path]) -> Self {
        let table = |store: &&Path| format!("[[store]]\npath = \"{}\"\n", store.display());
        let setup = Setup {
            name: "s1",
            listen: "127.0.0.1:0",
            more: "",
            tables: &stores.iter().map(table).collect::<String>(),
        };
        Self::launch(dir, metad, &setup)
    }

    /// Starts a storaged with one store, whose file it creates if it is missing.
    pub(super) fn with_store(dir: &Path, metad: &Metad, create_bytes: u64) -> Self {
        let path = dir.join("s1.img").display().to_string();
        let setup = Setup {
            name: "s1",
            listen: "127.0.0.1:0",
            more: "",
            tables: &format!("[[store]]\npath = \"{path}\"\ncreate_bytes = {create_bytes}\n"),
        };
        Self::launch(dir, &metad.address, &setup)
    }

    pub(super) fn launch(dir: &Path, metad: &str, setup: &Setup<'_>) -> Self {
        let Setup {
            name,
            listen,
            more,
            tables,
        } = setup;
        let of = |end: &str| dir.join(format!("{name}.{end}"));
        let (config, log, data) = (of("toml"), of("log"), of("data"));
        std::fs::create_dir_all(&data).unwrap();
        let io = io_setting();
        let text = format!(
            "name = \"{name}\"\ndata_dir = \"{}\"\nlisten = \"{listen}\"\n\
             metad = [\"{metad}\"]\nreport_interval_ms = 100\n{io}{more}\n\
             [arena]\nslots_4k = 256\nslots_16k = 64\nslots_128k = 32\n{tables}",
            data.display()
        );
        std::fs::write(&config, text).unwrap();
        let out = OpenOptions::new().append(true).create(true).open(&log);
        let child = command()
            .arg("--config")
            .arg(config)
            .stderr(out.unwrap())
            .spawn()
            .unwrap();
        Self { child, log }
    }

    pub(super) fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }

    pub(super) async fn log_until(&self, part: &str) {
        let follow = async {
            while !self.log().contains(part) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let followed = tokio::time::timeout(TIMEOUT, follow).await;
        followed.unwrap_or_else(|_| panic!("no {part:?} in time:\n{}", self.log()));
    }

    pub(super) fn is_alive(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    /// Kills the process with SIGKILL, which is what `Child::kill` sends.
    pub(super) fn kill_9(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Stops the process cleanly with SIGTERM, and waits for it to exit.
    pub(super) fn stop(mut self) {
        let pid = self.child.id().to_string();
        let status = Command::new("kill").args(["-TERM", &pid]).status();
        assert!(status.unwrap().success());
        assert!(self.child.wait().unwrap().success(), "{}", self.log());
    }
}

impl Drop for Storaged {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

pub(super) fn run(test: impl AsyncFnOnce(&Path)) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    // The build directory supports direct IO, which not every temporary directory does.
    let dir = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, test(dir.path()));
}
