//! Runs metad processes on loopback, with their files in a temporary directory.

use crate::{Process, free_address, program};
use control_api::client::{ClientConfig, Credentials, MetadClient};
use control_api::key_files::{CLUSTER_KEY_FILE, write_key_ring};
use control_state::{Command as Order, Subject};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use tempfile::TempDir;
use trust::{Identity, KeyRing, tls};

pub fn metad() -> Command {
    let mut command = Command::new(program("metad"));
    command.stdin(Stdio::null());
    command
}

#[derive(Debug)]
pub struct Cluster {
    pub children: Vec<Option<Process>>,
    pub dir: TempDir,
    pub addresses: Vec<String>,
    /// The address of each member's metrics and dashboard.
    pub pages: Vec<String>,
    /// The first lines of every configuration file.
    keys: String,
}

impl Cluster {
    /// Writes the configuration files, each beginning with `keys`. Does not start the members.
    pub fn lay_out(count: usize, keys: &str) -> Self {
        let mut addresses: Vec<String> = (0..2 * count).map(|_| free_address()).collect();
        let pages = addresses.split_off(count);
        let dir = TempDir::new().unwrap();
        let mut it = Self {
            dir,
            addresses,
            pages,
            keys: keys.to_owned(),
            children: Vec::new(),
        };
        for i in 0..count {
            std::fs::write(it.config(i), it.text(i)).unwrap();
            it.children.push(None);
        }
        it
    }

    pub fn config(&self, i: usize) -> PathBuf {
        self.dir.path().join(format!("metad-{i}.toml"))
    }

    pub fn text(&self, i: usize) -> String {
        let dir = self.dir.path().display();
        let (listen, page) = (&self.addresses[i], &self.pages[i]);
        let (id, keys) = (i + 1, &self.keys);
        let mut text = format!(
            "{keys}node_id = {id}\nlisten = \"{listen}\"\ndata_dir = \"{dir}/member-{id}\"\n\
             cluster_name = \"lab\"\nmetrics_listen = \"{page}\"\n\
             [raft]\nheartbeat_ms = 100\nelection_min_ms = 400\nelection_max_ms = 800\n\
             log_map_mib = 64\nstate_map_mib = 64\n"
        );
        for (j, address) in self.addresses.iter().enumerate() {
            text += &format!("[[member]]\nid = {}\naddress = \"{address}\"\n", j + 1);
        }
        text
    }

    pub fn start(&mut self, i: usize) {
        self.children[i] = Some(Process::start("metad", &self.config(i), &[]));
    }

    pub fn kill_9(&mut self, i: usize) {
        self.children[i].take().unwrap().kill();
    }

    /// Stops a member with SIGTERM, as the service manager does, and checks that it exits with 0.
    pub fn stop(&mut self, i: usize) {
        self.children[i].take().unwrap().stop();
    }

    /// Writes the cluster key into a member's data directory, and returns the path of the file.
    pub fn write_key(&self, i: usize, ring: &KeyRing) -> PathBuf {
        let dir = self.dir.path().join(format!("member-{}", i + 1));
        std::fs::create_dir_all(&dir).unwrap();
        let path = dir.join(CLUSTER_KEY_FILE);
        write_key_ring(&path, ring).unwrap();
        path
    }

    pub fn client_as(&self, identity: &Identity) -> MetadClient {
        let client = self.client();
        client.set_credentials(Credentials::new(tls::client_config(identity)));
        client
    }

    pub fn client(&self) -> MetadClient {
        let config = ClientConfig {
            answer_timeout_ms: 2_000,
            deadline_ms: 60_000,
            ..ClientConfig::new(self.addresses.clone(), "test")
        };
        MetadClient::new(config)
    }
}

pub async fn note(client: &MetadClient, text: &str) {
    let order = Order::Note {
        subject: Subject::Cluster,
        text: text.to_owned(),
    };
    client.command(order).await.unwrap();
}
