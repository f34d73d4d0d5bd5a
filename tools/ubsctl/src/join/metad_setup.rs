//! The steps that `ubsctl init` and `ubsctl join` share on a member of metad: its configuration, its start, and the
//! other daemons of its machine.

use super::args::{Args, MachineArgs, hostname};
use super::report::Joined;
use super::unit::{self, Unit};
use super::{config_file, machine, network, remedy, stores};
use crate::context::{Context, Globals};
use crate::identity::{Member, MetadConfig};
use crate::output::{Format, eprint_line};
use crate::store_replace_domain::is_local;
use crate::{systemd, token};
use control_api::identity_file::IdentityFile;
use control_api::{MemberAddress, NewToken};
use operations::Failure;
use operations::lookup::named;
use std::net::SocketAddr;
use std::path::Path;
use toml::Value;
use trust::Role;

/// Returns metad's configuration, unless there is only the package's example, and no metad uses it.
pub(super) fn read_config(globals: &Globals) -> Result<Option<MetadConfig>, Failure> {
    let Some(config) = MetadConfig::read(globals)? else {
        return Ok(None);
    };
    let is_in_use = !config_file::is_example(&globals.daemon_config("metad"))
        || Member::read(config.data_dir())?.is_some()
        || systemd::is_active("metad");
    Ok(is_in_use.then_some(config))
}

pub(super) fn addresses(members: &[MemberAddress]) -> Vec<String> {
    members.iter().map(|m| m.address.clone()).collect()
}

/// The contents of a new `metad.toml`.
pub(super) struct NewMember {
    id: u64,
    cluster_name: String,
    listen: SocketAddr,
    pub(super) metrics: SocketAddr,
}

impl NewMember {
    pub(super) fn new(
        id: u64,
        members: &[MemberAddress],
        cluster_name: &str,
        args: &MachineArgs,
    ) -> Result<Self, Failure> {
        let own = members.iter().find(|m| m.id == id).ok_or_else(|| {
            Failure::usage(format!(
                "the cluster has no member {id}; run `ubsctl meta add {id} HOST:PORT` with this machine's address, and \
                 join with a new token"
            ))
        })?;
        let local = network::resolve(&own.address)
            .into_iter()
            .find(|at| is_local(at.ip()));
        let local = local.ok_or_else(|| {
            Failure::usage(format!(
                "member {id} has the address {}, which does not belong to this machine; join with a new token on that \
                 machine, or here after `ubsctl meta add {id} HOST:PORT` has changed the address",
                own.address
            ))
        })?;
        if members.len() == 2 {
            return Err(Failure::usage(
                "metad needs 1, 3 or 5 members, but the cluster would have 2; name the third one with `ubsctl meta add`, \
                 and join with a new token",
            ));
        }
        let ip = network::cluster_wide_ip(&addresses(members));
        Ok(Self {
            id,
            cluster_name: cluster_name.to_owned(),
            listen: SocketAddr::new(ip, local.port()),
            metrics: SocketAddr::new(args.metrics_ip.unwrap_or(ip), network::METAD_METRICS_PORT),
        })
    }

    /// The file must list an odd number of members, so one of four is omitted. The recorded membership has them all.
    pub(super) fn text(&self, members: &[MemberAddress], cluster_exists: bool) -> String {
        let last_other = members.iter().rfind(|m| m.id != self.id);
        let omitted = last_other.filter(|_| members.len().is_multiple_of(2));
        let mut text = format!(
            "{}node_id = {}\ncluster_name = {}\nlisten = \"{}\"\nmetrics_listen = \"{}\"\n",
            config_file::header("metad"),
            self.id,
            Value::from(self.cluster_name.as_str()),
            self.listen,
            self.metrics
        );
        text.extend(cluster_exists.then_some("cluster_exists = true\n"));
        for member in members.iter().filter(|m| Some(*m) != omitted) {
            let address = Value::from(member.address.as_str());
            text += &format!("\n[[member]]\nid = {}\naddress = {address}\n", member.id);
        }
        text
    }
}

/// Starts metad, or asks the operator to do so, because the following steps need it.
pub(super) fn start(args: &Args, globals: &Globals) -> Result<Unit, Failure> {
    let unit = unit::start("metad", unit::REPEAT, args, globals)?;
    if unit == Unit::NotManaged && globals.format() == Format::Table {
        eprint_line(&format!(
            "ubsctl: waiting for metad; unless it is running, start it with `metad --config {}`",
            globals.daemon_config("metad").display()
        ));
    }
    Ok(unit)
}

/// Every member runs the scheduler, which can read the cluster key there. Returns a note for the operator.
pub(super) fn start_scheduler(
    next: &str,
    args: &Args,
    globals: &Globals,
) -> Result<Option<String>, Failure> {
    let unit = unit::start(systemd::SCHEDULER, next, args, globals)?;
    Ok((unit == Unit::Started).then(|| {
        format!(
            "{} is enabled and started, and runs the schedules",
            systemd::SCHEDULER
        )
    }))
}

/// Returns a context that authenticates with the cluster key.
pub(super) fn connect(
    key: &Path,
    members: Vec<String>,
    globals: &Globals,
) -> Result<Context, Failure> {
    let mut identity = IdentityFile::open(key)?;
    identity.forbid_plaintext();
    Context::with_identity(globals, Some(members), Some(identity))
}

/// Refuses a wrong name, disk or address before metad is set up.
pub(super) fn check_machine(args: &MachineArgs) -> Result<(), Failure> {
    if !args.stores.is_empty() {
        args.name_or_hostname()?;
    }
    args.check_addresses()?;
    stores::check(&args.stores, args.wipe)
}

/// Configures ubsctl and the other daemons on the machine of a member. Returns all outcomes, the member's first.
pub(super) async fn complete_machine(
    mut member: Joined,
    context: &Context,
    members: &[MemberAddress],
    args: &Args,
    globals: &Globals,
) -> Result<Vec<Joined>, Failure> {
    let members = addresses(members);
    member
        .notes
        .extend(config_file::save_addresses(&members, globals));
    member
        .notes
        .extend(start_scheduler(unit::REPEAT, args, globals)?);
    if args.machine.stores.is_empty() {
        member
            .notes
            .push(store_advice(context, &args.machine, globals).await?);
        return Ok(vec![member]);
    }
    let daemons = join_daemons(context, &members, args, globals).await?;
    Ok([member].into_iter().chain(daemons).collect())
}

/// Explains how to add a store to the machine of a member that has joined.
pub(super) async fn store_advice(
    context: &Context,
    args: &MachineArgs,
    globals: &Globals,
) -> Result<String, Failure> {
    let config = globals.daemon_config("storaged");
    if machine::is_set_up(&config) {
        return Ok(remedy::ADD_DISK.to_owned());
    }
    let name = args.name.clone().unwrap_or_else(hostname);
    let earlier = had_server(context, &name).await?.then_some(name.as_str());
    Ok(remedy::add_daemons(args.name.as_deref(), earlier))
}

/// Returns true if a server of this name is registered at an address of this machine. Only a reinstalled machine takes
/// over the name, and not another one that has the same hostname.
async fn had_server(context: &Context, name: &str) -> Result<bool, Failure> {
    let servers = context.client.servers(named(name)).await?.list;
    Ok(servers
        .iter()
        .any(|s| s.name == name && is_local(s.address.ip())))
}

/// Sets up storaged and clientd, with tokens that the cluster key yields.
async fn join_daemons(
    context: &Context,
    members: &[String],
    args: &Args,
    globals: &Globals,
) -> Result<Vec<Joined>, Failure> {
    let name = args.machine.name_or_hostname()?;
    let was_here = had_server(context, &name).await?;
    let client = (!args.machine.no_client).then_some(Role::Client);
    let mut tokens = Vec::new();
    for role in [Role::Storage].into_iter().chain(client) {
        let takes_over = was_here && !token::is_online(context, role, &name).await?;
        let new = NewToken {
            role: token::wire_role(role),
            name: if takes_over {
                name.clone()
            } else {
                String::new()
            },
            member: 0,
            valid_s: token::VALID_S,
            only_if_offline: true,
        };
        tokens.push(token::request(context, new).await?);
    }
    machine::join(tokens, members, args, globals).await
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_configuration_lists_this_member_among_an_odd_number() {
        let listed = |id, count| {
            let member = |id| MemberAddress {
                id,
                address: format!("127.0.0.1:770{id}"),
            };
            let members: Vec<MemberAddress> = (1..=count).map(member).collect();
            let new = NewMember::new(id, &members, "c", &MachineArgs::default())?;
            let config: toml::Table = new.text(&members, true).parse().unwrap();
            assert_eq!(config["cluster_exists"], Value::from(true));
            let entries = config["member"].as_array().unwrap().iter();
            Ok::<Vec<i64>, Failure>(entries.map(|m| m["id"].as_integer().unwrap()).collect())
        };
        assert_eq!(listed(2, 3).unwrap(), [1, 2, 3]);
        assert_eq!(listed(4, 4).unwrap(), [1, 2, 4]);
        assert!(
            listed(2, 2)
                .unwrap_err()
                .to_string()
                .contains("the third one")
        );
        assert!(listed(4, 3).unwrap_err().to_string().contains("meta add 4"));
    }
}
