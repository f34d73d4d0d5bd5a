//! Writes to a volume over NBD and reads the data back, directly or on a thread while a test changes the cluster.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use testcluster::dev::DevCluster;

const READ: u8 = 0;
const WRITE: u8 = 1;

/// A connection to an NBD export. The error of a request is its errno.
pub(super) struct Export(UnixStream);

impl Export {
    /// Attaches a volume, and connects with the fixed newstyle handshake and `NBD_OPT_EXPORT_NAME`.
    pub(super) fn attach(cluster: &DevCluster, volume: &str) -> Self {
        let uri = cluster.ok(&format!("volume attach {volume} --on dev --via nbd --wait"));
        let mut nbd = UnixStream::connect(uri.split_once("socket=").unwrap().1).unwrap();
        nbd.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        nbd.read_exact(&mut [0; 18]).unwrap();
        let length = u32::try_from(volume.len()).unwrap().to_be_bytes();
        let option = [
            b"\0\0\0\x03IHAVEOPT\0\0\0\x01",
            &length[..],
            volume.as_bytes(),
        ];
        nbd.write_all(&option.concat()).unwrap();
        nbd.read_exact(&mut [0; 10]).unwrap();
        Self(nbd)
    }

    /// Sends a request for one block, and waits for its result.
    fn request(&mut self, kind: u8, block: u8, data: &[u8]) -> Result<(), u8> {
        let header = [0x25, 0x60, 0x95, 0x13, 0, 0, 0, kind];
        let offset = (u64::from(block) * 4096).to_be_bytes();
        let request = [&header[..], &[0; 8], &offset, &4096u32.to_be_bytes(), data];
        self.0.write_all(&request.concat()).unwrap();
        let mut reply = [0; 16];
        self.0.read_exact(&mut reply).unwrap();
        match reply[7] {
            0 => Ok(()),
            errno => Err(errno),
        }
    }

    pub(super) fn write(&mut self, block: u8, fill: u8) -> Result<(), u8> {
        self.request(WRITE, block, &[fill; 4096])
    }

    pub(super) fn read(&mut self, block: u8) -> Result<[u8; 4096], u8> {
        self.request(READ, block, &[])?;
        let mut data = [0; 4096];
        self.0.read_exact(&mut data).unwrap();
        Ok(data)
    }

    fn check(&mut self, block: u8, fill: u8) {
        let data = self.read(block).expect("the read failed");
        assert!(data == [fill; 4096], "block {block} has wrong data");
    }
}

pub(super) struct Workload {
    stop: mpsc::Sender<()>,
    thread: JoinHandle<()>,
}

impl Workload {
    /// Creates a volume with one replica, attaches it, and starts the IO.
    pub(super) fn start(cluster: &DevCluster, volume: &str) -> Self {
        cluster.ok(&format!(
            "volume create {volume} --size 4MiB --replicas 1 --wait"
        ));
        Self::on(Export::attach(cluster, volume))
    }

    pub(super) fn on(mut export: Export) -> Self {
        let (stop, stopped) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            let (mut is_last, mut written, mut longest) = (false, [None; 256], Duration::ZERO);
            for (block, fill) in (0..=u8::MAX).cycle().zip((1..=251).cycle()) {
                let started = Instant::now();
                export.write(block, fill).expect("the write failed");
                longest = longest.max(started.elapsed());
                written[usize::from(block)] = Some(fill);
                export.check(block, fill);
                if is_last {
                    break;
                }
                let pause = stopped.recv_timeout(Duration::from_millis(5));
                is_last = pause != Err(RecvTimeoutError::Timeout);
            }
            for (block, fill) in (0..=u8::MAX).zip(written.into_iter().flatten()) {
                export.check(block, fill);
            }
            println!("the longest write took {longest:?}");
        });
        Self { stop, thread }
    }

    /// Checks that all IO has succeeded, including one write after this call, and that no write was lost.
    pub(super) fn finish(self) {
        drop(self.stop);
        self.thread.join().unwrap();
    }
}
