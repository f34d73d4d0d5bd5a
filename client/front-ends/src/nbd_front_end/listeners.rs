//! Opens the sockets on which clientd's NBD server listens, and builds the URIs that NBD clients use to connect to an
//! exported volume.

use crate::error::{Error, cannot};
use crate::settings::{Settings, machine_name};
use nbd::{Server, Transport};
use reactor::Driver;
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, sockopt};
use std::fs::Permissions;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const BACKLOG: i32 = 128;
const PREDECESSOR_WAIT: Duration = Duration::from_secs(10);
const PREDECESSOR_STEP: Duration = Duration::from_millis(20);
/// A TCP client that vanishes blocks its export until these probes have failed: after 10 s and four times 5 s.
const KEEP_ALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEP_ALIVE_PROBES: u32 = 4;
/// The same limit for a reply that is never acknowledged, during which no probes are sent.
const UNACKNOWLEDGED_MS: u32 = 30_000;

/// The listening sockets, before a reactor accepts connections on them.
#[derive(Debug)]
pub struct Listeners(Vec<(OwnedFd, Transport)>);

impl Listeners {
    /// Makes the server accept connections on these sockets.
    pub(super) fn accept_on(self, io: &mut dyn Driver, server: &mut Server) -> Result<(), Error> {
        for (socket, transport) in self.0 {
            let listener = io.adopt(socket)?;
            server.listen(io, listener, transport);
        }
        Ok(())
    }
}

#[derive(Clone, Debug)]
pub(super) struct Addresses {
    socket: PathBuf,
    tcp: Option<SocketAddr>,
}

impl Addresses {
    /// Opens the configured sockets.
    pub(super) fn listen(settings: &Settings) -> Result<(Self, Listeners), Error> {
        let socket = std::path::absolute(&settings.nbd.socket)?;
        let unix = once_free(|| listen_unix(&socket, settings.nbd.group.as_deref()));
        let unix = unix.map_err(|error| Error::UnixListener {
            path: socket.clone(),
            source: error.into(),
        })?;
        let mut listeners = vec![(unix, Transport::Unix)];
        let mut tcp = None;
        if let Some(address) = settings.nbd.listen {
            let listener =
                once_free(|| listen_tcp(address)).map_err(|error| Error::TcpListener {
                    address,
                    source: error.into(),
                })?;
            tcp = Some(listener.local_addr()?);
            listeners.push((listener.into(), Transport::Tcp));
        }
        Ok((Self { socket, tcp }, Listeners(listeners)))
    }

    /// Returns the URI of an export. Volume names need no escaping.
    pub(super) fn uri(&self, transport: Transport, name: &str) -> Result<String, String> {
        match (transport, self.tcp) {
            (Transport::Unix, _) => Ok(format!("nbd+unix:///{name}?socket={}", escape(&self.socket))),
            (Transport::Tcp, Some(any)) if any.ip().is_unspecified() => {
                Ok(format!("nbd://{}:{}/{name}", machine_name(), any.port()))
            }
            (Transport::Tcp, Some(address)) => Ok(format!("nbd://{address}/{name}")),
            (Transport::Tcp, None) => Err(
                "this host does not serve NBD on TCP; set nbd.listen in its clientd.toml and restart clientd, \
                 or detach the volume and attach it with --via nbd".to_owned(),
            ),
        }
    }
}

/// Retries `listen` while the address is in use, up to a timeout. The kernel closes the listeners of the previous
/// clientd some time after that process has ended, because they belong to its ring.
fn once_free<T>(listen: impl Fn() -> Result<T, Error>) -> Result<T, Error> {
    let deadline = Instant::now() + PREDECESSOR_WAIT;
    loop {
        let listening = listen();
        let is_in_use = matches!(&listening, Err(Error::Io(e)) if e.kind() == ErrorKind::AddrInUse);
        if !is_in_use || Instant::now() >= deadline {
            return listening;
        }
        std::thread::sleep(PREDECESSOR_STEP);
    }
}

fn escape(path: &Path) -> String {
    let escape = |byte: &u8| match byte {
        b'/' | b'-' | b'.' | b'_' | b'~' | b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' => {
            char::from(*byte).to_string()
        }
        _ => format!("%{byte:02X}"),
    };
    path.as_os_str().as_bytes().iter().map(escape).collect()
}

/// Listens on a Unix socket. The mode and the group are set before the socket accepts connections.
fn listen_unix(path: &Path, group: Option<&str>) -> Result<OwnedFd, Error> {
    let address = SocketAddrUnix::new(path).map_err(Error::SocketPath)?;
    remove_stale_socket(path, &address)?;
    let socket = unix_socket(SocketFlags::empty())?;
    rustix::net::bind(&socket, &address)?;
    std::fs::set_permissions(path, Permissions::from_mode(0o660))?;
    if let Some(group) = group {
        let groups = std::fs::read_to_string("/etc/group").map_err(cannot("read", "/etc/group"))?;
        let id = group_id(group, &groups).ok_or_else(|| Error::UnknownGroup(group.to_owned()))?;
        std::os::unix::fs::chown(path, None, Some(id)).map_err(|source| Error::SocketGroup {
            group: group.to_owned(),
            source,
        })?;
    }
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(socket)
}

fn remove_stale_socket(path: &Path, address: &SocketAddrUnix) -> Result<(), Error> {
    match std::fs::symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error.into()),
        Ok(found) if !found.file_type().is_socket() => Err(Error::NotASocket),
        Ok(_) => match rustix::net::connect(unix_socket(SocketFlags::NONBLOCK)?, address) {
            Ok(()) | Err(Errno::AGAIN) => {
                let reason = "another process listens there; stop it, or choose another path";
                Err(std::io::Error::new(ErrorKind::AddrInUse, reason).into())
            }
            Err(Errno::CONNREFUSED) => Ok(std::fs::remove_file(path)?),
            Err(error) => Err(error.into()),
        },
    }
}

fn unix_socket(flags: SocketFlags) -> Result<OwnedFd, Errno> {
    rustix::net::socket_with(
        AddressFamily::UNIX,
        SocketType::STREAM,
        SocketFlags::CLOEXEC | flags,
        None,
    )
}

fn group_id(group: &str, etc_group: &str) -> Option<u32> {
    let entry = etc_group
        .lines()
        .find_map(|line| line.strip_prefix(group)?.strip_prefix(':'));
    entry
        .map_or(Some(group), |fields| fields.split(':').nth(1))?
        .parse()
        .ok()
}

/// Listens on a TCP address. Accepted sockets inherit the keep-alive settings.
fn listen_tcp(address: SocketAddr) -> Result<TcpListener, Error> {
    let listener = TcpListener::bind(address)?;
    sockopt::set_socket_keepalive(&listener, true)?;
    sockopt::set_tcp_keepidle(&listener, KEEP_ALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(&listener, KEEP_ALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(&listener, KEEP_ALIVE_PROBES)?;
    sockopt::set_tcp_user_timeout(&listener, UNACKNOWLEDGED_MS)?;
    Ok(listener)
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_uri_escapes_the_socket_path_and_brackets_ipv6() {
        let addresses = Addresses {
            socket: "/run/a b&c/nbd.sock".into(),
            tcp: "[::1]:10809".parse().ok(),
        };
        assert_eq!(
            addresses.uri(Transport::Unix, "v").unwrap(),
            "nbd+unix:///v?socket=/run/a%20b%26c/nbd.sock"
        );
        assert_eq!(
            addresses.uri(Transport::Tcp, "v").unwrap(),
            "nbd://[::1]:10809/v"
        );
    }

    #[test]
    fn a_group_is_found_by_its_whole_name_or_its_number() {
        let groups = "kvmx:x:5:\nkvm:x:104:alice\n";
        assert_eq!(
            ["kvm", "77", "kv"].map(|group| group_id(group, groups)),
            [Some(104), Some(77), None]
        );
    }

    #[test]
    fn the_listeners_of_a_predecessor_are_waited_for() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("nbd.sock");
        let unix = std::cell::Cell::new(Some(listen_unix(&path, None).unwrap()));
        once_free(|| listen_unix(&path, None).inspect_err(|_| drop(unix.take()))).unwrap();
        let tcp = listen_tcp(([127, 0, 0, 1], 0).into()).unwrap();
        let (address, tcp) = (tcp.local_addr().unwrap(), std::cell::Cell::new(Some(tcp)));
        once_free(|| listen_tcp(address).inspect_err(|_| drop(tcp.take()))).unwrap();
    }

    #[test]
    fn only_a_dead_socket_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("nbd.sock");
        let first = listen_unix(&path, None).unwrap();
        assert_eq!(
            std::fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o660
        );
        assert!(
            listen_unix(&path, None)
                .unwrap_err()
                .to_string()
                .contains("another process")
        );
        drop(first);
        listen_unix(&path, None).unwrap();
        let file = dir.path().join("file");
        std::fs::write(&file, "data").unwrap();
        assert!(listen_unix(&file, None).is_err());
        assert_eq!(std::fs::read(&file).unwrap(), b"data");
    }
}
