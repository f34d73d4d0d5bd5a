//! A TCP proxy on loopback that makes a local server answer like a distant or a slow one.

use anyhow::Result;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

const CHUNK_BYTES: usize = 256 << 10;
/// The number of chunks that one connection may hold back.
const CHUNKS_MAX: usize = 1024;

/// Delays everything that clients send to a server, without limiting the bandwidth. It runs until the process ends.
#[derive(Clone)]
pub(super) struct DelayProxy {
    pub(super) address: SocketAddr,
    delay: Arc<Mutex<Duration>>,
}

impl DelayProxy {
    pub(super) fn start(server: SocketAddr, delay: Duration) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let proxy = Self {
            address: listener.local_addr()?,
            delay: Arc::new(Mutex::new(delay)),
        };
        let handle = proxy.clone();
        thread::spawn(move || {
            for client in listener.incoming() {
                // A benchmark may have stopped the server. The client then sees its connection close.
                if let Err(reason) = client.and_then(|client| proxy.connect(client, server))
                    && reason.kind() != ErrorKind::ConnectionRefused
                {
                    eprintln!("ubs-bench: the proxy cannot connect to {server}: {reason}");
                }
            }
        });
        Ok(handle)
    }

    pub(super) fn set_delay(&self, delay: Duration) {
        *self.delay.lock().unwrap_or_else(PoisonError::into_inner) = delay;
    }

    /// Copies bytes until either side closes. An error closes the connection, which the client detects and handles.
    fn connect(&self, mut client: TcpStream, server: SocketAddr) -> std::io::Result<()> {
        let mut server = TcpStream::connect(server)?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let (from_client, from_server) = (client.try_clone()?, server.try_clone()?);
        let (sender, delayed) = sync_channel(CHUNKS_MAX);
        let delay = Arc::clone(&self.delay);
        thread::spawn(move || {
            read_chunks(from_client, |chunk| {
                let due = Instant::now() + *delay.lock().unwrap_or_else(PoisonError::into_inner);
                sender.send((due, chunk.to_vec())).is_ok()
            });
        });
        thread::spawn(move || {
            for (due, chunk) in delayed {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                if server.write_all(&chunk).is_err() {
                    break;
                }
            }
            drop(server.shutdown(Shutdown::Both));
        });
        thread::spawn(move || {
            read_chunks(from_server, |chunk| client.write_all(chunk).is_ok());
            drop(client.shutdown(Shutdown::Both));
        });
        Ok(())
    }
}

/// Passes the received bytes to `forward`, until that returns false or the connection ends.
fn read_chunks(mut from: TcpStream, mut forward: impl FnMut(&[u8]) -> bool) {
    let mut buffer = vec![0; CHUNK_BYTES];
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        if !forward(&buffer[..length]) {
            break;
        }
    }
}
