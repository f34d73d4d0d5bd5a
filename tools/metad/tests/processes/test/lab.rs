//! The test fixture: metad processes on loopback, with their files in a temporary directory.

use control_api::client::{ClientConfig, Credentials, MetadClient};
use control_api::key_files::{CLUSTER_KEY_FILE, write_key_ring};
use control_state::{Command as Order, Subject};
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;
use trust::{Identity, KeyRing, tls};

const TIMEOUT: Duration = Duration::from_secs(120);

pub(super) fn metad() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_metad"));
    command.stdin(Stdio::null());
    command
}

pub(super) struct Cluster {
    pub(super) dir: TempDir,
    pub(super) addresses: Vec<String>,
    /// The address of each member's metrics and dashboard.
    pub(super) pages: Vec<String>,
    /// The first lines of every configuration file.
    keys: String,
    pub(super) children: Vec<Option<Child>>,
}

impl Cluster {
    /// Writes the configuration files, each beginning with `keys`. Does not start the members.
    pub(super) fn lay_out(count: usize, keys: &str) -> Self {
        let held: Vec<TcpListener> = (0..2 * count)
            .map(|_| TcpListener::bind("127.0.0.1:0").unwrap())
            .collect();
        let mut addresses: Vec<String> = held
            .iter()
            .map(|l| l.local_addr().unwrap().to_string())
            .collect();
        drop(held);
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

    pub(super) fn config(&self, i: usize) -> PathBuf {
        self.dir.path().join(format!("metad-{i}.toml"))
    }

    pub(super) fn text(&self, i: usize) -> String {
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

    pub(super) fn start(&mut self, i: usize) {
        let log = self.dir.path().join(format!("metad-{i}.log"));
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(log)
            .unwrap();
        let config = self.config(i);
        let child = metad()
            .arg("--config")
            .arg(config)
            .stderr(log)
            .spawn()
            .unwrap();
        self.children[i] = Some(child);
    }

    /// Kills a member with SIGKILL, which is what `Child::kill` sends.
    pub(super) fn kill_9(&mut self, i: usize) {
        let mut child = self.children[i].take().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Writes the cluster key into a member's data directory, and returns the path of the file.
    pub(super) fn write_key(&self, i: usize, ring: &KeyRing) -> PathBuf {
        let dir = self.dir.path().join(format!("member-{}", i + 1));
        std::fs::create_dir_all(&dir).unwrap();
        let path = dir.join(CLUSTER_KEY_FILE);
        write_key_ring(&path, ring).unwrap();
        path
    }

    pub(super) fn client_as(&self, identity: &Identity) -> MetadClient {
        let client = self.client();
        client.set_credentials(Credentials::new(tls::client_config(identity)));
        client
    }

    pub(super) fn client(&self) -> MetadClient {
        let config = ClientConfig {
            answer_timeout_ms: 2_000,
            deadline_ms: 60_000,
            ..ClientConfig::new(self.addresses.clone(), "test")
        };
        MetadClient::new(config)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in self.children.iter_mut().flatten() {
            drop(child.kill());
            drop(child.wait());
        }
    }
}

pub(super) fn run<T>(test: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let test = async {
        tokio::time::timeout(TIMEOUT, test)
            .await
            .expect("took too long")
    };
    tokio::task::LocalSet::new().block_on(&runtime, test)
}

pub(super) async fn note(client: &MetadClient, text: &str) {
    let order = Order::Note {
        subject: Subject::Cluster,
        text: text.to_owned(),
    };
    client.command(order).await.unwrap();
}

/// Sends an HTTP GET request, and returns the headers and the body of the response.
pub(super) fn get(at: &str, path: &str) -> (String, String) {
    let mut stream = TcpStream::connect(at).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {at}\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.to_owned(), body.to_owned())
}
