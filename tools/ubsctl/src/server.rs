//! `ubsctl server …`: lists, cordons, drains and removes storage servers.

use crate::admin_state;
use crate::complete;
use crate::context::Context;
use crate::idempotent::{Deletions, IfExists};
use crate::maintenance_mode;
use crate::moves;
use crate::output::{Detail, Row, print_details, print_list};
use clap::Subcommand;
use control_api::{Liveness, ServerView};
use control_state::{AdminState, Command};
use documents::server::{Server, state};
use operations::Failure;
use operations::lookup::named;
use serde_json::json;

#[derive(Subcommand)]
pub(crate) enum Verb {
    /// List the servers.
    #[command(visible_alias = "list")]
    Ls,
    /// Show the details of one or more servers.
    #[command(visible_alias = "info")]
    Show {
        /// Names, IDs or UUIDs of the servers.
        #[arg(required = true, value_name = "SERVER", add = complete::servers())]
        servers: Vec<String>,
    },
    /// Stop placing new replicas on servers. Existing replicas stay.
    Cordon {
        /// Names, IDs or UUIDs of the servers.
        #[arg(required = true, value_name = "SERVER", add = complete::servers())]
        servers: Vec<String>,
    },
    /// Allow new replicas on servers again. This also cancels a drain.
    Uncordon {
        /// Names, IDs or UUIDs of the servers.
        #[arg(required = true, value_name = "SERVER", add = complete::servers())]
        servers: Vec<String>,
    },
    /// Move all replicas off servers, so that the servers can be removed.
    #[command(
        visible_alias = "evacuate",
        after_help = "Volumes stay in use and keep all their replicas throughout. `uncordon` cancels the drain; \
        moves that have started continue.\n\
        \nExample:\n  \
        ubsctl server drain s3 --wait && ubsctl store rm store-5 && ubsctl server rm s3"
    )]
    Drain {
        /// Names, IDs or UUIDs of the servers.
        #[arg(required = true, value_name = "SERVER", add = complete::servers())]
        servers: Vec<String>,
        #[command(flatten)]
        how: moves::MoveOptions,
    },
    /// Check whether all volumes and metad would stay available if these servers were stopped together.
    #[command(
        after_help = "The exit code is 0 for yes and 3 for no. Check again before you stop the next server, \
        because the previous one may still be offline or resilvering.\n\
        \nExample:\n  \
        ubsctl server can-stop s2 && ssh s2 reboot"
    )]
    CanStop {
        /// Names, IDs or UUIDs of the servers.
        #[arg(required = true, value_name = "SERVER", add = complete::servers())]
        servers: Vec<String>,
        #[command(flatten)]
        quorum: maintenance_mode::QuorumOptions,
    },
    /// Put servers in maintenance mode, so that they can be offline without their replicas being rebuilt elsewhere. The
    /// command is refused if the cluster cannot run without them, and it does not stop them.
    #[command(
        after_help = "Until the time is up or you use --end, the servers receive no new replicas, their stores \
        are not replaced, and maintenance mode is refused for any server that the cluster needs in \
        their absence. The exit code is 3 if the cluster needs these servers now.\n\
        \nExample, one server at a time:\n  \
        ubsctl server maintenance s2 --for 1h && ssh s2 reboot\n  \
        ubsctl server maintenance s2 --end  # when it is back"
    )]
    Maintenance(maintenance_mode::Maintenance),
    /// Remove servers that have no stores and are permanently stopped.
    #[command(visible_alias = "delete")]
    Rm {
        /// Names, IDs or UUIDs of the servers.
        #[arg(required = true, value_name = "SERVER", add = complete::servers())]
        servers: Vec<String>,
        #[command(flatten)]
        if_exists: IfExists,
    },
}

pub(crate) async fn run(verb: Verb, context: &Context) -> Result<(), Failure> {
    match verb {
        Verb::Ls => ls(context).await,
        Verb::Show { servers } => show(context, &servers).await,
        Verb::Cordon { servers } => set_admin_state(context, &servers, AdminState::Cordoned).await,
        Verb::Uncordon { servers } => set_admin_state(context, &servers, AdminState::Active).await,
        Verb::Drain { servers, how } => {
            moves::drain(
                context,
                &admin_state::servers(context, &servers).await?,
                &how,
            )
            .await
        }
        Verb::CanStop { servers, quorum } => {
            maintenance_mode::can_stop(context, &servers, &quorum).await
        }
        Verb::Maintenance(args) => maintenance_mode::set_maintenance(context, &args).await,
        Verb::Rm { servers, if_exists } => rm(context, &servers, if_exists).await,
    }
}

async fn ls(context: &Context) -> Result<(), Failure> {
    let servers = context.client.servers(named("")).await?.list;
    let rows = servers.iter().map(|s| Row {
        name: s.name.clone(),
        cells: vec![
            s.name.clone(),
            s.id.to_string(),
            state(s),
            s.address.to_string(),
            labels(s),
        ],
        json: json!(Server::from(s)),
    });
    let columns = &["NAME", "ID", "STATE", "ADDRESS", "LABELS"];
    print_list(context.format, "ServerList", columns, rows);
    Ok(())
}

async fn show(context: &Context, names: &[String]) -> Result<(), Failure> {
    let mut shown = Vec::new();
    for name in names {
        shown.push(detail(&context.server(name).await?));
    }
    print_details(context.format, "Server", shown);
    Ok(())
}

fn detail(s: &ServerView) -> Detail {
    let pairs = vec![
        ("name", s.name.clone()),
        ("id", s.id.to_string()),
        ("uuid", s.uuid.to_string()),
        ("state", state(s)),
        ("address", s.address.to_string()),
        ("subsystem NQN", s.subsystem_nqn.clone()),
        ("labels", labels(s)),
        ("stores", s.stores.to_string()),
    ];
    Detail {
        name: s.name.clone(),
        pairs,
        json: json!(Server::from(s)),
    }
}

async fn set_admin_state(
    context: &Context,
    names: &[String],
    standing: AdminState,
) -> Result<(), Failure> {
    admin_state::set(
        context,
        &admin_state::servers(context, names).await?,
        standing,
    )
    .await
}

async fn rm(context: &Context, names: &[String], if_exists: IfExists) -> Result<(), Failure> {
    let mut deletions = Deletions::new(context, "server", if_exists);
    let mut steps = Vec::new();
    for name in names {
        let Some(server) = deletions.found(name, context.server(name).await)? else {
            continue;
        };
        if server.liveness == Liveness::Online {
            return Err(Failure::Unsafe(format!(
                "storaged runs on {name} and would register again; stop it first (`systemctl disable --now \
                 storaged` on that server)"
            )));
        }
        let sentence = format!("server {} was removed", server.name);
        steps.push((
            server.name,
            (Command::RemoveServer { server: server.id }, sentence),
        ));
    }
    deletions.run_all(steps).await
}

fn labels(s: &ServerView) -> String {
    if s.labels.is_empty() {
        return "-".into();
    }
    s.labels
        .iter()
        .map(|(k, v)| format!("{k}={v}"))
        .collect::<Vec<_>>()
        .join(",")
}
