//! Writes the configuration of a storaged or a clientd that joins.

use crate::failure::Failure;
use std::fs::{File, Permissions};
use std::io::{self, Write as _};
use std::net::{SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use toml::Value;

/// The configurations that the packages install.
const EXAMPLES: [&str; 2] = [
    include_str!("../../../../deploy/etc/storaged.toml"),
    include_str!("../../../../deploy/etc/clientd.toml"),
];
/// The port that is assigned to NVMe over Fabrics.
const NVME_PORT: u16 = 4420;

/// Returns true if the file is a package's example that the operator has not changed.
pub(super) fn is_example(path: &Path) -> bool {
    std::fs::read_to_string(path).is_ok_and(|text| EXAMPLES.contains(&text.as_str()))
}

/// Returns the address from which this machine reaches metad. Hosts probably reach it there too. Sends no packet.
pub(super) fn default_listen(members: &[String]) -> Result<SocketAddr, Failure> {
    let source = |member: SocketAddr| {
        let any = if member.is_ipv4() {
            "0.0.0.0:0"
        } else {
            "[::]:0"
        };
        let socket = UdpSocket::bind(any).ok()?;
        socket.connect(member).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    let resolved = members.iter().flat_map(|m| m.to_socket_addrs()).flatten();
    // A machine may resolve its own name to a loopback address.
    let ip = resolved
        .filter_map(source)
        .min_by_key(|ip| ip.is_loopback());
    ip.map(|ip| SocketAddr::new(ip, NVME_PORT)).ok_or_else(|| {
        Failure::error(format!(
            "this machine has no route to metad at {}; check the network, or add --metad",
            members.join(", ")
        ))
    })
}

/// Returns the address if its IP address belongs to this machine. The port is not tested, because a storaged that is
/// about to be restarted may still use it.
pub(super) fn check_listen(address: SocketAddr) -> Result<SocketAddr, Failure> {
    let mut any_port = address;
    any_port.set_port(0);
    UdpSocket::bind(any_port).map(|_| address).map_err(|error| {
        Failure::usage(format!(
            "--listen {address}: {error}; use an address of this machine, as `ip address` lists them"
        ))
    })
}

/// The contents of a new configuration. A clientd has neither `listen` nor stores.
pub(super) struct NewConfig<'a> {
    pub(super) program: &'a str,
    pub(super) name: &'a str,
    pub(super) data_dir: &'a Path,
    pub(super) members: &'a [String],
    pub(super) listen: Option<SocketAddr>,
    pub(super) stores: &'a [PathBuf],
}

impl NewConfig<'_> {
    pub(super) fn text(&self) -> String {
        let path = |path: &Path| Value::from(path.display().to_string());
        let mut text = format!(
            "# Written by `ubsctl join`. To list all keys, run `{} --config FILE --print-config`.\n\
             name = {}\ndata_dir = {}\nmetad = {}\n",
            self.program,
            Value::from(self.name),
            path(self.data_dir),
            Value::from(self.members.to_vec()),
        );
        if let Some(listen) = self.listen {
            text += &format!("listen = \"{listen}\"\n");
        }
        for store in self.stores {
            text += &format!("\n[[store]]\npath = {}\n", path(store));
        }
        text
    }
}

/// Replaces a file atomically and durably. All users may read it.
pub(super) fn write(path: &Path, text: &str) -> Result<(), Failure> {
    let write = || -> io::Result<()> {
        let path = std::path::absolute(path)?;
        let directory = path.with_file_name("");
        std::fs::create_dir_all(&directory)?;
        let draft = path.with_added_extension("new");
        let mut file = File::create(&draft)?;
        file.set_permissions(Permissions::from_mode(0o644))?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        std::fs::rename(&draft, &path)?;
        File::open(directory)?.sync_all()
    };
    write().map_err(|error| Failure::error(format!("cannot write {}: {error}", path.display())))
}
