//! The arguments of `ubsctl join` and `ubsctl init`, and the defaults and checks that all roles share.

use super::network;
use super::store_option::StoreOption;
use crate::context::Globals;
use clap::builder::{PathBufValueParser, TypedValueParser as _};
use operations::Failure;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use trust::{Role, Token};

/// The options of `join`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Store the identity of a daemon in this directory. Without --store, no configuration is read or written
    /// [default: `data_dir` in the daemon's configuration in /etc/ublkstor]
    #[arg(long, value_name = "DIR")]
    pub(super) data_dir: Option<PathBuf>,
    /// Replace an existing identity or cluster key.
    #[arg(long)]
    pub(super) again: bool,
    #[command(flatten)]
    pub(super) machine: MachineArgs,
}

/// The options of `join` and `init` that describe this machine.
#[derive(Default, clap::Args)]
pub(crate) struct MachineArgs {
    /// Join under this name [default: the name in the token, or else `name` in the daemon's configuration, or else the
    /// hostname]
    #[arg(long)]
    pub(super) name: Option<String>,
    /// Prepare this device or existing file as a store, which erases it. A store of this cluster is kept. Repeat the
    /// option for several devices. DEVICE=POOL puts the store into that pool.
    #[arg(long = "store", value_name = "DEVICE", value_hint = clap::ValueHint::AnyPath,
        value_parser = PathBufValueParser::new().try_map(StoreOption::parse))]
    pub(super) stores: Vec<StoreOption>,
    /// Overwrite a device even if it contains a file system, a partition table or a store of another cluster.
    #[arg(long, requires = "stores")]
    pub(super) wipe: bool,
    /// Let a new storaged listen on this ip:port [default: port 4420 of the address from which this machine reaches
    /// metad]
    #[arg(long, requires = "stores", value_name = "ADDRESS", value_parser = parse_listen)]
    pub(super) listen: Option<SocketAddr>,
    /// Let new daemons serve their metrics, which need no authentication, on this IP address [default: that of --listen
    /// for storaged, and all addresses for metad and clientd]
    #[arg(long, value_name = "IP")]
    pub(super) metrics_ip: Option<IpAddr>,
    /// On a member of metad, let --store set up only storaged, and not clientd.
    #[arg(long, requires = "stores")]
    pub(super) no_client: bool,
    /// Do not enable or start the daemon's systemd unit.
    #[arg(long)]
    pub(super) no_start: bool,
}

impl MachineArgs {
    /// Returns the stores that the daemon of this role gets.
    pub(super) fn stores_of(&self, role: Role) -> &[StoreOption] {
        if role == Role::Storage {
            &self.stores
        } else {
            &[]
        }
    }

    pub(super) fn name_or_hostname(&self) -> Result<String, Failure> {
        valid_name(self.name.clone().unwrap_or_else(hostname))
    }

    pub(super) fn check_addresses(&self) -> Result<(), Failure> {
        self.listen
            .map_or(Ok(()), |at| network::check_local("--listen", at))?;
        self.metrics_ip.map_or(Ok(()), |ip| {
            network::check_local("--metrics-ip", (ip, 0).into())
        })
    }
}

fn parse_listen(text: &str) -> Result<SocketAddr, &'static str> {
    let address = text.parse::<SocketAddr>().ok();
    let address = address.filter(|address| !address.ip().is_unspecified());
    address.ok_or("use the ip:port at which hosts reach this machine, such as 192.0.2.4:4420")
}

/// Returns the daemon that keeps an identity of this role in its data directory.
pub(super) const fn program_of(role: Role) -> Option<&'static str> {
    match role {
        Role::Storage => Some("storaged"),
        Role::Client => Some("clientd"),
        Role::Metad | Role::Csi | Role::Backup | Role::Admin | Role::Viewer => None,
    }
}

/// Returns the addresses of metad. Configured ones take precedence, so that a token from another cluster fails before
/// it changes anything.
pub(super) fn members(
    token: &Token,
    of_daemon: Vec<String>,
    globals: &Globals,
) -> Result<Vec<String>, Failure> {
    if !of_daemon.is_empty() {
        return Ok(of_daemon);
    }
    Ok(globals
        .members_of_machine()?
        .unwrap_or_else(|| token.claims().members.clone()))
}

/// Returns the addresses to store: those that were used, and then the others that the token lists.
pub(super) fn all_members(used: &[String], token: &Token) -> Vec<String> {
    let others = token.claims().members.iter().filter(|m| !used.contains(m));
    used.iter().chain(others).cloned().collect()
}

pub(super) fn check_absent(path: &Path, again: bool, remedy: &str) -> Result<(), Failure> {
    if path.exists() && !again {
        let path = path.display();
        return Err(Failure::Unsafe(format!("{path} already exists; {remedy}")));
    }
    Ok(())
}

pub(crate) fn hostname() -> String {
    rustix::system::uname().nodename().to_string_lossy().into()
}

pub(super) fn choose_name(
    args: &Args,
    token: &Token,
    configured: Option<String>,
) -> Result<String, Failure> {
    let allowed = Some(token.claims().name.clone()).filter(|name| !name.is_empty());
    let name = match (args.machine.name.clone().or(configured), allowed) {
        (Some(name), Some(allowed)) if name != allowed => {
            return Err(Failure::usage(format!(
                "the token is for the name {allowed}, not {name}; create one with `ubsctl token {} --for {name}`",
                token.claims().role
            )));
        }
        (Some(name), _) | (None, Some(name)) => name,
        (None, None) => hostname(),
    };
    valid_name(name)
}

fn valid_name(name: String) -> Result<String, Failure> {
    let checked = control_state::check_name("person or machine", &name);
    checked.map_err(|refusal| Failure::usage(refusal.to_string()))?;
    Ok(name)
}
