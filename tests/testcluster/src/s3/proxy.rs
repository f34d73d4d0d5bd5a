//! A TCP proxy that injects seeded faults between the client and a server: dropped connections, 503 responses and
//! delays.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

const BUSY: &[u8] = b"HTTP/1.1 503 Slow Down\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";

#[derive(Clone, Copy)]
enum Fault {
    /// Drops the connection after `after` bytes, counted towards the server if `up` is set and towards the client
    /// otherwise.
    Cut {
        up: bool,
        after: usize,
    },
    Busy,
    Slow,
}

#[derive(Debug)]
pub struct Proxy {
    pub at: SocketAddr,
    counts: Arc<[AtomicUsize; 3]>,
}

impl Proxy {
    /// Returns the numbers of dropped connections, 503 responses and delays.
    pub fn fault_counts(&self) -> [usize; 3] {
        self.counts
            .each_ref()
            .map(|count| count.load(Ordering::Relaxed))
    }
}

/// Starts the proxy, which runs until the process exits.
pub fn begin(server: SocketAddr, seed: u64) -> Proxy {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let at = listener.local_addr().unwrap();
    let counts = Arc::new([const { AtomicUsize::new(0) }; 3]);
    let counted = Arc::clone(&counts);
    thread::spawn(move || {
        let mut random = fastrand::Rng::with_seed(seed);
        for client in listener.incoming().flatten() {
            // Every connection ends early, so that the client meets a new fault on the next one.
            let fault = match random.u8(..4) {
                0 => Fault::Busy,
                1 => Fault::Slow,
                _ => Fault::Cut {
                    up: random.bool(),
                    after: random.usize(..1_000_000),
                },
            };
            let counts = Arc::clone(&counted);
            // Errors are ignored here: the client under test must recover from them.
            thread::spawn(move || drop(serve(client, server, fault, &counts)));
        }
    });
    Proxy { at, counts }
}

fn serve(
    mut client: TcpStream,
    server: SocketAddr,
    fault: Fault,
    counts: &[AtomicUsize; 3],
) -> std::io::Result<()> {
    let count = |at: usize| counts[at].fetch_add(1, Ordering::Relaxed);
    let (mut cut_up, mut cut_down) = (usize::MAX, usize::MAX);
    match fault {
        Fault::Busy => {
            count(1);
            // Reading the start of the request is enough.
            client.read_exact(&mut [0; 16])?;
            client.write_all(BUSY)?;
            client.shutdown(Shutdown::Write)?;
            // Drain the request, because a connection reset could arrive before the response.
            std::io::copy(&mut client, &mut std::io::sink())?;
            return Ok(());
        }
        Fault::Slow => {
            count(2);
            cut_down = 1_000_000;
            thread::sleep(Duration::from_millis(300));
        }
        Fault::Cut { up, after } => {
            count(0);
            *if up { &mut cut_up } else { &mut cut_down } = after;
        }
    }
    let server = TcpStream::connect(server)?;
    let (from, to) = (client.try_clone()?, server.try_clone()?);
    let up = thread::spawn(move || forward(from, to, cut_up));
    forward(server, client, cut_down);
    up.join().expect("it does not panic");
    Ok(())
}

/// Forwards data until either stream ends or `bytes` have passed, and then shuts down both streams.
fn forward(mut from: TcpStream, mut to: TcpStream, mut bytes: usize) {
    let mut buffer = [0; 16_384];
    while bytes > 0 {
        let part = buffer.len().min(bytes);
        let Ok(got @ 1..) = from.read(&mut buffer[..part]) else {
            break;
        };
        if to.write_all(&buffer[..got]).is_err() {
            break;
        }
        bytes -= got;
    }
    drop(from.shutdown(Shutdown::Both));
    drop(to.shutdown(Shutdown::Both));
}
