//! Runs metad in the test's process.

use crate::{TIMEOUT, listen, program};
use control_api::client::{ClientConfig, MetadClient};
use control_api::{Filter, MemberAddress, StoreView, VolumeView};
use control_node::{Node, NodeConfig};
use futures::future::LocalBoxFuture;
use std::path::Path;
use std::process::{Command, Output};
use tokio::task::JoinHandle;

/// The liveness timeouts for tests that wait until a daemon is offline. The daemons of these tests report every 100 ms,
/// so a running daemon must miss 30 reports to become suspect.
pub fn short_liveness(config: &mut NodeConfig) {
    config.suspect_after_ms = SHORT_SUSPECT_MS;
    config.offline_after_ms = SHORT_OFFLINE_MS;
}

pub(crate) const SHORT_SUSPECT_MS: u64 = 3_000;
pub(crate) const SHORT_OFFLINE_MS: u64 = 6_000;

/// Returns the configuration of an only member, with quick elections, small databases and the default liveness.
pub fn single_member(data_dir: &Path, address: &str) -> NodeConfig {
    let address = address.to_owned();
    NodeConfig {
        heartbeat_ms: 50,
        election_min_ms: 150,
        election_max_ms: 300,
        log_map_bytes: 64 << 20,
        state_map_bytes: 64 << 20,
        ..NodeConfig::new(1, data_dir, vec![MemberAddress { id: 1, address }])
    }
}

/// A single-member metad and a client of it.
#[derive(Debug)]
pub struct Metad {
    pub address: String,
    pub client: MetadClient,
}

impl Metad {
    /// Refers to a metad that the caller starts.
    pub fn at(address: String) -> Self {
        let client = MetadClient::new(ClientConfig::new(vec![address.clone()], "test"));
        Self { address, client }
    }

    /// Starts metad with its data in `dir/metad`. It runs until the runtime ends.
    pub fn begin(dir: &Path) -> LocalBoxFuture<'_, Self> {
        Self::with(dir, |_| {})
    }

    /// Like [`Self::begin`], with a configuration that `change` has modified.
    pub fn with(dir: &Path, change: fn(&mut NodeConfig)) -> LocalBoxFuture<'_, Self> {
        Box::pin(async move {
            let listener = listen();
            let address = listener.local_addr().unwrap().to_string();
            let mut config = single_member(&dir.join("metad"), &address);
            change(&mut config);
            let node = Node::start(config, listener).await.unwrap();
            tokio::task::spawn_local(async move {
                std::future::pending::<()>().await;
                drop(node);
            });
            Self::at(address)
        })
    }

    /// Runs `ubsctl` in the background.
    pub fn ubsctl(&self, args: &[&str]) -> JoinHandle<Output> {
        let mut command = Command::new(program("ubsctl"));
        command.args(args).args(["--metad", &self.address]);
        tokio::task::spawn_blocking(move || command.output().unwrap())
    }

    /// Watches the list of stores until `done` accepts it.
    pub async fn stores_until(&self, done: impl Fn(&[StoreView]) -> bool) -> Vec<StoreView> {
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
    pub async fn volume_until(&self, what: &str, done: impl Fn(&VolumeView) -> bool) -> VolumeView {
        self.one_until("", what, done).await
    }

    /// Watches the volume with this name until `done` accepts it.
    pub async fn one_until(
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
