//! `ubsctl init`: creates a cluster on this machine, and prints the commands with which the other members join.
//!
//! metad starts as the only member, and the others are recorded as `ubsctl meta add` would record them. Each machine's
//! command can therefore finish before the next one begins. Once the cluster exists, `metad.toml` lists all members and
//! says so, and this member never creates another cluster after the loss of its data directory.

use super::args::{Args, MachineArgs};
use super::metad_setup::{self, NewMember, addresses};
use super::report::{self, Joined};
use super::request::create_parent;
use super::{config_file, network, restore, wait};
use crate::context::Globals;
use crate::identity::{METAD_DATA_DIR, Member};
use crate::token;
use bucket::recovery_file::RecoveryFile;
use control_api::MemberAddress;
use control_api::key_files::{CLUSTER_KEY_FILE, IDENTITY_FILE, read_key_ring, write_key_ring};
use input::Address;
use operations::Failure;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use store::Store;
use trust::{ClusterKey, KeyRing, Role};

/// While this file exists in metad's data directory, a repeated command performs the remaining steps.
const UNFINISHED_FILE: &str = "init.unfinished";

pub(crate) const HELP: &str = "Run the command once, as root on the first member. It creates the cluster key, writes \
    metad.toml and ubsctl.toml, and starts metad. With --store, it also sets up storaged and clientd, as `ubsctl join` \
    does. It then prints the command to run on each other member. If it fails, correct the cause and repeat it.\n\
    \nExample: ubsctl init --members node1,node2,node3 --store /dev/sdb";

/// The arguments of `init`.
#[derive(clap::Args)]
pub(crate) struct InitArgs {
    /// Run metad on these 1, 3 or 5 machines, this one first: hostnames or IP addresses, separated by commas. The port
    /// is 7700 unless you give host:port.
    #[arg(long, required = true, value_delimiter = ',', value_name = "HOSTS", value_parser = parse_member)]
    members: Vec<String>,
    /// Give the cluster this name, under which its metadata backups are stored.
    #[arg(long, default_value = "ublkstor", value_name = "NAME")]
    cluster_name: String,
    /// Restore the cluster of this recovery file from its metadata backups, after all members of metad were lost. Give
    /// each --store that still has its data.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["cluster_name", "wipe"])]
    recovery_file: Option<PathBuf>,
    #[command(flatten)]
    machine: MachineArgs,
}

fn parse_member(text: &str) -> Result<String, String> {
    let text = text.trim();
    let address = match text.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, network::METAD_PORT).to_string(),
        Err(_) if text.contains(':') => text.to_owned(),
        Err(_) => format!("{text}:{}", network::METAD_PORT),
    };
    address.parse::<Address>().map(String::from)
}

fn check_members(members: &[String]) -> Result<(), Failure> {
    let refuse = |reason: String| Err(Failure::usage(format!("--members {reason}")));
    if ![1, 3, 5].contains(&members.len()) {
        return refuse(format!("lists {} machines; list 1, 3 or 5", members.len()));
    }
    let mut seen = Vec::new();
    for member in members {
        let resolved = network::resolve(member);
        if resolved.is_empty() {
            return refuse(format!(
                "lists {member}, which does not resolve; correct the name, or use an IP address"
            ));
        }
        if resolved.iter().any(|at| at.ip().is_unspecified())
            || members.len() > 1 && network::is_loopback(member)
        {
            return refuse(format!(
                "lists {member}; use the address at which other machines reach that member"
            ));
        }
        if resolved.iter().any(|at| seen.contains(at)) {
            return refuse(format!("lists {member} twice; name different machines"));
        }
        seen.extend(resolved);
    }
    if !network::is_this_machine(&members[0]) {
        return refuse(format!(
            "begins with {}, which is not this machine; run `ubsctl init` only on the first member, and the `ubsctl \
             join` command that it prints on the others",
            members[0]
        ));
    }
    Ok(())
}

/// Refuses to create a second cluster, as an operator might on a first member that was reinstalled.
fn check_is_new(args: &InitArgs, data_dir: &Path, globals: &Globals) -> Result<(), Failure> {
    let refuse = |sign: String| {
        Err(Failure::Unsafe(format!(
            "a cluster seems to exist already: {sign}; to add a member to it, run `ubsctl token metad` on a running \
             member, and `ubsctl join` on the new or reinstalled one; to start again, run `ubsctl reset` on each machine"
        )))
    };
    if Member::read(data_dir)?.is_some() {
        return refuse(format!("{} holds its metadata", data_dir.display()));
    }
    if metad_setup::read_config(globals)?.is_some() {
        let path = globals.daemon_config("metad");
        return refuse(format!("{} was edited or is in use", path.display()));
    }
    let identities =
        ["storaged", "clientd"].map(|daemon| data_dir.with_file_name(daemon).join(IDENTITY_FILE));
    if let Some(identity) = identities.iter().find(|path| path.exists()) {
        return refuse(format!(
            "this machine has the identity {}",
            identity.display()
        ));
    }
    if let Some(member) = args
        .members
        .iter()
        .find(|m| network::accepts_connections(m))
    {
        return refuse(format!("{member} accepts connections"));
    }
    let mut disks = args.machine.stores.iter().map(|store| &store.path);
    match disks.find(|path| {
        !args.machine.wipe && args.recovery_file.is_none() && Store::inspect(path).is_ok()
    }) {
        Some(path) => refuse(format!(
            "{} is a store, which --wipe would erase",
            path.display()
        )),
        None => Ok(()),
    }
}

fn check(args: &InitArgs, data_dir: &Path, globals: &Globals) -> Result<(), Failure> {
    check_members(&args.members)?;
    let checked = control_state::check_name("cluster", &args.cluster_name);
    checked.map_err(|refusal| Failure::usage(refusal.to_string()))?;
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::usage(
            "`ubsctl init` configures this machine; run it as root, or try ublkstor with `ubsctl dev up`",
        ));
    }
    if !data_dir.join(UNFINISHED_FILE).exists() {
        check_is_new(args, data_dir, globals)?;
    }
    if !args.machine.stores.is_empty() {
        network::storaged_address(args.machine.listen, &args.members)?;
    }
    metad_setup::check_machine(&args.machine)
}

pub(crate) async fn run(init: InitArgs, globals: &Globals) -> Result<(), Failure> {
    let data_dir = Path::new(METAD_DATA_DIR);
    check(&init, data_dir, globals)?;
    let recovery = init
        .recovery_file
        .as_deref()
        .map(RecoveryFile::read)
        .transpose()?;
    let cluster_name = recovery
        .as_ref()
        .map_or(&init.cluster_name, |file| &file.cluster_name);
    let members = (1..)
        .zip(init.members)
        .map(|(id, address)| MemberAddress { id, address });
    let members: Vec<MemberAddress> = members.collect();
    let (first, others) = members.split_at(1);
    let new = NewMember::new(1, &members, cluster_name, &init.machine)?;
    let args = Args {
        data_dir: None,
        again: false,
        machine: init.machine,
    };

    let (key, marker) = (
        data_dir.join(CLUSTER_KEY_FILE),
        data_dir.join(UNFINISHED_FILE),
    );
    create_parent(&key)?;
    config_file::write(&marker, "")?;
    if recovery.is_none() && read_key_ring(&key)?.is_none() {
        write_key_ring(&key, &KeyRing::new(ClusterKey::generate()))?;
    }
    let config = globals.daemon_config("metad");
    if Member::read(data_dir)?.is_none() {
        config_file::write(&config, &new.text(first, recovery.is_some()))?;
        recovery
            .iter()
            .try_for_each(|file| restore::run(file, &config, data_dir))?;
    }
    let mut joined = Joined::new(Role::Metad, "1".into(), None, key.clone());
    joined.unit = metad_setup::start(&args, globals)?;
    let context = metad_setup::connect(&key, addresses(first), globals)?;
    let cluster = wait::until(&context, "metad", async || {
        Ok(context.client.cluster().await?)
    })
    .await?;
    config_file::write(&config, &new.text(&members, true))?;
    (joined.config, joined.metrics) = (Some(config), Some(new.metrics));
    for member in others {
        context
            .client
            .set_member(member.id, member.address.clone())
            .await?;
    }

    let all = metad_setup::complete_machine(joined, &context, &members, &args, globals).await?;
    let mut tokens = Vec::new();
    for member in others {
        let token = token::request(&context, token::for_member(member.id)).await?;
        tokens.push((member.address.as_str(), token));
    }
    config_file::delete(&marker)?;
    report::print_new_cluster(
        globals.format(),
        (&cluster, recovery.is_some()),
        &all,
        &tokens,
    );
    Ok(())
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_member_gets_the_default_port() {
        for (given, address) in [
            ("node1", "node1:7700"),
            ("node1:9", "node1:9"),
            (" node2 ", "node2:7700"),
            ("192.0.2.1", "192.0.2.1:7700"),
            ("2001:db8::1", "[2001:db8::1]:7700"),
            ("[2001:db8::1]", "[2001:db8::1]:7700"),
            ("[2001:db8::1]:9", "[2001:db8::1]:9"),
        ] {
            assert_eq!(parse_member(given).unwrap(), address);
        }
        assert!(parse_member("").is_err() && parse_member("node1:x").is_err());
    }

    #[test]
    fn a_list_of_members_that_cannot_work_is_refused() {
        for (members, reason) in [
            ("192.0.2.1,192.0.2.2", "1, 3 or 5"),
            ("192.0.2.1,192.0.2.2,192.0.2.2:7700", "twice"),
            ("127.0.0.1,192.0.2.2,192.0.2.3", "other machines reach"),
            ("0.0.0.0", "other machines reach"),
            ("192.0.2.9", "not this machine"),
        ] {
            let members: Vec<String> = members
                .split(',')
                .map(|m| parse_member(m).unwrap())
                .collect();
            let refusal = check_members(&members).unwrap_err().to_string();
            assert!(refusal.contains(reason), "{refusal}");
        }
    }
}
