//! `ubsctl host …`: lists, adds and removes hosts, the machines that use volumes. A host either runs clientd or
//! connects with a standard NVMe/TCP initiator.

use crate::complete;
use crate::context::Context;
use crate::failure::Failure;
use crate::lookup::named;
use crate::output::{Format, Row, document, print_line, print_list};
use clap::Subcommand;
use control_api::Liveness;
use control_state::{Command, NewHost};
use documents::host::{state, to_json};
use uuid::Uuid;

#[derive(Subcommand)]
pub(crate) enum Verb {
    /// List the hosts, the machines that use volumes.
    #[command(visible_alias = "list")]
    Ls,
    /// Allow a host to connect with a standard NVMe/TCP initiator to volumes that were created with --open-access. A
    /// host that runs clientd registers itself and does not need this command.
    #[command(
        after_help = "Example: ubsctl host add web1 --nqn \"$(ssh web1 cat /etc/nvme/hostnqn)\""
    )]
    Add {
        /// Name for the host.
        name: String,
        /// Identify the host by this NQN, from its file /etc/nvme/hostnqn.
        #[arg(long)]
        nqn: String,
    },
    /// Remove hosts that have no volumes: standard NVMe hosts, or hosts whose clientd is permanently stopped.
    #[command(visible_alias = "delete")]
    Rm {
        /// Names, IDs or UUIDs of the hosts.
        #[arg(required = true, value_name = "HOST", add = complete::hosts())]
        hosts: Vec<String>,
    },
}

pub(crate) async fn run(verb: Verb, context: &Context) -> Result<(), Failure> {
    match verb {
        Verb::Ls => ls(context).await,
        Verb::Add { name, nqn } => add(context, name, nqn).await,
        Verb::Rm { hosts } => rm(context, &hosts).await,
    }
}

async fn ls(context: &Context) -> Result<(), Failure> {
    let hosts = context.client.hosts(named("")).await?.list;
    let rows = hosts.iter().map(|h| Row {
        name: h.name.clone(),
        cells: vec![
            h.name.clone(),
            h.id.to_string(),
            state(h),
            h.volumes.to_string(),
            h.host_nqn.clone(),
        ],
        json: to_json(h),
    });
    let columns = &["NAME", "ID", "STATE", "VOLUMES", "NQN"];
    print_list(context.format, "HostList", columns, rows);
    Ok(())
}

async fn add(context: &Context, name: String, nqn: String) -> Result<(), Failure> {
    let new = NewHost {
        uuid: Uuid::new_v4(),
        name: name.clone(),
        host_nqn: nqn.trim().to_owned(),
    };
    context.client.add_host(new).await?;
    let host = context.host(&name).await?;
    match context.format {
        Format::Table => print_line(&format!(
            "host {name} may connect to every open-access volume as {}",
            host.host_nqn
        )),
        Format::Json => document("Host", to_json(&host)),
        Format::Name => print_line(&name),
    }
    Ok(())
}

async fn rm(context: &Context, names: &[String]) -> Result<(), Failure> {
    let mut steps = Vec::new();
    for name in names {
        let host = context.host(name).await?;
        if !host.standard && host.liveness == Liveness::Online {
            return Err(Failure::Unsafe(format!(
                "clientd runs on {name} and would register again; stop it first (`systemctl disable --now \
                 clientd` on that host)"
            )));
        }
        steps.push((
            Command::RemoveHost { host: host.id },
            format!("host {} was removed", host.name),
        ));
    }
    context.run_all(steps).await
}
