//! Loopback addresses that no other test uses, so that a daemon's port stays free while the daemon is not running.

use crate::wait::until;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{LazyLock, Mutex};
use tokio::net::TcpListener;

/// Daemons listen below this port, and mock servers have the ports up to 32 768, where the ephemeral ones begin.
pub(crate) const FIRST_MOCK_PORT: u16 = 30_000;
/// Leaves room for the additional ports of a storaged with several reactors.
const PORT_STEP: u16 = 8;

/// The daemons of a test share one address, like those of a development cluster.
pub(crate) static PROCESS_IP: LazyLock<Ipv4Addr> = LazyLock::new(reserve_ip);

/// Reserves an address in 127.64.0.0/10 until this process exits. Connections to it come from 127.0.0.1.
///
/// The lock is an abstract Unix socket, which has the same scope as the address: the network namespace.
pub fn reserve_ip() -> Ipv4Addr {
    static LOCKS: Mutex<Vec<UnixDatagram>> = Mutex::new(Vec::new());
    for attempt in 0..4096 {
        // Starting at the process ID avoids the address of a recently killed test, whose daemons may still run.
        let [_, a, b, c] = (std::process::id() + attempt * 65_537).to_be_bytes();
        let ip = Ipv4Addr::new(127, 64 + a % 64, b, c);
        let name = SocketAddr::from_abstract_name(format!("ublkstor-test-{ip}")).unwrap();
        match UnixDatagram::bind_addr(&name) {
            Ok(lock) => {
                LOCKS.lock().unwrap().push(lock);
                return ip;
            }
            Err(error) => assert_eq!(error.kind(), io::ErrorKind::AddrInUse, "{ip}: {error}"),
        }
    }
    panic!("cannot reserve a loopback address: all candidates are in use");
}

/// Returns an `ip:port` that no other call returns, in this process or a concurrent one. It refuses connections until
/// the caller binds it.
pub fn free_address() -> String {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(12_001);
    let port = NEXT_PORT.fetch_add(PORT_STEP, Ordering::Relaxed);
    assert!(
        port < FIRST_MOCK_PORT,
        "this process has used all its ports"
    );
    format!("{}:{port}", *PROCESS_IP)
}

/// Listens at a [`free_address`]. It must be called within a runtime.
pub fn listen() -> TcpListener {
    let listener = std::net::TcpListener::bind(free_address()).unwrap();
    listener.set_nonblocking(true).unwrap();
    TcpListener::from_std(listener).unwrap()
}

/// Sends an HTTP GET request, and returns the head and the body of the response.
pub(crate) fn try_http_get(address: &str, path: &str) -> io::Result<(String, String)> {
    let mut stream = TcpStream::connect(address)?;
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: {address}\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let parts = response.split_once("\r\n\r\n");
    let (head, body) = parts.ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok((head.to_owned(), body.to_owned()))
}

/// Waits until a daemon listens at the address, and returns the head and the body of its response to a GET request.
pub fn http_get(address: &str, path: &str) -> (String, String) {
    let mut response = None;
    until(&format!("a daemon listens at {address}"), || {
        response = match try_http_get(address, path) {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => None,
            other => Some(other.unwrap()),
        };
        response.is_some()
    });
    response.expect("the wait has ended")
}
