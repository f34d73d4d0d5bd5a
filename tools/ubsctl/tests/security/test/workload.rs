//! Writes to a volume over NBD and reads the data back, on a thread, while a test changes the cluster.

use super::cluster::Cluster;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

const READ: u8 = 0;
const WRITE: u8 = 1;

pub(super) struct Workload {
    stop: mpsc::Sender<()>,
    thread: JoinHandle<()>,
}

/// Connects to an export with the fixed newstyle handshake and `NBD_OPT_EXPORT_NAME`.
fn connect(socket: &str, name: &str) -> UnixStream {
    let mut nbd = UnixStream::connect(socket).unwrap();
    nbd.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    nbd.read_exact(&mut [0; 18]).unwrap();
    let length = u32::try_from(name.len()).unwrap().to_be_bytes();
    let option = [
        b"\0\0\0\x03IHAVEOPT\0\0\0\x01",
        &length[..],
        name.as_bytes(),
    ];
    nbd.write_all(&option.concat()).unwrap();
    nbd.read_exact(&mut [0; 10]).unwrap();
    nbd
}

/// Sends a request for one block, and waits for its success.
fn request(nbd: &mut UnixStream, kind: u8, block: u8, data: &[u8]) {
    let header = [0x25, 0x60, 0x95, 0x13, 0, 0, 0, kind];
    let offset = (u64::from(block) * 4096).to_be_bytes();
    let request = [&header[..], &[0; 8], &offset, &4096u32.to_be_bytes(), data];
    nbd.write_all(&request.concat()).unwrap();
    let mut reply = [0; 16];
    nbd.read_exact(&mut reply).unwrap();
    assert_eq!(reply[4..8], [0; 4], "the request failed");
}

impl Workload {
    /// Creates a volume, attaches it, and starts the IO.
    pub(super) fn start(cluster: &Cluster, volume: &str) -> Self {
        cluster.ok(&format!(
            "volume create {volume} --size 4MiB --replicas 1 --wait"
        ));
        let uri = cluster.ok(&format!("volume attach {volume} --on dev --via nbd --wait"));
        let mut nbd = connect(uri.split_once("socket=").unwrap().1, volume);
        let (stop, stopped) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            let mut is_last = false;
            for (block, fill) in (0..=u8::MAX).cycle().zip((1..=251).cycle()) {
                request(&mut nbd, WRITE, block, &[fill; 4096]);
                request(&mut nbd, READ, block, &[]);
                let mut data = [0; 4096];
                nbd.read_exact(&mut data).unwrap();
                assert!(data == [fill; 4096], "block {block} has wrong data");
                if is_last {
                    return;
                }
                let pause = stopped.recv_timeout(Duration::from_millis(20));
                is_last = pause != Err(RecvTimeoutError::Timeout);
            }
        });
        Self { stop, thread }
    }

    /// Checks that all IO has succeeded, including one write and one read after this call.
    pub(super) fn finish(self) {
        drop(self.stop);
        self.thread.join().unwrap();
    }
}
