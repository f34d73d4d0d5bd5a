//! `ubsctl host …`: lists, adds and removes hosts, the machines that use volumes. A host either runs clientd or
//! connects with a standard NVMe/TCP initiator, for which these commands also print the secrets.

use crate::complete;
use crate::context::{Context, Globals};
use crate::host_wait;
use crate::idempotent::{Deletions, IfExists};
use crate::output::{Format, Row, document, print_line, print_list};
use crate::security::explain_refusal;
use clap::Subcommand;
use control_api::client::MetadError;
use control_api::{HostSecrets, HostView, Liveness};
use control_state::{Command, NewHost, Refusal};
use documents::host::{Host, state};
use operations::Failure;
use operations::lookup::named;
use serde_json::{Value, json};
use uuid::Uuid;

#[derive(Subcommand)]
pub(crate) enum Verb {
    /// List the hosts, the machines that use volumes.
    #[command(visible_alias = "list")]
    Ls,
    /// Wait until a host can attach volumes: metad answers, the host's clientd reports, and each volume has enough
    /// in-sync replicas online.
    #[command(
        after_help = "Example: ubsctl host wait --timeout 5m   # after a boot, before guests start\n\
        The exit code is 4 if the time runs out."
    )]
    Wait(host_wait::Args),
    /// Allow a host to connect with a standard NVMe/TCP initiator to volumes that were created with --open-access. A
    /// host that runs clientd registers itself and does not need this command. If security is enabled, the command
    /// also prints the host's secrets.
    #[command(
        after_help = "Example: ubsctl host add web1 --nqn \"$(ssh web1 cat /etc/nvme/hostnqn)\""
    )]
    Add {
        /// Name for the host.
        name: String,
        /// Identify the host by this NQN, from its file /etc/nvme/hostnqn.
        #[arg(long)]
        nqn: String,
        /// Accept an existing host with this name and NQN. The command does so without this option too.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Print the options of `nvme connect` with which a standard NVMe host authenticates (DH-HMAC-CHAP). They are
    /// secret. During a rotation of the cluster key, the command prints the new secrets.
    #[command(after_help = "Example: ubsctl host secret web1")]
    Secret {
        /// Name, ID or UUID of the host.
        #[arg(value_name = "HOST", add = complete::hosts())]
        host: String,
    },
    /// Remove hosts that have no volumes: standard NVMe hosts, or hosts whose clientd is permanently stopped.
    #[command(visible_alias = "delete")]
    Rm {
        /// Names, IDs or UUIDs of the hosts.
        #[arg(required = true, value_name = "HOST", add = complete::hosts())]
        hosts: Vec<String>,
        #[command(flatten)]
        if_exists: IfExists,
    },
}

pub(crate) async fn run(verb: Verb, globals: &Globals, context: &Context) -> Result<(), Failure> {
    match verb {
        Verb::Ls => ls(context).await,
        Verb::Wait(args) => host_wait::run(args, globals, context).await,
        Verb::Add {
            name,
            nqn,
            if_not_exists: _,
        } => add(context, name, nqn).await,
        Verb::Secret { host } => secret(context, &host).await,
        Verb::Rm { hosts, if_exists } => rm(context, &hosts, if_exists).await,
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
        json: json!(Host::from(h)),
    });
    let columns = &["NAME", "ID", "STATE", "VOLUMES", "NQN"];
    print_list(context.format, "HostList", columns, rows);
    Ok(())
}

async fn add(context: &Context, name: String, nqn: String) -> Result<(), Failure> {
    let uuid = Uuid::new_v4();
    let new = NewHost {
        uuid,
        name: name.clone(),
        host_nqn: nqn.trim().to_owned(),
    };
    context.client.add_host(new).await?;
    let host = context.host(&name).await?;
    let secrets = secrets_of_new_host(context, &host).await?;
    match context.format {
        Format::Table => {
            print_line(&format!(
                "host {name} may connect to every open-access volume as {}",
                host.host_nqn
            ));
            if let Some(secrets) = &secrets {
                let options = connect_options(secrets);
                print_line(&format!(
                    "add these options to `nvme connect` on {name}, and keep them secret:\n{options}"
                ));
            }
        }
        Format::Json => {
            let mut json = with_secrets(&host, secrets.as_ref());
            json["changed"] = (host.uuid == uuid).into();
            document("Host", json);
        }
        Format::Name => print_line(&name),
    }
    Ok(())
}

/// Returns `None` if security is off, or if the caller has no identity, which is possible until security is required.
async fn secrets_of_new_host(
    context: &Context,
    host: &HostView,
) -> Result<Option<HostSecrets>, Failure> {
    if context.identity.is_none() {
        return Ok(None);
    }
    match context.client.host_secrets(host.id).await {
        Ok(mut all) => Ok(all.pop()),
        Err(MetadError::Refused(refusal)) if refusal == Refusal::security_is_off() => Ok(None),
        Err(error) => Err(Failure::error(format!(
            "host {0} was added, but its secrets could not be read: {error}; then run `ubsctl host secret {0}`",
            host.name
        ))),
    }
}

async fn secret(context: &Context, name: &str) -> Result<(), Failure> {
    let host = context.host(name).await?;
    if !host.standard {
        return Err(Failure::usage(format!(
            "host {} runs clientd, which authenticates with a certificate and has no secret; name a standard NVMe \
             host that was added with `ubsctl host add`",
            host.name
        )));
    }
    let secrets = match context.client.host_secrets(host.id).await {
        Ok(mut all) => all.pop(),
        Err(error) => return Err(explain_refusal(context, error).await),
    };
    let missing = || Failure::error(format!("metad returned no secret for host {}", host.name));
    let secrets = secrets.ok_or_else(missing)?;
    match context.format {
        Format::Table | Format::Name => print_line(&connect_options(&secrets)),
        Format::Json => document("HostSecret", with_secrets(&host, Some(&secrets))),
    }
    Ok(())
}

fn connect_options(secrets: &HostSecrets) -> String {
    let (host, controller) = (&secrets.host.text, &secrets.controller.text);
    format!("--dhchap-secret {host} --dhchap-ctrl-secret {controller}")
}

fn with_secrets(host: &HostView, secrets: Option<&HostSecrets>) -> Value {
    let mut json = json!(Host::from(host));
    if let Some(secrets) = secrets {
        json["dhchapSecret"] = secrets.host.text.as_str().into();
        json["dhchapCtrlSecret"] = secrets.controller.text.as_str().into();
        json["connectOptions"] = connect_options(secrets).into();
    }
    json
}

async fn rm(context: &Context, names: &[String], if_exists: IfExists) -> Result<(), Failure> {
    let mut deletions = Deletions::new(context, "host", if_exists);
    let mut steps = Vec::new();
    for name in names {
        let Some(host) = deletions.found(name, context.host(name).await)? else {
            continue;
        };
        if !host.standard && host.liveness == Liveness::Online {
            return Err(Failure::Unsafe(format!(
                "clientd runs on {name} and would register again; stop it first (`systemctl disable --now \
                 clientd` on that host)"
            )));
        }
        let sentence = format!("host {} was removed", host.name);
        steps.push((host.name, (Command::RemoveHost { host: host.id }, sentence)));
    }
    deletions.run_all(steps).await
}
