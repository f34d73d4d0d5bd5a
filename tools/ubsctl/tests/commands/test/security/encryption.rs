//! Tests what an observer of the network sees, through a proxy in front of a storaged.

use super::associations::{setting, wait_for_associations};
use super::workload::Export;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use testcluster::dev::DevCluster;
use testcluster::until;

/// The bytes that have passed, with one entry for each direction of each connection.
#[derive(Clone, Default)]
struct Recording(Arc<Mutex<Vec<Vec<u8>>>>);

impl Recording {
    /// Restarts the first storaged so that it advertises the address of a recording proxy.
    fn start(cluster: &DevCluster) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = listener.local_addr().unwrap().to_string();
        let (recording, server) = (Self::default(), setting(cluster, "storaged1", "listen"));
        let shared = recording.clone();
        std::thread::spawn(move || {
            for near in listener.incoming().map(Result::unwrap) {
                // The client retries if the storaged is not listening yet.
                if let Ok(far) = TcpStream::connect(&server) {
                    shared.forward(near.try_clone().unwrap(), far.try_clone().unwrap());
                    shared.forward(far, near);
                }
            }
        });
        cluster.ok("dev stop --dir c storaged1");
        let config = format!("advertise = \"{proxy}\"\n") + &cluster.read("c/storaged1.toml");
        std::fs::write(cluster.path("c/storaged1.toml"), config).unwrap();
        cluster.ok("dev start --dir c storaged1");
        until("metad has the address of the proxy", || {
            cluster.ok("server ls -o json").contains(&proxy)
        });
        recording
    }

    fn forward(&self, mut from: TcpStream, mut to: TcpStream) {
        let streams = Arc::clone(&self.0);
        let index = {
            let mut streams = streams.lock().unwrap();
            streams.push(Vec::new());
            streams.len() - 1
        };
        std::thread::spawn(move || {
            let mut buffer = [0; 16 * 1024];
            while let Ok(len @ 1..) = from.read(&mut buffer) {
                streams.lock().unwrap()[index].extend(&buffer[..len]);
                if to.write_all(&buffer[..len]).is_err() {
                    break;
                }
            }
            // This fails only if the connection is already closed.
            drop(to.shutdown(Shutdown::Both));
        });
    }

    /// Returns the number of streams that contain these bytes.
    fn count(&self, bytes: &[u8]) -> usize {
        let streams = self.0.lock().unwrap();
        let contains = |stream: &&Vec<u8>| stream.windows(bytes.len()).any(|part| part == bytes);
        streams.iter().filter(contains).count()
    }
}

/// Writes a block, and reads it through the host and through ubsctl. Returns the number of streams that revealed it.
fn reveals(cluster: &DevCluster, recording: &Recording, export: &mut Export, fill: u8) -> usize {
    export.write(0, fill).unwrap();
    assert_eq!(export.read(0), Ok([fill; 4096]));
    cluster.ok(&format!("snapshot create data@s{fill}"));
    let exported = cluster.run(&format!("volume export data@s{fill} --to -"));
    assert_eq!(exported.stdout[..4096], [fill; 4096]);
    recording.count(&[fill; 32])
}

#[test]
fn data_is_visible_on_the_network_only_while_the_wire_is_clear() {
    let cluster = DevCluster::start("--secure --metads 1 --storageds 1");
    let recording = Recording::start(&cluster);
    cluster.ok("volume create data --size 4MiB --replicas 1 --wait");
    let export = &mut Export::attach(&cluster, "data");
    assert_eq!(reveals(&cluster, &recording, export, 0x51), 0);
    assert_eq!(recording.count(b"nqn.2026"), 0);

    cluster.ok("security wire clear");
    wait_for_associations(&cluster, [0, 1, 0]);
    assert_eq!(reveals(&cluster, &recording, export, 0x52), 3);

    cluster.ok("security wire encrypted");
    wait_for_associations(&cluster, [0, 0, 1]);
    assert_eq!(reveals(&cluster, &recording, export, 0x53), 0);
}
