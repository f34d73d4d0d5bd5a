//! Generates the ports, directories and configuration files of a development cluster's daemons.

use crate::plan::{Daemon, FrontEnd, Kind, Plan};
use crate::{Fault, with_context};
use std::ffi::OsString;
use std::fmt::Write as _;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::ops::Range;
use std::path::{Path, PathBuf};

const CLIENTD: &str = "clientd";

/// The ports for daemons. They are below the ephemeral range, because an outgoing connection could otherwise take the
/// port of a stopped daemon.
const PORTS: Range<u16> = 10_000..32_000;
/// How far apart two processes begin their search, so that clusters which are created at the same time do not collide.
const PORTS_PER_PROCESS: usize = 32;

/// The environment variable that gives a new cluster a loopback address other than 127.0.0.1. Clusters at different
/// addresses cannot take each other's ports.
pub const LOOPBACK_VARIABLE: &str = "UBS_DEV_LOOPBACK";

/// Returns the address that this value of [`LOOPBACK_VARIABLE`] selects.
fn loopback_address(value: Option<OsString>) -> Result<IpAddr, Fault> {
    let Some(value) = value else {
        return Ok(Ipv4Addr::LOCALHOST.into());
    };
    let value = value.to_string_lossy();
    let ip = value.parse().ok().filter(Ipv4Addr::is_loopback);
    let invalid = || std::io::Error::other("it must be an address in 127.0.0.0/8");
    with_context(
        format!("use {LOOPBACK_VARIABLE}={value}"),
        ip.map(IpAddr::V4).ok_or_else(invalid),
    )
}

/// Finds ports that are free now and are not `taken` by daemons that may be stopped. A daemon keeps its ports
/// permanently, because it must be reachable at the same address after a restart.
fn free_ports(ip: IpAddr, count: usize, taken: &[SocketAddr]) -> Result<Vec<SocketAddr>, Fault> {
    let first = std::process::id() as usize * PORTS_PER_PROCESS % PORTS.len();
    let ports = PORTS.cycle().skip(first).take(PORTS.len());
    let addresses = ports.map(|port| SocketAddr::from((ip, port)));
    let is_free = |at: &SocketAddr| !taken.contains(at) && TcpListener::bind(at).is_ok();
    let free: Vec<SocketAddr> = addresses.filter(is_free).take(count).collect();
    let enough = (free.len() == count)
        .then_some(free)
        .ok_or(ErrorKind::AddrNotAvailable.into());
    with_context(
        format!("find {count} free ports in {PORTS:?} on loopback"),
        enough,
    )
}

/// Creates the directories and configuration files. Returns the daemons in start order.
pub(crate) fn lay_out(dir: &Path, plan: &Plan) -> Result<Vec<Daemon>, Fault> {
    let count = usize::from(plan.metads)
        + usize::from(plan.storageds)
        + usize::from(plan.clientd.is_some());
    let ip = loopback_address(std::env::var_os(LOOPBACK_VARIABLE))?;
    let ports = free_ports(ip, 2 * count, &[])?;
    let mut ports = ports.chunks(2).map(|pair| (pair[0], pair[1]));
    let mut take = || ports.next().expect("two ports per daemon");
    let metads: Vec<Daemon> = (1..=plan.metads)
        .map(|i| daemon(dir, plan, Kind::Metad, &format!("metad{i}"), take()))
        .collect();
    let storageds: Vec<Daemon> = (1..=plan.storageds)
        .map(|i| daemon(dir, plan, Kind::Storaged, &format!("storaged{i}"), take()))
        .collect();
    let clientd = plan
        .clientd
        .map(|front_end| (daemon(dir, plan, Kind::Clientd, CLIENTD, take()), front_end));

    let members: Vec<SocketAddr> = metads.iter().map(|d| d.address).collect();
    let mut all = Vec::new();
    for (i, daemon) in metads.into_iter().enumerate() {
        write_config(
            dir,
            &daemon,
            &metad_toml(&daemon, i + 1, dir, &members, plan),
        )?;
        all.push(daemon);
    }
    for daemon in storageds {
        let text = storaged_toml(&daemon, dir, &members, plan);
        write_config(dir, &daemon, &text)?;
        all.push(daemon);
    }
    if let Some((daemon, front_end)) = clientd {
        let text = clientd_toml(&daemon, dir, &members, front_end, plan);
        write_config(dir, &daemon, &text)?;
        all.push(daemon);
    }
    Ok(all)
}

/// Adds storageds to a cluster that has the daemons in `there`, until it has as many as the plan. Returns the new ones.
pub(crate) fn lay_out_more(
    dir: &Path,
    plan: &Plan,
    there: &[Daemon],
) -> Result<Vec<Daemon>, Fault> {
    let of = |kind| there.iter().filter(move |d| d.kind == kind);
    let members: Vec<SocketAddr> = of(Kind::Metad).map(|d| d.address).collect();
    let taken: Vec<SocketAddr> = there.iter().flat_map(|d| [d.address, d.metrics]).collect();
    let new = of(Kind::Storaged).count() + 1..=usize::from(plan.storageds);
    let ip = members
        .first()
        .map_or(Ipv4Addr::LOCALHOST.into(), SocketAddr::ip);
    let ports = free_ports(ip, 2 * new.clone().count(), &taken)?;
    let ports = ports.chunks(2).map(|pair| (pair[0], pair[1]));
    let add = |(i, ports): (usize, _)| {
        let daemon = daemon(dir, plan, Kind::Storaged, &format!("storaged{i}"), ports);
        write_config(dir, &daemon, &storaged_toml(&daemon, dir, &members, plan))?;
        Ok(daemon)
    };
    new.zip(ports).map(add).collect()
}

fn daemon(
    dir: &Path,
    plan: &Plan,
    kind: Kind,
    name: &str,
    (address, metrics): (SocketAddr, SocketAddr),
) -> Daemon {
    Daemon {
        name: name.to_owned(),
        kind,
        program: plan.programs.join(kind.program()),
        config: dir.join(format!("{name}.toml")),
        log: dir.join(format!("{name}.log")),
        address,
        metrics,
        process: None,
    }
}

fn write_config(dir: &Path, daemon: &Daemon, text: &str) -> Result<(), Fault> {
    let data = dir.join(&daemon.name);
    with_context(
        format!("create {}", data.display()),
        std::fs::create_dir_all(&data),
    )?;
    let path = &daemon.config;
    with_context(
        format!("write {}", path.display()),
        std::fs::write(path, text),
    )
}

/// Quotes a string for TOML.
fn quoted(text: impl std::fmt::Display) -> String {
    // JSON's escapes are a subset of those of TOML's basic strings.
    serde_json::Value::String(text.to_string()).to_string()
}

fn metad_list(members: &[SocketAddr]) -> String {
    let quoted: Vec<String> = members.iter().map(quoted).collect();
    format!("metad = [{}]\n", quoted.join(", "))
}

const fn io_setting(plan: &Plan) -> &'static str {
    if plan.poll { "io = \"poll\"\n" } else { "" }
}

fn metad_toml(
    daemon: &Daemon,
    id: usize,
    dir: &Path,
    members: &[SocketAddr],
    plan: &Plan,
) -> String {
    let data_dir = quoted(dir.join(&daemon.name).display());
    let mut text = format!(
        "node_id = {id}\ndata_dir = {data_dir}\nlisten = {}\nmetrics_listen = {}\n\
         cluster_name = \"dev\"\n",
        quoted(daemon.address),
        quoted(daemon.metrics)
    );
    if let Some(heartbeat_ms) = plan.heartbeat_ms {
        write!(text, "\n[raft]\nheartbeat_ms = {heartbeat_ms}\n").expect("to memory");
    }
    for (i, member) in members.iter().enumerate() {
        let address = quoted(member);
        write!(text, "\n[[member]]\nid = {}\naddress = {address}\n", i + 1).expect("to memory");
    }
    text
}

fn storaged_toml(daemon: &Daemon, dir: &Path, members: &[SocketAddr], plan: &Plan) -> String {
    let data_dir = dir.join(&daemon.name);
    let mut text = format!(
        "name = {}\ndata_dir = {}\nlisten = {}\nmetrics_listen = {}\n{}{}\n\
         [arena]\nslots_4k = 1024\nslots_16k = 512\nslots_128k = 192\n",
        quoted(&daemon.name),
        quoted(data_dir.display()),
        quoted(daemon.address),
        quoted(daemon.metrics),
        io_setting(plan),
        metad_list(members),
    );
    for store in 1..=plan.stores {
        let file = match store {
            1 => "store.img".to_owned(),
            other => format!("store{other}.img"),
        };
        let path = quoted(data_dir.join(file).display());
        let size = plan.store_bytes;
        write!(text, "\n[[store]]\npath = {path}\ncreate_bytes = {size}\n").expect("to memory");
    }
    text
}

fn clientd_runtime_dir(dir: &Path) -> PathBuf {
    dir.join(CLIENTD).join("run")
}

/// Returns the longest socket path of the cluster. clientd binds `host.sock` and `nbd.sock` in its runtime directory.
pub(crate) fn longest_socket_path(dir: &Path) -> PathBuf {
    clientd_runtime_dir(dir).join("host.sock")
}

fn clientd_toml(
    daemon: &Daemon,
    dir: &Path,
    members: &[SocketAddr],
    front_end: FrontEnd,
    plan: &Plan,
) -> String {
    // The process tests use clusters with NBD, and must cover a clientd with several reactors.
    let (reactors, ublk) = match front_end {
        FrontEnd::Ublk => ("", ""),
        FrontEnd::Nbd => ("reactors = 2\n", "\n[ublk]\nenabled = false\n"),
    };
    format!(
        "name = \"dev\"\ndata_dir = {}\nruntime_dir = {}\nmetrics_listen = {}\n{reactors}{}{}\n\
         [arena]\nslots_4k = 1024\nslots_16k = 512\nslots_128k = 192\n\n\
         [nbd]\nlisten = {}\n{ublk}",
        quoted(dir.join(&daemon.name).display()),
        quoted(clientd_runtime_dir(dir).display()),
        quoted(daemon.metrics),
        io_setting(plan),
        metad_list(members),
        quoted(daemon.address),
    )
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn each_daemon_gets_its_own_ports_and_directory() {
        let dir = tempfile::tempdir().unwrap();
        let plan = Plan {
            dir: dir.path().to_owned(),
            programs: "bin".into(),
            metads: 3,
            heartbeat_ms: None,
            storageds: 3,
            stores: 2,
            store_bytes: 1 << 30,
            clientd: Some(FrontEnd::Nbd),
            poll: false,
        };
        let daemons = lay_out(dir.path(), &plan).unwrap();
        assert_eq!(daemons.len(), 7);
        let mut ports: Vec<u16> = daemons
            .iter()
            .flat_map(|d| [d.address.port(), d.metrics.port()])
            .collect();
        ports.sort_unstable();
        ports.dedup();
        assert_eq!(ports.len(), 14);
        assert!(
            daemons
                .iter()
                .all(|d| d.config.exists() && dir.path().join(&d.name).is_dir())
        );
        let server = std::fs::read_to_string(dir.path().join("storaged2.toml")).unwrap();
        assert_eq!(server.matches("create_bytes = 1073741824").count(), 2);
        for store in ["storaged2/store.img\"", "storaged2/store2.img\""] {
            assert!(server.contains(store), "{server}");
        }
        let clientd = &daemons[6];
        let listen = format!("[nbd]\nlisten = \"{}\"\n", clientd.address);
        let nbd = std::fs::read_to_string(&clientd.config).unwrap();
        assert!(nbd.contains(&listen) && nbd.contains("[ublk]\nenabled = false"));
        assert!(nbd.contains("\nreactors = 2\n"));
        let ublk = clientd_toml(clientd, dir.path(), &[], FrontEnd::Ublk, &plan);
        assert!(ublk.contains(&listen) && !ublk.contains("enabled"));
    }

    #[test]
    fn only_a_loopback_address_can_be_selected() {
        assert_eq!(loopback_address(None).unwrap(), Ipv4Addr::LOCALHOST);
        let selected = loopback_address(Some("127.1.2.3".into())).unwrap();
        assert_eq!(selected, Ipv4Addr::new(127, 1, 2, 3));
        for value in ["0.0.0.0", "192.0.2.1", "localhost"] {
            let error = loopback_address(Some(value.into())).unwrap_err();
            assert!(error.to_string().contains(value), "{error}");
        }
    }

    #[test]
    fn a_path_with_quotes_stays_one_string() {
        assert_eq!(quoted("a\"b\\c"), r#""a\"b\\c""#);
    }
}
